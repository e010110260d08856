"""What all kinds of drill traffic share: a session, its response, and the ways an attempt fails.

An attempt is one try of a session at one node, such as an HTTP request. This module checks the
response against `--expect`, `--key-pattern` and `--backend-pattern`. Failures go into reports, so
their messages do not quote the response.
"""

import re
import secrets
import ssl
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final
from urllib.parse import quote

import httpx
import trio
from trio_websocket import ConnectionClosed, ConnectionRejected

from meshlb.cli.drill.options import KEY_PLACEHOLDER, DrillOptions
from meshlb.errors import MeshlbError, first_of
from meshlb.records import dataclass
from meshlb.testbed.clients import CONNECTION_ERRORS, ClientSession
from meshlb.text.terminal import legible

USER_AGENT: Final = "meshlb-drill"

SERVED: Final = 200
"""The status that is recorded for a good response in protocols without status codes."""

RESPONSE_BYTES_MAX: Final = 2**18
"""How much of a stream, or of a probe's output, is searched for the expected bytes."""


class WorseResponseError(MeshlbError):
    """The response is a server error, or worse than those that the session has got before."""


class PingTimeoutError(MeshlbError):
    """An open connection did not answer in time."""

    def __init__(self, sent_at: float) -> None:
        super().__init__("no answer in time")
        self.sent_at = sent_at


class ProbeError(MeshlbError):
    """The command of `--probe` has failed. Its `output` may hold secrets."""

    def __init__(self, reason: str, output: str = "") -> None:
        super().__init__(reason)
        self.output = output


FAILURES: Final = (*CONNECTION_ERRORS, WorseResponseError, PingTimeoutError, ProbeError)
"""The exceptions that mean a failed attempt."""


class DrillSession(ClientSession):
    """One simulated user.

    Attributes:
        name: the random session key that the drill has made up for this user.
        issued_key: the key that `--key-pattern` has found in a response, which replaces `name`.
        source: the local address to connect from; if it is empty, the kernel chooses one.
        address: the local address of the latest connection.
        last_response: the last good response; None before the first.
        keeps_connection: whether its HTTP requests reuse the connection in `transport`.
    """

    def __init__(
        self, header: str = "", source: str = "", *, name: str = "", keeps_connection: bool = False
    ) -> None:
        """Create a session that sends its key in the request header `header`, if given."""
        self.name = name or f"drill-{secrets.token_hex(8)}"
        super().__init__()
        self._key_header = header
        self.issued_key = ""
        self.source = self.address = source
        self.last_response: bytes | None = None
        self.keeps_connection = keeps_connection
        self.transport: httpx.AsyncHTTPTransport | None = None

    @property
    def header_fields(self) -> dict[str, str]:
        """The headers for each request: the session's current key, and its cookies."""
        key_field = {self._key_header: self.issued_key or self.name} if self._key_header else {}
        return {**key_field, **super().header_fields}


@dataclass(frozen=True, slots=True)
class SessionResponse:
    """What a session gets from a node."""

    status: int
    backend: str
    """The backend's name as the response gives it; empty if it gives none."""
    hold_open: Callable[[float], Awaitable[None]]
    """A function that keeps the connection, if there is one, open for the given seconds. It raises
    one of `FAILURES` if the connection is lost.
    """
    loss: str = ""
    """A description of stored data that the session has lost, if any."""
    is_pinged: bool = False
    """Whether `hold_open` ends with a round trip, which shows that the connection still works."""


AttemptFunction = Callable[[httpx.URL, DrillSession], AbstractAsyncContextManager[SessionResponse]]
"""A function that makes one attempt: it sends a session's request to the node at a URL.

Its context yields the response, and a connection that is meant to stay open does so until the
context ends. It raises one of `FAILURES`, or a group of them.
"""


def with_session_key(text: bytes, session: DrillSession) -> bytes:
    """Replace `{session}` in `text`, also if it is percent-encoded, with the session's key."""
    key = session.issued_key or session.name
    text = text.replace(quote(KEY_PLACEHOLDER).encode(), quote(key, safe="%:=+").encode())
    return text.replace(KEY_PLACEHOLDER.encode(), key.encode())


def next_message(options: DrillOptions, session: DrillSession) -> bytes:
    """Return what the session sends next: `--send-first` at the start, and later `--send`."""
    return with_session_key(
        options.send_first if _is_first_message(options, session) else options.send, session
    )


def _is_first_message(options: DrillOptions, session: DrillSession) -> bool:
    """Return whether the session's message is `--send-first`, such as a login."""
    # For Socket.IO, `--send-first` is instead the packet that opens each connection.
    return bool(options.send_first) and session.last_response is None and not options.socket_io


def check_response(options: DrillOptions, session: DrillSession, response: bytes) -> str:
    """Check a response, store any session key in it, and return the backend's name, or "".

    Raises:
        WorseResponseError: the response lacks something that the options ask for.
    """
    if unmatched_flag := _unmatched_flag(options, session, response):
        raise WorseResponseError(f"a response that does not match {unmatched_flag}")
    session.issued_key = _extract(options.key_pattern, response) or session.issued_key
    session.last_response = response[:RESPONSE_BYTES_MAX]
    return _extract(options.backend_pattern, response)


def _unmatched_flag(options: DrillOptions, session: DrillSession, response: bytes) -> str:
    """Return the first flag that the response does not match; "" if it matches all."""
    if (
        options.key_pattern
        and not session.issued_key
        and not _extract(options.key_pattern, response)
    ):
        return "--key-pattern"
    if _is_first_message(options, session):  # The response to a login is unlike the later ones.
        return ""
    if with_session_key(options.expect, session) not in response:
        return "--expect"
    if options.backend_pattern and not _extract(options.backend_pattern, response):
        return "--backend-pattern"
    return ""


def _extract(pattern: re.Pattern[bytes] | None, response: bytes) -> str:
    """Return the first group of the first match, or the whole match if there is no group.

    The result is made printable. It is empty if there is no pattern, or no match.
    """
    match = pattern.search(response) if pattern else None
    matched = match[min(1, match.re.groups)] if match else None
    return legible((matched or b"").decode(errors="backslashreplace"))


async def receive_expected(
    options: DrillOptions,
    session: DrillSession,
    receive: Callable[[], Awaitable[bytes | bytearray]],
) -> str:
    """Call `receive` until the bytes so far match the flags; return the backend's name, or "".

    If the stream ends, or the time or the size limit is reached, raise one of `FAILURES`.
    """
    received = b""
    with trio.move_on_after(options.timeout_s) as timeout_scope:
        while len(received) < RESPONSE_BYTES_MAX and (chunk := await receive()):
            received += chunk
            if not _unmatched_flag(options, session, received):
                return check_response(options, session, received)
    # No match. If the bytes are a prefix of the last good response (nothing, or only a greeting),
    # the response was cut short rather than wrong. Otherwise `check_response` says what is wrong
    # with it.
    if (session.last_response or b"").startswith(received):
        raise trio.TooSlowError if timeout_scope.cancelled_caught else trio.BrokenResourceError
    return check_response(options, session, received)


def is_bad_response(failure: BaseException) -> bool:
    """Return whether a failure is a bad response, which a browser shows instead of retrying."""
    return isinstance(failure, WorseResponseError | ConnectionRejected)


def reason_of(failure: BaseException) -> str:
    """Describe one of `FAILURES`, or the first of a group of them, in a few words."""
    failure = first_of(failure)
    # httpx and trio wrap TLS errors, so search the chain of causes.
    cause: BaseException | None = failure
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate was rejected: {cause.verify_message}"
        cause = cause.__cause__ or cause.__context__
    match failure:
        case ConnectionRejected():
            return f"status {failure.status_code}"
        case ConnectionClosed():
            code = failure.reason.code if failure.reason else 1006  # 1006: abnormal closure.
            return f"the WebSocket was closed, code {code}"
        case httpx.TimeoutException() | trio.TooSlowError():
            return "no answer in time"
        case httpx.ConnectError() | OSError():
            return "cannot connect"
        case httpx.HTTPError() | trio.BrokenResourceError():
            return "the connection was lost"
        case WorseResponseError() | PingTimeoutError() | ProbeError():
            return str(failure)
    return type(failure).__name__
