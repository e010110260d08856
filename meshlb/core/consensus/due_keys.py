"""Keys that need attention later: expiring values, deletions, and changes made by a minority.

These in-memory indexes spare `upkeep` a scan of the whole store (a *walk*), which is needed when
they may lack a key: after a start, when a list is full, or when distant expiries come near. A
*deletion* is a tombstone. A *stale* key needs a read repair. An *unshared* key was created while
this member had no peer, so no peer needs its tombstone.
"""

import math
from collections.abc import Sized
from typing import Final

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.consensus.value import Record

EXPIRIES_MAX: Final = 262_144
"""The most values whose expiry is remembered; a walk through the records finds the others."""

DISTANT_EXPIRIES_MAX: Final = EXPIRIES_MAX // 2
"""Beyond so many, only expiries that come soon are remembered. Otherwise distant ones would take
all the room, and values that are due would wait for a walk."""

DELETIONS_MAX: Final = 65_536
"""The most deletions remembered that other voters may not know of; a walk finds the others."""

STALE_MAX: Final = 65_536
"""The most keys remembered whose record may not be the majority's; a walk finds the others."""

UNSHARED_MAX: Final = EXPIRIES_MAX
"""The most keys remembered that no peer can have; the deletions of further ones are kept."""

DELETION_BYTES: Final = 100
"""The approximate room that a deletion takes on disk in addition to its key."""


def deletion_bytes(key: bytes) -> int:
    """Return the approximate room that the deletion of `key` takes on disk."""
    return len(key) + DELETION_BYTES


class DueKeys:
    """The keys whose records will need attention."""

    def __init__(self) -> None:
        self.expiries = KeyTimers[bytes]()
        """The times at which values may expire, in milliseconds of the wall clock."""
        self.soon_ms = 0.0
        """The time up to which an expiry cannot wait for the next walk."""
        self.distant_ms = math.inf
        """The earliest expiry that was left to a later walk."""
        self.deletions: dict[bytes, int] = {}
        """Keys whose record has no value, the earliest first, with the `period` of the deletion."""
        self._listed_bytes = 0
        self.unlisted_bytes = 0
        """The size of the tombstones that a walk has found, but that did not fit `deletions`."""
        self.deletions_bytes_max = math.inf
        """The room for deletions that are kept for absent voters."""
        self._unshared: set[bytes] | None = None
        """Keys that were created since the last peer was lost; None while there is a peer."""
        self.unshared_deletions: dict[bytes, int] = {}
        """The unshared keys that were deleted again, as in `deletions`."""
        self.period = 0
        """A coarse clock for the age of tombstones, which grows every `upkeep.FORGET_AFTER_S`."""
        self.stale: dict[bytes, None] = {}
        """Keys changed by a minority, and those whose last change this member refused."""
        self.is_complete = False
        """Whether these lists contain all such keys, except for distant expiries."""
        self.has_all_stale = False
        """Whether `stale` is complete; a large store never has room for all expiries."""

    @property
    def needs_walk(self) -> bool:
        """Whether the lists may lack a key that needs attention soon."""
        return not self.is_complete or self.distant_ms <= self.soon_ms

    @property
    def has_room_for_deletions(self) -> bool:
        """Whether the deletions on disk, as far as they were found, are within their limit."""
        return self._listed_bytes + self.unlisted_bytes <= self.deletions_bytes_max

    def set_isolated(self, *, is_isolated: bool) -> None:
        """Set whether this member is a minority without any peer that could copy its records."""
        if not is_isolated:
            self._unshared = None
            self.unshared_deletions = {}
        elif self._unshared is None:
            self._unshared = set()

    def created(self, key: bytes) -> None:
        """Note that a minority creates `key`. If no peer gets the value, none needs a tombstone.

        While there is room, the tombstone is kept all the same, because it outranks an earlier
        value that another minority may have given the same key.
        """
        unshared = self._unshared
        if (
            unshared is not None
            and len(unshared) < UNSHARED_MAX
            and not self.has_room_for_deletions
        ):
            unshared.add(key)

    def put(self, key: bytes, record: Record) -> None:
        """Update the lists after `record` has become the record of `key`."""
        value = record.value
        if key in self.deletions or key in self.stale:
            self._unlist(key)
        if self._unshared and key in self._unshared:
            self.unshared_deletions.pop(key, None)
            if value is None:
                self.unshared_deletions[key] = self.period
        if record.accepted.stamp:
            self.mark_stale(key)
        if value is None and self._has_room(self.deletions, DELETIONS_MAX):
            self.deletions[key] = self.period
            self._listed_bytes += deletion_bytes(key)
        if value is not None and value.expires_at_ms:
            self.expires(key, value.expires_at_ms)

    def mark_stale(self, key: bytes) -> None:
        """Schedule a read repair of `key`, whose record may not be what a majority has."""
        if self._has_room(self.stale, STALE_MAX):
            self.stale[key] = None
        else:
            self.has_all_stale = False

    def _has_room(self, keys: Sized, keys_max: int) -> bool:
        self.is_complete = self.is_complete and len(keys) < keys_max
        return len(keys) < keys_max

    def expires(self, key: bytes, at_ms: int) -> None:
        """Schedule a check of `key`; only the earliest time is kept.

        Most expiries are postponed many times, so storing each of them would be wasteful.
        """
        known = self.expiries.get(key)
        if known is None and at_ms > self.soon_ms and len(self.expiries) >= DISTANT_EXPIRIES_MAX:
            self.distant_ms = min(self.distant_ms, at_ms)
            return
        if known is None and not self._has_room(self.expiries, EXPIRIES_MAX):
            return
        if known is None or known > at_ms:
            self.expiries.set(key, at_ms)

    def drop(self, key: bytes) -> None:
        """Update the lists after the record of `key` was removed."""
        self._unlist(key)
        self.expiries.clear(key)
        if self._unshared:
            self._unshared.discard(key)
            self.unshared_deletions.pop(key, None)

    def _unlist(self, key: bytes) -> None:
        if self.deletions.pop(key, None) is not None:
            self._listed_bytes -= deletion_bytes(key)
        self.stale.pop(key, None)
