"""Keeps a closed path closed, however a request spells it.

A path is closed by a route that refuses, or that requires a login or a certificate. Routes compare
one normalised form of a path, but a backend may read it differently: `/admin;v=1` and
`/x%2F..%2Fadmin` are `/admin` to some. So each of the `path_readings` is routed, and the strictest
of these routes wins. If none is stricter, the request keeps its own route and its bytes.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final
from urllib.parse import unquote_to_bytes

from meshlb.core.protocols.http.path_readings import (
    RouteSpelling,
    has_double_dots,
    is_ambiguous,
    is_unresolved,
    may_leave_root,
    readings_of,
)
from meshlb.core.protocols.http.paths import compared_path
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.rewrite import Rewrite
from meshlb.proxy.route_parts.host_path import ASTERISK_TARGET
from meshlb.proxy.routing.route import Route

CLOSING_REASONS: Final = ("from", "certificate or fields", "unless")
"""The reasons for skipping a route that close its path, if no later route takes the request."""

_ANY_PATH: Final = b"/*"
"""The reading of `OPTIONS *`, which only routes for all paths match, such as those for `/**`."""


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


def strictest_route(
    own_route: Route,
    path: bytes,
    spellings: Sequence[RouteSpelling],
    route_of: Callable[[bytes], Route],
    *,
    is_decided: bool,
) -> Route | None:
    """Return the route for a request at a listener that restricts access; None: refuse it.

    Args:
        own_route: the route for the normalised `path`.
        path: the path as the client has sent it.
        spellings: those of the access rules for the request's host.
        route_of: returns the route for a reading.
        is_decided: whether routes are checked for their conditions. If not, the first conditional
            route is returned, so that the caller searches again and checks them.

    Raises:
        TooManyReadingsError: the path cannot be judged.
    """

    def ends_search(route: Route) -> bool:
        return route.action.refuses or not (is_decided or route.is_unconditional)

    if ends_search(own_route) or not (spellings or is_ambiguous(path) or path == ASTERISK_TARGET):
        return own_route

    selected = own_route
    login_keys = set()  # Logins with the same `key` admit the same requests.
    for reading in _in_all_spellings(_readings_at(own_route, path), spellings):
        route = route_of(reading)
        if ends_search(route):
            return route
        if route.login is not None:
            login_keys.add(route.login.key)
            # `/staff/../x` does not go to the pool of `/staff`, as most backends would serve `/x`.
            if selected.login is None and not is_unresolved(reading):
                selected = route

    # The request passes only one login, which has to be that of each reading that needs one.
    if selected.login is not None:
        login_keys.discard(selected.login.key)
    return None if login_keys or _is_edited_unsafely(selected, path) else selected


def _readings_at(route: Route, path: bytes) -> list[bytes]:
    """Return the readings of `path`, and those of what `route` sends after removing a prefix."""
    if path == ASTERISK_TARGET:
        return [_ANY_PATH]
    readings = readings_of(path)
    if is_ambiguous(path) and (prefix := _stripped_prefix(route) or _rewritten_prefix(route, path)):
        readings += [prefix + rest for rest in readings_of(_sent_path(route, path))]
    return list(dict.fromkeys(readings))


def _in_all_spellings(
    readings: Sequence[bytes], spellings: Sequence[RouteSpelling]
) -> Iterator[bytes]:
    """Yield the `readings`, and then each in those of the `spellings` that fit it."""
    yield from readings
    for reading in readings if spellings else ():
        decoded = unquote_to_bytes(reading)
        yield from filter(None, (spelling.respell(reading, decoded) for spelling in spellings))


def _is_edited_unsafely(route: Route, path: bytes) -> bool:
    """Return whether `route` would turn `path` into one whose readings have not been judged."""
    if path == ASTERISK_TARGET:
        return False  # It has no path to edit.
    if route.filters.find(Rewrite) is not None:
        # `Rewrite` removes the dots, so `/api/..%2Fadmin` would name `/api/admin`.
        if has_double_dots(compared_path(path)):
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
