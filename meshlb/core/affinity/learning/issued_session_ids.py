"""Finds the session ids that a server issues in a response, and that no other server knows.

A client of Socket.IO or SignalR learns its session id from the first response, and sends it in the
query of each further request. A client of the Model Context Protocol gets it in a header field, or,
with the older transport, in the first event of a stream. Many of these clients keep no cookies.
Others have one cookie for several sessions that began at different servers, so the id takes
precedence over the cookie.

A node that does not know an id yet asks the cluster before it forwards the request. An id has the
`ttl` of the load-balancer cookie, and does not expire while its stream is open. It is not found in
the path of an `endpoint` URL.

Spec: "The Engine.IO protocol", versions 3 and 4 (socket.io/docs/v4/engine-io-protocol);
`TransportProtocols.md` of SignalR (github.com/dotnet/aspnetcore), and its older form in ASP.NET;
"Streamable HTTP" and "HTTP with SSE" (revision 2024-11-05) of modelcontextprotocol.io.
"""

import re
from codecs import BOM_UTF8
from typing import Final, NamedTuple
from urllib.parse import quote

from meshlb.core.protocols.http.body_scanner import BodyScanner, is_searchable
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead, ResponseParser
from meshlb.model import StickyBy

SCANNED_BYTES_MAX: Final = 4 << 10
"""How many bytes at the start of a body are searched for the id. Responses that issue an id have
only a few hundred bytes; an id that comes after this limit is missed.
"""

ISSUING_STATUS: Final = 200
"""The status of all responses whose body issues an id."""


class SessionProtocol(NamedTuple):
    """A protocol that issues session ids in the body of its first response."""

    parameter: str
    """The query parameter that carries the id in further requests."""
    opening_request: re.Pattern[bytes]
    """A pattern that matches the method and the target of a request for a new session."""
    id_patterns: tuple[re.Pattern[bytes], ...]
    """The patterns that find the id in the body, in order of preference. A later one is used only
    if none before it matches anywhere in the response.
    """
    target_hint: bytes
    """A substring of each target that `opening_request` matches, for a quick test."""
    continuation_parameter: bytes = b""
    """The query parameter, such as `sid=`, whose value shows that a request continues a session
    instead of beginning one; empty if there is none.
    """


def _json_string_pattern(key: bytes) -> re.Pattern[bytes]:
    """Return a pattern that finds the string value of the JSON member `key`."""
    return re.compile(rb'"%b"\s*:\s*"([^"\\]++)"' % key)


PROTOCOLS: Final = (
    SessionProtocol(  # Engine.IO, on which Socket.IO is built
        "sid",
        # The query has `EIO=`, and no `sid=` with a value.
        re.compile(rb"\S++ [^?]*+\?(?!(?:[^&]*+&)*?sid=[^&])(?:[^&]*+&)*?EIO=[0-9]"),
        # Version 3 puts a length in front of the packet; in JSONP its quotes are escaped.
        (re.compile(rb'0\{[^{}]*?\\?"sid\\?"\s*:\s*\\?"([^"\\]++)\\?"'),),
        b"EIO=",
        b"sid=",
    ),
    SessionProtocol(  # SignalR
        "id",
        re.compile(rb"POST [^?]*/negotiate(?:\?|\Z)"),
        (_json_string_pattern(b"connectionToken"), _json_string_pattern(b"connectionId")),
        b"/negotiate",
    ),
    SessionProtocol(  # SignalR of ASP.NET before Core
        "connectionToken",
        re.compile(rb"GET [^?]*/negotiate(?:\?|\Z)"),
        (_json_string_pattern(b"ConnectionToken"),),
        b"/negotiate",
    ),
)

TARGET_HINTS: Final = tuple(dict.fromkeys(protocol.target_hint for protocol in PROTOCOLS))
"""Substrings for a quick test: a target with none of them begins no session of `PROTOCOLS`."""

_has_hint: Final = re.compile(b"|".join(map(re.escape, TARGET_HINTS))).search

_MCP_FIELD: Final = b"mcp-session-id"

EVENT_STREAM: Final = b"text/event-stream"

ENDPOINT_PARAMETERS: Final = ("sessionId", "session_id", "sessionid")
"""The names that servers of the Model Context Protocol give the id in the URL of their `endpoint`
event. The specification leaves that to them."""

ID_SOURCES: Final = (
    *((StickyBy.QUERY, protocol.parameter) for protocol in PROTOCOLS),
    *((StickyBy.QUERY, parameter) for parameter in ENDPOINT_PARAMETERS),
    (StickyBy.HEADER, _MCP_FIELD.decode()),
)
"""Where clients send issued ids, as (source, name): for example (QUERY, "sid")."""

ID_PARAMETERS: Final = tuple(
    b"%b=" % name.encode() for by, name in ID_SOURCES if by is StickyBy.QUERY
)
"""The query parameters among these sources, written as `sid=`."""

has_id_parameter: Final = re.compile(rb"[?&](?:%b)" % b"|".join(ID_PARAMETERS)).search
"""Searches a target for any of `ID_PARAMETERS`, more quickly than a search for each of them."""

_TYPICAL_REQUESTS: Final = {
    "sid": re.compile(rb".*[?&]EIO=[0-9]"),
    "id": re.compile(rb".*[?&]id=[\w-]{22}(?:&|\Z)"),  # 16 bytes in base64
    "connectionToken": re.compile(rb""),  # Matches any request.
    **dict.fromkeys(ENDPOINT_PARAMETERS, re.compile(rb"POST ")),
}
"""By parameter name, a pattern for the method and the target of the requests in which that
parameter usually is a session id.
"""


def may_carry_id(request: RequestHead) -> object:
    """Return a true value if `request` has a parameter or header that may carry an issued id."""
    return has_id_parameter(request.target) or request.field(_MCP_FIELD)


_mentions_id: Final = re.compile(b"|".join(map(re.escape, ID_PARAMETERS + TARGET_HINTS))).search


def rule_out_id(request: RequestHead) -> bool:
    """Return whether `request` certainly neither carries an id nor asks for a new one.

    The result is stored in `request.has_no_session_id`, so that a repeated head is searched only
    once.
    """
    request.has_no_session_id = not (
        _mentions_id(request.target) or request.field(_MCP_FIELD) or may_open_mcp_stream(request)
    )
    return request.has_no_session_id


def has_id_field(lines: bytes) -> bool:
    """Return whether the header `lines` of a response may issue an MCP session id; few do."""
    return _MCP_FIELD in lines.lower()


def looks_issued(parameter: str, method: bytes, target: bytes) -> bool:
    """Return whether `parameter` seems to carry an issued id, unlike an ordinary `?id=7`."""
    return _TYPICAL_REQUESTS[parameter].match(b"%b %b" % (method, target)) is not None


def is_typical_id(parameter: str, value: bytes) -> bool:
    """Return whether `looks_issued` holds when a client of the protocol sends the id `value`."""
    return looks_issued(parameter, b"POST", b"/?EIO=4&%b=%b" % (parameter.encode(), value))


class ProtocolIdReader:
    """Looks for the session id of one protocol in the body of one response.

    Attributes:
        found: maps the id's query parameter to the id, encoded as clients write it in a query.
    """

    def __init__(self, protocol: SessionProtocol) -> None:
        self.found: dict[str, bytes] = {}
        self._protocol = protocol
        self._received = b""
        self._has_ended = False

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece of the body, and return whether `found` is complete."""
        self._received += piece
        ended = self._has_ended = (
            self._has_ended or ended or len(self._received) >= SCANNED_BYTES_MAX
        )
        # Until the body has ended, the preferred pattern may still match in a later piece.
        preferred, *fallbacks = self._protocol.id_patterns
        for pattern in (preferred, *fallbacks) if ended else (preferred,):
            match = pattern.search(self._received)
            if match is not None:
                # Escape the same characters as JavaScript's `encodeURIComponent`.
                encoded_id = quote(match[1], safe="!'()*-._~").encode()
                self.found[self._protocol.parameter] = encoded_id
                return True
        return ended


class EndpointReader:
    """Looks for an MCP session id in the first event of a stream, if that is an `endpoint` event.

    Attributes:
        found: maps the id's query parameter to the id, as the URL in the event has it.
    """

    def __init__(self) -> None:
        self.found: dict[str, bytes] = {}
        self._received = b""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece of the stream, and return whether `found` is complete."""
        self._received += piece[: SCANNED_BYTES_MAX - len(self._received)]
        event = _first_event(self._received)
        if event is None:
            return ended or len(self._received) >= SCANNED_BYTES_MAX
        if event.get(b"event") == b"endpoint":
            query = event[b"data"].partition(b"#")[0].partition(b"?")[2]
            for pair in query.split(b"&"):
                name, _, value = pair.partition(b"=")
                if value and (parameter := name.decode("latin-1")) in ENDPOINT_PARAMETERS:
                    self.found.setdefault(parameter, value)
        return True

    @property
    def is_between_events(self) -> bool:
        """Whether no event has begun, so that a new reader could take over from here.

        That is so if only complete lines without an event, such as comments, have been read.
        """
        return self._received.endswith(b"\n") and not re.search(rb"event|data", self._received)


def _first_event(stream: bytes) -> dict[bytes, bytes] | None:
    """Return the fields of the first complete event with data (HTML Standard, 9.2.6), or None."""
    fields: dict[bytes, bytes] = {}
    for line in stream.removeprefix(BOM_UTF8).splitlines():
        if line:
            name, _, value = line.partition(b":")
            fields[name] = value.strip(b" ")
        elif b"data" in fields:
            return fields
        else:
            fields = {}
    return None


def may_ask_for_id(request: RequestHead) -> bool:
    """Return False if a quick test shows that `request` does not ask for a new session id."""
    return _has_hint(request.target) is not None or may_open_mcp_stream(request)


def may_open_mcp_stream(request: RequestHead) -> bool:
    """Return whether `request` asks for an event stream, and its client may depend on an id in it.

    A client that sends a load-balancer cookie reaches the stream's backend without that id.
    """
    return (
        not request.lb_cookies
        and request.method == b"GET"
        and EVENT_STREAM in request.lines_to_forward
    )


def protocol_opened_by(request: RequestHead) -> SessionProtocol | None:
    """Return the protocol in which `request` asks for a new session id, if there is one."""
    if not may_ask_for_id(request):
        return None
    method_and_target = b"%b %b" % (request.method, request.target)
    for protocol in PROTOCOLS:
        if protocol.opening_request.match(method_and_target) is not None:
            return protocol
    return None


def session_id_scanner(request: RequestHead, response: ResponseHead) -> BodyScanner | None:
    """Return a scanner that looks for an id in the body of `response`; None if it issues none."""
    protocol = protocol_opened_by(request)
    if protocol is None or not _has_readable_body(response):
        return None
    return BodyScanner(response, ProtocolIdReader(protocol))


def event_stream_scanner(request: RequestHead, response: ResponseHead) -> BodyScanner | None:
    """Return a scanner that looks for an id in the first event; None if no event stream follows.

    Most streams have no id, and their first event may come much later than their head.
    """
    # A stream with an `endpoint` event answers a GET, and its length is not known in advance.
    if request.method != b"GET" or response.body.length >= 0:
        return None
    content_type = (response.field(b"content-type") or b"").lower()
    if content_type.startswith(EVENT_STREAM) and _has_readable_body(response):
        return BodyScanner(response, EndpointReader())
    return None


_CHUNKED_HEAD: Final = ResponseParser().parse(
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", method=b"GET"
)
"""A placeholder head for a chunked stream whose real head the C fast path has handled."""


def may_issue_id(chunks: bytes) -> bool | None:
    """Tell the C fast path whether an event stream may issue an id in its first `chunks`.

    Returns:
        True if it may, False if the whole stream issues none, and None if the first event has not
        begun yet.
    """
    reader = EndpointReader()
    if BodyScanner(_CHUNKED_HEAD, reader).feed(chunks):
        return bool(reader.found)
    return None if reader.is_between_events else True


def rest_of_event_stream() -> tuple[ResponseHead, BodyScanner]:
    """Return a head and a scanner for a chunked stream whose first event has not begun yet."""
    return _CHUNKED_HEAD, BodyScanner(_CHUNKED_HEAD, EndpointReader())


def _has_readable_body(response: ResponseHead) -> bool:
    return response.status == ISSUING_STATUS and is_searchable(response)
