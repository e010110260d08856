"""Makes a process shrink again after a peak of load.

It sets the caches' budget from the available memory, evicts old cache entries, and returns free
memory to the kernel when the process is quiet. It runs only when the process wakes anyway.
"""

import contextlib
import ctypes
import gc
import math
import os
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

import trio

from meshlb.cache_budget import budget
from meshlb.files.cgroups import CGROUPS, PROC, own_cgroups
from meshlb.net import alarms

CACHES_BYTES_MAX: Final = 192 << 20
"""The most memory that the caches of a process take: enough for 100,000 sessions in active use.
With more sessions, some requests miss the cache, and have to be routed in Python.
"""

CACHES_FRACTION: Final = 0.25
"""The part of a machine's or container's memory that the caches of all processes may take."""

EVICT_EVERY_S = 1.0
"""The pause between two rounds of evicting old cache entries."""

EVICT_AGAIN_S = 0.05
"""The shorter pause after a round that has left entries to evict."""

RELEASE_EVERY_S: Final = 5.0
"""How often a process checks whether it has memory to give back."""

QUIET_FRACTION: Final = 0.1
"""The CPU load, in cores, below which a process can afford a garbage collection. A busier process
soon reuses its free memory anyway."""

HEAP_CHANGE_FRACTION: Final = 0.05
"""By how much the number of objects has to rise or fall before a collection is worth its pause."""


def usable_memory_bytes(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Return the memory of the machine, or the lowest limit of this process's control groups."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for group in own_cgroups("memory", proc, cgroups):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with contextlib.suppress(OSError, ValueError):  # A group without a limit says "max".
                limits.append(int((group / name).read_text()))
    return min(limits)


def release_free_memory() -> None:
    """Collect all garbage, and return free memory to the kernel."""
    gc.collect()
    with contextlib.suppress(AttributeError):  # Only the GNU C library has it.
        ctypes.pythonapi.malloc_trim(0)


class ReleaseTrigger:
    """Decides when to call `release_free_memory`, by the change in the number of objects.

    Python collects old garbage, such as the pools that a reload has replaced, only after 200,000
    new objects. A quiet node may need months for those.
    """

    def __init__(self, objects: int) -> None:
        self._fewest_objects = self._most_objects = objects

    def is_due(self, objects: int, *, busy_fraction: float) -> bool:
        """Note the present number of `objects`, and return whether to give memory back now."""
        self._fewest_objects = min(self._fewest_objects, objects)
        self._most_objects = max(self._most_objects, objects)
        has_changed_much = (
            self._most_objects - self._fewest_objects > HEAP_CHANGE_FRACTION * objects
        )
        return has_changed_much and busy_fraction < QUIET_FRACTION


class _CpuReading(NamedTuple):
    """The CPU time that the process had used (`cpu_s`) at the time `at`, on trio's clock."""

    at: float
    cpu_s: float

    def busy_since(self, earlier: _CpuReading) -> float:
        """Return the part of a core that the process has used since the `earlier` reading."""
        # A late reading can be followed by the next one almost at once, hence the lower bound.
        elapsed_s = max(self.at - earlier.at, EVICT_AGAIN_S)
        return (self.cpu_s - earlier.cpu_s) / elapsed_s


async def manage_memory(processes: int) -> None:
    """Trim the caches and the heap until cancelled; `processes` is how many share the memory."""
    trigger = ReleaseTrigger(sys.getallocatedblocks())
    check_reading = step_reading = _CpuReading(trio.current_time(), time.process_time())

    def step() -> float:
        """Evict cache entries, and release memory if that is due; return the next period."""
        nonlocal trigger, check_reading, step_reading
        now = trio.current_time()
        # `budget` is the memory allowance that all caches of this process share. `tidy` drops their
        # expired entries.
        has_more_to_evict = budget.tidy(now)
        if has_more_to_evict:
            return EVICT_AGAIN_S

        previous_reading = step_reading
        step_reading = _CpuReading(now, time.process_time())
        if now >= check_reading.at + RELEASE_EVERY_S:
            if trigger.is_due(
                sys.getallocatedblocks(), busy_fraction=step_reading.busy_since(check_reading)
            ):
                if step_reading.busy_since(previous_reading) >= QUIET_FRACTION:
                    # The average since the last check hides a burst that has only just begun.
                    return EVICT_EVERY_S
                release_free_memory()
                trigger = ReleaseTrigger(sys.getallocatedblocks())
            check_reading = _CpuReading(now, time.process_time())
        return EVICT_EVERY_S

    budget.bytes_max = min(CACHES_BYTES_MAX, CACHES_FRACTION * usable_memory_bytes() / processes)
    try:
        await alarms.repeat(step, EVICT_EVERY_S)
    finally:
        budget.bytes_max = math.inf
