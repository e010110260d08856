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

    __slots__ = ("_interval_s", "_interval_s_max", "_kinds")

    def __init__(self, interval_s: float, *, interval_s_max: float = 0.0) -> None:
        """Log each kind of event at most once in `interval_s`.

        With `interval_s_max`, the interval doubles up to that limit while an event keeps occurring.
        """
        self._interval_s = interval_s
        self._interval_s_max = max(interval_s, interval_s_max)
        self._kinds: dict[Hashable, tuple[float, int, float]] = {}
        """For each kind: when it may be logged again, its occurrences since its last line, and its
        present interval.
        """

    def due(self, now: float, kind: Hashable = None, times: int = 1) -> int:
        """Count `times` occurrences of an event, and decide whether to log it now.

        Returns:
            0 if it is too early for another line. Otherwise the number of occurrences that have not
            been logged yet, including these.
        """
        due_at, unlogged, interval_s = self._kinds.get(kind, (-math.inf, 0, 0.0))
        if now < due_at:
            self._kinds[kind] = due_at, unlogged + times, interval_s
            return 0

        keeps_occurring = now - due_at < self._interval_s_max
        longer_s = min(2 * interval_s, self._interval_s_max)
        interval_s = longer_s if keeps_occurring else self._interval_s
        keep_newest(self._kinds, kind, (now + interval_s, 0, interval_s), KINDS_MAX)
        return unlogged + times
