"""Tells whether an unanswered ARP or neighbour discovery probe proves that an address is free.

Suppose this node probes for a floating address and gets no reply (a *silence*). The holder may be
dead, or this node's own cable may be pulled. To tell which, it probes known neighbours at the same
time: the other voter's machine, the gateway, and machines that it has heard before. Their replies
show that the holder could have replied too. Pairs need this (see `network_vote`), and so do
`sites`, where the site's other members take the place of the other voter.

Spec: protocol/spec/addresses.md, A14.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest

ASKED_MAX: Final = 8
"""The most neighbours asked at a time; one answer is enough, and each request is a broadcast."""

REMEMBERED_MAX: Final = 64
"""The most neighbours that are remembered after they have answered.

The one that answered longest ago is forgotten first; it is asked again when it is heard again.
"""

GATEWAY_MISSES_MAX: Final = 3
"""A gateway is ignored once it misses this many probes in a row while the voters are in contact."""

OPENING_S: Final = 35.0
"""How long after the start a silence is valid only if the gateway answers, even a new one.

Until then, a switch that runs spanning tree may forward nothing but traffic between its own
machines (two delays of 15 s in IEEE 802.1D).
"""


class Answer(NamedTuple):
    """The answer of a neighbour."""

    hardware_address: str
    port: int = 0
    """The port of this machine's bridge at which the answer came; 0 if there is no bridge."""
    is_virtual: bool = False
    """Whether a virtual machine or container of this machine may be at that port."""


class Neighbourhood:
    """The known neighbours of one interface, by their IP addresses as text."""

    def __init__(self, now: float) -> None:
        self._since = now
        self._answered: dict[str, None] = {}
        """The neighbours that have answered, the latest one last."""
        self._gateway_misses: dict[str, int] = {}
        """The gateways that have ever answered, and how many answers in a row each has missed."""
        self._machines: dict[str, str] = {}
        """The hardware address of the other voter's machine, by each of its addresses."""
        self._ports: set[int] = set()
        """The bridge ports at which that machine was heard."""

    def to_ask(
        self, *, others: Iterable[str], gateways: Iterable[str], heard: Iterable[str]
    ) -> tuple[str, ...]:
        """Choose the neighbours to ask now.

        Args:
            others: the addresses of the other voter's machine.
            gateways: the gateways of the interface.
            heard: further machines that were heard there, the latest one first.
        """
        latest = reversed(self._answered)
        chosen = dict.fromkeys((*others, *gateways, *islice(latest, ASKED_MAX // 2), *heard))
        return tuple(chosen)[:ASKED_MAX]

    def note_calm(
        self, answers: Mapping[str, Answer], *, others: Collection[str], gateways: Collection[str]
    ) -> None:
        """Remember which neighbours have answered while the voters hear each other."""
        self._remember(answers, others, gateways)
        for gateway in self._gateway_misses.keys() - answers.keys():
            self._gateway_misses[gateway] += 1
        self._gateway_misses = {
            gateway: misses
            for gateway, misses in self._gateway_misses.items()
            if misses < GATEWAY_MISSES_MAX and gateway in gateways
        }

    def why_unproven(
        self,
        answers: Mapping[str, Answer],
        *,
        others: Collection[str],
        gateways: Collection[str],
        now: float,
    ) -> str:
        """Return why a silence proves nothing; empty if these answers make it a proof."""
        machines = self._remember(answers, others, gateways)
        outside = {ip: answer for ip, answer in answers.items() if self._is_outside(answer)}
        if any(answer.hardware_address in machines for answer in outside.values()):
            return ""
        if outside.keys() & {*gateways}:
            return ""
        needed = [gateway for gateway in gateways if gateway in self._gateway_misses]
        if not needed and now < self._since + OPENING_S:
            needed = [*gateways]
        if needed:
            return f"the gateway {needed[0]} does not answer"
        return "" if outside else "no known machine on its network answers"

    def _remember(
        self, answers: Mapping[str, Answer], others: Collection[str], gateways: Collection[str]
    ) -> set[str]:
        """Learn from answers; return the hardware addresses of the other voter's machine."""
        self._machines = {ip: known for ip, known in self._machines.items() if ip in others}
        for ip, answer in answers.items():
            keep_newest(self._answered, ip, None, REMEMBERED_MAX)
            if ip in others:
                self._machines[ip] = answer.hardware_address
                self._ports.add(answer.port)
        machines = {*self._machines.values()}
        for gateway in {*gateways} & answers.keys():
            # A gateway on the machine of the other voter is lost together with it.
            if answers[gateway].hardware_address in machines:
                self._gateway_misses.pop(gateway, None)
            elif self._is_outside(answers[gateway]):
                self._gateway_misses[gateway] = 0
        return machines

    def _is_outside(self, answer: Answer) -> bool:
        """Return whether an answer came from outside this machine."""
        return not answer.is_virtual or answer.port in self._ports
