"""Warns of a route that seems to block some addresses on the whole listener, but does not.

The most specific route wins, and the host counts first. So this refusal does not hold at
`shop.example`:

    { from = ["198.51.100.9"], refuse = 403 },
    { host = "shop.example", pool = "shop" },

A refusal with a more specific path does hold there, if the pool is the same; see `closed_paths`.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from meshlb.config.schema import RouteSettings, Settings
from meshlb.config.schema.declarations import keys_in_use
from meshlb.config.schema.route import FURTHER_CONDITIONS
from meshlb.core.networks import Networks
from meshlb.core.protocols.http import path_patterns

_PATTERN_FOR_ALL_PATHS: Final = "/**"
_ALL_PATHS: Final = (None, "/", "/*", _PATTERN_FOR_ALL_PATHS)
_CONDITIONS_ON_CLIENTS: Final = frozenset(FURTHER_CONDITIONS) - {"host_regex", "path_regex"}

_NumberedRoutes = Sequence[tuple[int, RouteSettings]]


def warnings(settings: Settings) -> Iterator[str]:
    """Yield a line for each refusal of addresses, for all paths, that a host's route outranks."""
    for number, listener in enumerate(settings.listeners):
        if listener.first_route_wins:
            continue
        by_host: dict[tuple[str | None, str | None], list[tuple[int, RouteSettings]]] = {}
        for index, route in enumerate(listener.routes):
            by_host.setdefault((route.host, route.host_regex), []).append((index, route))

        for index, refusal in enumerate(listener.routes):
            if not _blocks_addresses_on_all_paths(refusal):
                continue
            open_hosts = (
                host or host_regex
                for (host, host_regex), routes in by_host.items()
                if _is_more_specific(host, host_regex, than=refusal)
                and _has_open_route(routes, refusal, listener.pool)
            )
            if (host := next(open_hosts, None)) is not None:
                yield (
                    f'listener[{number}].routes[{index}]: does not refuse requests for "{host}",'
                    " because a route with that host wins; to refuse addresses on all hosts, set"
                    " `not_from` under [[listener]], or `from` for the only ones to admit"
                )


def _is_refusal(route: RouteSettings) -> bool:
    """Return whether `route` answers with an error status."""
    return route.refuse is not None or (route.answer is not None and route.answer.status >= 400)


def _blocks_addresses_on_all_paths(route: RouteSettings) -> bool:
    is_for_all_paths = route.path in _ALL_PATHS and route.path_regex is None and not route.exact
    # The refusal of one exact host cannot be outranked by another host.
    is_for_many_hosts = route.host_regex is None and (route.host or "*").startswith("*")
    has_networks = bool(route.from_ or route.not_from)
    return _is_refusal(route) and has_networks and is_for_all_paths and is_for_many_hosts


def _is_more_specific(host: str | None, host_regex: str | None, *, than: RouteSettings) -> bool:
    """Return whether routes with this host are tried before `than`, for some of its requests."""
    if than.host is None:
        return host is not None or host_regex is not None
    stars, _, domain = than.host.partition(".")
    if host is None or host == than.host or not host.endswith(f".{domain}"):
        return False
    labels = host.removesuffix(f".{domain}")
    if stars == "**":  # Hosts with a `*` anywhere but in their first label come later.
        return "*" not in labels.removeprefix("**").removeprefix("*")
    return not ("." in labels or "*" in labels)


def _has_open_route(routes: _NumberedRoutes, refusal: RouteSettings, pool: str | None) -> bool:
    """Return whether one of a host's `routes` serves the addresses that `refusal` is meant for."""
    copies = [(index, route) for index, route in routes if _refuses_as_many(route, refusal)]
    return any(
        not (_is_refusal(route) or _leaves_out(route, refusal))
        # A pattern is more specific than a prefix, so it keeps guarding the listener's `pool`.
        and not (
            pool in route.pools
            and _comes_first(refusal, route, is_above=False)
            and refusal.path == _PATTERN_FOR_ALL_PATHS
        )
        and not any(_comes_first(copy, route, is_above=at < index) for at, copy in copies)
        for index, route in routes
    )


def _refuses_as_many(route: RouteSettings, refusal: RouteSettings) -> bool:
    """Return whether `route` refuses at least the clients that `refusal` does."""
    conditions = _CONDITIONS_ON_CLIENTS & keys_in_use(route) - {"from", "not_from"}
    return (
        _is_refusal(route)
        and all(getattr(route, key) == getattr(refusal, key) for key in conditions)
        and (not route.from_ or _covers(route.from_, refusal.from_))
        and (not route.not_from or _covers(refusal.not_from, route.not_from))
    )


def _leaves_out(route: RouteSettings, refusal: RouteSettings) -> bool:
    """Return whether the networks of `route` exclude all clients that `refusal` is meant for."""
    served, refused = Networks.of(route.from_), Networks.of(refusal.from_)
    if served and refused and not served.overlaps(refused):
        return True
    return _covers(refusal.not_from, served) or _covers(route.not_from, refused)


def _covers(outer: Sequence[str], inner: Sequence[str]) -> bool:
    """Return whether there are `inner` networks, and all of them are within `outer`."""
    return bool(inner) and Networks.of(outer).covers(Networks.of(inner))


def _comes_first(copy: RouteSettings, route: RouteSettings, *, is_above: bool) -> bool:
    """Return whether `copy` is tried before `route`, a route of the same host, for all its paths.

    Args:
        is_above: `copy` stands before `route` in the file.
    """
    if _paths_of(copy) == _paths_of(route):
        # A route without conditions is tried last, wherever it stands.
        return is_above or _CONDITIONS_ON_CLIENTS.isdisjoint(keys_in_use(route))
    if copy.path != _PATTERN_FOR_ALL_PATHS or route.exact:
        return False
    # Patterns are tried in the order of the file, and before all prefixes.
    is_pattern = route.path_regex is not None or path_patterns.is_pattern(route.path or "")
    return is_above or not is_pattern


def _paths_of(route: RouteSettings) -> tuple[str, str | None, bool]:
    return (route.path or "").rstrip("/"), route.path_regex, route.exact
