"""Brings back a listener whose socket is no longer watched after a failure.

The socket stays bound meanwhile, so new clients wait in the kernel's queue.
"""

from collections.abc import Callable
from typing import Final

import trio

from meshlb.net.containment import Contained

REOPEN_PAUSE_S: Final = 0.1
"""The pause before each attempt. It does not grow, because all new clients wait for it."""


async def reopen(watch_again: Callable[[], None]) -> None:
    """Call `watch_again` until it succeeds."""
    while True:
        await trio.sleep(REOPEN_PAUSE_S)
        with Contained("listeners"):  # This reports an exception as a bug, and swallows it.
            watch_again()
            return
