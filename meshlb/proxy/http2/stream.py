"""Serves one request of a client's HTTP/2 connection.

A request is translated into an HTTP/1.1 head (see `core/protocols/http2/translation.py`), which
the stream's `Exchange` then routes and forwards like any other.

No body is buffered completely. A client's bytes count against its flow-control window until the
backend has taken them. While a backend's bytes wait for the client's window, reading from the
backend is paused.

The `Http2Session` calls the `on_…` methods as frames arrive. The exchange calls `write_head`,
`send` and `end_response`, which only queue the response. The connection later calls `write`, which
passes it to the session as far as flow control allows.
"""

from typing import Final, Protocol

from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.fields import filter_fields
from meshlb.core.protocols.http.framing import CHUNKED, NONE
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.soap import with_soap_header
from meshlb.core.protocols.http2.frames import ErrorCode
from meshlb.core.protocols.http2.hpack import Field, encode
from meshlb.core.protocols.http2.session import Http2Session, RequestStream
from meshlb.core.protocols.http2.translation import (
    MalformedMessageError,
    field_list,
    trailer_lines,
)
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import DownstreamError
from meshlb.proxy.admission.access_policy import AccessPolicy, ClientCredentials
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import fast_path_handoff
from meshlb.proxy.exchange.bodies import soap_header
from meshlb.proxy.exchange.bodies.unread_body_limits import UnreadBodyLimits
from meshlb.proxy.exchange.client_connection import ClientConnection, RenderResponse
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.fast_path_handoff import FastPathExchange
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import DECIDING_PHASES, RequestState
from meshlb.proxy.exchange.streams.room_streams import end_if_rerouted
from meshlb.proxy.exchange.timeouts import deadline_of, on_client_left, time_out
from meshlb.proxy.http2.websocket_stream import StreamPipe, pipe_to_tunnel
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream

BACKLOG_BYTES_MAX: Final = 64 << 10
"""The most buffered bytes of one response; beyond that, its backend is not read."""


class StreamOwner(Protocol):
    """The part of an `Http2Connection` that its streams use."""

    pending_requests: list[tuple[Http2Stream, RequestHead]]
    proxy_header_upstreams: list[Upstream]
    backlog: bytearray | None
    client: bytes
    closed: bool
    context: ListenerContext
    address_pair: AddressPair | None
    fd: int
    progress_at: float
    secure: bool
    session: Http2Session

    def request_of(self, fields: list[Field], *, has_body: bool) -> RequestHead:
        """Return the request for the header list `fields`."""

    def write_soon(self) -> None:
        """Write the session's frames once all events of this batch have been handled."""

    def schedule_stream_write(self, stream: Http2Stream) -> None:
        """Call `write` of `stream` the next time that the connection collects frames."""

    def send_away(self) -> None:
        """Ask the client to use a new connection for further requests."""

    def recycle(self, stream: Http2Stream) -> None:
        """Keep `stream`, which has finished, for another request."""

    def check_by(self, at: float) -> None:
        """Check the time-outs of all streams by `at`."""

    def credentials(self, state: RequestState) -> ClientCredentials:
        """Return what the client has presented, with the request in `state`, for access rules."""

    def note_late_request(self, stream_id: int) -> bool:
        """Handle a request that arrives in a drain or an upgrade; return whether to serve it."""

    def log_violation(self, reason: str) -> None:
        """Log that the client violates the protocol."""


class Http2Stream(RequestStream, ClientConnection):
    """One request and its response. The object is reused, which is cheaper than a new one.

    Attributes:
        backlog: the bytes of the response's body that the session has yet to take.
        closed: nothing more is done for this request.
        is_writing: the stream is on the connection's list of those with something to send.
        uploading: the request has a body, which has not been passed on completely.
    """

    __slots__ = (
        "_connection",
        "_discard_limits",
        "_has_client_websocket_key",
        "_head_block",
        "_held_body",
        "_held_window_bytes",
        "_is_body_flowing",
        "_is_chunked",
        "_is_response_queued",
        "_is_response_written",
        "_pipe",
        "_soap_wait",
        "_trailer_block",
        "_trailers",
        "_websocket_stream_id",
        "address_pair",
        "backlog",
        "client",
        "closed",
        "exchange",
        "fd",
        "is_writing",
        "progress_at",
        "proxy_header_upstreams",
        "secure",
        "uploading",
    )

    _connection: StreamOwner
    _pipe: StreamPipe | None
    is_writing: bool
    progress_at: float

    def __init__(self, connection: StreamOwner) -> None:
        super().__init__()
        self._connection = connection
        self.client = connection.client
        self.address_pair = connection.address_pair
        self.proxy_header_upstreams = connection.proxy_header_upstreams
        self.secure = connection.secure
        self.fd = connection.fd
        self.progress_at = connection.progress_at
        self.backlog: bytearray | None = None
        self.closed = False
        self.is_writing = self.uploading = False
        self._head_block = self._trailer_block = b""
        """The HPACK blocks of the response's head and of its trailers, until they are written."""
        self._websocket_stream_id = -1
        """The id of the latest WebSocket stream, since this object is reused for other streams."""
        self._has_client_websocket_key = False
        """Whether that WebSocket's client sent a Sec-WebSocket-Key, and so may check the answer."""
        self._is_response_written = False
        """Whether the whole response has been passed to the session."""
        self._is_response_queued = False
        """Whether the exchange has queued the whole response here; flow control may delay it."""
        self._pipe = None
        """The link to the tunnel, if this stream carries a WebSocket."""
        self._reset_body_state()
        self.exchange = Exchange(connection.context, self)

    def _reset_body_state(self) -> None:
        """Forget the body of an earlier request."""
        self._soap_wait: tuple[RequestHead, BodyScanner, float] | None = None
        """The (request, scanner, deadline) while the SOAP Header in the body is awaited."""
        self._discard_limits: UnreadBodyLimits | None = None
        """The limits on discarding the rest of the body; None while the body is wanted."""
        self._is_body_flowing = False
        """Whether the exchange accepts more of the body now; if not, `_held_body` collects it."""
        self._held_body: list[bytes] = []
        self._held_window_bytes = 0
        """How much of the client's window the pieces in `_held_body` take up."""
        self._is_chunked = False
        """Whether the body has no stated length, and so is passed on in chunked encoding."""
        self._trailers = b""

    # The request

    def on_request(self, fields: list[Field] | None, *, ended: bool) -> None:
        """Check a new request, and queue it at the connection.

        Args:
            fields: the request's header list; None if it was too long.
            ended: the stream has ended with the head (END_STREAM), so no body follows.
        """
        connection = self._connection
        context = connection.context
        self.progress_at = connection.progress_at
        self._is_response_written = self._is_response_queued = False
        self.uploading = not ended
        self._trailers = b""
        if not ended:
            self._reset_body_state()

        # `parking` means that a hot upgrade is moving clients to a new process of the node.
        is_late = context.clients.draining or context.clients.parking
        if is_late and not connection.note_late_request(self.stream_id):
            self._reset(ErrorCode.REFUSED_STREAM)  # The client may send it again elsewhere.
            return

        try:
            if fields is None:
                raise DownstreamError(431, "HTTP/2: the header list is too long")
            request = connection.request_of(fields, has_body=not ended)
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

        if request.upgrade:
            self._websocket_stream_id = self.stream_id
            self._has_client_websocket_key = any(name == b"sec-websocket-key" for name, _ in fields)
        if not ended:
            self.uploading = request.body.kind is not NONE
            self._is_chunked = request.body.kind is CHUNKED
            if not self._is_chunked and not request.upgrade:
                # The session checks the DATA frames against this length.
                self.content_bytes_left = request.body.length
            if context.heads.reads_soap and self._waits_for_soap_header(request):
                return  # `_scan_body` queues the request later.
        connection.pending_requests.append((self, request))

    def _waits_for_soap_header(self, request: RequestHead) -> bool:
        """Begin to wait for the SOAP Header in the body, if that may hold the session key.

        Return whether the request now waits.
        """
        scanner = soap_header.soap_scanner_if_needed(self.exchange.state, request)
        if scanner is None:
            return False
        connection = self._connection
        deadline = self.progress_at + connection.context.settings.timeouts.head_s
        self._soap_wait = request, scanner, deadline
        connection.check_by(deadline)
        if request.expect_continue:
            # The client sends no body before this, and no backend has been chosen to ask for it.
            connection.session.send_fields(self, encode([(b":status", b"100")]), ended=False)
        return True

    def _scan_body(self, piece: bytes, *, ended: bool = False) -> None:
        """Scan a piece of the body, and queue the request once its SOAP Header is complete."""
        assert self._soap_wait is not None
        request, scanner, _ = self._soap_wait
        if ended:
            scanner.end()
        if ended or scanner.feed(piece):
            self._soap_wait = None
            self._connection.pending_requests.append(
                (self, with_soap_header(request, scanner.found))
            )
        else:  # Reopen the window, since the rest of the SOAP Header may not fit into it.
            size_bytes = self._held_window_bytes
            self._held_window_bytes = 0
            self.acknowledge(size_bytes)

    def resume(self, handoff: FastPathExchange) -> None:
        """Take over a request from the fast path; the session has opened this stream for it."""
        self.exchange.unreleased_upstream = handoff.upstream  # First, so that `close` releases it.
        self._is_response_written = self._is_response_queued = False
        self._reset_body_state()
        self._is_body_flowing = True
        self.uploading = handoff.is_uploading
        self._is_chunked = handoff.is_chunked
        if not handoff.is_chunked:
            self.content_bytes_left = handoff.remaining_bytes
        fast_path_handoff.resume(
            self.exchange, self._connection.context.heads.http2_parser.parse(handoff.head), handoff
        )

    def on_data(self, content: bytes, size_bytes: int) -> None:
        """Handle a piece of the body, which takes up `size_bytes` of the window."""
        self.progress_at = self._connection.progress_at
        if self._pipe is not None:
            self._pipe.forward(content, size_bytes)
        elif self._discard_limits is not None:
            # The body is no longer wanted, so discard it. Beyond the limits, reset the stream, but
            # not before the response has been written.
            if self._discard_limits.count_discarded(size_bytes, self.progress_at):
                self.acknowledge(size_bytes)
            elif self._is_response_written:
                self._reset(ErrorCode.NO_ERROR)
        else:
            if self._is_chunked:
                # An empty chunk would end the body.
                content = b"%x\r\n%b\r\n" % (len(content), content) if content else b""
            if content:
                self._held_body.append(content)
            self._held_window_bytes += size_bytes
            if self._is_body_flowing:
                self.read_body()
            elif self._soap_wait is not None:
                self._scan_body(content)

    def on_headers(self, fields: list[Field]) -> None:
        """Handle the trailers after the body."""
        if self._discard_limits is None:
            try:
                self._trailers = trailer_lines(fields)
            except MalformedMessageError:
                # A reset for an invalid frame counts towards the limit on the client's
                # cancellations.
                self._connection.session.resets += 1
                on_client_left(self.exchange)
                self._reset(ErrorCode.PROTOCOL_ERROR)

    def on_end(self) -> None:
        """Handle the end of the request."""
        if self._pipe is not None:
            self._pipe.end()
        elif self._soap_wait is not None:
            self._scan_body(b"", ended=True)
        elif self._discard_limits is None:
            if self._is_body_flowing:
                self.read_body()
            self.exchange.on_request_end()

    def on_reset(self, code: int, fault: str = "") -> None:
        """End the request, because the client has cancelled it or violated the protocol.

        `fault` describes the violation; it is empty for a cancellation.
        """
        if fault:
            self._connection.log_violation(fault)
        elif not self.closed and self.exchange.is_response_in_progress():
            # The response has begun, so this does not count towards the limit on cancellations: it
            # is how a gRPC client ends a stream.
            session = self._connection.session
            session.resets = max(0, session.resets - 1)
        if not self.closed:
            on_client_left(self.exchange)
            self.close()

    def read_body(self) -> None:
        """Pass on the body that is held, and more as it arrives, because a backend has the head."""
        self._is_body_flowing = True
        if not self.uploading:
            return
        content = b"".join(self._held_body)
        size_bytes = self._held_window_bytes
        self._held_body.clear()
        self._held_window_bytes = 0
        self.uploading = not self.has_received_end
        if self._is_chunked and not self.uploading and self._discard_limits is None:
            content += b"0\r\n%b\r\n" % self._allowed_trailers()  # This is the last chunk.
        if content and self.exchange.accepts_body(len(content)):
            self._is_body_flowing = self.exchange.on_request_body(content)
        self.acknowledge(size_bytes)

    def trailers_after_length(self) -> bytes | None:
        """Return the trailers after a body with Content-Length; None until the request ends."""
        if not self.has_received_end:
            return None
        return self._trailers and self._allowed_trailers()

    def _allowed_trailers(self) -> bytes:
        """Return the trailers that the backend may get, each with its CRLF."""
        return filter_fields(
            self._trailers, lambda name: not self.exchange.state.allows_trailer(name)
        )

    def acknowledge(self, size_bytes: int) -> None:
        """Reopen the client's window by bytes that are no longer buffered here."""
        connection = self._connection
        if size_bytes and not connection.closed:
            connection.session.acknowledge(self, size_bytes)
            connection.write_soon()

    def is_body_due(self) -> bool:
        """Return whether more of the request's body has yet to arrive from the client."""
        return self.uploading and not self.has_received_end

    def watch_reading(self, wanted: bool) -> None:
        """Resume or pause taking the body; the stream's window then limits the client."""
        self._is_body_flowing = wanted

    def discard_body(self) -> None:
        """Discard the rest of the request's body."""
        self._discard_limits = UnreadBodyLimits(
            self._connection.context.reactor.now, expects_more=True
        )
        self._soap_wait = None
        self._held_body.clear()
        size_bytes = self._held_window_bytes
        self._held_window_bytes = 0
        self.acknowledge(size_bytes)

    # The response

    def write_interim(self, response: ResponseHead) -> None:
        """Forward a 1xx response; drop it if earlier frames are still queued for the client."""
        connection = self._connection
        if connection.backlog:
            return
        connection.session.send_fields(
            self, connection.context.heads.http2_block_of(response), ended=False
        )
        connection.write_soon()

    def _would_open_websocket(self, status: int) -> bool:
        """Return whether the client would take `status` to mean that its WebSocket is open.

        In HTTP/2 any 2xx means that (RFC 8441 5), while only a 101 does in HTTP/1.1.
        """
        return self._websocket_stream_id == self.stream_id and 200 <= status < 300

    def write_head(self, response: ResponseHead, added: bytes, body: bytes) -> bool:
        """Begin the response, with the `added` fields and the first part of its body.

        Return False to pause the backend, like `send`.
        """
        if self._would_open_websocket(response.status):
            self._head_block = encode(
                [(b":status", b"502"), *field_list(response.lines_to_forward)]
            )
        else:
            self._head_block = self._connection.context.heads.http2_block_of(response)
        if added:
            self._head_block += encode(field_list(added))
        return self.send(body)

    def send(self, chunk: bytes) -> bool:
        """Queue a piece of the response's body. Return False to pause the backend."""
        if self.closed:
            return False
        if not self.is_writing:
            self._connection.schedule_stream_write(self)
        if self.backlog is None:
            self.backlog = bytearray(chunk)
        else:
            self.backlog += chunk
        return len(self.backlog) < BACKLOG_BYTES_MAX

    def write_trailers(self, lines: bytes) -> None:
        """End the response with these trailer fields."""
        self._trailer_block = encode(field_list(lines))

    def end_response(self) -> None:
        """Note that the whole response has been queued, and discard any rest of the request."""
        self._is_response_queued = True
        self.progress_at = self._connection.context.reactor.now
        if self.uploading:
            self.discard_body()
        if not self.is_writing:
            self._connection.schedule_stream_write(self)

    def write_own_response(self, status: int, render: RenderResponse, *, keep_alive: bool) -> None:
        """Send a complete response that this node has made itself, such as an error page.

        `render` renders it as an HTTP/1.1 message. The keep-alive flag has no meaning in HTTP/2.
        """
        head, _, body = render(close=False).partition(b"\r\n\r\n")
        field_lines = head.partition(b"\r\n")[2] + b"\r\n"  # Drop the status line.
        status = 502 if self._would_open_websocket(status) else status
        self._head_block = encode([(b":status", b"%d" % status), *field_list(field_lines)])
        self.send(body)
        self.end_response()

    def write(self, size_bytes: int) -> int:
        """Pass the queued response to the session, and return the number of bytes passed.

        The flow-control windows and `size_bytes` limit the body. The head counts towards the
        result, but is sent in any case.
        """
        if self._is_response_written or self.closed:
            return 0
        session = self._connection.session
        backlog = self.backlog or bytearray()
        body_bytes = min(len(backlog), size_bytes, session.sendable_bytes(self)) if backlog else 0
        written_bytes = body_bytes + len(self._head_block)
        # Without trailers, the last frame of the body or head ends the stream.
        ends_stream = self._is_response_queued and not self._trailer_block
        if body_bytes:
            self.progress_at = self._connection.context.reactor.now

        # The head.
        if self._head_block:
            block = self._head_block
            self._head_block = b""
            if ends_stream and body_bytes == len(backlog):  # The whole response fits.
                session.send_message(self, block, backlog)
                self.backlog = None
                self._finish()
                return written_bytes
            session.send_fields(self, block, ended=False)

        # The body.
        if body_bytes < len(backlog):  # Only a part fits.
            if body_bytes:
                session.send_data(self, backlog[:body_bytes], ended=False)
                del backlog[:body_bytes]
            return written_bytes
        if backlog or ends_stream:  # An empty DATA frame may be needed to end the stream.
            session.send_data(self, backlog, ended=ends_stream)
            self.backlog = None

        # The backlog is empty: end the response, or ask its source for more.
        if self._is_response_queued:
            if self._trailer_block:
                session.send_fields(self, self._trailer_block, ended=True)
                self._trailer_block = b""
            self._finish()
        elif body_bytes and self._pipe is not None:
            self._pipe.watch_reading(True)
        elif body_bytes:
            self.exchange.on_client_drained()
        return written_bytes

    def _finish(self) -> None:
        """Finish the stream, because the session has the whole response.

        Some clients lose the response if the stream is reset while they still send (RFC 9113 8.1),
        so the rest of their body is read for a while.
        """
        self._is_response_written = True
        if not self.has_received_end:
            self.discard_body()
            self._connection.check_by(self.deadline())
        elif self._pipe is not None and self._pipe.backlog:
            self._pipe = None  # It closes itself once the tunnel has taken the rest.
            self.close()
        elif (
            self._pipe is not None
            or self.exchange.closed
            or self.exchange.state.phase in DECIDING_PHASES
        ):
            # A WebSocket's stream is not reused, nor one whose request was cut or is still being
            # routed.
            self.close()
        else:
            self._connection.recycle(self)

    def check_by(self, at: float) -> None:
        """Have the time-outs checked by `at`."""
        self._connection.check_by(at)

    def deadline(self) -> float:
        """Return when to call `time_out`."""
        if self._is_response_written and self._discard_limits is not None:
            return self._discard_limits.due_at(self.progress_at)
        if self._is_response_queued:  # The exchange is over, but the client has not taken it all.
            return self.progress_at + self._connection.context.settings.timeouts.idle_s
        if self._soap_wait is None:
            return deadline_of(self.exchange)
        return self._soap_wait[2]  # This is the deadline for the SOAP Header.

    def time_out(self) -> None:
        """End the request, because the time from `deadline` has come."""
        if self._is_response_written:  # Only the unwanted rest of the request's body was missing.
            self._reset(ErrorCode.NO_ERROR)
        elif self._is_response_queued:  # The client has stopped reading the response.
            self.abort()
        elif self._soap_wait is not None:
            self.exchange.reject_head(DownstreamError(408, "the SOAP Header took too long"))
        else:
            time_out(self.exchange)

    def on_auth_challenge(self, request: RequestHead) -> None:
        """Make the client retry with HTTP/1.1, since the backend authenticates the connection."""
        self._reset(ErrorCode.HTTP_1_1_REQUIRED)

    # Upgrades and tunnels

    def switch_protocols(
        self, response: ResponseHead, added: bytes, protocol: bytes, early: bytes
    ) -> bytes:
        """Tell the client that its WebSocket is open, by a 200 in place of the 101 (RFC 8441 5).

        `early` has the bytes that the backend sent after its 101; they are queued here. The result,
        the bytes that the client has already sent in the new protocol, is always empty, because
        `become_tunnel` passes those on.
        """
        fields = [(b":status", b"200"), *field_list(response.lines_to_forward + added)]
        if not self._has_client_websocket_key:  # The backend has answered this node's key.
            fields = [field for field in fields if field[0] != b"sec-websocket-accept"]
        self._head_block = encode(fields)
        self.send(early)
        return b""

    def become_tunnel(
        self, upstream: Upstream, decision: Decision[Backend], *, is_websocket: bool
    ) -> None:
        """Let a tunnel carry the bytes, and connect this stream to it by a pipe."""
        context = self._connection.context
        state = self.exchange.state
        self._pipe, tunnel_end = pipe_to_tunnel(context.reactor, self)
        # The client may have sent data, or ended its side, without waiting for the response.
        if size_bytes := self._held_window_bytes:
            self._held_window_bytes = 0
            self._pipe.forward(b"".join(self._held_body), size_bytes)
            self._held_body.clear()
        if self.has_received_end:
            self._pipe.end()
        context.start_tunnel(
            tunnel_end,
            upstream,
            upstream.backend,
            decision,
            self._connection.credentials(state),
            started_at=state.started_at,
            pool=state.route.pool,
            route=state.route.name,
            backend_has_sent=state.sent_bytes > 0,
            is_websocket=is_websocket,
            carrier=self._connection,
            log_line=reporting.tunnel_line(state, upstream.backend, is_websocket=is_websocket),
        )

    # Changes of the access rules

    def review(self, access_policy: AccessPolicy) -> None:
        """Limit the time of a request in progress that `access_policy` would refuse."""
        state = self.exchange.state
        if self._pipe is None:  # Tunnels are checked separately.
            credentials = self._connection.credentials(state)
            access_policy.review_request(credentials, state, self.cut_and_linger)
            if self.exchange.is_in_room:
                # Its session is shared with other clients, and may now belong to another pool.
                end_if_rerouted(self.exchange, access_policy.pools_for(credentials))

    def reset_if_tunnel(self) -> None:
        """Reset the stream if it is a tunnel."""
        if self._pipe is not None:
            self.abort()

    # The end of the stream

    def reset(self, code: int) -> bool:
        """Reset the stream with the backend's error code; return True, since HTTP/2 can do that."""
        self._write_backlog()
        self._reset(ErrorCode(code))
        return True

    def _write_backlog(self) -> None:
        """Write what has arrived of an incomplete response, as far as the windows allow."""
        if self.backlog and not self._connection.closed:
            self.write(len(self.backlog))

    def linger(self) -> None:
        """Reset the stream, because the client does not have the whole response.

        In HTTP/1, this method closes the connection once the client has received everything.
        """
        self.abort()

    def abort(self) -> None:
        """Reset the stream, so that the client sees a broken transfer and not its end."""
        self._write_backlog()
        self._reset(ErrorCode.INTERNAL_ERROR)

    def cut_and_linger(self) -> None:
        """End the request, because the node stops, drains its backend, or has revoked its access.

        The stream is reset, unless the exchange answers the request.
        """
        exchange = self.exchange
        # After one of this node's own responses, the request's phase may not say that it is over.
        is_counted = self.closed or self._is_response_queued or exchange.state.is_over
        if self._is_response_written and self._pipe is None:
            self._reset(ErrorCode.NO_ERROR)  # This keeps the response valid (RFC 9113 8.1).
        elif is_counted or exchange.is_response_in_progress():
            self.abort()
        else:
            exchange.cut_unanswered(resets_unseen=True)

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
            self.discard_body()
            self.exchange.close()
            if self._pipe is not None:
                self._pipe.close()
