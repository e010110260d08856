"""Accepts clients that get a task each, at a socket that outlives a failure of the accepting."""

import socket
from collections.abc import Awaitable, Callable

import trio


async def accept_streams(
    bound: socket.socket,
    serve: Callable[[trio.SocketStream], Awaitable[None]],
    clients: trio.Nursery,
    *,
    backlog: int,
) -> None:
    """Listen until cancelled. If this raises, `bound` and the clients stay, for the next call."""
    bound.listen(backlog)
    with trio.socket.from_stdlib_socket(bound.dup()) as sock:
        await trio.serve_listeners(serve, [trio.SocketListener(sock)], handler_nursery=clients)
