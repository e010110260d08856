"""Caches and dictionaries with a size limit, so that no client can make them grow without end.

They differ in what happens when they are full:

- `cache`, `cache_key` and `empty_if_over` clear a plain dict or set.
- `BriefCache` is cleared too, and also every few seconds. It suits keys that belong to clients.
- `Memo` is like `BriefCache`, but also limits the bytes of its keys. It suits keys that clients
  choose.
- `keep_newest` evicts the oldest key of a plain dict.
- `RecentCache` evicts the keys that were not used lately. It suits records that are expensive to
  read.

Clearing costs one miss for each key that comes back, and a hit needs no bookkeeping. All but
`RecentCache` are dictionaries, so that reading them is as fast as it can be, also from C. The
classes share the memory budget of their process (`cache_budget`), and also count as full when that
is used up.
"""

import math
from collections.abc import Callable, Set
from typing import Any, ClassVar, Final

from meshlb.cache_budget import GRANT_BYTES, budget

MEMO_KEY_BYTES_MAX: Final = 2 << 10
"""The longest key that a `Memo` stores. Longer ones are rare, and take a lot of memory."""

MEMO_ENTRIES_MAX: Final = 4096
MEMO_BYTES_MAX: Final = 2 << 20
"""The most entries of one `Memo`, and the largest total size of their keys."""

ENTRY_BYTES: Final = 400
"""The estimated memory of an entry of a few small objects, such as a decrypted cookie."""

MEMO_COPIES: Final = 3
"""A `Memo` entry is estimated to take this many times the length of its key.

Most values contain the key again, once split into pieces and once rewritten.
"""

BRIEF_LIFETIME_S: Final = 4.0
"""The lifetime of cache entries that take only microseconds to compute again."""

HOST_LIFETIME_S: Final = 3_600.0
"""The lifetime of the entries of a `HostMemo`."""

UNUSED_S: Final = 120.0
"""The idle time after which records that are expensive to get again are evicted."""


def cache[K, V](table: dict[K, V], key: K, value: V, keys_max: int) -> V:
    """Store `value` and return it; a full `table` is emptied first."""
    if len(table) >= keys_max:
        table.clear()
    table[key] = value
    return value


def cache_key[K](keys: set[K], key: K, keys_max: int) -> None:
    """Add `key` to a set; a full set is emptied first."""
    if len(keys) >= keys_max:
        keys.clear()
    keys.add(key)


def empty_if_over(table: dict[Any, Any] | set[Any], keys_max: int) -> None:
    """Empty a cache that exceeds its limit.

    Use this instead of `cache` if several keys have to be stored together.
    """
    if len(table) > keys_max:
        table.clear()


def keep_newest[K, V](table: dict[K, V], key: K, value: V, keys_max: int) -> None:
    """Store `value` as the newest entry; a full `table` first evicts its oldest one."""
    table.pop(key, None)
    if len(table) >= keys_max:
        del table[next(iter(table))]
    table[key] = value


class _ClearedCache[K, V](dict[K, V]):
    """A cache that drops all its entries at once, when full or old.

    `size_bytes` is its estimated memory, and `quota_bytes` what `budget` has granted to it. The
    budget calls `age` on a timer, and `shrink` to reclaim memory.
    """

    __slots__ = ("__weakref__", "_is_expiring", "quota_bytes", "size_bytes")

    lifetime_s: ClassVar[float] = BRIEF_LIFETIME_S
    """How long after the first call of `age` the cache is cleared."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.quota_bytes = GRANT_BYTES
        self._is_expiring = False

    def forget(self) -> None:
        """Drop all entries."""
        self.clear()
        self.size_bytes = 0

    def age(self, now: float) -> float:
        """Start the lifetime at one call, and drop all entries at the next.

        Return when to call again; infinity once the cache is empty.
        """
        self._is_expiring = not self._is_expiring
        if self._is_expiring:
            return now + self.lifetime_s
        self.forget()
        return math.inf

    def shrink(self, by_bytes: float) -> None:
        """Drop all entries, whatever `by_bytes` is."""
        self.forget()


class BriefCache[K, V](_ClearedCache[K, V]):
    """A short-lived cache of small entries. Read it with `get`, and write it only with `keep`."""

    __slots__ = ()

    def keep(self, key: K, value: V, keys_max: int) -> V:
        """Store `value` and return it; a full cache is emptied first."""
        size = self.size_bytes = (len(self) + 1) * ENTRY_BYTES
        if len(self) >= keys_max or (size > self.quota_bytes and not budget.grant(self, size)):
            self.clear()
            self.size_bytes = ENTRY_BYTES
        self[key] = value
        return value


class Memo[V](_ClearedCache[bytes, V]):
    """A short-lived cache with bytes as keys. Read it with `get`; write it only with `keep`."""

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
            # This is the limit on the total size of the keys, derived from `size`.
            or size - entries * ENTRY_BYTES > MEMO_COPIES * MEMO_BYTES_MAX
            or (size > self.quota_bytes and not budget.grant(self, size))
        ):
            self.forget()
            self.size_bytes = entry_bytes
        self[key] = value


class HostMemo[V](Memo[V]):
    """A `Memo` with host names as keys, whose entries live much longer.

    Hosts outlast clients, and among thousands of hosts most are requested rarely.
    """

    __slots__ = ()

    lifetime_s = HOST_LIFETIME_S


class RecentCache[K, V]:
    """An approximate LRU cache with two generations, of a total size of at most `size_max`.

    When the current generation is half of that size, it becomes the previous one, and the one
    before is dropped. A record that is used is copied to the current generation. So most hits cost
    one look-up in a dict, and eviction moves no records. `budget` grants it memory (`quota_bytes`),
    calls `age` on a timer, and calls `shrink` to reclaim memory.

    Attributes:
        current: the records of the current generation, where most hits are.
    """

    __slots__ = (
        "__weakref__",
        "_current_size",
        "_generation_size_max",
        "_previous",
        "_size_of",
        "_unit_bytes",
        "_unused_s",
        "current",
        "quota_bytes",
        "size_bytes",
    )

    def __init__(
        self,
        size_max: int,
        size_of: Callable[[V], int] = lambda record: 1,
        *,
        unit_bytes: int = ENTRY_BYTES,
        unused_s: float = BRIEF_LIFETIME_S,
    ) -> None:
        """Start empty.

        Args:
            size_of: returns how much of `size_max` a record takes; by default each takes 1.
            unit_bytes: the memory that a size of 1 stands for.
            unused_s: an unused record is dropped after between half of this time and all of it.
        """
        self._generation_size_max = size_max // 2
        self._size_of = size_of
        self._unit_bytes = unit_bytes
        self._unused_s = unused_s
        self._current_size = self.size_bytes = 0
        self.quota_bytes = GRANT_BYTES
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
        if self._current_size + size > self._generation_size_max or (
            size_bytes > self.quota_bytes and not budget.grant(self, size_bytes)
        ):
            self.shrink()
            size_bytes = self.size_bytes + size * self._unit_bytes
        # A key that is put again is counted twice, so the size is never too small.
        self._current_size += size
        self.size_bytes = size_bytes
        self.current[key] = record

    def drop(self, key: K) -> None:
        """Remove `key` from the cache."""
        self.current.pop(key, None)
        self._previous.pop(key, None)

    def drop_all(self, keys: Set[object]) -> None:
        """Remove `keys` from the cache; that is fast if few of them are in it."""
        for generation in (self.current, self._previous):
            for key in generation.keys() & keys:
                del generation[key]

    def age(self, now: float) -> float:
        """Drop the records that were not used since the last call; return when to call again."""
        self.shrink()
        return now + self._unused_s / 2 if self.size_bytes else math.inf

    def shrink(self, by_bytes: float = 0) -> None:
        """Drop the previous generation, and begin a new one."""
        self.size_bytes = self._current_size * self._unit_bytes
        self._previous = self.current
        self.current = {}
        self._current_size = 0
