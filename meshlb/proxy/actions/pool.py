"""Sends the requests of a route to one pool: the option `pool`."""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.proxy.actions.action import Action
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool


@dataclass(frozen=True, slots=True, eq=False)
class ToPool(Action):
    """Leaves the choice of a backend to the sticky rules and the balancing of `pool`."""

    pool: Pool

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if (name := settings.pool) is None:
            return None
        # All routes to a pool share one instance.
        return source.shared((cls, name), cls, source.pools[name])

    def explain(self) -> str:
        return f"forwards to the pool {self.pool.name}"
