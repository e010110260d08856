"""Trials in which a minority of the machines is set back to snapshots.

    python -m tests.sim.values.restores --seed 7         one run; a failure is shrunk
    python -m tests.sim.values.restores --seeds 2000     a sweep

A trial runs its plan twice. Snapshots are taken during the first run or after it, with or without
memory. Then a value is deleted and forgotten, and the snapshots are restored among the faults of
the second run. No confirmed value may end early, none that was deleted may return, and no other
machine may be taken for a restored one.

This omits what nobody can notice (protocol/guarantees.md): all voters have met between a snapshot
and its restore, and the restored machines were a minority at the time of their snapshots, too.
"""

import math
import random
from dataclasses import dataclass, fields, replace

from meshlb.core.consensus.events import DiskRestored, Effect
from tests.sim.command import arguments, execute
from tests.sim.mesh.quiet import quiet
from tests.sim.values.plan import FAULTS_S, LASTS_S, Plan, draw_plan
from tests.sim.values.snapshots import Snapshot
from tests.sim.values.trial import HEALED_S, PATIENCE_S, Result, Trial
from tests.sim.values.world import Host, quick_times

ENDED, OLD, NEW = b"ended", b"old", b"new"
"""Keys that are deleted after the snapshots, written before most of them, and written after."""


@dataclass(frozen=True, slots=True)
class RestorePlan(Plan):
    """A plan with at least two hosts."""

    @property
    def replay(self) -> str:
        return f"python -m tests.sim.values.restores --seed {self.seed}"


def draw_restore_plan(seed: int) -> RestorePlan:
    plan = draw_plan(seed)
    plan = replace(plan, hosts=3 if plan.hosts == 1 else plan.hosts)
    return RestorePlan(**{field.name: getattr(plan, field.name) for field in fields(plan)})


class RestoreTrial(Trial):
    """A plan while it runs, and runs again."""

    def __init__(self, plan: Plan) -> None:
        super().__init__(plan)
        self.dice = random.Random(plan.seed ^ 0xD15C)
        count = self.dice.randint(1, max(1, (plan.hosts - 1) // 2))
        self.chosen = self.dice.sample(self.hosts, count)
        self.snapshots: dict[str, Snapshot] = {}
        self.restored: set[str] = set()
        self.expected: dict[bytes, bytes] = {}
        for host in self.chosen:
            if self.dice.random() < 0.5:
                self.world.at(self.dice.uniform(0.5, FAULTS_S), self.take_snapshot, host)

    def take_snapshot(self, host: Host) -> None:
        has_all = host.machine and len(host.machine.voters_list.names) == len(self.hosts)
        if has_all and host.name not in self.snapshots:
            self.snapshots[host.name] = Snapshot(host, has_memory=self.dice.random() < 0.4)

    def finish(self) -> None:
        """End the first run, and go on to the second one."""
        for step in (super().finish, self.outdate, self.run_again, super().finish, self.check):
            if not self.violation:
                step()

    def do(self, kind: str, key: bytes, host: Host) -> bytes | None:
        """Wait for one operation while all is well, and return its answer."""
        operation = self.ask(host, kind, key, None)
        operation.expires_at = math.inf
        self.world.pass_time(PATIENCE_S, lambda: operation.answer is not None)
        if operation.answer is None:
            self.violation = f"after all was well, no answer to {operation}"
        if kind != "read":
            self.expected[key] = operation.addition if kind == "append" else b""
        return operation.answer

    def outdate(self) -> None:
        """Take the remaining snapshots, and make all of them outdated."""
        for key in (ENDED, OLD):
            self.do("append", key, self.dice.choice(self.hosts))
        for host in self.chosen:
            self.take_snapshot(host)
        self.do("append", NEW, self.dice.choice(self.hosts))
        self.do("delete", ENDED, self.dice.choice(self.hosts))
        self.world.pass_time(self.dice.choice((0.8, 3.5)))

    def run_again(self) -> None:
        world, plan = self.world, self.plan
        self.plan = replace(plan, operations=len(self.history) + min(plan.operations, 50))
        for snapshot in self.snapshots.values():
            self.stop(snapshot.host)
            world.after(self.dice.uniform(0.0, LASTS_S), self.restore, snapshot)
        for client in range(plan.clients):
            world.after(self.dice.uniform(0.0, LASTS_S), self.next_operation, client)
        for fault in plan.faults:
            kind = "kill" if fault.kind == "lose" else fault.kind
            world.after(fault.at / 2, self.strike, replace(fault, kind=kind))
        world.pass_time(HEALED_S)
        self.plan = plan

    def stop(self, host: Host) -> None:
        self.world.kill(host)
        self.drop_clients(host)

    def restore(self, snapshot: Snapshot) -> None:
        self.stop(snapshot.host)
        self.restored.add(snapshot.host.name)
        snapshot.restore()
        self.world.boot(snapshot.host)

    def on_effect(self, host: Host, effect: Effect) -> None:
        super().on_effect(host, effect)
        if isinstance(effect, DiskRestored):
            name = host.name if effect.is_own else effect.peer
            if name not in self.restored:
                self.violation = f"a false alarm: {name} was not restored"

    def check(self) -> None:
        for host in self.hosts:
            for key, expected in self.expected.items():
                if self.do("read", key, host) not in (expected, None):
                    what = "confirmed value has ended" if expected else "deleted value has returned"
                    self.violation = f"a {what}: {key.decode()} at {host.name}"


def run_restore_plan(plan: Plan) -> Result:
    with quick_times():
        return RestoreTrial(plan).run()


if __name__ == "__main__":
    with quiet():
        given = arguments("tests.sim.values.restores", __doc__).parse_args()
        execute(given, draw_restore_plan, run_restore_plan)
