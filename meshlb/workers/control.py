"""Applies the main process's control messages to a data plane, the proxying part of a process.

Workers use this module for the messages that they receive, and the main process for its own data
plane. So a node behaves the same with and without workers, for example when its secrets change.
"""

from collections.abc import Sequence
from typing import assert_never

import trio

from meshlb.core.load.rebalancing import ConnectionKind
from meshlb.errors import HandOverError
from meshlb.model import StreamAction
from meshlb.net.fd_passing import FdChannel
from meshlb.proxy.data_plane import address_draining
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.workers.messages import (
    Admitted,
    Certificates,
    ChangeBlocks,
    CloseAfterResponse,
    CloseRooms,
    CloseSurplusTunnels,
    CloseTunnels,
    CookieClock,
    CutAddresses,
    DrainAddresses,
    EarlierConnections,
    FenceRooms,
    FindLongRequests,
    KeepConnections,
    KnownProxies,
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
    | CloseSurplusTunnels
    | CloseTunnels
    | EarlierConnections
    | OverrideSplits
    | FenceRooms
    | CookieClock
    | SampleMore
    | KnownProxies
    | ChangeBlocks
)
"""The messages that take effect at once, and get no answer."""

Command = FindLongRequests | DrainAddresses | CutAddresses | SendConnections
"""The messages that take a while to carry out. A worker answers each with `Done`."""


def apply_notice(plane: DataPlane, notice: Notice) -> None:
    """Apply `notice` from now on.

    Raises:
        ValueError: the rate-limit counts in an `Admitted` are malformed; nothing has changed.
    """
    match notice:
        case Secrets(cookie_secrets, key_secret):
            plane.use_secrets(cookie_secrets=cookie_secrets, key_secret=key_secret)
        case CookieClock(ahead_s):
            plane.set_cookie_clock(ahead_s)
        case Certificates(certificates):
            plane.use_issued_certificates(certificates)
        case ShareLimits(limit_fraction, processes, owed_s, round_robin_offset):
            plane.round_robin_offset = round_robin_offset
            plane.rate_limits.set_sharing(part=limit_fraction, processes=processes, owed_s=owed_s)
        case Admitted(payload, is_total):
            plane.rate_limits.receive(payload, trio.current_time(), is_total=is_total)
        case KnownProxies(sightings):
            plane.forwarded_guard.adopt(sightings)
        case ChangeBlocks(added, removed):
            plane.block_review.change(added, removed)
        case CloseAfterResponse():
            address_draining.close_after_response(plane)
        case KeepConnections():
            address_draining.keep_connections(plane)
        case CloseRooms(room_backends):
            # These rooms no longer belong at these backends.
            plane.room_connections.close_rooms(room_backends)
        case CloseSurplusTunnels(tunnel_count, kind):
            plane.surplus_closing.close(tunnel_count, ConnectionKind(kind))
        case CloseTunnels((pool_name, backend_name), drain_position, keys, streams):
            if pool_name in plane.pools and (
                backend := plane.pools[pool_name].backends.get(backend_name)
            ):
                plane.backend_closing.close(
                    backend, drain_position, frozenset(keys), StreamAction(streams)
                )
        case EarlierConnections(connections_by_listener):
            # These are the connections that processes from before an upgrade still have.
            for listener in plane.stream_listeners:
                listener.context.gate.earlier_process_connections = connections_by_listener.get(
                    listener.name, 0
                )
                # The C code must not accept more clients before the limit is checked again.
                listener.clients.accept_credit = 0
        case FenceRooms(is_fenced):
            plane.fence_rooms(is_fenced=is_fenced)
        case SampleMore(pool_names):
            # The sticky rules of these pools may be faulty; samples of requests help to find out.
            for suspect_pool in filter(None, map(plane.pools.get, pool_names)):
                suspect_pool.connector.meter.sample_more()
        case OverrideSplits(overrides):
            plane.override_splits(overrides)
        case _:
            assert_never(notice)


async def run_command(
    plane: DataPlane, command: Command, channels: Sequence[FdChannel] = ()
) -> str:
    """Carry out `command`, and return an error message; empty if it succeeded.

    Args:
        plane: the data plane of this process.
        channels: for `SendConnections`, sockets to the processes that receive the connections;
            closed at the end.
    """
    match command:
        case FindLongRequests(hosts, duration_s):
            has_long_request = await plane.clients.has_request_older_than(duration_s, hosts)
            return "a long request is under way" if has_long_request else ""
        case DrainAddresses(hosts, timeout_s):
            await address_draining.drain_addresses(plane, hosts, timeout_s=timeout_s)
        case CutAddresses(hosts, delivery_s):
            await address_draining.cut_addresses(plane, hosts, delivery_timeout_s=delivery_s)
        case SendConnections(_, timeout_s):
            try:
                await handover.send_connections(plane, channels, timeout_s=timeout_s)
            except HandOverError as error:
                return str(error)
        case _:
            assert_never(command)
    return ""
