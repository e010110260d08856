"""Logs refused requests, failed responses and pauses of a listener, without flooding the log.

Each reason is logged when it first occurs, and then at most once a minute with a count, so that
neither an attacker nor a broken backend fills the disk. A request's target, fields and cookies are
private and never logged. A backend's failure names the field that is wrong, but not its value.
"""

import re
from collections.abc import Callable
from typing import Any

import structlog

from meshlb.core.protocols.tls.client_identity import read_identity
from meshlb.errors import DownstreamError, UpstreamError
from meshlb.logs.throttle import LogThrottle

LOG_EVERY_S = 60.0

HANDSHAKE_LOG_EVERY_S = 1.0
"""The shortest interval between two lines about PROXY headers, or about TLS handshakes that fail
for the same reason. Reasons are fixed texts, of which OpenSSL has a few dozen."""

CERTIFICATE_TEXT_BYTES_MAX = 256
"""The longest text from a refused certificate in the log; anybody can forge huge names."""

_QUOTED_NAMES = re.compile("`[^`]*`")
"""Matches the names, such as those of header fields, that a reason quotes in backticks.

They are ignored when reasons are compared, so that varying names do not defeat the throttling.
"""

log = structlog.get_logger()


def _certificate_fields(certificate: bytes) -> dict[str, str]:
    """Return the log fields that identify `certificate`, bypassing the cache of identities."""
    if not certificate:
        return {}
    # `__wrapped__` is the function without its cache.
    identity = read_identity.__wrapped__(certificate)._asdict()
    field_names = ("subject", "issuer", "serial", "fingerprint")
    return {name: identity[name][:CERTIFICATE_TEXT_BYTES_MAX].decode() for name in field_names}


class FailureLog:
    """The throttled log of one listener's failures."""

    def __init__(self, listener: str) -> None:
        self._listener = listener
        self._reason_throttle = LogThrottle(LOG_EVERY_S)
        self._handshake_throttle = LogThrottle(HANDSHAKE_LOG_EVERY_S)

    def log_failed_handshake(
        self, reason: str, *, now: float, client: str | None = None, certificate: bytes = b""
    ) -> None:
        """Log why a TLS handshake failed, unless another one has just failed for that reason."""
        # `due` returns the occurrences since the last line, or 0 if it is too early for another.
        if times := self._handshake_throttle.due(now, ("TLS", reason)):
            fields = {"client": client, **_certificate_fields(certificate), "times": times}
            log.info("TLS handshake failed", listener=self._listener, reason=reason, **fields)

    def log_invalid_certificate(
        self, reason: str, client: str, certificate: bytes, *, now: float
    ) -> None:
        """Log that a connected client's certificate is no longer valid; throttled by `reason`."""
        if times := self._handshake_throttle.due(now, ("connected", reason)):
            fields = {"client": client, **_certificate_fields(certificate), "times": times}
            event = "client disconnected: its certificate is no longer valid"
            log.info(event, listener=self._listener, reason=reason, **fields)

    def log_bad_proxy_header(self, reason: str, *, now: float) -> None:
        """Log why a PROXY header was refused, unless another one was refused just before."""
        if self._handshake_throttle.due(now, "PROXY"):
            log.info("missing or invalid PROXY header", listener=self._listener, reason=reason)

    def log_failed_request(
        self, error: DownstreamError | UpstreamError, client: bytes, backend: str, *, now: float
    ) -> None:
        """Log a request that fails with `error`, as the fault of its backend or of its client."""
        if isinstance(error, UpstreamError):
            self.log_backend_failure(backend, str(error), status=error.status, now=now)
        else:
            self.log_refused_request(client.decode(), str(error), status=error.status, now=now)

    def log_refused_request(
        self, client: str, reason: str, *, status: int, now: float, times: int = 1
    ) -> None:
        """Log requests that were refused for their content, or for taking too long to arrive.

        `times` is the number of these requests.
        """
        times = self._count_due("", reason, now, times)
        if times:
            event = "request refused; logged at most once a minute"
            fields = {"client": client, "status": status, "reason": reason, "times": times}
            log.info(event, listener=self._listener, **fields)

    def log_ignored_upgrade(self, client: str, reason: str, *, now: float) -> None:
        """Log a request that goes to its backend without the upgrade that it asks for."""
        event = "request forwarded without its Upgrade header; logged at most once a minute"
        self._log_throttled(log.info, event, reason, now, client=client)

    def log_backend_failure(self, backend: str, reason: str, *, status: int, now: float) -> None:
        """Log a backend's response that cannot be forwarded completely.

        `backend` is empty if no backend was available.
        """
        event = "request failed: no complete response from a backend; logged at most once a minute"
        self._log_throttled(log.warning, event, reason, now, backend=backend or None, status=status)

    def log_failed_connection(self, reason: str, *, now: float) -> None:
        """Log a connection of a `tcp` listener that no backend accepts."""
        event = "no backend accepted a connection; logged at most once a minute"
        self._log_throttled(log.warning, event, reason, now)

    def log_pause(self, reason: str, *, now: float) -> None:
        """Log that the listener accepts no clients for a moment."""
        self._log_throttled(
            log.warning,
            "listener paused accepting clients; logged at most once a minute",
            reason,
            now,
        )

    def _log_throttled(
        self, write: Callable[..., object], event: str, reason: str, now: float, **fields: Any
    ) -> None:
        """Log `event` with the number of occurrences, unless the reason was logged recently.

        Each backend has its own count.
        """
        times = self._count_due(fields.get("backend") or "", reason, now)
        if times:
            write(event, listener=self._listener, **fields, reason=reason, times=times)

    def _count_due(self, backend: str, reason: str, now: float, occurrences: int = 1) -> int:
        """Count `occurrences` of `reason` at `backend`, which is empty for other failures.

        Return the number that has not been logged yet, or 0 if it is too early to log again.
        """
        return self._reason_throttle.due(now, (backend, _QUOTED_NAMES.sub("", reason)), occurrences)
