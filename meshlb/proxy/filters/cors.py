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
    AdmissionResult,
    Filter,
    FilteredRequest,
    FilteredResponse,
    GetVariables,
    Responder,
)
from meshlb.proxy.plans.facts import Fact, Piece, template
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import (
    ALWAYS_VALID,
    CallbackResult,
    PlanDraft,
    PlanRequest,
    plan_callback,
)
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
_SAFELISTED_METHODS: Final = ("GET", "HEAD", "POST")
"""The methods that browsers allow even if the response to a preflight does not list them."""
_NORMALIZED_METHODS: Final = frozenset(("DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT"))
"""The methods that browsers send in upper case, however a page writes them."""

_first_label = re.compile(rb"(?<=://)[a-z0-9_-]+(?=\.)")
_split_origin = re.compile(r"(.+)://(.+?)(?::([0-9]+))?").fullmatch
_is_host_labels = re.compile(rb"[a-z0-9_.-]+").fullmatch
_is_valid_origin = re.compile(rb"[a-z][a-z0-9+.-]*://[a-z0-9_.:\[\]-]+").fullmatch
_is_token_list = re.compile(rb"[\w!#$%&'*+.^`|~, -]+").fullmatch


class Cors(Filter):
    """The CORS policy of one route.

    Attributes:
        replaced_fields: the lower-case names of the response fields that the policy sets or
            removes.
        allows_all: whether the origin `*` is allowed, so that every client gets the same fields.
    """

    __slots__ = (
        "_common_lines",
        "_echoed_fields",
        "_headers",
        "_is_exclusive",
        "_methods",
        "_origins",
        "_subdomain_patterns",
        "allows_all",
        "replaced_fields",
    )

    own_response_inputs = (b"origin",)
    """The request's fields on which this node's own responses depend; C caches those by them."""

    def __init__(self, settings: CorsSettings) -> None:
        max_age_s = settings.max_age_s
        all_fields = {
            b"Access-Control-Allow-Credentials": "true" if settings.credentials else "",
            _ALLOW_METHODS: ", ".join(dict.fromkeys(_spellings(settings.methods))),
            _ALLOW_HEADERS: ",".join(settings.headers),
            b"Access-Control-Expose-Headers": ", ".join(settings.expose),
            b"Access-Control-Max-Age": "" if max_age_s is None else str(int(max_age_s)),
        }
        nonempty_fields = {name: value.encode() for name, value in all_fields.items() if value}
        self._common_lines = b"".join([b"%b: %b\r\n" % field for field in nonempty_fields.items()])
        """The CORS header lines that are the same for all allowed origins."""

        origins = [origin.lower() for origin in settings.origins]
        self._origins = frozenset(
            origin.encode() for origin in (*origins, *map(_serialized, origins))
        )
        self.allows_all = ANY_ORIGIN in settings.origins
        self._subdomain_patterns = [
            origin.split(b"**") for origin in self._origins if b"//**" in origin
        ]
        """The text before and after the stars of each origin like `https://**.example.com`."""

        self._is_exclusive = settings.exclusive
        """Whether backends may allow nothing beyond this policy, not even to other origins."""
        replaced = all_fields if settings.exclusive else nonempty_fields
        self.replaced_fields = tuple(name.lower() for name in (_ALLOW_ORIGIN, *replaced))

        self._methods = {
            method.encode() for method in _spellings((*_SAFELISTED_METHODS, *settings.methods))
        }
        self._headers = {name.lower().encode() for name in settings.headers}
        self._echoed_fields: dict[bytes, bytes] = {}
        """Maps a response field whose `*` has to be spelled out to the preflight's field for it."""
        if "*" in settings.methods and settings.credentials:
            self._echoed_fields[_ALLOW_METHODS] = b"Access-Control-Request-Method"
        if "*" in settings.headers:
            self._echoed_fields[_ALLOW_HEADERS] = b"Access-Control-Request-Headers"

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return None if settings.cors is None else cls(settings.cors)

    def for_responder(self, responder: Responder) -> Filter | None:
        """Return this filter, since responses from any source get the CORS fields."""
        return self

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        # `edit_own_response` adds the CORS fields to this response.
        return LocalResponse(204) if self.is_preflight(request) else None

    def readmit(
        self, state: FilteredRequest, request: RequestHead, previous: Filter | None
    ) -> AdmissionResult:
        """Answer a preflight that a reload has moved to this route."""
        return LocalResponse(204, keep_alive=False) if self.is_preflight(request) else None

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        if (head := response.head).status >= 200:
            response.head = head.with_fields(self.without_replaced(head.lines_to_forward, request))
            response.added_lines = self.with_cors_fields(response.added_lines, request)

    def edit_own_response(
        self, status: int, request: RequestHead | None, variables: GetVariables, lines: bytes
    ) -> bytes:
        return lines if request is None else self.with_cors_fields(lines, request)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C fast path answer preflights, and add the CORS fields to other responses."""
        # The C code caches the response to a preflight by these properties of the request.
        facts = [
            *draft.local_response_facts,
            *(Piece(Fact.FIELD, name) for name in PREFLIGHT_FIELDS),
        ]
        draft.admission_steps.append(
            Step(Do.ANSWER, plan_callback(facts, self._decide_preflight), b"OPTIONS")
        )

        # To other responses it adds the CORS lines for the request's `Origin`. If the backend has
        # sent CORS fields of its own, Python edits the head instead.
        lines_by_origin = Piece(Fact.FIELD, b"origin", self.lines_for, default=self.lines_for(b""))
        lines = template(lines_by_origin.default if self.allows_all else lines_by_origin)
        draft.response_steps.extend(
            (Step(Do.ASK_IF_FIELD, self.replaced_fields), Step(Do.ADD, lines))
        )

    def _decide_preflight(self, plan_request: PlanRequest) -> CallbackResult:
        """Tell the C code how to answer an OPTIONS request; return (cache expiry, response).

        The response is None if the request is not a preflight. Python then serves it.
        """
        if not self.is_preflight(plan_request.request):
            return ALWAYS_VALID, None
        return plan_request.prerender(LocalResponse(204))

    def explain(self) -> str:
        return f"lets {'all' if self.allows_all else 'some'} other sites read responses (CORS)"

    def _allows(self, origin: bytes) -> bool:
        if self.allows_all:
            return True
        origin = origin.lower()
        allowed = self._origins
        # Refuse an origin with a star, which could otherwise be equal to one of the patterns.
        return (
            b"*" not in origin
            and (
                origin in allowed
                # `https://*.example.com` matches one label.
                or _first_label.sub(b"*", origin, count=1) in allowed
                # `**` alone matches any well-formed origin.
                or (b"**" in allowed and _is_valid_origin(origin) is not None)
                # `https://**.example.com` matches one or more labels.
                or any(
                    origin.startswith(scheme)
                    and origin.endswith(suffix)
                    and _is_host_labels(origin[len(scheme) :].removesuffix(suffix))
                    for scheme, suffix in self._subdomain_patterns
                )
            )
        )

    def is_preflight(self, request: RequestHead) -> bool:
        """Return whether `request` is a preflight that this node answers itself.

        Preflights from origins that are not allowed go to the backend, unless the policy is
        exclusive.
        """
        if request.method != b"OPTIONS" or not request.field(_REQUEST_METHOD):
            return False
        origin = _origin_of(request)
        return bool(origin) and (self._is_exclusive or self._allows(origin))

    def granted_method(self, request: RequestHead) -> bytes:
        """Return the method that a preflight asks for, or b"" if the policy denies any part."""
        if not (self.is_preflight(request) and self._allows(_origin_of(request))):
            return b""
        requested_headers = (
            (request.field(_REQUEST_HEADERS) or b"").lower().replace(b",", b" ").split()
        )
        if b"*" not in self._headers and not self._headers.issuperset(requested_headers):
            return b""
        method = request.field(_REQUEST_METHOD) or b""
        return method if method in self._methods or b"*" in self._methods else b""

    def lines_for(self, origin: bytes) -> bytes:
        """Return the CORS header lines for a request with this `Origin`, which may be empty.

        An origin that is not allowed gets `Vary` too, or else a cache would give its response to
        allowed origins.
        """
        if self.allows_all:
            return b"%b: *\r\n%b" % (_ALLOW_ORIGIN, self._common_lines)
        if self._allows(origin):
            return b"%b: %b\r\n%b%b" % (_ALLOW_ORIGIN, origin, self._common_lines, _VARY)
        return _VARY

    def without_replaced(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the header `lines` of a response without the fields that this policy replaces."""
        replaces = self._is_exclusive or self._allows(_origin_of(request))
        return without_fields(lines, self.replaced_fields) if replaces else lines

    def with_cors_fields(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the header `lines` of a response with the CORS fields for `request`."""
        cors_lines = self.lines_for(_origin_of(request))
        if self._echoed_fields and self.is_preflight(request) and self._allows(_origin_of(request)):
            cors_lines = self._expand_wildcards(cors_lines, request)
        return self.without_replaced(lines, request) + cors_lines

    def _expand_wildcards(self, lines: bytes, preflight: RequestHead) -> bytes:
        """Return `lines` with the names that `preflight` asks for in place of `*`.

        Browsers take `*` literally in requests with credentials, and for `Authorization`.
        """
        for response_field, request_field in self._echoed_fields.items():
            if _is_token_list(requested_names := preflight.field(request_field.lower()) or b""):
                lines = without_fields(lines, (response_field.lower(),))
                lines += b"%b: %b\r\n" % (response_field, requested_names)
            lines += b"Vary: %b\r\n" % request_field
        return lines


def _spellings(methods: Iterable[str]) -> Iterator[str]:
    """Yield each spelling in which browsers may send the methods, since case matters to them."""
    for method in methods:
        yield method.upper()
        if method.upper() not in _NORMALIZED_METHODS:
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
