import random
from dataclasses import replace

import pytest

from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.ballots import COUNT_BITS, LISTS_MAX, ZERO, next_of
from meshlb.core.consensus.events import (
    ChangeAsked,
    ChangeDone,
    ChangeFailed,
    Effect,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    RangeAsked,
    Send,
    Stored,
    WallClock,
)
from meshlb.core.consensus.leases import LEASE_S
from meshlb.core.consensus.proposer import BACKOFF_S, CHANGE_TIMEOUT_S, PATIENCE_S, RESEND_S
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.values import (
    Accept,
    Agreed,
    Lease,
    LeaseAsk,
    LeaseEnd,
    Look,
    Prepare,
    RecordAnswer,
    RecordsPull,
    RequestNumber,
    ValueKey,
    ValuesMessage,
    Vote,
    VotersState,
)
from tests.failures import the_only
from tests.fakes.voters import Cluster
from tests.sim.values.disk import Disk

A, B, C = map(NodeName, "abc")


class Pair(Cluster):
    """Two members, and all that they have sent each other."""

    def __init__(self) -> None:
        super().__init__("ab")

    def write(self, data: bytes) -> list[type]:
        """Change the value at A; the kinds of messages that this has taken."""
        self.sent.clear()
        self.tell(A, ChangeAsked(1, b"k", lambda old: (Value(data), old)))
        self.sent = [each for each in self.sent if not isinstance(each, VotersState)]
        return [type(message) for message in self.sent]


def test_a_first_change_takes_two_round_trips_and_each_further_one_takes_one() -> None:
    pair = Pair()
    assert pair.write(b"1") == [Prepare, RecordAnswer, Accept, Agreed]
    assert pair.write(b"2") == [Accept, Agreed]
    assert [done.answer for done in pair.all(ChangeDone)] == [None, Value(b"1")]


def test_an_answer_is_late_only_if_its_request_is_no_longer_open() -> None:
    pair = Pair()
    pair.write(b"1")
    member = pair.members[A]
    prepare, promise, _, agreed = pair.sent
    asked = member.receive(ChangeAsked(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (request,) = (effect.message.request for effect in asked if isinstance(effect, Send))
    assert member.are_late([promise, agreed])
    assert not member.are_late([agreed, prepare])
    assert not member.are_late([Agreed((*agreed.requests, request))])
    assert not member.are_late([RecordAnswer(request, Vote.OUTBID, ZERO, ZERO, None, ())])


def test_a_voter_that_is_only_slow_is_not_asked_again_for_a_while() -> None:
    pair = Pair()
    pair.write(b"1")
    member = pair.members[A]
    asked = member.receive(ChangeAsked(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (accept,) = (effect for effect in asked if isinstance(effect, Send))
    assert not [*filter(_is_accept, member.handle_timer(pair.now + RESEND_S * 0.9))]
    assert [*filter(_is_accept, member.handle_timer(pair.now + RESEND_S))] == [accept]


def test_a_proposer_that_is_outbid_backs_off_before_it_bids_higher() -> None:
    """It waits a moment for the third voter, which stays silent."""
    cluster = Cluster("abc")
    member, now = cluster.members[A], cluster.now
    higher = Ballot(1 << COUNT_BITS | 1_000, 77)
    cluster.members[B].receive(PeerMessages(C, (Prepare(1, 1, ValueKey(b"k"), higher, ZERO),)), now)
    asked = member.receive(ChangeAsked(1, b"k", lambda old: (Value(b"1"), old)), now)
    cluster.deaf = "c"
    cluster.carry(A, asked)
    assert bids(member.handle_timer(now + PATIENCE_S)) == []
    again = bids(member.handle_timer(now + PATIENCE_S + BACKOFF_S))
    assert [ballot > higher for ballot in again] == [True, True], f"expected two above {higher}"


def test_a_proposer_with_slow_round_trips_backs_off_for_one_and_then_bids_ahead() -> None:
    cluster, trip_s = Cluster("abc"), 0.5
    member = cluster.members[A]

    def outbid(asked: list[Effect], count: int) -> Ballot:
        higher = Ballot(1 << COUNT_BITS | count, 77)
        rival = Prepare(1, 1, ValueKey(b"k"), higher, ZERO)
        for voter in (B, C):
            cluster.members[voter].receive(PeerMessages(NodeName("x"), (rival,)), cluster.now)
        cluster.now += trip_s
        cluster.carry(A, asked)
        return higher

    outbid(member.receive(ChangeAsked(1, b"k", lambda old: (Value(b"1"), old)), cluster.now), 1_000)
    cluster.now += BACKOFF_S
    higher = outbid(member.handle_timer(cluster.now), 2_000)
    assert bids(member.handle_timer(cluster.now + 0.9 * trip_s)) == []
    again, _ = bids(member.handle_timer(cluster.now + 2 * trip_s))
    assert again.counter > higher.counter + 2


def test_a_change_that_no_majority_answers_fails_and_says_that_nothing_was_changed() -> None:
    pair = Pair()
    member = pair.members[A]
    member.receive(ChangeAsked(1, b"k", lambda old: (Value(b"1"), old)), pair.now)
    effects: list[Effect] = []
    for step in range(round(CHANGE_TIMEOUT_S / RESEND_S)):
        effects += member.handle_timer(pair.now + (step + 1) * RESEND_S)
    failed = the_only("failure", (each for each in effects if isinstance(each, ChangeFailed)))
    assert str(failed.error) == "too few members answer; nothing was changed"


def test_a_read_looks_twice_at_an_abandoned_change_and_then_finishes_it() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    left = Accept(1, 1, ValueKey(b"k"), Ballot(1 << COUNT_BITS | 1_000, 77), Value(b"1"), ())
    cluster.members[B].receive(PeerMessages(C, (left,)), cluster.now)
    cluster.tell(A, ChangeAsked(1, b"k", lambda old: (old, old)))
    cluster.run(RESEND_S / 2, step_s=BACKOFF_S)
    asked = [type(each) for each in cluster.sent if isinstance(each, Look | Prepare | Accept)]
    assert asked == [Look, Look, Prepare, Accept]
    assert [done.answer for done in cluster.all(ChangeDone)] == [Value(b"1")]


def bids(effects: list[Effect]) -> list[Ballot]:
    return [message.ballot for message in messages(effects) if isinstance(message, Prepare)]


def messages(effects: list[Effect]) -> list[ValuesMessage]:
    return [effect.message for effect in effects if isinstance(effect, Send)]


def _is_accept(effect: Effect) -> bool:
    return isinstance(effect, Send) and isinstance(effect.message, Accept)


def test_questions_leave_at_once_and_votes_count_once_they_are_on_the_disk() -> None:
    pair = Pair()
    pair.write(b"1")
    for disk in pair.disks.values():
        disk.commit()
    member, other = pair.members[A], pair.members[B]
    asked = member.receive(ChangeAsked(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (accept,) = (effect for effect in asked if isinstance(effect, Send))
    assert accept.at_once
    (agreed,) = (
        effect
        for effect in other.receive(PeerMessages(A, (accept.message,)), pair.now)
        if isinstance(effect, Send)
    )
    assert not agreed.at_once
    stored, vote = member.receive(PeerMessages(B, (agreed.message,)), pair.now)
    assert isinstance(stored, Stored)
    assert isinstance(vote, OwnVote)
    (done,) = member.receive(vote, pair.now)
    assert done == ChangeDone(2, Value(b"1"), at_once=True)


def test_a_question_waits_for_the_disk_while_that_lacks_the_ballots_it_uses() -> None:
    pair = Pair()
    for disk in pair.disks.values():
        disk.commit()
    far = Ballot(1 << COUNT_BITS | 1 << 30, 77)
    pair.tell(A, PeerMessages(B, (Accept(1, 1, ValueKey(b"far"), far, None, ()),)))
    asked = ChangeAsked(2, b"k", lambda old: (Value(b"1"), old))
    sent = [effect for effect in pair.members[A].receive(asked, pair.now) if type(effect) is Send]
    assert [effect.at_once for effect in sent] == [False]
    pair.disks[A].commit()
    asked = ChangeAsked(3, b"l", lambda old: (Value(b"1"), old))
    sent = [effect for effect in pair.members[A].receive(asked, pair.now) if type(effect) is Send]
    assert [effect.at_once for effect in sent] == [True]


def test_a_read_takes_one_round_trip_and_no_value_travels() -> None:
    pair = Pair()
    pair.write(b"1")
    pair.sent.clear()
    pair.tell(B, ChangeAsked(2, b"k", lambda old: (old, old)))
    asked, answer = pair.sent
    assert isinstance(asked, Look)
    assert isinstance(answer, Agreed)
    assert pair.all(ChangeDone)[-1].answer == Value(b"1")


def test_requests_that_came_together_are_answered_together() -> None:
    pair = Pair()
    pair.write(b"1")
    looks = [Look(number, 1, ValueKey(b"%d" % number), ZERO) for number in (7, 8)]
    other = Look(9, 1, ValueKey(b"k"), ZERO)
    asked = PeerMessages(A, (looks[0], other, looks[1]))
    answer, agreed = messages(pair.members[B].receive(asked, pair.now))
    assert isinstance(answer, RecordAnswer)
    assert answer.value == Value(b"1")
    assert agreed == Agreed((7, 8))


def test_changes_that_wait_for_one_key_are_done_together() -> None:
    pair = Pair()
    member, out = pair.members[A], []

    def append(old: Value | None) -> tuple[Value | None, Value | None]:
        return Value((old.data if old else b"") + b"x"), old

    for token in range(5):
        out += member.receive(ChangeAsked(token, b"k", append), pair.now)
    pair.carry(A, out)
    assert [done.token for done in pair.all(ChangeDone)] == list(range(5))
    assert pair.all(ChangeDone)[-1].answer == Value(b"xxxx")
    assert [type(message) for message in pair.sent].count(Accept) == 1


def test_a_value_written_already_expired_is_gone_for_the_next_change() -> None:
    pair = Pair()
    member = pair.members[A]
    member.receive(WallClock(1_000_000, pair.now), pair.now + 0.5)
    out = member.receive(ChangeAsked(1, b"k", lambda old: (Value(b"v", 999_999), old)), pair.now)
    out += member.receive(ChangeAsked(2, b"k", lambda old: (old, old)), pair.now)
    pair.carry(A, out)
    assert [done.answer for done in pair.all(ChangeDone)] == [None, None]


def test_a_large_value_travels_in_parts() -> None:
    pair = Pair()
    pair.write(bytes(1024 * 1024))
    pair.tell(B, ChangeAsked(2, b"k", lambda old: (old, old)))
    assert pair.all(ChangeDone)[-1].answer == Value(bytes(1024 * 1024))


def test_a_peer_with_another_voter_list_is_sent_the_current_one_first() -> None:
    member = Pair().members[A]
    ballot = Ballot(9 << COUNT_BITS | 5, 77)
    asked = PeerMessages(B, (Prepare(1, 9, ValueKey(b"k"), ballot, ZERO),))
    told, answer = messages(member.receive(asked, 20.0))
    assert isinstance(told, VotersState)
    assert isinstance(answer, RecordAnswer)
    assert answer.vote is Vote.OTHER_VOTERS


def test_a_list_that_no_cluster_gets_to_is_ignored() -> None:
    member = Pair().members[A]
    told = VotersState(LISTS_MAX, 1, (), 1, is_whole=True)
    member.receive(PeerMessages(B, (told,)), 20.0)
    assert member.is_in_sync


def test_a_member_that_lost_its_disk_does_not_vote() -> None:
    pair = Pair()
    disk = Disk()  # B has lost its own.
    member = Agreement(B, disk, disk, random.Random(9))
    state = messages(pair.members[A].receive(PeerConnected(B), pair.now))[0]
    assert isinstance(state, VotersState)
    member.receive(PeerMessages(A, (state,)), 0.0)
    ballot = Ballot(state.number << COUNT_BITS | 50, 77)
    asked = Prepare(1, state.number, ValueKey(b"k"), ballot, ZERO)
    assert member.receive(PeerMessages(A, (asked,)), 0.0) == []


def test_the_end_of_a_lease_follows_the_answers_that_it_takes_back() -> None:
    pair = Pair()
    pair.write(b"1")
    accept = next(message for message in pair.sent if isinstance(message, Accept))
    again = replace(accept, request=9, ballot=next_of(accept.ballot))
    other = Prepare(1, 1, ValueKey(b"k"), Ballot(accept.ballot.counter + 9, 5), ZERO)
    events = [
        PeerMessages(A, (LeaseAsk(1, 1), again)),
        PeerMessages(NodeName("c"), (other,)),
        PeerMessages(A, (LeaseAsk(2, 1),)),
    ]
    effects = pair.members[B].receive_all(events, pair.now)
    told = [effect.message for effect in effects if type(effect) is Send and effect.peer == A]
    assert told == [Agreed((RequestNumber(9),)), Lease(1), LeaseEnd(ValueKey(b"k")), Lease(2)]


def test_a_write_waits_for_the_lease_of_a_silent_member_and_no_longer() -> None:
    cluster = Cluster("abc")
    cluster.tell(C, ChangeAsked(1, b"k", lambda old: (Value(b"1"), old)))
    cluster.tell(B, PeerMessages(C, (LeaseAsk(9, 1),)))
    del cluster.members[C]
    cluster.effects.clear()
    cluster.sent.clear()
    cluster.tell(A, ChangeAsked(2, b"k", lambda old: (Value(b"2"), old)))
    cluster.run(0.9 * LEASE_S, step_s=0.01)
    assert cluster.all(ChangeDone) == []
    cluster.run(0.2 * LEASE_S, step_s=0.01)
    assert [done.answer for done in cluster.all(ChangeDone)] == [Value(b"1")]
    assert sum(isinstance(message, Prepare) for message in cluster.sent) == 1


@pytest.mark.parametrize("knows_packed", [False, True])
def test_a_reconnected_member_has_all_keys_only_after_comparing_them(knows_packed: bool) -> None:
    """Else FLUSHDB at a node that is back would leave sessions, and say that there are none."""
    pair = Pair()
    for number in range(1_000):
        change = ChangeAsked(number, b"%d" % number, lambda old: (Value(b"x"), old))
        pair.tell(A, change)
    member = pair.members[B]
    assert member.has_all
    for name, other in ((A, B), (B, A)):
        pair.tell(name, PeerLost(other))
    told = {
        name: pair.members[name].receive(PeerConnected(other, knows_packed=knows_packed), pair.now)
        for name, other in ((A, B), (B, A))
    }
    assert not member.has_all
    pair.sent.clear()
    for name, effects in told.items():
        pair.carry(name, effects)
    assert member.has_all, "it is not ready meanwhile, so it must not pause between ranges"
    assert {bool(it.packed) for it in pair.sent if isinstance(it, RecordsPull)} == {knows_packed}


def test_a_member_says_what_it_lacks_before_others_may_rely_on_it() -> None:
    cluster = Cluster("abc")
    cluster.start("d")
    newcomer, member = cluster.members[NodeName("d")], cluster.members[A]
    assert (member.lacks, newcomer.lacks) == ("", "waiting to become a voter")
    assert (member.voters_list.may_lease, newcomer.voters_list.may_lease) == (True, False)
    cluster.run(10.0)
    member.abstain("no room", cluster.now)
    member.abstain("", cluster.now)
    assert (member.lacks, newcomer.lacks) == ("fetching missing values", "")


def test_a_member_knows_all_keys_of_a_range_before_it_lists_them() -> None:
    cluster = Cluster("abc")
    cluster.deaf = "c"
    cluster.put("a", b"k", Value(b"1"))
    cluster.deaf = ""
    cluster.tell(C, RangeAsked(1, None, 10))
    assert (cluster.answer(1), cluster.stored(b"k")["c"]) == (None, Value(b"1"))
