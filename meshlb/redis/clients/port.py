"""Closes the Redis port while this node cannot serve keys, so that clients use another node.

No client library leaves a node because of an error reply, nor because an accepted connection is
closed. But all of them try the next address of a name if the kernel refuses the connection.
"""

import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from meshlb.net.sockets.accepting import accept_streams

BACKLOG_CONNECTIONS: Final = 128


class RedisPort:
    """Accepts clients at a bound socket, or has the kernel refuse them.

    Attributes:
        is_open: whether clients are accepted.
    """

    def __init__(self) -> None:
        self.is_open = True
        self._until_changed = trio.CancelScope()

    def set_open(self, is_open: bool) -> None:
        """Accept clients from now on, or refuse them."""
        if is_open != self.is_open:
            self.is_open = is_open
            self._until_changed.cancel()

    def apply_to(self, bound: socket.socket) -> None:
        """Make the socket listen if the port is open, and otherwise stop listening."""
        if self.is_open:
            bound.listen(BACKLOG_CONNECTIONS)
        elif bound.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            # The socket stays bound, because an upgrade passes it on. Linux only releases a port
            # that it has chosen itself, and refuses to bind any other one again.
            address = bound.getsockname()
            bound.shutdown(socket.SHUT_RD)
            with contextlib.suppress(OSError):
                bound.bind(address)

    async def accept(
        self,
        bound: socket.socket,
        serve: Callable[[trio.SocketStream], Awaitable[None]],
        clients: trio.Nursery,
    ) -> None:
        """Run `serve` in `clients` for each client while the port is open, until cancelled."""
        while True:
            with trio.CancelScope() as self._until_changed:
                self.apply_to(bound)
                if self.is_open:
                    await accept_streams(bound, serve, clients, backlog=BACKLOG_CONNECTIONS)
                await trio.sleep_forever()
