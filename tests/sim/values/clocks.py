"""Trials in which a minority of the machines has wrong wall clocks, and a minority is restored.

    python -m tests.sim.values.clocks --seed 7         one run; a failure is shrunk
    python -m tests.sim.values.clocks --seeds 2000     a sweep

A trial is one of `restores`, whose machines run the real `ClusterClock`. Wrong clocks are wrong at
boot and step at any time. Afterwards all machines lose power and boot in any order, and at last all
wall clocks step together. Sessions are written throughout: none may end early, or last much longer.
"""

import math
import random
from dataclasses import dataclass, fields
from typing import Any

from meshlb.core.clock import cluster_clock
from meshlb.core.clock.cluster_clock import ClockPeers, ClusterClock, TimeReport
from meshlb.core.clock.expiries import StoredTime, TimeFrame
from meshlb.core.consensus import guesses
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import Event, PeerConnected, PeerLost, PeerMessages
from meshlb.core.consensus.guesses import ClockGuesses
from meshlb.core.consensus.value import Value
from meshlb.model import NodeName
from tests.sim.command import arguments, execute
from tests.sim.mesh.quiet import quiet
from tests.sim.mutation import Mutations, Patch
from tests.sim.values.history import Operation
from tests.sim.values.plan import Plan
from tests.sim.values.restores import RestoreTrial, draw_restore_plan
from tests.sim.values.trial import PATIENCE_S, Result
from tests.sim.values.world import WALL_MS, Host, Hosts, quick_times

HOUR_MS = 3_600_000
ERRORS_MS = (2 * HOUR_MS, 2 * HOUR_MS, -2 * HOUR_MS, 300_000, -WALL_MS, 90_000 * HOUR_MS, 0)
"""Local time in the hardware clock, drift, a dead battery, a wrong decade, and NTP at last."""

SESSION_MS = 1_800_000
ACCURACY_MS = 3_000
"""A clock is adopted from a report, which a cut or a pause may have delayed."""

TICK_S = 0.5


class ClockedHost(Host):
    """A machine with a wall clock of its own; it does what `SharedClock` does in a node."""

    error_ms = 0
    clock: ClusterClock

    def wall_ms(self) -> int:
        return max(0, self.world.wall_ms() + self.error_ms)

    def boot(self, resumed: Agreement | None = None) -> None:
        super().boot(resumed)
        assert self.values is not None
        stored = self.values.consensus.stored_time or StoredTime()
        clock = ClusterClock(self.name, stored, self.world.now, self.wall_ms())
        self.clock = clock
        self.values.clock_ms = self.values.rounds.clock_ms = lambda: clock.date_ms(self.world.now)
        self.values.rounds.on_cluster_changed.subscribe(self._review)
        self._tick()

    def _store(self) -> None:
        assert self.values is not None
        clock = self.clock
        self.values.rounds.use_time(clock.frame, clock.to_save(self.world.now), clock.take_steps())

    def _tick(self) -> None:
        self._store()
        self._review()
        self._announce(*self.world.hosts)
        self.world.after(TICK_S, self._act, self.machine, self._tick)

    def _announce(self, *peers: NodeName) -> None:
        report: Any = self.clock.report(self.world.now, self.wall_ms())
        for peer in peers:
            self.send(peer, report)

    def _review(self) -> None:
        assert self.machine is not None
        assert self.values is not None
        machine = self.machine
        peers = ClockPeers(
            machine.voters_list.names, machine.related_peers(), machine.has_former_clock
        )
        if self.clock.update(self.world.now, self.wall_ms(), peers):
            self._store()
            self._announce(*self.world.hosts)

    def _hear(self, peer: NodeName, report: TimeReport) -> None:
        self.clock.on_report(peer, report, self.world.now)
        self._review()

    def take(self, event: Event) -> None:
        said: object = event.messages[0] if isinstance(event, PeerMessages) else None
        if isinstance(event, PeerMessages) and isinstance(said, TimeReport):
            self._act(self.machine, lambda: self._hear(event.sender, said))
            return
        if isinstance(event, PeerConnected):
            self._act(self.machine, lambda: self._announce(event.peer))
        elif isinstance(event, PeerLost):
            self._act(self.machine, lambda: self.clock.forget(event.peer))
        self._act(self.machine, lambda: Host.take(self, event))

    def set(self, key: bytes, lasts_ms: int) -> list[Any]:
        """Do `SET key PX`; the answer will be appended to the returned list."""
        assert self.values is not None
        answers: list[Any] = []
        value = Value(b"cart", self.values.clock_ms() + lasts_ms)
        self.values.change_soon(key, lambda _: (value, True), answers.append)
        return answers

    def left_ms(self, key: bytes) -> Any:
        """Do `PTTL key`, and wait for the answer; None if there is no value."""
        assert self.values is not None
        answers: list[Any] = []
        self.values.change_soon(key, lambda value: (value, value), answers.append)
        self.world.pass_time(PATIENCE_S, lambda: bool(answers))
        found = answers[0]
        return found.expires_at_ms - self.values.clock_ms() if isinstance(found, Value) else found


def give_clocks(world: Hosts) -> list[ClockedHost]:
    """Give each machine of `world` its own wall clock, before any of them has booted."""
    for host in world.hosts.values():
        host.__class__ = ClockedHost
    return [host for host in world.hosts.values() if isinstance(host, ClockedHost)]


def cut_power(world: Hosts, for_s: float) -> None:
    for host in world.hosts.values():
        world.kill(host)
    world.pass_time(for_s)


@dataclass(frozen=True, slots=True)
class ClockPlan(Plan):
    """The plan of a trial with wrong clocks."""

    @property
    def replay(self) -> str:
        return f"python -m tests.sim.values.clocks --seed {self.seed}"


def draw_clock_plan(seed: int) -> ClockPlan:
    plan = draw_restore_plan(seed)
    return ClockPlan(**{field.name: getattr(plan, field.name) for field in fields(plan)})


class ClockTrial(RestoreTrial):
    """A plan while it runs with wrong clocks."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self.luck = luck = random.Random(plan.seed ^ 0xC10C)
        self.clocked = give_clocks(self.world)
        self.wrong = luck.sample(self.clocked, max(1, (plan.hosts - 1) // 2))
        self.sessions: dict[bytes, tuple[float, list[Any]]] = {}
        for host in self.wrong:
            host.error_ms = luck.choice(ERRORS_MS)
            for _ in range(4):
                self.world.at(luck.uniform(0, 20), self.step, host)
        for _ in range(4):
            self.world.at(luck.uniform(0, 3), self.begin_session)

    def step(self, host: ClockedHost) -> None:
        """Step a wall clock; while the cluster grows, this may be the only voter's."""
        voters = [len(each.machine.voters_list.names) for each in self.hosts if each.machine]
        if min(voters, default=0) >= 2 * len(self.wrong):
            host.error_ms = self.luck.choice(ERRORS_MS)

    def ask(self, host: Host, kind: str, key: bytes, client: int | None) -> Operation:
        """Ask without an expiry: the history would judge that to the millisecond."""
        operation = super().ask(host, kind, key, client)
        operation.expires_at = math.inf
        return operation

    def begin_session(self) -> None:
        host, key = self.luck.choice(self.clocked), b"session-%d" % len(self.sessions)
        if host.is_up and not host.is_paused:
            self.sessions[key] = self.world.now, host.set(key, SESSION_MS)

    def run_again(self) -> None:
        for _ in range(4):
            self.world.after(self.luck.uniform(0, 3), self.begin_session)
        super().run_again()

    def check(self) -> None:
        world, luck = self.world, self.luck
        self.check_sessions(late_s=PATIENCE_S)
        off_s = luck.choice((30.0, 600.0))
        cut_power(world, off_s)
        world.mode = luck.choice(("strict", "available"))
        for host in self.wrong:
            host.error_ms = luck.choice(ERRORS_MS)
        for host in luck.sample(self.clocked, len(self.clocked)):
            world.boot(host)
            self.begin_session()
            world.pass_time(luck.choice((0.0, 0.5, 0.5, 6.0)))
            self.begin_session()
        world.pass_time(1.0)
        error_ms = luck.choice(ERRORS_MS)
        for host in self.clocked:
            host.error_ms = error_ms
        world.pass_time(cluster_clock.CORRECT_AFTER_S + 4 * TICK_S)
        for host in self.clocked:
            if abs(host.clock.date_ms(world.now) - host.wall_ms()) > ACCURACY_MS:
                self.violation = f"the date was not corrected at {host.name}"
        self.check_sessions(late_s=off_s + 3 * PATIENCE_S)
        super().check()

    def check_sessions(self, *, late_s: float) -> None:
        """Check what is left of each; a slow clock may hide for how long machines were off."""
        for key, (began, answers) in self.sessions.items():
            if answers != [True] or self.is_loss_possible:
                continue
            host = self.luck.choice(self.clocked)
            left_ms = host.left_ms(key) or 0
            due_ms = SESSION_MS - (self.world.now - began) * 1000
            about = f"{key.decode()} has {left_ms} ms left at {host.name}, not {due_ms:.0f}"
            if isinstance(left_ms, Exception) or left_ms < due_ms - ACCURACY_MS:
                self.violation = f"a confirmed value ends early: {about}"
            elif left_ms > due_ms + late_s * 1000:
                self.violation = f"a value ends late: {about}"


def run_clock_plan(plan: Plan) -> Result:
    with quick_times():
        return ClockTrial(plan).run()


MUTATIONS = mutation = Mutations()


@mutation
def trusts_the_fastest_clock(put: Patch) -> None:
    """One voter is enough to say that a time has come."""
    put(cluster_clock, "majority_range", lambda walls, needed: (walls[-1], walls[-1]))


@mutation
def deletes_by_its_guess(put: Patch) -> None:
    """A member that has just started lets values expire by its own wall clock (a past fault)."""
    put(ClockGuesses, "hidden_for_ms", lambda *_: 0)
    put(guesses, "is_past", lambda *_: False)


@mutation
def stores_dates(put: Patch) -> None:
    """A correction of the date changes how long values live."""
    put(TimeFrame, "offset_since", lambda self, began: 0)


if __name__ == "__main__":
    with quiet():
        given = arguments("tests.sim.values.clocks", __doc__).parse_args()
        execute(given, draw_clock_plan, run_clock_plan)
