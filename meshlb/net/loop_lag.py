"""Measures how late the event loop of this process runs its timers.

This module has no timer of its own, so it does not wake an idle process: the `alarms` that fire
anyway report their delay here. A stall therefore seems shorter than it was, by at most the interval
between two alarms.
"""

from typing import Final


class LoopLag:
    """The event loop lag of one process: how late its latest timer was, and the maximum so far."""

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
