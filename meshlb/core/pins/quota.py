"""Keeps a flood of new session keys from filling the disk with pins.

Anybody can make up session keys, so the number of records on disk has a bound, which follows the
free space. Nothing is deleted to meet it, because peers would bring it back. Instead it decides
what happens to new keys:

    below half of the bound   every pin gets its whole ttl, and is written
    from half (*crowded*)     a key that only a client has named gets a *trial pin* in memory
    at the bound              the pins of all new keys wait in memory until there is room

A trial pin is an ordinary pin with a short lifetime. So it ends at every member, of whichever
release, and the next use anywhere gives it the whole ttl. Trial pins only displace each other.

All times are table time (see `pin`).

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
"""The idle lifetime of a trial pin."""

LAG_S: Final = 10.0
"""How far `PinQuota.now` may be behind, so that a trial pin seems to live longer."""

TRIAL_PINS_MAX = 65_536
"""The trial pins in memory; with one more, the oldest is forgotten."""

WAITING_PINS_MAX = 262_144
"""The other pins in memory; with one more, the one that was touched longest ago is forgotten."""

REVIEW_PINS: Final = 1_000
"""The pins in memory that one step examines, in a few milliseconds."""


def records_max(available_bytes: int) -> int:
    """Return the record limit if the store can grow to this size; half is left for values."""
    return max(RECORDS_MIN, available_bytes // 2 // PIN_BYTES)


def is_on_trial(expires_at: float, now: float) -> bool:
    """Return whether a pin expires as soon as a trial pin does."""
    return expires_at <= now + TRIAL_S + LAG_S


class PinQuota:
    """The bound of one store, and the pins of its table that have no record on disk.

    Attributes:
        records_max, records: the bound, and the records on disk or on their way there.
        now: when the store last measured these.
        trial, waiting: the trial pins and the other pins in memory, oldest first.
        counts: their number for each backend.
        checksums: their part of the checksum of each bucket.
    """

    def __init__(self) -> None:
        self.records_max = sys.maxsize
        self.records = 0
        self.now = 0.0
        self.trial: OrderedDict[SessionKey, Pin] = OrderedDict()
        self.waiting: OrderedDict[SessionKey, Pin] = OrderedDict()
        self.counts: Counter[BackendId] = Counter()
        self.checksums: dict[int, int] = {}
        self._keys: dict[int, list[SessionKey]] = {}
        """The keys of each bucket, in order."""
        self._reviewed: SessionKey | None = None

    @property
    def is_crowded(self) -> bool:
        """Whether the rest of the quota is reserved for keys that were issued or came back."""
        return self.records >= self.records_max // 2

    def fits_on_disk(self, pin: Pin) -> bool:
        """Return whether `pin` may get a new record on disk."""
        if not self.is_crowded:
            return True
        return self.records < self.records_max and not is_on_trial(pin.expires_at, self.now)

    def would_displace(self, expires_at: float) -> bool:
        """Return whether a new pin with this expiry would make the node forget another one."""
        if is_on_trial(expires_at, self.now):
            return len(self.trial) >= TRIAL_PINS_MAX
        return len(self.waiting) >= WAITING_PINS_MAX

    def get(self, key: SessionKey) -> Pin | None:
        """Return the pin of `key` if it is in memory."""
        return self.trial.get(key) or self.waiting.get(key)

    def add(self, key: SessionKey, pin: Pin) -> SessionKey | None:
        """Keep the pin of a key that has none here; return a key that has to be forgotten now."""
        pins = self.trial if is_on_trial(pin.expires_at, self.now) else self.waiting
        oldest = next(iter(pins)) if self.would_displace(pin.expires_at) else None
        pins[key], bucket = pin, bucket_of(key)
        insort(self._keys.setdefault(bucket, []), key)
        self.checksums[bucket] = self.checksums.get(bucket, 0) ^ record_hash(key, pin)
        self.counts[pin.pool, pin.backend] += 1
        return oldest

    def pop(self, key: SessionKey) -> Pin:
        """Remove the pin of `key`, and return it."""
        pins = self.trial if key in self.trial else self.waiting
        pin = pins.pop(key)
        bucket = bucket_of(key)
        if not pins:
            pins.clear()  # This frees its hash table.
        self._keys[bucket].remove(key)
        self.checksums[bucket] ^= record_hash(key, pin)
        if not self._keys[bucket]:
            del self._keys[bucket], self.checksums[bucket]
        self.counts[pin.pool, pin.backend] -= 1
        if not self.counts[pin.pool, pin.backend]:
            del self.counts[pin.pool, pin.backend]
        return pin

    def between(
        self, after: SessionKey | None, upto: SessionKey | None
    ) -> Iterator[tuple[SessionKey, Pin]]:
        """Yield the pins after one key and up to another, in order; None is no limit."""
        if not self._keys:
            return
        first = bucket_of(after) if after else 0
        end = bucket_of(upto) + 1 if upto else BUCKETS
        for bucket in range(first, end):
            for key in self._keys.get(bucket, ()):
                if (not after or key > after) and (not upto or key <= upto):
                    yield key, self.trial.get(key) or self.waiting[key]

    def review(self) -> list[tuple[SessionKey, Pin]]:
        """Return the next few pins; after the last one, begin again."""
        page = list(islice(self.between(self._reviewed, None), REVIEW_PINS))
        self._reviewed = page[-1][0] if len(page) == REVIEW_PINS else None
        return page

    def has_ended(self, key: SessionKey, pin: Pin) -> bool:
        """Return whether a pin in memory is past its grace period."""
        grace_s = touch_interval_s(TRIAL_S + LAG_S) if key in self.trial else GRACE_S_MAX
        return pin.expires_at + grace_s <= self.now
