"""The ends of streams in the protocols that clients and backends speak alike."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

from websockets.frames import CloseCode, Opcode
from websockets.protocol import Protocol, Side

from meshlb.net.sockets.tcp import RESET_ON_CLOSE
from tests.peers.harness.child import PATIENCE_S
from tests.peers.site.stream import StreamEnd
from tests.peers.twins.http1 import tunnel_pieces

PATH = "/streams/"
RPC_SERVICE, RPC_METHOD = "streams.Numbers", "Talk"
PATIENT_TLS = {"ssl_handshake_timeout": PATIENCE_S, "ssl_shutdown_timeout": PATIENCE_S}

Send = Callable[[bytes], Awaitable[None]]


def sender(writer: asyncio.StreamWriter) -> Send:
    async def send(piece: bytes) -> None:
        writer.write(piece)
        await writer.drain()

    return send


def close(writer: asyncio.StreamWriter, *, with_reset: bool) -> None:
    if writer.is_closing():
        return
    if not with_reset:
        writer.close()
        return
    if sock := writer.get_extra_info("socket"):
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
    writer.transport.abort()


def raw_end(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> StreamEnd:
    """Return an end for which any FIN is clean: like many programs, asyncio needs no TLS alert."""
    can_half_close = writer.can_write_eof()

    async def finish() -> None:
        (writer.write_eof if can_half_close else writer.close)()

    return StreamEnd(tunnel_pieces(reader), sender(writer), finish, can_half_close)


def websocket_end(side: Side, received: AsyncIterator[bytes], send_bytes: Send) -> StreamEnd:
    """Return the end of an open WebSocket, for which only the close code 1000 is clean."""
    protocol = Protocol(side)

    async def flush() -> None:
        if frames := b"".join(protocol.data_to_send()):
            await send_bytes(frames)

    async def messages() -> AsyncIterator[bytes]:
        async for piece in received:
            protocol.receive_data(piece)
            for frame in protocol.events_received():
                if frame.opcode is not Opcode.CLOSE:
                    yield bytes(frame.data)
            if protocol.parser_exc:
                yield piece  # These are not frames, so the check reports them.
            await flush()
            if protocol.close_rcvd:
                break
        if not protocol.close_rcvd or protocol.close_rcvd.code != CloseCode.NORMAL_CLOSURE:
            raise ConnectionError(f"closed with {protocol.close_rcvd or 'no Close frame'}")

    async def send(piece: bytes) -> None:
        protocol.send_binary(piece)
        await flush()

    async def finish() -> None:
        protocol.send_close(CloseCode.NORMAL_CLOSURE)
        await flush()

    return StreamEnd(messages(), send, finish, can_half_close=False)
