"""Decides when a listener's cache of routing decisions (see `decisions`) is flushed.

A reload, new secrets or another stick table flush it. Changes of Kubernetes sites do so only once
they have outdated more than `OUTDATED_ROUTES_MAX` routes.
"""

from collections.abc import Callable
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.split import Split
from meshlb.core.affinity.table import StickTable
from meshlb.native import c_struct
from meshlb.proxy.decision_cache.decisions import Decisions
from meshlb.proxy.decision_cache.prepared_picks import PreparedPicks
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import Pool

OUTDATED_ROUTES_MAX: Final = 4_096
"""How many routes may be replaced before all decisions are dropped. Those of a replaced route are
never found again, but they keep it and its pools in memory."""


@c_struct
class DecisionCache:
    """The decisions in force at one listener.

    Attributes:
        decisions: the decisions that further requests may follow; `clear` replaces the object.
        takes_plans: the C code may carry requests; those of a forward proxy have another syntax.
    """

    decisions: Decisions
    takes_plans: bool

    __slots__ = (
        "_on_dropped",
        "_outdated",
        "_picks",
        "_pools",
        "_settings",
        "_table",
        "_table_ahead_s",
        "decisions",
        "takes_plans",
    )

    def __init__(
        self,
        table: StickTable,
        *,
        table_ahead_s: Callable[[], float],
        on_dropped: Callable[[Decisions], None],
    ) -> None:
        """Call `apply` next. `on_dropped` gets each flushed cache, to collect its counts."""
        self._table = table
        self._table_ahead_s = table_ahead_s
        self._on_dropped = on_dropped
        self._pools: ListenerPools | None = None
        self._picks: dict[Pool | Split[Pool], PreparedPicks] = {}
        self._outdated = 0

    def holds_with(self, pools: ListenerPools) -> bool:
        """Return whether the decisions are kept when `pools` are applied."""
        return (
            self._pools is not None
            and self._pools.lineage is pools.lineage
            and self._outdated + pools.outdated <= OUTDATED_ROUTES_MAX
        )

    def apply(self, settings: ListenerSettings, pools: ListenerPools) -> None:
        """Decide by other settings and routes from now on."""
        is_kept = self.holds_with(pools)
        self._settings = settings
        self._pools = pools
        self.takes_plans = settings.protocol == "http"
        if is_kept:
            self._outdated += pools.outdated
            self.decisions.use_routes(pools)
        else:
            self._outdated = 0
            self._picks = {}
            self.clear()

    def clear(self) -> None:
        """Flush the cache, because something that the decisions depend on has changed."""
        assert self._pools is not None, "`apply` comes first"
        if hasattr(self, "decisions"):
            self._on_dropped(self.decisions)
        self.decisions = Decisions(
            self._pools,
            has_proxies=bool(self._settings.trusted_proxies),
            head_bytes_max=self._settings.max_head_bytes,
            change_counters=self._table.change_counters,
        )

    def picks_of(self, target: Pool | Split[Pool]) -> PreparedPicks:
        """Return the next backends of a pool or a split, which all routes to it share."""
        if target not in self._picks:
            self._picks[target] = PreparedPicks(target, self._table_ahead_s)
        return self._picks[target]
