"""Detects a slow, hung or failed disk by timing the flushes of the key-value store.

The results are the node's own health checks, by which a sick node hands work to others. The sensor
causes no flush itself, so an idle node stays asleep.

Spec: protocol/spec/values.md, "Sick members".
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from meshlb.core.fitness.checks import Check, Reading
from meshlb.model import NodeName

HUNG_S: Final = 2.0
"""How long a flush is under way before the disk counts as hung."""

SLOW_S: Final = 0.075
QUICK_S: Final = 0.025
"""A disk is slow if `SLOW_FLUSHES` of its recent flushes took `SLOW_S` or more. It is quick if
fewer than that took `QUICK_S` or more. The gap keeps similar disks from being rated differently."""

SLOW_FLUSHES: Final = 5
"""The number of slow flushes that make a disk slow. It is low, because most flushes of a throttled
disk are still quick.
"""

RECENT_FLUSHES: Final = 30
RECENT_S: Final = 30.0
"""How many flushes are considered, and for how long after the last slow one."""

FLUSH_BYTES_MAX: Final = 256 * 1024
"""The largest flush that is considered; a larger one is slow because of its size alone."""


class DiskSensor:
    """Records the durations of recent flushes, and rates the disk by them."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._flush_began_at: float | None = None
        """When the flush that is under way began; None if there is none."""
        self._last_slow_flush_at = 0.0
        self._durations_s = deque([0.0] * RECENT_FLUSHES, maxlen=RECENT_FLUSHES)

    def timed[T](self, flush: Callable[[], T], size_bytes: int) -> Callable[[], T]:
        """Wrap `flush` in a function that records how long it takes.

        The wrapper runs in the disk thread, so that a late event loop does not distort the result.
        """

        def run() -> T:
            began_at = self._flush_began_at = self._clock()
            outcome = flush()
            self._flush_began_at = None
            ended_at = self._clock()
            if size_bytes <= FLUSH_BYTES_MAX:
                self._durations_s.append(ended_at - began_at)
                if ended_at - began_at >= SLOW_S:
                    self._last_slow_flush_at = ended_at
            return outcome

        return run

    def readings(self, me: NodeName, failure: str | None, *, needs_proof: bool) -> list[Reading]:
        """Return the result of the disk's health check, or an empty list if there is none.

        Args:
            failure: why the disk accepts no writes; None if it does.
            needs_proof: whether to report a quick disk too, because another node's disk is slow.
        """
        now = self._clock()
        began_at = self._flush_began_at
        durations_s = sorted(self._durations_s.copy())  # The disk thread may append meanwhile.
        waited_s = 0.0 if began_at is None else now - began_at
        # Allow for twice the quickest flush, because a disk that is always this slow is not hung.
        if waited_s > HUNG_S + 2 * durations_s[0]:
            return [Reading(me, Check.DISK_HUNG, amount=round(waited_s * 1000))]
        if failure is not None:
            return [Reading(me, Check.DISK_FAILED, detail=failure)]

        # `SLOW_FLUSHES` of the recent flushes took at least this long.
        nth_slowest_s = durations_s[-SLOW_FLUSHES]
        if nth_slowest_s >= SLOW_S and now < self._last_slow_flush_at + RECENT_S:
            return [Reading(me, Check.DISK_SLOW, amount=round(nth_slowest_s * 1000))]
        if needs_proof and nth_slowest_s < QUICK_S:
            return [Reading(me, Check.DISK_SLOW, is_failing=False)]
        return []
