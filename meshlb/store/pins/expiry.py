"""Decides which stored pins the periodic sweep flags as expired or removes.

An expired pin is first flagged, which means that it no longer counts for its backend. It is removed
after a grace period, because another node may still have been using it. A tombstone, the record of
an unpinned key, is removed when it expires, unless it is prolonged before that. Live provisional
pins, which one node has made alone, are reported because the cluster has yet to agree on them.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from typing import Final

from meshlb.core.pins.pin import GRACE_S_MAX, MS_PER_S, TOMBSTONE_EXTEND_BELOW_S, Pin
from meshlb.model import SessionKey
from meshlb.records import dataclass
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import (
    EXPIRED_FLAG,
    RANK_BITS,
    TOMBSTONE,
    VALUE,
    has_valid_length,
    name_numbers_in,
    with_expired_flag,
)

SWEEP_PINS_MAX: Final = 1_000
"""The records that one step of the sweep examines, in about half a millisecond."""

SWEEP_EXPIRED_MAX: Final = 1_000
"""The most expired records in one step of the sweep; each costs some microseconds more."""

SWEEP_PAUSE_S_MAX: Final = 60.0
"""The longest time between two sweeps of a store in which no record is due."""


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
    next_sweep_at: float = 0.0
    """The table time at which the sweep has to examine these records again."""

    def __len__(self) -> int:
        """The number of records that are removed, or flagged as expired."""
        return len(self.removed) + len(self.newly_flagged)


def find_expired(
    stored: Iterable[tuple[bytes, bytes]], *, prolongs: Callable[[SessionKey], bool], now: float
) -> SweepResult:
    """Examine records in the order of their keys, and return what to do with them.

    Args:
        stored: the keys with their packed pins.
        prolongs: called for each tombstone that expires soon; returns True if it has extended the
            tombstone's life, lest an absent member bring the old pin back.
        now: table time, the clock by which pins expire.
    """
    now_ms = round(now * MS_PER_S)
    grace_ms = now_ms - round((now - GRACE_S_MAX) * MS_PER_S)
    prolong_within_ms = round((now + TOMBSTONE_EXTEND_BELOW_S) * MS_PER_S) - now_ms
    result = SweepResult()
    next_sweep_ms = round((now + SWEEP_PAUSE_S_MAX) * MS_PER_S)

    for key, value in stored:
        if not has_valid_length(value):  # The record is damaged.
            result.removed[SessionKey(key)] = value
        else:
            _, expiry_and_pool, _, backend, flags = VALUE.unpack_from(value)
            expiry_ms = expiry_and_pool >> 16
            if backend == TOMBSTONE:
                next_sweep_ms = min(next_sweep_ms, expiry_ms - prolong_within_ms)
                expires_soon = expiry_ms - prolong_within_ms <= now_ms
                if expires_soon and not prolongs(SessionKey(key)) and expiry_ms <= now_ms:
                    result.removed[SessionKey(key)] = value
            elif expiry_ms > now_ms:
                if not flags & RANK_BITS:  # The pin is provisional: only an agreed one has a rank.
                    result.provisional.append(SessionKey(key))
                    next_sweep_ms = now_ms  # Keep reporting it until it is agreed on.
                elif expiry_ms < next_sweep_ms:
                    next_sweep_ms = expiry_ms
                continue
            else:  # The pin has expired.
                next_sweep_ms = min(next_sweep_ms, expiry_ms + grace_ms)
                if not flags & EXPIRED_FLAG:
                    result.no_longer_counted.append(value)
                if expiry_ms + grace_ms <= now_ms:
                    result.removed[SessionKey(key)] = value
                elif not flags & EXPIRED_FLAG:
                    result.newly_flagged.append((SessionKey(key), with_expired_flag(value)))
        if len(result) >= SWEEP_EXPIRED_MAX:
            result.stopped_after = SessionKey(key)
            break

    result.next_sweep_at = now if result else next_sweep_ms / MS_PER_S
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
        """The earliest table time at which a record seen so far needs the sweep; 0 for at once."""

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

    def is_due(self, now: float) -> bool:
        """Return whether a round is under way, or a record needs one."""
        return now >= self._next_sweep_at or self.cursor is not None

    def examine(
        self, stored: Sequence[tuple[bytes, bytes]], last_key: SessionKey | None, now: float
    ) -> SweepResult:
        """Examine the page of records after `cursor`; `last_key` is None if it ends the table."""
        if self.cursor is None:  # A round begins.
            self._next_sweep_at = math.inf
            self._names.begin_collection()
        if self._names.unmarked_count:
            self._names.mark(name_numbers_in(value for _, value in stored))
        result = find_expired(stored, prolongs=self._prolongs, now=now)
        self._next_sweep_at = min(self._next_sweep_at, result.next_sweep_at)
        self.cursor = last_key if result.stopped_after is None else result.stopped_after
        return result
