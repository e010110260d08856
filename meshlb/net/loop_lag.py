"""Measures how late the event loop of this process runs its timers.

Owns no timer, so it does not wake an idle process: the `alarms` that ring anyway report here.
A stall therefore seems shorter than it was, by at most the pause between two of them.
"""

from typing import Final


class LoopLag:
    """The lag of one process: that of its latest timer, and the largest one."""

    __slots__ = ("largest_s", "latest_s")

    def __init__(self) -> None:
        self.latest_s = self.largest_s = 0.0

    def note(self, lag_s: float) -> None:
        """Note that a timer was late by `lag_s`."""
        self.latest_s = lag_s
        if lag_s > self.largest_s:
            self.largest_s = lag_s


own_lag: Final = LoopLag()
"""The lag of this process."""
