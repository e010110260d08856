"""Keeps a closed path closed, however a request spells it.

A path is closed by a route that refuses, or that requires a login or a certificate. Routes compare
one normalised form of a path, but a backend may read it differently: `/admin;v=1` and
`/x%2F..%2Fadmin` are `/admin` to some. So each of the `path_readings` is routed, also in the
`route_spellings` that fit it, and the strictest of these routes wins. If none is stricter, the
request keeps its own route and its bytes.

A route for one host hides the routes for all hosts, but not their closed paths; see
`rule_of_wider_host`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from meshlb.core.protocols.http.path_readings import (
    Respelled,
    has_double_dots,
    is_ambiguous,
    is_unresolved,
    may_leave_root,
    readings_of,
)
from meshlb.core.protocols.http.paths import compared_path, normalised_pattern
from meshlb.proxy.actions.fixed_answer import NOT_FOUND
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.rewrite import Rewrite
from meshlb.proxy.route_parts.host_path import ASTERISK_TARGET, path_matches
from meshlb.proxy.routing.route import Route

CLOSING_REASONS: Final = ("from", "certificate or fields", "unless")
"""The reasons for skipping a route that close its path, if no later route takes the request."""

_ANY_PATH: Final = b"/*"
"""The reading of `OPTIONS *`, which only routes for all paths match, such as those for `/**`."""

Respell = Callable[[bytes, Route], Iterable[bytes]]


class RefusedError(Exception):
    """No route may take a request; it is refused with `status`."""

    def __init__(self, status: int) -> None:
        self.status = status


def closes_by_conditions(routes: Sequence[Route]) -> bool:
    """Return whether a request can be left without a route for one of the `CLOSING_REASONS`."""
    has_catch_all = any(
        route.is_unconditional and not route.host_path.host and not route.host_path.path
        for route in routes
    )
    return not has_catch_all and any(
        conditions.allowed_networks
        or conditions.excluded_networks
        or conditions.field_conditions.certificate
        or conditions.unless
        for route in routes
        if (conditions := route.conditions) is not None
    )


def routes_of_readings(
    own_route: Route,
    path: bytes,
    route_of: Callable[[bytes], Route],
    respell: Respell,
    *,
    is_head: bool,
) -> Iterator[tuple[bytes, Route]]:
    """Yield each reading of `path` with its route, and the same for its other spellings.

    Args:
        own_route: the route for the normalised `path`.
        path: the path as the client has sent it.
        route_of: returns the route for a reading.
        respell: yields the spellings that restricting routes have for a reading with this route.
        is_head: each of them is also routed as a GET.

    Raises:
        TooManyReadingsError: the path cannot be judged.
        RefusedError: a `..` leads away from the paths that are published for the route's pool.
    """
    routes = {}
    for reading in _readings_at(own_route, path):
        route = routes[reading] = route_of(reading)
        yield reading, route
        spellings = [*respell(reading, route)]
        if is_head:
            spellings += [Respelled.of(each, is_also_get=True) for each in (reading, *spellings)]
        yield from ((each, route_of(each)) for each in spellings)
    # This comes last, because the caller stops at a refusal, which has its own status.
    if own_route.destination_names and has_double_dots(normalised_pattern(path)):
        _check_destinations(own_route, routes, path)


def _check_destinations(own_route: Route, routes: Mapping[bytes, Route], path: bytes) -> None:
    """Refuse a `path` with `..` unless the `routes` of its readings publish it for this pool."""
    if any(route.action is NOT_FOUND for route in routes.values()):
        raise RefusedError(404)
    # A plain `..` is resolved before the choice of a pool, so `/api/../shop` may change pools.
    is_hidden = has_double_dots(compared_path(path))
    own_pools = {pool.name for pool in own_route.pools}
    for reading, route in routes.items():
        if (is_hidden or not is_unresolved(reading)) and own_pools - {*route.destination_names}:
            raise RefusedError(403)


def strictest_route(
    own_route: Route, readings: Iterable[tuple[bytes, Route]], *, is_decided: bool
) -> tuple[Route, list[Route], bool]:
    """Return the route for a request with these `readings`, and the routes whose limits apply.

    The third result says that the request keeps `own_route`, and gets only that route's login.

    Args:
        is_decided: whether routes are checked for their conditions. If not, the first conditional
            route is returned, so that the caller searches again and checks them.

    Raises:
        RefusedError: the readings need different logins.
    """
    selected = own_route
    routes = [own_route]
    adds_login = False
    for reading, route in readings:
        if ends_search(route, is_decided=is_decided):
            return route, [], False
        routes.append(route)
        # `/staff/../x` does not go to the pool of `/staff`, as most backends would serve `/x`.
        if selected.login is None and route.login is not None and not is_unresolved(reading):
            selected = route
            is_same_request = isinstance(reading, Respelled) or route.has_added_login
            adds_login = is_same_request and route.shares_destination(own_route)

    # The request passes only one login, which has to be that of each reading that needs one.
    if not all(_has_login_of(selected, route) for route in routes):
        raise RefusedError(403)
    return selected, routes, adds_login


def ends_search(route: Route, *, is_decided: bool) -> bool:
    """Return whether `route` refuses, or has conditions that the caller has to check first."""
    return route.action.refuses or not (is_decided or route.is_unconditional)


def _has_login_of(route: Route, other: Route) -> bool:
    """Return whether `route` admits only clients that the login of `other`, if any, admits."""
    return other.login is None or (route.login is not None and route.login.key == other.login.key)


def outranks(rule: Route, route: Route) -> bool:
    """Return whether the path of `rule` is more specific than that of `route`.

    Of two different patterns, neither is known to be the narrower one, so the rule holds.
    """
    if rule.host_path.is_pattern and route.host_path.is_pattern:
        return rule.host_path.path != route.host_path.path
    return _specificity(rule) > _specificity(route)


def _specificity(route: Route) -> tuple[bool, bool, int]:
    host_path = route.host_path
    is_exact = host_path.is_exact and not route.is_bare_prefix_copy
    return is_exact, host_path.is_pattern, len(host_path.path.rstrip(b"/"))


def rule_of_wider_host(
    own_route: Route, wider_routes: Sequence[Route], accepts: Callable[[Route], bool] | None
) -> Route | None:
    """Return the route of a less specific host that closes the path in spite of `own_route`.

    That is a route with a more specific path, which keeps clients from a pool of `own_route`.

    Args:
        wider_routes: the routes of the less specific hosts that match the path, in their order.
        accepts: checks a route's conditions; None: the first conditional route is returned.

    Raises:
        RefusedError: both routes have a login, and the logins differ.
    """
    most_specific = own_route
    answer: Route | None = None  # It comes before the rule, such as a redirect to HTTPS.
    for index, rule in enumerate(wider_routes):
        if not outranks(rule, most_specific):
            continue
        if accepts is None and not rule.is_unconditional:
            return rule
        if accepts is not None and not accepts(rule):
            continue
        if not (rule.destination_names or rule.restricts_access):
            answer = answer or rule
        elif not _guards_pool_of(own_route, index, wider_routes):
            continue
        elif not rule.restricts_access:
            most_specific = rule  # An exception to the rules behind it.
        elif own_route.login is None or rule.action.refuses or _has_login_of(own_route, rule):
            return answer or _rule_above(rule, wider_routes[index + 1 :], accepts)
        else:
            raise RefusedError(403)
    return None


def _rule_above(
    rule: Route, later_routes: Sequence[Route], accepts: Callable[[Route], bool] | None
) -> Route:
    """Return `rule`, or the refusal of a still wider host that `rule` does not lift either.

    Raises:
        RefusedError: such a host asks for another login or for a certificate.
    """
    wider_routes = [route for route in later_routes if route.host_path.host != rule.host_path.host]
    stricter = rule_of_wider_host(rule, wider_routes, accepts) if rule.destination_names else None
    if stricter is None:
        return rule
    if not stricter.destination_names or (accepts is None and not stricter.is_unconditional):
        return stricter
    if stricter.filters.find(ClientCertificate) or not _has_login_of(rule, stricter):
        raise RefusedError(403)
    return rule


def _guards_pool_of(own_route: Route, index: int, routes: Sequence[Route]) -> bool:
    """Return whether `routes[index]` leads to a pool of `own_route`, or stands in front of one."""
    if routes[index].destination_names:
        return routes[index].shares_destination(own_route)
    for position, route in enumerate(routes):
        if route.shares_destination(own_route):
            return True
        if position > index and route.destination_names and route.is_unconditional:
            break
    return False


def _readings_at(route: Route, path: bytes) -> list[bytes]:
    """Return the readings of `path`, and those of what `route` sends after removing a prefix."""
    if path == ASTERISK_TARGET:
        return [_ANY_PATH]
    readings = readings_of(path)
    if is_ambiguous(path) and (prefix := _stripped_prefix(route) or _rewritten_prefix(route, path)):
        readings += [prefix + rest for rest in readings_of(_sent_path(route, path))]
    return list(dict.fromkeys(readings))


def is_edited_unsafely(route: Route, path: bytes) -> bool:
    """Return whether `route` would turn `path` into one whose readings have not been judged."""
    if path == ASTERISK_TARGET:
        return False  # It has no path to edit.
    if (rewrite := route.filters.find(Rewrite)) is not None:
        # `Rewrite` removes the dots, so `/api/..%2Fadmin` would name `/api/admin`.
        if has_double_dots(compared_path(path)):
            return True
        # A route that was selected for another spelling may not find its captures in the path.
        if rewrite.place.expression and not path_matches(
            *rewrite.place.pattern, compared_path(path)
        ):
            return True
        # A backend may take a first segment for a host, and the rest for a path that is not known.
        return not _rewritten_prefix(route, path) and any(
            reading.startswith(b"//") for reading in readings_of(_sent_path(route, path))
        )
    if prefix := _stripped_prefix(route):
        # A route that was selected for another reading may not find its prefix in the path.
        lacks_prefix = not compared_path(path).startswith(prefix)
        return lacks_prefix or may_leave_root(_sent_path(route, path))
    return False


def _sent_path(route: Route, path: bytes) -> bytes:
    return route.filters.backend_target(path).partition(b"?")[0]


def _rewritten_prefix(route: Route, path: bytes) -> bytes:
    """Return the prefix that a `rewrite` such as `/{1}` removes; empty if it does anything else."""
    if route.filters.find(Rewrite) is None:
        return b""
    normalised = compared_path(path)
    sent_path = _sent_path(route, path)
    return normalised.removesuffix(sent_path) if normalised.endswith(sent_path) else b""


def _stripped_prefix(route: Route) -> bytes:
    prefix_filter = route.filters.find(Prefix)
    return b"" if prefix_filter is None else prefix_filter.strip_prefix
