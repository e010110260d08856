"""Floating addresses at several sites, in virtual time: `python -m tests.sim.address_sites 5000`.

This adds sites to `tests.sim.addresses`: links that fail one by one or in one direction, a network
that spans two sites, equal prefixes on separate networks, members without a vote, and members of a
release without sites. The judge is that of protocol/spec/addresses.md, "Sites". Two machines may
have an address only if one holds it without a majority, and the other was cut off or dead when they
last had contact. Even then one must let go soon, if ARP passes between them.
"""

import itertools
import sys
from collections.abc import Callable
from typing import Any

from meshlb.core.addresses.holder import KERNEL_REMOVAL_S
from meshlb.core.addresses.sites import NO_SITE, Site, SiteReport, Sites
from meshlb.core.consensus.value import VotersList
from tests.sim.addresses import HEALED_S, Lan, Machine

SILENT_S, DEAD_S = 1.5, 6.0
"""After how long without contact a voter is silent, and a member is dead."""

EAST, WEST = "10.0.0.101", "10.0.0.102"
NEAR = {"e": (EAST,), "s": (EAST,), "p": (EAST,), "w": (WEST,), "x": ()}
"""The places: east, one to which its network is stretched, one with its prefix, west, witness."""

LAYOUTS = ("eewwx", "ewx", "eeewwx", "eswwx", "epwwx", "eessx", "ewxeew", "eew")


class Wan(Lan):
    """One run; `layout` has a letter of `NEAR` for each member."""

    def __init__(
        self,
        seed: int,
        layout: str = "eewwx",
        *,
        sites: type[Sites] = Sites,
        **options: Any,
    ) -> None:
        super().__init__(seed, machines=len(layout), addresses=2, **options)
        self.places = dict(zip(self.machines, layout, strict=True))
        self._new_sites = sites
        self.one_way: set[tuple[str, str]] = set()
        self._sites = {name: sites({}, 0.0) for name in self.machines}
        self._terms = dict.fromkeys(self.machines, NO_SITE)
        self._heard_at = dict.fromkeys(itertools.product(self.machines, repeat=2), 0.0)
        self._asked_network_at: dict[str, float] = {}
        self._has_report: dict[tuple[str, str], SiteReport] = {}
        self._written_off: dict[tuple[str, str], float] = {}
        """Until when the first member may act as if no majority reached the second."""
        self._both_since: dict[tuple[str, str, str], tuple[float, float]] = {}
        for name, place in self.places.items():
            self.machines[name].unable = {EAST, WEST}.difference(NEAR[place])
        self.heal()

    def _step(self, machine: Machine) -> None:
        if self.places[machine.name] != "x":
            super()._step(machine)
            return
        self._site(machine, self._clock(machine))  # A witness requests nothing, but it pings.
        for name in self.machines:
            way = machine.name, name
            if way not in self.one_way and frozenset(way) not in self.cut:
                self._heard_at[name, machine.name] = self.now

    def _site(self, machine: Machine, now: float) -> Site:
        me, voters = machine.name, machine.voters.names
        answering = [name for name in voters if name == me or self._talk(me, name, SILENT_S)]
        place, others = self.places[me], [name for name in self.machines if name != me]
        own = SiteReport(NEAR[place], place == "x", 2 * len(answering) <= len(voters))
        helpers = [me, *(name for name in others if self._talk(me, name, DEAD_S))]
        live = [n for n in others if n in helpers or any(self._talk(h, n, DEAD_S) for h in helpers)]
        for name in others:
            if own.is_cut_off or self._has_report.get((name, me)) != own:
                self._send(machine, self.machines[name], self._reported, me, own)
            if not own.is_cut_off:
                self._write_off(me, name, is_out=name not in live)
        sites = self._sites[me]
        self._terms[me] = sites.review(own, now, others=others, live=live)
        return self._terms[me]

    def _talk(self, one: str, other: str, within_s: float) -> bool:
        return self.now < min(self._heard_at[one, other], self._heard_at[other, one]) + within_s

    def _reported(self, machine: Machine, sender: str, report: SiteReport) -> None:
        self._has_report[machine.name, sender] = report
        self._sites[machine.name].receive(sender, report)
        self._write_off(machine.name, sender, is_out=report.is_cut_off)

    def _write_off(self, name: str, other: str, *, is_out: bool) -> None:
        until = min(self._written_off.get((name, other), 0.0), self.now + KERNEL_REMOVAL_S + 0.5)
        self._written_off[name, other] = float("inf") if is_out else until

    def _asked(self, machine: Machine, sender: str, request: Any) -> None:
        self._heard_at[machine.name, sender] = self.now
        super()._asked(machine, sender, request)

    def _lends_by(self, machine: Machine, sender: str) -> VotersList | None:
        is_at_site = self._terms[machine.name].rivals
        at_site = machine.voters._replace(may_lease=True) if is_at_site else None
        return super()._lends_by(machine, sender) or at_site

    def _send(self, sender: Machine, to: Machine, do: Callable[..., None], *said: Any) -> None:
        is_refusal = do == self._answered and not said[-1]
        if not is_refusal and (sender.name, to.name) not in self.one_way:
            super()._send(sender, to, do, *said)

    def _probe(self, machine: Machine, address: str, request_number: int) -> None:
        self._asked_network_at[machine.name] = self.now
        super()._probe(machine, address, request_number)

    def _start(self, machine: Machine) -> None:
        self._sites[machine.name] = self._new_sites(self._sites[machine.name].reports, 0.0)
        super()._start(machine)

    def _judge(self, address: str) -> None:
        for one, other in itertools.combinations(self.holders()[address], 2):
            since, last = self._both_since.get((address, one, other), (0.0, 0.0))
            if self.now > last + 1 or frozenset((one, other)) in self.separated:
                since = self.now
            self._both_since[address, one, other] = since, self.now
            is_allowed = "w" in self.places.values() and any(
                self.now < self._written_off.get((name, rival), 0.0)
                and self.now < self._asked_network_at.get(name, 0.0) + KERNEL_REMOVAL_S + 0.5
                for name, rival in ((one, other), (other, one))
            )
            if not is_allowed or self.now > since + KERNEL_REMOVAL_S + HEALED_S:
                self.violations.append(f"{self.now:.3f} s: {one} and {other} have {address}")

    def _pairs(self, *links: str) -> set[frozenset[str]]:
        pairs = itertools.permutations(self.machines, 2)
        return {frozenset((a, b)) for a, b in pairs if self.places[a] + self.places[b] in links}

    def cut_links(self, *links: str) -> None:
        """Cut the links between places, such as "ew"."""
        self.cut |= self._pairs(*links)
        self.separated |= self._pairs(*links)

    def block(self, name: str, *, with_arp: bool = False) -> None:
        """Cut all streams of a member, as a firewall does."""
        pairs = {frozenset((name, other)) for other in self.machines if other != name}
        self.cut |= pairs
        self.separated |= pairs if with_arp else set()

    def heal(self) -> None:
        routed = [a + b for a, b in itertools.combinations(NEAR, 2) if a + b != "es"]
        self.cut, self.one_way, self.separated = set(), set(), self._pairs(*routed)

    def trouble(self, seconds: float) -> None:
        end, rng, self.pauses = self.now + seconds, self.rng, 0.005
        while self.now < end:
            name, other = rng.sample(sorted(self.machines), 2)
            match rng.randrange(11):
                case 0:
                    self.restart(name)
                case 1:
                    self.pause(name, rng.choice((0.6, 1.5, 3.0, 10.0)))
                case 2:
                    self.cut_links(self.places[name] + self.places[other])
                case 3 | 4:
                    here = self.places[name]
                    self.cut_links(*(here + there for there in NEAR if there != here))
                case 5:
                    self.block(name, with_arp=rng.random() < 0.5)
                case 6:
                    self.one_way |= {(name, to) for to in rng.sample(sorted(self.machines), 3)}
                    self.one_way.discard((name, name))
                case 7:
                    self.cut = {pair for pair in self.cut if name not in pair or other in pair}
                case 8 if len(self._list.names) > 3:
                    self.change_voters()
                case _:
                    self.heal()
            self.pass_time(rng.expovariate(0.3))
        self.heal()
        self.pauses = 0.0


def trial(seed: int, **broken: type) -> list[str]:
    """Return what goes wrong under random faults, and after them."""
    layout = LAYOUTS[seed % len(LAYOUTS)]
    wan = Wan(seed, layout, voters=3 if layout == "ewxeew" else None, **broken)
    wan.pass_time(5)
    wan.trouble(30)
    wanted = {address for place in layout for address in NEAR[place]}
    for _ in range(10):
        wan.pass_time(3)
        if all(len(wan.holders()[address]) == 1 for address in wanted):
            return wan.violations
    return [*wan.violations, f"in the end: {wan.holders()}"]


if __name__ == "__main__":
    seeds = range(*map(int, sys.argv[1:]))
    failed = {seed: wrong[0] for seed in seeds if (wrong := trial(seed))}
    sys.stdout.write(f"{len(seeds)} seeds, {len(failed)} with a violation: {failed}\n")
    sys.exit(bool(failed))
