"""Probes the local network by ARP or NDP to find out whether a floating address is free.

If one of two voters is silent, no majority can lease an address. The other voter then asks who has
it. But silence proves nothing if its own cable is cut. So it also probes known *neighbours*, such
as the gateway; the silence is *unproven* unless their replies show that an answer could have
arrived.

Spec: protocol/spec/addresses.md, A11 and A14.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.core.addresses.neighbourhood import Answer, Neighbourhood
from meshlb.core.addresses.network_vote import SILENCE_S
from meshlb.net.addresses.interfaces import InterfaceAddress, Interfaces
from meshlb.net.addresses.neighbours import NeighbourMachine, Neighbours
from meshlb.net.sockets.tcp import describe

CANDIDATES_S: Final = 2.0
"""How long the list of neighbours to ask is used: the kernel may know many."""

HOLDERS_MAX: Final = 2
"""How many floating addresses of other members are probed while the other voter is reachable. Each
answer shows behind which port of a bridge the holder is."""


UNPROVEN_S: Final = 2.0
"""How long the silence about an address may stay unproven before a warning is logged. A starting
node hears the other members sooner than that."""

_log = structlog.get_logger("meshlb.addresses")


class ProbeReply(NamedTuple):
    """The outcome of asking about a floating address."""

    other: NeighbourMachine | None = None
    """Another machine that has the address, or is asking for it too."""
    error: str = ""
    """Why neighbours could not be asked."""
    why_unproven: str = ""
    """Why no answer could have arrived; empty if a known neighbour has answered."""


class _Interface:
    def __init__(self, own: IPv4Address | None, now: float) -> None:
        self.own = own
        """This machine's own IPv4 address on the interface; never a floating one."""
        self.neighbourhood = Neighbourhood(now)
        self.gateways: tuple[str, ...] = ()
        self.heard: tuple[str, ...] = ()
        self.found_at = -CANDIDATES_S


class NeighbourProbes:
    """The neighbours on the interfaces of this member."""

    def __init__(
        self, interfaces: Interfaces, neighbours: Neighbours, floating: Iterable[str]
    ) -> None:
        """Store the dependencies; nothing is sent yet.

        Args:
            interfaces: the network interfaces of this machine.
            neighbours: asks the machines on these interfaces.
            floating: the floating addresses of the cluster.
        """
        self._interfaces = interfaces
        self._neighbours = neighbours
        self._floating = frozenset(floating)
        self._at: dict[int, _Interface] = {}

    def set_interfaces(
        self, used: Collection[int], there: Sequence[InterfaceAddress], now: float
    ) -> None:
        """Store the interfaces that floating addresses belong to, and an own address of each."""
        own: dict[int, IPv4Address] = {}
        for each in there:
            ip = each.address.ip
            if isinstance(ip, IPv4Address) and str(ip) not in self._floating:
                own.setdefault(each.interface, ip)
        self._at = {index: self._at.get(index) or _Interface(None, now) for index in used}
        for index, interface in self._at.items():
            interface.own = own.get(index)

    async def look_around(self, index: int, others: Collection[str], now: float) -> None:
        """Record which neighbours answer while the other voter is reachable, for comparison later.

        Args:
            index: the interface.
            others: addresses of the other voter's machine, floating ones included.
            now: the time.

        Raises:
            OSError: the interface is being removed.
        """
        interface = self._at[index]
        for ip in map(ip_address, others):
            if isinstance(ip, IPv6Address) and str(ip) in self._floating:
                self._neighbours.listen(ip, index)
        held = [each for each in others if each in self._floating]
        asked = [each for each in others if each not in self._floating] + held[:HOLDERS_MAX]
        answers = await self._answers(index, interface, asked, now)
        interface.neighbourhood.note_calm(answers, others=others, gateways=interface.gateways)

    async def ask(
        self, addresses: Collection[str], index: int, others: Collection[str], now: float
    ) -> dict[str, ProbeReply]:
        """Ask the neighbours on an interface who has each of these floating addresses.

        `others` are addresses of the other voter's machine, floating ones included.
        """
        interface = self._at[index]
        replies = dict[str, ProbeReply]()
        why_unproven = ""

        async def ask_one(address: str) -> None:
            try:
                other = await self._neighbours.other_with(ip_address(address), index, SILENCE_S)
                replies[address] = ProbeReply(other)
            except OSError as error:
                replies[address] = ProbeReply(error=describe(error))

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask_one, address)
            try:
                known = [each for each in others if each not in self._floating]
                answers = await self._answers(index, interface, known, now)
                why_unproven = interface.neighbourhood.why_unproven(
                    answers, others=others, gateways=interface.gateways, now=now
                )
            except OSError as error:
                why_unproven = describe(error)
        return {a: reply._replace(why_unproven=why_unproven) for a, reply in replies.items()}

    async def _answers(
        self, index: int, interface: _Interface, others: Iterable[str], now: float
    ) -> dict[str, Answer]:
        if now >= interface.found_at + CANDIDATES_S:
            interface.found_at = now
            interface.gateways = tuple(self._interfaces.gateways(index))
            interface.heard = tuple(self._interfaces.neighbours(index))
        heard = (*self._neighbours.heard(index), *interface.heard)
        others = tuple(others)
        chosen = interface.neighbourhood.to_ask(
            others=others,
            gateways=interface.gateways,
            heard=[each for each in heard if each not in self._floating],
        )
        asked = [each for each in chosen if each in others or each not in self._floating]
        found = await self._neighbours.answering(asked, index, interface.own, SILENCE_S)
        return {host: self._located(index, machine) for host, machine in found.items()}

    def _located(self, index: int, hardware_address: str) -> Answer:
        port = self._interfaces.bridge_port(index, hardware_address)
        return Answer(hardware_address) if port is None else Answer(hardware_address, *port)


class TakeoverWarnings:
    """Explains to operators why this member does not take addresses.

    Attributes:
        reasons: why the last silence about each address proved nothing, or what was heard instead.
    """

    def __init__(self) -> None:
        self.reasons: dict[str, str] = {}
        self._unproven_since: dict[str, float] = {}

    def note(self, address: str, reply: ProbeReply, now: float, *, is_here: bool) -> None:
        """Store the reason, and log it once if no answer could have arrived for a while.

        `is_here` says whether this member has the address.
        """
        self.reasons[address] = reply.error or reply.why_unproven
        if reply.other is not None:
            other = reply.other.hardware_address
            self.reasons[address] = f"another machine holds it or is claiming it: {other}"
        if reply.other is not None or not reply.why_unproven:
            self._unproven_since.pop(address, None)
        elif now >= self._unproven_since.setdefault(address, now) + UNPROVEN_S:
            self._unproven_since[address] = math.inf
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
        """Forget all addresses except these, as neighbours are no longer asked about the others."""
        self._unproven_since = {a: t for a, t in self._unproven_since.items() if a in addresses}
