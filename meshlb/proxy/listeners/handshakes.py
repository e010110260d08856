"""Performs the steps at the beginning of a client's connection, with one class for each step.

A PROXY header names the client, TLS encrypts the connection, and if TLS is passed through, the
ClientHello names the server. Each step owns the socket until it has its result, and then hands on
both. It knows the listener's context, but not the next step. A client that disconnects without
sending a byte has only checked whether the port is open.

A client has `timeouts.idle` for each of these steps. Only the client's own time counts: the clock
stops while the node has not read what the client has sent, because thousands may arrive at once.
The module `first_bytes` has one more step, for TCP clients.

Under load, expensive steps are queued, and the scheduler later runs each by calling `take_turn`.
Before its first step, a client waits in the listener's `OverloadQueue`, which may shed it, that is,
reset its connection. For TLS, `_read` runs or queues a step, and `advance` runs OpenSSL until that
needs the client again. This repeats until `_on_completed` or `fail`. The C fast path may begin a
handshake, and hand it over to Python (`FastPathHandshake`).

The reactor is the event loop, and `progress_at` is when a connection was last active. In a drain,
the listener lets its clients finish what they have begun, and then disconnects them.
"""

import socket
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.core.protocols.proxy_protocol import (
    AddressPair,
    ProxyHeader,
    ProxyHeaderError,
    missing_bytes,
    read_header,
)
from meshlb.core.protocols.tls.names_and_tickets import (
    HELLO_BYTES_MAX,
    ClientHelloError,
    ClientHelloReader,
    offers_ticket,
)
from meshlb.errors import DownstreamError
from meshlb.logs.bugs import report_bug
from meshlb.net.containment import abort_after_bug
from meshlb.net.deadlines import TICK_S
from meshlb.net.reactor import BROKEN, READ, WRITE
from meshlb.net.scheduler import Stage
from meshlb.net.sockets.tcp import has_hung_up, is_receive_queue_empty, silent_s
from meshlb.net.stream import ADDRESS_MOVE_IDLE_S, ReactorStream, SocketChannel
from meshlb.net.tls.channel import (
    TlsChannel,
    describe_handshake_error,
    direct_openssl,
    is_connection_loss,
)
from meshlb.net.tls.client_chains import client_verified_until, pop_refused_certificate
from meshlb.net.tls.failures import reason_with_client
from meshlb.net.tls.to_clients import ServerTls, refusal_after_handshake
from meshlb.outcomes import Reason
from meshlb.proxy.admission.overload_queue import SHED_CLIENT_LEFT, QueuedClient
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.fast_path.loading import enable_fast_path_for_tls
from meshlb.records import dataclass

HANDSHAKES_SHARE: Final = 0.5
"""The share of a full listener's clients that may be in a TLS handshake, or yet to send their key.

Beyond it, the oldest stalled handshakes are evicted in favour of waiting clients, so that silent
connections cannot keep others out. A listener that is not full closes none.
"""

EVICTED_AT_ONCE_MAX: Final = 512
"""The most stalled handshakes that are evicted at a time, which takes about 10 ms."""

STALLED_AFTER_S: Final = 1.0
"""A handshake is stalled if its client has sent nothing for this long.

A handshake that is waiting for this node is not stalled, however long that takes.
"""

EXAMINED_MAX: Final = 8
"""How many of the oldest handshakes are examined for each connection slot that is needed."""

PLAIN_TEXT, BROKEN_OFF, TIMED_OUT, CROWDED_OUT, REFUSED = FAILURES = (
    "plain-text",
    "broken-off",
    "timed-out",
    "crowded-out",
    "refused",
)
"""The reasons why handshakes fail, as the metrics show them.

    plain-text   the client does not speak TLS
    broken-off   the client disconnects
    timed-out    the client is too slow
    crowded-out  the handshake is stalled, and another client needs its connection slot
    refused      both sides have no common parameters, or one rejects the other's certificate
"""

_ENDED_BY: Final = {BROKEN_OFF: EndedBy.CLIENT, TIMED_OUT: EndedBy.TIMEOUT}
"""Who has ended the connection, for the access log. For other failures it is the node."""

PEEK_BYTES: Final = 4 << 10
"""How many bytes are peeked at. A PROXY header without a certificate is shorter."""

_HANDSHAKE_RECORD: Final = b"\x16"
"""The first byte of a TLS record of type handshake, and thus of a ClientHello."""


class Handshake[Result](ReactorStream):
    """One step at the beginning of a client's connection."""

    __slots__ = ("_context", "_deadline", "_on_done", "_tcp_sock")

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        on_done: Callable[[Result], None],
        *,
        timeout_s: float | None = None,
    ) -> None:
        """Own `sock` until `on_done` is called with the result.

        The subclass has to register the socket with the reactor. `timeout_s` is the client's time
        for this step, if that is not `timeouts.idle`.
        """
        super().__init__(context.reactor, sock)
        self._context = context
        self._on_done = on_done
        self._tcp_sock = sock
        """The TCP socket itself. `_sock` becomes the TLS channel once a TLS handshake has begun."""
        self._deadline = self._reactor.now + (timeout_s or context.settings.timeouts.idle_s)
        self.schedule_check(self._deadline)

    @abstractmethod
    def _read(self) -> None:
        """Read from the client, and continue as far as possible."""

    @abstractmethod
    def fail(self, reason: str) -> None:
        """End the handshake as failed; `reason` is one of `FAILURES`."""

    def _record_failure(self, client: str, outcome: Reason, failure: str) -> None:
        """Count `outcome`, and log it; `failure` is one of `FAILURES`."""
        self._context.listener_counters.count(outcome)
        # Offer the client for the node's samples of failed requests.
        self._context.recorder.requests.sample_refusal(outcome, client)
        self._context.recorder.log_failed_handshake(
            client, outcome, _ENDED_BY.get(failure, EndedBy.NODE)
        )

    def on_event(self, event: int) -> None:
        """Continue when the client has sent something or the socket is writable."""
        now = self._reactor.now
        # Extend the deadline by the time for which the client's bytes have waited for this node.
        if now - self.progress_at > TICK_S:  # Time-outs are no more precise than a tick.
            # `silent_s` is the time since the kernel received the client's last bytes.
            self._deadline += min(now - self.progress_at, silent_s(self.sock))
        self.progress_at = now
        if event & (READ | WRITE):
            self._read()
        else:
            self.fail(BROKEN_OFF)

    def check_deadline(self, now: float) -> float | None:
        """Fail if the client has used up its time; otherwise return when to check again."""
        if self.closed:
            return None
        if now < self._deadline:
            return self._deadline
        if self._has_unread():  # This node is late, not the client.
            return now + STALLED_AFTER_S
        self.fail(TIMED_OUT)
        return None

    @property
    def is_stalled(self) -> bool:
        """Whether the client, and not this node, has made no progress for `STALLED_AFTER_S`."""
        return self._reactor.now >= self.progress_at + STALLED_AFTER_S and not self._has_unread()

    def _has_unread(self) -> bool:
        """Return whether the client has sent bytes that this node has not read yet."""
        return not is_receive_queue_empty(self.fd)

    def drain(self) -> None:
        """Close for a drain, unless the bytes that complete this step have already arrived."""
        self._read()
        self.close()  # This does nothing if `_read` has handed the socket on.

    def _finish(self, result: Result) -> None:
        """Pass the result on, and leave the socket to the next step."""
        self.spend()  # This object counts as closed from now on, but the socket stays open.
        try:
            self._on_done(result)
        except Exception:
            drop_client_after_bug(self._context, self._sock)
        self._context.clients.unregister(self)

    def close(self) -> None:
        """Close the connection, and remove it from the listener's clients."""
        if not self.closed:
            super().close()
            self._context.clients.unregister(self)


def drop_client_after_bug(context: ListenerContext, sock: SocketChannel) -> None:
    """Report the exception that is being handled as a bug, and disconnect the new client."""
    name = context.settings.name
    report_bug("connections", "internal error while accepting a client", listener=name)
    context.reactor.unregister(sock.fileno())
    sock.close()
    context.listener_counters.count(Reason.INTERNAL_ERROR)


class WaitingClient(ReactorStream):
    """A new client without TLS that waits in the `OverloadQueue` of an overloaded process.

    Meanwhile its socket is not registered with the reactor, and its request stays unread.
    """

    __slots__ = ("_context", "_on_done")

    def __init__(
        self, context: ListenerContext, sock: socket.socket, on_done: Callable[[], None]
    ) -> None:
        """Join the queue, and own `sock` until `on_done` is called to serve the client."""
        super().__init__(context.reactor, sock)
        self._context = context
        self._on_done = on_done
        try:
            # The queue prefers clients that continue a session.
            context.overload_queue.join(self, is_returning=self._has_session_cookie())
            context.clients.register(self)
        except Exception:
            abort_after_bug(self)

    def _has_session_cookie(self) -> bool:
        """Return whether the request has a sticky session's cookie, without verifying it."""
        heads = self._context.heads
        if not heads.session_cookies:
            return False
        try:
            received = self._sock.recv(PEEK_BYTES, socket.MSG_PEEK)
        except OSError:
            return False
        return heads.has_session_cookie(received)

    def take_turn(self) -> None:
        """Stop waiting, and pass the socket on to be served."""
        self.spend()
        try:
            self._on_done()
        except Exception:
            drop_client_after_bug(self._context, self._sock)
        self._context.clients.unregister(self)

    def drain(self) -> None:
        """Serve the client now: the node is draining, but the client has connected before that."""
        if not self.closed:
            self.take_turn()

    def park(self) -> None:
        """Stop waiting, so that an upgrade can move the connection to the next process."""
        self.drain()

    def on_left(self, event: int) -> None:
        """Handle the end of the client's stream while it waits; `event` is epoll's mask.

        The client is shed, unless it may have closed only its sending side, and still wants an
        answer.
        """
        context = self._context
        settings = self._context.settings
        # A client that has yet to begin its TLS (`sni`) cannot go on without sending.
        if event & BROKEN or settings.sni or (settings.speaks_http and settings.abort_on_close):
            context.overload_queue.shed(self, SHED_CLIENT_LEFT)
        else:
            # Keep the client queued, but let the queue know that clients may be giving up.
            context.overload_queue.note_gave_up(self)
            self._reactor.scheduler.forget_hang_up(self.fd)

    def shed(self) -> None:
        """Reset the connection of a client that has not been served."""
        self._context.listener_counters.accepted += 1  # Served clients are counted later.
        self.abort()

    def spend(self) -> None:
        """Give up the socket, which is handed on or closed, and leave the queue."""
        super().spend()
        self._context.overload_queue.leave(self)

    def close(self) -> None:
        """Close the connection, and remove it from the listener's clients."""
        if not self.closed:
            super().close()
            self._context.clients.unregister(self)


class ProxyHandshake(Handshake[AddressPair | None]):
    """Reads the PROXY header of a connection; the result is the addresses in it.

    Exactly the header's bytes are read from the socket, so whatever follows (a TLS handshake, a
    request, plain bytes) is left to the next step. A missing or malformed header ends the
    connection without an answer: only a proxy in front of this one could make use of it.
    """

    __slots__ = ("_received", "_sender")

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        sender: str,
        on_done: Callable[[AddressPair | None], None],
    ) -> None:
        """Own `sock`, a new connection from the address `sender`; it joins the reactor at once."""
        super().__init__(context, sock, on_done)
        self._sender = sender
        self._received = bytearray()
        self.open()

    def fail(self, reason: str) -> None:
        """End the handshake, see `Handshake`; a disconnect is not logged."""
        if reason == TIMED_OUT:
            self._refuse("the PROXY header did not arrive in time")
        else:
            self.abort()

    def _read(self) -> None:
        missing = missing_bytes(self._received)
        try:
            if missing:  # The header is known to have this many more bytes.
                piece = self._tcp_sock.recv(missing)
            else:  # Its length is unknown, so peek in order not to read beyond it.
                piece = self._tcp_sock.recv(PEEK_BYTES, socket.MSG_PEEK)
            if piece:
                self._feed(piece, is_peeked=not missing)
            elif self._received:
                self._refuse("the PROXY header is cut off")
            else:  # The client has only checked whether the port is open.
                self.close()
        except BlockingIOError:
            return
        except OSError:
            self.abort()

    def _feed(self, piece: bytes, *, is_peeked: bool) -> None:
        """Add `piece` to the header, and finish if that is complete.

        With `is_peeked`, `piece` is still in the socket, and may extend beyond the header.
        """
        # The check waits for the first bytes, so that a mere test of the port is not logged.
        if not self._context.gate.access_policy.allows_proxy_header(self._sender.encode()):
            self._refuse(f"its sender {self._sender} is not in `proxy_protocol_from`")
            return
        consumed_bytes = len(self._received)
        self._received += piece
        header: ProxyHeader | None = None
        if is_peeked or not missing_bytes(self._received):
            try:
                header = read_header(bytes(self._received))
            except ProxyHeaderError as error:
                self._refuse(str(error))
                return
        # Now consume the peeked bytes, as far as they belong to the header.
        if is_peeked:
            self._tcp_sock.recv(
                len(piece) if header is None else header.size_bytes - consumed_bytes
            )
        if header is not None:
            self._finish(header.address_pair)

    def _refuse(self, reason: str) -> None:
        self._context.listener_counters.proxy_headers_refused += 1
        self._context.listener_counters.count(Reason.PROXY_HEADER)
        self._context.failure_log.log_bad_proxy_header(reason, now=self._context.reactor.now)
        self.abort()


@dataclass(frozen=True, slots=True)
class ServerNameResult:
    """The content of a ClientHello that matters for routing."""

    name: str | None
    """The server that the client names; None if it names none."""
    early_bytes: bytes
    """All bytes read from the client so far. They go to the backend, which terminates TLS."""


TlsResult = TlsChannel | ServerNameResult | DownstreamError
"""The result of a `TlsHandshake`.

It is the encrypted channel; or the ClientHello, if TLS is passed through to a backend; or the error
to answer with, if the client has sent plain HTTP.
"""


class ListenerHandshakes:
    """The TLS handshakes and the waits for a key that are in progress at one listener."""

    def __init__(self) -> None:
        self._in_progress: dict[Handshake[Any], None] = {}
        """The handshakes, oldest first; the dictionary serves as an ordered set."""
        self.passes_through: Callable[[str], object] | None = None
        """Says whether TLS is passed through for an SNI name; None without any passthrough."""

    def add(self, handshake: Handshake[Any]) -> None:
        """Add a handshake."""
        self._in_progress[handshake] = None

    def evict_stalled(self, slots_needed: int, client_count: int, handshakes_in_c: int = 0) -> None:
        """Close the oldest stalled handshakes, as far as handshakes exceed `HANDSHAKES_SHARE`.

        Args:
            slots_needed: how many connection slots are needed; no more handshakes are closed.
            client_count: the number of all clients of the listener.
            handshakes_in_c: how many more handshakes the C code has; none of those is stalled.
        """
        surplus = max(
            0, len(self._in_progress) + handshakes_in_c - int(client_count * HANDSHAKES_SHARE)
        )
        slots_needed = min(slots_needed, surplus, EVICTED_AT_ONCE_MAX)
        stalled = (
            candidate
            for candidate in islice(self._in_progress, slots_needed * EXAMINED_MAX)
            if candidate.is_stalled
        )
        for handshake in list(islice(stalled, slots_needed)):
            handshake.fail(CROWDED_OUT)

    def remove(self, handshake: Handshake[Any]) -> None:
        """Remove a handshake that has ended."""
        self._in_progress.pop(handshake, None)


class FastPathHandshake(NamedTuple):
    """The state of a TLS handshake that the C fast path has begun, and hands over to Python."""

    channel: TlsChannel | None
    """The TLS channel; None if OpenSSL has not seen the connection yet."""
    progress_at: float
    """When the connection was last active."""
    deadline: float
    """When the handshake times out."""
    queue_entry: QueuedClient | None
    """The client's C struct, if that is queued for the scheduler.

    It keeps its position in the queue, and then passes the scheduler's call on to Python.
    """
    was_in_overload_queue: bool
    """Whether it has been in the overload queue, and so is known to begin with a TLS record."""


def count_handshake(context: ListenerContext, tls: ServerTls, channel: TlsChannel) -> None:
    """Count a handshake that has succeeded, and note when its client's certificate expires."""
    if tls.asks_for_certificates:
        context.certificate_expiries.add_expiry(client_verified_until(channel.tls))
    counters = context.listener_counters
    counters.handshakes += 1
    counters.handshakes_resumed += bool(channel.tls.session_reused)


def shed_after_hang_up(context: ListenerContext, client: QueuedClient) -> None:
    """Shed a queued TLS client that has hung up, and so cannot finish its handshake."""
    context.listener_counters.handshakes_failed[BROKEN_OFF] += 1
    context.overload_queue.shed(client, SHED_CLIENT_LEFT)


class TlsHandshake(Handshake[TlsResult]):
    """Performs a TLS handshake, unless the client names a server to which TLS is passed through.

    A signature takes more CPU time than hundreds of requests, so handshakes are limited in three
    ways: in number, in time, and by the scheduler, which runs only a few steps between two batches
    of events. While a step is queued, the socket is not in the reactor. Every failure ends the
    connection and is counted.
    """

    __slots__ = (
        "_awaits_request_in_drain",
        "_channel",
        "_client",
        "_is_queued",
        "_listener_handshakes",
        "_native_queue_entry",
        "_peeked_bytes",
        "_tls",
        "_was_in_overload_queue",
    )

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        on_done: Callable[[TlsResult], None],
        *,
        client: str,
        tls: ServerTls,
        listener_handshakes: ListenerHandshakes,
        handoff: FastPathHandshake | None,
    ) -> None:
        """Take ownership of `sock`, and start or continue its handshake.

        Args:
            on_done: called with the result, unless the handshake fails.
            client: the client's IP address.
            listener_handshakes: the handshakes in progress at the same listener, which this one
                joins.
            handoff: the state so far, if the C fast path has begun the handshake.
        """
        super().__init__(context, sock, on_done)
        # `_awaits_request_in_drain`: the handshake is complete, but a drain has begun, so the
        # channel is handed on only when the client sends its request.
        self._awaits_request_in_drain = self._is_queued = self._was_in_overload_queue = False
        self._channel: TlsChannel | None = None
        self._client = client
        self._listener_handshakes = listener_handshakes
        self._peeked_bytes = 0
        """The size of an incomplete ClientHello that was peeked at, and is still in the socket."""
        self._tls = tls
        self._native_queue_entry: QueuedClient | None = None
        """The C struct that represents this handshake in the overload queue, if any."""

        listener_handshakes.add(self)
        if handoff is not None:
            (
                self._channel,
                self.progress_at,
                self._deadline,
                self._native_queue_entry,
                self._was_in_overload_queue,
            ) = handoff
            self._is_queued = self._native_queue_entry is not None
            self.check_by(self._deadline)
            if not self._is_queued:
                self.open()
        # Under load the ClientHello has usually arrived, so queue the client without an event.
        elif self._reactor.scheduler.is_idle or not self._join_overload_queue():
            self.open()

    @property
    def is_stalled(self) -> bool:
        """Whether the client has stalled; a handshake that is queued waits for this node."""
        return not self._is_queued and super().is_stalled

    def _has_unread(self) -> bool:
        """Return whether the client has sent new bytes; those already peeked at do not count."""
        if not self._peeked_bytes:
            return super()._has_unread()
        try:
            return (
                len(self._tcp_sock.recv(self._peeked_bytes + 1, socket.MSG_PEEK))
                > self._peeked_bytes
            )
        except OSError:
            return False

    def drain(self) -> None:
        """Shorten the time-out for a drain.

        A client that completes its handshake in that time may still send one request.
        """
        self._deadline = min(
            self._deadline, self._reactor.now + self._context.settings.timeouts.head_s
        )
        self.schedule_check(self._deadline)

    def drain_for_address_move(self) -> None:
        """Drain the connection, because its floating IP address is about to move to another node.

        New clients wait for that move, so a client that is idle before or after its handshake is
        disconnected at once.
        """
        if self.closed:
            return
        if self._awaits_request_in_drain:
            # A client of TLS 1.2 sends nothing until it has this node's last handshake message.
            is_recent = self._reactor.now < self.progress_at + ADDRESS_MOVE_IDLE_S
            is_active = is_recent or self.undelivered_bytes > 0
        else:  # The client is active if it has begun to send its ClientHello.
            is_active = self._channel is not None or self._peeked_bytes > 0
        if is_active or self._is_queued or self._has_unread():
            self.drain()
        else:
            self.close()

    def fail(self, reason: str) -> None:
        """Count the failure, and close the connection; see `Handshake`."""
        self._context.listener_counters.handshakes_failed[reason] += 1
        if reason != REFUSED:  # `_refuse` has recorded a more specific reason.
            self._record_failure(self._client, _outcome_of(reason), reason)
        # The client may have given up because of its wait, which affects how the queue is served.
        if self._was_in_overload_queue and reason == BROKEN_OFF:
            self._context.overload_queue.note_gave_up()
        self.close()

    def check_deadline(self, now: float) -> float | None:
        """Fail if the handshake has timed out; time in a queue of this node does not count."""
        if self._is_queued and not self.closed:
            return now + STALLED_AFTER_S
        return super().check_deadline(now)

    def _read(self) -> None:
        """Run the handshake's next step now if the scheduler has time for it, or else queue it."""
        scheduler = self._reactor.scheduler
        is_new = self._channel is None and not self._peeked_bytes
        # The scheduler runs steps of handshakes in progress before those of new clients.
        if scheduler.try_now(self.advance, Stage.NEW if is_new else Stage.IN_PROGRESS):
            return
        if not is_new:
            self._mark_queued()
            scheduler.enqueue(self.take_turn, Stage.IN_PROGRESS)
        elif not self._join_overload_queue():
            self.advance()  # There is no ClientHello, so this is cheap and need not be queued.

    def _join_overload_queue(self) -> bool:
        """Join the overload queue if a ClientHello has begun to arrive; return whether it has."""
        try:
            hello = self._tcp_sock.recv(PEEK_BYTES, socket.MSG_PEEK)
        except OSError:
            return False
        if not hello.startswith(_HANDSHAKE_RECORD):
            return False
        self._mark_queued()
        self._was_in_overload_queue = True
        # The queue prefers clients with a session ticket.
        self._context.overload_queue.join(self, is_returning=offers_ticket(hello))
        return True

    def _mark_queued(self) -> None:
        self._is_queued = True
        self._reactor.unregister(self.fd)

    def take_turn(self) -> None:
        """Run the step that was queued; the scheduler calls this."""
        if not self.closed:
            self._is_queued = False
            self._native_queue_entry = None
            # The time in the queue does not count against the client.
            self._deadline += self._reactor.now - self.progress_at
            self.progress_at = self._reactor.now
            self.open(self._interest or READ)
            self.advance()

    def on_left(self, event: int) -> None:
        """Handle a hang-up in the overload queue: the client cannot finish its handshake."""
        shed_after_hang_up(self._context, self)

    def shed(self) -> None:
        """Reset the connection of a client that has not been served."""
        self.abort()

    def on_broken(self) -> None:
        """Fail, because the C code has lost the connection."""
        self.fail(BROKEN_OFF)

    def on_tls_error(self) -> None:
        """Fail for the reason that OpenSSL has found in a step of the C code."""
        assert self._channel is not None
        # Repeating the step makes the `ssl` module raise OpenSSL's error.
        try:
            self._channel.do_handshake()
        except (OSError, ValueError) as error:
            self._on_step_error(error)
        else:
            self.fail(BROKEN_OFF)

    def advance(self) -> None:
        """Run the handshake until it needs the client again, without asking the scheduler."""
        try:
            if self._channel is None and not self._start_tls():
                return
            assert self._channel is not None
            # The result is `READ` or `WRITE`, or 0 once the handshake is complete.
            awaited_event = self._channel.shake_hands()
        except BlockingIOError:
            return
        except (OSError, ValueError) as error:
            self._on_step_error(error)
            return
        if not awaited_event:
            self._on_completed(self._channel)
        elif awaited_event != self._interest:
            self._wait_for(awaited_event)

    def _start_tls(self) -> bool:
        """Peek at the first byte, and set up the TLS channel if it begins a handshake.

        Return True if the channel is ready. Otherwise the connection has been closed or handed on,
        or more of the ClientHello has to arrive first.
        """
        # A client that was in the overload queue has been peeked at before.
        first_byte = (
            _HANDSHAKE_RECORD
            if self._was_in_overload_queue
            else self._tcp_sock.recv(1, socket.MSG_PEEK)
        )
        if not first_byte:
            self.close()
        elif first_byte == _HANDSHAKE_RECORD:
            if has_hung_up(self.fd):  # Do not spend a signature on a client that has left.
                self.fail(BROKEN_OFF)
            elif self._terminates_tls_here():
                self._sock = self._channel = self._tls.wrap(self._tcp_sock)
                enable_fast_path_for_tls(self._channel)
                return True
        elif first_byte.isalpha() and self._context.settings.speaks_http:
            # A letter is probably the start of an HTTP method.
            self._context.listener_counters.handshakes_failed[PLAIN_TEXT] += 1
            self._finish(DownstreamError(400, "plain HTTP was sent to a TLS port"))
        else:
            self.fail(PLAIN_TEXT)
        return False

    def _terminates_tls_here(self) -> bool:
        """Return whether this node terminates the connection's TLS, judging by the SNI name.

        After False, the connection has been handed on for passthrough, or the ClientHello is still
        incomplete. After True, the ClientHello is still in the socket, from which OpenSSL reads it.
        """
        passes_through = self._listener_handshakes.passes_through
        hello = ClientHelloReader()
        if passes_through is None and not self._peeked_bytes:  # The name does not matter.
            return True

        peeked = self._tcp_sock.recv(2 * HELLO_BYTES_MAX, socket.MSG_PEEK)
        # Leave a malformed ClientHello to OpenSSL, which answers it with the right alert.
        with suppress(ClientHelloError):
            is_complete = hello.feed(peeked)
            if not is_complete and len(peeked) > self._peeked_bytes:
                self._wait_for_more_than(len(peeked))
                return False
        if self._peeked_bytes:  # Undo the low-water mark that an earlier call has set.
            self._wait_for_more_than(0)

        if hello.name is None or passes_through is None or not passes_through(hello.name):
            return True
        self._finish(ServerNameResult(hello.name, self._tcp_sock.recv(len(peeked))))
        return False

    def _wait_for_more_than(self, peeked_bytes: int) -> None:
        """Make the socket count as readable only when it holds more than `peeked_bytes`.

        Otherwise the bytes that were peeked at, and are still there, would keep waking the reactor.
        """
        self._peeked_bytes = peeked_bytes
        self._tcp_sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, peeked_bytes + 1)

    def _wait_for(self, interest: int) -> None:
        if interest != self._interest:
            self._interest = interest
            self._reactor.watch(self.fd, interest)

    def _on_step_error(self, error: OSError | ValueError) -> None:
        """Handle an exception from a step: the client has disconnected, or TLS has refused it."""
        if not isinstance(error, OSError) or is_connection_loss(error):
            self.fail(BROKEN_OFF)
            return
        certificate = b"" if self._channel is None else pop_refused_certificate(self._channel.tls)
        self._refuse(reason_with_client(error), describe_handshake_error(error), certificate)

    def _refuse(self, outcome: Reason, reason: str, certificate: bytes) -> None:
        """Log and count a refused handshake. `certificate` is the client's, or empty."""
        self._context.failure_log.log_failed_handshake(
            reason, now=self._reactor.now, client=self._client, certificate=certificate
        )
        self._record_failure(self._client, outcome, REFUSED)
        self.fail(REFUSED)

    def _on_completed(self, channel: TlsChannel) -> None:
        """Hand on the channel of a completed handshake, unless the client must leave or wait."""
        # An ACME TLS-ALPN challenge needs only the handshake.
        if self._tls.is_acme_challenge(channel):
            self.close()
            return
        if self._context.clients.draining and not self._awaits_request_in_drain:
            # A drain disconnects a client without a request at once, so wait for its request.
            self._awaits_request_in_drain = True
            self._wait_for(READ)
            return
        # If this Python cannot call OpenSSL directly, some checks of the client's certificate could
        # not be made during the handshake.
        needs_late_check = self._tls.asks_for_certificates and direct_openssl() is None
        if needs_late_check and (refusal := refusal_after_handshake(channel.tls)):
            self._refuse(*refusal, channel.tls.getpeercert(True) or b"")
            return
        count_handshake(self._context, self._tls, channel)
        self._finish(channel)

    def spend(self) -> None:
        """Give up the socket, which is handed on or closed, and stop tracking the handshake."""
        super().spend()
        self._listener_handshakes.remove(self)
        if self._is_queued:
            self._context.overload_queue.leave(self._native_queue_entry or self)
            self._native_queue_entry = None


class SniHandshake(Handshake[ServerNameResult]):
    """Reads the ClientHello of a connection whose TLS is passed through; the result has its SNI.

    A client that does not open with a ClientHello is disconnected.
    """

    __slots__ = ("_client", "_hello", "_listener_handshakes")

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        on_done: Callable[[ServerNameResult], None],
        *,
        client: str,
        listener_handshakes: ListenerHandshakes,
    ) -> None:
        """Own `sock`, and start reading from it.

        Args:
            client: the client's IP address.
            listener_handshakes: the handshakes of the same listener, which this one joins.
        """
        super().__init__(context, sock, on_done)
        self._client = client
        self._hello = ClientHelloReader()
        self._listener_handshakes = listener_handshakes
        self.open()
        listener_handshakes.add(self)

    def _read(self) -> None:
        try:
            piece = self._tcp_sock.recv(HELLO_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            self.fail(BROKEN_OFF)
            return
        if piece:
            self._feed(piece)
        elif self._hello.received:
            self.fail(BROKEN_OFF)
        else:  # The client has only checked whether the port is open.
            self.close()

    def _feed(self, piece: bytes) -> None:
        """Add `piece` to the ClientHello, and finish if that is complete."""
        try:
            if self._hello.feed(piece):
                self._finish(ServerNameResult(self._hello.name, bytes(self._hello.received)))
        except ClientHelloError as error:
            self._context.failure_log.log_failed_handshake(
                str(error), now=self._context.reactor.now
            )
            self.fail(PLAIN_TEXT)

    def fail(self, reason: str) -> None:
        """Count the failure, and reset the connection; see `Handshake`."""
        self._context.listener_counters.handshakes_failed[reason] += 1
        self._record_failure(self._client, _outcome_of(reason), reason)
        self.abort()

    def spend(self) -> None:
        """Give up the socket, which is handed on or closed, and stop tracking the handshake."""
        super().spend()
        self._listener_handshakes.remove(self)


def _outcome_of(failure: str) -> Reason:
    return Reason.NOT_TLS if failure == PLAIN_TEXT else Reason.TLS_BROKEN_OFF
