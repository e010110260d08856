"""The memory budget that all caches of a process share, and the timer that expires their entries.

A cache asks for more quota as it grows (`grant`). If it gets none, it is full, and evicts its own
entries. It never evicts those of another cache, because the C code may be borrowing entries of one
cache while Python fills another. Only `tidy` does that, and it runs between two batches of the
event loop.

`net.memory` sets the size of the budget, and calls `tidy`.
"""

import math
from typing import Final, Protocol
from weakref import WeakValueDictionary

GRANT_BYTES: Final = 16 << 10
"""The step in which a cache's quota grows.

Each cache has the first step without asking, so the many caches that stay tiny cost no bookkeeping.
"""

RESERVE_FRACTION: Final = 1 / 64
"""The fraction of the budget that `tidy` frees, so that a small cache can grow next to a large one.
"""


class Ageing(Protocol):
    """A table whose entries expire."""

    def age(self, now: float) -> float:
        """Drop expired entries; return when to call again, or infinity if the table is empty."""


class Budgeted(Ageing, Protocol):
    """A cache, which may lose any entry. It uses about `size_bytes` of its quota, `quota_bytes`."""

    size_bytes: int
    quota_bytes: int

    def shrink(self, by_bytes: float) -> None:
        """Drop entries of about this size, or the smallest part that can be dropped."""


class CacheBudget:
    """Divides `bytes_max` among the caches that ask for quota; it holds only weak references."""

    def __init__(self) -> None:
        self.bytes_max = math.inf
        self._granted_bytes = 0
        self._caches: WeakValueDictionary[int, Budgeted] = WeakValueDictionary()
        self._tables: WeakValueDictionary[int, Ageing] = WeakValueDictionary()
        """All tables whose `age` is called, including `_caches`; both are keyed by `id()`."""
        self._due_at: dict[int, float] = {}
        """When to call `age` of each table next."""

    def watch(self, table: Ageing) -> None:
        """Call `age` of `table` from the next `tidy` on, until it is empty."""
        if id(table) not in self._tables:
            self._tables[id(table)] = table
            self._due_at.pop(id(table), None)

    def grant(self, cache: Budgeted, size_bytes: int) -> bool:
        """Raise the quota of `cache` above `size_bytes`; return False if the budget is spent."""
        if id(cache) not in self._caches:
            self._caches[id(cache)] = cache
            self.watch(cache)
        more_bytes = size_bytes + GRANT_BYTES - cache.quota_bytes
        if self._granted_bytes + more_bytes > self.bytes_max:
            return False
        self._granted_bytes += more_bytes
        cache.quota_bytes += more_bytes
        return True

    def tidy(self, now: float) -> bool:
        """Drop expired entries, and take back unused quota.

        Return whether a table has more to drop at once.
        """
        if not (self._tables or self._due_at or self._granted_bytes):
            return False

        caches = list(self._caches.values())
        due_at = self._due_at
        self._due_at = {}
        for key, table in list(self._tables.items()):
            next_at = due_at.get(key, now)
            if next_at <= now:
                next_at = table.age(now)
            if next_at < math.inf:
                self._due_at[key] = next_at
            else:  # The table is empty; it registers again when it grows.
                del self._tables[key]
                self._caches.pop(key, None)
        self._reclaim(caches)
        return any(next_at <= now for next_at in self._due_at.values())

    def _reclaim(self, caches: list[Budgeted]) -> None:
        """Shrink the largest caches until the reserve is free, and cut each quota to its use."""
        target_bytes = self.bytes_max * (1 - RESERVE_FRACTION)
        used_bytes = sum(cache.size_bytes for cache in caches)
        for cache in sorted(caches, key=lambda cache: -cache.size_bytes):
            if used_bytes > target_bytes:
                before_bytes = cache.size_bytes
                cache.shrink(used_bytes - target_bytes)
                used_bytes -= before_bytes - cache.size_bytes
            cache.quota_bytes = max(cache.size_bytes, GRANT_BYTES)
        self._granted_bytes = used_bytes


budget: Final = CacheBudget()
"""The budget of this process."""
