"""Finds out whether this node can answer clients beyond its own networks, by IPv4 and by IPv6.

That takes a default route whose router works. Many routers ignore pings, so silence is a fault only
if the router has answered them before, or does not even answer ARP or neighbour discovery.

Spec: protocol/spec/fitness.md, F16.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_address

from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.fitness.echoes import PathState
from meshlb.model import NodeName
from meshlb.net.addresses.interfaces import DefaultRoute, Interfaces
from meshlb.net.sockets.tcp_connections import connections_to
from meshlb.node.sensors.pings import Pings


class GatewaySensor:
    """The sensor of the default routes; its subjects are `IPv4` and `IPv6`."""

    def __init__(self, me: NodeName, interfaces: Interfaces, pings: Pings) -> None:
        self._me = me
        self._interfaces = interfaces
        self._pings = pings
        self._faults: dict[str, str] = {}
        self.silent: set[str] = set()
        """The subjects whose router has stopped answering pings, but is still a neighbour."""

    def update(self, hosts: Iterable[str]) -> list[str]:
        """Look up the routes for answers from the addresses `hosts`; return the routers to ping."""
        routes: dict[str, DefaultRoute | None] = {}
        self._faults, self.silent = {}, set()
        with suppress(OSError):  # The kernel cannot be asked, so nothing is known.
            for ip in map(ip_address, hosts):
                if not ip.is_loopback and routes.get(subject := f"IPv{ip.version}") is None:
                    routes[subject] = self._interfaces.default_route(ip)
            self._faults = {subject: self._fault(subject, routes[subject]) for subject in routes}
        for subject, fault in self._faults.items():
            if not fault:
                self._pings.note_working(subject)
        return [route.scoped_gateway for route in routes.values() if route and route.gateway]

    def _fault(self, subject: str, route: DefaultRoute | None) -> str:
        if route is None:
            return "it has no default route"
        state = self._pings.state(route.scoped_gateway)
        is_silent = state is PathState.SILENT
        if is_silent and route.gateway not in self._interfaces.neighbours(route.interface):
            return f"no router answers at {route.gateway}"
        if not (state.is_broken and route.scoped_gateway in self._pings.worked):
            return ""
        if is_silent:
            self.silent.add(subject)
        return f"{state} at {route.gateway}"

    def has_worked(self, subject: str) -> bool:
        """Return whether this node has ever had that gateway."""
        return subject in self._pings.worked

    def count_clients(self, subject: str, ports: Collection[int]) -> tuple[int, int]:
        """Sample the connections; return the numbers from local networks and from remote ones."""
        try:
            own = [each.address for each in self._interfaces.addresses()]
            ips = [it.ip for it in own if f"IPv{it.version}" == subject and not it.is_loopback]
            sample = next(connections_to(ips, ports), frozenset[bytes]())
        except OSError:
            return 0, 0
        clients = (ip_address(each[len(each) // 2 : -2]) for each in sample)
        near = sum(any(client in each.network for each in own) for client in clients)
        return near, len(sample) - near

    def local_networks(self) -> list[IPv4Network | IPv6Network]:
        """Return the networks that this machine reaches without a router."""
        try:
            return [each.address.network for each in self._interfaces.addresses()]
        except OSError:
            return []

    def readings(self) -> Iterator[Reading]:
        """Yield the result for each version of IP with which this node serves clients."""
        for subject, fault in self._faults.items():
            yield Reading(self._me, Check.GATEWAY, subject, bool(fault), detail=fault)
