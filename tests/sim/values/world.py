"""Hosts, their streams and the time they live in: one heap of what happens next.

Owns what a network and an operating system do to members: delay, loss with a stream, cuts, kills,
pauses. Messages on one stream keep their order; those on different streams have none.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Literal
from unittest.mock import patch

from meshlb.core.consensus import electorate, leases, proposer, upkeep
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import (
    ChangeAsked,
    ChangeDone,
    Effect,
    Event,
    MembersChanged,
    OwnVote,
    PeerConnected,
    PeerLost,
    PeerMessages,
    ProcessPaused,
    Send,
    VotersProven,
    WallClock,
)
from meshlb.core.consensus.value import Change
from meshlb.model import NodeName
from meshlb.wire.values import ValuesMessage
from tests.sim.values.disk import Disk, Group
from tests.sim.world import Alarm, World

Mode = Literal["available", "strict"]

WALL_MS = 1_700_000_000_000
"""The wall clock as the trial begins."""


QUICK = {
    electorate: {
        "REPLACED_AFTER_S": 0.3,
        "SPARED_S": 0.3,
        "STOOD_STILL_S": 0.6,
        "CONSIDER_S": 0.2,
        "TURN_S": 0.05,
        "ALONE_AFTER_S": 0.3,
        "ALONE_AT_START_S": 0.8,
        "GIVES_UP_AFTER_S": 2.0,
    },
    leases: {"LEASE_S": 0.25, "RENEW_S": 0.1},
    proposer: {"CHANGE_TIMEOUT_S": 1.0, "RESEND_S": 0.25},
    upkeep: {"STEP_S": 0.2, "TURN_MS": 100, "CHECK_EVERY_S": 0.1, "FORGET_AFTER_S": 1.1},
}
"""What takes minutes or hours happens within a trial."""


@contextmanager
def quick_times() -> Iterator[None]:
    """Hours pass in seconds while this lasts."""
    with ExitStack() as stack:
        for module, constants in QUICK.items():
            stack.enter_context(patch.multiple(module, **constants))
        yield


class Stream:
    """One connection of two hosts; a new one takes its place once it has broken."""

    __slots__ = ("arrives", "held", "is_open")

    def __init__(self) -> None:
        self.is_open = True
        self.arrives: dict[str, float] = {}
        """When the last message to each end arrives: the next one comes later."""
        self.held: list[tuple[Host, Host, ValuesMessage]] = []
        """What waits for the end of a cut."""


class Host:
    """A machine with a disk, and the process on it, if it runs."""

    def __init__(self, name: str, world: "Hosts") -> None:
        self.name = NodeName(name)
        self.world = world
        self.disk = Disk()
        self.machine: Agreement | None = None
        self.alarm = Alarm(world, lambda: self.take(None))
        self.is_paused = False
        self.paused_at = 0.0
        self.backlog: list[Event | None] = []
        self._pending: list[Effect] = []
        """What waits until the disk has all that was put before."""
        self.is_flushing = False
        self.on_effect: Callable[[Host, Effect], None] = lambda host, effect: None
        self.is_settled = False
        """It belongs to the cluster: it was there from the beginning, or has met somebody."""

    @property
    def is_up(self) -> bool:
        return self.machine is not None

    def boot(self) -> None:
        """Start the process with what is on the disk."""
        rng = random.Random(self.world.rng.random())
        self.machine = Agreement(self.name, self.disk, self.disk, rng, mode=self.world.mode)
        self.take(WallClock(self.world.wall_ms(), self.world.now))

    def kill(self) -> None:
        """End the process; all that it has not sent is lost, and its streams break."""
        self.machine = None
        self.alarm.stop()
        self.is_paused = self.is_flushing = False
        self.backlog, self._pending = [], []
        self.disk.revert()

    def take(self, event: Event | None) -> None:
        """Hand an event to the machine, or its timer where there is none; carry the effects."""
        if self.machine is None:
            return
        if self.is_paused:
            self.backlog.append(event)
            return
        now = self.world.now
        self._carry(
            self.machine.handle_timer(now) if event is None else self.machine.receive(event, now)
        )

    def ask(self, token: int, key: bytes, change: Change[Any]) -> None:
        """Do what a client asks for; a read is answered at once where the value is leased."""
        if self.machine is not None and not self.is_paused:
            value = self.machine.leased(key, self.world.now)
            if value is not None:
                after, answer = change(value)
                if after is value:
                    self.on_effect(self, ChangeDone(token, answer))
                    return
        self.take(ChangeAsked(token, key, change))

    def _carry(self, effects: list[Effect]) -> None:
        self._pending += [effect for effect in effects if not effect.at_once]
        self._emit([effect for effect in effects if effect.at_once])
        if not self.is_flushing:
            self._flush()
        self._set_alarm()

    def _flush(self) -> None:
        """Write all that was put, and tell what rests on it; what comes meanwhile is next."""
        group, self._pending, told = self.disk.gathered(), [], self._pending
        lasts_s = 0.0
        if group and self.world.flush_s:
            lasts_s = self.world.flush_s * self.world.rng.random()
            lasts_s *= 100 if self.name in self.world.slow else 1
        if lasts_s:
            self.is_flushing = True
            self.world.after(lasts_s, self._flushed, self.machine, group, told)
        else:
            self.disk.flushed(group)
            self._emit(told)

    def _flushed(self, machine: Agreement, group: Group, told: list[Effect]) -> None:
        if machine is not self.machine:
            return  # It was killed.
        self.is_flushing = False
        self.disk.flushed(group)
        self._emit(told)
        if not self.is_flushing:
            self._flush()

    def _emit(self, effects: list[Effect]) -> None:
        for effect in effects:
            if type(effect) is Send:
                self.world.send(self, self.world.hosts[effect.peer], effect.message)
            elif type(effect) is OwnVote:
                self.take(effect)
            elif type(effect) is VotersProven:
                self.world.after(self.world.delay_s, self.world.update_members)
            else:
                self.on_effect(self, effect)

    def _set_alarm(self) -> None:
        at = self.machine.next_deadline() if self.machine else None
        if at is not None:
            self.alarm.set(at)

    def pause(self) -> None:
        """The process stands still; what comes waits for it."""
        self.is_paused, self.paused_at = True, self.world.now

    def resume(self) -> None:
        """The process goes on with all that has come meanwhile."""
        self.is_paused = False
        backlog, self.backlog = self.backlog, []
        if self.machine is not None:
            events: list[Event] = [ProcessPaused(self.world.now - self.paused_at)]
            events += [event for event in backlog if event is not None]
            self._carry(self.machine.receive_all(events, self.world.now))
            self.take(None)


class Hosts(World):
    """All hosts, and the streams between them."""

    def __init__(self, rng: random.Random, names: Iterable[str]) -> None:
        super().__init__()
        self.rng = rng
        self.delay_s = 0.001
        self.flush_s = 0.0
        """How long a disk takes at the longest; a slow one takes much longer."""
        self.hosts = {NodeName(name): Host(name, self) for name in names}
        self.zones: dict[str, str] = {}
        """Where each host is; those that are left out are nowhere in particular."""
        self.witnesses: set[str] = set()
        self.members: set[str] = set()
        """The hosts that have ever run: as many found a cluster."""
        self.mode: Mode = "strict"
        self.streams: dict[frozenset[str], Stream] = {}
        self.cut: set[frozenset[str]] = set()
        self.slow: set[str] = set()
        self.loses: Callable[[NodeName, NodeName, ValuesMessage], object] = (
            lambda source, target, _: False
        )
        """Whether a message never leaves, by its sender and its receiver: for scenes."""

    def wall_ms(self) -> int:
        """What all wall clocks show."""
        return WALL_MS + round(self.now * 1000)

    # Streams -----------------------------------------------------------------------------

    def connect(self, one: Host, other: Host) -> None:
        """Open a stream, if the two reach each other and have none."""
        pair = frozenset((one.name, other.name))
        if pair in self.streams or pair in self.cut or not (one.machine and other.machine):
            return
        if electorate.are_unrelated(one.machine.clusters, other.machine.clusters):
            self.after(0.3, self.connect, one, other)
            return
        self.streams[pair] = Stream()
        if one.is_settled != other.is_settled:
            one.is_settled = other.is_settled = True
            self.update_members()
        one.take(PeerConnected(other.name))
        other.take(PeerConnected(one.name))

    def rename(self, host: Host, name: str) -> Host:
        """The machine of a host that is down gets another name; it keeps its disk."""
        assert not host.is_up
        renamed = self.hosts[NodeName(name)] = Host(name, self)
        renamed.disk, host.disk = host.disk, Disk()
        renamed.on_effect = host.on_effect
        return renamed

    def connect_all(self) -> None:
        """Open every stream that can be."""
        hosts = list(self.hosts.values())
        for place, one in enumerate(hosts):
            for other in hosts[:place]:
                self.connect(one, other)

    def disconnect(self, pair: frozenset[str]) -> None:
        """The stream breaks, with all that is on its way; the two ends learn of it apart."""
        stream = self.streams.pop(pair, None)
        if stream is None:
            return
        stream.is_open = False
        one, other = (self.hosts[NodeName(name)] for name in sorted(pair))
        one.take(PeerLost(other.name))
        other.take(PeerLost(one.name))
        self.after(self.rng.uniform(0.005, 0.2), self.connect, one, other)

    def send(self, source: Host, target: Host, message: ValuesMessage) -> None:
        """Put a message on the stream, if there is one."""
        stream = self.streams.get(frozenset((source.name, target.name)))
        if stream is None or self.loses(source.name, target.name, message):
            return
        rng = self.rng
        delay_s = self.delay_s * (0.5 + rng.random())
        if rng.random() < 0.02 or source.name in self.slow or target.name in self.slow:
            delay_s *= 40 * rng.random()
        arrives = max(self.now + delay_s, stream.arrives.get(target.name, 0.0))
        stream.arrives[target.name] = arrives
        self.at(arrives, self._arrive, stream, source, target, message)

    def _arrive(self, stream: Stream, source: Host, target: Host, message: ValuesMessage) -> None:
        if not stream.is_open:
            return
        if stream.held or frozenset((source.name, target.name)) in self.cut:
            stream.held.append((source, target, message))
        else:
            target.take(PeerMessages(source.name, (message,)))

    # Faults ------------------------------------------------------------------------------

    def cut_off(self, hosts: Iterable[Host], lasts_s: float) -> None:
        """`hosts` and the others do not reach each other; their streams break after a while."""
        inside = {host.name for host in hosts}
        pairs = {
            frozenset((one, other)) for one in inside for other in self.hosts if other not in inside
        }
        self.cut |= pairs
        self.update_members()
        for pair in sorted(pairs, key=sorted):
            self.after(self.rng.uniform(0.1, 1.0), self._break_if_cut, pair)
        self.after(lasts_s, self._heal, pairs)

    def _break_if_cut(self, pair: frozenset[str]) -> None:
        if pair in self.cut:
            self.disconnect(pair)

    def _heal(self, pairs: set[frozenset[str]]) -> None:
        self.cut -= pairs
        for pair in sorted(pairs, key=sorted):
            if stream := self.streams.get(pair):
                held, stream.held = stream.held, []
                for source, target, message in held:
                    target.take(PeerMessages(source.name, (message,)))
        self.connect_all()
        self.update_members()

    def kill(self, host: Host) -> None:
        """The process dies."""
        host.kill()
        for pair in [pair for pair in self.streams if host.name in pair]:
            self.disconnect(pair)
        self.after(0.05, self.update_members)

    def begin(self, hosts: list[Host]) -> None:
        """A cluster of these members starts."""
        self.members |= {host.name for host in hosts}
        for host in hosts:
            host.is_settled = True
            self.boot(host)

    def boot(self, host: Host) -> None:
        """The process starts again."""
        if not host.is_up:
            host.boot()
            self.members.add(host.name)
            self.connect_all()
            self.update_members()

    def update_members(self) -> None:
        """Membership has noticed who is there."""
        for host in self.hosts.values():
            live = frozenset(
                other.name
                for other in self.hosts.values()
                if other is host
                or (other.is_up and frozenset((host.name, other.name)) not in self.cut)
            )
            founders = len(self.members)
            may_found = host.is_settled and len(live) * 2 > founders
            has_majority = host.machine is not None and _is_majority(host.machine.voters, live)
            zones = {name: self.zones.get(name, "") for name in live}
            witnesses = live & self.witnesses
            host.take(
                MembersChanged(live, founders, may_found, has_majority, zones, frozenset(witnesses))
            )


def _is_majority(voters: VotersProven, live: frozenset[NodeName]) -> bool:
    """Whether so many of the voters confirm that they hear a member."""
    return bool(voters.voters) and len(voters.proven & live) * 2 > len(voters.voters)
