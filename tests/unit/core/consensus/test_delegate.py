"""A voter reads and changes values for a member that abstains."""

from dataclasses import replace

import pytest

from meshlb.core.consensus.acceptor import NEXT_LIST_KEY
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.events import OwnVote, PeerConnected, PeerMessages, Send
from meshlb.core.consensus.proposer import BACKOFF_S, CHANGE_TIMEOUT_S, STRAGGLER_TIMEOUT_S
from meshlb.core.consensus.value import KEY_BYTES_MAX, Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.values import (
    Accept,
    Agreed,
    DelegateAnswer,
    DelegateAsk,
    DelegateResult,
    RecordAnswer,
    ValueKey,
    Vote,
)
from tests.fakes.voters import START_MS, Cluster
from tests.unit.core.consensus.scripted_member import KEY, VALUE, B, C, D, ScriptedMember, ballot_of


@pytest.mark.parametrize(
    ("differences", "age_ms", "result"),
    [
        ({}, 5_000, DelegateResult.DONE),
        ({}, 5_001, DelegateResult.REFUSED),
        ({}, -5_001, DelegateResult.REFUSED),
        ({"since": Ballot(1, 1)}, 0, DelegateResult.CHANGED),
        ({"has_value": False}, 0, DelegateResult.CHANGED),
        ({"key": NEXT_LIST_KEY}, 0, DelegateResult.REFUSED),
    ],
)
def test_a_delegate_replaces_only_the_value_that_was_read(differences, age_ms, result) -> None:
    cluster = Cluster("a")
    cluster.put("a", b"k", Value(b"old"))

    def answer(asked: DelegateAsk) -> DelegateAnswer:
        member, event = cluster.members[NodeName("a")], PeerMessages(NodeName("b"), (asked,))
        effects = member.receive(event, cluster.now)
        effects += member.receive_all([it for it in effects if type(it) is OwnVote], cluster.now)
        [told] = [each.message for each in effects if isinstance(each, Send)]
        assert isinstance(told, DelegateAnswer)
        return told

    read = DelegateAsk(1, ValueKey(b"k"), cluster.wall_ms, None, False, None)
    version = answer(read).version
    write = DelegateAsk(2, read.key, read.sent_at_ms - age_ms, version, True, Value(b"new"))
    assert answer(replace(write, **differences)).result is result
    assert answer(read).value == Value(b"new" if result is DelegateResult.DONE else b"old")


CREATE = DelegateAsk(1, KEY, START_MS, ZERO, False, VALUE)


def results(member: ScriptedMember) -> list[DelegateResult]:
    return [answer.result for answer in member.sent(DelegateAnswer)]


def test_a_delegate_takes_the_longest_key() -> None:
    member = ScriptedMember("a")
    member.hear(D, replace(CREATE, key=bytes(KEY_BYTES_MAX)))
    assert results(member) == [DelegateResult.DONE]


def test_a_member_that_abstains_itself_refuses_at_once() -> None:
    member = ScriptedMember()
    member.abstain()
    member.hear(D, CREATE)
    refusal = DelegateAnswer(1, DelegateResult.REFUSED, None, None, False, 0)
    assert member.sends(DelegateAnswer) == [Send(D, refusal, before_commit=True)]


@pytest.mark.parametrize(("peer", "is_made"), [(D, False), (C, True)])
def test_a_change_ends_with_the_stream_of_its_sender(peer, is_made) -> None:
    member = ScriptedMember()
    member.hear(D, CREATE)
    member.tell(PeerConnected(peer))
    member.promise(B)
    assert bool(member.sent(Accept)) == is_made


@pytest.mark.parametrize("is_proposed", [False, True])
def test_the_outcome_of_a_failed_change_is_unknown_once_it_was_proposed(is_proposed) -> None:
    member = ScriptedMember()
    member.hear(D, CREATE)
    if is_proposed:
        member.promise(B)
    member.run(CHANGE_TIMEOUT_S)
    assert results(member) == [DelegateResult.UNKNOWN if is_proposed else DelegateResult.REFUSED]


def overtaken_delegate() -> ScriptedMember:
    """Return a delegate that has proposed a change, and then accepted another member's."""
    member = ScriptedMember()
    member.hear(D, CREATE)
    member.promise(B)
    member.hear(C, Accept(1, 1, KEY, ballot_of(C, 100), Value(b"other"), ()))
    return member


def test_a_delegate_that_is_alone_cannot_tell_whether_its_proposal_has_lost() -> None:
    member = overtaken_delegate()
    member.isolate()
    assert results(member) == [DelegateResult.UNKNOWN]


def test_a_majority_shows_that_a_proposal_has_lost() -> None:
    member = overtaken_delegate()
    request = member.sent(Accept)[-1].request
    member.hear(B, RecordAnswer(request, Vote.OUTBID, ballot_of(C, 101), ZERO, None, ()))
    member.run(STRAGGLER_TIMEOUT_S + BACKOFF_S)
    member.promise(B)
    member.hear(B, Agreed((member.sent(Accept)[-1].request,)))
    assert results(member) == [DelegateResult.CHANGED]
