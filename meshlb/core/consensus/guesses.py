"""Keeps a wall clock that is wrong at start-up from destroying values or reviving expired ones.

Suppose a member restarts alone with its wall clock an hour fast. A value with ten minutes left
seems expired, and the member cannot tell this from an hour of downtime. Until the cluster's clock
is set (`meshlb.core.clock.cluster_clock`), the time by which it serves is only a *guess*.

So a value that has expired only by the guess is *hidden* from clients, and not deleted. And each
key whose change depends on the guess gets an *undo note* in the same commit, which records what was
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

from meshlb.core.clock.expiries import ClockStep, StepCause, TimeFrame, moved
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO, base_of
from meshlb.core.consensus.state import NOTHING, LocalMember
from meshlb.core.consensus.value import OWN_KEYS, Ballot, Record, RecordStore, Value
from meshlb.wire.values import KeyRecord, ValueKey, is_past

NOTE_KEYS: Final = OWN_KEYS + b"undo note "
"""The prefix of the notes. Their records have no ballot, so no member ever copies them."""

KEYS_PER_STEP: Final = 256
"""How many keys are corrected at a time, so that the clients of the proxy do not wait."""

STEP_S: Final = 0.001


class UndoNote(NamedTuple):
    """What the changes of one key have assumed about the time."""

    key: bytes
    old_expiry_ms: int = 0
    """The expiry of the value that the first change replaced; 0 if no guess was needed for it."""
    old_left_ms: int = 0
    """The lifetime that this value had left then, not counting the downtime."""
    old_doubt_ms: int = 0
    """The downtime that the first change assumed."""
    hidden: bytes | None = None
    """The data of that value, if the guess was that it had expired."""
    old_accepted: tuple[int, int, int] | None = None
    """The ballot of that value; None if its expiry was guessed too, assuming `old_doubt_ms`."""
    new_expiry_ms: int = 0
    """The last expiry that was computed from the guess."""
    new_doubt_ms: int = 0
    """The downtime that `new_expiry_ms` assumes."""
    accepted: tuple[int, int, int] = ZERO
    """The ballot of the last change; a record with another one is from another member."""


class Guesses:
    """The undo notes of this member, and the corrections that it has yet to make.

    Attributes:
        frame: how certain the time is.
        count: the number of notes. They take room like values, and end with their values or
            with the guess.
        due_at: when to call `correct`.
        is_correcting: whether some stored expiry times do not refer to the present clock yet.
        is_apart: whether the records may refer to another clock than those of the peers.
        has_changed: set when one of these two has changed; the caller clears it.
    """

    def __init__(self, member: LocalMember, records: RecordStore, acceptor: Acceptor) -> None:
        self._member = member
        self._records = records
        self._acceptor = acceptor
        self.frame = TimeFrame()
        self.count = 0
        self.due_at = math.inf
        self.is_correcting = self.is_apart = self.has_changed = False
        after = NOTE_KEYS
        while keys := self._keys_after(after, NOTE_KEYS):
            self.count = self.count + len(keys)
            after = keys[-1]
            for key in () if member.state.time else keys:  # Releases up to 0.4.0 ignore them.
                self.drop(key)

    def use(self, frame: TimeFrame, steps: Iterable[ClockStep] = ()) -> None:
        """Follow a change of the time, and queue the corrections for the `steps` of the clock."""
        self.frame = frame
        state = self._member.state
        before = self.is_correcting, self.is_apart
        for step in steps:
            is_for_all = step.cause is StepCause.OTHER_CLUSTER
            state.has_former_clock &= not is_for_all
            if step.by_ms if is_for_all else self.count:
                state.clock_steps += (step,)
                state.has_guessed_wrong |= bool(step.by_ms)
        self.due_at = 0.0 if state.clock_steps else math.inf
        state.has_guessed_wrong &= bool(self.count or state.clock_steps)
        state.has_shared_guess &= bool(self.count)
        self.is_correcting = bool(state.clock_steps) and (state.has_guessed_wrong or frame.is_guess)
        self.is_apart = self.is_correcting or frame.is_disputed or state.has_former_clock
        self.has_changed |= (self.is_correcting, self.is_apart) != before

    # While the member guesses ------------------------------------------------------------

    def doubt_ms(self, key: bytes, value: Value | None) -> int:
        """Return for how long `value` is only hidden once it has expired by the guess."""
        if not (self.frame.is_guess and value and value.expires_at_ms):
            return 0
        note = self._note(_place_of(key))
        if note and note.new_expiry_ms == value.expires_at_ms:
            return max(0, self.frame.doubt_ms - note.new_doubt_ms)
        return max(0, self.frame.doubt_ms)

    def changed(
        self, key: bytes, before: Record, accepted: Ballot, value: Value | None, wall_ms: float
    ) -> None:
        """Note that this member replaces the record `before` without asking any other."""
        if not self.frame.is_guess:
            return
        old = before.value
        doubt_ms = self.frame.doubt_ms
        old_expiry_ms = old.expires_at_ms if old else 0
        note = self._note(place := _place_of(key))
        left_ms = round(old_expiry_ms - wall_ms + self.doubt_ms(key, old))
        if old and old_expiry_ms and left_ms > 0:
            hidden = old.data if is_past(old_expiry_ms, wall_ms) else None
            if note is None or (hidden is not None and note.hidden is None):
                if note and note.new_expiry_ms == old_expiry_ms:  # It is from an earlier start.
                    note = UndoNote(key, old_expiry_ms, left_ms, note.new_doubt_ms, hidden)
                else:
                    note = UndoNote(key, old_expiry_ms, left_ms, doubt_ms, hidden, before.accepted)
        note = note or UndoNote(key)
        kept = 0, old_expiry_ms, note.old_expiry_ms, note.new_expiry_ms
        if value and value.expires_at_ms not in kept:
            note = note._replace(new_expiry_ms=value.expires_at_ms, new_doubt_ms=doubt_ms)
        is_needed = note.hidden is not None or (
            value and (note.old_expiry_ms or note.new_expiry_ms)
        )
        self._save(place, note._replace(accepted=accepted) if is_needed else None)

    def delete_hidden(self, key: bytes, wall_ms: float) -> None:
        """Delete a hidden value for good, because a client has deleted its key by name."""
        if self.is_correcting or not self.frame.is_guess:
            return
        record, note = self._acceptor.known(key), self._note(place := _place_of(key))
        if record.value is None:
            self._save(place, None)
        elif is_past(record.value.expires_at_ms, wall_ms):
            self._replace(key, record, None)
            self._save(place, None)
        elif note:
            self._save(place, note._replace(old_expiry_ms=0, hidden=None))

    # Corrections -------------------------------------------------------------------------

    def correct(self, now: float) -> None:
        """Correct the next keys; the progress is committed with them, so a crash repeats none."""
        state = self._member.state
        step, *later = state.clock_steps
        prefix = b"" if step.cause is StepCause.OTHER_CLUSTER else NOTE_KEYS
        keys = self._keys_after(state.corrected_upto or prefix, prefix)
        for key in keys:
            if not prefix:
                self._move(key, step.by_ms)
            elif note := self._note(key):
                left = self._corrected(note, step) if state.has_guessed_wrong else note
                self._save(key, left if step.cause is StepCause.NEW_GUESS else None)
        if len(keys) == KEYS_PER_STEP:
            state.corrected_upto = keys[-1]
            self.due_at = now + STEP_S
        else:
            state.corrected_upto, state.clock_steps = b"", tuple(later)
            self.use(self.frame)

    def _move(self, key: bytes, by_ms: int) -> None:
        """Move the expiry of a stray record, which no other member reads, under the same ballot."""
        record = self._acceptor.known(key)
        if record.value and record.value.expires_at_ms:
            self._records.put(key, record._replace(value=moved(record.value, by_ms)))

    def _corrected(self, note: UndoNote, step: ClockStep) -> UndoNote | None:
        """Correct the value that `note` is about, and return the note for its new record."""
        record = self._acceptor.known(note.key)
        doubt_ms = step.corrected(note.new_doubt_ms)
        value = record.value
        is_own = record is NOTHING or record.accepted == note.accepted
        if is_own and value and value.expires_at_ms == note.new_expiry_ms:
            value = moved(value, doubt_ms - note.new_doubt_ms)
            note = note._replace(new_expiry_ms=value.expires_at_ms, new_doubt_ms=doubt_ms)
        doubt_ms = step.corrected(note.old_doubt_ms)
        if note.old_expiry_ms and note.old_accepted is None:
            note = note._replace(old_expiry_ms=note.old_expiry_ms + doubt_ms - note.old_doubt_ms)
        note = note._replace(old_doubt_ms=doubt_ms)
        if note.hidden is not None and note.old_expiry_ms > step.shown_ms:  # It is alive after all.
            old = Value(note.hidden, note.old_expiry_ms)
            self._set_aside(note.key, value if is_own else old)
            return self._put_back(note, record, old) if is_own else None
        is_final = step.cause is StepCause.CLOCK_SET
        if is_final and is_own and value and _has_revived(note):
            self._set_aside(note.key, value)
            value = Value(value.data, note.old_expiry_ms)
        if value == record.value:
            return note
        return note._replace(accepted=self._replace(note.key, record, value))

    def _put_back(self, note: UndoNote, record: Record, old: Value) -> UndoNote | None:
        """Undo the changes of a key; return a note if the expiry of `old` is a guess too."""
        if note.old_accepted is None:
            accepted = self._replace(note.key, record, old)
            return UndoNote(
                note.key,
                new_expiry_ms=old.expires_at_ms,
                new_doubt_ms=note.old_doubt_ms,
                accepted=accepted,
            )
        accepted = Ballot(*note.old_accepted)
        if self._member.state.has_shared_guess or base_of(accepted) != base_of(record.accepted):
            self._replace(note.key, record, old)
        else:  # The stamp of a fast clock would outrank a deletion by another minority.
            record = record._replace(accepted=accepted, value=old)
            self._records.put(note.key, record)
            self._member.notes.put(note.key, record)
        return None

    def _set_aside(self, key: bytes, value: Value | None) -> None:
        if value is not None:
            self._acceptor.set_aside(key, Record(ZERO, ZERO, value))

    def _replace(self, key: bytes, record: Record, value: Value | None) -> Ballot:
        """Change a record as a minority does, so that it outranks the copies at other members."""
        accepted = record.accepted._replace(stamp=record.accepted.stamp + 1)
        self._acceptor.learn(KeyRecord(ValueKey(key), accepted, value, record.earlier))
        return accepted

    # Notes as records --------------------------------------------------------------------

    def drop(self, place: bytes) -> None:
        """Remove the undo note that is stored under the key `place`."""
        self._save(place, None)

    def _keys_after(self, after: bytes, prefix: bytes) -> list[bytes]:
        found = self._records.scan_ballots(after or None, KEYS_PER_STEP)
        return [key for key, _ in found if key.startswith(prefix)]

    def _note(self, place: bytes) -> UndoNote | None:
        value = self._acceptor.known(place).value if self.count else None
        return value and UndoNote(*msgpack.unpackb(value.data, use_list=False))

    def _save(self, place: bytes, note: UndoNote | None) -> None:
        exists = self._records.get(place) is not None
        self.count += (note is not None) - exists
        if note is not None:
            self._records.put(place, Record(ZERO, ZERO, Value(msgpack.packb(note))))
        elif exists:
            self._records.remove(place)


def _has_revived(note: UndoNote) -> bool:
    """Return whether a guess that was behind has let clients change a value that had expired."""
    return (
        bool(note.old_expiry_ms) and note.hidden is None and note.old_left_ms <= note.old_doubt_ms
    )


def _place_of(key: bytes) -> bytes:
    return NOTE_KEYS + blake2b(key, digest_size=16).digest()
