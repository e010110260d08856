"""Lists, for each pool, the headers that clients must not freely send to it on any route.

`config.schema.guarded_fields` says what the routes of one listener or site guard. This module joins
that for all of them, and for all pools of one Kubernetes Service. `filters.field_guard` applies it.
"""

from collections.abc import Iterator, Mapping

from meshlb.config.schema import RouteSettings, Settings
from meshlb.config.schema.guarded_fields import (
    PoolFields,
    fields_by_closed_host,
    fields_guarded_by,
    fields_set_by,
)
from meshlb.config.schema.sites import NO_SITES
from meshlb.config.values.kinds import ServicePort
from meshlb.core.protocols.http.overrides import URL_OVERRIDES
from meshlb.model import PoolName
from meshlb.proxy.route_parts.host_path import host_matches, host_of

GuardedFields = Mapping[PoolName, frozenset[bytes]]
"""The guarded headers of each pool that has any: `{"api": {b"client-cert"}}`."""


def guarded_fields_of(settings: Settings) -> GuardedFields:
    """Return the guarded headers of all pools."""
    by_application: dict[str, frozenset[bytes]] = {}
    for pool, names in set(_guarded_by_routes(settings)):
        application = _application_of(pool, settings)
        known = by_application.get(application)
        by_application[application] = names if known is None else known | names
    if not by_application:
        return {}
    # Without `X-Original-URL`, a login service would judge its own host.
    for application in {_application_of(pool, settings) for pool in _login_services(settings)}:
        by_application[application] = by_application.get(application, frozenset()) - URL_OVERRIDES
    return {
        pool: found
        for pool in settings.pools
        if (found := by_application.get(_application_of(pool, settings)))
    }


def application_of(pool: PoolName, source: object, *, is_of_site: bool = False) -> str:
    """Return a name that all pools of one Kubernetes Service share; other pools have their own.

    `source` is the pool's `discover`.
    """
    if isinstance(source, ServicePort):
        return f"{source.namespace}/{source.service}"
    # The name of a site's pool begins with `NAMESPACE_SERVICE_`, an external one's with `_HOST_`.
    return "/".join(pool.split("_")[:2]) if is_of_site or pool.startswith("_") else pool


def _application_of(pool: PoolName, settings: Settings) -> str:
    source = settings.pools[pool].discover if pool in settings.pools else None
    return application_of(pool, source, is_of_site=pool in settings.sites.pools)


def _guarded_by_routes(settings: Settings) -> Iterator[PoolFields]:
    for site in settings.sites.hosts.values():
        yield from site.guarded_fields
    for listener in settings.listeners:
        if listener.protocol != "http":
            continue
        yield from fields_guarded_by((*listener.routes, RouteSettings(pool=listener.pool)))
        sites = settings.sites.in_scope(listener.scope) if listener.ingress else NO_SITES
        if names := frozenset(fields_set_by(listener.headers)):
            yield from ((pool, names) for pool in (*listener.pools, *sites.pools))
        # The configured routes also close paths of the sites, because they are tried first.
        for host, overrides in fields_by_closed_host(listener.routes).items():
            keys = sites.keys_to_try(host, has_tls=listener.tls is not None)
            pools = (
                [pool for key in keys for pool in sites.hosts[key].pools] if host else sites.pools
            )
            yield from ((pool, frozenset(overrides)) for pool in pools)


def _login_services(settings: Settings) -> Iterator[PoolName]:
    """Yield the pools that `auth` names, and those that get its requests by way of a listener."""
    configured = [route for listener in settings.listeners for route in listener.routes]
    logins = {route.auth for route in configured if route.auth is not None}
    logins.update(*(site.logins for site in settings.sites.non_simple.values()))
    yield from (auth.pool for auth in logins)

    protected = {pool for route in configured if route.auth for pool in route.pools}
    scopes = [settings.sites.in_scope(scope) for scope in {x.scope for x in settings.listeners}]
    for pool, authority, target in {(auth.pool, auth.host or "", auth.path) for auth in logins}:
        host = host_of(authority.encode())
        path = target.partition("?")[0]
        routes = [route for route in configured if route.auth is None]
        for sites in scopes if host else ():
            if key := sites.best_match(host.decode()):
                routes += (route for route in sites.hosts[key].routes if route.auth is None)
        taking = [route for route in routes if _names_service(route, host, path, protected)]
        # A service that is asked directly, at `/api/verify`, has nothing to do with a route for
        # `/api`. If a request for it does take such a route, `filters.field_guard` judges that.
        if not _leads_to_listener(pool, settings):
            taking = [
                route
                for route in taking
                if (route.host or "").lower().encode() == host != b""
                or _path_prefix(route) == path.rstrip("/")
            ]
        longest = max(map(len, map(_path_prefix, taking)), default=0)
        for route in taking:
            if len(_path_prefix(route)) == longest:
                yield from route.pools


def _leads_to_listener(pool: PoolName, settings: Settings) -> bool:
    """Return whether a backend of `pool` is evidently one of this node's listeners."""
    own = {
        (host, each.bind.port)
        for each in settings.listeners
        for host in (("127.0.0.1", "::1") if each.bind.is_wildcard else (each.bind.host,))
    }
    backends = settings.pools[pool].backends if pool in settings.pools else ()
    return any((each.address.host, each.address.port) in own for each in backends)


def _names_service(route: RouteSettings, host: bytes, path: str, protected: set[PoolName]) -> bool:
    """Return whether `route` is written for a login service's `host`, if it has one, or `path`.

    A route for all requests is not. Nor is one for `/api` of a pool in `protected`, which is behind
    a login service, merely because that service is asked at `/api/verify`.
    """
    prefix = _path_prefix(route)
    if not (route.pools and path.startswith(prefix)):
        return False
    if host and route.host:
        return host_matches(route.host.lower().encode(), host)
    return bool(prefix) and (prefix == path.rstrip("/") or protected.isdisjoint(route.pools))


def _path_prefix(route: RouteSettings) -> str:
    return (route.path or "").partition("*")[0].rstrip("/")
