"""One trial: clients at simulated members, faults, and the judgement of what the clients saw.

Owns the clients and the order of things. After the last fault everything heals, and then each
member has to answer: safety is judged over the whole history, liveness over the end of it.
"""

import math
import random
from dataclasses import dataclass
from functools import partial

from meshlb.core.consensus.events import ChangeDone, ChangeFailed, Effect, VotersChanged
from meshlb.core.consensus.state import Mode
from meshlb.core.consensus.value import Ballot, Value
from tests.sim.values.disk import Disk
from tests.sim.values.history import Operation, fault_in
from tests.sim.values.plan import FAULTS_S, LASTS_S, Fault, Plan
from tests.sim.values.world import WALL_MS, Host, Hosts, quick_times

SLOWEST_FLUSH_S = 2.0
"""Of a disk that was slow when it began."""

HEALED_S = FAULTS_S + LASTS_S + SLOWEST_FLUSH_S + 0.5
PATIENCE_S = 12.0
"""How long members may take to answer once all is well: twice the time-out of a change."""


@dataclass(frozen=True, slots=True)
class Result:
    """What came of a plan."""

    plan: Plan
    violation: str | None
    operations: tuple[Operation, ...]

    @property
    def answers(self) -> int:
        return sum(operation.answer is not None for operation in self.operations)

    def __str__(self) -> str:
        plan, operations = self.plan, len(self.operations)
        return (
            f"seed {plan.seed}: {plan.hosts} hosts, {plan.clients} clients,"
            f" {len(plan.faults)} faults, {operations} operations, {self.answers} answered"
        )

    def evidence(self) -> str:
        """What was done with the keys that the violation names."""
        named = [o for o in self.operations if o.key.decode() in (self.violation or "")]
        return "\n".join(f"  {operation}" for operation in named)


class Trial:
    """A plan while it runs."""

    def __init__(self, plan: Plan, mode: Mode = "strict") -> None:
        self.plan = plan
        self.rng = random.Random(plan.seed ^ 0x5EED)
        names = [f"n{number}" for number in range(plan.hosts)]
        self.world = Hosts(random.Random(plan.seed ^ 0xA11), names)
        self.world.mode = "available" if plan.is_available else mode
        if plan.is_default:
            self.world.mode = "safe"
        self.world.deletions_bytes_max = 0 if plan.is_cramped else None
        self.world.flush_s = random.Random(plan.seed ^ 0xF105).choice((0.0, 0.001, 0.02))
        self.hosts = list(self.world.hosts.values())
        self.keys = [b"key-%d" % number for number in range(plan.keys)]
        self.history: list[Operation] = []
        self.last: list[Operation] = []
        """What every member was asked once all was well."""
        self.asked: dict[int, tuple[Host, Operation, int | None]] = {}
        self.token = 0
        self.violation: str | None = None
        self.is_loss_possible = False

    def run(self) -> Result:
        """From the start of the hosts to the last judgement."""
        early = len(self.hosts) - len(self.plan.late)
        for host in self.hosts:
            host.on_effect = self.on_effect
        self.world.begin(self.hosts[:early])
        for host, at in zip(self.hosts[early:], self.plan.late, strict=True):
            self.world.at(at, self.world.boot, host)
        for client in range(self.plan.clients):
            self.world.at(self.rng.uniform(0.0, 0.5), self.next_operation, client)
        for fault in self.plan.faults:
            self.world.at(fault.at, self.strike, fault)
        self.world.run(HEALED_S)
        self.finish()
        return Result(self.plan, self.violation or self.judge(), tuple(self.history))

    def finish(self) -> None:
        """All is well again: every member answers, whatever is left of earlier trouble."""
        for host in self.hosts:
            self.world.boot(host)
        began = self.world.now
        # A write that has timed out reaches all disks only with the next read of its key.
        keys = sorted({*self.keys, *(key for host in self.hosts for key in host.disk.records)})
        self.last = [self.ask(host, "read", key, None) for host in self.hosts for key in keys]
        self.world.run(began + PATIENCE_S, lambda: all(o.answer is not None for o in self.last))
        silent = [operation for operation in self.last if operation.answer is None]
        if silent:
            self.violation = f"after all was well, no answer to {silent[0]}"
        self.world.pass_time(PATIENCE_S, lambda: self.unsettled() is None)
        self.violation = self.violation or self.unsettled()

    def unsettled(self) -> str | None:
        """What is not as it should be once all has been well for a while."""
        for host in self.hosts:
            assert host.machine is not None
            if not host.machine.is_in_sync:
                return f"{host.name} is not in sync"
            if accepted_at(host) != accepted_at(self.hosts[0]):
                return f"{host.name} and {self.hosts[0].name} have other records"
        if any(record.value is None for record in self.hosts[0].disk.records.values()):
            return "deletions are remembered"
        return None

    def judge(self) -> str | None:
        if self.world.mode == "available" and not self.plan.is_available:
            return self.discord()
        if self.is_loss_possible:
            return None
        for key in self.keys:
            fault = fault_in([operation for operation in self.history if operation.key == key])
            if fault:
                return f"{key.decode()}: {fault}"
        return None

    def discord(self) -> str | None:
        """What minorities have changed may overtake each other, but in the end all see the same."""
        for key in self.keys:
            answers = {operation.answer for operation in self.last if operation.key == key}
            if len(answers) != 1:
                return f"{key.decode()} has several values in the end: {answers}"
        return None

    # Clients -----------------------------------------------------------------------------

    def next_operation(self, client: int) -> None:
        """A client does something at a member that runs."""
        running = [host for host in self.hosts if host.is_up]
        if len(self.history) >= self.plan.operations:
            return
        if not running:
            self.world.after(0.1, self.next_operation, client)
            return
        home = self.hosts[client % len(self.hosts)]
        is_home = self.plan.is_sticky and home.is_up and self.rng.random() < 0.95
        host = home if is_home else self.rng.choice(running)
        key = self.keys[client % len(self.keys)] if is_home else self.rng.choice(self.keys)
        weights = (2, 17, 1) if self.plan.is_busy else (5, 4, 1)
        kind = self.rng.choices(("append", "read", "delete"), weights)[0]
        self.ask(host, kind, key, client)

    def ask(self, host: Host, kind: str, key: bytes, client: int | None) -> Operation:
        self.token += 1
        addition = self.token.to_bytes(2, "big")
        operation = Operation(kind, key, addition, self.world.now, host.name)
        if kind == "append" and self.rng.random() < 0.2:
            operation.expires_at = round(self.world.now + self.rng.uniform(0.0, 2.0), 3)
        self.history.append(operation)
        token = self.token
        self.asked[token] = host, operation, client
        host.ask(token, key, lambda value: change(operation, value))
        return operation

    def on_effect(self, host: Host, effect: Effect) -> None:
        if isinstance(effect, VotersChanged):
            self.is_loss_possible |= effect.is_loss_possible
        if isinstance(effect, ChangeDone | ChangeFailed):
            _, operation, client = self.asked.pop(effect.token)
            if isinstance(effect, ChangeDone):
                operation.ended, operation.answer = self.world.now, effect.answer
            elif "nothing was changed" in str(effect.error):
                self.history.remove(operation)
            if client is not None:
                pauses_s = (0.0, 0.01, 0.03) if self.plan.is_busy else (0.0, 0.01, 0.3)
                pause_s = self.rng.choice(pauses_s) * self.rng.random()
                self.world.after(pause_s, self.next_operation, client)

    # Faults ------------------------------------------------------------------------------

    def strike(self, fault: Fault) -> None:
        """Let a fault happen, and end in time."""
        world, ends = self.world, self.world.now + fault.lasts_s
        struck = [self.hosts[place] for place in fault.hosts]
        is_alone = sum(host.is_up for host in self.hosts) <= 2
        if fault.kind == "cut":
            world.cut_off(struck, fault.lasts_s)
            return
        for host in struck:
            if fault.kind in ("kill", "leave", "lose") and host.is_up:
                assert host.machine is not None
                if host.machine.voters_list.names == (host.name,) and self.has_newcomers():
                    self.is_loss_possible = True  # They may begin without the only voter.
                # Who starts while nobody else is there begins a cluster of its own.
                world.kill(host)
                if fault.kind == "lose" and not is_alone:
                    host.disk = Disk()
                world.at(ends, world.boot, host)
                self.drop_clients(host)
            elif fault.kind == "stop" and host.is_up:
                world.stop(host, then=partial(self.on_stopped, host, ends))
            elif fault.kind == "pause" and not host.is_paused:
                host.pause()
                world.at(ends, host.resume)
            elif fault.kind == "break":
                for pair in [pair for pair in world.streams if host.name in pair]:
                    world.disconnect(pair)
            elif fault.kind == "slow":
                world.slow.add(host.name)
                world.at(ends, world.slow.discard, host.name)
            else:
                self.sicken(host, fault)

    def on_stopped(self, host: Host, boots_at: float) -> None:
        if not host.is_up:
            self.drop_clients(host)
        self.world.at(max(boots_at, self.world.now), self.world.boot, host)

    def sicken(self, host: Host, fault: Fault) -> None:
        """Let a host fail in part."""
        world, ends = self.world, self.world.now + fault.lasts_s
        if fault.kind in ("full", "fsync fails"):
            host.disk.is_full, host.disk.keeps_failed = True, fault.kind != "full"
            world.at(ends, setattr, host.disk, "is_full", False)
        elif fault.kind == "hung":
            host.hung_until = ends
        elif fault.kind == "one line" and len(self.hosts) > 1:
            world.cut_line(host, self.hosts[self.hosts.index(host) - 1], fault.lasts_s)
        elif fault.kind == "starved":
            for turn in range(int(fault.lasts_s / 0.1)):
                world.after(turn * 0.1, host.pause)
                world.after(turn * 0.1 + 0.09, host.resume)
        if fault.kind in ("hung", "unfit", "one line", "starved"):
            world.after(fault.lasts_s * self.rng.random() / 2, world.judge_unfit, host)
            world.at(ends + 0.2, world.judge_unfit)

    def has_newcomers(self) -> bool:
        """Whether a member runs that knows of no voters yet."""
        running = [host.machine for host in self.hosts if host.machine is not None]
        return any(not machine.voters_list.number for machine in running)

    def drop_clients(self, host: Host) -> None:
        """Clients of a dead member get no answer, and go on elsewhere."""
        for token, (at, _, client) in list(self.asked.items()):
            if at is host:
                del self.asked[token]
                if client is not None:
                    self.world.after(0.01, self.next_operation, client)


def accepted_at(host: Host) -> dict[bytes, Ballot]:
    """Which values a host has."""
    return {key: record.accepted for key, record in host.disk.records.items()}


def change(operation: Operation, value: Value | None) -> tuple[Value | None, bytes]:
    """The operation as the agreement takes it; its answer is the value before."""
    before = b"" if value is None else value.data
    if operation.kind == "append":
        expires_at = operation.expires_at
        ends_ms = 0 if math.isinf(expires_at) else WALL_MS + round(expires_at * 1000)
        return Value(before + operation.addition, ends_ms), before
    return (None if operation.kind == "delete" else value), before


def run_plan(plan: Plan, mode: Mode = "strict") -> Result:
    """Run a plan from beginning to end."""
    with quick_times():
        return Trial(plan, mode).run()
