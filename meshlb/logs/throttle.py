"""Limits how often the log repeats an event whose rate others decide, such as clients or peers.

An event is logged when it first occurs, and then at most once in each interval.
"""

import math
from collections.abc import Hashable
from typing import Final

from meshlb.bounded import keep_newest

KINDS_MAX: Final = 256
"""The most kinds of events that a throttle remembers; beyond that, it forgets the one that was
logged longest ago, whose next occurrence is logged at once."""


class LogThrottle:
    """Decides which occurrences are logged, for each kind of event separately."""

    __slots__ = ("_interval_s", "_kinds")

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._kinds: dict[Hashable, tuple[float, int]] = {}
        """When each kind may be logged again, and how often it has occurred since its last line."""

    def due(self, now: float, kind: Hashable = None, times: int = 1) -> int:
        """Count `times` occurrences. Return all those not logged yet, or 0 if it is too early."""
        due_at, unlogged = self._kinds.get(kind, (-math.inf, 0))
        if now < due_at:
            self._kinds[kind] = due_at, unlogged + times
            return 0
        keep_newest(self._kinds, kind, (now + self._interval_s, 0), KINDS_MAX)
        return unlogged + times
