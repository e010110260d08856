"""Finds the backends whose clients this node refuses because of `failover = false`.

It watches the counts of the outcome `locked_out` rather than the backends' states. A backend that
is down may have no clients, and one that passes its health checks may still refuse connections.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from meshlb.counters import ListenerCounters
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.outcomes import Reason
from meshlb.upstream.pool import Pool

QUIET_S: Final = 60.0
"""How long a lockout is reported after its last refusal, since clients pause between attempts."""

RECOVERY_S: Final = 10.0
"""Refusals that are noticed this soon after a backend has come up date from before that.

Workers report their counts with a delay, and the counts are read only every few seconds.
"""


class Lockouts:
    """The backends at which this node has recently refused locked-out clients."""

    def __init__(
        self,
        listeners: Callable[[], Mapping[str, ListenerCounters]],
        pools: Callable[[], Mapping[PoolName, Pool]],
        may_jump: Callable[[], bool],
    ) -> None:
        """Prepare to read the counters of `listeners`, which are summed over all processes.

        `may_jump` returns True while an upgrade may still add the old process's counts to these.
        """
        self._listeners = listeners
        self._pools = pools
        self._may_counts_jump = may_jump
        self._counts = Counter[BackendId]()
        self._refused_at: dict[BackendId, float] = {}

    def current(self, now: float) -> list[BackendId]:
        """Return the backends that lock clients out at `now`, on the monotonic clock."""
        if all(rule.fails_over for pool in self._pools().values() for rule in pool.rules):
            self._refused_at = {}
            return []  # This saves adding up the counters of all processes.
        counts = Counter[BackendId]()
        for counters in self._listeners().values():
            for row in counters.outcome_rows():
                if row.reason == Reason.LOCKED_OUT.label:
                    counts[PoolName(row.pool), BackendName(row.backend)] += row.clients
        refused_at = self._refused_at | dict.fromkeys(counts - self._counts, now)
        self._counts = counts
        self._refused_at = {
            backend_id: at
            for backend_id, at in refused_at.items()
            if now < at + QUIET_S and self._may_lock_out(*backend_id, now)
        }
        return list(self._refused_at)

    def _may_lock_out(self, pool_name: PoolName, name: BackendName, now: float) -> bool:
        """Return whether the cause of earlier refusals at this backend may still exist."""
        pool = self._pools().get(pool_name)
        if pool is None or all(rule.fails_over for rule in pool.rules):
            return False
        if pool.is_in_maintenance:
            return False  # An operator has locked out all clients on purpose.
        backend = pool.backends.get(name)
        if backend is None or not backend.keeps_pins:
            return False
        if not backend.accepts_pinned:
            return True
        return now > backend.state_since + RECOVERY_S and not self._may_counts_jump()
