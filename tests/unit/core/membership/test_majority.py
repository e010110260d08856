"""Who is with the majority: a lease of the voters."""

from itertools import count

import pytest

from meshlb.core.membership.events import SendStream, StreamClosed, StreamReceived, ViewChanged
from meshlb.core.membership.gossip import Outbox
from meshlb.core.membership.majority import (
    FIRST_LEASE_SEQ,
    RENEWALS_PER_LEASE,
    SILENT_AFTER_INTERVALS,
    STREAM_CLOSED_GRACE_S,
    VOTER_CHANGE_GRACE_S,
    Majority,
)
from meshlb.core.membership.members import View
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.timings import LAN
from meshlb.model import NodeName
from meshlb.wire.messages import Ack, Ping
from meshlb.wire.versions import WITNESS_VERSIONS
from tests.fakes.swim import (
    ALIVE,
    LEFT,
    address_of,
    member,
    membership,
    only,
    open_stream,
    run,
    sent_to,
    told,
)

FIVE = [NodeName(name) for name in "abcde"]


def a_voter(*, synced: str = "abcde") -> Membership:
    """Member a of five that vote, with a stream to each."""
    node = membership("a")
    for name in FIVE[1:]:
        open_stream(node, name)
        node.receive(StreamReceived(name, (told(name, synced=name in synced),)), 0.0)
    if "a" in synced:
        node.set_synced(0.0)
    return node


def a_newcomer() -> Membership:
    """The same, which is no founder: it knew of voters before, and they did not confirm."""
    node = a_voter()
    node.set_voters([NodeName("x")], [], -10.0)
    node.handle_timer(-1.0)
    assert not node.has_majority
    return node


def answer(node: Membership, effects, *names: str, now: float = 0.0):
    """These voters answer what they were asked."""
    said = []
    for name in names:
        for ping in [m for m in sent_to(effects, name) if isinstance(m, Ping)]:
            said += node.receive(StreamReceived(NodeName(name), (Ack(ping.seq),)), now)
    return said


def test_the_majority_is_more_than_half_of_the_voters_and_needs_their_answers() -> None:
    node = a_newcomer()
    asked = node.set_voters(FIVE, FIVE, 0.0)
    assert not node.has_majority
    answer(node, asked, "b")
    assert not node.has_majority
    (view,) = only(ViewChanged, answer(node, asked, "c"))
    assert view.quorate
    assert node.has_majority


def test_a_voters_lease_runs_from_the_time_of_the_request() -> None:
    node = a_voter()
    asked = node.set_voters(FIVE, FIVE, 0.0)
    answer(node, asked, "b", "c", now=LAN.suspicion_s - 0.1)
    assert node.has_majority
    (view,) = only(ViewChanged, node.handle_timer(LAN.suspicion_s))
    assert not view.quorate


def test_answers_that_are_read_after_a_standstill_are_worth_nothing() -> None:
    node = a_newcomer()
    asked = node.set_voters(FIVE, FIVE, 0.0)
    answer(node, asked, "b", "c", "d", "e", now=15.0)
    assert not node.has_majority


def test_a_lease_is_renewed_several_times_while_it_lasts() -> None:
    node = a_voter()
    asked = node.set_voters(FIVE, FIVE, 0.0)
    asks = count()
    answer(node, asked, "b", "c")
    while (now := node.next_deadline()) < 3 * LAN.suspicion_s:
        effects = node.handle_timer(now)
        if any(isinstance(m, Ping) for m in sent_to(only(SendStream, effects), "e")):
            next(asks)
        answer(node, effects, "b", "c", now=now)
        assert node.ownership.quorate
    assert next(asks) >= 9


def test_an_unanswering_voter_is_marked_silent_long_before_it_is_dead() -> None:
    node = a_voter()
    asked = node.set_voters(FIVE, FIVE, 0.0)
    answer(node, asked, "b", "c", "d", "e")
    assert not node.silent_voters(0.0)
    pause_s = LAN.suspicion_s / RENEWALS_PER_LEASE
    answer(node, node.handle_timer(pause_s), "b", "c", "d", now=pause_s)
    assert not node.silent_voters(pause_s * SILENT_AFTER_INTERVALS)
    assert node.silent_voters(pause_s * SILENT_AFTER_INTERVALS + 0.01) == {"e"}


def test_a_member_that_has_lost_its_store_has_only_the_name_of_the_voter() -> None:
    node = a_newcomer()
    asked = node.set_voters(FIVE, [NodeName("a"), NodeName("b")], 0.0)
    answer(node, asked, "b", "c", "d", "e")
    assert not node.has_majority


def test_the_end_of_streams_leaves_a_moment_to_come_back() -> None:
    node = a_voter()
    answer(node, node.set_voters(FIVE, FIVE, 0.0), "b", "c")
    node.receive(StreamClosed(NodeName("b")), 0.1)
    assert node.has_majority
    node.handle_timer(0.1 + STREAM_CLOSED_GRACE_S)
    assert not node.has_majority


def test_voters_make_a_view_quorate_once_most_of_them_are_in_sync() -> None:
    """Who is not in sync yet may have pins on its disk that a majority has agreed on."""
    node = a_voter(synced="ab")
    answer(node, node.set_voters(FIVE, FIVE, 0.0), "b", "c", "d", "e")
    assert node.has_majority
    assert not node.ownership.quorate
    synced = told("c", ALIVE, 2, synced=True)
    (view,) = only(ViewChanged, node.receive(StreamReceived(NodeName("c"), (synced,)), 0.2))
    assert view.quorate


def test_a_witness_has_no_pins_to_wait_for() -> None:
    node = a_voter(synced="ab")
    update = told("c", ALIVE, 2, features=int(WITNESS_VERSIONS.features))
    node.receive(StreamReceived(NodeName("c"), (update,)), 0.0)
    assert node.is_witness(NodeName("c"))
    answer(node, node.set_voters(FIVE, FIVE, 0.0), "b", "c", "d", "e")
    assert node.ownership.quorate
    assert node.ownership.owners == ("a", "b")


def test_the_only_voter_needs_nobody() -> None:
    node = membership("a")
    node.set_synced(0.0)
    node.set_voters([NodeName("a")], [NodeName("a")], 0.0)
    node.handle_timer(100.0)
    assert node.ownership.quorate


def test_a_non_voter_needs_answers_from_most_voters() -> None:
    node = a_newcomer()
    asked = node.set_voters(FIVE[1:4], FIVE[1:4], 0.0)
    answer(node, asked, "b")
    assert not node.has_majority
    answer(node, asked, "c")
    assert node.ownership.quorate


def test_founders_keep_the_majority_until_the_first_voters_answer() -> None:
    node = a_voter()
    assert node.ownership.quorate
    asked = node.set_voters(FIVE, FIVE, 1.0)
    assert only(ViewChanged, asked) == []
    answer(node, asked, "b", "c", now=1.1)
    run(node, 1.0 + 2 * VOTER_CHANGE_GRACE_S)
    assert node.ownership.quorate


def test_a_majority_outlasts_a_change_of_voters_for_a_moment_and_no_longer() -> None:
    node = a_voter()
    node.set_voters(FIVE[:1], FIVE[:1], 0.0)
    node.set_voters(FIVE[:3], FIVE[:3], 5.0)
    assert node.ownership.quorate
    run(node, 5.0 + 2 * VOTER_CHANGE_GRACE_S)
    assert not node.ownership.quorate


def test_a_joining_node_has_no_majority_until_the_voters_answer() -> None:
    node = membership("a", seeds=[address_of("b"), address_of("c")])
    node.set_synced(0.0)
    node.set_voters(FIVE[1:4], FIVE[1:4], 0.0)
    assert not node.has_majority


def test_a_voter_that_leaves_confirms_nothing_from_then_on() -> None:
    """The last of three that stop for the night would begin sessions alone for a moment."""
    node = a_newcomer()
    answer(node, node.set_voters(FIVE, FIVE, 0.0), "b", "c")
    assert node.has_majority
    (view,) = only(ViewChanged, node.receive(StreamReceived(FIVE[1], (told("b", LEFT),)), 0.1))
    assert not view.quorate
    assert not node.has_majority


LEASE_S = 8.0


@pytest.fixture
def lease() -> Majority:
    """The lease of voter a, which b has confirmed at time 0; c has no stream."""
    outbox = Outbox(View(member("a")))
    outbox.streams["b"] = None
    lease = Majority("a", outbox, lease_s=LEASE_S)
    assert not lease.is_held
    lease.set_voters("abc", "abc", 0.0)
    lease.on_ack(FIRST_LEASE_SEQ, "b", 0.0)
    assert lease.is_held
    return lease


@pytest.mark.parametrize(("voters", "confirmed"), [("abd", "ab"), ("acd", "a"), ("bcd", "b")])
def test_only_those_that_stay_voters_keep_their_confirmation(lease, voters, confirmed) -> None:
    lease.set_voters(voters, voters, 1.0)
    assert lease.confirming_voters(1.0) == set(confirmed)


def test_a_node_without_its_store_stops_counting_itself_at_once(lease: Majority) -> None:
    lease.set_voters("abc", "bc", 1.0)
    assert not lease.is_held


def test_a_voter_is_out_of_reach_without_a_stream_or_once_its_answer_expires(lease) -> None:
    assert lease.unreachable_voters(LEASE_S - 0.1) == ["c"]
    assert sorted(lease.unreachable_voters(LEASE_S)) == ["b", "c"]


def test_a_voter_that_is_not_asked_owes_no_answer(lease: Majority) -> None:
    lease.set_voters("abc", "ac", 1.0)
    assert lease.silent_voters(LEASE_S) == {"c"}
    assert lease.unreachable_voters(LEASE_S) == ["c"]


def test_the_timer_is_due_half_a_second_after_a_needed_stream_has_closed(lease) -> None:
    lease.on_stream_closed("b", 0.25)
    assert lease.next_deadline() == 0.75


def test_a_late_answer_of_a_voter_that_has_left_is_void(lease: Majority) -> None:
    lease.on_member_left("b")
    assert lease.next_deadline() <= 0.0
    lease.on_ack(FIRST_LEASE_SEQ, "b", 0.1)
    assert lease.confirming_voters(0.1) == {"a"}


def test_a_voter_is_awaited_until_it_answers_the_latest_request(lease: Majority) -> None:
    lease.ping_voters(1.0)
    lease.on_ack(FIRST_LEASE_SEQ, "c", 1.0)
    for _ in range(2):
        lease.on_ack(FIRST_LEASE_SEQ + 1, "b", 1.0)
        assert lease.awaited_voters == ["c"]
