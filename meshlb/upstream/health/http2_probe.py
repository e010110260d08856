"""Runs a health check on an HTTP/2 connection of its own: a page request, or gRPC's check."""

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from meshlb.config.schema import HealthSettings
from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX
from meshlb.core.protocols.http2.hpack import Field, encode
from meshlb.core.protocols.http2.session import Http2Session, SessionError, StreamState
from meshlb.core.protocols.http2.translation import MalformedMessageError, response_lines
from meshlb.errors import UpstreamError
from meshlb.net.sockets.tcp import send_all
from meshlb.upstream.health.expectations import (
    EXAMINED_BYTES_MAX,
    check_body,
    check_status,
    has_enough_body,
)
from meshlb.upstream.health.http1_probe import receive, request_fields

GRPC_HEALTH_PATH: Final = b"/grpc.health.v1.Health/Check"
"""gRPC's own health service (https://github.com/grpc/grpc/blob/master/doc/health-checking.md)."""

_EMPTY_MESSAGE: Final = bytes(5)
"""An empty gRPC message, which asks about the server as a whole.

The five bytes are the prefix of every message: the flag "not compressed", and the length 0.
"""

_SERVING: Final = b"\x00\x00\x00\x00\x02\x08\x01"
"""The response SERVING: the five-byte prefix, and a protobuf message whose first field is 1."""

_OTHER_STATUSES: Final = {b"": "UNKNOWN", b"\x08\x02": "NOT_SERVING"}
"""The names of the other statuses, by their protobuf message without the prefix."""

_WINDOW_BYTES: Final = 16_384
"""How much of the body a backend may send before the probe asks for more."""


class _ProbeResponse(StreamState):
    """The response to the only request of a connection."""

    def __init__(self) -> None:
        super().__init__()
        self.status = 0
        self.fields: dict[bytes, bytes] = {}
        self.body = b""
        self.new_bytes = 0
        """How many received bytes have not been returned to the flow-control window yet."""
        self.is_complete = False
        self.fault = ""

    def on_headers(self, fields: list[Field]) -> None:
        """Record the final head, an interim head, or the trailers."""
        if self.status < 200:  # The final head has not come yet, so these are not trailers.
            try:
                self.status = response_lines(fields)[0]
            except MalformedMessageError as error:
                self.fault = f"invalid response: {error}"
        self.fields.update(fields)

    def on_data(self, content: bytes, size_bytes: int) -> None:
        """Record a piece of the body; `size_bytes` is what it counts for in flow control."""
        self.new_bytes += size_bytes
        if len(self.body) < EXAMINED_BYTES_MAX:
            self.body += content

    def on_end(self) -> None:
        """Note that the response is complete."""
        self.is_complete = True

    def on_reset(self, code: int, fault: str = "") -> None:
        """Record that the stream was reset: by the backend, or because of the error `fault`."""
        reason = f"the backend has reset the stream with code {code}"
        self.fault = f"invalid response: {fault}" if fault else reason


async def probe_page_by_http2(
    sock: socket.socket, settings: HealthSettings, host: str, *, has_tls: bool
) -> None:
    """Request the health-check page; return normally if the backend is healthy.

    Raises:
        UpstreamError: the response is invalid, or not the expected one.
        OSError: the connection is lost.
    """
    fields = [(name.lower().encode(), value.encode()) for name, value in request_fields(settings)]
    method = settings.method.encode()
    path = (settings.path or "/").encode()
    response, session = _queue_request(
        method, path, host, fields, (settings.body or "").encode(), has_tls=has_tls
    )
    await _exchange(sock, session, response, until=lambda: response.status >= 200)
    check_status(response.status, settings)
    await _exchange(sock, session, response, until=lambda: has_enough_body(response.body, settings))
    check_body(response.body, settings)


async def check_grpc_health(sock: socket.socket, host: str, *, has_tls: bool) -> None:
    """Return if the gRPC server says that it is serving; else raise like `probe_page_by_http2`."""
    fields = [
        (b"user-agent", b"meshlb"),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
    ]
    response, session = _queue_request(
        b"POST", GRPC_HEALTH_PATH, host, fields, _EMPTY_MESSAGE, has_tls=has_tls
    )
    await _exchange(sock, session, response, until=lambda: response.is_complete)
    grpc_status = response.fields.get(b"grpc-status", b"")
    if response.status != 200 or not grpc_status:
        raise UpstreamError(502, f"answered {response.status}, which is not a gRPC response")
    if grpc_status != b"0":
        answer = b"%b %b" % (grpc_status, response.fields.get(b"grpc-message", b""))
        raise UpstreamError(502, f"the health service answered {answer.decode('latin-1')}".strip())
    if response.body != _SERVING:
        state = _OTHER_STATUSES.get(response.body[5:], "an unknown status")
        raise UpstreamError(502, f"the health service says {state}")


def _queue_request(
    method: bytes,
    path: bytes,
    host: str,
    fields: list[Field],
    body: bytes,
    *,
    has_tls: bool,
) -> tuple[_ProbeResponse, Http2Session]:
    """Create a client session and queue the request; `_exchange` then sends it."""
    response = _ProbeResponse()
    session = Http2Session(
        None,
        list_bytes_max=RESPONSE_HEAD_BYTES_MAX,
        streams_max=1,
        window_bytes=_WINDOW_BYTES,
    )
    head = [
        (b":method", method),
        (b":scheme", b"https" if has_tls else b"http"),
        (b":path", path),
        (b":authority", host.encode()),
        *fields,
    ]
    session.send_request(response, encode(head), ended=not body)
    if body:
        session.send_data(response, body, ended=True)
    return response, session


async def _exchange(
    sock: socket.socket,
    session: Http2Session,
    response: _ProbeResponse,
    *,
    until: Callable[[], bool],
) -> None:
    """Send and receive until the response is complete, or `until` returns True."""
    while True:
        if response.fault:
            raise UpstreamError(502, response.fault)
        if response.is_complete or until():
            return
        if response.new_bytes and len(response.body) < EXAMINED_BYTES_MAX:
            session.acknowledge(response, response.new_bytes)
            response.new_bytes = 0
        # Even if the backend has closed, its response may still be waiting to be read.
        with suppress(BrokenPipeError, ConnectionResetError):
            await send_all(sock, session.data_to_send())
        piece = await receive(sock)
        try:
            session.receive_data(piece)
        except SessionError as error:
            is_http1 = not session.has_settings and piece.startswith(b"HTTP/1")
            reason = "it speaks HTTP/1.1" if is_http1 else str(error)
            raise UpstreamError(502, f"no HTTP/2: {reason}") from None
