"""The load-balancer cookie: what it carries, and what does not open."""

import base64
from dataclasses import replace

from meshlb.core.affinity.cookies import cookie
from meshlb.core.affinity.cookies.cookie import (
    CACHED_COOKIES_MAX,
    CACHED_TEMPLATES_MAX,
    COOKIE_BYTES_MAX,
    CookieSealer,
    LbCookie,
    drop_conflicting_line,
    set_cookie_lines,
    set_cookie_template,
)
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.model import BackendName, PoolName, SessionKey, StickyBy

OLD, NEW = b"o" * 32, b"n" * 32
NONCE = bytes(12)
CONTENT = LbCookie(
    key=SessionKey(bytes(range(16))),
    backend=BackendName("s1"),
    epoch=3,
    made_at=1_700_000_000,
    refreshed_at=1_700_000_300,
)


def sealer(*secrets: bytes, pool: str = "app", name: str = "MESHLB") -> CookieSealer:
    return CookieSealer(secrets or (NEW,), pool=PoolName(pool), name=name)


def test_a_client_may_put_quotes_around_the_value():
    assert sealer().open(b'"%b"' % sealer().seal(CONTENT, NONCE)) == CONTENT


def test_the_longest_backend_name_fits():
    content = replace(CONTENT, backend=BackendName("b" * 63), epoch=2**32 - 1)
    value = sealer().seal(content, NONCE)
    assert len(value) <= COOKIE_BYTES_MAX
    assert sealer().open(value) == content


def test_numbers_out_of_range_are_clamped():
    content = replace(CONTENT, epoch=2**40, made_at=-1.5, refreshed_at=1e12)
    opened = sealer().open(sealer().seal(content, NONCE))
    assert opened is not None
    assert (opened.epoch, opened.made_at, opened.refreshed_at) == (2**32 - 1, 0, 2**32 - 1)


def test_a_value_is_fit_for_a_cookie():
    value = sealer().seal(CONTENT, bytes(range(12)))
    assert value.replace(b"-", b"").replace(b"_", b"").isalnum()


def test_a_changed_bit_does_not_open():
    raw = base64.urlsafe_b64decode(sealer().seal(CONTENT, NONCE) + b"=")
    for position in range(len(raw)):
        for bit in (1, 128):
            changed = bytearray(raw)
            changed[position] ^= bit
            assert sealer().open(base64.urlsafe_b64encode(changed).rstrip(b"=")) is None


def test_another_pool_or_name_does_not_open_it():
    value = sealer().seal(CONTENT, NONCE)
    assert sealer(pool="other").open(value) is None
    assert sealer(name="OTHER").open(value) is None


class TestRotation:
    def test_a_cookie_opens_even_if_two_secrets_share_a_key_id(self):
        ids: dict[int, bytes] = {}
        for n in range(400):
            secret = b"%032d" % n
            key_id = cookie._derive_key(secret, is_older=False).key_id
            if key_id in ids:
                break
            ids[key_id] = secret
        value = sealer(secret).seal(CONTENT, NONCE)
        opened = sealer(ids[key_id], secret).open(value)
        assert opened is not None
        assert opened.sealed_by_older_key

    def test_a_cookie_that_the_second_secret_of_an_id_opens_is_not_remembered_as_foreign(
        self, monkeypatch
    ):
        monkeypatch.setattr(cookie, "CACHED_COOKIES_MAX", 2)
        key_id = cookie._derive_key(NEW, is_older=False).key_id
        secrets = (b"%032d" % n for n in range(10_000))
        older = next(s for s in secrets if cookie._derive_key(s, is_older=True).key_id == key_id)
        value, both = sealer(older).seal(CONTENT, NONCE), sealer(NEW, older)
        first = both.open(value)
        for number in (1, 2):
            both.open(both.seal(CONTENT, bytes([number]) * 12))
        assert first is not None
        assert both.open(value) == first, "expected that it opens again after it was forgotten"

    def test_secrets_change_while_cookies_are_out(self):
        one = sealer(OLD)
        value = one.seal(CONTENT, NONCE)
        assert one.open(value) == CONTENT
        one.use_secrets((NEW, OLD))
        assert one.open(value) == replace(CONTENT, sealed_by_older_key=True)
        assert sealer(NEW).open(one.seal(CONTENT, NONCE)) == CONTENT
        one.use_secrets((NEW,))
        assert one.open(value) is None


def test_the_cache_of_opened_cookies_is_bounded(monkeypatch):
    monkeypatch.setattr(cookie, "CACHED_COOKIES_MAX", 3)
    one = sealer()
    for n in range(10):
        assert one.open(one.seal(CONTENT, n.to_bytes(12))) == CONTENT
        assert len(one._opened) <= 3
    one.open(b"made up")
    assert b"made up" not in one._opened


def lines(
    secure: bool = False, is_taken: bool = False, meets_tls: bool = False, **rule
) -> list[str]:
    """The Set-Cookie fields for `rule`, less what they all have."""
    name = rule.pop("name", "MESHLB")
    made = set_cookie_lines(
        KeyRule(StickyBy.COOKIE, name, ttl_s=1_200, cookie=CookieOptions(**rule)),
        b"abc",
        pool=PoolName("app"),
        secure=secure,
        is_name_taken=is_taken,
        clients_may_use_tls=meets_tls,
    )
    *fields, rest = made.decode().split("\r\n")
    assert rest == ""
    assert all(
        field.startswith("Set-Cookie: ") and "=abc; Path=/; HttpOnly" in field for field in fields
    )
    return [field[12:].replace("=abc; Path=/; HttpOnly", "") for field in fields]


def test_secure_and_same_site_become_cookie_attributes():
    assert lines() == ["MESHLB"]
    assert lines(secure=True) == ["MESHLB; Secure"]
    assert lines(same_site="lax") == ["MESHLB; SameSite=Lax"]
    assert lines(same_site="strict", secure=True) == ["MESHLB; SameSite=Strict; Secure"]


def test_a_cookie_may_be_for_a_part_of_the_site():
    rule = KeyRule(StickyBy.COOKIE, "LB", 60.0, cookie=CookieOptions(path="/shop"))
    assert set_cookie_template(rule, "app", False, False, False)[1] == b"; Path=/shop; HttpOnly\r\n"


def test_a_cookie_may_be_for_all_hosts_of_a_domain():
    assert lines(domain="shop.example") == ["MESHLB; Domain=shop.example"]


def test_a_persistent_cookie_outlasts_its_last_use_by_the_ttl():
    """It was sealed up to a quarter of the ttl before that."""
    assert lines(persistent=True) == ["MESHLB; Max-Age=1500"]


def test_plain_http_gets_a_second_cookie_if_the_pool_is_also_served_over_tls():
    assert lines(meets_tls=True) == ["MESHLB", "MESHLB+app+http"]
    assert lines(meets_tls=True, secure=True) == ["MESHLB; Secure"]


def test_a_tls_only_cookie_gets_a_plain_fallback_over_http():
    """TLS may have ended at a proxy that does not say so; if it has not, the second one is kept."""
    assert lines(same_site="none", secure=True) == ["MESHLB; SameSite=None; Secure"]
    assert lines(same_site="none") == ["MESHLB; SameSite=None; Secure", "MESHLB+app+http"]
    assert lines(same_site="none", partitioned=True) == [
        "MESHLB; SameSite=None; Secure; Partitioned",
        "MESHLB+app+http",
    ]
    for prefix in ("__Host-", "__secure-"):
        assert lines(name=prefix + "lb", secure=True) == [f"{prefix}lb; Secure"]
        assert lines(name=prefix + "lb") == [f"{prefix}lb; Secure", "lb+app+http"]


def test_a_cookie_name_taken_by_another_pool_gets_a_suffix():
    assert lines(is_taken=True) == ["MESHLB+app+http"]
    assert lines(is_taken=True, secure=True) == ["MESHLB+app; Secure"]


def test_a_cookie_of_another_pool_is_recognized():
    one = sealer()
    theirs, ours = sealer(pool="shop").seal(CONTENT, NONCE), one.seal(CONTENT, NONCE)
    foreign = sealer(OLD).seal(CONTENT, NONCE)
    assert [one.is_of_another_pool(value) for value in (theirs, theirs, ours, foreign, b"x")] == [
        True, True, False, False, False
    ]  # fmt: skip


def test_a_quoted_cookie_of_another_pool_is_recognized():
    one = sealer()
    assert one.is_of_another_pool(b'"%b"' % sealer(pool="shop").seal(CONTENT, NONCE))
    assert not one.is_of_another_pool(b'"%b"' % one.seal(CONTENT, NONCE))


def test_no_more_than_so_many_opened_cookies_are_remembered(monkeypatch):
    monkeypatch.setattr(cookie, "CACHED_COOKIES_MAX", 2)
    one = sealer()
    for number in range(5):
        assert one.open(one.seal(CONTENT, bytes([number]) * 12)) == CONTENT
        assert len(one._opened) <= 2, "expected that no more than CACHED_COOKIES_MAX are remembered"


def test_a_cookie_is_not_opened_again_while_there_is_room_to_remember_it():
    one = sealer()
    first = one.open(one.seal(CONTENT, NONCE))
    one.open(one.seal(CONTENT, bytes(range(12))))
    assert one.open(one.seal(CONTENT, NONCE)) is first, "expected the cookie that was remembered"


def test_a_cookie_from_a_clock_far_ahead_has_the_latest_time_that_fits() -> None:
    first = sealer().seal_new_session(CONTENT.key, CONTENT.backend, 1e12, NONCE)
    nearer = sealer().seal_new_session(CONTENT.key, CONTENT.backend, 2.0**32, NONCE)
    later = sealer().seal(replace(CONTENT, made_at=1e12), NONCE)
    assert {sealer().open(each).made_at for each in (first, nearer, later)} == {2**32 - 1}


def test_a_value_that_is_too_long_is_not_opened_even_if_it_is_genuine() -> None:
    longest = sealer().seal(CONTENT, NONCE).center(COOKIE_BYTES_MAX, b'"')
    assert sealer().open(longest) == CONTENT
    assert sealer().open(longest + b'"') is None


def test_a_value_that_is_cut_off_anywhere_is_not_opened() -> None:
    one = sealer()
    value = one.seal(CONTENT, NONCE)
    assert {one.open(value[:end]) for end in range(len(value))} == {None}


def test_forged_values_cannot_fill_the_memory() -> None:
    one = sealer()
    beginning = one.seal(CONTENT, NONCE)[:40]
    for number in range(CACHED_COOKIES_MAX + 1):
        one.open(b"%b%08d" % (beginning, number))
    assert 0 < len(one._foreign_values) <= CACHED_COOKIES_MAX


def test_the_lines_of_the_oldest_of_too_many_pools_are_forgotten():
    rule = KeyRule(StickyBy.COOKIE, "LB", 60.0)
    made = [
        set_cookie_template(rule, f"p{n}", False, False, False)
        for n in range(CACHED_TEMPLATES_MAX + 1)
    ]
    assert set_cookie_template(rule, "p1", False, False, False) is made[1]
    assert set_cookie_template(rule, "p0", False, False, False) is not made[0]


def test_a_session_in_a_header_field_stays_if_the_backend_sets_a_cookie() -> None:
    own = b"x-session: sealed\r\nCache-Control: private\r\n"
    assert drop_conflicting_line(own, b"Set-Cookie: cart=1\r\n") == own
