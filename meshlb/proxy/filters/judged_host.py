"""Passes on only one host on the routes of a login service: the listener's option `login_host`.

These are routes with `auth`, whose backend must serve the host that the service has judged, and
routes to the service's own pages. See `core.protocols.http.judged_host`.
"""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.judged_host import (
    LoginHost,
    forwarded_host,
    judged_host,
    with_forwarded_host,
    with_only_host,
)
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, FilteredRequest
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True)
class JudgedHost(Filter):
    """Reduces the hosts that trusted proxies state to one; `has_auth`: to the judged one."""

    login_host: LoginHost
    has_auth: bool

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        is_concerned = settings.auth or not source.login_pools.isdisjoint(settings.pools)
        # Only trusted proxies can state a host.
        if not (source.listener.trusted_proxies and is_concerned):
            return None
        return cls(source.listener.login_host, has_auth=settings.auth is not None)

    def host_for_backend(self, state: FilteredRequest, request: RequestHead) -> bytes:
        """Return the `Host` that the backend gets, unless a header rule sets another."""
        if not self.has_auth:
            return request.host
        return judged_host(state.client_of(request), request.host, self.login_host) or request.host

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        if not request.forwarding_headers:
            return lines
        if self.has_auth:
            return with_only_host(lines, self.host_for_backend(state, request))
        # The proxy may be asking the service about a host of its own, so `Host` cannot replace it.
        return with_forwarded_host(lines, forwarded_host(state.client_of(request), self.login_host))

    def plan(self, draft: PlanDraft) -> None:
        """Add no step, because other filters already make Python write the request's head.

        On a route with `auth`, `Login` hands the request over to Python. On a route to a login
        service, `RequestHeaders` has Python write the head.
        """

    def explain(self) -> str:
        return "passes on only one forwarded host"
