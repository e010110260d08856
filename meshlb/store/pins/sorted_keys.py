"""Keeps session keys in order, for a table that gains and loses them by the thousand.

Keys are hashes, so their first byte divides them evenly into short lists. A list is sorted only
when it is read. That is cheaper than `SortedList`, which adds and removes keys one by one.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable
from typing import Final

_LAST_BYTE: Final = 0xFF


class SortedKeys:
    """A set of keys that is read in order."""

    def __init__(self) -> None:
        self._by_first_byte: defaultdict[int, list[bytes]] = defaultdict(list)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, keys: Iterable[bytes]) -> None:
        """Add `keys`, which must all be new."""
        for key in keys:
            self._by_first_byte[key[0]].append(key)
            self._count += 1

    def between(self, after: bytes | None, upto: bytes | None, limit: int) -> list[bytes]:
        """Return up to `limit` keys with `after` < key <= `upto`, in order; None is no bound."""
        found: list[bytes] = []
        for first_byte in _first_bytes(after, upto):
            if len(found) >= limit:
                break
            if keys := self._by_first_byte.get(first_byte):
                keys.sort()  # That is one pass if they are sorted already.
                start = bisect_right(keys, after or b"")
                end = len(keys) if upto is None else bisect_right(keys, upto)
                found += keys[start : min(end, start + limit - len(found))]
        return found

    def prune(self, first: bytes, last: bytes, *, kept: Container[bytes]) -> None:
        """Remove the keys that are not in `kept`; all of them must lie from `first` to `last`."""
        for first_byte in _first_bytes(first, last):
            if keys := self._by_first_byte.get(first_byte):
                remaining = self._by_first_byte[first_byte] = [key for key in keys if key in kept]
                self._count -= len(keys) - len(remaining)


def _first_bytes(first: bytes | None, last: bytes | None) -> range:
    """Return the first bytes of the keys from `first` to `last`; None is no bound."""
    return range(first[0] if first else 0, (last[0] if last else _LAST_BYTE) + 1)
