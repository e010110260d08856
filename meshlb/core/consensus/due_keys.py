"""In-memory indexes of the keys that need background work: expiry, tombstone removal, repair.

They spare `upkeep` a scan of the whole store. The indexes are bounded, so a scan is still needed
when they may lack a key: after a start, when an index is full, or when expiries that were too
distant to be indexed come near.

A member is in a minority while it cannot reach most voters. What it changes then gets a timestamp
(`stamp`), and needs a read repair later: a read, which has the voters agree on the key's value.
"""

import math
from collections.abc import Sized
from typing import Final

from meshlb.core.clock.timers import KeyTimers
from meshlb.core.consensus.value import Record

EXPIRIES_MAX: Final = 262_144
"""The most values whose expiry is indexed; a scan of the store finds the others."""

DISTANT_EXPIRIES_MAX: Final = EXPIRIES_MAX // 2
"""The size of the index from which it takes only expiries that come soon. Otherwise distant ones
would fill it, and values that are due would wait for a scan.
"""

TOMBSTONES_MAX: Final = 65_536
"""The most tombstones that are indexed; a scan finds the others."""

STALE_MAX: Final = 65_536
"""The most keys that are indexed for a read repair; a scan finds the others."""

UNSHARED_MAX: Final = EXPIRIES_MAX
"""The most keys that are tracked as unknown to all peers; the tombstones of further ones are kept.
"""

TOMBSTONE_BYTES: Final = 100
"""The approximate disk space of a tombstone, in addition to its key."""


def tombstone_bytes(key: bytes) -> int:
    """Return the approximate disk space that the tombstone of `key` takes."""
    return len(key) + TOMBSTONE_BYTES


class DueKeys:
    """The keys whose records will need attention."""

    def __init__(self) -> None:
        self.expiries = KeyTimers[bytes]()
        """The times at which values may expire, in milliseconds of the wall clock."""
        self.horizon_ms = 0.0
        """The time up to which an expiry has to be indexed, because it cannot wait for the next
        scan.
        """
        self.first_unindexed_expiry_ms = math.inf
        """The earliest expiry that was not indexed, but left to a later scan."""
        self.tombstones: dict[bytes, int] = {}
        """The keys whose record has no value, the oldest first, each with the `period` of its
        deletion.
        """
        self._indexed_bytes = 0
        """The disk space of the tombstones in `tombstones`."""
        self.unindexed_bytes = 0
        """The size of the tombstones that a scan has found, but that did not fit into `tombstones`.
        """
        self.tombstone_bytes_max = math.inf
        """The disk quota for tombstones, which pile up while a voter is absent."""
        self._unshared: set[bytes] | None = None
        """Keys that no peer can have, as they were created in isolation; None while there is a
        peer.
        """
        self.unshared_tombstones: dict[bytes, int] = {}
        """The deleted keys of `_unshared`, each with its `period`; no peer needs their tombstones.
        """
        self.period = 0
        """A coarse clock for the age of tombstones, which grows every `upkeep.FORGET_AFTER_S`."""
        self.stale_keys: dict[bytes, None] = {}
        """The keys that need a read repair, as an ordered set: those changed in a minority, and
        those whose last Accept this member refused.
        """
        self.is_complete = False
        """Whether the indexes contain all keys that belong there, except for distant expiries."""
        self.has_all_stale_keys = False
        """Whether `stale_keys` is complete. In a large store `is_complete` is no guide to that,
        because the expiries may never all fit.
        """

    @property
    def needs_scan(self) -> bool:
        """Whether the indexes may lack a key that needs attention soon."""
        return not self.is_complete or self.first_unindexed_expiry_ms <= self.horizon_ms

    @property
    def tombstones_fit_quota(self) -> bool:
        """Whether the tombstones on disk, as far as they were found, are within their quota."""
        return self._indexed_bytes + self.unindexed_bytes <= self.tombstone_bytes_max

    def set_isolated(self, *, is_isolated: bool) -> None:
        """Set whether this member is in a minority, with no peer that could copy its records."""
        if not is_isolated:
            self._unshared = None
            self.unshared_tombstones = {}
        elif self._unshared is None:
            self._unshared = set()

    def on_created_in_minority(self, key: bytes) -> None:
        """Note that this member creates `key` in a minority.

        If no peer gets the value, no peer needs its tombstone. But the key is tracked only once the
        quota for tombstones is used up. Until then its tombstone is worth keeping, because it
        outranks an earlier value that another minority may have given the same key.
        """
        unshared = self._unshared
        if unshared is not None and len(unshared) < UNSHARED_MAX and not self.tombstones_fit_quota:
            unshared.add(key)

    def put(self, key: bytes, record: Record) -> None:
        """Update the indexes after `record` has become the record of `key`."""
        value = record.value
        if key in self.tombstones or key in self.stale_keys:
            self._unindex(key)
        if self._unshared and key in self._unshared:
            self.unshared_tombstones.pop(key, None)
            if value is None:
                self.unshared_tombstones[key] = self.period
        if record.accepted.stamp:  # The record was changed without a majority.
            self.mark_stale(key)
        if value is None and self._check_capacity(self.tombstones, TOMBSTONES_MAX):
            self.tombstones[key] = self.period
            self._indexed_bytes += tombstone_bytes(key)
        if value is not None and value.expires_at_ms:
            self.schedule_expiry(key, value.expires_at_ms)

    def mark_stale(self, key: bytes) -> None:
        """Schedule a read repair of `key`, whose record may not be what a majority has."""
        if self._check_capacity(self.stale_keys, STALE_MAX):
            self.stale_keys[key] = None
        else:
            self.has_all_stale_keys = False

    def _check_capacity(self, keys: Sized, keys_max: int) -> bool:
        """Return whether the index `keys` can take another key; if not, clear `is_complete`."""
        self.is_complete = self.is_complete and len(keys) < keys_max
        return len(keys) < keys_max

    def schedule_expiry(self, key: bytes, at_ms: int) -> None:
        """Schedule a check of whether `key` has expired; only the earliest time is kept.

        Most expiries are postponed many times, so storing each new time would be wasteful.
        """
        scheduled_ms = self.expiries.get(key)
        if (
            scheduled_ms is None
            and at_ms > self.horizon_ms
            and len(self.expiries) >= DISTANT_EXPIRIES_MAX
        ):
            self.first_unindexed_expiry_ms = min(self.first_unindexed_expiry_ms, at_ms)
            return
        if scheduled_ms is None and not self._check_capacity(self.expiries, EXPIRIES_MAX):
            return
        if scheduled_ms is None or scheduled_ms > at_ms:
            self.expiries.set(key, at_ms)

    def drop(self, key: bytes) -> None:
        """Update the indexes after the record of `key` was removed."""
        self._unindex(key)
        self.expiries.clear(key)
        if self._unshared:
            self._unshared.discard(key)
            self.unshared_tombstones.pop(key, None)

    def _unindex(self, key: bytes) -> None:
        if self.tombstones.pop(key, None) is not None:
            self._indexed_bytes -= tombstone_bytes(key)
        self.stale_keys.pop(key, None)
