"""The plan by which the C code begins connections with HTTP or TLS, and its calls to Python.

C has a struct for such a client, from `accept` through the handshake and HTTP to its end
(decision 76). This module answers the questions of a handshake, and makes the `TlsHandshake` or
the connection that continues when a client does something unusual, or is looked for. Must not
know the listening socket.
"""

import socket
from collections.abc import Callable, Hashable, Sequence
from typing import Final, Protocol, TypeVar

from meshlb.bounded import cache
from meshlb.config.schema import ListenerSettings
from meshlb.core.protocols.http2.session import Http2Session
from meshlb.core.protocols.proxy_protocol import AddressPair
from meshlb.native import c_struct
from meshlb.net.owned_clients import OwnedClient
from meshlb.net.ration import Ration, Stage
from meshlb.net.stream import ReactorStream, SocketChannel
from meshlb.net.tls.channel import TlsChannel
from meshlb.net.tls.to_clients import ServerTls, client_at
from meshlb.outcomes import Reason
from meshlb.proxy.admission.overload_queue import Newcomer, OverloadQueue
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.fast_path.loading import speed_up_tls
from meshlb.proxy.http1.connection import Http1Connection
from meshlb.proxy.http1.websocket_in_c import OpenedWebSocket
from meshlb.proxy.http2.connection import Http2Connection, new_session
from meshlb.proxy.listeners.handshakes import (
    STALLED_S,
    BegunHandshake,
    TlsHandshake,
    count_handshake,
    shed_departed,
)
from meshlb.proxy.logs.request_counts import place_of
from meshlb.tunnel.owned_tunnels import BareSocket, TunnelPlan, socket_of
from meshlb.tunnel.registry import TERMS_MAX
from meshlb.tunnel.tally import TunnelTally
from meshlb.upstream.connections.http1 import Upstream
from meshlb.upstream.connections.reuse import release
from meshlb.upstream.outcome import UNUSED

FIRST_STEP: Final = Stage.NEW
NEXT_STEP: Final = Stage.BEGUN
"""The stages in which C asks the ration for the steps of a handshake."""

S = TypeVar("S", bound=ReactorStream)


class FirstSteps(Protocol):
    """The part of `ProtocolChoice` that continues what C has begun."""

    def handshake(
        self,
        sock: socket.socket,
        client: str,
        ends: AddressPair | None,
        tls: ServerTls,
        begun: BegunHandshake | None = None,
    ) -> TlsHandshake:
        """Return the handshake of a client, after which it is served."""

    def serve(self, sock: SocketChannel, client: str, ends: AddressPair | None) -> None:
        """Serve a client after its handshakes."""


def opens_alike(before: ListenerSettings, after: ListenerSettings) -> bool:
    """Return whether the clients that C owns can keep their plan through this reload."""
    has_same_protocols = before.protocol == after.protocol and bool(before.tls) == bool(after.tls)
    return has_same_protocols and before.timeouts == after.timeouts


@c_struct
class HttpOpening:
    """How the connections of one listener begin; each reload makes a new plan.

    Attributes:
        idle_s: after this long without a request, C closes a connection that is owed nothing.
        recheck_s: see `ListenerContext`.
        brief_s: how long C keeps a handshake, or a client that does not close after its last
            response. Python has the time-outs of both.
        handshakes: how many of them C has now.
    """

    context: ListenerContext
    owned: Sequence[OwnedClient]
    ration: Ration
    newcomers: OverloadQueue
    has_tls: bool
    idle_s: float
    recheck_s: float
    brief_s: float
    handshakes: int

    __slots__ = (
        *("_is_for_http", "_steps", "_tls", "brief_s", "context", "handshakes", "has_tls"),
        *("_tunnel_plans", "idle_s", "newcomers", "owned", "ration", "recheck_s"),
    )

    def __init__(self, context: ListenerContext, tls: ServerTls | None, steps: FirstSteps) -> None:
        self.context, self._tls, self._steps = context, tls, steps
        self.owned, self.ration = context.clients.owned, context.reactor.ration
        self.has_tls = tls is not None
        self.idle_s, self.recheck_s = context.settings.timeouts.idle_s, context.recheck_s
        self.brief_s = min(STALLED_S, self.idle_s) / 2
        self.newcomers, self.handshakes = context.newcomers, 0
        self._tunnel_plans: dict[Hashable, TunnelPlan] = {}
        self._is_for_http = context.settings.protocol == "http"

    def abort(self) -> None:
        """Count a client that the C code has disconnected after an internal error."""
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)

    # The handshake

    def on_left(self, client: Newcomer) -> None:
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
        if self._tls.is_for_authorities(channel):
            return None
        count_handshake(self.context, self._tls, channel)
        if not self._is_for_http:
            return None
        if self._tls.asks_for_certificates:
            address = client_at(channel, address.decode())
        is_http2 = channel.tls.selected_alpn_protocol() == "h2"
        return address, new_session(self.context) if is_http2 else None

    def serve(self, channel: TlsChannel, address: bytes, ends: AddressPair | None) -> None:
        """Own `channel`, whose client does not speak HTTP after its handshake."""
        assert self._tls is not None
        if self._tls.is_for_authorities(channel):
            self._close(channel)
        else:
            self._steps.serve(channel, address.decode(), ends)

    # WebSockets

    def begin_websocket(
        self,
        opened: OpenedWebSocket,
        upstream: Upstream,
        sock: BareSocket,
        client: bytes,
        secure: bool,
    ) -> None:
        """Do as `ListenerContext.tunnel`, for a client that stays in the C code."""
        context, rule = self.context, opened.decision.rule
        try:
            admission, line = opened.describe(context, sock, client, secure)
            plan = self._tunnel_plan(opened, None if rule is None else rule.ttl_s)
        except Exception:
            release(upstream, UNUSED, reusable=False)
            self._close(socket_of(sock))
            raise
        tally = None if line is None else TunnelTally(line, context.recorder.connections.write)
        key = None if rule is None else opened.decision.key
        kept = context.clients.tunnels.shared_admission(admission)
        fast_path = context.reactor.fast_path
        assert fast_path is not None
        fast_path.relay(plan, sock, upstream.leave_to_c(), key, kept, tally, 0)

    def _tunnel_plan(self, opened: OpenedWebSocket, ttl_s: float | None) -> TunnelPlan:
        context, backend, route = self.context, opened.backend, opened.route
        is_logged = context.recorder.access_log is not None
        key = backend, route.name, ttl_s, is_logged
        if (plan := self._tunnel_plans.get(key)) is None:
            tunnels, place = context.clients.tunnels, place_of(route.pool, backend, route.name)
            idle_s = context.settings.timeouts.tunnel_idle_s
            terms = tunnels.terms_of(backend.whole, ttl_s, idle_s, True, context.clients, place)
            plan = tunnels.plan_of(terms, backend, is_logged)
            cache(self._tunnel_plans, key, plan, TERMS_MAX)
        return plan

    # The objects that take over; the arguments are fields of C's `HttpClient`

    def make_handshake(
        self,
        fd: int,
        channel: TlsChannel | None,
        address: bytes,
        ends: AddressPair | None,
        progress_at: float,
        check_at: float,
        waiting: Newcomer | None,
        has_waited: bool,
    ) -> TlsHandshake:
        """Return the handshake that continues."""
        assert self._tls is not None
        sock, tls = socket_of(channel or fd), self._tls
        # Beyond `brief_s`, it is this node that is late.
        until = self.context.reactor.now if waiting is None else progress_at
        due_at = max(check_at, until) - self.brief_s + self.idle_s
        begun = BegunHandshake(channel, progress_at, due_at, waiting, has_waited)
        return self._enter(
            sock, lambda: self._steps.handshake(sock, address.decode(), ends, tls, begun)
        )

    def make_connection(
        self,
        fd: int,
        channel: TlsChannel | None,
        address: bytes,
        ends: AddressPair | None,
        progress_at: float,
        check_at: float,
        has_asked: bool,
    ) -> Http1Connection:
        """Return the connection that continues."""
        sock = socket_of(channel or fd)
        made = self._enter(
            sock, lambda: Http1Connection(self.context, sock, address.decode(), ends)
        )
        made.continue_from(progress_at, check_at, has_asked)
        return made

    def make_http2(
        self,
        channel: TlsChannel,
        address: bytes,
        ends: AddressPair | None,
        session: Http2Session,
        began_at: float,
        progress_at: float,
        check_at: float,
    ) -> Http2Connection:
        """Return the connection that continues with `session`."""
        made = self._enter(
            channel,
            lambda: Http2Connection(self.context, channel, address.decode(), ends, session=session),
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
