"""Reduces `X-Forwarded-Host` to one host on routes that involve a login service (forward auth).

These are routes with `auth`, and routes to the service's own pages. Behind other proxies the field
may list several hosts, some of them forged by the client. A backend must serve the same host that
the service has checked; see `core.protocols.http.public_host`.
"""

from collections.abc import Callable
from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.forwarded import ClientFacts
from meshlb.core.protocols.http.public_host import (
    HostPatterns,
    host_for_login,
    trusted_forwarded_host,
    with_forwarded_host,
)
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, FilteredRequest
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True)
class ForwardedHost(Filter):
    """Replaces the hosts that trusted proxies have stated by the result of `choose_host`."""

    choose_host: Callable[[ClientFacts, bytes, HostPatterns], bytes]
    """Returns the one host to pass on.

    It gets the client as trusted proxies describe it, its `Host`, and a function that returns the
    routes' host patterns that match a host.
    """

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not source.listener.trusted_proxies:
            # Only trusted proxies can state a host.
            return None
        if settings.auth is not None:
            return cls(host_for_login)  # The host that is reported to the login service.
        if not source.login_pools.isdisjoint(settings.pools):
            # The route leads to a login service. Keep the host that the outermost trusted proxy has
            # stated: that proxy may be asking the service about a host of its own.
            return cls(trusted_forwarded_host)
        return None

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        if not request.forwarding_headers:
            return lines
        host = self.choose_host(state.client_of(request), request.host, state.host_patterns_of)
        return with_forwarded_host(lines, host)

    def plan(self, draft: PlanDraft) -> None:
        """Add no step, because other filters already make Python write the request's head.

        On a route with `auth`, `Login` hands the request over to Python. On a route to a login
        service, `RequestHeaders` has Python write the head.
        """

    def explain(self) -> str:
        return "passes on only one forwarded host"
