"""Caches and dictionaries with a size limit, so that no client can make them grow without end.

    when it is full                            use
    it is emptied                              `cache`, `cache_key`, `empty_if_over`
    the same, and every few seconds            `BriefCache`, for keys that come with visitors
    the same, also by the bytes of its keys    `Memo`, for keys that clients choose
    it loses its oldest key                    `keep_newest`
    it loses the keys that were not used       `RecentCache`, for records that are expensive to read

Emptying costs one miss for each key that comes back, and a hit needs no bookkeeping. All but the
last are plain dictionaries, so that reading them is as fast as it can be, also from C. The classes
share the `cache_budget` of their process, and are also full when that is.
"""

import math
from collections.abc import Callable
from typing import Any, ClassVar, Final, Generic, TypeVar

from meshlb.cache_budget import GRANT_BYTES, budget

K = TypeVar("K")
V = TypeVar("V")

MEMO_KEY_BYTES_MAX: Final = 2 << 10
"""The longest key that is remembered. Longer ones are rare, and take a lot of memory."""

MEMO_ENTRIES_MAX: Final = 4096
MEMO_BYTES_MAX: Final = 2 << 20
"""The total size of the keys that a memo holds."""

ENTRY_BYTES: Final = 400
"""About what an entry of a few small objects takes, such as a pin or an opened cookie."""

MEMO_COPIES: Final = 3
"""The copies of a key that a memo holds: most values are the key in pieces, and rewritten."""

BRIEF_S: Final = 4.0
"""How long an entry stays that takes only microseconds to make again."""

HOSTS_S: Final = 3_600.0
"""How long the entries of a `HostMemo` stay."""

UNUSED_S: Final = 120.0
"""How long other records stay without being used."""


def cache(table: dict[K, V], key: K, value: V, keys_max: int) -> V:
    """Store `value` and return it; a full `table` is emptied first."""
    if len(table) >= keys_max:
        table.clear()
    table[key] = value
    return value


def cache_key(keys: set[K], key: K, keys_max: int) -> None:
    """Do the same as `cache`, for keys without values."""
    if len(keys) >= keys_max:
        keys.clear()
    keys.add(key)


def empty_if_over(table: dict[Any, Any] | set[Any], keys_max: int) -> None:
    """Empty a cache that exceeds its limit. This is for keys that have to be stored together."""
    if len(table) > keys_max:
        table.clear()


def keep_newest(table: dict[K, V], key: K, value: V, keys_max: int) -> None:
    """Store `value` as the newest; a full `table` loses the key that was stored longest ago."""
    table.pop(key, None)
    if len(table) >= keys_max:
        del table[next(iter(table))]
    table[key] = value


class _Emptied(dict[K, V]):
    """A cache that loses all entries at once; implements `Budgeted`."""

    __slots__ = ("__weakref__", "_is_old", "room_bytes", "size_bytes")

    kept_s: ClassVar[float] = BRIEF_S

    def __init__(self) -> None:
        self.size_bytes = 0
        self.room_bytes = GRANT_BYTES
        self._is_old = False

    def forget(self) -> None:
        """Forget everything."""
        self.clear()
        self.size_bytes = 0

    def age(self, now: float) -> float:
        """Forget everything at the second call."""
        self._is_old = not self._is_old
        if self._is_old:
            return now + self.kept_s
        self.forget()
        return math.inf

    def shrink(self, by_bytes: float) -> None:
        """Forget everything."""
        self.forget()


class BriefCache(_Emptied[K, V]):
    """A cache of small entries. Read it with `get`, and write it only with `keep`."""

    __slots__ = ()

    def keep(self, key: K, value: V, keys_max: int) -> V:
        """Store `value` and return it; a full cache is emptied first."""
        size = self.size_bytes = (len(self) + 1) * ENTRY_BYTES
        if len(self) >= keys_max or (size > self.room_bytes and not budget.grant(self, size)):
            self.clear()
            self.size_bytes = ENTRY_BYTES
        self[key] = value
        return value


class Memo(_Emptied[bytes, V]):
    """A cache with bytes as keys. Read it with `get`, and write it only with `keep`."""

    __slots__ = ()

    def keep(self, key: bytes, value: V) -> None:
        """Remember `value` for `key`, unless the key is too long."""
        if len(key) > MEMO_KEY_BYTES_MAX:
            return
        entries = len(self) + 1
        entry_bytes = ENTRY_BYTES + MEMO_COPIES * len(key)
        size = self.size_bytes = self.size_bytes + entry_bytes
        if (
            entries > MEMO_ENTRIES_MAX
            or size - entries * ENTRY_BYTES > MEMO_COPIES * MEMO_BYTES_MAX
            or (size > self.room_bytes and not budget.grant(self, size))
        ):
            self.forget()
            self.size_bytes = entry_bytes
        self[key] = value


class HostMemo(Memo[V]):
    """A memo by host. Hosts outlast visitors, and among thousands most are asked for rarely."""

    __slots__ = ()

    kept_s = HOSTS_S


class RecentCache(Generic[K, V]):
    """A cache with two generations, whose records take `size_max` together at most.

    A hit costs one look-up in a dict, and no record is moved to make room. A record that is used
    within one generation stays for the next. Implements `Budgeted`.

    Attributes:
        current: the records of the current generation, where most hits are.
    """

    __slots__ = (
        "__weakref__",
        "_previous",
        "_room",
        "_size",
        "_size_of",
        "_unit_bytes",
        "_unused_s",
        "current",
        "room_bytes",
        "size_bytes",
    )

    def __init__(
        self,
        size_max: int,
        size_of: Callable[[V], int] = lambda record: 1,
        *,
        unit_bytes: int = ENTRY_BYTES,
        unused_s: float = BRIEF_S,
    ) -> None:
        """Start empty.

        Args:
            size_of: returns how much of `size_max` a record takes; by default each takes 1.
            unit_bytes: the memory that a size of 1 stands for.
            unused_s: a record goes when it was not used for this long, or for half of it.
        """
        self._room = size_max // 2
        self._size_of = size_of
        self._unit_bytes = unit_bytes
        self._unused_s = unused_s
        self._size = self.size_bytes = 0
        self.room_bytes = GRANT_BYTES
        self.current: dict[K, V] = {}
        self._previous: dict[K, V] = {}

    def get(self, key: K) -> V | None:
        """Return the record of `key`, if it is cached."""
        record = self.current.get(key)
        if record is None and (record := self._previous.get(key)) is not None:
            self.put(key, record)
        return record

    def put(self, key: K, record: V) -> None:
        """Cache `record` for `key`, in place of an earlier one."""
        size = self._size_of(record)
        size_bytes = self.size_bytes + size * self._unit_bytes
        if self._size + size > self._room or (
            size_bytes > self.room_bytes and not budget.grant(self, size_bytes)
        ):
            self.shrink()
            size_bytes = self.size_bytes + size * self._unit_bytes
        # A key that is put again is counted twice, so the size is never too small.
        self._size += size
        self.size_bytes = size_bytes
        self.current[key] = record

    def drop(self, key: K) -> None:
        """Remove `key` from the cache."""
        self.current.pop(key, None)
        self._previous.pop(key, None)

    def age(self, now: float) -> float:
        """Drop the records that were not used since the last call."""
        self.shrink()
        return now + self._unused_s / 2 if self.size_bytes else math.inf

    def shrink(self, by_bytes: float = 0) -> None:
        """Drop the previous generation, and begin a new one."""
        self.size_bytes = self._size * self._unit_bytes
        self._previous = self.current
        self.current = {}
        self._size = 0
