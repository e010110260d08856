"""Queues the transactions of one node that use the same keys.

Without the queue they would make each other start again and again, since job queues use the same
few keys all the time.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from typing import TypeAlias

import trio

DatabaseKey: TypeAlias = tuple[int, bytes]
"""A database and a key."""


class TransactionQueue:
    """The queue of a node's transactions."""

    def __init__(self) -> None:
        self._last: dict[DatabaseKey, trio.Event] = {}
        """For each key, the event that its latest transaction sets when it ends."""

    def is_wanted(self, places: Collection[DatabaseKey]) -> bool:
        """Return whether a transaction that uses one of `places` is waiting or running."""
        return not self._last.keys().isdisjoint(places)

    @asynccontextmanager
    async def turn(self, places: Collection[DatabaseKey]) -> AsyncIterator[None]:
        """Wait for earlier transactions that use one of `places`; later ones wait for this one."""
        before = {self._last[place] for place in places if place in self._last}
        end = trio.Event()
        self._last.update(dict.fromkeys(places, end))
        try:
            for each in before:
                await each.wait()
            yield
        finally:
            end.set()
            for place in places:
                if self._last.get(place) is end:
                    del self._last[place]
