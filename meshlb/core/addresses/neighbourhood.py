"""Decides whether an unanswered ARP or neighbour discovery probe proves that an address is free.

Suppose this node probes for a floating address and gets no reply. The holder may be dead, or this
node's own cable may be pulled. To tell which, it probes known neighbours at the same time: the
other voter's machine, the gateway, and machines that it has seen before. Their replies show that
the holder could have replied too.

A cluster with only two voters needs this, because one alone is no majority. So do the members on
one network, a site, that are cut off from the majority; there the site's other members stand for
the other voter.

Spec: protocol/spec/addresses.md, A14.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest

PROBED_MAX: Final = 8
"""The most neighbours probed at a time; one answer is enough, and each probe is a broadcast."""

REMEMBERED_MAX: Final = 64
"""The most neighbours that are remembered after they have answered.

The one that answered longest ago is forgotten first; it is probed again once it is seen again.
"""

GATEWAY_MISSES_MAX: Final = 3
"""A gateway is ignored once it misses this many probes in a row while the voters are in contact."""

SPANNING_TREE_DELAY_S: Final = 35.0
"""How long after the start any gateway is required to answer, even one that has never answered.

Until then, a switch that runs spanning tree may forward nothing but traffic between its own
machines (two delays of 15 s in IEEE 802.1D).
"""


class NeighbourAnswer(NamedTuple):
    """A neighbour's answer to a probe for its own address."""

    hardware_address: str
    port: int = 0
    """The port of this machine's bridge at which the answer came; 0 if there is no bridge."""
    is_virtual: bool = False
    """Whether a virtual machine or container of this machine may be at that port."""


class Neighbourhood:
    """The known neighbours of one interface, by their IP addresses as text."""

    def __init__(self, now: float) -> None:
        self._started_at = now
        self._answered: dict[str, None] = {}
        """The neighbours that have answered, as an ordered set with the latest one last."""
        self._gateway_misses: dict[str, int] = {}
        """The gateways that have ever answered, and how many answers in a row each has missed."""
        self._peer_macs: dict[str, str] = {}
        """The hardware address of the other voter's machine, by each of its addresses."""
        self._peer_ports: set[int] = set()
        """The bridge ports at which the other voter's machine has answered."""

    def neighbours_to_probe(
        self, *, peer_ips: Iterable[str], gateways: Iterable[str], seen_ips: Iterable[str]
    ) -> tuple[str, ...]:
        """Choose the neighbours to probe now.

        Args:
            peer_ips: the addresses of the other voter's machine.
            gateways: the gateways of the interface.
            seen_ips: further machines that were seen on the interface, the latest one first.
        """
        latest = reversed(self._answered)
        chosen = dict.fromkeys((*peer_ips, *gateways, *islice(latest, PROBED_MAX // 2), *seen_ips))
        return tuple(chosen)[:PROBED_MAX]

    def record_baseline(
        self,
        answers: Mapping[str, NeighbourAnswer],
        *,
        peer_ips: Collection[str],
        gateways: Collection[str],
    ) -> None:
        """Record which neighbours answer in normal times, while the voters are in contact."""
        self._remember(answers, peer_ips, gateways)
        for gateway in self._gateway_misses.keys() - answers.keys():
            self._gateway_misses[gateway] += 1
        self._gateway_misses = {
            gateway: misses
            for gateway, misses in self._gateway_misses.items()
            if misses < GATEWAY_MISSES_MAX and gateway in gateways
        }

    def why_unproven(
        self,
        answers: Mapping[str, NeighbourAnswer],
        *,
        peer_ips: Collection[str],
        gateways: Collection[str],
        now: float,
    ) -> str:
        """Return why an unanswered probe proves nothing; empty if it proves the address free.

        `answers` are those that known neighbours gave at the time of that probe, by IP address.
        """
        peer_macs = self._remember(answers, peer_ips, gateways)
        # A guest of this machine would answer even with the cable pulled.
        outside = {ip: answer for ip, answer in answers.items() if self._is_outside(answer)}
        if any(answer.hardware_address in peer_macs for answer in outside.values()):
            return ""
        if outside.keys() & {*gateways}:
            return ""

        # Other neighbours are enough only if no gateway is expected to answer.
        required_gateways = [gateway for gateway in gateways if gateway in self._gateway_misses]
        if not required_gateways and now < self._started_at + SPANNING_TREE_DELAY_S:
            required_gateways = [*gateways]
        if required_gateways:
            return f"the gateway {required_gateways[0]} does not answer"
        return "" if outside else "no known machine on its network answers"

    def _remember(
        self,
        answers: Mapping[str, NeighbourAnswer],
        peer_ips: Collection[str],
        gateways: Collection[str],
    ) -> set[str]:
        """Learn from answers; return the hardware addresses of the other voter's machine."""
        self._peer_macs = {ip: mac for ip, mac in self._peer_macs.items() if ip in peer_ips}
        for ip, answer in answers.items():
            keep_newest(self._answered, ip, None, REMEMBERED_MAX)
            if ip in peer_ips:
                self._peer_macs[ip] = answer.hardware_address
                self._peer_ports.add(answer.port)
        peer_macs = {*self._peer_macs.values()}
        for gateway in {*gateways} & answers.keys():
            # A gateway on the other voter's machine fails together with it, so it is not required
            # to answer.
            if answers[gateway].hardware_address in peer_macs:
                self._gateway_misses.pop(gateway, None)
            elif self._is_outside(answers[gateway]):
                self._gateway_misses[gateway] = 0
        return peer_macs

    def _is_outside(self, answer: NeighbourAnswer) -> bool:
        """Return whether an answer came from outside this machine."""
        return not answer.is_virtual or answer.port in self._peer_ports
