"""Converts the clock reports of releases up to 0.3.1.

Those know no generations, and adopt any clock that is older than their own.
"""

import math
from typing import Final, NamedTuple

from meshlb.core.clock.cluster_clock import ClusterClock, TimeReport
from meshlb.core.clock.expiries import SavedClock
from meshlb.model import NodeName

LEGACY_TRUSTED_AFTER_S: Final = 60.0
"""How long the clock of such a release must have run to be adopted without a majority."""

LEGACY_AGE_PER_GENERATION_S: Final = 1e10
"""The seconds that each generation adds to a clock's age in a `LegacyClockReport`."""


class LegacyClockReport(NamedTuple):
    """A member's clock in the form of those releases."""

    name: float
    """The clock's id."""
    age_s: float
    """The seconds since the clock was set, plus `LEGACY_AGE_PER_GENERATION_S` per generation."""
    clock_ms: float


def legacy_report(clock: ClusterClock, now: float) -> LegacyClockReport:
    """Return the report of `clock` for those releases."""
    clock_ms = clock.clock_ms(now)
    if clock.is_of_former_cluster or not clock.clock_id:
        # This id and age mark a guess, which those releases answer instead of adopting it.
        return LegacyClockReport(2**53, -LEGACY_AGE_PER_GENERATION_S, clock_ms)
    age_s = clock.generation * LEGACY_AGE_PER_GENERATION_S + (clock_ms - clock.clock_id) / 1000
    return LegacyClockReport(clock.clock_id, age_s, clock_ms)


def receive_legacy(
    clock: ClusterClock, member: NodeName, report: LegacyClockReport, now: float
) -> None:
    """Pass the report of `member` to `clock`; raise `ValueError` if it is out of range."""
    if not all(map(math.isfinite, report)):
        raise ValueError("a time in the clock report is not a finite number")

    clock_ms = int(report.clock_ms)
    offset_ms = clock.last_certain(now).offset_ms
    # Such a release starts a clock of its own. That counts as set once it has run for a while,
    # unless this member has a shared clock already. Otherwise it counts as a wall clock.
    has_shared_clock = clock.clock_id and clock.generation
    counts_as_set = report.age_s >= LEGACY_TRUSTED_AFTER_S and not has_shared_clock
    if clock.is_of_former_cluster:  # This member is waiting for the clock of its new cluster.
        offset_ms = 0
        counts_as_set = True

    generation = max(0, round(report.age_s / LEGACY_AGE_PER_GENERATION_S))
    clock_id = 0
    if generation or report.name == clock.clock_id:
        # The sender has adopted a clock that was set.
        clock_id = int(report.name)
    elif counts_as_set:
        generation = max(1, clock.generation)
        clock_id = max(1, clock_ms)

    known = SavedClock(generation, clock_ms, clock_ms - offset_ms) if clock_id else SavedClock()
    clock.on_report(member, TimeReport(clock_id, known, clock_ms - offset_ms), now, is_legacy=True)
