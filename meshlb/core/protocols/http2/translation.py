"""Translates HTTP/2 messages to HTTP/1.1, and back (RFC 9113 section 8).

The proxy has a single request parser, in `http.request`. So the header list of an HTTP/2 request is
turned into an HTTP/1.1 head, which is parsed like any other, and the response is translated back.
Frames, streams and flow control are in the module `session`.

Anything that HTTP/1.1 would interpret differently must not reach that parser. So Transfer-Encoding,
connection-specific fields and bytes that end a line are refused.
"""

import http
import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.core.protocols.http.fields import TOKEN_CHAR, is_field_value
from meshlb.core.protocols.http.framing import LENGTH_DIGITS_MAX
from meshlb.core.protocols.http.websocket import WEBSOCKET
from meshlb.core.protocols.http2.hpack import Field
from meshlb.errors import DownstreamError

PREFACE_HEAD: Final = b"PRI * HTTP/2.0\r\n\r\n"
"""The start of the preface from a client that uses HTTP/2 with prior knowledge (3.4). To HTTP/1.1
it looks like a whole head, so a server without HTTP/2 refuses it at once.
"""

OPENS_WEBSOCKET: Final = (b":protocol", WEBSOCKET)
"""The field by which a request asks for a WebSocket (RFC 8441 4)."""

_CONNECTION_FIELDS: Final = frozenset(
    (
        b"connection",
        b"http2-settings",
        b"keep-alive",
        b"proxy-connection",
        b"transfer-encoding",
        b"upgrade",
    )
)
"""The fields that apply to a connection, which HTTP/2 does not allow (RFC 9113 8.2.2)."""

_PSEUDO_FIELDS: Final = frozenset((b":authority", b":method", b":path", b":protocol", b":scheme"))


class MalformedMessageError(ValueError):
    """A message that violates the rules of HTTP/2, which ends its stream (RFC 9113 8.1.1)."""


_is_name = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]++").fullmatch
_is_method = re.compile(TOKEN_CHAR + rb"++").fullmatch
_is_path = re.compile(rb"/[!-~\x80-\xff]*+|\*").fullmatch
"""Matches a path without a host, which is in `:authority` (RFC 9113 8.3.1), with all characters
that HTTP/1.1 accepts."""

_DEFAULT_PORTS: Final = {b"http": b":80", b"https": b":443"}


def request_head(headers: Iterable[Field], *, has_body: bool, websocket_key: bytes) -> bytes:
    """Return the HTTP/1.1 head that is equivalent to the header list of an HTTP/2 request.

    Args:
        headers: the fields as they arrived, with the pseudo-header fields first.
        has_body: whether DATA frames follow.
        websocket_key: the Sec-WebSocket-Key to add if the request opens a WebSocket without one.
            HTTP/1.1 needs exactly one key; HTTP/2 needs none (RFC 8441 5), but Node.js sends one.

    Raises:
        MalformedMessageError: the request violates a rule.
        DownstreamError: 501 for a CONNECT that does not open a WebSocket.
    """
    pseudo: dict[bytes, bytes] = {}
    lines: list[bytes] = []
    cookies: list[bytes] = []
    hosts: list[bytes] = []
    has_length = False
    for name, value in headers:
        if is_field_value(value) is None:
            raise MalformedMessageError("a field value is malformed")
        if name.startswith(b":"):
            if name not in _PSEUDO_FIELDS or name in pseudo or lines or cookies:
                raise MalformedMessageError("a pseudo-header field in the wrong place")
            pseudo[name] = value
        elif name == b"cookie":
            cookies.append(value)
        elif name == b"host":
            hosts.append(value)
        elif name in _CONNECTION_FIELDS or _is_name(name) is None:
            raise MalformedMessageError("a field that HTTP/2 does not allow")
        elif name != b"te":
            has_length = has_length or name == b"content-length"
            lines.append(b"%b: %b\r\n" % (name, value))
        elif value.lower() != b"trailers":
            raise MalformedMessageError("TE has a value other than `trailers`")

    method = pseudo.get(b":method", b"")
    target = pseudo.get(b":path", b"")
    authority = pseudo.get(b":authority") or (hosts[0] if hosts else b"")
    if method == b"CONNECT":
        if pseudo.get(b":protocol") != WEBSOCKET:
            raise DownstreamError(501, "CONNECT is supported only for WebSockets")
        # The extended CONNECT of RFC 8441 becomes a GET with Upgrade. Its DATA frames are the
        # WebSocket, not a body.
        method = b"GET"
        has_body = False
        if has_length:  # there is no body, and a backend must not wait for one
            lines = [line for line in lines if not line.startswith(b"content-length:")]
        lines.append(b"Connection: Upgrade\r\nUpgrade: websocket\r\n")
        if not any(line.startswith(b"sec-websocket-key:") for line in lines):
            lines.append(b"Sec-WebSocket-Key: %b\r\n" % websocket_key)
    elif b":protocol" in pseudo:
        raise MalformedMessageError(":protocol without CONNECT")

    scheme = pseudo.get(b":scheme")
    if _is_method(method) is None or _is_path(target) is None or scheme is None:
        raise MalformedMessageError("the method, the path or the scheme is missing, or malformed")
    if any(not _is_same_host(host, authority, scheme) for host in hosts):
        raise MalformedMessageError("Host and :authority differ")

    if cookies:  # Browsers send each cookie in a field of its own (RFC 9113 8.2.3).
        lines.append(b"Cookie: %b\r\n" % b"; ".join(cookies))
    if has_body and not has_length:
        lines.append(b"Transfer-Encoding: chunked\r\n")
    # Given a list of servers, grpcio sends all of them as one authority: `127.0.0.1:1,127.0.0.1:2`.
    authority = authority.partition(b",")[0]
    return b"%b %b HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (method, target, authority, b"".join(lines))


def _is_same_host(one: bytes, other: bytes, scheme: bytes) -> bool:
    """Return whether both hosts are the same, even if only one has the default port of `scheme`."""
    if one == other:
        return True
    port = _DEFAULT_PORTS.get(scheme, b"")
    return one.lower().removesuffix(port) == other.lower().removesuffix(port)


def field_list(lines: bytes) -> list[Field]:
    """Convert valid HTTP/1.1 field `lines` to HTTP/2 fields; drop connection-specific ones."""
    fields = []
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        name = name.lower()
        if name not in _CONNECTION_FIELDS:
            fields.append((name, value.strip(b" \t")))
    return fields


def trailer_lines(headers: Sequence[Field]) -> bytes:
    """Return trailers in the form in which HTTP/1.1 sends them after the last chunk.

    Raises:
        MalformedMessageError: a trailer violates a rule.
    """
    for name, value in headers:
        if _is_name(name) is None or is_field_value(value) is None or name in _CONNECTION_FIELDS:
            raise MalformedMessageError("a trailer is malformed")
    return b"".join([b"%b: %b\r\n" % field for field in headers])


# Towards backends --------------------------------------------------------------------------

UNKNOWN_LENGTH: Final = -1
"""The length that is reported for a body without Content-Length."""

PHRASES: Final = {b"%d" % status: status.phrase.encode() for status in http.HTTPStatus}
"""The reason phrases, which HTTP/2 does not have, by status."""


def request_fields(head: bytes, *, scheme: bytes) -> tuple[list[Field], int]:
    """Return the HTTP/2 fields for a `head` that this proxy has composed.

    An upgrade is left out, which makes it a normal request (RFC 9110 7.8).

    Returns:
        The header list; and the length of the body, or `UNKNOWN_LENGTH`.
    """
    line, _, lines = head.partition(b"\r\n")
    method, target, _ = line.split(b" ")
    authority = b""
    fields = []
    length = 0
    for name, value in field_list(lines[:-2]):
        if name == b"host":
            authority = value
        elif name != b"te":
            if name == b"content-length":
                length = int(value)
            fields.append((name, value))
    if b"\r\nTransfer-Encoding: chunked\r\n" in head:
        length = UNKNOWN_LENGTH
    pseudo = [(b":method", method), (b":scheme", scheme), (b":path", target)]
    if authority:
        pseudo.append((b":authority", authority))
    # Always send `te: trailers`: gRPC servers insist on it, and the proxy forwards trailers to
    # every client that supports them.
    return [*pseudo, *fields, (b"te", b"trailers")], length


def response_lines(headers: Sequence[Field]) -> tuple[int, bytes, int]:
    """Translate the header list of a response to HTTP/1.1.

    Returns:
        The status; the head, without the empty line at its end; and the Content-Length, or
        `UNKNOWN_LENGTH`.

    Raises:
        MalformedMessageError: the response violates a rule.
    """
    if not headers or headers[0][0] != b":status":
        raise MalformedMessageError("a response without :status")
    status = headers[0][1]
    if len(status) != 3 or not status.isdigit() or status < b"100" or status == b"101":
        raise MalformedMessageError("a status that is not valid in HTTP/2")
    length = UNKNOWN_LENGTH
    for name, value in headers:
        if name == b"content-length":
            if not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
                raise MalformedMessageError("Content-Length is not a number")
            length = int(value)
    # Ordinary fields are validated and formatted in the same way as trailers.
    lines = trailer_lines(headers[1:])
    return int(status), b"HTTP/1.1 %b %b\r\n%b" % (status, PHRASES.get(status, b""), lines), length
