"""Serves a client's HTTP/2 connection: many requests at a time, each with an exchange of its own.

Owns the socket and the bytes that wait for the client; the `Http2Session` owns frames and windows.
A request is translated into an HTTP/1.1 head (see `core.protocols.http2`) and is then like any
other: the `Exchange` that its stream holds decides what it means and which backend answers it.

No body is buffered completely. A client's bytes count against its window until the backend has
taken them, and a backend's bytes wait for the client's window, while the backend is not read.

A request that is cancelled in the same read in which it arrived is not even begun. Requests that a
client cancels later, and frames without effect, are limited by an `Allowance`.
"""

import math
import os
from base64 import b64encode
from typing import Final, cast

import structlog

from meshlb.core.affinity.router import Decision
from meshlb.core.protocols.fields import MEMO_KEY_BYTES_MAX
from meshlb.core.protocols.framing import CHUNKED, NONE
from meshlb.core.protocols.hpack import Field, encode
from meshlb.core.protocols.http2 import (
    OPENS_WEBSOCKET,
    MalformedMessageError,
    field_list,
    request_head,
    trailer_lines,
)
from meshlb.core.protocols.http2_session import (
    ErrorCode,
    Http2Session,
    RequestStream,
    SessionError,
)
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.core.protocols.request import RequestHead
from meshlb.core.protocols.response import ResponseHead
from meshlb.errors import DownstreamError
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.proxy.client_connection import ClientConnection, RenderAnswer
from meshlb.proxy.context import ListenerContext
from meshlb.proxy.exchange import Exchange
from meshlb.proxy.guards import Admission, Farewell, Guards, admission_of
from meshlb.proxy.http2_allowance import Allowance
from meshlb.proxy.http2_departure import Departure
from meshlb.proxy.http2_tunnel import StreamPipe, pipe_to_tunnel
from meshlb.proxy.leftover import Leftover
from meshlb.proxy.request_state import DECIDING, RequestState
from meshlb.upstream.backend import Backend
from meshlb.upstream.connection import Upstream

STREAMS_MAX: Final = 128
"""The most requests of one client at a time; any other is refused, and the client may retry."""

WINDOW_BYTES: Final = 64 << 10
"""How much of a new body a client may send before the backend has taken it.

The connection's window has room for all of them, so that no stream blocks another.
"""

WINDOW_BYTES_MAX: Final = 1 << 20
"""The limit once the body flows: on a line with high latency, the window limits the speed."""

SPARE_WINDOW_BYTES: Final = 4 << 20
"""The most bytes by which the windows of all bodies of a client may grow together."""

BACKLOG_BYTES_MAX: Final = 64 << 10
"""The most buffered bytes of one response; beyond that, its backend is not read."""

TURN_BYTES_MAX: Final = 256 << 10
"""How much one client gets before others have their turn."""

HEADS_MAX: Final = 128
"""The most header lists whose requests a connection caches; a full cache is emptied."""

UNREAD_BYTES_MAX: Final = 1 << 20
"""The most frame bytes that a client has yet to take; beyond that, its requests are not read."""

log = structlog.get_logger()


class Http2Connection(ReactorStream):
    """One client that speaks HTTP/2.

    Attributes:
        asking: requests that have arrived in the current read, with their streams.
        ends: the addresses that a PROXY header gave; None: those of this connection.
        secure: the client speaks TLS, with this node or with the proxy in front of it.
    """

    __slots__ = (
        "_allowance",
        "_completed",
        "_departure",
        "_head_due_at",
        "_heads",
        "_spare",
        "_will_write",
        "_writers",
        "asking",
        "client",
        "context",
        "ends",
        "secure",
        "session",
    )

    def __init__(
        self,
        context: ListenerContext,
        sock: SocketChannel,
        client: str,
        ends: AddressPair | None,
        begun: bytes = b"",
    ) -> None:
        """Own `sock`, from whose client `begun` has already arrived."""
        super().__init__(context.reactor, sock)
        self.context = context
        self.client = client.encode()
        self.ends = ends
        self.secure = context.has_tls or (ends is not None and ends.secure)
        self.session = Http2Session(
            self._new_stream,
            list_bytes_max=context.head_bytes_max,
            streams_max=STREAMS_MAX,
            window_bytes=WINDOW_BYTES,
            window_bytes_max=WINDOW_BYTES_MAX,
            spare_window_bytes=SPARE_WINDOW_BYTES,
        )
        self.asking: list[tuple[Http2Stream, RequestHead]] = []
        self._completed = -1
        """The value of `Http2Session.completed` when `_head_due_at` was set."""
        self._allowance = Allowance(self.progress_at)
        self._head_due_at = math.inf
        """The deadline for the rest of a head or frame; see `Http2Session.is_amid_head`."""
        self._departure = Departure()
        self._heads: dict[int, tuple[list[Field], bool, bytes]] = {}
        self._spare: list[Http2Stream] = []
        self._writers: list[Http2Stream] = []
        self._will_write = False
        self.check_at(self.progress_at + context.recheck_s)
        self.open()
        if begun:
            self._receive(begun)
        if not self.closed:
            self.write_soon()

    # Events from the reactor

    def on_drained(self) -> None:
        """Continue with the streams, because the client has taken everything."""
        self.watch_reading(True)
        self._write()

    def on_broken(self) -> None:
        """End all requests, because the client has disconnected."""
        for stream in self.streams:
            stream.exchange.client_left()
        self.abort()

    def check_deadline(self, now: float) -> float | None:
        """Act on the time-outs of each request, and of a client without one."""
        for stream in self.streams:
            stream.exchange.keep_up(now)
            if not stream.closed and now >= stream.due_at():
                stream.time_out()
        self._drop_spare()
        if self.closed:
            return None
        if now >= self._head_due_at:
            self.session.send_goaway()
            self._end("a head took too long", status=408)
            return None
        if now >= self.progress_at + self.context.timeouts.idle_s:
            if self.backlog:
                self.close()
                return None
            if not self.session.streams:
                self.drain()
        self._departure.go_on(self, now)
        return now + self.context.recheck_s

    @property
    def streams(self) -> "list[Http2Stream]":
        """The current streams, as a copy, because some may end during an iteration."""
        return cast("list[Http2Stream]", list(self.session.streams.values()))

    # Reading from the client

    def received(self, chunk: bytes) -> None:
        """Process received bytes. The end of the client's stream also ends its requests."""
        if not chunk:
            self.on_broken()
            return
        self.progress_at = self._reactor.now
        self._receive(chunk)

    def _receive(self, chunk: bytes) -> None:
        session = self.session
        try:
            session.receive_data(chunk)
        except SessionError as error:
            self.context.listener_counters.malformed += 1
            self._end(str(error))
            return
        if session.is_amid_head:
            self._time_head()
        else:
            self._head_due_at = math.inf
        if self.asking:
            self._begin_exchanges()
        if self.closed:
            return
        if flood := self._allowance.flood_of(session, self._reactor.now):
            self.context.listener_counters.floods += 1
            session.send_goaway(ErrorCode.ENHANCE_YOUR_CALM)
            self._end(f"a flood of {flood}")
        elif session.has_received_goaway and not session.streams:
            self.close()
        else:
            self.write_soon()
            if self.backlog and len(self.backlog) > UNREAD_BYTES_MAX:
                self.watch_reading(False)

    def _time_head(self) -> None:
        """Give the client `timeouts.head` to complete a head or frame that it has begun."""
        completed = self.session.completed
        if completed != self._completed or self._head_due_at == math.inf:
            self._completed = completed
            self._head_due_at = self._reactor.now + self.context.timeouts.head_s
            self.check_at(self._head_due_at)

    def _begin_exchanges(self) -> None:
        """Begin the requests that were not cancelled; parts of their bodies may already be here."""
        asking, self.asking = self.asking, []
        for stream, request in asking:
            if not stream.closed:
                stream.exchange.serve(request)

    def log_violation(self, reason: str, *, status: int = 400) -> None:
        """Log that a client violates the protocol; `status` is the equivalent in HTTP/1.1."""
        self.context.failure_log.about_client(
            self.client.decode(), f"HTTP/2: {reason}", status=status, now=self._reactor.now
        )

    def _end(self, reason: str, *, status: int = 400) -> None:
        """Send the session's last frames, and close the connection."""
        self.log_violation(reason, status=status)
        self.send(self.session.data_to_send())
        self.close()

    def _new_stream(self) -> RequestStream:
        return self._spare.pop() if self._spare else Http2Stream(self)

    def recycle(self, stream: "Http2Stream") -> None:
        """Keep `stream`, which has finished, for another request while the client sends some."""
        self._spare.append(stream)

    def _drop_spare(self) -> None:
        spare, self._spare = self._spare, []
        for stream in spare:
            stream.close()

    # Writing to the client

    def write_soon(self) -> None:
        """Write pending frames once all events of this batch have been handled."""
        if not self._will_write:
            self._will_write = True
            self._reactor.call_after_batch(self._write_after_batch)

    def _write_after_batch(self) -> None:
        self._will_write = False
        if not self.closed:
            try:
                self._write()
            except Exception:
                log.exception("a client's HTTP/2 connection failed")
                self.abort()

    def write_of(self, stream: "Http2Stream") -> None:
        """Write as `write_soon`, including `stream`, which now has something to send."""
        stream.is_writing = True
        self._writers.append(stream)
        self.write_soon()

    def _write(self) -> None:
        if self._writers and not self.backlog:
            left_bytes = TURN_BYTES_MAX
            talking, self._writers = self._writers, []
            for index, stream in enumerate(talking):
                if left_bytes <= 0:  # The others are first in the next turn.
                    self._writers = talking[index:] + self._writers
                    break
                left_bytes -= stream.write(left_bytes)
                stream.is_writing = bool(stream.backlog) and not stream.closed
                if stream.is_writing:  # Its windows are full, or it has too much for one turn.
                    self._writers.append(stream)
            if left_bytes <= 0:
                self.write_soon()
        frames = self.session.data_to_send()
        if frames and self.send(frames):
            self.progress_at = self._reactor.now
        if not (self.closed or self.session.streams or self.backlog):
            if self.session.has_sent_goaway:
                self.close()
            elif self.is_leaving:
                self._departure.go_on(self, self._reactor.now)

    # Heads

    def head_of(self, fields: list[Field], *, has_body: bool) -> bytes:
        """Return the HTTP/1.1 head that is equivalent to `fields`.

        A client that repeats a request sends the same block, for which the decoder returns the same
        list. The list's identity is therefore the key; it stays unique while the list is held here.

        Raises:
            MalformedMessageError, DownstreamError: see `request_head`.
        """
        known = self._heads.get(id(fields))
        if known is not None and known[1] is has_body:
            return known[2]
        if OPENS_WEBSOCKET in fields:
            key = b64encode(os.urandom(16))
            return request_head(fields, has_body=has_body, websocket_key=key)
        head = request_head(fields, has_body=has_body, websocket_key=b"")
        if len(head) <= MEMO_KEY_BYTES_MAX:
            if len(self._heads) >= HEADS_MAX:
                self._heads.clear()
            self._heads[id(fields)] = fields, has_body, head
        return head

    def block_of(self, response: ResponseHead) -> bytes:
        """Return the HTTP/2 head of `response`, cached because responses repeat."""
        blocks = self.context.http2_blocks
        block = blocks.get(response.kept)
        if block is None:
            block = encode([(b":status", b"%d" % response.status), *field_list(response.forward)])
            blocks.keep(response.kept, block)
        return block

    # Changes of the guards

    def review(self, guards: Guards) -> None:
        """End the connection if `guards` would refuse the client; responses in progress may end."""
        if guards.admit_connection(self.admission()):
            for stream in self.streams:
                stream.review(guards)
            return
        self._departure.has_begun = True
        self.session.send_goaway()
        self.write_soon()
        for stream in self.streams:
            stream.end_tunnel()
        Farewell(self._reactor, self.cut)

    def admission(self, state: RequestState | None = None) -> Admission:
        """Return what guards check: facts about the client, and about a stream's request."""
        return admission_of(self.context, self.client, self._sock, secure=self.secure, state=state)

    # The end of the connection

    @property
    def is_leaving(self) -> bool:
        """Whether the connection ends as soon as the client has no request in progress."""
        return self._departure.has_begun

    def has_asked_since(self, at: float) -> bool:
        """Return whether a request that arrived after `at` is in progress."""
        return any(stream.exchange.state.asked_at > at for stream in self.streams)

    def asked_before(self, at: float) -> bool:
        """Return whether a request that arrived before `at`, or its response, is in progress."""
        if any(stream.exchange.state.asked_before(at) for stream in self.streams):
            return True
        return self.progress_at <= at and not self.closed and self.owed_bytes > 0

    def drain(self) -> None:
        """End the connection as soon as no request would fail."""
        self._departure.begin(self, self._reactor.now)

    def park(self) -> None:
        """End soon: another process takes requests from now on, but cannot take this connection."""
        self._departure.is_urgent = True
        self.drain()

    def cut(self) -> None:
        """End immediately because the node stops. An unfinished response must not look complete."""
        for stream in self.streams:
            stream.abort()
        if not self.closed:
            self.session.send_goaway()
            self.send(self.session.data_to_send())
        self.close()

    def close(self) -> None:
        """Close the connection, and release what its streams hold."""
        if not self.closed:
            super().close()
            self.context.forget(self)
            for stream in self.streams:
                stream.close()
            self._drop_spare()

    @property
    def is_deciding(self) -> bool:
        """Whether a request waits for the cluster's decision or for a backend."""
        return any(stream.exchange.state.phase is DECIDING for stream in self.streams)


class Http2Stream(RequestStream, ClientConnection):
    """One request and its response. The object is reused, which is cheaper than a new one.

    Attributes:
        closed: nothing more is done for this request.
        is_writing: the stream is on the connection's list of those with something to send.
    """

    __slots__ = (
        "_block",
        "_connection",
        "_flowing",
        "_held",
        "_held_bytes",
        "_is_answered",
        "_is_chunked",
        "_is_complete",
        "_last_block",
        "_leftover",
        "_pipe",
        "_trailers",
        "backlog",
        "client",
        "closed",
        "ends",
        "exchange",
        "fd",
        "is_writing",
        "progress_at",
        "secure",
        "uploading",
    )

    def __init__(self, connection: Http2Connection) -> None:
        super().__init__()
        self._connection = connection
        self.client = connection.client
        self.ends = connection.ends
        self.secure = connection.secure
        self.fd = connection.fd
        self.progress_at = connection.progress_at
        self.backlog: bytearray | None = None
        self.closed = False
        self.is_writing = self.uploading = False
        self._block = self._last_block = b""
        self._is_answered = self._is_complete = False
        self._pipe: StreamPipe | None = None
        self._expect_body()
        self.exchange = Exchange(connection.context, self)

    def _expect_body(self) -> None:
        """Forget the body of an earlier request."""
        self._leftover: Leftover | None = None
        self._flowing = False
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._is_chunked = False
        self._trailers = b""

    # The request

    def on_request(self, fields: list[Field] | None, *, ended: bool) -> None:
        """Handle the request's header list; None: it was too long."""
        connection = self._connection
        context = connection.context
        self.progress_at = connection.progress_at
        self._is_answered = self._is_complete = False
        self.uploading = not ended
        if not ended:
            self._expect_body()
        if context.parking:
            self._reset(ErrorCode.REFUSED_STREAM)  # The client may send it again elsewhere.
            return
        try:
            if fields is None:
                raise DownstreamError(431, "HTTP/2: the header list is too long")
            request = context.http2_parser.parse(connection.head_of(fields, has_body=not ended))
            if ended and request.body.kind is not NONE:
                raise MalformedMessageError(
                    "Content-Length announces a body, but the stream ended without one"
                )
        except MalformedMessageError as error:
            context.listener_counters.malformed += 1
            connection.log_violation(str(error))
            self._reset(ErrorCode.PROTOCOL_ERROR)
            return
        except DownstreamError as refusal:
            self.exchange.reject_head(refusal)
            return
        if not ended:
            self.uploading = request.body.kind is not NONE
            self._is_chunked = request.body.kind is CHUNKED
            if not self._is_chunked and not request.upgrade:
                self.stated_bytes = request.body.length
        connection.asking.append((self, request))

    def on_data(self, content: bytes, size_bytes: int) -> None:
        """Handle a piece of the body, which takes up `size_bytes` of the window."""
        self.progress_at = self._connection.progress_at
        if self._pipe is not None:
            self._pipe.forward(content, size_bytes)
        elif self._leftover is not None:
            if self._leftover.receive(size_bytes, self.progress_at):
                self.acknowledge(size_bytes)
            elif self._is_answered:
                self._reset(ErrorCode.NO_ERROR)
        else:
            if self._is_chunked:
                content = b"%x\r\n%b\r\n" % (len(content), content) if content else b""
            self._held.append(content)
            self._held_bytes += size_bytes
            if self._flowing:
                self.read_body()

    def on_headers(self, fields: list[Field]) -> None:
        """Handle the trailers after the body."""
        if self._is_chunked and self._leftover is None:
            try:
                self._trailers = trailer_lines(fields)
            except MalformedMessageError:
                self.exchange.client_left()
                self._reset(ErrorCode.PROTOCOL_ERROR)

    def on_end(self) -> None:
        """Handle the end of the request."""
        if self._pipe is not None:
            self._pipe.end()
        elif self._flowing and self._leftover is None:
            self.read_body()

    def on_reset(self, code: int, fault: str = "") -> None:
        """End the request, because the client has cancelled it or violated the protocol."""
        if fault:
            self._connection.log_violation(fault)
        if not self.closed:
            self.exchange.client_left()
            self.close()

    def read_body(self) -> None:
        """Pass the body on as it arrives, because a backend has the head."""
        self._flowing = True
        if not self.uploading:
            return
        content, size_bytes = b"".join(self._held), self._held_bytes
        self._held.clear()
        self._held_bytes = 0
        self.uploading = not self.has_received_end
        if self._is_chunked and not self.uploading and self._leftover is None:
            content += b"0\r\n%b\r\n" % self._passed_trailers()
        if content and self.exchange.takes_body(len(content)):
            self._flowing = self.exchange.send_body(content)
        self.acknowledge(size_bytes)

    def _passed_trailers(self) -> bytes:
        """Return the trailers that the backend may get, each with its CRLF."""
        return b"".join(
            line + b"\r\n"
            for line in self._trailers.split(b"\r\n")[:-1]
            if self.exchange.takes_trailer(line.partition(b":")[0])
        )

    def acknowledge(self, size_bytes: int) -> None:
        """Reopen the client's window by bytes that are no longer buffered here."""
        connection = self._connection
        if size_bytes and not connection.closed:
            connection.session.acknowledge(self, size_bytes)
            connection.write_soon()

    def owes_body(self) -> bool:
        """Return whether the client owes more of the body."""
        return self.uploading and not self.has_received_end

    def watch_reading(self, wanted: bool) -> None:
        """Resume or pause taking the body; the stream's window then limits the client."""
        self._flowing = wanted

    def give_up_body(self) -> None:
        """Discard the rest of the request's body."""
        self._leftover = Leftover(self._connection.context.reactor.now, is_missing=True)
        self._held.clear()
        size_bytes, self._held_bytes = self._held_bytes, 0
        self.acknowledge(size_bytes)

    # The response

    def write_interim(self, response: ResponseHead) -> None:
        """Forward a 1xx response, unless the client has yet to take earlier frames."""
        connection = self._connection
        if connection.backlog:
            return
        connection.session.send_fields(self, connection.block_of(response), ended=False)
        connection.write_soon()

    def write_head(self, response: ResponseHead, added: bytes, body: bytes) -> bool:
        """Begin the response, with `added` fields and the first part of its body; see `send`."""
        self._block = self._connection.block_of(response)
        if added:
            self._block += encode(field_list(added))
        return self.send(body)

    def send(self, chunk: bytes) -> bool:
        """Queue a piece of the body for the next turn. Return False to pause the backend."""
        if self.closed:
            return False
        if not self.is_writing:
            self._connection.write_of(self)
        if self.backlog is None:
            self.backlog = bytearray(chunk)
        else:
            self.backlog += chunk
        return len(self.backlog) < BACKLOG_BYTES_MAX

    def write_trailers(self, lines: bytes) -> None:
        """End the response with these trailer fields."""
        self._last_block = encode(field_list(lines))

    def end_response(self) -> None:
        """Finish the response, which is complete."""
        self._is_complete = True
        if self.uploading:
            self.give_up_body()
        if not self.is_writing:
            self._connection.write_of(self)

    def write_answer(self, status: int, say: RenderAnswer, *, goes_on: bool) -> bytes:
        """Send a complete response of this node's own."""
        head, _, body = say(close=False).partition(b"\r\n\r\n")
        lines = head.partition(b"\r\n")[2] + b"\r\n"
        self._block = encode([(b":status", b"%d" % status), *field_list(lines)])
        self.send(body)
        self.end_response()
        return b""

    def write(self, size_bytes: int) -> int:
        """Pass the session what the windows allow, up to `size_bytes`. Return how much that was.

        The head counts towards it, but is sent in any case.
        """
        if self._is_answered or self.closed:
            return 0
        session, backlog = self._connection.session, self.backlog or bytearray()
        size = min(len(backlog), size_bytes, session.room(self)) if backlog else 0
        written = size + len(self._block)
        has_last = self._is_complete and not self._last_block
        if size:
            self.progress_at = self._connection.context.reactor.now
        if self._block:
            block, self._block = self._block, b""
            if has_last and size == len(backlog):
                session.send_message(self, block, backlog)
                self.backlog = None
                self._finish()
                return written
            session.send_fields(self, block, ended=False)
        if size < len(backlog):
            if size:
                session.send_data(self, backlog[:size], ended=False)
                del backlog[:size]
            return written
        if backlog or has_last:
            session.send_data(self, backlog, ended=has_last)
            self.backlog = None
        if self._is_complete:
            if self._last_block:
                session.send_fields(self, self._last_block, ended=True)
                self._last_block = b""
            self._finish()
        elif size and self._pipe is not None:
            self._pipe.watch_reading(True)
        elif size:
            self.exchange.drained()
        return written

    def _finish(self) -> None:
        """Finish the stream, because the session has the whole response.

        Some clients lose it if the stream is reset while they still send (RFC 9113 8.1), so the
        rest of their body is read for a while.
        """
        self._is_answered = True
        if not self.has_received_end:
            self.give_up_body()
            self._connection.check_at(self.due_at())
        elif self._pipe is not None or self.exchange.state.phase is DECIDING:
            self.close()
        else:
            self._connection.recycle(self)

    def due_at(self) -> float:
        """Return when to call `time_out`."""
        if self._is_answered and self._leftover is not None:
            return self._leftover.due_at(self.progress_at)
        return self.exchange.due_at()

    def time_out(self) -> None:
        """End the request, because the time from `due_at` has come."""
        if self._is_answered:
            self._reset(ErrorCode.NO_ERROR)
        else:
            self.exchange.time_out()

    def challenged(self, request: RequestHead) -> None:
        """Make the client use HTTP/1.1, because its HTTP/2 requests share a connection."""
        self._reset(ErrorCode.HTTP_1_1_REQUIRED)

    # Upgrades and tunnels

    def switch_protocols(
        self, response: ResponseHead, added: bytes, protocol: bytes, early: bytes
    ) -> bytes:
        """Tell the client that its WebSocket is open (RFC 8441 5)."""
        fields = [(b":status", b"200"), *field_list(response.forward + added)]
        self._block = encode([field for field in fields if field[0] != b"sec-websocket-accept"])
        self.send(early)
        return b""

    def become_tunnel(
        self, upstream: Upstream, decision: Decision[Backend], *, is_websocket: bool
    ) -> None:
        """Let a tunnel carry the bytes, and connect this stream to it by a pipe."""
        context, state = self._connection.context, self.exchange.state
        self._pipe, end = pipe_to_tunnel(context.reactor, self)
        context.tunnel(
            end,
            upstream,
            upstream.backend,
            decision,
            self._connection.admission(state),
            asked_at=state.asked_at,
            is_websocket=is_websocket,
        )

    # Changes of the guards

    def review(self, guards: Guards) -> None:
        """Limit the time of a request in progress that `guards` would refuse."""
        state = self.exchange.state
        is_tunnel = self._pipe is not None  # Tunnels are judged separately.
        if not (is_tunnel or guards.admit_request(self._connection.admission(state))):
            Farewell(self._connection.context.reactor, self.abort, state)

    def end_tunnel(self) -> None:
        """Reset the stream if it is a tunnel."""
        if self._pipe is not None:
            self.abort()

    # The end of the stream

    def reset(self, code: int) -> bool:
        """Reset the stream with the backend's error code."""
        self._write_backlog()
        self._reset(ErrorCode(code))
        return True

    def _write_backlog(self) -> None:
        """Write what has arrived of an incomplete response, as far as the windows allow."""
        if self.backlog and not self._connection.closed:
            self.write(len(self.backlog))

    def linger(self) -> None:
        """Reset the stream, because the client does not have the whole response."""
        self.abort()

    def abort(self) -> None:
        """Reset the stream, so that the client sees a broken transfer and not its end."""
        self._write_backlog()
        self._reset(ErrorCode.INTERNAL_ERROR)

    def _reset(self, code: ErrorCode) -> None:
        connection = self._connection
        if not connection.closed:
            connection.session.reset(self, code)
            connection.write_soon()
        self.close()

    def close(self) -> None:
        """Release what the request held, because nothing more is to be sent or received."""
        if not self.closed:
            self.closed = True
            self.give_up_body()
            self.exchange.close()
            if self._pipe is not None:
                self._pipe.close()
