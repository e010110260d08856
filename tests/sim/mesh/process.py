"""A node as a process on a host: the real parts that decide, over a simulated disk and network.

Owns: what the reactor, the sockets and the store do in `meshlb.cluster` and `meshlb.store`; clocks;
standing still; being killed between two steps or in the middle of one. Must not know: who the
clients are, what faults are planned, what must hold.
"""

from collections import deque
from collections.abc import Callable, Mapping
from hashlib import blake2b
from random import Random
from types import SimpleNamespace
from typing import Protocol

from meshlb.cluster.dispatcher import Dispatcher
from meshlb.cluster.membership.seeds import JoinAttempts, Seeds
from meshlb.cluster.mesh import UPKEEP_S
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.last_contact import ContactRecorder
from meshlb.cluster.pins.majority_streak import PAUSE_S_MAX
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.cluster.pins.stick_table import MemberTable
from meshlb.cluster.transport.links import RefusalLog
from meshlb.cluster.values.replicated_values import ReplicatedValues, ValueSizeLimits
from meshlb.cluster.values.rounds import ValueRounds
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.membership.events import Effect as SwimEffect
from meshlb.core.membership.timings import Timings
from meshlb.core.pins.intents import CLAIMING, Method
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.counters import MeshCounters
from meshlb.model import CLUSTER_SECRET_BYTES, Address, BootId, NodeName, SessionKey
from meshlb.wire.handshake import Identity
from meshlb.wire.messages import BackendOverride, Message
from meshlb.wire.versions import OUR_VERSIONS, Versions
from tests.fakes.collaborators import (
    GIVES_UP_DUTIES,
    NO_CONSENSUS,
    Serving,
    bare_keys,
    bare_overrides,
    ignore,
)
from tests.sim.loop import SimLoop
from tests.sim.mesh.disk import Disk, Store
from tests.sim.mesh.links import SimLinks, SimStreams
from tests.sim.mesh.ports import Datagram, Post, SimPort
from tests.sim.mesh.quiet_links import SimQuietLinks
from tests.sim.mesh.watched import WatchedClaims, WatchedMembership
from tests.sim.values.disk import Commits
from tests.sim.world import World

ROUND_LAG_S_MAX = 0.0002
"""How soon the loop runs the round that it was woken for."""

TIMER_LAG_S_MAX = 0.002
"""A timer fires up to this late, as it does in an event loop."""

FLUSH_S_MAX = 1.0
LEAVE_POLL_S = 0.05

INBOX_MAX = 20_000
"""What waits for a process that stands still; more is lost, as in the buffers of its kernel."""


class Killed(BaseException):
    """The process was killed here; nothing contains that."""


class Watcher(Protocol):
    """Sees what processes do, and says what must not be."""

    def wrote(self, process: Process, key: SessionKey, old: Pin | None, new: Pin) -> None: ...
    def pinned_directly(self, process: Process, pins: Mapping[SessionKey, Pin]) -> None: ...
    def committed(self, process: Process, records: dict[SessionKey, Pin]) -> None: ...
    def said(self, process: Process, peer: NodeName, message: Message) -> None: ...
    def left(self, process: Process, messages: tuple[Message, ...]) -> None: ...
    def heard(self, process: Process, peer: NodeName, messages: tuple[Message, ...]) -> None: ...
    def accepted(self, process: Process, datagram: Datagram) -> None: ...
    def linked(self, process: Process, peer: NodeName) -> None: ...
    def marker_counts(self, process: Process, peer: NodeName, view_id: int) -> None: ...
    def membership(self, process: Process, effects: list[SwimEffect]) -> None: ...
    def stepped(self, process: Process) -> None: ...
    def killed(self, process: Process) -> None: ...


class Process:
    """One start of a node."""

    def __init__(
        self,
        world: World,
        *,
        name: NodeName,
        address: Address,
        seeds: tuple[Address, ...],
        disk: Disk,
        timings: Timings,
        rng: Random,
        wall_skew_s: float,
        watcher: Watcher,
        post: Post,
        is_coded: bool,
        versions: Versions = OUR_VERSIONS,
        secret: str = "",
        unresolved: int = 0,
        is_strict: bool = False,
    ) -> None:
        self.world, self._is_strict = world, is_strict
        self.name, self.secret, self.versions = name, secret, versions
        self.disk = disk
        self.watcher = watcher
        self.me = Identity(name, BootId(rng.getrandbits(64)), address)
        self.is_running = True
        self.is_paused = False
        self.started_at = world.now
        self._rng = rng
        self._mono_at_start = rng.random() * 1e6
        self._suspended_s = 0.0
        self._wall_at_start = 1_700_000_000.0 + world.now + wall_skew_s
        self._inbox: deque[Callable[[], None]] = deque(maxlen=INBOX_MAX)
        self._overdue: deque[Callable[[], None]] = deque()
        self._kill_in: int | None = None
        self.on_killed: Callable[[], None] = lambda: None
        self.on_resume: Callable[[], None] = lambda: None
        self._table_ahead_s = self._wall_at_start - self.now()
        self._answers: list[tuple[Callable[[Pin], None], Pin]] = []
        self._has_answered = False
        self.loop = SimLoop(
            world,
            self.act,
            now=self.now,
            round_lag_s=lambda: rng.random() * ROUND_LAG_S_MAX,
            timer_lag_s=lambda: rng.random() * TIMER_LAG_S_MAX,
        )
        self.store = Store(disk, self)
        self.streams = SimStreams(self, is_coded=is_coded)
        self.counters = MeshCounters()
        self.overrides = bare_overrides(name, disk.overrides)  # type: ignore[arg-type]  # alike
        self.keys = bare_keys(
            name,
            (blake2b(secret.encode(), digest_size=CLUSTER_SECRET_BYTES).digest(),),
            file=disk.keyring,  # type: ignore[arg-type]  # alike
            wall_ms=lambda: int(1_000 * self.table_now()),
        )
        self.on_override: Callable[[BackendOverride], None] = lambda override: None
        self.port = SimPort(self, post, Random(rng.getrandbits(64)))
        self._wire(seeds, unresolved, timings, is_coded=is_coded)

    def _wire(
        self,
        seeds: tuple[Address, ...],
        unresolved: int,
        timings: Timings,
        *,
        is_coded: bool,
    ) -> None:
        self.log = ReplicationLog(self.me.boot_id)
        self.quiet_links = SimQuietLinks(self)
        self.pins = ReplicatedPins(
            LocalTable(self.name, self.store, self.streams, self.counters, self.quiet_links),
            log=self.log,
            loop=self.loop,
            now=self.table_now,
            ahead_s=self._table_ahead_s,
            is_strict=self._is_strict,
        )
        self._note_absence()
        self._watch_claims()
        self.membership = WatchedMembership(
            name=self.name,
            address=self.me.address,
            boot_id=self.me.boot_id,
            incarnation=int(self._wall_at_start * 1000),
            timings=timings,
            rng=Random(self._rng.getrandbits(64)),
            now=self.now(),
            seeds=seeds,
            has_unresolved=unresolved > 0,
            size_before=self.disk.count,
            versions=self.versions,
            is_strict=self._is_strict,
        )
        self.membership.process = self
        self.membership.ties.serving.bind(Serving())
        self.table = MemberTable(self.pins, _TableClock(self), self.membership)  # type: ignore[arg-type]  # alike
        self.pins.is_backend_down.bind(lambda pin: False)
        self.dispatcher = Dispatcher(
            self.me,
            membership=self.membership,
            pins=self.pins,
            port=self.port,  # type: ignore[arg-type]  # alike
            overrides=self.overrides,
            on_override=lambda override: self.on_override(override),
            counters=self.counters,
            refusals=RefusalLog(self.counters),
            join_attempts=JoinAttempts(self.me.address, Seeds(seeds, unresolved)),
            now=self.now,
            keys=self.keys,
        )
        self.dispatcher.fitness.policy.bind(GIVES_UP_DUTIES)
        self.dispatcher.consensus.bind(NO_CONSENSUS)
        failed = [Reading(self.name, Check.DISK_FAILED)]
        self.dispatcher.fitness.add_sensor(lambda: failed if self.disk.is_failing else ())
        self._value_streams = SimStreams(self, is_coded=is_coded)
        self._take_part_in_votes()

    def _watch_claims(self) -> None:
        watched = self.pins.claims
        watched.__class__ = WatchedClaims
        assert isinstance(watched, WatchedClaims)
        watched.process = self

    def _note_absence(self) -> None:
        """Read the last contact with the majority, as `Mesh` and `maintain_pin_store` do."""
        self.pins.replication.absence.begin(
            self.store.contact.last_contact(),
            self.table_now(),
            has_served_in_minority=self.store.contact.has_served_in_minority(),
        )
        self._contact = ContactRecorder(self.store.contact, self.table_now())

    def _take_part_in_votes(self) -> None:
        """Agree on the voters, without any values; as `NodeValues` and `Mesh.attach_values`."""
        disk = self.disk.votes
        disk.revert()
        values = ReplicatedValues(
            ValueRounds(
                Agreement(self.name, disk, disk, Random(self._rng.getrandbits(64)), mode="strict"),
                Commits(disk, on_commit=lambda: self.crash_point("vote")),  # type: ignore[arg-type]  # alike
                streams=self._value_streams,
                loop=self.loop,
                thread=SimpleNamespace(is_ending=False),  # type: ignore[arg-type]  # nothing is flushed
                on_behind=ignore,
                on_ahead=ignore,
                wall_ms=lambda: int(1_000 * self.table_now()),
            ),
            ValueSizeLimits(0, 0),
        )
        values.rounds.on_voters.subscribe(self.dispatcher.on_voters_changed)
        self.dispatcher.consensus.bind(values.consensus)
        self.dispatcher.value_peers.begin(values.rounds.receive)
        self.dispatcher.on_voters_changed(values.consensus.voters)
        values.rounds.begin()

    def begin(self, links: SimLinks) -> None:
        """Take part from now on."""
        self.links = self.streams.links = self._value_streams.links = links
        self.dispatcher.begin(links, self.loop)  # type: ignore[arg-type]  # alike
        self._upkeep()

    # Clocks ------------------------------------------------------------------------------

    def now(self) -> float:
        """Monotonic seconds of this process."""
        return self._mono_at_start + self.world.now - self._suspended_s

    def table_now(self) -> float:
        """Table time of this process: see `meshlb.cluster.pins.stick_table`."""
        return self.now() + self._table_ahead_s

    def skip(self, seconds: float) -> None:
        """Let table time pass in which nothing happens, without running the timers of that time."""
        if self.membership.ownership.quorate and self.membership.me.synced:
            # `StreakGossip.upkeep` would have noted the majority all the time.
            note_majority = self.pins.replication.absence.streaks.note_majority
            now = self.table_now()
            passed_s = 0.0
            while passed_s < seconds:
                note_majority(now + passed_s, self.membership.ownership.owners)
                # A long step looks like a pause, which matters while a member has just gone.
                passed_s += 1.0 if passed_s <= PAUSE_S_MAX else PAUSE_S_MAX - 1.0
            note_majority(now + seconds, self.membership.ownership.owners)
        self._table_ahead_s += seconds
        self._wall_at_start += seconds
        self.pins.lane._clock_offset_s = self.pins.repair._ahead_s = self._table_ahead_s

    def world_time(self, table_time: float) -> float:
        """When this process's table clock reads `table_time`, as things are."""
        return table_time - self._wall_at_start + self.started_at + self._suspended_s

    # Being alive -------------------------------------------------------------------------

    def act(self, call: Callable[[], None]) -> None:
        """Call it in this process: later if that stands still, never if it is gone."""
        if not self.is_running:
            return
        if self.is_paused:
            self._inbox.append(call)
            return
        try:
            call()
            self._hand_out()
            self.watcher.stepped(self)
            if self._has_answered:
                self._has_answered = False
                self.crash_point("answered")
        except Killed:
            self.watcher.killed(self)
            self.on_killed()

    def kill_in(self, points: int) -> None:
        """Kill this process at the so many-th point from now: a commit or a send."""
        self._kill_in = points

    def cancel_kill(self) -> None:
        """Undo `kill_in`."""
        self._kill_in = None

    def crash_point(self, what: str) -> None:
        """A point at which the process may be killed."""
        if self._kill_in is not None:
            self._kill_in -= 1
            if self._kill_in <= 0:
                self.world.note(self.name, f"killed at {what}")
                raise Killed

    def die(self, *, is_power_lost: bool) -> None:
        """The end, whatever it was doing."""
        self.is_running = False
        self.links.die(is_power_lost=is_power_lost)
        self.quiet_links.die(is_power_lost=is_power_lost)

    def pause(self) -> None:
        """Stand still; what arrives waits."""
        self.is_paused = True

    def resume(self, stood_still_s: float, *, is_suspended: bool) -> None:
        """Go on, late. `is_suspended`: the clock stood still as well, as with a stopped VM."""
        if not self.is_running:
            return
        self.is_paused = False
        if is_suspended:
            self._suspended_s += stood_still_s
        waiting, self._inbox = list(self._inbox), deque(maxlen=INBOX_MAX)
        firsts: list[Callable[[], None]] = [self.loop.run_due, self.loop.run_woken]
        if not is_suspended:
            firsts.append(lambda: self.dispatcher.on_lag(stood_still_s))
        self._rng.shuffle(firsts)
        place = self._rng.randrange(len(waiting) + 1) if self._rng.random() < 0.3 else 0
        self._overdue += [*waiting[:place], *firsts, *waiting[place:]]
        while self._overdue:
            self.act(self._overdue.popleft())

    def handle_waiting(self) -> None:
        """Handle, within the current step, what has arrived while this process stood still."""
        while self._overdue:
            self._overdue.popleft()()

    # Links and upkeep --------------------------------------------------------------------

    def note_sent(self, messages: tuple[Message, ...]) -> None:
        """These leave on some link."""
        self.watcher.left(self, messages)

    def note_received(self, peer: NodeName, messages: tuple[Message, ...]) -> None:
        """These have come on the link to `peer`."""
        self.world.note(self.name, "hears", peer, messages)
        self.watcher.heard(self, peer, messages)

    def note_link(self, peer: NodeName) -> None:
        """There is a new link to `peer`."""
        self.world.note(self.name, "linked", peer)
        self.watcher.linked(self, peer)

    def _hand_out(self) -> None:
        answers, self._answers = self._answers, []
        self._has_answered |= bool(answers)
        for answer, pin in answers:
            answer(pin)

    def _upkeep(self) -> None:
        if self.is_running:
            self.act(self._upkeep_now)
            self.world.after(UPKEEP_S, self._upkeep)

    def _upkeep_now(self) -> None:
        self.dispatcher.upkeep()
        if self._rng.random() < 0.1:
            self.sweep()
        self.record_contact()

    def sweep(self) -> None:
        """Sweep the store, as `maintain_pin_store` does."""
        self.store.sweep(self._contact.sweep_cutoff(self.table_now()))

    def record_contact(self) -> None:
        """Record the contact with the majority, as `maintain_pin_store` does."""
        now = self.table_now()
        if self._contact.is_due(now) and not self.dispatcher.not_ready_reason:
            is_quorate = self.membership.ownership.quorate
            self._contact.record(now, is_quorate=is_quorate, members=self.membership.cluster_size)

    def fading(self, key: SessionKey, stone: Pin) -> bool:
        """As `Mesh.fading`."""
        return not self.membership.has_all_members and self.pins.prolong_tombstone(key, stone)

    # Claims ------------------------------------------------------------------------------

    def claim(
        self, proposal: Proposal, answered: Callable[[Pin], None], method: Method = CLAIMING
    ) -> None:
        """As `StickTable.claim`; `answered` is called once the process has done its step."""
        self.pins.direct.claim_soon(
            proposal, method, lambda pin: self._answers.append((answered, pin))
        )

    # Leaving -----------------------------------------------------------------------------

    def leave(self, left: Callable[[], None]) -> None:
        """As `Mesh.leave`; `left` is called when the process may end."""
        limit = self.world.now + FLUSH_S_MAX

        def leave_once_told() -> None:
            if self.pins.has_unacknowledged() and self.world.now < limit:
                self.world.after(LEAVE_POLL_S, self.act, leave_once_told)
                return
            self.dispatcher.leave()
            self.world.after(LEAVE_POLL_S, self.act, left)

        self.act(self.pins.leave)
        self.act(leave_once_told)


class _TableClock:
    """As `meshlb.cluster.pins.stick_table.TableClock`."""

    def __init__(self, process: Process) -> None:
        self.now = process.table_now
