"""What waiting changes make of a value, without members that agree on it."""

import pytest

from meshlb.core.consensus.ballots import COUNT_BITS, ZERO
from meshlb.core.consensus.changes import (
    EARLIER_MAX,
    EXPIRED_KEPT_MS,
    AppliedChanges,
    apply_changes,
    began_in_minority,
    has_expired,
)
from meshlb.core.consensus.events import ChangeRequested
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, ChangedError, Record, Value
from meshlb.errors import NoMajorityError

MINE, THEIRS = 7, 8


def ballot(count: int, proposer: int = THEIRS) -> Ballot:
    return Ballot(1 << COUNT_BITS | count, proposer)


def append(letter: bytes) -> ChangeRequested:
    """Answers with what was there."""

    def change(present: Value | None) -> tuple[Value, bytes]:
        before = present.data if present is not None else b""
        return Value(before + letter), before

    return ChangeRequested(1, b"k", change, deadline=5.0, verifiable_until=5.0)


def applied(record: Record, *waiting: ChangeRequested, wall_ms: float = 0.0) -> AppliedChanges:
    return apply_changes(waiting, record, 0.0, wall_ms=wall_ms, store=MINE)


def record(data: bytes, *earlier: Ballot, expires_at_ms: int = 0) -> Record:
    return Record(ZERO, ballot(20), Value(data, expires_at_ms), earlier)


def test_each_change_sees_those_before_it() -> None:
    waiting = [append(b"b"), append(b"c")]
    made = applied(record(b"a"), *waiting)
    assert (made.record.value, made.write_count) == (Value(b"abc"), 2)
    assert [asked.answer for asked in waiting] == [b"a", b"ab"]
    assert made.record.earlier == (ballot(20),)


def test_a_change_whose_attempt_has_won_is_not_done_again() -> None:
    asked = append(b"b")
    asked.proposals[ballot(10, MINE)] = b"as it was"
    made = applied(record(b"ab", ballot(10, MINE)), asked)
    assert (made.record.value, made.write_count, asked.answer) == (Value(b"ab"), 0, b"as it was")
    assert applied(record(b"a", ballot(11)), asked).record.value == Value(b"ab")


def test_where_its_attempt_may_be_forgotten_nobody_says_that_it_was_done() -> None:
    asked = append(b"b")
    asked.proposals[ballot(1, MINE)] = b""
    made = applied(record(b"a", *(ballot(2 + n, 10 + n) for n in range(EARLIER_MAX))), asked)
    assert made.write_count == 0
    assert isinstance(asked.answer, NoMajorityError)


def test_an_expired_value_is_none_for_the_next_change() -> None:
    asked = append(b"b")
    made = applied(record(b"a", expires_at_ms=1_000), asked, wall_ms=1_000.0)
    assert (made.record.value, made.replaces_expired, asked.answer) == (Value(b"b"), True, b"")


def take(present: Value | None) -> tuple[None, bytes | None]:
    """Answers with what was there, and leaves nothing."""
    return None, None if present is None else present.data


def test_a_just_expired_value_goes_to_one_client_that_was_already_waiting() -> None:
    late, waiting, other = (
        ChangeRequested(token, b"k", take, waits_since_ms=since_ms)
        for token, since_ms in ((1, 1_000), (2, 999), (3, 999))
    )
    made = applied(record(b"a", expires_at_ms=1_000), late, waiting, other, wall_ms=1_100.0)
    assert [asked.answer for asked in (late, waiting, other)] == [None, b"a", None]
    assert (made.record.value, made.replaces_expired) == (None, False), (
        "it was taken, and has not expired"
    )


def test_an_expired_value_is_kept_briefly_for_waiting_clients() -> None:
    short_lived = record(b"a", expires_at_ms=1_000)
    asked = ChangeRequested(1, b"k", lambda present: (present, present))
    made = applied(short_lived, asked, wall_ms=1_100.0)
    assert (made.record.value, made.write_count, asked.answer) == (short_lived.value, 0, None)
    made = applied(short_lived, asked, wall_ms=1_000.0 + EXPIRED_KEPT_MS)
    assert (made.record.value, made.replaces_expired, asked.answer) == (None, True, None)


def test_a_value_written_already_expired_is_kept_for_waiting_clients() -> None:
    brief = Value(b"a", 1_000)
    made = applied(record(b""), ChangeRequested(1, b"k", lambda _: (brief, None)), wall_ms=1_030.0)
    assert (made.record.value, made.write_count) == (brief, 1)


def test_a_versioned_read_of_an_expired_value_deletes_it() -> None:
    asked = ChangeRequested(1, b"k", lambda present: (present, present), is_versioned=True)
    made = applied(record(b"a", expires_at_ms=1_000), asked, wall_ms=1_100.0)
    assert (made.record.value, made.replaces_expired) == (None, True)


def test_a_record_names_only_the_attempts_of_other_members_as_its_origin() -> None:
    before = record(b"a", ballot(19, MINE), ballot(18))
    assert applied(before, append(b"b")).record.earlier == (ballot(20), ballot(18))


def test_the_mark_of_a_minority_is_inherited_but_never_fills_the_list_of_origins() -> None:
    earlier = [ballot(19 - number, 100 + number) for number in range(EARLIER_MAX - 2)]
    for others, mark in ((earlier[:-1], [ZERO]), (earlier, [])):
        made = applied(record(b"a", *others, ZERO), append(b"b"))
        assert made.record.earlier == (ballot(20), *others, *mark)


def test_a_record_names_only_its_latest_origins() -> None:
    earlier = [ballot(19 - number, 100 + number) for number in range(EARLIER_MAX)]
    assert applied(record(b"a", *earlier), append(b"b")).record.earlier == (
        ballot(20),
        *earlier[:-1],
    )


def test_a_change_gets_the_answer_of_its_latest_winning_attempt_but_no_version() -> None:
    asked = append(b"b")
    applied(record(b"a"), asked)
    asked.proposals = {ballot(10, MINE): b"first", ballot(12, MINE): b"second"}
    applied(record(b"ab", *asked.proposals), asked)
    assert (asked.answer, asked.writes_seen) == (b"second", -1)


@pytest.mark.parametrize(
    ("counts", "now", "is_unknown"), [([5], 4.9, False), ([5], 5.1, True), ([1, 5], 0.0, True)]
)
def test_a_change_is_repeated_only_if_the_record_would_show_all_its_attempts(
    counts: list[int], now: float, is_unknown: bool
) -> None:
    asked = append(b"b")
    asked.proposals = {ballot(count, MINE): b"" for count in counts}
    full = record(b"a", *(ballot(2 + 2 * n, 10 + n) for n in range(EARLIER_MAX)))
    apply_changes([asked], full, now, wall_ms=0.0, store=MINE)
    assert isinstance(asked.answer, NoMajorityError) == is_unknown


@pytest.mark.parametrize(
    ("accepted", "changes"),
    [
        (ballot(19), 0),
        (ballot(20), 1),
        (ballot(20)._replace(stamp=5), 1),
        (ballot(20)._replace(stamp=6), 0),
    ],
)
def test_an_offer_is_taken_only_on_top_of_the_attempt_that_it_builds_on(
    accepted: Ballot, changes: int
) -> None:
    offer = append(b"b")
    offer.offered = ballot(20)._replace(stamp=5)
    made = applied(Record(ZERO, accepted, None), offer)
    assert (made.write_count, offer.answer) == (changes, b"" if changes else False)


@pytest.mark.parametrize(
    ("before", "base", "is_marked"),
    [
        (Record(ZERO, ZERO, None), None, False),
        (Record(ZERO, ZERO, None), ZERO, True),
        (Record(ZERO, ZERO._replace(stamp=5), None), None, True),
        (Record(ZERO, ballot(20)._replace(stamp=5), None), None, False),
        (record(b"a"), ballot(20), False),
        (record(b"a", ZERO), ballot(20), True),
    ],
)
def test_only_a_key_that_was_created_without_the_voters_is_marked(
    before: Record, base: Ballot | None, is_marked: bool
) -> None:
    asked = append(b"b")
    asked.offered = base
    assert began_in_minority(applied(before, asked).record) == is_marked


@pytest.mark.parametrize(("accepted", "changes"), [(ballot(20), 1), (ZERO, 1), (ballot(21), 0)])
def test_of_two_changes_for_one_version_at_most_the_first_is_made(
    accepted: Ballot, changes: int
) -> None:
    first, second = append(b"b"), append(b"c")
    first.if_version = second.if_version = ballot(20)
    assert applied(Record(ZERO, accepted, None), first, second).write_count == changes
    assert isinstance(second.answer, ChangedError)


def test_a_value_may_grow_to_the_limit_and_no_further() -> None:
    assert applied(record(bytes(VALUE_BYTES_MAX - 1)), append(b"b"), append(b"c")).write_count == 1


def test_the_earliest_expiry_is_not_taken_for_none() -> None:
    assert [has_expired(Value(b"", at_ms), 5.0) for at_ms in (0, 1)] == [False, True]


BRIEF = Value(b"brief", 1_050)


def put(value: Value | None, **options: int) -> ChangeRequested:
    return ChangeRequested(1, b"k", lambda _: (value, None), **options)


@pytest.mark.parametrize(
    ("expires_at_ms", "waiting", "value", "is_end"),
    [
        (1_000, [], Value(b"a", 1_000), False),
        (1_000, [put(BRIEF)], BRIEF, True),
        (1_000, [put(Value(b"b"), waits_since_ms=999)], Value(b"b"), True),
        (1_000, [put(Value(b"b")), put(None)], None, True),
        (1_000, [put(None, is_versioned=True), put(None)], None, True),
        (0, [put(BRIEF, is_versioned=True)], BRIEF, False),
    ],
)
def test_an_expiry_is_reported_when_the_expired_value_is_replaced(
    expires_at_ms: int, waiting: list[ChangeRequested], value: Value | None, is_end: bool
) -> None:
    made = applied(record(b"a", expires_at_ms=expires_at_ms), *waiting, wall_ms=1_100.0)
    assert (made.record.value, made.replaces_expired) == (value, is_end)


@pytest.mark.parametrize(
    ("wall_ms", "written", "is_kept"),
    [(2_999, None, True), (3_000, None, False), (2_999, BRIEF, False)],
)
def test_a_stored_value_is_kept_while_its_expiry_is_in_doubt(
    wall_ms: int, written: Value | None, is_kept: bool
) -> None:
    before = record(b"a", expires_at_ms=1_000)
    made = apply_changes([put(written)], before, 0.0, wall_ms=wall_ms, store=MINE, doubt_ms=2_000)
    assert (made.record.value, made.replaces_expired) == (
        (before.value, False) if is_kept else (None, True)
    )
