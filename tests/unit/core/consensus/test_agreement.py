import random
from dataclasses import replace

import pytest

from meshlb.core.clock.expiries import ClockStep, StepCause, StoredTime, TimeFrame
from meshlb.core.clock.ticks import TICK_S
from meshlb.core.consensus.acceptor import NEXT_LIST_KEY
from meshlb.core.consensus.agreement import IDLE_AFTER_S, Agreement
from meshlb.core.consensus.attempt import RESEND_S
from meshlb.core.consensus.ballots import COUNT_BITS, LISTS_MAX, ZERO, next_ballot
from meshlb.core.consensus.copying import APPLY_DELAY_S
from meshlb.core.consensus.delegate import SIZE_VALID_S
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    ChangeRequested,
    DiskBehind,
    DiskRestored,
    Effect,
    KeysStored,
    ListedKeys,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    RangeRequested,
    Send,
    StraysOffered,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.leases import LEASE_S, RENEW_AFTER_S
from meshlb.core.consensus.list_planner import CHECK_EVERY_S, OUTDATED_AFTER_S
from meshlb.core.consensus.majority_watch import ABANDON_CLUSTER_AFTER_S
from meshlb.core.consensus.proposer import BACKOFF_S, CHANGE_TIMEOUT_S, STRAGGLER_TIMEOUT_S
from meshlb.core.consensus.restores import WAIT_FOR_VOTERS_S
from meshlb.core.consensus.state import LocalMember, VoteState
from meshlb.core.consensus.upkeep import FORGET_AFTER_S, RUN_EVERY_S
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.values import (
    NO_PROGRESS,
    Abstention,
    Accept,
    Agreed,
    DelegateAnswer,
    DelegateAsk,
    DelegateResult,
    DeletionsCheck,
    DeletionsKnown,
    Forget,
    KeyBallot,
    KeyRecord,
    Lease,
    LeaseAsk,
    LeaseEnd,
    Look,
    Prepare,
    RecordAnswer,
    Records,
    RecordsPull,
    RequestNumber,
    ValueKey,
    ValuesMessage,
    Vote,
    VotersState,
)
from tests.failures import the_only
from tests.fakes.voters import START_MS, Cluster
from tests.sim.values.disk import Disk
from tests.unit.core.consensus.scripted_member import (
    KEY,
    ORIGIN,
    STORES,
    VALUE,
    A,
    B,
    C,
    D,
    ScriptedMember,
    ballot_of,
    progress_of,
    state_of,
    voters_of,
)


class Pair(Cluster):
    """Two members, and all that they have sent each other."""

    def __init__(self) -> None:
        super().__init__("ab")

    def write(self, data: bytes) -> list[type]:
        """Change the value at A; the kinds of messages that this has taken."""
        self.sent.clear()
        self.tell(A, ChangeRequested(1, b"k", lambda old: (Value(data), old)))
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
    asked = member.receive(ChangeRequested(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (request,) = (effect.message.request for effect in asked if isinstance(effect, Send))
    assert member.are_late_votes([promise, agreed])
    assert not member.are_late_votes([agreed, prepare])
    assert not member.are_late_votes([Agreed((*agreed.requests, request))])
    assert not member.are_late_votes([RecordAnswer(request, Vote.OUTBID, ZERO, ZERO, None, ())])


def test_a_voter_that_is_only_slow_is_not_asked_again_for_a_while() -> None:
    pair = Pair()
    pair.write(b"1")
    member = pair.members[A]
    asked = member.receive(ChangeRequested(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (accept,) = (effect for effect in asked if isinstance(effect, Send))
    assert not [*filter(_is_accept, member.handle_timer(pair.now + RESEND_S * 0.9))]
    assert [*filter(_is_accept, member.handle_timer(pair.now + RESEND_S))] == [accept]


def test_a_proposer_that_is_outbid_backs_off_before_it_bids_higher() -> None:
    """It waits a moment for the third voter, which stays silent."""
    cluster = Cluster("abc")
    member, now = cluster.members[A], cluster.now
    higher = Ballot(1 << COUNT_BITS | 1_000, 77)
    cluster.members[B].receive(PeerMessages(C, (Prepare(1, 1, ValueKey(b"k"), higher, ZERO),)), now)
    asked = member.receive(ChangeRequested(1, b"k", lambda old: (Value(b"1"), old)), now)
    cluster.deaf = "c"
    cluster.carry(A, asked)
    assert bids(member.handle_timer(now + STRAGGLER_TIMEOUT_S)) == []
    again = bids(member.handle_timer(now + STRAGGLER_TIMEOUT_S + BACKOFF_S))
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

    outbid(
        member.receive(ChangeRequested(1, b"k", lambda old: (Value(b"1"), old)), cluster.now), 1_000
    )
    cluster.now += BACKOFF_S
    higher = outbid(member.handle_timer(cluster.now), 2_000)
    assert bids(member.handle_timer(cluster.now + 0.9 * trip_s)) == []
    again, _ = bids(member.handle_timer(cluster.now + 2 * trip_s))
    assert again.counter > higher.counter + 2


def test_a_change_that_no_majority_answers_fails_and_says_that_nothing_was_changed() -> None:
    pair = Pair()
    member = pair.members[A]
    member.receive(ChangeRequested(1, b"k", lambda old: (Value(b"1"), old)), pair.now)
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
    cluster.tell(A, ChangeRequested(1, b"k", lambda old: (old, old)))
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
    asked = member.receive(ChangeRequested(2, b"k", lambda old: (Value(b"2"), old)), pair.now)
    (accept,) = (effect for effect in asked if isinstance(effect, Send))
    assert accept.before_commit
    (agreed,) = (
        effect
        for effect in other.receive(PeerMessages(A, (accept.message,)), pair.now)
        if isinstance(effect, Send)
    )
    assert not agreed.before_commit
    stored, vote = member.receive(PeerMessages(B, (agreed.message,)), pair.now)
    assert isinstance(stored, KeysStored)
    assert isinstance(vote, OwnVote)
    (done,) = member.receive(vote, pair.now)
    assert done == ChangeDone(2, Value(b"1"), before_commit=True)


def test_a_question_waits_for_the_disk_while_that_lacks_the_ballots_it_uses() -> None:
    pair = Pair()
    for disk in pair.disks.values():
        disk.commit()
    far = Ballot(1 << COUNT_BITS | 1 << 30, 77)
    pair.tell(A, PeerMessages(B, (Accept(1, 1, ValueKey(b"far"), far, None, ()),)))
    asked = ChangeRequested(2, b"k", lambda old: (Value(b"1"), old))
    sent = [effect for effect in pair.members[A].receive(asked, pair.now) if type(effect) is Send]
    assert [effect.before_commit for effect in sent] == [False]
    pair.disks[A].commit()
    asked = ChangeRequested(3, b"l", lambda old: (Value(b"1"), old))
    sent = [effect for effect in pair.members[A].receive(asked, pair.now) if type(effect) is Send]
    assert [effect.before_commit for effect in sent] == [True]


def test_a_read_takes_one_round_trip_and_no_value_travels() -> None:
    pair = Pair()
    pair.write(b"1")
    pair.sent.clear()
    pair.tell(B, ChangeRequested(2, b"k", lambda old: (old, old)))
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
        out += member.receive(ChangeRequested(token, b"k", append), pair.now)
    pair.carry(A, out)
    assert [done.token for done in pair.all(ChangeDone)] == list(range(5))
    assert pair.all(ChangeDone)[-1].answer == Value(b"xxxx")
    assert [type(message) for message in pair.sent].count(Accept) == 1


def test_a_value_written_already_expired_is_gone_for_the_next_change() -> None:
    pair = Pair()
    member = pair.members[A]
    member.receive(WallClock(1_000_000, pair.now), pair.now + 0.5)
    out = member.receive(
        ChangeRequested(1, b"k", lambda old: (Value(b"v", 999_999), old)), pair.now
    )
    out += member.receive(ChangeRequested(2, b"k", lambda old: (old, old)), pair.now)
    pair.carry(A, out)
    assert [done.answer for done in pair.all(ChangeDone)] == [None, None]


def test_a_large_value_travels_in_parts() -> None:
    pair = Pair()
    pair.write(bytes(1024 * 1024))
    pair.tell(B, ChangeRequested(2, b"k", lambda old: (old, old)))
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
    again = replace(accept, request=9, ballot=next_ballot(accept.ballot))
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
    cluster.tell(C, ChangeRequested(1, b"k", lambda old: (Value(b"1"), old)))
    cluster.tell(B, PeerMessages(C, (LeaseAsk(9, 1),)))
    del cluster.members[C]
    cluster.effects.clear()
    cluster.sent.clear()
    cluster.tell(A, ChangeRequested(2, b"k", lambda old: (Value(b"2"), old)))
    cluster.run(0.9 * LEASE_S, step_s=0.01)
    assert cluster.all(ChangeDone) == []
    cluster.run(0.2 * LEASE_S, step_s=0.01)
    assert [done.answer for done in cluster.all(ChangeDone)] == [Value(b"1")]
    assert sum(isinstance(message, Prepare) for message in cluster.sent) == 1


def test_a_reconnected_member_has_all_keys_only_after_comparing_them() -> None:
    """Else FLUSHDB at a node that is back would leave sessions, and say that there are none."""
    pair = Pair()
    for number in range(1_000):
        change = ChangeRequested(number, b"%d" % number, lambda old: (Value(b"x"), old))
        pair.tell(A, change)
    member = pair.members[B]
    assert member.has_all_keys
    for name, other in ((A, B), (B, A)):
        pair.tell(name, PeerLost(other))
    told = {
        name: pair.members[name].receive(PeerConnected(other), pair.now)
        for name, other in ((A, B), (B, A))
    }
    assert not member.has_all_keys
    pair.sent.clear()
    for name, effects in told.items():
        pair.carry(name, effects)
    assert member.has_all_keys, "it is not ready meanwhile, so it must not pause between ranges"
    assert {bool(it.packed) for it in pair.sent if isinstance(it, RecordsPull)} == {True}


def test_a_member_says_what_it_lacks_before_others_may_rely_on_it() -> None:
    cluster = Cluster("abc")
    cluster.start("d")
    newcomer, member = cluster.members[NodeName("d")], cluster.members[A]
    assert (member.why_not_ready, newcomer.why_not_ready) == ("", "waiting to become a voter")
    assert (member.voters_list.may_lease, newcomer.voters_list.may_lease) == (True, False)
    cluster.run(10.0)
    member.abstain("no room", cluster.now)
    member.abstain("", cluster.now)
    assert (member.why_not_ready, newcomer.why_not_ready) == ("fetching missing values", "")
    assert (member.is_only_comparing, newcomer.is_only_comparing) == (False, True)


def test_a_member_knows_all_keys_of_a_range_before_it_lists_them() -> None:
    cluster = Cluster("abc")
    cluster.deaf = "c"
    cluster.put("a", b"k", Value(b"1"))
    cluster.deaf = ""
    cluster.tell(C, RangeRequested(1, None, 10))
    assert (cluster.answer(1), cluster.stored(b"k")["c"]) == (None, Value(b"1"))


# From here on, the test plays the peers. E56 and the like are rules of protocol/spec/values.md.

ABSTAINS = Abstention(abstains=True, takes_records=True)
VOTES = Abstention(abstains=False, takes_records=True)
LOOK = Look(1, 1, KEY, ZERO)
PULL = RecordsPull(1, 1, None, None, ())
ACCEPT = Accept(1, 1, KEY, ballot_of(B), VALUE, ())
RECORD = KeyRecord(KEY, ballot_of(B), VALUE, ())
DELETIONS = (KeyBallot(KEY, ballot_of(B)),)


@pytest.fixture
def member() -> ScriptedMember:
    return ScriptedMember()


def saved_state(member: ScriptedMember) -> VoteState:
    return LocalMember(member.disk, random.Random(1), A).state


# Sick members ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("voters", "mode", "happens", "if_slow", "if_hung"),
    [
        ("abc", "available", lambda it: None, False, True),
        ("abc", "strict", lambda it: None, False, True),
        ("abc", "available", lambda it: it.abstain(), True, True),
        ("abc", "available", lambda it: it.unfit(""), False, False),
        ("abc", "available", lambda it: it.unfit("abc"), False, False),
        ("abc", "available", lambda it: it.tell(PeerLost(C)), False, True),
        ("ab", "available", lambda it: None, True, True),
        ("ab", "strict", lambda it: None, False, False),
        ("ab", "available", lambda it: it.meet(D), False, False),
        ("ab", "available", lambda it: it.sees("ab", witnesses="b"), False, False),
    ],
)
def test_an_unfit_member_abstains_only_if_clients_gain(voters, mode, happens, if_slow, if_hung):
    """E62."""
    member = ScriptedMember(voters, mode=mode)
    member.unfit("a")
    happens(member)
    assert member.agreement.abstentions.should_abstain(is_disk_hung=False) == if_slow
    assert member.agreement.abstentions.should_abstain(is_disk_hung=True) == if_hung


def test_a_member_knows_which_members_are_sick(member) -> None:
    agreement = member.agreement
    member.hear(B, ABSTAINS)
    assert (agreement.is_sick, agreement.abstainers) == (False, {B})
    member.unfit("a")
    member.tell(PeerLost(B))
    assert (agreement.is_sick, agreement.abstainers) == (True, set())
    member.unfit("")
    member.abstain()
    assert (agreement.is_sick, agreement.abstainers) == (True, {A})


def test_an_abstention_is_announced_once_to_each_stream(member) -> None:
    """E56 and E57."""
    member.tell(PeerLost(C))
    member.effects.clear()
    member.abstain()
    member.abstain("another reason")
    member.tell(PeerConnected(D))
    assert member.sends(Abstention) == [Send(name, ABSTAINS, before_commit=True) for name in (B, D)]
    states = [(each.peer, each.message.flushed) for each in member.sends(VotersState)]
    assert states == [(B, NO_PROGRESS), (D, NO_PROGRESS)]
    assert member.take(VotersProven) == [member.agreement.voters]


def test_only_the_end_of_an_abstention_overtakes_an_unwritten_list(member) -> None:
    member.abstain()
    member.effects.clear()
    member.hear(B, state_of(B, number=2), replace(PULL, voters=2))
    assert member.take(Send) == []
    member.abstain("")
    assert {each.message for each in member.take(Send) if each.before_commit} == {VOTES}


@pytest.mark.parametrize(
    ("asked", "answers"),
    [
        (LOOK, [RecordAnswer]),
        (PULL, [Records]),
        (replace(LOOK, voters=2), [VotersState]),
        (Prepare(1, 1, KEY, ballot_of(B, 9), ZERO), []),
        (replace(ACCEPT, ballot=ballot_of(B, 9)), []),
        (LeaseAsk(1, 1), []),
        (Forget(1, DELETIONS), []),
    ],
)
def test_a_member_that_abstains_answers_only_reads(member, asked, answers) -> None:
    member.hear(B, replace(ACCEPT, value=None))
    before = member.disk.get(KEY)
    member.abstain()
    member.effects.clear()
    member.hear(B, asked)
    assert [type(each) for each in messages(member.effects)] == answers
    assert member.disk.get(KEY) == before


@pytest.mark.parametrize(
    ("happens", "sender", "is_taken"),
    [
        (lambda it: None, B, True),
        (lambda it: None, D, False),
        (lambda it: it.abstain(), B, True),
        (lambda it: it.abstain(takes_records=False), B, False),
        (lambda it: it.hear(B, state_of(B, "bc", number=2)), B, False),
    ],
)
def test_changes_of_a_minority_pass_between_voters_that_take_them(
    member, happens, sender, is_taken
):
    happens(member)
    member.hear(sender, Records(0, None, (RECORD,)))
    assert (member.disk.get(KEY) is not None) == is_taken


def test_a_member_without_a_list_takes_the_changes_of_any_peer() -> None:
    disk = Disk()
    agreement = Agreement(A, disk, disk, random.Random(1))
    agreement.receive(PeerMessages(D, (Records(0, None, (RECORD,)),)), 0.0)
    assert disk.get(KEY).value == VALUE


@pytest.mark.parametrize(
    "happens",
    [
        lambda it: it.unfit("b"),
        lambda it: it.hear(B, ABSTAINS),
        lambda it: it.tell(PeerConnected(B)),
    ],
)
def test_a_read_avoids_a_voter_that_is_sick_or_has_yet_to_send_its_state(member, happens) -> None:
    happens(member)
    member.read()
    assert member.receivers(Look) == "c"


def test_a_witness_is_the_last_choice_as_a_delegate(member) -> None:
    member.sees("abc", witnesses="b")
    member.abstain()
    member.read()
    assert member.receivers(DelegateAsk) == "c"


@pytest.mark.parametrize("event", [PeerLost(B), PeerConnected(B), PeerMessages(B, (ABSTAINS,))])
def test_a_delegated_write_ends_as_soon_as_its_delegate_is_lost(member, event) -> None:
    member.abstain()
    member.write()
    (fetch,) = member.sent(DelegateAsk)
    member.hear(B, DelegateAnswer(fetch.request, DelegateResult.DONE, ZERO, None, False, 0))
    member.tell(event)
    (failed,) = member.take(ChangeFailed)
    assert "may still take effect" in str(failed.error)


@pytest.mark.parametrize("is_alone", [False, True])
def test_a_member_is_alone_if_its_delegate_is(member, is_alone) -> None:
    member.abstain()
    member.read()
    (fetch,) = member.sent(DelegateAsk)
    member.hear(B, DelegateAnswer(fetch.request, DelegateResult.DONE, ZERO, None, is_alone, 7))
    assert (member.agreement.is_in_minority, member.agreement.size_at_delegate_bytes) == (
        is_alone,
        7,
    )


@pytest.mark.parametrize("mode", ["available", "strict"])
def test_a_member_is_alone_while_the_voters_are_short_unless_it_is_strict(mode) -> None:
    """E58."""
    member = ScriptedMember("ab", mode=mode)
    member.hear(B, ABSTAINS)
    assert member.agreement.is_in_minority == (mode == "available")
    member.hear(B, VOTES)
    assert not member.agreement.is_in_minority


@pytest.mark.parametrize("has_compared", [False, True])
def test_a_member_that_is_alone_asks_abstainers_until_it_has_compared(has_compared) -> None:
    """E59."""
    member = ScriptedMember("ab")
    member.meet(D)
    member.hear(D, ABSTAINS)
    member.hear(B, ABSTAINS)
    member.run(2 * RUN_EVERY_S)
    if has_compared:
        member.compare()
    member.read()
    member.tell(RangeRequested(3, None, 10))
    assert member.receivers(Look) == ("" if has_compared else "b")
    assert len(member.take(ChangeDone)) == (2 if has_compared else 0)


def test_a_strict_member_without_the_majority_refuses_without_asking_abstainers() -> None:
    member = ScriptedMember(mode="strict")
    member.isolate()
    member.meet(B)
    member.hear(B, ABSTAINS)
    member.read()
    assert (len(member.take(ChangeFailed)), member.sent(Look)) == (1, [])


def test_a_minority_does_not_wait_for_its_abstainers() -> None:
    member = ScriptedMember("abcde")
    member.isolate()
    member.meet(B)
    member.hear(B, ABSTAINS)
    member.read()
    assert member.take(ChangeDone) == [ChangeDone(1, None)]


def test_a_voter_that_was_passed_over_is_behind_until_it_has_compared(member) -> None:
    """E63 and E64."""
    member.abstain()
    assert member.take(DiskBehind) == [DiskBehind(True, before_commit=True)]
    member.run(TICK_S)
    assert member.compare() == ""
    member.isolate()
    member.abstain("")
    assert (member.agreement.awaited_voters, member.take(DiskBehind)) == ([B, C], [])
    member.meet(B)
    member.read()
    assert member.receivers(Look) == "bc"
    member.compare()
    assert member.take(DiskBehind) == [DiskBehind(False, before_commit=False)]


@pytest.mark.parametrize(
    ("takes_records", "reconnected", "is_answered", "awaited"),
    [
        (True, D, False, []),
        (True, B, False, [B]),
        (True, B, True, []),
        (False, D, True, [B]),
    ],
)
def test_one_of_two_voters_that_abstains_is_behind_only_if_it_may_miss_changes(
    takes_records, reconnected, is_answered, awaited
) -> None:
    member = ScriptedMember("ab")
    member.abstain(takes_records=takes_records)
    member.meet(reconnected)
    if is_answered:
        member.compare()
    assert member.agreement.is_disk_behind
    member.isolate()
    assert member.agreement.awaited_voters == awaited
    assert member.agreement.is_disk_behind == bool(awaited)


def test_a_comparison_does_not_make_a_member_whole_while_it_abstains() -> None:
    member = ScriptedMember("ab")
    member.abstain()
    member.meet(B, number=2)
    assert (member.compare(), member.agreement.is_in_sync) == ("b", False)


def test_a_member_compares_its_records_when_it_votes_again() -> None:
    member = ScriptedMember("ab")
    member.abstain()
    member.run(TICK_S)
    assert member.compare() == ""
    member.abstain("")
    member.run(TICK_S)
    assert member.compare() == "b"


def test_a_member_that_abstains_lists_keys_without_storing_them(member) -> None:
    member.tell(RangeRequested(1, None, 10))
    member.abstain(takes_records=False)
    member.tell(RangeRequested(2, None, 10))
    for pull in member.sends(RecordsPull):
        member.hear(pull.peer, Records(pull.message.request, None, (RECORD,)))
    assert member.take(ChangeDone) == [
        ChangeDone(2, ListedKeys(None, {KEY: 0}), before_commit=True)
    ]
    assert member.disk.get(KEY) is None


# Leases ------------------------------------------------------------------------------------


@pytest.fixture
def holder(member: ScriptedMember) -> ScriptedMember:
    """A member that has written `KEY`, and reads it under a lease from B."""
    member.write()
    member.promise(B)
    member.hear(B, Agreed((member.sent(Accept)[0].request,)))
    member.read()
    member.hear(B, Lease(member.sent(LeaseAsk)[0].request), Agreed((member.sent(Look)[0].request,)))
    assert member.agreement.read_leased(KEY, member.now) == VALUE
    return member


@pytest.mark.parametrize(
    "happens",
    [
        lambda it: it.unfit("a"),
        lambda it: it.meet(B),
        lambda it: it.hear(B, LeaseEnd(KEY)),
        lambda it: it.hear(C, state_of(C, number=2)),
    ],
)
def test_a_lease_ends_with_anything_that_it_relies_on(holder, happens) -> None:
    happens(holder)
    assert holder.agreement.read_leased(KEY, holder.now) is None


def test_a_read_under_an_older_lease_has_the_timer_renew_it(holder) -> None:
    holder.run(RENEW_AFTER_S)
    assert not holder.agreement.is_renewal_due
    holder.agreement.read_leased(KEY, holder.now)
    assert holder.agreement.is_renewal_due
    holder.run(0.0)
    assert B in holder.receivers(LeaseAsk)


def test_a_lease_is_granted_once_to_a_fit_voter_with_the_same_list(member) -> None:
    member.unfit("c")
    member.hear(B, LeaseAsk(1, 1), LeaseAsk(2, 2))
    member.hear(C, LeaseAsk(3, 1))
    member.hear(D, LeaseAsk(4, 1))
    assert member.sends(Lease) == [Send(B, Lease(1))]


@pytest.mark.parametrize(
    ("holder_name", "sender", "asked", "told"),
    [
        (B, C, Prepare(1, 1, KEY, ballot_of(C, 9), ZERO), "b"),
        (C, C, Prepare(1, 1, KEY, ballot_of(C, 9), ZERO), ""),
        (B, B, Prepare(1, 1, KEY, ballot_of(B, 9), ZERO), ""),
        (B, C, Prepare(1, 1, KEY, ballot_of(C, 2), ZERO), ""),
        (B, C, LOOK, ""),
    ],
)
def test_only_a_promise_to_another_member_ends_a_lease(member, holder_name, sender, asked, told):
    member.hear(B, ACCEPT)
    member.hear(holder_name, LeaseAsk(1, 1))
    member.hear(sender, asked)
    assert member.receivers(LeaseEnd) == told


@pytest.mark.parametrize("number", [1, 2])
def test_writers_wait_for_unknown_leases_after_a_restart_or_under_a_new_list(member, number):
    member.hear(B, ACCEPT)
    if number == 1:
        member.agreement = Agreement(A, member.disk, member.disk, random.Random(3))
    member.meet(C, number=number)
    member.hear(C, Prepare(1, number, KEY, Ballot(number << COUNT_BITS | 9, STORES[C]), ZERO))
    assert [each.leased_ms for each in member.sent(RecordAnswer)] == [500]


# Streams and lists of voters ---------------------------------------------------------------


@pytest.mark.parametrize(
    "event",
    [
        PeerConnected(B),
        PeerMessages(B, (ABSTAINS,)),
        PeerMessages(B, (VOTES,)),
        PeerMessages(B, (state_of(B, "", number=0),)),
    ],
)
def test_a_voter_that_may_have_dropped_a_request_is_asked_again(member, event) -> None:
    member.read()
    asked = member.sends(Look)
    member.hear(B, state_of(B, has_majority=True))
    member.tell(event)
    assert member.sends(Look) == asked


def test_an_answer_about_a_written_record_does_not_wait_for_the_disk(member) -> None:
    member.hear(B, LOOK)
    assert member.effects == [Send(B, Agreed((1,)), before_commit=True)]


def test_under_a_new_list_a_member_asks_and_compares_again(member) -> None:
    member.read()
    member.hear(C, state_of(C, number=2))
    assert [(each.peer, each.message.voters) for each in member.sends(Look)] == [(B, 1), (C, 2)]
    assert not member.agreement.has_all_keys
    member.sends(VotersState)
    assert member.compare() == "c"
    assert [each.is_whole for each in member.sent(VotersState)] == [True, True]


def test_a_member_proposes_the_next_list_and_adopts_it_once_it_is_decided(member) -> None:
    member.sees("abcd")
    member.meet(D)
    member.run(CHECK_EVERY_S)
    member.promise(B)
    member.read()
    member.hear(B, Agreed((member.sent(Accept)[0].request,)))
    assert member.agreement.voters_list == (2, ORIGIN, (A, B, C, D), True)
    assert member.sent(Look)[-1].voters == 2


def test_a_list_that_nobody_votes_on_is_not_adopted(member) -> None:
    member.sees("abcd")
    member.meet(D)
    member.run(CHANGE_TIMEOUT_S + 2 * CHECK_EVERY_S)
    assert member.agreement.voters_list.number == 1


def test_a_member_that_abstains_proposes_no_list(member) -> None:
    member.abstain()
    member.meet(D)
    member.run(CHECK_EVERY_S)
    assert member.sent(Prepare) == []


def test_a_voter_that_has_accepted_a_next_list_may_not_lease(member) -> None:
    member.hear(B, replace(ACCEPT, key=NEXT_LIST_KEY))
    assert not member.agreement.voters_list.may_lease


def test_a_member_outside_a_full_list_lacks_nothing_and_stands_in_for_no_voter(member) -> None:
    member.hear(B, state_of(B, "bcdefgh", number=2), replace(PULL, voters=2))
    assert (member.agreement.why_not_ready, member.sent(Records), member.compare()) == ("", [], "")
    member.abstain()
    assert not member.agreement.is_disk_behind


def test_a_new_peer_origin_or_list_may_change_which_clusters_are_related(member) -> None:
    for sender, said, is_news in [
        (B, state_of(B, has_majority=True), False),
        (D, state_of(D), True),
        (C, state_of(C, "c", origin=99), True),
        (B, state_of(B, number=2), True),
    ]:
        before = member.agreement.cluster_change_count
        member.hear(sender, said)
        assert (member.agreement.cluster_change_count > before) == is_news, said


def test_a_member_that_is_alone_is_ready_and_ahead_until_its_change_is_agreed(member) -> None:
    agreement = member.agreement
    member.isolate()
    assert (agreement.has_all_keys, agreement.has_minority_changes) == (True, False)
    member.write()
    member.sees("abc")
    assert (agreement.has_all_keys, agreement.has_minority_changes) == (False, True)
    member.hear(B, ACCEPT)
    assert not agreement.has_minority_changes


def test_a_member_that_is_alone_does_not_wait_to_become_whole(member) -> None:
    member.hear(B, state_of(B, number=2))
    member.isolate()
    assert member.agreement.why_not_ready == ""


@pytest.mark.parametrize(
    "happens", [lambda it: it.run(APPLY_DELAY_S), lambda it: it.read(), lambda it: it.abstain()]
)
def test_copied_records_are_stored_before_the_next_step(member, happens) -> None:
    member.hear(B, state_of(B, number=2))
    member.hear(B, Records(member.sent(RecordsPull)[0].request, KEY, (RECORD,)))
    assert member.receivers(RecordsPull) == "b"
    happens(member)
    assert member.disk.get(KEY).value == VALUE


def test_copied_records_are_stored_before_the_next_message(member) -> None:
    member.tell(PeerLost(B))
    member.tell(PeerLost(C))
    member.meet(B)
    member.hear(B, Records(member.sent(RecordsPull)[0].request, KEY, (RECORD,)), LOOK)
    assert [each.value for each in member.sent(RecordAnswer)] == [VALUE]
    assert member.receivers(RecordsPull) == "b"


def test_a_former_voter_keeps_its_records_until_the_voters_are_whole(member) -> None:
    member.hear(B, ACCEPT)
    member.abstain()
    member.abstain("")
    member.hear(B, state_of(B, "b", number=2, is_whole=False))
    member.run(TICK_S)
    assert member.disk.get(KEY) is not None
    member.hear(B, state_of(B, "b", number=2))
    member.run(TICK_S)
    assert (member.disk.get(KEY), member.agreement.is_disk_behind) == (None, False)


@pytest.mark.parametrize("is_taken", [False, True])
def test_the_offered_changes_of_a_former_voter_are_reported_once(member, is_taken) -> None:
    member.isolate()
    member.write()
    member.meet(B, voters=voters_of("b"), number=2)
    member.sees("ab")
    member.run(2 * RUN_EVERY_S)
    request = member.sent(Look)[-1].request
    if is_taken:
        member.hear(B, RecordAnswer(request, Vote.DONE, ZERO, ZERO, None, ()))
        member.promise(B)
        member.hear(B, Agreed((member.sent(Accept)[0].request,)))
    else:
        member.hear(B, RecordAnswer(request, Vote.DONE, ballot_of(B), ballot_of(B), VALUE, ()))
    member.run(TICK_S)
    member.hear(B, state_of(B, "b", number=3))
    member.run(TICK_S)
    assert member.take(StraysOffered) == [
        StraysOffered(adopted=int(is_taken), refused=int(not is_taken))
    ]


# Restored disks ----------------------------------------------------------------------------


@pytest.mark.parametrize(("peer", "has_memory"), [(B, True), (D, False)])
def test_a_restored_member_ends_its_attempts_and_uses_a_new_store(holder, peer, has_memory):
    """E42."""
    holder.tell(ChangeRequested(3, b"l", lambda old: (VALUE, old)))
    seen = holder.agreement.cluster_change_count
    holder.hear(peer, state_of(peer, remembered=(progress_of(A, floor=9),)))
    assert holder.take(DiskRestored) == [
        DiskRestored(peer, is_own=True, includes_memory=has_memory)
    ]
    assert [each.token for each in holder.take(ChangeFailed)] == [3]
    assert holder.agreement.why_not_ready == "replacing the values of a restored disk"
    assert holder.agreement.read_leased(KEY, holder.now) is None
    assert holder.agreement.cluster_change_count > seen
    holder.write(Value(b"new"))
    assert holder.sent(Prepare)[-1].ballot.proposer == saved_state(holder).store != STORES[A]


def test_a_restored_peer_is_neither_counted_nor_answered(member) -> None:
    """E41."""
    member.hear(B, state_of(B, flushed=progress_of(B, 4)))
    member.meet(B, progress=progress_of(B, 3))
    member.hear(B, LOOK)
    assert (member.agreement.voting_peers, member.sent(Agreed)) == ({C}, [])


@pytest.mark.parametrize(
    "happens", [lambda it: it.meet(C), lambda it: it.run(WAIT_FOR_VOTERS_S + RUN_EVERY_S)]
)
def test_requests_on_the_first_stream_wait_a_while_for_the_other_voters(member, happens) -> None:
    """E44."""
    member.hear(B, state_of(B, flushed=progress_of(B)))
    member.tell(PeerLost(B))
    member.tell(PeerLost(C))
    member.meet(B, remembered=(progress_of(A),))
    member.hear(B, LOOK, ABSTAINS)
    assert (member.receivers(Agreed), member.agreement.abstainers) == ("", {B})
    happens(member)
    assert member.receivers(Agreed) == "b"


def test_voters_are_told_of_a_change_of_its_flush_and_of_the_count_that_they_missed() -> None:
    """E40."""
    member = ScriptedMember(is_flushed_late=True)
    member.agreement._member.state.has_client_keys = True  # The first key is announced too.
    member.tell(PeerLost(C))
    member.hear(B, ACCEPT)
    member.disk.commit()
    member.tell(member.agreement.before_flush())
    member.meet(C)
    told = [
        (each.peer, each.message.progress.changes, each.message.flushed.changes)
        for each in member.sends(VotersState)
    ]
    # B also hears that the stream to C has ended, and that it has opened again.
    assert told == [(B, 0, 0), (B, 1, 0), (B, 1, 1), (C, 0, 0), (B, 1, 1), (C, 1, 0)]


# Deletions ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("events", "is_kept"),
    [
        ([], False),
        ([PeerConnected(C), PeerMessages(C, (state_of(C),))], True),
        ([PeerConnected(C), PeerMessages(C, (state_of(C),)), PeerLost(C)], False),
        ([RangeRequested(1, None, 10)], True),
        ([RangeRequested(1, None, 10), RangeRequested(1, None, 0)], False),
        ([ProcessPaused(3.0)], True),
    ],
)
def test_a_deletion_is_kept_while_older_records_may_be_on_their_way(member, events, is_kept):
    member.hear(B, replace(ACCEPT, value=None))
    for event in events:
        member.tell(event)
    member.hear(B, DeletionsCheck(1, 1, DELETIONS), Forget(1, DELETIONS))
    assert member.sent(DeletionsKnown) == [DeletionsKnown(1, () if is_kept else DELETIONS)]
    assert (member.disk.get(KEY) is not None) == is_kept


def test_the_voters_are_asked_about_an_old_deletion_once_the_clock_is_settled(member) -> None:
    member.hear(B, replace(ACCEPT, value=None))
    use_time(member, DISPUTED)
    member.run(3 * FORGET_AFTER_S)
    assert member.receivers(DeletionsCheck) == ""
    use_time(member, TimeFrame())
    member.run(3 * FORGET_AFTER_S)
    assert set(member.receivers(DeletionsCheck)) == {B, C}


@pytest.mark.parametrize(
    ("happens", "is_kept"),
    [
        (lambda it: None, False),
        (lambda it: it.meet(D), True),
        (lambda it: it.hear(B, ABSTAINS), True),
        (lambda it: it.abstain(), True),
    ],
)
def test_without_room_a_deletion_is_forgotten_if_no_peer_can_have_the_value(happens, is_kept):
    """E46 and E58."""
    member = ScriptedMember("ab")
    member.agreement.set_tombstone_quota(0)
    member.hear(B, replace(ACCEPT, key=b"l", value=None), Abstention(True, takes_records=False))
    member.run(TICK_S)
    member.compare()
    member.write()
    member.write(None)
    happens(member)
    member.run(2 * FORGET_AFTER_S)
    assert (member.disk.get(KEY) is not None) == is_kept


def test_without_room_for_deletions_an_absent_voter_causes_a_new_list(member) -> None:
    member.agreement.set_tombstone_quota(0)
    member.hear(B, replace(ACCEPT, value=None))
    member.tell(PeerLost(C))
    member.sees("ab")
    member.run(OUTDATED_AFTER_S + CHECK_EVERY_S)
    assert {each.key for each in member.sent(Prepare)} == {NEXT_LIST_KEY}


# Time --------------------------------------------------------------------------------------

GUESS = TimeFrame(doubt_ms=60_000, is_guess=True)
DISPUTED = GUESS._replace(is_disputed=True)


def use_time(member: ScriptedMember, frame: TimeFrame, *steps: ClockStep) -> None:
    time = StoredTime(certain_ms=1)
    member.agreement.set_time(frame, time, steps)
    assert saved_state(member).time == time
    member.tell(WallClock(START_MS, member.now))


def test_the_wall_clock_runs_on_from_the_moment_of_its_reading(member) -> None:
    member.tell(WallClock(START_MS, at=member.now - 0.25))
    member.abstain()
    member.read()
    assert [each.sent_at_ms for each in member.sent(DelegateAsk)] == [START_MS + 250]


def test_a_member_reads_and_compares_once_after_it_has_corrected_expiries(member) -> None:
    use_time(member, TimeFrame(), ClockStep(StepCause.OTHER_CLUSTER, 1_000, START_MS, 0))
    member.read()
    assert (member.agreement.has_all_keys, member.sent(Look)) == (False, [])
    assert member.agreement.why_not_ready == "correcting the expiry times of values"
    member.run(0.0)
    member.tell(WallClock(START_MS, member.now))
    assert member.receivers(Look) == "b"
    member.run(2 * RUN_EVERY_S)
    assert B in member.compare()


def test_a_read_waits_while_the_clock_is_disputed(member) -> None:
    use_time(member, DISPUTED)
    member.read()
    assert member.receivers(Look) == ""
    use_time(member, TimeFrame())
    assert member.receivers(Look) == "b"


@pytest.mark.parametrize("frame", [GUESS, DISPUTED])
@pytest.mark.parametrize("expires_at_ms", [0, START_MS + 60_000])
def test_values_are_withheld_while_one_depends_on_a_disputed_guess(frame, expires_at_ms) -> None:
    member = ScriptedMember("a")
    use_time(member, GUESS)
    member.write(Value(b"v", expires_at_ms))
    use_time(member, frame)
    member.hear(B, LOOK, PULL, replace(LOOK, key=NEXT_LIST_KEY))
    is_withheld = frame.is_disputed and expires_at_ms
    answers = [type(each) for each in messages(member.effects)]
    assert answers == ([Agreed] if is_withheld else [RecordAnswer, Records, Agreed])
    assert saved_state(member).has_shared_guess == bool(expires_at_ms and not is_withheld)


def test_a_value_that_a_guess_hides_can_be_deleted_for_good(member) -> None:
    use_time(member, GUESS)
    member.hear(B, replace(ACCEPT, value=Value(b"v", START_MS - 1)))
    member.agreement.delete_hidden(KEY, member.now)
    assert member.disk.get(KEY).value is None


def test_a_member_that_has_joined_another_cluster_waits_for_its_clock(member) -> None:
    use_time(member, TimeFrame())
    member.hear(B, ACCEPT)
    member.isolate()
    member.meet(D, voters=voters_of("d"), number=2, origin=99, has_majority=True)
    member.run(ABANDON_CLUSTER_AFTER_S)
    member.sees("ad")
    member.read()
    member.run(TICK_S)
    assert member.agreement.has_former_clock
    assert member.sent(Look) + member.sent(Prepare) == []


@pytest.mark.parametrize(
    ("event", "is_routine"),
    [
        (ProcessLagged(0.1), True),
        (PeerMessages(B, (LOOK, state_of(B))), True),
        (PeerMessages(B, (replace(LOOK, key=NEXT_LIST_KEY),)), False),
        (PeerMessages(B, (state_of(B, has_majority=True),)), False),
        (PeerMessages(B, (PULL,)), False),
        (RangeRequested(1, None, 10), False),
        (PeerLost(C), False),
    ],
)
def test_an_idle_member_wakes_only_at_ticks_until_something_happens(member, event, is_routine):
    member.run(IDLE_AFTER_S)
    tick = member.now + TICK_S
    member.tell(event)
    member.run(RUN_EVERY_S)
    assert (member.agreement.next_deadline() == tick) == is_routine


def test_a_member_that_abstains_lists_no_keys_without_a_majority() -> None:
    member = ScriptedMember()
    member.isolate()
    member.abstain()
    member.tell(RangeRequested(1, None, 10))
    assert member.take(ChangeDone) == []


def test_a_member_without_a_vote_fetches_no_records_for_a_listing() -> None:
    """E20: it would keep them beyond their deletion, and bring them back as a voter."""
    member = ScriptedMember("bcd")
    member.tell(RangeRequested(1, None, 10))
    assert not member.sent(RecordsPull)
    assert (member.take(ChangeDone), member.agreement.has_all_keys) == (
        [ChangeDone(1, None)],
        False,
    )


def test_a_member_that_loses_its_vote_stores_no_late_answer_for_a_listing() -> None:
    member = ScriptedMember("abc")
    member.tell(RangeRequested(1, None, 10))
    request = member.sent(RecordsPull)[0].request
    member.hear(B, state_of(B, "bc", number=2))
    member.run(1.0)
    member.hear(B, Records(request, None, (KeyRecord(KEY, ballot_of(B), VALUE, ()),)))
    assert member.agreement.peek(KEY) is None


@pytest.mark.parametrize(("accepted", "store"), [(ballot_of(B), 0), (Ballot(0, 0, 7), STORES[A])])
def test_a_non_voter_that_starts_with_the_records_of_voters_offers_no_store(
    accepted, store
) -> None:
    """E24. Its own changes in a minority are different: it may be all that is left."""
    disk = ScriptedMember("bcd").disk
    disk.put(KEY, Record(accepted, accepted, VALUE))
    disk.commit()
    effects = Agreement(A, disk, disk, random.Random(2)).receive(PeerConnected(B), 0.0)
    assert [each.message.store for each in effects if isinstance(each, Send)] == [store]


def test_a_member_without_a_vote_learns_the_size_of_the_values_while_it_has_commands() -> None:
    member = ScriptedMember("bcd")
    member.write()
    member.read()
    (ask,) = member.sent(DelegateAsk)
    member.hear(B, DelegateAnswer(ask.request, DelegateResult.DONE, ZERO, None, False, 7))
    member.hear(B, DelegateAnswer(ask.request, DelegateResult.REFUSED, None, None, False, 0))
    assert member.agreement.size_at_delegate_bytes == 7

    member.run(SIZE_VALID_S + TICK_S)
    assert (member.agreement.size_at_delegate_bytes, member.sent(DelegateAsk)) == (None, [])


@pytest.mark.parametrize(("live", "is_proposed"), [("abc", False), ("abcd", True)])
def test_a_member_that_has_left_gets_no_vote_although_its_stream_is_open(live, is_proposed) -> None:
    member = ScriptedMember("abc")
    member.meet(D)
    member.sees(live)
    member.run(CHECK_EVERY_S)
    assert bool(member.sent(Prepare)) == is_proposed
