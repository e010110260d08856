"""The forms of another proxy's cookie. `tests/peers` compares them with the real proxies."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.keys.session_key import KeyRule, extract_key
from meshlb.core.affinity.migration.old_proxy import OldCookie, OldServer, without_prefix
from meshlb.model import StickyBy

SERVERS = [OldServer("spare", b"a.1", 0), OldServer("s1", b"a.1", 1)]


def cookie(part: str) -> OldCookie:
    return OldCookie("ID", SERVERS, part=part, is_set=True, attributes="Path=/")


@pytest.mark.parametrize(
    ("part", "value"),
    [("whole", b"a.1|date|date"), ("prefix", b"a.1~x~y"), ("suffix", b'"7F.a.1"')],
)
def test_a_backup_with_the_same_cookie_is_named_only_while_the_server_is_down(part, value):
    backends = {
        name: SimpleNamespace(name=name, drained_at=0, accepts_pinned=True, is_sticky=True)
        for name, *_ in SERVERS
    }
    for name in ("s1", "spare"):
        assert cookie(part).find(value, backends, now=0, ttl_s=1).name == name
        backends[name].accepts_pinned = False
    assert cookie(part).find(value, backends, now=0, ttl_s=1) is None


def test_other_cookies_and_deletions_get_no_prefix():
    lines = b"Set-Cookie: ID=; a=b\r\nSet-Cookie: id=1\r\nSet-Cookie: a=1; ID=1\r\n"
    assert cookie("prefix").edit_lines(lines, "s1") == lines


@given(st.text('ID=~|."\\1,é', min_size=1).map(str.encode))
def test_a_backend_gets_back_any_value_that_it_has_set(value):
    edited = cookie("prefix").edit_lines(b"set-cookie: ID=%b\r\n" % value, "s1")
    assert edited == b"set-cookie: ID=a.1~%b\r\n" % value
    assert without_prefix(edited.removeprefix(b"set-"), b"ID") == b"cookie: ID=%b\r\n" % value


@pytest.mark.parametrize(
    ("prefixes", "client", "key"),
    [
        ((24, 128), b"192.0.2.77", b"192.0.2.0/24"),
        ((24, 128), b"2001:db8::1", b"2001:db8::1"),
        ((32, 64), b"2001:db8::1", b"2001:db8::/64"),
        ((24, 64), b"unix", b"unix"),
    ],
)
def test_the_key_of_an_address_can_be_its_network(prefixes, client, key):
    assert extract_key(KeyRule(StickyBy.SOURCE_IP, "", 60, prefixes=prefixes), None, client) == key
