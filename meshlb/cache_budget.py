"""The memory that all caches of a process share, and the schedule on which their entries end.

A cache asks for room as it grows. If it gets none, it is full, and replaces its own entries. Only
`tidy` takes entries from a cache that was not called, and it runs between two batches of the
reactor: the C code borrows entries of one cache while Python fills another.

`net.memory` sets the size and calls `tidy`.
"""

import math
from typing import Final, Protocol
from weakref import WeakValueDictionary

GRANT_BYTES: Final = 16 << 10
"""The step in which a cache gets room. It has the first one without asking, so the many caches that
stay tiny cost no bookkeeping."""

RESERVE_FRACTION: Final = 1 / 64
"""The part of the budget that `tidy` frees, so that a small cache can grow next to a large one."""


class Ageing(Protocol):
    """A table whose entries end with time."""

    def age(self, now: float) -> float:
        """Drop entries that have ended; return when to call again, or infinity if it is empty."""


class Budgeted(Ageing, Protocol):
    """A cache, which may lose any entry. It takes about `size_bytes`, and may take `room_bytes`."""

    size_bytes: int
    room_bytes: int

    def shrink(self, by_bytes: float) -> None:
        """Drop entries of about this size, or the smallest part that can be dropped."""


class CacheBudget:
    """The caches that have asked for room; it keeps none of them alive."""

    def __init__(self) -> None:
        self.bytes_max = math.inf
        self._granted_bytes = 0
        self._caches: WeakValueDictionary[int, Budgeted] = WeakValueDictionary()
        self._tables: WeakValueDictionary[int, Ageing] = WeakValueDictionary()
        self._due_at: dict[int, float] = {}

    def watch(self, table: Ageing) -> None:
        """Call `age` of `table` from the next `tidy` on, until it is empty."""
        if id(table) not in self._tables:
            self._tables[id(table)] = table
            self._due_at.pop(id(table), None)

    def grant(self, cache: Budgeted, size_bytes: int) -> bool:
        """Let `cache` grow beyond its room, to `size_bytes`; return False if it may not."""
        if id(cache) not in self._caches:
            self._caches[id(cache)] = cache
            self.watch(cache)
        more_bytes = size_bytes + GRANT_BYTES - cache.room_bytes
        if self._granted_bytes + more_bytes > self.bytes_max:
            return False
        self._granted_bytes += more_bytes
        cache.room_bytes += more_bytes
        return True

    def tidy(self, now: float) -> bool:
        """Drop what has ended, and take back unused room; return whether more is to be dropped."""
        if not (self._tables or self._due_at or self._granted_bytes):
            return False
        caches = list(self._caches.values())
        due_at = self._due_at
        self._due_at = {}
        for key, table in list(self._tables.items()):
            if (at := due_at.get(key, now)) <= now:
                at = table.age(now)
            if at < math.inf:
                self._due_at[key] = at
            else:
                del self._tables[key]
                self._caches.pop(key, None)
        self._share_out(caches)
        return any(at <= now for at in self._due_at.values())

    def _share_out(self, caches: list[Budgeted]) -> None:
        """Free the reserve at the cost of the largest caches."""
        wanted_bytes = self.bytes_max * (1 - RESERVE_FRACTION)
        used_bytes = sum(cache.size_bytes for cache in caches)
        for cache in sorted(caches, key=lambda cache: -cache.size_bytes):
            if used_bytes > wanted_bytes:
                before_bytes = cache.size_bytes
                cache.shrink(used_bytes - wanted_bytes)
                used_bytes -= before_bytes - cache.size_bytes
            cache.room_bytes = max(cache.size_bytes, GRANT_BYTES)
        self._granted_bytes = used_bytes


budget: Final = CacheBudget()
"""The budget of this process."""
