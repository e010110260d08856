"""A simulated cluster of `Membership` machines: the part that sockets and the agent play.

Owns: addresses, streams between members, the account of bytes, the record of changes.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from random import Random

from meshlb.cluster.dispatcher import MembershipTimers
from meshlb.core.membership.events import (
    DatagramReceived,
    DialAddress,
    Effect,
    Event,
    MemberChanged,
    PeerRefused,
    SendDatagram,
    SendStream,
    StreamClosed,
    StreamOpened,
    StreamReceived,
    ViewChanged,
)
from meshlb.core.membership.gossip import size_bound_bytes
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.timings import LAN, Timings
from meshlb.model import Address, BootId, MemberState, NodeName
from tests.fakes.collaborators import Serving
from tests.sim.loop import Call, SimLoop
from tests.sim.network import UNIMPAIRED, Impairment, Network, Way
from tests.sim.world import World

SEAL_BYTES = 100
"""What sealing and the UDP and IP headers, or those of a frame on TCP, add to the messages."""

INBOX_MAX = 1_000
"""Events that wait for a member that stands still, as in a socket's buffer; more are lost."""

TIMER_LAG_S_MAX = 0.002
"""A timer fires up to this late, as it does in an event loop."""

REDIAL_S = 1.0

LIVE = frozenset({MemberState.ALIVE, MemberState.SUSPECT})

CLOCK_AT_START_MS = 1_700_000_000_000


@dataclass
class Record:
    """What happened, for the trial to judge."""

    changes: list[tuple[float, NodeName, MemberChanged]] = field(default_factory=list)
    refusals: list[tuple[NodeName, PeerRefused]] = field(default_factory=list)
    views: dict[NodeName, ViewChanged] = field(default_factory=dict)
    sent_datagrams: int = 0
    sent_bytes: Counter[NodeName] = field(default_factory=Counter)
    false_deaths: list[tuple[float, NodeName, NodeName]] = field(default_factory=list)
    """(when, who said so, of whom) for members that were running."""


class Process:
    """One start of a member."""

    def __init__(self, cluster: Cluster, name: NodeName, machine: Membership) -> None:
        self._cluster, self._name, self.machine = cluster, name, machine
        self.is_paused = False
        self.inbox: deque[Event] = deque(maxlen=INBOX_MAX)
        self.loop = SimLoop(
            cluster.world, self._act, timer_lag_s=lambda: cluster.rng.random() * TIMER_LAG_S_MAX
        )
        self.timers = MembershipTimers(machine, self.loop, partial(cluster.act, name))

    def _act(self, call: Call) -> None:
        if self._cluster.is_running(self._name, self) and not self.is_paused:
            call()


class Cluster:
    """Members n000, n001, …; each has the first two as seeds."""

    def __init__(
        self, seed: int, impairment: Impairment = UNIMPAIRED, timings: Timings = LAN
    ) -> None:
        self.world = World(seed)
        self.rng = self.world.chance("members")
        self.network = Network(self.world.chance("network"), impairment)
        self.record = Record()
        self.members: dict[NodeName, Membership] = {}
        self._timings = timings
        self._processes: dict[NodeName, Process] = {}
        self._by_address: dict[Address, NodeName] = {}
        self._links: set[frozenset[NodeName]] = set()
        self._dialling: set[frozenset[NodeName]] = set()
        self._arrives_at: dict[Way, float] = {}
        """When the last message on a stream arrives; none may overtake it."""
        self._cut: list[Way] = []
        self._cut_off: set[NodeName] = set()
        """Members that were down or behind a partition a moment ago."""

    # What a trial does.

    def run(self, seconds: float, is_over: Callable[[], bool] | None = None) -> bool:
        """Let time pass, or until `is_over`; whether it is."""
        return self.world.pass_time(seconds, is_over)

    def start(self, index: int) -> NodeName:
        """Start a member, or start it again with a new boot id."""
        name, address = name_of(index), Address("10.0.0.1", index)
        self._by_address[address] = name
        machine = self.members[name] = Membership(
            name=name,
            address=address,
            boot_id=BootId(self.rng.getrandbits(64)),
            incarnation=CLOCK_AT_START_MS + int(self.world.now * 1000),
            timings=self._timings,
            rng=Random(self.rng.getrandbits(64)),
            now=self.world.now,
            seeds=[Address("10.0.0.1", 0), Address("10.0.0.1", 1)],
        )
        machine.ties.serving.bind(Serving())
        self._cut_off.discard(name)
        self._processes[name] = Process(self, name, machine)
        self.act(name, machine.set_synced(self.world.now))
        return name

    def start_all(self, count: int) -> None:
        """Start `count` members and run until each knows all."""
        for index in range(count):
            self.world.after(self.rng.random() / 2, self.start, index)
        assert self.run(60.0, self.knows_all(count)), "the cluster did not form"

    def vote(self) -> None:
        """All that run have a vote from now on, as the agreement on values would tell them."""
        voters = self.running()
        for name in voters:
            self.act(name, self.members[name].set_voters(voters, voters, self.world.now))

    def act(self, name: NodeName, effects: Sequence[Effect]) -> None:
        """Perform what a machine has decided."""
        for effect in effects:
            self._perform(name, effect)
        if (process := self._processes.get(name)) is not None:
            process.timers.reschedule()

    def is_running(self, name: NodeName, process: Process) -> bool:
        """Whether `process` is the present start of that member."""
        return self._processes.get(name) is process

    def running(self) -> list[NodeName]:
        """Who was started and has not crashed."""
        return list(self._processes)

    def pause(self, name: NodeName) -> None:
        """Let a member stand still, as under SIGSTOP; what is sent to it waits."""
        self._processes[name].is_paused = True

    def resume(self, name: NodeName) -> None:
        """Let it go on: it finds what has waited, and its timers late, in either order."""
        process = self._processes[name]
        process.is_paused = False
        if self.rng.random() < 0.5:
            process.loop.run_due()
        while process.inbox:
            self._receive(name, process, process.inbox.popleft())
        process.loop.run_due()

    def crash(self, name: NodeName, *, hang: bool) -> None:
        """Stop a member. `hang`: its machine lost power, so no stream of it is closed."""
        del self._processes[name]
        self._cut_off.add(name)
        for link in sorted((link for link in self._links if name in link), key=sorted):
            self._links.discard(link)
            if not hang:
                (peer,) = link - {name}
                self._stream(name, peer, StreamClosed(name))

    def leave(self, name: NodeName) -> None:
        """Let a member leave; what it sends last still goes out."""
        self.act(name, self.members[name].leave(self.world.now))
        self._cut_off.add(name)
        self.world.after(0.1, self._processes.pop, name)

    def part(self, *islands: list[NodeName]) -> None:
        """Cut the network between islands, and with it the streams that cross."""
        place = {name: number for number, island in enumerate(islands) for name in island}
        self._cut = [way for way in permutations(place, 2) if place[way[0]] != place[way[1]]]
        self.network.cut(self._cut)
        self._cut_off.update(place)
        for link in sorted(self._links & set(map(frozenset, self._cut)), key=sorted):
            self._links.discard(link)
            one, other = sorted(link)
            self._deliver(one, StreamClosed(other), 0.0)
            self._deliver(other, StreamClosed(one), 0.0)
            self._redial(one, other)

    def heal(self) -> None:
        """Undo `part`."""
        self.network.mend(self._cut)

    def deafen(self, name: NodeName) -> None:
        """Let a member send and not receive; its streams stay open and carry nothing to it."""
        self.network.cut((other, name) for other in self.members if other != name)
        self._cut_off.add(name)

    # What a trial waits for.

    def knows_all(self, count: int) -> Callable[[], bool]:
        """Whether all `count` members run and each holds all others for alive."""

        def holds() -> bool:
            return len(self._processes) == count and all(
                sum(m.state is MemberState.ALIVE for m in process.machine.members()) == count
                for process in self._processes.values()
            )

        return holds

    def all_hold(self, subject: NodeName, *states: MemberState) -> Callable[[], bool]:
        """Whether every other running member holds `subject` to be in one of `states`."""

        def holds() -> bool:
            return all(
                any(m.name == subject and m.state in states for m in process.machine.members())
                for name, process in self._processes.items()
                if name != subject
            )

        return holds

    # What sockets and the agent do.

    def _perform(self, name: NodeName, effect: Effect) -> None:
        match effect:
            case SendDatagram(to, _, messages):
                self.record.sent_datagrams += 1
                self._account(name, messages)
                if (target := self._by_address.get(to)) is None:
                    return
                me = self.members[name].me
                event = DatagramReceived(name, me.address, messages, me.boot_id)
                for delay_s in self.network.datagram_delays(name, target):
                    self._deliver(target, event, delay_s)
            case SendStream(peer, messages):
                self._account(name, messages)
                if frozenset((name, peer)) in self._links:
                    self._stream(name, peer, StreamReceived(name, messages))
            case DialAddress(address):
                if (target := self._by_address.get(address)) is not None:
                    self._dial(name, target)
            case MemberChanged(member):
                self._note(name, effect)
                if member.state in LIVE:
                    self._dial(name, member.name)
            case ViewChanged():
                self.record.views[name] = effect
            case PeerRefused():
                self.record.refusals.append((name, effect))

    def _account(self, name: NodeName, messages: tuple[object, ...]) -> None:
        self.record.sent_bytes[name] += SEAL_BYTES + sum(map(size_bound_bytes, messages))

    def _note(self, name: NodeName, change: MemberChanged) -> None:
        self.record.changes.append((self.world.now, name, change))
        subject = change.member.name
        if change.member.state is MemberState.DEAD and not {subject, name} & self._cut_off:
            self.record.false_deaths.append((self.world.now, name, subject))

    def _deliver(self, name: NodeName, event: Event, delay_s: float) -> None:
        """Hand `event` to the process that runs under `name` now, if it still runs then."""
        if (process := self._processes.get(name)) is not None:
            self.world.after(delay_s, self._receive, name, process, event)

    def _receive(self, name: NodeName, process: Process, event: Event) -> None:
        if not self.is_running(name, process):
            return
        if process.is_paused:
            process.inbox.append(event)
            return
        self.world.note(name, type(event).__name__)
        self.act(name, process.machine.receive(event, self.world.now))

    def _stream(self, sender: NodeName, receiver: NodeName, event: Event) -> None:
        """On a stream nothing overtakes what was sent before it; what cannot pass is lost."""
        if self.network.passes(sender, receiver):
            at = self.world.now + self.network.segment_delay(sender, receiver)
            at = max(at, self._arrives_at.get((sender, receiver), 0.0))
            self._arrives_at[sender, receiver] = at
            self._deliver(receiver, event, at - self.world.now)

    def _dial(self, name: NodeName, target: NodeName) -> None:
        pair = frozenset((name, target))
        if name == target or pair in self._links or pair in self._dialling:
            return
        self._dialling.add(pair)
        took_s = math.inf
        if self._reach(name, target):
            took_s = self.network.segment_delay(name, target)
            took_s += self.network.segment_delay(target, name)
        self.world.after(min(took_s, REDIAL_S), self._link, name, target)

    def _reach(self, one: NodeName, other: NodeName) -> bool:
        return self.network.passes(one, other) and self.network.passes(other, one)

    def _link(self, name: NodeName, target: NodeName) -> None:
        pair = frozenset((name, target))
        self._dialling.discard(pair)
        both_run = pair <= {n for n, process in self._processes.items() if not process.is_paused}
        if not both_run or not self._reach(name, target) or self._is_refused(name, target):
            self._redial(name, target)
            return
        self._links.add(pair)
        self._deliver(name, StreamOpened(target), 0.0)
        self._deliver(target, StreamOpened(name), 0.0)

    def _redial(self, name: NodeName, target: NodeName) -> None:
        """As the agent does: keep trying while the member is held to be live."""

        def again() -> None:
            known = {m.name: m for m in self.members[name].members()}.get(target)
            if name in self._processes and known and known.is_live:
                self._dial(name, target)

        self.world.after(REDIAL_S, again)

    def _is_refused(self, name: NodeName, target: NodeName) -> bool:
        me = self.members[name].me
        judge = self.members[target]
        reason = judge.refusal(name=me.name, boot_id=me.boot_id, address=me.address)
        return reason is not None


def name_of(index: int) -> NodeName:
    """The name of the member with that index."""
    return NodeName(f"n{index:03}")
