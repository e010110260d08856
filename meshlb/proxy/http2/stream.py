"""Serves one request of a client's HTTP/2 connection.

A request is translated into an HTTP/1.1 head (see `core.protocols.http2.translation`), which the
stream's `Exchange` then routes and forwards like any other.

No body is buffered completely. A client's bytes count against its window until the backend has
taken them, and a backend's bytes wait for the client's window, while the backend is not read.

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
from meshlb.proxy.exchange import fast_path_handoff, reporting, soap_header
from meshlb.proxy.exchange.client_connection import ClientConnection, RenderAnswer
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.fast_path_handoff import FastPathExchange
from meshlb.proxy.exchange.request_state import DECIDING, RequestState
from meshlb.proxy.exchange.room_streams import follow_route
from meshlb.proxy.exchange.timeouts import client_left, due_at, time_out
from meshlb.proxy.exchange.unread_body_limits import UnreadBodyLimits
from meshlb.proxy.http2.websocket_stream import StreamPipe, pipe_to_tunnel
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream

BACKLOG_BYTES_MAX: Final = 64 << 10
"""The most buffered bytes of one response; beyond that, its backend is not read."""


class StreamOwner(Protocol):
    """The part of an `Http2Connection` that its streams use."""

    asking: "list[tuple[Http2Stream, RequestHead]]"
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

    def write_of(self, stream: "Http2Stream") -> None:
        """Call `write` of `stream` in the connection's next turn."""

    def send_away(self) -> None:
        """Ask the client to use a new connection for further requests."""

    def recycle(self, stream: "Http2Stream") -> None:
        """Keep `stream`, which has finished, for another request."""

    def check_by(self, at: float) -> None:
        """Check the time-outs of all streams by `at`."""

    def credentials(self, state: RequestState) -> ClientCredentials:
        """Return the facts about the client and a request that access rules check."""

    def note_late_request(self, stream_id: int) -> bool:
        """Note a request while the listener drains or is parked; return whether to serve it."""

    def log_violation(self, reason: str) -> None:
        """Log that the client violates the protocol."""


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
        "_held_soap",
        "_is_answered",
        "_is_chunked",
        "_is_complete",
        "_last_block",
        "_leftover",
        "_pipe",
        "_trailers",
        "_websocket_id",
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
        self._block = self._last_block = b""
        """The HPACK blocks of the response's head and of its trailers, until they are written."""
        self._websocket_id = -1
        """The id of the latest WebSocket stream, since this object is reused for other streams."""
        self._is_answered = self._is_complete = False
        """The response is *complete* once it is all queued, and *answered* once it is written."""
        self._pipe = None
        """The link to the tunnel, if this stream carries a WebSocket."""
        self._expect_body()
        self.exchange = Exchange(connection.context, self)

    def _expect_body(self) -> None:
        """Forget the body of an earlier request."""
        self._held_soap: tuple[RequestHead, BodyScanner, float] | None = None
        """A request with its deadline, until the SOAP Header in its body is complete."""
        self._leftover: UnreadBodyLimits | None = None
        """The limits on discarding the rest of the body; None while the body is wanted."""
        self._flowing = False
        """Whether the exchange takes more of the body now; otherwise it collects in `_held`."""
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
        self._trailers = b""
        if not ended:
            self._expect_body()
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
            self._websocket_id = self.stream_id
        if not ended:
            self.uploading = request.body.kind is not NONE
            self._is_chunked = request.body.kind is CHUNKED
            if not self._is_chunked and not request.upgrade:
                self.stated_bytes = request.body.length
            if context.heads.reads_soap and self._waits_for_soap_header(request):
                return
        connection.asking.append((self, request))

    def _waits_for_soap_header(self, request: RequestHead) -> bool:
        """Read the SOAP Header first if it may have the session key; return whether it may."""
        scanner = soap_header.needed_scanner(self.exchange.state, request)
        if scanner is None:
            return False
        connection = self._connection
        deadline = self.progress_at + connection.context.settings.timeouts.head_s
        self._held_soap = request, scanner, deadline
        connection.check_by(deadline)
        if request.expect_continue:
            connection.session.send_fields(self, encode([(b":status", b"100")]), ended=False)
        return True

    def _scan_body(self, piece: bytes, *, ended: bool = False) -> None:
        """Read a piece of the held body, and begin once the SOAP Header is complete."""
        assert self._held_soap is not None
        request, scanner, _ = self._held_soap
        if ended:
            scanner.end()
        if ended or scanner.feed(piece):
            self._held_soap = None
            self._connection.asking.append((self, with_soap_header(request, scanner.found)))
        else:  # The rest of the Header may not fit into the window.
            size_bytes = self._held_bytes
            self._held_bytes = 0
            self.acknowledge(size_bytes)

    def resume(self, handoff: FastPathExchange) -> None:
        """Take over a request from the fast path; the session has opened this stream for it."""
        self.exchange.unreleased = handoff.upstream
        self._is_answered = self._is_complete = False
        self._expect_body()
        self._flowing = True
        self.uploading = handoff.is_uploading
        self._is_chunked = handoff.is_chunked
        if not handoff.is_chunked:
            self.stated_bytes = handoff.left_bytes
        fast_path_handoff.resume(
            self.exchange, self._connection.context.heads.http2_parser.parse(handoff.head), handoff
        )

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
            if content:
                self._held.append(content)
            self._held_bytes += size_bytes
            if self._flowing:
                self.read_body()
            elif self._held_soap is not None:
                self._scan_body(content)

    def on_headers(self, fields: list[Field]) -> None:
        """Handle the trailers after the body."""
        if self._leftover is None:
            try:
                self._trailers = trailer_lines(fields)
            except MalformedMessageError:
                self._connection.session.resets += 1
                client_left(self.exchange)
                self._reset(ErrorCode.PROTOCOL_ERROR)

    def on_end(self) -> None:
        """Handle the end of the request."""
        if self._pipe is not None:
            self._pipe.end()
        elif self._held_soap is not None:
            self._scan_body(b"", ended=True)
        elif self._leftover is None:
            if self._flowing:
                self.read_body()
            self.exchange.on_request_end()

    def on_reset(self, code: int, fault: str = "") -> None:
        """End the request, because the client has cancelled it or violated the protocol."""
        if fault:
            self._connection.log_violation(fault)
        elif not self.closed and self.exchange.is_answering():
            # The client has waited for its backend, so this is not a flood; see `flood_limits`.
            session = self._connection.session
            session.resets = max(0, session.resets - 1)
        if not self.closed:
            client_left(self.exchange)
            self.close()

    def read_body(self) -> None:
        """Pass the body on as it arrives, because a backend has the head."""
        self._flowing = True
        if not self.uploading:
            return
        content = b"".join(self._held)
        size_bytes = self._held_bytes
        self._held.clear()
        self._held_bytes = 0
        self.uploading = not self.has_received_end
        if self._is_chunked and not self.uploading and self._leftover is None:
            content += b"0\r\n%b\r\n" % self._passed_trailers()
        if content and self.exchange.accepts_body(len(content)):
            self._flowing = self.exchange.on_request_body(content)
        self.acknowledge(size_bytes)

    def trailers_after_length(self) -> bytes | None:
        """Return the trailers behind a body with a stated length; None until the request ends."""
        if not self.has_received_end:
            return None
        return self._trailers and self._passed_trailers()

    def _passed_trailers(self) -> bytes:
        """Return the trailers that the backend may get, each with its CRLF."""
        return filter_fields(
            self._trailers, lambda name: not self.exchange.state.takes_trailer(name)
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
        self._leftover = UnreadBodyLimits(self._connection.context.reactor.now, is_missing=True)
        self._held_soap = None
        self._held.clear()
        size_bytes = self._held_bytes
        self._held_bytes = 0
        self.acknowledge(size_bytes)

    # The response

    def write_interim(self, response: ResponseHead) -> None:
        """Forward a 1xx response, unless the client has yet to take earlier frames."""
        connection = self._connection
        if connection.backlog:
            return
        connection.session.send_fields(
            self, connection.context.heads.http2_block_of(response), ended=False
        )
        connection.write_soon()

    def _would_look_open(self, status: int) -> bool:
        """Return whether the client would take `status` for an open WebSocket (RFC 8441 5)."""
        return self._websocket_id == self.stream_id and 200 <= status < 300

    def write_head(self, response: ResponseHead, added: bytes, body: bytes) -> bool:
        """Begin the response, with `added` fields and the first part of its body; see `send`."""
        if self._would_look_open(response.status):
            self._block = encode([(b":status", b"502"), *field_list(response.forward)])
        else:
            self._block = self._connection.context.heads.http2_block_of(response)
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
        self.progress_at = self._connection.context.reactor.now
        if self.uploading:
            self.give_up_body()
        if not self.is_writing:
            self._connection.write_of(self)

    def write_answer(self, status: int, say: RenderAnswer, *, goes_on: bool) -> None:
        """Send a complete response of this node's own."""
        head, _, body = say(close=False).partition(b"\r\n\r\n")
        lines = head.partition(b"\r\n")[2] + b"\r\n"
        status = 502 if self._would_look_open(status) else status
        self._block = encode([(b":status", b"%d" % status), *field_list(lines)])
        self.send(body)
        self.end_response()

    def write(self, size_bytes: int) -> int:
        """Pass the session what the windows allow, up to `size_bytes`. Return how much that was.

        The head counts towards it, but is sent in any case.
        """
        if self._is_answered or self.closed:
            return 0
        session = self._connection.session
        backlog = self.backlog or bytearray()
        size = min(len(backlog), size_bytes, session.room(self)) if backlog else 0
        written = size + len(self._block)
        # Without trailers, the last frame of the body or head ends the stream.
        has_last = self._is_complete and not self._last_block
        if size:
            self.progress_at = self._connection.context.reactor.now
        if self._block:
            block = self._block
            self._block = b""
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
            self.exchange.on_client_drained()
        return written

    def _finish(self) -> None:
        """Finish the stream, because the session has the whole response.

        Some clients lose it if the stream is reset while they still send (RFC 9113 8.1), so the
        rest of their body is read for a while.
        """
        self._is_answered = True
        if not self.has_received_end:
            self.give_up_body()
            self._connection.check_by(self.due_at())
        elif self._pipe is not None and self._pipe.backlog:
            self._pipe = None  # It closes itself once the tunnel has taken the rest.
            self.close()
        elif self._pipe is not None or self.exchange.state.phase in DECIDING:
            self.close()
        else:
            self._connection.recycle(self)

    def check_by(self, at: float) -> None:
        """Have the time-outs checked by `at`."""
        self._connection.check_by(at)

    def due_at(self) -> float:
        """Return when to call `time_out`."""
        if self._is_answered and self._leftover is not None:
            return self._leftover.due_at(self.progress_at)
        if self._is_complete:  # The exchange is over, but the client has not taken all of it.
            return self.progress_at + self._connection.context.settings.timeouts.idle_s
        return due_at(self.exchange) if self._held_soap is None else self._held_soap[2]

    def time_out(self) -> None:
        """End the request, because the time from `due_at` has come."""
        if self._is_answered:
            self._reset(ErrorCode.NO_ERROR)
        elif self._is_complete:
            self.abort()
        elif self._held_soap is not None:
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
        """Tell the client that its WebSocket is open (RFC 8441 5)."""
        fields = [(b":status", b"200"), *field_list(response.forward + added)]
        self._block = encode([field for field in fields if field[0] != b"sec-websocket-accept"])
        self.send(early)
        return b""

    def become_tunnel(
        self, upstream: Upstream, decision: Decision[Backend], *, is_websocket: bool
    ) -> None:
        """Let a tunnel carry the bytes, and connect this stream to it by a pipe."""
        context = self._connection.context
        state = self.exchange.state
        self._pipe, end = pipe_to_tunnel(context.reactor, self)
        context.tunnel(
            end,
            upstream,
            upstream.backend,
            decision,
            self._connection.credentials(state),
            asked_at=state.asked_at,
            pool=state.route.pool,
            route=state.route.name,
            has_answered=state.sent_bytes > 0,
            is_websocket=is_websocket,
            carrier=self._connection,
            line=reporting.tunnel_line(state, upstream.backend, is_websocket=is_websocket),
        )

    # Changes of the access rules

    def review(self, access_policy: AccessPolicy) -> None:
        """Limit the time of a request in progress that `access_policy` would refuse."""
        state = self.exchange.state
        if self._pipe is None:  # Tunnels are judged separately.
            credentials = self._connection.credentials(state)
            access_policy.review_request(credentials, state, self.cut)
            if self.exchange.is_in_room:
                follow_route(self.exchange, access_policy.pools_for(credentials))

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

    def cut(self) -> None:
        """Reset the stream as the node stops or revokes access; count an unanswered request."""
        exchange = self.exchange
        # An answer of this node's own can leave the request in the phase in which it has waited.
        is_counted = self.closed or self._is_complete or exchange.state.is_over
        if not (is_counted or exchange.is_answering()):
            exchange.withdraw()
            reporting.finish_at_once(
                exchange.state, 502 if exchange.state.may_have_been_seen else 503
            )
        self.abort()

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
