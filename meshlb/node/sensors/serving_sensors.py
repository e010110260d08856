"""Runs the self-checks of a member that serves clients, and watches its file descriptors.

Each sensor checks one thing that this node needs: its pools, the parent proxies of a forward proxy,
its gateways, or the network to clients or backends. It reports each result as a `Reading`, which
`mesh.fitness` collects about once a second and shares with the other members. A reading that keeps
failing can make this node hand work, such as its floating addresses, to a healthy member;
`core.fitness.checks` has the rules.

A failover cuts connections, so some faults cause one only if they affect enough clients. `Demand`
measures that share, and `Demand.with_amount` adds it to the reading.
"""

from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address
from itertools import islice
from typing import Final

import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Check, Reading
from meshlb.model import Address
from meshlb.net import alarms, descriptors
from meshlb.net.addresses.interfaces import Interfaces
from meshlb.net.containment import keep_running
from meshlb.net.sockets.tcp import is_ip
from meshlb.net.sockets.tcp_connections import TcpActivity, activity_at
from meshlb.node.redis.redis_service import RedisService
from meshlb.node.sensors.arrivals import ClientArrivals
from meshlb.node.sensors.backend_network import BackendNetworkSensor
from meshlb.node.sensors.client_network import ClientNetworkSensor
from meshlb.node.sensors.demand import Demand
from meshlb.node.sensors.gateways import GatewaySensor
from meshlb.node.sensors.parents import ParentSensor
from meshlb.node.sensors.pings import Pings
from meshlb.node.sensors.pools import PoolSensor
from meshlb.node.sensors.unopened_ports import unopened_port_readings
from meshlb.node.serving import Serving

ROUND_S: Final = 1.0

SAMPLE_MAX: Final = 100
"""How many connections are inspected in a round with a fault; they stand for all others."""


class ServingSensors:
    """All sensors of a node, during one membership; they report nothing before `run`."""

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        redis: RedisService,
        floating: FloatingAddresses,
        ever_worked: Iterable[str],
    ) -> None:
        """Create the sensors; `ever_worked` is the previous process's `Pings.ever_worked`."""
        self._mesh = mesh
        self._serving = serving
        self._redis = redis
        self._floating = floating
        self.pings = Pings(ever_worked)
        self._pools = PoolSensor(mesh, lambda: serving.plane.pools, serving.plane.backend_watch)
        self._parents = ParentSensor(mesh, serving)
        self._client_network = ClientNetworkSensor(
            mesh, floating, self.pings, self._listener_addresses
        )
        self._backend_network = BackendNetworkSensor(mesh, serving, self.pings)
        self._interfaces = Interfaces()
        self._gateways = GatewaySensor(mesh.name, self._interfaces, self.pings)
        self._arrivals = ClientArrivals(
            serving, redis, self._gateways, self._client_network, self._sample_connections
        )
        self._demand = Demand(mesh.fitness, serving, self._gateways, self._arrivals)
        self._unopened_port_readings: list[Reading] = []
        """Warnings about listener ports that a firewall seems to block; they cause no failover."""

    async def run(self) -> None:
        """Measure until cancelled."""
        self._mesh.fitness.add_sensor(lambda: map(self._demand.with_amount, self._readings()))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keep_running, "fitness checks", self._parents.run)
                nursery.start_soon(keep_running, "fitness checks", self._client_network.probe_ports)
                await keep_running("fitness checks", alarms.repeat, self._tick)
        finally:
            self.pings.keep_only(())
            self._interfaces.close()

    def _sample_connections(self, ports: Collection[int]) -> list[TcpActivity]:
        """Return some of the connections to these ports that a move of the addresses would cut."""
        addresses = [ip_address(host) for host in self._floating.addresses]
        try:
            return list(islice(activity_at(addresses, ports), SAMPLE_MAX))
        except OSError:
            return []

    def _listener_addresses(self) -> list[Address]:
        """Return the TCP addresses at which other members should find this node accepting."""
        plane = self._serving.plane
        if not self._serving.accepting or plane.draining:
            return []
        names = {
            listener.name for listener in plane.settings.listeners if listener.protocol != "udp"
        }
        addresses = [
            address
            for name, address in plane.addresses.items()
            if name in names and self._has_capacity(name)
        ]
        redis = [self._redis.address] if self._redis.address and self._redis.is_serving else []
        return redis + sorted(addresses, key=lambda address: address.port)

    def _has_capacity(self, listener: str) -> bool:
        """Return whether a listener is below its limits; a full one would fail the probes."""
        counters = self._serving.listener_counters(listener)
        return not any(
            process_counters.full_by_limit or process_counters.full_by_descriptors
            for process_counters in counters
        )

    def _tick(self) -> float:
        """Run one round of all sensors; return the seconds until the next."""
        self._pools.scan()
        if self._sends_pings:
            # Other members reach these backend machines badly; ping them in bursts, to compare.
            failing_elsewhere = self._backend_network.failing_elsewhere()
            routers = self._gateways.update(self._client_hosts())
            to_ping = {
                *self._client_network.update(),
                *self._backend_network.update(),
                *routers,
                *failing_elsewhere,
            }
            self.pings.tick(to_ping, failing_elsewhere)
            self._arrivals.update(self._mesh.fitness.own_failing_checks())
            self._unopened_port_readings = unopened_port_readings(
                self._mesh.name, self._serving, self._client_network, self._arrivals, self.pings
            )
        self._demand.update()
        return ROUND_S

    def _client_hosts(self) -> list[str]:
        """Return the addresses from which this node answers clients."""
        if self._floating.addresses:
            own_ips = (str(entry.address.ip) for entry in self._floating.local.networks.values())
            return [*own_ips, *self._floating.addresses]
        return [
            address.host
            for address in self._serving.plane.addresses.values()
            if is_ip(address.host)
        ]

    @property
    def _sends_pings(self) -> bool:
        """Whether to run the network sensors: only if floating addresses or DNS steer clients.

        Such a node wakes up regularly anyway; pings would keep other nodes from staying idle.
        """
        return bool(self._floating.addresses or self._serving.plane.settings.dns)

    def _has_no_descriptors(self) -> bool:
        """Return whether a process has run out of file descriptors, including its reserve.

        A listener that only stops accepting to protect the reserve is busy, which is not a fault.
        """
        serving = self._serving
        if descriptors.next_free_fd() is None:
            return True
        # All processes have stopped accepting at some listener, and one has used up its reserve.
        return any(
            sum(counters.full_by_descriptors for counters in serving.listener_counters(name))
            >= serving.accepting_processes
            for name in serving.plane.addresses
        ) and any(map(descriptors.has_reached_fd_limit, serving.pids))

    def _readings(self) -> Iterator[Reading]:
        if not self._serving.accepting:
            return
        if self._has_no_descriptors():
            yield Reading(self._mesh.name, Check.DESCRIPTORS)
        yield from self._pools.readings()
        yield from self._parents.readings()
        if self._sends_pings:
            yield from self._client_network.readings()
            yield from self._unopened_port_readings
            yield from self._backend_network.readings()
            yield from self._gateways.readings()
