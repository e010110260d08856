"""The inputs, such as pools and users, from which a route's filters and action are built."""

from collections.abc import Callable, Hashable, Mapping
from dataclasses import field
from pathlib import Path
from typing import Any, Final

from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.affinity.split import Split
from meshlb.core.load.rate_limits import LimitPlan, Limits
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.model import PoolName
from meshlb.proxy.logins.password_check import Users
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool

_MISSING: Final = object()

InternalPoolFactory = Callable[[RouteSettings, tuple[ErrorPages, ...]], Pool]
"""Creates an internal pool for a route, given its settings and its error pages.

Such a pool has no real backends: it stands for a folder of static files, or for the dashboard.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteSource:
    """The inputs that all routes of one listener share while they are being built.

    Attributes:
        splits: the weighted divisions of sessions among pools, by their weights.
        make_internal_pool: creates the internal pool of a route for files or a status page; None if
            such routes get no pool.
        limits: creates or finds the rate limits.
        users: the users in each `users_file`.
        login_pools: the pools that are login services.
        guarded_fields: the headers that clients must not freely send to each pool.
    """

    listener: ListenerSettings
    pools: Mapping[PoolName, Pool]
    splits: Mapping[PoolWeights, Split[Pool]]
    make_internal_pool: InternalPoolFactory | None
    limits: Limits | LimitPlan
    users: Mapping[Path, Users]
    login_pools: frozenset[PoolName]
    guarded_fields: Mapping[PoolName, frozenset[bytes]]
    _shared: dict[Hashable, Any] = field(default_factory=dict)

    def shared[T](self, key: Hashable, make: Callable[..., T], *arguments: object) -> T:
        """Return `make(*arguments)`, cached under `key`, as thousands of routes may share it."""
        found: T = self._shared.get(key, _MISSING)
        if found is _MISSING:
            found = self._shared[key] = make(*arguments)
        return found

    def guarded_fields_of(self, settings: RouteSettings) -> frozenset[bytes]:
        """Return the headers that are guarded for any pool of a route."""
        names: frozenset[bytes] = frozenset()
        return names.union(*(self.guarded_fields.get(pool, ()) for pool in settings.pools))

    def error_pages_of(self, settings: RouteSettings) -> tuple[ErrorPages, ...]:
        """Return the error pages of a route, and then those of its listener."""
        return tuple(filter(None, (settings.error_pages, self.listener.error_pages)))

    def internal_pool_of(self, settings: RouteSettings) -> Pool | None:
        """Create the internal pool that stands for the files or the status page of a route."""
        make = self.make_internal_pool
        return None if make is None else make(settings, self.error_pages_of(settings))


def has_backends(settings: RouteSettings) -> bool:
    """Return whether a route forwards requests, if only to a folder or to the admin API."""
    return bool(settings.pool or settings.split or settings.files or settings.status_page)
