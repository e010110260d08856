"""Serves a node's dashboard, or its metrics, on a route of a listener, read-only.

The route keeps its host, path and conditions, and with them its place among the other routes. Its
action takes only GET and HEAD of the permitted paths of the admin API, such as `/v1/status`, and
leaves other requests to the next route. The admin token is added by a header rule.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, ClassVar, Final

from meshlb.config.loader import read_token
from meshlb.config.schema import AdminSettings, RouteSettings
from meshlb.config.schema.route import METRICS_PAGE
from meshlb.config.values.kinds import HeaderFields
from meshlb.core.protocols.http.paths import compared_path, plain_path
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.actions.action import Action
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.plans.facts import Fact, Piece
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
    """Forwards to the admin API, which `pool` stands for: the option `status_page`.

    Attributes:
        paths: the paths that it serves; None: all paths of its route, as for the metrics.
    """

    pool: Pool
    paths: frozenset[bytes] | None = None

    never_skips: ClassVar[bool] = False

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Action | None:
        if not settings.status_page:
            return None
        if settings.redirect is not None:
            return _ToDashboard(settings.redirect.encode(), settings.redirect_status)
        if (pool := source.internal_pool_of(settings)) is None:
            return None
        if settings.status_page == METRICS_PAGE:
            return cls(pool)
        paths = (_prefix_of(settings) + path for path in _EXPOSED_PATHS)
        return cls(pool, frozenset(plain_path(path.encode()) for path in paths))

    def skip_reason(self, request: RequestHead, *, secure: bool) -> str:
        if request.method not in (b"GET", b"HEAD"):
            return "method"
        if self.paths is None:
            return ""
        # The admin API gets the path with its repeated slashes, so it has to be permitted as it is.
        path = request.target.partition(b"?")[0]
        is_permitted = plain_path(path) in self.paths and compared_path(path) in self.paths
        return "" if is_permitted else "path"

    def skip_facts(self) -> list[Piece]:
        return [Piece(Fact.METHOD), Piece(Fact.TARGET)]

    def explain(self) -> str:
        return "shows the status of this node"


class _ToDashboard(Redirect):
    """Redirects `/status` to `/status/`, where the dashboard is, and skips all other paths."""

    __slots__ = ()

    def skip_reason(self, request: RequestHead, *, secure: bool) -> str:
        path = compared_path(request.target.partition(b"?")[0])
        return "" if path + b"/" == plain_path(self.url) else "path"

    def skip_facts(self) -> list[Piece]:
        return [Piece(Fact.TARGET)]


def with_status_pages(
    routes: tuple[RouteSettings, ...], admin: AdminSettings
) -> Iterator[RouteSettings]:
    """Yield `routes`, with the options by which each `status_page` route reaches the admin API."""
    for route in routes:
        if not route.status_page:
            yield route
            continue

        options = _options_for_admin_api(route, admin)
        if route.status_page == METRICS_PAGE:
            yield route.model_copy(update={"rewrite": "/metrics", **options})
            continue
        prefix = _prefix_of(route)
        if prefix:
            # `/status/*` does not match `/status`.
            path = route.path if route.path in (prefix, f"{prefix}*") else prefix
            redirect = {"redirect": f"{prefix}/", "redirect_status": 307}
            yield route.model_copy(update={"path": path, **redirect})
        yield route.model_copy(update={"exact": False, "strip_prefix": prefix or None, **options})


def _prefix_of(route: RouteSettings) -> str:
    return (route.path or "").rstrip("/*")


def _options_for_admin_api(route: RouteSettings, admin: AdminSettings) -> dict[str, Any]:
    added_fields = [("Host", "127.0.0.1"), (READ_ONLY_FIELD, "1")]
    if admin.token_file is not None:
        # If the token cannot be read, the page itself says that it is missing.
        with contextlib.suppress(ValueError):
            added_fields.append(("Authorization", f"Bearer {read_token(admin.token_file)}"))
    headers = route.headers.model_copy(
        update={"set_request": HeaderFields(added_fields), "remove_request": _CROSS_SITE_FIELDS}
    )
    # The admin API needs no header of a login service, and `Authorization` would replace the token.
    auth = None if route.auth is None else route.auth.model_copy(update={"fields": ()})
    return {"headers": headers, "auth": auth, "map_locations": False}
