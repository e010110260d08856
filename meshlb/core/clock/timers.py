"""Timers for a state machine that handles many keys at a time."""

import heapq
import math
from typing import Any, Final

STALE_TIMERS_SLACK: Final = 4_096
"""By how many the heap's stale (cleared or reset) timers may outnumber the set ones before it is
rebuilt.
"""


class KeyTimers[K]:
    """At most one timer for each key, and the time of the earliest timer.

    Setting and clearing cost O(log n). A cleared timer stays in the heap until it is the earliest,
    or until most timers in the heap are cleared ones.

    Attributes:
        due_at: the time of the earliest timer; infinity if none is set.
    """

    def __init__(self) -> None:
        self._deadlines: dict[K, float] = {}
        self._heap: list[tuple[float, Any]] = []
        """(deadline, key). An entry is stale if `_deadlines` does not have that deadline for the
        key.
        """
        self.due_at = math.inf

    def __len__(self) -> int:
        return len(self._deadlines)

    def get(self, key: K) -> float | None:
        """Return when the timer of `key` is due, or None if it has no timer."""
        return self._deadlines.get(key)

    def set(self, key: K, at: float) -> None:
        """Set the timer of `key` to the time `at`, replacing any earlier setting."""
        previous = self._deadlines.get(key)
        if previous == at:
            return
        self._deadlines[key] = at
        heapq.heappush(self._heap, (at, key))
        if len(self._heap) > 2 * len(self._deadlines) + STALE_TIMERS_SLACK:
            self._heap = [(deadline, timer_key) for timer_key, deadline in self._deadlines.items()]
            heapq.heapify(self._heap)
        if at < self.due_at:
            self.due_at = at
        elif previous == self.due_at:  # The earliest timer may have been postponed.
            self._find_earliest()

    def expedite(self, key: K, at: float) -> None:
        """Bring the timer of `key` forward to `at`, if it is later. The timer must be set."""
        if at < self._deadlines[key]:
            self.set(key, at)

    def clear(self, key: K) -> None:
        if self._deadlines.pop(key, None) == self.due_at:
            self._find_earliest()

    def _find_earliest(self) -> None:
        """Update `due_at`, after dropping the stale entries at the top of the heap."""
        heap = self._heap
        while heap and self._deadlines.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)
        self.due_at = heap[0][0] if heap else math.inf

    def pop_due(self, now: float) -> K | None:
        """Return a key whose time has come, and clear its timer; None if no timer is due."""
        if not self._heap or self.due_at > now:
            return None
        key: K = self._heap[0][1]
        self.clear(key)
        return key
