"""Lets the C fast path open HTTP and TLS connections without making Python objects for them.

C keeps such a client in a struct, from `accept` through the handshake and HTTP to its end (decision
76). `HttpOpening` gives C the listener's settings and the callbacks for a handshake. It also builds
the `TlsHandshake` or connection object that takes over when a client does something unusual, or
when Python needs the object, as in a drain.
"""

import socket
from collections.abc import Callable, Hashable, Sequence
from typing import Final, Protocol, TypeVar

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
from meshlb.proxy.fast_path.loading import speed_up_tls
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http1.websocket_in_c import WebSocketPlan
from meshlb.proxy.http2.connection import Http2Connection, new_session
from meshlb.proxy.listeners.handshakes import (
    STALLED_S,
    FastPathHandshake,
    TlsHandshake,
    count_handshake,
    shed_departed,
)
from meshlb.proxy.listeners.tcp_plan import PLANS_MAX
from meshlb.proxy.routing.route import Route
from meshlb.tunnel.native_tunnels import socket_of
from meshlb.upstream.backend import Backend

FIRST_STEP: Final = Stage.NEW
NEXT_STEP: Final = Stage.BEGUN
"""The stages in which C asks the scheduler for the steps of a handshake."""

S = TypeVar("S", bound=ReactorStream)


class FirstSteps(Protocol):
    """The part of `ProtocolChoice` that continues what C has begun."""

    def handshake(
        self,
        sock: socket.socket,
        client: str,
        address_pair: AddressPair | None,
        tls: ServerTls,
        handoff: FastPathHandshake | None = None,
    ) -> TlsHandshake:
        """Return the handshake of a client, after which it is served."""

    def serve(self, sock: SocketChannel, client: str, address_pair: AddressPair | None) -> None:
        """Serve a client after its handshakes."""


def opens_alike(before: ListenerSettings, after: ListenerSettings) -> bool:
    """Return whether clients may stay in C across a reload: the protocol and use of TLS match."""
    return before.protocol == after.protocol and bool(before.tls) == bool(after.tls)


@c_struct
class HttpOpening:
    """How the connections of one listener begin; each reload makes a new plan.

    Attributes:
        idle_s: after this long without a request, C closes a connection with no undelivered bytes.
        recheck_s: see `ListenerContext`.
        brief_s: how long C keeps a handshake, or a client that does not close after its last
            response. Python has the time-outs of both.
        handshakes: how many TLS handshakes are in progress in C.
    """

    context: ListenerContext
    native: Sequence[NativeClient]
    scheduler: Scheduler
    overload_queue: OverloadQueue
    has_tls: bool
    idle_s: float
    recheck_s: float
    brief_s: float
    handshakes: int

    __slots__ = (
        *("_is_for_http", "_steps", "_tls", "brief_s", "context", "handshakes", "has_tls"),
        *("_websocket_plans", "idle_s", "overload_queue", "native", "scheduler", "recheck_s"),
    )

    def __init__(self, context: ListenerContext, tls: ServerTls | None, steps: FirstSteps) -> None:
        self.context = context
        self._tls = tls
        self._steps = steps
        self.native = context.clients.native
        self.scheduler = context.reactor.scheduler
        self.has_tls = tls is not None
        self.idle_s = context.settings.timeouts.idle_s
        self.recheck_s = context.recheck_s
        self.brief_s = min(STALLED_S, self.idle_s) / 2
        self.overload_queue = context.overload_queue
        self.handshakes = 0
        self._websocket_plans: dict[Hashable, WebSocketPlan] = {}
        self._is_for_http = context.settings.protocol == "http"

    def abort(self) -> None:
        """Count a client that the C code has disconnected after an internal error."""
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)

    # The handshake

    def on_left(self, client: QueuedClient) -> None:
        """Do as `TlsHandshake.on_left`."""
        shed_departed(self.context, client)

    def wrap(self, fd: int) -> TlsChannel:
        """Return the channel that owns `fd`. If this raises, the connection is closed."""
        assert self._tls is not None
        try:
            channel = self._tls.wrap(fd)
            speed_up_tls(channel)
        except Exception:
            self.context.reactor.unregister(fd)
            raise
        return channel

    def agreed(
        self, channel: TlsChannel, address: bytes
    ) -> tuple[bytes, Http2Session | None] | None:
        """Count a finished handshake. Return the client, with a session if it speaks HTTP/2.

        None: it does not speak HTTP, and C has to call `serve`.
        """
        assert self._tls is not None
        if self._tls.is_acme_challenge(channel):
            return None
        count_handshake(self.context, self._tls, channel)
        if not self._is_for_http:
            return None
        if self._tls.asks_for_certificates:
            address = identify_client(channel, address.decode())
        is_http2 = channel.tls.selected_alpn_protocol() == "h2"
        return address, new_session(self.context) if is_http2 else None

    def serve(self, channel: TlsChannel, address: bytes, address_pair: AddressPair | None) -> None:
        """Own `channel`, whose client does not speak HTTP after its handshake."""
        assert self._tls is not None
        if self._tls.is_acme_challenge(channel):
            self._close(channel)
        else:
            self._steps.serve(channel, address.decode(), address_pair)

    # WebSockets

    def websocket_plan(
        self, route: Route, backend: Backend, decision: Decision[Backend]
    ) -> WebSocketPlan | None:
        """Return the plan for a request that asks for a WebSocket; None: Python has to check it."""
        if self.context.gate.has_unchecked:
            return None
        rule = decision.rule
        ttl_s, label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        key = (
            route.name,
            route.pool,
            backend,
            backend.sockaddr,
            ttl_s,
            label,
            self.context.recorder.access_log,
        )
        if (plan := self._websocket_plans.get(key)) is None:
            plan = WebSocketPlan(self.context, route, backend, ttl_s, label)
            cache(self._websocket_plans, key, plan, PLANS_MAX)
        return plan

    # The objects that take over; the arguments are fields of C's `HttpClient`

    def make_handshake(
        self,
        fd: int,
        channel: TlsChannel | None,
        address: bytes,
        address_pair: AddressPair | None,
        progress_at: float,
        check_at: float,
        waiting: QueuedClient | None,
        has_waited: bool,
    ) -> TlsHandshake:
        """Return a `TlsHandshake` that takes over a client from C."""
        assert self._tls is not None
        sock = socket_of(channel or fd)
        tls = self._tls
        # Any delay beyond `brief_s` is this node's fault, so it does not count against the client.
        until = self.context.reactor.now if waiting is None else progress_at
        due_at = max(check_at, until) - self.brief_s + self.idle_s
        handoff = FastPathHandshake(channel, progress_at, due_at, waiting, has_waited)
        return self._enter(
            sock, lambda: self._steps.handshake(sock, address.decode(), address_pair, tls, handoff)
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
        made = self._enter(
            sock, lambda: Http1Connection(self.context, sock, address.decode(), address_pair)
        )
        made.continue_from(progress_at, check_at, is_reused)
        return made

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
        made = self._enter(
            channel,
            lambda: Http2Connection(
                self.context, channel, address.decode(), address_pair, session=session
            ),
        )
        made.continue_from(began_at, progress_at, check_at)
        return made

    def _enter(self, sock: socket.socket, make: Callable[[], S]) -> S:
        try:
            stream = make()
        except Exception:
            self._close(sock)
            raise
        self.context.clients.enter(stream)
        return stream

    def _close(self, sock: socket.socket) -> None:
        self.context.reactor.unregister(sock.fileno())
        sock.close()
