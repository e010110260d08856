"""Connects to Socket.IO as its clients do: by long polling, and then by an upgrade to a WebSocket.

The handshake goes through the node of the session's previous attempt, and all later requests
through the node of the current one. So if the server does not know the `sid` (its session id), the
two nodes have chosen different backends.

Spec: the protocols Engine.IO 4 and Socket.IO 5.
"""

import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import httpx
import trio

from meshlb.cli.drill.options import DrillOptions, at_path
from meshlb.cli.drill.traffic.attempt import (
    SERVED,
    DrillSession,
    SessionResponse,
    WorseResponseError,
    receive_expected,
    with_session_key,
)
from meshlb.cli.drill.traffic.web import (
    backend_of,
    hold_websocket,
    open_websocket,
    receive_message,
    request,
)

# The packet types of Engine.IO.
PING: Final = "2"
PONG: Final = "3"
UPGRADE: Final = "5"
CLOSE: Final = "1"
# The packet types 0 and 4 of Socket.IO, each inside an Engine.IO message (type 4).
CONNECT: Final = b"40"
CONNECT_ERROR: Final = b"44"
SEPARATOR: Final = b"\x1e"
"""The byte between the packets of one polling response."""


class SocketIoTraffic:
    """The Socket.IO traffic of a drill's sessions."""

    def __init__(self, options: DrillOptions, tls_context: ssl.SSLContext) -> None:
        self._options = options
        self._tls_context = tls_context
        self._previous_urls: dict[DrillSession, httpx.URL] = {}
        """The node of each session's previous attempt, if that has succeeded."""

    @asynccontextmanager
    async def attempt(
        self, url: httpx.URL, session: DrillSession
    ) -> AsyncIterator[SessionResponse]:
        """Connect, send the packet of `--send`, and wait for the expected one."""
        options = self._options
        sid, offers_websocket, backend = await self._handshake(url, session)

        # Join the namespace, and wait until the server confirms that.
        await self._poll(
            url, session, sid, with_session_key(options.send_first, session) or CONNECT
        )
        packets: list[bytes] = []
        with trio.fail_after(options.timeout_s):
            while not any(packet.startswith(CONNECT) for packet in packets):
                packets += (await self._poll(url, session, sid)).content.split(SEPARATOR)
                if any(packet.startswith(CONNECT_ERROR) for packet in packets):
                    raise WorseResponseError("a refusal from the Socket.IO server")

        if options.send:
            await self._poll(url, session, sid, with_session_key(options.send, session))

        async def receive() -> bytes:
            return packets.pop(0) if packets else (await self._poll(url, session, sid)).content

        if options.checks_content:
            backend = await receive_expected(options, session, receive) or backend

        if offers_websocket:
            path = self._path("websocket", sid)
            async with open_websocket(options, self._tls_context, url, session, path) as socket:
                await _upgrade(socket, options.timeout_s)
                replies = {PING: PONG}  # In Engine.IO 4, the server pings and the client answers.
                yield SessionResponse(
                    SERVED,
                    backend,
                    # This function keeps the WebSocket open for a time, and then pings it.
                    lambda seconds: hold_websocket(socket, options.timeout_s, seconds, replies),
                    is_pinged=True,
                )
        else:
            await self._poll(url, session, sid, CLOSE.encode())
            yield SessionResponse(SERVED, backend, trio.sleep)
        self._previous_urls[session] = url

    async def _handshake(self, url: httpx.URL, session: DrillSession) -> tuple[str, bool, str]:
        """Open an Engine.IO session.

        Return its `sid`, whether the server offers WebSockets, and the backend's name.
        """
        response = None
        previous_url = self._previous_urls.pop(session, url)
        if previous_url != url:
            # The previous node may have failed since then; in that case, fall back to `url`.
            with suppress(httpx.HTTPError, trio.TooSlowError):
                response = await self._poll(previous_url, session, "")
        response = response or await self._poll(url, session, "")
        # The response is an `open` packet: the type 0, followed by JSON.
        sid_match = re.match(rb'0\{.*?"sid": ?"([\w.~-]+)"', response.content)
        if sid_match is None:
            raise WorseResponseError("a response that is not a handshake of Engine.IO 4")
        return (
            sid_match[1].decode(),
            b'"websocket"' in response.content,
            backend_of(self._options, response),
        )

    async def _poll(
        self, url: httpx.URL, session: DrillSession, sid: str, packet: bytes = b""
    ) -> httpx.Response:
        """Make one polling request: send `packet`, or without one, fetch the server's packets.

        An empty `sid` makes the request a handshake.
        """
        url = at_path(url, self._path("polling", sid))
        response = await request(self._options, self._tls_context, url, session, packet)
        if response.status_code != SERVED:
            step = "an open Socket.IO session" if sid else "the Socket.IO handshake"
            raise WorseResponseError(f"status {response.status_code} for {step}")
        return response

    def _path(self, transport: str, sid: str) -> str:
        query = self._options.socket_io.partition("?")[2]
        parameters = query, "EIO=4", f"transport={transport}", sid and f"sid={sid}"
        return f"{self._options.socket_io_path}?{'&'.join(filter(None, parameters))}"


async def _upgrade(socket: Any, timeout_s: float) -> None:
    """Switch an Engine.IO session from polling to this WebSocket."""
    with trio.fail_after(timeout_s):
        await socket.send_message(f"{PING}probe")
        if await receive_message(socket) != f"{PONG}probe".encode():
            raise WorseResponseError("a wrong reply to the upgrade of Socket.IO")
        await socket.send_message(UPGRADE)
