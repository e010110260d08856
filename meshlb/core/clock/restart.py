"""Resumes a clock that never jumps after a restart, by the downtime that the wall clock shows.

If the clock stopped at 12:00, in step with the wall clock, it resumes at 12:05 five minutes later.
If the wall clock says 11:00 by then, it resumes at 12:00.
"""

from typing import Final

DRIFT_MS: Final = 2_000
"""Clocks that differ by no more than this agree; synchronised ones differ by milliseconds."""


def resumed_ms(wall_ms: float, *, last_ms: int, offset_ms: int) -> float:
    """Return the time at which to resume a clock that stopped at `last_ms`.

    It was then `offset_ms` ahead of the wall clock. If the wall clock is before its last reading,
    the pause counts as zero. If it has caught up with the clock, the step back that caused the
    offset may have been undone while the node was off; assuming so gives the earlier time.
    """
    if offset_ms > 0 and wall_ms >= last_ms - DRIFT_MS:
        offset_ms = 0
    return max(wall_ms + offset_ms, last_ms)
