"""The moments at which a process does its periodic work.

Waking up costs more than most of that work, because the processor's caches are cold. So periods are
counted from the zero of the clock, and those that are multiples of `TICK_S` end together. Trio's
clock has a random zero, so processes do not act in step.
"""

from typing import Final

TICK_S: Final = 0.5
"""The shortest period of an idle process: a member renews its lease of the majority this often."""

_ROUNDING_S: Final = 1e-5
"""A time that is this close to a tick is that tick."""


def next_tick(now: float, every_s: float = TICK_S) -> float:
    """Return the first multiple of `every_s` after `now`."""
    return ((now + _ROUNDING_S) // every_s + 1) * every_s
