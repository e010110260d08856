"""Finds the route of a request among those of a listener, by host and path.

The most specific route wins, whatever the order in the configuration: an exact host comes first,
then a `*.` host, then the longest `**.` one, then any host. Among the routes of a host, an exact
path comes first, then the first pattern, such as `*.php`, or regular expression, then the longest
prefix, which consists of whole segments unless it ends with a `*`. Kubernetes' Ingress does the
same, and so does nginx with expressions. If no route of a host matches the path, the next less
specific host is tried.

Several routes may share a *place* (a host and path). If a route's conditions fail, or its redirect
would loop, the request tries its `next_at_place`, and then the next less specific place.

A listener may use the order of the file instead, as HAProxy does: then the first route that takes
the request wins, however specific its place is.

Paths are compared without their query. `%` escapes, dot segments and repeated slashes are resolved
first, so that a path cannot reach another pool than the one whose backend would serve it. Servers
differ in which other paths they treat as equal, such as `/admin;v=1` and `/admin`: a route with
`refuse` refuses all of these, and one with a login protects them all. Some servers do not resolve
dot segments, so `/admin/../x` is refused if `/admin` is refused, or has a login that `/x` lacks.

A look-up has two stages. `find` uses only host and path, so its result can be cached. That is
enough for a *final* route, which takes every request at its place. Otherwise `answering` searches
again, and checks conditions. A route *closes* if it keeps clients out, by a refusal, a login or a
required certificate. A *reading* is one way in which a server may interpret a path.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from operator import itemgetter
from typing import Final

from meshlb.bounded import BriefCache, HostMemo
from meshlb.config.schema.client_checks import ChecksByHost
from meshlb.core.expressions import Expression, host_expression_of
from meshlb.core.load.rate_limits import Limit
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.paths import (
    compared_path,
    has_dot_segment,
    is_ambiguous,
    plain_path,
    served_path,
    unresolved_readings,
)
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.client_identity import server_name_of
from meshlb.model import PoolName
from meshlb.native import c_struct
from meshlb.proxy.actions.acme_challenge import token_of
from meshlb.proxy.actions.fixed_answer import FixedAnswer
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.filters.client_certificate import ClientCertificate
from meshlb.proxy.filters.filter import Responder
from meshlb.proxy.filters.order import in_order
from meshlb.proxy.filters.tracing import Tracing
from meshlb.proxy.logins.password_check import PasswordCheck
from meshlb.proxy.logins.route_login import Proof
from meshlb.proxy.route_parts.place import (
    EXPRESSION_MARK,
    WHOLE_SITE,
    host_of,
    is_for,
    is_host_pattern,
)
from meshlb.proxy.routing.named_hosts import NamedHosts
from meshlb.proxy.routing.regex_budget import RegexBudget, TooCostlyError, sizes_of
from meshlb.proxy.routing.route import NOWHERE, Route
from meshlb.upstream.pool import Pool

PLACES_MAX: Final = 4_096
PLACE_BYTES_MAX: Final = 256
"""The route cache's most entries (a full cache is emptied), and its longest host plus path."""

LABELS_MAX: Final = 128
"""The most labels of a client's host that are considered; DNS allows no more (RFC 1035 2.3.4)."""

_REFUSAL_ID: Final = b"refuses"
"""The id of the refusals that belong to no route."""

OF_CLIENTS: Final = (
    "from",
    "scheme",
    "header, cookie or query",
    "certificate or fields",
    "unless",
    "also",
)
"""The reasons of `RouteConditions.failing` that depend on the client and on what it sends."""


class _Hosts(HostMemo["tuple[Paths, ...]"]):
    """The host cache. It is refilled only on a miss of the route cache, so it clears that too."""

    __slots__ = ("_forget_routes",)

    def __init__(self, forget_routes: Callable[[], None]) -> None:
        super().__init__()
        self._forget_routes = forget_routes

    def forget(self) -> None:
        super().forget()
        self._forget_routes()


class RouteTable:
    """The routes of one listener.

    Attributes:
        nowhere: the route of requests that no other one takes.
        only: the route that takes all requests, so that `find` is not needed; None: there are
            several, or none.
        hosts: the `Paths` to search, by the host as clients write it. While the route of a place is
            cached, so is its host, because the fast path finds routes only through this cache.
        closes: some routes refuse requests or require a login, so all readings of a path matter.
        tls_hosts: the client-certificate checks by host; None: all hosts have the same.
        secure: returns the tables of listeners with TLS, to which redirects to HTTPS lead.
    """

    __slots__ = (
        "_any",
        "_at_place",
        "_exact",
        "_found",
        "_further",
        "_in_order",
        "_named_hosts",
        "_numbers",
        "_patterns",
        "_routes",
        "_suffixes",
        "_wildcards",
        "closes",
        "hosts",
        "nowhere",
        "only",
        "request_limit",
        "secure",
        "tls_hosts",
    )

    def __init__(
        self,
        routes: Sequence[Route],
        nowhere: Route = NOWHERE,
        *,
        first_wins: bool = False,
        further: Callable[[bytes], Sequence[Route]] | None = None,
        further_close: bool = False,
    ) -> None:
        """Take `routes`; the first one applies if two are for the same requests.

        Their order does not matter otherwise, except with `first_wins`: then the first route that
        matches a request applies.

        Args:
            further: returns the routes of a host that come after `routes`; requires `first_wins`.
            further_close: whether some of these refuse requests or require a login.
        """
        self.nowhere = nowhere
        self._further = further
        self._routes = routes
        self._named_hosts: NamedHosts | None = None
        """Made at the first use, because only a login service behind a proxy needs it."""
        self.tls_hosts: ChecksByHost | None = None
        self.request_limit: Limit | None = None
        """Counts the requests to a forward proxy."""
        self.secure: Callable[[], Iterable[RouteTable]] = tuple
        self._in_order = list(routes) if first_wins else []
        self._numbers: dict[bytes, list[int]] = {}
        """Indexes into `_in_order`, by exact host; the empty key has all other routes."""
        for number, route in enumerate(self._in_order):
            is_exact = b"*" not in route.place.host and not route.place.host.startswith(
                EXPRESSION_MARK
            )
            self._numbers.setdefault(route.place.host if is_exact else b"", []).append(number)
        routes = self._in_order or _chained(routes)
        self.only = next(
            (
                route
                for route in routes
                if len(routes) == 1
                and route.is_final
                and not (route.place.host or route.place.path)
                and further is None
            ),
            None,
        )
        self.closes = further_close or any(
            route.closes for first in routes for route in _at_place_of(first)
        )
        self._exact: dict[bytes, Paths] = {}
        self._wildcards: dict[bytes, Paths] = {}
        self._suffixes: dict[bytes, Paths] = {}
        self._patterns: dict[bytes, Paths] = {}
        """The paths by host, for hosts that `is_host_pattern` accepts, in the file's order."""
        self._any = Paths()
        self._found: BriefCache[tuple[bytes, bytes], Route] = BriefCache()
        self._at_place: BriefCache[tuple[bytes, bytes], list[Route]] = BriefCache()
        """Caches the result of `_candidates`."""
        self.hosts = _Hosts(self._found.forget)
        self._index(() if self._in_order else routes)

    def _index(self, routes: Iterable[Route]) -> None:
        for route in routes:
            if is_host_pattern(route.place.host):
                paths = self._patterns.setdefault(route.place.host, Paths())
            elif route.place.host.startswith(b"**."):
                paths = self._suffixes.setdefault(route.place.host[3:], Paths())
            elif route.place.host.startswith(b"*."):
                paths = self._wildcards.setdefault(route.place.host[2:], Paths())
            elif route.place.host:
                paths = self._exact.setdefault(route.place.host, Paths())
            else:
                paths = self._any
            paths.add(route)

    def find(self, request: RequestHead) -> Route:
        """Return the first route for the host and path, or `nowhere`; see `answering`."""
        place = request.host, request.target
        route = self.only or self._found.get(place)
        if route is None:
            route = self._search(request)
            is_short = len(request.host) + len(request.target) <= PLACE_BYTES_MAX
            if is_short and route.id != _REFUSAL_ID:  # The next search may be quicker.
                self._found.keep(place, route, PLACES_MAX)
        return route

    def is_misdirected(self, request: RequestHead, client: bytes) -> bool:
        """Return whether the request's host and the TLS server name have different client CAs."""
        checks = self.tls_hosts
        return checks is not None and checks.differ(host_of(request.host), server_name_of(client))

    def host_patterns_of(self, authority: bytes) -> set[bytes]:
        """Return the hosts of routes that match a `Host` field; see `public_host.HostPatterns`."""
        if self._named_hosts is None:
            self._named_hosts = NamedHosts(self._routes)
        host = host_of(authority)
        found = self._named_hosts.matching(host)
        if self._further is not None:
            found |= NamedHosts(self._further(host)).matching(host)
        return found

    def refusing(self, status: int) -> Route:
        """Return a route that answers with `status`, and with the listener's fields and pages."""
        return replace(self.nowhere, id=_REFUSAL_ID, action=FixedAnswer(status, refuses=True))

    def answering(self, request: RequestHead, *, client: bytes = b"", secure: bool) -> Route:
        """Return the route whose conditions `request` meets, and that does not redirect back."""
        route = self.only or self.find(request)
        if route.is_final:
            return route

        def takes(route: Route, path: bytes) -> bool:
            return not skip_reason(route, request, path, client, secure=secure)

        found = self._search(request, takes, client=client)
        action = found.action
        if (
            token_of(request)
            and type(action) is Redirect
            and action.leads_back(request, secure=True)
        ):
            # Send an ACME challenge to the application instead of redirecting it to HTTPS: the
            # application may need the certificate before it is reachable by TLS.
            for table in self.secure():
                followed = table.answering(request, client=client, secure=True)
                if followed.pools:
                    return self._as_added(replace(followed, id=b"tls %b" % followed.id))
            path = compared_path(request.target)
            following = (
                route for route in _at_place_of(found) if route.pools and takes(route, path)
            )
            return next((route for route in following if not route.needs_certificate), found)
        return found

    def use_pools(self, pools: Mapping[PoolName, Pool]) -> None:
        """Take the listener's pools; only a table that makes routes on demand needs them."""

    def admits(
        self, request: RequestHead, *, client: bytes, secure: bool, target: str, login: Proof
    ) -> bool | PasswordCheck:
        """Return whether a request that was admitted before a reload is still admitted now.

        A request that no longer matches a route is not refused: removing a route disconnects no
        client.

        Args:
            target: the name of the pool that has the request; empty: none has.
            login: the proof of the client's login; see `RouteLogin.accept`.
        """
        route = self.answering(request, client=client, secure=secure)
        if route.action.refuses or self.is_misdirected(request, client):
            return False
        # A request that would go elsewhere now is refused if a route to its pool still exists, but
        # has conditions that exclude this client.
        if target and not _leads_to(route, target):
            taken = route
            reasons = set(OF_CLIENTS)
            if route is self.nowhere:
                taken = replace(route, id=b"nowhere")  # Other routes may have an empty id, too.
                reasons.add("method")
            passed = self.passed_over(request, taken, client=client, secure=secure)
            if any(why in reasons and _leads_to(each, target) for each, why in passed):
                return False
        return route.login is None or route.login.accept(login, request)

    def passed_over(
        self, request: RequestHead, taken: Route, *, client: bytes = b"", secure: bool
    ) -> Iterator[tuple[Route, str]]:
        """Yield the routes before `taken`, and why each does not take `request`; see `answering`.

        They include routes of other places only if the order of the file applies.
        """
        path = compared_path(request.target.partition(b"?")[0])
        host = host_of(request.host)
        if taken.id == _REFUSAL_ID:
            return
        listed = [*self._in_order, *(self._further(host) if self._further else ())]
        found = listed or (r for p in self._places(request.host) for r in p.matching(path))
        for route in found:
            if route.id == taken.id:
                return
            if not is_for(route.place.host, host):
                yield route, "host"
            elif not any(Paths.of([route], host).matching(path)):
                yield route, "path"
            else:
                yield route, skip_reason(route, request, path, client, secure=secure)

    def _search(
        self,
        request: RequestHead,
        takes: Callable[[Route, bytes], bool] | None = None,
        *,
        client: bytes | None = None,
    ) -> Route:
        """Find the first route for which `takes(route, path)` is true, without the route cache.

        Without `takes`, host and path suffice. Without a `client`, no certificate is required.
        """
        places = self._places(request.host)
        has_expressions = any(
            paths.work_per_path_byte or paths.work_per_head_byte for paths in places
        )
        budget = RegexBudget() if has_expressions else None

        def first(path: bytes) -> Route:
            for route in (
                self._candidates(request.host, path)
                if budget is None
                else (route for paths in places for route in paths.matching(path, budget))
            ):
                if takes is not None and budget is not None and route.conditions is not None:
                    budget.charge_conditions(route.conditions, request, path)
                if takes is None or takes(route, path):
                    return route if client is None else self._for_client(route, client)
            return self.nowhere

        path = request.target.partition(b"?")[0]
        try:
            route = first(b"" if path == WHOLE_SITE else compared_path(path))
            # A backend may read the path differently, so the strictest route of all readings wins.
            if self.closes and not route.action.refuses and is_ambiguous(path) is not None:
                others = (first(read(path)) for read in (plain_path, served_path))
                closed = _most_closed([route, *others], is_decided=takes is not None)
                route = closed or self.refusing(403)
            is_decided = takes is not None or route.is_final
            if self.closes and is_decided and not route.action.refuses and has_dot_segment(path):
                for literal in map(first, unresolved_readings(path)):
                    if literal.action.refuses or (takes is None and not literal.is_final):
                        return literal
                    if literal.login and literal.login.key != (route.login and route.login.key):
                        return self.refusing(403)
        except TooCostlyError as error:
            return self.refusing(error.status)
        return route

    def _for_client(self, route: Route, client: bytes) -> Route:
        """Return `route`, or the refusal of a `client` that lacks the certificate for it."""
        required = route.filters.find(ClientCertificate)
        if required is None or (refusal := required.refusal_of(client)) is None:
            return route
        filters = route.filters.for_responder(Responder.ROUTE_TABLE)
        return self._as_added(Route(name=route.name, id=route.id, filters=filters, action=refusal))

    def _as_added(self, route: Route) -> Route:
        """Return a copy of `route` that counts as built-in, with the listener's default tracing."""
        others = (each for each in route.filters.all if type(each) is not Tracing)
        filters = in_order(self.nowhere.filters.find(Tracing), *others)
        return replace(route, filters=filters, settings=None)

    def _candidates(self, authority: bytes, path: bytes) -> Sequence[Route]:
        """Return the routes for a place in order, up to the first one that takes any request."""
        place = authority, path
        found = self._at_place.get(place)
        if found is None:
            found = []
            for route in (r for paths in self._places(authority) for r in paths.matching(path)):
                found.append(route)
                if route.is_final:
                    break
            if len(authority) + len(path) <= PLACE_BYTES_MAX:
                self._at_place.keep(place, found, PLACES_MAX)
        return found

    def _places(self, authority: bytes) -> "tuple[Paths, ...]":
        """Return the `Paths` to search, those of the most specific host first."""
        places = self.hosts.get(authority)
        if places is None:
            host = host_of(authority)
            if self._in_order or self._further:
                return self._keep(authority, (Paths.of(self._ordered_for(host), host),))
            found = [self._exact.get(host), self._wildcards.get(host.partition(b".")[2])]
            if self._suffixes:
                labels = host.split(b".")[-LABELS_MAX:]
                found += [self._suffixes.get(b".".join(labels[n:])) for n in range(1, len(labels))]
            found += [paths for pattern, paths in self._patterns.items() if is_for(pattern, host)]
            places = tuple(paths for paths in (*found, self._any) if paths is not None)
            self._keep(authority, places)
        return places

    def _ordered_for(self, host: bytes) -> Iterator[Route]:
        """Return the routes that may be for `host`, in order; there may be thousands of others."""
        numbers = sorted((*self._numbers.get(host, ()), *self._numbers.get(b"", ())))
        yield from (self._in_order[number] for number in dict.fromkeys(numbers))
        if self._further is not None:
            yield from self._further(host)

    def _keep(self, authority: bytes, places: "tuple[Paths, ...]") -> "tuple[Paths, ...]":
        self.hosts.keep(authority, places)
        return places


def _leads_to(route: Route, pool: str) -> bool:
    folders = () if route.files is None else (route.files.folder,)
    return any(each.name == pool for each in (*route.pools, *folders))


class PathKind(IntEnum):
    """How the path of a route is matched; the fast path has the same numbers."""

    PATTERN = 0
    EXACT = 1
    BEGINNING = 2
    """A prefix that may end within a segment: `/app*` matches `/apple`."""
    PREFIX = 3
    """A prefix of whole segments: `/app` matches `/app/x`, but not `/apple`."""


@c_struct
class Paths:
    """The routes of one host; the fast path searches them as `matching` does.

    Attributes:
        work_per_path_byte, work_per_head_byte: the sums of `sizes_of`. The fast path searches the
            routes itself if these prove that a request is within its `RegexBudget`.
    """

    _exact: dict[bytes, Route]
    _prefixes: dict[bytes, Route]
    _depth: int
    _beginnings: list[tuple[bytes, Route]]
    _patterns: list[tuple[list[bytes] | Expression | bytes, Route, int]]
    work_per_path_byte: int
    work_per_head_byte: int

    __slots__ = (
        "_beginnings",
        "_depth",
        "_exact",
        "_patterns",
        "_prefixes",
        "work_per_head_byte",
        "work_per_path_byte",
    )

    def __init__(self) -> None:
        """Start without routes."""
        self._beginnings = []
        self._exact = {}
        self._patterns = []
        """The routes whose order matters, each with its `PathKind`.

        Patterns are given as the text between their stars or as expressions, all others as their
        paths.
        """
        self._prefixes = {}
        self._depth = 0
        self.work_per_path_byte = self.work_per_head_byte = 0

    @classmethod
    def of(cls, routes: Iterable[Route], host: bytes) -> "Paths":
        """Return those of `routes` that match `host`, in their order."""
        paths = cls()
        for route in routes:
            if is_for(route.place.host, host):
                paths._add_next(route)
                paths._count_work(route)
        return paths

    def _count_work(self, first: Route) -> None:
        for of_path, of_head in map(sizes_of, _at_place_of(first)):
            self.work_per_path_byte += of_path
            self.work_per_head_byte += of_head

    def _add_next(self, route: Route) -> None:
        if route.place.is_pattern:
            pattern = route.place.expression or path_patterns.pieces_of(route.place.path)
            self._patterns.append((pattern, route, PathKind.PATTERN.value))
        else:
            kind = (
                PathKind.EXACT
                if route.place.is_exact
                else PathKind.BEGINNING
                if route.place.is_beginning
                else PathKind.PREFIX
            )
            path = route.place.path.rstrip(b"/") if kind is PathKind.PREFIX else route.place.path
            self._patterns.append((path, route, kind.value))

    def add(self, route: Route) -> None:
        """Add a route, whose path must differ from those added before."""
        self._count_work(route)
        if route.place.is_exact:
            self._exact[route.place.path] = route
        elif route.place.is_pattern:
            self._add_next(route)
        elif route.place.is_beginning:
            self._beginnings.append((route.place.path, route))
            self._beginnings.sort(key=lambda each: -len(each[0]))
        else:
            prefix = route.place.path.rstrip(b"/")
            self._prefixes[prefix] = route
            self._depth = max(self._depth, prefix.count(b"/"))

    def matching(self, path: bytes, budget: RegexBudget | None = None) -> Iterator[Route]:
        """Yield the routes for `path`, which is a `plain_path`, from the most specific one."""
        route = self._exact.get(path)
        if route is not None:
            yield from _at_place_of(route)
        for text, route, kind in self._patterns:
            if budget is not None and isinstance(text, Expression):
                budget.charge_path(text, path)
            if _is_path_for(text, kind, path):
                yield from _at_place_of(route)
        found: list[tuple[int, Route]] = []
        if self._prefixes:
            # Ignore segments deeper than any route, because clients choose their number.
            segments = path.split(b"/", self._depth + 1)[: self._depth + 1]
            while segments:
                prefix = b"/".join(segments)
                route = self._prefixes.get(prefix)
                if route is not None:
                    found.append((-len(prefix), route))
                segments.pop()
        found += [(-len(text), other) for text, other in self._beginnings if path.startswith(text)]
        for _, route in sorted(found, key=itemgetter(0)):
            yield from _at_place_of(route)


def _is_path_for(text: list[bytes] | Expression | bytes, kind: int, path: bytes) -> bool:
    if isinstance(text, Expression):
        return text.groups_in(path) is not None
    if isinstance(text, list):
        return path_patterns.matches(text, path)
    if kind == PathKind.PREFIX:
        return path == text or path.startswith(text + b"/")
    return path.startswith(text) and (kind == PathKind.BEGINNING or path == text)


class PlaceMatcher:
    """The host and the path of a route; implements `conditions.HostAndPath`."""

    def __init__(self, route: Route) -> None:
        self._host = route.place.host
        self.expression = route.place.expression
        is_marked = route.place.host.startswith(EXPRESSION_MARK)
        self.host_expression = (
            host_expression_of(route.place.host[1:].decode()) if is_marked else None
        )
        self.paths = Paths()
        self.paths._add_next(route)

    def has(self, request: RequestHead, path: bytes) -> bool:
        """Return whether `request` is for this place; `path` is as routes compare it."""
        return is_for(self._host, host_of(request.host)) and any(self.paths.matching(path))


def skip_reason(
    route: Route, request: RequestHead, path: bytes, client: bytes, *, secure: bool
) -> str:
    """Return why a route for the host and path of `request` does not take it; empty: it does."""
    if route.conditions is not None:
        failing = route.conditions.failing(request, path, client, secure=secure)
        if failing:
            return failing
    return route.action.skip_reason(request, secure=secure)


def _chained(routes: Sequence[Route]) -> list[Route]:
    """Return one route for each place, with the others of that place as `next_at_place`.

    The first pattern that takes a request wins. Routes of the same pattern are therefore
    chained only if no other pattern of their host stands between them.
    """
    for_all: dict[tuple[object, ...], int] = {}
    keys = [route.place.key for route in routes]
    for number, route in enumerate(routes):
        if route.conditions is None:
            for_all.setdefault(keys[number], number)

    def turn(numbered: tuple[int, Route]) -> tuple[int, bool]:
        """Keep the file's order, but put a place's conditional routes before its catch-all."""
        number, route = numbered
        is_for_all = route.conditions is None
        return number if is_for_all else min(number, for_all.get(keys[number], number)), is_for_all

    places: dict[tuple[object, ...], list[Route]] = {}
    patterns: dict[bytes, Route] = {}
    runs = 0
    for number, route in sorted(enumerate(routes), key=turn):
        if route.place.is_pattern:
            before = patterns.get(route.place.host)
            runs += before is None or before.place.key != route.place.key
            patterns[route.place.host] = route
        places.setdefault((*keys[number], route.place.is_pattern and runs), []).append(route)
    firsts = []
    for there in places.values():
        last = next((n for n, route in enumerate(there) if route.is_final), len(there) - 1)
        following = None
        for route in reversed(there[: last + 1]):
            if following is not None:
                route = replace(route, next_at_place=following)
            following = route
        assert following is not None
        firsts.append(following)
    return firsts


def _at_place_of(first: Route) -> Iterator[Route]:
    route: Route | None = first
    while route is not None:
        yield route
        route = route.next_at_place


def _most_closed(readings: Sequence[Route], *, is_decided: bool) -> Route | None:
    """Return the route for a request whose path backends may read in several ways.

    None: the readings require different logins, so no single login is enough.

    Args:
        readings: the route for each reading; the first reading is this proxy's own.
        is_decided: these routes take the request. Otherwise, `answering` has to check more than
            their places, so the first route that needs this is returned.
    """
    needs_more = [] if is_decided else [route for route in readings if not route.is_final]
    refusing = [route for route in readings if route.action.refuses]
    guarded = [route for route in readings if route.login is not None]
    if len({route.login.key for route in guarded if route.login is not None}) > 1:
        return next(iter([*needs_more, *refusing]), None)
    return next(iter([*needs_more, *refusing, *guarded, *readings]))
