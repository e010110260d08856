"""What a `squid.conf` becomes; `tests/peers/test_squid_import.py` asks Squid itself."""

from pathlib import Path

import pytest

from meshlb.foreign_config.source import UnreadableError
from meshlb.migration.convert import convert
from tests.unit.migration.importing import imported, listener_of

OFFICE = Path(__file__).with_name("office.conf")
PORT = "http_port 3128\n"
ALLOW = "\nhttp_access allow all\n"
OPEN, CLOSED = {"allow": ["*:*"], "private": True}, {"deny": ["*:*"]}


@pytest.mark.parametrize("sign", ["", "!"])
@pytest.mark.parametrize(
    "acl",
    [
        "acl x time 09:00-17:00",
        'acl x dstdomain "/nonexistent/list"',
        "acl x src host.example",
        "acl x src 10.0.0.1-::1",
        r"acl x url_regex \d",
        "acl x any-of x",
        "if 1 = 1\nacl x port 80\nendif",
        "",
    ],
)
def test_an_acl_that_is_not_converted_denies_everything_and_allows_nothing(acl, sign):
    found = imported(f"{PORT}{acl}\nhttp_access allow {sign}x\nhttp_access deny {sign}x{ALLOW}")
    assert listener_of(found)["access"] == [CLOSED, OPEN]
    assert "denies more than it did" in "".join(found.notes.lines())


def test_a_line_with_too_many_alternatives_denies_everything():
    acls = "".join(f"acl a{n} dstdomain -n a{n}.example 10.0.0.{n}\n" for n in range(9))
    found = imported(f"{PORT}{acls}http_access deny a0 a1 a2 a3 a4 a5 a6 a7 a8{ALLOW}")
    assert listener_of(found)["access"] == [CLOSED, OPEN]


def test_lists_and_includes_are_found_next_to_a_copy(tmp_path):
    (tmp_path / "squid.conf").write_text(f"{PORT}include /etc/squid/rules.conf")
    with pytest.raises(UnreadableError, match="it may have access rules"):
        convert(tmp_path / "squid.conf", directory=tmp_path)
    (tmp_path / "rules.conf").write_text("include rules.conf")
    with pytest.raises(UnreadableError, match="is there a loop"):
        convert(tmp_path / "squid.conf", directory=tmp_path)
    (tmp_path / "rules.conf").write_text('acl a dstdomain "/etc/squid/list"\nhttp_access allow A')
    (tmp_path / "list").write_text("# ours\n.a.example # first\n*.b.example\n")
    found = convert(tmp_path / "squid.conf", directory=tmp_path)
    assert listener_of(found)["access"] == [OPEN | {"allow": [".a.example:*"]}]


def test_parents_keep_their_order_their_destinations_and_their_login(tmp_path):
    more = "cache_peer b.example parent 80 0 name=b\ncache_peer_access b allow blocked"
    found = imported(OFFICE.read_text() + more, tmp_path, has_files=True)
    assert listener_of(found)["parents"] == [
        {"url": "http://parent.example:8118", "credentials_file": "parent.example-8118.login"},
        {"url": "http://b.example:80", "to": [".blocked.example:*"]},
    ]
    assert listener_of(found)["direct"] == [".control.example:*", "updates.example:*"]
    assert found.files["parent.example-8118.login"] == "office:secret\n"


def test_requests_do_not_go_direct_because_their_parent_was_left_out():
    found = imported(f"{PORT}cache_peer a.example parent 443 0 tls\nnever_direct allow all{ALLOW}")
    assert listener_of(found)["access"][0] == CLOSED


def test_notes_name_other_directives_and_no_password():
    found = imported(
        f"{PORT}cachemgr_passwd sesame all\ncache_peer a parent 1 0 login=a:sesame\nnovelty on\n"
        f"auth_param basic program /ldap -w sesame\nurl_rewrite_program /guard{ALLOW}"
    )
    assert {place.line for place, _, _ in found.notes.each()} == {2, 3, 4, 5, 6}
    assert "sesame" not in found.text + "".join(found.notes.lines())
    assert "OPEN NOW: url_rewrite_program" in found.text
