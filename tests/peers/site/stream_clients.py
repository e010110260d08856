"""The clients' side of numbered streams, with a method for each kind; `/2` means over HTTP/2."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import grpc
from websockets.protocol import Side
from websockets.utils import generate_key

from tests.peers.harness.http import Door
from tests.peers.protocols.clients import SERVER_NAME
from tests.peers.site import framing
from tests.peers.site.stream import Stream, StreamEnd
from tests.peers.twins.clients import Http1Client, Http2Client, Request
from tests.peers.twins.http1 import Fields, Streams, read_head, written_head
from tests.peers.twins.visit import client_tls

PASSWORD = "a-password-for-this-test"


@dataclass(frozen=True)
class StreamTarget:
    """Where a stream goes.

    Attributes:
        doors: the proxy's listeners by protocol, and the "destination" of CONNECT.
        ca: the certificate that a gRPC client trusts.
    """

    doors: Mapping[str, Door]
    ca: bytes = b""


class StreamClient:
    def __init__(self, stream: Stream, target: StreamTarget) -> None:
        self._stream, self._target = stream, target
        self._is_http2 = stream.kind.endswith("/2")
        self._tls = client_tls("HTTP/2" * self._is_http2) if stream.has_tls else None
        self._writers: list[asyncio.StreamWriter] = []

    async def run(self) -> None:
        is_complete = False
        try:
            await KINDS[self._stream.kind](self)
            is_complete = True
        finally:
            for writer in self._writers:
                framing.close(writer, with_reset=not is_complete)

    async def _connect(self, protocol: str = "http") -> Streams:
        has_tls = self._tls and protocol != "forward"
        options = {"ssl": self._tls, **framing.PATIENT_TLS} if has_tls else {}
        reader, writer = await asyncio.open_connection(*self._target.doors[protocol], **options)
        self._writers.append(writer)
        return reader, writer

    async def tcp(self) -> None:
        await self._talk(*await self._connect("tcp"))

    async def connect(self) -> None:
        reader, writer = await self._connect("forward")
        destination = "{}:{}".format(*self._target.doors["destination"])
        writer.write(written_head(f"CONNECT {destination} HTTP/1.1", [("host", destination)]))
        if (status := (await read_head(reader)).start) != "200":
            raise ConnectionError(f"status {status}")
        if self._tls:  # `start_tls` takes no time-out for the shutdown.
            sock = writer.get_extra_info("socket").dup()
            writer.close()
            reader, writer = await asyncio.open_connection(
                sock=sock, ssl=self._tls, server_hostname=SERVER_NAME, **framing.PATIENT_TLS
            )
            self._writers.append(writer)
        await self._talk(reader, writer)

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(written_head(self._stream.name, []))
        await self._stream.at_client(framing.raw_end(reader, writer))

    async def _request(self, method: str, fields: Fields) -> Request:
        client = Http1Client(self._connect)
        if self._is_http2:
            scheme = "https" if self._tls else "http"
            client = Http2Client(self._connect, scheme=scheme, returns_window=True)
        request = await client.begin(method, framing.PATH + self._stream.name, fields)
        request.finish_head()
        return request

    def _sender(self, request: Request) -> framing.Send:
        async def send(piece: bytes = b"") -> None:
            await request.wait_for_room(len(piece))
            request.send(piece, is_last=not piece)

        return send

    async def websocket(self) -> None:
        fields = [("connection", "upgrade"), ("upgrade", "websocket")]
        fields += [("sec-websocket-version", "13"), ("sec-websocket-key", generate_key())]
        request = await self._request("GET", fields)
        end = framing.websocket_end(Side.CLIENT, await _body(request), self._sender(request))
        await self._stream.at_client(end)
        await asyncio.wait(self._stream.tasks[1:])  # The server is the first to disconnect.

    async def upload(self) -> None:
        request = await self._request("POST", [("transfer-encoding", "chunked")])
        send = self._sender(request)
        await self._stream.at_client(StreamEnd(send=send, finish=send))
        await _body(request)

    async def download(self) -> None:
        await self._stream.at_client(StreamEnd(await _body(await self._request("GET", []))))

    async def call(self) -> None:
        address = "{}:{}".format(*self._target.doors["http"])
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if self._tls:
            options.append(("grpc.ssl_target_name_override", SERVER_NAME))
            trusted = grpc.ssl_channel_credentials(self._target.ca)
            channel = grpc.aio.secure_channel(address, trusted, options)
        else:
            channel = grpc.aio.insecure_channel(address, options)
        async with channel:
            method = channel.stream_stream(f"/{framing.RPC_SERVICE}/{framing.RPC_METHOD}")
            call = method(metadata=[("stream", self._stream.name)], wait_for_ready=True)
            await self._stream.at_client(StreamEnd(aiter(call), call.write, call.done_writing))

    async def _log_in(self) -> Streams:
        reader, writer = await self._connect("redis")
        writer.write(f"AUTH {PASSWORD}\r\n".encode())
        await reader.readuntil(b"+OK\r\n")
        return reader, writer

    async def subscribe(self) -> None:
        """Subscribe and publish at one node, without a library: that would reconnect silently."""
        channel = self._stream.name.encode()
        pushes, subscriber = await self._log_in()
        replies, publisher = await self._log_in()
        subscriber.write(b"SUBSCRIBE %b\r\n" % channel)
        await pushes.readuntil(b":1\r\n")

        async def publish(piece: bytes = b"") -> None:
            words = (b"$%d\r\n%b\r\n" % (len(it), it) for it in (b"PUBLISH", channel, piece))
            publisher.write(b"*3\r\n" + b"".join(words))
            if not (reply := await replies.readline()).startswith(b":"):
                raise ConnectionError(f"PUBLISH got {reply!r}")

        async def messages() -> AsyncIterator[bytes]:
            while True:
                await pushes.readuntil(channel + b"\r\n$")
                if not (size_bytes := int(await pushes.readuntil(b"\r\n"))):
                    return
                yield await pushes.readexactly(size_bytes)

        publishing = self._stream.at_backend(StreamEnd(send=publish, finish=publish))
        task = asyncio.create_task(self._stream.run_side("backend", publishing))
        await self._stream.at_client(StreamEnd(messages()))
        await task


async def _body(request: Request) -> AsyncIterator[bytes]:
    head, body = await request.response
    if head.start not in ("101", "200", "204"):
        raise ConnectionError(f"status {head.start}")
    return body.pieces


KINDS = {
    "WebSocket": StreamClient.websocket,
    "WebSocket/2": StreamClient.websocket,
    "TCP": StreamClient.tcp,
    "CONNECT": StreamClient.connect,
    "upload": StreamClient.upload,
    "upload/2": StreamClient.upload,
    "download": StreamClient.download,
    "download/2": StreamClient.download,
    "events": StreamClient.download,
    "gRPC": StreamClient.call,
    "Redis": StreamClient.subscribe,
}
