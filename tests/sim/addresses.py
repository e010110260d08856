"""Members that hold floating addresses, in virtual time: clocks, pauses, cuts, starts, voters.

The network delays messages and keeps no order; a member can be paused between any two of its steps,
and then goes on with what it was about to do. The kernel of a machine goes on through all that, and
removes an address up to a second late. What is judged: no two machines have an address at the same
moment.

Two members alone may go by the silence of the network between their machines, which can be cut with
the streams, or without them. Then two machines may have an address while they are cut off from each
other, and for `HEALED_S` afterwards; or until the kernel removes it, where a member does nothing.

Clients come by a gateway. A machine can be cut off from it, alone or together with a neighbour, and
has a virtual machine at its own bridge, which always answers. A machine that clients do not reach
must take no address.
"""

import enum
import itertools
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from meshlb.core.addresses.holder import (
    ADDRESS_LIFETIME_S,
    KERNEL_REMOVAL_S,
    LEASE_USABLE_S,
    Holder,
)
from meshlb.core.addresses.leases import AddressLeases, read_snapshot
from meshlb.core.addresses.neighbourhood import NeighbourAnswer, Neighbourhood
from meshlb.core.addresses.network_vote import PROBE_TIMEOUT_S, TWO_VOTERS
from meshlb.core.addresses.sites import NO_SITE, Site
from meshlb.core.consensus.value import NO_VOTERS, VotersList
from tests.sim.world import World

DELAY_S = 0.03
"""The longest way of a message, but for those that a paused or cut off member gets later."""

KERNEL_LATE_S = 1.0

ARP_S = 0.005
"""The longest way of a question to the neighbours, or of an answer."""

HEALED_S = 1.5
"""By then one of two machines that have taken an address in a cut has let go."""

SURVEY_EVERY_S = 10.0
"""How often a member looks who is there while it hears the others."""

GATEWAY, NEIGHBOUR, GUEST = "gateway", "neighbour", "guest"
CABLE, VIRTUAL_PORT = 1, 2
"""The ports of the bridge that each machine has."""


class Reach(enum.Enum):
    """Who answers a machine, besides the others like it and its own virtual machine."""

    EVERYBODY = enum.auto()
    NEIGHBOUR = enum.auto()
    """A machine at the same switch, which is cut off as well."""
    NOBODY = enum.auto()


@dataclass
class Machine:
    """A kernel, and the member that runs there."""

    name: str
    netns: int
    rate: float
    """Of its clock."""
    holder: Holder
    lender: AddressLeases
    neighbourhood: Neighbourhood
    reach: Reach = Reach.EVERYBODY
    unfit: frozenset[str] = frozenset()
    """The members that have given up their addresses, as far as this one knows."""
    slow: frozenset[str] = frozenset()
    unable: Iterable[str] = ()
    """The addresses that it cannot have; all of them if it is drained."""
    delay_s: float = 0.0
    """How much later than usual its messages arrive, and those to it."""
    surveyed_at: float = -SURVEY_EVERY_S
    cut_off_at: float = 0.0
    left: bytes = b""
    """What the next process finds if this one is killed."""
    life: int = 0
    paused_until: float = 0.0
    idle_until: float = 0.0
    """Until then the kernel may have what the member has left there."""
    voters: VotersList = NO_VOTERS
    kernel: dict[str, float] = field(default_factory=dict)
    """When each address vanishes from the interface."""
    had: set[str] = field(default_factory=set)
    """The addresses that it has ever had: it may take them again without a proof."""
    probing: dict[str, tuple[float, set[int]]] = field(default_factory=dict)
    """Until when neighbours are asked for each address, and the namespaces that do so, too."""


class Lan(World):
    """One run; `violations` has what went wrong."""

    def __init__(
        self,
        seed: int,
        *,
        machines: int = 3,
        voters: int | None = None,
        addresses: int = 3,
        lender: type[AddressLeases] = AddressLeases,
        holder: type[Holder] = Holder,
        neighbourhood: type[Neighbourhood] = Neighbourhood,
        has_gateway: bool = True,
    ) -> None:
        super().__init__(seed)
        self.rng = random.Random(seed)
        self._lender, self._holder, self._neighbourhood = lender, holder, neighbourhood
        self.gateways = (GATEWAY,) if has_gateway else ()
        self.addresses = [f"10.0.0.{101 + number}" for number in range(addresses)]
        names = [f"n{number + 1}" for number in range(machines)]
        self.machines = {
            name: Machine(
                name,
                netns,
                self.rng.uniform(0.99, 1.01),
                self._new_holder(name, netns, (), 0.0),
                lender(netns),
                neighbourhood(0.0),
            )
            for netns, name in enumerate(names, 1)
        }
        self.cut: set[frozenset[str]] = set()
        """Whose streams are broken."""
        self.separated: set[frozenset[str]] = set()
        """Whose machines do not reach each other at all."""
        self._separated_until: dict[frozenset[str], float] = {}
        self.pauses = 0.0
        """How often a member is paused after an answer, before it calls the kernel."""
        self.violations: list[str] = []
        self._list = VotersList(1, 7, tuple(names[:voters]), may_lease=True)
        for machine in self.machines.values():
            may_lease = machine.name in self._list.names
            machine.voters = self._list._replace(may_lease=may_lease)
            self.call_in(self.rng.uniform(0, 1), machine, self._keep)

    def _new_holder(self, name: str, netns: int, present: Iterable[str], now: float) -> Holder:
        def draw(most: int) -> int:
            return self.rng.randint(0, most)

        return self._holder(name, netns, draw, present=present, now=now)

    def call_in(
        self, delay_s: float, machine: Machine, do: Callable[..., None], *args: Any
    ) -> None:
        """Have a member do something, once it is not paused, unless it was killed before."""
        self.after(delay_s, self._call, machine, machine.life, do, args)

    def _call(
        self, machine: Machine, life: int, do: Callable[..., None], args: tuple[Any, ...]
    ) -> None:
        if machine.life != life:
            return
        if self.now < machine.paused_until:
            resumes_at = machine.paused_until + self.rng.uniform(0, 0.001)
            self.at(resumes_at, self._call, machine, life, do, args)
        else:
            do(machine, *args)

    def _clock(self, machine: Machine) -> float:
        return 1000.0 * machine.netns + self.now * machine.rate

    # Members -------------------------------------------------------------------------------

    def _keep(self, machine: Machine) -> None:
        self._step(machine)
        self.call_in(machine.holder.step_interval_s / machine.rate, machine, self._keep)

    def _step(self, machine: Machine) -> None:
        alive = {m.name for m in self.machines.values() if not self._is_lost(machine, m)}
        now = self._clock(machine)
        able = [address for address in self.addresses if address not in machine.unable]
        facts = {"able": able, "alive": alive, "voters": machine.voters, "unfit": machine.unfit}
        facts |= {"slow": machine.slow, "site": self._site(machine, now)}
        step = machine.holder.step(now, **facts)
        if moved := step.for_healthier_member or step.surplus[:1]:
            for address in (*moved, *step.given_up):
                machine.kernel.pop(address, None)
            machine.holder.release(moved, now)
            step = machine.holder.step(now, **facts)
        for address in step.given_up:
            machine.kernel.pop(address, None)
        machine.left = machine.lender.snapshot(now)
        for other in self.machines.values():
            self._send(machine, other, self._asked, machine.name, step.request)
        for address in step.probed:
            self._probe(machine, address, step.request.number)
        self._survey(machine, now)

    def _site(self, machine: Machine, now: float) -> Site:
        return NO_SITE

    def _lends_by(self, machine: Machine, sender: str) -> VotersList | None:
        """Return the list under which a member answers a request; None if it does not."""
        return machine.voters if machine.name in machine.voters.names else None

    def _survey(self, machine: Machine, now: float) -> None:
        is_calm = any(machine.holder.peers_able_to_hold(address, now) for address in self.addresses)
        if is_calm and self.now >= machine.surveyed_at + SURVEY_EVERY_S:
            machine.surveyed_at = self.now
            machine.neighbourhood.record_baseline(self._answers(machine), **self._known(machine))

    def _known(self, machine: Machine) -> dict[str, Any]:
        others = [name for name in machine.voters.names if name != machine.name]
        return {"peer_ips": others, "gateways": self.gateways}

    def _answers(self, machine: Machine) -> dict[str, NeighbourAnswer]:
        """What known neighbours answer now."""
        answering = [
            other.name
            for other in self.machines.values()
            if other is not machine and frozenset((machine.name, other.name)) not in self.separated
        ]
        if machine.reach is not Reach.NOBODY:
            answering.append(NEIGHBOUR)
        if machine.reach is Reach.EVERYBODY:
            answering += self.gateways
        answers = {name: NeighbourAnswer(name, CABLE) for name in answering}
        return answers | {GUEST: NeighbourAnswer(GUEST, VIRTUAL_PORT, is_virtual=True)}

    def _probe(self, machine: Machine, address: str, request_number: int) -> None:
        """Kernels answer by themselves, and whoever is asking hears others that ask."""
        others = [
            other
            for other in self.machines.values()
            if other is not machine and frozenset((machine.name, other.name)) not in self.separated
        ]
        asking: set[int] = set()
        machine.probing[address] = self.now + PROBE_TIMEOUT_S, asking
        for other in others:
            until, heard = other.probing.get(address, (0.0, set()))
            if self.now < until:
                heard.add(machine.netns)
        having = [other for other in others if other.kernel.get(address, 0.0) > self.now]
        if having:
            delay_s = self.rng.uniform(0, ARP_S)
            self.call_in(
                delay_s, machine, self._oppose, address, request_number, having[0].netns, True
            )
        else:
            answers = self._answers(machine)
            self.call_in(
                PROBE_TIMEOUT_S, machine, self._silence, address, request_number, asking, answers
            )

    def _silence(
        self,
        machine: Machine,
        address: str,
        number: int,
        asking: set[int],
        answers: dict[str, NeighbourAnswer],
    ) -> None:
        if asking:
            self._oppose(machine, address, number, min(asking), False)
            return
        now, known = self._clock(machine), self._known(machine)
        why_unproven = machine.neighbourhood.why_unproven(answers, now=now, **known)
        renewed = machine.holder.on_probe_unanswered(
            address, number, now, is_proven=not why_unproven
        )
        self._renew_later(machine, number, renewed)

    def _oppose(
        self, machine: Machine, address: str, number: int, netns: int, has_it: bool
    ) -> None:
        now, is_first = self._clock(machine), netns < machine.netns
        if machine.holder.on_probe_conflict(
            address, number, now, neighbour_has_address=has_it, neighbour_has_lower_mac=is_first
        ):
            machine.kernel.pop(address, None)
            machine.holder.release((address,), now)
            self._step(machine)
        else:
            renewed = machine.holder.defend(address, number, now, neighbour_has_address=has_it)
            self._renew_later(machine, number, renewed)

    def _is_lost(self, machine: Machine, other: Machine) -> bool:
        return (
            self.now < other.paused_until - 1 or frozenset((machine.name, other.name)) in self.cut
        )

    def _send(self, sender: Machine, to: Machine, do: Callable[..., None], *said: Any) -> None:
        if frozenset((sender.name, to.name)) not in self.cut:
            delay_s = (
                0.0 if sender is to else self.rng.uniform(0, DELAY_S) + sender.delay_s + to.delay_s
            )
            self.call_in(delay_s, to, do, *said)

    def _asked(self, machine: Machine, sender: str, request: Any) -> None:
        now = self._clock(machine)
        if sender != machine.name:
            machine.holder.receive(sender, request, now)
        if voters := self._lends_by(machine, sender):
            granted = machine.lender.granted_count
            leased = machine.lender.grant(request, voters, now)
            if machine.lender.granted_count > granted:
                machine.left = machine.lender.snapshot(now)
            self._send(
                machine,
                self.machines[sender],
                self._answered,
                machine.name,
                request.number,
                leased,
            )

    def _answered(self, machine: Machine, voter: str, number: int, leased: Any) -> None:
        renewed = machine.holder.on_lease_reply(voter, number, leased, self._clock(machine))
        self._renew_later(machine, number, renewed)

    def _renew_later(self, machine: Machine, number: int, renewed: tuple[str, ...]) -> None:
        if renewed and self.rng.random() < self.pauses:  # Paused before it calls the kernel.
            self.pause(machine.name, self.rng.uniform(0, 5))
            life, renewal = machine.life, (machine, number, renewed)
            resumes_at = machine.paused_until
            self.at(resumes_at, lambda: machine.life == life and self._renew(*renewal))
        elif renewed:
            self._renew(machine, number, renewed)

    def _renew(self, machine: Machine, request_number: int, addresses: tuple[str, ...]) -> None:
        if not machine.holder.is_request_fresh(request_number, self._clock(machine)):
            return
        for address in addresses:
            is_lost = machine.kernel.get(address, 0.0) + LEASE_USABLE_S <= self.now
            if is_lost and self._is_alone(machine) and address not in machine.had:
                self.violations.append(f"{self.now:.3f} s: {machine.name} takes {address} alone")
            machine.had.add(address)
            late_s = self.rng.uniform(0, KERNEL_LATE_S)
            machine.kernel[address] = self.now + ADDRESS_LIFETIME_S / machine.rate + late_s
            self._judge(address)

    def _is_alone(self, machine: Machine) -> bool:
        """Clients do not reach a machine, and nor does the other one of two voters."""
        others = [name for name in machine.voters.names if name != machine.name]
        return (
            machine.reach is not Reach.EVERYBODY
            and self.now > machine.cut_off_at + LEASE_USABLE_S
            and len(machine.voters.names) == TWO_VOTERS
            and all(frozenset((machine.name, other)) in self.separated for other in others)
        )

    def _judge(self, address: str) -> None:
        having = [m.name for m in self.machines.values() if m.kernel.get(address, 0.0) > self.now]
        for pair in map(frozenset, itertools.combinations(having, 2)):
            is_idle = any(self.now < self.machines[name].idle_until for name in pair)
            late_s = KERNEL_REMOVAL_S if is_idle else HEALED_S
            if (
                pair not in self.separated
                and self.now >= self._separated_until.get(pair, 0.0) + late_s
            ):
                self.violations.append(f"{self.now:.3f} s: {' and '.join(having)} have {address}")

    # Trouble -------------------------------------------------------------------------------

    def restart(self, name: str) -> None:
        """Kill a member, and start it anew: the kernel goes on.

        Mostly the next process finds what this one has leased, else it has forgotten all.
        """
        machine = self.machines[name]
        if self.rng.random() < 0.3:
            machine.left = b""
        machine.life += 1
        machine.paused_until, machine.idle_until = 0.0, self.now + KERNEL_REMOVAL_S
        self.call_in(self.rng.uniform(0.05, 4), machine, self._start)

    def _start(self, machine: Machine) -> None:
        present = [address for address, until in machine.kernel.items() if until > self.now]
        now, (left, machine.left) = self._clock(machine), (machine.left, b"")
        machine.lender = self._lender(machine.netns, read_snapshot(left), now=now)
        machine.holder = self._new_holder(machine.name, machine.netns, present, now)
        machine.neighbourhood = self._neighbourhood(now)
        self._keep(machine)

    def make_unfit(self, *names: str) -> None:
        """Let all members know that exactly these have given up their addresses."""
        for machine in self.machines.values():
            machine.unfit = frozenset(names)

    def confuse(self, seconds: float) -> None:
        """Let members believe anything about fitness, and slow some down, for so long."""
        machine, names = self.rng.choice([*self.machines.values()]), sorted(self.machines)
        machine.unfit = frozenset(self.rng.sample(names, self.rng.randint(0, len(names))))
        machine.slow = frozenset(names[:2]) - machine.unfit
        machine.delay_s = self.rng.choice((0.0, 0.0, 0.15, 0.45))
        if seconds > 0:
            self.after(2.0, self.confuse, seconds - 2.0)

    def pause(self, name: str, seconds: float) -> None:
        machine = self.machines[name]
        machine.paused_until = self.now + seconds
        idle_until = self.now + min(seconds, KERNEL_REMOVAL_S) + HEALED_S
        machine.idle_until = max(machine.idle_until, idle_until)

    def change_voters(self) -> None:
        """Leave one voter out, or take one in, as the agreement does it.

        A majority of the voters accepts the next list, and leases nothing meanwhile; then members
        adopt it, each at its own time.
        """
        before, names = self._list, self._list.names
        spares = sorted(self.machines.keys() - set(names))
        adds = spares and (len(names) <= 2 or self.rng.random() < 0.5)
        if not adds and len(names) <= 2:
            return
        after = (
            (*names, spares[0]) if adds else tuple(sorted(set(names) - {self.rng.choice(names)}))
        )
        there = [n for n in names if self.now >= self.machines[n].paused_until]
        majority = [n for n in there if self.machines[n].voters[:2] == before[:2]]
        needed = len(names) // 2 + 1
        connected = [
            name
            for name in majority
            if sum(frozenset((name, other)) not in self.cut for other in majority) >= needed
        ]
        if len(connected) < needed:
            return
        for name in self.rng.sample(connected, needed):
            machine = self.machines[name]
            machine.voters = machine.voters._replace(may_lease=False)
        self._list = VotersList(before.number + 1, 7, tuple(sorted(after)), may_lease=True)
        for machine in self.machines.values():
            # Whoever is cut off learns late.
            is_away = any(machine.name in each for each in self.cut)
            delay_s = self.rng.uniform(0.01, 20.0 if is_away else 0.2)
            self.after(delay_s, self._adopt, machine, self._list)

    def _adopt(self, machine: Machine, voters: VotersList) -> None:
        if self.now < machine.paused_until:
            self.at(machine.paused_until, self._adopt, machine, voters)
        elif voters.number > machine.voters.number:
            machine.voters = voters._replace(may_lease=machine.name in voters.names)
            machine.idle_until = (
                self.now + KERNEL_REMOVAL_S
            )  # With a third voter nobody asks neighbours.

    def trouble(self, seconds: float) -> None:
        """Faults of all kinds, for so long."""
        end, names = self.now + seconds, sorted(self.machines)
        self.pauses = 0.02
        while self.now < end:
            self.pass_time(self.rng.expovariate(0.7))
            kind = self.rng.choice(("restart", "pause", "cut", "heal", "voters"))
            name = self.rng.choice(names)
            if kind == "restart":
                self.restart(name)
            elif kind == "pause":
                self.pause(name, self.rng.choice((0.1, 0.6, 1.5, 3.0, 10.0)))
            elif kind == "cut":
                side = set(self.rng.sample(names, self.rng.randint(1, len(names) - 1)))
                self.heal()
                self.cut = {frozenset((a, b)) for a in side for b in names if b not in side}
                self.separated = self.cut if self.rng.random() < 0.5 else set()
                if self.separated and self.gateways:
                    self._lose_clients(side, self.rng.choice((Reach.NEIGHBOUR, Reach.NOBODY)))
            elif kind == "heal":
                self.heal()
            else:
                self.change_voters()
        self.heal()
        self.pauses = 0.0

    def cut_off(self, name: str, reach: Reach = Reach.NOBODY) -> None:
        """Only its own virtual machine reaches a machine from now on, and perhaps a neighbour."""
        self.cut = {frozenset((name, other)) for other in self.machines if other != name}
        self.separated = self.cut
        self._lose_clients({name}, reach)

    def _lose_clients(self, names: Iterable[str], reach: Reach) -> None:
        for name in names:
            self.machines[name].reach, self.machines[name].cut_off_at = reach, self.now

    def heal(self) -> None:
        """Have all reach each other."""
        for machine in self.machines.values():
            machine.reach = Reach.EVERYBODY
        self._separated_until |= dict.fromkeys(self.separated, self.now)
        self.cut, self.separated = set(), set()
        for address in self.addresses:
            self.after(HEALED_S, self._judge, address)

    def holders(self) -> dict[str, list[str]]:
        """Which machines have each address now."""
        return {
            address: [
                m.name for m in self.machines.values() if m.kernel.get(address, 0.0) > self.now
            ]
            for address in self.addresses
        }
