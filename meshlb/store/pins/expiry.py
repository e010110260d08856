"""Decides which stored pins the periodic sweep flags as expired or removes.

An expired pin is first flagged, which means that it no longer counts for its backend. It is removed
after a grace period, because another node may still have been using it. A tombstone, the record of
an unpinned key, is removed when it expires, unless it is prolonged before that. Live provisional
pins, which one node has made alone, are reported because the cluster has yet to agree on them.

A round examines the whole table, and notes the keys of the pins that are due before the next round.
Until then only those are looked up, so one pin that expires does not cost a look at all others.
"""

import heapq
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from operator import itemgetter
from typing import Final, cast

from meshlb.core.pins.pin import GRACE_S_MAX, MS_PER_S, TOMBSTONE_EXTEND_BELOW_S, Pin
from meshlb.model import SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import (
    EXPIRED_FLAG,
    RANK_BITS,
    TOMBSTONE,
    VALID_LENGTHS,
    VALUE,
    name_numbers_in,
    with_expired_flag,
)

SWEEP_PINS_MAX: Final = 1_000
"""The records that one step of the sweep examines, in about half a millisecond."""

SWEEP_EXPIRED_MAX: Final = 1_000
"""The most expired records in one step of the sweep; each costs some microseconds more."""

SWEEP_PAUSE_S_MAX: Final = 300.0
"""The longest time between two rounds of the sweep, and so how far a round looks ahead."""

UPCOMING_PINS_MAX: Final = 32_768
"""The most pins whose keys are noted, in 4 MB. With more, the next round begins sooner."""


@dataclass(slots=True)
class SweepResult:
    """The result of one step of the sweep."""

    removed: dict[SessionKey, bytes] = field(default_factory=dict)
    """The records to remove, with their packed values."""
    newly_flagged: list[tuple[SessionKey, bytes]] = field(default_factory=list)
    """The pins to flag as expired, with their new packed values."""
    no_longer_counted: list[bytes] = field(default_factory=list)
    """The packed values of the flagged or removed pins that were counted until now."""
    provisional: list[SessionKey] = field(default_factory=list)
    """Live pins that the cluster has not agreed on yet."""
    stopped_after: SessionKey | None = None
    """The last key that was examined, if the step ended early."""
    upcoming: list[tuple[int, SessionKey]] = field(default_factory=list)
    """The pins to flag or remove before the next round, each with its table time in ms."""
    next_sweep_at: float = 0.0
    """The table time at which the sweep has to examine the other records again."""

    def __len__(self) -> int:
        """The number of records that are removed, or flagged as expired."""
        return len(self.removed) + len(self.newly_flagged)


def find_expired(
    stored: Iterable[tuple[bytes, bytes]],
    *,
    prolongs: Callable[[SessionKey], bool],
    now: float,
    next_round_at: float = math.inf,
) -> SweepResult:
    """Examine records, and return what to do with them.

    Args:
        stored: the keys with their packed pins.
        prolongs: called for each tombstone that expires soon; returns True if it has extended the
            tombstone's life, lest an absent member bring the old pin back.
        now: table time, the clock by which pins expire.
        next_round_at: when the next round begins at the latest; pins due after that are not noted.
    """
    now_ms = round(now * MS_PER_S)
    grace_ms = now_ms - round((now - GRACE_S_MAX) * MS_PER_S)
    prolong_within_ms = round((now + TOMBSTONE_EXTEND_BELOW_S) * MS_PER_S) - now_ms
    result = SweepResult()
    next_sweep_ms = horizon_ms = round(min(now + SWEEP_PAUSE_S_MAX, next_round_at) * MS_PER_S)
    expired_count = 0

    # The loop runs for every record of the table, so it calls as few functions as it can.
    for key, value in cast("Iterable[tuple[SessionKey, bytes]]", stored):
        if len(value) not in VALID_LENGTHS:  # The record is damaged.
            result.removed[key] = value
        else:
            _, expiry_and_pool, _, backend, flags = VALUE.unpack_from(value)
            expiry_ms = expiry_and_pool >> 16
            if backend == TOMBSTONE:
                next_sweep_ms = min(next_sweep_ms, expiry_ms - prolong_within_ms)
                expires_soon = expiry_ms - prolong_within_ms <= now_ms
                if not expires_soon or prolongs(key) or expiry_ms > now_ms:
                    continue
                result.removed[key] = value
            elif expiry_ms > now_ms:
                if not flags & RANK_BITS:  # The pin is provisional: only an agreed one has a rank.
                    result.provisional.append(key)
                    next_sweep_ms = now_ms  # Keep reporting it until it is agreed on.
                elif expiry_ms < horizon_ms:
                    result.upcoming.append((expiry_ms, key))
                continue
            elif expiry_ms + grace_ms <= now_ms:
                result.removed[key] = value
                if not flags & EXPIRED_FLAG:
                    result.no_longer_counted.append(value)
            else:  # The pin is in its grace period.
                if expiry_ms + grace_ms < horizon_ms:
                    result.upcoming.append((expiry_ms + grace_ms, key))
                if flags & EXPIRED_FLAG:
                    continue
                result.newly_flagged.append((key, with_expired_flag(value)))
                result.no_longer_counted.append(value)
        expired_count += 1
        if expired_count >= SWEEP_EXPIRED_MAX:
            result.stopped_after = key
            break

    result.next_sweep_at = next_sweep_ms / MS_PER_S
    return result


class SweepRounds:
    """Knows where the sweep stands and when it is due. Each round also marks the names in use.

    Attributes:
        cursor: the key after which the sweep continues; None between its rounds.
    """

    def __init__(self, names: NameNumbers, *, prolongs: Callable[[SessionKey], bool]) -> None:
        """`prolongs` is as for `find_expired`."""
        self._names = names
        self._prolongs = prolongs
        self.cursor: SessionKey | None = None
        self._next_sweep_at = 0.0
        """The table time at which the next round has to begin; 0 for at once."""
        self._upcoming: list[tuple[int, SessionKey]] = []
        """A heap of the `SweepResult.upcoming` pins since the last round began."""

    def expect(self, pin: Pin) -> None:
        """Make the sweep due in time for a record that has just been stored."""
        # A tombstone has no backend, and a provisional pin no rank (level of agreement). The sweep
        # has to see both before they expire.
        if not (pin.backend and pin.rank):
            self._next_sweep_at = 0.0
        elif pin.expires_at < self._next_sweep_at:
            self._next_sweep_at = pin.expires_at

    def restart(self) -> None:
        """Begin a new round at once, because the table was replaced."""
        self._next_sweep_at = 0.0
        self.cursor = None

    def repeat_round(self) -> None:
        """Begin a new round as soon as none is under way."""
        self._next_sweep_at = 0.0

    def is_due(self, now: float) -> bool:
        """Return whether a round is under way, or a record needs the sweep."""
        return self._is_round_due(now) or self._is_pin_due(now)

    def _is_round_due(self, now: float) -> bool:
        return now >= self._next_sweep_at or self.cursor is not None

    def _is_pin_due(self, now: float) -> bool:
        return bool(self._upcoming) and self._upcoming[0][0] <= round(now * MS_PER_S)

    def examine_due_pins(
        self, value_of: Callable[[SessionKey], bytes | None], now: float, limit: int
    ) -> SweepResult | None:
        """Examine up to `limit` noted pins; return None if none is due, or a round is.

        `value_of` returns the present record of a key, which may have changed since it was noted.
        """
        if self._is_round_due(now) or not self._is_pin_due(now):
            return None
        stored: dict[bytes, bytes] = {}
        for _ in range(min(limit, SWEEP_EXPIRED_MAX)):
            _, key = heapq.heappop(self._upcoming)
            if (value := value_of(key)) is not None:
                stored[key] = value
            if not self._is_pin_due(now):
                break
        return self._find_expired(stored.items(), now)

    def examine(
        self, stored: Sequence[tuple[bytes, bytes]], last_key: SessionKey | None, now: float
    ) -> SweepResult:
        """Examine the page of records after `cursor`; `last_key` is None if it ends the table."""
        if self.cursor is None:  # A round begins.
            self._next_sweep_at = math.inf
            self._upcoming.clear()
            self._names.begin_collection()
        if self._names.unmarked_count:
            self._names.mark(name_numbers_in(value for _, value in stored))
        result = self._find_expired(stored, now)
        self.cursor = last_key if result.stopped_after is None else result.stopped_after
        return result

    def _find_expired(self, stored: Iterable[tuple[bytes, bytes]], now: float) -> SweepResult:
        """Call `find_expired`, and note when its records are due again."""
        result = find_expired(
            stored, prolongs=self._prolongs, now=now, next_round_at=self._next_sweep_at
        )
        self._next_sweep_at = min(self._next_sweep_at, result.next_sweep_at)
        for pin in result.upcoming:
            heapq.heappush(self._upcoming, pin)
        if len(self._upcoming) > UPCOMING_PINS_MAX:
            # Keep the earlier half, and leave the others to a round.
            self._upcoming.sort(key=itemgetter(0))
            first_dropped_ms, _ = self._upcoming[UPCOMING_PINS_MAX // 2]
            del self._upcoming[UPCOMING_PINS_MAX // 2 :]
            heapq.heapify(self._upcoming)
            self._next_sweep_at = min(self._next_sweep_at, first_dropped_ms / MS_PER_S)
        return result
