"""Finds the route of a request among those of a listener, by host and path.

The most specific route wins, whatever the order in the configuration: an exact host comes first,
then a `*.` host, then the longest `**.` one, then any host. Among the routes of a host, an exact
path comes first, then the first pattern, such as `*.php`, or regular expression, then the longest
prefix, which consists of whole segments unless it ends with a `*`. Kubernetes' Ingress does the
same, and so does nginx with expressions. If no route of a host matches the path, the next less
specific host is tried.

Several routes may have the same host and path. If a route's conditions fail, or its redirect would
loop, the request tries the next of these (`next_at_host_path`), and then the less specific routes.

A listener may use the order of the file instead, as HAProxy does: then the first route that accepts
the request wins, however specific it is.

Paths are compared without their query. `%` escapes, dot segments and repeated slashes are resolved
first, so that a path cannot reach another pool than the one whose backend would serve it. Servers
differ in which other paths they treat as equal, such as `/Admin;v=1` and `/admin`. If a listener
restricts access, or the path has a `..`, `closed_paths` therefore judges these readings too.
`hidden_paths` keeps an escaped path from passing a redirect or another answer of the node.

A look-up has two stages. `RouteTable.find` uses only host and path, so its result can be cached.
That is enough if the route is unconditional, which means that it accepts every request for its host
and path, and if the listener has no `address_rules`. Otherwise `RouteTable.select_route` searches
again, and checks the conditions.
"""

from bisect import insort
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Final

from meshlb.bounded import BriefCache, HostMemo
from meshlb.config.schema.client_checks import ClientChecksByHost
from meshlb.core.expressions import Expression
from meshlb.core.load.rate_limits import Limit
from meshlb.core.protocols.http.forwarded import UNKNOWN_CLIENT
from meshlb.core.protocols.http.path_readings import (
    TooManyReadingsError,
    has_double_dots,
    is_ambiguous,
)
from meshlb.core.protocols.http.paths import compared_path, normalised_pattern
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.client_identity import server_name_of
from meshlb.model import PoolName
from meshlb.native import c_struct
from meshlb.proxy.actions.fixed_answer import FixedAnswer
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.filter import Responder
from meshlb.proxy.filters.order import ordered_chain
from meshlb.proxy.filters.tracing import Tracing
from meshlb.proxy.logins.password_check import PasswordCheck
from meshlb.proxy.logins.route_login import LoginProof
from meshlb.proxy.route_parts.host_path import (
    ASTERISK_TARGET,
    HostPath,
    PathPattern,
    host_of,
    is_host_pattern,
    path_matches,
)
from meshlb.proxy.routing.acme_exception import HttpsTargets, redirects_challenge
from meshlb.proxy.routing.address_rules import AddressRules
from meshlb.proxy.routing.closed_paths import (
    CLOSING_REASONS,
    RefusedError,
    Respell,
    closes_by_conditions,
    ends_search,
    is_edited_unsafely,
    outranks,
    routes_of_readings,
    rule_of_wider_host,
    strictest_route,
)
from meshlb.proxy.routing.hidden_paths import (
    COMMON_DISGUISES,
    decoded_paths,
    disguises_of,
    hides_path,
    is_exception_to,
)
from meshlb.proxy.routing.regex_budget import RegexBudget, TooCostlyError, regex_work_per_byte
from meshlb.proxy.routing.route import NOT_FOUND_ROUTE, Route
from meshlb.proxy.routing.route_limits import LimitedRoutes, avoidable_limit_test
from meshlb.proxy.routing.route_spellings import RouteSpelling, SpellingEntry, respell_for_rule
from meshlb.proxy.routing.unknown_client import UnknownClientRouting
from meshlb.upstream.pool import Pool

CACHED_ROUTES_MAX: Final = 4_096
"""The most entries in each cache of routes by host and path; a full cache is emptied."""

CACHE_KEY_BYTES_MAX: Final = 256
"""The longest host plus path for which routes are cached."""

LABELS_MAX: Final = 128
"""The most labels of a client's host that are considered; DNS allows no more (RFC 1035 2.3.4)."""

_REFUSAL_ID: Final = b"refuses"
"""The `Route.id` of the refusals that the search itself makes, and that belong to no route."""

_PERCENT: Final = ord("%")
"""Python finds a number in bytes several times as fast as it finds a string."""

_NO_TABLES: Final[frozenset[PathTable]] = frozenset()

CLIENT_DEPENDENT_REASONS: Final = (
    "from",
    "scheme",
    "header, cookie or query",
    "certificate or fields",
    "unless",
    "also",
)
"""The results of `RouteConditions.failed_condition` that depend on the client and what it sends."""


class _HostCache(HostMemo["tuple[PathTable, ...]"]):
    """The cache of the routes to search for each Host field.

    It is refilled only on a miss of the route cache, so emptying it empties that cache too.
    """

    __slots__ = ("_forget_routes",)

    def __init__(self, forget_routes: Callable[[], None]) -> None:
        super().__init__()
        self._forget_routes = forget_routes

    def forget(self) -> None:
        super().forget()
        self._forget_routes()


class RouteTable:
    """The routes of one listener, indexed by host and path.

    Attributes:
        not_found_route: the route that answers with 404 when no other route matches.
        sole_route: the listener's single route, if it takes all requests, so that no search is
            needed; otherwise None.
        hosts: caches the path tables to search, by the host as clients write it. The C fast path
            finds routes only through this cache, so a host stays here while one of its routes is
            cached.
        restricts_access: some routes refuse requests, require a login or a certificate, or leave
            some clients without a route. All readings of a path then have to be checked.
        address_rules: `from`, `not_from` and blocks, which come before all routes; None if
            the listener has none.
        certificate_checks: the client-certificate checks by host; None: all hosts have the same.
        https_targets: the listeners to which redirects to HTTPS may lead; None if the table
            belongs to no listener.
    """

    __slots__ = (
        "_any_host",
        "_candidate_cache",
        "_deep_wildcard_hosts",
        "_exact_hosts",
        "_further_routes_of",
        "_indexes_by_host",
        "_limited_routes",
        "_ordered_routes",
        "_ordered_tables",
        "_pattern_hosts",
        "_route_cache",
        "_routes",
        "_unknown_clients",
        "_wildcard_hosts",
        "address_rules",
        "certificate_checks",
        "hosts",
        "https_targets",
        "not_found_route",
        "request_limit",
        "restricts_access",
        "sole_route",
    )

    def __init__(
        self,
        routes: Sequence[Route],
        not_found_route: Route = NOT_FOUND_ROUTE,
        *,
        first_wins: bool = False,
        further_routes_of: Callable[[bytes], Sequence[Route]] | None = None,
        further_routes_restrict: bool = False,
    ) -> None:
        """Index `routes`; the first one applies if two are for the same requests.

        Args:
            first_wins: the first route that matches a request applies, instead of the most specific
                one.
            further_routes_of: returns the routes that a host tries after `routes`, such as those of
                its Kubernetes sites; requires `first_wins`.
            further_routes_restrict: whether some of these restrict access; see
                `Route.restricts_access`.
        """
        self.not_found_route = not_found_route
        self._further_routes_of = further_routes_of
        self._routes = routes
        """Made at the first use, because only a login service behind a proxy needs it."""
        self.address_rules: AddressRules | None = None
        self.certificate_checks: ClientChecksByHost | None = None
        self.request_limit: Limit | None = None
        """The rate limit for the requests to a forward proxy."""
        self.https_targets: HttpsTargets | None = None

        self._ordered_routes = list(routes) if first_wins else []
        """The routes in the file's order; empty if the most specific route wins."""
        self._indexes_by_host: dict[bytes, list[int]] = {}
        """Indexes into `_ordered_routes`, by exact host; the empty key has all other routes."""
        for index, route in enumerate(self._ordered_routes):
            host = route.host_path.host
            is_exact = b"*" not in host and route.host_path.host_expression is None
            self._indexes_by_host.setdefault(host if is_exact else b"", []).append(index)

        routes = self._ordered_routes or _chain_by_host_path(routes)
        self.sole_route = next(
            (
                route
                for route in routes
                if len(routes) == 1
                and route.is_unconditional
                and not (route.host_path.host or route.host_path.path)
                and further_routes_of is None
            ),
            None,
        )
        self.restricts_access = (
            further_routes_restrict
            or any(route.restricts_access for first in routes for route in _routes_in_chain(first))
            or closes_by_conditions(self._routes)
        )

        # The routes by host, if the most specific route wins.
        self._exact_hosts: dict[bytes, PathTable] = {}
        self._wildcard_hosts: dict[bytes, PathTable] = {}
        """The routes for hosts such as `*.shop.example`, under `shop.example`."""
        self._deep_wildcard_hosts: dict[bytes, PathTable] = {}
        """The routes for hosts such as `**.shop.example`, under `shop.example`."""
        self._pattern_hosts: dict[bytes, PathTable] = {}
        """The routes for other host patterns (see `is_host_pattern`), in the file's order."""
        self._any_host = PathTable()

        self._route_cache: BriefCache[tuple[bytes, bytes], Route] = BriefCache()
        """Caches the result of `find`, by Host field and target."""
        self._candidate_cache: BriefCache[tuple[bytes, bytes], list[Route]] = BriefCache()
        """Caches the result of `_candidates`, by Host field and path."""
        self._ordered_tables: BriefCache[tuple[int, ...], PathTable] = BriefCache()
        self._unknown_clients = UnknownClientRouting()
        self._limited_routes = LimitedRoutes()
        self.hosts = _HostCache(self._route_cache.forget)
        self._index(() if self._ordered_routes else routes)

    def _index(self, routes: Sequence[Route]) -> None:
        all_routes = [route for first in routes for route in _routes_in_chain(first)]
        has_avoidable_limit = avoidable_limit_test(all_routes)
        tables: dict[PathTable, None] = {}
        for route in routes:
            if is_host_pattern(route.host_path.host):
                paths = self._pattern_hosts.setdefault(route.host_path.host, PathTable())
            elif route.host_path.host.startswith(b"**."):
                paths = self._deep_wildcard_hosts.setdefault(route.host_path.host[3:], PathTable())
            elif route.host_path.host.startswith(b"*."):
                paths = self._wildcard_hosts.setdefault(route.host_path.host[2:], PathTable())
            elif route.host_path.host:
                paths = self._exact_hosts.setdefault(route.host_path.host, PathTable())
            else:
                paths = self._any_host
            paths.add(route)
            tables[paths] = None
        for paths in tables:
            paths.add_spellings(has_avoidable_limit, restricts_access=self.restricts_access)

    def find(self, request: RequestHead) -> Route:
        """Return the first route that matches the host and path, or else `not_found_route`.

        Conditions are not checked; `select_route` does that.
        """
        cache_key = request.host, request.target
        route = self.sole_route or self._route_cache.get(cache_key)
        if route is None:
            route = self._search(request)
            is_short = len(request.host) + len(request.target) <= CACHE_KEY_BYTES_MAX
            # A refusal may be due to the measured time of regexes, and the next search may be
            # quicker, so it is not cached.
            if is_short and route.id != _REFUSAL_ID:
                self._route_cache.keep(cache_key, route, CACHED_ROUTES_MAX)
        return route

    def is_misdirected(self, request: RequestHead, client: bytes) -> bool:
        """Return whether the request's host and the TLS server name have different client CAs."""
        checks = self.certificate_checks
        return checks is not None and checks.differ(host_of(request.host), server_name_of(client))

    def refusal_route(self, status: int) -> Route:
        """Return a route that refuses with `status`, with the listener's headers and pages."""
        return replace(
            self.not_found_route, id=_REFUSAL_ID, action=FixedAnswer(status, refuses=True)
        )

    def select_route(self, request: RequestHead, *, client: bytes = b"", secure: bool) -> Route:
        """Return the route that handles `request`: the first match that does not skip it.

        A route is skipped if its conditions fail, or if its redirect would loop. A client that the
        `address_rules` refuse gets their refusal.

        Args:
            client: the client's address.
            secure: the client uses TLS, with this node or with the proxy in front.
        """
        route = self.select_if_admitted(request, client=client, secure=secure)
        rules = self.address_rules
        if rules is None or route.is_for_any_address or rules.admitted[client]:
            return route
        return rules.refusal_of(client)

    def is_address_refusal(self, route: Route) -> bool:
        """Return whether `route` is one with which the `address_rules` refuse a request."""
        rules = self.address_rules
        return rules is not None and any(route is refusal for refusal in rules.refusals)

    def select_if_admitted(self, request: RequestHead, *, client: bytes, secure: bool) -> Route:
        """Return what `select_route` would, if the `address_rules` admitted the client."""
        route = self.sole_route or self.find(request)
        if route.is_unconditional:
            return route

        def reason_to_skip(route: Route, path: bytes, address: bytes = client) -> str:
            return skip_reason(route, request, path, address, secure=secure)

        if client == UNKNOWN_CLIENT:
            search = partial(self._search, request, client=client)
            selected = self._unknown_clients.select_route(
                client, search, reason_to_skip, self.not_found_route
            ) or self.refusal_route(403)
        else:
            selected = self._search(request, reason_to_skip, client=client)
        if self.https_targets is None or not redirects_challenge(selected, request):
            return selected

        path = compared_path(request.target)
        later_routes = [
            route for route in _routes_in_chain(selected) if not reason_to_skip(route, path)
        ]
        route = self.https_targets.route_for_challenge(request, client, later_routes) or selected
        is_own_route = any(route is own_route for own_route in (selected, *later_routes))
        return route if is_own_route else self._as_built_in(replace(route, id=b"tls %b" % route.id))

    def routes_at(self, request: RequestHead) -> Sequence[Route]:
        """Return the routes that may take `request` by its host and path, for whichever client."""
        return self._candidates(request.host, compared_path(request.target.partition(b"?")[0]))

    def use_pools(self, pools: Mapping[PoolName, Pool]) -> None:
        """Do nothing. A subclass that makes routes on demand gets the listener's pools here."""

    def still_admits(
        self, request: RequestHead, *, client: bytes, secure: bool, target: str, login: LoginProof
    ) -> bool | PasswordCheck:
        """Return whether a request that was admitted before a reload is still admitted now.

        A request that no longer matches a route is not refused: removing a route disconnects no
        client. If a password has to be checked first, return that check instead.

        Args:
            target: the name of the pool that is serving the request; empty: none is.
            login: the proof of the client's login, which the route's present login checks again.
        """
        route = self.select_route(request, client=client, secure=secure)
        if route.action.refuses or self.is_misdirected(request, client):
            return False

        # A request that would go elsewhere now is refused if a route to its pool still exists, but
        # has conditions that exclude this client.
        if target and target not in route.destination_names:
            excluding_reasons = set(CLIENT_DEPENDENT_REASONS)
            if route is self.not_found_route:
                excluding_reasons.add("method")
            skipped = self.skipped_routes(request, route, client=client, secure=secure)
            if any(
                reason in excluding_reasons and target in skipped_route.destination_names
                for skipped_route, reason in skipped
            ):
                return False
        return route.login is None or route.login.recheck(login, request)

    def skipped_routes(
        self, request: RequestHead, selected: Route, *, client: bytes = b"", secure: bool
    ) -> Iterator[tuple[Route, str]]:
        """Yield the routes that were tried before `selected`, each with the reason for skipping it.

        `selected` is the result of `select_route`. Routes that do not match the host or path are
        included only if the order of the file applies.
        """
        path = compared_path(request.target.partition(b"?")[0])
        host = host_of(request.host)
        if selected.id == _REFUSAL_ID or self.is_address_refusal(selected):
            return  # These refusals have no position among the routes.

        ordered_routes = [
            *self._ordered_routes,
            *(self._further_routes_of(host) if self._further_routes_of else ()),
        ]
        candidates = ordered_routes or (
            route for paths in self._path_tables_of(request.host) for route in paths.matching(path)
        )
        for route in candidates:
            # The id of `not_found_route` is empty, like that of the first route.
            if route.id == selected.id and selected is not self.not_found_route:
                return
            if not route.host_path.matches_host(host):
                yield route, "host"
            elif not any(PathTable.of([route], host).matching(path)):
                yield route, "path"
            else:
                yield route, skip_reason(route, request, path, client, secure=secure)

    def _search(
        self,
        request: RequestHead,
        reason_to_skip: Callable[[Route, bytes], str] | None = None,
        *,
        client: bytes | None = None,
    ) -> Route:
        """Find the first route that matches the request, without using the cache of `find`.

        Args:
            reason_to_skip: returns the `skip_reason` for a route and a normalised path; None: host
                and path suffice, and a conditional result means that `select_route` has to decide.
            client: the client whose certificate is checked if the route requires one; None: that
                check is skipped.
        """
        if self.restricts_access and _PERCENT in request.host:
            # URL parsers decode `%61dmin.example`, but routes and most servers do not.
            return self.refusal_route(400)
        path_tables = self._path_tables_of(request.host)
        budget = None
        for paths in path_tables:
            if paths.work_per_path_byte or paths.work_per_head_byte:
                budget = RegexBudget()
                break

        is_decided = reason_to_skip is not None
        route_of = self._router(request, path_tables, budget, reason_to_skip, client)

        path = request.target.partition(b"?")[0]
        try:
            compared = b"" if path == ASTERISK_TARGET else compared_path(path)
            route = route_of(compared, is_reading=False)
            if ends_search(route, is_decided=is_decided):
                return route
            is_head = request.method == b"HEAD" and any(
                paths.restricts_only_get for paths in path_tables
            )
            hiding_route = None
            if _may_be_disguised(path, path_tables):
                hiding_route = self._hiding_route(request, route, route_of, reason_to_skip)
            if not (is_head or self._may_be_misread(path, compared, path_tables)):
                return hiding_route or route
            # A request without a route is not given one for its letter case.
            respell: Respell = partial(
                _respell, path_tables, budget, route is not self.not_found_route
            )
            if is_ambiguous(path):
                respell = partial(_respell_within, budget or RegexBudget(), path_tables, respell)
            readings = routes_of_readings(route, path, route_of, respell, is_head=is_head)
            selected, others, adds_login = strictest_route(route, readings, is_decided=is_decided)
            if hiding_route and not ends_search(selected, is_decided=is_decided):
                return hiding_route
            is_odd = others and (selected is not route or is_ambiguous(path))
            editing = (selected, route) if adds_login else (selected,)
            if (
                is_odd
                and self.restricts_access
                and any(is_edited_unsafely(each, path) for each in editing)
            ):
                return self.refusal_route(403)
        except (TooCostlyError, RefusedError) as error:
            return self.refusal_route(error.status)
        except TooManyReadingsError:
            return self.refusal_route(403)
        if adds_login:
            return self._limited_routes.joined(route, others, selected)
        return self._limited_routes.joined(selected, others)

    def _router(
        self,
        request: RequestHead,
        path_tables: Sequence[PathTable],
        budget: RegexBudget | None,
        reason_to_skip: Callable[[Route, bytes], str] | None,
        client: bytes | None,
    ) -> Callable[..., Route]:
        """Return a function that routes `request` as if it had a given path; see `_search`."""
        is_decided = reason_to_skip is not None

        def skip(route: Route, path: bytes) -> str:
            """Return why the request skips `route`, which matches this normalised `path`."""
            assert reason_to_skip is not None
            if route.conditions is not None:
                if self.restricts_access and route.conditions.may_misread_method(request):
                    raise RefusedError(400)
                if budget is not None:
                    budget.charge_conditions(route.conditions, request, path)
            return reason_to_skip(route, path)

        def route_of(path: bytes, *, is_reading: bool = True) -> Route:
            """Return the route that accepts the request with this normalised `path`."""
            is_closed = False
            # Cached candidates do not help with regexes, whose searches have to be charged.
            for route in (
                self._candidates(request.host, path)
                if budget is None
                else (route for paths in path_tables for route in paths.matching(path, budget))
            ):
                if not (reason := skip(route, path) if is_decided else ""):
                    checked = self._check_certificate(route, client)
                    if len(path_tables) == 1 or ends_search(checked, is_decided=is_decided):
                        return checked
                    accepts = (lambda rule: not skip(rule, path)) if is_decided else None
                    wider_routes = _wider_routes(route, path, path_tables, budget)
                    rule = wider_routes and rule_of_wider_host(route, wider_routes, accepts)
                    return self._under_rule(route, rule, client, is_decided) if rule else route
                is_closed |= reason in CLOSING_REASONS
            return self.refusal_route(404) if is_closed and is_reading else self.not_found_route

        return route_of

    def _may_be_misread(
        self, path: bytes, compared: bytes, path_tables: Sequence[PathTable]
    ) -> bool:
        """Return whether the route of another reading or spelling of `path` may be stricter."""
        is_judged = self.restricts_access
        for paths in path_tables:
            if paths.spellings:
                is_judged = True
                if compared.lower().startswith(paths.spelling_starts):
                    return True
        if is_judged:
            return path == ASTERISK_TARGET or is_ambiguous(path) is not None
        return has_double_dots(normalised_pattern(path)) is not None

    def _hiding_route(
        self,
        request: RequestHead,
        own_route: Route,
        route_of: Callable[[bytes], Route],
        reason_to_skip: Callable[[Route, bytes], str] | None,
    ) -> Route | None:
        """Return the route that keeps `request` from its backend because of its decoded path.

        Without `reason_to_skip`, the result may be any conditional route; see `_search`.
        """
        if not own_route.pools or hides_path(own_route):
            return None
        for reading in decoded_paths(request.target.partition(b"?")[0]):
            route = route_of(reading)
            if ends_search(route, is_decided=reason_to_skip is not None):
                return route
            if not hides_path(route) or is_exception_to(own_route, route):
                continue
            if isinstance(route.action, FixedAnswer):
                return route
            if not isinstance(route.action, Redirect):
                return self.refusal_route(404)  # Files and status pages read the path as sent.
            if route.action.has_captures:
                route = replace(route, action=route.action.capturing_from(reading))
            # The request may already be for the address to which its decoded path leads.
            if reason_to_skip is None or not reason_to_skip(route, reading):
                return route
        return None

    def _under_rule(
        self, route: Route, rule: Route, client: bytes | None, is_decided: bool
    ) -> Route:
        """Return the route for a request of `route` to which a wider host's `rule` applies."""
        rule = self._check_certificate(rule, client)
        if ends_search(rule, is_decided=is_decided) or not rule.destination_names:
            return rule
        adds_login = rule.login is not None and route.login is None
        return self._limited_routes.joined(route, [rule], rule if adds_login else None)

    def _check_certificate(self, route: Route, client: bytes | None) -> Route:
        """Return `route`, or a refusal if `client` lacks the certificate that it requires."""
        if client is None:
            return route
        certificate_filter = route.filters.find(ClientCertificate)
        if certificate_filter is None or (refusal := certificate_filter.refusal_of(client)) is None:
            return route
        # Keep only the filters that apply to a refusal by the search itself, such as error pages.
        filters = route.filters.for_responder(Responder.ROUTE_TABLE)
        return self._as_built_in(
            Route(name=route.name, id=route.id, filters=filters, action=refusal)
        )

    def _as_built_in(self, route: Route) -> Route:
        """Return a built-in copy of `route`: it has no settings, and the listener's tracing."""
        other_filters = (
            route_filter for route_filter in route.filters.all if type(route_filter) is not Tracing
        )
        filters = ordered_chain(self.not_found_route.filters.find(Tracing), *other_filters)
        return replace(route, filters=filters, settings=None)

    def _candidates(self, authority: bytes, path: bytes) -> Sequence[Route]:
        """Return the routes for a host and path in order, up to the first unconditional one."""
        cache_key = authority, path
        candidates = self._candidate_cache.get(cache_key)
        if candidates is None:
            candidates = []
            matching = (
                route for paths in self._path_tables_of(authority) for route in paths.matching(path)
            )
            for route in matching:
                candidates.append(route)
                if route.is_unconditional:
                    break
            if len(authority) + len(path) <= CACHE_KEY_BYTES_MAX:
                self._candidate_cache.keep(cache_key, candidates, CACHED_ROUTES_MAX)
        return candidates

    def _path_tables_of(self, authority: bytes) -> tuple[PathTable, ...]:
        """Return the path tables to search for a Host field, the most specific host's first."""
        path_tables = self.hosts.get(authority)
        if path_tables is None:
            host = host_of(authority)
            # The order of the file applies, so one list has all routes for the host.
            if self._ordered_routes or self._further_routes_of:
                return self._cache_host(authority, (self._ordered_table_of(host),))
            matches = [
                self._exact_hosts.get(host),
                self._wildcard_hosts.get(host.partition(b".")[2]),
            ]
            if self._deep_wildcard_hosts:
                # Try each parent domain, the longest first.
                labels = host.split(b".")[-LABELS_MAX:]
                matches += [
                    self._deep_wildcard_hosts.get(b".".join(labels[start:]))
                    for start in range(1, len(labels))
                ]
            matches += [
                paths
                for paths in self._pattern_hosts.values()
                if paths.routes[0].host_path.matches_host(host)
            ]
            path_tables = tuple(paths for paths in (*matches, self._any_host) if paths is not None)
            for index, paths in enumerate(path_tables[:-1]):
                paths.add_wider_rules(path_tables[index + 1 :])
            self._cache_host(authority, path_tables)
        return path_tables

    def _ordered_table_of(self, host: bytes) -> PathTable:
        """Return the table for `host`. Clients choose it, so hosts with equal routes share one."""
        routes = []
        for route in self._ordered_routes_for(host):
            if route.host_path.matches_host(host):
                routes.append(route)
                if route.is_unconditional and not _has_path(route.host_path):
                    break  # No request gets further, so the later rules have no spellings here.
        key = tuple(map(id, routes))  # The table keeps its routes, so their ids stay unique.
        if (paths := self._ordered_tables.get(key)) is None:
            paths = self._ordered_tables.keep(key, PathTable.of(routes, host), CACHED_ROUTES_MAX)
            has_avoidable_limit = avoidable_limit_test(paths.routes)
            paths.add_spellings(has_avoidable_limit, restricts_access=self.restricts_access)
        return paths

    def _ordered_routes_for(self, host: bytes) -> Iterator[Route]:
        """Yield the routes that may match `host`, in order, skipping those of other exact hosts."""
        indexes = sorted(
            (*self._indexes_by_host.get(host, ()), *self._indexes_by_host.get(b"", ()))
        )
        yield from (self._ordered_routes[index] for index in dict.fromkeys(indexes))
        if self._further_routes_of is not None:
            yield from self._further_routes_of(host)

    def _cache_host(
        self, authority: bytes, path_tables: tuple[PathTable, ...]
    ) -> tuple[PathTable, ...]:
        if b"%" not in authority:  # The C fast path must leave such a host to `_search`.
            self.hosts.keep(authority, path_tables)
        return path_tables


def _may_be_disguised(path: bytes, path_tables: Sequence[PathTable]) -> bool:
    """Return whether `path`, as it was sent, may be one that a route hides once it is decoded."""
    for paths in path_tables:
        if paths.disguises or (paths.hides_paths and _PERCENT in path):
            normalised = normalised_pattern(path)
            if any(text in normalised for text in (*COMMON_DISGUISES, *paths.disguises)):
                return True
    return False


def _wider_routes(
    route: Route, path: bytes, path_tables: Sequence[PathTable], budget: RegexBudget | None
) -> list[Route]:
    """Return the routes for `path` of the hosts after that of `route`, if one may close it."""
    for index, paths in enumerate(path_tables):
        rules = paths.wider_rules
        if rules is not None and paths.routes[0].host_path.host == route.host_path.host:
            if not any(rules.matching(path, budget)):
                break
            later = path_tables[index + 1 :]
            return [wider for table in later for wider in table.matching(path, budget)]
    return []


def _respell(
    path_tables: Sequence[PathTable],
    budget: RegexBudget | None,
    has_route: bool,
    reading: bytes,
    route: Route,
) -> Iterator[bytes]:
    """Yield `reading`, which gets `route`, in the spellings of the rules that it may evade."""
    for paths in path_tables:
        for rule in paths.spellings:
            if (has_route or rule[0].is_escapable) and (
                respelled := respell_for_rule(rule, reading, route.host_path, budget)
            ):
                yield respelled


def _respell_within(
    budget: RegexBudget,
    path_tables: Sequence[PathTable],
    respell: Respell,
    reading: bytes,
    route: Route,
) -> list[bytes]:
    """Return what `respell` yields, and charge for the rules that have to read all of `reading`."""
    starts = (rule[0].start for paths in path_tables for rule in paths.spellings)
    rule_count = sum(map(reading.lower().startswith, starts))
    return budget.charge_spellings(rule_count * len(reading), respell(reading, route))


@c_struct
class PathTable:
    """The routes of one host, indexed by path. The C fast path searches them as `matching` does.

    Attributes:
        routes: all of its routes.
        spellings: for each rule that closes or limits a path, the paths that it has to match.
        spelling_starts: the texts, in lower case, with which other spellings of these begin.
        restricts_only_get: some route has `Route.may_restrict_only_get`.
        hides_paths: the node itself answers the requests of some route; see `hidden_paths`.
        disguises: the texts that can disguise such a path, in addition to `COMMON_DISGUISES`.
        wider_rules: the routes of less specific hosts that may close a path in spite of this host's
            routes; None if there are none.
        work_per_path_byte, work_per_head_byte: the worst-case regex work of all these routes for
            each byte of a request's path, and of its head. The fast path searches the routes itself
            if these prove that a request is within its `RegexBudget`.
    """

    _exact: dict[bytes, Route]
    _prefixes: dict[bytes, Route]
    _prefix_depth: int
    _string_prefixes: list[tuple[bytes, Route]]
    _patterns: list[tuple[PathPattern, Route, int]]
    _spelling_entries: list[SpellingEntry]
    _has_escapable_spelling: bool
    hides_paths: bool
    disguises: list[bytes]
    wider_rules: PathTable | None
    work_per_path_byte: int
    work_per_head_byte: int

    __slots__ = (
        "_closing_routes",
        "_destinations",
        "_exact",
        "_has_escapable_spelling",
        "_patterns",
        "_prefix_depth",
        "_prefixes",
        "_spelling_entries",
        "_string_prefixes",
        "_wider_tables",
        "disguises",
        "hides_paths",
        "restricts_only_get",
        "routes",
        "spelling_starts",
        "spellings",
        "wider_rules",
        "work_per_head_byte",
        "work_per_path_byte",
    )

    def __init__(self) -> None:
        """Start without routes."""
        self._string_prefixes = []
        """The routes for prefixes that may end within a segment, the longest first."""
        self._exact = {}
        self._patterns = []
        """The routes that are tried in order, as (pattern, route, `PathKind`) tuples.

        If the order of the file applies, all routes are here.
        """
        self._prefixes = {}
        """The routes for prefixes of whole segments, by the prefix without a final slash."""
        self._prefix_depth = 0
        """The number of segments in the longest key of `_prefixes`."""
        self.routes: list[Route] = []
        self.spellings: list[list[RouteSpelling]] = []
        self.spelling_starts: tuple[bytes, ...] = ()
        self._spelling_entries = []
        """The `spellings`, for the C fast path."""
        self._has_escapable_spelling = self.restricts_only_get = False
        self.hides_paths = False
        self.disguises = []
        self._closing_routes: Sequence[Route] = ()
        """The routes that restrict access to some paths, but not to all."""
        self._destinations: Collection[str] = ()
        """The `Route.destination_names` of all routes."""
        self.wider_rules = None
        self._wider_tables: frozenset[PathTable] = _NO_TABLES
        """The tables whose routes have been added to `wider_rules`."""
        self.work_per_path_byte = self.work_per_head_byte = 0

    @classmethod
    def of(cls, routes: Iterable[Route], host: bytes) -> PathTable:
        """Return a table of the `routes` that match `host`, in which the first match wins."""
        paths = cls()
        for route in routes:
            if route.host_path.matches_host(host):
                paths._append_in_order(route)
                paths._register(route)
        return paths

    def _register(self, first: Route) -> None:
        """Count `first`, and the routes that follow it at its host and path."""
        for route in _routes_in_chain(first):
            self.routes.append(route)
            path_work, head_work = regex_work_per_byte(route)
            self.work_per_path_byte += path_work
            self.work_per_head_byte += head_work

    def add_spellings(
        self, has_avoidable_limit: Callable[[Route], bool], *, restricts_access: bool
    ) -> None:
        """Note which paths the routes close, hide or limit; call this after the last is added."""
        self.hides_paths = any(map(hides_path, self.routes))
        self.disguises = disguises_of(self.routes)
        self.restricts_only_get = any(route.may_restrict_only_get for route in self.routes)
        limited = {id(route) for route in self.routes if has_avoidable_limit(route)}
        if not (restricts_access or limited):
            return
        self._destinations = {name for route in self.routes for name in route.destination_names}
        self._closing_routes = [
            route for route in self.routes if route.restricts_access and _has_path(route.host_path)
        ]
        rules = {
            tuple(host_path.key[1:] for host_path in rule): rule
            for route in self.routes
            for rule in _restricted_paths(route, is_limited=id(route) in limited)
        }
        self.spellings = [[*map(RouteSpelling, rule)] for rule in rules.values() if rule]
        spellings = [spelling for rule in self.spellings for spelling in rule]
        self.spelling_starts = tuple({spelling.start for spelling in spellings})
        self._spelling_entries = [entry for spelling in spellings for entry in spelling.entries()]
        self._has_escapable_spelling = any(spelling.is_escapable for spelling in spellings)

    def add_wider_rules(self, wider_tables: Sequence[PathTable]) -> None:
        """Add to `wider_rules` from the tables of the less specific hosts that a request tries."""
        has_rules = any(wider._closing_routes for wider in wider_tables)
        if not has_rules or self._wider_tables.issuperset(wider_tables):
            return
        # One table may have the rule and another the pool, and hosts try different sets of them.
        tables = self._wider_tables = self._wider_tables.union(wider_tables)
        sharing = [
            route
            for route in self.routes
            if any(
                name in paths._destinations for paths in tables for name in route.destination_names
            )
        ]
        rules = PathTable()
        for rule in (rule for wider in tables for rule in wider._closing_routes):
            if any(outranks(rule, route) for route in sharing):
                rules._append_in_order(rule)
                rules.work_per_path_byte += regex_work_per_byte(rule)[0]
        if rules._patterns:
            self.work_per_path_byte += rules.work_per_path_byte
            self.work_per_path_byte -= (
                self.wider_rules.work_per_path_byte if self.wider_rules else 0
            )
            self.wider_rules = rules

    def _append_in_order(self, route: Route) -> None:
        """Append `route` to the routes that are tried in order."""
        pattern, kind = route.host_path.pattern
        self._patterns.append((pattern, route, kind))

    def add(self, route: Route) -> None:
        """Add a route by how specific it is; its path must differ from those added before."""
        self._register(route)
        if route.host_path.is_exact:
            self._exact[route.host_path.path] = route
        elif route.host_path.is_pattern:
            self._append_in_order(route)
        elif route.host_path.is_string_prefix:
            entry = route.host_path.path, route
            insort(self._string_prefixes, entry, key=lambda entry: -len(entry[0]))
        else:
            prefix = route.host_path.path.rstrip(b"/")
            self._prefixes[prefix] = route
            self._prefix_depth = max(self._prefix_depth, prefix.count(b"/"))

    def matching(self, path: bytes, budget: RegexBudget | None = None) -> Iterator[Route]:
        """Yield the routes that match the normalised `path`, the most specific one first.

        Searches with regular expressions are charged to `budget`, if there is one.
        """
        route = self._exact.get(path)
        if route is not None:
            yield from _routes_in_chain(route)

        for pattern, route, kind in self._patterns:
            if budget is not None and isinstance(pattern, Expression):
                budget.charge_path(pattern, path)
            if path_matches(pattern, kind, path):
                yield from _routes_in_chain(route)

        # Collect both kinds of prefix with their negated lengths, so that the longest sorts first.
        prefix_matches: list[tuple[int, Route]] = []
        if self._prefixes:
            # Ignore segments deeper than any route, because clients choose their number.
            segments = path.split(b"/", self._prefix_depth + 1)[: self._prefix_depth + 1]
            while segments:
                prefix = b"/".join(segments)
                route = self._prefixes.get(prefix)
                if route is not None:
                    prefix_matches.append((-len(prefix), route))
                segments.pop()
        prefix_matches += [
            (-len(string_prefix), prefix_route)
            for string_prefix, prefix_route in self._string_prefixes
            if path.startswith(string_prefix)
        ]
        for _, route in sorted(prefix_matches, key=itemgetter(0)):
            yield from _routes_in_chain(route)


def _has_path(host_path: HostPath) -> bool:
    """Return whether `host_path` is more than a prefix that all paths have."""
    return host_path.is_exact or host_path.path not in (b"", b"/")


def _restricted_paths(route: Route, *, is_limited: bool) -> Iterator[list[HostPath]]:
    """Yield each list of paths that `route` closes or limits for a request which matches all."""
    if route.is_bare_prefix_copy:  # Its original has the same rules.
        return
    entries = route.conditions.unless if route.conditions else ()
    if route.restricts_access or is_limited:
        also = (entry.host_path.host_path for entry in entries if entry.is_reversed)
        yield [*filter(_has_path, (route.host_path, *also))]
    # An exception to a refusal opens a path, but an exception to another route may close it.
    if not route.action.refuses:
        unless = (entry.host_path.host_path for entry in entries if not entry.is_reversed)
        yield from ([host_path] for host_path in unless if _has_path(host_path))


class HostPathMatcher:
    """Matches the host and path of a single route; implements `conditions.HostPathCondition`."""

    def __init__(self, route: Route) -> None:
        self.host_path = route.host_path
        self.expression = route.host_path.expression
        self.host_expression = route.host_path.host_expression
        self.paths = PathTable()
        self.paths._append_in_order(route)

    def matches(self, request: RequestHead, path: bytes) -> bool:
        """Return whether host and path match; `path` is the request's, after `compared_path`."""
        host = host_of(request.host)
        return self.host_path.matches_host(host) and any(self.paths.matching(path))


def skip_reason(
    route: Route, request: RequestHead, path: bytes, client: bytes, *, secure: bool
) -> str:
    """Return why `request` skips a route that matches its host and path; empty if it does not."""
    if route.conditions is not None:
        failed_condition = route.conditions.failed_condition(request, path, client, secure=secure)
        if failed_condition:
            return failed_condition
    return route.action.skip_reason(request, secure=secure)


def conditional_routes_first(routes: Sequence[Route]) -> list[Route]:
    """Keep the order of `routes`, but move conditional ones in front of their catch-all.

    The catch-all of a host and path is its first route without conditions.
    """
    catch_all_indexes: dict[tuple[object, ...], int] = {}
    for number, route in enumerate(routes):
        if route.conditions is None:
            catch_all_indexes.setdefault(route.host_path.key, number)

    def sort_key(numbered: tuple[int, Route]) -> tuple[int, bool]:
        number, route = numbered
        is_catch_all = route.conditions is None
        # A copy keeps the rank of its original, which has another path.
        if is_catch_all or route.is_bare_prefix_copy:
            return number, is_catch_all
        return min(number, catch_all_indexes.get(route.host_path.key, number)), is_catch_all

    return [route for _, route in sorted(enumerate(routes), key=sort_key)]


def _chain_by_host_path(routes: Sequence[Route]) -> list[Route]:
    """Chain routes with the same host and path by `next_at_host_path`; return each chain's first.

    Among path patterns, the first one that accepts a request wins. Routes with the same pattern are
    therefore chained only if no other pattern of their host stands between them.
    """
    # Group the routes by host and path. A run is a sequence of routes with the same path pattern.
    groups: dict[tuple[object, ...], list[Route]] = {}
    last_pattern_by_host: dict[bytes, Route] = {}
    run_count = 0
    for route in conditional_routes_first(routes):
        run = 0
        if route.host_path.is_pattern:
            previous = last_pattern_by_host.get(route.host_path.host)
            if previous is None or previous.host_path.key != route.host_path.key:
                run_count += 1
            last_pattern_by_host[route.host_path.host] = route
            run = run_count
        groups.setdefault((*route.host_path.key, run), []).append(route)

    # Link each group from its end, since routes are immutable. Routes behind an unconditional one
    # cannot be reached, and are dropped.
    chain_heads = []
    for group in groups.values():
        last = next((n for n, route in enumerate(group) if route.is_unconditional), len(group) - 1)
        following = None
        for route in reversed(group[: last + 1]):
            if following is not None:
                route = replace(route, next_at_host_path=following)
            following = route
        assert following is not None
        chain_heads.append(following)
    return chain_heads


def _routes_in_chain(first: Route) -> Iterator[Route]:
    """Yield `first`, and the routes that are linked behind it for the same host and path."""
    route: Route | None = first
    while route is not None:
        yield route
        route = route.next_at_host_path
