"""A backend that speaks whatever a node begins with: a PROXY header, TLS, HTTP/1.1 or HTTP/2."""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass

from meshlb.core.protocols.proxy_protocol import SIGNATURE, AddressPair, read_header
from tests.peers.twins.compiled.channels import Channel, Http1Channel, Http2Connection, Message
from tests.peers.twins.http1 import READ_BYTES, Streams
from tests.peers.twins.origins import PROBE_PATH

TLS_HANDSHAKE = b"\x16"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\n"


@dataclass(frozen=True)
class Arrival:
    """A request at a backend, and what its connection began with."""

    backend: Backend
    message: Message
    channel: Channel
    has_tls: bool
    reported: AddressPair | None
    """The addresses in the PROXY header."""


class Backend:
    """Answers probes, and leaves each request to `answer` as soon as it has the head."""

    def __init__(
        self,
        pool: str,
        name: str,
        tls: ssl.SSLContext,
        answer: Callable[[Arrival], Awaitable[None]],
    ) -> None:
        self.pool, self.name, self._tls, self._answer = pool, name, tls, answer
        self.host = ""
        self._tasks: list[asyncio.Task[None]] = []
        self._writers: list[asyncio.StreamWriter] = []

    def start(self, host: str, port: int) -> None:
        self.host = host
        self._listener = socket.create_server((host, port))
        self._listener.setblocking(False)
        self._spawn(self._accept())

    async def close(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        for task in self._tasks:
            task.cancel()
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._listener.close()
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.append(asyncio.create_task(work))

    async def _accept(self) -> None:
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(self._listener)
            self._spawn(self._serve(sock))

    async def _serve(self, sock: socket.socket) -> None:
        with sock, suppress(OSError):
            begun, reported = await _peek(sock), None
            if begun.startswith((b"PROXY ", SIGNATURE)):
                header = read_header(begun)
                sock.recv(header.size_bytes)
                begun, reported = await _peek(sock), header.address_pair
            if not begun:
                return
            has_tls = begun.startswith(TLS_HANDSHAKE)
            streams = await _streams(sock.dup(), self._tls if has_tls else None)
            self._writers.append(streams[1])
            sock.close()
            await self._converse(streams, lambda *both: Arrival(self, *both, has_tls, reported))

    async def _converse(
        self, streams: Streams, arrival: Callable[[Message, Channel], Arrival]
    ) -> None:
        channel = Http1Channel(streams)
        while channel.is_usable:
            message = Message()
            self._spawn(channel.receive(message))
            await message.has_head.wait()
            if message.head.text.encode("latin-1") == HTTP2_PREFACE:
                await Http2Connection(
                    streams,
                    on_request=lambda each: self._spawn(self._handle(arrival(each.message, each))),
                ).run(HTTP2_PREFACE)
                return
            if message.head.start:
                await self._handle(arrival(message, channel))
            if message.failure:
                channel.cut()

    async def _handle(self, arrival: Arrival) -> None:
        if arrival.message.head.start.startswith(f"GET {PROBE_PATH} "):
            arrival.channel.add_head(["200 OK"], ["Content-Length: 0"], is_last=True)
            arrival.channel.flush()
        else:
            await self._answer(arrival)


async def _peek(sock: socket.socket) -> bytes:
    """Return the next bytes without taking them, because they may belong to TLS."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(sock)
    return sock.recv(READ_BYTES, socket.MSG_PEEK)


async def _streams(sock: socket.socket, tls: ssl.SSLContext | None) -> Streams:
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    protocol = asyncio.StreamReaderProtocol(reader)
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock, ssl=tls)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)
