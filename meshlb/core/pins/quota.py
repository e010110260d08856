"""Keeps a flood of new session keys from filling the disk with pins.

Anybody can make up session keys, so the number of records on disk has a limit, which follows the
free space. Nothing is deleted to meet it, because peers would bring it back. Instead the limit
decides what happens to new keys:

    below half of the limit   every pin gets its full ttl, and is written to disk
    from half of the limit    a key that a client may have made up gets a trial pin, in memory
    at the limit              the pins of all new keys wait in memory until there is disk space

A trial pin is an ordinary pin with a short lifetime. So it expires at every member, of whichever
release, and the next use anywhere gives it the full ttl. Trial pins only evict each other.

All times are table time: the wall-clock time at which the process started, plus the monotonic time
since.

Spec: protocol/spec/pins.md, "Room".
"""

import sys
from bisect import insort
from collections import Counter, OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Final

from meshlb.core.pins.digest import bucket_of, record_hash
from meshlb.core.pins.pin import GRACE_S_MAX, Pin, touch_interval_s
from meshlb.model import BackendId, SessionKey
from meshlb.wire.limits import BUCKETS

PIN_BYTES: Final = 128
"""The disk space for one record, with its share of half-empty and free pages."""

RECORDS_MIN: Final = 1_024
"""The lowest limit on the number of records; so few take no space worth saving."""

TRIAL_S: Final = 120.0
"""The idle lifetime of a trial pin, which a possibly made-up key gets when disk space is short."""

NOW_LAG_S: Final = 10.0
"""How far `PinQuota.now` may lag behind the real time, which makes a trial pin seem to have more
time left.
"""

TRIAL_PINS_MAX = 65_536
"""The most trial pins in memory. Beyond that, the oldest is forgotten."""

WAITING_PINS_MAX = 262_144
"""The most other pins in memory, which wait for disk space. Beyond that, the one that was touched
longest ago is forgotten.
"""

SWEEP_BATCH_PINS: Final = 1_000
"""How many pins in memory one step of the sweep examines; that takes a few milliseconds."""


def records_max(available_bytes: int) -> int:
    """Return the record limit for a store that can grow to this size; half is for other data."""
    return max(RECORDS_MIN, available_bytes // 2 // PIN_BYTES)


def is_trial_pin(expires_at: float, now: float) -> bool:
    """Return whether a pin counts as a trial pin. No flag says so, only the early expiry."""
    return expires_at <= now + TRIAL_S + NOW_LAG_S


class PinQuota:
    """The limit on one store's records on disk, and the pins that it keeps in memory instead.

    Attributes:
        records_max: the limit.
        records: the number of records on disk or on their way there.
        now: when the store last measured these two.
        is_disk_failing: whether the store cannot be written at all, so that any pin on disk may
            have a later version in the store's memory.
        trial: the trial pins in memory, oldest first.
        waiting: the other pins in memory, which wait for disk space, oldest first.
        counts: the number of pins in memory for each backend.
        checksums: by bucket, the XOR of the hashes of its pins in memory. A bucket is a range of
            keys; members compare their tables by one checksum for each.
    """

    def __init__(self) -> None:
        self.records_max = sys.maxsize
        self.records = 0
        self.now = 0.0
        self.is_disk_failing = False
        self.trial: OrderedDict[SessionKey, Pin] = OrderedDict()
        self.waiting: OrderedDict[SessionKey, Pin] = OrderedDict()
        self.counts: Counter[BackendId] = Counter()
        self.checksums: dict[int, int] = {}
        self._keys_by_bucket: dict[int, list[SessionKey]] = {}
        """The keys of each bucket, in order."""
        self._sweep_cursor: SessionKey | None = None
        """The last key that `next_sweep_batch` has returned; None to begin with the first."""

    @property
    def is_half_full(self) -> bool:
        """Whether half of the quota is used.

        The other half is reserved for keys that a backend has issued, or that were used again.
        """
        return self.records >= self.records_max // 2

    def fits_on_disk(self, pin: Pin) -> bool:
        """Return whether `pin` may get a new record on disk."""
        if not self.is_half_full:
            return True
        return self.records < self.records_max and not is_trial_pin(pin.expires_at, self.now)

    def would_evict(self, expires_at: float) -> bool:
        """Return whether a new pin with this expiry would make the node forget another one."""
        if is_trial_pin(expires_at, self.now):
            return len(self.trial) >= TRIAL_PINS_MAX
        return len(self.waiting) >= WAITING_PINS_MAX

    def get(self, key: SessionKey) -> Pin | None:
        """Return the pin of `key` if it is in memory."""
        return self.trial.get(key) or self.waiting.get(key)

    def add(self, key: SessionKey, pin: Pin) -> SessionKey | None:
        """Add the pin of a key that has none in memory; return a key for the caller to evict."""
        pins = self.trial if is_trial_pin(pin.expires_at, self.now) else self.waiting
        evicted_key = next(iter(pins)) if self.would_evict(pin.expires_at) else None
        pins[key], bucket = pin, bucket_of(key)
        insort(self._keys_by_bucket.setdefault(bucket, []), key)
        self.checksums[bucket] = self.checksums.get(bucket, 0) ^ record_hash(key, pin)
        self.counts[pin.pool, pin.backend] += 1
        return evicted_key

    def pop(self, key: SessionKey) -> Pin:
        """Remove the pin of `key`, and return it."""
        pins = self.trial if key in self.trial else self.waiting
        pin = pins.pop(key)
        bucket = bucket_of(key)
        if not pins:
            pins.clear()  # This frees its hash table.

        self._keys_by_bucket[bucket].remove(key)
        self.checksums[bucket] ^= record_hash(key, pin)
        if not self._keys_by_bucket[bucket]:
            del self._keys_by_bucket[bucket], self.checksums[bucket]

        self.counts[pin.pool, pin.backend] -= 1
        if not self.counts[pin.pool, pin.backend]:
            del self.counts[pin.pool, pin.backend]
        return pin

    def between(
        self, after: SessionKey | None, upto: SessionKey | None
    ) -> Iterator[tuple[SessionKey, Pin]]:
        """Yield the pins in memory with `after` < key <= `upto`, in order; None is no limit."""
        if not self._keys_by_bucket:
            return
        first_bucket = bucket_of(after) if after else 0
        end_bucket = bucket_of(upto) + 1 if upto else BUCKETS
        for bucket in range(first_bucket, end_bucket):
            for key in self._keys_by_bucket.get(bucket, ()):
                if (not after or key > after) and (not upto or key <= upto):
                    yield key, self.trial.get(key) or self.waiting[key]

    def next_sweep_batch(self) -> list[tuple[SessionKey, Pin]]:
        """Return the next few pins in memory for the sweep; after the last one, begin again.

        The sweep drops those that are past their grace period, and writes others to disk if they
        fit.
        """
        page = list(islice(self.between(self._sweep_cursor, None), SWEEP_BATCH_PINS))
        self._sweep_cursor = page[-1][0] if len(page) == SWEEP_BATCH_PINS else None
        return page

    def is_past_grace(self, key: SessionKey, pin: Pin) -> bool:
        """Return whether a pin in memory has expired, and its grace period is over.

        During that period another node may have used the pin, and not have reported that yet.
        """
        grace_s = touch_interval_s(TRIAL_S + NOW_LAG_S) if key in self.trial else GRACE_S_MAX
        return pin.expires_at + grace_s <= self.now
