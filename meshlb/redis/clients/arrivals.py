"""Estimates when the unread requests of a Redis client with TLS arrived, for `liveness`.

The kernel knows only when the last bytes came, and these may be the client's close_notify. So this
module regularly notes which sockets are empty: an unread request must have arrived after that.
"""

import math
import select
from typing import Final

import trio

from meshlb.net import alarms

POLL_S: Final = 0.1
"""The time between two polls of the sockets; it has to be well below `liveness.GAVE_UP_S`."""


class Arrivals:
    """The sockets of one server; without any, it does not wake the process."""

    def __init__(self) -> None:
        self._poll: select.epoll | None = None
        self._sockets = 0
        self._has_sockets = trio.Event()
        self._checked_at = -math.inf
        self._unread: dict[int, float] = {}
        """For each descriptor with unread bytes at the last poll: when it was last seen empty."""

    def add(self, descriptor: int) -> None:
        """Watch a socket until `remove`, or raise `OSError`."""
        self._poll = self._poll or select.epoll()
        self._poll.register(descriptor, select.EPOLLIN)
        self._unread[descriptor] = -math.inf
        self._sockets += 1
        self._has_sockets.set()

    def remove(self, descriptor: int) -> None:
        """Stop watching a socket, before it is closed."""
        assert self._poll is not None
        self._poll.unregister(descriptor)
        self._sockets -= 1
        if not self._sockets:
            self._poll.close()
            self._poll, self._has_sockets = None, trio.Event()

    def empty_at(self, descriptor: int) -> float:
        """Return when the socket was last seen to be empty, on trio's clock."""
        return self._unread.get(descriptor, self._checked_at)

    async def run(self) -> None:
        """Look at the sockets while there are any, until cancelled."""
        while True:
            await self._has_sockets.wait()
            await alarms.repeat(self._check)

    def _check(self) -> float | None:
        if self._poll is None:
            return None
        now = trio.current_time()
        self._unread = {each: self.empty_at(each) for each, _ in self._poll.poll(0, self._sockets)}
        self._checked_at = now
        return POLL_S
