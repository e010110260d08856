"""Keeps a request from evading a route's login or limits by another spelling or host.

A request for `/Signup` keeps its own route, with that route's login and headers. It gets the limits
of `/signup` in addition, if both routes lead to the same pool. A login that its own route lacks is
added in the same way.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from meshlb.bounded import BriefCache
from meshlb.proxy.filters.body_limit import BodyLimit
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.filters.judged_host import JudgedHost
from meshlb.proxy.filters.login import Login
from meshlb.proxy.filters.order import ordered_chain
from meshlb.proxy.filters.rate_limit import RateLimit
from meshlb.proxy.filters.request_headers import RequestHeaders
from meshlb.proxy.routing.route import Route

LIMITED_ROUTES_MAX: Final = 1_024
"""The most routes with added filters that a table caches; a full cache is emptied."""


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
    """Makes copies of routes with more filters, and caches them with their fast-path plans."""

    __slots__ = ("_copies",)

    def __init__(self) -> None:
        self._copies: BriefCache[tuple[int, ...], tuple[Route, object]] = BriefCache()
        """Each copy is stored with its originals, so that their ids in the key stay unique."""

    def joined(self, route: Route, others: Sequence[Route], rule: Route | None = None) -> Route:
        """Return `route`, with the limits of those of `others` that lead to one of its pools.

        If there is a `rule`, the result also has its login, which `route` must lack.
        """
        limiting = {
            id(other): other
            for other in others
            if other is not route and other.has_limits and other.shares_destination(route)
        }
        if not limiting and rule is None:
            return route
        key = id(route), id(rule), *limiting
        if (cached := self._copies.get(key)) is None:
            chains = [other.filters for other in limiting.values()]
            copy = replace(
                route,
                filters=_joined(route.filters, chains, rule),
                pool_filters=tuple(
                    (pool, _joined(filters, chains, rule)) for pool, filters in route.pool_filters
                ),
            )
            if rule is not None and route.settings is not None:
                # The fast path, reloads and `FieldGuard` tell routes apart by their settings.
                login = {name: getattr(rule.settings, name) for name in ("auth", "users_file")}
                settings = route.settings.model_copy(update=login)
                copy = replace(copy, settings=settings, has_added_login=True)
            cached = self._copies.keep(key, (copy, (route, rule, limiting)), LIMITED_ROUTES_MAX)
        return cached[0]


def _joined(own: FilterChain, others: Sequence[FilterChain], rule: Route | None) -> FilterChain:
    """Return `own` with each rate limit once, the lowest body limit, and the login of `rule`."""
    chains = own, *others
    rates: dict[int, Filter] = {
        id(each.limit): each for chain in chains for each in chain.all if type(each) is RateLimit
    }
    rest: dict[type, Filter | None] = {type(each): each for each in own.all}
    rest |= {RateLimit: None, BodyLimit: min(chains, key=_body_bytes_max).find(BodyLimit)}
    for each in rule.filters.all if rule else ():
        if isinstance(each, RequestHeaders):
            rest[RequestHeaders] = each.joined_to(own.find(RequestHeaders))
        elif isinstance(each, Login | JudgedHost):
            rest[type(each)] = each
    return ordered_chain(*rest.values(), *rates.values())


def _body_bytes_max(filters: FilterChain) -> float:
    limit = filters.find(BodyLimit)
    return math.inf if limit is None else limit.max_body_bytes
