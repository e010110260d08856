"""Drains the clients of floating (virtual) IP addresses before these move to another node.

The caller goes through these steps:

1. `wait_for_long_requests`: everything continues until no long download or upload is in progress.
2. `close_after_response`: each response closes its connection. New clients are still served, and
   active clients leave on their own.
3. The caller stops new clients from arriving.
4. `drain_addresses`: idle connections are closed, and WebSockets get a Close frame. Requests, and
   new tunnels that are not idle, get time to finish.
5. `cut_addresses`: the remaining connections are closed towards both client and backend. Once the
   address has gone, no reset could reach a client, and a backend would keep its connection.

A tunnel relays the bytes of a TCP connection or a WebSocket. Its `downstream` is the end towards
the client, and its `upstream` the end towards the backend.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import trio

from meshlb.net.containment import run_once
from meshlb.net.stream import ADDRESS_MOVE_IDLE_S, ReactorStream
from meshlb.proxy.admission.client_register import (
    CUT_LINGER_S,
    filter_in_batches,
    wait_until_closed,
)
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import close_websockets

LAST_REQUEST_GRACE_S: Final = 0.3
"""Grace period for a request from a client that has just connected or received a response."""

POLL_S: Final = 0.05
"""How often a drain checks whether clients are left."""

LONG_REQUEST_S: Final = 1.0
"""A request that has been in progress for less time is expected to end soon."""

NEW_TUNNEL_S: Final = 2.5
"""The age up to which a tunnel may be a short exchange, like a request, and so is waited for.

An older tunnel is not expected to end.
"""

LONG_REQUESTS_POLL_S: Final = 0.25
"""How often to check for long requests; each check has to visit every client."""


async def wait_for_long_requests(
    has_request_older_than: Callable[[float], Awaitable[bool]], *, timeout_s: float
) -> None:
    """Return once no long request is in progress, or after `timeout_s`.

    `has_request_older_than` returns whether a request has been in progress for the given number of
    seconds. Requests that were in progress when this wait began count as long immediately.
    """
    began_at = trio.current_time()
    with trio.move_on_after(timeout_s):
        while True:
            age_s = min(LONG_REQUEST_S, trio.current_time() - began_at)
            if not await has_request_older_than(age_s):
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


async def drain_addresses(
    plane: DataPlane, local_ips: Collection[str], *, timeout_s: float
) -> None:
    """Wait until these IP addresses have no clients left, except in older or idle TCP tunnels.

    Call `close_after_response` first, and let no new clients connect there in the meantime.
    """
    new_since = trio.current_time() - NEW_TUNNEL_S
    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            tunnels = await plane.clients.tunnels_at(local_ips)
            websockets = [tunnel for tunnel in tunnels if tunnel.params.is_websocket]
            # `run_once` reports a bug in this task under the name "draining".
            nursery.start_soon(
                run_once, "draining", close_websockets, plane.tunnels, timeout_s, websockets
            )
            if await plane.clients.connections_at(local_ips):
                await trio.sleep(LAST_REQUEST_GRACE_S)

            while True:
                has_connections = await plane.clients.drain_at(local_ips)
                if not has_connections and all(tunnel.closed for tunnel in websockets):
                    new_tunnels = await plane.clients.tunnels_at(local_ips, since=new_since)
                    if not await filter_in_batches(new_tunnels, _is_in_use):
                        break
                    # These WebSockets were still opening when the list was made. `close_websockets`
                    # reads the list again at each sweep.
                    websockets += [tunnel for tunnel in new_tunnels if tunnel.params.is_websocket]
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()


def _is_in_use(tunnel: Tunnel) -> bool:
    """Return whether a new tunnel may be amid a request, or has yet to get its Close frame."""
    if tunnel.closed:
        return False
    if tunnel.params.is_websocket or tunnel.client_awaits_response():
        return True
    if tunnel.carries_tls:  # A TLS session ticket can follow a request, and look like its answer.
        return True
    # Otherwise it is in use if either side has sent something a moment ago.
    return not all(
        end.is_silent_for(ADDRESS_MOVE_IDLE_S) for end in (tunnel.downstream, tunnel.upstream)
    )


async def cut_addresses(
    plane: DataPlane, local_ips: Collection[str], *, delivery_timeout_s: float
) -> None:
    """End all connections to these IP addresses, and their connections to backends.

    A reset discards unsent bytes, so clients get up to `delivery_timeout_s` to take those first.
    A client whose request is answered by the cut then gets `CUT_LINGER_S` to read that response.
    """
    clients = plane.clients
    with trio.move_on_after(delivery_timeout_s):
        tunnels = await clients.tunnels_at(local_ips)
        undelivered = await clients.connections_at(local_ips)
        undelivered += [each.downstream for each in tunnels if not each.closed]
        while True:
            # Keep the connections with bytes that the client has not acknowledged.
            undelivered = await filter_in_batches(
                undelivered, lambda each: not each.closed and each.undelivered_bytes
            )
            if not undelivered:
                break
            await trio.sleep(POLL_S)
    # Tunnels come first, or one in an HTTP/2 stream would pass on an orderly close. With
    # `cut_client_first`, the backend still gets all that has arrived from the client.
    await clients.for_each_in_batches(await clients.tunnels_at(local_ips), Tunnel.cut_client_first)
    connections = await clients.connections_at(local_ips)
    await clients.for_each_in_batches(connections, _cut_connection)
    # Some connections may have become tunnels meanwhile.
    await clients.for_each_in_batches(await clients.tunnels_at(local_ips), Tunnel.cut_client_first)

    await wait_until_closed(connections, timeout_s=CUT_LINGER_S)
    lingering = await filter_in_batches(connections, lambda each: not each.closed)
    await clients.for_each_in_batches(lingering, lambda each: each.cut())


def _cut_connection(client: ReactorStream) -> None:
    if not client.closed:
        # A FIN would queue behind the undelivered bytes until the address has left.
        if client.undelivered_bytes:
            client.reset_on_close()
        client.cut_and_linger()


async def count_flows(plane: DataPlane) -> Counter[str]:
    """Count the UDP flows by the IP address that their clients send to."""
    counts = Counter[str]()
    for listener in list(plane.listeners):
        if not isinstance(listener, StreamListener):
            counts += await listener.count_flows()
    return counts


async def end_flows(plane: DataPlane, local_ips: Collection[str]) -> None:
    """End the UDP flows to these IP addresses, which another node has now."""
    for listener in list(plane.listeners):
        if not isinstance(listener, StreamListener):
            await listener.leave_addresses(local_ips)
