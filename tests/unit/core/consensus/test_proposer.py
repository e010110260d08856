"""What a client of one member gets, whatever happens to the others; see also `test_agreement`."""

from dataclasses import replace
from typing import Any

import pytest

from meshlb.core.clock.expiries import TimeFrame
from meshlb.core.consensus.acceptor import FOUNDING_KEY, NEXT_LIST_KEY
from meshlb.core.consensus.attempt import RESEND_S, STAMP_RANDOM_BITS
from meshlb.core.consensus.ballots import COUNT_BITS, ZERO, next_ballot
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    Event,
    KeyExpired,
    PeerConnected,
    PeerMessages,
    ProcessPaused,
    RangeRequested,
)
from meshlb.core.consensus.leases import LEASE_S
from meshlb.core.consensus.nearest_voters import (
    LOOK_AT_ALL_EVERY_S,
    PREPARE_AT_ALL_FOR_S,
    SLOW_LOOK_S,
)
from meshlb.core.consensus.proposer import (
    ATTEMPTS_MAX,
    BACKOFF_S,
    BACKOFF_S_MAX,
    CHANGE_TIMEOUT_S,
    LOOK_TIMEOUT_S,
    STRAGGLER_TIMEOUT_S,
    WAITING_PER_KEY_MAX,
)
from meshlb.core.consensus.state import NO_RECORD, StrayState
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, ChangedError, Record, Value
from meshlb.errors import RedisLimit
from meshlb.model import NodeName
from meshlb.wire.values import (
    Abstention,
    Accept,
    Agreed,
    DelegateResult,
    Lease,
    LeaseAsk,
    LeaseEnd,
    Look,
    Prepare,
    ValueKey,
    Vote,
)
from tests.fakes.voters import PENDING, Cluster
from tests.unit.core.consensus.scripted_proposer import LIST, Node, at_rest, ballot

A, B, C = map(NodeName, "abc")
ONE, TWO = Value(b"1"), Value(b"2")
UNCHANGED = "too few members answer; nothing was changed"
VOTES_AGAIN = Abstention(abstains=False, takes_records=True)
"""Makes its receiver repeat the open requests."""


@pytest.fixture
def cluster() -> Cluster:
    """Three voters; a has written `ONE` as the value of `k`."""
    cluster = Cluster("abc")
    cluster.put("a", b"k", ONE)
    cluster.sent.clear()
    return cluster


def look(old: Value | None) -> tuple[Value | None, Any]:
    return old, old


def append(old: Value | None) -> tuple[Value | None, Any]:
    return Value((old.data if old else b"") + b"+"), old


def promise(cluster: Cluster, voters: str) -> None:
    """Let `voters` promise a high ballot of `k` to a proposer that then does nothing."""
    abandoned = Prepare(1, 1, ValueKey(b"k"), Ballot(1 << COUNT_BITS | 1_000, 77), ZERO)
    for name in map(NodeName, voters):
        cluster.tell(name, PeerMessages(NodeName("x"), (abandoned,)))


def lease(cluster: Cluster) -> None:
    """Let a read `k` until it has a lease."""
    for _ in range(2):
        cluster.read("a", b"k")
        cluster.run(0.1, step_s=0.1)
    assert cluster.members[A].read_leased(b"k", cluster.now) == ONE
    cluster.run(0.01, step_s=0.01)  # That read renews it.
    cluster.sent.clear()


# Reads


def test_a_read_asks_one_other_voter_and_the_rest_only_if_that_one_is_silent(
    cluster: Cluster,
) -> None:
    cluster.deaf = "c"
    token = cluster.begin("b", b"k", look)
    cluster.run(0.9 * LOOK_TIMEOUT_S, step_s=0.01)
    assert (cluster.answer(token), len(cluster.all(Look))) == (PENDING, 1)
    cluster.run(0.2 * LOOK_TIMEOUT_S, step_s=0.01)
    assert cluster.answer(token) == ONE
    assert cluster.read("b", b"k") == ONE, "the next read begins with the voter that has answered"


def test_a_read_repairs_the_record_of_a_voter_that_has_missed_a_change(cluster: Cluster) -> None:
    cluster.deaf = "c"
    cluster.put("a", b"k", TWO)
    cluster.deaf = ""
    assert cluster.read("c", b"k") == TWO
    assert cluster.stored(b"k") == dict.fromkeys("abc", TWO)
    assert cluster.all(Prepare) == []


def test_a_read_of_an_unknown_key_writes_nothing_even_behind_an_abandoned_change() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    promise(cluster, "b")
    token = cluster.begin("a", b"k", look)
    cluster.run(0.2, step_s=0.01)
    assert (cluster.answer(token), cluster.all(Accept)) == (None, [])


@pytest.mark.parametrize("deaf", ["", "c"])
def test_a_read_behind_an_abandoned_change_ends_soon(cluster: Cluster, deaf: str) -> None:
    promise(cluster, "bc")
    cluster.deaf = deaf
    token = cluster.begin("a", b"k", look)
    cluster.run(LOOK_TIMEOUT_S, step_s=0.001)
    assert cluster.answer(token) == ONE


def test_a_read_makes_the_voters_agree_on_what_they_have_changed_without_a_majority() -> None:
    cluster = Cluster("abc")
    cluster.cut_off("abc")
    cluster.put("a", b"k", ONE)
    cluster.heal()
    assert cluster.read("b", b"k") == ONE
    assert [disk.get(b"k").accepted.stamp for disk in cluster.disks.values()] == [0, 0, 0]


# Leases


def test_the_last_writer_reads_from_its_lease_until_another_member_writes(cluster: Cluster) -> None:
    lease(cluster)
    assert (cluster.read("a", b"k"), cluster.sent) == (ONE, [])
    assert cluster.members[A].read_leased(b"k", cluster.now + LEASE_S) is None
    cluster.deaf = "c"
    assert cluster.put("b", b"k", TWO) == ONE
    assert cluster.members[A].read_leased(b"k", cluster.now) is None


def test_a_lease_ends_when_a_voter_says_that_another_member_will_write(cluster: Cluster) -> None:
    lease(cluster)
    cluster.tell(A, PeerMessages(B, (LeaseEnd(ValueKey(b"k")),)))
    assert cluster.members[A].read_leased(b"k", cluster.now) is None


@pytest.mark.parametrize(
    ("meanwhile", "leased"),
    [
        (PeerMessages(C, ()), Value(b"1+")),
        (PeerMessages(C, (LeaseEnd(ValueKey(b"k")),)), None),
        (PeerConnected(C), None),
    ],
    ids=["nothing", "its end", "missed messages"],
)
def test_a_lease_covers_a_new_value_unless_it_may_have_ended_meanwhile(
    cluster: Cluster, meanwhile: Event, leased: Value | None
) -> None:
    lease(cluster)
    cluster.deaf = "ac"
    token = cluster.begin("a", b"k", append)
    assert cluster.members[A].read_leased(b"k", cluster.now) is None, "its own change is under way"
    cluster.tell(A, meanwhile)
    cluster.tell(A, PeerMessages(B, tuple(cluster.all(Agreed))))
    assert (cluster.answer(token), cluster.members[A].read_leased(b"k", cluster.now)) == (
        ONE,
        leased,
    )


def test_a_lease_ends_if_the_message_of_its_end_may_be_lost(cluster: Cluster) -> None:
    lease(cluster)
    for voter in (B, C):
        cluster.tell(A, PeerConnected(voter))
    assert cluster.members[A].read_leased(b"k", cluster.now) is None


def test_a_lease_is_renewed_for_as_long_as_clients_read(cluster: Cluster) -> None:
    lease(cluster)
    for _ in range(20):
        cluster.run(0.1, step_s=0.1)
        assert cluster.members[A].read_leased(b"k", cluster.now) == ONE
    cluster.run(3 * LEASE_S, step_s=0.1)
    assert cluster.members[A].read_leased(b"k", cluster.now) is None


def test_a_voter_that_has_restarted_assumes_leases_that_it_has_forgotten(cluster: Cluster) -> None:
    cluster.stop("b")
    cluster.start("b")
    cluster.deaf = "a"
    token = cluster.begin("c", b"k", append)
    cluster.run(0.9 * LEASE_S, step_s=0.01)
    assert cluster.answer(token) == PENDING
    cluster.run(0.2 * LEASE_S, step_s=0.01)
    assert cluster.answer(token) == ONE


def test_new_voters_end_leases_and_assume_those_of_their_predecessors(cluster: Cluster) -> None:
    cluster.start("d")
    while len(cluster.lists) == 1:
        cluster.read("a", b"k")
        cluster.run(0.1, step_s=0.1)
    assert cluster.members[A].read_leased(b"k", cluster.now) is None
    cluster.deaf = "a"
    assert cluster.put("b", b"k", TWO) == PENDING


def test_a_voter_grants_no_lease_under_another_list(cluster: Cluster) -> None:
    cluster.tell(B, PeerMessages(A, (LeaseAsk(1, 2),)))
    assert cluster.sent == []
    cluster.tell(B, PeerMessages(A, (LeaseAsk(1, 1),)))
    assert cluster.sent == [Lease(1)]


def test_a_writer_that_the_lease_holder_outbids_does_not_wait_for_the_lease_to_run_out(
    cluster: Cluster,
) -> None:
    lease(cluster)
    promise(cluster, "a")
    token = cluster.begin("b", b"k", append)
    cluster.run(2 * BACKOFF_S, step_s=BACKOFF_S)
    assert cluster.answer(token) == ONE


# Changes


def test_a_proposer_that_all_others_outbid_waits_for_no_further_answer(cluster: Cluster) -> None:
    promise(cluster, "bc")
    token = cluster.begin("a", b"k", append)
    cluster.run(0.9 * STRAGGLER_TIMEOUT_S, step_s=0.001)
    assert cluster.answer(token) == ONE


def test_a_change_that_comes_while_another_one_is_proposed_follows_it(cluster: Cluster) -> None:
    cluster.deaf = "a"
    tokens = [cluster.begin("a", b"k", append) for _ in range(2)]
    cluster.deaf = ""
    cluster.tell(A, PeerMessages(B, (VOTES_AGAIN,)))
    assert [cluster.answer(token) for token in tokens] == [ONE, Value(b"1+")]


def test_the_end_of_a_value_is_reported_once_although_the_answers_were_lost(
    cluster: Cluster,
) -> None:
    cluster.put("a", b"k", Value(b"1", cluster.wall_ms + 10))
    cluster.now += 0.01
    cluster.deaf = "a"
    cluster.begin("a", b"k", append)
    cluster.put("b", b"k", TWO)
    cluster.deaf = ""
    cluster.tell(A, PeerMessages(B, (VOTES_AGAIN,)))
    cluster.run(0.1, step_s=0.01)
    assert cluster.all(KeyExpired) == [KeyExpired(b"k", before_commit=True)]


def test_the_only_voter_changes_a_value_without_any_message() -> None:
    cluster = Cluster("a")
    assert [cluster.put("a", b"k", ONE), cluster.put("a", b"k", TWO)] == [None, ONE]
    assert cluster.sent == []


def test_a_change_for_one_version_is_made_only_while_the_value_has_it(cluster: Cluster) -> None:
    version = cluster.answer(cluster.begin("b", b"k", look, is_versioned=True)).version
    assert cluster.answer(cluster.begin("c", b"k", append, if_version=version)) == ONE
    again = cluster.answer(cluster.begin("c", b"k", append, if_version=version))
    assert isinstance(again, ChangedError)
    assert cluster.read("a", b"k") == Value(b"1+")


def test_of_changes_that_are_made_together_only_the_last_one_gets_a_version(
    cluster: Cluster,
) -> None:
    cluster.deaf = "ac"
    tokens = [cluster.begin("b", b"k", append, is_versioned=True) for _ in range(2)]
    cluster.deaf = ""
    cluster.run(RESEND_S)
    assert [cluster.answer(token).version is None for token in tokens] == [True, False]


def test_a_value_above_the_limit_is_refused(cluster: Cluster) -> None:
    assert "at most" in cluster.put("a", b"k", Value(bytes(VALUE_BYTES_MAX + 1)))
    assert cluster.read("a", b"k") == ONE


def test_only_so_many_changes_wait_for_one_key(cluster: Cluster) -> None:
    cluster.deaf = "bc"
    *_, last, surplus = (cluster.begin("a", b"k", append) for _ in range(WAITING_PER_KEY_MAX + 1))
    assert cluster.answer(last) == PENDING
    assert cluster.answer(surplus) == "too many changes are under way; nothing was changed"
    errors = [effect.error for _, effect in cluster.effects if isinstance(effect, ChangeFailed)]
    assert [error.limit for error in errors] == [RedisLimit.WAITING_PER_KEY]


def test_a_change_that_was_proposed_in_vain_may_still_take_effect(cluster: Cluster) -> None:
    cluster.deaf = "bc"
    token = cluster.begin("a", b"k", append)
    cluster.run(CHANGE_TIMEOUT_S)
    assert cluster.answer(token) == "too few members answer; the change may still take effect"
    assert cluster.stored(b"k")["a"] == ONE, "the proposer accepts last"


def test_a_change_is_made_once_although_its_answers_are_lost(cluster: Cluster) -> None:
    cluster.deaf = "a"
    token = cluster.begin("a", b"k", append)
    assert cluster.put("b", b"k", Value(b"1+b")) == Value(b"1+")
    cluster.deaf = ""
    cluster.run(RESEND_S + 0.5, step_s=0.05)
    assert (cluster.answer(token), cluster.read("c", b"k")) == (ONE, Value(b"1+b"))


def test_a_member_asks_again_at_once_if_answers_may_be_lost(cluster: Cluster) -> None:
    cluster.deaf = "a"
    token = cluster.begin("a", b"k", append)
    cluster.deaf = ""
    cluster.tell(A, PeerConnected(B))
    cluster.tell(B, PeerConnected(A))
    assert cluster.answer(token) == ONE


def test_the_time_in_which_a_member_stood_still_does_not_count(cluster: Cluster) -> None:
    cluster.deaf = "bc"
    token = cluster.begin("a", b"k", append)
    cluster.now += 60
    cluster.deaf = "a"
    cluster.put("b", b"k", TWO)
    cluster.deaf = ""
    cluster.tell(A, ProcessPaused(60))
    cluster.run(0.1, step_s=0.01)
    assert (cluster.answer(token), cluster.read("c", b"k")) == (TWO, Value(b"2+"))


def test_a_change_that_is_under_way_continues_under_the_next_voters() -> None:
    cluster = Cluster("ab")
    cluster.deaf = "b"
    token = cluster.begin("a", b"k", append)
    cluster.deaf = ""
    cluster.start("c")
    cluster.run(3.0, step_s=0.1)
    assert (cluster.lists, cluster.answer(token)) == (["ab", "abc"], None)
    assert cluster.read("c", b"k") == Value(b"+")


# Without the majority


def test_a_minority_changes_its_own_records_and_answers_once_they_are_on_its_disk() -> None:
    cluster = Cluster("abcde")
    cluster.put("a", b"k", ONE)
    cluster.cut_off("de")
    assert cluster.put("d", b"k", TWO) == ONE
    assert cluster.stored(b"k") == {**dict.fromkeys("abc", ONE), **dict.fromkeys("de", TWO)}
    assert [done.before_commit for done in cluster.all(ChangeDone)] == [True, False]
    assert cluster.read("e", b"k") == TWO


def test_a_minority_change_is_kept_unless_the_majority_changed_the_key(
    cluster: Cluster,
) -> None:
    cluster.cut_off("c")
    for key in (b"k", b"own"):
        cluster.put("c", key, Value(b"of c"))
    cluster.put("a", b"k", TWO)
    cluster.heal()
    cluster.run(5.0, step_s=0.1)
    assert cluster.stored(b"k") == dict.fromkeys("abc", TWO)
    assert cluster.stored(b"own") == dict.fromkeys("abc", Value(b"of c"))


def test_of_two_changes_in_a_minority_the_later_one_wins() -> None:
    cluster = Cluster("abcde")
    cluster.cut_off("de")
    cluster.deaf = "de"
    for name, value in (("e", ONE), ("d", TWO)):
        cluster.put(name, b"k", value)
        cluster.run(0.01, step_s=0.01)
    cluster.deaf = ""
    cluster.heal()
    cluster.run(5.0, step_s=0.1)
    assert cluster.read("a", b"k") == TWO


def test_a_change_that_waits_is_made_as_soon_as_its_member_is_alone(cluster: Cluster) -> None:
    cluster.deaf = "ab"
    token = cluster.begin("c", b"k", append)
    cluster.cut_off("c")
    assert (cluster.answer(token), cluster.stored(b"k")["c"]) == (ONE, Value(b"1+"))


def test_a_minority_reports_a_value_that_it_replaces_after_its_expiry(cluster: Cluster) -> None:
    cluster.cut_off("c")
    cluster.put("c", b"k", Value(b"1", cluster.wall_ms + 10))
    cluster.now += 0.01
    assert cluster.put("c", b"k", TWO) is None
    assert cluster.all(KeyExpired) == [KeyExpired(b"k", before_commit=False)]


def test_a_strict_minority_refuses_changes_reads_and_listings() -> None:
    cluster = Cluster("abc", mode="strict")
    cluster.cut_off("c")
    assert [cluster.put("c", b"k", ONE), cluster.read("c", b"k")] == [UNCHANGED] * 2
    cluster.tell(C, RangeRequested(1, None, 10))
    assert (cluster.answer(1), cluster.stored(b"k")) == (PENDING, {})


def test_an_available_minority_lists_the_keys_that_it_has(cluster: Cluster) -> None:
    cluster.cut_off("c")
    cluster.tell(C, RangeRequested(1, None, 10))
    assert (cluster.answer(1), cluster.members[C].has_all_keys) == (None, True)


def test_a_minority_member_without_a_vote_refuses_while_it_reaches_a_voter() -> None:
    cluster = Cluster("abcdefgh")
    cluster.cut_off("gh")
    assert [cluster.put("g", b"k", ONE), cluster.read("h", b"k")] == [None, UNCHANGED]


def test_a_change_is_refused_while_too_many_keys_are_being_changed(cluster: Cluster) -> None:
    cluster.deaf = "bc"
    *_, last, surplus = (cluster.begin("a", b"%d" % n, look) for n in range(ATTEMPTS_MAX + 1))
    assert cluster.answer(last) == PENDING
    assert cluster.answer(surplus) == "too many changes are under way; nothing was changed"
    errors = [effect.error for _, effect in cluster.effects if isinstance(effect, ChangeFailed)]
    assert [error.limit for error in errors] == [RedisLimit.ACTIVE_KEYS]


# One proposer, step by step. Numbers such as E9 are rules of protocol/spec/values.md.

OLD = at_rest(ballot(10), ONE)
NEW = at_rest(ballot(20), TWO)
BUSY = OLD._replace(promised=ballot(30, "c"))
STAMPED = at_rest(ballot(10, stamp=5), TWO)
DISPUTED = TimeFrame(is_guess=True, is_disputed=True)


def proposing(voters: str = "abc") -> Node:
    """Return a node that has sent the Accept of an `append` to `ONE`."""
    node = Node(OLD, voters)
    others = voters.replace("a", "")
    assert node.ask(append) == [f"Prepare to {others}"]
    assert node.answer(others, OLD) == [f"Accept to {others}"]
    return node


def last_writer() -> Node:
    node = proposing()
    assert node.agree("b") == [ONE]
    return node


def replacing() -> Node:
    """Return a node that has asked the first of its delegates to store an `append` to `ONE`."""
    node = Node()
    node.abstain("bc")
    assert node.ask(append) == ["DelegateAsk to b"]
    assert (node.last.since, node.last.has_value, node.last.sent_at_ms) == (None, False, 100_000)
    assert node.delegated("b", version=ballot(10), value=ONE) == ["DelegateAsk to b"]
    assert (node.last.since, node.last.value) == (ballot(10), Value(b"1+"))
    return node


@pytest.mark.parametrize(("own", "other"), [(OLD, NEW), (NEW, OLD)])
def test_a_change_builds_on_the_greatest_ballot_of_the_promises(own: Record, other: Record) -> None:
    node = Node(own)
    node.ask(append)
    assert node.answer("b", other) == ["Accept to bc"]
    assert (node.last.value, node.agree("c")) == (Value(b"2+"), [TWO])


def test_answers_of_strangers_and_under_other_lists_do_not_count() -> None:
    node = proposing()
    assert node.agree("xy") == node.answer("xy") == []
    assert node.answer("bc", vote=Vote.OTHER_VOTERS) == []
    assert node.agree("b") == [ONE]


def test_the_own_vote_counts_only_once_it_is_on_disk() -> None:
    node = Node(OLD)
    node.disk_hangs = True
    node.ask(append)
    assert node.answer("b", OLD) == []
    assert node.answer("c", OLD) == ["Accept to bc"]
    assert node.agree("b") == []
    assert node.agree("c") == [ONE]


@pytest.mark.parametrize(
    ("voters", "key"), [("abc", b"k"), ("bcd", FOUNDING_KEY)], ids=["other store", "not a founder"]
)
def test_a_member_without_a_vote_does_not_count_itself(voters: str, key: bytes) -> None:
    node = Node(voters=voters)
    node.acceptor.is_voter = False
    node.ask(append, key)
    assert node.answer("b") == []
    node.answer("cd")
    assert node.agree("b") == []
    assert (node.agree("c"), node.acceptor.record_of(key)) == ([None], NO_RECORD)


def test_a_proposer_that_its_own_acceptor_outbids_can_still_win() -> None:
    node = proposing()
    node.disk.records[b"k"] = BUSY
    assert node.agree("b") == node.wait(STRAGGLER_TIMEOUT_S / 2) == []
    assert node.agree("c") == [ONE]


def test_an_outbid_proposer_ignores_late_answers_and_prepares_again() -> None:
    node = proposing()
    node.outbid("b")
    assert node.wait(STRAGGLER_TIMEOUT_S) == []
    node.proposer.ask_again(C)
    assert node.agree("bc") == []
    node.disk.records[b"k"] = at_rest(ballot(900), TWO)
    assert node.wait(BACKOFF_S_MAX) == ["Prepare to bc"]
    assert node.last.ballot > node.last.known == ballot(900)


def test_a_request_is_repeated_only_to_voters_that_have_not_answered() -> None:
    node = proposing("abcde")
    node.agree("b")
    for peer in "bcx":
        node.proposer.ask_again(peer)
    assert node.output() == ["Accept to c"]
    assert node.wait(RESEND_S) == node.wait(RESEND_S) == ["Accept to cde"]


def test_the_ballot_that_was_promised_in_advance_is_used_for_one_value_only() -> None:
    node = last_writer()
    following = next_ballot(node.last.ballot)
    assert (node.ask(append), node.last.ballot) == (["Accept to bc"], following)
    assert node.wait(CHANGE_TIMEOUT_S) == ["NOREPLICAS, unknown"]
    assert node.ask(append) == ["Prepare to bc"]


@pytest.mark.parametrize("event", ["on_voters_changed", "fail_all"])
def test_the_last_writer_prepares_again_after_new_voters_or_a_restore(event: str) -> None:
    node = last_writer()
    getattr(node.proposer, event)(node.now)
    assert node.ask(append) == ["Prepare to bc"]


@pytest.mark.parametrize(
    ("record", "first"),
    [
        (NEW, "Prepare to bc"),
        (NEW._replace(promised=ballot(30, "a")), "Prepare to bc"),
        (NEW._replace(promised=ballot(30, "c")), "Look to b"),
    ],
)
def test_only_the_last_winner_lets_another_attempt_finish(record: Record, first: str) -> None:
    assert Node(record).ask(append) == ["Prepare to bc"]
    node = last_writer()
    node.disk.records[b"k"] = record
    assert node.ask(append) == [first]


def test_a_change_that_began_with_a_look_is_still_proposed() -> None:
    node = last_writer()
    node.disk.records[b"k"] = NEW._replace(promised=ballot(30, "c"))
    node.ask(append)
    assert node.agree("bc")[-1] == "Prepare to bc"


def test_a_read_that_joins_a_repeated_look_gets_the_value_too() -> None:
    node = Node(OLD)
    node.ask(look)
    node.answer("bc", BUSY)
    node.ask(look)
    assert node.wait(BACKOFF_S_MAX) == ["Look to b"]
    assert node.agree("b") == [ONE, ONE]


def test_a_proposed_change_needs_a_new_ballot_even_if_it_would_now_change_nothing() -> None:
    node = proposing()
    node.disk.records[b"k"] = at_rest(node.last.ballot, node.last.value)
    node.ask(look)
    node.proposer.on_voters_changed(node.now)
    assert node.output() == ["Prepare to bc"]


def test_a_read_takes_over_a_write_that_two_looks_have_met() -> None:
    node = Node(OLD)
    node.ask(look)
    assert node.answer("b", BUSY) == ["Look to c"]
    assert node.answer("c", BUSY) == []
    assert node.wait(BACKOFF_S_MAX) == ["Look to b"]
    assert node.answer("b", BUSY) == ["Look to c"]
    assert node.wait(STRAGGLER_TIMEOUT_S / 2) == []
    assert node.answer("c", BUSY) == ["Prepare to bc"]
    assert node.answer("b", OLD) == ["Accept to bc"]


@pytest.mark.parametrize(
    ("record", "then"),
    [
        (NO_RECORD, None),
        (at_rest(ballot(1, number=LIST - 1), ONE), ONE),
        (at_rest(ballot(1, number=LIST - 2), ONE), "Prepare to bc"),
        (STAMPED, "Prepare to bc"),
    ],
)
def test_a_look_ends_a_read_only_of_what_no_attempt_can_miss(record: Record, then: Any) -> None:
    """E11."""
    node = Node(record)
    node.ask(look)
    assert node.agree("b") == [then]


def test_after_a_slow_read_another_one_finds_the_nearest_voter_but_not_too_often() -> None:
    node = Node(OLD)
    slow_s = 2 * SLOW_LOOK_S
    for asked, after_s in (("b", 0), ("b", slow_s), ("bc", 0), ("c", slow_s), ("c", slow_s)):
        assert node.ask(look) == [f"Look to {asked}"]
        node.wait(after_s)
        assert node.agree(asked[-1]) == [ONE]
    node.wait(LOOK_AT_ALL_EVERY_S)
    node.member.unfit_members = frozenset("b")
    assert node.ask(look) == ["Look to bc"]
    node.agree("b")
    assert node.ask(look) == ["Look to c"], "a sick voter is asked last, however quick it is"


def test_a_voter_that_was_silent_is_asked_last() -> None:
    node = Node(OLD)
    node.ask(look)
    node.wait(LOOK_TIMEOUT_S)
    assert node.ask(look, b"other") == ["Look to c"]


def test_a_reader_that_is_unfit_or_has_no_vote_asks_a_whole_majority() -> None:
    assert Node(voters="bcd").ask(look) == ["Look to bc"]
    node = Node()
    node.member.unfit_members = frozenset("a")
    assert node.ask(look) == ["Look to bc"]


@pytest.mark.parametrize(
    ("record", "vote", "then"),
    [
        (NO_RECORD, Vote.DONE, "Accept to bc"),
        (NO_RECORD, Vote.OUTBID, "Prepare to c"),
        (OLD, Vote.DONE, "Prepare to c"),
    ],
)
def test_a_new_key_is_prepared_at_all_voters_once_it_is_contested(
    record: Record, vote: Vote, then: str
) -> None:
    """E9."""
    node = last_writer()
    assert node.ask(append, b"new") == ["Prepare to b"]
    assert node.answer("b", record, vote)[0] == then


def test_new_keys_are_prepared_at_all_voters_for_a_while_after_100_ms_of_silence() -> None:
    node = proposing()
    node.wait(0.5)
    node.agree("b")
    node.ask(append, b"1")
    assert node.wait(0.05) == []
    assert node.wait(0.051) == ["Prepare to c"]
    assert node.ask(append, b"2") == ["Prepare to bc"]
    node.wait(PREPARE_AT_ALL_FOR_S)
    assert node.ask(append, b"3") == ["Prepare to b"]


def test_lists_and_keys_of_a_sick_cluster_are_prepared_at_all_voters() -> None:
    assert last_writer().ask(append, NEXT_LIST_KEY) == ["Prepare to bc"]
    unfit, abstaining = last_writer(), last_writer()
    unfit.member.unfit_members = frozenset("b")
    abstaining.member.abstainers[B] = False
    assert unfit.ask(append, b"new") == abstaining.ask(append, b"new") == ["Prepare to bc"]


@pytest.mark.parametrize(("own", "other"), [(OLD, STAMPED), (STAMPED, NEW)])
def test_a_change_of_a_minority_makes_a_proposer_wait_a_while_for_all(
    own: Record, other: Record
) -> None:
    node = Node(own)
    node.ask(append)
    assert node.answer("b", other) == []
    assert node.wait(RESEND_S) == ["Accept to bc"]


def test_a_read_keeps_a_change_of_a_minority_that_supersedes_the_record_of_the_majority() -> None:
    node = Node(at_rest(ballot(5, stamp=9), TWO, OLD.accepted))
    assert node.ask(look) == ["Look to b"]
    assert node.answer("b", OLD) == ["Look to c"]
    assert node.answer("c", OLD) == ["Prepare to bc"]
    assert node.disk.records[b"k"].value == TWO


def test_founders_that_replace_a_list_must_all_promise() -> None:
    node = Node()
    node.ask(append, FOUNDING_KEY)
    assert node.answer("b") == []
    assert node.wait(RESEND_S) == ["Prepare to c"]
    assert node.outbid("c") == []
    assert node.wait(BACKOFF_S_MAX) == ["Prepare to bc"]


def test_a_majority_of_the_founders_is_enough_for_the_first_list() -> None:
    node = Node()
    node.proposer.founding_quorum = replace(node.member.quorum, list_number=0)
    node.ask(append, FOUNDING_KEY)
    assert node.answer("b") == ["Accept to bc"]


@pytest.mark.parametrize(
    ("own", "other", "chosen"),
    [(OLD, OLD, ONE), (OLD, NO_RECORD, TWO), (NO_RECORD, NO_RECORD, TWO)],
)
def test_a_list_that_most_founders_have_accepted_outranks_a_later_ballot(
    own: Record, other: Record, chosen: Value
) -> None:
    node = Node()
    node.member.state.founding = own
    node.ask(append, FOUNDING_KEY)
    node.answer("b", other)
    node.answer("c", NEW)
    assert node.agree("b") == [chosen]


def test_a_list_needs_a_majority_whatever_holds_for_values() -> None:
    alone, short, apart = Node(), Node(), Node()
    alone.become(is_alone=True)
    short.become(lacks_votes=True, is_read_only=True)
    apart.guesses.set_time(DISPUTED)
    for node in (alone, short, apart):
        assert node.ask(look, NEXT_LIST_KEY) == ["Look to bc"]
        assert node.agree("b") == [None]
        assert node.ask(append, NEXT_LIST_KEY) == ["Prepare to bc"]
        node.answer("b")
        node.proposer.restart_all(node.now)
        assert node.wait(RESEND_S) == ["Accept to bc"]


def test_an_attempt_on_a_list_ends_with_new_voters_an_abstention_or_a_restore() -> None:
    node = Node()
    for event in (node.proposer.on_voters_changed, node.proposer.fail_all):
        node.ask(append, NEXT_LIST_KEY)
        event(node.now)
        assert node.output() == ["NOREPLICAS, unchanged"]
    node.ask(append, NEXT_LIST_KEY)
    assert node.become(is_alone=True) == []
    assert node.abstain() == ["MISCONF, unchanged"]


def test_a_writer_waits_for_the_longest_lease_that_a_voter_names() -> None:
    node = Node(OLD, "abcde")
    node.ask(append)
    node.answer("c", OLD, leased_ms=400)
    assert node.answer("d", OLD, leased_ms=100) == node.wait(0.3999) == []
    assert node.wait(0.001) == ["Accept to bcde"]


def test_a_refusal_of_the_lease_holder_is_not_its_consent() -> None:
    node = Node(OLD)
    node.ask(append)
    assert node.answer("c", OLD, leased_ms=400) == node.outbid("b") == []


def test_the_only_voter_waits_for_nothing_but_the_leases_of_former_voters() -> None:
    assert Node(BUSY, "a").ask(append) == [ONE]
    node = Node(OLD, "a")
    node.acceptor.granted_leases.on_voters_changed(node.now)
    assert node.ask(append) == []
    assert node.wait(LEASE_S) == [ONE]


def lease_holder(value: Value = TWO) -> Node:
    node = Node(OLD)
    node.leases.renew([B], node.now)
    node.proposer.on_lease_granted(B, 1)
    node.ask(lambda _: (value, None))
    node.answer("b", OLD)
    node.agree("b")
    assert node.proposer.read_leased(b"k", node.now) == value
    return node


def test_a_lease_serves_no_value_that_may_be_expired_or_replaced() -> None:
    expired = lease_holder(Value(b"1", 100_010))
    expired.wait(0.02)
    apart = lease_holder()
    apart.guesses.set_time(DISPUTED)
    alone = lease_holder()
    alone.become(is_alone=True)
    promised = lease_holder()
    promised.acceptor.prepare(Prepare(1, LIST, b"k", ballot(90), ZERO), promised.now)
    failed = lease_holder()
    failed.ask(append)
    failed.proposer.fail_all(failed.now)
    nodes = expired, apart, alone, promised, failed
    assert [node.proposer.read_leased(b"k", node.now) for node in nodes] == [None] * len(nodes)


@pytest.mark.parametrize(("early", "leased"), [("c", None), ("bc", Value(b"1+"))])
def test_an_answer_from_before_a_first_lease_backs_no_local_read(
    early: str, leased: Value | None
) -> None:
    node = proposing("abcde")
    node.leases.renew([], node.now)
    for voter in early:
        node.proposer.on_lease_granted(voter, 1)
    node.agree("b")
    node.proposer.on_lease_granted(B, 1)
    assert (node.agree("c"), node.proposer.read_leased(b"k", node.now)) == ([ONE], leased)


@pytest.mark.parametrize("has_won", [False, True])
def test_an_expiry_is_reported_once_by_the_member_whose_attempt_has_won(has_won: bool) -> None:
    node = Node(at_rest(ballot(10), Value(b"1", 5)))
    node.ask(append)
    node.answer("b")
    origin = node.last.ballot if has_won else ballot(10)
    node.outbid("bc")
    node.wait(BACKOFF_S_MAX)
    node.answer("b", at_rest(ballot(500), TWO, origin))
    node.ask(append)
    assert ("expired" in node.agree("b")) == has_won
    assert "expired" not in node.agree("b")


def test_a_read_deletes_and_reports_an_expired_value() -> None:
    node = Node(at_rest(ballot(10), Value(b"1", 5)), "a")
    assert (node.ask(look), node.disk.get(b"k").value) == (["expired", None], None)


def test_a_change_that_writes_back_the_same_value_still_gets_a_new_version() -> None:
    node = Node(OLD)
    node.ask(look)
    node.ask(append)
    node.ask(lambda _: (ONE, None))
    assert node.agree("b") == [ONE, "Prepare to bc"]


def test_a_read_that_takes_over_an_unknown_key_proposes_nothing() -> None:
    node = Node()
    node.ask(look)
    for _ in range(2):
        node.answer("bc", Record(ballot(30), ZERO, None))
        node.wait(BACKOFF_S_MAX)
    node.ask(look)
    assert node.answer("b") == [None, None]


def test_a_ballot_that_was_promised_in_advance_is_reserved_like_any_other() -> None:
    node = last_writer()
    for _ in range(3):
        node.ask(append)
        node.agree("b")
    used = node.last.ballot
    node.ask(append, b"other")
    assert node.last.ballot > used


def test_an_expiry_is_reported_although_its_proposer_is_alone_by_then() -> None:
    node = Node(at_rest(ballot(10), Value(b"1", 5)))
    node.ask(append)
    node.answer("b")
    node.disk.records[b"k"] = at_rest(node.last.ballot, node.last.value)
    node.ask(append)
    assert node.become(is_alone=True) == ["expired", None, Value(b"+"), "Records to bc"]


def test_a_failed_change_gets_no_version() -> None:
    [answer] = Node(OLD, "a").ask(append, if_version=ballot(9), is_versioned=True)
    assert isinstance(answer, ChangedError)


# While clocks disagree (E54)


def test_changes_wait_until_the_clocks_agree() -> None:
    node = Node(OLD)
    node.ask(append)
    node.guesses.set_time(DISPUTED)
    assert node.wait(RESEND_S) == []
    assert not node.proposer.needs_answer(Agreed((node.last.request,)))
    node.proposer.ask_again(B)
    assert node.answer("b", OLD) == []
    node.guesses.set_time(TimeFrame())
    node.proposer.restart_all(node.now)
    assert node.output() == ["Prepare to bc"]


def test_only_a_change_that_was_never_proposed_may_be_tried_again() -> None:
    node = proposing()
    node.guesses.set_time(DISPUTED)
    node.ask(append)
    assert node.wait(CHANGE_TIMEOUT_S) == ["NOREPLICAS, unknown", "TRYAGAIN, unchanged"]


def test_a_minority_with_a_disputed_clock_keeps_its_changes_to_itself() -> None:
    node = Node(OLD)
    node.guesses.set_time(DISPUTED)
    node.become(is_alone=True)
    assert node.ask(append) == [ONE]


@pytest.mark.parametrize(
    ("voters", "near", "expiry_ms", "notes", "is_shared"),
    [
        ("a", "", 200_000, 1, False),
        ("abcde", "", 200_000, 1, False),
        ("abcde", "b", 200_000, 1, True),
        ("abcde", "b", 0, 0, False),
    ],
)
def test_a_member_notes_the_expiries_that_it_guesses_on_its_own(
    voters: str, near: str, expiry_ms: int, notes: int, is_shared: bool
) -> None:
    node = Node(OLD, voters)
    node.proposer.voters.reachable = list(near)
    node.guesses.set_time(TimeFrame(is_guess=True))
    node.become(is_alone=len(voters) > 1)
    node.ask(lambda _: (Value(b"1", expiry_ms), None))
    assert (node.guesses.undo_note_count, node.member.state.has_shared_guess) == (notes, is_shared)


# While voters abstain or are away


def test_the_others_finish_what_a_member_has_proposed_before_it_abstained() -> None:
    node = proposing()
    assert node.abstain("b") == node.agree("b") == []
    assert (node.agree("c"), node.disk.get(b"k").value) == ([ONE], ONE)


def test_a_proposal_that_the_others_cannot_finish_is_settled_at_once() -> None:
    assert proposing().abstain(lacks_votes=True) == ["MISCONF, unknown"]
    assert proposing().become(is_alone=True) == [ONE, "Records to bc"]
    node = proposing()
    node.member.state.reserved += 1
    node.member.save()
    assert node.abstain("b") == ["MISCONF, unknown"]


@pytest.mark.parametrize("is_alone", [False, True])
def test_an_answer_does_not_wait_for_the_disk_of_a_member_that_abstains(is_alone: bool) -> None:
    node = Node(OLD, "a")
    node.member.save()
    node.disk.commit()
    node.member.abstains = "the disk is full"
    node.become(is_alone=is_alone, is_read_only=True)
    node.proposer.start(ChangeRequested(1, b"k", look), node.now)
    assert node.member.effects == [ChangeDone(1, ONE, before_commit=True)]


def test_a_member_that_abstains_uses_no_new_ballot() -> None:
    node = proposing()
    node.abstain("b")
    node.outbid("bc")
    assert node.wait(BACKOFF_S_MAX) == ["MISCONF, unknown"]
    assert node.ask(append, offered=ballot(10)) == ["MISCONF, unchanged"]


@pytest.mark.parametrize(
    ("result", "then"),
    [
        (DelegateResult.DONE, [ONE, "DelegateAsk to b"]),
        (DelegateResult.CHANGED, ["DelegateAsk to b"]),
        (DelegateResult.REFUSED, ["DelegateAsk to c"]),
        (DelegateResult.UNKNOWN, ["MISCONF, unknown", "DelegateAsk to b"]),
    ],
)
def test_a_delegated_change_is_repeated_only_if_it_was_certainly_not_made(
    result: DelegateResult, then: list[Any]
) -> None:
    """E60."""
    node = replacing()
    node.ask(look)
    assert (node.delegated("b", result), node.last.since) == (then, None)


def test_a_delegated_change_waits_for_its_delegate_whatever_else_happens() -> None:
    node = replacing()
    node.proposer.on_peer_lost(C, node.now)
    node.proposer.restart_all(node.now)
    node.proposer.on_voters_changed(node.now)
    node.proposer.postpone(1.0)
    assert node.abstain("cb") == node.delegated("c") == node.wait(CHANGE_TIMEOUT_S) == []
    node.proposer.on_peer_lost(B, node.now)
    assert node.output() == ["MISCONF, unknown"]
    assert node.delegated("b") == []


def test_a_silent_delegate_is_passed_over_unless_it_is_the_last_one() -> None:
    node = Node()
    node.ask(look)
    assert node.abstain("bc") == ["DelegateAsk to b"]
    node.proposer.ask_again(B)
    assert node.wait(RESEND_S / 2) == []
    assert node.wait(RESEND_S / 2) == ["DelegateAsk to c"]
    node.proposer.postpone(2 * RESEND_S)
    assert node.wait(CHANGE_TIMEOUT_S) == node.ask(look) == []
    assert node.delegated("c", version=None, value=ONE) == [ONE, "DelegateAsk to b"]


@pytest.mark.parametrize(("is_strict", "answer"), [(False, ONE), (True, "MISCONF, unchanged")])
def test_a_delegate_without_a_majority_is_the_last_resort(is_strict: bool, answer: Any) -> None:
    node = Node(voters="abcde", is_strict=is_strict)
    node.abstain("bcd")
    node.ask(look)
    assert node.delegated("b", DelegateResult.REFUSED) == ["DelegateAsk to c"]
    assert node.proposer.without_votes.last_delegate_answer is None
    assert node.delegated("c", is_alone=True) == ["DelegateAsk to d"]
    assert node.delegated("d", value=ONE, is_alone=True) == [answer]


def test_the_version_that_a_delegate_names_can_be_changed() -> None:
    node = Node()
    node.abstain("b")
    node.ask(append, if_version=ballot(10))
    assert node.delegated("b", version=ballot(10)) == ["DelegateAsk to b"]


def test_the_last_answer_of_a_delegate_is_kept_only_during_the_abstention() -> None:
    node = replacing()
    assert node.proposer.without_votes.last_delegate_answer.value == ONE
    node.member.abstains = ""
    node.become()
    assert (node.delegated("b"), node.proposer.without_votes.last_delegate_answer) == ([ONE], None)


@pytest.mark.parametrize(
    ("record", "after_b", "after_c"),
    [(OLD, [ONE], []), (at_rest(ballot(1, number=LIST - 2), ONE), [], [ONE]), (STAMPED, [], [])],
)
def test_a_read_without_ballots_needs_all_voters_for_a_value_of_an_old_list(
    record: Record, after_b: list[Value], after_c: list[Value]
) -> None:
    """E61."""
    node = Node(record, is_strict=True)
    node.become(lacks_votes=True, is_read_only=True)
    assert node.ask(look) == ["Look to bc"]
    assert (node.agree("b"), node.agree("c")) == (after_b, after_c)


def test_a_member_without_a_vote_repeats_its_look_once_all_voters_have_answered() -> None:
    node = Node(voters="bcd")
    node.abstain()
    node.ask(look)
    assert node.answer("bcd", BUSY) == []
    assert node.wait(BACKOFF_S_MAX) == ["Look to bcd"]


def test_a_read_without_ballots_is_refused_after_two_looks() -> None:
    node = Node(OLD)
    node.abstain()
    node.ask(look)
    assert node.answer("bc", BUSY) == []
    assert node.wait(BACKOFF_S_MAX) == ["Look to bc"]
    assert node.answer("bc", BUSY) == ["MISCONF, unchanged"]


@pytest.mark.parametrize("voters", ["ab", "abc"])
def test_a_read_takes_the_newest_record_of_all_if_voters_may_be_alone(voters: str) -> None:
    node = Node(OLD, voters)
    node.disk.put(b"k", OLD)
    node.disk_hangs = True
    node.abstain(lacks_votes=True)
    node.ask(look)
    assert node.agree(voters[1:-1]) == []
    assert node.answer(voters[-1], STAMPED) == [TWO]
    node.ask(look)
    node.proposer.on_peer_lost(node.proposer.voters.reachable.pop(), node.now)
    assert node.output() == ["MISCONF, unchanged"]


def test_a_member_that_is_alone_first_takes_over_the_newest_record_that_it_can_reach() -> None:
    """E59."""
    node = Node(OLD, "abcde")
    node.proposer.voters.reachable.remove("e")
    node.member.abstainers = {B: True, C: False}
    node.become(is_alone=True, lacks_votes=True, must_read_first=True)
    assert node.ask(append) == ["Look to bcde"]
    assert node.agree("bc") == []
    assert node.answer("d", NEW) == [TWO, "Records to bde"]


@pytest.mark.parametrize(
    ("near", "is_strict", "awaited"), [("b", False, "cde"), ("bc", False, ""), ("b", True, "")]
)
def test_a_member_that_is_behind_awaits_voters_until_it_reaches_a_majority(
    near: str, is_strict: bool, awaited: str
) -> None:
    node = Node(voters="abcde", is_strict=is_strict)
    node.member.is_behind = True
    node.proposer.voters.reachable = list(near)
    assert node.proposer.awaited_voters == list(awaited)


def test_a_minority_refuses_if_it_knows_that_its_values_are_outdated() -> None:
    behind, restored = Node(OLD), Node(OLD)
    behind.member.is_behind = True
    restored.member.state.is_restored = True
    restored.member.state.stray = StrayState.RESTORED
    for node in (behind, restored):
        node.proposer.voters.reachable = []
        node.become(is_alone=True)
        assert node.ask(look) == ["NOREPLICAS, unchanged"]


def test_an_isolated_member_without_a_vote_serves_clients_but_takes_no_offer() -> None:
    node = Node(OLD, "bcd")
    node.proposer.voters.reachable = []
    node.become(is_alone=True)
    assert node.ask(look) == [ONE]
    assert node.ask(append, offered=ballot(10)) == ["NOREPLICAS, unchanged"]


@pytest.mark.parametrize(("before_ms", "after_ms"), [(1, 100_000), (200_000, 200_000)])
def test_a_stamp_follows_the_wall_clock_but_never_goes_back(before_ms: int, after_ms: int) -> None:
    node = Node(at_rest(ballot(10, stamp=before_ms << STAMP_RANDOM_BITS), ONE))
    node.become(is_alone=True)
    node.ask(append)
    record = node.disk.get(b"k")
    assert (record.value, record.accepted.stamp >> STAMP_RANDOM_BITS) == (Value(b"1+"), after_ms)


def test_only_a_key_that_was_created_in_isolation_needs_no_tombstone() -> None:
    node = Node(OLD)
    node.member.due_keys.set_isolated(is_isolated=True)
    node.member.due_keys.tombstone_bytes_max = -1
    node.become(is_alone=True)
    for key in (b"k", b"new"):
        node.ask(append, key)
        node.ask(lambda _: (None, None), key)
    assert list(node.member.due_keys.unshared_tombstones) == [b"new"]


# Pauses


def test_deletions_are_needed_for_one_timeout_after_a_pause() -> None:
    proposer = Node().proposer
    proposer.on_process_paused(60.0, 0.0)
    assert proposer.needs_tombstones(CHANGE_TIMEOUT_S - 0.1)
    assert not proposer.needs_tombstones(CHANGE_TIMEOUT_S + 0.1)


def test_a_postponed_change_relies_on_deletions_only_under_the_same_voters() -> None:
    proposer = Node().proposer
    asked = ChangeRequested(1, b"k", append)
    proposer.start(asked, 0.0)
    proposer.postpone(2.0)
    assert not proposer.needs_tombstones(CHANGE_TIMEOUT_S - 0.1)
    assert proposer.needs_tombstones(CHANGE_TIMEOUT_S + 0.1)
    proposer.on_voters_changed(1.0)
    assert asked.verifiable_until == CHANGE_TIMEOUT_S
    assert not proposer.needs_tombstones(CHANGE_TIMEOUT_S + 0.1)
