"""Sums up the states of all pools' backends for the status of a node."""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import field

from meshlb.model import BackendState, PoolName
from meshlb.monitoring.findings.finding import Finding
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(slots=True)
class PoolStates:
    """A summary of the backends' states in all pools.

    Attributes:
        backends: the number of backends in each state.
        down: by pool, the backends that are down, if the pool's clients are still served. Standbys,
            which fail their checks on purpose, are left out.
        degraded_pools: the pools with a backend that is not up.
        unserved: by pool, the finding (reported problem) that says why its requests fail or are
            queued. The caller of `add` fills this in.
    """

    backends: Counter[BackendState] = field(default_factory=Counter)
    down: dict[str, tuple[str, ...]] = field(default_factory=dict)
    degraded_pools: list[str] = field(default_factory=list)
    unserved: dict[str, Finding] = field(default_factory=dict)

    def add(self, pools: Iterable[Pool], pools_with_fallback: Collection[PoolName]) -> None:
        """Add the backends of `pools` to the summary.

        Args:
            pools_with_fallback: the unavailable pools whose clients can use another pool, because
                their routes split the traffic among several.
        """
        all_states: list[BackendState] = []
        for pool in pools:
            states = [backend.state for backend in pool.backends.values()]
            all_states += states
            if states.count(BackendState.UP) == len(states):
                continue
            self.degraded_pools.append(pool.name)

            # A pool that cannot serve at all is reported in `unserved` instead.
            is_still_served = BackendState.UP in states or pool.name in pools_with_fallback
            if is_still_served:
                down_backends = (
                    item for item in pool.backends.items() if item[1].state is BackendState.DOWN
                )
                if down := tuple(name for name, backend in down_backends if not backend.is_standby):
                    self.down[pool.name] = down
        self.backends.update(all_states)

    def keep_only(self, pools: Collection[str]) -> None:
        """Forget the faults of all pools but `pools`; the others were removed during the scan."""
        self.down = {name: backends for name, backends in self.down.items() if name in pools}
        self.degraded_pools = [name for name in self.degraded_pools if name in pools]
        self.unserved = {name: finding for name, finding in self.unserved.items() if name in pools}
