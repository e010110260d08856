"""Moves UDP flows to the new process in a hot upgrade, each with its socket towards the backend.

The backend thus sees the same source port, and replies in flight still arrive. Unlike connections,
flows move before the new process begins to serve, or it would open a second flow for a client's
next datagram. A flow is the traffic of one client address and port.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.model import PoolName
from meshlb.net.fd_passing import FdMessage
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.listeners.udp import UdpListener
from meshlb.upstream.health.prober import ProbeTarget

FLOWS_PER_MESSAGE: Final = 1_000
"""How many flows a message carries. This keeps it far below its limits of bytes and descriptors."""


def _udp_listeners(plane: DataPlane) -> Iterator[UdpListener]:
    return (each for each in plane.listeners.current if isinstance(each, UdpListener))


def release_flows(plane: DataPlane) -> list[FdMessage]:
    """Take all flows out of `plane`, which is paused. The caller owns their sockets."""
    messages = []
    for listener in _udp_listeners(plane):
        released = [flow.release() for flow in listener.flows]  # These are (state, socket) pairs.
        # A listener without flows gets a message too, for its count of dropped datagrams.
        for start in range(0, max(len(released), 1), FLOWS_PER_MESSAGE):
            batch = released[start : start + FLOWS_PER_MESSAGE]
            payload = {
                "address": str(listener.address),
                "flows": [state for state, _ in batch],
                # The kernel's count of dropped datagrams, as far as it is in the metrics.
                "unread": listener.counted_drops,
            }
            messages.append(
                FdMessage("flows", payload, [sock for _, sock in batch if sock is not None])
            )
    return messages


def adopt_flows(plane: DataPlane, messages: Iterable[FdMessage]) -> None:
    """Continue these flows once `plane` serves. This also undoes `release_flows`."""
    by_address = {str(listener.address): listener for listener in _udp_listeners(plane)}
    for message in messages:
        if (listener := by_address.get(message.payload["address"])) is None:
            # The listener has been removed. Count the datagrams that were queued in its flows.
            message.close()
            if lost := sum(len(state["waiting"]) for state in message.payload["flows"]):
                plane.stats.counters.datagrams_dropped["waiting"] += lost
            continue
        if "unread" in message.payload:
            listener.count_drops_after(message.payload["unread"])
        sockets = iter(message.sockets)
        for state in message.payload["flows"]:
            # Only a flow that has a backend comes with a socket.
            sock = pool = None
            if state["backend"]:
                sock = next(sockets)
                # The listener may have got another pool by a reload since the flow began.
                pool = plane.pools.get(PoolName(ProbeTarget(*state["backend"]).pool))
            listener.handed_over_flows.append(((state, sock), pool))
