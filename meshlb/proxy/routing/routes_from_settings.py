"""Creates the routes of a listener from its settings, and knows the pools behind them.

It also adds routes that are not configured: for ACME's HTTP-01 challenges, and for the *bare
prefix* `/app` of a route that strips `/app`, so that browsers can be redirected to `/app/`.

A *site* holds the routes of one host from Kubernetes objects. When only sites change, the routes of
all other hosts are reused, and with them their fast-path plans and cached decisions.

`ListenerPools` finds the pools, builds the splits, the listener's *own* (configured) routes and
those of the sites, and joins them in a `RouteTable`. With sites, a request tries ACME challenges,
the own routes, the sites for its host, and last the listener's `pool`. A site's *key* is its host
or wildcard. The *completing* routes are those for bare prefixes.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from types import MappingProxyType

from meshlb.config.changes import SitesChange
from meshlb.config.schema import (
    AdminSettings,
    ListenerSettings,
    RouteSettings,
)
from meshlb.config.schema.client_checks import ChecksByHost
from meshlb.config.schema.route import SplitHeaderSettings, UnlessSettings
from meshlb.config.schema.sites import NO_SITES, Site, Sites
from meshlb.config.schema.tls import SniSettings
from meshlb.config.values.pool_weights import FixedShares, PoolWeights
from meshlb.core.affinity.split import Split, Splits
from meshlb.core.affinity.table import ClosedTable
from meshlb.core.configuration.acme_schedule import ChallengeResponse
from meshlb.core.load.rate_limits import Limit, LimitPlan, Limits
from meshlb.core.protocols.http.request import SHARED_MARK
from meshlb.core.protocols.tls.names_and_tickets import ServerNames
from meshlb.counters import ListenerCounters
from meshlb.model import PoolName
from meshlb.net.connection_rate import connection_limit_of, limit_id_of
from meshlb.proxy.actions.acme_challenge import CHALLENGES_PATH, AcmeChallenge
from meshlb.proxy.actions.choice import action_of
from meshlb.proxy.actions.status_page import with_status_pages
from meshlb.proxy.filters.chain import FilterChain
from meshlb.proxy.filters.cors import Cors
from meshlb.proxy.filters.order import filters_of, in_order
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.tracing import Tracing
from meshlb.proxy.logins.password_check import Users
from meshlb.proxy.rewriting.certificate_fields import IdentityFields
from meshlb.proxy.route_parts.place import RoutePlace, host_of, is_for, name_of, place_in
from meshlb.proxy.route_parts.route_source import MakeOwn, RouteSource
from meshlb.proxy.routing.conditions import FieldConditions, RouteConditions, UnlessConditions
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import Paths, PlaceMatcher, RouteTable
from meshlb.text.host_port import in_brackets
from meshlb.upstream.pool import Pool

_HEALTH_CHECK = RouteSettings.model_validate({"path": "/healthz", "exact": True, "answer": {}})
"""The route for a cloud's load balancer, at hosts without a site of their own.

It precedes the catch-all site, or one namespace could make all nodes fail this health check.
"""


class ListenerPools:
    """The pools and routes that answer the clients of one listener.

    Attributes:
        by_server_name: the rules by which TLS is passed through, by the name in the ClientHello.
        routes: the pools for HTTP requests, by host and path.
        every: all of these pools, by their names.
        cookie_names: the load-balancer cookies of the pools that the listener itself names.
        splits: the splits of the routes; those with the same weights share one.
        own: the routes of a forward proxy, which has no pools; otherwise None.
        limit: limits the rate at which each client opens connections; None: there is no limit.
        passes_through: TLS is passed through for some names; see `passed_through`.
        has_new_access_rules: a site that has changed may refuse clients that were admitted before.
        outdated: how many routes of `before` are no longer used.
        lineage: a token that stays the same while only sites change, so that caches can be kept.
    """

    def __init__(
        self,
        settings: ListenerSettings,
        pools: Mapping[PoolName, Pool],
        *,
        own: RouteTable | None = None,
        challenges: Mapping[str, Sequence[ChallengeResponse]] = MappingProxyType({}),
        make_own: MakeOwn | None = None,
        limits: Limits | LimitPlan | None = None,
        users: Mapping[Path, Users] = MappingProxyType({}),
        admin: AdminSettings | None = None,
        splits: Splits | None = None,
        sites: Sites = NO_SITES,
        before: "tuple[ListenerPools, SitesChange] | None" = None,
        identity_fields: IdentityFields = MappingProxyType({}),
    ) -> None:
        """Find the pools that `settings` name.

        Args:
            pools: all configured pools.
            challenges: the responses to ACME challenges, see `acme_schedule`.
            make_own: see `MakeOwn`; None: these routes have no pool.
            limits: the limits of this process; None: the listener has limits of its own.
            admin: the settings of the admin API, which has the dashboard.
            splits: the state of this process's splits; None: the listener serves nobody.
            sites: served if the listener has `ingress`.
            before: what the listener uses now, and all that has changed since.
        """
        self.own = own
        self.limit = connection_limit_of(settings, limits) if limits is not None else None
        self._sites = sites = sites.in_scope(settings.scope) if settings.ingress else NO_SITES
        self._find_pools(settings, pools)
        self._login_pools = _login_pools(settings, sites)
        self._identity_fields = identity_fields
        self._checks = None if settings.tls is None else ChecksByHost(settings.tls, sites)
        has_new_checks = before is not None and self._identifies_otherwise(before[0])
        before = None if has_new_checks else before  # The plans of all routes depend on these.
        old, stale = (None, set()) if before is None else (before[0], self._stale_pools(*before))
        self.lineage: object = object() if old is None else old.lineage
        self._make_splits(settings, pools, splits or Splits(ClosedTable()), old, stale)
        source = RouteSource(
            listener=settings,
            pools=pools,
            splits=self.splits,
            make_own=make_own,
            limits=limits or Limits(),
            users=users,
            login_pools=self._login_pools,
            identity_fields=identity_fields,
        )
        if old is not None and stale.isdisjoint(settings.pools):
            self._own_routes: list[Route] = old._own_routes
            self._nowhere: Route = old._nowhere
            self._probed: list[Route] = old._probed
        else:
            self._make_own_routes(source, admin or AdminSettings())
        self._make_sites(source, before, stale, has_new_checks=has_new_checks)
        self.routes = own or self._table(settings, challenges)
        self.routes.request_limit = _request_limit_of(settings, source.limits)
        self.routes.use_pools(self.every)
        self.routes.tls_hosts = self._checks or None

    def _find_pools(self, settings: ListenerSettings, pools: Mapping[PoolName, Pool]) -> None:
        self._settings = settings
        self.by_server_name = ServerNames({name: sni for sni in settings.sni for name in sni.names})
        sites = self._sites
        self.every = {name: pools[name] for name in (*settings.pools, *sites.pools)}
        self.has_sites = bool(sites.hosts)
        self.cookie_names = self._cookie_names_of(settings.pools)
        passed = (site.passthrough for site in sites.special.values() if settings.tls is not None)
        self.passes_through = bool(settings.sni) or any(passed)

    def _stale_pools(self, old: "ListenerPools", change: SitesChange) -> set[PoolName]:
        """Return the names of the pools whose routes in `old` have to be rebuilt."""
        return {*change.pools, *(old._login_pools ^ self._login_pools)} & old.every.keys()

    def _identifies_otherwise(self, old: "ListenerPools") -> bool:
        """Return whether sites have changed the checks of client certificates, or their headers."""
        was, now = ({} if each._checks is None else each._checks.of_sites for each in (old, self))
        # A new host may escape a wildcard's certificate check, and a removed one fall under it.
        has_patterns = any(not host or "*" in host for host in now)
        claimed = ({*filter(each.claims, each.hosts)} for each in (old._sites, self._sites))
        moves_hosts = has_patterns and next(claimed) != next(claimed)
        return moves_hosts or was != now or old._identity_fields != self._identity_fields

    def _make_splits(
        self,
        settings: ListenerSettings,
        pools: Mapping[PoolName, Pool],
        shared: Splits,
        old: "ListenerPools | None",
        stale: set[PoolName],
    ) -> None:
        known = {} if old is None else old.splits
        self.splits: dict[PoolWeights, Split[Pool]] = {
            weights: known[weights]
            if weights in known and stale.isdisjoint(weights.pools)
            else Split(
                weights.name,
                dict(weights),
                pools,
                shared,
                is_fixed=isinstance(weights, FixedShares),
            )
            for weights in dict.fromkeys((*settings.splits, *self._sites.splits))
        }

    def _make_own_routes(self, source: RouteSource, admin: AdminSettings) -> None:
        """Build the configured routes, ending with one for the listener's `pool`, if it has one."""
        settings = source.listener
        routes = [*_misdirected(settings), *with_status_pages(settings.routes, admin)]
        if settings.pool is not None:
            routes.append(RouteSettings(pool=settings.pool))
        numbers = itertools.count()
        made = [_route(each, next(numbers), source) for each in routes]
        made = _clearing(made, set(map(id, source.pools.values())))
        if settings.first_route_wins:
            made = list(_completed_in_order(made, numbers))
        else:
            made += _completing(made)
        self._own_routes = made
        is_probed = settings.ingress and settings.pool is None and not settings.scope
        self._probed = [_route(_HEALTH_CHECK, next(numbers), source)] if is_probed else []
        self._nowhere = Route(filters=filters_of(RouteSettings(), source))

    def _make_sites(
        self,
        source: RouteSource,
        before: "tuple[ListenerPools, SitesChange] | None",
        stale: set[PoolName],
        *,
        has_new_checks: bool,
    ) -> None:
        """Make the routes of the sites that have changed, or that use a pool which has."""
        settings = source.listener
        sites = self._sites.hosts
        self._by_host: dict[str, Sequence[Route]] = {}
        self._closing: set[str] = set()
        """The keys of the sites with a route that keeps clients out; see `Route.closes`."""
        self.outdated = 0
        changed = set(before[1].hosts_in(settings.scope) if before and settings.ingress else sites)
        if before is not None:
            self._by_host, self._closing = dict(before[0]._by_host), set(before[0]._closing)
            if stale:
                changed.update(h for h, site in sites.items() if not stale.isdisjoint(site.pools))
        for host in changed:
            self._closing.discard(host)
            self.outdated += len(self._by_host.pop(host, ()))
            if host in sites:
                numbers = itertools.count(len(self._own_routes) + 1)
                routes = _routes_at(settings, sites[host])
                made = [_route(each, next(numbers), source) for each in routes]
                if not settings.pools:
                    made = _clearing(made, [id(self.every[name]) for name in sites[host].pools])
                made = list(_completed_in_order(made, numbers))
                if not host or "*" in host:  # It may follow another site, so ids must differ.
                    made = [replace(r, id=b"%b %b" % (host.encode(), r.id)) for r in made]
                self._by_host[host] = made
                if any(route.closes for route in made):
                    self._closing.add(host)
        self.has_new_access_rules = (
            before is not None and before[0].passes_through and bool(changed)
        )
        self.has_new_access_rules |= has_new_checks or any(
            route.action.refuses or route.login is not None or route.conditions is not None
            for host in changed
            for key in _keys_at(
                settings,
                self._sites,
                host if self._sites.claims(host) else self._sites.key_of(host),
            )
            for route in self._by_host[key]
        )

    def _table(
        self, settings: ListenerSettings, challenges: Mapping[str, Sequence[ChallengeResponse]]
    ) -> RouteTable:
        routes = self._own_routes
        if settings.protocol == "http":
            traced = in_order(self._nowhere.filters.find(Tracing))
            routes = [*_acme_challenge_routes(challenges, traced), *routes]
        probed = self._probed
        if not self._by_host:
            routes = [*routes, *probed]
            return RouteTable(routes, self._nowhere, first_wins=settings.first_route_wins)
        # The catch-all route for the listener's `pool` has to come after the sites.
        end = len(routes) - (settings.pool is not None)
        sites = self._sites
        by_host = self._by_host
        last = routes[end:]

        def further(host: bytes) -> Sequence[Route]:
            """Return the routes that `host` tries after the listener's own."""
            key = sites.key_of(name := host.decode("latin-1"))
            tried = sites.tried_for(name, has_tls=settings.tls is not None)
            found = (route for each in tried for route in by_host[each])
            return [*(probed if key in (None, "", "**") else ()), *found, *last]

        closes = bool(self._closing)
        return RouteTable(
            routes[:end], self._nowhere, first_wins=True, further=further, further_close=closes
        )

    def forget_removed_routes(self, counters: ListenerCounters) -> None:
        """Drop the counts of refusals by routes that the listener no longer has."""
        for key in list(counters.beyond_limits):
            if key.partition(" ")[2] not in self._route_names:
                del counters.beyond_limits[key]

    @cached_property
    def _route_names(self) -> frozenset[str]:
        routes = itertools.chain([self._nowhere], self._own_routes, *self._by_host.values())
        return frozenset(route.name for route in routes)

    def cookie_names_at(self, authority: bytes) -> list[bytes]:
        """Return the names of the load-balancer cookies in a request for `authority`.

        Those of a site apply only to its own host: at another one, an application may use the name.
        """
        key = self._sites.key_of(host_of(authority).decode("latin-1"))
        sites = (self._sites.hosts[each] for each in _keys_at(self._settings, self._sites, key))
        of_site = self._cookie_names_of(pool for site in sites for pool in site.pools)
        return sorted({*self.cookie_names, *of_site})

    def _cookie_names_of(self, pools: Iterable[PoolName]) -> list[bytes]:
        return sorted(
            {
                name.encode() + SHARED_MARK * self.every[pool].rules[0].cookie.shares_name
                for pool in pools
                if (name := self.every[pool].cookie_name)
            }
        )

    def passed_through(self, name: str) -> Pool | Split[Pool] | None:
        """Return the pool to which TLS is passed through for clients that ask for `name`.

        The listener's own routes come before those of a site, so a site cannot take their hosts.
        """
        host = name.lower().removesuffix(".")
        key = self._sites.key_of(host)
        of_site = self._sites.hosts[key].passthrough if key else None
        if of_site and any(
            r.place.host and is_for(r.place.host, host.encode()) for r in self._own_routes
        ):
            of_site = None
        if (sni := self.by_server_name.find(name)) is not None:
            return self._target_of(sni)
        return self.every[of_site] if of_site else None

    @property
    def target(self) -> Pool | Split[Pool]:
        """The `pool` or the `split` of a TCP or UDP listener."""
        return self._target_of(self._settings)

    def _target_of(self, settings: ListenerSettings | SniSettings) -> Pool | Split[Pool]:
        if settings.split is not None:
            return self.splits[settings.split]
        assert settings.pool is not None
        return self.every[settings.pool]


def all_routes(listener: ListenerSettings, sites: Sites) -> tuple[RouteSettings, ...]:
    """Return the listener's own routes and those of its sites, the most specific hosts first."""
    sites = sites.in_scope(listener.scope)
    hosts = sorted(sites.hosts, key=lambda host: (not host, "*" in host, host))
    served = (sites.hosts[host] for host in hosts if listener.ingress)
    return (*listener.routes, *(route for site in served for route in _routes_at(listener, site)))


def _keys_at(listener: ListenerSettings, sites: Sites, key: str | None) -> list[str]:
    """Return the key of a site, and those of the sites whose routes follow at `listener`."""
    return list(sites.tried_at(key, has_tls=listener.tls is not None))


def _routes_at(listener: ListenerSettings, site: Site) -> Sequence[RouteSettings]:
    """Return the routes of `site` at `listener`; a proxy in front of it may terminate TLS."""
    if listener.tls is not None:
        return site.secure
    if (listener.trusted_proxies or listener.proxy_protocol) and site.secure != site.plain:
        secure = (route.model_copy(update={"scheme": "https"}) for route in site.secure)
        return (*secure, *site.plain)
    return site.plain


def _request_limit_of(settings: ListenerSettings, limits: Limits | LimitPlan) -> Limit | None:
    if (limit := settings.request_limit) is None:
        return None
    return limits.of(
        limit_id_of("requests", settings.name, limit.by),
        requests_per_s=limit.requests / limit.per_s,
        burst=limit.burst or limit.requests,
    )


def _login_pools(listener: ListenerSettings, sites: Sites) -> frozenset[PoolName]:
    """Return `ListenerSettings.login_pools`, with those of the sites."""
    special = sites.special.values()
    asked = listener.login_pools.union(*(site.asked_pools for site in special))
    return asked.difference(*(site.guarded_pools for site in special))


def _route(settings: RouteSettings, number: int, source: RouteSource) -> Route:
    by_pool = settings.headers.by_pool if isinstance(settings.headers, SplitHeaderSettings) else ()
    return Route(
        name=name_of(settings),
        id=b"%d\n" % number if number else b"",  # Cookies have no line feed.
        place=place_in(settings),
        conditions=_conditions(settings),
        filters=filters_of(settings, source),
        pool_filters=tuple(
            (pool, filters_of(settings.model_copy(update={"headers": headers}), source))
            for pool, headers in by_pool
        ),
        action=action_of(settings, source),
        settings=settings,
    )


def _misdirected(listener: ListenerSettings) -> list[RouteSettings]:
    """Return 421 routes for hosts whose TLS should be passed through (RFC 9110 15.5.20)."""
    names = [name for sni in listener.sni for name in sni.names] if listener.speaks_http else []
    return [RouteSettings(host=name, refuse=421) for name in names]


def _acme_challenge_routes(
    challenges: Mapping[str, Sequence[ChallengeResponse]], filters: FilterChain
) -> list[Route]:
    """Return the routes at which certificate authorities validate a name (RFC 8555 8.3)."""
    return [
        Route(
            name=name + CHALLENGES_PATH.decode(),
            id=b"acme %b\n" % name.encode(),
            place=RoutePlace(host=in_brackets(name).encode(), path=CHALLENGES_PATH),
            filters=filters,
            action=AcmeChallenge(tuple(known)),
        )
        for name, known in challenges.items()
    ]


def _field_conditions(settings: RouteSettings | UnlessSettings) -> FieldConditions:
    expressions = settings.header_regex, settings.cookie_regex, settings.query_regex
    return FieldConditions(
        settings.header,
        settings.cookie,
        settings.query,
        expressions=expressions,
        certificate=(settings.certificate, settings.certificate_regex),
    )


def _conditions(settings: RouteSettings) -> RouteConditions | None:
    on_fields = _field_conditions(settings)
    unless = [
        UnlessConditions(
            PlaceMatcher(Route(place=place_in(each))),
            each.method,
            _field_conditions(each),
            is_reversed=is_reversed,
        )
        for listed, is_reversed in ((settings.unless, False), (settings.also, True))
        for each in listed
    ]
    by_client = settings.from_ or settings.not_from or settings.scheme or settings.method
    if not (by_client or on_fields or unless):
        return None
    return RouteConditions(
        among=settings.from_,
        not_among=settings.not_from,
        scheme=settings.scheme,
        methods=settings.method,
        on_fields=on_fields,
        unless=unless,
        cors=Cors(settings.cors) if settings.cors and settings.method else None,
    )


def _clearing(routes: Sequence[Route], pools: Collection[int]) -> list[Route]:
    """Return `routes`, with `Prefix.clears_site` set where that is safe.

    A route may delete site-wide cookies only if no other pool in `pools` (by `id`) can set any.
    """
    others = {id(pool) for r in routes if not _cookie_mapper(r) for pool in r.pools} & set(pools)
    return [
        replace(route, filters=route.filters.replacing(replace(prefix, clears_site=True)))
        if (prefix := _cookie_mapper(route)) and others <= {*map(id, route.pools)}
        else route
        for route in routes
    ]


def _cookie_mapper(route: Route) -> Prefix | None:
    """Return the filter that limits the cookies of `route` to a prefix, if it has one."""
    prefix = route.filters.find(Prefix)
    return prefix if prefix is not None and prefix.maps_cookies else None


def _completed_in_order(routes: Sequence[Route], further: Iterator[int]) -> Iterator[Route]:
    """Yield `routes`; before each one that strips its own prefix, yield one for the bare prefix."""
    for route in routes:
        if path := _bare_prefix(route):
            yield _at_bare_prefix(route, path, next(further))
        yield route


def _bare_prefix(route: Route) -> bytes:
    """Return `/app` for a route that both matches and strips `/app`; otherwise empty."""
    place = route.place
    prefix = route.filters.find(Prefix)
    if prefix is None or place.is_exact or place.is_beginning or place.is_pattern:
        return b""
    return prefix.strip if prefix.strip == place.path.rstrip(b"/") else b""


def _at_bare_prefix(route: Route, path: bytes, number: int) -> Route:
    """Return a copy of `route` for exactly the `path`, which it or a later route strips."""
    filters = route.filters
    if _bare_prefix(route) and (prefix := filters.find(Prefix)) is not None:
        filters = filters.replacing(replace(prefix, completes=True))
    place = replace(route.place, path=path, is_exact=True, is_pattern=False)
    return replace(route, id=b"%d\n" % number, place=place, filters=filters)


def _completing(routes: Sequence[Route]) -> list[Route]:
    """Return a route for each stripped prefix that matches requests for the bare prefix.

    Such a route matches an exact path, and so would precede everything that comes before the prefix
    itself: patterns, and the other routes of the same place, which may refuse some requests. Each
    of these therefore gets a route for the bare prefix, too.
    """
    places: dict[tuple[object, ...], list[Route]] = {}
    patterns: dict[bytes, list[tuple[Paths, Route]]] = {}
    for route in routes:
        if route.place.is_pattern:
            patterns.setdefault(route.place.host, []).append((PlaceMatcher(route).paths, route))
        else:
            places.setdefault(route.place.key, []).append(route)
    found: list[Route] = []
    for there in places.values():
        path = next(filter(None, map(_bare_prefix, there)), None)
        if path is None:
            continue
        around = patterns.get(there[0].place.host, ())
        first = [route for paths, route in around if any(paths.matching(path))]
        if any(route.is_final for route in first):
            continue  # No request gets as far as the prefix.
        found += [
            _at_bare_prefix(route, path, number)
            for number, route in enumerate([*first, *there], len(routes) + len(found))
        ]
    return found
