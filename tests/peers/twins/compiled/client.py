"""The client of a case: its connections to one twin, and the node's cookies that it has got."""

import asyncio
import re
import socket
from collections import defaultdict
from collections.abc import Coroutine
from dataclasses import dataclass

from meshlb.core.protocols.proxy_protocol import (
    AddressPair,
    ProxyVersion,
    write_header,
    write_own_header,
)
from meshlb.model import Address
from tests.peers.twins.compiled.channels import (
    Channel,
    Http1Channel,
    Http2Connection,
    Message,
    lines_of,
    send,
)
from tests.peers.twins.compiled.configurations import Document
from tests.peers.twins.compiled.stage import Stage
from tests.peers.twins.compiled.traffic import CONTENTS, OPENINGS, Request
from tests.peers.twins.compiled.transcript import SEALED

Connection = Http1Channel | Http2Connection

WINDOWS_BYTES = {"HTTP/2": 1 << 20, "HTTP/2 small windows": 1_000}

TLS_IN_FRONT = bytes.fromhex("20 0005 01 00000000")
"""The part of a PROXY header that says that the client uses TLS."""


@dataclass(frozen=True)
class Call:
    """A request that is under way; it has two responses if it is pipelined."""

    responses: list[Message]
    channel: Channel | None = None
    sending: asyncio.Task[None] | None = None

    @classmethod
    def failed(cls, failure: str = "no connection") -> Call:
        response = Message()
        response.end(failure)
        return cls([response])


class Client:
    """Keeps its connections for further requests; `ports` are their source ports."""

    def __init__(self, listener: Document, door: tuple[str, int], stage: Stage) -> None:
        self._listener, self._door, self._stage = listener, door, stage
        self._connections: dict[tuple[str, ...], list[Connection]] = defaultdict(list)
        self._jars: dict[str, dict[str, str]] = defaultdict(dict)
        self._tasks: list[asyncio.Task[None]] = []
        self.ports: list[int] = []

    def disconnect(self) -> None:
        while self._connections:
            for connection in self._connections.popitem()[1]:
                connection.writer.transport.abort()
        for task in self._tasks:
            task.cancel()

    async def ask(self, request: Request, proceed: asyncio.Event) -> Call:
        """Begin to send a request; the late part of its body waits for `proceed`."""
        try:
            connection = await self._connection_for(request)
        except ConnectionResetError, BrokenPipeError:
            if self._listener.get("protocol") != "tcp" or "tls" in self._listener:
                raise
            # Without a backend, a TCP listener resets a client as soon as it has accepted it.
            # Timing decides whether the client notices that here, or at its first read.
            return Call.failed("disconnected")
        scheme = "https" if "tls" in self._listener else "http"
        target = request.path + request.parameter + request.query
        version = "HTTP/1.0" if request.protocol == "HTTP/1.0" else "HTTP/1.1"
        start = [request.method, scheme, request.host, target, version]
        lines = [*self._cookie_lines(request), *request.lines]
        content = CONTENTS[request.content]
        if isinstance(connection, Http2Connection):
            channel = connection.open()
            responses = [channel.message]
        else:
            channel, responses = connection, [Message()]
            if request.before and channel.has_sent:
                channel.add_text(OPENINGS[request.before])
            if request.timing == "pipelined" and request.is_repeatable:
                channel.add_head(start, lines)
                responses.append(Message())
            channel.is_usable = False
            self._spawn(self._receive(channel, request, responses))
        return Call(responses, channel, self._spawn(send(channel, start, lines, content, proceed)))

    def keep_cookies(self, request: Request, response: Message) -> None:
        for name, value in response.head.fields:
            if name == "set-cookie" and (found := re.match(rf"([^=]+)=({SEALED});", value)):
                self._jars[request.session][found[1]] = found[2]

    def _cookie_lines(self, request: Request) -> list[str]:
        jars = {"none": (), "second": ("second",), "both": ("second", "first")}
        form = {"garbled": "{0}=garbled", "quoted": '{0}="{1}"'}.get(request.session, "{0}={1}")
        ours = [
            form.format(*pair)
            for jar in jars.get(request.session, ("first",))
            for pair in self._jars[jar].items()
        ]
        between = "\nCookie: " if request.session == "own field" else "; "
        text = between.join(filter(None, [request.cookie, *ours]))
        return lines_of(text and f"Cookie: {text}")

    def _spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        self._tasks.append(asyncio.create_task(work))
        return self._tasks[-1]

    async def _receive(
        self, channel: Http1Channel, request: Request, responses: list[Message]
    ) -> None:
        for response in responses:
            await channel.receive(response, method=request.method)
        said = response.head.get("connection")
        is_last = said != "keep-alive" if request.protocol == "HTTP/1.0" else said != ""
        channel.is_usable = not (response.failure or is_last)

    async def _connection_for(self, request: Request) -> Connection:
        listener = self._listener
        may_use_http2 = listener.get("http2") and listener.get("protocol", "http") == "http"
        key = (
            request.address,
            request.proxy_header if listener.get("proxy_protocol") else "",
            request.protocol if may_use_http2 and request.protocol in WINDOWS_BYTES else "",
            request.server_name if "tls" in listener else "",
        )
        known = self._connections[*key, request.connection]
        if not any(each.is_usable for each in known):
            known.append(await self._connect(*key))
        return next(each for each in known if each.is_usable)

    async def _connect(
        self, address: str, proxy_header: str, http2: str, server_name: str
    ) -> Connection:
        with socket.socket() as sock:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.bind((address, 0))
            self.ports.append(sock.getsockname()[1])
            await asyncio.get_running_loop().sock_connect(sock, self._door)
            sock.send(_proxy_header(proxy_header))
            tls = {}
            if "tls" in self._listener:
                context = self._stage.of_clients["h2" if http2 else "http/1.1"]
                tls = {"ssl": context, "server_hostname": server_name}
            streams = await asyncio.open_connection(sock=sock.dup(), **tls)
        if not http2:
            return Http1Channel(streams)
        connection = Http2Connection(streams, window_bytes=WINDOWS_BYTES[http2])
        self._spawn(connection.run())
        await connection.is_greeted.wait()
        if not connection.is_usable:
            raise ConnectionResetError
        return connection


def _proxy_header(described: str) -> bytes:
    if not described:
        return b""
    version, _, client = described.partition(" ")
    if not client:
        return write_own_header(ProxyVersion.V2)
    ends = AddressPair(Address(client, 4_711), Address("198.51.100.1", 443))
    header = write_header(ProxyVersion(version[:2]), ends)
    if version.endswith("tls"):
        rest = header[16:] + TLS_IN_FRONT
        return header[:14] + len(rest).to_bytes(2) + rest
    return header
