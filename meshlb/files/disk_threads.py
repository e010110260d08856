"""Lets a task wait for a disk without using up the threads that trio shares among all tasks."""

from collections.abc import Callable

import trio


async def in_own_thread[*Ts, T](
    job: Callable[[*Ts], T],
    *arguments: *Ts,
    limiter: trio.CapacityLimiter | None = None,
    abandon_on_cancel: bool = False,
) -> T:
    """Run the blocking `job` in a thread, outside trio's default limiter, and return its result.

    If no thread can be started, `job` runs in the event loop instead.

    A hanging disk ties up one thread for each caller. So if the number of callers has no limit,
    they must share a `limiter`.
    """
    has_job_started = False

    def work() -> T:
        nonlocal has_job_started
        has_job_started = True
        return job(*arguments)

    try:
        return await trio.to_thread.run_sync(
            work, limiter=limiter or trio.CapacityLimiter(1), abandon_on_cancel=abandon_on_cancel
        )
    except RuntimeError:
        if has_job_started:  # The error comes from `job`, and not from starting the thread.
            raise
    return work()
