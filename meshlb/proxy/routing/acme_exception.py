"""Lets a certificate authority's HTTP-01 challenge past a redirect to HTTPS (RFC 8555 8.3).

An application with certbot may need its certificate before it is reachable by TLS. So a challenge
is not redirected, but gets the route to which the redirect would lead. That is an exception to a
check, and as narrow as its reason: it covers only what a CA sends, and never reaches a pool that
wants a client certificate, or whose listener refuses the client's address.
`actions.acme_challenge` answers the node's own challenges.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from meshlb.config.schema import ListenerSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.net.tls.to_clients import ServerTls
from meshlb.proxy.actions.acme_challenge import acme_token_of
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.route_parts.host_path import host_of
from meshlb.proxy.routing.route import Route
from meshlb.records import dataclass

HTTPS_PORT: Final = 443


class ListenerRoutes(Protocol):
    """The routes of a listener; `route_matching.RouteTable` implements this."""

    def select_route(self, request: RequestHead, *, client: bytes, secure: bool) -> Route:
        """Return the route that handles `request`."""

    def routes_at(self, request: RequestHead) -> Sequence[Route]:
        """Return the routes that may take `request` by its host and path, for whichever client."""

    def is_address_refusal(self, route: Route) -> bool:
        """Return whether `route` is the one with which the address rules refuse a request."""


class HttpsListener(NamedTuple):
    """An HTTP listener that terminates TLS."""

    settings: ListenerSettings
    tls: ServerTls
    routes: ListenerRoutes

    def route_without_certificate(self, request: RequestHead, client: bytes) -> Route | None:
        """Return the route that a client without a certificate gets.

        Return None if the client may need a certificate, or if the listener refuses its address.
        """
        check = self.tls.client_check_of(host_of(request.host))
        # `bytes` drops any certificate that the client has shown to another listener.
        route = self.routes.select_route(request, client=bytes(client), secure=True)
        is_closed = check.client_ca and (check.client_verify == "required" or not route.pools)
        return None if is_closed or self.routes.is_address_refusal(route) else route


def redirects_challenge(route: Route, request: RequestHead) -> bool:
    """Return whether `request` is one that a CA sends, and `route` only moves it to HTTPS."""
    action = route.action
    return (
        type(action) is Redirect
        and bool(acme_token_of(request))
        and request.method in (b"GET", b"HEAD")
        and request.body.length == 0
        and not request.upgrade
        # A redirect that would loop for a client with TLS is one that only switches to HTTPS.
        and action.would_loop(request, secure=True)
    )


@dataclass(frozen=True, slots=True)
class HttpsTargets:
    """Finds out where the redirects to HTTPS of one listener lead.

    Attributes:
        source: the listener that redirects.
        https_listeners: returns all listeners in force that terminate TLS.
    """

    source: ListenerSettings
    https_listeners: Callable[[], Iterable[HttpsListener]]

    def route_for_challenge(
        self, request: RequestHead, client: bytes, later_routes: Sequence[Route]
    ) -> Route | None:
        """Return the route that gets a challenge; None if it is redirected like other requests.

        Args:
            later_routes: the routes of `source` with the redirect's host and path that accept the
                request.
        """
        own_routes = [
            route for route in later_routes if route.pools and not route.needs_certificate
        ]
        listeners = self._reachable_listeners()
        if at_https_port := [each for each in listeners if each.settings.bind.port == HTTPS_PORT]:
            listeners = at_https_port
        elif _is_behind_proxy(self.source):
            # If TLS ends at the proxy in front, the redirect leads back here. But that proxy may
            # also forward port 443 to a listener that expects a proxy.
            proxied = [each for each in listeners if _is_behind_proxy(each.settings)]
            if own_route := _first_open_route(own_routes, proxied, request, client):
                return own_route

        # If port 443 is forwarded, only the certificates tell to which listener.
        host = host_of(request.host)
        named = [each for each in listeners if each.tls.has_certificate_for(host)]
        for listener in named or listeners:
            route = listener.route_without_certificate(request, client)
            if route is not None and route.pools:
                return route
        return _first_open_route(own_routes, listeners, request, client)

    def _reachable_listeners(self) -> list[HttpsListener]:
        """Return the listeners that a client of `source` may reach under the same host name."""
        source = self.source.bind
        at_same_address = []
        others = []
        for listener in self.https_listeners():
            settings = listener.settings
            if settings.scope != self.source.scope:  # It belongs to another Kubernetes Gateway.
                continue
            if replace(settings.bind, port=source.port).meets(source):
                at_same_address.append(listener)
            # A name may have an address of each IP version, and a proxy may forward to any address.
            elif (":" in settings.bind.host) != (":" in source.host) or settings.proxy_protocol:
                others.append(listener)
        return at_same_address or others


def _is_behind_proxy(listener: ListenerSettings) -> bool:
    return bool(listener.trusted_proxies or listener.proxy_protocol)


def _first_open_route(
    routes: Sequence[Route], listeners: Sequence[HttpsListener], request: RequestHead, client: bytes
) -> Route | None:
    """Return the first of `routes` whose pools none of `listeners` closes to the client."""
    closed_pools = {
        pool.name
        for listener in listeners
        if listener.route_without_certificate(request, client) is None
        for route in listener.routes.routes_at(request)
        for pool in route.pools
    }
    open_routes = (
        route for route in routes if closed_pools.isdisjoint(pool.name for pool in route.pools)
    )
    return next(open_routes, None)
