"""A pool without `balance` hashes the keys that clients bring, and takes other requests in turn."""

from collections import Counter
from dataclasses import replace

import pytest

from meshlb.core.affinity.decision import Decision
from meshlb.model import BackendName
from tests.unit.core.affinity.chooser import (
    ADDRESS,
    COOKIE,
    HEADER,
    Backend,
    FakePool,
    cookie_field,
)

ROOM = replace(HEADER, is_shared=True)


def chosen(decision: Decision[Backend]) -> str:
    if decision.proposal is not None:
        return decision.proposal.backend
    assert decision.backend is not None
    return decision.backend.name


def place(pool: FakePool, numbers: range) -> dict[int, str]:
    return {number: chosen(pool.ask(b"X-Key: %d" % number)) for number in numbers}


def pool_of(count: int, *, balance: str | None, rule=HEADER) -> FakePool:
    pool = FakePool(rule, balance=balance)
    for number in range(4, count + 1):
        pool.backends[f"s{number}"] = Backend(BackendName(f"s{number}"))
    return pool


@pytest.mark.parametrize("rule", [HEADER, ROOM], ids=["session", "room"])
@pytest.mark.parametrize("count", [3, 64, 65])
@pytest.mark.parametrize("weight", [1, 3])
def test_a_key_gets_the_backend_that_a_cut_off_node_with_round_robin_gives_it(rule, count, weight):
    majority = pool_of(count, balance=None, rule=rule)
    minority = pool_of(count, balance="round-robin", rule=rule)
    majority.backends["s1"].weight = minority.backends["s1"].weight = weight
    there = {
        number: minority.chooser.balancer.choose_by_hash(
            minority.ask(b"X-Key: %d" % number).proposal
        )
        for number in reversed(range(100))
    }
    assert place(majority, range(100)) == there


@pytest.mark.parametrize("count", [3, 65])
def test_a_room_reopens_at_its_backend_while_a_member_is_away(count):
    pool = pool_of(count, balance="rendezvous", rule=ROOM)
    proposals = [pool.ask(b"X-Key: %d" % number).proposal for number in range(100)]
    hashed = [pool.chooser.balancer.choose_by_hash(proposal) for proposal in proposals]
    assert hashed == [proposal.backend for proposal in proposals]


def test_a_tcp_client_gets_the_same_backend_each_time():
    chooser = FakePool(ADDRESS, balance=None).chooser
    picks = [[chosen(chooser.route(None, b"192.0.2.%d" % n, 0)) for _ in "ab"] for n in range(30)]
    assert all(first == second for first, second in picks)
    assert {first for first, _ in picks} == {"s1", "s2", "s3"}


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("rules", [(HEADER,), (HEADER, COOKIE)])
def test_requests_without_a_key_take_turns_whatever_keys_come_between(rules, is_strict):
    pool = FakePool(*rules, balance=None)
    pool.table.is_strict = is_strict
    turns = []
    for number in range(12):
        turns.append(chosen(pool.ask()))
        place(pool, range(number, 2 * number))
    assert turns == ["s1", "s2", "s3"] * 4


def test_the_key_of_a_first_visit_is_hashed_although_a_cookie_will_carry_it():
    with_cookie = FakePool(COOKIE, HEADER, balance=None)
    assert place(with_cookie, range(30)) == place(FakePool(HEADER, balance=None), range(30))


def test_cookie_sessions_that_lose_their_backend_take_turns():
    pool = FakePool(COOKIE, balance=None)
    cookies = [cookie_field(pool.ask()) for _ in range(90)][::3]
    pool.backends["s1"].accepts_new = pool.backends["s1"].accepts_pinned = False
    assert Counter(chosen(pool.ask(cookie)) for cookie in cookies) == {"s2": 15, "s3": 15}


def test_first_visits_that_leave_a_failed_backend_take_turns():
    pool = FakePool(COOKIE, balance=None)
    decisions = [pool.ask() for _ in range(30)]
    for decision in decisions:
        pool.chooser.redispatch(decision, {BackendName("s1")})
    assert Counter(map(chosen, decisions)) == {"s2": 15, "s3": 15}


@pytest.mark.parametrize(
    ("attribute", "value", "share"),
    [
        ("weight", 2, 1 / 2),
        ("warmth", 0.3, 1 / 10),
        ("precedence", (1, False), 0),
        ("precedence", (0, True), 0),
        ("is_full", True, 0),
        ("accepts_new", False, 0),
    ],
    ids=["weight", "slow start", "backup", "other zone", "full", "drained"],
)
def test_a_backend_gets_its_share_and_no_key_moves_between_the_others(attribute, value, share):
    pool = FakePool(HEADER, balance=None)
    balancer = pool.chooser.balancer
    balancer.has_connection_limit = balancer.is_notified_of_changes = True
    before = place(pool, range(2_000))
    setattr(pool.backends["s1"], attribute, value)
    if attribute != "is_full":
        balancer.backends_changed()
    after = place(pool, range(2_000))
    assert Counter(after.values())["s1"] / 2_000 == pytest.approx(share, rel=0.15)
    assert all("s1" in (before[key], after[key]) for key in before if before[key] != after[key])
