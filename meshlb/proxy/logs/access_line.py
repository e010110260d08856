"""Formats one access-log line for each request, as JSON or in the combined log format.

Clients choose most of the text. Both formats therefore escape everything that could end a field or
a line: JSON does so anyway, and the combined format escapes as nginx does.

Each format also has a template, from which the C fast path writes the same line for a request that
has not failed. A template joins literal text and `Piece`s, each of which stands for a property of
the request (a `Fact`).
"""

import enum
import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

from meshlb.errors import Cause
from meshlb.proxy.plans.facts import Escape, Fact, Piece, Template, template
from meshlb.records import dataclass

PROTOCOLS: Final = ("HTTP/1.0", "HTTP/1.1", "HTTP/2")
"""The names of the protocols, indexed by `RequestHead.minor`."""

CLIENT_CLOSED_REQUEST: Final = 499
"""The status in the access log if the client disconnected before its response, as in nginx."""

TIMESTAMP_CACHE_SIZE: Final = 8
"""How many formatted timestamps (whole seconds) are cached; most responses end quickly."""

_unsafe = re.compile(rb"[^ !#-\[\]-~]")
"""Matches the bytes that `escaped` replaces: quotes, backslashes and non-printable ones."""


class PinResult(enum.StrEnum):
    """What a request has done with its session's pin, that is, its entry in the stick table."""

    KEPT = enum.auto()
    NEW = enum.auto()
    MOVED = enum.auto()
    BYPASSED = enum.auto()
    """The pin stays, but this node could not use its backend."""


_PIN_VALUES: Final = (b"", b'"kept"', b'"new"', b'"new"')
"""The JSON value of `pin` on the C fast path, by the `Count` for how a request got its backend.

The four cases are: no session, a known pin, a new pin, and a new pin on which the cluster had to
agree first.
"""


# The class is not frozen, because creating a frozen instance takes three times the bytecodes.
@dataclass(slots=True, kw_only=True)
class AccessLine:
    """A finished request and its response.

    Attributes:
        at: when the response began, in seconds since 1970.
        host: the requested host, in lower case and without a port.
        request_id: the value of `{request_id}`.
        method, target: as the client sent them; empty if the request could not be parsed.
        protocol: one of `PROTOCOLS`; empty if the request could not be parsed.
        route: the host and path of the route that chose the pool; empty for the catch-all route.
        status: the response's status; 499 if the client had disconnected before.
        first_byte_s: from the request to the first byte of the response.
        duration_s: from the request to the end of the response.
        sent_bytes: the size of the response's body.
        pool: the pool of the route; None if it has none.
        backend: the backend that responded; None if this node responded itself.
        key: the hash of the session key, if there is one.
        referer, user_agent: the request's header fields, if present.
        user: the user that a forward proxy has authenticated; empty if there is none.
        failed_backend: the last backend that was unreachable or failed; empty if none did.
        reason: why the request failed or was refused; empty if it did not, or the status says it.
        error: the kind of that failure, in one word; None if the exchange has ended well.
        tried: the backends that were tried, in order; empty unless one of them has failed.
        pin_s: the part of `first_byte_s` spent waiting for the cluster to agree on a backend.
        queue_s: the part spent in the queue of a backend that was at `max_connections`.
        connect_s: the part spent connecting to backends.
        pin: what became of the session's pin; None if the request has no session.
        moved_from: the backend that the session had before it was moved or bypassed.
        trace_id: the id of the request's trace; empty unless the request has a span.
        peer: the connection's source address. Behind a trusted proxy, it differs from `client`.
        client_lines: the forwarding headers for the backend, such as `X-Forwarded-Host`.
    """

    at: float
    listener: str
    client: str
    host: bytes
    request_id: bytes
    method: bytes
    target: bytes
    protocol: str
    route: str
    status: int
    first_byte_s: float
    duration_s: float
    sent_bytes: int
    pool: str | None
    backend: str | None
    key: str | None
    referer: bytes | None
    user_agent: bytes | None
    user: str = ""
    failed_backend: str = ""
    reason: str = ""
    error: Cause | None = None
    tried: tuple[str, ...] = ()
    pin_s: float = 0.0
    queue_s: float = 0.0
    connect_s: float = 0.0
    pin: PinResult | None = None
    moved_from: str = ""
    trace_id: str = ""
    is_secure: bool = False
    peer: bytes = b""
    client_lines: bytes = b""


def as_json(line: AccessLine) -> bytes:
    """Return `line` as a JSON object on a line of its own."""
    at = iso_time(line.at)
    fields = {
        "at": at,
        "listener": line.listener,
        "client": line.client,
        "method": line.method.decode("latin-1"),
        "target": line.target.decode("latin-1"),
        "protocol": line.protocol,
        "route": line.route,
        "status": line.status,
        "ms": round(1_000 * line.first_byte_s),
        "total_ms": round(1_000 * line.duration_s),
        "bytes": line.sent_bytes,
        "backend": line.backend,
        "key": line.key,
        "host": line.host.decode("latin-1"),
        "pool": line.pool,
        "request_id": line.request_id.decode("latin-1"),
        "pin": line.pin,
        "pin_ms": round(1_000 * line.pin_s),
        "queue_ms": round(1_000 * line.queue_s),
        "connect_ms": round(1_000 * line.connect_s),
        **({"user": line.user} if line.user else {}),
        **({"failed_backend": line.failed_backend} if line.failed_backend else {}),
        **({"reason": line.reason} if line.reason else {}),
        **({"error": line.error} if line.error else {}),
        **({"tried": line.tried} if line.tried else {}),
        **({"moved_from": line.moved_from} if line.moved_from else {}),
        **({"trace_id": line.trace_id} if line.trace_id else {}),
    }
    return json.dumps(fields).encode() + b"\n"


def as_combined(line: AccessLine) -> bytes:
    """Return `line` in the combined log format of Apache and nginx.

    Apache describes it as `%h - %u %t "%r" %>s %b "%{Referer}i" "%{User-Agent}i"`.
    """
    request = b"-"
    if line.protocol:
        protocol = "HTTP/2.0" if line.protocol == "HTTP/2" else line.protocol
        request = b"%b %b %b" % (line.method, line.target, protocol.encode())
    return b'%b - %b [%b] "%b" %d %d "%b" "%b"\n' % (
        line.client.encode(),
        escaped_unquoted(line.user.encode()) or b"-",
        combined_time(int(line.at)),
        escaped(request),
        line.status,
        line.sent_bytes,
        escaped(line.referer or b"-"),
        escaped(line.user_agent or b"-"),
    )


def escaped_unquoted(text: bytes) -> bytes:
    """Return `text` escaped for an unquoted column of the combined format, spaces included."""
    return escaped(text).replace(b" ", rb"\x20")


@lru_cache(TIMESTAMP_CACHE_SIZE)
def combined_time(at_s: int) -> bytes:
    """Format a time, in seconds since 1970, for the combined log format."""
    at = datetime.fromtimestamp(at_s, UTC)
    return f"{at.day:02}/{MONTHS[at.month - 1]}/{at:%Y:%H:%M:%S} +0000".encode()


MONTHS: Final = (
    *("Jan", "Feb", "Mar", "Apr", "May", "Jun"),
    *("Jul", "Aug", "Sep", "Oct", "Nov", "Dec"),
)
"""The names of the months, in English whatever the locale, because log parsers expect that."""

FORMATTERS: Final[Mapping[str, Callable[[AccessLine], bytes]]] = {
    "json": as_json,
    "combined": as_combined,
}
"""The formatter for each value of the option `access_log_format`."""


def escaped(raw: bytes) -> bytes:
    r"""Return `raw` with quotes, backslashes and non-printable bytes as `\x22`, like nginx."""
    return _unsafe.sub(lambda match: b"\\x%02X" % match[0][0], raw)


def _json_text(text: str | bytes | None) -> bytes:
    return json.dumps(text.decode() if isinstance(text, bytes) else text).encode()


def _json_user(user: bytes) -> bytes:
    """Return the JSON key "user" with its value; empty if there is none, as for a preflight."""
    return user and b', "user": ' + _json_text(user)


@lru_cache(TIMESTAMP_CACHE_SIZE)
def _iso_second(at_s: int) -> bytes:
    return f"{datetime.fromtimestamp(at_s, UTC):%Y-%m-%dT%H:%M:%S}".encode()


def iso_time(at: float) -> str:
    """Format a time, in seconds since 1970, for the JSON log: ISO 8601 with milliseconds."""
    seconds, microseconds = divmod(round(at * 1e6), 1_000_000)
    return f"{_iso_second(seconds).decode()}.{microseconds // 1_000:03}+00:00"


def json_template(listener: str, route: str, pool: str | None, *, has_user: bool) -> Template:
    """Return the template from which the C code writes the same lines as `as_json`."""

    def text(fact: Fact, default: bytes = b"") -> Piece:
        return Piece(fact, escape=Escape.JSON, default=default)

    # The starred tuples only keep the parts of each field together on a line.
    return template(
        *(b'{"at": "', Piece(Fact.SECOND, _iso_second), b".", Piece(Fact.MILLISECOND), b'+00:00"'),
        *(b', "listener": ', _json_text(listener), b', "client": ', text(Fact.ADDRESS)),
        *(b', "method": ', text(Fact.METHOD), b', "target": ', text(Fact.TARGET)),
        *(b', "protocol": ', Piece(Fact.PROTOCOL, tuple(map(_json_text, PROTOCOLS)))),
        *(b', "route": ', _json_text(route), b', "status": ', Piece(Fact.STATUS)),
        *(b', "ms": ', Piece(Fact.FIRST_BYTE_MS), b', "total_ms": ', Piece(Fact.TOTAL_MS)),
        *(b', "bytes": ', Piece(Fact.SENT_BYTES), b', "backend": ', text(Fact.BACKEND, b"null")),
        *(b', "key": ', text(Fact.SESSION_KEY, b"null")),
        *(b', "host": ', text(Fact.HOST), b', "pool": ', _json_text(pool)),
        *(b', "request_id": ', text(Fact.REQUEST_ID)),
        *(b', "pin": ', Piece(Fact.PIN, _PIN_VALUES, default=b"null")),
        *(b', "pin_ms": ', Piece(Fact.PIN_MS), b', "queue_ms": ', Piece(Fact.QUEUE_MS)),
        *(b', "connect_ms": ', Piece(Fact.CONNECT_MS)),
        *((Piece(Fact.USER, escape=_json_user),) if has_user else ()),
        b"}\n",
    )


def combined_template(listener: str, route: str, pool: str | None, *, has_user: bool) -> Template:
    """Return the template from which the C code writes the same lines as `as_combined`.

    The arguments are not needed; they match those of `json_template`.
    """

    def field(name: bytes) -> Piece:
        return Piece(Fact.FIELD, name, Escape.COMBINED, default=b"-")

    return template(
        *(Piece(Fact.ADDRESS), b" - ", Piece(Fact.USER, escape=escaped_unquoted, default=b"-")),
        *(b" [", Piece(Fact.SECOND, combined_time), b'] "', Piece(Fact.METHOD), b" "),
        *(Piece(Fact.TARGET, escape=Escape.COMBINED), b" "),
        *(Piece(Fact.PROTOCOL, (b"HTTP/1.0", b"HTTP/1.1", b"HTTP/2.0")), b'" '),
        *(Piece(Fact.STATUS), b" ", Piece(Fact.SENT_BYTES)),
        *(b' "', field(b"referer"), b'" "', field(b"user-agent"), b'"\n'),
    )


TEMPLATES: Final = {"json": json_template, "combined": combined_template}
"""The function that builds the C code's template, for each value of `access_log_format`."""
