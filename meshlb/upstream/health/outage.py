"""Lets requests wait for a backend that briefly refuses connections, as during a restart.

A refused connection means that no process listens now. It does not mean that the sessions are lost:
most applications keep them in files or in a database across a restart, and are back within seconds.
So a session stays where it is until probes have found its backend down, or until the backend has
refused connections for `RESTART_S_MAX`. Requests that come after that go elsewhere at once.

One request at a time retries, on behalf of all that wait. So many waiting requests cost no more
connection attempts than one, and all continue as soon as an attempt succeeds. From then on no
waiting request times out, however long this node takes to get to the last one.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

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


class Outage:
    """Tracks the time in which a backend refuses connections, and queues the requests that wait.

    Its times are on the clock of `own_time`, which leaves out stalls of this process.

    Attributes:
        since: when the outage began; infinite while the backend accepts connections, as far as this
            process knows.
    """

    __slots__ = ("_is_trying", "_last_refused_at", "_retries", "_waiting", "since")

    def __init__(self) -> None:
        """Begin with a backend that accepts connections."""
        self.since = math.inf
        self._last_refused_at = -math.inf
        self._is_trying = False
        self._waiting = trio.lowlevel.ParkingLot()
        self._retries: set[trio.CancelScope] = set()
        """The sessions that connect again after a time-out; see `connections.connect_retries`."""

    def note_refusal(self, since: float) -> bool:
        """Record a refused attempt that began at `since`; return whether a new outage begins.

        A refusal long after the previous one is taken for another restart. The backend may have
        been back in between, unnoticed because no new connection was made to it.
        """
        now = own_time.current_time()
        is_new_outage = self.since == math.inf or now > self._last_refused_at + RESTART_S_MAX
        if is_new_outage:
            self.since = since
        self._last_refused_at = now
        return is_new_outage

    def end(self) -> None:
        """Note that the backend accepts connections, and let all requests go on."""
        self.since = math.inf
        self._waiting.unpark_all()

    @contextmanager
    def until_given_up(self, *, deadline: float) -> Iterator[None]:
        """Run a block that is cancelled by `give_up`, or at `deadline` on trio's clock."""
        with trio.move_on_at(deadline) as scope:
            self._retries.add(scope)
            try:
                yield
            finally:
                self._retries.remove(scope)

    def give_up(self) -> None:
        """End the blocks of `until_given_up`, because the backend may no longer be used."""
        for scope in self._retries:
            scope.cancel()

    async def try_again[T](
        self,
        is_worth_waiting: Callable[[], bool],
        connect: Callable[[], Awaitable[T]],
        *,
        until: float,
    ) -> T | None:
        """Return the result of `connect` once the backend accepts connections again.

        Return None if it still refuses them at `until`, on the clock of `own_time`, or as soon as
        `is_worth_waiting` returns False. An exception of `connect` ends only the wait of this
        request.
        """
        # Wait while another request retries. Only that request has a time-out, which pauses while
        # this node itself delays the attempt. When it is done, it wakes the next request.
        while self._is_trying and self.since != math.inf and own_time.current_time() < until:
            await self._waiting.park()
        if self.since != math.inf and not self._is_trying:
            with own_time.move_on_at(until):
                return await self._try_for_all(is_worth_waiting, connect)
        if self.since == math.inf:  # The outage is over.
            return await connect()
        # This request gives up. Wake the next one, whose deadline may have passed too.
        self._waiting.unpark()
        return None

    async def _try_for_all[T](
        self, is_worth_waiting: Callable[[], bool], connect: Callable[[], Awaitable[T]]
    ) -> T | None:
        """Pause, then connect once on behalf of all that wait; None if the backend is given up."""
        self._is_trying = True
        try:
            await trio.sleep(TRY_EVERY_S if is_worth_waiting() else 0)
            if not is_worth_waiting():
                return None
            connected = await connect()
            self.end()
            return connected
        finally:
            self._is_trying = False
            self._waiting.unpark()
