"""Lets the C fast path open HTTP and TLS connections without making Python objects for them.

C keeps such a client in a struct, from `accept` through the handshake and HTTP to its end.
`HttpOpening` gives C the listener's settings and the callbacks for a handshake. It also builds the
`TlsHandshake` or connection object that takes over when a client does something unusual, or when
Python needs the object, as in a drain.

Throughout, `address` is the client's IP address, and `address_pair` is the source and destination
in its PROXY header, if it has sent one.
"""

import socket
from collections.abc import Callable, Hashable, Sequence
from typing import Final, Protocol

from meshlb.bounded import cache
from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.protocols.http2.session import Http2Session
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.native import c_struct
from meshlb.net.native_clients import NativeClient
from meshlb.net.scheduler import Scheduler, Stage
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel
from meshlb.net.tls.to_clients import ServerTls, identify_client
from meshlb.outcomes import Reason
from meshlb.proxy.admission.overload_queue import OverloadQueue, QueuedClient
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.fast_path.loading import enable_fast_path_for_tls
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http1.websocket_in_c import WebSocketPlan
from meshlb.proxy.http2.connection import Http2Connection, new_session
from meshlb.proxy.listeners.handshakes import (
    STALLED_AFTER_S,
    FastPathHandshake,
    TlsHandshake,
    count_handshake,
    shed_after_hang_up,
)
from meshlb.proxy.listeners.tcp_plan import PLANS_MAX
from meshlb.proxy.routing.route import Route
from meshlb.tunnel.native_tunnels import socket_of
from meshlb.upstream.backend import Backend

FIRST_STEP: Final = Stage.NEW
NEXT_STEP: Final = Stage.IN_PROGRESS
"""The scheduler priorities with which C runs the first and the later steps of a TLS handshake."""


class ConnectionSetup(Protocol):
    """The part of `ProtocolChoice` that takes over a new connection from the C code."""

    def handshake(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        tls: ServerTls,
        handoff: FastPathHandshake | None = None,
    ) -> TlsHandshake:
        """Return a TLS handshake for the client, which goes on to serve it when it succeeds."""

    def serve(self, sock: SocketChannel, client: str, address_pair: AddressPair | None) -> None:
        """Serve a client after its handshakes."""


def is_same_protocol(before: ListenerSettings, after: ListenerSettings) -> bool:
    """Return whether clients may stay in C across a reload: the protocol and use of TLS match."""
    return before.protocol == after.protocol and bool(before.tls) == bool(after.tls)


@c_struct
class HttpOpening:
    """The settings and callbacks with which C sets up the new connections of one listener.

    Each reload makes a new instance. C reads the attributes directly.

    Attributes:
        native: the listener's clients that exist only as C structs.
        scheduler: spreads expensive steps, such as those of handshakes, over the event loop.
        overload_queue: where new clients wait while the process is overloaded.
        idle_s: after this long without a request, C closes a connection with no undelivered bytes.
        recheck_s: how often a connection is checked for the listener's time-outs.
        hand_over_after_s: how long C keeps a client that is in its handshake, or that does not
            close after its last response. It then hands the client to Python, which enforces the
            time-outs.
        handshakes: how many TLS handshakes are in progress in C.
    """

    context: ListenerContext
    native: Sequence[NativeClient]
    scheduler: Scheduler
    overload_queue: OverloadQueue
    has_tls: bool
    idle_s: float
    recheck_s: float
    hand_over_after_s: float
    handshakes: int

    __slots__ = (
        "_is_for_http",
        "_protocol_choice",
        "_tls",
        "_websocket_plans",
        "context",
        "hand_over_after_s",
        "handshakes",
        "has_tls",
        "idle_s",
        "native",
        "overload_queue",
        "recheck_s",
        "scheduler",
    )

    def __init__(
        self, context: ListenerContext, tls: ServerTls | None, protocol_choice: ConnectionSetup
    ) -> None:
        self.context = context
        self._tls = tls
        self._protocol_choice = protocol_choice
        self.native = context.clients.native
        self.scheduler = context.reactor.scheduler
        self.has_tls = tls is not None
        self.idle_s = context.settings.timeouts.idle_s
        self.recheck_s = context.recheck_s
        # A handshake has to reach Python before it can count as stalled, or time out.
        self.hand_over_after_s = min(STALLED_AFTER_S, self.idle_s) / 2
        self.overload_queue = context.overload_queue
        self.handshakes = 0
        self._websocket_plans: dict[Hashable, WebSocketPlan] = {}
        self._is_for_http = context.settings.protocol == "http"

    def abort(self) -> None:
        """Count a client that the C code has disconnected after an internal error."""
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)

    # The handshake

    def on_left(self, client: QueuedClient) -> None:
        """Disconnect a TLS client that has hung up while it waited in the overload queue."""
        shed_after_hang_up(self.context, client)

    def wrap(self, fd: int) -> TlsChannel:
        """Return a TLS channel that owns the socket `fd`.

        If this raises, the connection is closed.
        """
        assert self._tls is not None
        try:
            channel = self._tls.wrap(fd)
            enable_fast_path_for_tls(channel)
        except Exception:
            self.context.reactor.unregister(fd)
            raise
        return channel

    def on_handshake_completed(
        self, channel: TlsChannel, address: bytes
    ) -> tuple[bytes, Http2Session | None] | None:
        """Count a TLS handshake that C has completed, and prepare the connection for HTTP.

        Returns:
            The client's identity, which is its address, with its certificate and SNI name if the
            listener asks for certificates; and a session if the client speaks HTTP/2, else None.

            None instead of this pair means that no HTTP follows, and that C has to call `serve`.
        """
        assert self._tls is not None
        if self._tls.is_acme_challenge(channel):  # `serve` closes the connection.
            return None
        count_handshake(self.context, self._tls, channel)
        if not self._is_for_http:
            return None
        if self._tls.asks_for_certificates:
            address = identify_client(channel, address.decode())
        is_http2 = channel.tls.selected_alpn_protocol() == "h2"
        return address, new_session(self.context) if is_http2 else None

    def serve(self, channel: TlsChannel, address: bytes, address_pair: AddressPair | None) -> None:
        """Take over a TLS connection from C, on which no HTTP follows the handshake."""
        assert self._tls is not None
        if self._tls.is_acme_challenge(channel):  # A TLS-ALPN challenge needs only the handshake.
            self._close(channel)
        else:
            self._protocol_choice.serve(channel, address.decode(), address_pair)

    # WebSockets

    def websocket_plan(
        self, route: Route, backend: Backend, decision: Decision[Backend]
    ) -> WebSocketPlan | None:
        """Return the plan that tells C how to tunnel a WebSocket to `backend`.

        None means that Python has to handle the request, because the connected clients are being
        checked against changed access rules.
        """
        if self.context.gate.has_unchecked:
            return None
        # This is the sticky rule that has given the client its session, if any.
        rule = decision.rule
        ttl_s, rule_label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        key = (
            route.name,
            route.pool,
            backend,
            backend.sockaddr,
            ttl_s,
            rule_label,
            self.context.recorder.access_log,
        )
        if (plan := self._websocket_plans.get(key)) is None:
            plan = WebSocketPlan(self.context, route, backend, ttl_s, rule_label)
            cache(self._websocket_plans, key, plan, PLANS_MAX)
        return plan

    def forget_plans(self) -> None:
        """Drop the cached plans of WebSockets, which keep their backends in memory."""
        self._websocket_plans.clear()

    # Building the Python objects that take over from C. The arguments are fields of C's
    # `HttpClient`: `progress_at` is when the connection was last active, and `check_at` is when its
    # time-outs are due to be checked.

    def make_handshake(
        self,
        fd: int,
        channel: TlsChannel | None,
        address: bytes,
        address_pair: AddressPair | None,
        progress_at: float,
        check_at: float,
        queue_entry: QueuedClient | None,
        was_in_overload_queue: bool,
    ) -> TlsHandshake:
        """Return a `TlsHandshake` that takes over a client from C.

        `queue_entry` is the client's C struct if that is queued for the scheduler, where it keeps
        its position. A client that `was_in_overload_queue` is known to begin with a TLS record.
        """
        assert self._tls is not None
        sock = socket_of(channel or fd)
        tls = self._tls
        # The client gets `idle_s`, of which it has used `hand_over_after_s` in C. Any delay beyond
        # that is this node's fault, so it does not count against the client.
        handed_over_at = self.context.reactor.now if queue_entry is None else progress_at
        deadline = max(check_at, handed_over_at) - self.hand_over_after_s + self.idle_s
        handoff = FastPathHandshake(
            channel, progress_at, deadline, queue_entry, was_in_overload_queue
        )
        return self._create_client(
            sock,
            lambda: self._protocol_choice.handshake(
                sock, address.decode(), address_pair, tls, handoff
            ),
        )

    def make_connection(
        self,
        fd: int,
        channel: TlsChannel | None,
        address: bytes,
        address_pair: AddressPair | None,
        progress_at: float,
        check_at: float,
        is_reused: bool,
    ) -> Http1Connection:
        """Return an `Http1Connection` that takes over a client from C."""
        sock = socket_of(channel or fd)
        connection = self._create_client(
            sock, lambda: Http1Connection(self.context, sock, address.decode(), address_pair)
        )
        connection.continue_from(progress_at, check_at, is_reused)
        return connection

    def make_http2(
        self,
        channel: TlsChannel,
        address: bytes,
        address_pair: AddressPair | None,
        session: Http2Session,
        began_at: float,
        progress_at: float,
        check_at: float,
    ) -> Http2Connection:
        """Return an `Http2Connection` that takes over a client and its `session` from C."""
        connection = self._create_client(
            channel,
            lambda: Http2Connection(
                self.context, channel, address.decode(), address_pair, session=session
            ),
        )
        connection.continue_from(began_at, progress_at, check_at)
        return connection

    def _create_client[S: ReactorStream](self, sock: socket.socket, make: Callable[[], S]) -> S:
        """Call `make`, and add its result to the listener's clients; close `sock` if it raises."""
        try:
            stream = make()
        except Exception:
            self._close(sock)
            raise
        self.context.clients.register(stream)
        return stream

    def _close(self, sock: socket.socket) -> None:
        self.context.reactor.unregister(sock.fileno())
        sock.close()
