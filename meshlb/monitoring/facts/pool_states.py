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
        down: the backends that are down in pools whose clients are still served, except standbys.
        degraded_pools: the pools with a backend that is not up.
        unserved: why requests for some pools fail or are queued.
    """

    backends: Counter[BackendState] = field(default_factory=Counter)
    down: dict[str, tuple[str, ...]] = field(default_factory=dict)
    degraded_pools: list[str] = field(default_factory=list)
    unserved: dict[str, Finding] = field(default_factory=dict)

    def add(self, pools: Iterable[Pool], covered: Collection[PoolName]) -> None:
        """Count the backends of `pools`. A `covered` pool has a working substitute in its split."""
        states: list[BackendState] = []
        for pool in pools:
            own = [backend.state for backend in pool.backends.values()]
            states += own
            if own.count(BackendState.UP) == len(own):
                continue
            self.degraded_pools.append(pool.name)
            if BackendState.UP in own or pool.name in covered:
                named = (it for it in pool.backends.items() if it[1].state is BackendState.DOWN)
                if down := tuple(name for name, backend in named if not backend.is_standby):
                    self.down[pool.name] = down
        self.backends.update(states)

    def keep_only(self, pools: Collection[str]) -> None:
        """Forget the faults of pools that were removed during the scan."""
        self.down = {name: each for name, each in self.down.items() if name in pools}
        self.degraded_pools = [name for name in self.degraded_pools if name in pools]
        self.unserved = {name: each for name, each in self.unserved.items() if name in pools}
