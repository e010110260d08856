"""Runs a health check as one HTTP/1.1 request, with the parser that proxied responses use."""

import socket

import trio

from meshlb.config.schema import HealthSettings
from meshlb.core.protocols.http.fields import find_response_end
from meshlb.core.protocols.http.framing import Body, BodyError, BodyKind, ChunkedReader
from meshlb.core.protocols.http.response import SWITCHING_PROTOCOLS, ResponseParser
from meshlb.errors import UpstreamError
from meshlb.net.sockets.tcp import send_all
from meshlb.net.stream import READ_BYTES
from meshlb.upstream.connections.http1 import INTERIM_RESPONSES_MAX
from meshlb.upstream.health.expectations import (
    check_body,
    check_status,
    has_enough_body,
)


async def probe_page(sock: socket.socket, settings: HealthSettings, host: str) -> None:
    """Request the health-check page; return normally if the backend is healthy.

    Raises:
        UpstreamError: the response is invalid, or not the expected one.
        OSError: the connection is lost.
    """
    fields = [("Host", host), *request_fields(settings), ("Connection", "close")]
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields)
    request = f"{settings.method} {settings.path} HTTP/1.1\r\n{lines}\r\n{settings.body or ''}"
    await send_all(sock, request.encode())

    parser = ResponseParser()
    received = b""
    # Skip interim (1xx) responses, up to the limit.
    for _ in range(1 + INTERIM_RESPONSES_MAX):
        scanned = 0
        while (head_end := find_response_end(received, scanned=scanned)) < 0:
            scanned = len(received)
            received += await receive(sock)
        response = parser.parse(received[:head_end], method=settings.method.encode())
        received = received[head_end:]
        if response.status >= 200 or response.status == SWITCHING_PROTOCOLS:
            break

    check_status(response.status, settings)
    try:
        check_body(await _read_body(sock, response.body, received, settings), settings)
    except BodyError as error:
        raise UpstreamError(502, f"invalid response: {error}") from error


def request_fields(settings: HealthSettings) -> list[tuple[str, str]]:
    """Return the header fields that a probe sends with any version of HTTP."""
    fields = list(settings.headers or ())
    if not any(name.lower() == "user-agent" for name, _ in fields):
        fields.append(("User-Agent", "meshlb"))
    if settings.body or settings.method in ("POST", "PUT", "PATCH"):
        fields.append(("Content-Length", str(len((settings.body or "").encode()))))
    return fields


async def _read_body(
    sock: socket.socket, framing: Body, piece: bytes, settings: HealthSettings
) -> bytes:
    """Read as much of the body as the check needs; `piece` is what came with the head."""
    chunked_reader = ChunkedReader(decode=True, is_response=True)
    body = b""
    while True:
        if framing.kind is BodyKind.CHUNKED:
            _, has_ended = chunked_reader.feed(piece)
            body += chunked_reader.payload()
        elif framing.kind is BodyKind.CLOSE:  # The body ends when the backend closes.
            body = body + piece
            has_ended = False
        else:
            body = (body + piece)[: framing.length]
            has_ended = len(body) == framing.length
        if has_ended or has_enough_body(body, settings):
            return body
        await trio.lowlevel.checkpoint()
        if not (piece := await receive(sock, allow_eof=framing.kind is BodyKind.CLOSE)):
            return body


async def receive(sock: socket.socket, *, allow_eof: bool = False) -> bytes:
    """Return the next bytes from the backend.

    If the backend has closed, return no bytes if `allow_eof` is set; otherwise raise
    `UpstreamError`.
    """
    while True:
        try:
            piece = sock.recv(READ_BYTES)
        except BlockingIOError:
            await trio.lowlevel.wait_readable(sock)
            continue
        if not piece and not allow_eof:
            raise UpstreamError(502, "the backend closed before the end of its response")
        return piece
