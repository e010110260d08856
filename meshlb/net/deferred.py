"""Batches calls that no client waits for, such as the formatting of access log lines.

Code that runs once between two waits finds the processor's caches cold, and takes several times as
long as in a loop.
"""

from collections.abc import Callable
from typing import Final

from meshlb.logs.bugs import report_bug

CALLS_MAX: Final = 32
"""At this many queued calls, `add` runs them all, which takes about a millisecond."""


class DeferredCalls(list[Callable[[], None]]):
    """The calls that have not been made yet, oldest first."""

    __slots__ = ()

    def add(self, call: Callable[[], None]) -> None:
        """Queue `call` until the next `run`."""
        self.append(call)
        if len(self) >= CALLS_MAX:
            self.run()

    def run(self) -> None:
        """Make all queued calls; an exception in one of them is reported as a bug."""
        calls = self.copy()
        self.clear()
        for call in calls:
            try:
                call()
            except Exception:
                report_bug("access logs")
