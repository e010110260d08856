"""Lets a task wait for a disk without using up the threads that trio shares among all tasks."""

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

import trio

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


async def in_own_thread(
    job: Callable[[*Ts], T],
    *arguments: *Ts,
    limiter: trio.CapacityLimiter | None = None,
    abandon_on_cancel: bool = False,
) -> T:
    """Return the result of `job`, which runs in the event loop only if no thread can start.

    A disk that hangs holds one thread for each caller, so callers whose number has no limit must
    share a `limiter`.
    """
    has_begun = False

    def work() -> T:
        nonlocal has_begun
        has_begun = True
        return job(*arguments)

    try:
        return await trio.to_thread.run_sync(
            work, limiter=limiter or trio.CapacityLimiter(1), abandon_on_cancel=abandon_on_cancel
        )
    except RuntimeError:
        if has_begun:
            raise
    return work()
