"""Finds out whether this node is well connected to the networks of the floating addresses.

The members ping each other at their own addresses there, whichever network the cluster uses. Each
pings a few partners: its nearest members in the ring of names. A path between two members is bad
only if both ends say so: then the cause is neither a dead machine, nor a firewall that drops pings.
A node whose paths are all bad pings the gateway, or else other neighbours, to learn which end is at
fault.

The members also probe each other's TCP ports, which a firewall may have closed. If a port is closed
in both directions, the gateway again shows at which end. A port that has never answered is reported
separately, as its firewall rule may have been forgotten; see `unopened_ports`.

A floating address is a virtual IP that moves between nodes. A `Reading` is the result of one check,
which this node shares with the other members.

Spec: protocol/spec/addresses.md, A17 and A18.
"""

import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import Final, NamedTuple

import trio

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.fitness.echoes import PathState
from meshlb.model import Address, NodeName
from meshlb.net.addresses.interfaces import InterfaceAddress
from meshlb.net.sockets.echo import is_port_open
from meshlb.node.sensors.pings import Pings
from meshlb.wire.topics import Topic

NETWORKS_MAX: Final = 8
"""How many networks are measured; further ones probably share a cable with these."""

PARTNERS_MAX: Final = 4
"""How many members are pinged on a network: the nearest ones in the ring of their names."""

NEIGHBOURS_MAX: Final = 4
"""How many other machines are pinged on a network without a gateway."""

PORTS_MAX: Final = 8
"""How many of a member's ports are probed: the Redis port, and then the lowest ones."""

PORTS_EVERY_S: Final = 2.0


class NetworkReport(NamedTuple):
    """What one member reports about one network of clients."""

    ip: str
    """The member's own address in that network."""
    bad_lines: dict[NodeName, bool]
    """The members that answer its pings badly, each with whether it has ever answered well."""
    ports: tuple[int, ...]
    """The TCP ports at which it accepts clients there."""
    probed: tuple[tuple[NodeName, int, bool], ...]
    """(member, port, whether it is open now) for each port of a peer that has ever answered."""
    unopened: tuple[tuple[NodeName, int], ...] = ()
    """(member, port) for each port of a peer that was probed, and has never answered."""


# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
NETWORKS: Final = Topic("address-networks", dict[str, NetworkReport], in_lockdown=True)


class ClientNetworkSensor:
    """Checks the paths and ports on the clients' networks, together with the other members."""

    def __init__(
        self,
        mesh: Mesh,
        floating: FloatingAddresses,
        pings: Pings,
        listeners: Callable[[], Iterable[Address]],
    ) -> None:
        """Listen to the other members; `listeners` returns where this node accepts TCP clients."""
        self._listener_addresses = listeners
        self._is_open: dict[Address, bool] = {}
        """The result of the last probe of each port of a partner."""
        self._exonerated_ports: set[tuple[str, int]] = set()
        """The (network, port) at which no partner answers but the gateway does, so that the fault
        is not at this end.
        """
        self._mesh = mesh
        self._floating = floating
        self._pings = pings
        self._own_reports: dict[str, NetworkReport] = {}
        """This node's latest report, by network."""
        self._neighbours: dict[str, Sequence[str]] = {}
        """The gateways or other neighbours that are pinged, on networks whose paths are all bad."""
        self.tcp_results_without_pings: dict[str, list[bool]] = {}
        """For each network on which no pings pass: whether each TCP probe there, from or to this
        node, has succeeded.
        """
        self._reports = Reports[Mapping[str, NetworkReport]](
            mesh,
            NETWORKS,
            self._receive,
            Until.GONE | Until.DISCONNECTED,
            on_reconnected=self._send_reports,
        )
        """The latest reports of each other member by network, until it is dead, has left or is
        disconnected.
        """

    def _receive(self, sender: NodeName, reports: Mapping[str, NetworkReport]) -> None:
        if len(reports) > NETWORKS_MAX:
            raise ValueError("the report lists too many networks")
        if not all(0 < port < 1 << 16 for report in reports.values() for port in report.ports):
            raise ValueError("a port is out of range")
        # Normalise the addresses; an invalid one raises `ValueError`.
        self._reports.store(
            sender,
            {
                network: received._replace(ip=str(ip_address(received.ip)))
                for network, received in reports.items()
            },
        )

    def _send_reports(self, peer: NodeName | None = None) -> None:
        if self._floating.addresses:
            self._mesh.best_effort.post(NETWORKS, self._own_reports, to=peer)

    def _own_addresses(self) -> dict[str, InterfaceAddress]:
        """Return this machine's own address in each network that is measured."""
        return dict(sorted(self._floating.local.networks.items())[:NETWORKS_MAX])

    def _partners(
        self, network: str, own_address: InterfaceAddress
    ) -> dict[NodeName, NetworkReport]:
        """Return the reports of the members that this node probes in `network`."""
        reports = {
            name: by_network[network]
            for name, by_network in self._reports.latest().items()
            if network in by_network
        }
        # Order the members as a ring that starts after this node, and take both of its ends.
        ring = sorted(reports, key=lambda name: (name < self._mesh.name, name))
        nearest = ring[: PARTNERS_MAX // 2] + ring[-PARTNERS_MAX // 2 :]
        return {
            partner: reports[partner]
            for partner in nearest
            if ip_address(reports[partner].ip) in own_address.address.network
        }

    async def probe_ports(self) -> None:
        """Probe the listeners of the other members, until cancelled."""
        while self._floating.addresses:
            await trio.sleep(PORTS_EVERY_S)
            results = dict[Address, bool]()
            exonerated = set[tuple[str, int]]()
            async with trio.open_nursery() as nursery:
                for network, own_address in self._own_addresses().items():
                    for report in self._partners(network, own_address).values():
                        for port in report.ports[:PORTS_MAX]:
                            nursery.start_soon(self._probe, Address(report.ip, port), results)
                    own_ports = (
                        self._own_reports[network].ports if network in self._own_reports else ()
                    )
                    for port in own_ports:
                        nursery.start_soon(
                            self._probe_gateway, network, own_address, port, exonerated
                        )
            self._is_open = results
            self._exonerated_ports = exonerated

    async def _probe_gateway(
        self,
        network: str,
        own_address: InterfaceAddress,
        port: int,
        exonerated: set[tuple[str, int]],
    ) -> None:
        """Add a port to `exonerated` if it is closed both ways, but not at this node's end."""
        reports = [*self._partners(network, own_address).values()]
        # Go on only if each partner finds this node's port closed, and this node finds that the
        # partner's port, which once answered, is closed too.
        if not reports or not all(
            (self._mesh.name, port, False) in report.probed
            and self._is_open.get(Address(report.ip, port)) is False
            and self._has_answered(report, port)
            for report in reports
        ):
            return
        responds = partial(is_port_open, port=port, timeout_s=PORTS_EVERY_S / 2, if_refused=True)
        for gateway in self._floating.gateways_or_neighbours(own_address, only_gateway=True)[:1]:
            # The gateway must accept or refuse, and the partner stay silent. If both refuse, that
            # may come from this machine's own firewall.
            if await responds(gateway) and await responds(reports[0].ip) is False:
                exonerated.add((network, port))

    async def _probe(self, address: Address, results: dict[Address, bool]) -> None:
        """Probe a partner's port, and put the result into `results` unless it is inconclusive."""
        is_open = await is_port_open(address.host, address.port, timeout_s=PORTS_EVERY_S / 2)
        if is_open:
            self._pings.note_working(str(address))
        # On a lossy or slow path, a probe proves nothing. A silent path is no such excuse, because
        # a firewall that closes a port often drops pings too.
        is_path_poor = self._pings.state(address.host) in (PathState.LOSSY, PathState.SLOW)
        if is_open is not None and not is_path_poor:
            results[address] = is_open

    def _has_answered(self, report: NetworkReport, port: int) -> bool:
        """Return whether a member's port has ever answered this node."""
        return str(Address(report.ip, port)) in self._pings.ever_worked

    def _probe_results(
        self, reports: Mapping[NodeName, NetworkReport]
    ) -> tuple[list[tuple[NodeName, int, bool]], list[tuple[NodeName, int]]]:
        """Return the last results for these members, as `probed` and `unopened` of a report."""
        probed = []
        unopened = []
        for name, report in reports.items():
            for port in report.ports[:PORTS_MAX]:
                is_open = self._is_open.get(Address(report.ip, port))
                if is_open is None:
                    continue
                if is_open or self._has_answered(report, port):
                    probed.append((name, port, is_open))
                else:
                    unopened.append((name, port))
        return probed, unopened

    def unopened_ports(self) -> Iterator[tuple[str, int]]:
        """Yield each (network, port) that answers at another member, and never has at this node."""
        me = self._mesh.name
        for network, own_address in self._own_addresses().items():
            if (own_report := self._own_reports.get(network)) is None:
                continue
            reports = [own_report, *self._partners(network, own_address).values()]
            probed = [result for report in reports for result in report.probed]
            answered_here = {port for name, port, _ in probed if name == me}
            only_elsewhere = {port for _, port, is_open in probed if is_open} - answered_here
            for port in own_report.ports:
                if port in only_elsewhere and any(
                    (me, port) in report.unopened for report in reports
                ):
                    yield network, port

    def _port_readings(self, network: str, reports: Iterable[NetworkReport]) -> Iterator[Reading]:
        """Yield the readings for this node's ports, from what its partners have found."""
        me = self._mesh.name
        results = {
            (port, is_open)
            for report in reports
            for name, port, is_open in report.probed
            if name == me
        }
        own_ports = self._own_reports[network].ports if network in self._own_reports else ()
        for port in own_ports:
            subject = f"port {port} in {network}"
            if (port, True) in results or (network, port) in self._exonerated_ports:
                if subject in self._mesh.fitness.failing_elsewhere(Check.CLIENT_PORT):
                    yield Reading(me, Check.CLIENT_PORT, subject, is_failing=False)
            elif (port, False) in results:
                yield Reading(me, Check.CLIENT_PORT, subject)

    def update(self) -> list[str]:
        """Send this node's report if it has changed; return the IP addresses to ping."""
        own_reports = {}
        to_ping = []
        previous_neighbours = self._neighbours
        self._neighbours = {}
        me = self._mesh.name
        pings = self._pings
        self.tcp_results_without_pings = {}
        for network, own in self._own_addresses().items():
            if not own.is_connected:
                continue
            partners = self._partners(network, own)
            # The partners with a bad path, each with whether that path has ever been good.
            bad_paths = {
                partner: report.ip in pings.ever_worked
                for partner, report in partners.items()
                if pings.state(report.ip).is_bad
            }
            probed, unopened = self._probe_results(partners)
            # A listener serves this network if it binds the machine's address there, or a wildcard.
            hosts = str(own.address.ip), "0.0.0.0" if own.address.version == 4 else "::", "::"
            binds = self._listener_addresses()
            ports = [*dict.fromkeys(bind.port for bind in binds if bind.host in hosts)]
            peer_ips = [report.ip for report in partners.values()]

            # A node that reaches no other machine either cannot tell that a port is closed.
            gateways = (
                self._floating.gateways_or_neighbours(own, only_gateway=True) if bad_paths else ()
            )
            reaches_some_machine = PathState.GOOD in map(
                pings.state, (*gateways, *peer_ips, *previous_neighbours.get(network, ()))
            )
            reliable_results = tuple(
                (partner, port, is_open)
                for partner, port, is_open in probed
                if is_open or reaches_some_machine or partner not in bad_paths
            )
            own_reports[network] = NetworkReport(
                hosts[0], bad_paths, tuple(ports[:PORTS_MAX]), reliable_results, tuple(unopened)
            )

            # Both ends report each path as bad, and one of them has seen it good. Then ping other
            # machines, to learn which end is at fault.
            is_cut_off = bad_paths and all(
                name in bad_paths
                and me in report.bad_lines
                and (bad_paths[name] or report.bad_lines[me])
                for name, report in partners.items()
            )
            if is_cut_off:
                candidates = [
                    ip for ip in self._floating.gateways_or_neighbours(own) if ip not in peer_ips
                ]
                neighbours = dict.fromkeys((*previous_neighbours.get(network, ()), *candidates))
                self._neighbours[network] = [*neighbours][:NEIGHBOURS_MAX]

            if len(bad_paths) == len(partners) and PathState.SILENT in map(pings.state, peer_ips):
                # The partners' probes of this node; a row is (member, port, is open).
                inbound = (
                    row for report in partners.values() for row in report.probed if row[0] == me
                )
                self.tcp_results_without_pings[network] = [
                    is_open for _, _, is_open in (*probed, *inbound)
                ]
            to_ping += [*peer_ips, *self._neighbours.get(network, ())]
        if own_reports != self._own_reports:
            self._own_reports = own_reports
            self._send_reports()
        return to_ping

    def readings(self) -> Iterator[Reading]:
        """Yield the readings for each network: this node's link, its ports, and its paths."""
        me = self._mesh.name
        state_of = self._pings.state
        for network, own_address in self._own_addresses().items():
            if not own_address.is_connected:
                with suppress(OSError):  # The interface has been removed since.
                    name = socket.if_indextoname(own_address.interface)
                    yield Reading(me, Check.CLIENT_LINK, network, detail=f"{name} has no link")
                continue
            reports = self._partners(network, own_address).values()
            yield from self._port_readings(network, reports)
            partner_ips = [report.ip for report in reports]
            states = [*map(state_of, (*partner_ips, *self._neighbours.get(network, ())))]
            if PathState.GOOD in states:
                # A passing reading is needed only where another member fails the check.
                for check in (Check.CLIENT_NETWORK, Check.CLIENT_NETWORK_POOR):
                    if network in self._mesh.fitness.failing_elsewhere(check):
                        yield Reading(me, check, network, is_failing=False)
            elif (
                partner_ips
                and network in self._neighbours
                and all(state.is_bad for state in states)
            ):
                is_poor = not all(state.is_broken for state in states)
                check = Check.CLIENT_NETWORK_POOR if is_poor else Check.CLIENT_NETWORK
                yield Reading(me, check, network, detail=states[0].value)
