"""Lets requests wait for a backend that briefly refuses connections, as during a restart.

A refused connection means that no process listens now. It does not mean that the sessions are lost:
most applications keep them in files or in a database across a restart, and are back within seconds.
So a session stays where it is until probes have found its backend down, or until the backend has
refused connections for `RESTART_S_MAX`. Requests that come after that go elsewhere at once.

One request at a time tries again, on behalf of all that wait. So a crowd of them costs no more
connections than one, and all continue as soon as one of them has got through. From then on no
waiting request times out, however long this node takes to get to the last one.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeVar

import trio

from meshlb.net import own_time

RESTART_S_MAX: Final = 3.0
"""How long a backend may refuse connections and keep its sessions.

HAProxy retries the same server for as long by default, and few visitors wait longer for a page.
"""

TRY_EVERY_S: Final = 0.1
"""The time between two tries, whichever request makes them.

A refusal costs both machines next to nothing.
"""

T = TypeVar("T")


class Restartable(Protocol):
    """The backend that requests wait for, or one of its addresses."""

    @property
    def may_return(self) -> bool:
        """Whether requests may still go there once it accepts connections again."""


class Outage:
    """The time in which a backend refuses connections.

    Attributes:
        since: when it began, by the clock of `own_time`; infinite while the backend accepts
            connections, as far as this process knows.
    """

    __slots__ = ("_is_trying", "_latest", "_waiting", "since")

    def __init__(self) -> None:
        """Begin with a backend that accepts connections."""
        self.since = math.inf
        self._latest = -math.inf
        self._is_trying = False
        self._waiting = trio.lowlevel.ParkingLot()

    def note_refusal(self, since: float) -> bool:
        """Record a try that began at `since` and was refused; return whether an outage begins.

        A refusal long after the previous one belongs to another restart: there were no new
        connections to the backend in between.
        """
        now = own_time.current_time()
        begins = self.since == math.inf or now > self._latest + RESTART_S_MAX
        if begins:
            self.since = since
        self._latest = now
        return begins

    def end(self) -> None:
        """Note that the backend accepts connections, and let all requests go on."""
        self.since = math.inf
        self._waiting.unpark_all()

    async def try_again(
        self, backend: Restartable, connect: Callable[[], Awaitable[T]], *, until: float
    ) -> T | None:
        """Return the result of `connect` once the backend accepts connections again.

        Return None if it still refuses them at `until`, on the clock of `own_time`, or as soon as
        there is no point in waiting for it. An exception of `connect` ends only the wait of this
        request.
        """
        # Only the retrying request has a time-out, which pauses while this node delays the try.
        while self._is_trying and self.since != math.inf and own_time.current_time() < until:
            await self._waiting.park()
        if self.since != math.inf and not self._is_trying:
            with own_time.move_on_at(until):
                return await self._try_for_all(backend, connect)
        if self.since == math.inf:
            return await connect()
        self._waiting.unpark()
        return None

    async def _try_for_all(
        self, backend: Restartable, connect: Callable[[], Awaitable[T]]
    ) -> T | None:
        self._is_trying = True
        try:
            await trio.sleep(TRY_EVERY_S if backend.may_return else 0)
            if not backend.may_return:
                return None
            connected = await connect()
            self.end()
            return connected
        finally:
            self._is_trying = False
            self._waiting.unpark()
