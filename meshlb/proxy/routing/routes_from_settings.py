"""Creates the routes of a listener from its settings, and knows the pools behind them.

Routes come from the configuration file and from sites. A site holds the routes that Kubernetes
objects give one host or wildcard. When only sites change, the routes of all other hosts are reused,
and with them their compiled fast-path plans and cached decisions.

Some routes are added automatically: for ACME's HTTP-01 challenges, and for the bare prefix `/app`
of a route that strips `/app`, so that browsers can be redirected to `/app/`.

`ListenerPools` finds the pools, builds the splits and all routes, and joins these in a
`RouteTable`. With sites, a request tries ACME challenges, the configured routes, the sites for its
host, and last the listener's `pool`.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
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
from meshlb.config.schema.client_checks import ClientChecksByHost
from meshlb.config.schema.route import SplitHeaderSettings, UnlessSettings
from meshlb.config.schema.sites import NO_SITES, Site, Sites
from meshlb.config.schema.tls import SniSettings
from meshlb.config.values.pool_weights import FixedShares, PoolWeights
from meshlb.core.affinity.pins.table import ClosedTable
from meshlb.core.affinity.split import Split, SplitRegistry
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
from meshlb.proxy.filters.order import filters_of, ordered_chain
from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.filters.tracing import Tracing
from meshlb.proxy.logins.password_check import Users
from meshlb.proxy.route_parts.host_path import (
    HostPath,
    host_of,
    host_path_of,
    route_name_of,
)
from meshlb.proxy.route_parts.route_source import InternalPoolFactory, RouteSource
from meshlb.proxy.routing.acme_exception import HttpsListener, HttpsTargets
from meshlb.proxy.routing.address_rules import (
    BLOCK_NAME,
    REFUSAL_NAME,
    AddressRules,
    AdmittedAddresses,
    Refusals,
)
from meshlb.proxy.routing.conditions import FieldConditions, RouteConditions, UnlessConditions
from meshlb.proxy.routing.guarded_fields import GuardedFields
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import (
    HostPathMatcher,
    PathTable,
    RouteTable,
    conditional_routes_first,
)
from meshlb.text.host_port import in_brackets
from meshlb.upstream.pool import Pool

_HEALTH_CHECK = RouteSettings.model_validate({"path": "/healthz", "exact": True, "answer": {}})
"""The route for the health check of a cloud's load balancer, at hosts without their own site.

It precedes the catch-all site, or one namespace could make all nodes fail this health check.
"""


class ListenerPools:
    """The pools and routes that answer the clients of one listener.

    Attributes:
        by_server_name: the rules for TLS passthrough, by the SNI name in the ClientHello.
        routes: the routes for HTTP requests.
        by_name: all pools that the listener or its sites use, by name.
        cookie_names: the load-balancer cookies of the pools that the listener itself names.
        splits: the routes' divisions of sessions between pools; routes with the same weights share
            one.
        forward_proxy_routes: the routes of a forward proxy, which has no pools; otherwise None.
        connection_limit: limits the rate at which each client opens connections; None: there is no
            limit.
        has_tls_passthrough: TLS is passed through for some names; see `passthrough_target`.
        has_new_access_rules: a site that has changed may refuse clients that were admitted before.
        outdated_route_count: how many routes of sites have been replaced or removed since `before`.
        address_refusals: the routes for the requests of refused addresses; None except for HTTP.
        lineage: a token that stays the same while only sites change, so that caches can be kept.
    """

    def __init__(
        self,
        settings: ListenerSettings,
        pools: Mapping[PoolName, Pool],
        *,
        forward_proxy_routes: RouteTable | None = None,
        challenges: Mapping[str, Sequence[ChallengeResponse]] = MappingProxyType({}),
        make_internal_pool: InternalPoolFactory | None = None,
        limits: Limits | LimitPlan | None = None,
        users: Mapping[Path, Users] = MappingProxyType({}),
        admin: AdminSettings | None = None,
        splits: SplitRegistry | None = None,
        sites: Sites = NO_SITES,
        before: tuple[ListenerPools, SitesChange] | None = None,
        guarded_fields: GuardedFields = MappingProxyType({}),
        https_listeners: Callable[[], Iterable[HttpsListener]] = tuple,
    ) -> None:
        """Find the pools that `settings` name, and build the routes.

        Args:
            pools: all configured pools.
            forward_proxy_routes: the ready-made routes of a forward proxy.
            challenges: the responses to pending ACME challenges, by host name.
            make_internal_pool: creates the pools for static files and status pages; None: such
                routes have no pool.
            limits: the rate limits of this process; None: the listener has limits of its own.
            users: the users in each `users_file`, for logins.
            admin: the settings of the admin API, which has the dashboard.
            splits: the state of this process's splits; None: the listener serves no clients.
            sites: the sites from Kubernetes, which are served if the listener has `ingress`.
            before: the listener's current `ListenerPools`, and the change of sites since then. The
                routes that this change does not affect are reused. None: all routes are built.
            guarded_fields: the headers that clients must not freely send to each pool.
            https_listeners: returns the listeners in force to which redirects to HTTPS may lead.
        """
        self.forward_proxy_routes = forward_proxy_routes
        self.connection_limit = (
            connection_limit_of(settings, limits) if limits is not None else None
        )
        self._sites = sites = sites.in_scope(settings.scope) if settings.ingress else NO_SITES
        self._find_pools(settings, pools)
        self._login_pools = _login_pools(settings, sites)
        self._guarded_fields = guarded_fields
        self._certificate_checks = (
            None if settings.tls is None else ClientChecksByHost(settings.tls, sites)
        )

        # Find out what can be reused. If the checks of client certificates have changed, nothing
        # can, because the fast-path plans of all routes depend on them.
        has_new_checks = before is not None and self._certificate_checks_differ(before[0])
        before = None if has_new_checks else before
        old, stale_pools = (
            (None, set()) if before is None else (before[0], self._stale_pools(*before))
        )
        self.lineage: object = object() if old is None else old.lineage

        # `ClosedTable` is a stick table that knows no session, and makes none.
        self._make_splits(settings, pools, splits or SplitRegistry(ClosedTable()), old, stale_pools)
        source = RouteSource(
            listener=settings,
            pools=pools,
            splits=self.splits,
            make_internal_pool=make_internal_pool,
            limits=limits or Limits(),
            users=users,
            login_pools=self._login_pools,
            guarded_fields=guarded_fields,
        )
        if old is not None and stale_pools.isdisjoint(settings.pools):
            self._configured_routes: list[Route] = old._configured_routes
            self._not_found_route: Route = old._not_found_route
            self._health_check_routes: list[Route] = old._health_check_routes
            self.address_refusals: Refusals | None = old.address_refusals
        else:
            self._make_configured_routes(source, admin or AdminSettings())
        self._make_site_routes(source, before, stale_pools, has_new_checks=has_new_checks)

        self.routes = forward_proxy_routes or self._make_route_table(settings, challenges)
        self.routes.address_rules = self._configured_address_rules(settings)
        self.routes.request_limit = _request_limit_of(settings, source.limits)
        self.routes.https_targets = HttpsTargets(settings, https_listeners)
        self.routes.use_pools(self.by_name)
        # `ClientChecksByHost` is false if no host has checks of its own.
        self.routes.certificate_checks = self._certificate_checks or None

    def _configured_address_rules(self, settings: ListenerSettings) -> AddressRules | None:
        """Return the rules of `from` and `not_from`; a running listener adds the blocks."""
        if self.address_refusals is None or not settings.has_address_lists:
            return None
        return AddressRules(AdmittedAddresses(settings), self.address_refusals)

    def _find_pools(self, settings: ListenerSettings, pools: Mapping[PoolName, Pool]) -> None:
        self._settings = settings
        self.by_server_name = ServerNames({name: sni for sni in settings.sni for name in sni.names})
        sites = self._sites
        self.by_name = {name: pools[name] for name in (*settings.pools, *sites.pools)}
        self.has_sites = bool(sites.hosts)
        self.cookie_names = self._cookie_names_of(settings.pools)
        # Only the few sites in `non_simple` can have TLS passthrough, logins, splits or client
        # certificates.
        passthrough_pools = (
            site.passthrough for site in sites.non_simple.values() if settings.tls is not None
        )
        self.has_tls_passthrough = bool(settings.sni) or any(passthrough_pools)

    def _stale_pools(self, old: ListenerPools, change: SitesChange) -> set[PoolName]:
        """Return the names of the pools whose routes in `old` have to be rebuilt."""
        # A pool is stale if it has changed, or if it has become or ceased to be a login service.
        changed = {*change.pools, *(old._login_pools ^ self._login_pools)}
        return (changed & old.by_name.keys()) | old.pools_guarded_otherwise(self._guarded_fields)

    def pools_guarded_otherwise(self, guarded_fields: GuardedFields) -> set[PoolName]:
        """Return the pools whose routes here guard other headers than `guarded_fields` lists."""
        own = self._guarded_fields
        return {pool for pool in self.by_name if own.get(pool) != guarded_fields.get(pool)}

    def _certificate_checks_differ(self, old: ListenerPools) -> bool:
        """Return whether sites have changed the checks of client certificates."""
        old_checks, new_checks = (
            {} if pools._certificate_checks is None else pools._certificate_checks.from_sites
            for pools in (old, self)
        )
        # A new host may escape a wildcard's certificate check, and a removed one fall under it. So
        # if a wildcard has a check, the old and the new set of hosts are compared too.
        wildcard_has_check = any(not host or "*" in host for host in new_checks)
        # A regular site is one that serves more than ACME challenges.
        host_sets = (
            {*filter(sites.has_regular_site, sites.hosts)} for sites in (old._sites, self._sites)
        )
        hosts_change_check = wildcard_has_check and next(host_sets) != next(host_sets)
        return hosts_change_check or old_checks != new_checks

    def _make_splits(
        self,
        settings: ListenerSettings,
        pools: Mapping[PoolName, Pool],
        split_state: SplitRegistry,
        old: ListenerPools | None,
        stale_pools: set[PoolName],
    ) -> None:
        """Create the splits, and reuse those of `old` that have no stale pool."""
        old_splits = {} if old is None else old.splits
        self.splits: dict[PoolWeights, Split[Pool]] = {
            weights: old_splits[weights]
            if weights in old_splits and stale_pools.isdisjoint(weights.pools)
            else Split(
                weights.name,
                dict(weights),
                pools,
                split_state,
                is_fixed=isinstance(weights, FixedShares),
            )
            for weights in dict.fromkeys((*settings.splits, *self._sites.splits))
        }

    def _make_configured_routes(self, source: RouteSource, admin: AdminSettings) -> None:
        """Build the configured routes, ending with one for the listener's `pool`, if it has one."""
        settings = source.listener
        all_settings = [
            *_misdirected_routes(settings),
            *with_status_pages(settings.routes, admin),
        ]
        if settings.pool is not None:
            all_settings.append(RouteSettings(pool=settings.pool))
        route_numbers = itertools.count()
        built_routes = [
            _build_route(route_settings, next(route_numbers), source)
            for route_settings in all_settings
        ]
        built_routes = _allow_site_cookie_deletion(
            built_routes, set(map(id, source.pools.values()))
        )
        if settings.first_route_wins:
            built_routes = list(_with_bare_prefix_routes(built_routes, route_numbers))
        else:
            built_routes += _bare_prefix_routes(built_routes)
        self._configured_routes = built_routes

        needs_health_check = settings.ingress and settings.pool is None and not settings.scope
        self._health_check_routes = []
        if needs_health_check:
            health_check = _build_route(_HEALTH_CHECK, next(route_numbers), source)
            self._health_check_routes.append(replace(health_check, is_for_any_address=True))
        self.address_refusals = _address_refusals_of(source)
        # Even the 404 for "no route matches" has the listener's filters, such as its error pages.
        self._not_found_route = Route(filters=filters_of(RouteSettings(), source))

    def _make_site_routes(
        self,
        source: RouteSource,
        before: tuple[ListenerPools, SitesChange] | None,
        stale_pools: set[PoolName],
        *,
        has_new_checks: bool,
    ) -> None:
        """Build the routes of the sites that have changed or use a stale pool; reuse the others.

        This also sets `outdated_route_count` and `has_new_access_rules`.
        """
        settings = source.listener
        sites = self._sites.hosts
        self._site_routes: dict[str, Sequence[Route]] = {}
        """The routes of each site, by the site's host or wildcard."""
        self._restricted_hosts: set[str] = set()
        """The hosts of the sites with a route for which `Route.restricts_access` is true."""
        self.outdated_route_count = 0

        changed_hosts = set(
            before[1].hosts_in(settings.scope) if before and settings.ingress else sites
        )
        if before is not None:
            old = before[0]
            self._site_routes = dict(old._site_routes)
            self._restricted_hosts = set(old._restricted_hosts)
            if stale_pools:
                changed_hosts.update(
                    host for host, site in sites.items() if not stale_pools.isdisjoint(site.pools)
                )

        for host in changed_hosts:
            self._restricted_hosts.discard(host)
            self.outdated_route_count += len(self._site_routes.pop(host, ()))
            if host in sites:  # Otherwise the site has been removed.
                # The ids continue after those of the configured routes and the health check.
                route_numbers = itertools.count(len(self._configured_routes) + 1)
                all_settings = _site_routes_at(settings, sites[host])
                built_routes = [
                    _build_route(route_settings, next(route_numbers), source)
                    for route_settings in all_settings
                ]
                # A pool of the listener itself could set site-wide cookies at this host too.
                if not settings.pools:
                    built_routes = _allow_site_cookie_deletion(
                        built_routes, [id(self.by_name[name]) for name in sites[host].pools]
                    )
                built_routes = list(_with_bare_prefix_routes(built_routes, route_numbers))
                # The routes of a wildcard may be tried after another site's, so their ids differ.
                if not host or "*" in host:
                    built_routes = [
                        replace(route, id=b"%b %b" % (host.encode(), route.id))
                        for route in built_routes
                    ]
                self._site_routes[host] = built_routes
                if any(route.restricts_access for route in built_routes):
                    self._restricted_hosts.add(host)

        # With TLS passthrough, any change of a site counts. Otherwise look for a restriction in
        # the sites that serve a changed host now: its own, or else the wildcard that takes over.
        self.has_new_access_rules = (
            before is not None and before[0].has_tls_passthrough and bool(changed_hosts)
        )
        self.has_new_access_rules |= has_new_checks or any(
            route.action.refuses or route.login is not None or route.conditions is not None
            for host in changed_hosts
            for site_host in _sites_tried_from(
                settings,
                self._sites,
                host if self._sites.has_regular_site(host) else self._sites.best_match(host),
            )
            for route in self._site_routes[site_host]
        )

    def _make_route_table(
        self, settings: ListenerSettings, challenges: Mapping[str, Sequence[ChallengeResponse]]
    ) -> RouteTable:
        """Join the routes for ACME challenges, the configured ones and those of the sites."""
        routes = self._configured_routes
        if settings.protocol == "http":
            tracing_only = ordered_chain(self._not_found_route.filters.find(Tracing))
            routes = [*_acme_challenge_routes(challenges, tracing_only), *routes]
        health_check_routes = self._health_check_routes
        if not self._site_routes:  # There are no sites.
            routes = [*routes, *health_check_routes]
            return RouteTable(routes, self._not_found_route, first_wins=settings.first_route_wins)

        # The catch-all route for the listener's `pool` has to come after the sites.
        end = len(routes)
        if settings.pool is not None:
            end -= 1
        sites = self._sites
        routes_by_site = self._site_routes
        default_routes = routes[end:]

        def routes_after_configured(host: bytes) -> Sequence[Route]:
            """Return the routes that a request for `host` tries after the configured ones."""
            name = host.decode("latin-1")
            site_host = sites.best_match(name)
            tried_hosts = sites.keys_to_try(name, has_tls=settings.tls is not None)
            site_routes = (route for tried in tried_hosts for route in routes_by_site[tried])
            # No site matches the host, or only a catch-all site does.
            lacks_own_site = site_host in (None, "", "**")
            return [*(health_check_routes if lacks_own_site else ()), *site_routes, *default_routes]

        return RouteTable(
            routes[:end],
            self._not_found_route,
            first_wins=True,
            further_routes_of=routes_after_configured,
            further_routes_restrict=bool(self._restricted_hosts),
        )

    def forget_removed_routes(self, counters: ListenerCounters) -> None:
        """Drop the counters of rate-limit and other refusals for routes that no longer exist."""
        for key in list(counters.beyond_limits):
            # A key is the kind of limit, a space, and the name of the route.
            if key.partition(" ")[2] not in self._route_names:
                del counters.beyond_limits[key]

    @cached_property
    def _route_names(self) -> frozenset[str]:
        routes = itertools.chain(
            [self._not_found_route], self._configured_routes, *self._site_routes.values()
        )
        return frozenset(route.name for route in routes)

    def cookie_names_at(self, authority: bytes) -> list[bytes]:
        """Return the names of the load-balancer cookies in a request with the Host `authority`.

        The cookies of a site apply only to its own host: at another one, an application may use the
        same name.
        """
        site_host = self._sites.best_match(host_of(authority).decode("latin-1"))
        sites = (
            self._sites.hosts[host]
            for host in _sites_tried_from(self._settings, self._sites, site_host)
        )
        site_cookie_names = self._cookie_names_of(pool for site in sites for pool in site.pools)
        return sorted({*self.cookie_names, *site_cookie_names})

    def _cookie_names_of(self, pools: Iterable[PoolName]) -> list[bytes]:
        """Return the names of the load-balancer cookies of `pools`.

        A name that applications may use too ends with `SHARED_MARK`.
        """
        return sorted(
            {
                name.encode()
                + (SHARED_MARK if self.by_name[pool].rules[0].cookie.shares_name else b"")
                for pool in pools
                if (name := self.by_name[pool].cookie_name)
            }
        )

    def passthrough_target(self, name: str) -> Pool | Split[Pool] | None:
        """Return where TLS is passed through to for the SNI `name`; None if it is terminated here.

        The listener's configured routes come before those of a site, so a site cannot take their
        hosts.
        """
        host = name.lower().removesuffix(".")
        site_host = self._sites.best_match(host)
        site_pool = self._sites.hosts[site_host].passthrough if site_host else None
        if site_pool and any(
            route.host_path.host and route.host_path.matches_host(host.encode())
            for route in self._configured_routes
        ):
            site_pool = None
        if (sni := self.by_server_name.find(name)) is not None:
            return self._target_of(sni)
        return self.by_name[site_pool] if site_pool else None

    @property
    def target(self) -> Pool | Split[Pool]:
        """The `pool` or the `split` of a TCP or UDP listener."""
        return self._target_of(self._settings)

    def _target_of(self, settings: ListenerSettings | SniSettings) -> Pool | Split[Pool]:
        if settings.split is not None:
            return self.splits[settings.split]
        assert settings.pool is not None
        return self.by_name[settings.pool]


def all_routes(listener: ListenerSettings, sites: Sites) -> tuple[RouteSettings, ...]:
    """Return a listener's configured routes, then those of its sites, most specific host first."""
    sites = sites.in_scope(listener.scope)
    # Exact hosts come first, then wildcards, then the catch-all, whose host is empty.
    hosts = sorted(sites.hosts, key=lambda host: (not host, "*" in host, host))
    served_sites = (sites.hosts[host] for host in hosts if listener.ingress)
    return (
        *listener.routes,
        *(route for site in served_sites for route in _site_routes_at(listener, site)),
    )


def _sites_tried_from(listener: ListenerSettings, sites: Sites, site_host: str | None) -> list[str]:
    """Return `site_host`, and the hosts of the sites whose routes are tried after its own."""
    return list(sites.with_fallbacks(site_host, has_tls=listener.tls is not None))


def _site_routes_at(listener: ListenerSettings, site: Site) -> Sequence[RouteSettings]:
    """Return the routes of `site` that apply at `listener`: those for HTTPS, for HTTP, or both."""
    if listener.tls is not None:
        return site.secure
    # A proxy in front may terminate TLS, so both kinds of client can arrive at this listener.
    if (listener.trusted_proxies or listener.proxy_protocol) and site.secure != site.plain:
        https_routes = (route.model_copy(update={"scheme": "https"}) for route in site.secure)
        return (*https_routes, *site.plain)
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
    """Return the pools that serve as login services, for the listener or for its sites.

    A pool that is itself behind a login is not among them; see `ListenerSettings.login_pools`.
    """
    special_sites = sites.non_simple.values()
    login_services = listener.login_pools.union(*(site.auth_pools for site in special_sites))
    return login_services.difference(*(site.protected_pools for site in special_sites))


def _build_route(settings: RouteSettings, number: int, source: RouteSource) -> Route:
    """Build one route; `number` becomes its id."""
    # A route with a split may have other header edits for each of its pools.
    by_pool = settings.headers.by_pool if isinstance(settings.headers, SplitHeaderSettings) else ()
    return Route(
        name=route_name_of(settings),
        id=b"%d\n" % number if number else b"",
        host_path=host_path_of(settings),
        conditions=_conditions(settings),
        filters=filters_of(settings, source),
        pool_filters=tuple(
            (pool, filters_of(settings.model_copy(update={"headers": headers}), source))
            for pool, headers in by_pool
        ),
        action=action_of(settings, source),
        settings=settings,
    )


def _address_refusals_of(source: RouteSource) -> Refusals | None:
    """Return the routes for refused addresses; other protocols than HTTP close the connection."""
    listener = source.listener
    if listener.protocol != "http":
        return None
    refusal = _build_route(RouteSettings(refuse=listener.refuse_status), 0, source)
    return Refusals(
        by_lists=replace(refusal, name=REFUSAL_NAME, id=b"address rules\n"),
        by_block=replace(refusal, name=BLOCK_NAME, id=b"blocks\n"),
    )


def _misdirected_routes(listener: ListenerSettings) -> list[RouteSettings]:
    """Return routes that answer 421 for the hosts whose TLS should have been passed through.

    Such a request has arrived on a connection for another name (RFC 9110 15.5.20).
    """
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
            host_path=HostPath(host=in_brackets(name).encode(), path=CHALLENGES_PATH),
            filters=filters,
            action=AcmeChallenge(tuple(responses)),
            is_for_any_address=True,  # Certificate authorities do not publish their addresses.
        )
        for name, responses in challenges.items()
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
    """Return the conditions of a route other than host and path; None if it has none."""
    field_conditions = _field_conditions(settings)
    exclusions = [
        UnlessConditions(
            HostPathMatcher(Route(host_path=host_path_of(entry))),
            entry.method,
            _field_conditions(entry),
            is_reversed=is_reversed,
        )
        for entries, is_reversed in ((settings.unless, False), (settings.also, True))
        for entry in entries
    ]
    has_simple_condition = settings.from_ or settings.not_from or settings.scheme or settings.method
    if not (has_simple_condition or field_conditions or exclusions):
        return None
    return RouteConditions(
        allowed_networks=settings.from_,
        excluded_networks=settings.not_from,
        scheme=settings.scheme,
        methods=settings.method,
        field_conditions=field_conditions,
        unless=exclusions,
        cors=Cors(settings.cors) if settings.cors and settings.method else None,
    )


def _allow_site_cookie_deletion(routes: Sequence[Route], pool_ids: Collection[int]) -> list[Route]:
    """Return `routes`, with `Prefix.deletes_root_cookies` set where that is safe.

    A route that limits its cookies to a prefix may also delete cookies of the whole site, but only
    if no other pool can set such cookies. `pool_ids` has the `id()` of each pool that might.
    """
    # The pools that can set cookies for the whole site, through a route without a cookie prefix.
    site_wide_pool_ids = {
        id(pool) for route in routes if not _cookie_prefix_filter(route) for pool in route.pools
    } & set(pool_ids)
    return [
        replace(route, filters=route.filters.replacing(replace(prefix, deletes_root_cookies=True)))
        if (prefix := _cookie_prefix_filter(route))
        and site_wide_pool_ids <= {*map(id, route.pools)}
        else route
        for route in routes
    ]


def _cookie_prefix_filter(route: Route) -> Prefix | None:
    """Return the filter that limits the cookies of `route` to a prefix, if it has one."""
    prefix = route.filters.find(Prefix)
    return prefix if prefix is not None and prefix.maps_cookies else None


def _with_bare_prefix_routes(
    routes: Sequence[Route], route_numbers: Iterator[int]
) -> Iterator[Route]:
    """Yield `routes`; before each one that strips its own prefix, yield one for the bare prefix.

    This is for listeners at which the first matching route wins. The new routes get their ids from
    `route_numbers`.
    """
    for route in routes:
        if path := _bare_prefix(route):
            yield _copy_for_bare_prefix(route, path, next(route_numbers))
        yield route


def _bare_prefix(route: Route) -> bytes:
    """Return `/app` for a route that both matches and strips `/app`; otherwise empty."""
    host_path = route.host_path
    prefix = route.filters.find(Prefix)
    if prefix is None or host_path.is_exact or host_path.is_string_prefix or host_path.is_pattern:
        return b""
    return prefix.strip_prefix if prefix.strip_prefix == host_path.path.rstrip(b"/") else b""


def _copy_for_bare_prefix(route: Route, path: bytes, number: int) -> Route:
    """Return a copy of `route` that matches exactly `path`, a bare prefix such as `/app`.

    If `route` itself strips that prefix, the copy redirects browsers to `/app/`.
    """
    filters = route.filters
    if _bare_prefix(route) and (prefix := filters.find(Prefix)) is not None:
        filters = filters.replacing(replace(prefix, redirects_to_slash=True))
    host_path = replace(route.host_path, path=path, is_exact=True, is_pattern=False)
    return replace(
        route, id=b"%d\n" % number, host_path=host_path, filters=filters, is_bare_prefix_copy=True
    )


def _bare_prefix_routes(routes: Sequence[Route]) -> list[Route]:
    """Return the routes to add for the bare prefix of each route that strips its own prefix.

    This is for listeners at which the most specific route wins. A route for `/app` matches an exact
    path, and so would precede everything that comes before the prefix itself: patterns, and the
    other routes with the same host and path, which may refuse some requests. Each of these
    therefore gets a copy for the bare prefix, too.
    """
    routes_by_host_path: dict[tuple[object, ...], list[Route]] = {}
    patterns_by_host: dict[bytes, list[tuple[PathTable, Route]]] = {}
    for route in routes:
        if route.host_path.is_pattern:
            patterns_by_host.setdefault(route.host_path.host, []).append(
                (HostPathMatcher(route).paths, route)
            )
        else:
            routes_by_host_path.setdefault(route.host_path.key, []).append(route)

    added: list[Route] = []
    for group in routes_by_host_path.values():
        path = next(filter(None, map(_bare_prefix, group)), None)
        if path is None:
            continue
        host_patterns = patterns_by_host.get(group[0].host_path.host, ())
        matching_patterns = [route for paths, route in host_patterns if any(paths.matching(path))]
        if any(route.is_unconditional for route in matching_patterns):
            continue  # No request gets as far as the prefix.
        originals = conditional_routes_first([*matching_patterns, *group])
        added += [
            _copy_for_bare_prefix(route, path, number)
            for number, route in enumerate(originals, len(routes) + len(added))
        ]
    return added
