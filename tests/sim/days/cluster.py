"""Whole nodes that live through days, by skipping the time in which nothing happens.

The world runs only while members start or stop, and while messages are under way. In between, the
clocks by which pins expire jump ahead, and each process does the periodic work that concerns pins.
"""

import math
from copy import deepcopy
from typing import Any

from meshlb.cluster.pins.last_contact import CONTACT_EVERY_S, DOWNTIME_GRACE_S
from meshlb.model import NodeName
from tests.sim.days.plan import Change, Plan
from tests.sim.days.proxy import Proxy
from tests.sim.mesh import plan as mesh_plan
from tests.sim.mesh.disk import Disk
from tests.sim.mesh.mesh import SimMesh
from tests.sim.mesh.process import Process
from tests.sim.world import World

DELIVERY_S = 0.01
"""The time in which the news of one member reach the others."""

CHECK_EVERY_S = 0.1
SETTLE_S_MAX = 60.0
STEPS_MAX = 200_000


class Unwatched:
    """A `Watcher` that sees nothing: the other simulations judge the messages."""

    def __getattr__(self, name: str) -> Any:
        setattr(self, name, lambda *_: None)
        return getattr(self, name)


class Cluster:
    """The members of one history.

    Attributes:
        proxies: the proxy of each member that runs.
    """

    def __init__(self, plan: Plan) -> None:
        self.world = World(plan.seed, steps_max=STEPS_MAX)
        hosts = mesh_plan.Plan(
            plan.seed, plan.hosts, math.inf, plan.replay, "local", 0.0, False, 0, False, (), ()
        )
        self._mesh = SimMesh(hosts, self.world, Unwatched())
        self._mesh.on_started = self._on_started
        self._rng = self.world.chance("proxies")
        self._skipped_s = 0.0
        self._snapshots: dict[NodeName, Disk] = {}
        self.proxies: dict[NodeName, Proxy] = {}

    @property
    def now(self) -> float:
        """The seconds since the beginning of the history."""
        return self.world.now + self._skipped_s

    def _on_started(self, process: Process) -> None:
        self.proxies[process.name] = Proxy(process, self._rng)

    def _processes(self) -> list[Process]:
        return [proxy.process for proxy in self.proxies.values()]

    # Members -----------------------------------------------------------------------------

    def found(self) -> None:
        """Start all members for the first time."""
        self._mesh.start_all()
        self.world.pass_time(SETTLE_S_MAX, lambda: len(self.proxies) == len(self._mesh.hosts))
        self.settle()

    def change(self, change: Change) -> None:
        """Carry out `change`, which has to be possible; call `settle` afterwards."""
        host = self._mesh.hosts[change.host]
        if change.kind == "snapshot":
            self._snapshots[host.name] = deepcopy(host.disk)
        elif change.kind == "start":
            if change.disk == "empty":
                host.disk = Disk()
            elif change.disk == "old":
                host.disk = deepcopy(self._snapshots.get(host.name, host.disk))
            self._mesh.start(host.name, skew_s=self._skipped_s)
        else:
            process = self.proxies.pop(host.name).process
            if change.kind == "stop":
                has_left: list[bool] = []
                process.leave(lambda: has_left.append(True))
                self.world.pass_time(SETTLE_S_MAX, lambda: bool(has_left))
            self._mesh._end(host, is_power_lost=False)

    def settle(self) -> None:
        """Run until the members have found each other, and have exchanged their tables."""
        deadline = self.world.now + SETTLE_S_MAX
        while not all(map(self._is_settled, self._processes())):
            assert self.world.now < deadline, "the members do not get in sync with each other"
            self._run(CHECK_EVERY_S)
        self._run(DELIVERY_S)

    def _is_settled(self, process: Process) -> bool:
        membership = process.membership
        is_whole = len(self.proxies) == len(self._mesh.hosts)
        return (
            set(membership.ownership.owners) == self.proxies.keys()
            and process.pins.replication.pulling_from is None
            and not process.pins.repair.is_comparing
            and len(process.pins.repair.last_comparisons()) == len(self.proxies) - 1
            and (not is_whole or (membership.ownership.quorate and bool(membership.voters)))
        )

    # Time --------------------------------------------------------------------------------

    def _run(self, seconds: float) -> None:
        self.world.pass_time(seconds)
        self._run_timers()

    def _run_timers(self) -> float:
        """Run the timers of tunnels that are due; return the seconds until the next one."""
        return min((proxy.timers.run_due() for proxy in self.proxies.values()), default=math.inf)

    def deliver(self) -> None:
        """Let the members commit their news, and tell each other."""
        self._run(DELIVERY_S)

    def skip_to(self, at: float) -> None:
        """Let the time pass until `at`."""
        if at <= self.now:
            return
        # The first two stops are those at which a member that was away ends its grace period.
        for step_s in (CONTACT_EVERY_S, DOWNTIME_GRACE_S, math.inf):
            end = min(at, self.now + step_s)
            while (left_s := end - self.now) > 1e-6:
                self._skip(min(left_s, self._run_timers() + 1e-3))
            for process in self._processes():
                process.record_contact()
        self.deliver()
        for process in self._processes():
            process.act(process.sweep)

    def _skip(self, seconds: float) -> None:
        self._skipped_s += seconds
        for proxy in self.proxies.values():
            proxy.process.skip(seconds)
