"""Divides the sessions of a route among several pools: the option `split`.

`core.affinity.split` chooses the pool of a session.
"""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.split import Split
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.pool import ToPool
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(frozen=True, slots=True, eq=False)
class ToSplit(Action):
    """Lets `split` choose a pool; the request continues on the route's copy for that pool."""

    split: Split[Pool]

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return None if settings.split is None else cls(source.splits[settings.split])

    def with_pool(self, pool: Pool) -> Action:
        return ToPool(pool)

    def explain(self) -> str:
        pool_names = ", ".join(pool.name for pool in self.split.pools)
        return f"splits sessions among the pools {pool_names}"
