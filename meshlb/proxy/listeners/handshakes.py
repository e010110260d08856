"""Performs the steps at the beginning of a client's connection, with one class for each step.

A PROXY header names the client, TLS encrypts the connection, and if TLS is passed through, the
ClientHello names the server. Each step owns the socket until it has its result, and then hands on
both. It knows the listener's context, but not the next step. A client that disconnects without
sending a byte has only checked whether the port is open.

A client has `timeouts.idle` for each step. Only the client's own time counts: the clock stops while
the node has not read what the client has sent, because thousands may arrive at once.

Under load, a client waits for its *turn*: the scheduler's call of `take_turn`. Before its first
turn it waits in the listener's `OverloadQueue`, which may *shed* (reset) it. For TLS,
`_read` asks for a turn, and `advance` runs OpenSSL until that needs the client again. This repeats
until `_agreed` or `fail`. The C fast path may begin a handshake, and pass it on
(`FastPathHandshake`).
"""

import socket
from abc import abstractmethod
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Final, Generic, NamedTuple, TypeVar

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
from meshlb.net.stream import IDLE_IN_MOVE_S, ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel, handshake_fault, openssl_of_python, was_broken_off
from meshlb.net.tls.client_chains import admitted_until, take_refused
from meshlb.net.tls.failures import reason_with_client
from meshlb.net.tls.to_clients import ServerTls, late_refusal
from meshlb.outcomes import Reason
from meshlb.proxy.admission.overload_queue import LEFT, QueuedClient
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.fast_path.loading import speed_up_tls
from meshlb.records import dataclass

HANDSHAKES_SHARE: Final = 0.5
"""The share of a full listener's clients that may be in a TLS handshake.

Beyond it, the oldest stalled handshakes are closed to make room for waiting clients, so that silent
connections cannot keep others out. A listener that is not full closes none.
"""

CROWDED_OUT_MAX: Final = 512
"""The most handshakes that are closed at a time, which takes about 10 ms."""

STALLED_S: Final = 1.0
"""A handshake is stalled if its client has sent nothing for this long.

One whose client is waiting for this node is not stalled, however long that takes.
"""

EXAMINED_MAX: Final = 8
"""How many of the oldest handshakes are examined for each client that needs room."""

PLAIN, BROKEN_OFF, TIMED_OUT, CROWDED_OUT, REFUSED = FAILURES = (
    "plain-text",
    "broken-off",
    "timed-out",
    "crowded-out",
    "refused",
)
"""The reasons why handshakes fail.

The client does not speak TLS, disconnects, is too slow, or is stalled while another needs its
place; or both sides have no common parameters, or one rejects the other's certificate.
"""

_ENDED_BY: Final = {BROKEN_OFF: EndedBy.CLIENT, TIMED_OUT: EndedBy.TIMEOUT}

PEEKED_BYTES: Final = 4 << 10
"""How many bytes are peeked at. A PROXY header without a certificate is shorter."""

_HANDSHAKE_RECORD: Final = b"\x16"


Result = TypeVar("Result")


class Handshake(ReactorStream, Generic[Result]):
    """One step at the beginning of a client's connection."""

    __slots__ = ("_context", "_done", "_due_at", "_plain")

    def __init__(
        self, context: ListenerContext, sock: socket.socket, done: Callable[[Result], None]
    ) -> None:
        """Own `sock` until `done` is called with the result; subclasses join the reactor."""
        super().__init__(context.reactor, sock)
        self._context = context
        self._done = done
        self._plain = sock
        self._due_at = self._reactor.now + context.settings.timeouts.idle_s
        self.check_at(self._due_at)

    @abstractmethod
    def _read(self) -> None:
        """Read from the client, and continue as far as possible."""

    @abstractmethod
    def fail(self, reason: str) -> None:
        """End the handshake; `reason` is one of `FAILURES`."""

    def _record_failure(self, client: str, outcome: Reason, failure: str) -> None:
        """Count `outcome`, and log it; `failure` is one of `FAILURES`."""
        self._context.listener_counters.count(outcome)
        self._context.recorder.requests.sample_refusal(outcome, client)
        self._context.recorder.log_handshake(client, outcome, _ENDED_BY.get(failure, EndedBy.NODE))

    def on_event(self, event: int) -> None:
        """Continue when the client has sent something or the socket is writable."""
        now = self._reactor.now
        # Extend the deadline by the time for which the client's bytes have waited for this node.
        if now - self.progress_at > TICK_S:  # Less does not matter to a time-out.
            self._due_at += min(now - self.progress_at, silent_s(self.sock))
        self.progress_at = now
        if event & (READ | WRITE):
            self._read()
        else:
            self.fail(BROKEN_OFF)

    def check_deadline(self, now: float) -> float | None:
        """Fail if the client has used up its time."""
        if self.closed:
            return None
        if now < self._due_at:
            return self._due_at
        if self._has_unread():
            return now + STALLED_S
        self.fail(TIMED_OUT)
        return None

    def _has_unread(self) -> bool:
        """Return whether the client has sent something that this node has yet to look at."""
        return not is_receive_queue_empty(self.fd)

    def drain(self) -> None:
        """Close because the node is leaving, unless the bytes that complete the step are here."""
        self._read()
        self.close()

    def _finish(self, result: Result) -> None:
        """Pass the result on, and leave the socket to the next step."""
        self.spend()
        try:
            self._done(result)
        except Exception:
            drop_failed(self._context, self._sock)
        self._context.clients.forget(self)

    def close(self) -> None:
        """Close the connection, and remove it from the listener's clients."""
        if not self.closed:
            super().close()
            self._context.clients.forget(self)


def drop_failed(context: ListenerContext, sock: SocketChannel) -> None:
    """Report the exception that is being handled, and disconnect the new client that met it."""
    name = context.settings.name
    report_bug("connections", "internal error while accepting a client", listener=name)
    context.reactor.unregister(sock.fileno())
    sock.close()
    context.listener_counters.count(Reason.INTERNAL_ERROR)


class WaitingClient(ReactorStream):
    """A new client without TLS that waits for its turn, outside the reactor (`OverloadQueue`)."""

    __slots__ = ("_context", "_done")

    def __init__(
        self, context: ListenerContext, sock: socket.socket, done: Callable[[], None]
    ) -> None:
        """Own `sock` until `done` is called."""
        super().__init__(context.reactor, sock)
        self._context = context
        self._done = done
        try:
            context.overload_queue.join(self, resumes=self._has_session())
            context.clients.enter(self)
        except Exception:
            abort_after_bug(self)

    def _has_session(self) -> bool:
        """Return whether the request has a sticky rule's cookie. This is a hint, not a check."""
        heads = self._context.heads
        if not heads.session_cookies:
            return False
        try:
            received = self._sock.recv(PEEKED_BYTES, socket.MSG_PEEK)
        except OSError:
            return False
        return heads.has_session_cookie(received)

    def take_turn(self) -> None:
        """Stop waiting, and pass the socket on to be served."""
        self.spend()
        try:
            self._done()
        except Exception:
            drop_failed(self._context, self._sock)
        self._context.clients.forget(self)

    def drain(self) -> None:
        """Stop waiting, as the node is leaving: the client has connected in time."""
        if not self.closed:
            self.take_turn()

    def park(self) -> None:
        """Stop waiting, so that the connection can move to the next process."""
        self.drain()

    def on_left(self, event: int) -> None:
        """Close, unless the client may have closed only its own side and wants an answer."""
        context = self._context
        settings = self._context.settings
        if event & BROKEN or settings.sni or (settings.speaks_http and settings.abort_on_close):
            context.overload_queue.shed(self, LEFT)
        else:
            context.overload_queue.note_loss(self)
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
            self._context.clients.forget(self)


class ProxyHandshake(Handshake[AddressPair | None]):
    """Reads the PROXY header of a connection; the result is the addresses in it.

    Exactly the header's bytes are read from the socket, so whatever follows (a TLS handshake, a
    request, plain bytes) is left to the next step. A missing or malformed header ends the
    connection without an answer: only a proxy in front of this one could make use of it.
    """

    __slots__ = ("_received",)

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        done: Callable[[AddressPair | None], None],
    ) -> None:
        """Own `sock`, a new connection, which joins the reactor immediately."""
        super().__init__(context, sock, done)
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
            if missing:  # All of it belongs to the header.
                piece = self._plain.recv(missing)
            else:
                piece = self._plain.recv(PEEKED_BYTES, socket.MSG_PEEK)
            if piece:
                self._take(piece, is_peeked=not missing)
            elif self._received:
                self._refuse("the PROXY header is cut off")
            else:
                self.close()
        except BlockingIOError:
            return
        except OSError:
            self.abort()

    def _take(self, piece: bytes, *, is_peeked: bool) -> None:
        """Process `piece`, which is still in the socket if `is_peeked`."""
        known_bytes = len(self._received)
        self._received += piece
        header: ProxyHeader | None = None
        if is_peeked or not missing_bytes(self._received):
            try:
                header = read_header(bytes(self._received))
            except ProxyHeaderError as error:
                self._refuse(str(error))
                return
        if is_peeked:
            self._plain.recv(len(piece) if header is None else header.size_bytes - known_bytes)
        if header is not None:
            self._finish(header.address_pair)

    def _refuse(self, reason: str) -> None:
        self._context.listener_counters.proxy_headers_refused += 1
        self._context.listener_counters.count(Reason.PROXY_HEADER)
        self._context.failure_log.about_proxy_header(reason, now=self._context.reactor.now)
        self.abort()


@dataclass(frozen=True, slots=True)
class ServerNameResult:
    """The content of a ClientHello that matters for routing."""

    name: str | None
    """The server that the client names; None if it names none."""
    early: bytes
    """All bytes read so far, for the server that terminates TLS."""


TlsResult = TlsChannel | ServerNameResult | DownstreamError
"""The channel, the ClientHello of TLS that is passed through, or an error for plain HTTP."""


class TlsHandshakes:
    """The TLS handshakes of one listener that are in progress."""

    def __init__(self) -> None:
        self._open: dict[TlsHandshake, None] = {}
        self.passes_through: Callable[[str], object] | None = None
        """Returns whether TLS is passed through for a server name; None: it never is."""

    def enter(self, handshake: "TlsHandshake") -> None:
        """Add a handshake."""
        self._open[handshake] = None

    def make_room(self, places: int, clients: int, in_c: int = 0) -> None:
        """Close up to `places` of the oldest stalled handshakes; `clients` counts all clients.

        The C code has `in_c` further handshakes, none of which is stalled.
        """
        surplus = max(0, len(self._open) + in_c - int(clients * HANDSHAKES_SHARE))
        places = min(places, surplus, CROWDED_OUT_MAX)
        stalled = (each for each in islice(self._open, places * EXAMINED_MAX) if each.is_stalled)
        for handshake in list(islice(stalled, places)):
            handshake.fail(CROWDED_OUT)

    def leave(self, handshake: "TlsHandshake") -> None:
        """Remove a handshake that has ended."""
        self._open.pop(handshake, None)


class FastPathHandshake(NamedTuple):
    """A handshake that the C code has begun."""

    channel: TlsChannel | None
    progress_at: float
    due_at: float
    waiting: QueuedClient | None
    """The client's C struct, if it is queued. It stays queued, and passes its turn to Python."""
    has_waited: bool
    """Whether it has been in the overload queue, and so is known to begin with a TLS record."""


def count_handshake(context: ListenerContext, tls: ServerTls, channel: TlsChannel) -> None:
    """Count a handshake that has succeeded, and note when its client's certificate expires."""
    if tls.asks_for_certificates:
        context.expiries.note(admitted_until(channel.tls))
    counters = context.listener_counters
    counters.handshakes += 1
    counters.handshakes_resumed += bool(channel.tls.session_reused)


def shed_departed(context: ListenerContext, client: QueuedClient) -> None:
    """Shed a waiting client that has stopped sending, and so cannot finish its handshake."""
    context.listener_counters.handshakes_failed[BROKEN_OFF] += 1
    context.overload_queue.shed(client, LEFT)


class TlsHandshake(Handshake[TlsResult]):
    """Performs a TLS handshake, unless the client names a server to which TLS is passed through.

    A signature takes more CPU time than hundreds of requests, so handshakes are limited in three
    ways: in number, in time, and by the scheduler in how many advance in one turn. While a
    step waits for its turn, the socket is not in the reactor. Every failure ends the connection and
    is counted.
    """

    __slots__ = (
        "_awaits_request",
        "_channel",
        "_client",
        "_has_waited",
        "_is_waiting",
        "_others",
        "_peeked_bytes",
        "_tls",
        "_waits_as",
    )

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        done: Callable[[TlsResult], None],
        *,
        client: str,
        tls: ServerTls,
        others: TlsHandshakes,
        handoff: FastPathHandshake | None,
    ) -> None:
        """Own `sock`, a new connection of `client`; `others` belong to the same listener."""
        super().__init__(context, sock, done)
        self._awaits_request = self._is_waiting = self._has_waited = False
        self._channel: TlsChannel | None = None
        self._client = client
        self._others = others
        self._peeked_bytes = 0
        """The size of an incomplete ClientHello that was peeked at, and is still in the socket."""
        self._tls = tls
        self._waits_as: QueuedClient | None = None
        """The C struct that represents this handshake in the overload queue, if any."""
        others.enter(self)
        if handoff is not None:
            self._channel, self.progress_at, self._due_at, self._waits_as, self._has_waited = (
                handoff
            )
            self._is_waiting = self._waits_as is not None
            self.check_by(self._due_at)
            if not self._is_waiting:
                self.open()
        # Under load the ClientHello has usually arrived, so queue the client without an event.
        elif self._reactor.scheduler.is_idle or not self._join_overload_queue():
            self.open()

    @property
    def is_stalled(self) -> bool:
        """Whether the client, and not this node, has made no progress for `STALLED_S`."""
        is_late = self._reactor.now >= self.progress_at + STALLED_S
        return is_late and not self._is_waiting and not self._has_unread()

    def _has_unread(self) -> bool:
        if not self._peeked_bytes:
            return super()._has_unread()
        try:
            return (
                len(self._plain.recv(self._peeked_bytes + 1, socket.MSG_PEEK)) > self._peeked_bytes
            )
        except OSError:
            return False

    def drain(self) -> None:
        """Shorten the time-out for a drain. A client that meets it may still send one request."""
        self._due_at = min(self._due_at, self._reactor.now + self._context.settings.timeouts.head_s)
        self.check_at(self._due_at)

    def drain_for_move(self) -> None:
        """Close if the client is idle before or after its handshake: new clients are waiting."""
        if self.closed:
            return
        if self._awaits_request:
            # A client of TLS 1.2 sends nothing until it has this node's last handshake message.
            is_recent = self._reactor.now < self.progress_at + IDLE_IN_MOVE_S
            is_active = is_recent or self.owed_bytes > 0
        else:
            is_active = self._channel is not None or self._peeked_bytes > 0
        if is_active or self._is_waiting or self._has_unread():
            self.drain()
        else:
            self.close()

    def fail(self, reason: str) -> None:
        """Count the failure, and close the connection; see `Handshake`."""
        self._context.listener_counters.handshakes_failed[reason] += 1
        if reason != REFUSED:  # `_refuse` has recorded a more specific reason.
            self._record_failure(self._client, _outcome_of(reason), reason)
        if self._has_waited and reason == BROKEN_OFF:
            self._context.overload_queue.note_loss()
        self.close()

    def check_deadline(self, now: float) -> float | None:
        """Fail if the handshake has timed out; time spent waiting for a turn does not count."""
        if self._is_waiting and not self.closed:
            return now + STALLED_S
        return super().check_deadline(now)

    def _read(self) -> None:
        scheduler = self._reactor.scheduler
        is_new = self._channel is None and not self._peeked_bytes
        if scheduler.try_now(self.advance, Stage.NEW if is_new else Stage.BEGUN):
            return
        if not is_new:
            self._begin_waiting()
            scheduler.enqueue(self.take_turn, Stage.BEGUN)
        elif not self._join_overload_queue():
            self.advance()  # There is no ClientHello, so this is cheap and needs no turn.

    def _join_overload_queue(self) -> bool:
        """Wait for the first turn if a ClientHello has arrived; return whether one has."""
        try:
            hello = self._plain.recv(PEEKED_BYTES, socket.MSG_PEEK)
        except OSError:
            return False
        if not hello.startswith(_HANDSHAKE_RECORD):
            return False
        self._begin_waiting()
        self._has_waited = True
        self._context.overload_queue.join(self, resumes=offers_ticket(hello))
        return True

    def _begin_waiting(self) -> None:
        self._is_waiting = True
        self._reactor.unregister(self.fd)

    def take_turn(self) -> None:
        """Take the step that has waited."""
        if not self.closed:
            self._is_waiting = False
            self._waits_as = None
            self._due_at += self._reactor.now - self.progress_at
            self.progress_at = self._reactor.now
            self.open(self._interest or READ)
            self.advance()

    def on_left(self, event: int) -> None:
        """Give up: a client that has stopped sending cannot finish its handshake."""
        shed_departed(self._context, self)

    def shed(self) -> None:
        """Reset the connection of a client that has not been served."""
        self.abort()

    def on_broken(self) -> None:
        """Fail, because the C code has lost the connection."""
        self.fail(BROKEN_OFF)

    def on_tls_error(self) -> None:
        """Fail for the reason that OpenSSL has found in a step of the C code."""
        assert self._channel is not None
        try:
            self._channel.do_handshake()
        except (OSError, ValueError) as error:
            self._failed(error)
        else:
            self.fail(BROKEN_OFF)

    def advance(self) -> None:
        """Take the next step now, without asking the scheduler."""
        try:
            if self._channel is None and not self._begin():
                return
            assert self._channel is not None
            awaited = self._channel.shake_hands()
        except BlockingIOError:
            return
        except (OSError, ValueError) as error:
            self._failed(error)
            return
        if not awaited:
            self._agreed(self._channel)
        elif awaited != self._interest:
            self._wait_for(awaited)

    def _begin(self) -> bool:
        """Peek at the first byte. Return False unless a client that is still there begins TLS."""
        first = _HANDSHAKE_RECORD if self._has_waited else self._plain.recv(1, socket.MSG_PEEK)
        if not first:
            self.close()
        elif first == _HANDSHAKE_RECORD:
            if has_hung_up(self.fd):
                self.fail(BROKEN_OFF)
            elif self._ends_here():
                self._sock = self._channel = self._tls.wrap(self._plain)
                speed_up_tls(self._channel)
                return True
        elif first.isalpha() and self._context.settings.speaks_http:
            self._context.listener_counters.handshakes_failed[PLAIN] += 1
            self._finish(DownstreamError(400, "plain HTTP was sent to a TLS port"))
        else:
            self.fail(PLAIN)
        return False

    def _ends_here(self) -> bool:
        """Return whether TLS ends at this node; otherwise pass it through, or wait for the name.

        The ClientHello stays in the socket, from which OpenSSL reads it.
        """
        passes_through = self._others.passes_through
        hello = ClientHelloReader()
        if passes_through is None and not self._peeked_bytes:
            return True
        peeked = self._plain.recv(2 * HELLO_BYTES_MAX, socket.MSG_PEEK)
        with suppress(ClientHelloError):  # OpenSSL has the right alert for it.
            if not hello.feed(peeked) and len(peeked) > self._peeked_bytes:
                self._wait_behind(len(peeked))
                return False
        if self._peeked_bytes:
            self._wait_behind(0)
        if hello.name is None or passes_through is None or not passes_through(hello.name):
            return True
        self._finish(ServerNameResult(hello.name, self._plain.recv(len(peeked))))
        return False

    def _wait_behind(self, peeked_bytes: int) -> None:
        """Let the socket become readable only when it has more than these bytes."""
        self._peeked_bytes = peeked_bytes
        self._plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, peeked_bytes + 1)

    def _wait_for(self, interest: int) -> None:
        if interest != self._interest:
            self._interest = interest
            self._reactor.watch(self.fd, interest)

    def _failed(self, error: OSError | ValueError) -> None:
        if not isinstance(error, OSError) or was_broken_off(error):
            self.fail(BROKEN_OFF)
            return
        certificate = b"" if self._channel is None else take_refused(self._channel.tls)
        self._refuse(reason_with_client(error), handshake_fault(error), certificate)

    def _refuse(self, outcome: Reason, reason: str, certificate: bytes) -> None:
        self._context.failure_log.about_handshake(
            reason, now=self._reactor.now, client=self._client, certificate=certificate
        )
        self._record_failure(self._client, outcome, REFUSED)
        self.fail(REFUSED)

    def _agreed(self, channel: TlsChannel) -> None:
        """Hand on the channel of a completed handshake, unless the client must leave or wait."""
        # An ACME TLS-ALPN challenge needs only the handshake.
        if self._tls.is_acme_challenge(channel):
            self.close()
            return
        if self._context.clients.draining and not self._awaits_request:
            # A client without a request would be disconnected immediately, so wait for its request.
            self._awaits_request = True
            self._wait_for(READ)
            return
        is_unchecked = self._tls.asks_for_certificates and openssl_of_python() is None
        if is_unchecked and (refusal := late_refusal(channel.tls)):
            self._refuse(*refusal, channel.tls.getpeercert(True) or b"")
            return
        count_handshake(self._context, self._tls, channel)
        self._finish(channel)

    def spend(self) -> None:
        """Give up the socket, which is handed on or closed, and stop tracking the handshake."""
        super().spend()
        self._others.leave(self)
        if self._is_waiting:
            self._context.overload_queue.leave(self._waits_as or self)
            self._waits_as = None


class SniHandshake(Handshake[ServerNameResult]):
    """Reads the ClientHello of a connection whose TLS is passed through; the result has its SNI.

    A client that does not open with a ClientHello is disconnected.
    """

    __slots__ = ("_client", "_hello")

    def __init__(
        self,
        context: ListenerContext,
        sock: socket.socket,
        done: Callable[[ServerNameResult], None],
        *,
        client: str,
    ) -> None:
        """Own `sock`, which joins the reactor immediately."""
        super().__init__(context, sock, done)
        self._client = client
        self._hello = ClientHelloReader()
        self.open()

    def _read(self) -> None:
        try:
            piece = self._plain.recv(HELLO_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            self.fail(BROKEN_OFF)
            return
        if piece:
            self._take(piece)
        elif self._hello.received:
            self.fail(BROKEN_OFF)
        else:
            self.close()

    def _take(self, piece: bytes) -> None:
        try:
            if self._hello.feed(piece):
                self._finish(ServerNameResult(self._hello.name, bytes(self._hello.received)))
        except ClientHelloError as error:
            self._context.failure_log.about_handshake(str(error), now=self._context.reactor.now)
            self.fail(PLAIN)

    def fail(self, reason: str) -> None:
        """Count the failure, and reset the connection; see `Handshake`."""
        self._context.listener_counters.handshakes_failed[reason] += 1
        self._record_failure(self._client, _outcome_of(reason), reason)
        self.abort()


def _outcome_of(failure: str) -> Reason:
    return Reason.NOT_TLS if failure == PLAIN else Reason.TLS_BROKEN_OFF
