"""Sticky rules with `failover = false`: which pins stay, and what ends them."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.keys.room_names import RoomNames
from meshlb.core.affinity.migration.old_proxy import OldHash
from meshlb.core.affinity.pins.lockout import GRACE_MARGIN_S, NEW_PIN_S
from meshlb.core.affinity.pins.pin_keeper import RESTORED_TTL_S_MIN
from meshlb.core.pins.pin import touch_interval_s
from tests.unit.core.affinity.chooser import (
    COOKIE,
    HEADER,
    NOW,
    FakePool,
    backend_name,
    cookie_field,
    issue,
    pin_of,
    request,
)

KEPT_HEADER = replace(HEADER, fails_over=False)
KEPT_COOKIE = replace(COOKIE, fails_over=False)
ANN = b"X-Key: ann"
SID = b"A" * 20
POLL = b"/socket.io/?EIO=4&transport=polling&sid=" + SID
GRACE_ENDS_AT = NOW + HEADER.ttl_s + touch_interval_s(HEADER.ttl_s) + GRACE_MARGIN_S


def take_down(pool: FakePool, name: str = "s1") -> None:
    pool.backends[name].accepts_new = pool.backends[name].accepts_pinned = False


def create_pins_at(pool: FakePool, now: float) -> None:
    """Make the fake table give restored pins the lifetime of their proposals."""

    def create_unclaimed(proposal, *, epoch):
        pin = pin_of(proposal.backend, expires_at=now + proposal.ttl_s)
        pool.table.pins[proposal.key] = pin
        return pin

    pool.table.create_unclaimed = create_unclaimed


def is_refused(decision) -> bool:
    return decision.backend is None and decision.proposal is None


@pytest.fixture
def pool() -> FakePool:
    """A pool in which Ann is pinned to s1."""
    pool = FakePool(KEPT_HEADER)
    pool.settled(pool.ask(ANN), pin_of("s1"))
    return pool


def test_attempts_of_a_locked_out_client_neither_use_nor_claim_its_pin_until_it_has_ended(pool):
    take_down(pool)
    for now in (NOW, NOW + HEADER.ttl_s - 1, NOW + HEADER.ttl_s + 1, GRACE_ENDS_AT - 0.1):
        assert is_refused(pool.ask(ANN, now=now))
    assert not pool.table.touched
    assert pool.ask(ANN, now=GRACE_ENDS_AT).proposal.backend != "s1"


def test_a_pin_in_its_grace_period_is_claimed_again_once_its_backend_is_back(pool):
    assert pool.ask(ANN, now=NOW + HEADER.ttl_s + 1).proposal is not None


def test_max_age_ends_a_lockout_without_a_grace_period(pool):
    ((key, pin),) = pool.table.pins.items()
    pool.table.pins[key] = replace(pin, ends_at=pin.expires_at)
    take_down(pool)
    assert pool.ask(ANN, now=pin.expires_at).proposal is not None


def test_only_the_rule_with_the_option_keeps_its_pins():
    pool = FakePool(KEPT_HEADER, replace(HEADER, name="X-Other"))
    pool.settled(pool.ask(b"X-Other: bob"), pin_of("s1"))
    take_down(pool)
    assert pool.ask(b"X-Other: bob").proposal.moved_from == "s1"


@pytest.mark.parametrize(
    ("age_s", "moves"), [(0, True), (NEW_PIN_S - 1, True), (NEW_PIN_S, False), (-NEW_PIN_S, False)]
)
def test_a_claimed_pin_leaves_an_unreachable_backend_only_if_it_is_new(age_s, moves):
    pool = FakePool(KEPT_HEADER)
    pin = replace(pin_of("s1"), stamp_ms=int((NOW - age_s) * 1_000))
    decision = pool.settled(pool.ask(ANN), pin)
    pool.chooser.redispatch(decision, {"s1"})
    assert is_refused(decision) is not moves


@pytest.mark.parametrize("proxy", [None, "nginx", "nginx-consistent", "haproxy"])
def test_a_room_that_is_pinned_under_another_form_of_its_name_waits_for_its_backend(proxy):
    rule = replace(KEPT_HEADER, is_shared=True)
    old_hash = proxy and OldHash(proxy, [], maps_ipv4=False, hash_of="address")
    pool = FakePool(rule, old_hash=old_hash)
    hasher = pool.chooser.hasher
    hasher.room_names = RoomNames([rule], previous=RoomNames([replace(rule, name="X-Other")]))
    (other_key,) = set(hasher.earlier_keys(rule, b"ann")) - {hasher.hash(rule, b"ann")}
    pool.table.pins[other_key] = pin_of("s2")

    decision = pool.ask(ANN)
    assert decision.proposal.backend == "s2"
    pool.settled(decision, replace(pin_of("s2"), stamp_ms=int(NOW * 1_000)))
    pool.chooser.redispatch(decision, {"s2"})
    assert is_refused(decision)


def test_a_claim_that_finds_another_nodes_pin_to_a_failed_backend_does_not_move_it():
    pool = FakePool(KEPT_HEADER)
    take_down(pool)
    decision = pool.settled(pool.ask(ANN), replace(pin_of("s1"), stamp_ms=int(NOW * 1_000)))
    pool.chooser.redispatch(decision, ())
    assert is_refused(decision)


def test_no_stand_in_serves_a_session_whose_move_the_cluster_refuses(pool):
    decision = pool.ask(ANN)
    pool.chooser.choose_stand_in(decision, {"s1"})
    assert is_refused(decision)


def test_a_pool_that_a_reload_has_replaced_moves_no_pin(pool):
    decision = pool.ask(ANN)
    del pool.backends["s1"]
    pool.chooser.is_replaced = True
    pool.chooser.redispatch(decision, {"s1"})
    assert is_refused(decision)


@pytest.mark.parametrize(("after_s", "ttl_s"), [(1_000, 500), (1_500, RESTORED_TTL_S_MIN)])
def test_the_pin_that_a_locked_out_cookie_restores_ends_with_that_cookie(after_s, ttl_s):
    pool = FakePool(KEPT_COOKIE)
    first = pool.ask()
    take_down(pool, first.backend.name)
    create_pins_at(pool, NOW + after_s)
    assert is_refused(pool.ask(cookie_field(first), now=NOW + after_s))
    assert pool.table.pins[first.key].expires_at == NOW + after_s + ttl_s


def test_the_restored_pin_also_ends_with_its_cookie_if_an_issued_id_outranks_it():
    pool = FakePool(KEPT_COOKIE)
    first = pool.ask()
    issue(pool, first.backend.name, sid=SID)
    take_down(pool, first.backend.name)
    later = NOW + 1_000
    create_pins_at(pool, later)
    assert is_refused(pool.ask(cookie_field(first), target=POLL, now=later))
    assert pool.table.pins[first.key].expires_at == NOW + COOKIE.ttl_s + COOKIE.reseal_s


def test_an_issued_id_does_not_follow_its_cookie_to_another_backend():
    pool = FakePool(KEPT_COOKIE)
    first = pool.ask()
    assert backend_name(first) != "s3"
    issue(pool, "s3", sid=SID)
    take_down(pool, "s3")
    assert is_refused(pool.ask(cookie_field(first), target=POLL))
    assert pool.chooser.inquiry(request(POLL.decode()), GRACE_ENDS_AT - 1) is None
    assert pool.chooser.inquiry(request(POLL.decode()), GRACE_ENDS_AT) is not None
