"""Session keys, from wherever a client carries them."""

import pytest

from meshlb.core.affinity.keys.session_key import (
    KeyRule,
    extract_issued,
    extract_key,
    hash_key,
    issued_cookies,
)
from meshlb.core.protocols.http.request import RequestHead
from meshlb.model import KeySource, PoolName, StickyBy
from tests.unit.core.affinity.chooser import request

SECRET = bytes(range(32))

NOW = 1_800_000_000


def value(by: KeySource, name: str, head: RequestHead | None) -> bytes | None:
    return extract_key(KeyRule(StickyBy(by), name, ttl_s=60), head, b"192.0.2.1")


class TestHeader:
    def test_a_header_name_is_case_insensitive(self):
        assert value(KeySource.HEADER, "X-User", request("/", "x-uSER: 7")) == b"7"

    @pytest.mark.parametrize("lines", [(), ("X-User:",)])
    def test_a_missing_or_empty_header_yields_no_key(self, lines):
        assert value(KeySource.HEADER, "X-User", request("/", *lines)) is None


class TestAppCookie:
    def test_a_cookie_name_is_case_sensitive(self):
        head = request("/", "Cookie: SID=1; sid=2", "Cookie: sid=3")
        assert value(KeySource.APP_COOKIE, "sid", head) == b"2"

    @pytest.mark.parametrize("cookie", ["sid=", "sid", "xsid=1", "a=sid=1"])
    def test_a_missing_or_empty_cookie_yields_no_key(self, cookie):
        head = request("/", f"Cookie: {cookie}")
        assert value(KeySource.APP_COOKIE, "sid", head) is None


def test_the_source_address_needs_no_head():
    assert value(KeySource.SOURCE_IP, "", None) == b"192.0.2.1"
    assert extract_key(KeyRule(StickyBy.SOURCE_IP, "", ttl_s=60), None, b"") is None


@pytest.mark.parametrize("by", [by for by in KeySource if by is not KeySource.SOURCE_IP])
def test_a_tcp_connection_has_no_key_but_its_address(by):
    assert value(by, "x", None) is None


class TestGiven:
    @staticmethod
    def given(by: KeySource, *lines: bytes) -> list[bytes]:
        rule = KeyRule(StickyBy(by), "jsessionid", ttl_s=60)
        return extract_issued(rule, issued_cookies(b"".join(line + b"\r\n" for line in lines), NOW))

    @pytest.mark.parametrize("by", [KeySource.APP_COOKIE, KeySource.PATH, KeySource.QUERY])
    def test_a_set_cookie_yields_the_key_for_cookie_path_and_query_rules(self, by):
        line = b"set-COOKIE: jsessionid=A1.b-2; Path=/; HttpOnly"
        assert self.given(by, b"Date: now", line, b"Content-Length: 0") == [b"A1.b-2"]

    def test_case_matters_for_a_cookie_name_but_not_for_a_url_parameter(self):
        line = b"Set-Cookie: JSESSIONID=7"
        assert self.given(KeySource.APP_COOKIE, line) == []
        assert self.given(KeySource.PATH, line) == self.given(KeySource.QUERY, line) == [b"7"]

    def test_a_deleted_cookie_yields_no_key(self):
        old, new = b"Set-Cookie: jsessionid=1; Max-Age=0", b"Set-Cookie: jsessionid=2"
        deleted = b"Set-Cookie: jsessionid=; Max-Age=0; Path=/shop"
        assert self.given(KeySource.APP_COOKIE, old, new, deleted) == [b"2"]
        assert self.given(KeySource.APP_COOKIE, deleted) == []

    def test_cookies_for_different_paths_each_yield_a_key(self):
        lines = b"Set-Cookie: jsessionid=1; Path=/a", b"Set-Cookie: jsessionid=2; Path=/"
        assert self.given(KeySource.APP_COOKIE, *lines) == [b"1", b"2"]

    def test_quotes_are_kept_in_a_cookie_key_and_stripped_from_a_path_key(self):
        line = b'Set-Cookie: jsessionid="a b"'
        assert self.given(KeySource.APP_COOKIE, line) == [b'"a b"']
        assert self.given(KeySource.PATH, line) == [b"a b"]

    def test_expires_is_compared_with_the_date_of_the_response(self):
        """As browsers do it, for the clocks of servers go wrong."""
        cookie = b"Set-Cookie: jsessionid=7; Expires=Sun, 06 Nov 1994 09:00:00 GMT"
        assert self.given(KeySource.APP_COOKIE, cookie) == []
        for date, keys in (("08:49:37", [b"7"]), ("09:00:00", [])):
            at = f"Date: Sun, 06 Nov 1994 {date} GMT".encode()
            assert self.given(KeySource.APP_COOKIE, cookie, at) == keys

    @pytest.mark.parametrize(
        "line",
        [
            b"Set-Cookie: xjsessionid=7",
            b"Set-Cookie: a=b; jsessionid=7",
            b"X-Set-Cookie: jsessionid=7",
            b"Cookie: jsessionid=7",
        ],
    )
    def test_other_cookies_and_fields_yield_no_key(self, line):
        assert self.given(KeySource.APP_COOKIE, line) == []

    @pytest.mark.parametrize("by", [KeySource.HEADER, KeySource.SOURCE_IP, KeySource.COOKIE])
    def test_other_keys_are_not_handed_out_by_applications(self, by):
        assert self.given(by, b"Set-Cookie: jsessionid=7", b"jsessionid: 7") == []


class TestHash:
    def test_the_key_hash_is_stable_across_nodes_and_releases(self):
        key = hash_key(SECRET, PoolName("app"), KeySource.HEADER, "X-User", b"7")
        assert key.hex() == "7eda8ee36fa302a22d675222f0944011"
        assert key == hash_key(SECRET, PoolName("app"), KeySource.HEADER, "x-user", b"7")

    def test_the_key_hash_depends_on_each_of_its_inputs(self):
        parts = [
            (SECRET, "app", KeySource.HEADER, "x", b"7"),
            (SECRET[::-1], "app", KeySource.HEADER, "x", b"7"),
            (SECRET, "ap", KeySource.HEADER, "x", b"7"),
            (SECRET, "app", KeySource.QUERY, "x", b"7"),
            (SECRET, "app", KeySource.HEADER, "y", b"7"),
            (SECRET, "app", KeySource.HEADER, "x", b"8"),
            (SECRET, "app", KeySource.HEADER, "", b"x7"),
            (SECRET, "app", KeySource.APP_COOKIE, "x", b"7"),
            (SECRET, "app", KeySource.APP_COOKIE, "X", b"7"),
        ]
        keys = {hash_key(s, PoolName(pool), by, name, v) for s, pool, by, name, v in parts}
        assert len(keys) == len(parts)
        assert {len(key) for key in keys} == {16}
