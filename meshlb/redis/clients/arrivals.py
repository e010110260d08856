"""Estimates when the unread requests of a Redis client with TLS arrived.

`liveness` needs that time to tell whether the client has given up waiting for a reply. The kernel
knows only when the last bytes arrived, and with TLS these may be the client's close_notify instead
of a request. So this module regularly notes which sockets are empty: an unread request must have
arrived after its socket was last empty.
"""

import math
import select
from typing import Final

import trio

from meshlb.net import alarms

POLL_S: Final = 0.1
"""The time between two polls of the sockets.

It has to be well below `liveness.GAVE_UP_S`, the wait after which a client that disconnects is
taken to have given up.
"""


class ArrivalTimes:
    """Tracks when each TLS socket of one server last had no unread bytes.

    While there are no such sockets, it does not wake the process.
    """

    def __init__(self) -> None:
        self._epoll: select.epoll | None = None
        self._socket_count = 0
        self._has_sockets = trio.Event()
        self._polled_at = -math.inf
        """The time of the last poll. Sockets that are not in `_unread_since` were empty then."""
        self._unread_since: dict[int, float] = {}
        """For each descriptor with unread bytes at the last poll: when it was last seen empty."""

    def add(self, descriptor: int) -> None:
        """Watch a socket until `remove`, or raise `OSError`."""
        self._epoll = self._epoll or select.epoll()
        self._epoll.register(descriptor, select.EPOLLIN)
        self._unread_since[descriptor] = -math.inf  # It has not been seen empty yet.
        self._socket_count += 1
        self._has_sockets.set()

    def remove(self, descriptor: int) -> None:
        """Stop watching a socket, before it is closed."""
        assert self._epoll is not None
        self._epoll.unregister(descriptor)
        self._socket_count -= 1
        if not self._socket_count:
            self._epoll.close()
            self._epoll = None
            self._has_sockets = trio.Event()

    def last_empty_at(self, descriptor: int) -> float:
        """Return when the socket was last seen to be empty, on trio's clock."""
        return self._unread_since.get(descriptor, self._polled_at)

    async def run(self) -> None:
        """Poll the sockets regularly while there are any, until cancelled."""
        while True:
            await self._has_sockets.wait()
            await alarms.repeat(self._poll_sockets)

    def _poll_sockets(self) -> float | None:
        """Note which sockets are not empty; return the time to the next poll, or None to stop."""
        if self._epoll is None:
            return None
        now = trio.current_time()
        self._unread_since = {
            descriptor: self.last_empty_at(descriptor)
            for descriptor, _ in self._epoll.poll(0, self._socket_count)
        }
        self._polled_at = now
        return POLL_S
