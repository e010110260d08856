"""The state of one HTTP/2 connection, without I/O: frames, streams and flow control (RFC 9113).

The owner of an `Http2Session`, the code that does the I/O, passes the peer's bytes to
`receive_data`, and sends what `data_to_send` returns. Events of a stream are passed to its
`StreamState`. A session can be the server for clients, or the client for backends.

An error in one stream ends that stream with RST_STREAM. An error of the connection raises
`SessionError`, and then GOAWAY is the last frame that `data_to_send` returns.

Against floods, the session counts useless frames and cancelled requests: a peer that sends many of
them costs more than a client that waits for its responses. The owner decides how many are too many.

The receive window of the connection is at least the sum of the windows of its streams. So streams
whose data nobody reads never block the others, and the amount of data that they hold is bounded.
The owner calls `acknowledge` when it has consumed data. A stream starts with a small window, which
grows as its data is consumed, out of a reserve that all streams share.

Numbers such as (6.8) are sections of the RFC. `WINDOW_MAX`, 2**31 - 1, also serves as the highest
stream id, and as the mask that clears the reserved bit. `@c_struct` lets the C fast path, which
serves requests without Python, access attributes of a class as a struct's fields.
"""

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import Final

from meshlb.core.protocols.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    DEFAULT_WINDOW,
    ENABLE_CONNECT_PROTOCOL,
    ENABLE_PUSH,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_HEAD,
    FRAME_HEAD_BYTES,
    GOAWAY,
    HAS_PRIORITY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    MAX_CONCURRENT_STREAMS,
    MAX_FRAME_SIZE,
    MAX_HEADER_LIST_SIZE,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTING,
    SETTINGS,
    TWO_UINT32,
    UINT32,
    WINDOW_MAX,
    WINDOW_UPDATE,
    ErrorCode,
)
from meshlb.core.protocols.http2.hpack import (
    NO_TABLE,
    Decoder,
    Field,
    HpackError,
    TooLongListError,
)
from meshlb.native import c_struct

CONTINUATIONS_MAX: Final = 16
"""The maximum number of CONTINUATION frames in one header list of a client. More of them end the
connection."""

RESPONSE_CONTINUATIONS_MAX: Final = 64
"""The maximum number of CONTINUATION frames in one header list of a server. It is higher because
many requests may share the connection: a list that is too long should fail only its own request."""

ASSUMED_STREAMS_MAX: Final = 100
"""The number of concurrent requests that a server is assumed to allow until it announces one."""

_RESETS_REMEMBERED: Final = 256
"""How many of the streams that this side has reset are remembered, so that frames that were still
in flight for them are ignored.
"""

_FLAGS_OFFSET: Final = 4
"""The offset of the flags in a frame."""

_GOAWAY_PING: Final = b"leaving?"
"""The payload of a PING that follows the first GOAWAY: a client that answers it has seen both."""


class SessionError(Exception):
    """The peer has violated the protocol, and the connection cannot be used any more."""

    def __init__(self, code: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


@c_struct
class StreamState(ABC):
    """The state of one stream. A subclass handles its events.

    Once the stream has ended, the object may be reused for another one.

    Attributes:
        stream_id: the id of the stream; 0 before it has started.
        has_sent_end, has_received_end: whether this side, or the peer, has sent everything.
        send_window: how many bytes the peer would accept.
        receive_window: how many bytes the peer may still send.
        unacknowledged_bytes: the bytes that were consumed, but not yet returned to the peer by a
            WINDOW_UPDATE.
        content_bytes_left: how many bytes of the peer's Content-Length are still to come; -1
            if it has sent no length.
        window_bytes: the full size of the receive window, that is, how many bytes the peer may have
            sent that are not consumed yet.
    """

    __slots__ = (
        "content_bytes_left",
        "has_received_end",
        "has_sent_end",
        "receive_window",
        "send_window",
        "stream_id",
        "unacknowledged_bytes",
        "window_bytes",
    )

    stream_id: int
    send_window: int
    receive_window: int
    window_bytes: int
    unacknowledged_bytes: int
    has_received_end: bool

    def __init__(self) -> None:
        self.stream_id = 0
        self.has_sent_end = self.has_received_end = False
        self.send_window = self.receive_window = 0
        self.unacknowledged_bytes = self.window_bytes = 0
        self.content_bytes_left = -1

    @abstractmethod
    def on_headers(self, fields: list[Field]) -> None:
        """Handle a header list: that of a response, or trailers."""

    @abstractmethod
    def on_data(self, content: bytes, size_bytes: int) -> None:
        """Handle a piece of the body.

        Once it is consumed, pass `size_bytes`, which includes padding, to
        `Http2Session.acknowledge`.
        """

    @abstractmethod
    def on_end(self) -> None:
        """Handle the end of the peer's message."""

    @abstractmethod
    def on_reset(self, code: int, fault: str = "") -> None:
        """Handle the early end of the stream.

        Args:
            code: the error code of the reset, whichever side has sent it.
            fault: the rule that the peer has violated; empty if it has ended the stream itself.
        """


class RequestStream(StreamState):
    """A stream that the peer has started."""

    __slots__ = ()

    @abstractmethod
    def on_request(self, fields: list[Field] | None, *, ended: bool) -> None:
        """Handle the start of a request; `fields` is None if there are too many of them."""


@c_struct
class Http2Session:
    """One HTTP/2 connection.

    Attributes:
        accept: returns the stream object for the next request; None if this side is the client. An
            owner that takes over an existing session sets it to a function of its own.
        completed_reads: a counter that grows with each read that completes a frame, unless a
            header block is left unfinished. The owner uses it to time out stalled frames.
        fields_bytes_max: the largest header list that the peer accepts; infinite without a limit.
        resets: counts the requests that the peer has reset, or has ended by violating the protocol,
            minus those that were answered.
        has_sent_goaway: whether the peer has been told which of its requests is the last one.
        has_settings: whether the peer's first SETTINGS has arrived, so that it speaks HTTP/2.
        has_settings_ack: whether this side is the client, and its settings were acknowledged. The
            owner estimates the round-trip time from when that happens.
        has_received_goaway: whether the peer accepts, or makes, no further requests.
        is_closing: whether the owner is going to close the connection once it is idle. No further
            streams are lent then.
        lent_streams: the number of open streams that are lent to other code, such as the C fast
            path. That code sends and receives their frames, until it calls `take_back`.
        streams: the open streams that are not lent, by id.
        streams_max: the number of concurrent streams that the peer allows.
        useless_frames: counts the frames that advanced no request, such as PING, SETTINGS and
            empty DATA.
    """

    __slots__ = (
        "_block_ends_stream",
        "_block_stream_id",
        "_continuation_count",
        "_decoder",
        "_expected_preface",
        "_has_announced_goaway",
        "_header_block",
        "_initial_send_window",
        "_is_client",
        "_last_data_frame",
        "_last_peer_stream_id",
        "_local_streams_max",
        "_next_stream_id",
        "_out",
        "_owes_table_size",
        "_partial_frame",
        "_peak_send_window",
        "_receive_window",
        "_reset_streams",
        "_send_window",
        "_spare_window_bytes",
        "_unacknowledged_bytes",
        "_window_bytes",
        "_window_bytes_max",
        "accept",
        "completed_reads",
        "fields_bytes_max",
        "has_received_goaway",
        "has_sent_goaway",
        "has_settings",
        "has_settings_ack",
        "is_closing",
        "lent_streams",
        "resets",
        "streams",
        "streams_max",
        "useless_frames",
    )

    _out: bytearray
    """The frames that `data_to_send` returns next."""
    _partial_frame: bytes
    """The received start of an incomplete frame or preface."""
    _expected_preface: bytes
    """The client's preface while it is still expected; otherwise empty."""
    _decoder: Decoder
    streams: dict[int, StreamState]
    _last_data_frame: tuple[int, int, int] | None
    _block_stream_id: int
    """The stream whose header block (`_header_block`) awaits a CONTINUATION; 0 if there is none."""
    _last_peer_stream_id: int
    """The highest stream id that the peer has opened."""
    _next_stream_id: int
    lent_streams: int
    _local_streams_max: int
    """The number of concurrent streams that this side allows."""
    streams_max: int
    completed_reads: int
    resets: int
    useless_frames: int
    _send_window: int
    _initial_send_window: int
    """The peer's SETTINGS_INITIAL_WINDOW_SIZE."""
    _peak_send_window: int
    """The peak of `_send_window`; a WINDOW_UPDATE that sets a new peak counts as useless."""
    _receive_window: int
    _unacknowledged_bytes: int
    """The consumed bytes of all streams that are not yet returned to the connection's window."""
    _window_bytes: int
    """The size of the receive window with which each stream starts."""
    _window_bytes_max: int
    """The size to which the receive window of a stream may grow."""
    _spare_window_bytes: int
    """What is left of the shared reserve out of which the windows of streams grow."""
    fields_bytes_max: float
    has_settings: bool
    has_sent_goaway: bool
    has_received_goaway: bool
    is_closing: bool
    _owes_table_size: bool
    """Whether the next header block has to announce that we use no dynamic HPACK table."""

    def __init__(
        self,
        accept: Callable[[], RequestStream] | None,
        *,
        list_bytes_max: int,
        streams_max: int,
        window_bytes: int,
        window_bytes_max: int = 0,
        spare_window_bytes: int = 0,
    ) -> None:
        """Start a session; `data_to_send` returns the first frames at once.

        Args:
            accept: returns the stream object for the next request; None if this side is the client.
            list_bytes_max: the largest header list that this side accepts.
            streams_max: the number of concurrent requests, whichever side makes them.
            window_bytes: the receive window of a new stream.
            window_bytes_max: the size to which that window may grow, if the stream's data is
                consumed as it arrives.
            spare_window_bytes: by how much the windows of all streams together may grow.
        """
        self.accept = accept
        self._is_client = is_client = accept is None
        self._has_announced_goaway = False
        """Whether `announce_goaway` has sent the first GOAWAY, which refuses no stream yet."""
        self._decoder = Decoder(list_bytes_max=list_bytes_max)
        self._window_bytes = window_bytes
        self._window_bytes_max = window_bytes_max
        self._spare_window_bytes = spare_window_bytes
        # Add one stream's window for data that is consumed, but not yet returned to the peer.
        connection_window = (streams_max + 1) * window_bytes + spare_window_bytes
        self._receive_window = max(connection_window, DEFAULT_WINDOW)
        self._local_streams_max = streams_max
        self._expected_preface = b"" if is_client else PREFACE
        self._partial_frame = b""
        self._header_block = b""
        self._block_ends_stream = False
        self._continuation_count = 0
        self._block_stream_id = 0
        self._initial_send_window = self._send_window = self._peak_send_window = DEFAULT_WINDOW
        self.has_settings = self.has_settings_ack = False
        self._last_data_frame = None
        """The stream id, start and end offset of the latest DATA frame in `_out`; see `send_end`.
        """
        self._last_peer_stream_id = 0
        self._next_stream_id = 1
        self._owes_table_size = True
        self._reset_streams: deque[int] = deque(maxlen=_RESETS_REMEMBERED)
        self._unacknowledged_bytes = 0
        self.fields_bytes_max = math.inf
        self.has_sent_goaway = self.has_received_goaway = self.is_closing = False
        self.streams = {}
        self.streams_max = ASSUMED_STREAMS_MAX
        self.completed_reads = self.lent_streams = self.resets = self.useless_frames = 0

        settings = [(INITIAL_WINDOW_SIZE, window_bytes), (MAX_HEADER_LIST_SIZE, list_bytes_max)]
        if is_client:
            settings.append((ENABLE_PUSH, 0))
        else:
            settings += [(MAX_CONCURRENT_STREAMS, streams_max), (ENABLE_CONNECT_PROTOCOL, 1)]
        self._out = bytearray(PREFACE if is_client else b"")
        self._write_frame(
            SETTINGS, 0, 0, b"".join([SETTING.pack(*setting) for setting in settings])
        )
        if connection_window > DEFAULT_WINDOW:
            self._send_window_update(0, connection_window - DEFAULT_WINDOW)

    @property
    def is_idle(self) -> bool:
        """Whether no stream is open."""
        return not (self.streams or self.lent_streams)

    @property
    def has_had_streams(self) -> bool:
        """Whether the peer has ever opened a stream."""
        return self._last_peer_stream_id > 0

    def take_back(self, stream: StreamState) -> None:
        """Take over one of the `lent_streams` as `stream`, whose `stream_id` is already set."""
        self.lent_streams -= 1
        self._open(stream)

    # Sending

    @property
    def has_frames(self) -> bool:
        """Whether `data_to_send` has anything to return."""
        return bool(self._out)

    def data_to_send(self) -> bytes:
        """Return the frames to send now, and forget them."""
        if not self._out:
            return b""
        frames = bytes(self._out)
        self._out.clear()
        self._last_data_frame = None
        return frames

    def _write_frame(
        self, frame_type: int, flags: int, stream_id: int, payload: bytes | bytearray
    ) -> None:
        self._out += FRAME_HEAD.pack(len(payload) << 8 | frame_type, flags, stream_id)
        self._out += payload

    def send_request(self, stream: StreamState, block: bytes, *, ended: bool) -> None:
        """Send a request on a new stream; `block` is its HPACK-encoded header list."""
        stream.stream_id = self._next_stream_id
        self._next_stream_id += 2
        if self._next_stream_id > WINDOW_MAX:
            # The stream ids are used up (5.1.1), which has the same effect as a GOAWAY.
            self.has_received_goaway = True
        self._open(stream)
        self.send_fields(stream, block, ended=ended)

    def _open(self, stream: StreamState) -> None:
        stream.has_sent_end = False
        stream.send_window = self._initial_send_window
        stream.receive_window = stream.window_bytes = self._window_bytes
        stream.unacknowledged_bytes = 0
        stream.content_bytes_left = -1
        self.streams[stream.stream_id] = stream

    def send_fields(self, stream: StreamState, block: bytes, *, ended: bool) -> None:
        """Send a header list that was encoded by `hpack.encode`."""
        if self._owes_table_size:
            self._owes_table_size = False
            block = NO_TABLE + block
        flags = END_STREAM if ended else 0
        size_max = FRAME_BYTES_MAX
        if len(block) <= size_max:
            self._write_frame(HEADERS, flags | END_HEADERS, stream.stream_id, block)
        else:
            self._write_frame(HEADERS, flags, stream.stream_id, block[:size_max])
            for offset in range(size_max, len(block), size_max):
                flags = END_HEADERS if offset + size_max >= len(block) else 0
                self._write_frame(
                    CONTINUATION, flags, stream.stream_id, block[offset : offset + size_max]
                )
        if ended:
            self._mark_end_sent(stream)

    def sendable_bytes(self, stream: StreamState) -> int:
        """Return how many bytes the peer would accept on `stream` now."""
        return max(0, min(stream.send_window, self._send_window))

    @property
    def connection_send_window(self) -> int:
        """The number of bytes that the peer would accept on all streams together."""
        return self._send_window

    def send_data(self, stream: StreamState, content: bytes | bytearray, *, ended: bool) -> None:
        """Send `content`, which the flow-control windows must allow; see `sendable_bytes`."""
        size = len(content)
        size_max = FRAME_BYTES_MAX
        self._charge_send_window(stream, size)
        if size <= size_max:
            start = len(self._out)
            self._write_frame(DATA, END_STREAM if ended else 0, stream.stream_id, content)
            self._last_data_frame = stream.stream_id, start, len(self._out)
        else:
            for offset in range(0, size, size_max):
                flags = END_STREAM if ended and offset + size_max >= size else 0
                self._write_frame(
                    DATA, flags, stream.stream_id, content[offset : offset + size_max]
                )
        if ended:
            self._mark_end_sent(stream)

    def send_end(self, stream: StreamState) -> None:
        """End the message on `stream`.

        If its last DATA frame is still at the end of the output buffer, set END_STREAM on that
        frame, because Tomcat treats small frames that do not end their stream as an attack.
        """
        stream_id, start, end = self._last_data_frame or (0, 0, 0)
        if stream_id == stream.stream_id and end == len(self._out):
            self._out[start + _FLAGS_OFFSET] |= END_STREAM
            self._mark_end_sent(stream)
        else:
            self.send_data(stream, b"", ended=True)

    def send_message(self, stream: StreamState, block: bytes, content: bytes | bytearray) -> None:
        """Send a header list and a whole body, which must fit the windows; see `sendable_bytes`."""
        size = len(content)
        block_size = len(block)
        if not size or size + block_size > FRAME_BYTES_MAX or self._owes_table_size:
            self.send_fields(stream, block, ended=not size)
            if size:
                self.send_data(stream, content, ended=True)
            return

        # The common case is faster: one HEADERS and one DATA frame, appended at once.
        self._charge_send_window(stream, size)
        self._out += b"".join(
            (
                FRAME_HEAD.pack(block_size << 8 | HEADERS, END_HEADERS, stream.stream_id),
                block,
                FRAME_HEAD.pack(size << 8 | DATA, END_STREAM, stream.stream_id),
                content,
            )
        )
        self._mark_end_sent(stream)

    def _charge_send_window(self, stream: StreamState, size_bytes: int) -> None:
        stream.send_window -= size_bytes
        self._send_window -= size_bytes

    def acknowledge(self, stream: StreamState, size_bytes: int) -> None:
        """Record that `size_bytes` from the peer are consumed, so that it may send more."""
        stream.unacknowledged_bytes += size_bytes
        # Send a WINDOW_UPDATE only for half a window or more, and only if more data can follow.
        if stream.unacknowledged_bytes >= stream.window_bytes >> 1 and not stream.has_received_end:
            increment = stream.unacknowledged_bytes
            if stream.window_bytes < self._window_bytes_max:
                increment += self._enlarge_window(stream)
            stream.receive_window += increment
            self._send_window_update(stream.stream_id, increment)
            stream.unacknowledged_bytes = 0
        self._replenish_connection_window(size_bytes)

    def let_windows_grow(self, window_bytes_max: int) -> None:
        """Set the limit to which the window of a stream may grow from now on."""
        self._window_bytes_max = window_bytes_max

    def _enlarge_window(self, stream: StreamState) -> int:
        """Enlarge the receive window of `stream` out of the reserve, and return by how much.

        Connections with a long round-trip time need a large window.
        """
        increment = min(
            stream.unacknowledged_bytes,
            self._window_bytes_max - stream.window_bytes,
            self._spare_window_bytes,
        )
        stream.window_bytes += increment
        self._spare_window_bytes -= increment
        return increment

    def _replenish_connection_window(self, size_bytes: int, *, at_once: bool = False) -> None:
        """Return bytes to the connection's receive window; WINDOW_UPDATEs are batched."""
        self._unacknowledged_bytes += size_bytes
        threshold_bytes = 1 if at_once else self._window_bytes >> 1
        if self._unacknowledged_bytes >= threshold_bytes:
            self._receive_window += self._unacknowledged_bytes
            self._send_window_update(0, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0

    def _send_window_update(self, stream_id: int, increment: int) -> None:
        self._write_frame(WINDOW_UPDATE, 0, stream_id, UINT32.pack(increment))

    def reset(self, stream: StreamState, code: ErrorCode) -> None:
        """End a stream early; it gets no more events."""
        if stream.stream_id in self.streams:
            stream.has_sent_end = stream.has_received_end = True
            self._remove(stream)
            self._send_rst_stream(stream.stream_id, code)

    def _send_rst_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Send RST_STREAM, and remember the stream, so that its late frames are ignored."""
        self._reset_streams.append(stream_id)
        self._write_frame(RST_STREAM, 0, stream_id, UINT32.pack(code))

    def announce_goaway(self) -> None:
        """Begin a graceful shutdown: ask the client to make no further requests.

        This sends a GOAWAY with the highest possible stream id, and a PING. Requests that are in
        flight are still accepted (6.8). `send_goaway` follows once the client has answered the
        PING.
        """
        self._has_announced_goaway = True
        self._write_frame(GOAWAY, 0, 0, TWO_UINT32.pack(WINDOW_MAX, ErrorCode.NO_ERROR))
        self._write_frame(PING, 0, 0, _GOAWAY_PING)

    def send_goaway(self, code: ErrorCode = ErrorCode.NO_ERROR, *, before: int = 0) -> None:
        """Send GOAWAY, which refuses new streams.

        If `before` is not 0, the stream with that id and all later ones are refused too.
        """
        self.has_sent_goaway = True
        # The ids of a client's streams are odd, so the previous one is lower by 2.
        last_stream_id = max(0, before - 2) if before else self._last_peer_stream_id
        self._write_frame(GOAWAY, 0, 0, TWO_UINT32.pack(last_stream_id, code))

    def _mark_end_sent(self, stream: StreamState) -> None:
        stream.has_sent_end = True
        if self.resets:  # Each completed message makes up for one reset.
            self.resets -= 1
        if stream.has_received_end:
            del self.streams[stream.stream_id]
            if stream.window_bytes > self._window_bytes:
                self._release_extra_window(stream)

    def _remove(self, stream: StreamState) -> None:
        del self.streams[stream.stream_id]
        self._release_extra_window(stream)

    def _release_extra_window(self, stream: StreamState) -> None:
        """Return the extra window of an ended stream to the reserve for other streams."""
        self._spare_window_bytes += stream.window_bytes - self._window_bytes

    # Receiving

    def receive_data(self, chunk: bytes) -> None:
        """Read the next bytes of the peer.

        Raises:
            SessionError: send the rest of `data_to_send`, and close the connection.
        """
        try:
            self._receive_frames(self._partial_frame + chunk if self._partial_frame else chunk)
        except SessionError as error:
            self.send_goaway(error.code)
            raise

    def _receive_frames(self, chunk: bytes) -> None:
        offset = 0
        end = len(chunk)
        if self._expected_preface:
            if end < len(self._expected_preface) and self._expected_preface.startswith(chunk):
                self._partial_frame = chunk
                return
            if not chunk.startswith(self._expected_preface):
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "no connection preface")
            offset = len(self._expected_preface)
            self._expected_preface = b""

        while end - offset >= FRAME_HEAD_BYTES:
            size_and_type, flags, stream_id = FRAME_HEAD.unpack_from(chunk, offset)
            size = size_and_type >> 8
            if size > FRAME_BYTES_MAX:
                raise SessionError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too long")
            payload_start = offset + FRAME_HEAD_BYTES
            if payload_start + size > end:
                break
            offset = payload_start + size
            self._receive_frame(
                size_and_type & 0xFF, flags, stream_id & WINDOW_MAX, chunk[payload_start:offset]
            )

        self._partial_frame = chunk[offset:]
        if offset and not self._block_stream_id:
            self.completed_reads += 1

    @property
    def is_mid_frame_or_headers(self) -> bool:
        """Whether the peer has sent part of something whose rest has to follow without delay.

        That is the preface, a header list, or any frame except DATA of an open stream. Only the
        body of a request or response in progress may arrive slowly.
        """
        if self._block_stream_id:
            return True
        if len(self._partial_frame) < FRAME_HEAD_BYTES or self._expected_preface:
            return bool(self._partial_frame)
        size_and_type, _, stream_id = FRAME_HEAD.unpack_from(self._partial_frame)
        is_data = (size_and_type & 0xFF) == DATA
        return not is_data or (stream_id & WINDOW_MAX) not in self.streams

    def _receive_frame(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> None:
        if self._block_stream_id and (
            frame_type != CONTINUATION or stream_id != self._block_stream_id
        ):
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "a frame within a header block")
        if not self.has_settings:
            if frame_type != SETTINGS or flags & ACK:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            self.has_settings = True
        if frame_type == HEADERS:
            self._receive_headers(flags, stream_id, payload)
        elif frame_type == DATA:
            self._receive_body(flags, stream_id, payload)
        elif frame_type == CONTINUATION:
            self._receive_continuation(flags, payload)
        elif frame_type == WINDOW_UPDATE:
            self._receive_window_update(stream_id, payload)
        elif frame_type == SETTINGS:
            self._receive_settings(flags, stream_id, payload)
        else:
            self.useless_frames += 1
            self._receive_other(frame_type, flags, stream_id, payload)

    # Messages

    def _receive_headers(self, flags: int, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "HEADERS on stream 0")
        if flags & PADDED:
            payload = _unpadded(payload)
        if flags & HAS_PRIORITY:
            if len(payload) < 5:  # The stream dependency has 4 bytes, and the weight one.
                raise SessionError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS lacks its priority fields")
            if UINT32.unpack_from(payload)[0] & WINDOW_MAX == stream_id:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "a stream that depends on itself")
            payload = payload[5:]
        self._block_ends_stream = (flags & END_STREAM) != 0
        if flags & END_HEADERS:
            self._receive_block(stream_id, payload)
        else:
            self._header_block = payload
            self._block_stream_id = stream_id
            self._continuation_count = 0

    def _receive_continuation(self, flags: int, payload: bytes) -> None:
        if not self._block_stream_id:
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")
        self._continuation_count += 1
        frames_max = RESPONSE_CONTINUATIONS_MAX if self._is_client else CONTINUATIONS_MAX
        if self._continuation_count > frames_max:
            raise SessionError(ErrorCode.ENHANCE_YOUR_CALM, "too many CONTINUATION frames")
        self._header_block += payload
        if flags & END_HEADERS:
            stream_id = self._block_stream_id
            self._block_stream_id = 0
            block = self._header_block
            self._header_block = b""
            self._receive_block(stream_id, block)

    def _receive_block(self, stream_id: int, block: bytes) -> None:
        """Decode a complete header block, and pass it to its stream, or start a new stream."""
        fields: list[Field] | None
        size_error = ""
        try:
            fields = self._decoder.decode(block)
        except TooLongListError as error:
            fields = None
            size_error = str(error)
        except HpackError as error:
            raise SessionError(ErrorCode.COMPRESSION_ERROR, str(error)) from None

        ended = self._block_ends_stream
        stream = self.streams.get(stream_id)
        if stream is None:
            self._receive_request(stream_id, fields, ended=ended)
        elif stream.has_received_end:
            self._fail_stream(stream, ErrorCode.STREAM_CLOSED, "HEADERS after END_STREAM")
        elif fields is None:
            self._fail_stream(stream, ErrorCode.ENHANCE_YOUR_CALM, size_error)
        elif not (self._is_client or ended):  # A client's second header block is its trailers.
            self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM")
        else:
            stream.on_headers(fields)
            if ended and stream_id in self.streams:  # The handler may have reset the stream.
                self._mark_end_received(stream)

    def _receive_request(self, stream_id: int, fields: list[Field] | None, *, ended: bool) -> None:
        # Only a server accepts requests, and their ids have to be odd and increasing (5.1.1).
        if self.accept is None or stream_id <= self._last_peer_stream_id or not stream_id & 1:
            self._receive_late_headers(stream_id)
            return
        self._last_peer_stream_id = stream_id
        if self.has_sent_goaway or len(self.streams) + self.lent_streams >= self._local_streams_max:
            self.resets += 1
            self._send_rst_stream(stream_id, ErrorCode.REFUSED_STREAM)
            return
        stream = self.accept()
        stream.stream_id = stream_id
        stream.has_received_end = ended
        self._open(stream)
        stream.on_request(fields, ended=ended)

    def _receive_late_headers(self, stream_id: int) -> None:
        """Handle HEADERS that belong to no open stream, and cannot start one.

        They are ignored if the peer may not have known yet that this side has ended the stream.
        """
        if stream_id in self._reset_streams or (
            self._is_client and not self._is_idle_stream(stream_id)
        ):
            self.useless_frames += 1
            return
        if self._is_client or not stream_id & 1:
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "a stream that the peer may not open")
        raise SessionError(ErrorCode.STREAM_CLOSED, "HEADERS on a closed stream")

    def _receive_body(self, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        content = _unpadded(payload) if flags & PADDED else payload
        self._receive_window -= size
        if self._receive_window < 0:
            raise SessionError(ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the connection window")
        ended = flags & END_STREAM
        if not (content or ended):
            self.useless_frames += 1

        stream = self.streams.get(stream_id)
        if stream is None or stream.has_received_end:
            # Discarded data has used up the connection's window too, so return it.
            self._replenish_connection_window(size)
            if stream is not None:
                self._fail_stream(stream, ErrorCode.STREAM_CLOSED, "DATA after END_STREAM")
            elif self._is_idle_stream(stream_id) or not stream_id:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "DATA on an idle stream")
            elif stream_id not in self._reset_streams:
                self._send_rst_stream(stream_id, ErrorCode.STREAM_CLOSED)
            return

        stream.receive_window -= size
        if stream.receive_window < 0:
            self._replenish_connection_window(size)
            self._fail_stream(
                stream, ErrorCode.FLOW_CONTROL_ERROR, "DATA exceeds the stream window"
            )
            return
        if stream.content_bytes_left >= 0:
            if len(content) > stream.content_bytes_left:
                self._replenish_connection_window(size)
                self._fail_stream(
                    stream, ErrorCode.PROTOCOL_ERROR, "body longer than Content-Length"
                )
                return
            stream.content_bytes_left -= len(content)

        if size:
            stream.on_data(content, size)
        if ended and stream_id in self.streams:
            self._mark_end_received(stream)

    def _mark_end_received(self, stream: StreamState) -> None:
        if stream.content_bytes_left > 0 and not stream.has_sent_end:
            self._fail_stream(stream, ErrorCode.PROTOCOL_ERROR, "body shorter than Content-Length")
            return
        stream.has_received_end = True
        if stream.has_sent_end:
            self._remove(stream)
            if not self._is_client:
                # curl 7 ends an upload that was refused, but notices the refusal only when another
                # frame arrives. So send it a WINDOW_UPDATE.
                self._replenish_connection_window(1, at_once=True)
        stream.on_end()

    def _fail_stream(self, stream: StreamState, code: ErrorCode, fault: str) -> None:
        """End a stream because the peer has violated a rule that concerns only that stream."""
        self.resets += 1
        self.reset(stream, code)
        stream.on_reset(code, fault)

    def _is_idle_stream(self, stream_id: int) -> bool:
        """Return whether the stream has not started yet."""
        is_own_stream = bool(stream_id & 1) is self._is_client  # Clients open the odd ids.
        if is_own_stream:
            return stream_id >= self._next_stream_id
        return stream_id > self._last_peer_stream_id

    # Frames that concern the connection

    def _receive_window_update(self, stream_id: int, payload: bytes) -> None:
        """Enlarge the send window of the connection or of a stream.

        A frame that only returns bytes that we have sent is not counted as useless, even if it
        returns a single byte.
        """
        if len(payload) != 4:
            raise SessionError(ErrorCode.FRAME_SIZE_ERROR, "a malformed WINDOW_UPDATE")
        increment = UINT32.unpack(payload)[0] & WINDOW_MAX
        if not stream_id:
            self._send_window += increment
            if self._send_window > self._peak_send_window:
                self._peak_send_window = self._send_window
                self.useless_frames += 1
            if not increment or self._send_window > WINDOW_MAX:
                code = ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
                raise SessionError(code, "a window increment that is zero or too large")
            return

        stream = self.streams.get(stream_id)
        if stream is None or stream.send_window + increment > self._initial_send_window:
            self.useless_frames += 1
        if stream is not None:
            stream.send_window += increment
            if not increment or stream.send_window > WINDOW_MAX:
                code = ErrorCode.FLOW_CONTROL_ERROR if increment else ErrorCode.PROTOCOL_ERROR
                self._fail_stream(stream, code, "a window increment that is zero or too large")
        elif self._is_idle_stream(stream_id):
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream")

    def _receive_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        if stream_id:
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream other than 0")
        if len(payload) % SETTING.size or (flags & ACK and payload):
            raise SessionError(ErrorCode.FRAME_SIZE_ERROR, "malformed SETTINGS")
        self.useless_frames += 1
        if flags & ACK:
            self.has_settings_ack = self._is_client
            return
        for name, value in SETTING.iter_unpack(payload):
            if name == INITIAL_WINDOW_SIZE:
                self._set_initial_window(value)
            elif name == MAX_FRAME_SIZE:
                # The value is only validated: we never send frames above the default size.
                if not FRAME_BYTES_MAX <= value < 1 << 24:
                    raise SessionError(ErrorCode.PROTOCOL_ERROR, "a frame size that is not allowed")
            elif name == MAX_CONCURRENT_STREAMS:
                self.streams_max = value
            elif name == MAX_HEADER_LIST_SIZE:
                self.fields_bytes_max = value
            elif name in (ENABLE_PUSH, ENABLE_CONNECT_PROTOCOL) and value > 1:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "a setting that is neither 0 nor 1")
        self._write_frame(SETTINGS, ACK, 0, b"")

    def _set_initial_window(self, size_bytes: int) -> None:
        """Apply the peer's SETTINGS_INITIAL_WINDOW_SIZE, also to open streams (6.9.2)."""
        if size_bytes > WINDOW_MAX:
            raise SessionError(ErrorCode.FLOW_CONTROL_ERROR, "a window that is too large")
        increment = size_bytes - self._initial_send_window
        self._initial_send_window = size_bytes
        for stream in self.streams.values():
            stream.send_window += increment
            if stream.send_window > WINDOW_MAX:
                raise SessionError(ErrorCode.FLOW_CONTROL_ERROR, "a window that is too large")

    def _receive_other(self, frame_type: int, flags: int, stream_id: int, payload: bytes) -> None:
        """Handle the remaining frame types. Unknown types are ignored (4.1)."""
        size = len(payload)
        if frame_type == RST_STREAM:
            if size != 4:
                raise SessionError(ErrorCode.FRAME_SIZE_ERROR, "a malformed RST_STREAM")
            if self._is_idle_stream(stream_id) or not stream_id:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on an idle stream")
            stream = self.streams.get(stream_id)
            if stream is not None:
                self.resets += 1
                stream.has_sent_end = stream.has_received_end = True
                self._remove(stream)
                stream.on_reset(UINT32.unpack(payload)[0])
        elif frame_type == PING:
            if size != 8 or stream_id:
                code = ErrorCode.PROTOCOL_ERROR if stream_id else ErrorCode.FRAME_SIZE_ERROR
                raise SessionError(code, "a malformed PING")
            if not flags & ACK:
                self._write_frame(PING, ACK, 0, payload)
            elif (
                self._has_announced_goaway and payload == _GOAWAY_PING and not self.has_sent_goaway
            ):
                self.send_goaway()
        elif frame_type == GOAWAY:
            if size < 8 or stream_id:
                code = ErrorCode.PROTOCOL_ERROR if stream_id else ErrorCode.FRAME_SIZE_ERROR
                raise SessionError(code, "a malformed GOAWAY")
            self.has_received_goaway = True
            if self._is_client:
                self._refuse_streams(after_id=UINT32.unpack_from(payload)[0] & WINDOW_MAX)
        elif frame_type == PRIORITY:
            if size != 5 or not stream_id:
                code = ErrorCode.FRAME_SIZE_ERROR if stream_id else ErrorCode.PROTOCOL_ERROR
                raise SessionError(code, "a malformed PRIORITY")
            if UINT32.unpack_from(payload)[0] & WINDOW_MAX == stream_id:
                raise SessionError(ErrorCode.PROTOCOL_ERROR, "a stream that depends on itself")
        elif frame_type == PUSH_PROMISE:
            raise SessionError(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE, which is not allowed")

    def _refuse_streams(self, *, after_id: int) -> None:
        """End the streams that the server has not processed; they can start elsewhere (6.8)."""
        for stream in [
            stream for stream_id, stream in self.streams.items() if stream_id > after_id
        ]:
            stream.has_sent_end = stream.has_received_end = True
            self._remove(stream)
            stream.on_reset(ErrorCode.REFUSED_STREAM)


def _unpadded(payload: bytes) -> bytes:
    if not payload or payload[0] >= len(payload):
        raise SessionError(ErrorCode.PROTOCOL_ERROR, "the padding is longer than the frame")
    return payload[1 : len(payload) - payload[0]]
