"""Cross-origin resource sharing: the fields with which a route lets other sites read responses.

The node answers preflights itself. Spec: the Fetch standard, "CORS protocol".
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv6Address
from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.cors import ANY_ORIGIN, CorsSettings
from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import (
    Filter,
    FilteredRequest,
    FilteredResponse,
    Objection,
    Responder,
    Variables,
)
from meshlb.proxy.plans.facts import Fact, Piece, template
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.own_answer import OwnAnswer
from meshlb.proxy.route_parts.plan_draft import ALWAYS, Decided, PlanDraft, PlanRequest, question
from meshlb.proxy.route_parts.route_source import RouteSource

_REQUEST_METHOD: Final = b"access-control-request-method"
_REQUEST_HEADERS: Final = b"access-control-request-headers"
PREFLIGHT_FIELDS: Final = (b"origin", _REQUEST_METHOD, _REQUEST_HEADERS)
"""The fields that `Cors.granted_method` reads."""

_ALLOW_ORIGIN: Final = b"Access-Control-Allow-Origin"
_ALLOW_METHODS: Final = b"Access-Control-Allow-Methods"
_ALLOW_HEADERS: Final = b"Access-Control-Allow-Headers"
_VARY: Final = b"Vary: Origin\r\n"

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_SAFELISTED: Final = ("GET", "HEAD", "POST")
_NORMALIZED: Final = frozenset(("DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT"))
"""The methods that browsers send in upper case, however a page writes them."""

_first_label = re.compile(rb"(?<=://)[a-z0-9_-]+(?=\.)")
_split_origin = re.compile(r"(.+)://(.+?)(?::([0-9]+))?").fullmatch
_is_labels = re.compile(rb"[a-z0-9_.-]+").fullmatch
_is_site = re.compile(rb"[a-z][a-z0-9+.-]*://[a-z0-9_.:\[\]-]+").fullmatch
_is_names = re.compile(rb"[\w!#$%&'*+.^`|~, -]+").fullmatch


class Cors(Filter):
    """The policy of one route.

    Attributes:
        names: the lower-case names of the fields that it sets or removes.
        allows_all: every client gets the same fields.
    """

    __slots__ = (
        "_endings",
        "_headers",
        "_is_exclusive",
        "_lines",
        "_methods",
        "_origins",
        "_wildcards",
        "allows_all",
        "names",
    )

    answer_fields = (b"origin",)

    def __init__(self, settings: CorsSettings) -> None:
        max_age_s = settings.max_age_s
        values = {
            b"Access-Control-Allow-Credentials": "true" if settings.credentials else "",
            _ALLOW_METHODS: ", ".join(dict.fromkeys(_spellings(settings.methods))),
            _ALLOW_HEADERS: ",".join(settings.headers),
            b"Access-Control-Expose-Headers": ", ".join(settings.expose),
            b"Access-Control-Max-Age": "" if max_age_s is None else str(int(max_age_s)),
        }
        fields = {name: value.encode() for name, value in values.items() if value}
        self._lines = b"".join([b"%b: %b\r\n" % field for field in fields.items()])
        origins = [origin.lower() for origin in settings.origins]
        self._origins = frozenset(each.encode() for each in (*origins, *map(_serialized, origins)))
        self.allows_all = ANY_ORIGIN in settings.origins
        self._endings = [each.split(b"**") for each in self._origins if b"//**" in each]
        self._is_exclusive = settings.exclusive
        replaced = values if settings.exclusive else fields
        self.names = tuple(name.lower() for name in (_ALLOW_ORIGIN, *replaced))
        self._methods = {each.encode() for each in _spellings((*_SAFELISTED, *settings.methods))}
        self._headers = {each.lower().encode() for each in settings.headers}
        self._wildcards: dict[bytes, bytes] = {}
        if "*" in settings.methods and settings.credentials:
            self._wildcards[_ALLOW_METHODS] = b"Access-Control-Request-Method"
        if "*" in settings.headers:
            self._wildcards[_ALLOW_HEADERS] = b"Access-Control-Request-Headers"

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return None if settings.cors is None else cls(settings.cors)

    def for_responder(self, responder: Responder) -> Filter | None:
        return self

    def admit(self, state: FilteredRequest, request: RequestHead) -> Objection:
        return OwnAnswer(204) if self.is_preflight(request) else None

    def readmit(
        self, state: FilteredRequest, request: RequestHead, earlier: Filter | None
    ) -> Objection:
        return OwnAnswer(204, goes_on=False) if self.is_preflight(request) else None

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        if (head := response.head).status >= 200:
            response.head = head.carrying(self.without_replaced(head.forward, request))
            response.added = self.added_to(response.added, request)

    def edit_answer(
        self, status: int, request: RequestHead | None, variables: Variables, lines: bytes
    ) -> bytes:
        return lines if request is None else self.added_to(lines, request)

    def plan(self, draft: PlanDraft) -> None:
        facts = [*draft.answer_facts, *(Piece(Fact.FIELD, name) for name in PREFLIGHT_FIELDS)]
        draft.admit.append(Step(Do.ANSWER, question(facts, self._which_answer), b"OPTIONS"))
        by_origin = Piece(Fact.FIELD, b"origin", self.lines_for, default=self.lines_for(b""))
        lines = template(by_origin.default if self.allows_all else by_origin)
        draft.response.extend((Step(Do.ASK_IF_FIELD, self.names), Step(Do.ADD, lines)))

    def _which_answer(self, asked: PlanRequest) -> Decided:
        """Decide on the response to a preflight; Python carries other requests with OPTIONS."""
        if not self.is_preflight(asked.request):
            return ALWAYS, None
        return asked.repeated(OwnAnswer(204))

    def explain(self) -> str:
        return f"lets {'all' if self.allows_all else 'some'} other sites read responses (CORS)"

    def _allows(self, origin: bytes) -> bool:
        if self.allows_all:
            return True
        origin = origin.lower()
        known = self._origins
        return b"*" not in origin and (
            origin in known
            or _first_label.sub(b"*", origin, count=1) in known
            or (b"**" in known and _is_site(origin) is not None)
            or any(
                origin.startswith(scheme)
                and origin.endswith(ending)
                and _is_labels(origin[len(scheme) :].removesuffix(ending))
                for scheme, ending in self._endings
            )
        )

    def is_preflight(self, request: RequestHead) -> bool:
        """Return whether this node answers `request` itself."""
        if request.method != b"OPTIONS" or not request.field(_REQUEST_METHOD):
            return False
        origin = _origin_of(request)
        return bool(origin) and (self._is_exclusive or self._allows(origin))

    def granted_method(self, request: RequestHead) -> bytes:
        """Return the method that a preflight asks for, or empty if the policy denies any part."""
        if not (self.is_preflight(request) and self._allows(_origin_of(request))):
            return b""
        names = (request.field(_REQUEST_HEADERS) or b"").lower().replace(b",", b" ").split()
        if b"*" not in self._headers and not self._headers.issuperset(names):
            return b""
        method = request.field(_REQUEST_METHOD) or b""
        return method if method in self._methods or b"*" in self._methods else b""

    def lines_for(self, origin: bytes) -> bytes:
        """Return the lines for a request with this `Origin`, which may be empty.

        Other origins get `Vary` too, or else a cache would give their response to allowed ones.
        """
        if self.allows_all:
            return b"%b: *\r\n%b" % (_ALLOW_ORIGIN, self._lines)
        if self._allows(origin):
            return b"%b: %b\r\n%b%b" % (_ALLOW_ORIGIN, origin, self._lines, _VARY)
        return _VARY

    def without_replaced(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the field `lines` of a response without those that `added_to` replaces."""
        replaces = self._is_exclusive or self._allows(_origin_of(request))
        return without_fields(lines, self.names) if replaces else lines

    def added_to(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the field `lines` of a response, with those for the origin of `request`."""
        own = self.lines_for(_origin_of(request))
        if self._wildcards and self.is_preflight(request) and self._allows(_origin_of(request)):
            own = self._spelled_out(own, request)
        return self.without_replaced(lines, request) + own

    def _spelled_out(self, lines: bytes, preflight: RequestHead) -> bytes:
        """Return `lines` with the names that `preflight` asks for in place of `*`.

        Browsers take `*` literally in requests with credentials, and for `Authorization`.
        """
        for allowing, asking in self._wildcards.items():
            if _is_names(asked := preflight.field(asking.lower()) or b""):
                lines = without_fields(lines, (allowing.lower(),))
                lines += b"%b: %b\r\n" % (allowing, asked)
            lines += b"Vary: %b\r\n" % asking
        return lines


def _spellings(methods: Iterable[str]) -> Iterator[str]:
    """Yield each spelling in which browsers may send the methods, since case matters to them."""
    for method in methods:
        yield method.upper()
        if method.upper() not in _NORMALIZED:
            yield method


def _serialized(origin: str) -> str:
    """Return `origin` as browsers write it: without a default port, and IPv6 in its short form."""
    if (parts := _split_origin(origin)) is None:
        return origin
    scheme, host, port = parts.groups()
    with suppress(ValueError):
        host = f"[{IPv6Address(host.strip('[]'))}]"
    is_default = port is None or int(port) == _DEFAULT_PORTS.get(scheme)
    return f"{scheme}://{host}" if is_default else f"{scheme}://{host}:{int(port)}"


def _origin_of(request: RequestHead) -> bytes:
    return request.field(b"origin") or b""
