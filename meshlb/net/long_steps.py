"""Lets clients through between the long steps of a large change.

A request needs several turns of the event loop. If a step followed each turn, the request would
wait for as many steps. Must not know what the steps do.
"""

from typing import Final

import trio

LONG_S_MIN: Final = 0.01
"""The duration from which on a step is followed by a pause."""

PAUSE_S_MAX: Final = 0.03
"""The longest pause; a shorter step gets one of its own length."""


async def pause_after_step(began_at: float) -> None:
    """Let other tasks run after a step that began at this time of trio's clock."""
    took_s = trio.current_time() - began_at
    await trio.sleep(min(took_s, PAUSE_S_MAX) if took_s >= LONG_S_MIN else 0)
