"""Aligns the periodic work of a process, so that it wakes up less often.

Waking up costs more than most of that work, because the processor's caches are cold. So periods are
counted from the zero of the clock, and those that are multiples of `TICK_S` end together. The
clock's zero is random, so different processes do not all wake at once; only the nodes of a small
cluster share their ticks (`meshlb.lifecycle.clock`).
"""

from typing import Final

TICK_S: Final = 0.5
"""The shortest period of an idle process.

A member renews its quorum lease this often: it pings the voters to confirm its majority.
"""

_ROUNDING_S: Final = 1e-5
"""The tolerance for rounding errors: a time this close before a tick counts as that tick."""


def next_tick(now: float, every_s: float = TICK_S) -> float:
    """Return the first multiple of `every_s` after `now`."""
    return ((now + _ROUNDING_S) // every_s + 1) * every_s
