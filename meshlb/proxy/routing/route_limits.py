"""Keeps a request from evading a route's `limit` or `max_body` by another spelling of its path.

A request for `/Signup` keeps its own route, with that route's login and headers. It gets the limits
of `/signup` in addition, if both routes lead to the same pool.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from meshlb.bounded import BriefCache
from meshlb.proxy.filters.body_limit import BodyLimit
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.filters.order import ordered_chain
from meshlb.proxy.filters.rate_limit import RateLimit
from meshlb.proxy.routing.route import Route

LIMITED_ROUTES_MAX: Final = 1_024
"""The most routes with added limits that a table caches; a full cache is emptied."""


def avoidable_limit_test(routes: Iterable[Route]) -> Callable[[Route], bool]:
    """Return a test whether a route has a limit that another of `routes` to its pool lacks.

    Imports and Ingress objects give all routes the same `max_body`, which no spelling can evade.
    """
    largest_bodies: dict[str, float] = {}
    rates: dict[str, set[int]] = {}
    for route in routes:
        rate = route.filters.find(RateLimit)
        for name in route.destination_names:
            largest_bodies[name] = max(largest_bodies.get(name, 0), _body_bytes_max(route.filters))
            rates.setdefault(name, set()).add(id(rate and rate.limit))

    def has_avoidable_limit(route: Route) -> bool:
        return route.has_limits and any(
            _body_bytes_max(route.filters) < largest_bodies[name]
            or (len(rates[name]) > 1 and route.filters.find(RateLimit) is not None)
            for name in route.destination_names
        )

    return has_avoidable_limit


class LimitedRoutes:
    """Makes copies of routes with further limits, and caches them with their fast-path plans."""

    __slots__ = ("_copies",)

    def __init__(self) -> None:
        self._copies: BriefCache[tuple[int, ...], tuple[Route, object]] = BriefCache()
        """Each copy is stored with its originals, so that their ids in the key stay unique."""

    def with_limits_of(self, route: Route, others: Sequence[Route]) -> Route:
        """Return `route`, with the limits of those of `others` that lead to one of its pools."""
        limiting = {
            id(other): other
            for other in others
            if other is not route and other.has_limits and other.shares_destination(route)
        }
        if not limiting:
            return route
        key = id(route), *limiting
        if (cached := self._copies.get(key)) is None:
            chains = [other.filters for other in limiting.values()]
            copy = replace(
                route,
                filters=_joined(route.filters, chains),
                pool_filters=tuple(
                    (pool, _joined(filters, chains)) for pool, filters in route.pool_filters
                ),
            )
            cached = self._copies.keep(key, (copy, (route, limiting)), LIMITED_ROUTES_MAX)
        return cached[0]


def _joined(own: FilterChain, others: Sequence[FilterChain]) -> FilterChain:
    """Return `own` with each rate limit of all chains once, and with their lowest body limit."""
    chains = own, *others
    rates: dict[int, Filter] = {
        id(each.limit): each for chain in chains for each in chain.all if type(each) is RateLimit
    }
    rest = (each for each in own.all if type(each) not in (RateLimit, BodyLimit))
    return ordered_chain(*rest, *rates.values(), min(chains, key=_body_bytes_max).find(BodyLimit))


def _body_bytes_max(filters: FilterChain) -> float:
    limit = filters.find(BodyLimit)
    return math.inf if limit is None else limit.max_body_bytes
