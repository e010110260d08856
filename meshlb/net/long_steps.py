"""Pauses between the steps of long work, such as a large Kubernetes update, to serve requests.

A request needs several passes of the event loop. If the work merely yielded, a step would run in
each pass: a request that needs five passes would wait for five steps.
"""

from typing import Final

import trio

LONG_S_MIN: Final = 0.01
"""A step that takes at least this long is followed by a pause."""

PAUSE_S_MAX: Final = 0.03
"""The longest pause; up to this, the pause is as long as the step was."""


async def pause_after_step(began_at: float) -> None:
    """Let other tasks run after a step that began at this time of trio's clock."""
    took_s = trio.current_time() - began_at
    await trio.sleep(min(took_s, PAUSE_S_MAX) if took_s >= LONG_S_MIN else 0)
