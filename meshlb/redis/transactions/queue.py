"""Makes the transactions of one node that use the same keys run one after another.

Transactions are optimistic: one that finds its keys changed at the commit starts again. Without
this queue they would keep restarting each other, since job queues use the same few keys all the
time.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

import trio

type DatabaseKey = tuple[int, bytes]
"""The number of a database, and a key in it."""


class TransactionQueue:
    """The queue of a node's transactions."""

    def __init__(self) -> None:
        self._latest_by_key: dict[DatabaseKey, trio.Event] = {}
        """For each key, the event that its latest transaction sets when it ends."""

    def is_contended(self, keys: Collection[DatabaseKey]) -> bool:
        """Return whether a transaction in the queue, waiting or running, uses one of `keys`."""
        return not self._latest_by_key.keys().isdisjoint(keys)

    @asynccontextmanager
    async def hold(self, keys: Collection[DatabaseKey]) -> AsyncIterator[None]:
        """Wait for earlier transactions on any of `keys`; later ones wait for the block to end."""
        predecessors = {self._latest_by_key[key] for key in keys if key in self._latest_by_key}
        finished = trio.Event()
        self._latest_by_key.update(dict.fromkeys(keys, finished))
        try:
            for predecessor in predecessors:
                await predecessor.wait()
            yield
        finally:
            finished.set()
            for key in keys:
                if self._latest_by_key.get(key) is finished:
                    del self._latest_by_key[key]
