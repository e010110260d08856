"""Clients of HTTP/1.1 and HTTP/2 that send a request in as many steps as a story wants.

They reconnect as careful libraries do: if a connection was closed before a request, or if a GOAWAY
says that a request was not processed. They repeat nothing else. HTTP/2 is written with frames,
because the library `h2` cannot continue a stream after a GOAWAY.
"""

import asyncio
import select
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Protocol

import hpack
from hyperframe import frame as frames

from tests.peers.twins.http1 import (
    Body,
    Fields,
    Head,
    Streams,
    body_pieces,
    framed,
    read_head,
    tunnel_pieces,
    written_head,
)

HOST = "shop.test"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEAD_BYTES = 9
WINDOW_BYTES, DEFAULT_WINDOW_BYTES = 1 << 30, 65_535
LOOK_S = 0.1

Connect = Callable[[], Awaitable[Streams]]
Response = asyncio.Task[tuple[Head, Body]]


class Request(Protocol):
    """A request of which half the head has been sent."""

    response: Response

    def finish_head(self) -> None: ...

    def send(self, piece: bytes, *, is_last: bool = False) -> None: ...

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait until flow control allows a piece of this size; small bodies need not."""

    def retire_connection(self) -> None:
        """Send no further request on the connection, if the node may close it without notice."""


class Client(Protocol):
    connections: int
    """How many it has opened."""

    async def connect(self) -> object:
        """Open a connection, unless the last one can take another request."""

    async def begin(self, method: str, target: str, fields: Fields) -> Request:
        """Send half a head. `fields` are those of HTTP/1.1, also for framing and WebSockets."""


def _in_background(response: Awaitable[tuple[Head, Body]]) -> Response:
    """Start a task whose failure matters only to a story that still waits for it."""
    task = asyncio.ensure_future(response)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    return task


def _has_ended(writer: asyncio.StreamWriter) -> bool:
    """Ask the kernel whether the node has closed a connection: the event loop may be behind."""
    if writer.is_closing():
        return True
    poll = select.poll()
    poll.register(writer.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))


class Http1Client:
    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._streams: Streams | None = None
        self.connections = 0

    async def connect(self) -> Streams:
        if self._streams is None or _has_ended(self._streams[1]):
            self._streams = await self._connect()
            self.connections += 1
        return self._streams

    async def begin(self, method: str, target: str, fields: Fields) -> Request:
        reader, writer = await self.connect()
        head = written_head(f"{method} {target} HTTP/1.1", [("host", HOST), *fields])
        is_chunked = ("transfer-encoding", "chunked") in fields
        response = self._response(reader)
        return _Http1Request(writer, head, response, self._retire, is_chunked=is_chunked)

    def _retire(self) -> None:
        self._streams = None

    async def _response(self, reader: asyncio.StreamReader) -> tuple[Head, Body]:
        head = await read_head(reader)
        if head.get("connection") == "close":
            self._retire()
        pieces = tunnel_pieces(reader) if head.start == "101" else body_pieces(reader, head)
        return head, Body(pieces)


class _Http1Request:
    def __init__(
        self,
        writer: asyncio.StreamWriter,
        head: bytes,
        response: Awaitable[tuple[Head, Body]],
        retire_connection: Callable[[], None],
        *,
        is_chunked: bool,
    ) -> None:
        self._writer, self._is_chunked = writer, is_chunked
        self.retire_connection = retire_connection
        self._unsent = head[len(head) // 2 :]
        writer.write(head[: len(head) // 2])
        self.response = _in_background(response)

    def finish_head(self) -> None:
        self._writer.write(self._unsent)

    def send(self, piece: bytes, *, is_last: bool = False) -> None:
        self._writer.write(framed(piece, is_chunked=self._is_chunked, is_last=is_last))

    async def wait_for_room(self, size_bytes: int) -> None:
        await self._writer.drain()


class _UnprocessedError(Exception):
    """The node says that it has not processed a request, so the client may repeat it."""


_Events = asyncio.Queue[Head | bytes | Exception]
"""What arrives on a stream; empty bytes are its end."""

_readers: set[asyncio.Task[None]] = set()
"""Keeps the task of a closing connection from the garbage collector."""


class _Http2Connection:
    def __init__(self, streams: Streams, *, returns_window: bool) -> None:
        self._reader, self._writer = streams
        self._returns_window = returns_window
        self._first_window_bytes = DEFAULT_WINDOW_BYTES
        self._window_changes: Counter[int] = Counter()
        self._ended: set[int] = set()
        self.encoder, self._decoder = hpack.Encoder(), hpack.Decoder()
        self.streams: dict[int, _Events] = {}
        self.is_usable = True
        self._is_within_frame = False
        self._postponed = b""
        settings = {frames.SettingsFrame.INITIAL_WINDOW_SIZE: WINDOW_BYTES}
        self._writer.write(PREFACE)
        self.send(frames.SettingsFrame(settings=settings))
        self.send(frames.WindowUpdateFrame(0, window_increment=WINDOW_BYTES))
        self.greeted = asyncio.Event()
        self._reading = asyncio.create_task(self._read())
        _readers.add(self._reading)
        self._reading.add_done_callback(_readers.discard)

    def send(self, frame: frames.Frame) -> None:
        if self._is_within_frame:
            self._postponed += frame.serialize()
        elif not self._writer.is_closing():
            self._writer.write(frame.serialize())

    async def take_window(self, number: int, size_bytes: int) -> None:
        changes = self._window_changes
        while not (self._reading.done() or number in self._ended):
            windows = DEFAULT_WINDOW_BYTES + changes[0], self._first_window_bytes + changes[number]
            if size_bytes <= min(windows):
                changes.subtract({0: size_bytes, number: size_bytes})
                return
            await asyncio.sleep(LOOK_S)
        raise ConnectionResetError("the stream or its connection has ended")

    def send_half(self, frame: frames.Frame) -> None:
        whole = frame.serialize()
        self._writer.write(whole[: len(whole) // 2])
        self._is_within_frame, self._postponed = True, whole[len(whole) // 2 :]

    def send_other_half(self) -> None:
        if self._is_within_frame and not self._writer.is_closing():
            self._writer.write(self._postponed)
        self._is_within_frame = False

    async def _read(self) -> None:
        with suppress(EOFError, OSError):
            while True:
                header = await self._reader.readexactly(FRAME_HEAD_BYTES)
                frame, size_bytes = frames.Frame.parse_frame_header(memoryview(header))
                frame.parse_body(memoryview(await self._reader.readexactly(size_bytes)))
                self._receive(frame)
                if self._returns_window and isinstance(frame, frames.DataFrame) and size_bytes:
                    self.send(frames.WindowUpdateFrame(0, window_increment=size_bytes))
        self.is_usable = False
        self.greeted.set()
        for events in self.streams.values():
            events.put_nowait(EOFError())

    def _receive(self, frame: frames.Frame) -> None:
        events = self.streams.get(frame.stream_id, _Events())
        match frame:
            case frames.SettingsFrame() if "ACK" not in frame.flags:
                self.send(frames.SettingsFrame(flags=["ACK"]))
                self.greeted.set()
                known = self._first_window_bytes
                self._first_window_bytes = frame.settings.get(frame.INITIAL_WINDOW_SIZE, known)
            case frames.WindowUpdateFrame():
                self._window_changes[frame.stream_id] += frame.window_increment
            case frames.PingFrame() if "ACK" not in frame.flags:
                self.send(frames.PingFrame(opaque_data=frame.opaque_data, flags=["ACK"]))
            case frames.HeadersFrame():
                (_, status), *fields = self._decoder.decode(frame.data)
                events.put_nowait(Head(status, [tuple(field) for field in fields]))
            case frames.DataFrame() if frame.data:
                events.put_nowait(frame.data)
            case frames.RstStreamFrame(error_code=code):
                self._ended.add(frame.stream_id)
                events.put_nowait(ConnectionResetError(f"RST_STREAM with code {code}"))
            case frames.GoAwayFrame():
                self.is_usable = False
                for number, each in self.streams.items():
                    if number > frame.last_stream_id:
                        each.put_nowait(_UnprocessedError())
        if "END_STREAM" in frame.flags:
            events.put_nowait(b"")


class Http2Client:
    def __init__(self, connect: Connect, *, scheme: str, returns_window: bool = False) -> None:
        """With `returns_window`, answer each DATA frame with a WINDOW_UPDATE."""
        self._returns_window = returns_window
        self._connect, self._scheme = connect, scheme
        self._connection: _Http2Connection | None = None
        self.connections = 0

    async def connect(self) -> _Http2Connection:
        while self._connection is None or not self._connection.is_usable:
            streams = await self._connect()
            self._connection = _Http2Connection(streams, returns_window=self._returns_window)
            self.connections += 1
            await self._connection.greeted.wait()
        return self._connection

    async def begin(self, method: str, target: str, fields: Fields) -> Request:
        names = {name for name, _ in fields}
        start = [(":method", method)]
        if "upgrade" in names:
            start = [(":method", "CONNECT"), (":protocol", "websocket")]
        start += [(":scheme", self._scheme), (":authority", HOST), (":path", target)]
        only_http1 = {"connection", "upgrade", "sec-websocket-key", "transfer-encoding"}
        request = _Http2Request(
            self,
            [*start, *(field for field in fields if field[0] not in only_http1)],
            has_body=bool(names & {"upgrade", "content-length", "transfer-encoding"}),
        )
        request.open(await self.connect())
        request.response = _in_background(request.receive())
        return request


class _Http2Request:
    response: Response

    def __init__(self, client: Http2Client, fields: Fields, *, has_body: bool) -> None:
        self._client, self._fields, self._has_body = client, fields, has_body
        self._is_head_finished = False
        self._pieces: list[tuple[bytes, bool]] = []

    def open(self, connection: _Http2Connection) -> None:
        """Send on a new stream all that the story has sent so far."""
        self._connection, self._number = connection, 2 * len(connection.streams) + 1
        self._events = connection.streams[self._number] = _Events()
        flags = ["END_HEADERS"] if self._has_body else ["END_HEADERS", "END_STREAM"]
        block = connection.encoder.encode(self._fields)
        connection.send_half(frames.HeadersFrame(self._number, block, flags=flags))
        if self._is_head_finished:
            connection.send_other_half()
        for piece, is_last in self._pieces:
            self._send(piece, is_last=is_last)

    def finish_head(self) -> None:
        self._is_head_finished = True
        self._connection.send_other_half()

    def send(self, piece: bytes, *, is_last: bool = False) -> None:
        self._pieces.append((piece, is_last))
        self._send(piece, is_last=is_last)

    async def wait_for_room(self, size_bytes: int) -> None:
        await self._connection.take_window(self._number, size_bytes)

    def retire_connection(self) -> None:
        """Keep it: a GOAWAY gives notice."""

    def _send(self, piece: bytes, *, is_last: bool) -> None:
        self._connection.send(frames.DataFrame(self._number, piece, flags=["END_STREAM"] * is_last))

    async def receive(self) -> tuple[Head, Body]:
        while isinstance(event := await self._events.get(), _UnprocessedError):
            self.open(await self._client.connect())
        if isinstance(event, Exception):
            raise event
        assert isinstance(event, Head), f"expected a head, got {event!r}"
        return event, Body(self._body())

    async def _body(self) -> AsyncIterator[bytes]:
        while event := await self._events.get():
            if isinstance(event, Exception):
                raise event
            assert isinstance(event, bytes), f"expected data, got {event!r}"
            yield event
