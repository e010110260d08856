"""Probes the local network by ARP or NDP to find out whether a floating address is free.

If one of two voters is silent, no majority can lease an address. The other voter then asks the
network who has it, and may take it if nobody answers. But silence proves nothing if its own cable
is cut. So it also probes neighbours that it knows, such as the gateway. The silence counts as proof
only if their replies show that an answer could have arrived; otherwise it is called unproven.

Spec: protocol/spec/addresses.md, A11 and A14.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.core.addresses.neighbourhood import NeighbourAnswer, Neighbourhood
from meshlb.core.addresses.network_vote import PROBE_TIMEOUT_S
from meshlb.net.addresses.interfaces import InterfaceAddress, Interfaces
from meshlb.net.addresses.neighbours import NeighbourMachine, Neighbours
from meshlb.net.sockets.tcp import describe

NEIGHBOURS_CACHE_S: Final = 2.0
"""How long the kernel's list of gateways and neighbours is cached, as it may be long."""

PROBED_FLOATING_MAX: Final = 2
"""How many floating addresses of other members are probed while the other voter is reachable. Each
answer shows behind which port of a bridge the holder is."""


WARN_UNPROVEN_AFTER_S: Final = 2.0
"""How long the silence about an address may stay unproven before a warning is logged. A starting
node hears from the other members sooner than that.
"""

REASON_VALID_S: Final = 10.0
"""How long a probe's result is shown. A member that seeks an address pauses for less than that."""

_log = structlog.get_logger("meshlb.addresses")


class ProbeReply(NamedTuple):
    """The result of a probe for a floating address."""

    other: NeighbourMachine | None = None
    """Another machine that has the address, or is probing for it too; None if nobody answered."""
    error: str = ""
    """Why the probe could not be sent; empty if it was."""
    why_unproven: str = ""
    """Why a silence proves nothing; empty if a known neighbour has answered, so that it does."""
    is_wanted_by_neighbour: bool = False
    """Whether `other` probes for the address, and has answered for its own, so it can take it."""


class _Interface:
    """What is known about the neighbours on one network interface."""

    def __init__(self, own: IPv4Address | None, now: float) -> None:
        self.own_ip = own
        """This machine's own IPv4 address on the interface; never a floating one."""
        self.neighbourhood = Neighbourhood(now)
        """Remembers which neighbours usually answer, and judges whether a silence is proven."""
        self.gateways: tuple[str, ...] = ()
        self.kernel_neighbours: tuple[str, ...] = ()
        """The neighbours' IP addresses in the kernel's table."""
        self.read_at = -NEIGHBOURS_CACHE_S
        """When `gateways` and `kernel_neighbours` were last read from the kernel."""


class NeighbourProbes:
    """Sends the probes, and remembers the neighbours on each of this member's interfaces."""

    def __init__(
        self, interfaces: Interfaces, neighbours: Neighbours, floating: Iterable[str]
    ) -> None:
        """Store the dependencies; nothing is sent yet.

        Args:
            interfaces: the network interfaces of this machine.
            neighbours: sends ARP and NDP packets on these interfaces.
            floating: the floating addresses of the cluster.
        """
        self._interfaces = interfaces
        self._neighbours = neighbours
        self._floating = frozenset(floating)
        self._by_index: dict[int, _Interface] = {}

    def set_interfaces(
        self, indices: Collection[int], own_addresses: Sequence[InterfaceAddress], now: float
    ) -> None:
        """Set the interfaces to probe on, and choose a source IPv4 address for each.

        `indices` identifies the interfaces that floating addresses belong to. `own_addresses` has
        all addresses that this machine has now.
        """
        source_ips: dict[int, IPv4Address] = {}
        for own_address in own_addresses:
            ip = own_address.address.ip
            if isinstance(ip, IPv4Address) and str(ip) not in self._floating:
                source_ips.setdefault(own_address.interface, ip)
        self._by_index = {
            index: self._by_index.get(index) or _Interface(None, now) for index in indices
        }
        for index, interface in self._by_index.items():
            interface.own_ip = source_ips.get(index)

    async def survey_neighbours(self, index: int, peer_ips: Collection[str], now: float) -> None:
        """Record which neighbours answer while the other voter is reachable, for comparison later.

        Args:
            index: the index of the interface.
            peer_ips: the IP addresses of the other voter's machine, floating ones included.

        Raises:
            OSError: the interface is being removed.
        """
        interface = self._by_index[index]
        # With IPv6, the machines that look for an address are only heard after subscribing to it.
        for peer_ip in map(ip_address, peer_ips):
            if isinstance(peer_ip, IPv6Address) and str(peer_ip) in self._floating:
                self._neighbours.listen(peer_ip, index)

        floating_ips = [ip for ip in peer_ips if ip in self._floating]
        fixed_ips = [ip for ip in peer_ips if ip not in self._floating]
        targets = fixed_ips + floating_ips[:PROBED_FLOATING_MAX]
        answers = await self._probe_known_neighbours(index, interface, targets, now)
        interface.neighbourhood.record_baseline(
            answers, peer_ips=peer_ips, gateways=interface.gateways
        )

    async def probe(
        self, addresses: Collection[str], index: int, peer_ips: Collection[str], now: float
    ) -> dict[str, ProbeReply]:
        """Probe for these floating addresses on the interface `index`; return each one's result.

        `peer_ips` are the IP addresses of the other voter's machine, floating ones included.
        """
        interface = self._by_index[index]
        replies = dict[str, ProbeReply]()
        answers = dict[str, NeighbourAnswer]()
        why_unproven = ""

        async def ask_one(address: str) -> None:
            try:
                other_machine = await self._neighbours.probe(
                    ip_address(address), index, PROBE_TIMEOUT_S
                )
                replies[address] = ProbeReply(other_machine)
            except OSError as error:
                replies[address] = ProbeReply(error=describe(error))

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask_one, address)
            # Meanwhile probe known neighbours, to see whether any answer can reach this machine.
            try:
                fixed_ips = [ip for ip in peer_ips if ip not in self._floating]
                answers = await self._probe_known_neighbours(index, interface, fixed_ips, now)
                why_unproven = interface.neighbourhood.why_unproven(
                    answers, peer_ips=peer_ips, gateways=interface.gateways, now=now
                )
            except OSError as error:
                why_unproven = describe(error)
        answering = {answer.hardware_address for answer in answers.values()}

        def is_wanted(other: NeighbourMachine | None) -> bool:
            return bool(other and not other.has_address and other.hardware_address in answering)

        return {
            floating_ip: reply._replace(
                why_unproven=why_unproven, is_wanted_by_neighbour=is_wanted(reply.other)
            )
            for floating_ip, reply in replies.items()
        }

    async def _probe_known_neighbours(
        self, index: int, interface: _Interface, peer_ips: Iterable[str], now: float
    ) -> dict[str, NeighbourAnswer]:
        """Probe the neighbours that can prove a silence; return their answers by IP address."""
        if now >= interface.read_at + NEIGHBOURS_CACHE_S:
            interface.read_at = now
            interface.gateways = tuple(self._interfaces.gateways(index))
            interface.kernel_neighbours = tuple(self._interfaces.neighbours(index))

        seen_ips = (*self._neighbours.recent_senders(index), *interface.kernel_neighbours)
        peer_ips = tuple(peer_ips)
        chosen = interface.neighbourhood.neighbours_to_probe(
            peer_ips=peer_ips,
            gateways=interface.gateways,
            seen_ips=[ip for ip in seen_ips if ip not in self._floating],
        )
        targets = [ip for ip in chosen if ip in peer_ips or ip not in self._floating]
        mac_by_ip = await self._neighbours.resolve(
            targets, index, interface.own_ip, PROBE_TIMEOUT_S
        )
        return {host: self._with_bridge_port(index, mac) for host, mac in mac_by_ip.items()}

    def _with_bridge_port(self, index: int, hardware_address: str) -> NeighbourAnswer:
        """Return a neighbour's answer, with the bridge port that it is behind, if that is known."""
        port = self._interfaces.bridge_port(index, hardware_address)
        return (
            NeighbourAnswer(hardware_address)
            if port is None
            else NeighbourAnswer(hardware_address, *port)
        )


class TakeoverWarnings:
    """Explains to operators why this member does not take over floating addresses."""

    def __init__(self) -> None:
        self._reasons: dict[str, tuple[str, float]] = {}
        """For each address, why its last probe did not prove it free, and the time of the probe."""
        self._unproven_since: dict[str, float] = {}
        """Since when each address's silence has been unproven; infinity once that was logged."""

    def reason(self, address: str, now: float) -> str:
        """Return why the last probe did not prove `address` free; empty if it did, or is old."""
        reason, probed_at = self._reasons.get(address, ("", now))
        return reason if now < probed_at + REASON_VALID_S else ""

    def note(self, address: str, reply: ProbeReply, now: float, *, is_here: bool) -> None:
        """Store the reason from a probe, and warn once if the silence stays unproven for a while.

        `is_here` says whether this member holds the address.
        """
        reason = reply.error or reply.why_unproven
        if reply.other is not None:
            other_mac = reply.other.hardware_address
            reason = f"another machine holds it or is claiming it: {other_mac}"
        self._reasons[address] = reason, now

        if reply.other is not None or not reply.why_unproven:
            self._unproven_since.pop(address, None)
        elif now >= self._unproven_since.setdefault(address, now) + WARN_UNPROVEN_AFTER_S:
            self._unproven_since[address] = math.inf  # Do not log it again.
            if is_here:
                _log.warning(
                    "a floating address of this node may be unreachable for clients",
                    address=address,
                    reason=reply.why_unproven,
                )
            else:
                _log.warning(
                    "floating address not acquired: cannot verify that it is free",
                    address=address,
                    reason=reply.why_unproven,
                )

    def forget_all_but(self, addresses: Collection[str]) -> None:
        """Reset the warnings of all addresses except these, as the others are no longer probed."""
        self._unproven_since = {
            address: since
            for address, since in self._unproven_since.items()
            if address in addresses
        }
