"""Packs a pin into the 23 or 29 bytes that LMDB stores for its key.

    bytes   0-7    stamp in ms << 16 | name number of the claimer, the node that asked for the pin
    bytes   8-15   expiry in ms << 16 | name number of the pool
    bytes  16-19   epoch
    bytes  20-21   name number of the backend; 65,535 for a tombstone (an unpinned key)
    byte   22      flags: key source | rank << 4 | `EXPIRED_FLAG`
    bytes  23-28   deadline in ms, only if the pin has one

All numbers are little-endian, and `NameNumbers` maps name numbers to names. Using a pin postpones
its expiry, but not beyond the deadline, which comes from the option `max_age`. Both are in table
time, the clock by which pins expire. The stamp is when the pin was made, the epoch counts how often
its key was pinned again, and the rank says how firmly the cluster has agreed on it.
"""

import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from meshlb.core.pins.pin import MS_PER_S, NEVER, NO_BACKEND, Pin
from meshlb.model import BackendName, KeySource, NodeName, PoolName
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.wire.messages import Rank

FORMAT = 2
"""The version of this format; every change that an older program could not read raises it."""

EXPIRED_FLAG = 0x80
"""The flag of a pin that the sweep has found expired: it is still stored, but not counted."""

VALUE = struct.Struct("<QQIHB")
VALUE_BYTES = VALUE.size
DEADLINE_BYTES = 6
"""The size of the deadline, and also of the expiry."""
TOMBSTONE = NAMES_MAX
"""The backend number that marks a tombstone."""
_NAME_NUMBERS = struct.Struct("<H6xH10xH")
"""The numbers of the claimer, the pool and the backend."""
_SHARED_FIELDS = struct.Struct("<H6xH10xHB")
"""The fields in which few pins differ: those three numbers, and the flags."""
_FLAGS_OFFSET = VALUE_BYTES - 1
_SOURCE_MASK = 0x0F
_RANK_SHIFT = 4
_RANK_MASK = 0x03
RANK_BITS = _RANK_MASK << _RANK_SHIFT
"""The bits of the rank. If none is set, the cluster has not agreed on the pin."""
VALID_LENGTHS = (VALUE_BYTES, VALUE_BYTES + DEADLINE_BYTES)

_SOURCES = tuple(KeySource)
_SOURCE_NUMBERS = {source: number for number, source in enumerate(_SOURCES)}
_RANKS = tuple(Rank)

VALID_FLAGS = frozenset(
    source | rank << _RANK_SHIFT | expired_bit
    for source in range(len(_SOURCES))
    for rank in range(len(_RANKS))
    for expired_bit in (0, EXPIRED_FLAG)
)
"""All valid values of the flags byte."""


def pack(pin: Pin, names: NameNumbers) -> bytes:
    """Return the bytes to store for `pin`; names that `names` lacks get numbers.

    Raises:
        StoreError: all numbers of names are taken.
    """
    value = VALUE.pack(
        pin.stamp_ms << 16 | names.numbers[pin.claimer],
        round(pin.expires_at * MS_PER_S) << 16 | names.numbers[pin.pool],
        pin.epoch,
        names.numbers[pin.backend] if pin.backend else TOMBSTONE,
        _SOURCE_NUMBERS[pin.by] | pin.rank << _RANK_SHIFT,
    )
    if pin.ends_at == NEVER:
        return value
    return value + round(pin.ends_at * MS_PER_S).to_bytes(DEADLINE_BYTES, "little")


def unpack(value: bytes, names: NameNumbers | Mapping[int, str]) -> Pin:
    """Return the pin that `pack` has turned into `value`.

    Raises:
        struct.error, IndexError: the value is damaged.
    """
    stamp_and_claimer, expiry_and_pool, epoch, backend, flags = VALUE.unpack_from(value)
    ends_at = NEVER
    if len(value) > VALUE_BYTES:
        ends_at = int.from_bytes(value[VALUE_BYTES:], "little") / MS_PER_S
    return Pin(
        PoolName(names[expiry_and_pool & 0xFFFF]),
        NO_BACKEND if backend == TOMBSTONE else BackendName(names[backend]),
        _SOURCES[flags & _SOURCE_MASK],
        epoch,
        _RANKS[flags >> _RANK_SHIFT & _RANK_MASK],
        stamp_and_claimer >> 16,
        NodeName(names[stamp_and_claimer & 0xFFFF]),
        (expiry_and_pool >> 16) / MS_PER_S,
        ends_at,
    )


def has_valid_length(value: bytes) -> bool:
    """Return whether `value` has one of the two lengths that `pack` produces."""
    return len(value) in VALID_LENGTHS


def name_numbers_in(values: Iterable[bytes]) -> set[int]:
    """Return the numbers of all names that these packed pins refer to."""
    combinations = {
        _NAME_NUMBERS.unpack_from(value) for value in values if len(value) >= VALUE_BYTES
    }
    return set(chain.from_iterable(combinations)) - {TOMBSTONE}


def count_similar(values: Sequence[bytes]) -> list[tuple[bytes, int]]:
    """Return one packed pin for each combination of names and flags, and how many have that."""
    combinations = list(map(_SHARED_FIELDS.unpack_from, values))
    examples = dict(zip(combinations, values, strict=True))
    return [(examples[shared], count) for shared, count in Counter(combinations).items()]


def packed_number(names: NameNumbers, name: str) -> bytes:
    """Return the number of `name` as its two stored bytes; empty if it has no number."""
    number = names.find(name)
    return b"" if number is None else number.to_bytes(2, "little")


def belongs_to(value: bytes, pool: bytes | None, backend: bytes | None) -> bool:
    """Return whether a packed pin belongs to this pool and backend; None matches any.

    Each of them is given as the two bytes that `packed_number` returns for its name.
    """
    return pool in (None, value[8:10]) and backend in (None, value[20:22])


def is_flagged_expired(value: bytes) -> bool:
    """Return whether a packed pin is flagged as expired, and so is no longer counted."""
    return value[_FLAGS_OFFSET] >= EXPIRED_FLAG


def with_expired_flag(value: bytes) -> bytes:
    """Return the packed pin with the flag for expired set."""
    flagged = bytearray(value)
    flagged[_FLAGS_OFFSET] |= EXPIRED_FLAG
    return bytes(flagged)


def with_shifted_times(value: bytes, by_ms: int) -> bytes:
    """Return the packed pin with its expiry, and its deadline if any, moved by `by_ms`."""

    def shift(packed_time: bytes) -> bytes:
        at_ms = min(max(0, int.from_bytes(packed_time, "little") + by_ms), 256**DEADLINE_BYTES - 1)
        return at_ms.to_bytes(DEADLINE_BYTES, "little") if packed_time else b""

    # Bytes 10 to 15 are the expiry.
    return value[:10] + shift(value[10:16]) + value[16:VALUE_BYTES] + shift(value[VALUE_BYTES:])


def is_redundant_with(value: bytes, other: bytes | None) -> bool:
    """Return whether `value` is the same packed pin as `other`, and expires no later."""
    # Everything has to be equal except the expiry (bytes 10 to 15) and the flag for expired.
    return value == other or (
        other is not None
        and value[:10] == other[:10]
        and value[16:_FLAGS_OFFSET] == other[16:_FLAGS_OFFSET]
        and (value[_FLAGS_OFFSET] ^ other[_FLAGS_OFFSET]) & ~EXPIRED_FLAG == 0
        and value[VALUE_BYTES:] == other[VALUE_BYTES:]
        and int.from_bytes(value[10:16], "little") <= int.from_bytes(other[10:16], "little")
    )
