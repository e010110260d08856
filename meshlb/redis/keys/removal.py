"""Deletes stored values that nothing refers to any more, without delaying the clients' commands."""

from collections.abc import Sequence
from functools import partial
from typing import Final

import trio

from meshlb.core.consensus.value import SharedValues, Value
from meshlb.net.callbacks import await_callbacks
from meshlb.net.containment import keep_running

DELETIONS_PER_BATCH: Final = 32
"""The number of values that are deleted at a time. A client's write queues behind them."""


def delete_soon(values: SharedValues, keys: Sequence[bytes]) -> None:
    """Start to delete `keys`, without waiting. `Sweeper.sweep` finds those that a failure leaves.

    The task has no `IS_CLIENT_WAITING`, so it continues if the client whose change has replaced
    these values leaves.
    """
    if keys:
        trio.lowlevel.spawn_system_task(keep_running, "Redis server", delete_all, values, keys)


async def delete_all(values: SharedValues, keys: Sequence[bytes]) -> None:
    """Delete `keys`, a few at a time; give up if the cluster refuses."""
    for start in range(0, len(keys), DELETIONS_PER_BATCH):
        batch = keys[start : start + DELETIONS_PER_BATCH]
        errors = await await_callbacks([partial(values.change_soon, key, delete) for key in batch])
        if any(errors):
            return  # The cluster refuses changes at present.


def delete(current: Value | None) -> tuple[Value | None, None]:
    """Delete a value, as a change for consensus."""
    return None, None
