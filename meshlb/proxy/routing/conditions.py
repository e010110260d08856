"""Matches the conditions of a route other than host and path: client, method, scheme and fields.

For example, a route may take only POSTs from `10.0.0.0/8`. The address check is cached per client.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, Protocol
from urllib.parse import unquote_plus

from meshlb.bounded import BriefCache
from meshlb.core.access.networks import Networks
from meshlb.core.expressions import Expression, expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.certificate_patterns import as_matched
from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.proxy.filters.cors import Cors

CLIENTS_MAX: Final = 65_536
"""The most clients for which a route caches its network check; a full cache is emptied."""

Named = Iterable[tuple[str, str]]
"""Pairs of a name, such as that of a header field, and the pattern or regex for its value."""
_Value = Sequence[bytes] | Expression
"""A wildcard pattern, split at its stars, or a regular expression."""


class FieldConditions:
    """Conditions on the header fields, cookies, query and certificate of a request; all must hold.

    In a wildcard pattern, a `*` matches any characters, and case is ignored.

    Attributes:
        fields, cookies, query: (name, matcher) pairs.
        certificate: (index in `ClientIdentity`, matcher) pairs.
    """

    __slots__ = ("certificate", "cookies", "fields", "query")

    def __init__(
        self,
        fields: Named = (),
        cookies: Named = (),
        query: Named = (),
        *,
        expressions: tuple[Named, Named, Named] = ((), (), ()),
        certificate: tuple[Named, Named] = ((), ()),
    ) -> None:
        """Compile the conditions.

        Args:
            fields, cookies, query: (name, wildcard pattern) pairs.
            expressions: (name, regex) pairs for header fields, for cookies and for the query.
            certificate: the pairs with patterns, and those with regexes, for the client's
                certificate. Their names are fields of `ClientIdentity`.
        """
        index_of = ClientIdentity._fields.index
        certificate_patterns = [(name, as_matched(name, text)) for name, text in certificate[0]]
        certificate_matchers = _values(certificate_patterns, certificate[1])
        self.certificate = [(index_of(name), matcher) for name, matcher in certificate_matchers]

        field_matchers, cookie_matchers, self.query = map(
            _values, (fields, cookies, query), expressions
        )
        self.fields = [(name.lower().encode(), matcher) for name, matcher in field_matchers]
        self.cookies = [(name.encode(), matcher) for name, matcher in cookie_matchers]

    def __bool__(self) -> bool:
        return bool(self.fields or self.cookies or self.query or self.certificate)

    def expressions(self) -> Iterator[Expression]:
        """Yield the regular expressions that read the head of a request."""
        for _, matcher in (*self.fields, *self.cookies, *self.query):
            if isinstance(matcher, Expression):
                yield matcher

    def searches(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `expressions`, with the texts of `request` that it would search."""
        for name, matcher in self.fields:
            if isinstance(matcher, Expression):
                yield matcher, [request.field(name) or b""]
        for name, matcher in self.cookies:
            if isinstance(matcher, Expression):
                yield matcher, _cookies(request.field(b"cookie") or b"").get(name, [])
        for parameter, matcher in self.query:
            if isinstance(matcher, Expression):
                yield matcher, _parameters(request.target).get(parameter, [])

    def hold(self, request: RequestHead, client: bytes) -> bool:
        """Return whether `request` of `client` meets all conditions."""
        for index, matcher in self.certificate:
            if not (text := identity_of(client)[index]) or not _is_like(matcher, text):
                return False
        for name, matcher in self.fields:
            value = request.field(name)
            if value is None or not _is_like(matcher, value):
                return False
        if self.cookies:
            cookies = _cookies(request.field(b"cookie") or b"")
            if not all(
                _any_is_like(cookies.get(name, ()), matcher) for name, matcher in self.cookies
            ):
                return False
        if self.query:
            query = _parameters(request.target)
            return all(_any_is_like(query.get(name, ()), matcher) for name, matcher in self.query)
        return True


def _values(patterns: Named, expressions: Named) -> list[tuple[str, _Value]]:
    """Return (name, matcher) pairs for the wildcard `patterns`, and then for the regexes."""
    return [
        *((name, path_patterns.pieces_of(text.encode())) for name, text in patterns),
        *((name, expression_of(text)) for name, text in expressions),
    ]


def _is_like(matcher: _Value, value: bytes) -> bool:
    if isinstance(matcher, Expression):
        return matcher.matches(value)
    if len(matcher) == 1:  # The pattern has no `*`.
        return value.lower() == matcher[0]
    return path_patterns.matches(matcher, value)


def _pairs(text: bytes, separator: bytes) -> list[tuple[bytes, bytes]]:
    """Split `text` at each `separator`, and return its `name=value` items as pairs."""
    items = (item.partition(b"=") for item in text.split(separator) if item)
    return [(name.strip(b" \t"), value.strip(b" \t")) for name, _, value in items]


@lru_cache(1)  # Hundreds of routes may read the same request, one after the other.
def _cookies(field: bytes) -> dict[bytes, list[bytes]]:
    """Return the distinct values of each cookie in a Cookie `field`, by name."""
    values_by_name: dict[bytes, list[bytes]] = {}
    for name, value in _pairs(field, b";"):
        values_by_name.setdefault(name, []).append(value)
    return {name: list(dict.fromkeys(values)) for name, values in values_by_name.items()}


@lru_cache(1)
def _parameters(target: bytes) -> dict[str, list[bytes]]:
    """Return the distinct decoded values of each query parameter in `target`, by name."""
    values_by_name: dict[str, list[bytes]] = {}
    for name, value in _pairs(target.partition(b"?")[2], b"&"):
        values_by_name.setdefault(_unescaped(name), []).append(_unescaped(value).encode())
    return {name: list(dict.fromkeys(values)) for name, values in values_by_name.items()}


def _any_is_like(values: Iterable[bytes], matcher: _Value) -> bool:
    return any(_is_like(matcher, value) for value in values)


def _unescaped(text: bytes) -> str:
    return unquote_plus(text.decode("latin-1"))


NOTHING: Final = FieldConditions()


class HostAndPath(Protocol):
    """Matches the host and path of an `unless` or `also` condition.

    Attributes:
        paths: the `route_matching.Paths` that matches the path.
        expression, host_expression: the regex for the path and for the host, if there is one.
    """

    paths: Any
    expression: Expression | None
    host_expression: Expression | None

    def has(self, request: RequestHead, path: bytes) -> bool:
        """Return whether host and path match; `path` is the request's, after `compared_path`."""


class UnlessConditions:
    """One `unless` or `also` entry of a route, which excludes some requests from that route.

    `unless` excludes the requests that match it, and `also` those that do not. They are left to
    other routes.
    """

    __slots__ = ("is_reversed", "methods", "on_fields", "place")

    def __init__(
        self,
        place: HostAndPath,
        methods: Iterable[str],
        on_fields: FieldConditions,
        *,
        is_reversed: bool = False,
    ) -> None:
        """Exclude the requests that match `place` and `on_fields`, and use one of `methods`.

        Args:
            methods: if empty, any method matches.
            is_reversed: exclude all other requests instead, as the option `also` does.
        """
        self.place = place
        self.on_fields = on_fields
        self.is_reversed = is_reversed
        self.methods = frozenset(method.encode() for method in methods)

    def have(self, request: RequestHead, path: bytes, client: bytes) -> bool:
        """Return whether `request` is excluded."""
        matches = (
            (not self.methods or request.method in self.methods)
            and self.place.has(request, path)
            and self.on_fields.hold(request, client)
        )
        return self.is_reversed != matches


class RouteConditions:
    """The conditions of one route; all of them have to hold.

    Attributes:
        on_fields: the conditions on header fields, cookies, the query and the certificate.
        unless: the route's `unless` and `also` entries, which exclude requests.
        path_expressions: the regular expressions of these entries that read the path.
        field_expressions: all regular expressions that read the Host or other parts of the head.
            `regex_budget` limits the work of both kinds.
    """

    __slots__ = (
        "_clients",
        "among",
        "cors",
        "field_expressions",
        "methods",
        "not_among",
        "on_fields",
        "path_expressions",
        "scheme",
        "unless",
    )

    def __init__(
        self,
        *,
        among: Sequence[str] = (),
        not_among: Sequence[str] = (),
        scheme: str | None = None,
        methods: Collection[str] = (),
        on_fields: FieldConditions = NOTHING,
        unless: Sequence[UnlessConditions] = (),
        cors: Cors | None = None,
    ) -> None:
        """Store the conditions; those that are left out always hold.

        Args:
            among: the client has to be in one of these networks.
            not_among: the client must be in none of these networks.
            scheme: `http` or `https`, as the client speaks it.
            cors: the route's CORS policy. A preflight that it grants also matches `methods` by the
                method that it announces.
        """
        self.among = Networks.of(among)
        self.not_among = Networks.of(not_among)
        self.scheme = scheme
        self.cors = cors
        self.methods = frozenset(method.encode() for method in methods)
        self.on_fields = on_fields
        self.unless = tuple(unless)

        self.path_expressions = tuple(filter(None, (entry.place.expression for entry in unless)))
        all_field_conditions = (on_fields, *(entry.on_fields for entry in unless))
        self.field_expressions = (
            *(regex for conditions in all_field_conditions for regex in conditions.expressions()),
            *(host_regex for entry in unless if (host_regex := entry.place.host_expression)),
        )
        self._clients: BriefCache[bytes, bool] = BriefCache()

    def searches(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `field_expressions`, with the texts of `request` that it searches."""
        yield from self.on_fields.searches(request)
        for exclusion in self.unless:
            yield from exclusion.on_fields.searches(request)
            if exclusion.place.host_expression is not None:
                yield exclusion.place.host_expression, [request.host]

    def failing(self, request: RequestHead, path: bytes, client: bytes, *, secure: bool) -> str:
        """Return the name of the option that excludes `request`; empty if all conditions hold.

        Args:
            path: the request's path, after `compared_path`.
            client: the client's address.
            secure: the client speaks TLS.
        """
        if (
            self.methods
            and request.method not in self.methods
            and (self.cors is None or self.cors.granted_method(request) not in self.methods)
        ):
            return "method"
        if self.scheme is not None and (self.scheme == "https") is not secure:
            return "scheme"
        if not self.is_within(client):
            return "from"
        if self.on_fields and not self.on_fields.hold(request, client):
            return (
                "certificate or fields" if self.on_fields.certificate else "header, cookie or query"
            )
        for exclusion in self.unless:
            if exclusion.have(request, path, client):
                return "also" if exclusion.is_reversed else "unless"
        return ""

    def is_within(self, client: bytes) -> bool:
        """Return whether the route's networks allow `client`."""
        is_allowed = self._clients.get(client)
        if is_allowed is None:
            is_allowed = self._clients.keep(client, self._look_up(client), CLIENTS_MAX)
        return is_allowed

    def _look_up(self, client: bytes) -> bool:
        address = parse_address(client)
        # A client without an IP address is in no network.
        if address is None:
            return not self.among
        return (not self.among or self.among.has(address)) and not self.not_among.has(address)
