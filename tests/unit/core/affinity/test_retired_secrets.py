"""What a cookie of a retired secret is still good for, before and after it has expired."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.cookies.cookie import (
    CookieSealer,
    LbCookie,
    cookie_key_of,
    replaced_secret,
)
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.model import BackendName, PoolName, SessionKey
from tests.unit.core.affinity.chooser import (
    COOKIE,
    HEADER,
    NOW,
    POOL,
    SECRET,
    FakePool,
    backend_name,
    pin_of,
)

RETIRED = b"r" * 32
OLDER = b"o" * 32
"""A secret that the cluster still holds, but no longer seals with."""
KEY = SessionKey(b"k" * 16)
OTHER_POOL = PoolName("other")
LAST_VALID = NOW + COOKIE.ttl_s + COOKIE.reseal_s
EXPIRED = LAST_VALID + 1


def rotated(*rules: KeyRule) -> FakePool:
    """Return a pool whose secret `RETIRED` was retired at `NOW`."""
    pool = FakePool(*rules)
    pool.sealer.use_secrets([SECRET, OLDER, replaced_secret(cookie_key_of(RETIRED), int(NOW))])
    return pool


def sealed(
    secret: bytes = RETIRED, *, at: float = NOW, epoch: int = 0, key: SessionKey = KEY
) -> bytes:
    """Return the field with a cookie for s3, where the policy would choose s1."""
    cookie = LbCookie(key=key, backend=BackendName("s3"), epoch=epoch, made_at=at, refreshed_at=at)
    value = CookieSealer([secret], pool=POOL, name="MESHLB").seal(cookie, bytes(12))
    return b"Cookie: MESHLB=" + value


def test_a_cookie_keeps_its_backend_until_it_expires_and_is_sealed_again() -> None:
    pool = rotated(COOKIE)
    pool.table.pins[KEY] = pin_of("s3", expires_at=EXPIRED)
    decision = pool.ask(sealed(), now=LAST_VALID)
    assert (backend_name(decision), decision.key) == ("s3", KEY)
    assert decision.cookie is not None


def test_a_cookie_restores_its_pin_until_it_expires() -> None:
    pool = rotated(COOKIE)
    pool.ask(sealed(), now=LAST_VALID)
    assert pool.table.pins[KEY].backend == "s3"


@pytest.mark.parametrize("dated", [NOW, EXPIRED], ids=["genuine", "dated after the rotation"])
def test_an_expired_cookie_chooses_neither_backend_nor_key(dated: float) -> None:
    decision = rotated(COOKIE).ask(sealed(at=dated), now=EXPIRED)
    assert (backend_name(decision), decision.minted) == ("s1", True)
    assert decision.key != KEY


def test_an_expired_cookie_leaves_the_request_to_the_next_rule() -> None:
    pool = rotated(COOKIE, HEADER)
    assert pool.ask(sealed(), b"X-Key: a", now=EXPIRED).key == pool.ask(b"X-Key: a").key


def test_an_expired_cookie_does_not_hide_the_next_cookie() -> None:
    new_key = SessionKey(b"n" * 16)
    successor = sealed(SECRET, at=EXPIRED, key=new_key)
    assert rotated(COOKIE).ask(sealed(), successor, now=EXPIRED).key == new_key


def test_an_expired_cookie_does_not_move_the_pin_of_another_pool() -> None:
    pool = rotated(COOKIE)
    pool.table.pins[KEY] = replace(pin_of("db1", expires_at=EXPIRED + 600), pool=OTHER_POOL)
    decision = pool.ask(sealed(), now=EXPIRED)
    assert decision.proposal is None
    assert decision.key != KEY


@pytest.mark.parametrize("pinned_by", [POOL, OTHER_POOL])
def test_an_expired_cookie_follows_a_live_pin_of_its_own_or_a_related_pool(
    pinned_by: PoolName,
) -> None:
    related = () if pinned_by == POOL else ((OTHER_POOL, "MESHLB"),)
    pool = rotated(replace(COOKIE, related_pools=related))
    pool.table.pins[KEY] = replace(pin_of("s2", expires_at=EXPIRED + 600), pool=pinned_by)
    decision = pool.ask(sealed(), now=EXPIRED)
    assert (backend_name(decision), decision.key) == ("s2", KEY)
    assert decision.cookie is not None


def test_an_expired_cookie_renews_a_pin_in_its_grace_period_at_the_backend_of_the_pin() -> None:
    pool = rotated(COOKIE)
    pool.table.pins[KEY] = pin_of("s2", expires_at=EXPIRED - 1)
    proposal = pool.ask(sealed(), now=EXPIRED).proposal
    assert proposal is not None
    assert (proposal.key, proposal.backend) == (KEY, "s2")


def test_an_expired_cookie_does_not_choose_where_its_pin_moves() -> None:
    pool = rotated(COOKIE)
    pool.table.pins[KEY] = pin_of("removed", expires_at=EXPIRED + 600)
    proposal = pool.ask(sealed(epoch=9), now=EXPIRED).proposal
    assert proposal is not None
    assert (proposal.key, proposal.backend) == (KEY, "s1")


@pytest.mark.parametrize("secret", [SECRET, OLDER], ids=["sealing", "older"])
def test_an_expired_cookie_of_a_held_secret_starts_again_at_its_backend(secret: bytes) -> None:
    proposal = rotated(COOKIE).ask(sealed(secret), now=EXPIRED).proposal
    assert proposal is not None
    assert (proposal.key, proposal.backend) == (KEY, "s3")


def test_a_cookie_that_outlives_its_pin_also_outlives_its_secret() -> None:
    pool = rotated(replace(COOKIE, cookie=CookieOptions(outlives_pin=True)))
    pool.ask(sealed(), now=EXPIRED)
    assert pool.table.pins[KEY].backend == "s3"


def test_a_valid_cookie_of_another_pool_with_the_same_name_does_not_move_its_pin() -> None:
    pool = FakePool(COOKIE)
    pool.table.pins[KEY] = replace(pin_of("db1"), pool=OTHER_POOL)
    theirs = CookieSealer([SECRET], pool=OTHER_POOL, name="MESHLB")
    value = theirs.seal_new_session(KEY, BackendName("db1"), NOW, bytes(12))
    decision = pool.ask(b"Cookie: MESHLB=" + value)
    assert decision.proposal is None
    assert decision.key != KEY
