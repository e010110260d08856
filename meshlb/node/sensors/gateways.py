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
    """Checks the default routes of this machine.

    The subject of each check, that is, the name under which it is reported, is `IPv4` or `IPv6`.
    """

    def __init__(self, node_name: NodeName, interfaces: Interfaces, pings: Pings) -> None:
        self._node_name = node_name
        self._interfaces = interfaces
        self._pings = pings
        self._faults: dict[str, str] = {}
        """What is wrong with the default route of each IP version; empty if nothing is."""
        self.silent_routers: set[str] = set()
        """The IP versions whose router has stopped answering pings, but is still a neighbour."""

    def update(self, hosts: Iterable[str]) -> list[str]:
        """Look up the default routes for replies from `hosts`; return the routers to ping."""
        routes: dict[str, DefaultRoute | None] = {}
        self._faults = {}
        self.silent_routers = set()
        with suppress(OSError):  # The kernel cannot be asked, so nothing is known.
            for ip in map(ip_address, hosts):
                if ip.is_loopback:
                    continue
                subject = f"IPv{ip.version}"
                if routes.get(subject) is None:  # One route for each IP version is enough.
                    routes[subject] = self._interfaces.default_route(ip)
            self._faults = {
                subject: self._route_fault(subject, routes[subject]) for subject in routes
            }
        for subject, fault in self._faults.items():
            if not fault:
                self._pings.note_working(subject)
        # `scoped_gateway` includes the zone of a link-local address, as in `fe80::1%2`.
        return [route.scoped_gateway for route in routes.values() if route and route.gateway]

    def _route_fault(self, subject: str, route: DefaultRoute | None) -> str:
        """Return what is wrong with a default route; empty if nothing is.

        This updates `silent_routers`.
        """
        if route is None:
            return "it has no default route"
        state = self._pings.state(route.scoped_gateway)
        is_silent = state is PathState.SILENT
        if is_silent and route.gateway not in self._interfaces.neighbours(route.interface):
            return f"no router answers at {route.gateway}"
        if not (state.is_broken and route.scoped_gateway in self._pings.ever_worked):
            # A router that has never answered pings well may just ignore them.
            return ""
        if is_silent:
            self.silent_routers.add(subject)
        return f"{state} at {route.gateway}"

    def has_worked(self, subject: str) -> bool:
        """Return whether this node has ever had a working gateway for that IP version."""
        return subject in self._pings.ever_worked

    def count_clients(self, subject: str, ports: Collection[int]) -> tuple[int, int]:
        """Sample the connections to `ports`; return (local clients, clients behind a router)."""
        try:
            own_addresses = [entry.address for entry in self._interfaces.addresses()]
            ips = [
                own_address.ip
                for own_address in own_addresses
                if f"IPv{own_address.version}" == subject and not own_address.is_loopback
            ]
            sample = next(connections_to(ips, ports), frozenset[bytes]())
        except OSError:
            return 0, 0
        # A sampled connection is packed as local address, local port, client address, client port.
        clients = (ip_address(packed[len(packed) // 2 : -2]) for packed in sample)
        local_count = sum(
            any(client in address.network for address in own_addresses) for client in clients
        )
        return local_count, len(sample) - local_count

    def local_networks(self) -> list[IPv4Network | IPv6Network]:
        """Return the networks that this machine reaches without a router."""
        try:
            return [entry.address.network for entry in self._interfaces.addresses()]
        except OSError:
            return []

    def readings(self) -> Iterator[Reading]:
        """Yield the result for each version of IP with which this node serves clients."""
        for subject, fault in self._faults.items():
            yield Reading(self._node_name, Check.GATEWAY, subject, bool(fault), detail=fault)
