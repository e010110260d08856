"""Decides when a listener's cache of routing decisions (see `decisions`) is flushed.

A reload, new secrets or another stick table flush it. A change of sites (the routes that Kubernetes
objects give a host) does not, until more than `OUTDATED_ROUTES_MAX` routes have been replaced.
"""

from collections.abc import Callable
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.split import Split
from meshlb.native import c_struct
from meshlb.proxy.decision_cache.decisions import Decisions
from meshlb.proxy.decision_cache.prepared_picks import PreparedPicks
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import Pool

OUTDATED_ROUTES_MAX: Final = 4_096
"""The most routes that may be replaced before the cache is flushed.

The decisions of a replaced route are never found again, but they keep it and its pools in memory.
"""


@c_struct
class DecisionCache:
    """Owns the cached decisions of one listener, and replaces them when they become invalid.

    Attributes:
        decisions: the decisions that further requests may follow; `clear` replaces the object.
        allows_fast_path: the C fast path may serve this listener's requests. It does not serve a
            forward proxy, whose requests have another syntax.
    """

    decisions: Decisions
    allows_fast_path: bool

    __slots__ = (
        "_on_dropped",
        "_outdated_route_count",
        "_picks",
        "_pools",
        "_settings",
        "_table",
        "_table_ahead_s",
        "allows_fast_path",
        "decisions",
    )

    def __init__(
        self,
        table: StickTable,
        *,
        table_ahead_s: Callable[[], float],
        on_dropped: Callable[[Decisions], None],
    ) -> None:
        """Create the cache, which is not usable before the first `apply`.

        Args:
            table_ahead_s: returns by how much the stick table's clock is ahead of the reactor's.
            on_dropped: is called with the decisions that are flushed, to collect their counters.
        """
        self._table = table
        self._table_ahead_s = table_ahead_s
        self._on_dropped = on_dropped
        self._pools: ListenerPools | None = None
        self._picks: dict[Pool | Split[Pool], PreparedPicks] = {}
        self._outdated_route_count = 0
        """The number of routes that have been replaced since `apply` last flushed the cache."""

    def stays_valid_with(self, pools: ListenerPools) -> bool:
        """Return whether `apply` would keep the cached decisions: only a few sites have changed."""
        return (
            self._pools is not None
            # `lineage` is a token that stays the same while only sites change.
            and self._pools.lineage is pools.lineage
            and self._outdated_route_count + pools.outdated_route_count <= OUTDATED_ROUTES_MAX
        )

    def apply(self, settings: ListenerSettings, pools: ListenerPools) -> None:
        """Use new settings and routes from now on, and flush the cache if that is necessary."""
        keeps_decisions = self.stays_valid_with(pools)
        self._settings = settings
        self._pools = pools
        self.allows_fast_path = settings.protocol == "http"
        if keeps_decisions:
            self._outdated_route_count += pools.outdated_route_count
            self.decisions.use_routes(pools)
        else:
            self._outdated_route_count = 0
            self._picks = {}
            self.clear()

    def clear(self) -> None:
        """Flush the cache, because something that the decisions depend on has changed."""
        assert self._pools is not None, "`apply` comes first"
        if hasattr(self, "decisions"):  # It is not set before the first `apply`.
            self._on_dropped(self.decisions)
        self.decisions = Decisions(
            self._pools,
            has_proxies=bool(self._settings.trusted_proxies or self._settings.client_header),
            head_bytes_max=self._settings.max_head_bytes,
            keeps_only_plain_names=self._settings.drop_underscore_headers,
            change_counters=self._table.change_counters,
        )

    def picks_of(self, target: Pool | Split[Pool]) -> PreparedPicks:
        """Return the backends picked in advance for a pool or split, which its routes share."""
        if target not in self._picks:
            self._picks[target] = PreparedPicks(target, self._table_ahead_s)
        return self._picks[target]
