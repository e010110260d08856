"""Resumes a clock that must never go back, after a restart of the process.

The clock advances by the downtime that the wall clock shows. If it stopped at 12:00, in step with
the wall clock, it resumes at 12:05 five minutes later. If the wall clock says 11:00 by then, it
resumes at 12:00.
"""

from typing import Final

DRIFT_MS: Final = 2_000
"""The most by which two clocks may differ and still agree. Synchronised clocks differ by
milliseconds.
"""


def resumed_ms(wall_ms: float, *, last_ms: int, offset_ms: int) -> float:
    """Return the time at which to resume a clock that stopped at `last_ms`.

    At that time the clock was `offset_ms` ahead of the wall clock, which now shows `wall_ms`. If
    the wall clock has gone back since, the downtime counts as zero.
    """
    if offset_ms > 0 and wall_ms >= last_ms - DRIFT_MS:
        # The offset came from setting the wall clock back, and that may have been undone while the
        # node was down. Assume so, because it gives the earlier time.
        offset_ms = 0
    return max(wall_ms + offset_ms, last_ms)
