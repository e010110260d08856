"""The history of pins, for operators: no decision uses it, and it ends with the process.

* `History` keeps the latest changes of each session key, as this node saw them, for `meshlb
  explain`.
* `HealedPartitions` counts which pins have moved because a partition healed, for `meshlb heals`. A
  partition starts to heal when a member that was considered dead returns without a restart. It has
  healed when no other member has returned for `HEALING_S`. A pin may change in several steps while
  tables are merged: it has moved if its last backend is not its first.

Spec: protocol/spec/pins.md, Q5.
"""

import math
import pickle
from collections import ChainMap, OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

import structlog

from meshlb.core.pins.pin import NO_BACKEND, Pin
from meshlb.model import BackendName, NodeName, PoolName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import PinRecord, Rank

_log = structlog.get_logger("meshlb.cluster")

KEYS_MAX: Final = 20_000
"""The number of keys whose changes are remembered: those that changed most recently."""

PACKED_BYTES_MAX: Final = 2 << 20
"""The room for the changes of expired pins, enough for `KEYS_MAX`; beyond it the oldest go."""

PACKED_S: Final = 7 * 86_400.0
"""How long the changes of an expired pin are kept, to explain why its user has another backend."""

NOTES_PER_KEY_MAX: Final = 8
"""The number of changes remembered for each key: the latest ones."""


@dataclass(frozen=True, slots=True)
class PinEvent:
    """A change of a pin."""

    at: float
    """Table time in seconds, which operators see as wall-clock time."""
    what: str
    """One line for operators, such as `moved from s1 to s2 by lb-3, epoch 1: s1 is in maintenance`.
    Only the node that caused the move knows the reason."""


_Seen = tuple[BackendName, int, int, int, NodeName, NodeName, float, float]
"""A pin as seen: backend, epoch, rank, stamp, claimer, sender, when it was received, when it
expires. A plain tuple of plain values, which the garbage collector need not track."""


class History:
    """The latest changes of each session key, as this node saw them."""

    def __init__(self) -> None:
        self._latest: OrderedDict[SessionKey, _Seen] = OrderedDict()
        self._earlier: dict[SessionKey, list[_Seen]] = {}
        self._whys: OrderedDict[tuple[SessionKey, int], str] = OrderedDict()
        """The reason why this node moves a key away from its pin, by key and epoch of that pin."""
        self._packed: deque[tuple[float, bytes]] = deque()
        """Batches of the changes of expired pins, as (time at which to drop it, pickle)."""
        self._packed_bytes = 0
        self._pack_at = math.inf

    def moving(self, key: SessionKey, from_epoch: int, why: str) -> None:
        """Note why this node claims `key` again: it cannot use the pin of `from_epoch`."""
        self._whys[key, from_epoch] = why
        self._whys.pop((key, from_epoch - NOTES_PER_KEY_MAX - 1), None)
        if len(self._whys) > KEYS_MAX:
            self._whys.popitem(last=False)

    def note(self, key: SessionKey, pin: Pin | PinRecord, *, teller: NodeName, now: float) -> None:
        """Record `pin`, as received from `teller`; a repeated one only extends its lifetime."""
        backend = pin.backend
        epoch = pin.epoch
        rank = int(pin.rank)
        stamp_ms = pin.stamp_ms
        until = pin.expires_at if isinstance(pin, Pin) else now + pin.expires_in_ms / 1_000
        if until < self._pack_at:
            self._pack_at = until
        latest = self._latest.get(key)
        if latest is None:
            if len(self._latest) >= KEYS_MAX:
                forgotten, _ = self._latest.popitem(last=False)
                self._earlier.pop(forgotten, None)
        elif latest[:4] == (backend, epoch, rank, stamp_ms):
            self._latest[key] = (*latest[:7], max(latest[7], until))
            return
        else:
            earlier = self._earlier.setdefault(key, [])
            earlier.append(latest)
            del earlier[: 1 - NOTES_PER_KEY_MAX]
        self._latest[key] = (backend, epoch, rank, stamp_ms, pin.claimer, teller, now, until)

    def pack_expired(self, now: float) -> None:
        """Turn the changes of expired pins into bytes.

        As objects they take six times the room, and are spread over a heap that could be freed.
        """
        if now >= self._pack_at:
            expired = [key for key, seen in self._latest.items() if seen[7] <= now]
            changes = {key: (*self._earlier.pop(key, ()), self._latest.pop(key)) for key in expired}
            whys = {at: self._whys.pop(at) for at in list(self._whys) if at[0] not in self._latest}
            if changes or whys:
                self._packed.append((now + PACKED_S, pickle.dumps((changes, whys))))
                self._packed_bytes += len(self._packed[-1][1])
            if len(changes) > len(self._latest):  # A dict shrinks only when it is copied.
                self._latest, self._whys = self._latest.copy(), self._whys.copy()
                self._earlier = dict(self._earlier)
            self._pack_at = min((seen[7] for seen in self._latest.values()), default=math.inf)
        while self._packed and (self._packed_bytes > PACKED_BYTES_MAX or self._packed[0][0] <= now):
            self._packed_bytes -= len(self._packed.popleft()[1])

    def _changes(self, key: SessionKey) -> tuple[list[_Seen], dict[tuple[SessionKey, int], str]]:
        found: list[_Seen] = []
        whys: dict[tuple[SessionKey, int], str] = {}
        for batch in [it for _, it in self._packed if bytes(key) in it][-NOTES_PER_KEY_MAX:]:
            packed, packed_whys = pickle.loads(batch)
            found += packed.get(key, ())
            whys |= packed_whys
        if key in self._latest:
            found += (*self._earlier.get(key, ()), self._latest[key])
        changes: list[_Seen] = []
        for seen in found:
            if changes and changes[-1][:4] == seen[:4]:  # It was renewed in its grace period.
                changes[-1] = (*changes[-1][:7], seen[7])
            else:
                changes.append(seen)
        return changes[-NOTES_PER_KEY_MAX:], whys

    def of(self, key: SessionKey) -> tuple[PinEvent, ...]:
        """Return the latest changes of a key, oldest first."""
        changes, packed_whys = self._changes(key)
        whys = ChainMap(self._whys, packed_whys)
        notes: list[PinEvent] = []
        before = NO_BACKEND
        ended_at = 0.0
        for seen in changes:
            backend, epoch, rank, _, claimer, teller, at, until = seen
            why = whys.get((key, epoch - 1)) if backend else None
            if before and backend and at >= ended_at:
                before, why = NO_BACKEND, f"the pin to {before} had expired"
            what = _what(backend, epoch, before, is_first=not notes)
            how = "" if rank == Rank.QUORATE else f", {Rank(rank).name.lower()}"
            told = "" if teller == claimer else f" (reported by {teller})"
            line = f"{what} by {claimer}, epoch {epoch}{how}{told}"
            notes.append(PinEvent(at, f"{line}: {why}" if why else line))
            before = backend
            ended_at = until
        return tuple(notes)


def _what(backend: BackendName, epoch: int, before: BackendName, *, is_first: bool) -> str:
    if not backend:
        return "unpinned"
    if before not in (NO_BACKEND, backend):
        return f"moved from {before} to {backend}"
    return f"moved to {backend}" if epoch and is_first else f"pinned to {backend}"


HEALING_S: Final = 10.0
"""How long a partition may take to heal: views agree and tables are merged within this."""

PARTITIONS_MAX: Final = 16
"""The number of healed partitions remembered: the latest ones."""

MOVES_LISTED_MAX: Final = 1_000
"""The number of moves listed by key for each healed partition; further ones are only counted."""

MOVES_FOLLOWED_MAX: Final = 65_536
"""The number of pins whose first backend is remembered while a partition heals; for further ones,
each step is counted."""


@dataclass(frozen=True, slots=True)
class PinMove:
    """A live pin that was replaced by another one."""

    key: SessionKey
    pool: PoolName
    moved_from: BackendName
    moved_to: BackendName
    """The new backend; empty if the key was unpinned on the other side."""


@dataclass(slots=True)
class HealedPartition:
    """A partition that is healing or has healed, as this node saw it."""

    began_at: float
    """When it started to heal, in table time."""
    members: set[NodeName]
    """The members that returned."""
    followed: dict[SessionKey, PinMove | None]
    """The move from the first backend to the latest, by key; the two may be the same. None if there
    was no live pin at first, so that nothing has moved."""
    moved: int = 0
    is_over: bool = False
    """Whether it has healed."""

    @property
    def moves(self) -> list[PinMove]:
        """The moves that are listed by key."""
        moves = (move for move in self.followed.values() if move is not None)
        moved = (move for move in moves if move.moved_from != move.moved_to)
        return list(islice(moved, MOVES_LISTED_MAX))

    def note_new_key(self, key: SessionKey) -> None:
        """Note that `key` had no live pin, and may have one now."""
        if len(self.followed) < MOVES_FOLLOWED_MAX:
            self.followed.setdefault(key, None)

    def note(self, move: PinMove) -> None:
        """Note that a live pin was replaced."""
        if move.key in self.followed:
            earlier = self.followed[move.key]
            if earlier is None:
                return
            self.moved -= int(earlier.moved_from != earlier.moved_to)
            move = PinMove(move.key, move.pool, earlier.moved_from, move.moved_to)
        if move.key in self.followed or len(self.followed) < MOVES_FOLLOWED_MAX:
            self.followed[move.key] = move
        self.moved += int(move.moved_from != move.moved_to)

    def end(self) -> None:
        """Mark the partition as healed, and keep only the moves that are listed."""
        self.is_over = True
        self.followed = {move.key: move for move in self.moves}


class HealedPartitions:
    """The latest partitions that this node saw heal; all times are table time."""

    def __init__(self) -> None:
        self.moved = 0
        """The number of pins moved since the start, without those of a partition that is still
        healing."""
        self.count = 0
        """The number of partitions since the start."""
        self._partitions: deque[HealedPartition] = deque(maxlen=PARTITIONS_MAX)
        self._over_at = math.inf

    @property
    def is_open(self) -> bool:
        """Whether a partition is healing, so that moves are counted."""
        return self._over_at < math.inf

    def returned(self, member: NodeName, now: float) -> None:
        """Note that `member`, which was considered dead, has been alive all the time."""
        if not self.is_open:
            self._partitions.append(HealedPartition(now, set(), {}))
            self.count += 1
        self._partitions[-1].members.add(member)
        self._over_at = now + HEALING_S

    def before(
        self, records: Iterable[PinRecord], get: Callable[[SessionKey], Pin | None], now: float
    ) -> list[tuple[SessionKey, Pin | None]]:
        """Return the live pins that `records` may replace, to be passed to `after`."""
        if not self.is_open:
            return []
        known = ((record.key, get(record.key)) for record in records)
        return [(key, pin if pin is not None and pin.is_live(now) else None) for key, pin in known]

    def after(
        self,
        known: Iterable[tuple[SessionKey, Pin | None]],
        get: Callable[[SessionKey], Pin | None],
    ) -> None:
        """Note which of these pins have been replaced."""
        for key, pin in known:
            now_there = get(key)
            if pin is None:
                self._partitions[-1].note_new_key(key)
            elif now_there is not None and now_there.backend != pin.backend:
                self._partitions[-1].note(PinMove(key, pin.pool, pin.backend, now_there.backend))

    def next_deadline(self) -> float:
        """Return when `handle_timer` has something to do; infinity for never."""
        return self._over_at

    def handle_timer(self, now: float) -> None:
        """Note that the partition has healed, once it has been over for long enough."""
        if now < self._over_at:
            return
        self._over_at = math.inf
        partition = self._partitions[-1]
        partition.end()
        self.moved += partition.moved
        _log.info(
            "network partition healed; lists some session keys whose pins moved",
            members=sorted(partition.members),
            pins_moved=partition.moved,
            keys=[move.key.hex() for move in partition.moves[:8]],
        )

    def all(self) -> tuple[HealedPartition, ...]:
        """Return the latest partitions, oldest first."""
        return tuple(self._partitions)
