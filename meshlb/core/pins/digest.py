"""Checksums for anti-entropy: two members use them to find where their stick tables differ.

A table has 4,096 buckets, each with a checksum. Suppose a member has missed one pin (table entry)
of a million. Only one checksum then differs from its peer's, so they compare some 250 keys in place
of the whole table. The store updates the checksums with each write.

A bucket is the range of keys that start with the same 12 bits. Its checksum is the XOR of the
hashes of all its records, so their order does not matter, and a record is removed by the same
operation that adds it.

A hash covers the fields that decide a merge, but not the lifetime, so using a pin changes no hash.
Expired pins and tombstones are included for as long as they are in the table, which differs a
little from member to member. So equal checksums prove equal tables, but different ones do not prove
a difference: only the unexpired records of such a bucket are compared one by one (`live_hash`).

Spec: protocol/spec/replication.md, "Digests".
"""

import functools
import hashlib
import operator
import struct
from array import array
from collections.abc import Callable, Iterable, Mapping
from typing import cast

from meshlb.core.pins.change_counters import CHANGE_COUNTERS, counter_index_of
from meshlb.core.pins.pin import Pin, same_pin
from meshlb.hooks import Notification
from meshlb.model import SESSION_KEY_BYTES, SessionKey
from meshlb.wire.limits import BUCKETS
from meshlb.wire.messages import BucketNumber, Hash64

HASH_BYTES = 8
BUCKET_BITS = 12

NAMES_CACHED_MAX = 4_096
"""The maximum number of (backend, claimer, pool, key source) tuples whose bytes are cached."""

_hash_from_bytes = cast("Callable[[bytes, str], Hash64]", int.from_bytes)
_BLANK_HASHER = hashlib.blake2b(digest_size=HASH_BYTES, person=b"meshlb-bucket")
_FIXED_FIELDS = struct.Struct(">16sQBQ")
"""The hashed fields of a fixed size: key, epoch (version), rank (of agreement) and timestamp."""
_EMPTY_TABLE_CHECKSUMS = (0,) * BUCKETS
_BUCKET_SHIFT = 8 * SESSION_KEY_BYTES - BUCKET_BITS

assert 1 << BUCKET_BITS == BUCKETS

RecordHasher = Callable[[bytes, int, int], Hash64]
"""A function that returns the hash of a record from its key, epoch and stamp."""


def bucket_of(key: SessionKey) -> BucketNumber:
    """Return the bucket of a key, which is its first 12 bits."""
    return BucketNumber(key[0] << 4 | key[1] >> 4)


def bucket_range(bucket: BucketNumber) -> tuple[SessionKey, SessionKey]:
    """Return the first and the last key that can be in a bucket."""
    first = bucket << _BUCKET_SHIFT
    beyond_last = (bucket + 1) << _BUCKET_SHIFT
    return _key_from_int(first), _key_from_int(beyond_last - 1)


def key_before(key: SessionKey) -> SessionKey | None:
    """Return the key just before `key`, so that a scan after it includes `key`; None for zero."""
    number = int.from_bytes(key, "big")
    return _key_from_int(number - 1) if number else None


def _key_from_int(number: int) -> SessionKey:
    return SessionKey(number.to_bytes(SESSION_KEY_BYTES, "big"))


def record_hash(key: SessionKey, pin: Pin) -> Hash64:
    """Return 64 bits that differ if two records of a key differ in more than their lifetime."""
    hasher = _BLANK_HASHER.copy()  # Copying a hasher takes half as long as creating one.
    hasher.update(
        _FIXED_FIELDS.pack(key, pin.epoch, pin.rank, pin.stamp_ms)
        + _encode_names(pin.backend, pin.claimer, pin.pool, pin.by)
    )
    return _hash_from_bytes(hasher.digest(), "big")


def record_hasher(model: Pin) -> RecordHasher:
    """Return a `record_hash` that needs no `Pin`, for pins with the names and rank of `model`."""
    names = _encode_names(model.backend, model.claimer, model.pool, model.by)
    rank = int(model.rank)

    def hash_record(key: bytes, epoch: int, stamp_ms: int) -> Hash64:
        hasher = _BLANK_HASHER.copy()
        hasher.update(_FIXED_FIELDS.pack(key, epoch, rank, stamp_ms) + names)
        return _hash_from_bytes(hasher.digest(), "big")

    return hash_record


@functools.lru_cache(NAMES_CACHED_MAX)
def _encode_names(*names: str) -> bytes:
    """Return a record's names as bytes. Millions of records share a few, hence the cache."""
    return "\0".join(names).encode()


def live_hash(records: Iterable[tuple[SessionKey, Pin]], now: float) -> Hash64:
    """Return the XOR of the hashes of the pins and tombstones that have not expired at `now`."""
    total = 0
    for key, pin in records:
        if pin.expires_at > now:
            total ^= record_hash(key, pin)
    return Hash64(total)


class Buckets:
    """The bucket checksums of one table, and the counters that invalidate cached look-ups.

    Attributes:
        unsaved_buckets: the buckets whose checksums have changed; the store clears it once it has
            saved them.
        change_counters: one of them grows whenever the pin of a key is replaced by another, so that
            a cache can tell whether it is stale. The first is for all keys; each further one is for
            the keys that begin with the same two bytes.
        changed_counter_indices: the indices of the `change_counters` that have changed; a reader
            may clear it.
        on_moved: called with the key, the old and the new pin, just before a pin is replaced.
        on_reset: called just before the whole table is replaced.
    """

    def __init__(self, checksums: Iterable[int] = _EMPTY_TABLE_CHECKSUMS) -> None:
        """Start with the `checksums` of a table that already has records."""
        self.unsaved_buckets: set[int] = set()
        self.change_counters = memoryview(array("Q", [0]) * CHANGE_COUNTERS)
        self.changed_counter_indices: set[int] = set()
        self.on_moved: Notification[SessionKey, Pin, Pin] = Notification()
        self.on_reset: Notification[()] = Notification()
        self.reset(checksums)

    def reset(self, checksums: Iterable[int]) -> None:
        """Switch to another table, which has these `checksums`."""
        self.change_counters[0] += 1  # This invalidates the cached look-ups of all keys.
        self.on_reset.notify()
        self._checksums = array("Q", checksums)
        assert len(self._checksums) == BUCKETS
        self._total = functools.reduce(operator.xor, self._checksums, 0)
        self.unsaved_buckets.clear()

    @property
    def total(self) -> Hash64:
        """The checksum of the whole table: the XOR of those of all buckets."""
        return Hash64(self._total)

    def checksums(self) -> tuple[Hash64, ...]:
        return tuple(map(Hash64, self._checksums))

    def checksum_of(self, bucket: int) -> Hash64:
        return Hash64(self._checksums[bucket])

    def packed(self) -> bytes:
        """Return all checksums, 8 bytes each, in the byte order of this machine."""
        return self._checksums.tobytes()

    def differing(self, peer_checksums: Iterable[int]) -> list[BucketNumber]:
        """Return the buckets whose checksums differ from a peer's."""
        return [
            BucketNumber(number)
            for number, (own, peers) in enumerate(zip(self._checksums, peer_checksums, strict=True))
            if own != peers
        ]

    def replace(self, key: SessionKey, old: Pin | None, new: Pin | None) -> None:
        """Replace the record `old` of `key` by `new` in the checksums; None means no record."""
        if old is not None and new is not None:
            if same_pin(old, new):
                return  # Only the lifetime has changed, and that is not hashed.
            index = counter_index_of(self.change_counters, key)
            self.change_counters[index] += 1
            self.changed_counter_indices.add(index)
            self.on_moved.notify(key, old, new)
        if old is not None:
            self.toggle(key, old)
        self.toggle(key, new)

    def toggle(self, key: SessionKey, pin: Pin | None) -> None:
        """Add a record to the checksums, or remove it, which is the same XOR; None does nothing."""
        if pin is None:
            return
        hashed = record_hash(key, pin)
        bucket = key[0] << 4 | key[1] >> 4  # `bucket_of`, inlined
        self._checksums[bucket] ^= hashed
        self._total ^= hashed
        self.unsaved_buckets.add(bucket)

    def toggle_hashes(self, hashes: Mapping[bytes, int]) -> None:
        """Do as `toggle` for many records, whose hashes are known."""
        for key, hashed in hashes.items():
            bucket = key[0] << 4 | key[1] >> 4  # `bucket_of`, inlined
            self._checksums[bucket] ^= hashed
            self._total ^= hashed
            self.unsaved_buckets.add(bucket)
