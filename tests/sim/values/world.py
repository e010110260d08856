"""Hosts, their streams and the time they live in: one heap of what happens next.

Owns what a network and an operating system do to members: delay, loss with a stream, cuts, kills,
pauses. Messages on one stream keep their order; those on different streams have none.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

from meshlb.cluster.values import replicated_values as values_module
from meshlb.cluster.values import rounds
from meshlb.cluster.values.replicated_values import ReplicatedValues, ValueSizeLimits
from meshlb.cluster.values.rounds import ValueRounds
from meshlb.core.consensus import (
    delegate,
    electorate,
    leases,
    list_planner,
    majority_watch,
    proposer,
    restores,
    upkeep,
    without_votes,
)
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import (
    ChangeDone,
    ChangeFailed,
    DiskRestored,
    Effect,
    Event,
    FitnessChanged,
    KeyExpired,
    MembersChanged,
    PeerConnected,
    PeerLost,
    PeerMessages,
    StraysOffered,
    VotersChanged,
    VotersProven,
)
from meshlb.core.consensus.state import Mode
from meshlb.core.consensus.value import Change
from meshlb.errors import ValuesError
from meshlb.model import NodeName
from meshlb.wire.values import ValuesMessage
from tests.fakes.collaborators import ignore
from tests.sim.loop import Call, SimLoop
from tests.sim.values.disk import Commits, Disk
from tests.sim.world import World

WALL_MS = 1_700_000_000_000
"""The wall clock as the trial begins."""

ROOM = ValueSizeLimits(total_bytes=1 << 30, value_bytes=1 << 20)

QUICK = {
    delegate: {"REQUEST_AGE_MS_MAX": 1_000},
    list_planner: {
        "REPLACED_AFTER_S": 0.3,
        "LONG_ABSENCE_S": 0.3,
        "OUTDATED_AFTER_S": 0.2,
        "CHECK_EVERY_S": 0.2,
        "PROPOSAL_STAGGER_S": 0.05,
    },
    majority_watch: {
        "PAUSE_THRESHOLD_S": 0.6,
        "MINORITY_AFTER_S": 0.3,
        "MINORITY_AT_START_S": 0.8,
        "ABANDON_CLUSTER_AFTER_S": 2.0,
    },
    leases: {"LEASE_S": 0.25, "RENEW_AFTER_S": 0.1},
    proposer: {"CHANGE_TIMEOUT_S": 1.0, "RESEND_S": 0.25},
    restores: {"COUNT_EVERY_S": 0.2, "WAIT_FOR_VOTERS_S": 0.2},
    without_votes: {"RESEND_S": 0.25},
    values_module: {"CHANGE_TIMEOUT_S": 1.0},
    rounds: {
        "WALL_CLOCK_EVERY_S": 0.2,
        "LAG_CHECK_EVERY_S": 0.05,
        "SUSPENDED_AFTER_S": 0.3,
        "RESUME_DELAY_S": 0.05,
        "DISK_RETRY_S": 0.1,
        "HUNG_S": 0.2,
    },
    upkeep: {
        "RUN_EVERY_S": 0.2,
        "EXPIRY_STAGGER_MS": 100,
        "CHECK_EVERY_S": 0.1,
        "FORGET_AFTER_S": 1.1,
    },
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


class _WatchedRounds(ValueRounds):
    """Shows the host the effects that a node only logs or counts."""

    host: Host

    def send_to_peers(self, effects: Sequence[Effect], now: float) -> Sequence[Effect]:
        for effect in effects:
            if type(effect) in (DiskRestored, KeyExpired, StraysOffered, VotersChanged):
                self.host.on_effect(self.host, effect)
        return super().send_to_peers(effects, now)


class Host:
    """A machine with a disk, and the process on it, if it runs.

    To the values of that process, it is their streams and the thread that waits for the disk.
    """

    is_ending = False

    def __init__(self, name: str, world: Hosts) -> None:
        self.name = NodeName(name)
        self.world = world
        self.disk = Disk()
        self.machine: Agreement | None = None
        self.values: ReplicatedValues | None = None
        self.is_paused = False
        self.hung_until = 0.0
        """Until when no flush ends."""
        self._backlog: list[Call] = []
        self.on_effect: Callable[[Host, Effect], None] = lambda host, effect: None
        self.is_settled = False
        """It belongs to the cluster: it was there from the beginning, or has met somebody."""

    @property
    def is_up(self) -> bool:
        return self.machine is not None

    def boot(self, resumed: Agreement | None = None) -> None:
        """Start the process with what is on the disk, or with the memory of a snapshot."""
        world, rng = self.world, random.Random(self.world.rng.random())
        self.machine = resumed or Agreement(
            self.name,
            self.disk,
            self.disk,
            rng,
            mode=world.mode,
            is_flushed_late=world.is_flushed_late,
            is_behind=self.disk.is_behind,
        )
        watched = _WatchedRounds(
            self.machine,
            Commits(self.disk, is_flushed=self._is_flushed),  # type: ignore[arg-type]  # alike
            streams=self,  # type: ignore[arg-type]  # values only send and flush
            loop=SimLoop(world, partial(self._act, self.machine)),
            thread=self,  # type: ignore[arg-type]  # alike
            on_behind=partial(setattr, self.disk, "is_behind"),
            on_ahead=ignore,
            wall_ms=world.wall_ms,
        )
        watched.host = self
        values = self.values = ReplicatedValues(watched, ROOM)
        values.rounds.on_voters.subscribe(
            lambda voters: world.after(world.delay_s, world.update_members)
        )
        values.rounds.begin()
        if world.deletions_bytes_max is not None:
            self.machine.set_tombstone_quota(world.deletions_bytes_max)

    def _is_flushed(self) -> bool:
        return self.world.flush_s > 0 or self.hung_until > self.world.now

    def kill(self) -> None:
        """End the process; all that it has not sent is lost, and its streams break."""
        self.machine = self.values = None
        self.is_paused, self._backlog = False, []
        self.disk.revert()

    def _act(self, machine: Agreement | None, call: Call) -> None:
        """Call it in the process of `machine`: later if that stands still, never if it is gone."""
        if machine is None or machine is not self.machine:
            return
        if self.is_paused:
            self._backlog.append(call)
        else:
            call()

    def take(self, event: Event) -> None:
        """Let the process hear an event, if it runs."""
        if self.values is not None:
            self.values.rounds.receive(event)

    def ask(self, token: int, key: bytes, change: Change[Any]) -> None:
        """Do what a client asks for; a read is answered at once where the value is leased."""
        self._act(self.machine, lambda: self._ask(token, key, change))

    def _ask(self, token: int, key: bytes, change: Change[Any]) -> None:
        def take(answer: Any) -> None:
            has_failed = isinstance(answer, ValuesError)
            self.on_effect(self, (ChangeFailed if has_failed else ChangeDone)(token, answer))

        assert self.values is not None
        value = self.values.read_locally(key)
        if value is not None:
            after, answer = change(value)
            if after is value:
                take(answer)
                return
        self.values.change_soon(key, change, take)

    def send(self, peer: NodeName, message: ValuesMessage) -> None:
        self.world.send(self, self.world.hosts[peer], message)

    def flush(self) -> None:
        """Each message has left at once."""

    def submit(self, write: Callable[[], Any], take: Callable[[Any], None]) -> None:
        """Let the disk take its time for `write`, which a kill meanwhile undoes."""
        machine = self.machine

        def end() -> None:
            if self.hung_until > self.world.now:
                self.world.at(self.hung_until, end)
            elif machine is self.machine:
                self._act(machine, partial(take, write()))

        lasts_s = self.world.flush_s * self.world.rng.random()
        self.world.after(lasts_s * (100 if self.name in self.world.slow else 1), end)

    def pause(self) -> None:
        """The process stands still; what comes waits for it."""
        self.is_paused = True

    def resume(self) -> None:
        """The process goes on with all that has come meanwhile."""
        self.is_paused = False
        backlog, self._backlog = self._backlog, []
        for call in backlog:
            self._act(self.machine, call)


class Hosts(World):
    """All hosts, and the streams between them."""

    def __init__(self, rng: random.Random, names: Iterable[str]) -> None:
        super().__init__()
        self.rng = rng
        self.delay_s = 0.001
        self.distances_s: dict[str, float] = {}
        """The further delay of all messages to a member."""
        self.flush_s = 0.0
        """How long a disk takes at the longest; a slow one takes much longer."""
        self.is_flushed_late = False
        """Whether members are told that a power cut may undo their commits."""
        self.deletions_bytes_max: int | None = None
        """The room for deletions at members that start from now on; None: that for values."""
        self.hosts = {NodeName(name): Host(name, self) for name in names}
        self.zones: dict[str, str] = {}
        """Where each host is; those that are left out are nowhere in particular."""
        self.witnesses: set[str] = set()
        self.members: set[str] = set()
        """The hosts that have ever run: as many found a cluster."""
        self.mode: Mode = "strict"
        self.streams: dict[frozenset[str], Stream] = {}
        self.cut: set[frozenset[str]] = set()
        self.left: dict[str, set[NodeName]] = {}
        """For each host, the others whose orderly stop its process has heard of."""
        self.slow: set[str] = set()
        self.unfit: frozenset[NodeName] = frozenset()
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
        for host, peer in ((one, other), (other, one)):
            if peer.name in self.left.get(host.name, ()):
                self.left[host.name].discard(peer.name)
                self.update_members()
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
        delay_s += self.distances_s.get(target.name, 0.0)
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

    def cut_line(self, one: Host, other: Host, lasts_s: float) -> None:
        """Two hosts do not reach each other, but both reach the rest."""
        pair = frozenset((one.name, other.name))
        self.cut.add(pair)
        self.update_members()
        self.after(self.rng.uniform(0.1, 1.0), self._break_if_cut, pair)
        self.after(lasts_s, self._heal, {pair})

    def judge_unfit(self, *unfit: Host) -> None:
        """The hosts learn, each at its own time, that only these ought not to be waited for."""
        self.unfit = frozenset(host.name for host in unfit)
        for host in self.hosts.values():
            self.after(
                self.rng.uniform(0, 0.1), lambda it: it.take(FitnessChanged(self.unfit)), host
            )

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
        self.left.pop(host.name, None)
        for pair in [pair for pair in self.streams if host.name in pair]:
            self.disconnect(pair)
        self.after(0.05, self.update_members)

    def stop(self, host: Host, *, within_s: float = 0.5, then: Call = lambda: None) -> None:
        """The process shuts down in order, as `Phases` does; `then` is called once it has ended."""
        machine, ends_at = host.machine, self.now + within_s

        def end() -> None:
            if host.machine is machine:
                self.kill(host)
            then()

        def leave_once_handed_over() -> None:
            if machine is None or host.machine is not machine:
                then()
            elif machine.is_handing_over and self.now < ends_at:
                self.after(0.01, leave_once_handed_over)
            else:
                for pair in self.streams.keys() - self.cut:
                    for other in pair - {host.name} if host.name in pair else ():
                        self.left.setdefault(other, set()).add(host.name)
                self.update_members()
                self.after(self.rng.uniform(0.0, 0.05), end)

        if host.values is not None:
            host._act(machine, partial(host.values.rounds.begin_leaving, after_s=0.05))
        self.after(0.01, leave_once_handed_over)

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
            left = frozenset(self.left.get(host.name, ()))
            live = frozenset(
                other.name
                for other in self.hosts.values()
                if other is host
                or (other.is_up and frozenset((host.name, other.name)) not in self.cut)
            )
            live -= left
            founders = len(self.members)
            may_found = host.is_settled and len(live) * 2 > founders
            has_majority = host.machine is not None and _is_majority(host.machine.voters, live)
            zones = {name: self.zones.get(name, "") for name in live}
            witnesses = frozenset(live & self.witnesses)
            host.take(
                MembersChanged(live, founders, may_found, has_majority, zones, witnesses, left)
            )


def _is_majority(voters: VotersProven, live: frozenset[NodeName]) -> bool:
    """Whether so many of the voters confirm that they hear a member."""
    return bool(voters.voters) and len(voters.proven & live) * 2 > len(voters.voters)
