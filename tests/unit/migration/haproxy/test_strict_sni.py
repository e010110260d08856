"""`strict-sni` closes the hosts without a certificate, and no others."""

from pathlib import Path

import pytest

from meshlb.migration.convert import convert_text
from tests.fakes.certificates import Authority
from tests.unit.migration.importing import HAPROXY, http_answer, imported, served

HOSTS = ("cn.test", "a.test", "b.test", "x.b.test", "y.b.test", "z.x.b.test", "127.0.0.1")


@pytest.mark.parametrize(
    ("options", "listed", "expected"),
    [
        ("crt all/a.pem", "", "cn.test a.test"),
        ("crt all", "", "cn.test a.test x.b.test y.b.test"),
        ("crt all no-strict-sni", "", " ".join(HOSTS)),
        ("crt-list list", "all/a.pem [alpn h2]", "cn.test a.test"),
        ("crt-list list", "all/a.pem [alpn h2] B.test", "b.test"),
        ("crt-list list", "all/b.pem *.b.test !x.b.test", "y.b.test"),
        ("crt-list list", "all/a.pem *.b.test !x.b.test\nall/b.pem", "x.b.test y.b.test"),
    ],
)
def test_only_hosts_with_a_certificate_are_served(
    tmp_path: Path, options: str, listed: str, expected: str
) -> None:
    authority = Authority(tmp_path)
    (tmp_path / "all").mkdir()
    for file, subject, name in (("a", "cn.test", "a.test"), ("b", "My Site", "*.b.test")):
        pair = authority.sign(subject, names=(name,))
        (tmp_path / f"all/{file}.pem").write_bytes(pair.cert.read_bytes() + pair.key.read_bytes())
    (tmp_path / "list").write_text(f"{listed}\n")
    text = (HAPROXY % "").replace(":80\n", f":443 ssl strict-sni {options}\n", 1)
    listener = served(imported(f"global\n crt-base {tmp_path}\n{text}", tmp_path), tmp_path)
    assert [each for each in HOSTS if http_answer(listener, each, "/") == "app"] == expected.split()


@pytest.mark.parametrize("leave_open", [False, True])
@pytest.mark.parametrize("mode", ["http", "tcp"])
def test_nothing_is_marked_as_closed(tmp_path: Path, mode: str, leave_open: bool) -> None:
    pair = Authority(tmp_path).sign("a.test", names=("a.test",))
    (tmp_path / "both").write_bytes(pair.cert.read_bytes() + pair.key.read_bytes())
    text = (HAPROXY % "").replace("mode http", f"mode {mode}")
    text = text.replace(":80\n", f":443 ssl strict-sni crt {tmp_path}/both\n", 1)
    found = convert_text(
        text, "file", None, directory=tmp_path, secrets=tmp_path, leave_open=leave_open
    )
    assert "CLOSED" not in found.text
    assert "the first certificate" in " ".join(found.notes.lines())
    assert ("# strict-sni: refuse hosts" in found.text) == (mode == "http")
