"""Whole nodes that live through days, by skipping the time in which nothing happens.

The world runs only while members notice a change, and while messages are under way. In between, the
clocks by which pins expire jump ahead, and each process does the periodic work that concerns pins.
"""

import math
from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from itertools import permutations
from typing import Any

from meshlb.cluster.pins.anti_entropy import DIGEST_EVERY_S
from meshlb.cluster.pins.last_contact import CONTACT_EVERY_S, DOWNTIME_GRACE_S
from meshlb.core.pins.log import RETENTION_PERIOD_S, SHORT_LOG_ENTRIES
from meshlb.core.pins.pin import TOMBSTONE_EXTEND_BELOW_S
from meshlb.model import NodeName
from tests.fakes.pins import a_key, a_pin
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
SETTLE_S_MAX = 180.0
"""A member that meets the others late in a heal may count as sick, and resign for over a minute."""

UPKEEP_EVERY_S = min(RETENTION_PERIOD_S, TOMBSTONE_EXTEND_BELOW_S / 2)
"""How often the members trim their logs and prolong their tombstones during a partition."""

STEPS_MAX = 200_000

OTHER_TRAFFIC = a_key(), a_pin(expires_at=0.0)
"""A log entry that concerns none of the clients."""


class Unwatched:
    """A `Watcher` that sees nothing: the other simulations judge the messages."""

    def __getattr__(self, name: str) -> Any:
        setattr(self, name, lambda *_: None)
        return getattr(self, name)


class Cluster:
    """The members of one history.

    Attributes:
        proxies: the proxy of each member that runs.
        cut_off: the members on the far side of a partition.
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
        self._is_busy = plan.is_busy
        self.proxies: dict[NodeName, Proxy] = {}
        self.cut_off: set[NodeName] = set()

    @property
    def now(self) -> float:
        """The seconds since the beginning of the history."""
        return self.world.now + self._skipped_s

    def _on_started(self, process: Process) -> None:
        self.proxies[process.name] = Proxy(process, self._rng)
        self._log_other_traffic(process, SHORT_LOG_ENTRIES)

    def _log_other_traffic(self, process: Process, entries: int) -> None:
        if self._is_busy:
            for _ in range(entries):
                process.log.append(*OTHER_TRAFFIC)

    def _processes(self) -> list[Process]:
        return [proxy.process for proxy in self.proxies.values()]

    def side_of(self, host: NodeName) -> frozenset[NodeName]:
        """Return the running members that `host` can reach, with itself."""
        is_cut_off = host in self.cut_off
        return frozenset(name for name in self.proxies if (name in self.cut_off) == is_cut_off)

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
        elif change.kind == "cut":
            self._divide(self.cut_off | {host.name})
        elif change.kind == "mend":
            # A log is trimmed only as far as it is acknowledged, which comes with the digests.
            self._run(DIGEST_EVERY_S + DELIVERY_S)
            for process in self._processes():
                process.log.trim(process.table_now())
            self._divide(self.cut_off - {host.name})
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

    def _divide(self, cut_off: set[NodeName]) -> None:
        self.cut_off = cut_off
        self._mesh.network.clear_up()
        self._mesh.network.cut(
            (sender, receiver)
            for sender, receiver in permutations(self._mesh.hosts, 2)
            if (sender in cut_off) != (receiver in cut_off)
        )
        self._mesh.pipes.mended()

    def settle(self) -> None:
        """Run until the members have found each other, and have exchanged their tables."""
        for _ in self.settling():
            pass

    def settling(self) -> Iterator[None]:
        """Do as `settle` does, in steps between which clients may come."""
        deadline = self.world.now + SETTLE_S_MAX
        while not all(map(self._is_settled, self._processes())):
            assert self.world.now < deadline, "the members do not get in sync with each other"
            self._run(CHECK_EVERY_S)
            yield
        self._run(DELIVERY_S)

    def _is_settled(self, process: Process) -> bool:
        membership = process.membership
        side = self.side_of(process.name)
        is_whole = len(side) == len(self._mesh.hosts)
        return (
            set(membership.ownership.owners) == side
            and process.pins.replication.pulling_from is None
            and not side & process.pins.replication.lifetimes_wanted_from.keys()
            and not process.pins.repair.is_comparing
            and len(process.pins.repair.last_comparisons()) == len(side) - 1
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
        for process in self._processes():
            if process.store.unlogged:  # Waiting for the next digest would take much longer.
                process.act(partial(process.pins.direct.catch_up, lambda: None))
                self._run(DELIVERY_S)

    def skip_to(self, at: float) -> None:
        """Let the time pass until `at`."""
        while self.cut_off and at > self.now + UPKEEP_EVERY_S:
            self._skip_at_once(self.now + UPKEEP_EVERY_S)
        if at > self.now:
            self._skip_at_once(at)

    def _skip_at_once(self, at: float) -> None:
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
            self._log_other_traffic(process, 1)
            process.log.trim(process.table_now())

    def _skip(self, seconds: float) -> None:
        self._skipped_s += seconds
        for proxy in self.proxies.values():
            proxy.process.skip(seconds)
