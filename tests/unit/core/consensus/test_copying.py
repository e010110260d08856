"""A voter catches up by comparing its records with those of others, a range of keys at a time.

It sends a *pull* with the ballots that it has in a range, and gets the newer records back.
`CopyingVoter(range(3), count=2)` has the keys 0 to 2, each with the value "2"; a higher `count` is
a newer write.
"""

import math
from heapq import heappop, heappush
from typing import NamedTuple

import pytest

from meshlb.core.consensus.ballots import COUNT_BITS
from meshlb.core.consensus.copying import (
    ANSWER_TIMEOUT_S,
    APPLY_DELAY_S,
    GRACE_S_MAX,
    KEYS_PER_BACKGROUND_PULL,
    Copying,
)
from meshlb.core.consensus.value import Ballot, Value
from meshlb.model import NodeName
from meshlb.wire.codec import decode, encode
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX, MESSAGE_BYTES_MAX, PACKED_BALLOTS_MAX
from meshlb.wire.values import KeyRecord, Prepare, Records, RecordsPull, ValueKey
from tests.unit.core.consensus.copying_voter import A, B, C, CopyingVoter
from tests.vectors.files import MESSAGES

OLD_BALLOT = Ballot(counter=1 << COUNT_BITS, proposer=7)
NEW_BALLOT = Ballot(counter=1 << COUNT_BITS | 9, proposer=7)
"""Ballots below and above those of all records that the voters here begin with."""


class RoundTrip(NamedTuple):
    """How many ballots a pull had, and how many records its answer."""

    ballots: int
    records: int


def key_of(number: int) -> ValueKey:
    """Return the key that `CopyingVoter` makes of a number."""
    return ValueKey(b"%05d" % number)


def sent_pull(voter: CopyingVoter) -> RecordsPull:
    """Return the first pull that `voter` has sent since the last look."""
    _peer, pull = voter.asks()[0]
    return pull


def promise(voter: CopyingVoter, key: bytes, ballot: Ballot) -> None:
    """Let `voter` promise a ballot for `key`, without accepting a value."""
    prepare = Prepare(request=1, voters=1, key=ValueKey(key), ballot=ballot, known=ballot)
    voter.acceptor.prepare(prepare, 0.0)


def copy(to: CopyingVoter, voter: NodeName, source: CopyingVoter) -> None:
    """Carry all messages between the two."""
    to.copying.pull_next([voter], 0.0)
    while pulls := to.asks():
        ((_, pull),) = pulls
        to.copying.receive(voter, source.copying.answer(pull), 0.0, is_urgent=True)


def test_an_empty_member_gets_everything_and_is_whole_with_a_majority() -> None:
    empty, full = CopyingVoter(range(0)), CopyingVoter(range(3_000))
    assert not empty.copying.is_caught_up()
    copy(empty, B, full)
    assert empty.contents() == full.contents()
    assert empty.copying.is_caught_up()


def test_each_side_gets_the_others_newer_records_and_keeps_the_rest() -> None:
    one = CopyingVoter(range(1_000), count=1)
    other = CopyingVoter(range(500, 1_500), count=2)
    copy(one, B, other)
    assert set(one.contents()) == {key_of(number) for number in range(1_500)}
    assert one.contents()[key_of(600)] == Value(b"2")
    copy(other, A, one)
    assert other.contents() == one.contents()


def test_a_silent_voter_is_skipped_and_a_lost_stream_ends_the_pull() -> None:
    member = CopyingVoter(range(0))
    for now in (0.0, ANSWER_TIMEOUT_S / 2, ANSWER_TIMEOUT_S):
        member.copying.pull_next([B, C], now)
    assert [peer for peer, _ in member.asks()] == [B, C]
    member.copying.restart_with(C)
    assert not member.copying.awaits_answer


def test_a_comparison_continues_after_late_answers_but_not_on_a_new_stream() -> None:
    member, full = CopyingVoter(range(0)), CopyingVoter(range(300))
    member.copying.pull_next([B, C], 0.0)
    first = full.copying.answer(sent_pull(member))
    member.copying.receive(B, first, 0.0, is_urgent=True)
    for now in (ANSWER_TIMEOUT_S, 2 * ANSWER_TIMEOUT_S):
        member.copying.pull_next([B, C], now)
    member.copying.restart_with(B)
    member.copying.pull_next([B, C], now)
    asked = [(peer, pull.after) for peer, pull in member.asks()]
    end_of_first_range = key_of(255)
    assert asked == [
        (B, end_of_first_range),
        (C, None),  # B is late, so C is asked, from the first key on.
        (B, end_of_first_range),  # C is late too, and B continues where it was.
        (B, None),  # The stream to B was lost.
    ]


def test_an_answer_to_an_earlier_request_is_ignored() -> None:
    member, full = CopyingVoter(range(0)), CopyingVoter(range(5))
    member.copying.pull_next([B], 0.0)
    late = full.copying.answer(sent_pull(member))
    member.copying.restart_with(B)
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, late, 0.0, is_urgent=True)
    assert member.contents() == {}


def test_an_unhurried_member_requests_one_range_per_call() -> None:
    member, other = CopyingVoter(range(1_000)), CopyingVoter(range(1_000))
    ranges = 0
    member.copying.pull_next([B], 0.0)
    while pulls := member.asks():
        ranges += 1
        _peer, pull = pulls[0]
        member.copying.receive(B, other.copying.answer(pull), 0.0, is_urgent=False)
        assert not member.asks()
        member.copying.pull_next([B], 0.0)
    assert ranges == math.ceil(1_000 / KEYS_PER_BACKGROUND_PULL)
    assert member.copying.is_caught_up()


def test_a_hurried_pull_lists_no_more_keys_than_a_message_takes() -> None:
    member = CopyingVoter(range(2 * KEY_BALLOTS_PER_MESSAGE_MAX + 1))
    copy(member, C, CopyingVoter(range(0)))  # Only a member that has caught up lists keys.
    member.copying.pull_next([B], 0.0)
    member.copying.receive(B, member.copying.answer(sent_pull(member)), 0.0, is_urgent=True)
    assert len(sent_pull(member).known) == KEY_BALLOTS_PER_MESSAGE_MAX


@pytest.mark.parametrize("answers_s", [[2.5], [2.5, 2.5], [7.0, 9.0], [math.inf, math.inf, 0.1]])
def test_a_comparison_ends_although_voters_are_slow_or_silent(answers_s: list[float]) -> None:
    member, other = CopyingVoter(range(1_500)), CopyingVoter(range(1_500))
    takes_s = dict(zip("bcd", answers_s, strict=False))
    free_at = dict.fromkeys(takes_s, 0.0)
    under_way = []  # A heap of (when it is answered, when it was sent, peer, pull).
    for now in (step / 2 for step in range(300)):
        member.copying.pull_next(takes_s, now)
        for peer, pull in member.asks():  # A repeated request takes as long as the first one.
            free_at[peer] = max(free_at[peer], now) + takes_s[peer]
            heappush(under_way, (free_at[peer], now, peer, pull))
        while under_way and under_way[0][0] <= now:
            *_, peer, pull = heappop(under_way)
            member.copying.receive(peer, other.copying.answer(pull), now, is_urgent=True)
    assert any(member.copying.has_compared([peer]) for peer in takes_s)


@pytest.mark.parametrize(
    ("ranges", "taken_s", "waits_s"), [(40, 0, 4), (200, 0, GRACE_S_MAX), (200, 9, 2.1)]
)
def test_a_long_comparison_stays_with_a_late_voter(
    ranges: int, taken_s: int, waits_s: float
) -> None:
    member = CopyingVoter(range(0))
    member.copying.pull_next([B, C], 0.0)
    answered_at = [0] * (ranges - 1) + [taken_s]  # B answers all but the last range at once.
    for number, now in enumerate(answered_at):
        answer = Records(sent_pull(member).request, upto=key_of(number), records=())
        member.copying.receive(B, answer, now, is_urgent=True)
    asked_after_silence = {waits_s - 0.1: B, waits_s + 0.1: C, waits_s + 2 * ANSWER_TIMEOUT_S: B}
    for silent_s, asked in asked_after_silence.items():
        member.copying.pull_next([B, C], taken_s + silent_s)
        assert [peer for peer, _ in member.asks()] == [asked]


def copy_packed(to: CopyingVoter, source: CopyingVoter) -> list[RoundTrip]:
    """Compare with packed ballots, and pass each message through the codec."""
    to.copying.pull_next([B], 0.0)
    trips = []
    while pulls := to.asks():
        _peer, sent = pulls[0]
        (pull,) = decode(encode([sent]))
        (answer,) = decode(encode([source.copying.answer(pull)]))
        trips.append(RoundTrip(ballots=len(pull.packed), records=len(answer.records)))
        to.copying.receive(B, answer, 0.0, is_urgent=True)
    assert to.copying.is_caught_up()
    return trips


def test_a_packed_ballot_is_that_of_the_vector() -> None:
    vectors = {each["name"]: decode(bytes.fromhex(each["hex"])) for each in MESSAGES["valid"]}
    acceptor = CopyingVoter(range(0)).acceptor
    plain = vectors["records-pull of a range"][0]
    key, ballot = plain.known[0]
    acceptor.learn(KeyRecord(key, ballot, value=None, earlier=()))
    (vector,) = vectors["records-pull of a range, packed"]
    assert acceptor.build_packed_pull(request=1, after=None, limit=9).packed == vector.packed


def test_scattered_missed_writes_take_few_requests_and_only_they_are_sent() -> None:
    member, other = CopyingVoter(range(6_100)), CopyingVoter(range(6_100))
    missed = range(0, 7_000, 100)
    other.learn(missed, count=2)
    for key in (key_of(1), b"new"):  # A promise is not a difference.
        promise(other, key, NEW_BALLOT)
    trips = copy_packed(member, other)
    assert member.contents() | {b"new": None} == other.contents()
    assert len(trips) == 7
    assert max(trip.ballots for trip in trips) == PACKED_BALLOTS_MAX
    assert sum(trip.records for trip in trips) == len(missed)


def test_requests_shrink_where_most_records_differ() -> None:
    member, other = CopyingVoter(range(2_000)), CopyingVoter(range(2_000))
    other.learn(range(900, 2_000), count=2)
    trips = copy_packed(member, other)
    assert trips[3] == RoundTrip(ballots=1_024, records=256)
    assert trips[4] == RoundTrip(ballots=256, records=256)
    assert member.contents() == other.contents()


@pytest.mark.parametrize("key_bytes", [120, 480])
def test_a_request_with_long_keys_fits_a_message_and_says_where_it_ends(key_bytes: int) -> None:
    acceptor = CopyingVoter(range(0)).acceptor
    for number in range(PACKED_BALLOTS_MAX - 1):
        key = ValueKey(number.to_bytes(key_bytes))
        acceptor.learn(KeyRecord(key, OLD_BALLOT, value=None, earlier=()))
    first_key = ValueKey(bytes(key_bytes))
    pull = acceptor.build_packed_pull(request=1, after=first_key, limit=PACKED_BALLOTS_MAX)
    assert len(encode([pull])) <= MESSAGE_BYTES_MAX
    last_key_sent = pull.packed[-1][-key_bytes:]  # A packed ballot ends with its key.
    assert pull.upto == last_key_sent
    assert last_key_sent < key, "not all keys fit"


def test_many_bare_promises_do_not_hide_a_value_behind_them() -> None:
    member, other = CopyingVoter(range(1)), CopyingVoter(range(2))
    for number in range(300):
        between_0_and_1 = key_of(0) + b"%d" % number
        promise(other, between_0_and_1, OLD_BALLOT)
    copy_packed(member, other)
    assert set(member.contents()) == {key_of(0), key_of(1)}


@pytest.mark.parametrize(
    "reset",
    [Copying.restart, lambda copying: copying.restart_with(B)],
    ids=["new list", "new stream"],
)
def test_a_new_list_or_stream_starts_the_comparison_over(reset) -> None:
    member = CopyingVoter(range(0))
    assert not member.copying.awaits_answer
    copy(member, B, CopyingVoter(range(1)))
    reset(member.copying)
    assert not member.copying.is_caught_up()
    member.copying.pull_next([B], 0.0)
    member.copying.pull_next([B], ANSWER_TIMEOUT_S)
    answer = Records(sent_pull(member).request, key_of(5), ())
    member.copying.receive(B, answer, ANSWER_TIMEOUT_S, is_urgent=True)
    assert sent_pull(member).after == key_of(5)
    reset(member.copying)
    assert not member.copying.awaits_answer
    member.copying.pull_next([B, C], ANSWER_TIMEOUT_S)
    assert [(peer, pull.after) for peer, pull in member.asks()] == [(B, None)]


@pytest.mark.parametrize("is_whole", [False, True])
def test_ballots_are_packed_until_the_member_is_whole(is_whole: bool) -> None:
    member = CopyingVoter(range(2))
    if is_whole:
        copy(member, C, CopyingVoter(range(0)))
    member.copying.restart_with(B)
    member.copying.pull_next([B], 0.0)
    pull = sent_pull(member)
    assert bool(pull.packed) is not is_whole
    answer = CopyingVoter(range(3)).copying.answer(pull)
    assert [record.key for record in answer.records] == [key_of(2)]


@pytest.mark.parametrize(
    ("reachable", "unfit", "asked"), [([B, C], [], B), ([C], [], C), ([B, C], [B], C)]
)
def test_a_voter_that_is_gone_or_unfit_gets_no_extra_time(reachable, unfit, asked) -> None:
    member, now = CopyingVoter(range(0)), 100.0
    member.copying.pull_next([B, C], now)
    for number in range(20):
        answer = Records(sent_pull(member).request, key_of(number), ())
        member.copying.receive(B, answer, now, is_urgent=True)
    member.member.unfit_members = frozenset(unfit)
    member.copying.pull_next(reachable, now + ANSWER_TIMEOUT_S)
    assert member.asks()[-1][0] == asked


def test_only_the_first_answer_of_the_voter_that_was_asked_is_used() -> None:
    member = CopyingVoter(range(0))
    member.copying.pull_next([B], 0.0)
    request = sent_pull(member).request
    for sender, upto in ((C, None), (B, key_of(1)), (B, None)):
        member.copying.receive(sender, Records(request, upto, ()), 0.0, is_urgent=False)
    assert not member.copying.is_caught_up()


@pytest.mark.parametrize(
    ("ballot", "was_whole", "has_compared", "is_behind"),
    [
        (NEW_BALLOT, False, False, True),
        (OLD_BALLOT, False, False, False),
        (NEW_BALLOT, False, True, False),
        (NEW_BALLOT, True, False, False),  # The change may be under way.
        (NEW_BALLOT._replace(stamp=1), True, False, True),
    ],
)
def test_a_missed_record_is_stored_in_the_next_step_and_shows_that_the_member_is_behind(
    ballot: Ballot, was_whole: bool, has_compared: bool, is_behind: bool
) -> None:
    member = CopyingVoter(range(1))
    member.member.state.is_whole = was_whole
    if has_compared:
        copy(member, C, CopyingVoter(range(0)))
    member.copying.pull_next([B], 0.0)
    record = KeyRecord(key_of(0), ballot, None, ())
    answer = Records(sent_pull(member).request, key_of(0), (record,))
    member.copying.receive(B, answer, 0.0, is_urgent=True)
    assert member.copying.due_at == APPLY_DELAY_S
    member.copying.store_received()
    assert (member.member.is_behind, member.copying.due_at) == (is_behind, math.inf)
