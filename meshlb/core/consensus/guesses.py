"""Keeps a wall clock that is wrong at start-up from destroying values or reviving expired ones.

Suppose a member restarts alone with its wall clock an hour fast. A value with ten minutes left
seems expired, and the member cannot tell this from an hour of downtime. Until the cluster's clock
is set (`meshlb.core.clock.cluster_clock`), the member serves by a guessed clock. The downtime that
this guess assumes, but cannot verify, is `TimeFrame.doubt_ms`.

So a value that has expired only by the guessed clock is hidden from clients, but not deleted. And
for each key whose change depends on the guess, an `UndoNote` in the same commit records what was
assumed. Once the clock is set:

* If the guess was wrong about whether the key's earlier value had expired, the change is undone.
* Otherwise its new expiry moves with the clock, so the lifetime keeps its length.

A member that joins another cluster moves all its expiry times to that cluster's clock likewise.

Spec: protocol/spec/values.md, "Time".
"""

import math
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

import msgpack

from meshlb.core.clock.expiries import ClockStep, StepCause, TimeFrame, with_shifted_expiry
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO, without_stamp
from meshlb.core.consensus.state import NO_RECORD, LocalMember
from meshlb.core.consensus.value import OWN_KEYS, Ballot, Record, RecordStore, Value
from meshlb.wire.values import KeyRecord, ValueKey, is_past

UNDO_NOTE_PREFIX: Final = OWN_KEYS + b"undo note "
"""The prefix of the keys that hold undo notes. Their records have no ballot, so no member ever
copies them.
"""

KEYS_PER_BATCH: Final = 256
"""How many keys are corrected at a time, so that the clients of the proxy do not wait."""

BATCH_PAUSE_S: Final = 0.001
"""The pause between two batches of corrections."""


class UndoNote(NamedTuple):
    """What the changes of one key have assumed about the time, while the clock was a guess.

    The `old_…` fields describe the value that the first of these changes has replaced.
    """

    key: bytes
    old_expiry_ms: int = 0
    """The expiry of the old value; 0 if replacing it did not depend on the guess."""
    old_left_ms: int = 0
    """The lifetime that the old value had left then, not counting the downtime."""
    old_doubt_ms: int = 0
    """The downtime that the first change assumed."""
    hidden: bytes | None = None
    """The data of the old value, if it was hidden because it had expired by the guess."""
    old_accepted: tuple[int, int, int] | None = None
    """The ballot of the old value; None if its expiry was guessed too, assuming `old_doubt_ms`."""
    new_expiry_ms: int = 0
    """The last expiry that was computed from the guess."""
    new_doubt_ms: int = 0
    """The downtime that `new_expiry_ms` assumes."""
    accepted: tuple[int, int, int] = ZERO
    """The ballot of the last change; a record with another ballot was written by another member."""


class ClockGuesses:
    """Keeps undo notes while the clock is a guess, and corrects the records once it is known.

    Attributes:
        frame: how this member's clock relates to the date, and whether it is a guess.
        undo_note_count: the number of undo notes. They take up space like values, and are removed
            with their values or when the clock is set.
        due_at: when to call `correct_next_batch`.
        is_correcting: whether some stored expiry times do not refer to the present clock yet.
        is_clock_unsettled: whether the records may refer to another clock than those of the peers.
        has_changed: set when one of the last two has changed; the caller clears it.
    """

    def __init__(self, member: LocalMember, records: RecordStore, acceptor: Acceptor) -> None:
        self._member = member
        self._records = records
        self._acceptor = acceptor
        self.frame = TimeFrame()
        self.undo_note_count = 0
        self.due_at = math.inf
        self.is_correcting = self.is_clock_unsettled = self.has_changed = False

        # Count the undo notes that earlier processes have left.
        after = UNDO_NOTE_PREFIX
        while keys := self._keys_after(after, UNDO_NOTE_PREFIX):
            self.undo_note_count = self.undo_note_count + len(keys)
            after = keys[-1]
            # Releases up to 0.4.0 drop the saved time, and change values without updating notes.
            if not member.state.time:
                for key in keys:
                    self.drop_note(key)

    def set_time(self, frame: TimeFrame, steps: Iterable[ClockStep] = ()) -> None:
        """Adopt the time `frame`, and queue the corrections for the clock's jumps, `steps`."""
        self.frame = frame
        state = self._member.state
        flags_before = self.is_correcting, self.is_clock_unsettled
        for step in steps:
            # Joining another cluster moves every expiry. Other steps affect only keys with notes.
            affects_all_keys = step.cause is StepCause.OTHER_CLUSTER
            state.has_former_clock &= not affects_all_keys
            needs_correction = step.by_ms if affects_all_keys else self.undo_note_count
            if needs_correction:
                state.clock_steps += (step,)
                state.has_guessed_wrong |= bool(step.by_ms)
        self.due_at = 0.0 if state.clock_steps else math.inf

        # These flags say that the guess was off, and that a peer may have a record which rests on
        # it. They last only while there is something left to correct.
        state.has_guessed_wrong &= bool(self.undo_note_count or state.clock_steps)
        state.has_shared_guess &= bool(self.undo_note_count)

        self.is_correcting = bool(state.clock_steps) and (state.has_guessed_wrong or frame.is_guess)
        # A guess is disputed if the clock of another member contradicts it.
        self.is_clock_unsettled = self.is_correcting or frame.is_disputed or state.has_former_clock
        self.has_changed |= (self.is_correcting, self.is_clock_unsettled) != flags_before

    # While the clock is a guess ----------------------------------------------------------

    def hidden_for_ms(self, key: bytes, value: Value | None) -> int:
        """Return how long after its expiry `value` is kept hidden, in case the guess is wrong."""
        if not (self.frame.is_guess and value and value.expires_at_ms):
            return 0
        note = self._load_note(_note_key_of(key))
        if note and note.new_expiry_ms == value.expires_at_ms:
            # This expiry was itself computed from a guess, so only later downtime is uncertain.
            return max(0, self.frame.doubt_ms - note.new_doubt_ms)
        return max(0, self.frame.doubt_ms)

    def on_local_change(
        self, key: bytes, before: Record, accepted: Ballot, value: Value | None, wall_ms: float
    ) -> None:
        """Update the undo note of `key`, whose record this member replaces without asking others.

        Args:
            before: the record that is replaced.
            accepted, value: the ballot and the value of the new record.
        """
        if not self.frame.is_guess:
            return
        old = before.value
        doubt_ms = self.frame.doubt_ms
        old_expiry_ms = old.expires_at_ms if old else 0
        note_key = _note_key_of(key)
        note = self._load_note(note_key)

        # Remember the old value's expiry if, without the guessed downtime, it would still be alive.
        left_ms = round(old_expiry_ms - wall_ms + self.hidden_for_ms(key, old))
        if old and old_expiry_ms and left_ms > 0:
            hidden_data = old.data if is_past(old_expiry_ms, wall_ms) else None
            # An existing note stays, unless this is the first change to replace a hidden value.
            if note is None or (hidden_data is not None and note.hidden is None):
                if note and note.new_expiry_ms == old_expiry_ms:
                    # The old expiry was computed from the guess of an earlier start.
                    note = UndoNote(key, old_expiry_ms, left_ms, note.new_doubt_ms, hidden_data)
                else:
                    note = UndoNote(
                        key, old_expiry_ms, left_ms, doubt_ms, hidden_data, before.accepted
                    )
        note = note or UndoNote(key)

        # An expiry that is not carried over from an earlier value was computed from the guess.
        carried_over = 0, old_expiry_ms, note.old_expiry_ms, note.new_expiry_ms
        if value and value.expires_at_ms not in carried_over:
            note = note._replace(new_expiry_ms=value.expires_at_ms, new_doubt_ms=doubt_ms)

        needs_note = note.hidden is not None or (
            value and (note.old_expiry_ms or note.new_expiry_ms)
        )
        self._save_note(note_key, note._replace(accepted=accepted) if needs_note else None)

    def delete_hidden(self, key: bytes, wall_ms: float) -> None:
        """Delete a hidden value permanently, because a client has deleted its key by name."""
        if self.is_correcting or not self.frame.is_guess:
            return
        record = self._acceptor.record_of(key)
        note_key = _note_key_of(key)
        note = self._load_note(note_key)
        if record.value is None:
            self._save_note(note_key, None)
        elif is_past(record.value.expires_at_ms, wall_ms):
            self._overwrite(key, record, None)
            self._save_note(note_key, None)
        elif note:  # The key has a live value; the value before it must not come back.
            self._save_note(note_key, note._replace(old_expiry_ms=0, hidden=None))

    # Corrections -------------------------------------------------------------------------

    def correct_next_batch(self, now: float) -> None:
        """Correct the next batch of keys for the oldest step of the clock.

        The progress is committed with the keys, so that none is corrected twice after a crash.
        """
        state = self._member.state
        step, *later_steps = state.clock_steps
        # For another cluster's clock, go through all keys; otherwise only through the undo notes.
        prefix = b"" if step.cause is StepCause.OTHER_CLUSTER else UNDO_NOTE_PREFIX
        keys = self._keys_after(state.corrected_upto or prefix, prefix)
        for key in keys:
            if not prefix:
                self._move_expiry(key, step.by_ms)
            elif note := self._load_note(key):
                updated_note = self._correct_value(note, step) if state.has_guessed_wrong else note
                # If the new clock is a guess too, the note is needed again.
                self._save_note(key, updated_note if step.cause is StepCause.NEW_GUESS else None)

        if len(keys) == KEYS_PER_BATCH:
            state.corrected_upto = keys[-1]
            self.due_at = now + BATCH_PAUSE_S
        else:
            state.corrected_upto = b""
            state.clock_steps = tuple(later_steps)
            self.set_time(self.frame)

    def _move_expiry(self, key: bytes, by_ms: int) -> None:
        """Convert an expiry from the former cluster's clock.

        The record keeps its ballot: it is stray, so no other member reads it.
        """
        record = self._acceptor.record_of(key)
        if record.value and record.value.expires_at_ms:
            self._records.put(key, record._replace(value=with_shifted_expiry(record.value, by_ms)))

    def _correct_value(self, note: UndoNote, step: ClockStep) -> UndoNote | None:
        """Correct the value that `note` is about; return the updated note, or None to drop it."""
        record = self._acceptor.record_of(note.key)
        doubt_ms = step.actual_downtime_ms(note.new_doubt_ms)
        value = record.value
        is_own_write = record is NO_RECORD or record.accepted == note.accepted

        # An expiry that was computed from the guess moves with the clock.
        if is_own_write and value and value.expires_at_ms == note.new_expiry_ms:
            value = with_shifted_expiry(value, doubt_ms - note.new_doubt_ms)
            note = note._replace(new_expiry_ms=value.expires_at_ms, new_doubt_ms=doubt_ms)

        # So does the expiry of the old value, if that was computed from a guess too.
        doubt_ms = step.actual_downtime_ms(note.old_doubt_ms)
        if note.old_expiry_ms and note.old_accepted is None:
            note = note._replace(old_expiry_ms=note.old_expiry_ms + doubt_ms - note.old_doubt_ms)
        note = note._replace(old_doubt_ms=doubt_ms)

        # The guess was ahead, and the hidden value is alive after all. It comes back, unless
        # another member has written the key since. The value that loses is saved for the operator.
        # `shown_ms` is what the clock showed after the step.
        if note.hidden is not None and note.old_expiry_ms > step.shown_ms:
            old = Value(note.hidden, note.old_expiry_ms)
            self._set_aside(note.key, value if is_own_write else old)
            return self._restore_old_value(note, record, old) if is_own_write else None

        # The guess was behind, and clients have changed an expired value: it gets its expiry back.
        is_clock_set = step.cause is StepCause.CLOCK_SET
        if is_clock_set and is_own_write and value and _has_revived(note):
            self._set_aside(note.key, value)
            value = Value(value.data, note.old_expiry_ms)
        if value == record.value:
            return note
        return note._replace(accepted=self._overwrite(note.key, record, value))

    def _restore_old_value(self, note: UndoNote, record: Record, old: Value) -> UndoNote | None:
        """Undo the changes of a key; return a note if the expiry of `old` is a guess too."""
        if note.old_accepted is None:
            accepted = self._overwrite(note.key, record, old)
            return UndoNote(
                note.key,
                new_expiry_ms=old.expires_at_ms,
                new_doubt_ms=note.old_doubt_ms,
                accepted=accepted,
            )
        accepted = Ballot(*note.old_accepted)
        if self._member.state.has_shared_guess or without_stamp(accepted) != without_stamp(
            record.accepted
        ):
            # Others may have the wrong record, so the old value has to outrank it.
            self._overwrite(note.key, record, old)
        else:
            # Restore the old ballot too. The wrong record's timestamp is from a fast clock, and
            # would outrank a deletion by another minority.
            record = record._replace(accepted=accepted, value=old)
            self._records.put(note.key, record)
            self._member.due_keys.put(note.key, record)
        return None

    def _set_aside(self, key: bytes, value: Value | None) -> None:
        """Save a copy of `value` for the operator."""
        if value is not None:
            self._acceptor.set_aside(key, Record(ZERO, ZERO, value))

    def _overwrite(self, key: bytes, record: Record, value: Value | None) -> Ballot:
        """Store `value` in place of `record`, and return its ballot.

        As for a change without a majority, the ballot only gets a greater stamp, the timestamp that
        is compared last. That makes it outrank the copies of `record` at other members.
        """
        accepted = record.accepted._replace(stamp=record.accepted.stamp + 1)
        self._acceptor.learn(KeyRecord(ValueKey(key), accepted, value, record.earlier))
        return accepted

    # Undo notes are stored as records ----------------------------------------------------

    def drop_note(self, note_key: bytes) -> None:
        """Remove the undo note that is stored under `note_key`."""
        self._save_note(note_key, None)

    def _keys_after(self, after: bytes, prefix: bytes) -> list[bytes]:
        found = self._records.scan_ballots(after or None, KEYS_PER_BATCH)
        return [key for key, _ in found if key.startswith(prefix)]

    def _load_note(self, note_key: bytes) -> UndoNote | None:
        value = self._acceptor.record_of(note_key).value if self.undo_note_count else None
        return value and UndoNote(*msgpack.unpackb(value.data, use_list=False))

    def _save_note(self, note_key: bytes, note: UndoNote | None) -> None:
        """Store `note` under `note_key`, or remove the note there if it is None."""
        exists = self._records.get(note_key) is not None
        self.undo_note_count += (note is not None) - exists
        if note is not None:
            self._records.put(note_key, Record(ZERO, ZERO, Value(msgpack.packb(note))))
        elif exists:
            self._records.remove(note_key)


def _has_revived(note: UndoNote) -> bool:
    """Return whether a guess that was behind has let clients change a value that had expired."""
    return (
        bool(note.old_expiry_ms) and note.hidden is None and note.old_left_ms <= note.old_doubt_ms
    )


def _note_key_of(key: bytes) -> bytes:
    """Return the key under which the undo note for `key` is stored."""
    return UNDO_NOTE_PREFIX + blake2b(key, digest_size=16).digest()
