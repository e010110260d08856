"""What all kinds of traffic share: a session, its response, and the ways in which a visit fails.

A *visit* is one attempt of a session at one node, such as an HTTP request. This module checks the
response against `--expect` and the patterns. Failures go into reports, so none quotes a response.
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

from meshlb.cli.drill.options import SESSION, DrillOptions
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


class DrillSession(ClientSession):
    """One simulated user.

    Attributes:
        name: the key that the session has made up.
        issued_key: the key that `--key-pattern` has found in a response, which replaces `name`.
        source: the local address to connect from; empty lets the kernel choose.
        address: the local address of the latest connection.
        last_response: the last good response; None before the first.
        keeps_connection: whether its HTTP requests reuse the connection in `transport`.
    """

    def __init__(
        self, header: str = "", source: str = "", *, name: str = "", keeps_connection: bool = False
    ) -> None:
        """Begin a session that sends its name in the field `header`, if that is given."""
        self.name = name or f"drill-{secrets.token_hex(8)}"
        super().__init__(fields={header: self.name} if header else None)
        self.issued_key = ""
        self.source = self.address = source
        self.last_response: bytes | None = None
        self.keeps_connection = keeps_connection
        self.transport: httpx.AsyncHTTPTransport | None = None


@dataclass(frozen=True, slots=True)
class SessionResponse:
    """What a session gets from a node."""

    status: int
    backend: str
    """The backend's name as the response gives it; empty if it gives none."""
    stay: Callable[[float], Awaitable[None]]
    """Waits this many seconds with the connection open; raises one of `FAILURES` if it is lost."""
    loss: str = ""
    """A description of stored data that the session has lost, if any."""
    pings: bool = False
    """Whether `stay` ends with a round trip on the same connection."""


Visit = Callable[[httpx.URL, DrillSession], AbstractAsyncContextManager[SessionResponse]]
"""Sends a session's request to a node; raises one of `FAILURES`, or a group of them."""


def filled(text: bytes, session: DrillSession) -> bytes:
    """Replace `{session}` in `text`, also if it is percent-encoded, with the session's key."""
    key = session.issued_key or session.name
    text = text.replace(quote(SESSION).encode(), quote(key, safe="%:=+").encode())
    return text.replace(SESSION.encode(), key.encode())


def message_of(plan: DrillOptions, session: DrillSession) -> bytes:
    """Return what the session sends next."""
    return filled(plan.send_first if _is_opening(plan, session) else plan.send, session)


def _is_opening(plan: DrillOptions, session: DrillSession) -> bool:
    return bool(plan.send_first) and session.last_response is None and not plan.socket_io


def examine(plan: DrillOptions, session: DrillSession, response: bytes) -> str:
    """Check a response, store any session key in it, and return the backend's name, or "".

    Raises:
        WorseResponseError: the response lacks something that the options ask for.
    """
    if lacking := _lacking(plan, session, response):
        raise WorseResponseError(f"a response that does not match {lacking}")
    session.issued_key = _found(plan.key_pattern, response) or session.issued_key
    session.last_response = response[:RESPONSE_BYTES_MAX]
    return _found(plan.backend_pattern, response)


def _lacking(plan: DrillOptions, session: DrillSession, response: bytes) -> str:
    if plan.key_pattern and not session.issued_key and not _found(plan.key_pattern, response):
        return "--key-pattern"
    if _is_opening(plan, session):  # The response to a login is unlike the later ones.
        return ""
    if filled(plan.expect, session) not in response:
        return "--expect"
    if plan.backend_pattern and not _found(plan.backend_pattern, response):
        return "--backend-pattern"
    return ""


def _found(pattern: re.Pattern[bytes] | None, response: bytes) -> str:
    """Return the first group of a match, or all of it if the pattern has no group."""
    match = pattern.search(response) if pattern else None
    found = match[min(1, match.re.groups)] if match else None
    return legible((found or b"").decode(errors="backslashreplace"))


async def receive_expected(
    plan: DrillOptions, session: DrillSession, receive: Callable[[], Awaitable[bytes | bytearray]]
) -> str:
    """Call `receive` until the response matches or ends; return the result of `examine`."""
    received = b""
    with trio.move_on_after(plan.timeout_s) as waiting:
        while len(received) < RESPONSE_BYTES_MAX and (more := await receive()):
            received += more
            if not _lacking(plan, session, received):
                return examine(plan, session, received)
    # A prefix of the last good response, such as a greeting, is truncated rather than wrong.
    if (session.last_response or b"").startswith(received):
        raise trio.TooSlowError if waiting.cancelled_caught else trio.BrokenResourceError
    return examine(plan, session, received)


def is_response(failure: BaseException) -> bool:
    """Return whether a failure is a response, which a browser shows instead of trying again."""
    return isinstance(failure, WorseResponseError | ConnectionRejected)


def reason_of(failure: BaseException) -> str:
    """Describe one of `FAILURES`, or a group of them, in a few constant words."""
    failure = first_of(failure)
    cause: BaseException | None = failure
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate was rejected: {cause.verify_message}"
        cause = cause.__cause__ or cause.__context__
    match failure:
        case ConnectionRejected():
            return f"status {failure.status_code}"
        case ConnectionClosed():
            code = failure.reason.code if failure.reason else 1006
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
