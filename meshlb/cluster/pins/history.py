"""Records how pins have changed, so that operators can look that up.

No routing decision uses this history. Except for its `MoveLog`, it is lost when the process ends.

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
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

import structlog

from meshlb.cluster.pins.move_log import Move, MoveLog
from meshlb.core.pins.pin import DRIFT_MS_MAX, MS_PER_S, Pin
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

AGREEMENT_MS_MAX: Final = 120_000
"""How much later than a `Move` its pin may be stamped. A node that gets no answer moves a session
alone, and the cluster's pin for that move is made later.
"""


@dataclass(frozen=True, slots=True)
class PinEvent:
    """A change of a pin."""

    at: float
    """When this node saw the change, in table time (the clock by which pins expire), which
    operators see as wall-clock time. If it saw only a later renewal, when the change was made.
    """
    what: str
    """One line for operators, such as `moved from s1 to s2 by lb-3, epoch 1: s1 is in maintenance`.
    """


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
        self.moves = MoveLog()
        """The reasons of moves, including those of moves that this process has not seen."""
        self._archive: deque[tuple[float, bytes]] = deque()
        """Batches of the changes of expired pins, as (time at which to drop the batch, pickle)."""
        self._archive_bytes = 0
        self._archive_at = math.inf
        """When the first pin in `_latest` may expire, so that there is something to archive."""

    def note(self, key: SessionKey, pin: Pin | PinRecord, *, sender: NodeName, now: float) -> None:
        """Record `pin`, which the node `sender` has sent or stored.

        If that version of the pin is already the latest, only its lifetime is extended. An
        outdated version, which peers send from their logs or after a partition, is ignored.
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
        elif latest[7] > now and _merge_order(latest) > (epoch, rank, -stamp_ms):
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
            if changes:
                self._archive.append((now + ARCHIVE_RETENTION_S, pickle.dumps(changes)))
                self._archive_bytes += len(self._archive[-1][1])

            # Most keys are gone, but a dict frees their memory only when it is copied.
            if len(changes) > len(self._latest):
                self._latest = self._latest.copy()
                self._earlier = dict(self._earlier)
            self._archive_at = min(
                (version[7] for version in self._latest.values()), default=math.inf
            )

        # Drop the oldest batch while the archive is too large, or that batch is too old.
        while self._archive and (
            self._archive_bytes > ARCHIVE_BYTES_MAX or self._archive[0][0] <= now
        ):
            self._archive_bytes -= len(self._archive.popleft()[1])

    def _versions_of(self, key: SessionKey) -> list[_PinVersion]:
        """Return the versions of the key's pin that this node has seen, oldest first."""
        # A search for the key's bytes avoids unpickling the batches that cannot contain it.
        batches = [pickled for _, pickled in self._archive if bytes(key) in pickled]
        versions: list[_PinVersion] = []
        for batch in batches[-CHANGES_PER_KEY_MAX:]:
            versions += pickle.loads(batch).get(key, ())
        if key in self._latest:
            versions += (*self._earlier.get(key, ()), self._latest[key])

        distinct: list[_PinVersion] = []
        for version in versions:
            # The same version appears twice if the pin was renewed in its grace period, just after
            # it had expired. Keep one of them, with the later expiry.
            if distinct and distinct[-1][:4] == version[:4]:
                distinct[-1] = (*distinct[-1][:7], version[7])
            else:
                distinct.append(version)
        return distinct

    def events_of(self, key: SessionKey, current: Pin | None = None) -> tuple[PinEvent, ...]:
        """Return the latest changes of a key, oldest first.

        They end with `current`, the pin in the table. That may have come from the disk or with a
        peer's whole table, so that `note` has not seen it.
        """
        moves = self.moves.moves_of(key)
        versions = self._versions_of(key)
        if current is not None:
            versions = _ending_with(current, versions)
        versions = _with_missed_moves(versions, moves)[-CHANGES_PER_KEY_MAX:]
        return tuple(
            _event(version, previous, _move_to(version, moves))
            for previous, version in zip([None, *versions], versions, strict=False)
        )


def _merge_order(version: _PinVersion) -> tuple[int, int, int]:
    """Return the first parts of `core.pins.pin.merge_order`; the greater version wins."""
    _, epoch, rank, stamp_ms = version[:4]
    return epoch, rank, -stamp_ms


def _ending_with(pin: Pin, versions: list[_PinVersion]) -> list[_PinVersion]:
    """Return the `versions` that have led to `pin`, and then its own."""
    identity = (pin.backend, pin.epoch, int(pin.rank), pin.stamp_ms)
    for index, version in enumerate(versions):
        if version[:4] == identity:
            return versions[: index + 1]
    made_at = pin.stamp_ms / MS_PER_S
    return [*versions, (*identity, pin.claimer, pin.claimer, made_at, pin.expires_at)]


def _move_to(version: _PinVersion, moves: Sequence[Move]) -> Move | None:
    """Return the move that has made `version`; None if there was none, or it is unknown."""
    backend, epoch, _, stamp_ms, claimer = version[:5]
    # A key that is pinned again after a long pause counts its epochs from 0 again.
    candidates = (
        move
        for move in moves
        if (move.moved_to, move.epoch, move.claimer) == (backend, epoch, claimer)
        and abs(move.stamp_ms - stamp_ms) <= AGREEMENT_MS_MAX
    )
    return min(candidates, key=lambda move: abs(move.stamp_ms - stamp_ms), default=None)


def _move_before(move: Move, moves: Sequence[Move]) -> Move | None:
    """Return the move to the pin that `move` has replaced; None if it is unknown."""
    candidates = (
        earlier
        for earlier in moves
        if (earlier.moved_to, earlier.epoch + 1) == (move.moved_from, move.epoch)
        and earlier.stamp_ms <= move.stamp_ms
    )
    return max(candidates, key=lambda earlier: earlier.stamp_ms, default=None)


def _with_missed_moves(versions: Sequence[_PinVersion], moves: Sequence[Move]) -> list[_PinVersion]:
    """Return `versions`, with those between them that this process knows only from `moves`."""
    complete: list[_PinVersion] = []
    for version in versions:
        previous_epoch = complete[-1][1] if complete else 0
        missed: list[_PinVersion] = []
        move = _move_to(version, moves)
        while move and (move := _move_before(move, moves)) and move.epoch > previous_epoch:
            identity = (move.moved_to, move.epoch, int(Rank.QUORATE), move.stamp_ms)
            missed.append(
                (*identity, move.claimer, move.claimer, move.stamp_ms / MS_PER_S, math.inf)
            )
        complete += (*reversed(missed), version)
    return complete


def _event(version: _PinVersion, previous: _PinVersion | None, move: Move | None) -> PinEvent:
    """Describe how `version` came to follow the `previous` one; `move` has made it, if known."""
    backend, epoch, rank, stamp_ms, claimer, sender, seen_at, _ = version
    is_new_epoch = previous is None or previous[1] != epoch
    if is_new_epoch and 0 < stamp_ms < seen_at * MS_PER_S - DRIFT_MS_MAX:
        seen_at = stamp_ms / MS_PER_S  # This node has only seen a later renewal, or an old log.

    action = f"pinned to {backend}"
    reason = ""
    if not backend:
        action = "unpinned"
    elif move is not None and (previous is None or previous[:2] != version[:2]):
        action = f"moved from {move.moved_from} to {backend}"
        reason = move.reason
    elif previous is not None and previous[0]:
        previous_backend, previous_epoch = previous[:2]
        if seen_at >= previous[7]:
            reason = f"the pin to {previous_backend} had expired"
        # After a gap in the epochs, the backend that the session has left is unknown.
        elif previous_backend != backend and epoch <= previous_epoch + 1:
            action = f"moved from {previous_backend} to {backend}"
            if epoch == previous_epoch:
                reason = "nodes that could not reach each other had both pinned the key"

    rank_suffix = "" if rank == Rank.QUORATE else f", {Rank(rank).name.lower()}"
    sender_suffix = "" if sender == claimer else f" (reported by {sender})"
    line = f"{action} by {claimer}, epoch {epoch}{rank_suffix}{sender_suffix}"
    return PinEvent(seen_at, f"{line}: {reason}" if reason else line)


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
