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
"""The most clients whose result is cached; the cache is emptied when it is full."""

Named = Iterable[tuple[str, str]]
_Value = Sequence[bytes] | Expression
"""A wildcard pattern, split at its stars, or a regular expression."""


class FieldConditions:
    """Conditions on the header fields, cookies, query and certificate of a request; all must hold.

    In a pattern, a `*` matches any characters, and case is ignored.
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
        """Take (name, pattern) pairs; `expressions` has (name, regex) pairs of the same kinds.

        `certificate` is (patterns, regexes), whose names are fields of `ClientIdentity`.
        """
        place_of = ClientIdentity._fields.index
        certificate = [(n, as_matched(n, text)) for n, text in certificate[0]], certificate[1]
        self.certificate = [(place_of(name), value) for name, value in _values(*certificate)]
        of_fields, of_cookies, self.query = map(_values, (fields, cookies, query), expressions)
        self.fields = [(name.lower().encode(), value) for name, value in of_fields]
        self.cookies = [(name.encode(), value) for name, value in of_cookies]

    def __bool__(self) -> bool:
        return bool(self.fields or self.cookies or self.query or self.certificate)

    def expressions(self) -> Iterator[Expression]:
        """Yield the expressions that read the head of a request."""
        for _, value in (*self.fields, *self.cookies, *self.query):
            if isinstance(value, Expression):
                yield value

    def searches(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `expressions`, with the texts of `request` that it reads."""
        for name, value in self.fields:
            if isinstance(value, Expression):
                yield value, [request.field(name) or b""]
        for name, value in self.cookies:
            if isinstance(value, Expression):
                yield value, _cookies(request.field(b"cookie") or b"").get(name, [])
        for parameter, value in self.query:
            if isinstance(value, Expression):
                yield value, _parameters(request.target).get(parameter, [])

    def hold(self, request: RequestHead, client: bytes) -> bool:
        """Return whether `request` of `client` meets all conditions."""
        for place, pieces in self.certificate:
            if not (text := identity_of(client)[place]) or not _is_like(pieces, text):
                return False
        for name, pieces in self.fields:
            value = request.field(name)
            if value is None or not _is_like(pieces, value):
                return False
        if self.cookies:
            cookies = _cookies(request.field(b"cookie") or b"")
            if not all(
                _any_is_like(cookies.get(name, ()), pieces) for name, pieces in self.cookies
            ):
                return False
        if self.query:
            query = _parameters(request.target)
            return all(_any_is_like(query.get(name, ()), pieces) for name, pieces in self.query)
        return True


def _values(patterns: Named, expressions: Named) -> list[tuple[str, _Value]]:
    return [
        *((name, path_patterns.pieces_of(text.encode())) for name, text in patterns),
        *((name, expression_of(text)) for name, text in expressions),
    ]


def _is_like(pieces: _Value, value: bytes) -> bool:
    if isinstance(pieces, Expression):
        return pieces.matches(value)
    if len(pieces) == 1:
        return value.lower() == pieces[0]
    return path_patterns.matches(pieces, value)


def _pairs(text: bytes, between: bytes) -> list[tuple[bytes, bytes]]:
    found = (each.partition(b"=") for each in text.split(between) if each)
    return [(name.strip(b" \t"), value.strip(b" \t")) for name, _, value in found]


@lru_cache(1)  # Hundreds of routes may read the same request, one after the other.
def _cookies(field: bytes) -> dict[bytes, list[bytes]]:
    found: dict[bytes, list[bytes]] = {}
    for name, value in _pairs(field, b";"):
        found.setdefault(name, []).append(value)
    return {name: list(dict.fromkeys(values)) for name, values in found.items()}


@lru_cache(1)
def _parameters(target: bytes) -> dict[str, list[bytes]]:
    found: dict[str, list[bytes]] = {}
    for name, value in _pairs(target.partition(b"?")[2], b"&"):
        found.setdefault(_unescaped(name), []).append(_unescaped(value).encode())
    return {name: list(dict.fromkeys(values)) for name, values in found.items()}


def _any_is_like(values: Iterable[bytes], pieces: _Value) -> bool:
    return any(_is_like(pieces, value) for value in values)


def _unescaped(text: bytes) -> str:
    return unquote_plus(text.decode("latin-1"))


NOTHING: Final = FieldConditions()


class HostAndPath(Protocol):
    """A host and a path; `paths` matches the latter."""

    paths: Any
    expression: Expression | None
    host_expression: Expression | None

    def has(self, request: RequestHead, path: bytes) -> bool:
        """Return whether `request` is for this place; `path` is as routes compare it."""


class UnlessConditions:
    """Requests that a route excludes, to leave them to other routes."""

    __slots__ = ("is_reversed", "methods", "on_fields", "place")

    def __init__(
        self,
        place: HostAndPath,
        methods: Iterable[str],
        on_fields: FieldConditions,
        *,
        is_reversed: bool = False,
    ) -> None:
        """Exclude requests at `place` that meet `on_fields`, and use one of `methods` if any.

        `is_reversed`: exclude all other requests instead, as `also` does.
        """
        self.place = place
        self.on_fields = on_fields
        self.is_reversed = is_reversed
        self.methods = frozenset(method.encode() for method in methods)

    def have(self, request: RequestHead, path: bytes, client: bytes) -> bool:
        """Return whether `request` is excluded."""
        return self.is_reversed != (
            (not self.methods or request.method in self.methods)
            and self.place.has(request, path)
            and self.on_fields.hold(request, client)
        )


class RouteConditions:
    """The conditions of one route; all of them have to hold.

    Attributes:
        on_fields: the conditions on header fields, cookies and the query.
        unless: the requests that are excluded.
        path_expressions, field_expressions: the regular expressions of both; for the latter, see
            `FieldConditions.expressions`.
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
        """Take the conditions; those left out always hold.

        Args:
            among: the client has to be in one of these networks.
            not_among: the client must be in none of these networks.
            scheme: `http` or `https`, as the client speaks it.
            cors: a preflight that it grants also matches by the method that it announces.
        """
        self.among = Networks.of(among)
        self.not_among = Networks.of(not_among)
        self.scheme = scheme
        self.cors = cors
        self.methods = frozenset(method.encode() for method in methods)
        self.on_fields = on_fields
        self.unless = tuple(unless)
        self.path_expressions = tuple(filter(None, (each.place.expression for each in unless)))
        of_fields = (on_fields, *(each.on_fields for each in unless))
        self.field_expressions = (
            *(found for each in of_fields for found in each.expressions()),
            *(found for each in unless if (found := each.place.host_expression)),
        )
        self._clients: BriefCache[bytes, bool] = BriefCache()

    def searches(self, request: RequestHead) -> Iterator[tuple[Expression, list[bytes]]]:
        """Yield each of the `field_expressions`, with the texts of `request` that it reads."""
        yield from self.on_fields.searches(request)
        for each in self.unless:
            yield from each.on_fields.searches(request)
            if each.place.host_expression is not None:
                yield each.place.host_expression, [request.host]

    def failing(self, request: RequestHead, path: bytes, client: bytes, *, secure: bool) -> str:
        """Return the option that excludes `request` of `client`; empty if all conditions hold.

        `path`: as routes compare it; `secure`: the client speaks TLS.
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
        for others in self.unless:
            if others.have(request, path, client):
                return "also" if others.is_reversed else "unless"
        return ""

    def is_within(self, client: bytes) -> bool:
        """Return whether the route's networks allow `client`."""
        takes = self._clients.get(client)
        if takes is None:
            takes = self._clients.keep(client, self._look_up(client), CLIENTS_MAX)
        return takes

    def _look_up(self, client: bytes) -> bool:
        address = parse_address(client)
        if address is None:
            return not self.among
        return (not self.among or self.among.has(address)) and not self.not_among.has(address)
