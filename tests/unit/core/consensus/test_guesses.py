"""What becomes of the changes that a member made by a guessed time (E50, E54 and E55).

The member was stopped when the clock showed 1,000 ms. Its wall clock suggests a pause since then.
"""

import math
import random

import pytest

from meshlb.core.clock.expiries import ClockStep, StepCause, StoredTime, TimeFrame
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.guesses import KEYS_PER_BATCH, UNDO_NOTE_PREFIX, ClockGuesses
from meshlb.core.consensus.state import LocalMember
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.wire.values import KeyRecord
from tests.sim.values.disk import Disk

STOPPED_MS = 1_000
AGREED = Ballot(10, 7)
LATER = Ballot(20, 8)
OLD = Value(b"old", 1_500)
NEW = Value(b"new")


class Restarted:
    """A member that has `value` for the key `k`, and guesses that it was off for `pause_ms`."""

    def __init__(self, value: Value | None, pause_ms: int) -> None:
        self.disk = Disk()
        self.disk.put(b"k", Record(AGREED, AGREED, value))
        self.member = LocalMember(self.disk, random.Random(1), "a")
        self.member.state.time = StoredTime()
        self.acceptor = Acceptor(self.disk, self.member)
        self.restart(pause_ms)

    def restart(self, pause_ms: int) -> None:
        self.wall_ms = STOPPED_MS + pause_ms
        self.guesses = ClockGuesses(self.member, self.disk, self.acceptor)
        self.guesses.set_time(TimeFrame(doubt_ms=pause_ms, is_guess=True))

    def write(self, value: Value | None, key: bytes = b"k", accepted: Ballot | None = None) -> None:
        before = self.acceptor.record_of(key)
        accepted = accepted or before.accepted._replace(stamp=before.accepted.stamp + 100)
        self.guesses.on_local_change(key, before, accepted, value, self.wall_ms)
        self.acceptor.learn(KeyRecord(key, accepted, value, ()))

    def step(self, pause_ms: int, cause: StepCause = StepCause.CLOCK_SET) -> None:
        shown_ms = STOPPED_MS + pause_ms
        frame = TimeFrame(doubt_ms=pause_ms, is_guess=cause is StepCause.NEW_GUESS)
        self.guesses.set_time(
            frame, [ClockStep(cause, shown_ms - self.wall_ms, shown_ms, pause_ms)]
        )
        self.wall_ms = shown_ms

    def correct(self, pause_ms: int, cause: StepCause = StepCause.CLOCK_SET) -> Value | None:
        """Learn that the pause was `pause_ms`, and return the corrected value of `k`."""
        self.step(pause_ms, cause)
        if self.guesses.due_at == 0.0:
            self.guesses.correct_next_batch(0.0)
        assert (self.guesses.due_at, self.guesses.is_clock_unsettled) == (math.inf, False)
        assert self.guesses.undo_note_count == self.notes
        if cause is StepCause.CLOCK_SET:
            state = self.member.state
            assert (self.notes, state.has_guessed_wrong, state.has_shared_guess) == (
                0,
                False,
                False,
            )
        return self.acceptor.record_of(b"k").value

    @property
    def notes(self) -> int:
        return sum(key.startswith(UNDO_NOTE_PREFIX) for key, _ in self.disk.scan(None, 10_000))

    @property
    def aside(self) -> list[Value | None]:
        return [record.value for record in self.disk.aside.values()]


@pytest.mark.parametrize(
    ("guessed_ms", "writes", "actual_ms", "value", "aside"),
    [
        pytest.param(900, [NEW], 499, OLD, [NEW], id="hidden but alive"),
        pytest.param(900, [NEW, None], 100, OLD, [], id="hidden and deleted"),
        pytest.param(900, [NEW], 500, NEW, [], id="hidden and expired"),
        pytest.param(100, [NEW], 499, NEW, [], id="visible and alive"),
        pytest.param(100, [NEW], 500, Value(b"new", 1_500), [NEW], id="revived"),
        pytest.param(
            100, [Value(b"", 3_000), NEW], 500, Value(b"new", 1_500), [NEW], id="revived twice"
        ),
        pytest.param(100, [None], 500, None, [], id="revived and deleted"),
        pytest.param(100, [Value(b"", 1_500)], 200, Value(b"", 1_500), [], id="expiry kept"),
        pytest.param(100, [NEW, OLD], 200, OLD, [], id="expiry restored"),
        pytest.param(100, [Value(b"", 3_000), OLD], 200, OLD, [], id="guessed expiry dropped"),
        pytest.param(100, [Value(b"", 3_000)], 200, Value(b"", 3_100), [], id="slow clock"),
        pytest.param(900, [Value(b"", 3_000)], 600, Value(b"", 2_700), [], id="fast clock"),
    ],
)
def test_a_change_is_undone_or_keeps_its_lifetime_once_the_clock_is_set(
    guessed_ms: int,
    writes: list[Value | None],
    actual_ms: int,
    value: Value | None,
    aside: list[Value],
) -> None:
    node = Restarted(OLD, guessed_ms)
    for each in writes:
        node.write(each)
    assert (node.correct(actual_ms), node.aside) == (value, aside)


@pytest.mark.parametrize(
    ("old", "new", "notes"),
    [
        (None, NEW, 0),
        (None, OLD, 1),
        (OLD, None, 0),
        (Value(b"", STOPPED_MS), NEW, 0),
        (Value(b"", STOPPED_MS + 1), NEW, 1),
    ],
)
def test_only_a_change_that_depends_on_the_guess_gets_a_note(
    old: Value | None, new: Value | None, notes: int
) -> None:
    node = Restarted(old, 100)
    node.write(new)
    assert node.notes == notes


def test_nothing_is_hidden_or_noted_once_the_clock_is_set() -> None:
    node = Restarted(OLD, 900)
    node.correct(900)
    node.write(OLD)
    node.guesses.delete_hidden(b"k", node.wall_ms)
    assert (node.guesses.hidden_for_ms(b"k", OLD), node.notes, node.disk.get(b"k").value) == (
        0,
        0,
        OLD,
    )


def test_an_expiry_is_in_doubt_only_for_the_pauses_since_it_was_computed() -> None:
    node = Restarted(None, 100)
    guessed = Value(b"", 3_000)
    node.write(guessed)
    node.restart(900)
    doubts_ms = [node.guesses.hidden_for_ms(b"k", value) for value in (None, NEW, OLD, guessed)]
    assert doubts_ms == [0, 0, 900, 800]


@pytest.mark.parametrize(("guessed_ms", "actual_ms", "aside"), [(900, 100, [OLD]), (100, 900, [])])
def test_a_record_of_another_member_is_not_corrected(
    guessed_ms: int, actual_ms: int, aside: list[Value]
) -> None:
    node = Restarted(OLD, guessed_ms)
    node.write(Value(b"mine", 3_000))
    theirs = Value(b"theirs", 3_000)
    node.acceptor.learn(KeyRecord(b"k", LATER, theirs, ()))
    assert (node.correct(actual_ms), node.aside) == (theirs, aside)


def test_a_change_that_no_peer_has_is_undone_with_the_earlier_ballot() -> None:
    node = Restarted(OLD, 900)
    node.write(NEW)
    node.correct(100)
    assert node.disk.get(b"k").accepted == AGREED
    assert node.member.due_keys.expiries.get(b"k") == OLD.expires_at_ms


@pytest.mark.parametrize(
    ("accepted", "is_shared"), [(AGREED._replace(stamp=5), True), (LATER, False)]
)
def test_a_shared_or_agreed_change_is_undone_with_a_greater_stamp(
    accepted: Ballot, is_shared: bool
) -> None:
    node = Restarted(OLD, 900)
    node.write(NEW, accepted=accepted)
    node.member.state.has_shared_guess = is_shared
    assert node.correct(100) == OLD
    assert node.disk.get(b"k").accepted > accepted


def test_a_new_guess_does_not_yet_end_a_revived_value() -> None:
    node = Restarted(OLD, 100)
    node.write(NEW)
    before = node.disk.get(b"k")
    node.correct(900, StepCause.NEW_GUESS)
    assert node.disk.get(b"k") == before
    assert node.correct(900) == Value(b"new", 1_500)


def test_a_revived_value_whose_record_was_removed_stays_away() -> None:
    node = Restarted(OLD, 100)
    node.write(NEW)
    node.disk.remove(b"k")
    assert node.correct(900) is None


def test_a_lifetime_keeps_its_length_through_several_guesses() -> None:
    node = Restarted(None, 100)
    node.write(Value(b"", 3_100))
    assert node.correct(900, StepCause.NEW_GUESS) == Value(b"", 3_900)
    assert node.correct(300) == Value(b"", 3_300)


def test_a_hidden_value_from_an_earlier_guess_comes_back_with_its_lifetime() -> None:
    node = Restarted(None, 100)
    node.write(OLD)
    node.restart(900)
    node.write(NEW)
    assert node.correct(70, StepCause.NEW_GUESS) == Value(b"old", 1_470)
    assert node.correct(50) == Value(b"old", 1_450)


def test_the_first_value_that_was_hidden_comes_back() -> None:
    node = Restarted(OLD, 100)
    edited = Value(b"edited", OLD.expires_at_ms)
    node.write(edited)
    accepted = node.disk.get(b"k").accepted
    node.restart(900)
    node.write(Value(b"second", 2_000))
    node.restart(2_000)
    node.write(NEW)
    assert (node.correct(50), node.disk.get(b"k").accepted) == (edited, accepted)


@pytest.mark.parametrize(
    ("writes", "value"),
    [
        ([], None),
        ([None], None),
        ([Value(b"", 1_800)], None),
        ([Value(b"", 3_000)], Value(b"", 2_200)),
    ],
)
def test_a_hidden_value_that_a_client_has_deleted_does_not_come_back(
    writes: list[Value | None], value: Value | None
) -> None:
    node = Restarted(OLD, 900)
    for each in writes:
        node.write(each)
    node.guesses.delete_hidden(b"k", node.wall_ms)
    assert (node.correct(100), node.aside) == (value, [])


def test_a_value_whose_expiry_awaits_its_correction_is_not_deleted_as_hidden() -> None:
    node = Restarted(None, 100)
    node.write(OLD)
    node.step(900, StepCause.NEW_GUESS)
    node.guesses.delete_hidden(b"k", node.wall_ms)
    assert node.disk.get(b"k").value == OLD


@pytest.mark.parametrize(
    ("written", "pause_ms", "cause", "is_correcting"),
    [
        (OLD, 200, StepCause.CLOCK_SET, True),
        (OLD, 100, StepCause.CLOCK_SET, False),
        (NEW, 200, StepCause.CLOCK_SET, False),
        (OLD, 100, StepCause.NEW_GUESS, True),
        (NEW, 200, StepCause.OTHER_CLUSTER, True),
        (NEW, 100, StepCause.OTHER_CLUSTER, False),
    ],
)
def test_a_member_keeps_apart_only_while_records_need_a_correction(
    written: Value, pause_ms: int, cause: StepCause, is_correcting: bool
) -> None:
    node = Restarted(None, 100)
    node.write(written)
    node.step(pause_ms, cause)
    guesses = node.guesses
    assert (
        guesses.is_correcting == guesses.is_clock_unsettled == guesses.has_changed == is_correcting
    )


def test_a_member_keeps_apart_until_it_has_the_clock_of_its_new_cluster() -> None:
    node = Restarted(OLD, 100)
    node.write(None, b"deleted")
    node.member.state.has_former_clock = True
    node.step(100)
    assert node.guesses.is_clock_unsettled
    assert node.correct(300, StepCause.OTHER_CLUSTER) == Value(b"old", 1_700)
    assert node.disk.get(b"k").accepted == AGREED


@pytest.mark.parametrize("cause", StepCause)
def test_many_keys_are_corrected_in_steps_and_each_one_once(cause: StepCause) -> None:
    node = Restarted(None, 100)
    keys = [b"%03d" % number for number in range(KEYS_PER_BATCH + 1)]
    for key in keys:
        if cause is StepCause.OTHER_CLUSTER:
            node.disk.put(key, Record(ZERO, AGREED, OLD))
        else:
            node.write(OLD, key)
    node.restart(100)
    assert node.guesses.undo_note_count == node.notes
    node.step(300, cause)
    node.guesses.correct_next_batch(5.0)
    assert 5.0 < node.guesses.due_at < 5.1
    node.guesses.correct_next_batch(5.1)
    assert {node.disk.get(key).value for key in keys} == {Value(b"old", 1_700)}
    assert (node.guesses.due_at, node.member.state.corrected_upto) == (math.inf, b"")


def test_notes_are_dropped_after_a_release_that_ignores_them_has_used_the_store() -> None:
    node = Restarted(OLD, 900)
    node.write(NEW)
    node.member.state.time = None
    node.restart(900)
    assert node.correct(100) == NEW
