"""Detects that a node is short of CPU, by measuring how late its event loop runs.

The lag is how late a timer fires, whether the process gets too little CPU or too much traffic.
Repeated lags count as starvation; a single pause does not.

Spec: protocol/spec/fitness.md, "Sensors".
"""

from collections import deque
from typing import Final

LAG_WINDOW_S: Final = 12.0
LAG_WINDOW_PARTS: Final = 3
"""A starved loop is late in each of this many parts of the window; a single pause is no fault."""

STARVED_LAG_S: Final = 0.075
"""The mean lag of a starved loop. A CPU quota stops a process for up to 0.1 s at a time."""


class LoadMeter:
    """The recent lags of this node's event loop."""

    def __init__(self) -> None:
        self._lags: deque[tuple[float, float]] = deque()
        """The samples of the last `LAG_WINDOW_S`, as (time, lag in seconds)."""
        self._last_stall_at: float | None = None

    def note_lag(self, lag_s: float, now: float) -> None:
        """Note the largest lag of about the last half second."""
        self._lags.append((now, lag_s))
        while self._lags[0][0] < now - LAG_WINDOW_S:
            self._lags.popleft()
        if lag_s >= STARVED_LAG_S:
            self._last_stall_at = now

    @property
    def mean_lag_s(self) -> float:
        """The mean of the recent lags, without the largest."""
        lags = [lag_s for _, lag_s in self._lags]
        return max(0.0, sum(lags) - max(lags)) / (len(lags) - 1) if len(lags) > 1 else 0.0

    def is_starved(self, now: float) -> bool:
        """Return whether the loop has been late again and again."""
        part_s = LAG_WINDOW_S / LAG_WINDOW_PARTS
        if self._last_stall_at is None or self._last_stall_at < now - part_s:
            return False

        # Each stall is the age of its end and of its beginning, which may lie in different parts.
        stalls = [
            (now - at, now - at + lag_s) for at, lag_s in self._lags if lag_s >= STARVED_LAG_S
        ]
        parts_with_stall = {age_s // part_s for stall in stalls for age_s in stall}
        return (
            parts_with_stall.issuperset(range(LAG_WINDOW_PARTS))
            and self.mean_lag_s >= STARVED_LAG_S
        )
