"""The backends' side of numbered streams. The first line or the metadata names the stream."""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Any

import grpc
from websockets.protocol import Side
from websockets.utils import accept_key

from tests.fakes.certificates import Files
from tests.peers.harness.http import Door
from tests.peers.site import framing
from tests.peers.site.stream import Stream, StreamEnd
from tests.peers.twins.http1 import (
    Head,
    Streams,
    body_pieces,
    framed,
    read_head,
    tunnel_pieces,
    written_head,
)


class StreamBackends:
    """Servers for the streams in `streams`, which end with `stack`."""

    def __init__(self, streams: Mapping[str, Stream], stack: AsyncExitStack) -> None:
        self._streams, self._stack = streams, stack

    async def listen(self, door: Door, certificate: Files | None = None) -> None:
        options = {}
        if certificate:
            options = {"ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), **framing.PATIENT_TLS}
            options["ssl"].load_cert_chain(certificate.cert, certificate.key)
        self._stack.callback((await asyncio.start_server(self._serve, *door, **options)).close)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_complete = False
        with suppress(OSError, EOFError, KeyError, asyncio.CancelledError):  # Probes only connect.
            head = await read_head(reader)
            stream = self._streams["".join(re.findall(r"stream-\d+", head.start))]
            stream.backend = "{}:{}".format(*writer.get_extra_info("sockname"))
            await stream.run_side("backend", _answer(stream, head, (reader, writer)))
            is_complete = "backend" not in stream.errors
        framing.close(writer, with_reset=not is_complete)

    async def listen_for_calls(self, door: Door, certificate: Files | None) -> None:
        methods = {framing.RPC_METHOD: grpc.stream_stream_rpc_method_handler(self._serve_call)}
        handler = grpc.method_handlers_generic_handler(framing.RPC_SERVICE, methods)
        options = [
            ("grpc.keepalive_timeout_ms", 180_000),  # It is also its TCP_USER_TIMEOUT.
            ("grpc.http2.ping_timeout_ms", 180_000),  # By default, a ping may take only 60 s.
        ]
        server, address = (
            grpc.aio.server(handlers=[handler], options=options),
            "{}:{}".format(*door),
        )
        if certificate:
            pair = certificate.key.read_bytes(), certificate.cert.read_bytes()
            server.add_secure_port(address, grpc.ssl_server_credentials([pair]))
        else:
            server.add_insecure_port(address)
        await server.start()
        self._stack.push_async_callback(server.stop, 0)

    async def _serve_call(self, messages: AsyncIterator[bytes], call: Any) -> None:
        stream = self._streams[dict(call.invocation_metadata())["stream"]]

        async def pieces() -> AsyncIterator[bytes]:
            async for message in messages:
                yield message
            if not stream.up.is_delivered:  # The library also stops like this at a reset.
                raise ConnectionError("the messages of the call have ended early")

        end = StreamEnd(pieces(), call.write, lambda: asyncio.sleep(0))
        try:
            await stream.run_side("backend", stream.at_backend(end))
        except asyncio.CancelledError:  # The library's other way to report a reset.
            if stream.errors and stream.name in self._streams:
                stream.fail("backend", ConnectionError("the call was cancelled"))
            raise
        if "backend" in stream.errors:
            call.set_code(grpc.StatusCode.ABORTED)


async def _answer(stream: Stream, head: Head, connection: Streams) -> None:
    reader, writer = connection
    send = framing.sender(writer)
    if head.start == stream.name:
        await stream.at_backend(framing.raw_end(reader, writer))
    elif key := head.get("sec-websocket-key"):
        fields = [("connection", "upgrade"), ("upgrade", "websocket")]
        fields.append(("sec-websocket-accept", accept_key(key)))
        await send(written_head("HTTP/1.1 101 Switching Protocols", fields))
        await stream.at_backend(framing.websocket_end(Side.SERVER, tunnel_pieces(reader), send))
    elif head.start.startswith("POST"):
        await stream.at_backend(StreamEnd(body_pieces(reader, head)))
        await send(written_head("HTTP/1.1 204 No Content", [("connection", "close")]))
    else:
        is_chunked = stream.kind != "download/2"  # That one ends with its connection.
        fields = [("connection", "close"), *[("transfer-encoding", "chunked")] * is_chunked]
        fields += [("content-type", "text/event-stream")] * (stream.kind == "events")
        await send(written_head("HTTP/1.1 200 OK", fields))

        async def send_piece(piece: bytes = b"") -> None:
            await send(framed(piece, is_chunked=is_chunked, is_last=not piece))

        await stream.at_backend(StreamEnd(send=send_piece, finish=send_piece))
