"""Serves a node's dashboard, or its metrics, on a route of a listener, read-only.

Such a route is expanded into one route for each permitted path of the admin API, such as
`/v1/status`. These routes accept only GET and HEAD, and add the admin token. A route for metrics
stays one route, which is rewritten to `/metrics`.
"""

import contextlib
from collections.abc import Iterator
from typing import Final, Self

from meshlb.config.loader import read_token
from meshlb.config.outranked_refusals import CONDITIONS_ON_CLIENTS, is_refusal
from meshlb.config.schema import AdminSettings, RouteSettings
from meshlb.config.schema.declarations import keys_in_use
from meshlb.config.schema.route import METRICS_PAGE
from meshlb.config.values.kinds import HeaderFields
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.paths import plain_path
from meshlb.proxy.actions.action import Action
from meshlb.proxy.route_parts.host_path import HostPath, host_path_of
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass
from meshlb.upstream.pool import Pool

READ_ONLY_FIELD: Final = "Meshlb-Reader"
"""The header field that tells the dashboard that its browser has read-only access."""

_EXPOSED_PATHS: Final = (
    *("/", "/v1/status", "/v1/members", "/v1/pools", "/v1/pins", "/v1/traffic", "/v1/explain"),
    *("/v1/events", "/v1/listeners"),
)
"""The paths of the admin API that a status page exposes."""
_CROSS_SITE_FIELDS: Final = ("Cookie", "Origin", "Sec-Fetch-Site")
"""The fields by which the admin API recognises requests from other sites, which it refuses.

Read-only requests are harmless, so the fields are removed.
"""


@dataclass(frozen=True, slots=True, eq=False)
class StatusPage(Action):
    """Forwards to the admin API, which `pool` stands for: the option `status_page`."""

    pool: Pool

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        pool = source.internal_pool_of(settings) if settings.status_page else None
        return None if pool is None else cls(pool)

    def explain(self) -> str:
        return "shows the status of this node"


def with_status_pages(
    routes: tuple[RouteSettings, ...], admin: AdminSettings, *, first_route_wins: bool = False
) -> Iterator[RouteSettings]:
    """Yield `routes`, with each `status_page` route expanded into one route per permitted path."""
    for index, route in enumerate(routes):
        if not route.status_page:
            yield route
            continue

        # `status_page` is true for the dashboard, or `METRICS_PAGE` for the metrics.
        prefix = (route.path or "").rstrip("/*")
        if prefix and route.status_page != METRICS_PAGE:
            # Redirect `/status` to `/status/`, where the dashboard is.
            redirect_options = {
                "redirect": f"{prefix}/",
                "redirect_status": 307,
                "status_page": False,
            }
            yield route.model_copy(update={"path": prefix, "exact": True, **redirect_options})

        added_fields = [("Host", "127.0.0.1"), (READ_ONLY_FIELD, "1")]
        if admin.token_file is not None:
            # If the token cannot be read, the page itself says that it is missing.
            with contextlib.suppress(ValueError):
                added_fields.append(("Authorization", f"Bearer {read_token(admin.token_file)}"))
        headers = route.headers.model_copy(
            update={"set_request": HeaderFields(added_fields), "remove_request": _CROSS_SITE_FIELDS}
        )
        common_options = {"headers": headers, "method": ("GET", "HEAD"), "map_locations": False}

        if route.status_page == METRICS_PAGE:
            yield route.model_copy(update={"rewrite": "/metrics", **common_options})
            continue
        for path in _EXPOSED_PATHS:
            refusals = (
                [] if first_route_wins else [*_outranking_refusals(routes, index, prefix + path)]
            )
            if not all(map(_has_conditions, refusals)):
                continue  # The path is closed to everybody.
            yield from refusals
            path_options = {
                "path": f"{prefix}{path}",
                "exact": True,
                "strip_prefix": prefix or None,
            }
            yield route.model_copy(update=path_options | common_options)


def _outranking_refusals(
    routes: tuple[RouteSettings, ...], page_index: int, path: str
) -> Iterator[RouteSettings]:
    """Yield an exact copy for `path` of each refusal that is tried before the page's route.

    The routes that a page is expanded into are exact, and would otherwise win over these refusals.
    """
    page = routes[page_index]
    for index, route in enumerate(routes):
        if (
            is_refusal(route)
            and (host_path := host_path_of(route)).host == host_path_of(page).host
            and _matches_path(host_path, plain_path(path.encode()))
            and _rank(route, index) > _rank(page, page_index)
        ):
            yield route.model_copy(update={"path": path, "path_regex": None, "exact": True})


def _matches_path(host_path: HostPath, path: bytes) -> bool:
    if host_path.is_exact:
        return host_path.path == path
    if host_path.expression is not None:
        return host_path.expression.groups_in(path) is not None
    if host_path.wildcard_pieces:
        return path_patterns.matches(host_path.wildcard_pieces, path)
    return (path + b"/").startswith(host_path.path.rstrip(b"/") + b"/")


def _rank(route: RouteSettings, index: int) -> tuple[int, ...]:
    """Return a value that is greater for the route of a host that is tried first."""
    host_path = host_path_of(route)
    prefix = host_path.path if host_path.is_string_prefix else host_path.path.rstrip(b"/")
    by_path = host_path.is_exact, host_path.is_pattern, len(prefix), not host_path.is_string_prefix
    return *by_path, _has_conditions(route), -index


def _has_conditions(route: RouteSettings) -> bool:
    """Return whether `route` has conditions other than its host and path."""
    return not CONDITIONS_ON_CLIENTS.isdisjoint(keys_in_use(route))
