"""Finds out whether this node is well connected to the networks of the floating addresses.

The members ping each other at their own addresses there, whichever network the cluster uses. A
path between two members is bad only if both ends say so: then it is not a dead
machine, nor a firewall that drops pings. A node whose paths are all bad asks the gateway, or else
other neighbours, which end is at fault. The members also probe each other's TCP ports, which a
firewall may have closed. If a port is closed in both directions, the gateway again shows at which
end. A port that has never answered is *unopened*: its firewall rule may have been forgotten.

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


class NetworkEnd(NamedTuple):
    """A member's report on one network."""

    ip: str
    bad_lines: dict[NodeName, bool]
    """The members that answer its pings badly, each with whether it has ever answered well."""
    ports: tuple[int, ...]
    """The TCP ports at which it accepts clients there."""
    probed: tuple[tuple[NodeName, int, bool], ...]
    """(member, port, whether it is open now) for each port of a peer that has ever answered."""
    unopened: tuple[tuple[NodeName, int], ...] = ()
    """(member, port) for each port of a peer that was probed, and has never answered."""


NETWORKS: Final = Topic("address-networks", dict[str, NetworkEnd], in_lockdown=True)


class ClientNetwork:
    """The sensor of the clients' networks."""

    def __init__(
        self,
        mesh: Mesh,
        floating: FloatingAddresses,
        pings: Pings,
        listeners: Callable[[], Iterable[Address]],
    ) -> None:
        """Listen to the other members; `listeners` returns where this node accepts TCP clients."""
        self._listeners = listeners
        self._is_open: dict[Address, bool] = {}
        self._cleared: set[tuple[str, int]] = set()
        """The networks and ports at which no member answers this node, but the gateway does."""
        self._mesh = mesh
        self._floating = floating
        self._pings = pings
        self._told: dict[str, NetworkEnd] = {}
        self._neighbours: dict[str, Sequence[str]] = {}
        """The further machines that are pinged, on networks whose paths are all bad."""
        self.without_pings: dict[str, list[bool]] = {}
        """The networks on which no pings pass, with the results of port probes, both ways."""
        self._reports = Reports[Mapping[str, NetworkEnd]](
            mesh, NETWORKS, self._receive, Until.GONE | Until.DISCONNECTED, greet=self._post
        )

    def _receive(self, sender: NodeName, ends: Mapping[str, NetworkEnd]) -> None:
        if len(ends) > NETWORKS_MAX:
            raise ValueError("the report lists too many networks")
        if not all(0 < port < 1 << 16 for end in ends.values() for port in end.ports):
            raise ValueError("a port is out of range")
        self._reports.keep(
            sender, {n: e._replace(ip=str(ip_address(e.ip))) for n, e in ends.items()}
        )

    def _post(self, peer: NodeName | None = None) -> None:
        if self._floating.addresses:
            self._mesh.best_effort.post(NETWORKS, self._told, to=peer)

    def _own(self) -> dict[str, InterfaceAddress]:
        return dict(sorted(self._floating.networks.items())[:NETWORKS_MAX])

    def _partners(self, network: str, own: InterfaceAddress) -> dict[NodeName, NetworkEnd]:
        ends = {name: r[network] for name, r in self._reports.latest().items() if network in r}
        ring = sorted(ends, key=lambda name: (name < self._mesh.name, name))
        nearest = ring[: PARTNERS_MAX // 2] + ring[-PARTNERS_MAX // 2 :]
        return {n: ends[n] for n in nearest if ip_address(ends[n].ip) in own.address.network}

    async def probe_ports(self) -> None:
        """Probe the listeners of the other members, until cancelled."""
        while self._floating.addresses:
            await trio.sleep(PORTS_EVERY_S)
            found = dict[Address, bool]()
            cleared = set[tuple[str, int]]()
            async with trio.open_nursery() as nursery:
                for network, own in self._own().items():
                    for end in self._partners(network, own).values():
                        for port in end.ports[:PORTS_MAX]:
                            nursery.start_soon(self._probe, Address(end.ip, port), found)
                    for port in self._told[network].ports if network in self._told else ():
                        nursery.start_soon(self._ask_gateway, network, own, port, cleared)
            self._is_open = found
            self._cleared = cleared

    async def _ask_gateway(
        self, network: str, own: InterfaceAddress, port: int, cleared: set[tuple[str, int]]
    ) -> None:
        ends = [*self._partners(network, own).values()]
        if not ends or not all(
            (self._mesh.name, port, False) in end.probed
            and self._is_open.get(Address(end.ip, port)) is False
            and self._has_answered(end, port)
            for end in ends
        ):
            return
        answers = partial(is_port_open, port=port, timeout_s=PORTS_EVERY_S / 2, if_refused=True)
        for gateway in self._floating.others_at(own, only_gateway=True)[:1]:
            # If both refuse, that may come from this machine's own firewall.
            if await answers(gateway) and await answers(ends[0].ip) is False:
                cleared.add((network, port))

    async def _probe(self, place: Address, found: dict[Address, bool]) -> None:
        is_open = await is_port_open(place.host, place.port, timeout_s=PORTS_EVERY_S / 2)
        if is_open:
            self._pings.note_working(str(place))
        # A firewall that closes a port often drops pings too, so a silent path is no excuse.
        is_path_poor = self._pings.state(place.host) in (PathState.LOSSY, PathState.SLOW)
        if is_open is not None and not is_path_poor:
            found[place] = is_open

    def _has_answered(self, end: NetworkEnd, port: int) -> bool:
        return str(Address(end.ip, port)) in self._pings.worked

    def _probe_results(
        self, ends: Mapping[NodeName, NetworkEnd]
    ) -> tuple[list[tuple[NodeName, int, bool]], list[tuple[NodeName, int]]]:
        """Return the last results for these members, as `probed` and `unopened` of a report."""
        probed = []
        unopened = []
        for name, end in ends.items():
            for port in end.ports[:PORTS_MAX]:
                is_open = self._is_open.get(Address(end.ip, port))
                if is_open is None:
                    continue
                if is_open or self._has_answered(end, port):
                    probed.append((name, port, is_open))
                else:
                    unopened.append((name, port))
        return probed, unopened

    def unopened_ports(self) -> Iterator[tuple[str, int]]:
        """Yield each (network, port) that answers at another member, and has never done so here."""
        me = self._mesh.name
        for network, own in self._own().items():
            if (told := self._told.get(network)) is None:
                continue
            ends = [told, *self._partners(network, own).values()]
            probed = [each for end in ends for each in end.probed]
            answered_here = {port for name, port, _ in probed if name == me}
            only_elsewhere = {port for _, port, is_open in probed if is_open} - answered_here
            for port in told.ports:
                if port in only_elsewhere and any((me, port) in end.unopened for end in ends):
                    yield network, port

    def _port_readings(self, network: str, ends: Iterable[NetworkEnd]) -> Iterator[Reading]:
        me = self._mesh.name
        seen = {(port, is_open) for end in ends for name, port, is_open in end.probed if name == me}
        for port in self._told[network].ports if network in self._told else ():
            subject = f"port {port} in {network}"
            if (port, True) in seen or (network, port) in self._cleared:
                if subject in self._mesh.fitness.failing_elsewhere(Check.CLIENT_PORT):
                    yield Reading(me, Check.CLIENT_PORT, subject, is_failing=False)
            elif (port, False) in seen:
                yield Reading(me, Check.CLIENT_PORT, subject)

    def update(self) -> list[str]:
        """Report this node's paths if they have changed; return the machines to ping."""
        told = {}
        wanted = []
        before = self._neighbours
        self._neighbours = {}
        me = self._mesh.name
        pings = self._pings
        self.without_pings = {}
        for network, own in self._own().items():
            if not own.is_connected:
                continue
            ends = self._partners(network, own)
            bad = {n: e.ip in pings.worked for n, e in ends.items() if pings.state(e.ip).is_bad}
            probed, unopened = self._probe_results(ends)
            hosts = str(own.address.ip), "0.0.0.0" if own.address.version == 4 else "::", "::"
            ports = [*dict.fromkeys(each.port for each in self._listeners() if each.host in hosts)]
            ips = [end.ip for end in ends.values()]
            # A node that reaches no other machine either cannot tell that a port is closed.
            gateways = self._floating.others_at(own, only_gateway=True) if bad else ()
            is_sure = PathState.GOOD in map(
                pings.state, (*gateways, *ips, *before.get(network, ()))
            )
            sure = tuple(
                (n, port, is_open)
                for n, port, is_open in probed
                if is_open or is_sure or n not in bad
            )
            told[network] = NetworkEnd(
                hosts[0], bad, tuple(ports[:PORTS_MAX]), sure, tuple(unopened)
            )
            is_cut_off = bad and all(
                name in bad and me in end.bad_lines and (bad[name] or end.bad_lines[me])
                for name, end in ends.items()
            )
            if is_cut_off:
                found = [ip for ip in self._floating.others_at(own) if ip not in ips]
                known = dict.fromkeys((*before.get(network, ()), *found))
                self._neighbours[network] = [*known][:NEIGHBOURS_MAX]
            if len(bad) == len(ends) and PathState.SILENT in map(pings.state, ips):
                inbound = (each for end in ends.values() for each in end.probed if each[0] == me)
                self.without_pings[network] = [is_open for _, _, is_open in (*probed, *inbound)]
            wanted += [*ips, *self._neighbours.get(network, ())]
        if told != self._told:
            self._told = told
            self._post()
        return wanted

    def readings(self) -> Iterator[Reading]:
        """Yield whether this node has a link on each network, and reaches anybody well there."""
        me = self._mesh.name
        state_of = self._pings.state
        for network, own in self._own().items():
            if not own.is_connected:
                with suppress(OSError):  # The interface has been removed since.
                    name = socket.if_indextoname(own.interface)
                    yield Reading(me, Check.CLIENT_LINK, network, detail=f"{name} has no link")
                continue
            ends = self._partners(network, own).values()
            yield from self._port_readings(network, ends)
            ips = [end.ip for end in ends]
            states = [*map(state_of, (*ips, *self._neighbours.get(network, ())))]
            if PathState.GOOD in states:
                for check in (Check.CLIENT_NETWORK, Check.CLIENT_NETWORK_POOR):
                    if network in self._mesh.fitness.failing_elsewhere(check):
                        yield Reading(me, check, network, is_failing=False)
            elif ips and network in self._neighbours and all(each.is_bad for each in states):
                is_poor = not all(each.is_broken for each in states)
                check = Check.CLIENT_NETWORK_POOR if is_poor else Check.CLIENT_NETWORK
                yield Reading(me, check, network, detail=states[0].value)
