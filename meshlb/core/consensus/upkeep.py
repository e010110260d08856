"""Background work on values: expiry, removal of tombstones, and repair after a partition.

A key that no client uses again still needs work. Suppose a client deletes a value while voter C is
down. That leaves a tombstone. Keeping it for ever would fill the disk, but dropping it too early
would let C bring its old record back. This module decides when a key is processed, and by which
member:

* An expired value is deleted by one voter; the others do it if that one does not.
* A tombstone is kept until every voter has it, and then removed by all. If too many pile up for an
  absent voter, `Electorate` marks that voter as outdated, and nobody waits for it any longer.
* Changes that were made in a minority, that is without most voters, have a `stamp` in their ballot.
  They are agreed on once a majority can be reached, by a read of each key (read repair).
* A member without a vote would not hear of deletions, so its records are stray. They are offered
  to the voters if these may lack them, and then removed.

`Upkeep.run` works through the indexes in `DueKeys`. They are bounded, so a scan of all records
refills them. `TombstoneCollector` removes tombstones in three messages: `DeletionsCheck`,
`DeletionsKnown`, and `Forget`.

Spec: protocol/spec/values.md, "Copies and upkeep".
"""

import math
import zlib
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.attempt import WallClockEstimate
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.changes import EXPIRED_KEPT_MS, began_in_minority
from meshlb.core.consensus.due_keys import tombstone_bytes
from meshlb.core.consensus.guesses import UNDO_NOTE_PREFIX, ClockGuesses
from meshlb.core.consensus.proposer import CompletedChange
from meshlb.core.consensus.state import NO_RECORD, LocalMember, StrayState
from meshlb.core.consensus.value import Ballot, Change, Record, RecordStore, Value
from meshlb.model import NodeName
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from meshlb.wire.values import DeletionsCheck, DeletionsKnown, Forget, KeyBallot, ValueKey

RUN_EVERY_S: Final = 0.1
"""How often the background work runs, unless it is idle; see `Upkeep.go_idle`."""

KEYS_PER_RUN: Final = 128
"""How many keys are processed in one run, so that clients do not wait."""

INSPECTIONS_PER_RUN: Final = 512
"""How many keys are inspected in one run; most of them need nothing yet, which is cheap."""

EXPIRY_STAGGER_MS: Final = 2_000
"""How much longer each further voter waits for the others to delete an expired value."""

SCAN_EVERY_S: Final = 300.0
"""How often a scan of all records begins, if `DueKeys` could not hold all keys."""

SCAN_MARGIN: Final = 1.2
"""The slack for scans: a long one is followed by a pause of a fifth of its duration, and `DueKeys`
covers expiries up to a fifth of the interval beyond the next scan.
"""

SCAN_S_MAX: Final = 1_800.0
"""The cap on a scan's measured duration; a scan that took longer was probably interrupted."""

FORGET_AFTER_S: Final = 6.0
"""How long a tombstone is kept at least.

This is longer than a change is attempted (`CHANGE_TIMEOUT_S`), because the tombstone can show a
proposer that its change took effect before the deletion.
"""

CHECK_EVERY_S: Final = 2.0
"""How often the first voter asks which tombstones the others have; later voters ask more rarely."""


StartChange = Callable[[float, ValueKey, Change[Any], Ballot | None], int]
"""Starts an internal change, which no client has asked for, and returns its token.

The arguments are the time, the key, the change, and the ballot of the record if one is offered.
"""


class Upkeep:
    """The background work that this member does on its own initiative."""

    def __init__(
        self,
        member: LocalMember,
        records: RecordStore,
        acceptor: Acceptor,
        clock: WallClockEstimate,
        guesses: ClockGuesses,
        start: StartChange,
    ) -> None:
        self._name = member.name
        self._records = records
        self._member = member
        self._acceptor = acceptor
        self._due_keys = member.due_keys
        self._clock = clock
        self._clock_guesses = guesses
        self._has_kept_expired = False
        """Whether an expired value was kept because the clock may be wrong; see `guesses`."""
        self._start_change = start
        self.due_at = 0.0
        """When to call `run`."""
        self._next_scan_at = self._scan_began_at = 0.0
        self._scan_every_s = SCAN_EVERY_S
        self._is_scanning = False
        self._last_scanned_key: bytes | None = None
        """The last key that the scan of all records has reached."""
        self._unindexed_bytes = 0
        """The size of the tombstones in this scan that did not fit into `DueKeys`."""
        self._offered: dict[int, tuple[bytes, Record]] = {}
        """The stray records that are being offered to the voters, by the token of that change."""
        self.adopted_count = self.refused_count = 0
        """How many offered values were adopted and refused since the counts were last reported."""
        self._read_repairs: dict[int, bytes] = {}
        """The keys whose read repair is under way, by the token of the read."""
        self.tombstones = TombstoneCollector(member, acceptor)

    def run(
        self,
        now: float,
        *,
        is_in_minority: bool,
        may_clear: bool,
    ) -> bool:
        """Do the work that is due; return True when this member's stray records are all gone.

        Args:
            is_in_minority: whether this member acts without a majority.
            may_clear: whether the voters have caught up, so that stray records may be removed.
        """
        self.due_at = now + RUN_EVERY_S
        state = self._member.state
        voters = self._member.quorum.names

        # A non-voter that is back with the majority has to hand over what it has changed meanwhile.
        # `state.stray` says why the records are stray, and is 0 if they are not. STALE: this member
        # had no vote. FOREIGN: they are of its former cluster. RENAMED: they are from under its
        # former name.
        if not is_in_minority and self._due_keys.stale_keys and voters and self._name not in voters:
            state.stray = state.stray or StrayState.STALE
        if state.stray and may_clear:
            if state.stray is StrayState.RENAMED:
                # Without its records, this member can no longer replace the voter that it was.
                state.stray = StrayState.STALE
            return self._clear_strays(now)
        is_stale_or_foreign = state.stray in (StrayState.STALE, StrayState.FOREIGN)
        if is_stale_or_foreign and not self._records.scan(None, 1):
            return True  # The store is empty, so there is nothing to clear.

        if self._has_kept_expired and not self._clock_guesses.frame.is_guess:
            # The clock is reliable now, so scan again to find the values that were kept.
            self._has_kept_expired = self._is_scanning = self._due_keys.is_complete = False
            self._due_keys.has_all_stale_keys = False
            self._last_scanned_key = None
            self._next_scan_at = now
        # Expiries up to this time have to be indexed, since they cannot wait for the next scan.
        self._due_keys.horizon_ms = self._clock.wall_ms(now + SCAN_MARGIN * self._scan_every_s)
        if self._is_scanning or (self._due_keys.needs_scan and now >= self._next_scan_at):
            self._scan_next_batch(now)

        if not is_in_minority and not self._read_repairs:
            # Read repair: a read has the voters agree on what it finds, if they have not yet.
            stale_keys = list(islice(self._due_keys.stale_keys, KEYS_PER_RUN))
            self._read_repairs = {
                self._start_change(now, ValueKey(key), _read_change, None): key
                for key in stale_keys
            }

        deletion_count = 0
        for _ in range(INSPECTIONS_PER_RUN):
            due_key = self._due_keys.expiries.pop_due(self._clock.wall_ms(now))
            if due_key is None:
                break
            if self._delete_if_expired(due_key, self._acceptor.record_of(due_key), now):
                deletion_count += 1
            if deletion_count == KEYS_PER_RUN:
                break
        return False

    def go_idle(self, now: float) -> None:
        """Put `run` off until the next idle tick of the process, if nothing is due before that."""
        due_keys = self._due_keys
        tick_at = next_tick(now)
        has_work = (
            self._member.state.stray
            or self._is_scanning
            or due_keys.stale_keys
            or due_keys.tombstones
        )
        if not has_work and due_keys.expiries.due_at > self._clock.wall_ms(tick_at):
            self.due_at = tick_at

    def wake(self, now: float) -> None:
        """Return to running every `RUN_EVERY_S`, because there may be work."""
        if self.due_at > now + RUN_EVERY_S:
            self.due_at = now + RUN_EVERY_S

    # Scanning the store ------------------------------------------------------------------

    @property
    def has_repaired_all(self) -> bool:
        """Whether no record needs a read repair, not even one from before a restart."""
        return self._due_keys.has_all_stale_keys and not (
            self._is_scanning or self._due_keys.stale_keys
        )

    def _scan_next_batch(self, now: float) -> None:
        """Scan the next batch of records for keys that `DueKeys` may lack."""
        if not self._is_scanning:
            # The indexes count as complete, unless one overflows again during the scan.
            self._is_scanning = self._due_keys.is_complete = True
            self._due_keys.has_all_stale_keys = True
            self._due_keys.first_unindexed_expiry_ms = math.inf
            self._unindexed_bytes = 0
            self._scan_began_at = now

        wall_ms = self._clock.wall_ms(now)
        examined = 0
        for key, expires_at_ms in self._records.scan_expiries(
            self._last_scanned_key, INSPECTIONS_PER_RUN
        ):
            previous_key = self._last_scanned_key
            self._last_scanned_key = key
            # Load only tombstones and minorities' changes (both None), and expired values.
            if expires_at_ms is None or 0 < expires_at_ms <= wall_ms:
                for found in self._records.scan(previous_key, 1):  # `get` would fill the cache.
                    self._index_record(*found, now)
                examined += 1
                if examined == KEYS_PER_RUN:
                    break
            elif expires_at_ms:
                self._due_keys.schedule_expiry(key, expires_at_ms)

        self._is_scanning = bool(self._records.scan_ballots(self._last_scanned_key, 1))
        # Until the scan ends, its sum is only a lower bound.
        if not self._is_scanning or self._unindexed_bytes > self._due_keys.unindexed_bytes:
            self._due_keys.unindexed_bytes = self._unindexed_bytes
        if not self._is_scanning:
            took_s = min(now - self._scan_began_at, SCAN_S_MAX)
            self._scan_every_s = max(SCAN_EVERY_S, SCAN_MARGIN * took_s)
            self._last_scanned_key = None
            self._next_scan_at = self._scan_began_at + self._scan_every_s

    def _index_record(self, key: bytes, record: Record, now: float) -> None:
        """Add a key to `DueKeys`; if that may be full, handle the key's expiry at once."""
        self._due_keys.put(key, record)
        if not self._due_keys.is_complete:
            self._delete_if_expired(key, record, now)
            if record.value is None and key not in self._due_keys.tombstones:
                self._unindexed_bytes += tombstone_bytes(key)

    # Expired values ----------------------------------------------------------------------

    def _delete_if_expired(self, key: bytes, record: Record, now: float) -> bool:
        """Delete an expired value if that is due at this member; return whether a deletion began.

        The key is scheduled for another check, unless it has no value with an expiry.
        """
        if record.value is None or not record.value.expires_at_ms:
            return False
        voters = self._member.quorum.names
        wall_ms = int(self._clock.wall_ms(now))
        delete_at_ms = record.value.expires_at_ms + EXPIRED_KEPT_MS
        delete_at_ms += self._position_for(key, voters) * EXPIRY_STAGGER_MS
        # While the clock is only a guess, the value may not have expired at all.
        if delete_at_ms <= wall_ms and (
            doubt_ms := self._clock_guesses.hidden_for_ms(key, record.value)
        ):
            delete_at_ms = delete_at_ms + doubt_ms
            self._has_kept_expired = True

        is_due = delete_at_ms <= wall_ms
        if is_due:
            # Reading an expired value deletes it.
            self._start_change(now, ValueKey(key), _read_change, None)
            # If that fails, try again after all other voters have had their chance.
            delete_at_ms = wall_ms + EXPIRY_STAGGER_MS * (len(voters) + 1)
        self._due_keys.schedule_expiry(key, delete_at_ms)
        return is_due

    def _position_for(self, key: bytes, voters: tuple[NodeName, ...]) -> int:
        """Return how many voters get to delete `key` first; the hash spreads that work."""
        if self._name not in voters:
            return len(voters)
        return (voters.index(self._name) + zlib.crc32(key)) % len(voters)

    # Stray records -----------------------------------------------------------------------

    def _clear_strays(self, now: float) -> bool:
        """Get rid of a batch of stray records; return whether none are left.

        Those that the voters may lack are offered to them first, and removed in
        `on_change_completed`.
        """
        if self._offered:
            return False  # Wait for the answers to the previous batch.
        batch = self._records.scan(None, KEYS_PER_RUN)
        is_foreign = self._member.state.stray is StrayState.FOREIGN
        for key, record in batch:
            # An undo note records what a change assumed while the clock was a guess. It is no
            # longer needed, since no voter contradicts the guessed clock.
            if key.startswith(UNDO_NOTE_PREFIX):
                self._clock_guesses.drop_note(key)
                continue
            # The voters may lack a value from another cluster, or a change made in a minority.
            voters_may_lack = record.value is not None if is_foreign else record.accepted.stamp
            # But they may also have deleted what a forgotten voter has.
            if voters_may_lack and not self._member.state.has_forgotten_records:
                # A foreign value is adopted only if the voters have neither a value nor a tombstone
                # for that key.
                ballot = ZERO if is_foreign else record.accepted
                token = self._start_change(now, ValueKey(key), _change_to(record.value), ballot)
                self._offered[token] = key, record
            else:
                self._acceptor.remove(key, record)
        return not batch

    def on_change_completed(self, change: CompletedChange) -> None:
        """Handle the end of an internal change, if it was a read repair or an offer."""
        repaired_key = self._read_repairs.pop(change.token, None)
        # A record that still has a stamp is not agreed on yet, and is read again.
        if (
            repaired_key is not None
            and change.answer
            and not self._acceptor.record_of(repaired_key).accepted.stamp
        ):
            self._due_keys.stale_keys.pop(repaired_key, None)

        key, record = self._offered.pop(change.token, (b"", NO_RECORD))
        if record is NO_RECORD or change.answer is None:
            return  # It was not an offer, or it has failed and will be repeated.
        # A value that the voters have refused is removed only once the operator has a copy.
        is_adopted = change.answer is True
        if is_adopted or self._acceptor.set_aside(key, record):
            self._acceptor.remove(key, record)
            if is_adopted:
                self.adopted_count += 1
            else:
                self.refused_count += 1


class TombstoneCollector:
    """Finds the tombstones that all voters have, and has them removed everywhere.

    A voter that has missed a deletion could bring the value back, so every voter has to be asked.
    The exception is an outdated voter, which has to drop its records when it returns. But it first
    offers the keys that were created in a minority, so their tombstones are kept until it is back.
    """

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._name = member.name
        self._member = member
        self._acceptor = acceptor
        self._due_keys = member.due_keys
        self._last_request = 0
        self._due_at = self._period_ends_at = 0.0
        self._known_to_all: dict[ValueKey, KeyBallot] = {}
        """The tombstones of the current check that every voter which has answered so far knows of.
        """
        self._awaited_voters: set[NodeName] = set()
        """The voters that have not answered the current check yet."""
        self.unresponsive: set[NodeName] = set()
        """Voters that have left a check unanswered, as they do while their disk fails."""
        self._has_unindexed_tombstones = False
        """Whether tombstones were dropped from `DueKeys`, but stay on disk for an outdated voter.
        """

    def _must_keep(self, key: bytes) -> bool:
        """Return whether a tombstone must stay because an outdated voter may offer its key."""
        return self._member.quorum.has_outdated and began_in_minority(self._acceptor.record_of(key))

    def _advance_period(self, now: float) -> None:
        """Start the next period if due; tombstones are aged in periods of `FORGET_AFTER_S`."""
        if now >= self._period_ends_at:
            self._period_ends_at = now + FORGET_AFTER_S
            self._due_keys.period += 1

    def remove_unshared(self, now: float) -> None:
        """Remove the old tombstones of keys that no peer has ever got.

        This is called in place of `check` while not all voters can be asked.
        """
        self._advance_period(now)
        self._awaited_voters = set()
        self.unresponsive = set()
        oldest = islice(self._due_keys.unshared_tombstones.items(), KEY_BALLOTS_PER_MESSAGE_MAX)
        # A tombstone from two periods ago is at least one full period old.
        for key in [key for key, period in oldest if period <= self._due_keys.period - 2]:
            self._acceptor.remove(key, self._acceptor.record_of(key))

    def check(self, now: float) -> None:
        """Ask the other voters which old tombstones they have, if due; all must be connected."""
        self._advance_period(now)
        if now < self._due_at:
            return
        quorum = self._member.quorum
        # The first voter usually does the work, so each further one checks much more rarely.
        self._due_at = now + CHECK_EVERY_S * (1 + 4 * quorum.valid_voters.index(self._name))
        self.unresponsive = self._awaited_voters if self._known_to_all else set()
        self._known_to_all = {}
        if self._has_unindexed_tombstones and not quorum.has_outdated:
            # No voter is outdated any more, so have the next scan index the kept tombstones again.
            self._has_unindexed_tombstones = self._due_keys.is_complete = False

        for key, period in [
            *islice(self._due_keys.tombstones.items(), KEY_BALLOTS_PER_MESSAGE_MAX)
        ]:
            if period > self._due_keys.period - 2:
                break  # This tombstone and all later ones may be less than a full period old.
            if self._must_keep(key):
                # Drop it from the index, unless it awaits a read repair: only a deletion that is
                # agreed on makes the voters refuse an offer.
                if key not in self._due_keys.stale_keys:
                    self._due_keys.drop(key)
                    self._has_unindexed_tombstones = True
                continue
            record = self._acceptor.record_of(key)
            self._known_to_all[ValueKey(key)] = KeyBallot(ValueKey(key), record.accepted)

        self._awaited_voters = set(quorum.valid_voters) - {self._name}
        self._last_request += 1
        if self._known_to_all and self._awaited_voters:
            message = DeletionsCheck(
                self._last_request, quorum.list_number, tuple(self._known_to_all.values())
            )
            self._member.send_to_voters(message)
        else:
            self._remove_everywhere()

    def answer(self, message: DeletionsCheck, *, keeps_all: bool) -> DeletionsKnown:
        """Return the checked tombstones that may be removed here; none if `keeps_all` is set."""
        known = [] if keeps_all else filter(self._acceptor.knows_deletion, message.deletions)
        return DeletionsKnown(
            message.request,
            tuple(tombstone for tombstone in known if not self._must_keep(tombstone.key)),
        )

    def on_answer(self, voter: NodeName, answer: DeletionsKnown) -> None:
        """Handle a voter's answer; after the last answer, remove the tombstones that all have."""
        self.unresponsive.discard(voter)
        if answer.request != self._last_request or voter not in self._awaited_voters:
            return
        self._awaited_voters.remove(voter)
        known = {deletion.key: deletion for deletion in answer.deletions}
        self._known_to_all = {
            key: deletion
            for key, deletion in self._known_to_all.items()
            if known.get(key) == deletion
        }
        if not self._awaited_voters:
            self._remove_everywhere()

    def _remove_everywhere(self) -> None:
        """Remove the tombstones that all voters know of, and have the others do the same."""
        deletions = tuple(self._known_to_all.values())
        if not deletions:
            return
        if len(deletions) == KEY_BALLOTS_PER_MESSAGE_MAX:
            self._due_at = 0.0  # There may be more.
        self._member.send_to_voters(Forget(self._member.quorum.list_number, deletions))
        for deletion in deletions:
            self._acceptor.remove_tombstone(deletion)


def _read_change(current: Value | None) -> tuple[Value | None, bool]:
    return current, True


def _change_to(offered: Value | None) -> Change[bool]:
    return lambda current: (offered, True)
