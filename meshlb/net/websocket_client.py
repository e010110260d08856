"""A WebSocket client for CLI commands and the demo, whose closing takes a bounded time."""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

import trio
from trio_websocket import wrap_client_stream

from meshlb.text.host_port import split_port

CLOSE_S_MAX: Final = 1.0
"""How long to wait for the server's Close frame."""

MESSAGE_BYTES_MAX: Final = 16 * 2**20
"""The largest message that is accepted."""


@asynccontextmanager
async def open_websocket(
    address: str,
    path: str,
    *,
    fields: Mapping[str, str],
    timeout_s: float,
) -> AsyncIterator[Any]:
    """Open a WebSocket of `trio_websocket` to `path` at `address`, which is `host:port`.

    Args:
        fields: header fields to send in addition to those of the handshake.
        timeout_s: the limit for the connection, and again for the handshake.

    Raises:
        OSError: the connection is refused, or the address cannot be reached.
        trio.TooSlowError: there is no answer.
        ExceptionGroup: holds a `trio.BrokenResourceError`, `trio.TooSlowError` or
            `trio_websocket.HandshakeError`, or whatever the block raises.
    """
    host, port = split_port(address)
    with trio.fail_after(timeout_s):
        stream = await trio.open_tcp_stream(host, int(port))
    async with websocket_over(stream, address, path, fields=fields, timeout_s=timeout_s) as socket:
        yield socket


@asynccontextmanager
async def websocket_over(
    stream: trio.abc.Stream, host: str, path: str, *, fields: Mapping[str, str], timeout_s: float
) -> AsyncIterator[Any]:
    """Open a WebSocket like `open_websocket`, on a stream that is closed with it."""
    headers = []
    subprotocols = []
    for name, text in fields.items():
        # The library accepts only a subprotocol that it has offered itself.
        if name.lower() == "sec-websocket-protocol":
            subprotocols += text.replace(",", " ").split()
        else:
            headers.append((name.encode(), text.encode()))

    async with stream, trio.open_nursery() as nursery:
        with trio.fail_after(timeout_s), trio.CancelScope() as handshake:
            socket = await wrap_client_stream(
                nursery,
                _WatchedStream(stream, on_end=handshake.cancel),  # type: ignore[arg-type]  # any stream will do
                host,
                path,
                subprotocols=subprotocols,
                extra_headers=headers,
                max_message_size=MESSAGE_BYTES_MAX,
            )
        if handshake.cancelled_caught:
            raise trio.BrokenResourceError("the connection ended during the handshake")
        yield socket
        with trio.move_on_after(CLOSE_S_MAX):
            await socket.aclose()
        nursery.cancel_scope.cancel()


def handshake_header_values(socket: Any, name: str) -> list[str]:
    """Return the values of the header `name` (give it in lower case) in the handshake response."""
    return [
        value.decode("latin-1")
        for field, value in socket.handshake_headers
        if field.lower() == name.encode()
    ]


class _WatchedStream(trio.abc.Stream):
    """A stream that calls `on_end` when its connection ends.

    `trio_websocket` does not notice that during a handshake.
    """

    def __init__(self, stream: trio.abc.Stream, *, on_end: Callable[[], None]) -> None:
        self._stream = stream
        self._on_end = on_end

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        try:
            await self._stream.send_all(data)
        except trio.BrokenResourceError:
            self._on_end()
            raise

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the wrapped stream can take more data."""
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Return the next bytes; call `on_end` at the end of the stream, or if the read fails."""
        received: bytes | bytearray = b""
        try:
            received = await self._stream.receive_some(max_bytes)
        finally:
            if not received:
                self._on_end()
        return received

    async def aclose(self) -> None:
        """Close the stream."""
        await self._stream.aclose()
