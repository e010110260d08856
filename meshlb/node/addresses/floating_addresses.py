"""Builds a node's `FloatingAddresses`, which moves virtual IPs between the nodes.

It connects that object to the mesh, the voters, the clients and this machine's interfaces. Before
an address moves on purpose, `_NodeClients` drains its clients: it waits for long requests, closes
connections after their next response, makes new connections wait for the next holder of the
address, and closes those that remain.
"""

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.addresses.lease_grants import AddressCleanup
from meshlb.cluster.addresses.permanent_addresses import PermanentAddresses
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
from meshlb.net.sockets.syn_filter import new_clients_delayed
from meshlb.net.sockets.tcp import address_of
from meshlb.net.sockets.tcp_connections import has_unacked_fin
from meshlb.node.redis.redis_service import RedisService
from meshlb.node.serving import Serving
from meshlb.proxy.data_plane.address_draining import count_flows, end_flows
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool

CLOSE_AFTER_RESPONSE_S: Final = 0.5
"""For how long before an address moves each response closes its connection, so that most clients
disconnect without an error.
"""

IN_FLIGHT_S: Final = 2.5
"""The longest that requests in flight may take to finish after `CLOSE_AFTER_RESPONSE_S`. Meanwhile
new connections wait for the next holder of the address; a client repeats its attempt to connect
after one second, and after three.
"""

DELIVERY_S: Final = 0.5
"""How long to wait for clients to acknowledge the last bytes sent to them, which would be lost with
the address. The wait is limited because some clients have vanished and will never acknowledge."""

BEFORE_CUT_S: Final = 0.3
"""The part of `DELIVERY_S` that is spent before the remaining connections are closed."""

DELIVERY_POLL_S: Final = 0.02

BACKEND_HEAD_START_S: Final = 5.0
"""How much earlier a node may notice a partition through its backends than through the voters."""


def floating_addresses(
    cluster: ClusterSettings | None,
    mesh: Mesh,
    *,
    voters: Callable[[], VotersList],
    preempts: Callable[[], bool],
    leaves_redis_to_partner: Callable[[], bool],
    serving: Serving,
    redis: RedisService,
    folder: Path,
    leave_timeout_s: Callable[[], float],
    is_taking_over: Callable[[], bool],
) -> FloatingAddresses:
    """Return this node's `FloatingAddresses`. A voter needs one even if there are no addresses.

    Args:
        preempts: returns the option `cluster.preempt`, which a reload may change.
        leaves_redis_to_partner: returns whether only the other node of a pair may serve Redis data.
        folder: holds the address leases that an earlier process of this node granted as a voter.
        leave_timeout_s: returns how long an address that moves on purpose may wait for long
            downloads and uploads.
        is_taking_over: returns whether connections may still arrive from the previous process of a
            hot upgrade.
    """
    is_strict = cluster is not None and cluster.mode == "strict"

    def refuses_clients(cut_off_at: float) -> bool:
        """Return whether this node cannot serve, if it has lost the majority at `cut_off_at`."""
        return is_strict or has_lost_pool(
            serving.plane.pools.values(), cut_off_at - BACKEND_HEAD_START_S
        )

    def may_serve() -> bool:
        # After a partial partition, a node may stand aside, that is, leave the majority to others.
        # It would still get its leases (the voters' permissions to hold addresses), through the
        # witness, a member that only votes.
        return serving.accepting and not mesh.membership.me.stands_aside

    addresses = () if cluster is None else cluster.addresses
    interfaces = Interfaces()
    return FloatingAddresses(
        mesh,
        addresses,
        netns=namespace_id(),
        interfaces=interfaces,
        neighbours=Neighbours(),
        blocker=_missing_capabilities(),
        voters=voters,
        may_serve=may_serve,
        preempts=preempts,
        prefers_partner=lambda host: leaves_redis_to_partner() and redis.is_served_at(host),
        clients=_NodeClients(serving, redis, leave_timeout_s, is_taking_over),
        # This removes the addresses if the process is killed.
        cleanup=AddressCleanup(mesh, folder),
        # The members tell each other which networks they are on.
        sites=SiteReports(mesh, folder, refuses_clients, time.monotonic()),
        # They also tell each other which of the addresses a machine has permanently.
        permanent=PermanentAddresses(mesh, addresses, interfaces, folder),
    )


def has_lost_pool(pools: Iterable[Pool], since: float) -> bool:
    """Return whether all pools are down, or one has lost its last backend after `since`."""
    # A backend that is not sticky is a sorry server (it only shows an error page), which does not
    # count.
    backends_by_pool = [
        [backend for backend in pool.backends.values() if backend.is_sticky] for pool in pools
    ]
    down_pools = [
        backends
        for backends in backends_by_pool
        if not any(backend.healthy for backend in backends)
    ]
    are_all_down = len(down_pools) == len(backends_by_pool)
    return any(
        are_all_down or backend.state_since > since
        for backends in down_pools
        for backend in backends
    )


def client_ports(serving: Serving, redis: RedisService) -> set[int]:
    """Return the ports on which this node accepts clients, those of Redis included."""
    addresses = [*serving.plane.addresses.values(), *map(address_of, redis.ports)]
    return {address.port for address in addresses}


@dataclass(frozen=True, slots=True)
class _NodeClients:
    """The clients of this node in all processes and protocols; implements `AddressClients`."""

    serving: Serving
    redis: RedisService
    leave_timeout_s: Callable[[], float]
    is_taking_over: Callable[[], bool]

    @property
    def are_changing_process(self) -> bool:
        return self.serving.handover.is_paused or self.is_taking_over()

    async def least_used(self, hosts: Sequence[str]) -> str:
        """Return the address whose move would disconnect the fewest long-lived clients."""
        long_lived = await self.serving.address_drain.count_long_lived()
        long_lived.update(client.local_ip for client in self.redis.clients_at(hosts))
        flows = await count_flows(self.serving.plane)
        # UDP flows only break a tie, because they continue at the next holder.
        return min(hosts, key=lambda host: (long_lived[host], flows[host]))

    async def wait_for_long_requests(self, hosts: Collection[str]) -> None:
        # Leave enough of the timeout for the later steps of the drain.
        wait_s = max(
            0.0, self.leave_timeout_s() - CLOSE_AFTER_RESPONSE_S - IN_FLIGHT_S - DELIVERY_S
        )
        await self.serving.address_drain.wait_for_long_requests(hosts, timeout_s=wait_s)

    @asynccontextmanager
    async def drained(self, hosts: Collection[str]) -> AsyncIterator[None]:
        """Give the clients at `hosts` time to leave; within the context, new connections wait."""
        serving = self.serving
        serving.address_drain.close_after_response()
        try:
            await trio.sleep(CLOSE_AFTER_RESPONSE_S)
            with self.delaying_new_connections(hosts):
                async with trio.open_nursery() as nursery:
                    for drain in (
                        self.redis.leave_addresses,
                        serving.address_drain.drain_addresses,
                    ):
                        nursery.start_soon(partial(drain, hosts, timeout_s=IN_FLIGHT_S))
                yield
        finally:
            serving.address_drain.keep_connections()

    async def close_stranded(self, hosts: Collection[str]) -> None:
        """Close the connections and UDP flows at addresses that another member has taken."""
        await self._cut(hosts, delivery_s=0.0)
        await end_flows(self.serving.plane, hosts)

    def delaying_new_connections(self, hosts: Collection[str]) -> AbstractContextManager[None]:
        """Return a context in which new connections to `hosts` wait for the next holder."""
        return new_clients_delayed([*self.serving.plane.sockets.values(), *self.redis.ports], hosts)

    async def _cut(self, hosts: Collection[str], *, delivery_s: float) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cut_redis_clients, hosts, delivery_s)
            await self.serving.address_drain.cut_addresses(hosts, delivery_s=delivery_s)

    async def _cut_redis_clients(self, hosts: Collection[str], delivery_s: float) -> None:
        """Disconnect the Redis clients at `hosts`, after up to `delivery_s` for pending bytes."""
        clients = self.redis.clients_at(hosts)
        with trio.move_on_after(delivery_s):
            while any(client.has_unacked_bytes for client in clients):  # noqa: ASYNC110 - no event for ACKs
                await trio.sleep(DELIVERY_POLL_S)
        for client in clients:
            client.cut_for_move()

    async def disconnect(self, hosts: Collection[str]) -> None:
        """Disconnect the clients at `hosts`, and wait until they have acknowledged any FIN."""
        deadline = trio.current_time() + DELIVERY_S
        await self._cut(hosts, delivery_s=BEFORE_CUT_S)
        ips = [ip_address(host) for host in hosts]
        ports = client_ports(self.serving, self.redis)
        with trio.move_on_at(deadline), contextlib.suppress(OSError):
            while self.redis.clients_at(hosts) or has_unacked_fin(ips, ports):  # noqa: ASYNC110 - no event for ACKs
                await trio.sleep(DELIVERY_POLL_S)


def _missing_capabilities() -> str:
    """Return a message about the capabilities that this process lacks; empty if it has them."""
    needed = {"CAP_NET_ADMIN": NET_ADMIN, "CAP_NET_RAW": NET_RAW}
    missing = [name for name, number in needed.items() if not has_capability(number)]
    return f"this process lacks {' and '.join(missing)}" if missing else ""
