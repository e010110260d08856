"""Drains the clients of some IP addresses before these move to another node.

At first everything continues until no long download or upload is in progress. Then each response
closes its connection while new clients are still served, so active clients leave on their own. Then
the caller stops new clients from arriving. Idle connections are closed, WebSockets get a Close
frame, and requests in progress finish. Anything that has not ended in time breaks when the address
moves, as other tunnels do.
"""

from collections.abc import Awaitable, Callable, Collection
from typing import Final

import trio

from meshlb.net.containment import run_once
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.tunnel.websocket_closing import close_websockets

ASK_S: Final = 0.3
"""Grace period for a request from a client that has just connected or received a response."""

POLL_S: Final = 0.05

LONG_S: Final = 1.0
"""A request that has been in progress for less time is expected to end soon."""

LONG_REQUESTS_POLL_S: Final = 0.25
"""How often to look for long requests, which means looking at each client."""


async def wait_for_long_requests(
    has_long: Callable[[float], Awaitable[bool]], *, timeout_s: float
) -> None:
    """Return once no long request is in progress, or after `timeout_s`.

    `has_long` returns whether a request has been in progress for the given number of seconds.
    Requests that were in progress when this wait began count as long immediately.
    """
    began_at = trio.current_time()
    with trio.move_on_after(timeout_s):
        while True:
            so_long_s = min(LONG_S, trio.current_time() - began_at)
            if not await has_long(so_long_s):
                return
            await trio.sleep(LONG_REQUESTS_POLL_S)


def close_after_response(plane: DataPlane) -> None:
    """Close each connection after its next response, until `keep_connections`."""
    for listener in plane.stream_listeners:
        listener.clients.close_after_response()


def keep_connections(plane: DataPlane) -> None:
    """Undo `close_after_response`, unless the node has begun to leave."""
    if not plane.draining:
        for listener in plane.stream_listeners:
            listener.clients.keep_connections()


async def drain_addresses(plane: DataPlane, hosts: Collection[str], *, timeout_s: float) -> None:
    """Wait until these IP addresses have no clients left; of tunnels, only WebSockets count.

    Call `close_after_response` first, and let no new clients connect there in the meantime.
    """
    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            sockets = plane.clients.websockets_at(hosts)
            if sockets:
                nursery.start_soon(
                    run_once, "draining", close_websockets, plane.tunnels, timeout_s, sockets
                )
            if plane.clients.connections_at(hosts):
                await trio.sleep(ASK_S)
            while True:
                if not plane.clients.drain_at(hosts) and all(each.closed for each in sockets):
                    break
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()
