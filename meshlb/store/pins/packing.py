"""A pin as a value in the store: 23 bytes, or 29 where the pin has an absolute end.

    8 bytes  stamp in ms << 16 | number of the claimer's name
    8 bytes  expiry in ms of table time << 16 | number of the pool's name
    4 bytes  epoch
    2 bytes  number of the backend's name; 65,535 for a tombstone
    1 byte   key source | rank << 4 | RETIRED
    6 bytes  end in ms of table time, only where there is one

All little-endian. A *retired* pin has expired and is no longer counted, but is not removed yet.

The *end* is the time beyond which no use extends the pin. `names` maps numbers to names.
"""

import struct
from collections.abc import Iterable, Mapping
from itertools import chain

from meshlb.core.pins.pin import MS_PER_S, NEVER, NO_BACKEND, Pin
from meshlb.model import BackendName, KeySource, NodeName, PoolName
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.wire.messages import Rank

FORMAT = 2
"""The version of this format; every change that an older program could not read raises it."""

RETIRED = 0x80

VALUE = struct.Struct("<QQIHB")
VALUE_BYTES = VALUE.size
END_BYTES = 6
TOMBSTONE = NAMES_MAX
"""The backend number that marks a tombstone."""
_NUMBERS = struct.Struct("<H6xH10xH")
"""The numbers of the claimer, the pool and the backend."""
_FLAGS_AT = VALUE_BYTES - 1
_SOURCE_MASK = 0x0F
_RANK_SHIFT = 4
_RANK_MASK = 0x03
RANK_BITS = _RANK_MASK << _RANK_SHIFT
"""The bits of the rank. If none is set, the cluster has not agreed on the pin."""
_LENGTHS = (VALUE_BYTES, VALUE_BYTES + END_BYTES)

_SOURCES = tuple(KeySource)
_SOURCE_NUMBERS = {source: number for number, source in enumerate(_SOURCES)}
_RANKS = tuple(Rank)

FLAGS = frozenset(
    source | rank << _RANK_SHIFT | retired
    for source in range(len(_SOURCES))
    for rank in range(len(_RANKS))
    for retired in (0, RETIRED)
)
"""All values that the last byte can have."""


def pack(pin: Pin, names: NameNumbers) -> bytes:
    """Return the value for a pin; new names get numbers.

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
    return value + round(pin.ends_at * MS_PER_S).to_bytes(END_BYTES, "little")


def unpack(value: bytes, names: NameNumbers | Mapping[int, str]) -> Pin:
    """Return the pin for a value.

    Raises:
        struct.error, IndexError: the value is damaged.
    """
    stamp_claimer, expiry_pool, epoch, backend, flags = VALUE.unpack_from(value)
    ends_at = NEVER
    if len(value) > VALUE_BYTES:
        ends_at = int.from_bytes(value[VALUE_BYTES:], "little") / MS_PER_S
    return Pin(
        PoolName(names[expiry_pool & 0xFFFF]),
        NO_BACKEND if backend == TOMBSTONE else BackendName(names[backend]),
        _SOURCES[flags & _SOURCE_MASK],
        epoch,
        _RANKS[flags >> _RANK_SHIFT & _RANK_MASK],
        stamp_claimer >> 16,
        NodeName(names[stamp_claimer & 0xFFFF]),
        (expiry_pool >> 16) / MS_PER_S,
        ends_at,
    )


def is_whole(value: bytes) -> bool:
    """Return whether a value has a length that `pack` gives; `unpack` can read all of these."""
    return len(value) in _LENGTHS


def numbers_in(values: Iterable[bytes]) -> set[int]:
    """Return the numbers of all names that these values refer to."""
    kinds = {_NUMBERS.unpack_from(value) for value in values if len(value) >= VALUE_BYTES}
    return set(chain.from_iterable(kinds)) - {TOMBSTONE}


def packed_number(names: NameNumbers, name: str) -> bytes:
    """Return the number of `name` as its two stored bytes; empty if it has no number."""
    number = names.find(name)
    return b"" if number is None else number.to_bytes(2, "little")


def is_of(value: bytes, pool: bytes | None, backend: bytes | None) -> bool:
    """Return whether a record has the numbers of this pool and backend; None stands for any."""
    return pool in (None, value[8:10]) and backend in (None, value[20:22])


def is_retired(value: bytes) -> bool:
    """Return whether a pin has expired and is no longer counted."""
    return value[_FLAGS_AT] >= RETIRED


def retired(value: bytes) -> bytes:
    """Return the value, marked as retired."""
    return value[:_FLAGS_AT] + bytes((value[_FLAGS_AT] | RETIRED,)) + value[VALUE_BYTES:]


def postponed(value: bytes, by_ms: int) -> bytes:
    """Return the value with its expiry postponed, and its end if it has one."""

    def later(time: bytes) -> bytes:
        at_ms = min(max(0, int.from_bytes(time, "little") + by_ms), 256**END_BYTES - 1)
        return at_ms.to_bytes(END_BYTES, "little") if time else b""

    return value[:10] + later(value[10:16]) + value[16:VALUE_BYTES] + later(value[VALUE_BYTES:])


def adds_nothing(value: bytes, to: bytes | None) -> bool:
    """Return whether `value` is the same pin as `to`, and expires no later."""
    return value == to or (
        to is not None
        and value[:10] == to[:10]
        and value[16:_FLAGS_AT] == to[16:_FLAGS_AT]
        and (value[_FLAGS_AT] ^ to[_FLAGS_AT]) & ~RETIRED == 0
        and value[VALUE_BYTES:] == to[VALUE_BYTES:]
        and int.from_bytes(value[10:16], "little") <= int.from_bytes(to[10:16], "little")
    )
