import math
from heapq import heappop, heappush

import pytest

from meshlb.core.consensus.ballots import COUNT_BITS
from meshlb.core.consensus.copying import GRACE_S_MAX, KEYS_AT_LEISURE, SILENCE_S
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, MESSAGE_BYTES_MAX, PACKED_BALLOTS_MAX
from meshlb.wire.values import KeyRecord, Prepare, Records, ValueKey
from tests.unit.core.consensus.copying_voter import A, B, C, CopyingVoter
from tests.vectors.files import MESSAGES


def copy(to: CopyingVoter, voter: NodeName, source: CopyingVoter) -> None:
    """Carry all messages between the two."""
    to.copying.pull_next([voter], 0.0)
    while pulls := to.asks():
        ((_, pull),) = pulls
        to.copying.receive(voter, source.copying.answer(pull), 0.0, is_hurried=True)


def test_an_empty_member_gets_everything_and_is_whole_with_a_majority() -> None:
    empty, full = CopyingVoter(range(0)), CopyingVoter(range(3_000))
    assert not empty.copying.is_whole()
    copy(empty, B, full)
    assert empty.contents() == full.contents()
    assert empty.copying.is_whole()


def test_each_side_gets_the_others_newer_records_and_keeps_the_rest() -> None:
    one, other = CopyingVoter(range(1_000), 1), CopyingVoter(range(500, 1_500), 2)
    copy(one, B, other)
    assert set(one.contents()) == {b"%05d" % number for number in range(1_500)}
    assert one.contents()[b"00600"] == Value(b"2")
    copy(other, A, one)
    assert other.contents() == one.contents()


def test_a_silent_voter_is_skipped_and_a_lost_stream_ends_the_pull() -> None:
    member = CopyingVoter(range(0))
    for now in (0.0, SILENCE_S / 2, SILENCE_S):
        member.copying.pull_next([B, C], now)
    assert [peer for peer, _ in member.asks()] == [B, C]
    member.copying.lost(C)
    assert not member.copying.is_busy


def test_a_comparison_continues_after_late_answers_but_not_on_a_new_stream() -> None:
    member, full = CopyingVoter(range(0)), CopyingVoter(range(300))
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
    member, full = CopyingVoter(range(0)), CopyingVoter(range(5))
    member.copying.pull_next([B], 0.0)
    late = full.copying.answer(member.asks()[0][1])
    member.copying.lost(B)
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, late, 0.0, is_hurried=True)
    assert member.contents() == {}


def test_an_unhurried_member_requests_one_range_per_call() -> None:
    member, other, ranges = CopyingVoter(range(1_000)), CopyingVoter(range(1_000)), 0
    member.copying.pull_next([B], 0.0)
    while pulls := member.asks():
        ranges += 1
        member.copying.receive(B, other.copying.answer(pulls[0][1]), 0.0, is_hurried=False)
        assert not member.asks()
        member.copying.pull_next([B], 0.0)
    assert ranges == -(-1_000 // KEYS_AT_LEISURE)
    assert member.copying.is_whole()


def test_a_hurried_pull_lists_no_more_keys_than_a_message_takes() -> None:
    member = CopyingVoter(range(2 * KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, member.copying.answer(member.asks()[0][1]), 0.0, is_hurried=True)
    assert len(member.asks()[0][1].known) == KEY_BALLOTS_PER_MESSAGE_MAX


@pytest.mark.parametrize("answers_s", [[2.5], [2.5, 2.5], [7.0, 9.0], [math.inf, math.inf, 0.1]])
def test_a_comparison_ends_although_voters_are_slow_or_silent(answers_s: list[float]) -> None:
    member, other = CopyingVoter(range(1_500)), CopyingVoter(range(1_500))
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


@pytest.mark.parametrize(
    ("ranges", "taken_s", "waits_s"), [(40, 0, 4), (200, 0, GRACE_S_MAX), (200, 9, 2.1)]
)
def test_a_long_comparison_stays_with_a_late_voter(
    ranges: int, taken_s: int, waits_s: float
) -> None:
    member = CopyingVoter(range(0))
    member.copying.pull_next([B, C], 0.0)
    for number, now in enumerate([0] * (ranges - 1) + [taken_s]):
        told = Records(member.asks()[0][1].request, ValueKey(b"%05d" % number), ())
        member.copying.receive(B, told, now, is_hurried=True)
    for silent_s, asked in (waits_s - 0.1, B), (waits_s + 0.1, C), (waits_s + 2 * SILENCE_S, B):
        member.copying.pull_next([B, C], taken_s + silent_s)
        assert [peer for peer, _ in member.asks()] == [asked]


def copy_packed(to: CopyingVoter, source: CopyingVoter) -> list[tuple[int, int]]:
    """Compare through the codec; return the numbers of ballots and records of each round trip."""
    to.copying.stream_changed(B, knows_packed=True)
    to.copying.pull_next([B], 0.0)
    trips = []
    while pulls := to.asks():
        (pull,) = decode(encode([pulls[0][1]]))
        (told,) = decode(encode([source.copying.answer(pull)]))
        trips.append((len(pull.packed), len(told.records)))
        to.copying.receive(B, told, 0.0, is_hurried=True)
    assert to.copying.is_whole()
    return trips


def test_a_packed_ballot_is_that_of_the_vector() -> None:
    vectors = {each["name"]: decode(bytes.fromhex(each["hex"])) for each in MESSAGES["valid"]}
    acceptor = CopyingVoter(range(0)).acceptor
    acceptor.learn(KeyRecord(*vectors["records-pull of a range"][0].known[0], None, ()))
    (vector,) = vectors["records-pull of a range, packed"]
    assert acceptor.packed_pull(1, None, 9).packed == vector.packed


def test_scattered_missed_writes_take_few_requests_and_only_they_are_sent() -> None:
    member, other = CopyingVoter(range(6_100)), CopyingVoter(range(6_100))
    other.learn(range(0, 7_000, 100), 2)
    for key in (b"00001", b"new"):  # A promise is not a difference.
        ballot = Ballot(1 << COUNT_BITS | 9, 7)
        other.acceptor.prepare(Prepare(1, 1, ValueKey(key), ballot, ballot), 0.0)
    ballots, records = zip(*copy_packed(member, other), strict=True)
    assert member.contents() | {b"new": None} == other.contents()
    assert (len(ballots), max(ballots), sum(records)) == (7, PACKED_BALLOTS_MAX, 70)


def test_requests_shrink_where_most_records_differ() -> None:
    member, other = CopyingVoter(range(2_000)), CopyingVoter(range(2_000))
    other.learn(range(900, 2_000), 2)
    assert copy_packed(member, other)[3:5] == [(1_024, 256), (256, 256)]
    assert member.contents() == other.contents()


@pytest.mark.parametrize("key_bytes", [120, 480])
def test_a_request_with_long_keys_fits_a_message_and_says_where_it_ends(key_bytes: int) -> None:
    acceptor = CopyingVoter(range(0)).acceptor
    for number in range(PACKED_BALLOTS_MAX - 1):
        key = ValueKey(number.to_bytes(key_bytes))
        acceptor.learn(KeyRecord(key, Ballot(1 << COUNT_BITS, 7), None, ()))
    pull = acceptor.packed_pull(1, ValueKey(bytes(key_bytes)), PACKED_BALLOTS_MAX)
    assert len(encode([pull])) <= MESSAGE_BYTES_MAX
    assert pull.upto == pull.packed[-1][-key_bytes:] < key


def test_many_bare_promises_do_not_hide_a_value_behind_them() -> None:
    member, other, ballot = (
        CopyingVoter(range(1)),
        CopyingVoter(range(2)),
        Ballot(1 << COUNT_BITS, 7),
    )
    for number in range(300):
        other.acceptor.prepare(Prepare(1, 1, ValueKey(b"00000%d" % number), ballot, ballot), 0.0)
    copy_packed(member, other)
    assert set(member.contents()) == {b"00000", b"00001"}
