"""Accepts clients and starts a task for each; the listening socket survives a failure here."""

import socket
from collections.abc import Awaitable, Callable

import trio


async def accept_streams(
    bound_socket: socket.socket,
    serve: Callable[[trio.SocketStream], Awaitable[None]],
    client_nursery: trio.Nursery,
    *,
    backlog: int,
) -> None:
    """Accept clients until cancelled, and run `serve` for each one in `client_nursery`.

    If this raises, the socket stays open and the clients' tasks go on, so it can be called again.
    """
    bound_socket.listen(backlog)
    # Trio closes the socket that it listens at, so it gets a duplicate.
    with trio.socket.from_stdlib_socket(bound_socket.dup()) as sock:
        await trio.serve_listeners(
            serve, [trio.SocketListener(sock)], handler_nursery=client_nursery
        )
