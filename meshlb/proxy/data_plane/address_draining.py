"""Drains the clients of some IP addresses before these move to another node.

At first everything continues until no long download or upload is in progress. Then each response
closes its connection while new clients are still served, so active clients leave on their own. Then
the caller stops new clients from arriving. Idle connections are closed, WebSockets get a Close
frame, and requests and new tunnels that are not idle get time to finish. In the end the rest is cut
at both ends: without the address, no reset could reach a client, and a backend would keep its
connection.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import trio

from meshlb.net.containment import run_once
from meshlb.net.stream import IDLE_IN_MOVE_S, ReactorStream
from meshlb.proxy.admission.client_register import scan
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.tunnel.tunnel import Tunnel
from meshlb.tunnel.websocket_closing import close_websockets

ASK_S: Final = 0.3
"""Grace period for a request from a client that has just connected or received a response."""

POLL_S: Final = 0.05

LONG_S: Final = 1.0
"""A request that has been in progress for less time is expected to end soon."""

NEW_TUNNEL_S: Final = 2.5
"""A younger tunnel may be a short exchange, like a request. An older one is not expected to end."""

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
    """Wait until these IP addresses have no clients left, except in older or idle TCP tunnels.

    Call `close_after_response` first, and let no new clients connect there in the meantime.
    """
    new_since = trio.current_time() - NEW_TUNNEL_S
    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            tunnels = await plane.clients.tunnels_at(hosts)
            websockets = [each for each in tunnels if each.params.is_websocket]
            nursery.start_soon(
                run_once, "draining", close_websockets, plane.tunnels, timeout_s, websockets
            )
            if await plane.clients.connections_at(hosts):
                await trio.sleep(ASK_S)
            while True:
                has_connections = await plane.clients.drain_at(hosts)
                if not has_connections and all(each.closed for each in websockets):
                    new = await plane.clients.tunnels_at(hosts, since=new_since)
                    if not await scan(new, _is_in_use):
                        break
                    # These were still opening. `close_websockets` reads the list at each sweep.
                    websockets += [each for each in new if each.params.is_websocket]
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()


def _is_in_use(tunnel: Tunnel) -> bool:
    """Return whether a new tunnel may be in an exchange, or has yet to get its Close frame."""
    if tunnel.closed:
        return False
    if tunnel.params.is_websocket or tunnel.awaits_answer():
        return True
    if tunnel.carries_tls:  # Session tickets can follow a request, and look like its answer.
        return True
    return not all(
        end.is_silent_for(IDLE_IN_MOVE_S) for end in (tunnel.downstream, tunnel.upstream)
    )


async def cut_addresses(plane: DataPlane, hosts: Collection[str], *, delivery_s: float) -> None:
    """End all connections to these IP addresses, and their connections to backends.

    A reset discards unsent bytes, so clients get up to `delivery_s` to take those first.
    """
    clients = plane.clients
    with trio.move_on_after(delivery_s):
        tunnels = await clients.tunnels_at(hosts)
        waiting = await clients.connections_at(hosts)
        waiting += [each.downstream for each in tunnels if not each.closed]
        while True:
            waiting = await scan(waiting, lambda each: not each.closed and each.owed_bytes)
            if not waiting:
                break
            await trio.sleep(POLL_S)
    # Tunnels come first, or one in an HTTP/2 stream would pass on an orderly end.
    await clients.in_turns(await clients.tunnels_at(hosts), Tunnel.cut_client_first)
    await clients.in_turns(await clients.connections_at(hosts), _cut)
    # Some connections may have become tunnels meanwhile.
    await clients.in_turns(await clients.tunnels_at(hosts), Tunnel.cut_client_first)


def _cut(client: ReactorStream) -> None:
    if not client.closed:
        if client.owed_bytes:  # A FIN would wait behind them until the address has left.
            client.reset_on_close()
        client.cut()


async def count_flows(plane: DataPlane) -> Counter[str]:
    """Count the UDP flows by the IP address that their clients send to."""
    counts = Counter[str]()
    for listener in list(plane.listeners):
        if not isinstance(listener, StreamListener):
            counts += await listener.count_flows()
    return counts


async def end_flows(plane: DataPlane, hosts: Collection[str]) -> None:
    """End the UDP flows to these IP addresses, which another node has now."""
    for listener in list(plane.listeners):
        if not isinstance(listener, StreamListener):
            await listener.leave_addresses(hosts)
