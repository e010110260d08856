"""Checksums of a table's 4,096 buckets, by which two members find the keys on which they differ.

Suppose a member has missed one pin of a million. Only one checksum then differs from its peer's, so
they compare some 250 keys in place of the whole table. A store updates the checksums with each
write.

A bucket is the range of keys that start with the same 12 bits. Its checksum is the XOR of the
hashes of all its records, so their order does not matter, and a record is removed by the same
operation that adds it.

A hash covers the fields that decide a merge, but not the lifetime, so a touch changes no hash.
Expired pins and tombstones are included for as long as they are in the table, which differs a
little from member to member. So equal checksums prove equal tables; if the checksums of a bucket
differ, only its live records are compared one by one (`live_hash`).

Spec: protocol/spec/replication.md, "Digests".
"""

import functools
import hashlib
import operator
import struct
from array import array
from collections.abc import Callable, Iterable
from typing import cast

from meshlb.core.affinity.table import CHANGE_COUNTERS, counter_index_of
from meshlb.core.pins.pin import Pin, same_pin
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.wire.limits import BUCKETS
from meshlb.wire.messages import BucketNumber, Hash64

HASH_BYTES = 8
BUCKET_BITS = 12

NAMES_CACHED_MAX = 4_096
"""The maximum number of combinations of names whose encoding is cached."""

_from_big = cast("Callable[[bytes, str], Hash64]", int.from_bytes)
_EMPTY = hashlib.blake2b(digest_size=HASH_BYTES, person=b"meshlb-bucket")
_FIXED = struct.Struct(">16sQBQ")
_NO_RECORDS = (0,) * BUCKETS
_SHIFT = 8 * SESSION_KEY_BYTES - BUCKET_BITS

assert 1 << BUCKET_BITS == BUCKETS


def bucket_of(key: SessionKey) -> BucketNumber:
    """Return the bucket of a key."""
    return BucketNumber(key[0] << 4 | key[1] >> 4)


def bucket_range(bucket: BucketNumber) -> tuple[SessionKey, SessionKey]:
    """Return the first and the last key that can be in a bucket."""
    first = bucket << _SHIFT
    beyond_last = (bucket + 1) << _SHIFT
    return _key(first), _key(beyond_last - 1)


def before(key: SessionKey) -> SessionKey | None:
    """Return the key right before `key`: a scan that starts after it begins with `key`."""
    number = int.from_bytes(key, "big")
    return _key(number - 1) if number else None


def _key(number: int) -> SessionKey:
    return SessionKey(number.to_bytes(SESSION_KEY_BYTES, "big"))


def record_hash(key: SessionKey, pin: Pin) -> Hash64:
    """Return 64 bits that differ if two records of a key differ in more than their lifetime."""
    state = _EMPTY.copy()  # takes half as long as a new one
    state.update(
        _FIXED.pack(key, pin.epoch, pin.rank, pin.stamp_ms)
        + _named(pin.backend, pin.claimer, pin.pool, pin.by)
    )
    return _from_big(state.digest(), "big")


@functools.lru_cache(NAMES_CACHED_MAX)
def _named(*names: str) -> bytes:
    """Return a record's names as bytes; they are cached, for millions of records share a few."""
    return "\0".join(names).encode()


def live_hash(records: Iterable[tuple[SessionKey, Pin]], now: float) -> Hash64:
    """Return the XOR of the hashes of all live records at table time `now`, even tombstones."""
    total = 0
    for key, pin in records:
        if pin.expires_at > now:
            total ^= record_hash(key, pin)
    return Hash64(total)


class Buckets:
    """The checksums of the buckets of one table.

    Attributes:
        changed: the buckets whose checksums have changed; the store clears it once it has saved
            them.
        change_counters: see `core.affinity.table.StickTable`.
        moved: the indices in `change_counters` of the counters that have changed; a reader may
            clear it.
        on_moved, on_restart: called just before a key gets another pin, or all keys may.
    """

    def __init__(self, checksums: Iterable[int] = _NO_RECORDS) -> None:
        """Start with the `checksums` of a table that already has records."""
        self.changed: set[int] = set()
        self.change_counters = memoryview(array("Q", [0]) * CHANGE_COUNTERS)
        self.moved: set[int] = set()
        self.on_moved: Callable[[SessionKey, Pin, Pin], None] = lambda key, old, new: None
        self.on_restart: Callable[[], None] = lambda: None
        self.restart(checksums)

    def restart(self, checksums: Iterable[int]) -> None:
        """Switch to another table, which has these `checksums`."""
        self.change_counters[0] += 1
        self.on_restart()
        self._checksums = array("Q", checksums)
        assert len(self._checksums) == BUCKETS
        self._total = functools.reduce(operator.xor, self._checksums, 0)
        self.changed.clear()

    @property
    def total(self) -> Hash64:
        return Hash64(self._total)

    def checksums(self) -> tuple[Hash64, ...]:
        return tuple(map(Hash64, self._checksums))

    def checksum_of(self, bucket: int) -> Hash64:
        return Hash64(self._checksums[bucket])

    def packed(self) -> bytes:
        """Return all checksums, 8 bytes each, in the byte order of this machine."""
        return self._checksums.tobytes()

    def differing(self, theirs: Iterable[int]) -> list[BucketNumber]:
        return [
            BucketNumber(number)
            for number, (mine, their) in enumerate(zip(self._checksums, theirs, strict=True))
            if mine != their
        ]

    def replace(self, key: SessionKey, old: Pin | None, new: Pin | None) -> None:
        """Replace the record `old` of `key` by `new` in the checksums; None means no record."""
        if old is not None and new is not None:
            if same_pin(old, new):
                return
            place = counter_index_of(self.change_counters, key)
            self.change_counters[place] += 1
            self.moved.add(place)
            self.on_moved(key, old, new)
        if old is not None:
            self.flip(key, old)
        self.flip(key, new)

    def flip(self, key: SessionKey, pin: Pin | None) -> None:
        """Add a record to the checksums, or remove it; None means no record."""
        if pin is None:
            return
        changed = record_hash(key, pin)
        bucket = key[0] << 4 | key[1] >> 4
        self._checksums[bucket] ^= changed
        self._total ^= changed
        self.changed.add(bucket)
