"""Where clients of HAProxy come in, and by which certificates."""

import tomllib
from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import Draft
from meshlb.migration.haproxy.binds import BindReader, GlobalState, addresses_of
from meshlb.model import Address
from tests.unit.migration.haproxy.samples import line
from tests.unit.migration.importing import imported


@pytest.mark.parametrize(
    ("binds", "addresses"),
    [
        (["bind *:80,127.0.0.1:81"], ["0.0.0.0:80", "127.0.0.1:81"]),
        (["bind :::80"], ["0.0.0.0:80", "[::]:80"]),
        (["bind :::80 v6only"], ["[::]:80"]),
        (["bind :80", "bind :::80"], ["0.0.0.0:80", "[::]:80"]),
        (["bind ipv4@10.0.0.1:80"], ["10.0.0.1:80"]),
    ],
)
def test_addresses_are_those_that_linux_binds(binds: list[str], addresses: list[str]) -> None:
    draft = Draft()
    found = addresses_of([line(text) for text in binds], draft)
    assert [str(address) for _, address in found] == addresses
    assert not draft.notes


@pytest.mark.parametrize("address", ["quic4@:443", "/run/haproxy.sock", ":none"])
def test_other_addresses_are_named(address: str) -> None:
    draft = Draft()
    assert list(addresses_of([line(f"bind {address}")], draft)) == []
    assert len(draft.notes) == 1


def test_a_list_of_certificates_is_read(tmp_path: Path) -> None:
    text = "# ours\na.pem\nb.pem [alpn h2] b.example\nc.pem [verify required] c.example\n"
    (tmp_path / "list").write_text(text)
    draft = Draft()
    listener = draft.add_listener(SourceLine("x", 1), "www", Address("0.0.0.0", 443), "")
    reader = BindReader(draft, GlobalState(tmp_path), is_http=True)
    reader.read(line("bind :443 ssl crt-list list alpn h2,http/1.1"), listener)
    names = [Path(row.options["cert"]).name for row in listener.certificates]
    assert names == ["a.pem", "b.pem", "c.pem"]
    assert listener.options["http2"]
    (rule,) = draft.lost
    assert rule.what == "crt-list list: c.pem [verify required] c.example"
    assert rule.places() == [listener]


def test_certificates_in_a_folder_may_have_any_ending(tmp_path: Path) -> None:
    for name in ("a.pem", "a.pem.key", "a.pem.ocsp", "b.example", "c.cer", ".hidden"):
        (tmp_path / name).touch()
    draft = Draft()
    listener = draft.add_listener(SourceLine("x", 1), "www", Address("0.0.0.0", 443), "")
    reader = BindReader(draft, GlobalState(tmp_path), is_http=True)
    reader.read(line(f"bind :443 ssl crt {tmp_path}"), listener)
    names = [Path(row.options["cert"]).name for row in listener.certificates]
    assert names == ["a.pem", "b.example", "c.cer"]


@pytest.mark.parametrize("addresses", ["ipv6@:80", "tcp6@*:80", "ipv4@:80,ipv6@:80", "ipv6@:::80"])
def test_an_ipv6_prefix_without_a_host_binds_all_ipv6_addresses(addresses: str) -> None:
    found = imported(f"listen a\n bind {addresses}\n server s 10.0.0.1:80\n")
    binds = [listener["bind"] for listener in tomllib.loads(found.text)["listener"]]
    assert binds == ["0.0.0.0:80", "[::]:80"]
