"""Parses the response heads of backends, and builds the proxy's own responses.

This module interprets the framing, Connection and the other hop-by-hop fields, and the switch to
WebSocket. The grammar of field lines is in `fields`, and the deviations that are tolerated are in
`response_repair`. Anything wrong with a response is the backend's fault: the client gets a 502, and
the reason names the field.

A client must find the end of a body in the same place as the proxy. So the framing fields are
rewritten in one canonical way, and a response with conflicting lengths is refused.

Whole heads repeat more often than one would think (same status, same second of Date), so a head is
cached together with its status line; `ResponseHead` contains nothing about the request.

The proxy's own responses are short, plain, and the same for everybody. A detailed reason is logged
but never sent to the client, which may be probing for it.
"""

import http
import math
import re
from collections.abc import Callable
from dataclasses import field, replace
from email.utils import formatdate
from functools import lru_cache
from operator import attrgetter
from typing import Final

from meshlb.bounded import Memo
from meshlb.core.protocols.http.fields import (
    PROXY_FIELDS,
    RESPONSE_FIELDS_MAX,
    FieldReader,
    FieldsByName,
    backend_fault,
    by_name,
    field_value,
    list_items,
    without_fields,
)
from meshlb.core.protocols.http.framing import (
    CHUNKED,
    CHUNKED_BODY,
    CLOSE,
    CLOSE_BODY,
    LENGTH,
    LENGTH_MAX,
    NO_BODY,
    Body,
)
from meshlb.core.protocols.http.response_repair import quote_for_error, repair_head
from meshlb.core.protocols.http.websocket import accepts_websocket
from meshlb.errors import MeshlbError, UpstreamError
from meshlb.records import dataclass
from meshlb.text.digits import whole_number

# Heads of backends -------------------------------------------------------------------------


CONTINUE: Final = 100

CHUNKED_LINE: Final = b"Transfer-Encoding: chunked\r\n"
"""The last field line of a head whose body is sent in chunks."""

SWITCHING_PROTOCOLS: Final = 101

NO_CONTENT: Final = 204

REDIRECTIONS: Final = frozenset((301, 302, 303, 307, 308))

NOT_MODIFIED: Final = 304

UPGRADE_REQUIRED: Final = 426
"""This status names the required protocol in Upgrade, so the client has to get that field (RFC 9110
15.5.22)."""

_status_line = re.compile(
    rb"HTTP/1\.([01]) ([1-9][0-9]{2})(?>(?: ([\t\x20-\x7e\x80-\xff]*+))?)\r\n"
).match

_INTERPRETED_FIELDS = (
    rb"connection",
    rb"content-length",
    rb"date",
    rb"http2-settings",
    rb"keep-alive",
    PROXY_FIELDS,
    # These schemes authenticate the whole connection.
    rb"www-authenticate(?=:.*(?:credssp|kerberos|nego|ntlm))",
    rb"te",
    rb"transfer-encoding",
    rb"upgrade",
)
"""Patterns for the fields that the parser interprets."""

_UNCHANGED_FIELDS = (b"date", b"www-authenticate")
"""The interpreted fields that are also forwarded unchanged."""

_KNOWN_CONNECTION_OPTIONS = frozenset((b"close", b"keep-alive", b"upgrade", b"te"))
"""The Connection options that the parser handles itself. Any other may name a field to drop."""

_END_TO_END = frozenset(
    (
        b"cache-control",
        b"date",
        b"etag",
        b"expires",
        b"last-modified",
        b"location",
        b"set-cookie",
        b"vary",
        b"www-authenticate",
    )
)
"""The fields that are forwarded even if Connection declares them hop-by-hop (RFC 9110 7.6.1),
because clients need them. So are fields that start with `content-`. The framing is always
rewritten.
"""

IDLE_MARGIN_S: Final = 1.0
"""The proxy stops reusing a connection this long before the backend's stated idle timeout."""

_read_keep_alive = re.compile(
    rb"(?:^|[,;\s])(?:(timeout|max)\s*+=\s*+)?\"?([0-9]{1,9})(?![0-9])", re.IGNORECASE
).findall


@dataclass(slots=True)
class ResponseHead:
    """A parsed response head. It is cached, so treat it as immutable.

    Attributes:
        head: the bytes that were read.
        status: the status, from 100 to 999.
        minor: 1 for HTTP/1.1, 0 for HTTP/1.0.
        line: the status line to send to the client, with its CRLF; always HTTP/1.1, with the
            backend's reason phrase.
        lines_to_forward: the end-to-end field lines, each with its CRLF, unchanged and in their
            order, then the framing. They do not include hop-by-hop fields.
        body: the framing of the body; `NONE` after HEAD, and for 1xx, 204 and 304.
        keep_alive: whether the backend would accept another request on the connection.
        websocket: whether the response is a 101 that switches to WebSocket.
        has_date: whether the response has a Date; if not, the proxy has to add one (RFC 9110
            6.6.1).
        idle_s: how long the connection may be idle and still be reused, according to the backend's
            Keep-Alive field; infinite if that sets no limit.
        authenticates_connection: whether the response is part of a handshake that authenticates
            the whole connection (NTLM, Negotiate). Any Proxy-Authenticate counts as such.
        begins_tunnel: whether HTTP ends here, by a switch to another protocol or the response to
            CONNECT.
        is_login_or_upgrade: whether `authenticates_connection` or `begins_tunnel` is true. Ordinary
            responses thus need one test for both rare cases.
        may_begin_login: whether the response is a redirect or sets a cookie, as it would at the
            start of an application's login. The proxy then renews its own sticky cookie if that
            is old.
    """

    head: bytes = field(repr=False)
    status: int
    minor: int
    line: bytes
    lines_to_forward: bytes
    body: Body
    keep_alive: bool
    websocket: bool
    has_date: bool
    idle_s: float
    authenticates_connection: bool
    begins_tunnel: bool
    is_login_or_upgrade: bool
    may_begin_login: bool
    keep_alive_head: bytes = field(repr=False)
    """The complete head to send in the most common case: the client speaks HTTP/1.1, keeps its
    connection, and the proxy adds no field.
    """
    _block: bytes = field(repr=False)
    """The head from the LF of its status line on, which `field` searches."""
    has_no_session_id: bool = field(default=False, repr=False, compare=False)
    """Whether a search has shown that the backend announces no new session id in this head, unless
    its request asks for one. The code that searches caches its result here.
    """
    _cache_control_for_cookie: bytes | None = field(default=None, repr=False, compare=False)
    _chunked_copy: ResponseHead | None = field(default=None, repr=False, compare=False)

    def with_fields(self, lines: bytes) -> ResponseHead:
        """Return a copy with other field `lines`, which end with the same framing lines."""
        # This takes a tenth of the time of `replace`.
        response = ResponseHead(*_attribute_values_of(self))
        response.lines_to_forward = lines
        response.keep_alive_head = self.line + lines + b"\r\n"
        response._cache_control_for_cookie = response._chunked_copy = None
        return response

    def with_body(self, lines: bytes, length: int) -> ResponseHead:
        """Return a copy for another body of `length` bytes, or a chunked one if that is -1.

        `lines` are its field lines, without Content-Length and Transfer-Encoding.
        """
        framing = CHUNKED_LINE if length < 0 else b"Content-Length: %d\r\n" % length
        response = self.with_fields(lines + framing)
        response.body = CHUNKED_BODY if length < 0 else Body(LENGTH, length)
        return response

    @property
    def chunked_copy(self) -> ResponseHead:
        """A chunked copy of this response, for a body that ends when the backend closes.

        Chunks tell the client where the body ends, so that its connection can be reused.
        """
        if self._chunked_copy is None:
            self._chunked_copy = self.with_body(self.lines_to_forward, -1)
        return self._chunked_copy

    def redirect_to(self, location: bytes) -> ResponseHead:
        """Return a 302 redirect to `location`. Clients that do not follow it see this body."""
        line = b"HTTP/1.1 302 Found\r\n"
        lines = b"Location: %b\r\n%b" % (location, self.lines_to_forward)
        return replace(self, status=302, line=line).with_fields(lines)

    def field(self, name: bytes) -> bytes | None:
        """Return the value of the field with the lower-case `name`, or None. Slow path.

        It finds any field as it was sent, hop-by-hop or not. Several values are joined by `, `.
        """
        return field_value(self._block, name)

    def cache_control_for_cookie(self, added: bytes = b"") -> bytes:
        """Return the Cache-Control line that is needed when the proxy sets a cookie, or nothing.

        The line keeps shared caches from giving the cookie to other clients. `added` are further
        lines that the proxy adds to the response, which may make it cacheable.
        """
        if added:
            return _no_cache_cookie_line(self.lines_to_forward + added)
        if self._cache_control_for_cookie is None:
            self._cache_control_for_cookie = _no_cache_cookie_line(self.lines_to_forward)
        return self._cache_control_for_cookie


_attribute_values_of = attrgetter(*ResponseHead.__slots__)

FRAMING_METHODS = frozenset((b"HEAD", b"CONNECT"))
"""The methods after which the same head has another meaning: no body, or a tunnel (RFC 9112 6.3).

Code that caches responses by their bytes needs a separate cache for each of these methods.
"""


class ResponseParser:
    """Parses the response heads of one pool, and caches the results."""

    def __init__(self) -> None:
        self._reader = FieldReader(
            _INTERPRETED_FIELDS,
            forwarded_names=_UNCHANGED_FIELDS,
            fields_max=RESPONSE_FIELDS_MAX,
            too_many_status=502,
            make_error=backend_fault,
        )
        self._memo: Memo[ResponseHead] = Memo()
        self._by_method: dict[bytes, Memo[ResponseHead]] = {m: Memo() for m in FRAMING_METHODS}

    def parse(self, head: bytes, *, method: bytes) -> ResponseHead:
        """Read a whole head, as found by `find_response_end`.

        Args:
            head: the bytes of the head.
            method: the method of the request; see `FRAMING_METHODS`.

        Raises:
            UpstreamError: 502.
        """
        memo = self._by_method.get(method, self._memo)
        response = memo.get(head)
        if response is None:
            response = self._read(head, method)
            if not response.websocket:  # the accept key is random, so such heads differ
                memo.keep(head, response)
        return response

    def _read(self, head: bytes, method: bytes) -> ResponseHead:
        """Parse `head`. If it is invalid, repair the faults that are tolerated, and try again."""
        try:
            return self._read_strictly(head, head, method)
        except UpstreamError:
            repaired = repair_head(head)
        return self._read_strictly(head, repaired, method)

    def _read_strictly(self, as_sent: bytes, head: bytes, method: bytes) -> ResponseHead:
        """Parse `head`, which is either `as_sent` or its repaired form."""
        match = _status_line(head)
        if match is None:
            raise UpstreamError(502, "invalid response: the status line is malformed")
        minor = int(match[1])
        status = int(match[2])

        block = head[match.end() - 1 :]  # It begins with the LF of the status line.
        interpreted_lines, lines = self._reader.split(block)
        fields = by_name(interpreted_lines)
        connection_options = list_items(fields.get(b"connection", ()))
        hop_by_hop_names = [
            option for option in connection_options if option not in _KNOWN_CONNECTION_OPTIONS
        ]
        if hop_by_hop_names:
            lines = without_fields(lines, filter(_is_hop_by_hop, hop_by_hop_names))

        is_connect_success = method == b"CONNECT" and 200 <= status < 300
        if is_connect_success:
            body, framing = NO_BODY, b""  # whatever the fields say (RFC 9112 6.3)
        else:
            body, framing = _read_body(fields, status=status, is_head_request=method == b"HEAD")
        if status == UPGRADE_REQUIRED and b"upgrade" in fields:
            lines += b"Upgrade: %b\r\nConnection: Upgrade\r\n" % b", ".join(fields[b"upgrade"])

        line = b"HTTP/1.1 %b %b\r\n" % (match[2], match[3] or b"")
        lines_to_forward = lines + framing
        idle_s = _read_idle_s(fields)
        # `_INTERPRETED_FIELDS` matches WWW-Authenticate only for schemes such as NTLM.
        authenticates_connection = b"www-authenticate" in fields or b"proxy-authenticate" in fields
        return ResponseHead(
            head=as_sent,
            status=status,
            minor=minor,
            line=line,
            lines_to_forward=lines_to_forward,
            keep_alive_head=line + lines_to_forward + b"\r\n",
            body=body,
            keep_alive=(
                body.kind is not CLOSE
                # After contradictory framing, it is unclear where the next response would begin.
                and not (status == NO_CONTENT and _declares_body(fields))
                and not (body.kind is CHUNKED and b"content-length" in fields)
                and b"close" not in connection_options
                and idle_s > 0
                # HTTP/1.0 has to opt in, and has no chunks (RFC 9112 6.1).
                and (
                    minor == 1 or (b"keep-alive" in connection_options and body.kind is not CHUNKED)
                )
            ),
            websocket=status == SWITCHING_PROTOCOLS
            and accepts_websocket(
                upgrade=list_items(fields.get(b"upgrade", ())), connection=connection_options
            ),
            has_date=b"date" in fields,
            idle_s=idle_s,
            authenticates_connection=authenticates_connection,
            begins_tunnel=is_connect_success or status == SWITCHING_PROTOCOLS,
            is_login_or_upgrade=(
                authenticates_connection or is_connect_success or status == SWITCHING_PROTOCOLS
            ),
            may_begin_login=status in REDIRECTIONS or b"\nset-cookie:" in b"\n" + lines.lower(),
            _block=block,
        )


def _read_idle_s(fields: FieldsByName) -> float:
    """Return how long Keep-Alive lets a connection be idle: `timeout=5, max=100`, or `5`."""
    idle_s = math.inf
    if b"keep-alive" in fields:
        for name, number in _read_keep_alive(b",".join(fields[b"keep-alive"])):
            if name.lower() != b"max":
                idle_s = min(idle_s, int(number) - IDLE_MARGIN_S)
            elif int(number) == 0:  # `max=0` allows no further request.
                idle_s = 0.0
    return idle_s


def _declares_body(fields: FieldsByName) -> bool:
    """Return whether the fields declare a body: by Transfer-Encoding, or a length other than 0.

    A 204 has no body, but a backend that declares one might still send its bytes.
    """
    return (
        b"transfer-encoding" in fields
        or fields.get(b"content-length", [b"0"])[0].strip(b"0") != b""
    )


def _read_body(fields: FieldsByName, *, status: int, is_head_request: bool) -> tuple[Body, bytes]:
    """Return how the body is framed (RFC 9112 6.3), and the framing lines for the client.

    `is_head_request` says whether the response answers a HEAD request.
    """
    if status < 200 and status != SWITCHING_PROTOCOLS and _declared_length(fields):
        raise _fault(
            "Content-Length in an interim response, which makes some clients wait for a body"
        )
    if status < 200 or status == NO_CONTENT:
        return NO_BODY, b""  # whatever the fields say, because the status decides
    chunked = _is_chunked(fields)
    length = _declared_length(fields)
    has_body = not is_head_request and status != NOT_MODIFIED
    if chunked:  # Transfer-Encoding overrides Content-Length, which is not forwarded.
        if status == NOT_MODIFIED:
            return NO_BODY, b""  # some clients would wait for chunks
        return (CHUNKED_BODY if has_body else NO_BODY), CHUNKED_LINE
    framing = b"" if length is None else b"Content-Length: %d\r\n" % length
    if has_body and length is None:
        return CLOSE_BODY, framing
    return (Body(LENGTH, length) if has_body and length else NO_BODY), framing


def _is_chunked(fields: FieldsByName) -> bool:
    """Return whether Transfer-Encoding is `chunked`, the only value that is accepted."""
    values = fields.get(b"transfer-encoding")
    if values is None:
        return False
    codings = list_items(values)
    if codings != [b"chunked"]:
        raise _fault(
            f"Transfer-Encoding is {quote_for_error(b', '.join(codings))}; "
            "only `chunked` is supported"
        )
    return True


def _declared_length(fields: FieldsByName) -> int | None:
    """Return the value of Content-Length, which may be repeated if it is equal (RFC 9110 8.6)."""
    values = fields.get(b"content-length")
    if values is None:
        return None
    lengths = set()
    for item in b",".join(values).split(b","):
        length = whole_number(item.strip(b" \t"), at_most=LENGTH_MAX)
        if length is None:
            raise _fault("Content-Length is not a number")
        lengths.add(length)
    if len(lengths) > 1:
        raise _fault("Content-Length has conflicting values")
    return lengths.pop()


def _is_hop_by_hop(name: bytes) -> bool:
    """Return whether a field that Connection names is meant only for this proxy."""
    return name not in _END_TO_END and not name.startswith(b"content-")


def _fault(reason: str) -> MeshlbError:
    # `backend_fault` ignores this status: the client gets a 502.
    return backend_fault(400, reason)


# The proxy's own responses -----------------------------------------------------------------


SERVER_NAME = b"meshlb"

_NOT_SHARED = frozenset((b"private", b"no-store"))
"""The Cache-Control directives that keep a response out of shared caches."""


@lru_cache(2)
def date_line(at_s: int) -> bytes:
    """Return the Date field with its CRLF, for a time in Unix seconds (RFC 9110 6.6.1)."""
    return b"Date: %b\r\n" % formatdate(at_s, usegmt=True).encode()


def _no_cache_cookie_line(lines: bytes) -> bytes:
    """Return a line that keeps caches from giving one client's cookie to others, or nothing.

    Nothing is needed if no shared cache would store a response with these `lines`. With the line,
    caches that follow RFC 9111 5.2.2.4 store the response without Set-Cookie, and others revalidate
    it each time.
    """
    block = b"\n" + lines
    cache_control = field_value(block, b"cache-control")
    has_dates = any(field_value(block, name) is not None for name in (b"expires", b"last-modified"))
    if cache_control is None and not has_dates:
        return b""
    # `private="X-User"` protects only that field. Within quotes, `private` is not a directive at
    # all, and `must-understand` lets a cache ignore `no-store` (RFC 9111 5.2.2.7 and 5.2.2.3).
    directives = list_items((cache_control or b"",))
    is_in_doubt = any(b'"' in item or item == b"must-understand" for item in directives)
    is_private = not (is_in_doubt or _NOT_SHARED.isdisjoint(directives))
    return b"" if is_private else b'Cache-Control: no-cache="Set-Cookie"\r\n'


def _unchanged(lines: bytes) -> bytes:
    return lines


CUT_STATUS: Final = 520
"""The status for a request that the proxy has cut, and that its client must not send again.

Java's HttpURLConnection and OkHttp repeat even a POST after a reset, as Chromium and libcurl do on
a reused connection. `curl --retry` repeats it after a 500, 502, 503 or 504. None of them retries
520, which is not registered, but is known from Cloudflare as "unknown error".
"""


def build_response(
    status: int,
    *,
    at: float,
    close: bool,
    retry_after_s: int | None = None,
    location: bytes = b"",
    head_only: bool = False,
    page: tuple[bytes, bytes] | None = None,
    edit: Callable[[bytes], bytes] = _unchanged,
) -> bytes:
    """Return a complete response, head and body, that the proxy sends on its own behalf.

    Args:
        status: `CUT_STATUS`, or a registered status: 200 for OPTIONS, otherwise 300 or higher.
        at: the time in Unix seconds, for Date (RFC 9110 6.6.1).
        close: whether the connection is closed afterwards.
        retry_after_s: the value of Retry-After, if any.
        location: the value of Location, if any.
        head_only: whether to leave the body out, as after HEAD; its length is still stated.
        page: the media type and the content of the body; by default, the status as plain text.
        edit: changes the field lines, each with its CRLF, before the framing is added.
    """
    reason = b"Unknown Error" if status == CUT_STATUS else http.HTTPStatus(status).phrase.encode()
    media_type, body = page or (b"text/plain", b"%d %b\n" % (status, reason))
    has_body = status != http.HTTPStatus.NO_CONTENT
    lines = [
        date_line(int(at)).removesuffix(b"\r\n"),
        b"Server: " + SERVER_NAME,
        *([b"Content-Type: %b; charset=utf-8" % media_type] if has_body else []),
        b"Cache-Control: no-store",
    ]
    if page is None and status in (http.HTTPStatus.OK, http.HTTPStatus.METHOD_NOT_ALLOWED):
        # RFC 9110 15.5.6 requires Allow; everything but CONNECT and TRACE is allowed here.
        lines.append(b"Allow: GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")
    if status == http.HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        lines.append(b'Proxy-Authenticate: Basic realm="%b", charset="UTF-8"' % SERVER_NAME)
    if location:
        lines.append(b"Location: " + location)
    if retry_after_s is not None:
        lines.append(b"Retry-After: %d" % retry_after_s)

    head = b"HTTP/1.1 %d %b\r\n%b" % (status, reason, edit(b"\r\n".join([*lines, b""])))
    framing = b"Content-Length: %d\r\n" % len(body) if has_body else b""
    framing += b"Connection: close\r\n" if close else b""
    return head + framing + b"\r\n" + (body if has_body and not head_only else b"")
