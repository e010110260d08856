"""Connects floating addresses to the mesh, the voters, the clients and this machine's interfaces.

Before an address moves on purpose, this module drains its clients: it waits for long requests,
closes connections after their next response, and makes new ones wait for the next holder.
"""

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import trio

from meshlb.cluster.addresses.floating_addresses import AddressCleanup, FloatingAddresses
from meshlb.cluster.addresses.site_reports import SiteReports
from meshlb.cluster.mesh import Mesh
from meshlb.config.schema import ClusterSettings
from meshlb.core.consensus.value import VotersList
from meshlb.net.addresses.interfaces import (
    NET_ADMIN,
    NET_RAW,
    Interfaces,
    has_capability,
    namespace_id,
)
from meshlb.net.addresses.neighbours import Neighbours
from meshlb.net.sockets.newcomers import newcomers_waiting
from meshlb.net.sockets.tcp import address_of
from meshlb.net.sockets.tcp_connections import is_ending_at
from meshlb.node.redis_service import RedisService
from meshlb.node.serving import Serving
from meshlb.upstream.pool import Pool

LAST_REQUESTS_S: Final = 0.5
"""How long each response closes its connection before an address moves, so that most clients
disconnect without an error."""

UNDER_WAY_S: Final = 2.5
"""How long, at most, requests under way may take to finish after that. Meanwhile new connections
wait for the next holder of the address; a client tries to connect again after one second, and after
three."""

DELIVERY_S: Final = 0.5
"""How long to wait for clients to acknowledge the last bytes sent to them, which would be lost with
the address. The wait is limited because some clients have vanished and will never acknowledge."""

DELIVERY_POLL_S: Final = 0.02

NOTICED_S: Final = 5.0
"""How much sooner a node may notice a partition at its backends than at the voters."""


def floating_addresses(
    cluster: ClusterSettings | None,
    mesh: Mesh,
    *,
    voters: Callable[[], VotersList],
    serving: Serving,
    redis: RedisService,
    folder: Path,
    patience_s: Callable[[], float],
) -> FloatingAddresses:
    """Return this node's part in the floating addresses; a voter has one even without addresses.

    `folder` holds the leases that an earlier process of this node granted as a voter. `patience_s`
    returns how long an address that moves on purpose may wait for long downloads and uploads.
    """
    is_strict = cluster is not None and cluster.mode == "strict"

    def refuses(cut_off_at: float) -> bool:
        return is_strict or has_lost_pool(serving.plane.pools.values(), cut_off_at - NOTICED_S)

    def may_serve() -> bool:
        # A node that stands aside still gets its leases, through the witness.
        return serving.accepting and not mesh.membership.me.stands_aside

    return FloatingAddresses(
        mesh,
        () if cluster is None else cluster.addresses,
        place=namespace_id(),
        interfaces=Interfaces(),
        neighbours=Neighbours(),
        lacks=_lacks(),
        voters=voters,
        may_serve=may_serve,
        without_clients=lambda hosts: _without_clients(serving, redis, hosts, patience_s()),
        will=AddressCleanup(mesh, folder),
        sites=SiteReports(mesh, folder, refuses, time.monotonic()),
    )


def has_lost_pool(pools: Iterable[Pool], since: float) -> bool:
    """Return whether all pools are down, or one has lost its last backend after `since`."""
    groups = [[each for each in pool.backends.values() if each.is_sticky] for pool in pools]
    down = [group for group in groups if not any(each.healthy for each in group)]
    is_total = len(down) == len(groups)
    return any(is_total or each.state_since > since for group in down for each in group)


def client_ports(serving: Serving, redis: RedisService) -> set[int]:
    """Return the ports on which this node accepts clients, those of Redis included."""
    places = [*serving.plane.addresses.values(), *map(address_of, redis.ports)]
    return {place.port for place in places}


@asynccontextmanager
async def _without_clients(
    serving: Serving, redis: RedisService, hosts: Collection[str], patience_s: float
) -> AsyncIterator[None]:
    """Keep all clients off `hosts` while the context lasts; new connections there wait."""
    long_s = max(0.0, patience_s - LAST_REQUESTS_S - UNDER_WAY_S - DELIVERY_S)
    await serving.wait_for_long_requests(hosts, timeout_s=long_s)
    serving.close_after_response()
    try:
        await trio.sleep(LAST_REQUESTS_S)
        with newcomers_waiting([*serving.plane.sockets.values(), *redis.ports], hosts):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(partial(redis.leave_addresses, hosts, timeout_s=UNDER_WAY_S))
                await serving.drain_addresses(hosts, timeout_s=UNDER_WAY_S)
            await _wait_for_delivery(client_ports(serving, redis), hosts)
            yield
    finally:
        serving.keep_connections()


async def _wait_for_delivery(ports: Collection[int], hosts: Collection[str]) -> None:
    places = [ip_address(host) for host in hosts]
    with trio.move_on_after(DELIVERY_S), contextlib.suppress(OSError):
        while is_ending_at(places, ports):  # noqa: ASYNC110 - the kernel tells nobody
            await trio.sleep(DELIVERY_POLL_S)


def _lacks() -> str:
    needed = {"CAP_NET_ADMIN": NET_ADMIN, "CAP_NET_RAW": NET_RAW}
    missing = [name for name, number in needed.items() if not has_capability(number)]
    return f"this process lacks {' and '.join(missing)}" if missing else ""
