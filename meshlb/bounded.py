"""The two ways in which a dictionary stays within its limit.

A *cache* is emptied when it is full: that costs one miss for each key that comes back, and a hit
needs no bookkeeping. A table whose recent keys matter loses only its *oldest* one. Both are plain
dictionaries, so that reading them is as fast as it can be, also from C.

`core.protocols.fields.Memo` is a cache that also limits the bytes of its keys, and
`store.recent.RecentCache` one for records that are expensive to read again.
"""

from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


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


def keep_newest(table: dict[K, V], key: K, value: V, keys_max: int) -> None:
    """Store `value` as the newest; a full `table` loses the key that was stored longest ago."""
    table.pop(key, None)
    if len(table) >= keys_max:
        del table[next(iter(table))]
    table[key] = value
