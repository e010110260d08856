"""Records how pins (stick-table entries) have changed, so that operators can look that up.

No routing decision uses this history, and it is lost when the process ends.

* `History` keeps the latest changes of each session key, as this node saw them, for `meshlb
  explain`.
* `HealedPartitions` counts which pins have moved because a network partition healed, for `meshlb
  heals`. A partition starts to heal when a member that was considered dead returns without a
  restart. It has healed when no other member has returned for `HEALING_S`. A pin may change in
  several steps while tables are merged: it has moved if its last backend is not its first.

Spec: protocol/spec/pins.md, Q5.
"""

import math
import pickle
from collections import ChainMap, OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

import structlog

from meshlb.core.pins.pin import DRIFT_MS_MAX, MS_PER_S, NO_BACKEND, Pin
from meshlb.model import BackendName, NodeName, PoolName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import PinRecord, Rank

_log = structlog.get_logger("meshlb.cluster")

KEYS_MAX: Final = 20_000
"""The number of keys whose changes are remembered: those that changed most recently."""

ARCHIVE_BYTES_MAX: Final = 2 << 20
"""The memory for the archived changes of expired pins, enough for `KEYS_MAX` keys. Beyond it, the
oldest changes are dropped.
"""

ARCHIVE_RETENTION_S: Final = 7 * 86_400.0
"""How long the changes of an expired pin are kept, to explain why its user has another backend."""

CHANGES_PER_KEY_MAX: Final = 8
"""The number of changes remembered for each key: the latest ones."""


@dataclass(frozen=True, slots=True)
class PinEvent:
    """A change of a pin."""

    at: float
    """When this node saw the change, in table time (the clock by which pins expire), which
    operators see as wall-clock time. If it saw only a later renewal, when the change was made.
    """
    what: str
    """One line for operators, such as `moved from s1 to s2 by lb-3, epoch 1: s1 is in maintenance`.
    Only the node that caused the move knows the reason."""


_PinVersion = tuple[BackendName, int, int, int, NodeName, NodeName, float, float]
"""One version of a pin, as this node saw it.

The parts are: 0 backend, 1 epoch, 2 rank, 3 stamp, 4 the node that made the pin, 5 the node that
sent it, 6 when it was received, 7 when it expires. The first four identify the version. It is a
plain tuple of plain values, because the garbage collector need not track those.

The epoch counts how often the key was pinned again. The rank says who has agreed on the pin: nodes
of the majority (`QUORATE`), of a minority, or a single node. The stamp is when it was made.
"""


class History:
    """The latest changes of each session key, as this node saw them."""

    def __init__(self) -> None:
        self._latest: OrderedDict[SessionKey, _PinVersion] = OrderedDict()
        """The current version of each key's pin."""
        self._earlier: dict[SessionKey, list[_PinVersion]] = {}
        """The previous versions of each key's pin, oldest first."""
        self._move_reasons: OrderedDict[tuple[SessionKey, int], str] = OrderedDict()
        """The reason why this node moves a key away from its pin, by key and epoch of that pin."""
        self._archive: deque[tuple[float, bytes]] = deque()
        """Batches of the changes of expired pins, as (time at which to drop the batch, pickle)."""
        self._archive_bytes = 0
        self._archive_at = math.inf
        """When the first pin in `_latest` may expire, so that there is something to archive."""

    def note_move_reason(self, key: SessionKey, from_epoch: int, reason: str) -> None:
        """Record why this node moves `key` away from the pin with the epoch `from_epoch`."""
        self._move_reasons[key, from_epoch] = reason
        # The change that this old reason explains has dropped out of the key's history.
        self._move_reasons.pop((key, from_epoch - CHANGES_PER_KEY_MAX - 1), None)
        if len(self._move_reasons) > KEYS_MAX:
            self._move_reasons.popitem(last=False)

    def note(self, key: SessionKey, pin: Pin | PinRecord, *, sender: NodeName, now: float) -> None:
        """Record `pin`, which the node `sender` has sent or stored.

        If that version of the pin is already the latest, only its lifetime is extended.
        """
        backend = pin.backend
        epoch = pin.epoch
        rank = int(pin.rank)
        stamp_ms = pin.stamp_ms
        expires_at = pin.expires_at if isinstance(pin, Pin) else now + pin.expires_in_ms / 1_000
        if expires_at < self._archive_at:
            self._archive_at = expires_at

        latest = self._latest.get(key)
        if latest is None:
            if len(self._latest) >= KEYS_MAX:
                evicted_key, _ = self._latest.popitem(last=False)
                self._earlier.pop(evicted_key, None)
        elif latest[:4] == (backend, epoch, rank, stamp_ms):
            # It is the same version, so update only the last part, the expiry.
            self._latest[key] = (*latest[:7], max(latest[7], expires_at))
            return
        else:
            earlier = self._earlier.setdefault(key, [])
            earlier.append(latest)
            del earlier[: 1 - CHANGES_PER_KEY_MAX]  # The new version counts towards the limit too.
            self._latest.move_to_end(key)
        self._latest[key] = (backend, epoch, rank, stamp_ms, pin.claimer, sender, now, expires_at)

    def archive_expired(self, now: float) -> None:
        """Archive the changes of expired pins as a pickle, and drop the oldest archives.

        As objects they take six times the memory, and are spread over a heap that could be freed.
        """
        if now >= self._archive_at:
            # The last part of a version, at index 7, is its expiry.
            expired_keys = [key for key, version in self._latest.items() if version[7] <= now]
            changes = {
                key: (*self._earlier.pop(key, ()), self._latest.pop(key)) for key in expired_keys
            }
            reasons = {
                key_and_epoch: self._move_reasons.pop(key_and_epoch)
                for key_and_epoch in list(self._move_reasons)
                if key_and_epoch[0] not in self._latest
            }
            if changes or reasons:
                self._archive.append((now + ARCHIVE_RETENTION_S, pickle.dumps((changes, reasons))))
                self._archive_bytes += len(self._archive[-1][1])

            # Most keys are gone, but a dict frees their memory only when it is copied.
            if len(changes) > len(self._latest):
                self._latest = self._latest.copy()
                self._move_reasons = self._move_reasons.copy()
                self._earlier = dict(self._earlier)
            self._archive_at = min(
                (version[7] for version in self._latest.values()), default=math.inf
            )

        # Drop the oldest batch while the archive is too large, or that batch is too old.
        while self._archive and (
            self._archive_bytes > ARCHIVE_BYTES_MAX or self._archive[0][0] <= now
        ):
            self._archive_bytes -= len(self._archive.popleft()[1])

    def _versions_and_reasons(self, key: SessionKey) -> list[tuple[_PinVersion, str]]:
        """Return the latest versions of the key's pin, oldest first, each with its move reason."""
        # A search for the key's bytes avoids unpickling the batches that cannot contain it.
        batches = [pickled for _, pickled in self._archive if bytes(key) in pickled]
        periods = [pickle.loads(batch) for batch in batches[-CHANGES_PER_KEY_MAX:]]
        if key in self._latest:
            current_versions = (*self._earlier.get(key, ()), self._latest[key])
            periods.append(({key: current_versions}, self._move_reasons))

        distinct: list[tuple[_PinVersion, str]] = []
        reasons = ChainMap[tuple[SessionKey, int], str]()
        for versions, period_reasons in periods:
            reasons = reasons.new_child(period_reasons)
            for version in versions.get(key, ()):
                # The same version appears twice if the pin was renewed in its grace period, just
                # after it had expired. Keep one of them, with the later expiry.
                if distinct and distinct[-1][0][:4] == version[:4]:
                    first, reason = distinct[-1]
                    distinct[-1] = (*first[:7], version[7]), reason
                else:
                    # A reason is filed under the epoch of the pin that was replaced.
                    backend, epoch = version[:2]
                    distinct.append((version, reasons.get((key, epoch - 1), "") if backend else ""))
            if key in versions:  # The key's next pin may count its epochs from 0 again.
                reasons = ChainMap()
        return distinct[-CHANGES_PER_KEY_MAX:]

    def events_of(self, key: SessionKey) -> tuple[PinEvent, ...]:
        """Return the latest changes of a key, oldest first."""
        events: list[PinEvent] = []
        previous_backend = NO_BACKEND
        previous_expires_at = 0.0
        for version, move_reason in self._versions_and_reasons(key):
            backend, epoch, rank, stamp_ms, claimer, sender, received_at, expires_at = version
            if not events and 0 < stamp_ms < received_at * MS_PER_S - DRIFT_MS_MAX:
                # The pin is older than this key's history, which has begun with a mere renewal.
                received_at = stamp_ms / MS_PER_S
            reason = move_reason
            if previous_backend and backend and received_at >= previous_expires_at:
                # The previous pin had expired, so this is a new pin rather than a move.
                reason = f"the pin to {previous_backend} had expired"
                previous_backend = NO_BACKEND
            action = _describe_change(backend, epoch, previous_backend, is_first=not events)
            rank_suffix = "" if rank == Rank.QUORATE else f", {Rank(rank).name.lower()}"
            sender_suffix = "" if sender == claimer else f" (reported by {sender})"
            line = f"{action} by {claimer}, epoch {epoch}{rank_suffix}{sender_suffix}"
            events.append(PinEvent(received_at, f"{line}: {reason}" if reason else line))
            previous_backend = backend
            previous_expires_at = expires_at
        return tuple(events)


def _describe_change(
    backend: BackendName, epoch: int, previous_backend: BackendName, *, is_first: bool
) -> str:
    """Describe a change in a few words; `is_first` if it is the oldest one still remembered."""
    if not backend:
        return "unpinned"
    if previous_backend not in (NO_BACKEND, backend):
        return f"moved from {previous_backend} to {backend}"
    # An epoch above 0 shows that the key had an earlier pin, even if that pin is not remembered.
    return f"moved to {backend}" if epoch and is_first else f"pinned to {backend}"


HEALING_S: Final = 10.0
"""How long a partition may take to heal. Within this time the members' views agree again, and their
tables are merged.
"""

PARTITIONS_MAX: Final = 16
"""The number of healed partitions remembered: the latest ones."""

MOVES_LISTED_MAX: Final = 1_000
"""The number of moves listed by key for each healed partition; further ones are only counted."""

MOVES_TRACKED_MAX: Final = 65_536
"""The number of pins whose first backend is remembered while a partition heals. For further pins,
each change of the backend counts as a separate move.
"""


@dataclass(frozen=True, slots=True)
class PinMove:
    """A live pin that was replaced by another one."""

    key: SessionKey
    pool: PoolName
    moved_from: BackendName
    moved_to: BackendName
    """The new backend; empty if the key was unpinned on the other side of the partition."""


@dataclass(slots=True)
class HealedPartition:
    """A partition that is healing or has healed, as this node saw it."""

    began_at: float
    """When it started to heal, in table time."""
    members: set[NodeName]
    """The members that returned."""
    moves_by_key: dict[SessionKey, PinMove | None]
    """Each key's move from its first backend to its latest; the two may be the same. The value is
    None if the key had no live pin at first, so that nothing has moved.
    """
    moved_count: int = 0
    """The number of pins that have moved."""
    is_over: bool = False
    """Whether it has healed."""

    @property
    def moves(self) -> list[PinMove]:
        """The pins that have moved, up to `MOVES_LISTED_MAX` of them."""
        tracked = (move for move in self.moves_by_key.values() if move is not None)
        real_moves = (move for move in tracked if move.moved_from != move.moved_to)
        return list(islice(real_moves, MOVES_LISTED_MAX))

    def note_new_key(self, key: SessionKey) -> None:
        """Note that `key` had no live pin, and may have one now."""
        if len(self.moves_by_key) < MOVES_TRACKED_MAX:
            self.moves_by_key.setdefault(key, None)

    def note_move(self, move: PinMove) -> None:
        """Note that a live pin was replaced."""
        if move.key in self.moves_by_key:
            earlier = self.moves_by_key[move.key]
            if earlier is None:
                return  # The key had no live pin at first, so no session has moved.
            # Combine both steps into one move, which is counted below instead of the earlier one.
            if earlier.moved_from != earlier.moved_to:
                self.moved_count -= 1
            move = PinMove(move.key, move.pool, earlier.moved_from, move.moved_to)
        if move.key in self.moves_by_key or len(self.moves_by_key) < MOVES_TRACKED_MAX:
            self.moves_by_key[move.key] = move
        if move.moved_from != move.moved_to:
            self.moved_count += 1

    def end(self) -> None:
        """Mark the partition as healed, and keep only the moves that are listed."""
        self.is_over = True
        self.moves_by_key = {move.key: move for move in self.moves}


class HealedPartitions:
    """The latest partitions that this node saw heal; all times are table time."""

    def __init__(self) -> None:
        self.moved_count = 0
        """The number of pins that have moved since this node started, without those of a partition
        that is still healing.
        """
        self.count = 0
        """The number of partitions that have begun to heal since this node started."""
        self._partitions: deque[HealedPartition] = deque(maxlen=PARTITIONS_MAX)
        self._healed_at = math.inf
        """When the current partition counts as healed; infinity if none is healing."""

    @property
    def is_healing(self) -> bool:
        """Whether a partition is healing, so that moves are counted."""
        return self._healed_at < math.inf

    def on_member_returned(self, member: NodeName, now: float) -> None:
        """Note that `member`, which was considered dead, has been alive all the time."""
        if not self.is_healing:
            self._partitions.append(HealedPartition(now, set(), {}))
            self.count += 1
        self._partitions[-1].members.add(member)
        self._healed_at = now + HEALING_S

    def pins_before_merge(
        self, records: Iterable[PinRecord], get_pin: Callable[[SessionKey], Pin | None], now: float
    ) -> list[tuple[SessionKey, Pin | None]]:
        """Return the live pins that `records` may replace, for `count_moves_after_merge`.

        `get_pin` reads a pin from the table. A key without a live pin is paired with None.
        """
        if not self.is_healing:
            return []
        stored = ((record.key, get_pin(record.key)) for record in records)
        return [(key, pin if pin is not None and pin.is_live(now) else None) for key, pin in stored]

    def count_moves_after_merge(
        self,
        previous_pins: Iterable[tuple[SessionKey, Pin | None]],
        get_pin: Callable[[SessionKey], Pin | None],
    ) -> None:
        """Count the pins from `pins_before_merge` that now have another backend."""
        for key, previous_pin in previous_pins:
            current_pin = get_pin(key)
            if previous_pin is None:
                self._partitions[-1].note_new_key(key)
            elif current_pin is not None and current_pin.backend != previous_pin.backend:
                self._partitions[-1].note_move(
                    PinMove(key, previous_pin.pool, previous_pin.backend, current_pin.backend)
                )

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do; infinity for never."""
        return self._healed_at

    def handle_timer(self, now: float) -> None:
        """Mark the partition as healed, once no member has returned for `HEALING_S`."""
        if now < self._healed_at:
            return
        self._healed_at = math.inf
        partition = self._partitions[-1]
        partition.end()
        self.moved_count += partition.moved_count
        _log.info(
            "network partition healed; lists some session keys whose pins moved",
            members=sorted(partition.members),
            pins_moved=partition.moved_count,
            keys=[move.key.hex() for move in partition.moves[:8]],
        )

    def all(self) -> tuple[HealedPartition, ...]:
        """Return the latest partitions, oldest first."""
        return tuple(self._partitions)
