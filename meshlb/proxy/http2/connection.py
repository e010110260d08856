"""Serves a client's HTTP/2 connection: many requests at a time, each with an exchange of its own.

This module handles the socket and its send buffer; the `Http2Session` handles frames and windows.
Each request that Python serves is an `Http2Stream`. A request that the C fast path serves has no
such object until Python takes it over; the session only counts it, in `lent_streams`. After a TLS
handshake in C there is only a session, and the `Http2Connection` is created on demand.

Reading: `receive_frames` feeds the session, whose new streams queue their requests, and
`_begin_exchanges` then starts these. So a request that is cancelled in the same read in which it
arrived is not even begun. Requests that a client cancels later, and frames without effect, are
limited by a `FloodAllowance`.

Writing: a stream with output joins `_writers`. After each batch of reactor events, `_write`
collects their frames, up to `WRITE_BATCH_BYTES_MAX`, and sends them in one write.

An exchange routes and forwards one request. `backlog` is the bytes that the socket has not taken
yet, and `undelivered_bytes` counts all that the client has not acknowledged.
"""

import math
import os
from base64 import b64encode
from time import monotonic
from typing import Final, NoReturn, cast

from meshlb.bounded import MEMO_KEY_BYTES_MAX, cache
from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.core.protocols.http2.frames import ErrorCode
from meshlb.core.protocols.http2.hpack import Field
from meshlb.core.protocols.http2.session import Http2Session, SessionError
from meshlb.core.protocols.http2.translation import (
    OPENS_WEBSOCKET,
    request_head,
)
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.logs.bugs import report_bug
from meshlb.net.deadlines import TICK_S
from meshlb.net.scheduler import Stage
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.to_clients import identify_client
from meshlb.proxy.admission.access_policy import (
    AccessPolicy,
    ClientCredentials,
    Farewell,
    credentials_of,
)
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.fast_path_handoff import FastPathExchange
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.exchange.timeouts import do_periodic_work, on_client_left
from meshlb.proxy.http2.flood_limits import FloodAllowance
from meshlb.proxy.http2.graceful_close import GracefulClose
from meshlb.proxy.http2.stream import Http2Stream
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import close_proxy_header_upstreams

STREAMS_MAX: Final = 128
"""The most concurrent requests of one client; any other is refused, and the client may retry."""

WINDOW_BYTES: Final = 64 << 10
"""How much of a new body a client may send before the backend has taken it.

The connection's window is large enough for all streams, so that no stream blocks another.
"""

WINDOW_BYTES_MAX: Final = 1 << 20
"""The limit to which a stream's window may grow; with high latency, it limits the speed."""

SPARE_WINDOW_BYTES: Final = 4 << 20
"""The most bytes by which the windows of all bodies of a client may grow together."""

WRITE_BATCH_BYTES_MAX: Final = 256 << 10
"""How many bytes are written to one client before other clients are served."""

TIME_SLICE_S_MAX: Final = 0.1
"""The most time spent on starting one client's requests before other clients are served.

A kilobyte holds a hundred requests, and each may need many slow regular expressions.
"""

CACHED_HEADS_MAX: Final = 128
"""The most header lists whose requests a connection caches; a full cache is emptied."""

GOAWAY_BYTES: Final = 17
"""The size of a GOAWAY frame. No connection stays open merely to deliver one."""

UNREAD_BYTES_MAX: Final = 1 << 20
"""The most bytes that may be queued for a client; beyond that, its requests are not read."""


def new_session(context: ListenerContext) -> Http2Session:
    """Return a new client's session. Until it has an `Http2Connection`, only C can serve it."""
    return Http2Session(
        _no_stream,
        list_bytes_max=context.heads.bytes_max,
        streams_max=STREAMS_MAX,
        window_bytes=WINDOW_BYTES,
        window_bytes_max=WINDOW_BYTES_MAX,
        spare_window_bytes=SPARE_WINDOW_BYTES,
    )


def _no_stream() -> NoReturn:
    raise AssertionError("the session has no Http2Connection")


class Http2Connection(ReactorStream):
    """One client that speaks HTTP/2.

    Attributes:
        proxy_header_upstreams: idle backend connections whose PROXY header names this client. All
            of its streams share them.
        pending_requests: the requests that have arrived and have not been begun, with their
            streams.
        client: the client's IP address.
        address_pair: the source and destination from a PROXY header; None if there was none.
        secure: the client speaks TLS, with this node or with the proxy in front of it.
        accepts_requests: False once this process, replaced by an upgrade, refuses new requests.
    """

    __slots__ = (
        "_completed_reads_at_deadline",
        "_flood_allowance",
        "_graceful_close",
        "_head_deadline",
        "_is_begin_scheduled",
        "_is_lingering",
        "_is_write_scheduled",
        "_request_cache",
        "_spare_streams",
        "_writers",
        "accepts_requests",
        "address_pair",
        "client",
        "context",
        "pending_requests",
        "proxy_header_upstreams",
        "secure",
        "session",
    )

    session: Http2Session
    context: ListenerContext
    client: bytes
    secure: bool
    proxy_header_upstreams: list[Upstream]
    _writers: list[Http2Stream]

    def __init__(
        self,
        context: ListenerContext,
        sock: SocketChannel,
        client: str,
        address_pair: AddressPair | None,
        received: bytes = b"",
        session: Http2Session | None = None,
    ) -> None:
        """Take ownership of `sock`, and begin to serve it.

        Args:
            received: the bytes that have been read from the client so far.
            session: the session that the C code has begun for this client, if any.
        """
        super().__init__(context.reactor, sock)
        self.context = context
        self.client = identify_client(sock, client) if context.has_tls else client.encode()
        self.address_pair = address_pair
        self.proxy_header_upstreams = []
        self.accepts_requests = True
        self.secure = context.has_tls or (address_pair is not None and address_pair.secure)
        self.session = session or new_session(context)
        self.session.accept = self._new_stream  # The session calls this for each new request.
        self.pending_requests: list[tuple[Http2Stream, RequestHead]] = []
        self._completed_reads_at_deadline = -1
        """The session's count of completed reads when the head's deadline was last set."""
        self._flood_allowance = FloodAllowance(self.progress_at)
        self._head_deadline = math.inf
        """The deadline for the rest of a partly received header block or frame; inf if none."""
        self._graceful_close = GracefulClose()
        self._request_cache: dict[int, tuple[list[Field], bool, RequestParser, RequestHead]] = {}
        """The cache of `request_of`: (fields, has_body, parser, request) by `id(fields)`."""
        self._spare_streams: list[Http2Stream] = []
        """Finished stream objects, which further requests reuse."""
        self._writers = []
        """The streams that have something to send."""
        self._is_begin_scheduled = self._is_write_scheduled = self._is_lingering = False

        self.schedule_check(self.progress_at + context.recheck_s)
        self.open()
        if received:
            self.receive_frames(received)
        if not self.closed:
            self.write_soon()

    # Events from the reactor

    def on_drained(self) -> None:
        """Resume reading and writing, because the socket has accepted all queued bytes."""
        self.watch_reading(True)
        self._write()

    def on_broken(self) -> None:
        """End all requests, because the client has disconnected."""
        for stream in self.streams:
            on_client_left(stream.exchange)
        self.abort()

    def check_deadline(self, now: float) -> float | None:
        """Enforce the time-outs of each request, and of a client that has none in progress.

        This schedules its own next check, and so always returns None.
        """
        self.cancel_check()
        fast_path_deadline = math.inf
        if self.session.lent_streams:
            # C hands its timed-out requests to Python, and returns when to check the others.
            fast_path_deadline = self._reactor.check_fast_path(self.fd, now)
        self._note_download_progress()
        if now >= self._idle_deadline and not self.closed and self.undelivered_bytes:
            # The client has stopped reading. After a plain close, the kernel would keep the
            # undelivered bytes.
            self.abort()

        for stream in self._python_streams:
            do_periodic_work(stream.exchange, now)
            if not stream.closed and now >= stream.deadline():
                stream.time_out()
        self._release_idle_resources()
        if self.closed:
            return None
        if self._is_lingering:
            self._linger()
            return None

        if self.session.completed_reads != self._completed_reads_at_deadline:
            self._head_deadline = math.inf  # The fast path has read the rest of the head or frame.
        if now >= self._head_deadline:
            self.session.send_goaway()
            self._close_for_violation("a head took too long", status=408)
            return None
        if now >= self._idle_deadline and self.session.is_idle:
            self.drain()
        self._graceful_close.advance(self, now)

        deadlines = [self._idle_deadline, self._head_deadline, fast_path_deadline]
        deadlines += [stream.deadline() for stream in self._python_streams]
        self.check_by(min([now + self.context.recheck_s, *(at for at in deadlines if at > now)]))
        return None

    @property
    def _idle_deadline(self) -> float:
        return self.progress_at + self.context.settings.timeouts.idle_s

    def _note_download_progress(self) -> None:
        """Count it as progress if the client has read queued bytes, so that it does not time out.

        That also holds for streams that are only waiting behind others to be written.
        """
        if self.closed or not self.undelivered_bytes:
            return
        read_at = self.poll_last_delivery()
        self.progress_at = max(self.progress_at, read_at)
        for stream in self._writers:
            # A stream that is blocked by flow control gets no credit.
            if self.session.sendable_bytes(stream):
                stream.progress_at = max(stream.progress_at, read_at)

    @property
    def streams(self) -> list[Http2Stream]:
        """The open streams, as a copy, because some may end during an iteration.

        Reading this takes all requests back from the fast path.
        """
        self._leave_fast_path()
        return self._python_streams

    @property
    def _python_streams(self) -> list[Http2Stream]:
        return cast("list[Http2Stream]", list(self.session.streams.values()))

    # The fast path

    def continue_from(self, began_at: float, progress_at: float, check_at: float) -> None:
        """Take over the timestamps of a connection that the C code has served so far."""
        self._flood_allowance = FloodAllowance(began_at)
        self.progress_at = progress_at
        self.check_by(max(check_at, self._reactor.now - TICK_S))

    def resume_exchange(
        self,
        handoff: FastPathExchange,
        stream_id: int,
        send_window: int,
        receive_window: int,
        window_bytes: int,
        unacknowledged_bytes: int,
        progress_at: float,
    ) -> None:
        """Take over a request from the fast path, with the flow-control state of its stream.

        `handoff` says how far the request and its response have got.
        """
        stream = self._new_stream()
        stream.progress_at = progress_at
        stream.stream_id = stream_id
        stream.has_received_end = not handoff.is_uploading
        self.session.take_back(stream)
        stream.send_window = send_window
        stream.receive_window = receive_window
        stream.window_bytes = window_bytes
        stream.unacknowledged_bytes = unacknowledged_bytes
        stream.resume(handoff)

    def _leave_fast_path(self) -> None:
        """Take all requests back from the fast path, because their state is needed."""
        if self.session.lent_streams:
            self._reactor.leave_fast_path(self.fd)

    # Reading from the client

    def received(self, chunk: bytes) -> None:
        """Process received bytes. An empty `chunk` is the client's EOF, and ends its requests."""
        if self._is_lingering:  # The input is discarded.
            if not chunk:
                self.close()
            return
        if not chunk:
            self.on_broken()
            return
        self.progress_at = self._reactor.now
        self._leave_fast_path()
        if not self.closed:
            self.receive_frames(chunk)

    def receive_frames(self, chunk: bytes) -> None:
        """Process received bytes that concern none of the requests on the fast path."""
        if self._is_lingering:
            return
        session = self.session
        old_flood_counts = session.useless_frames, session.resets
        try:
            session.receive_data(chunk)
        except SessionError as error:
            self.context.listener_counters.malformed += 1
            self._close_for_violation(str(error))
            return

        if session.is_mid_frame_or_headers:
            self._set_head_deadline()
        else:
            self._head_deadline = math.inf
        if self.pending_requests and not self._is_begin_scheduled:
            self._begin_exchanges()
        if self.closed:
            return

        flood_counts_changed = old_flood_counts != (session.useless_frames, session.resets)
        flood = (
            self._flood_allowance.detect_flood(session, self._reactor.now)
            if flood_counts_changed
            else ""
        )
        if flood:
            self._end_flood(f"a flood of {flood}")
        elif session.has_received_goaway and session.is_idle:
            if frames := session.data_to_send():  # They may end the last response.
                self.send(frames)
            if not self.closed:
                self._linger()
        else:
            self.write_soon()
            if self.backlog and len(self.backlog) > UNREAD_BYTES_MAX:
                self.watch_reading(False)

    def _end_flood(self, reason: str) -> None:
        """Ask a flooding client to leave, or close the connection if it has been asked before."""
        if not self._flood_allowance.has_flooded:
            self.context.listener_counters.floods += 1
        if not self._flood_allowance.grant_last_allowance(self.session):
            self.session.send_goaway(ErrorCode.ENHANCE_YOUR_CALM)
            self._close_for_violation(reason)
            return

        self.log_violation(reason)
        self.drain()
        self._graceful_close.announce(self)
        self.write_soon()

    def _set_head_deadline(self) -> None:
        """Give the client `timeouts.head` to complete a head or frame that it has begun."""
        completed = self.session.completed_reads
        # Further bytes of the same head or frame do not extend its deadline.
        if completed != self._completed_reads_at_deadline or self._head_deadline == math.inf:
            self._completed_reads_at_deadline = completed
            self._head_deadline = self._reactor.now + self.context.settings.timeouts.head_s
            self.check_by(self._head_deadline)

    def _begin_exchanges(self) -> None:
        """Begin the queued requests that were not cancelled; parts of their bodies may be here.

        Those that do not fit into `TIME_SLICE_S_MAX` are begun later, through the scheduler.
        """
        pending = self.pending_requests
        self.pending_requests = []
        slice_ends_at = monotonic() + TIME_SLICE_S_MAX
        for stream, request in pending:
            if stream.closed:
                continue
            if monotonic() < slice_ends_at:
                stream.exchange.serve(request)
            else:
                self.pending_requests.append((stream, request))
        self._is_begin_scheduled = bool(self.pending_requests)
        if self._is_begin_scheduled:
            self._reactor.scheduler.enqueue(self._begin_exchanges, Stage.NEW)

    def log_violation(self, reason: str, *, status: int = 400) -> None:
        """Log that a client violates the protocol; `status` is the equivalent in HTTP/1.1."""
        self.context.failure_log.log_refused_request(
            self.client.decode(), f"HTTP/2: {reason}", status=status, now=self._reactor.now
        )

    def _close_for_violation(self, reason: str, *, status: int = 400) -> None:
        """Log the client's violation, send the session's last frames, and close the connection."""
        self.log_violation(reason, status=status)
        self.send(self.session.data_to_send())
        self.close()

    def _new_stream(self) -> Http2Stream:
        return self._spare_streams.pop() if self._spare_streams else Http2Stream(self)

    def recycle(self, stream: Http2Stream) -> None:
        """Keep the finished `stream` object for reuse, until the next check of time-outs."""
        self._spare_streams.append(stream)

    def _release_idle_resources(self) -> None:
        """Close the spare stream objects, and the idle backend connections of this client."""
        spare = self._spare_streams
        self._spare_streams = []
        for stream in spare:
            stream.close()
        close_proxy_header_upstreams(self.proxy_header_upstreams)

    # Writing to the client

    def write_soon(self) -> None:
        """Write pending frames once all events of this batch have been handled."""
        if not self._is_write_scheduled:
            self._is_write_scheduled = True
            self._reactor.call_after_batch(self._write_after_batch)

    def _write_after_batch(self) -> None:
        self._is_write_scheduled = False
        if not self.closed:
            try:
                self._write()
            except Exception:
                report_bug("connections", "internal error in a client's HTTP/2 connection")
                self.abort()

    def schedule_stream_write(self, stream: Http2Stream) -> None:
        """Schedule a write, like `write_soon`, that includes the pending data of `stream`."""
        stream.is_writing = True
        self._writers.append(stream)
        self.write_soon()

    def _write(self) -> None:
        """Send the frames of the session and of the waiting streams; close if that was the last."""
        if self._is_lingering:
            self._linger()
            return

        # Collect more of the responses only if the socket has accepted all earlier bytes.
        if self._writers and not self.backlog:
            budget_bytes = WRITE_BATCH_BYTES_MAX
            writers = self._writers
            self._writers = []
            for index, stream in enumerate(writers):
                if budget_bytes <= 0:  # The remaining streams are first in the next batch.
                    self._writers = writers[index:] + self._writers
                    break
                budget_bytes -= stream.write(budget_bytes)
                stream.is_writing = bool(stream.backlog) and not stream.closed
                if stream.is_writing:  # Its windows are full, or it has too much for one batch.
                    self._writers.append(stream)
            if budget_bytes <= 0:
                self.write_soon()

        frames = self.session.data_to_send()
        # Whether the client has all responses, so that there is no reason to linger.
        is_only_goaway = (
            self.session.has_sent_goaway
            and len(frames) == GOAWAY_BYTES
            and not (self.closed or self.undelivered_bytes)
        )
        if frames and self.send(frames):
            self.progress_at = self._reactor.now

        if self.session.is_idle and not (self.closed or self.backlog):
            if is_only_goaway:
                self.close()
            elif self.session.has_sent_goaway:
                self._linger()
            elif self.session.is_closing:
                self._graceful_close.advance(self, self._reactor.now)

    # Heads

    def request_of(self, fields: list[Field], *, has_body: bool) -> RequestHead:
        """Return the request for `fields`, which is parsed from the equivalent HTTP/1.1 head.

        The result is cached. A client that repeats a request sends the same HPACK block, for which
        the decoder returns the same list. The list's identity is therefore the cache key; it stays
        unique while the cache holds the list. An entry also names its parser, because a reload
        replaces the parser, whose settings affect the result.

        Raises:
            MalformedMessageError, DownstreamError: see `request_head` and `RequestParser.parse`.
        """
        parser = self.context.heads.http2_parser
        cached = self._request_cache.get(id(fields))  # (fields, has_body, parser, request)
        if cached is not None and cached[1] is has_body and cached[2] is parser:
            return cached[3]

        # Most HTTP/2 WebSockets have no Sec-WebSocket-Key; the HTTP/1.1 handshake needs a new one.
        websocket_key = b64encode(os.urandom(16)) if OPENS_WEBSOCKET in fields else b""
        head = request_head(fields, has_body=has_body, websocket_key=websocket_key)
        request = parser.parse(head)
        if not websocket_key and len(head) <= MEMO_KEY_BYTES_MAX:
            cache(
                self._request_cache,
                id(fields),
                (fields, has_body, parser, request),
                CACHED_HEADS_MAX,
            )
        return request

    # Changes of the access rules

    @property
    def exchanges(self) -> list[Exchange]:
        """The requests in progress; they are taken back from the fast path."""
        return [stream.exchange for stream in self.streams]

    def review(self, access_policy: AccessPolicy) -> None:
        """End the connection if the client is now refused; open responses get time to finish."""
        if access_policy.admit_connection(self.credentials()):
            for stream in self.streams:
                stream.review(access_policy)
            return

        self.session.is_closing = True
        self.session.send_goaway()
        self.write_soon()
        for stream in self.streams:
            stream.reset_if_tunnel()
        Farewell(self._reactor, self.cut_and_linger)  # It is called after a grace period.

    def credentials(self, state: RequestState | None = None) -> ClientCredentials:
        """Return what the client has presented, with the request in `state`, for access rules."""
        return credentials_of(
            self.context, self.client, self._sock, secure=self.secure, state=state
        )

    # The end of the connection

    @property
    def has_sent_request(self) -> bool:
        """Whether the client has sent a request."""
        return self.session.has_had_streams

    def has_request_since(self, at: float) -> bool:
        """Return whether a request that arrived after `at` is in progress."""
        return any(stream.exchange.state.started_at > at for stream in self.streams)

    def has_request_begun_by(self, at: float) -> bool:
        """Return whether a request that arrived before `at`, or its response, is in progress."""
        if any(stream.exchange.state.asked_before(at) for stream in self.streams):
            return True
        # A request may be over while the client has yet to receive all of its response.
        return self.progress_at <= at and not self.closed and self.undelivered_bytes > 0

    def drain(self) -> None:
        """End the connection as soon as no request would fail."""
        self._leave_fast_path()
        self._graceful_close.begin(self, self._reactor.now)

    def park(self) -> None:
        """Begin to close for an upgrade, unless the client has yet to send its first request."""
        if self.has_sent_request:
            self.dismiss()

    def dismiss(self) -> None:
        """Close once no request is in progress, and announce a GOAWAY if another one arrives."""
        self._graceful_close.is_urgent = True
        self.drain()

    def send_away(self) -> None:
        """Ask the client now to use a new connection for further requests; open streams go on."""
        if not self.closed:
            self.dismiss()
            self._graceful_close.on_request(self)

    def note_late_request(self, stream_id: int) -> bool:
        """Handle a request that arrives in a drain or an upgrade; return whether to serve it."""
        if self.accepts_requests:
            self._graceful_close.on_request(self)
        else:
            # gRPC retries a call above the GOAWAY's last stream id, but not one that is just reset.
            self.session.send_goaway(before=stream_id)
        return self.accepts_requests

    def _linger(self) -> None:
        """Send nothing new, and close once the client has acknowledged all bytes.

        A client sends WINDOW_UPDATE while it reads. At a closed socket that causes a reset, with
        which the kernel discards the rest of the responses.
        """
        self._is_lingering = True
        if not self.undelivered_bytes:
            self.close()
            return
        if not self.backlog:
            self.shutdown_writing()
        self.check_by(self._reactor.now + TICK_S)

    def may_owe_response(self) -> bool:
        """Return True, as any stream may have a request that must not be carried out twice."""
        return True

    def cut_and_linger(self) -> None:
        """End all requests at once, and close; but linger if that has answered any of them.

        An unfinished response must not look complete, so its stream is reset.
        """
        streams = self.streams
        for stream in streams:
            stream.cut_and_linger()
        has_answered = not all(stream.closed for stream in streams)
        if not (self.closed or self._is_lingering):
            self.session.send_goaway()
            if has_answered:
                self._write()  # This lingers once the client has ended its uploads.
                return
            self.send(self.session.data_to_send())
        self.close()

    def cut(self) -> None:
        """End at once, as when the node stops."""
        self.cut_and_linger()
        self.close()

    def close(self) -> None:
        """Close the connection, and release what its streams hold."""
        self._leave_fast_path()
        if not self.closed:
            super().close()
            self.context.clients.unregister(self)
            for stream in self.streams:
                stream.close()
            self._release_idle_resources()
