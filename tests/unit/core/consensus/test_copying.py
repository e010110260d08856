import math
import random
from heapq import heappop, heappush

import pytest

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import COUNT_BITS
from meshlb.core.consensus.copying import KEYS_AT_LEISURE, SILENCE_S, Copying
from meshlb.core.consensus.state import LocalMember, Quorum
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from meshlb.wire.values import KeyRecord, RecordsPull, ValueKey
from tests.sim.values.disk import Disk

A, B, C = NodeName("a"), NodeName("b"), NodeName("c")
QUORUM = Quorum(1, (A, B, C), 2)


class Member:
    """A voter with its records."""

    def __init__(self, keys: range, count: int = 1) -> None:
        disk = Disk()
        self.member = LocalMember(disk, random.Random(1), A)
        self.member.quorum = QUORUM
        self.acceptor = Acceptor(disk, self.member)
        self.copying = Copying(self.member, self.acceptor)
        for number in keys:
            key, accepted = ValueKey(b"%05d" % number), Ballot(1 << COUNT_BITS | count, 7)
            self.acceptor.learn(KeyRecord(key, accepted, Value(b"%d" % count), ()))

    def asks(self) -> list[tuple[NodeName, RecordsPull]]:
        """What it has asked others since the last call."""
        effects, self.member.effects = self.member.effects, []
        return [(e.peer, e.message) for e in effects if isinstance(e.message, RecordsPull)]

    def contents(self) -> dict[bytes, Value | None]:
        scanned = self.acceptor._records.scan(None, 100_000)
        return {key: record.value for key, record in scanned}


def copy(to: Member, voter: NodeName, source: Member) -> None:
    """Carry all messages between the two."""
    to.copying.pull_next([voter], 0.0)
    while pulls := to.asks():
        ((_, pull),) = pulls
        to.copying.receive(voter, source.copying.answer(pull), 0.0, is_hurried=True)


def test_an_empty_member_gets_everything_and_is_whole_with_a_majority() -> None:
    empty, full = Member(range(0)), Member(range(3_000))
    assert not empty.copying.is_whole()
    copy(empty, B, full)
    assert empty.contents() == full.contents()
    assert empty.copying.is_whole()


def test_each_side_gets_the_others_newer_records_and_keeps_the_rest() -> None:
    one, other = Member(range(1_000), 1), Member(range(500, 1_500), 2)
    copy(one, B, other)
    assert set(one.contents()) == {b"%05d" % number for number in range(1_500)}
    assert one.contents()[b"00600"] == Value(b"2")
    copy(other, A, one)
    assert other.contents() == one.contents()


def test_a_silent_voter_is_skipped_and_a_lost_stream_ends_the_pull() -> None:
    member = Member(range(0))
    for now in (0.0, SILENCE_S / 2, SILENCE_S):
        member.copying.pull_next([B, C], now)
    assert [peer for peer, _ in member.asks()] == [B, C]
    member.copying.lost(C)
    assert not member.copying.is_busy


def test_a_comparison_continues_after_late_answers_but_not_on_a_new_stream() -> None:
    member, full = Member(range(0)), Member(range(300))
    member.copying.pull_next([B, C], 0.0)
    first = full.copying.answer(member.asks()[0][1])
    member.copying.receive(B, first, 0.0, is_hurried=True)
    for now in (SILENCE_S, 2 * SILENCE_S):
        member.copying.pull_next([B, C], now)
    member.copying.lost(B)
    member.copying.pull_next([B, C], now)
    asked = [(peer, pull.after) for peer, pull in member.asks()]
    assert asked == [(B, b"00255"), (C, None), (B, b"00255"), (B, None)]


def test_an_answer_to_an_earlier_request_is_ignored() -> None:
    member, full = Member(range(0)), Member(range(5))
    member.copying.pull_next([B], 0.0)
    late = full.copying.answer(member.asks()[0][1])
    member.copying.lost(B)
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, late, 0.0, is_hurried=True)
    assert member.contents() == {}


def test_an_unhurried_member_requests_one_range_per_call() -> None:
    member, other, ranges = Member(range(1_000)), Member(range(1_000)), 0
    member.copying.pull_next([B], 0.0)
    while pulls := member.asks():
        ranges += 1
        member.copying.receive(B, other.copying.answer(pulls[0][1]), 0.0, is_hurried=False)
        assert not member.asks()
        member.copying.pull_next([B], 0.0)
    assert ranges == -(-1_000 // KEYS_AT_LEISURE)
    assert member.copying.is_whole()


def test_a_hurried_pull_lists_no_more_keys_than_a_message_takes() -> None:
    member = Member(range(2 * KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, member.copying.answer(member.asks()[0][1]), 0.0, is_hurried=True)
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX


@pytest.mark.parametrize("answers_s", [[2.5], [2.5, 2.5], [7.0, 9.0], [math.inf, math.inf, 0.1]])
def test_a_comparison_ends_although_voters_are_slow_or_silent(answers_s: list[float]) -> None:
    member, other = Member(range(1_500)), Member(range(1_500))
    takes_s = dict(zip("bcd", answers_s, strict=False))
    free_at, under_way = dict.fromkeys(takes_s, 0.0), []
    for now in (step / 2 for step in range(300)):
        member.copying.pull_next(takes_s, now)
        for peer, pull in member.asks():  # A repeated request takes as long as the first one.
            free_at[peer] = max(free_at[peer], now) + takes_s[peer]
            heappush(under_way, (free_at[peer], now, peer, pull))
        while under_way and under_way[0][0] <= now:
            *_, peer, pull = heappop(under_way)
            member.copying.receive(peer, other.copying.answer(pull), now, is_hurried=True)
    assert any(member.copying.has_compared([peer]) for peer in takes_s)
