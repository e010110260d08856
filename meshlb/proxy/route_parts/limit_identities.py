"""Decides which routes count their requests together, at all listeners and nodes.

These are the routes of one `group`, and routes that are equal, if they have the same rate and
burst. They need the same id for their limit, and the same key for each client.

Nodes of different releases count together too, so ids and keys keep their first form wherever that
is unambiguous. `limit_identities` finds the others by comparing all routes of the configuration.
For example, two routes that differ only in `files` would have one id, so the second gets another.

Spec: protocol/spec/broadcast.md, B18.
"""

from collections.abc import Iterable, Iterator

from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.config.schema.route import LimitSettings
from meshlb.core.load.rate_limits import LimitIdentity, LimitPlan, Limits
from meshlb.model import PoolName
from meshlb.net.connection_rate import limit_id_of


def identity_of(route: RouteSettings, limits: Limits | LimitPlan) -> LimitIdentity:
    """Return under which id and keys a route with a `limit` counts."""
    header = _limit_of(route).name
    # The routes of Kubernetes objects are not listed. Their limits are groups by address.
    unlisted = LimitIdentity(_coverage_id(route, header), header)
    return limits.identities.get(_route_key(route), unlisted)


def limit_identities(listeners: Iterable[ListenerSettings]) -> dict[bytes, LimitIdentity]:
    """Return the identity of each route's limit, in which `identity_of` looks it up."""
    # The spelling of a header's name makes no difference.
    similar_routes: dict[bytes, list[RouteSettings]] = {}
    for listener in listeners:
        for route in listener.routes:
            if route.limit is not None:
                header = route.limit.name and route.limit.name.lower()
                similar_routes.setdefault(_coverage_id(route, header), []).append(route)
    return {
        _route_key(route): identity
        for routes in similar_routes.values()
        for route, identity in _identify(routes)
    }


def _identify(routes: list[RouteSettings]) -> Iterator[tuple[RouteSettings, LimitIdentity]]:
    """Yield each of several routes that have the same `_coverage_id`, with its identity."""
    header = min(filter(None, (_limit_of(route).name for route in routes)), default=None)
    coverage = _coverage_id(routes[0], header)
    routes_by_params: dict[tuple[float, int], list[RouteSettings]] = {}
    for route in routes:
        routes_by_params.setdefault(params_of(_limit_of(route)), []).append(route)

    for params, peers in routes_by_params.items():
        # The parameters are part of the id only if they have to be. So the nodes still count
        # together while a reload has changed them at some, and not yet at others.
        id_ = coverage if len(routes_by_params) == 1 else limit_id_of(coverage, params)
        if _limit_of(peers[0]).group is not None:
            identity = LimitIdentity(id_, header, _pool_for_keys(peers))
            yield from ((route, identity) for route in peers)
            continue
        # The id has a variant's rank, because the path of `files` may differ from node to node.
        ranks = {variant: rank for rank, variant in enumerate(sorted({*map(_variant_of, peers)}))}
        for route in peers:
            rank = ranks[_variant_of(route)]
            yield route, LimitIdentity(limit_id_of(id_, "variant", rank) if rank else id_, header)


def _pool_for_keys(group: list[RouteSettings]) -> PoolName | None:
    """Return the pool whose name all routes of a group hash into keys; None: they have only one."""
    destinations = {_pools_of(route) for route in group}
    if len(destinations) == 1:
        return None
    return min(pools[0] for pools in destinations if pools)  # Routes with `files` have none.


def _pools_of(route: RouteSettings) -> tuple[PoolName, ...]:
    if route.split is not None:
        return route.split.pools
    return () if route.pool is None else (route.pool,)


def _variant_of(route: RouteSettings) -> str:
    """Return the conditions and the destination of a route that `_coverage_id` misses."""
    has_fields = bool(route.header), bool(route.cookie), bool(route.query)
    # The weights of a split are left out: they change while the route stays the same.
    return repr((has_fields, sorted(_pools_of(route)), str(route.files or "")))


def _route_key(route: RouteSettings) -> bytes:
    """Return a key that differs between any two routes whose identities may differ."""
    limit = _limit_of(route)
    return limit_id_of(_coverage_id(route, limit.name), params_of(limit), _variant_of(route))


def _limit_of(route: RouteSettings) -> LimitSettings:
    assert route.limit is not None
    return route.limit


def params_of(limit: LimitSettings) -> tuple[float, int]:
    """Return the rate per second, and the burst."""
    return limit.requests / limit.per_s, limit.burst or limit.requests


def _coverage_id(settings: RouteSettings, header: str | None) -> bytes:
    """Return an id for the requests that a limit covers and for how it identifies clients.

    `header` is a spelling of the limit's `name`.
    """
    limit = _limit_of(settings)
    if limit.group is not None:
        return limit_id_of("group", limit.group, limit.by, header)
    # The id has to be the same in all releases. So the conditions that were added later, which are
    # those in `optional_conditions` or with one of `newer_suffixes`, count only if they are set.
    newer_suffixes = "_regex", "also", "certificate"
    optional_conditions = (settings.header, settings.cookie, settings.query, settings.unless)
    return limit_id_of(
        settings.host,
        settings.path,
        settings.exact,
        *settings.from_,
        None,  # This separates the two lists.
        *settings.not_from,
        settings.scheme,
        *settings.method,
        settings.pool,
        limit.by,
        header,
        *(condition for condition in optional_conditions if condition),
        *((name, value) for name, value in settings if name.endswith(newer_suffixes) and value),
    )
