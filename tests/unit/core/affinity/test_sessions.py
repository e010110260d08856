"""Which session a request has, in the forms in which clients and operators write its key."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.sessions import COOKIES_TRIED_MAX
from tests.unit.core.affinity.chooser import (
    APP_COOKIE,
    COOKIE,
    NOW,
    SET_SID,
    FakePool,
    cookie_field,
    issue,
    pin_of,
)


def found(pool: FakePool, *fields: bytes, now: float = NOW):
    request = pool.parser.parse(b"\r\n".join((b"GET / HTTP/1.1\r\nHost: a", *fields, b"\r\n")))
    return pool.chooser.sessions.find(request, b"192.0.2.1", now)


@pytest.mark.parametrize("rules", [(APP_COOKIE,), (COOKIE, APP_COOKIE), (APP_COOKIE, COOKIE)])
@pytest.mark.parametrize(
    "sent", [b'sid="7"', b"sid=old; sid=7", b'sid=old; sid="7"', b"sid=; sid=7"]
)
@pytest.mark.parametrize("expires_at", [NOW + 600, NOW - 1], ids=["live", "in its grace period"])
def test_the_cookie_that_has_a_pin_decides(rules, sent, expires_at):
    pool = FakePool(*rules)
    key = issue(pool, "s3", SET_SID)
    pool.table.pins[key] = pin_of("s3", expires_at=expires_at)
    session = found(pool, b"Cookie: " + sent)
    assert session.key == pool.ask(b"Cookie: " + sent).key == key
    assert pool.chooser.sessions.is_established(session, NOW)


def test_a_cookie_behind_too_many_of_its_name_is_ignored():
    pool = FakePool(APP_COOKIE)
    key = issue(pool, "s3", SET_SID)
    assert found(pool, b"Cookie: " + b"sid=a; " * (COOKIES_TRIED_MAX - 1) + b"sid=7").key == key
    assert found(pool, b"Cookie: " + b"sid=a; " * COOKIES_TRIED_MAX + b"sid=7").pin is None


def test_an_operator_finds_a_cookie_in_quotes():
    pool = FakePool(APP_COOKIE)
    key = issue(pool, "s3", SET_SID)
    assert pool.keys_of(b'"7"') == [key]


def test_an_id_keeps_the_second_of_two_cookies_alive():
    pool = FakePool(APP_COOKIE, COOKIE)
    key = issue(pool, "s2", SET_SID)
    issue(pool, "s3", b"Mcp-Session-Id: 8\r\n")
    decision = pool.ask(b"Cookie: sid=old; sid=7", b"Mcp-Session-Id: 8")
    assert decision.other_keys == ((APP_COOKIE, key),)


def test_a_cookie_beyond_its_max_age_has_no_session():
    pool = FakePool(replace(COOKIE, max_age_s=600))
    cookie = cookie_field(pool.ask())
    assert found(pool, cookie, now=NOW + 599) is not None
    assert found(pool, cookie, now=NOW + 601) is None
