"""Applies the main process's control messages to a worker's data plane, or to its own.

So a node behaves the same with and without workers, for example when its secrets change.
"""

from collections.abc import Sequence
from typing import assert_never

import trio

from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.errors import HandOverError
from meshlb.net.fd_passing import FdChannel
from meshlb.proxy.data_plane import address_draining
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.workers.messages import (
    Admitted,
    Certificates,
    CloseAfterResponse,
    CloseRooms,
    CloseSurplus,
    CloseTunnels,
    CutAddresses,
    DateCookies,
    DrainAddresses,
    EarlierConnections,
    FindLongRequests,
    KeepConnections,
    MergeNames,
    OverrideSplits,
    SampleMore,
    Secrets,
    SendConnections,
    ShareLimits,
)

Notice = (
    Secrets
    | Certificates
    | ShareLimits
    | Admitted
    | CloseAfterResponse
    | KeepConnections
    | CloseRooms
    | CloseSurplus
    | CloseTunnels
    | EarlierConnections
    | OverrideSplits
    | MergeNames
    | DateCookies
    | SampleMore
)
"""Messages that take effect at once."""

Command = FindLongRequests | DrainAddresses | CutAddresses | SendConnections
"""Messages that take a while, and are answered."""


def apply(plane: DataPlane, notice: Notice) -> None:
    """Apply `notice` from now on.

    Raises:
        ValueError: the counts from another process are malformed; nothing has changed.
    """
    match notice:
        case Secrets(cookie_secrets, key_secret):
            plane.use_secrets(cookie_secrets=cookie_secrets, key_secret=key_secret)
        case DateCookies(ahead_s):
            plane.date_cookies(ahead_s)
        case Certificates(issued):
            plane.use_issued(issued)
        case ShareLimits(part, processes, owed_s, offset):
            plane.round_offset = offset
            plane.limits.share(part=part, processes=processes, owed_s=owed_s)
        case Admitted(payload, is_total):
            plane.limits.receive(payload, trio.current_time(), is_total=is_total)
        case CloseAfterResponse():
            address_draining.close_after_response(plane)
        case KeepConnections():
            address_draining.keep_connections(plane)
        case CloseRooms(room_backends):
            plane.room_connections.close_rooms(room_backends)
        case CloseSurplus(tunnels, kind):
            plane.surplus.close(tunnels, ConnectionKind(kind))
        case CloseTunnels((pool, name), upto, keys):
            if pool in plane.pools and (backend := plane.pools[pool].backends.get(name)):
                plane.backend_closing.close(backend, upto, frozenset(keys))
        case EarlierConnections(listeners):
            for listener in plane.stream_listeners:
                listener.context.gate.connections_earlier = listeners.get(listener.name, 0)
                listener.clients.accept_credit = 0
        case MergeNames(merges):
            plane.merge_names(merges=merges)
        case SampleMore(pools):
            for suspicious in filter(None, map(plane.pools.get, pools)):
                suspicious.connector.meter.sample_more()
        case OverrideSplits(overrides):
            plane.override_splits(overrides)
        case _:
            assert_never(notice)


async def carry_out(plane: DataPlane, command: Command, channels: Sequence[FdChannel] = ()) -> str:
    """Carry out `command`, and return an error message; empty if it succeeded.

    Args:
        plane: the data plane of this process.
        command: the command.
        channels: for `SendConnections`, sockets to the processes that receive the connections;
            closed at the end.
    """
    match command:
        case FindLongRequests(hosts, so_long_s):
            is_busy = await plane.clients.has_requests_for(so_long_s, hosts)
            return "a long request is under way" if is_busy else ""
        case DrainAddresses(hosts, timeout_s):
            await address_draining.drain_addresses(plane, hosts, timeout_s=timeout_s)
        case CutAddresses(hosts, delivery_s):
            await address_draining.cut_addresses(plane, hosts, delivery_s=delivery_s)
        case SendConnections(_, timeout_s, lingers):
            try:
                await handover.send_connections(
                    plane, channels, timeout_s=timeout_s, lingers=lingers
                )
            except HandOverError as error:
                return str(error)
        case _:
            assert_never(command)
    return ""
