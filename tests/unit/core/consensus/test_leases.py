"""Read leases, by which the member A reads the values that it wrote last without asking B or C.

A calls `add_key` when a majority has confirmed its record. From then on `leased_ballot` returns the
record's ballot while A may read locally, and None while it must ask the voters.
"""

import math
import random

import pytest

from meshlb.core.consensus.ballots import COUNT_BITS, ZERO, next_ballot
from meshlb.core.consensus.events import Send
from meshlb.core.consensus.leases import (
    ASK_ALL_FOR_S,
    LEASE_S,
    LEASED_KEYS_MAX,
    RENEW_AFTER_S,
    SAFETY_FACTOR,
    GrantedLeases,
    ReadLeases,
)
from meshlb.core.consensus.state import OUTDATED, LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.values import LeaseAsk, ValueKey
from tests.sim.values.disk import Disk

A, B, C = (NodeName(name) for name in "abc")
KEY = ValueKey(b"k")
STORE_A, STORE_B, STORE_C = 7, 8, 9
"""Ballots name a member by the id of its store."""


def a_record(proposer: int = STORE_A) -> Record:
    accepted = Ballot(counter=1 << COUNT_BITS | 5, proposer=proposer)
    return Record(next_ballot(accepted), accepted, Value(b"v"))


RECORD = a_record()


@pytest.fixture
def member() -> LocalMember:
    member = LocalMember(Disk(), random.Random(1), A)
    stores = {STORE_A: A, STORE_B: B, STORE_C: C}
    member.state.store = STORE_A
    member.quorum = Quorum(list_number=1, names=(A, B, C), majority=2, names_by_store=stores)
    return member


@pytest.fixture
def voter(member: LocalMember) -> GrantedLeases:
    return GrantedLeases(member)


@pytest.fixture
def leases(member: LocalMember, voter: GrantedLeases) -> ReadLeases:
    return ReadLeases(member, voter)


def test_a_value_is_read_locally_while_all_its_holders_grant_a_lease(member, leases):
    leases.request_if_useful(RECORD, reachable_voters=[B, C], now=0.0)
    ask = LeaseAsk(request=1, voters=member.quorum.list_number)
    assert member.effects == [Send(name, ask, before_commit=True) for name in (B, C)]
    leases.on_granted(C, request=1)
    leases.add_key(KEY, RECORD, voters=(A, B), now=0.0)
    assert leases.leased_ballot(KEY, now=0.0) is None, "B has confirmed, but granted no lease"
    leases.on_granted(B, request=1)
    assert leases.leased_ballot(KEY, now=0.0) is None, "B granted it only after confirming"
    leases.add_key(KEY, RECORD, voters=(A, B), now=0.0)
    assert leases.leased_ballot(KEY, now=LEASE_S * SAFETY_FACTOR - 0.001) == RECORD.accepted
    assert leases.leased_ballot(KEY, now=LEASE_S * SAFETY_FACTOR) is None


def test_only_a_read_of_an_older_lease_renews_it(leases):
    leases.request_if_useful(RECORD, reachable_voters=[B, C], now=0.0)
    leases.on_granted(B, request=1)
    leases.add_key(KEY, RECORD, voters=(B, C), now=0.0)
    assert (leases.leased_ballot(KEY, now=RENEW_AFTER_S / 2), leases.due_at) == (
        RECORD.accepted,
        math.inf,
    )
    assert (leases.leased_ballot(KEY, now=RENEW_AFTER_S), leases.due_at) == (
        RECORD.accepted,
        RENEW_AFTER_S,
    )
    leases.renew(reachable_voters=[B, C], now=RENEW_AFTER_S)
    assert leases.leased_ballot(KEY, now=LEASE_S) is None
    leases.on_granted(B, request=2)
    assert leases.leased_ballot(KEY, now=LEASE_S) == RECORD.accepted


@pytest.mark.parametrize("late_with", ["lease", "value"])
def test_all_voters_are_asked_for_a_while_after_the_nearest_was_late(member, leases, late_with):
    leases.renew(reachable_voters=[B, C], now=0.0)
    leases.on_granted(C, request=1)
    member.effects.clear()
    if late_with == "value":
        leases.on_granted(B, request=1)
        leases.add_key(KEY, RECORD, voters=(C, A), now=0.0)
    leases.renew(reachable_voters=[B, C], now=RENEW_AFTER_S)
    leases.on_granted(B, request=2)
    leases.on_granted(C, request=2)
    leases.renew(reachable_voters=[B, C], now=RENEW_AFTER_S + ASK_ALL_FOR_S)
    asked = [each.peer for each in member.effects if isinstance(each, Send)]
    assert asked == ([B, C, B] if late_with == "value" else [C, B, B])


def test_no_lease_is_requested_for_a_record_that_another_member_wrote(member, leases):
    leases.request_if_useful(a_record(proposer=STORE_B), reachable_voters=[B, C], now=0.0)
    leases.add_key(KEY, a_record(proposer=STORE_B), voters=(A, B), now=0.0)
    assert not member.effects
    assert leases.leased_ballot(KEY, now=0.0) is None


def test_an_answer_to_an_earlier_question_leases_nothing(leases):
    leases.request_if_useful(RECORD, reachable_voters=[B, C], now=0.0)
    leases.clear()
    leases.on_granted(B, request=1)
    leases.add_key(KEY, RECORD, voters=(B,), now=0.0)
    assert leases.leased_ballot(KEY, now=0.0) is None


def test_a_voter_says_how_long_others_have_to_wait(voter):
    accepted = RECORD.accepted
    assert voter.left_s(accepted, now=10.0) == 0.0
    assert voter.grant(STORE_A, now=10.0)
    assert voter.left_s(accepted, now=10.2) == 10.0 + LEASE_S - 10.2
    assert voter.left_s(accepted, now=11.0) == 0.0
    assert voter.left_s(ZERO, now=10.2) == 0.0


def test_a_voter_that_may_have_forgotten_its_leases_has_everybody_wait(voter):
    voter.on_peer_connected(now=10.0)
    assert voter.left_s(RECORD.accepted, now=10.0) == LEASE_S
    assert voter.left_s(ZERO, now=10.0) == 0.0
    voter.on_peer_connected(now=20.0)
    assert voter.left_s(RECORD.accepted, now=20.0) == 0.0
    voter.on_voters_changed(now=30.0)
    assert voter.left_s(RECORD.accepted, now=30.0) == LEASE_S


def test_nothing_is_leased_while_voters_decide_on_the_next_list(member, voter):
    member.state.following = RECORD
    assert not voter.grant(STORE_A, now=0.0)
    assert not voter.has_granted(STORE_A)


def test_the_oldest_of_too_many_leased_keys_is_given_up(leases):
    leases.request_if_useful(RECORD, reachable_voters=[B, C], now=0.0)
    leases.on_granted(B, request=1)
    for number in range(LEASED_KEYS_MAX + 1):
        leases.add_key(ValueKey(b"%d" % number), RECORD, voters=(B,), now=0.0)
    assert leases.leased_ballot(ValueKey(b"0"), now=0.0) is None
    assert leases.leased_ballot(ValueKey(b"1"), now=0.0) is not None


def test_nothing_is_leased_to_an_outdated_voter_or_during_a_founding(member, voter):
    assert not voter.grant(STORE_B | OUTDATED, now=0.0)
    member.state.founding = RECORD
    assert not voter.grant(STORE_B, now=0.0)


def test_a_voter_forgets_the_holders_under_the_previous_list(voter):
    voter.grant(STORE_B, now=0.0)
    voter.on_voters_changed(now=0.0)
    assert not voter.has_granted(STORE_B)


def lease_from_b(member: LocalMember, leases: ReadLeases, now: float = 0.0) -> None:
    leases.renew(reachable_voters=[B], now=now)
    leases.on_granted(B, member.effects.pop().message.request)


@pytest.mark.parametrize(
    "record",
    [
        a_record(proposer=STORE_B),
        RECORD._replace(value=None),
        RECORD._replace(accepted=RECORD.accepted._replace(stamp=1)),
    ],
)
def test_a_lease_covers_no_foreign_value_deletion_or_change_of_a_minority(member, leases, record):
    lease_from_b(member, leases)
    leases.add_key(KEY, record, voters=(A, B), now=0.0)
    assert leases.leased_ballot(KEY, now=0.0) is None


@pytest.mark.parametrize(
    "end", [lambda it: it.drop_key(KEY), lambda it: it.on_peer_connected(B), ReadLeases.clear]
)
def test_a_new_lease_does_not_bring_back_a_value_that_was_given_up(member, leases, end):
    lease_from_b(member, leases)
    leases.add_key(KEY, RECORD, voters=(A, B), now=0.0)
    end(leases)
    lease_from_b(member, leases)
    assert leases.leased_ballot(KEY, now=0.0) is None


def test_a_member_needs_its_own_lease_too(member, leases):
    lease_from_b(member, leases)
    leases.add_key(KEY, RECORD, voters=(A, B), now=0.0)
    member.state.following = RECORD
    lease_from_b(member, leases, now=LEASE_S)
    assert leases.leased_ballot(KEY, now=LEASE_S) is None


def test_nothing_of_the_old_leases_and_store_is_left_after_clearing(member, leases):
    lease_from_b(member, leases)
    leases.add_key(KEY, RECORD, voters=(A, B), now=0.0)
    leases.leased_ballot(KEY, now=RENEW_AFTER_S)
    member.state.store = 70
    leases.clear()
    assert leases.due_at == math.inf
    assert not leases.may_add(a_record(proposer=70))
    assert leases.on_granted(B, request=1) is False
    leases.renew(reachable_voters=[B], now=RENEW_AFTER_S)
    assert leases.on_granted(B, member.effects.pop().message.request), "expected a first lease"
    assert leases.may_add(a_record(proposer=70))
    assert not leases.may_add(RECORD)


def test_reads_ask_for_leases_once_in_a_while(member, leases):
    for now in (0.0, RENEW_AFTER_S / 2, RENEW_AFTER_S):
        leases.request_if_useful(RECORD, reachable_voters=[B], now=now)
    assert len(member.effects) == 2


def test_an_unfit_or_outdated_member_asks_for_no_lease(member, leases):
    member.unfit_members = frozenset({A})
    leases.request_if_useful(RECORD, reachable_voters=[B], now=0.0)
    member.unfit_members = frozenset()
    member.quorum = Quorum(2, (A, B), 2, {STORE_A | OUTDATED: A, STORE_B: B})
    leases.request_if_useful(RECORD, reachable_voters=[B], now=0.0)
    assert member.effects == []


def test_a_sick_voter_is_asked_too_but_last_when_the_nearest_is_silent(member, leases):
    member.unfit_members = frozenset({C})
    leases.renew(reachable_voters=[B, C], now=0.0)
    leases.on_granted(C, request=1)
    member.effects.clear()
    leases.renew(reachable_voters=[B, C], now=RENEW_AFTER_S)
    assert [each.peer for each in member.effects] == [B, C]
