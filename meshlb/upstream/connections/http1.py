"""An HTTP/1.1 connection to a backend: sends a request, and streams the response to the client.

An `Upstream` serves one exchange (a request and its response) at a time. It passes the response's
head and body to a `ResponseReceiver`, which also decides what a failure means. The latest head is
cached, so that an identical one is neither parsed nor searched for a session again.

The fast path is the C code that handles ordinary traffic; Python can take an exchange over from it
midway. `backlog` holds the bytes for the backend that the socket has not accepted yet.

The states of an `Upstream`:

    idle    `client` is None; the connection waits for a request, see `reuse`
            → head, by `send_request`
    head    `response_started` is False; the head of the response has not gone to the client
            → body
    body    `response_started` is True
            → idle, or closed

A response may begin a session, for instance by setting a cookie. The proxy then learns that
session: it claims a pin for it, that is, has the cluster agree on that pin. The head is held back
until then, because no client may get a session that the next node does not know. If the session id
may be in the body, as in a SOAP Header, the head is held until a `BodyScanner` has searched the
start of the body. The head of an event stream goes out at once, and only an event that begins a
session is held.

For example, with a response that sets a session cookie, `received` leads to `_receive_head`, and
`client.learn_from_head` returns True. The response then waits in `_held_response` until
`on_claimed` is called. From there, `_start_response` chooses the framing and `_forward_body`
forwards the body, as for any response.
"""

import math
import socket
from abc import ABC, abstractmethod
from typing import ClassVar, Final, NamedTuple

from meshlb.bounded import MEMO_KEY_BYTES_MAX
from meshlb.core.affinity.learning.issued_session_ids import EVENT_STREAM
from meshlb.core.protocols.http.body_scanner import BodyScanner
from meshlb.core.protocols.http.fields import find_response_end
from meshlb.core.protocols.http.framing import (
    CHUNKED,
    CLOSE,
    LENGTH,
    NONE,
    BodyError,
    ChunkedReader,
)
from meshlb.core.protocols.http.response import (
    FRAMING_METHODS,
    SWITCHING_PROTOCOLS,
    ResponseHead,
    ResponseParser,
)
from meshlb.errors import UpstreamError
from meshlb.net.reactor import BROKEN, READ, WRITE, Reactor
from meshlb.net.sockets.local_ports import skip_time_wait
from meshlb.net.sockets.tcp import is_silent, keep_alive, no_delay
from meshlb.net.stream import READ_BYTES, SMALL_READ_BYTES, ReactorStream, SocketChannel
from meshlb.net.tls.channel import RECORD_BYTES, TlsChannel
from meshlb.net.tls.failures import reason_with_backend
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import BackendOutcome

INTERIM_RESPONSES_MAX: Final = 100
"""The most 1xx heads that a backend may send at a time; more are answered with 502.

Their total is not limited: some servers send 102 every few seconds for as long as they work.
"""


CUT_OFF_MESSAGE = (
    "the node has closed the connection, because of `close_when_down` or `close_backups`"
)
"""The error message for an exchange at a backend to which a failover allows no connection."""


class FastPathResponse(NamedTuple):
    """The state of a response whose head, and perhaps some body, the C fast path has forwarded."""

    status: int
    response_at: float
    """When the head arrived, by the reactor's clock."""
    sent_bytes: int
    """How much of the body was sent to the client."""
    is_chunked: bool
    left_bytes: int
    """The bytes still due of the body, or of the current chunk and its CRLF; 0 between chunks."""
    idle_s: float
    """How long the backend keeps the connection idle, by its `Keep-Alive`; see `ResponseHead`."""
    keep_alive: bool
    """Whether the backend allows another request on the connection."""
    is_event_stream: bool = False
    """Whether the response is a stream of Server-Sent Events."""
    is_close_delimited: bool = False
    """Whether the body ends when the backend closes the connection."""
    is_complete: bool = False
    """Whether the whole response has been read, and only its end has yet to reach the client."""


class ResponseReceiver(ABC):
    """The sender of a request on an `Upstream`, which receives the response.

    Attributes:
        closed: whether the response is no longer wanted.
        learns_sessions: whether the response may begin a session, so that `learn_from_head` has to
            see its head first.
        method: the method of the request.
        wants_plain_body: whether the body is wanted without the chunked transfer encoding.
    """

    __slots__ = ("closed", "learns_sessions", "method", "wants_plain_body")

    closed: bool
    learns_sessions: bool
    method: bytes
    wants_plain_body: bool

    @abstractmethod
    def on_connect_failed(self, upstream: Upstream, waited_s: float) -> None:
        """Release `upstream`, which has not connected within `waited_s` and has sent nothing."""

    @abstractmethod
    def resume_upload(self) -> None:
        """Resume sending the request body, because the backend accepts more of it."""

    @abstractmethod
    def stop_upload(self) -> None:
        """Stop sending the body: the backend accepts no more, but may be responding early."""

    def trailers_after_length(self) -> bytes | None:
        """Return the trailers of a request with a Content-Length; None until the request ends."""
        return b""

    @abstractmethod
    def on_auth_challenge(self) -> None:
        """Note that the backend asks for a login, which takes several requests."""

    @abstractmethod
    def on_interim_response(self, response: ResponseHead) -> None:
        """Pass on a 1xx head."""

    @abstractmethod
    def learn_from_head(self, response: ResponseHead, upstream: Upstream) -> bool:
        """Learn any session that `response` begins; return whether it has to wait for the pin.

        To discard the response, release `upstream` and return True.
        """

    @abstractmethod
    def learn_from_body(
        self, response: ResponseHead, scanner: BodyScanner, upstream: Upstream
    ) -> bool:
        """Do the same as `learn_from_head`, once `scanner` has searched the start of the body."""

    @abstractmethod
    def on_response_head(self, response: ResponseHead, body: bytes) -> bool:
        """Take the head and the first part of the body; return False to pause the backend."""

    @abstractmethod
    def on_response_body(self, chunk: bytes) -> bool:
        """Take a piece of the body; return False to pause reading from the backend."""

    @abstractmethod
    def on_response_end(self, upstream: Upstream, *, reusable: bool) -> None:
        """Finish the response, which is complete, and release `upstream`."""

    @abstractmethod
    def upstream_failed(
        self, upstream: Upstream, error: UpstreamError, *, unanswered: bool = False
    ) -> None:
        """Handle a response that will not come, or not completely, and release `upstream`.

        Args:
            upstream: the connection, which is of no more use.
            error: the reason, which may be shown to the client.
            unanswered: whether the backend closed the connection without any answer to this
                request.
        """

    @abstractmethod
    def on_upgrade(self, upstream: Upstream, response: ResponseHead, rest: bytes) -> None:
        """Begin a tunnel, because the backend has accepted an upgrade or a CONNECT.

        `rest` has the bytes that the backend has sent after the head of `response`.
        """

    @abstractmethod
    def on_private_upstream_idle(self, upstream: Upstream) -> None:
        """Keep a released `upstream` that serves only this client, for its next request."""

    @abstractmethod
    def abort(self) -> None:
        """Abort the exchange after an internal error, and release the upstream."""


class Upstream(ReactorStream):
    """The proxy's end of a connection to `backend`.

    Attributes:
        client: the receiver of the response; None while the connection is idle.
        connect_s: how long the backend may take to accept the connection; 0 once it has done so.
            So a value other than 0 means that the socket is still connecting.
        is_private: whether the connection serves only one client, because a PROXY header has named
            the client to the backend, or because `has_connection_auth` is set.
        has_connection_auth: whether the client has logged in on this connection, or is about to
            (NTLM, Negotiate).
        idle_s_max: how long the backend keeps the connection idle, according to its responses.
        reused: whether the connection has served an exchange before, so that the backend may have
            closed it.
        response_started: whether the head of the response has gone to the client.
        has_socket_options: whether `prepare` has set the socket options.
    """

    __slots__ = (
        "_body_kind",
        "_cached_head",
        "_chunks",
        "_held_response",
        "_interim_count",
        "_is_event_stream",
        "_is_refusal",
        "_left_bytes",
        "_may_have_more_bytes",
        "_parser",
        "_partial_head",
        "_request_batch",
        "_request_may_be_unread",
        "_reusable",
        "_scanner",
        "_streaming_scan",
        "_was_lost_in_upload",
        "backend",
        "client",
        "connect_s",
        "has_connection_auth",
        "has_socket_options",
        "idle_s_max",
        "is_private",
        "response_started",
        "reused",
    )

    is_full_duplex: ClassVar[bool] = False
    """Whether a response may begin while its request is still being sent, as in a gRPC call."""

    backend: Backend
    reused: bool
    is_private: bool
    idle_s_max: float
    connect_s: float

    def __init__(
        self,
        reactor: Reactor,
        sock: SocketChannel,
        backend: Backend,
        parser: ResponseParser,
        *,
        has_proxy_header: bool = False,
        connect_s: float = 0.0,
    ) -> None:
        """Take ownership of `sock`, connected or about to be, and register with the reactor."""
        super().__init__(reactor, sock)
        self.backend = backend
        self.connect_s = connect_s
        self.is_private = has_proxy_header
        self.has_connection_auth = False
        self.idle_s_max = math.inf
        self.client: ResponseReceiver | None = None
        self.reused = self.has_socket_options = False
        self.response_started = False
        self._parser = parser
        self._request_batch = 0
        """The reactor's batch of events in which the request was sent; see `_receive_head`."""
        self._may_have_more_bytes = False
        """Whether the socket may have bytes beyond the response; see `end_exchange`."""
        self._request_may_be_unread = False
        """Whether the backend may have yet to read a request (not GET or HEAD); see `close`."""
        self._cached_head: ResponseHead | None = None
        """The previous response head, which is not parsed again if the next one is identical."""
        self._partial_head = b""
        """The part of the response head that has arrived so far."""
        self._chunks: ChunkedReader | None = None
        self._scanner: BodyScanner | None = None
        self._is_event_stream = False
        self._is_refusal = False
        """Whether a response without a Content-Length is a redirect or an error."""
        self._was_lost_in_upload = False
        self._held_response: tuple[ResponseHead, bytes] | None = None
        """The head and the body bytes that wait for a claim, or for `_scanner`."""
        self._streaming_scan: tuple[ResponseHead, BodyScanner] | None = None
        """The head and scanner of a response that is searched while it is forwarded."""
        self._body_kind = NONE
        """The framing of the body: `LENGTH`, `CHUNKED`, `CLOSE`, or `NONE` without a body."""
        self._left_bytes = 0
        self._reusable = False
        self._interim_count = 0
        self.open()

    @property
    def has_delimited_body(self) -> bool:
        """Whether the response has a Content-Length or chunks, which make truncation evident."""
        return self._body_kind in (LENGTH, CHUNKED)

    @property
    def trailers(self) -> bytes:
        """The trailer lines behind a chunked body whose framing was removed."""
        return b"" if self._chunks is None else self._chunks.trailers

    @property
    def states_idle_timeout(self) -> bool:
        """Whether the backend states for how long it keeps an idle connection."""
        return self.idle_s_max != math.inf

    @property
    def may_refuse(self) -> bool:
        """Whether a request that was sent may still be refused unprocessed, and need resending."""
        return self.connect_s > 0

    def mark_connection_auth(self) -> None:
        """Reserve the connection for its client, because of a login by NTLM or Negotiate.

        The backend attributes all further requests on the connection to that user.
        """
        self.is_private = self.has_connection_auth = True

    def send_request(self, client: ResponseReceiver, head: bytes) -> bool:
        """Send a request head for `client`, which passes the body to `send` afterwards.

        Returns:
            False if there is a backlog now, or if the connection was closed already; in the latter
            case there is no backlog, and nothing was sent.
        """
        is_fully_sent = self.send(head)
        self.resume(client, begun_in=self._reactor.batch)
        if self.connect_s:
            if is_fully_sent:  # A successful write shows that the socket has connected.
                self.connect_s = 0.0
            elif self.backlog:
                self.schedule_check(self._reactor.now + self.connect_s)
        return is_fully_sent

    def await_writable(self) -> None:
        """Wait for the socket to become writable, because the fast path has a request to send."""
        self._watch_writing(True)
        if self.connect_s:
            self.schedule_check(self._reactor.now + self.connect_s)

    def end_request(self) -> None:
        """Note that the client has ended its request; in HTTP/1.1 the body itself says so."""

    def check_deadline(self, now: float) -> None:
        """Give up if the backend has not accepted the connection in time."""
        if self.connect_s and self.client is None and not self.closed:
            # Without a `client`, the C fast path has the exchange. Taking it over sets `client`.
            self._reactor.leave_fast_path(self.fd)
        if self.connect_s and self.client is not None:
            self.client.on_connect_failed(self, self.connect_s)

    def resume(self, client: ResponseReceiver, *, begun_in: int) -> None:
        """Begin to wait for the response to a request that has been sent for `client`.

        `begun_in` is the number of the reactor's batch of events in which the request was sent.
        """
        self.client = client
        self._request_batch = begun_in
        self.response_started = False
        self._interim_count = 0
        self._partial_head = b""

    def resume_response(self, handoff: FastPathResponse, *, wants_plain_body: bool) -> None:
        """Take over a response that the C fast path has begun to forward; call `resume` first."""
        self.response_started = True
        self._reusable = handoff.keep_alive
        self._is_event_stream = handoff.is_event_stream
        self._is_refusal = False
        self.idle_s_max = handoff.idle_s
        self._left_bytes = handoff.left_bytes
        if handoff.is_chunked:
            self._body_kind = CHUNKED
            self._chunks = ChunkedReader(decode=wants_plain_body, is_response=True)
            self._chunks.resume(handoff.left_bytes)
        else:
            self._body_kind = CLOSE if handoff.is_close_delimited else LENGTH

    @property
    def is_streaming_events(self) -> bool:
        """Whether the response is a stream of Server-Sent Events, in which pauses are usual."""
        return self.response_started and self._is_event_stream and self._body_kind is not LENGTH

    def is_still_usable(self) -> bool:
        """Return whether an idle connection is still open as far as the kernel knows.

        Messages of TLS itself, such as tickets, are ignored. If this returns False, the connection
        must be closed, as bytes may have been read.
        """
        if is_silent(self.fd):
            return True  # Nearly always, and without the cost of an exception.
        try:
            self._sock.recv(READ_BYTES, socket.MSG_PEEK)  # TLS has to see whole records.
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False  # The backend has closed the connection, or has sent unexpected bytes.

    def on_event(self, event: int) -> None:
        """Flush the backlog, then read once."""
        if event & WRITE:
            self.flush()
            if self.closed:
                return
            self.connect_s = 0.0  # A writable socket has connected.
        if event & READ or (event & BROKEN and self._interest & READ):
            self.read(READ_BYTES)
        elif event & BROKEN:
            # Reading is paused, and epoll would report the broken socket again and again. So
            # receive no events until reading resumes.
            self.mute()

    def on_drained(self) -> None:
        """Let the request body flow again."""
        if self.client is not None:
            self.client.resume_upload()

    def _on_write_error(self, error: OSError) -> None:
        # A broken pipe is no loss: it means that the backend has closed in the normal way before.
        if isinstance(error, ConnectionResetError | TimeoutError):
            self.mark_lost_in_upload()
        super()._on_write_error(error)

    def mark_lost_in_upload(self) -> None:
        """Note that a write, here or in the C fast path, has met a reset or a time-out."""
        self._was_lost_in_upload = True

    def on_broken(self) -> None:
        """Handle a failed write; read on, as the backend may have responded before it closed."""
        self.stop_writing()
        if self.client is None:
            return
        if self.connect_s:
            self.client.on_connect_failed(self, 0.0)
        else:
            self.client.stop_upload()

    def abort(self) -> None:
        """End the connection, and the exchange in progress, after a handler has raised."""
        if self.client is not None:
            self.client.abort()
        elif not self.closed:
            self._close_idle()

    def cut_off(self) -> None:
        """Reset the connection, and fail the exchange: the backend must get no further byte."""
        if self.client is not None:
            self.reset_on_close()
            failure = UpstreamError(502, CUT_OFF_MESSAGE, outcome=Reason.BACKEND_CLOSED)
            self.client.upstream_failed(self, failure)

    def reset_if_unanswered(self) -> bool:
        """Reset the connection unless the backend has begun to respond; return True if reset.

        After a normal close, some servers would process an incomplete request with an empty body.
        """
        if self.closed or self._held_response is not None or not self._is_unanswered():
            return False
        super().abort()
        return True

    def read(self, size_bytes: int) -> int:
        """Read up to about `size_bytes` once, pass on whatever has come, and return its size.

        A chunked body is read in smaller pieces, because each of its bytes may have to be parsed.
        """
        if self._chunks is not None:
            size_bytes = SMALL_READ_BYTES if self._chunks.is_expensive else READ_BYTES
        try:
            chunk = self._sock.recv(size_bytes)
        except BlockingIOError:
            return 0
        except OSError as error:
            self.broke_off(error)
            return 0
        self.received(chunk, may_have_more=len(chunk) >= size_bytes)
        return len(chunk)

    def broke_off(self, error: OSError) -> None:
        """Handle a connection that cannot be read any more."""
        if self.client is None:
            self._close_idle()
        else:
            failure = UpstreamError(
                502,
                f"the connection to the backend broke: {error}",
                outcome=reason_with_backend(error, Reason.BACKEND_CLOSED),
            )
            self.client.upstream_failed(self, failure, unanswered=self._is_unanswered())

    def received(self, chunk: bytes, *, may_have_more: bool = False) -> None:
        """Handle bytes from the backend; an empty `chunk` means that it has closed the connection.

        `may_have_more` says that the read has filled its buffer, so the kernel may hold more bytes.
        """
        client = self.client
        if client is None:
            self._close_idle()
            return
        self.progress_at = self._reactor.now
        # With TLS, a read that was full may return as little as one record.
        self._may_have_more_bytes = may_have_more or len(chunk) >= RECORD_BYTES
        try:
            if not chunk:
                self._on_eof(client)
            elif not self.response_started:
                self._receive_head(client, chunk)
            elif self._streaming_scan is None:
                self._forward_body(client, chunk)
            else:
                self._scan_and_forward(client, chunk)
        except UpstreamError as error:
            client.upstream_failed(self, error, unanswered=not chunk and self._is_unanswered())

    def _is_unanswered(self) -> bool:
        """Return whether no byte has come in response to the request."""
        return not (self.response_started or self._partial_head or self._interim_count)

    def _close_idle(self) -> None:
        """Close an idle connection that the backend has closed, or on which it has sent bytes."""
        if self in self.backend.idle:
            self.backend.idle.remove(self)
        self.close()

    def _on_eof(self, client: ResponseReceiver) -> None:
        """Handle the end of the backend's stream."""
        if self._held_response is not None and isinstance(self._sock, TlsChannel):
            # The end has to be read again later, but epoll reports a close_notify only once.
            self._sock.stay_readable()
        if self._scanner is not None:
            # Stop searching, and pass on the part that is held. Epoll reports the end of the
            # connection again afterwards.
            self._scanner.end()
            self._scan_body(client, b"")
        elif self.response_started and self._held_response is not None:
            self.watch_reading(False)  # A piece waits for its claim; `on_claimed` resumes reading.
        elif self.response_started and self._body_kind is CLOSE and not self._may_be_truncated():
            if not client.wants_plain_body:
                client.on_response_body(b"0\r\n\r\n")  # `_forward_body` has sent it in chunks.
            client.on_response_end(self, reusable=False)
        else:
            raise UpstreamError(
                502,
                "the backend closed before the end of its response",
                outcome=Reason.BACKEND_CLOSED,
            )

    def _may_be_truncated(self) -> bool:
        """Return whether the connection was cut, although a read has found a normal end."""
        if isinstance(self._sock, TlsChannel):  # Its close_notify proves a normal end.
            return self._sock.was_cut
        # The kernel reports an error only once, and a write may have got it. But a backend that
        # refuses an upload resets by closing with unread input, and the client should see why.
        return self._was_lost_in_upload and not self._is_refusal

    def _receive_head(self, client: ResponseReceiver, chunk: bytes) -> None:
        """Handle bytes that arrive before the response has started; try the cached head first."""
        if self._request_batch == self._reactor.batch:
            # The event for these bytes is from the batch in which the request was sent. So they had
            # arrived before the request, and do not answer it.
            error = UpstreamError(502, "the backend sent bytes before it had the request")
            client.upstream_failed(self, error, unanswered=True)
            return
        cached = self._cached_head
        # After HEAD or CONNECT (`FRAMING_METHODS`), the same head means something else.
        if (
            cached is not None
            and not self._partial_head
            and client.method not in FRAMING_METHODS
            and chunk.startswith(cached.head)
        ):
            self._forward_or_hold(client, cached, chunk[len(cached.head) :])
        else:
            self._collect_head(client, chunk)

    def _collect_head(self, client: ResponseReceiver, chunk: bytes) -> None:
        """Buffer bytes until a final head is complete; pass on interim responses at once."""
        scanned_bytes = len(self._partial_head)
        if scanned_bytes:
            if self._scanner is not None:  # The head is held, and this is a part of its body.
                self._scan_body(client, chunk)
                return
            chunk = self._partial_head + chunk

        interim_count = 0
        while True:
            head_end = find_response_end(chunk, scanned=scanned_bytes)
            scanned_bytes = 0
            if head_end < 0:  # The head is incomplete.
                self._partial_head = chunk
                return
            after_head = chunk[head_end:]
            response = self._parser.parse(
                chunk[:head_end] if after_head else chunk, method=client.method
            )
            if response.status >= 200 or response.status == SWITCHING_PROTOCOLS:
                break
            self._interim_count = interim_count = interim_count + 1
            if interim_count > INTERIM_RESPONSES_MAX:
                raise UpstreamError(502, "too many interim responses")
            client.on_interim_response(response)
            if client.closed or self.closed:
                return
            chunk = after_head

        self._partial_head = b""
        if client.method not in FRAMING_METHODS and len(response.head) <= MEMO_KEY_BYTES_MAX:
            self._cached_head = response
        self._forward_or_hold(client, response, after_head)

    def _forward_or_hold(
        self, client: ResponseReceiver, response: ResponseHead, after_head: bytes
    ) -> None:
        """Forward a final head and the bytes after it, or hold both while a session is learned."""
        self.backend.activity.cells[self.reused] += 1.0
        if not (client.learns_sessions and client.learn_from_head(response, self)):
            self._start_response(client, response, after_head)
        elif self.client is not client:
            return  # `learn_from_head` has discarded the response.
        elif self._scanner is None:  # The response waits for `on_claimed`.
            self._held_response = response, after_head
            self.watch_reading(False)
        else:  # `learn_from_head` has called `hold_and_scan`, to search the body.
            self._held_response = response, b""
            # This keeps the body from being taken for another head.
            self._partial_head = response.head
            self._scan_body(client, after_head)

    def hold_until_claimed(self, response: ResponseHead, after_head: bytes) -> None:
        """Hold a response that the C fast path has read until `on_claimed`; call `resume` first."""
        self._held_response = response, after_head
        self.watch_reading(False)

    def hold_and_scan(self, scanner: BodyScanner) -> None:
        """Hold the response until `scanner` has looked for a session key in its body."""
        self._scanner = scanner

    def _scan_body(self, client: ResponseReceiver, piece: bytes) -> None:
        """Hold `piece` of the body as well, until the scanner has finished."""
        scanner = self._scanner
        held = self._held_response
        assert scanner is not None
        assert held is not None
        response = held[0]
        held_body = held[1] + piece
        self._held_response = response, held_body
        if not scanner.feed(piece):
            return  # The scanner needs more of the body.
        self._scanner = None
        self._partial_head = b""
        if client.learn_from_body(response, scanner, self):  # The response waits for `on_claimed`.
            self.watch_reading(False)
        else:
            self._held_response = None
            self._start_response(client, response, held_body)

    def scan_while_forwarding(self, response: ResponseHead, scanner: BodyScanner) -> None:
        """Pass the body on as it arrives, but hold a piece in which `scanner` finds a session."""
        self._streaming_scan = response, scanner

    def _scan_and_forward(self, client: ResponseReceiver, piece: bytes) -> None:
        """Scan a piece of the body, and forward it, or hold it if it begins a session."""
        assert self._streaming_scan is not None
        response, scanner = self._streaming_scan
        if self._held_response is not None:
            # Reading has resumed because the client has taken its backlog.
            piece = self._held_response[1] + piece
        elif not scanner.feed(piece):  # The search goes on.
            self._forward_body(client, piece)
            return
        elif not (scanner.found and client.learn_from_body(response, scanner, self)):
            # The search is over, and there is no claim to wait for.
            self._streaming_scan = None
            self._forward_body(client, piece)
            return
        self._held_response = response, piece
        self.watch_reading(False)

    def on_claimed(self) -> None:
        """Send the held response: the cluster has agreed on the pin of the session it begins."""
        client = self.client
        held = self._held_response
        if client is None or held is None:
            return
        self._held_response = None
        self._may_have_more_bytes = True  # Nothing was read during the wait.
        self.watch_reading(True)
        try:
            if self.response_started:
                # Only a piece of the body was held; see `scan_while_forwarding`.
                self._streaming_scan = None
                self._forward_body(client, held[1])
            else:
                self._start_response(client, *held)
        except UpstreamError as error:
            client.upstream_failed(self, error)

    def _start_response(
        self, client: ResponseReceiver, response: ResponseHead, after_head: bytes
    ) -> None:
        """Forward a final head and the start of its body, and set up the framing of the rest."""
        # One flag covers both rare cases: a tunnel, and a login that is bound to the connection.
        if response.is_login_or_upgrade:
            if response.begins_tunnel:
                client.on_upgrade(self, response, after_head)
                return
            self.mark_connection_auth()
            client.on_auth_challenge()

        body = response.body
        self._body_kind = kind = body.kind
        self.idle_s_max = response.idle_s
        if len(after_head) == body.length:  # The whole body has arrived together with the head.
            self.response_started = True
            client.on_response_head(response, after_head)
            client.on_response_end(self, reusable=response.keep_alive)
            return

        self._reusable = response.keep_alive
        self._left_bytes = body.length
        if kind is not LENGTH:
            media_type = response.field(b"content-type") or b""
            self._is_event_stream = media_type.lower().startswith(EVENT_STREAM)
            self._is_refusal = response.status >= 300
        if kind is CHUNKED:
            self._chunks = ChunkedReader(decode=client.wants_plain_body, is_response=True)
        if self._streaming_scan is None:
            self._forward_body(client, after_head, response)
            return
        # Send the head on its own, because the first piece of the body may have to be held.
        self._forward_body(client, b"", response)
        if self.client is client:  # Otherwise the exchange has ended meanwhile.
            self._scan_and_forward(client, after_head)

    def _forward_body(
        self, client: ResponseReceiver, chunk: bytes, response: ResponseHead | None = None
    ) -> None:
        """Pass on the part of the body in `chunk`, after the head of `response` if there is one.

        The head is sent with the first part of the body: if that is invalid, the client gets 502.
        """
        kind = self._body_kind
        ended = False
        if kind is LENGTH or kind is NONE:
            left_bytes = self._left_bytes - len(chunk)
            if left_bytes < 0:  # The backend has sent more than its Content-Length.
                chunk = chunk[:left_bytes]
                self._reusable = False
            ended = left_bytes <= 0
            self._left_bytes = left_bytes
        elif kind is CHUNKED and self._chunks is not None:
            try:
                consumed, ended = self._chunks.feed(chunk)
            except BodyError as error:
                raise UpstreamError(502, f"invalid response: {error}") from error
            if consumed < len(chunk):  # Bytes follow the end of the body.
                self._reusable = False
                chunk = chunk[:consumed]
            if client.wants_plain_body:
                chunk = self._chunks.payload()
            else:
                chunk = self._chunks.bytes_to_forward(chunk)
        elif kind is CLOSE and not client.wants_plain_body:
            # Chunks tell the client where the body ends, so that its connection can be reused.
            response = None if response is None else response.chunked_copy
            chunk = b"%x\r\n%b\r\n" % (len(chunk), chunk) if chunk else b""

        if response is not None:
            self.response_started = True
            may_read_on = client.on_response_head(response, chunk)
        else:
            may_read_on = not chunk or client.on_response_body(chunk)
        if ended:
            client.on_response_end(self, reusable=self._reusable)
        elif not may_read_on and not client.closed:
            self.pause()

    def end_event_stream(self) -> None:
        """End the response as its backend would, if it is an endless stream of Server-Sent Events.

        Clients discard an incomplete event. In the middle of a chunk this does nothing, and the
        caller may try again later.
        """
        client = self.client
        chunks = self._chunks
        is_endless = self.response_started and self._body_kind in (CHUNKED, CLOSE)
        if (
            client is None
            or not (is_endless and self._is_event_stream)
            or self._held_response is not None
        ):
            return
        if not client.wants_plain_body:
            if chunks is not None and not chunks.is_between_chunks:
                return
            client.on_response_body(b"0\r\n\r\n")
        client.on_response_end(self, reusable=False)

    def pause(self) -> None:
        """Stop reading until the client has taken what it was sent."""
        self.watch_reading(False)
        if self.states_idle_timeout:
            # The backend may have sent everything, so its idle time-out may be running already.
            self._reusable = False

    def resume_reading(self) -> None:
        """Read on after `pause`, unless a head waits for its claim: `on_claimed` does it then."""
        if self.response_started or self._held_response is None or self._scanner is not None:
            self.watch_reading(True)

    def prepare(self) -> None:
        """Set TCP_NODELAY and TCP keepalive, for a connection that stays open.

        `Connector.take` opens connections without this, as they may carry only one request.
        """
        self.has_socket_options = True
        if isinstance(self._sock, socket.socket):
            no_delay(self._sock)
            keep_alive(self._sock)

    def end_exchange(self, outcome: BackendOutcome, *, reusable: bool) -> bool:
        """End the exchange with `outcome`, and return whether another one could follow here.

        Only `reuse.release` calls this, and decides what becomes of the connection.
        """
        if not self.response_started and self.client is not None:
            # The backend has not responded, so it may not have read the request; see `close`.
            self._request_may_be_unread = self.client.method not in (b"GET", b"HEAD")
        self.client = self._chunks = self._held_response = self._streaming_scan = None
        self.backend.leave(outcome)
        # A connection cannot be reused if bytes follow the response, or if a part of the request is
        # still unsent.
        if (
            not reusable
            or self.closed
            or (self._may_have_more_bytes and not self.is_still_usable())
            or self.backlog
        ):
            return False

        self.response_started = False  # The next exchange reads this before its request is sent.
        if not self.reused:
            self.reused = True
            self.prepare()
        if not self._interest & READ:
            self.watch_reading(True)
        return True

    def close(self) -> None:
        """Close the connection, and free its local port early by skipping TIME_WAIT.

        Skipping it sends a reset once the backend has acknowledged all bytes. That is not done
        after an unanswered request that may have side effects: on a reset, Windows would discard
        the bytes that the application has yet to read.
        """
        if not (self.closed or self._request_may_be_unread):
            skip_time_wait(self._sock)
        super().close()
