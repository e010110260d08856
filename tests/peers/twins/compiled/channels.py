"""Sends and receives whole messages in HTTP/1.1 and HTTP/2, for clients and backends alike.

How a body is cut into chunks and frames depends on timing, so that is not kept. All else is.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes

from tests.peers.twins.compiled.traffic import Content
from tests.peers.twins.http1 import (
    READ_BYTES,
    Head,
    Streams,
    body_pieces,
    framed,
    read_head,
    tunnel_pieces,
)

EARLY_BYTES = 20
"""How much of a late body is sent with the head."""

HELD_BACK_S = 2.0
"""After this long a node is taken to wait for the rest of a body, in which it looks for a key."""

ONLY_HTTP1 = {"connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade"}


@dataclass
class Message:
    """A message as far as it has arrived; `head` is the last one, after any interim responses."""

    head: Head = field(default_factory=lambda: Head("", []))
    interim: list[Head] = field(default_factory=list)
    body: bytes = b""
    trailers: list[str] = field(default_factory=list)
    failure: str = ""
    has_head: asyncio.Event = field(default_factory=asyncio.Event)
    is_over: asyncio.Event = field(default_factory=asyncio.Event)

    def end(self, failure: str = "") -> None:
        if not self.is_over.is_set():
            self.failure = failure
        self.has_head.set()
        self.is_over.set()


class Channel(Protocol):
    """The side of a connection or a stream on which one message is sent."""

    def add_head(self, start: list[str], lines: list[str], *, is_last: bool = False) -> None:
        """Add a head; `start` is a status, or else method, scheme, host, target and version."""

    async def add_body(self, piece: bytes, trailers: list[str] | None) -> None:
        """Add a piece of the body; it is the last one unless `trailers` is None."""

    def flush(self) -> None:
        """Send all that has been added with one write, so that the node gets it with one read."""

    def cut(self) -> None:
        """Close the connection, or reset the stream."""

    async def until_cut(self) -> None:
        """Wait until the node does so."""


def close(writer: asyncio.StreamWriter) -> None:
    if not writer.is_closing():  # A transport with TLS cannot be aborted after it is closed twice.
        writer.close()


def lines_of(text: str) -> list[str]:
    return text.split("\n") if text else []


async def send(
    channel: Channel,
    start: list[str],
    lines: list[str],
    content: Content | None,
    proceed: asyncio.Event,
) -> None:
    """Send a message; the late part of its body waits for `proceed`."""
    if content is None:
        channel.add_head(start, lines, is_last=True)
        channel.flush()
        return
    body = content.body
    channel.add_head(start, [*lines, content.framing_line])
    if content.is_late:
        await channel.add_body(body[:EARLY_BYTES], None)
        channel.flush()
        body = body[EARLY_BYTES:]
        with suppress(TimeoutError):
            async with asyncio.timeout(HELD_BACK_S):
                await proceed.wait()
    if content.is_cut:
        channel.cut()
        return
    await channel.add_body(body, lines_of(content.trailers))
    channel.flush()


class Http1Channel:
    def __init__(self, streams: Streams) -> None:
        self.reader, self.writer = streams
        self._unsent = b""
        self._is_chunked = self.has_sent = False
        self.is_usable = True

    def add_text(self, text: str) -> None:
        self._unsent += text.encode("latin-1")

    def add_head(self, start: list[str], lines: list[str], *, is_last: bool = False) -> None:
        if len(start) == 1:
            lines = [f"HTTP/1.1 {start[0]}", *lines]
        else:
            method, _, host, target, version = start
            lines = [f"{method} {target} {version}", f"Host: {host}", *lines]
        self._is_chunked = "Transfer-Encoding: chunked" in lines
        self.add_text("\r\n".join([*lines, "", ""]))

    async def add_body(self, piece: bytes, trailers: list[str] | None) -> None:
        self._unsent += framed(piece, is_chunked=self._is_chunked, is_last=False)
        if trailers is not None and self._is_chunked:
            self._unsent += "\r\n".join(["0", *trailers, "", ""]).encode()

    def flush(self) -> None:
        if not self.writer.is_closing():
            self.writer.write(self._unsent)
        self._unsent, self.has_sent = b"", True

    def cut(self) -> None:
        self.is_usable = False
        close(self.writer)

    async def until_cut(self) -> None:
        with suppress(OSError):
            await self.reader.read()

    async def receive(self, message: Message, *, method: str = "") -> None:
        """Read a request, or the response to one with `method`."""
        try:
            while (head := await read_head(self.reader)).start in ("100", "103"):
                message.interim.append(head)
            message.head = head
            message.has_head.set()
            if method != "HEAD" and head.start not in ("204", "304"):
                pieces = body_pieces(self.reader, head, message.trailers)
                if method and not (head.get("content-length") or head.get("transfer-encoding")):
                    pieces = tunnel_pieces(self.reader)
                async for piece in pieces:
                    message.body += piece
        except EOFError, OSError:
            message.end("disconnected")
        except ValueError, asyncio.LimitOverrunError:
            message.end("malformed")
        message.end()


class Http2Connection:
    """Either end of a connection; a backend's end calls `on_request` for each new stream."""

    def __init__(
        self,
        streams: Streams,
        *,
        on_request: Callable[[Http2Channel], None] | None = None,
        window_bytes: int = 1 << 20,
    ) -> None:
        self.reader, self.writer = streams
        self._on_request = on_request
        configuration = H2Configuration(
            client_side=on_request is None,
            header_encoding="latin-1",
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
            validate_inbound_headers=False,
            normalize_inbound_headers=False,
        )
        self.h2 = H2Connection(configuration)
        self.h2.initiate_connection()
        self.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window_bytes})
        self.h2.increment_flow_control_window(1 << 24)
        self.channels: dict[int, Http2Channel] = {}
        self.has_news, self.is_greeted = asyncio.Event(), asyncio.Event()
        self.is_usable = True

    def flush(self) -> None:
        if (unsent := self.h2.data_to_send()) and not self.writer.is_closing():
            self.writer.write(unsent)

    def open(self) -> Http2Channel:
        number = self.h2.get_next_available_stream_id()
        if number % 3 == 0:  # Some requests follow control frames in the same read.
            with suppress(ProtocolError):
                self.h2.ping(bytes(8))
                self.h2.prioritize(number, weight=9)
                self.h2.update_settings({SettingCodes.ENABLE_PUSH: 0})
        return Http2Channel(self, number)

    async def run(self, received: bytes = b"") -> None:
        failure = "disconnected"
        try:
            while True:
                for event in self.h2.receive_data(received):
                    self._handle(event)
                self.flush()
                self.has_news.set()
                if not (received := await self.reader.read(READ_BYTES)):
                    break
        except OSError:
            pass
        except ProtocolError as error:
            failure = f"malformed: {type(error).__name__}"
        self.is_usable = False
        self.has_news.set()
        self.is_greeted.set()
        for channel in self.channels.values():
            channel.end(failure)
        close(self.writer)

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.RequestReceived):
            self._on_request(Http2Channel(self, event.stream_id))
        channel = self.channels.get(getattr(event, "stream_id", 0))
        message = channel.message if channel else Message()
        match event:
            case events.InformationalResponseReceived():
                message.interim.append(_head(event.headers))
            case events.RequestReceived() | events.ResponseReceived():
                message.head = _head(event.headers)
                message.has_head.set()
            case events.DataReceived():
                message.body += event.data
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            case events.TrailersReceived():
                message.trailers = [f"{name}: {value}" for name, value in event.headers]
            case events.StreamEnded():
                message.end()
            case events.StreamReset() if channel:
                channel.end(f"reset with code {event.error_code}")
            case events.RemoteSettingsChanged():
                self.is_greeted.set()
            case events.ConnectionTerminated():
                raise ConnectionAbortedError


def _head(fields: list[tuple[str, str]]) -> Head:
    named = dict(fields)
    start = named.get(":status") or f"{named.get(':method')} {named.get(':path')} HTTP/2"
    return Head(start, fields, "".join(f"{name}: {value}\r\n" for name, value in fields))


def _encoded(lines: list[str]) -> list[tuple[bytes, bytes]]:
    pairs = (line.encode("latin-1").partition(b":") for line in lines)
    fields = [(name.lower(), value.strip()) for name, _, value in pairs]
    return [field for field in fields if field[0].decode() not in ONLY_HTTP1]


class Http2Channel:
    """A stream; `message` is what arrives on it. It ignores that the node may have reset it."""

    def __init__(self, connection: Http2Connection, number: int) -> None:
        self._connection, self._h2, self._number = connection, connection.h2, number
        self.flush = connection.flush
        self.message = Message()
        self._is_cut = asyncio.Event()
        connection.channels[number] = self

    def end(self, failure: str) -> None:
        self.message.end(failure)
        self._is_cut.set()

    async def until_cut(self) -> None:
        await self._is_cut.wait()

    def add_head(self, start: list[str], lines: list[str], *, is_last: bool = False) -> None:
        names = (b":method", b":scheme", b":authority", b":path")
        first = [(name, each.encode("latin-1")) for name, each in zip(names, start, strict=False)]
        if len(start) == 1:
            first = [(b":status", start[0][:3].encode())]
        with suppress(ProtocolError):
            self._h2.send_headers(self._number, first + _encoded(lines), end_stream=is_last)

    async def add_body(self, piece: bytes, trailers: list[str] | None) -> None:
        h2, connection = self._h2, self._connection
        with suppress(ProtocolError):
            while len(piece) > (room := self._room()) and connection.is_usable:
                if room:
                    h2.send_data(self._number, piece[:room])
                    piece = piece[room:]
                else:
                    self.flush()
                    connection.has_news.clear()
                    await connection.has_news.wait()
            h2.send_data(self._number, piece, end_stream=trailers == [])
            if trailers:
                h2.send_headers(self._number, _encoded(trailers), end_stream=True)

    def _room(self) -> int:
        window = self._h2.local_flow_control_window(self._number)
        if self._h2.streams[self._number].closed:
            raise ProtocolError
        return max(0, min(window, self._h2.max_outbound_frame_size))

    def cut(self) -> None:
        with suppress(ProtocolError):
            self._h2.reset_stream(self._number, ErrorCodes.INTERNAL_ERROR)
        self.flush()
