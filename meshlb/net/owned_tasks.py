"""Applies `containment` to the task of a connection, and to a step that must not be left undone."""

from collections.abc import Awaitable, Callable
from typing import TypeVarTuple

import trio

from meshlb.net.containment import Abortable, Contained, end_failed, keep_running

Ts = TypeVarTuple("Ts")


async def run_for(
    owner: Abortable, job: Callable[[*Ts], Awaitable[object]], *arguments: *Ts
) -> None:
    """Await `job`; its exception is reported as a bug, and ends `owner`."""
    try:
        await job(*arguments)
    except Exception:
        end_failed(owner)


def call_until_done(nursery: trio.Nursery, part: str, step: Callable[[], object]) -> None:
    """Call `step` now; after each exception, a task calls it again after a growing pause."""

    async def again() -> None:
        step()

    with Contained(part):
        step()
        return
    nursery.start_soon(keep_running, part, again)
