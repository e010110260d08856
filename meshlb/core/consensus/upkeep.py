"""Background work on values: expiry, removal of tombstones, and repair after a partition.

A key that no client uses again still needs work. Suppose a client deletes a value while voter C is
down. That leaves a *deletion* (a tombstone). Keeping it for ever would fill the disk, but dropping
it too early would let C bring its old record back. This module decides when a key is processed, and
by which member:

* An expired value is deleted by one voter; the others do it if that one does not.
* A deletion is remembered until every voter has it, and then forgotten by all. If too many pile up
  for an absent voter, `Electorate` marks it as outdated, and nobody waits for it any longer.
* Changes made by a minority are agreed on once a majority can be reached.
* Records of a member without a vote are offered to the voters if these may lack them, and then
  removed, because such a member would not hear of deletions. These records are *stray*.

`Upkeep.run` works through the to-do lists in `DueKeys` (the *notes*). They are bounded, so a scan
of all records (a *walk*) refills them. A key is *stale* if its record may differ from the
majority's. `Deletions` forgets tombstones in three messages: `DeletionsCheck`, `DeletionsKnown`,
and `Forget`.

Spec: protocol/spec/values.md, "Copies and upkeep".
"""

import math
import zlib
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from meshlb.core.clock.ticks import next_tick
from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.changes import EXPIRED_KEPT_MS, began_in_minority
from meshlb.core.consensus.due_keys import deletion_bytes
from meshlb.core.consensus.guesses import NOTE_KEYS, Guesses
from meshlb.core.consensus.proposer import Completed, WallClockEstimate
from meshlb.core.consensus.state import NOTHING, LocalMember, StrayState
from meshlb.core.consensus.value import Ballot, Change, Record, RecordStore, Value
from meshlb.model import NodeName
from meshlb.wire.limits import KEY_BALLOTS_PER_MESSAGE_MAX
from meshlb.wire.values import DeletionsCheck, DeletionsKnown, Forget, KeyBallot, ValueKey

STEP_S: Final = 0.1
"""How often the background work runs, unless it is idle; see `Upkeep.rest`."""

KEYS_PER_STEP: Final = 128
"""How many keys are processed at a time, so that clients do not wait."""

LOOKS_PER_STEP: Final = 512
"""How many keys are looked at in a step; most of them need nothing yet, which is cheap."""

TURN_MS: Final = 2_000
"""How much longer each further voter waits for the others to delete an expired value."""

WALK_AGAIN_S: Final = 300.0
"""How often a scan of all records (a *walk*) begins, if `DueKeys` had no room for all keys."""

WALK_MARGIN: Final = 1.2
"""The slack for walks: a long one is followed by a pause of a fifth of its duration, and `DueKeys`
covers expiries up to a fifth of the interval beyond the next walk."""

WALK_S_MAX: Final = 1_800.0
"""The cap on a walk's measured duration; one that took longer was probably interrupted."""

FORGET_AFTER_S: Final = 6.0
"""How long a deletion is remembered at least.

This is longer than a change is attempted (`CHANGE_TIMEOUT_S`), because the record of the deletion
can show a proposer that its change took effect before it.
"""

CHECK_EVERY_S: Final = 2.0
"""How often the first voter asks which deletions are known; each further one asks more rarely."""


Start = Callable[[float, ValueKey, Change[Any], Ballot | None], int]
"""Starts a change on behalf of the machine itself, and returns its token; see `Proposer.start`."""


class Upkeep:
    """The background work that this member does on its own initiative."""

    def __init__(
        self,
        member: LocalMember,
        records: RecordStore,
        acceptor: Acceptor,
        clock: WallClockEstimate,
        guesses: Guesses,
        start: Start,
    ) -> None:
        self._name = member.name
        self._records = records
        self._member = member
        self._acceptor = acceptor
        self._notes = member.notes
        self._clock = clock
        self._guesses = guesses
        self._has_spared = False
        """Whether an expired value was kept because the clock may be wrong; see `guesses`."""
        self._start = start
        self.due_at = 0.0
        """When to call `run`."""
        self._walk_at = self._walk_began_at = 0.0
        self._walk_every_s = WALK_AGAIN_S
        self._is_walking = False
        self._walked: bytes | None = None
        """The last key that the walk through all records has reached."""
        self._unlisted_bytes = 0
        """The size of the deletions in this walk for which `DueKeys` had no room."""
        self._offered: dict[int, tuple[bytes, Record]] = {}
        """Stray records, by the token of the change that offers them."""
        self.taken = self.refused = 0
        """How many offered values were taken and refused since the counts were last reported."""
        self._read_repairs: dict[int, bytes] = {}
        """Stale keys that are being read, by the token of the read."""
        self.deletions = Deletions(member, acceptor)

    def run(
        self,
        now: float,
        *,
        is_alone: bool,
        may_clear: bool,
    ) -> bool:
        """Do what is due; return whether all stray records are gone.

        `is_alone`: this member acts without a majority.
        `may_clear`: others have everything that this member may remove.
        """
        self.due_at = now + STEP_S
        state = self._member.state
        voters = self._member.quorum.names
        if not is_alone and self._notes.stale and voters and self._name not in voters:
            state.stray = state.stray or StrayState.STALE
        if state.stray and may_clear:
            if state.stray is StrayState.RENAMED:
                state.stray = StrayState.STALE
            return self._clear(now)
        if state.stray in (StrayState.STALE, StrayState.FOREIGN) and not self._records.scan(
            None, 1
        ):
            return True
        if self._has_spared and not self._guesses.frame.is_guess:
            # The clock is reliable now, so walk again to find the values that were kept.
            self._has_spared = self._is_walking = self._notes.is_complete = False
            self._notes.has_all_stale = False
            self._walked = None
            self._walk_at = now
        self._notes.soon_ms = self._clock.wall_ms(now + WALK_MARGIN * self._walk_every_s)
        if self._is_walking or (self._notes.needs_walk and now >= self._walk_at):
            self._walk(now)
        if not is_alone and not self._read_repairs:
            # Read repair: a read has the voters agree on what it finds, if they have not yet.
            stale = list(islice(self._notes.stale, KEYS_PER_STEP))
            self._read_repairs = {
                self._start(now, ValueKey(key), _read, None): key for key in stale
            }
        started = 0
        for _ in range(LOOKS_PER_STEP):
            expired = self._notes.expiries.pop_due(self._clock.wall_ms(now))
            if expired is None:
                break
            started += self._end(expired, self._acceptor.known(expired), now)
            if started == KEYS_PER_STEP:
                break
        return False

    def rest(self, now: float) -> None:
        """Put `run` off until the next tick, if nothing will be due before."""
        notes = self._notes
        until = next_tick(now)
        has_work = self._member.state.stray or self._is_walking or notes.stale or notes.deletions
        if not has_work and notes.expiries.due_at > self._clock.wall_ms(until):
            self.due_at = until

    def wake(self, now: float) -> None:
        """End a `rest`, because there may be work."""
        if self.due_at > now + STEP_S:
            self.due_at = now + STEP_S

    # Records that earlier starts have left ------------------------------------------------

    @property
    def has_repaired_all(self) -> bool:
        """Whether no record waits for the majority, not even one of an earlier start."""
        return self._notes.has_all_stale and not (self._is_walking or self._notes.stale)

    def _walk(self, now: float) -> None:
        """Scan the next batch of records for keys that `DueKeys` may lack."""
        if not self._is_walking:
            self._is_walking = self._notes.is_complete = True  # unless there is no room again
            self._notes.has_all_stale = True
            self._notes.distant_ms = math.inf
            self._unlisted_bytes = 0
            self._walk_began_at = now
        wall_ms = self._clock.wall_ms(now)
        examined = 0
        for key, at_ms in self._records.scan_expiries(self._walked, LOOKS_PER_STEP):
            before = self._walked
            self._walked = key
            if at_ms is None or 0 < at_ms <= wall_ms:
                for found in self._records.scan(before, 1):  # `get` would fill the cache.
                    self._examine(*found, now)
                if (examined := examined + 1) == KEYS_PER_STEP:
                    break
            elif at_ms:
                self._notes.expires(key, at_ms)
        self._is_walking = bool(self._records.scan_ballots(self._walked, 1))
        if not self._is_walking or self._unlisted_bytes > self._notes.unlisted_bytes:
            self._notes.unlisted_bytes = self._unlisted_bytes
        if not self._is_walking:
            took_s = min(now - self._walk_began_at, WALK_S_MAX)
            self._walk_every_s = max(WALK_AGAIN_S, WALK_MARGIN * took_s)
            self._walked = None
            self._walk_at = self._walk_began_at + self._walk_every_s

    def _examine(self, key: bytes, record: Record, now: float) -> None:
        """Add a key to `DueKeys`; if that may be full, handle the key's expiry at once."""
        self._notes.put(key, record)
        if not self._notes.is_complete:
            self._end(key, record, now)
            if record.value is None and key not in self._notes.deletions:
                self._unlisted_bytes += deletion_bytes(key)

    # Expired values ----------------------------------------------------------------------

    def _end(self, key: bytes, record: Record, now: float) -> bool:
        """Delete an expired value if it is this member's turn; return whether a deletion began."""
        if record.value is None or not record.value.expires_at_ms:
            return False
        voters = self._member.quorum.names
        wall_ms = int(self._clock.wall_ms(now))
        ends_ms = record.value.expires_at_ms + EXPIRED_KEPT_MS
        ends_ms += self._turn(key, voters) * TURN_MS
        if ends_ms <= wall_ms and (doubt_ms := self._guesses.doubt_ms(key, record.value)):
            ends_ms = ends_ms + doubt_ms
            self._has_spared = True
        if is_due := ends_ms <= wall_ms:
            self._start(now, ValueKey(key), _read, None)  # Reading an expired value deletes it.
            ends_ms = wall_ms + TURN_MS * (len(voters) + 1)
        self._notes.expires(key, ends_ms)
        return is_due

    def _turn(self, key: bytes, voters: tuple[NodeName, ...]) -> int:
        """Return how many voters get to delete `key` first; the hash spreads that work."""
        if self._name not in voters:
            return len(voters)
        return (voters.index(self._name) + zlib.crc32(key)) % len(voters)

    # Stray records -----------------------------------------------------------------------

    def _clear(self, now: float) -> bool:
        """Offer the voters what they may lack, remove the rest; return whether none are left."""
        if self._offered:
            return False
        found = self._records.scan(None, KEYS_PER_STEP)
        is_foreign = self._member.state.stray is StrayState.FOREIGN
        for key, record in found:
            if key.startswith(NOTE_KEYS):  # No voter contradicts the guess.
                self._guesses.drop(key)
            elif record.value is not None if is_foreign else record.accepted.stamp:
                # The voters may lack it: it is from another cluster, or a minority's change.
                base = ZERO if is_foreign else record.accepted
                token = self._start(now, ValueKey(key), _put(record.value), base)
                self._offered[token] = key, record
            else:
                self._acceptor.remove(key, record)
        return not found

    def completed(self, change: Completed) -> None:
        """Handle the end of a change that this member itself has asked for."""
        stale = self._read_repairs.pop(change.token, None)
        if stale is not None and change.answer and not self._acceptor.known(stale).accepted.stamp:
            self._notes.stale.pop(stale, None)
        key, record = self._offered.pop(change.token, (b"", NOTHING))
        if record is NOTHING or change.answer is None:
            return
        if change.answer is True or self._acceptor.set_aside(key, record):
            self._acceptor.remove(key, record)
            self.taken += change.answer is True
            self.refused += change.answer is not True


class Deletions:
    """The search for deletions that all voters know of, and can therefore forget.

    A voter that has missed a deletion could bring the value back, so every voter has to be asked,
    unless it is outdated. Such a voter still offers the keys that a minority has created, so their
    deletions are kept until it is back.
    """

    def __init__(self, member: LocalMember, acceptor: Acceptor) -> None:
        self._name = member.name
        self._member = member
        self._acceptor = acceptor
        self._notes = member.notes
        self._request = 0
        self._due_at = self._period_ends_at = 0.0
        self._common: dict[ValueKey, KeyBallot] = {}
        """The deletions of the current check that all voters that have answered know of."""
        self._silent: set[NodeName] = set()
        """Voters that have not answered yet."""
        self.unresponsive: set[NodeName] = set()
        """Voters that have left a check unanswered, as they do while their disk fails."""
        self._has_kept = False
        """Whether tombstones were dropped from `DueKeys`, to stay on disk for an outdated voter."""

    def _is_kept(self, key: bytes) -> bool:
        """Return whether a tombstone must stay because an outdated voter may offer its key."""
        return self._member.quorum.has_outdated and began_in_minority(self._acceptor.known(key))

    def _age(self, now: float) -> None:
        """Start the next period if due; tombstones are aged in periods of `FORGET_AFTER_S`."""
        if now >= self._period_ends_at:
            self._period_ends_at = now + FORGET_AFTER_S
            self._notes.period += 1

    def wait(self, now: float) -> None:
        """Forget only the deletions of keys that no peer has got, because a voter is missing."""
        self._age(now)
        self._silent, self.unresponsive = set(), set()
        oldest = islice(self._notes.unshared_deletions.items(), KEY_BALLOTS_PER_MESSAGE_MAX)
        for key in [key for key, period in oldest if period <= self._notes.period - 2]:
            self._acceptor.remove(key, self._acceptor.known(key))

    def check(self, now: float) -> None:
        """Ask the other voters, all of which are connected, if a check is due."""
        self._age(now)
        if now < self._due_at:
            return
        quorum = self._member.quorum
        self._due_at = now + CHECK_EVERY_S * (1 + 4 * quorum.keepers.index(self._name))
        self.unresponsive = self._silent if self._common else set()
        self._common = {}
        if self._has_kept and not quorum.has_outdated:
            self._has_kept = self._notes.is_complete = False  # The next walk finds them.
        for key, period in [*islice(self._notes.deletions.items(), KEY_BALLOTS_PER_MESSAGE_MAX)]:
            if period > self._notes.period - 2:
                break
            if self._is_kept(key):
                if key not in self._notes.stale:  # Only an agreed deletion refuses an offer.
                    self._notes.drop(key)
                    self._has_kept = True
                continue
            record = self._acceptor.known(key)
            self._common[ValueKey(key)] = KeyBallot(ValueKey(key), record.accepted)
        self._silent = set(quorum.keepers) - {self._name}
        self._request += 1
        if self._common and self._silent:
            asked = DeletionsCheck(self._request, quorum.number, tuple(self._common.values()))
            self._member.send_to_voters(asked)
        else:
            self._forget()

    def answer(self, asked: DeletionsCheck, *, needs_all: bool) -> DeletionsKnown:
        """Return the deletions known here, or none while all have to be remembered."""
        known = [] if needs_all else filter(self._acceptor.knows_deletion, asked.deletions)
        return DeletionsKnown(asked.request, tuple(it for it in known if not self._is_kept(it.key)))

    def answered(self, voter: NodeName, told: DeletionsKnown) -> None:
        """Handle a voter's answer; once all have answered, forget the deletions known to all."""
        self.unresponsive.discard(voter)
        if told.request != self._request or voter not in self._silent:
            return
        self._silent.remove(voter)
        known = {deletion.key: deletion for deletion in told.deletions}
        self._common = {
            key: deletion for key, deletion in self._common.items() if known.get(key) == deletion
        }
        if not self._silent:
            self._forget()

    def _forget(self) -> None:
        deletions = tuple(self._common.values())
        if not deletions:
            return
        if len(deletions) == KEY_BALLOTS_PER_MESSAGE_MAX:
            self._due_at = 0.0  # There may be more.
        self._member.send_to_voters(Forget(self._member.quorum.number, deletions))
        for deletion in deletions:
            self._acceptor.forget(deletion)


def _read(present: Value | None) -> tuple[Value | None, bool]:
    return present, True


def _put(offered: Value | None) -> Change[bool]:
    return lambda present: (offered, True)
