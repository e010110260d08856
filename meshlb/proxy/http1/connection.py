"""Serves a client's HTTP/1 connection: its requests arrive in order, and one exchange handles them.

This module handles the socket, framing, time-outs, and how the connection ends or moves to another
process; its `Exchange` routes and forwards each request. Pipelined requests wait in the buffer
until the previous response has been sent.

Phases, and what ends them:

    HEAD      waiting for, or collecting, a request head, and the SOAP Header if a rule needs it
              → EXCHANGE, LINGER (error)
    EXCHANGE  the exchange has the request; its body and the response are forwarded as they arrive
              → HEAD (keep-alive), LINGER (the last response, or an early end), or a tunnel
    LINGER    the last response has been sent; the client's remaining bytes are read for a while, so
              that a reset cannot destroy the response on its way: see `unread_body_limits`
    FAST      the C fast path serves an ordinary request; see `fast_path.loading`
              → HEAD, EXCHANGE (it is no longer ordinary, or its state is needed: `resume_exchange`)

If a sticky rule takes the session key from a SOAP Header, all bytes of a request stay in the buffer
until that Header is complete, as if its head had not ended yet. Time-outs, and another process that
takes over the connection, treat it that way.

Once a tunnel or an `Http2Connection` has taken the socket, this object counts as closed.

`backlog` is the bytes that the client's socket has not taken yet, and `undelivered_bytes` counts
what the client has not acknowledged. A client that authenticates its backend connection by NTLM or
Negotiate is "logged in" on it.

In a hot upgrade of the node, a connection moves to the new process between two requests. Until then
it is parked, which means that it reads no further request. The modules of `proxy/upgrade` call, in
this order:

    1. The old process pauses             `handover.pause`: `park`, then `return_request_to_buffer`
    2. It sends each connection           `handover.next_batch`: `may_move`, `detach`, and
       that can move                      `partial_request` for the message
    3. The new process adopts it          `ProtocolChoice.adopt`: `resume_after_handover`
    4. The old process lets go of it,     `HandoverBatch.on_confirmed`: `abandon`
       or has got no confirmation         `HandoverBatch.put_back`: `attach`
    5. It serves those that have stayed,  `StayingConnections`: `unpark`, and later `dismiss`
       or the upgrade has failed          `handover.resume`: `unpark`

`StayingConnections` reads `is_between_requests`, `partial_request` and `login_backend` to choose
which connections to close, and `last_exchange` to keep sessions alive.
"""

import enum
from typing import Final

from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http.fields import find_head_end
from meshlb.core.protocols.http.framing import CHUNKED, CLOSE, NONE, BodyError, ChunkedReader
from meshlb.core.protocols.http.request import REPEATABLE_METHODS, RequestHead, without_expectation
from meshlb.core.protocols.http.response import CHUNKED_LINE, CONTINUE, ResponseHead
from meshlb.core.protocols.http.soap import CONTINUE_RESPONSE
from meshlb.core.protocols.http2.translation import PREFACE_HEAD
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.errors import DownstreamError
from meshlb.net.deadlines import TICK_S
from meshlb.net.reactor import READ
from meshlb.net.sockets.tcp import has_sent_bytes
from meshlb.net.stream import (
    ADDRESS_MOVE_IDLE_S,
    HUNG_UP,
    READ_BYTES,
    SMALL_READ_BYTES,
    ReactorStream,
    SocketChannel,
)
from meshlb.net.tls.to_clients import identify_client
from meshlb.proxy.admission.access_policy import (
    AccessPolicy,
    ClientCredentials,
    Farewell,
    credentials_of,
)
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import fast_path_handoff
from meshlb.proxy.exchange.bodies.soap_header import HeldSoapRequest, soap_scanner_if_needed
from meshlb.proxy.exchange.bodies.unread_body_limits import DISCONNECT_WAIT_S, UnreadBodyLimits
from meshlb.proxy.exchange.client_connection import ClientConnection, RenderResponse
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.fast_path_handoff import FastPathExchange
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import AWAITING_UPLOAD, DECIDING_PHASES
from meshlb.proxy.exchange.streams.room_streams import end_if_rerouted
from meshlb.proxy.exchange.timeouts import deadline_of, do_periodic_work, on_client_left, time_out
from meshlb.proxy.http1.websocket_in_c import OpenedWebSocket
from meshlb.proxy.http2.connection import Http2Connection
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import close_proxy_header_upstreams, release
from meshlb.upstream.outcome import UNUSED

UNDELIVERED_BYTES_MAX: Final = 64 << 10
"""The most undelivered response bytes with which a connection is still closed immediately.

After a close, the kernel keeps them for minutes even if the client reads nothing. With more bytes,
the connection stays open until it is clear whether the client is reading.
"""


class ConnectionPhase(enum.IntEnum):
    """The phases that the module's docstring describes."""

    HEAD = 0
    EXCHANGE = 1
    LINGER = 2
    FAST = 3


HEAD, EXCHANGE, LINGER, FAST = ConnectionPhase
"""The phases as globals, because looking one up in its class takes ten times as long."""


class Http1Connection(ReactorStream, ClientConnection):
    """One client of a listener that speaks HTTP/1.

    Attributes, in addition to those of `ClientConnection`:
        exchange: handles the current request. It is made when Python first needs it, because the
            fast path may carry all requests, and deleted when the connection has ended.
        phase: see the module's docstring.

    The rest of the state refines the phase. In every phase:
        _client_done_sending: the client has sent a FIN, or its last request.
        _is_unused: no response has ended, and the client has sent no stray empty line. The C code
            clears this too.
        _has_exchange: `exchange` has been made.

    In HEAD:
        _buffer: the start of the next request.
        _phase_started_at: when this object began to parse that request.
        _held_soap: the request in `_buffer`, while it waits for the rest of its SOAP Header.

    In EXCHANGE:
        _buffer: bytes that cannot be passed on yet: a part of the body, or a pipelined request.
        _keep_alive: another request may follow the response.
        _waiting_head: the raw head of a request that waits for a backend; see
            `return_request_to_buffer`.
        uploading: the body is not complete. Only then do the next three apply.
        _awaits_continue: the client may hold its body back until it gets a 100 Continue.
        _remaining_body_bytes: how much of a body with a Content-Length is still to come.
        _chunked_reader: the reader of a chunked body; None: the body has a Content-Length.

    In LINGER, and in EXCHANGE after `discard_body`:
        _discard_limits: the limits on discarding the client's remaining bytes; None while they are
            wanted, or if none can come.
        _phase_started_at: when LINGER began.
    """

    __slots__ = (
        "_awaits_continue",
        "_buffer",
        "_chunked_reader",
        "_client_done_sending",
        "_context",
        "_discard_limits",
        "_has_exchange",
        "_held_soap",
        "_is_unused",
        "_keep_alive",
        "_phase_started_at",
        "_remaining_body_bytes",
        "_waiting_head",
        "address_pair",
        "client",
        "exchange",
        "phase",
        "proxy_header_upstreams",
        "secure",
        "uploading",
    )

    exchange: Exchange
    phase: ConnectionPhase
    _phase_started_at: float
    _buffer: bytes
    _client_done_sending: bool
    _is_unused: bool
    _context: ListenerContext

    def __init__(
        self,
        context: ListenerContext,
        sock: SocketChannel,
        client: str,
        address_pair: AddressPair | None,
    ) -> None:
        """Take ownership of `sock`, a new connection from `client`, and begin to read from it."""
        super().__init__(context.reactor, sock)
        # With TLS, the address may also carry the client's certificate and SNI name.
        self.client = identify_client(sock, client) if context.has_tls else client.encode()
        self.address_pair = address_pair
        self.proxy_header_upstreams = []
        self.phase = HEAD
        self.secure = context.has_tls or (address_pair is not None and address_pair.secure)
        self.uploading = False
        self._context = context
        self._client_done_sending = False
        self._is_unused = True
        self._has_exchange = False
        self._buffer = b""
        self._phase_started_at = self.progress_at
        self._held_soap: HeldSoapRequest | None = None
        self._keep_alive = True
        self._waiting_head = b""
        self._awaits_continue = False
        self._remaining_body_bytes = 0
        self._chunked_reader: ChunkedReader | None = None
        self._discard_limits: UnreadBodyLimits | None = None
        self.schedule_check(self.progress_at + context.recheck_s)
        self.open()

    def _ensure_exchange(self) -> None:
        if not self._has_exchange:
            self.exchange = Exchange(self._context, self)
            self._has_exchange = True

    # Events from the reactor

    def on_drained(self) -> None:
        """Resume the response, or begin the next request, now that the send backlog is empty."""
        if self.phase is EXCHANGE:
            self.exchange.on_client_drained()
        elif self.phase is HEAD:
            self._next_request()
        else:  # LINGER was waiting for the last response to be sent.
            self.linger()

    def check_deadline(self, now: float) -> float | None:
        """Act on the time-outs of `TimeoutSettings`, and schedule the next check.

        The result is always None, because this method schedules that check itself.
        """
        self.cancel_check()
        if self.phase is FAST:
            next_check_at = self._reactor.check_fast_path(self.fd, now)
            if self.phase is FAST:  # The check may have left the request to Python.
                self.check_by(next_check_at)
                return None
        if not self.closed:
            self._check_progress(now)
        if not self.closed:
            self.check_by(max(now, min(self._deadline(), now + self._context.recheck_s)))
        return None

    def _check_progress(self, now: float) -> None:
        """Do the periodic work for the current phase, and act if its time-out has passed."""
        if self.phase is EXCHANGE:
            do_periodic_work(self.exchange, now)
        # Bytes that the client has acknowledged since the last check count as progress.
        if self.backlog or (self.phase is not EXCHANGE and self.undelivered_bytes):
            self.count_acks_as_progress()
        if now >= self._deadline():
            self._on_timeout()

    def _deadline(self) -> float:
        """Return when the time-out of the current phase passes."""
        if self.phase is EXCHANGE:
            return deadline_of(self.exchange)
        timeouts = self._context.settings.timeouts
        if self.phase is HEAD:
            # An idle client, or one that is still reading a response, gets the idle time-out.
            if self.backlog or not self._buffer:
                return self.progress_at + timeouts.idle_s
            return self._phase_started_at + timeouts.head_s
        # The phase is LINGER.
        if self.backlog is not None:
            return max(self.progress_at, self._phase_started_at) + timeouts.idle_s
        if self._discard_limits is None:
            return self._phase_started_at + DISCONNECT_WAIT_S
        return self._discard_limits.due_at(self.progress_at)

    def _on_timeout(self) -> None:
        """End the request or the connection, because the time-out of the phase has passed."""
        if self.phase is EXCHANGE:
            time_out(self.exchange)
        elif self.phase is HEAD and self._buffer and not self.backlog:
            self.reject(DownstreamError(408, "the request head took too long"))
        elif not self.undelivered_bytes:  # The client has acknowledged everything.
            self.close()
        elif self._reactor.now >= self.progress_at + self._context.settings.timeouts.idle_s:
            self.abort()  # After a plain close, the kernel would keep the undelivered bytes.

    # The fast path

    def continue_from(self, progress_at: float, check_at: float, is_reused: bool) -> None:
        """Take over the timers of a connection that the C code has served so far.

        Args:
            progress_at: when the connection last made progress.
            check_at: when its time-outs are due to be checked.
            is_reused: whether it has carried a request before.
        """
        self.progress_at = self._phase_started_at = progress_at
        self._is_unused = not is_reused
        self.check_by(max(check_at, self._reactor.now - TICK_S))

    def resume_exchange(self, handoff: FastPathExchange) -> None:
        """Take over the current request from the fast path; `handoff` says how far that has got."""
        self._ensure_exchange()
        # Set this first, so that an error below releases the backend connection.
        self.exchange.unreleased_upstream = handoff.upstream
        self.phase = EXCHANGE
        request = self._context.heads.parser.parse(handoff.head)
        self._keep_alive = request.keep_alive and not request.upgrade
        if handoff.is_sent:  # A backend has got at least a part of the request.
            self._waiting_head = b""
            self.uploading = handoff.is_uploading
            self._remaining_body_bytes = handoff.remaining_bytes
            self._chunked_reader = None
            if handoff.is_chunked:
                self._chunked_reader = ChunkedReader(
                    is_trailer_allowed=self.exchange.state.allows_trailer
                )
                self._chunked_reader.resume(handoff.remaining_bytes)
        else:
            # The body goes back to the buffer, so that another process can take the request over.
            self._waiting_head = handoff.head
            self._buffer = bytes(handoff.saved_body or b"")
            self._expect_body(request)
            handoff = handoff._replace(body_bytes=0, saved_body=None)

        if handoff.is_stalled and handoff.upstream is not None:
            # The fast path was waiting for a full socket: the client's if the response has begun,
            # else the backend's. Only queue the bytes, and do not try to send them. If the kernel
            # took them, a time-out would blame the wrong side.
            receiver = self if handoff.response else handoff.upstream
            receiver.begin_backlog(handoff.unsent)
            self.watch_reading(handoff.response is not None)
            handoff = handoff._replace(unsent=b"")
        fast_path_handoff.resume(self.exchange, request, handoff)

    def send_rest(self, unsent: bytes) -> None:
        """Send the end of a response that the fast path could not write at once.

        If the client does not take all of it, stop reading requests until it has.
        """
        if not self.send(unsent) and not self.closed:
            self.watch_reading(False)

    def end_after_response(self, may_send_more: bool) -> None:
        """End the connection, after the fast path has sent its last response.

        Args:
            may_send_more: linger, because the request had a body and the client may still be
                sending. The fast path also sets this for an HTTP/1.0 client with TLS.
        """
        if self.closed:
            return
        self._client_done_sending = not may_send_more
        if (
            self._client_done_sending
            and not self.backlog
            and self.undelivered_bytes <= UNDELIVERED_BYTES_MAX
        ):
            self.close()
        else:
            self.linger()

    def begin_websocket(
        self, handshake: OpenedWebSocket, upstream: Upstream, unsent: bytes
    ) -> None:
        """Start a tunnel after the fast path has forwarded a 101.

        `unsent` is the part of the backend's bytes that the client has yet to get.
        """
        if unsent and not self.send(unsent) and self.closed:  # The write has failed.
            release(upstream, UNUSED, reusable=False)
            return
        try:
            credentials, log_line = handshake.describe(
                self._context, self._sock, self.client, self.secure
            )
            self._context.start_tunnel(
                self,
                upstream,
                upstream.backend,
                handshake.decision,
                credentials,
                started_at=handshake.started_at,
                pool=handshake.route.pool,
                route=handshake.route.name,
                backend_has_sent=handshake.early_bytes > 0,
                is_websocket=True,
                log_line=log_line,
            )
        except Exception:
            if not upstream.closed:  # No tunnel has taken it over.
                release(upstream, UNUSED, reusable=False)
            raise
        if self._has_exchange or self.proxy_header_upstreams:
            self._end_exchange()

    def _leave_fast_path(self) -> None:
        """Take a request back from the fast path, because the state of this object is needed."""
        if self.phase is FAST:
            self._reactor.leave_fast_path(self.fd)

    # Reading from the client

    def watch_reading(self, wanted: bool) -> None:
        """Resume or pause reading. A disconnect during a request is noticed either way."""
        if wanted:
            interest = (self._interest | READ) & ~HUNG_UP
        elif self._aborts_on_fin() and not self._client_done_sending:
            # Bytes stay unread, but a FIN still has to be reported.
            interest = (self._interest | HUNG_UP) & ~READ
        else:
            interest = self._interest & ~(READ | HUNG_UP)
        if interest != self._interest:
            self._watch(interest)

    def _aborts_on_fin(self) -> bool:
        """Return whether a FIN from the client aborts the current request (`abort_on_close`)."""
        return self.phase is EXCHANGE and self._context.settings.abort_on_close

    def _read(self) -> None:
        # Read less at a time while the chunked body is slow to parse, so other clients need not
        # wait.
        is_slow_to_parse = (
            self.uploading
            and self._chunked_reader is not None
            and self._chunked_reader.is_expensive
        )
        try:
            chunk = self._sock.recv(SMALL_READ_BYTES if is_slow_to_parse else READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self.on_broken()
            return
        self.received(chunk)

    def received(self, chunk: bytes) -> None:
        """Process bytes from the client. An empty `chunk` means that it has sent a FIN."""
        if not chunk:
            self._on_fin()
            return
        self.progress_at = self._reactor.now
        if self.phase is HEAD:
            self._collect_head(chunk)
        elif self._discard_limits is not None:  # The bytes are no longer wanted.
            if self._discard_limits.count_discarded(len(chunk), self.progress_at):
                return
            # The client has sent too much, or for too long.
            if self.phase is LINGER:
                self.close()
            else:
                self.watch_reading(False)
        # In `DECIDING_PHASES`, the request waits for this node, and no backend has it yet.
        elif self.uploading and self.exchange.state.phase not in DECIDING_PHASES:
            self._forward_body(chunk)
        else:  # This is a pipelined request, or a body that has no backend yet.
            self._buffer += chunk
            self.watch_reading(False)

    def _on_fin(self) -> None:
        """Handle the client's FIN. It may be a half-close, after which the client still reads."""
        if self._aborts_on_fin():
            self.on_broken()
            return
        self._client_done_sending = True
        if self.phase is not EXCHANGE and not self.backlog:
            self.close()
            return
        self.watch_reading(False)
        # While a backend is being chosen, the buffer may already have the complete body.
        may_have_whole_body = self.is_deciding and self._buffer
        # Otherwise an unfinished body can never be completed.
        if self.uploading and self.phase is not LINGER and not may_have_whole_body:
            self.on_broken()

    def on_hung_up(self) -> None:
        """Handle a FIN that arrives while reading is paused; unread bytes may precede it."""
        if self._aborts_on_fin():
            self.on_broken()
        else:
            self.watch_reading(False)

    def _collect_head(self, chunk: bytes) -> None:
        """Add `chunk` to the start of a request, and begin the exchange if the head is complete."""
        if not self._has_exchange:
            self._ensure_exchange()
        heads = self._context.heads
        scanned_bytes = len(self._buffer)
        if scanned_bytes:
            chunk = self._buffer + chunk
            if self._held_soap is not None:
                self._buffer = chunk
                self._feed_soap_header(chunk[scanned_bytes:])
                return
        else:
            self._phase_started_at = self._reactor.now  # The time-out for the head starts now.

        try:
            head = chunk
            # The parser may know this very head from an earlier request.
            request = None if scanned_bytes else heads.parser.cached_head(chunk)
            if request is None:
                head_end = find_head_end(chunk, limit=heads.bytes_max, scanned=scanned_bytes)
                if head_end < 0:  # The head is incomplete.
                    # An empty line, with which some clients end a body, does not begin a request.
                    self._buffer = b"" if chunk == b"\r\n" else chunk
                    self._is_unused &= bool(self._buffer)
                    return
                if chunk.startswith(PREFACE_HEAD) and self._switch_to_http2(chunk):
                    return
                self._buffer = rest = chunk[head_end:]
                head = chunk[:head_end] if rest else chunk
                request = heads.parser.parse(head)
            if not (heads.reads_soap and self._hold_for_soap_header(request, chunk)):
                exchange = self.exchange  # Closing the connection deletes the attribute.
                self._begin_exchange(request)
                if exchange.upstream is None and self.is_deciding:
                    # The request has to wait, so keep its bytes for a hot upgrade.
                    self._waiting_head = head
        except DownstreamError as error:
            self.reject(error)

    def _switch_to_http2(self, received: bytes) -> bool:
        """Hand a client that opens with the HTTP/2 preface to an `Http2Connection` (RFC 9113 3.3).

        Return False if HTTP/2 is not allowed here, and True if this object is done with the client.
        """
        context = self._context
        if not (self._is_unused and context.settings.http2):
            return False
        # After a reload, all clients are being checked against the new access rules. That check
        # would miss the new object, so do it here.
        if context.gate.has_unchecked and not context.gate.access_policy.admit_connection(
            self._credentials
        ):
            self.close()
            return True

        # Retire this object, but leave the socket open.
        self._reactor.unregister(self.fd)
        self.spend()
        self._end_exchange()
        http2_connection = Http2Connection(
            context, self._sock, self.client.decode(), self.address_pair, received
        )
        if not http2_connection.closed:  # What has arrived may have closed it already.
            context.clients.register(http2_connection)
            if context.clients.draining:
                http2_connection.drain()
        return True

    def _hold_for_soap_header(self, request: RequestHead, received: bytes) -> bool:
        """Delay the request until its SOAP Header has been read, if that may have the session key.

        Return False if the request needs no such delay; the caller then begins the exchange.

        Args:
            received: all received bytes, from the start of this request's head.
        """
        scanner = soap_scanner_if_needed(self.exchange.state, request)
        if scanner is None:
            return False
        body = self._buffer
        self._held_soap = HeldSoapRequest(request, scanner, head_bytes=len(received) - len(body))
        self._buffer = received
        if request.expect_continue and not body:
            # No backend can ask for the body before the Header has been read.
            self.send(CONTINUE_RESPONSE)  # 100 Continue
        if not self.closed:
            self._feed_soap_header(body)
        return True

    def _feed_soap_header(self, piece: bytes) -> None:
        """Scan `piece`, the newest bytes in the buffer; begin the exchange once the Header ends."""
        held_request = self._held_soap
        assert held_request is not None
        if (request := held_request.feed(piece)) is not None:
            self._held_soap = None
            self._buffer = self._buffer[held_request.head_bytes :]
            self._begin_exchange(request)

    def _begin_exchange(self, request: RequestHead) -> None:
        self.phase = EXCHANGE
        self._waiting_head = b""
        if request.expect_continue and self._buffer:
            # The client has not waited for 100 Continue. With `Expect`, its body would be held back
            # until the backend asks for it.
            request = without_expectation(request)
        # Bytes after an upgrade request belong to the upgrade: they are not a request if it is
        # refused.
        self._keep_alive = request.keep_alive and not request.upgrade
        if request.body.kind is NONE:
            self.uploading = False
        else:
            self._expect_body(request)
        self.exchange.serve(request)

    def _expect_body(self, request: RequestHead) -> None:
        """Prepare to read the body of `request`, by its length or in chunks."""
        kind = request.body.kind
        self.uploading = kind is not NONE
        if self.uploading:
            self._awaits_continue = request.expect_continue
            self._remaining_body_bytes = request.body.length
            self._chunked_reader = (
                ChunkedReader(is_trailer_allowed=self.exchange.state.allows_trailer)
                if kind is CHUNKED
                else None
            )

    def read_body(self) -> None:
        """Pass the body on as it arrives, because a backend has the head."""
        self._discard_limits = None
        if self.uploading and self._buffer:
            chunk = self._buffer
            self._buffer = b""
            self._forward_body(chunk)
        elif not self._client_done_sending and (self._buffer or not self._interest & READ):
            # Read on, unless a pipelined request is already waiting in the buffer.
            self.watch_reading(not self._buffer)

    def _forward_body(self, chunk: bytes) -> None:
        """Give the exchange the part of `chunk` that belongs to the body, and buffer the rest."""
        self._awaits_continue = False
        try:
            if self._chunked_reader is None:
                body_bytes = min(len(chunk), self._remaining_body_bytes)
                self._remaining_body_bytes -= body_bytes
                self.uploading = self._remaining_body_bytes > 0
            else:
                body_bytes, has_ended = self._chunked_reader.feed(chunk)
                self.uploading = not has_ended
        except BodyError as error:
            self.exchange.reject(DownstreamError(400, str(error)))
            return

        if not self.exchange.accepts_body(body_bytes):
            return  # A filter has refused the request, as for a body that is too large.
        self._buffer = chunk[body_bytes:]
        backend_accepts_more = self.exchange.on_request_body(
            chunk[:body_bytes] if self._buffer else chunk
        )
        if self.phase is LINGER:
            return  # The backend has broken off, and the rest of the body has to be discarded.
        if not self._client_done_sending:
            self.watch_reading(backend_accepts_more and not self._buffer)
        elif self.uploading:  # The client has sent its FIN, so the body will never be complete.
            self.on_broken()
            return
        # The response may be complete already, and only have waited for the body's end.
        if not (self.uploading or self.closed) and self.exchange.state.phase is AWAITING_UPLOAD:
            self.exchange.finish_after_upload()

    def is_body_due(self) -> bool:
        """Return whether more of the body is due from the client.

        Nothing is due while the client may be waiting for a 100 Continue.
        """
        return self.uploading and not self._awaits_continue

    def discard_body(self) -> None:
        """Stop forwarding the request's body, and end the connection after the response.

        Once the response has begun, the rest of the body is read and discarded. Until then it stays
        in the kernel, as another backend may still need it.
        """
        self._keep_alive = False
        if self.exchange.is_response_in_progress():
            self._discard_rest()
        else:
            self._discard_limits = UnreadBodyLimits(self._reactor.now, expects_more=True)
            self.watch_reading(False)

    def _discard_rest(self) -> None:
        """Discard the rest of the request, so that the client finishes and reads its response."""
        self._buffer = b""
        if not self._client_done_sending:
            self._discard_limits = UnreadBodyLimits(self._reactor.now, expects_more=self.uploading)
            self._chunked_reader = None
            self.watch_reading(True)

    # Writing to the client

    def write_interim(self, response: ResponseHead) -> None:
        """Forward a 1xx response; HTTP/1.0 has none (RFC 9110 15.2).

        It is dropped while earlier bytes are unsent, so that such responses cannot pile up.
        """
        if response.status == CONTINUE:
            self._awaits_continue = False
        # Only a client that speaks HTTP/1.1 has `accepts_chunked`.
        if self.exchange.accepts_chunked and not self.backlog:
            self.send(b"%b%b\r\n" % (response.line, response.lines_to_forward))

    def _survives_early_response(self, response: ResponseHead) -> bool:
        """Return whether to stay open although `response` has come before the request's end.

        A server sends the next step of an NTLM login as soon as it has seen the head, and the login
        is lost with its connection.
        """
        upstream = self.exchange.upstream
        return response.keep_alive and upstream is not None and upstream.has_connection_auth

    def write_head(self, response: ResponseHead, added_lines: bytes, body: bytes) -> bool:
        """Send the head with the extra fields in `added_lines`, and the first part of the body.

        Return False to pause the backend, because the client has not taken everything.
        """
        # End the connection after this response if the request's body is unfinished, if the node is
        # draining, or if only a close can mark the end of the response.
        if (
            (self.uploading and not self._survives_early_response(response))
            or (self._context.clients.draining and self._is_last_response)
            or response.body.kind is CLOSE
        ):
            self._keep_alive = False
        if self._discard_limits is not None:  # `discard_body` has waited for the response.
            self._discard_rest()

        if not self.exchange.accepts_chunked:
            head = self._http10_head(response, added_lines)
        elif not self._keep_alive:
            head = b"%b%b%bConnection: close\r\n\r\n" % (
                response.line,
                response.lines_to_forward,
                added_lines,
            )
        elif added_lines:
            head = b"%b%b%b\r\n" % (response.line, response.lines_to_forward, added_lines)
        else:
            head = response.keep_alive_head  # The usual head is rendered in advance.
        return self.send(head + body)

    @property
    def _is_last_response(self) -> bool:
        """Whether the node is draining, and so ends the connection after this response.

        A drain for a hot upgrade spares a client that is logged in on its backend connection.
        """
        clients = self._context.clients
        return clients.draining and not (clients.exempts_logins and self.login_backend)

    def _http10_head(self, response: ResponseHead, added_lines: bytes) -> bytes:
        """Return the head for an HTTP/1.0 client: without chunks, with explicit keep-alive."""
        field_lines = response.lines_to_forward
        if field_lines.endswith(CHUNKED_LINE):
            field_lines = field_lines[: -len(CHUNKED_LINE)]
            # Without its chunks, such a body can only be ended by closing the connection.
            self._keep_alive = self._keep_alive and response.body.kind is not CHUNKED
        connection_option = b"keep-alive" if self._keep_alive else b"close"
        return b"%b%b%bConnection: %b\r\n\r\n" % (
            response.line,
            field_lines,
            added_lines,
            connection_option,
        )

    def write_own_response(self, status: int, render: RenderResponse, *, keep_alive: bool) -> None:
        """Send a complete response that this node has made itself, such as an error page.

        It is usually the last one on this connection. `keep_alive` says that further requests may
        follow, and `render` renders the response.
        """
        # A pipelined request ends the connection, too: it would be answered within this call.
        is_last = (
            not (keep_alive and self._keep_alive)
            or self.uploading
            or not self.exchange.accepts_chunked
            or self._is_last_response
            or bool(self._buffer)
        )
        self.phase = LINGER if is_last else HEAD  # From here on, the request counts as answered.
        self.send(render(close=is_last))
        if self.closed:
            return
        if is_last:
            self.linger()
        else:
            self.end_response()

    def write_trailers(self, lines: bytes) -> None:
        """Send nothing: HTTP/1.0 has no trailers, and in HTTP/1.1 they are part of the chunks."""

    def reject(self, error: DownstreamError) -> None:
        """Answer an invalid request, and treat nothing that follows it as another request."""
        self._ensure_exchange()
        self.exchange.reject_head(error)

    def on_auth_challenge(self, request: RequestHead) -> None:
        """Keep the connection, because the backend authenticates it over several requests."""
        # An upgrade request has turned keep-alive off. Restore it, unless bytes have followed the
        # request, which may belong to the new protocol.
        if request.upgrade and not self._buffer:
            self._keep_alive = request.keep_alive

    def end_response(self) -> None:
        """Finish the response, and continue with the next request if both sides can."""
        if not self._keep_alive or self.uploading:
            self._client_done_sending = self._client_done_sending or self._has_sent_all()
            self.linger()
            return
        self.phase = HEAD
        self._is_unused = False
        self._phase_started_at = self.progress_at = self._reactor.now
        if self.backlog:
            # A client that does not take its responses gets no more of them.
            self.watch_reading(False)
        elif (
            self._buffer
            or self._client_done_sending
            or not self._interest & READ
            or self._context.clients.parking
            or self._context.clients.draining
        ):
            # The usual connection is idle and still reading, and is spared this call.
            self._next_request()

    def _has_sent_all(self) -> bool:
        """Return whether the client will send no more, so that a close resets no response."""
        request = self.exchange.state.request
        if request is None or request.keep_alive or self._buffer:
            return False
        return request.body.kind is NONE

    def _next_request(self) -> None:
        """Begin a pipelined request, or wait for the next one, unless the connection has to end."""
        if self._context.clients.parking and self._is_transferable:  # A hot upgrade is under way.
            self.park()
            return
        if self._buffer:
            chunk = self._buffer
            self._buffer = b""
            self._held_soap = None  # It is read again, from its first byte.
            self._collect_head(chunk)
        if self.phase is HEAD and not self.closed:
            context = self._context
            # A drain ends an idle connection, but waits for a request that has begun to arrive.
            if self._client_done_sending or (
                context.clients.draining
                and not (context.clients.allows_first_request or self._buffer)
            ):
                self.linger()
            else:
                self.watch_reading(True)

    # Tunnels, after a request with `Upgrade`

    def switch_protocols(
        self, response: ResponseHead, added_lines: bytes, protocol: bytes, backend_bytes: bytes
    ) -> bytes:
        """Send the 101 response that ends HTTP on this connection.

        Args:
            added_lines: further field lines for the response.
            backend_bytes: the bytes that the backend has already sent in the new protocol.

        Returns:
            The bytes that the client has already sent in the new protocol.
        """
        client_bytes = self._buffer
        self._buffer = b""
        self.send(
            b"%b%b%bConnection: Upgrade\r\nUpgrade: %b\r\n\r\n%b"
            % (response.line, response.lines_to_forward, added_lines, protocol, backend_bytes)
        )
        return client_bytes

    def become_tunnel(
        self, upstream: Upstream, decision: Decision[Backend], *, is_websocket: bool
    ) -> None:
        """Hand both connections over to a tunnel."""
        self._watch(self._interest & ~HUNG_UP)
        close_proxy_header_upstreams(self.proxy_header_upstreams)
        self._context.start_tunnel(
            self,
            upstream,
            upstream.backend,
            decision,
            self._credentials,
            started_at=self.exchange.state.started_at,
            pool=self.exchange.state.route.pool,
            route=self.exchange.state.route.name,
            backend_has_sent=self.exchange.state.sent_bytes > 0,
            is_websocket=is_websocket,
            log_line=reporting.tunnel_line(
                self.exchange.state, upstream.backend, is_websocket=is_websocket
            ),
        )
        del self.exchange

    # Changes of the access rules

    @property
    def _credentials(self) -> ClientCredentials:
        """The facts about the client and its current request that access rules check."""
        state = self.exchange.state if self.phase is EXCHANGE else None
        return credentials_of(
            self._context, self.client, self._sock, secure=self.secure, state=state
        )

    @property
    def exchanges(self) -> list[Exchange]:
        """The exchange in progress, as a list of at most one; it is taken from the fast path."""
        self._leave_fast_path()
        return [self.exchange] if self.phase is EXCHANGE else []

    def review(self, access_policy: AccessPolicy) -> None:
        """Check the client against changed access rules, and disconnect it if it is now refused.

        A response in progress gets time to finish.
        """
        self._leave_fast_path()
        if self.closed:
            return
        credentials = self._credentials
        has_request = self.phase is EXCHANGE
        if not access_policy.admit_connection(credentials):
            self._keep_alive = False
            request = self.exchange.state.request if has_request else None
            may_become_tunnel = request is not None and (
                request.upgrade or request.method == b"CONNECT"
            )
            # A request that may become a tunnel gets time only if `access_policy` is the
            # listener's own. The new tunnel is checked by the listener's rules, which may be laxer.
            if has_request and (
                access_policy is self._context.gate.access_policy or not may_become_tunnel
            ):
                Farewell(self._reactor, self.cut_and_linger)  # It is called after a grace period.
            else:
                self.close()
        elif has_request:
            access_policy.review_request(credentials, self.exchange.state, self.cut_and_linger)
            # A stream of a shared session is also ended if its route now leads to another pool.
            if self.exchange.is_in_room:
                end_if_rerouted(self.exchange, access_policy.pools_for(credentials))

    # The end of the connection

    def on_broken(self) -> None:
        """End the connection: the client has left, or can never complete its request."""
        if self.phase is EXCHANGE:
            on_client_left(self.exchange)
        self.abort()

    def reset(self, code: int) -> bool:
        """Return False, because HTTP/1.1 cannot pass on an HTTP/2 error `code`."""
        return False

    def linger(self) -> None:
        """Close once the client has received everything, or after a time limit."""
        self.phase = LINGER
        self._phase_started_at = self._reactor.now
        self._discard_rest()
        if self.backlog:
            return  # `on_drained` calls this method again.

        may_close = self._client_done_sending and self.undelivered_bytes <= UNDELIVERED_BYTES_MAX
        if may_close and self.is_plain:  # Without TLS, no close_notify has to be sent first.
            self.close()
        elif not self.shutdown_writing():
            return  # The close_notify does not fit yet, so wait for `on_drained`.
        elif may_close:
            self.close()
        else:
            self.schedule_check(self._deadline())

    def has_request_begun_by(self, at: float) -> bool:
        """Return whether a request that arrived before `at`, or its response, is in progress."""
        self._leave_fast_path()
        if self.phase is EXCHANGE:
            return self.exchange.state.asked_before(at)
        # The exchange is over, but the client may not have received all of its response.
        return self.progress_at <= at and not self.closed and self.undelivered_bytes > 0

    def drain(self) -> None:
        """Close, as the node is leaving: now if nothing is in progress, else after the response."""
        if self.phase is HEAD and not self.backlog:
            self.on_event(READ)  # A request that has already arrived is still answered.
        if self.phase is HEAD and not self._buffer and not self.backlog:
            self.close()

    def drain_for_address_move(self) -> None:
        """Drain the connection, because its floating IP address is about to move to another node.

        Stay open until the client has everything, as the kernel cannot deliver it after the move.
        The caller repeats this call.
        """
        if self.closed or self.undelivered_bytes:
            return
        if self.phase is not LINGER:
            self.drain()
        elif (
            self._reactor.now >= max(self.progress_at, self._phase_started_at) + ADDRESS_MOVE_IDLE_S
        ):
            self.close()

    def may_owe_response(self) -> bool:
        """Return whether a request is in progress that must not be carried out twice."""
        self._leave_fast_path()
        return self.phase is EXCHANGE and self.exchange.method not in REPEATABLE_METHODS

    def cut_and_linger(self) -> None:
        """End at once, but linger if that answers a request.

        An unfinished response must not look complete, so it ends with a reset.
        """
        self._leave_fast_path()
        if self.closed:
            return
        if self.backlog or (self._has_exchange and self.exchange.is_response_in_progress()):
            self.abort()
        elif self.phase is EXCHANGE:
            self.exchange.cut_unanswered(resets_unseen=False)
        else:
            self.close()

    def cut(self) -> None:
        """End at once, as when the node stops."""
        self.cut_and_linger()
        self.close()

    def close(self) -> None:
        """Close the connection immediately."""
        if self.phase is FAST:
            self._leave_fast_path()
        if not self.closed:
            super().close()
            self._end_exchange()

    # Handover to another process; the module's docstring has the order of the calls

    @property
    def is_deciding(self) -> bool:
        """Whether a request waits for this node, as for a login, a pin or a connection."""
        return (
            self.phase is EXCHANGE
            and not self.closed
            and self.exchange.state.phase in DECIDING_PHASES
        )

    def return_request_to_buffer(self) -> None:
        """Return the current request to the buffer if it is only waiting for a backend.

        Another process can then begin with it.
        """
        self._leave_fast_path()
        may_start_over = self.is_plain and not self._client_done_sending and self.is_deciding
        # A TLS session, or a login on a backend connection, cannot move to another process.
        if (
            may_start_over
            and self._waiting_head
            and (
                self.exchange.private_connection is None
                or self.exchange.private_connection.login_endpoint is None
            )
            and self.exchange.release_for_handover()
        ):
            self._buffer = self._waiting_head + self._buffer
            self.phase = HEAD
            self.uploading = False
            self._phase_started_at = self._reactor.now
            self.park()

    @property
    def may_move(self) -> bool:
        """Whether another process can take over the connection: no request is in progress on it.

        A client that uses TLS, or is logged in on its backend connection, stays here.
        """
        return self.is_between_requests and self._is_transferable

    @property
    def _is_transferable(self) -> bool:
        """Whether nothing ties the connection to this process, as TLS or a backend login does."""
        return self.is_plain and not self.login_backend

    @property
    def is_between_requests(self) -> bool:
        """Whether no request, and no part of a response, is in progress."""
        return self.phase is HEAD and not (self.closed or self.backlog or self._client_done_sending)

    @property
    def last_exchange(self) -> Exchange | None:
        """The exchange of the current request, or of the last one."""
        self._leave_fast_path()
        return self.exchange if self._has_exchange and not self.closed else None

    @property
    def login_backend(self) -> Backend | None:
        """The backend at which this connection has a login by NTLM or Negotiate, if any."""
        if self.closed or not self._has_exchange:
            return None
        upstream = self.exchange.upstream
        private_connection = self.exchange.private_connection
        if upstream is not None and upstream.has_connection_auth:
            return upstream.backend.configured_backend
        endpoint = None if private_connection is None else private_connection.login_endpoint
        return None if endpoint is None else endpoint.configured_backend

    @property
    def partial_request(self) -> bytes:
        """The bytes of the next request that have arrived."""
        return self._buffer

    def resume_after_handover(self, partial_request: bytes) -> None:
        """Continue to serve a connection that another process has handed over.

        `partial_request` is what that process has already read of the next request.
        """
        self._is_unused = not has_sent_bytes(self.sock)
        if partial_request:
            self._collect_head(partial_request)

    def park(self) -> None:
        """Stop reading requests if the connection can move to the new process of a hot upgrade.

        The bytes of a request that have arrived stay in the buffer.
        """
        if self.phase is HEAD and self._is_transferable:
            self.watch_reading(False)

    def dismiss(self) -> None:
        """Close now if nothing is in progress, and otherwise after the response."""
        self._leave_fast_path()
        self._keep_alive = False
        if self.phase is HEAD and not self.closed:
            self.linger()

    def unpark(self) -> None:
        """Read requests again after `park`."""
        if self.phase is HEAD and not (self.closed or self.backlog):
            self._next_request()

    def attach(self) -> None:
        """Rejoin the reactor, which `detach` has left, because the handover was not confirmed."""
        super().attach()
        self.schedule_check(self._reactor.now + self._context.recheck_s)

    def abandon(self) -> None:
        """Release what the connection held, because another process has it."""
        super().abandon()
        self._end_exchange()

    def _end_exchange(self) -> None:
        """Release what the exchange holds, because this object no longer serves the client."""
        try:
            self._context.clients.unregister(self)
            close_proxy_header_upstreams(self.proxy_header_upstreams)
        finally:
            if self._has_exchange:
                self.exchange.close()
                del self.exchange
