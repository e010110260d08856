"""Matches the conditions of a route other than host and path: client, method, scheme and fields.

For example, a route may take only POSTs from `10.0.0.0/8`. The address check is cached per client.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Protocol
from urllib.parse import unquote_plus

from meshlb.bounded import BriefCache
from meshlb.core.expressions import Expression, ExpressionError, expression_of
from meshlb.core.networks import Networks
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.forwarded import UNKNOWN_CLIENT, parse_address
from meshlb.core.protocols.http.path_readings import Respelled
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.tls.certificate_patterns import certificate_pattern_spellings
from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.proxy.filters.cors import Cors
from meshlb.proxy.route_parts.host_path import HostPath

CONDITION_BYTES_MAX: Final = 512 << 10
"""The most bytes that the fast path reads for the conditions of routes; then Python routes.

That is some ten milliseconds at worst, and allows a usual head about a thousand routes.
"""

CLIENTS_MAX: Final = 65_536
"""The most clients for which a route caches its network check; a full cache is emptied."""

_EVERY_ADDRESS: Final = "0.0.0.0/0"

NamedPatterns = Iterable[tuple[str, str]]
"""Pairs of a name, such as that of a header field, and the pattern or regex for its value."""
_Matcher = Sequence[bytes] | Expression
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
        fields: NamedPatterns = (),
        cookies: NamedPatterns = (),
        query: NamedPatterns = (),
        *,
        expressions: tuple[NamedPatterns, NamedPatterns, NamedPatterns] = ((), (), ()),
        certificate: tuple[NamedPatterns, NamedPatterns] = ((), ()),
    ) -> None:
        """Compile the conditions.

        Args:
            fields, cookies, query: (name, wildcard pattern) pairs.
            expressions: (name, regex) pairs for header fields, for cookies and for the query.
            certificate: the pairs with patterns, and those with regexes, for the client's
                certificate. Their names are fields of `ClientIdentity`.
        """
        index_of = ClientIdentity._fields.index
        certificate_matchers = [
            *((name, _certificate_matcher(name, text)) for name, text in certificate[0]),
            *_compile_matchers((), certificate[1]),
        ]
        self.certificate = [(index_of(name), matcher) for name, matcher in certificate_matchers]

        field_matchers, cookie_matchers, self.query = map(
            _compile_matchers, (fields, cookies, query), expressions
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

    def regex_inputs(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `expressions`, with the texts of `request` that it would search."""
        for name, matcher in self.fields:
            if isinstance(matcher, Expression):
                yield matcher, [request.field(name) or b""]
        for name, matcher in self.cookies:
            if isinstance(matcher, Expression):
                yield matcher, _parse_cookies(request.cookies_as_sent()).get(name, [])
        for parameter, matcher in self.query:
            if isinstance(matcher, Expression):
                yield matcher, _parse_query(request.target).get(parameter, [])

    def are_met_by(self, request: RequestHead, client: bytes) -> bool:
        """Return whether `request` meets all conditions.

        `client` is the client's address; with TLS, that object also carries its certificate.
        """
        for index, matcher in self.certificate:
            if not (text := identity_of(client)[index]) or not _matches(matcher, text):
                return False
        for name, matcher in self.fields:
            value = request.field(name)
            if value is None or not _matches(matcher, value):
                return False
        if self.cookies:
            cookies = _parse_cookies(request.cookies_as_sent())
            if not all(
                _any_matches(cookies.get(name, ()), matcher) for name, matcher in self.cookies
            ):
                return False
        if self.query:
            query = _parse_query(request.target)
            return all(_any_matches(query.get(name, ()), matcher) for name, matcher in self.query)
        return True


def _compile_matchers(
    patterns: NamedPatterns, expressions: NamedPatterns
) -> list[tuple[str, _Matcher]]:
    """Return (name, matcher) pairs for the wildcard `patterns`, and then for the regexes."""
    return [
        *((name, path_patterns.pieces_of(text.encode())) for name, text in patterns),
        *((name, expression_of(text)) for name, text in expressions),
    ]


def _certificate_matcher(name: str, pattern: str) -> _Matcher:
    """Return a matcher for all spellings of a `pattern` for the certificate's field `name`."""
    spellings = certificate_pattern_spellings(name, pattern)
    if len(spellings) > 1:
        choices = (".*".join(map(re.escape, text.split("*"))) for text in spellings)
        with suppress(ExpressionError):  # A pattern of thousands of bytes is taken as written.
            return expression_of(f"(?i)^(?:{'|'.join(choices)})$")
    return path_patterns.pieces_of(spellings[0].encode())


def _matches(matcher: _Matcher, value: bytes) -> bool:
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
def _parse_cookies(field: bytes) -> dict[bytes, list[bytes]]:
    """Return the distinct values of each cookie in a Cookie `field`, by name."""
    values_by_name: dict[bytes, list[bytes]] = {}
    for name, value in _pairs(field, b";"):
        values_by_name.setdefault(name, []).append(value)
    return {name: list(dict.fromkeys(values)) for name, values in values_by_name.items()}


@lru_cache(1)
def _parse_query(target: bytes) -> dict[str, list[bytes]]:
    """Return the distinct decoded values of each query parameter in `target`, by name."""
    values_by_name: dict[str, list[bytes]] = {}
    for name, value in _pairs(target.partition(b"?")[2], b"&"):
        values_by_name.setdefault(_unescaped(name), []).append(_unescaped(value).encode())
    return {name: list(dict.fromkeys(values)) for name, values in values_by_name.items()}


def _any_matches(values: Iterable[bytes], matcher: _Matcher) -> bool:
    return any(_matches(matcher, value) for value in values)


def _unescaped(text: bytes) -> str:
    return unquote_plus(text.decode("latin-1"))


def _has_method(request: RequestHead, path: bytes, methods: Collection[bytes]) -> bool:
    return request.method in methods or (
        type(path) is Respelled and path.is_also_get and b"GET" in methods
    )


NO_FIELD_CONDITIONS: Final = FieldConditions()


class HostPathCondition(Protocol):
    """Matches the host and path of an `unless` or `also` condition.

    Attributes:
        paths: the `route_matching.PathTable` that matches the path.
        expression, host_expression: the regex for the path and for the host, if there is one.
    """

    host_path: HostPath
    paths: Any
    expression: Expression | None
    host_expression: Expression | None

    def matches(self, request: RequestHead, path: bytes) -> bool:
        """Return whether host and path match; `path` is the request's, after `compared_path`."""


class UnlessConditions:
    """One `unless` or `also` entry of a route, which excludes some requests from that route.

    `unless` excludes the requests that match it, and `also` those that do not. They are left to
    other routes.
    """

    __slots__ = ("field_conditions", "host_path", "is_reversed", "methods")

    def __init__(
        self,
        host_path: HostPathCondition,
        methods: Iterable[str],
        field_conditions: FieldConditions,
        *,
        is_reversed: bool = False,
    ) -> None:
        """Exclude the requests that match all of `host_path`, `methods` and `field_conditions`.

        Args:
            methods: if empty, any method matches.
            is_reversed: exclude all other requests instead, as the option `also` does.
        """
        self.host_path = host_path
        self.field_conditions = field_conditions
        self.is_reversed = is_reversed
        self.methods = frozenset(method.encode() for method in methods)

    def excludes(self, request: RequestHead, path: bytes, client: bytes) -> bool:
        """Return whether `request` is excluded."""
        matches = (
            (not self.methods or _has_method(request, path, self.methods))
            and self.host_path.matches(request, path)
            and self.field_conditions.are_met_by(request, client)
        )
        return self.is_reversed != matches


class RouteConditions:
    """The conditions of one route; all of them have to hold.

    Attributes:
        field_conditions: the conditions on header fields, cookies, the query and the certificate.
        unless: the route's `unless` and `also` entries, which exclude requests.
        path_expressions: the regular expressions of these entries that read the path.
        field_expressions: all regular expressions that read the Host or other parts of the head.
            `regex_budget` limits the work of both kinds.
    """

    __slots__ = (
        "_is_allowed_by_client",
        "allowed_networks",
        "cors",
        "excluded_networks",
        "field_conditions",
        "field_expressions",
        "methods",
        "path_expressions",
        "scheme",
        "unless",
    )

    def __init__(
        self,
        *,
        allowed_networks: Sequence[str] = (),
        excluded_networks: Sequence[str] = (),
        scheme: str | None = None,
        methods: Collection[str] = (),
        field_conditions: FieldConditions = NO_FIELD_CONDITIONS,
        unless: Sequence[UnlessConditions] = (),
        cors: Cors | None = None,
    ) -> None:
        """Store the conditions; those that are left out always hold.

        Args:
            allowed_networks: the client has to be in one of these networks.
            excluded_networks: the client must be in none of these networks.
            scheme: `http` or `https`, as the client speaks it.
            cors: the route's CORS policy. A preflight that it grants also matches `methods` by the
                method that it announces.
        """
        self.allowed_networks = Networks.of(allowed_networks)
        self.excluded_networks = Networks.of(excluded_networks)
        self.scheme = scheme
        self.cors = cors
        self.methods = frozenset(method.encode() for method in methods)
        self.field_conditions = field_conditions
        self.unless = tuple(unless)

        self.path_expressions = tuple(
            filter(None, (entry.host_path.expression for entry in unless))
        )
        all_field_conditions = (field_conditions, *(entry.field_conditions for entry in unless))
        self.field_expressions = (
            *(regex for conditions in all_field_conditions for regex in conditions.expressions()),
            *(host_regex for entry in unless if (host_regex := entry.host_path.host_expression)),
        )
        self._is_allowed_by_client: BriefCache[bytes, bool] = BriefCache()

    def regex_inputs(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `field_expressions`, with the texts of `request` that it searches."""
        yield from self.field_conditions.regex_inputs(request)
        for exclusion in self.unless:
            yield from exclusion.field_conditions.regex_inputs(request)
            if exclusion.host_path.host_expression is not None:
                yield exclusion.host_path.host_expression, [request.host]

    def may_misread_method(self, request: RequestHead) -> bool:
        """Return whether these conditions name the request's method in another letter case.

        Django and Werkzeug take `delete` for `DELETE`, but Go takes `get` for no `GET`. So neither
        a match nor a mismatch is safe.
        """
        method = request.method.upper()
        return method != request.method and (
            method in self.methods or any(method in exclusion.methods for exclusion in self.unless)
        )

    def failed_condition(
        self, request: RequestHead, path: bytes, client: bytes, *, secure: bool
    ) -> str:
        """Return the name of the option that excludes `request`; empty if all conditions hold.

        Args:
            path: the request's path, normalised by `compared_path`.
            client: the client's address.
            secure: the client speaks TLS.
        """
        if (
            self.methods
            and not _has_method(request, path, self.methods)
            and (self.cors is None or self.cors.granted_method(request) not in self.methods)
        ):
            return "method"
        if self.scheme is not None and (self.scheme == "https") is not secure:
            return "scheme"
        if not (self._allows_unknown if client == UNKNOWN_CLIENT else self.allows_client(client)):
            return "from"
        if self.field_conditions and not self.field_conditions.are_met_by(request, client):
            return (
                "certificate or fields"
                if self.field_conditions.certificate
                else "header, cookie or query"
            )
        for exclusion in self.unless:
            if exclusion.excludes(request, path, client):
                return "also" if exclusion.is_reversed else "unless"
        return ""

    def allows_client(self, client: bytes) -> bool:
        """Return whether the route's networks allow `client`."""
        is_allowed = self._is_allowed_by_client.get(client)
        if is_allowed is None:
            is_allowed = self._is_allowed_by_client.keep(
                client, self._check_networks(client), CLIENTS_MAX
            )
        return is_allowed

    @property
    def _allows_unknown(self) -> bool:
        """Whether the route's networks allow a client whose address is not known.

        It is not in a list merely because that has `0.0.0.0/8`, as lists of local networks may.
        """
        is_listed = not self.allowed_networks or _EVERY_ADDRESS in self.allowed_networks
        return is_listed and _EVERY_ADDRESS not in self.excluded_networks

    def _check_networks(self, client: bytes) -> bool:
        address = parse_address(client)
        # A client without an IP address is in no network.
        if address is None:
            return not self.allowed_networks
        return (
            not self.allowed_networks or self.allowed_networks.has(address)
        ) and not self.excluded_networks.has(address)
