"""The ways in which a dictionary stays within its limit. Must not know what it holds.

    when it is full                            use
    it is emptied                              `cache`, `cache_key`, `empty_if_over`
    the same, also by the bytes of its keys    `Memo`, for keys that clients choose
    it loses its oldest key                    `keep_newest`
    it loses the keys that were not used       `RecentCache`, for records that are expensive to read

Emptying costs one miss for each key that comes back, and a hit needs no bookkeeping. All but the
last are plain dictionaries, so that reading them is as fast as it can be, also from C.
"""

from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")

MEMO_KEY_BYTES_MAX: Final = 2 << 10
"""The longest key that is remembered. Longer ones are rare, and take a lot of memory."""

MEMO_ENTRIES_MAX: Final = 4096
MEMO_BYTES_MAX: Final = 2 << 20
"""The total size of the keys that a memo holds."""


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


class Memo(dict[bytes, V], Generic[V]):
    """A cache with bytes as keys. Read it with `get`, and write it only with `keep`."""

    __slots__ = ("_bytes",)

    def __init__(self) -> None:
        super().__init__()
        self._bytes = 0

    def forget(self) -> None:
        """Forget everything."""
        if self:
            self.clear()
            self._bytes = 0

    def keep(self, key: bytes, value: V) -> None:
        """Remember `value` for `key`, unless the key is too long."""
        size_bytes = len(key)
        if size_bytes > MEMO_KEY_BYTES_MAX:
            return
        if len(self) >= MEMO_ENTRIES_MAX or self._bytes + size_bytes > MEMO_BYTES_MAX:
            self.clear()
            self._bytes = 0
        self[key] = value
        self._bytes += size_bytes


class RecentCache(Generic[K, V]):
    """A cache with two generations, whose records take `size_max` together at most.

    A hit costs one look-up in a dict, and no record is moved to make room. A record that is used
    within one generation stays for the next.

    Attributes:
        current: the records of the current generation, where most hits are.
    """

    __slots__ = ("_previous", "_room", "_size", "_size_of", "current")

    def __init__(self, size_max: int, size_of: Callable[[V], int] = lambda record: 1) -> None:
        """`size_of` returns how much of `size_max` a record takes; by default each takes 1."""
        self._room = size_max // 2
        self._size_of = size_of
        self._size = 0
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
        if self._size + size > self._room:
            self._previous, self.current, self._size = self.current, {}, 0
        # A key that is put again is counted twice, so the size is never too small.
        self._size += size
        self.current[key] = record

    def drop(self, key: K) -> None:
        """Remove `key` from the cache."""
        self.current.pop(key, None)
        self._previous.pop(key, None)
