"""Writes the access-log line at the end of a connection, a UDP flow or a tunnel.

A tunnel that began with an HTTP request, such as a WebSocket, already has a line for that request,
and log analysers must not count it twice. So in JSON its last line has the keys of a request only
inside `request`, and in the combined format that line is a comment.
"""

import json
import math
import time
from typing import Any, Final

from meshlb.config.schema.tracing import LogFilterSettings
from meshlb.core.monitoring.connection_line import ConnectionLine, EndedBy, OpeningRequest
from meshlb.errors import Cause
from meshlb.outcomes import Blame, Reason
from meshlb.proxy.logs.access_line import (
    CLIENT_CLOSED_REQUEST,
    AccessLine,
    combined_time,
    escaped,
    escaped_unquoted,
    iso_time,
)
from meshlb.proxy.logs.access_log import AccessLog
from meshlb.proxy.logs.reasons import cause_of

REFUSED_SENDERS_MAX: Final = 100
"""The most senders of refused datagrams that are logged in one second, with one line each.

Their addresses can be forged, so a flood would otherwise fill the disk. The metrics count them all.
"""

TARGET_BYTES_MAX: Final = 1_024
"""How much of its request's target a tunnel keeps; the request's own log line has all of it."""

_CAUSES: Final = {
    Reason.ADDRESS_DENIED: Cause.DENIED,
    Reason.BLOCKED: Cause.DENIED,
    Reason.RATE_LIMIT: Cause.DENIED,
    Reason.CLIENT_LEFT: Cause.CLIENT_CLOSED,
    Reason.GAVE_UP: Cause.CLIENT_CLOSED,
    Reason.CONNECTION_LIMIT: Cause.OVERLOADED,
    Reason.UNANSWERED: Cause.BACKEND_TIMEOUT,
    Reason.PORT_UNREACHABLE: Cause.CONNECT_FAILED,
}
"""The log's `error` for failures of connections and flows; `cause_of` covers the rest."""

_STATUSES: Final = {
    Cause.BAD_REQUEST: 400,
    Cause.DENIED: 403,
    Cause.CLIENT_TIMEOUT: 408,
    Cause.CLIENT_CLOSED: CLIENT_CLOSED_REQUEST,
    Cause.CONNECT_FAILED: 502,
    Cause.CONNECT_TIMEOUT: 504,
    Cause.BACKEND_TIMEOUT: 504,
}
"""The `status` of a failed connection: the one that a request would have got, or else 503."""

_COLUMN_KEYS: Final = frozenset({"at", "client", "protocol", "status", "bytes", "user"})
"""The keys that have a column of their own in the combined format."""


class ConnectionLog:
    """The access log of one listener's connections.

    Attributes:
        is_on: whether there is a log; if not, callers can save the work of making a line.
    """

    __slots__ = (
        "_format",
        "_listener",
        "_log",
        "_log_filter",
        "_refused_senders",
        "_refused_since",
        "is_on",
    )

    def __init__(self) -> None:
        """Write nothing until `apply`."""
        self._refused_senders: set[str] = set()
        """The UDP senders that have been logged in the second that began at `_refused_since`."""
        self._refused_since = -math.inf
        self.apply("", None)

    def apply(
        self,
        listener: str,
        log: AccessLog | None,
        log_format: str = "json",
        log_filter: LogFilterSettings | None = None,
    ) -> None:
        """Use the listener's options `access_log`, `access_log_format` and `access_log_only`."""
        self._listener = listener
        self._log = log
        self._log_filter = log_filter
        self._format = as_json if log_format == "json" else as_combined
        self.is_on = log is not None

    def write(self, line: ConnectionLine, ago_s: float = 0.0) -> None:
        """Log a connection that ended `ago_s` ago, unless `access_log_only` leaves it out."""
        log_filter = self._log_filter
        if self._log is not None and (
            log_filter is None
            or log_filter.status_from == 200  # A connection without a failure has the status 200.
            or _error_of(line) is not None
            or line.wait_s > (log_filter.slower_than_s or math.inf)
        ):
            self._log.note(self._format(line, self._listener, time.time() - ago_s))

    def log_refusal(self, protocol: str, client: str, reason: Reason, now: float) -> None:
        """Log a client that is turned away at once; see `REFUSED_SENDERS_MAX` for UDP."""
        if not self.is_on:
            return
        if protocol == "UDP":
            if now >= self._refused_since + 1:
                self._refused_senders = set()
                self._refused_since = now
            if client in self._refused_senders or len(self._refused_senders) >= REFUSED_SENDERS_MAX:
                return
            self._refused_senders.add(client)
        self.write(ConnectionLine(protocol, client, EndedBy.NODE, failure=reason))


def tunnel_protocol(method: bytes, *, is_websocket: bool) -> str:
    """Return the log's `protocol` for a tunnel that began with a request."""
    if is_websocket:
        return "WebSocket"
    return "CONNECT" if method == b"CONNECT" else "Upgrade"


def opening_request(request_id: bytes, method: bytes, target: bytes) -> OpeningRequest:
    """Return the details of a request that its tunnel keeps for its own log line."""
    shortened_target = target[:TARGET_BYTES_MAX].decode("latin-1")
    return OpeningRequest(request_id.decode("latin-1"), method.decode("latin-1"), shortened_target)


def line_after(request: AccessLine, *, is_websocket: bool, received_bytes: int) -> ConnectionLine:
    """Return the initial log line of a tunnel, from the line of the `request` that opens it."""
    return ConnectionLine(
        tunnel_protocol(request.method, is_websocket=is_websocket),
        request.client,
        duration_s=request.duration_s,
        sent_bytes=request.sent_bytes,
        received_bytes=received_bytes,
        pool=request.pool,
        backend=request.backend,
        key=None if request.key is None else bytes.fromhex(request.key),
        host=request.host.decode("latin-1"),
        user=request.user,
        request=opening_request(request.request_id, request.method, request.target),
    )


def as_json(line: ConnectionLine, listener: str, at: float) -> bytes:
    """Return `line` as a JSON object; `at` is its end, in seconds since 1970."""
    return json.dumps(_fields(line, listener, at)).encode() + b"\n"


def as_combined(line: ConnectionLine, listener: str, at: float) -> bytes:
    """Return `line` in the combined log format, followed by its other keys as `key=value`."""
    fields = _fields(line, listener, at)
    fields |= fields.pop("request", {})
    is_tunnel = line.request is not None  # Its line is a comment, which has no columns.
    pairs = b" ".join(
        b"%b=%b" % (key.encode(), _word(value))
        for key, value in fields.items()
        if value not in (None, "") and (is_tunnel or key not in _COLUMN_KEYS)
    )
    if is_tunnel:
        return b"# %b\n" % pairs
    return b'%b - %b [%b] "%b" %d %d "-" "-" %b\n' % (
        _word(line.client) or b"-",
        _word(line.user) or b"-",
        combined_time(int(at)),
        escaped(f"{line.protocol} {listener}".encode()),
        fields["status"],
        line.sent_bytes,
        pairs,
    )


def _word(value: object) -> bytes:
    """Return `value` as one escaped word of the combined format; commas join a tuple."""
    text = ",".join(value) if isinstance(value, tuple) else str(value)
    return escaped_unquoted(text.encode(errors="replace"))


def _fields(line: ConnectionLine, listener: str, at: float) -> dict[str, Any]:
    request = line.request
    error = _error_of(line)
    fields: dict[str, Any] = {
        "at": iso_time(at),
        "listener": listener,
        "client": line.client,
        "event": "connection_end" if request is None else "tunnel_end",
        "protocol": line.protocol,
        "duration_ms": round(1_000 * line.duration_s),
        "bytes": line.sent_bytes,
        "received_bytes": line.received_bytes,
        "ended_by": line.ended_by,
    }

    key = None if line.key is None else line.key.hex()
    routing = {"host": line.host, "pool": line.pool, "backend": line.backend, "key": key}
    if request is None:
        fields |= {"status": _status_of(line), "wait_ms": round(1_000 * line.wait_s), **routing}
    else:
        fields["request_id"] = request.request_id
        fields["request"] = {"method": request.method, "target": request.target, **routing}
    # These are further counts of the protocol, such as its number of datagrams.
    fields.update(line.counts)

    reason = None if error is None or line.failure is None else line.failure.label
    optional: dict[str, Any] = {
        "user": line.user,
        "tried": line.tried,
        "error": error,
        "reason": reason,
    }
    # A line is partial if its connection was already open when logging began.
    optional["partial"] = line.is_partial
    return fields | {name: value for name, value in optional.items() if value}


def _error_of(line: ConnectionLine) -> Cause | None:
    """Return the line's `error`, or None. A failure that is nobody's fault is not an error."""
    failure = line.failure
    if failure is None or failure.blame is Blame.NOBODY:
        return line.error
    return line.error or _CAUSES.get(failure) or cause_of(failure, has_backend=False)


def _status_of(line: ConnectionLine) -> int:
    error = _error_of(line)
    # A connection that was served has the status 200, even if it has ended badly.
    if error is None or line.failure is None:
        return 200
    return 429 if line.failure is Reason.RATE_LIMIT else _STATUSES.get(error, 503)
