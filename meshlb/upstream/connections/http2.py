"""HTTP/2 to backends: connections that the exchanges of a client share, each with a stream.

An exchange has an `Upstream`, as with HTTP/1.1. Its socket is a `StreamChannel`, which translates
between HTTP/1.1 text and frames, so retries, time-outs and sticky sessions need no second version.
Each `Http2Upstream` is a stream slot: it carries one stream at a time, and counts towards the
connection's limit of concurrent streams. `reuse` decides which client may use a connection.

    Exchange ─ Http2Upstream ─ StreamChannel ─┐
    Exchange ─ Http2Upstream ─ StreamChannel ─┴ SharedConnection ─ backend

When the last exchange on a connection ends, its `Http2Upstream` stays, and represents the
connection in the backend's idle list. Closing that object closes the connection.

No message is buffered as a whole. The text of a request is accepted as far as the backend's
flow-control windows allow. Data from a backend occupies the window of its stream until the client
has taken it; the window of the connection is large enough for all streams, so a slow client does
not hold up others. Many backends, however, have a smaller connection window than their streams
need. Once that is filled by requests that the application does not read, further requests with a
body use another connection.

A backend may change its settings at any time, with immediate effect: it may allow fewer requests,
or none for a while.

`SharedConnection.session` is the connection's HTTP/2 state machine. `receive_frames` feeds it, and
it calls `on_headers`, `on_data` and `on_end` of each `StreamChannel`, which buffers the response.
Then `Http2Upstream.serve` stands in for a socket event, and the HTTP/1.1 code reads the text by
`recv`. Requests go through `StreamChannel.send`; frames are written after the reactor's batch of
events.

The C fast path uses stream slots too. It keeps the state of its own streams, and the state machine
only counts them. Python takes such an exchange over before it handles a frame for it, and takes
over all of them before the connection ends.
"""

import math
import socket
from collections.abc import Hashable
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from meshlb.bounded import Memo
from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX, filter_fields
from meshlb.core.protocols.http.framing import BodyError, ChunkedReader, may_be_response_trailer
from meshlb.core.protocols.http.response import NO_CONTENT, NOT_MODIFIED, ResponseParser
from meshlb.core.protocols.http2.frames import ErrorCode
from meshlb.core.protocols.http2.hpack import Field, encode, list_size
from meshlb.core.protocols.http2.session import Http2Session, SessionError, StreamState
from meshlb.core.protocols.http2.translation import (
    UNKNOWN_LENGTH,
    MalformedMessageError,
    field_list,
    request_fields,
    response_lines,
    trailer_lines,
)
from meshlb.errors import UpstreamError
from meshlb.native import c_struct
from meshlb.net.containment import abort_after_bug
from meshlb.net.reactor import BROKEN, READ, WRITE, Reactor
from meshlb.net.sockets.local_ports import skip_time_wait
from meshlb.net.sockets.tcp import describe, unacked_bytes
from meshlb.net.stream import READ_BYTES, ReactorStream
from meshlb.net.tls.failures import reason_with_backend
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import (
    CUT_OFF_MESSAGE,
    FastPathResponse,
    ResponseReceiver,
    Upstream,
)
from meshlb.upstream.outcome import BackendOutcome

STREAMS_MAX: Final = 100
"""The most exchanges on one connection, if the backend allows that; more open another one."""

WINDOW_BYTES: Final = 256 << 10
"""The initial flow-control window of a stream: how much of a response may wait for the client."""

WINDOW_BYTES_MAX: Final = 2 << 20
"""The limit to which that window grows while the client keeps up, if the backend is far away."""

STREAM_BYTES_PER_S: Final = 32 << 20
"""The throughput for which a stream's window is sized, given the connection's round-trip time.

A client that stops reading holds a whole window in memory, so the windows for near backends stay
small.
"""

SPARE_WINDOW_BYTES: Final = 8 << 20
"""The most bytes by which the windows of one connection may grow together."""

UNACKED_MS_MAX: Final = 30_000
"""A connection normally ends when the backend's machine has acknowledged nothing for this long.

The kernel alone would try for a quarter of an hour, while new exchanges use the same connection.
"""

UNACKED_MID_RESPONSE_MS_MAX: Final = 180_000
"""The limit that applies instead if all responses have begun, as their requests cannot be repeated.

TCP doubles its pauses, so four brief outages can hit every retransmission of the first 30 s.
"""

UNACKED_CHECK_S: Final = 10.0
"""How often a connection checks which of these two limits applies."""

SEND_WINDOW_BYTES_MIN: Final = 16_384
"""The send window that a connection needs before another request with a body may use it."""

_FORWARDED_ERROR_CODES: Final = frozenset(
    (ErrorCode.REFUSED_STREAM, ErrorCode.CANCEL, ErrorCode.ENHANCE_YOUR_CALM)
)
"""The error codes that are passed on to a client that speaks HTTP/2: it may repeat a refused
request, and gRPC maps each of them to a status. All other codes concern only our own connection."""

_BODY_TERMINATORS: Final = (b"0\r\n\r\n", b"\r\n0\r\n\r\n")
"""The terminator of a chunked body, without and with the CRLF that ends the last chunk."""
_TERMINATOR_BYTES_MAX: Final = 7
"""The longest terminator of a chunked body, which needs no window because it has no content."""


class EncodedHead(NamedTuple):
    """The head of a request, encoded for HTTP/2."""

    block: bytes
    """The HPACK-encoded header block."""
    length: int
    """The length of the body, or `UNKNOWN_LENGTH`."""
    fields_bytes: int
    """The size of the header list, as a backend's limit counts it."""
    wants_trailers: bool
    """Whether the client has sent `TE: trailers`."""


class FastPathStream(NamedTuple):
    """A stream on which the fast path has sent a request. C fills the fields in this order."""

    stream_id: int
    send_window: int
    """How many bytes the backend would accept on the stream."""
    receive_window: int
    """How many bytes the backend may still send on the stream."""
    window_bytes: int
    """The full size of the receive window."""
    unacknowledged_bytes: int
    """The bytes that were consumed, but not yet returned to the backend by a WINDOW_UPDATE."""
    has_sent_end: bool
    is_chunked: bool
    left_bytes: int
    """How much of the request body, or of its current chunk, has yet to be sent."""
    is_head_request: bool
    """Whether the method is HEAD."""
    wants_trailers: bool
    """Whether the client has sent `TE: trailers`."""
    last_piece: bytes | None
    """The HTTP/1.1 text that completes the response, if it has arrived before END_STREAM."""
    last_content_bytes: int
    """How many bytes at the end of `last_piece` are body; any bytes before them are the head."""


class HeadEncoder:
    """Encodes the heads for all connections of a pool, and caches them, as clients repeat heads."""

    def __init__(self, scheme: bytes) -> None:
        self._scheme = scheme
        self._cache: Memo[EncodedHead] = Memo()

    def encode(self, head: bytes) -> EncodedHead:
        """Return the HTTP/2 form of the HTTP/1.1 request head `head`."""
        encoded = self._cache.get(head)
        if encoded is None:
            fields, length = request_fields(head, scheme=self._scheme)
            wants_trailers = b"\r\nTE: trailers\r\n" in head
            encoded = EncodedHead(encode(fields), length, list_size(fields), wants_trailers)
            self._cache.keep(head, encoded)
        return encoded


class Http2Upstream(Upstream):
    """A stream slot: carries one exchange at a time on the HTTP/2 connection `shared`."""

    __slots__ = ("_stream", "shared")

    shared: SharedConnection

    is_full_duplex = True  # Both sides of a stream are open from the start.

    def __init__(self, shared: SharedConnection, *, reused: bool) -> None:
        """Occupy a stream slot on `shared`.

        Args:
            shared: a connection that has a free slot.
            reused: whether the connection was open before this request, so that the backend may be
                closing it at this moment.
        """
        self.shared = shared
        self._stream = StreamChannel(shared, self)
        super().__init__(shared.reactor, self._stream, shared.backend, shared.parser)
        self.reused = reused
        shared.occupancy.stream_slots.add(self)

    def open(self, interest: int = READ) -> None:
        """Receive events from the shared connection, and not from the reactor."""
        self._interest = interest

    def _watch(self, interest: int) -> None:
        """Set the events of interest, which the shared connection delivers instead of epoll."""
        if interest != self._interest and not self.closed:
            self._interest = interest
            if interest & WRITE:
                self.shared.stalled.add(self)
            else:
                self.shared.stalled.discard(self)
            self.shared.serve_soon(self)

    def serve(self) -> None:
        """Send and read as on a socket event, then report a failure of the stream, if any.

        A failure is reported only after the client has got the part of the body that is buffered.
        """
        try:
            stream = self._stream
            if stream.fault is None or stream.has_buffered_body:
                while self._interest & WRITE and self._stream.may_send(self.backlog):
                    self.on_event(WRITE)
                if self._interest & READ and self._stream.is_readable:
                    self.on_event(READ)

            # If `_stream` has been replaced, the exchange has ended above.
            if stream.fault is None or self._stream is not stream or stream.has_buffered_body:
                return
            if self._interest & READ and self.client is not None:
                unanswered = stream.is_connection_lost and self._is_unanswered()
                self.client.upstream_failed(self, stream.fault, unanswered=unanswered)
        except Exception:
            abort_after_bug(self)

    @property
    def states_idle_timeout(self) -> bool:
        """True, since GOAWAY makes reuse as safe as a stated idle time-out does.

        A backend that closes the connection says which requests it has not processed.
        """
        return True

    @property
    def may_refuse(self) -> bool:
        """True: the backend may refuse a request by REFUSED_STREAM or GOAWAY."""
        return True

    @property
    def trailers(self) -> bytes:
        """The trailer lines, which in HTTP/2 may also follow a body with a stated length."""
        return self._stream.trailers if self._chunks is None else self._chunks.trailers

    def send_request(self, client: ResponseReceiver, head: bytes) -> bool:
        """Send a request head. `client` is set first, since the stream asks it for trailers."""
        self.client = client
        return super().send_request(client, head)

    def take_back(self, handoff: FastPathStream) -> None:
        """Take over the stream that the C fast path has in this slot; call `resume` afterwards."""
        self._stream.resume(handoff)

    def resume(self, client: ResponseReceiver, *, begun_in: int) -> None:
        """Begin to wait for the response for `client`.

        `begun_in` is ignored: stream ids already rule out that earlier bytes pass for the response.
        """
        super().resume(client, begun_in=-1)

    def resume_response(self, handoff: FastPathResponse, *, wants_plain_body: bool) -> None:
        """Take over a response that the C fast path has begun to forward; call `resume` first."""
        self._stream.resume_response(handoff)
        super().resume_response(handoff, wants_plain_body=wants_plain_body)

    def end_request(self) -> None:
        """End the stream, if the whole of a request body with a Content-Length has been sent."""
        self._stream.end_after_length()

    def count_acks_as_progress(self) -> None:
        """Do nothing: the flow-control windows, not TCP, show the backend's progress."""

    def is_still_usable(self) -> bool:
        """Return whether another exchange can begin here, even one with a body."""
        return self.shared.accepts_bodies

    def end_exchange(self, outcome: BackendOutcome, *, reusable: bool) -> bool:
        """End the exchange, completed or not; return whether this slot can carry another one."""
        self._stream.close()
        self._stream = self._sock = StreamChannel(self.shared, self)
        self.shared.stalled.discard(self)
        self.client = None
        self.backlog = None
        self._chunks = self._scanner = self._held_response = self._streaming_scan = None
        self.is_private = self.has_connection_auth = self.response_started = False
        self.backend.leave(outcome)

        if self.closed or not self.shared.accepts_streams or self.shared.is_over_stream_limit:
            return False
        self.reused = True
        self._interest = READ
        self.progress_at = self._reactor.now
        return True

    def cut_off(self) -> None:
        """Reset the whole connection, as a failover allows the backend no further byte.

        Resetting the stream is not enough: the connection may still hold bytes of this exchange.
        """
        self.shared.cut_off()

    def on_connection_lost(self, reason: str) -> None:
        """Fail the exchange, whose connection has ended."""
        self._stream.is_connection_lost = True
        self._stream.fail(UpstreamError(502, reason, outcome=self.shared.outcome))

    def close_if_idle(self) -> None:
        """Close this slot if it is idle, because the connection accepts no more exchanges."""
        if self.client is None:
            self._close_idle()

    def close(self) -> None:
        """Give up the stream slot; the connection closes with its last slot."""
        if not self.closed:
            super().close()
            self.shared.release_stream_slot(self)


class StreamChannel(StreamState):
    """An HTTP/2 stream that looks like a socket to an HTTP/1.1 backend; see `SocketChannel`.

    `send` turns the HTTP/1.1 text of a request into frames, and `recv` returns the frames of the
    response as HTTP/1.1 text.

    Attributes:
        fault: why there will be no more of the response; None if it continues, or is complete.
        is_readable: whether `recv` has something to return, or there is a fault.
        is_connection_lost: whether the connection has ended without any answer for this stream.
    """

    __slots__ = (
        "_body",
        "_connection",
        "_has_body",
        "_has_final_head",
        "_head",
        "_is_chunked",
        "_is_complete",
        "_is_length_hidden",
        "_request_chunks",
        "_request_left_bytes",
        "_trailers",
        "_upstream",
        "_wants_trailers",
        "_window_used_bytes",
        "fault",
        "is_connection_lost",
        "is_readable",
    )

    def __init__(self, shared: SharedConnection, upstream: Http2Upstream) -> None:
        super().__init__()
        self._connection = shared
        self._upstream = upstream
        # The request
        self._request_chunks: ChunkedReader | None = None
        self._request_left_bytes = 0
        self._wants_trailers = False
        # The response, as far as `recv` has not returned it yet
        self._head = b""
        self._body: list[bytes] = []
        self._window_used_bytes = 0
        """How many received bytes have yet to be returned to the flow-control window."""
        self._trailers = b""
        self._has_final_head = self._has_body = self._is_chunked = self._is_complete = False
        self._is_length_hidden = False
        """Whether Content-Length was removed from the head, so that trailers can follow chunks."""
        self.fault: UpstreamError | None = None
        self.is_readable = self.is_connection_lost = False

    @property
    def has_buffered_body(self) -> bool:
        """Whether a part of the body has arrived that the client can get now."""
        return bool(self._body) and self._has_final_head and not self._awaits_end_stream

    @property
    def _awaits_end_stream(self) -> bool:
        """Whether the whole of a body with a Content-Length has arrived, but not END_STREAM."""
        # `content_bytes_left` is the part of the Content-Length that is still to come.
        return self._has_final_head and not (
            self._is_chunked or self._is_complete or self.content_bytes_left
        )

    @property
    def trailers(self) -> bytes:
        """The trailer lines of the response that a client may get."""
        lines = self._trailers
        return lines and filter_fields(lines, lambda name: not may_be_response_trailer(name))

    # Taking over from the fast path

    def resume(self, handoff: FastPathStream) -> None:
        """Take over a stream on which C has sent the request head, and perhaps more."""
        self.stream_id = handoff.stream_id
        self._connection.session.take_back(self)
        self.send_window = handoff.send_window
        self.receive_window = handoff.receive_window
        self.window_bytes = handoff.window_bytes
        self.unacknowledged_bytes = handoff.unacknowledged_bytes
        self.has_sent_end = handoff.has_sent_end
        self._request_left_bytes = handoff.left_bytes
        if handoff.is_chunked:
            self._request_chunks = ChunkedReader(decode=True)
            self._request_chunks.resume(handoff.left_bytes)
        self._has_body = not handoff.is_head_request
        self._wants_trailers = handoff.wants_trailers

        if handoff.last_piece is not None:
            head_bytes = len(handoff.last_piece) - handoff.last_content_bytes
            # `recv` adds the empty line after the head again.
            self._head = handoff.last_piece[:head_bytes].removesuffix(b"\r\n")
            self._body.append(handoff.last_piece[head_bytes:])
            self._has_final_head = True
            self.content_bytes_left = 0

    def resume_response(self, handoff: FastPathResponse) -> None:
        """Take over a response whose head, and perhaps more, C has forwarded to the client."""
        if not self._has_final_head:  # Otherwise `resume` has already restored this state.
            self._has_final_head = True
            self._is_chunked = handoff.is_chunked
            self.content_bytes_left = UNKNOWN_LENGTH if handoff.is_chunked else handoff.left_bytes

    # The request

    def may_send(self, chunk: bytes | bytearray | None) -> bool:
        """Return whether `send` would not block: it would accept some of `chunk`, or raise."""
        return (
            self.has_sent_end or not self._connection.can_write or self._sendable_bytes(chunk) > 0
        )

    def _sendable_bytes(self, chunk: bytes | bytearray | memoryview | None) -> int:
        """Return how many bytes may be sent now; the terminator of a body needs no window."""
        if self._connection.backlog:  # The socket has yet to take earlier frames.
            return 0
        if chunk is not None and len(chunk) <= _TERMINATOR_BYTES_MAX and chunk in _BODY_TERMINATORS:
            # Within a chunk, or in a body with a Content-Length, the same bytes are content.
            chunks = self._request_chunks
            if chunks is not None and chunks.is_behind_content:
                return len(chunk)
        return self._connection.session.sendable_bytes(self)

    def send(self, chunk: bytes | bytearray | memoryview, /) -> int:
        """Send a request's head on the first call, and then as much body as the windows allow.

        Return how many bytes of `chunk` were accepted, as a socket does.
        """
        if self.fault is not None:
            return len(chunk)  # `serve` reports the fault, and the exchange may then be retried.
        is_lost = not self._connection.can_write and bool(self.stream_id or self._connection.closed)
        if is_lost or self.has_sent_end:
            raise BrokenPipeError("the backend accepts no more of the request")
        if not self.stream_id:  # No stream is open yet, so this is the head.
            self._send_head(bytes(chunk))
            return len(chunk)

        # A chunked body shrinks when it is decoded, so this much of it fits the window too.
        piece = bytes(chunk[: self._sendable_bytes(chunk)])
        if not piece:
            raise BlockingIOError
        if self._request_chunks is None:  # The body has a Content-Length.
            self._request_left_bytes -= len(piece)
            self._send_body(piece, self._trailers_after_length())
            return len(piece)
        try:
            _, ended = self._request_chunks.feed(piece)
        except BodyError as error:
            raise BrokenPipeError(str(error)) from None
        self._send_body(
            self._request_chunks.payload(), self._request_chunks.trailers if ended else None
        )
        return len(piece)

    def _trailers_after_length(self) -> bytes | None:
        """Return the trailers of a request with a Content-Length, once that request has ended.

        Return None before that, and for a chunked request. Empty bytes mean that it has no
        trailers.
        """
        client = self._upstream.client
        if self._request_chunks is not None or self._request_left_bytes > 0 or client is None:
            return None
        return client.trailers_after_length()

    def end_after_length(self) -> None:
        """End a request with a Content-Length, if its whole body has been sent."""
        if self.stream_id and not self.has_sent_end:
            self._send_body(b"", self._trailers_after_length())

    def _send_body(self, content: bytes, trailers: bytes | None) -> None:
        """Send `content`, and end the request with `trailers` unless that is None."""
        session = self._connection.session
        if content:
            session.send_data(self, content, ended=False)
        if trailers:
            session.send_fields(self, encode(field_list(trailers)), ended=True)
        elif trailers is not None:
            session.send_end(self)
        self._connection.write_soon()

    def _send_head(self, head: bytes) -> None:
        """Open the stream and send the request's head, unless the backend cannot accept it."""
        shared = self._connection
        block, length, fields_bytes, self._wants_trailers = shared.head_encoder.encode(head)
        fields_bytes_max = shared.session.fields_bytes_max
        if not shared.accepts_streams:
            reason = "the backend is closing the connection"
            self._fail_unsent(
                UpstreamError(502, reason, is_unprocessed=True, outcome=Reason.BACKEND_CLOSED)
            )
            return
        if fields_bytes > fields_bytes_max:
            # Some servers would end the connection, and with it the client's other requests.
            reason = (
                f"the header list has {fields_bytes} bytes; the backend accepts at most"
                f" {fields_bytes_max:.0f}"
            )
            self._fail_unsent(UpstreamError(431, reason, outcome=Reason.REQUEST_REJECTED))
            return

        if length == UNKNOWN_LENGTH:  # Without a Content-Length, the body arrives in chunks.
            self._request_chunks = ChunkedReader(decode=True)
        self._request_left_bytes = length
        self._has_body = not head.startswith(b"HEAD ")
        trailers = self._trailers_after_length()
        shared.session.send_request(self, block, ended=trailers == b"")
        if trailers:
            self._send_body(b"", trailers)
        shared.write_soon()

    def _fail_unsent(self, fault: UpstreamError) -> None:
        """Fail a request that was not sent at all."""
        self.fault = fault
        self._mark_readable()

    # The response

    def on_headers(self, fields: list[Field]) -> None:
        """Handle the head, an interim head, or the trailers."""
        try:
            if self._has_final_head:
                self._trailers = trailer_lines(fields)
                return
            status, lines, length = response_lines(fields)
        except MalformedMessageError as error:
            self._reset_invalid(f"invalid response: {error}")
            return
        if status < 200:
            self._head += lines + b"\r\n"
        else:
            self._has_final_head = True
            self._has_body = self._has_body and status not in (NO_CONTENT, NOT_MODIFIED)
            self.content_bytes_left = length if self._has_body else 0
            if self._has_body and length != UNKNOWN_LENGTH and self._needs_chunks(lines):
                self._is_length_hidden = True
                lines = filter_fields(lines, b"content-length".__eq__)
            # `recv` completes a final head, with a field for the framing and the empty line.
            self._head += lines
        self._mark_readable()

    def _needs_chunks(self, head: bytes) -> bool:
        """Return whether a client of HTTP/1.1 expects trailers, which only chunks can carry."""
        client = self._upstream.client
        is_expected = self._wants_trailers or b"\r\ntrailer: " in head
        return is_expected and client is not None and not client.wants_plain_body

    def on_data(self, content: bytes, size_bytes: int) -> None:
        """Buffer a piece of the body; `size_bytes` is how much of the window its frame uses."""
        self._window_used_bytes += size_bytes
        if not self._has_final_head:
            self._reset_invalid("invalid response: a body without a head")
            return
        self._body.append(content)
        self._mark_readable()

    def on_end(self) -> None:
        """Handle the end of the response."""
        if self.content_bytes_left > 0 or not self._has_final_head:
            self._reset_invalid("the backend closed before the end of its response")
        else:
            self._is_complete = True
            self._mark_readable()

    def on_reset(self, code: int, fault: str = "") -> None:
        """Fail the exchange: the backend has reset the stream, or violated the protocol."""
        if fault:
            self.fail(UpstreamError(502, f"invalid response: {fault}"))
        elif code == ErrorCode.REFUSED_STREAM:
            reason = "the backend refused the request (REFUSED_STREAM or GOAWAY)"
            self.fail(
                UpstreamError(
                    503, reason, code=code, is_unprocessed=True, outcome=Reason.BACKEND_CLOSED
                )
            )
        else:
            code_name = (
                ErrorCode(code).name if code in ErrorCode.__members__.values() else f"code {code}"
            )
            code_for_client = code if code in _FORWARDED_ERROR_CODES else 0
            # Healthy servers reset a scanner's request with any code, even INTERNAL_ERROR.
            outcome = Reason.BACKEND_CLOSED if self._has_final_head else Reason.REQUEST_REJECTED
            reason = f"the backend has reset the stream: {code_name}"
            self.fail(UpstreamError(502, reason, code=code_for_client, outcome=outcome))

    def _reset_invalid(self, reason: str) -> None:
        """Reset the stream and fail the exchange, because the response is malformed."""
        self._connection.session.reset(self, ErrorCode.PROTOCOL_ERROR)
        self.fail(UpstreamError(502, reason))

    def fail(self, fault: UpstreamError) -> None:
        """Record why there will be no more of the response."""
        if self.stream_id and not self._is_complete and self.fault is None:
            self.fault = fault
            self._mark_readable()

    def _mark_readable(self) -> None:
        self.is_readable = True
        self._connection.serve_soon(self._upstream)

    def recv(self, size_bytes: int, flags: int = 0, /) -> bytes:
        """Return, as HTTP/1.1 text, the part of the response that has arrived since the last call.

        The last piece is held back until the end of the stream. So when an exchange considers a
        response complete, its stream has ended too, and needs no reset.
        """
        self.is_readable = False
        if self._awaits_end_stream:
            raise BlockingIOError

        text = self._head
        self._head = b""
        body = b"".join(self._body)
        self._body.clear()
        if text and self._has_final_head:  # A final head still lacks its framing and empty line.
            text += self._framing_field(len(body)) + b"\r\n"
        if not self._is_chunked:
            text += body
        else:
            if body:
                text += b"%x\r\n%b\r\n" % (len(body), body)
            if self._is_complete:
                text += b"0\r\n%b\r\n" % self._trailers

        if self._window_used_bytes:  # These bytes are consumed now, so the backend may send more.
            self._connection.session.acknowledge(self, self._window_used_bytes)
            self._window_used_bytes = 0
            self._connection.write_soon()
        if not text:
            raise BlockingIOError
        return text

    def _framing_field(self, size_bytes: int) -> bytes:
        """Return the header field that delimits the body; empty if the head needs no such field.

        `size_bytes` is how much of the body has arrived. If more, or trailers, may follow, the
        response becomes chunked.
        """
        if self.content_bytes_left >= 0 and not self._is_length_hidden:
            return b""
        if self._is_complete and not self._trailers:
            return b"Content-Length: %d\r\n" % size_bytes
        self._is_chunked = True
        return b"Transfer-Encoding: chunked\r\n"

    # The rest of the socket's interface

    def fileno(self) -> int:
        """Return -1, as a stream has no descriptor."""
        return -1

    def setsockopt(self, level: int, option: int, value: bytes, /) -> None:
        """Do nothing, as a stream has no options."""

    def shutdown(self, how: int, /) -> None:
        """Do nothing, as the body states its own end."""

    def close(self) -> None:
        """End the exchange; reset the stream unless it has ended."""
        is_open = not (self.has_sent_end and self.has_received_end)
        if self.stream_id and (is_open or not self._is_complete):
            self._connection.occupancy.has_had_reset = True
        if self.stream_id and is_open:
            self._connection.session.reset(
                self, ErrorCode.NO_ERROR if self._is_complete else ErrorCode.CANCEL
            )
            self._connection.write_soon()
        # Return discarded bytes to the window of the connection, which other streams still use.
        if self._window_used_bytes:
            self._connection.session.acknowledge(self, self._window_used_bytes)
            self._window_used_bytes = 0
            self._connection.write_soon()


@c_struct
class Occupancy:
    """The exchanges and the client that use a connection, for the rules of `reuse`."""

    __slots__ = ("has_had_reset", "owner", "spare_slots", "stream_slots")

    stream_slots: set[Http2Upstream]
    """The stream slots of the current exchanges, or the one slot of an idle connection."""
    spare_slots: list[Http2Upstream]
    """Slot objects that are no longer in use, and are kept for further exchanges."""
    owner: Hashable
    """The client for which the connection is reserved, or None."""
    has_had_reset: bool
    """Whether either side has cut a request short."""

    def __init__(self) -> None:
        self.stream_slots = set()
        self.spare_slots = []
        self.owner = None
        self.has_had_reset = False


class SharedConnection(ReactorStream):
    """One HTTP/2 connection to `backend`, which several exchanges share.

    Attributes:
        session: the HTTP/2 state machine.
        has_write_failed: whether a write has failed, so that nothing reaches the backend any more.
            Reading continues, for the responses to requests that the backend has already processed.
        ready: set once the backend accepts requests here, or the connection has ended.
        fault: why the connection has ended; empty before.
        outcome: the reason under which requests that fail with `fault` are counted.
        was_closed_by_backend: whether the backend has ended the connection, and not this node.
        stalled: the stream slots that wait to send more of their requests.
        backlog: the bytes for the backend that the socket has not accepted yet.
    """

    __slots__ = (
        "_opened_at",
        "_slots_to_serve",
        "_unacked_limit_ms",
        "_will_write",
        "_write_timeout",
        "backend",
        "fault",
        "has_write_failed",
        "head_encoder",
        "occupancy",
        "outcome",
        "parser",
        "ready",
        "session",
        "stalled",
        "was_closed_by_backend",
    )

    session: Http2Session
    occupancy: Occupancy
    has_write_failed: bool

    def __init__(
        self,
        reactor: Reactor,
        sock: socket.socket,
        backend: Backend,
        parser: ResponseParser,
        head_encoder: HeadEncoder,
    ) -> None:
        """Take ownership of `sock`, which is connected, and send the preface."""
        super().__init__(reactor, sock)
        self.backend = backend
        self.parser = parser
        self.head_encoder = head_encoder
        self.session = Http2Session(
            None,
            list_bytes_max=RESPONSE_HEAD_BYTES_MAX,
            streams_max=STREAMS_MAX,
            window_bytes=WINDOW_BYTES,
            spare_window_bytes=SPARE_WINDOW_BYTES,
        )
        self._opened_at = trio.current_time()
        self.ready = trio.Event()
        self.fault = ""
        self.outcome = Reason.BACKEND_CLOSED
        self.was_closed_by_backend = self.has_write_failed = False
        self.occupancy = Occupancy()
        self.stalled: set[Http2Upstream] = set()
        self._slots_to_serve: dict[Http2Upstream, None] = {}
        """The stream slots on which `serve` has to be called, as an ordered set."""
        self._unacked_limit_ms = 0
        self._will_write = False
        self._write_timeout: TimeoutError | None = None
        """The error of a write that has found the connection timed out."""
        self.open()
        self.schedule_check(reactor.now + UNACKED_CHECK_S)
        self.write_soon()

    @property
    def reactor(self) -> Reactor:
        """The reactor that the connection belongs to."""
        return self._reactor

    @property
    def accepts_streams(self) -> bool:
        """Whether the backend accepts requests here."""
        return self.can_write and not self.session.has_received_goaway

    @property
    def can_write(self) -> bool:
        """Whether the backend may still receive data."""
        return not (self.closed or self.has_write_failed)

    @property
    def accepts_bodies(self) -> bool:
        """Whether the connection accepts requests, and has enough send window for a body."""
        return self.accepts_streams and self.session.connection_send_window >= SEND_WINDOW_BYTES_MIN

    @property
    def stream_slots_max(self) -> int:
        """How many exchanges the backend allows at a time, by its latest settings."""
        return min(self.session.streams_max, STREAMS_MAX)

    @property
    def is_over_stream_limit(self) -> bool:
        """Whether more stream slots are open than the backend's latest settings allow."""
        return len(self.occupancy.stream_slots) > self.stream_slots_max

    @property
    def has_free_slot(self) -> bool:
        """Whether the connection can carry one more exchange."""
        return self.accepts_bodies and len(self.occupancy.stream_slots) < self.stream_slots_max

    def take_stream_slot(self, *, reused: bool) -> Http2Upstream:
        """Return a stream slot for another exchange; for `reused` see `Http2Upstream`."""
        if not self.occupancy.spare_slots:
            return Http2Upstream(self, reused=reused)
        stream_slot = self.occupancy.spare_slots.pop()
        stream_slot.reused = reused
        self.occupancy.stream_slots.add(stream_slot)
        return stream_slot

    def join(self) -> Http2Upstream:
        """Return a stream slot for another exchange of the client. The C fast path calls this."""
        return self.take_stream_slot(reused=True)

    def keep_as_spare(self, stream_slot: Http2Upstream) -> None:
        """Move a stream slot, other than the connection's last, to `spare_slots` for reuse.

        Creating a new slot for each exchange costs a third more CPU.
        """
        self.occupancy.stream_slots.remove(stream_slot)
        self.occupancy.spare_slots.append(stream_slot)

    def reserve(self, owner: Hashable) -> None:
        """Reserve the connection for the client `owner`, or with None, end the reservation."""
        reserved = self.backend.reserved
        if self.occupancy.owner is not None:
            reserved[self.occupancy.owner].remove(self)
            if not reserved[self.occupancy.owner]:
                del reserved[self.occupancy.owner]
        self.occupancy.owner = owner
        if owner is not None:
            reserved.setdefault(owner, []).append(self)

    # Events from the reactor

    def on_event(self, event: int) -> None:
        """Flush the backlog, then read once."""
        if event & WRITE:
            self.flush()
        if not self.closed and event & (READ | BROKEN):
            self._read()

    def check_deadline(self, now: float) -> None:
        """Set TCP_USER_TIMEOUT only while sent bytes are unacknowledged.

        The kernel counts from their first transmission, even if the option is set later. On an idle
        connection, the option would let one lost keepalive probe end all streams that are silent.
        """
        if self.closed:
            return
        limit_ms = self._choose_unacked_limit_ms()
        if limit_ms and self._unacked_limit_ms == UNACKED_MID_RESPONSE_MS_MAX:
            # By the next check, the short limit would have sent new requests to another connection.
            self.reserve(None)
        with suppress(OSError):  # A Unix socket has no such option.
            self._set_unacked_limit(limit_ms)
            self.schedule_check(now + UNACKED_CHECK_S)

    def _set_unacked_limit(self, limit_ms: int) -> None:
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, limit_ms)
        self._unacked_limit_ms = limit_ms

    def _choose_unacked_limit_ms(self) -> int:
        """Return the value of TCP_USER_TIMEOUT until the next check; 0 sets no limit."""
        has_progress = self.poll_last_delivery() > -math.inf
        if not unacked_bytes(self.sock):
            return 0
        if has_progress:  # No limit passes before the next check, so C can keep its streams.
            return UNACKED_MS_MAX
        if not self.backend.accepts_pinned:  # Its machine may well be gone.
            return UNACKED_MS_MAX
        self._take_over_from_c()  # Only C knows whether the responses on its streams have begun.
        if all(slot.response_started for slot in self.occupancy.stream_slots):
            return UNACKED_MID_RESPONSE_MS_MAX
        return UNACKED_MS_MAX

    def on_drained(self) -> None:
        """Continue with the stalled streams, as the socket has taken the whole backlog."""
        self._slots_to_serve.update(dict.fromkeys(self.stalled))
        self.write_soon()

    def _on_write_error(self, error: OSError) -> None:
        # The kernel reports an error once. To the next read, it looks as if the backend had closed.
        if isinstance(error, TimeoutError):
            self._write_timeout = error
        super()._on_write_error(error)

    def on_broken(self) -> None:
        """Handle a failed write: read on, as responses may have come before the backend closed.

        Uploads end here. A request without a response at the end of the connection has failed.
        """
        self.stop_writing()
        if not self.has_write_failed:
            self.has_write_failed = True
            self._close_idle_slots()
            self._slots_to_serve.update(dict.fromkeys(self.stalled))
            self.write_soon()

    def _read(self) -> None:
        try:
            chunk = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self.broke_off(error)
            return
        if chunk:
            # Python is about to handle these frames, and they may concern streams that C has.
            self._take_over_from_c()
            self.receive_frames(chunk)
        else:
            self.broke_off(None)

    def broke_off(self, error: OSError | None) -> None:
        """Handle a connection that cannot be read any more; None: the backend has closed it."""
        self.was_closed_by_backend = True
        error = error or self._write_timeout
        if error is not None:
            self.outcome = reason_with_backend(error, self.outcome)
        self._fail("the backend closed the connection" if error is None else describe(error))

    def receive_frames(self, chunk: bytes) -> None:
        """Process received bytes that concern none of the streams on the fast path."""
        self.progress_at = self._reactor.now
        session = self.session
        awaits_ack = not session.has_settings_ack
        try:
            session.receive_data(chunk)
        except SessionError as error:
            self.outcome = Reason.BAD_RESPONSE if session.has_settings else Reason.NO_HTTP2
            speaks_http1 = not session.has_settings and chunk.startswith(b"HTTP/1")
            self.send(session.data_to_send())  # Flush any last frames, such as GOAWAY.
            self._fail("it speaks HTTP/1.1" if speaks_http1 else f"HTTP/2: {error}")
            return

        if awaits_ack and session.has_settings_ack:
            # The acknowledgement of our first SETTINGS gives an estimate of the round-trip time.
            round_trip_s = self.progress_at - self._opened_at
            session.let_windows_grow(min(int(STREAM_BYTES_PER_S * round_trip_s), WINDOW_BYTES_MAX))
        if session.has_settings and session.streams_max:
            self.ready.set()
        if session.has_received_goaway:
            self._close_idle_slots()
        elif self.is_over_stream_limit:
            self._close_idle_slots(keep_count=self.stream_slots_max)

        # The frames may have opened a send window for the stalled streams.
        self._slots_to_serve.update(dict.fromkeys(self.stalled))
        self._serve_due_slots()
        if session.has_frames:  # For instance the answer to a PING.
            self.write_soon()

    # The streams

    def _take_over_from_c(self) -> None:
        """Take all exchanges back from the C fast path, because their state is needed here."""
        if self.session.lent_streams:  # The number of open streams that C has.
            self._reactor.leave_fast_path(self.fd)

    def serve_soon(self, upstream: Http2Upstream) -> None:
        """Call `upstream.serve` after the current frames, or else after this batch of events."""
        self._slots_to_serve[upstream] = None
        self.write_soon()

    def _serve_due_slots(self) -> None:
        """Serve all stream slots that are due, including those that become due meanwhile."""
        while self._slots_to_serve:
            due = self._slots_to_serve
            self._slots_to_serve = {}
            for upstream in due:
                upstream.serve()

    def write_soon(self) -> None:
        """Write the pending frames once all events of this batch have been handled."""
        if not self._will_write:
            self._will_write = True
            self._reactor.call_after_batch(self._write_after_batch)

    def _write_after_batch(self) -> None:
        self._will_write = False
        self._serve_due_slots()
        frames = self.session.data_to_send()
        if frames and self.can_write:
            self.send(frames)

    # The end

    def release_stream_slot(self, upstream: Http2Upstream) -> None:
        """Forget the closed stream slot `upstream`; close the connection after the last slot."""
        self.occupancy.stream_slots.discard(upstream)
        self.stalled.discard(upstream)
        if not (self.occupancy.stream_slots or self.closed):
            self.session.send_goaway()
            self.send(self.session.data_to_send())
            self.close()

    def _close_idle_slots(self, *, keep_count: int = 0) -> None:
        """Close idle stream slots that can carry no more exchanges, until `keep_count` are left."""
        self._take_over_from_c()  # Slots that C uses have no `client`, and would seem idle.
        for upstream in list(self.occupancy.stream_slots):
            if len(self.occupancy.stream_slots) <= keep_count:
                break
            upstream.close_if_idle()

    def _fail(self, reason: str) -> None:
        """End the connection, and with it all exchanges in progress."""
        self._take_over_from_c()
        if self.closed:
            return
        self.fault = reason
        self.close()
        self._close_idle_slots()
        for upstream in list(self.occupancy.stream_slots):
            upstream.on_connection_lost(reason)
        self._serve_due_slots()

    def cut_off(self) -> None:
        """Reset the connection, and fail its exchanges."""
        self.reset_on_close()
        self._fail(CUT_OFF_MESSAGE)

    def abort(self) -> None:
        """End at once, after a handler has raised."""
        self._fail("internal error in this node")

    def close(self) -> None:
        """Close the connection; the caller has to notify the streams."""
        if not self.closed:
            if self._unacked_limit_ms == UNACKED_MID_RESPONSE_MS_MAX:
                self._set_unacked_limit(UNACKED_MS_MAX)  # The kernel retransmits after a close too.
            skip_time_wait(self._sock)
            super().close()
            self.reserve(None)
            self.occupancy.spare_slots.clear()
            self.ready.set()
