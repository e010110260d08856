"""Lets the C fast path turn a WebSocket handshake that it has forwarded into a tunnel.

A tunnel needs its client's credentials (for rechecking access rules) and, for the
access log, a *tally*. C keeps only the raw material, the *origin*; this module builds both from it.
"""

from collections.abc import Hashable
from typing import NamedTuple

from meshlb.core.affinity.decision import Decision
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.net.sockets.connecting import pack_sockaddr
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.to_clients import proof_of
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange import reporting
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.proxy.routing.route import Route
from meshlb.tunnel.native_tunnels import TunnelHistory, TunnelPlan
from meshlb.tunnel.tally import TunnelTally
from meshlb.upstream.backend import Backend


class OpenedWebSocket(NamedTuple):
    """What the C code knows of the exchange that has opened a WebSocket."""

    backend: Backend
    decision: Decision[Backend]
    route: Route
    head: bytes
    user: bytes
    asked_at: float
    request_id: bytes
    early_bytes: int
    """How many bytes of the tunnel have come with the 101."""

    def describe(
        self, context: ListenerContext, sock: SocketChannel | None, client: bytes, secure: bool
    ) -> tuple[ClientCredentials, ConnectionLine | None]:
        """Return the client's credentials, and its access-log line if there is a log."""
        route = self.route
        assert route.pool is not None
        credentials = ClientCredentials(
            client,
            context.settings.proxy_protocol,
            secure,
            proof_of(sock),
            self.head,
            route.pool.name,
            () if route.login is None else route.login.proof_of(self.user.decode()),
        )
        if context.recorder.access_log is None:
            return credentials, None
        state = RequestState(context, client, secure=secure)
        request = context.heads.parser.parse(self.head)
        state.take_over(request, route, request_id=self.request_id, user=self.user)
        state.decision = self.decision
        state.asked_at = self.asked_at
        state.sent_bytes = self.early_bytes
        return credentials, reporting.tunnel_line(state, self.backend, is_websocket=True)


class WebSocketPlan(TunnelPlan):
    """How C connects one route's WebSockets to one backend, for clients that C owns.

    The origin of such a tunnel is its client's channel, address and scheme, and its request's head.
    If there is a login or an access log, `describe_now` records the credentials at once.
    """

    __slots__ = ("_context", "_expects_proxy_header", "_pool_name", "shared")

    def __init__(
        self,
        context: ListenerContext,
        route: Route,
        backend: Backend,
        ttl_s: float | None,
        rule: str,
    ) -> None:
        pool = route.pool
        tunnels = context.clients.tunnels
        assert pool is not None
        idle_s = context.tunnel_idle_s(pool)
        labels = labels_of(pool, backend, route.name)
        params = tunnels.params_of(
            backend.configured_backend, ttl_s, idle_s, True, context.clients, labels, rule
        )
        super().__init__(tunnels.native, params, backend, context.recorder.access_log is not None)
        self._context = context
        self._pool_name = pool.name
        self.shared = tunnels.shared
        self._expects_proxy_header = context.settings.proxy_protocol
        if (
            backend.sockaddr is not None
            and not pool.settings.tls
            and pool.settings.protocol != "h2"
        ):
            self.address = pack_sockaddr(backend.sockaddr)
        self.connect_s = pool.settings.connect_timeout_s / 2  # Python's attempt has the rest.

    def describe_now(
        self, opened: OpenedWebSocket, channel: SocketChannel | None, client: bytes, secure: bool
    ) -> tuple[Hashable, TunnelTally | None]:
        """Return the origin and the tally now, because a reload may change what they depend on."""
        credentials, line = opened.describe(self._context, channel, client, secure)
        write = self._context.recorder.connections.write
        return self.shared(credentials), None if line is None else TunnelTally(line, write)

    def describe(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Make the credentials from the tunnel's origin."""
        if isinstance(history.origin, ClientCredentials):
            return history.origin, history.tally
        channel, client, secure, head = history.origin
        proof = proof_of(channel)
        return ClientCredentials(
            client, self._expects_proxy_header, secure, proof, head, self._pool_name
        ), None
