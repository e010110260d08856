"""Lets the C fast path turn a WebSocket handshake that it has forwarded into a tunnel.

A tunnel needs its client's credentials, so that it can be checked again when access rules change.
For the access log it also needs a `TunnelTally`, which holds its log line. The C code keeps only
the raw facts about the handshake, as the tunnel's `origin`; this module builds both objects from
those.
"""

from collections.abc import Hashable
from typing import NamedTuple

from meshlb.core.affinity.decision import Decision
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.net.sockets.connecting import pack_sockaddr
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.to_clients import tls_proof_of
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.records import reporting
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
    """The head of the handshake request."""
    user: bytes
    """The name of the logged-in user; empty if there is none."""
    started_at: float
    """When the handshake request arrived."""
    request_id: bytes
    early_bytes: int
    """How many bytes of the tunnel the backend has sent together with its 101 response."""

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
            tls_proof_of(sock),  # What the client has shown in its TLS handshake.
            self.head,
            route.pool.name,
            () if route.login is None else route.login.proof_of(self.user.decode()),
        )
        if context.recorder.access_log is None:
            return credentials, None

        # The line is made from a `RequestState`, so build one for this purpose.
        state = RequestState(context, client, secure=secure)
        request = context.heads.parser.parse(self.head)
        state.take_over(request, route, request_id=self.request_id, user=self.user)
        state.decision = self.decision
        state.started_at = self.started_at
        state.sent_bytes = self.early_bytes
        return credentials, reporting.tunnel_line(state, self.backend, is_websocket=True)


class WebSocketPlan(TunnelPlan):
    """The settings by which the C code connects one route's WebSockets to one backend.

    It is for clients that exist only in C. The `origin` of such a tunnel is a tuple of its client's
    TLS channel, address and scheme, and its request's head. If there is a login or an access log,
    `describe_now` records the credentials at once, and they serve as the origin instead.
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
        """Prepare the parameters that all such tunnels share.

        Args:
            ttl_s: the idle lifetime of their sessions' pins (entries in the stick table); None if
                they have none.
            rule: the label of the sticky rule that has made those pins.
        """
        pool = route.pool
        tunnels = context.clients.tunnels
        assert pool is not None
        idle_s = context.tunnel_idle_s(pool)
        labels = labels_of(pool, backend, route.name)
        is_websocket = True
        # These are the settings that tunnels to this backend share, in the form that C reads.
        params = tunnels.params_of(
            backend.configured_backend, ttl_s, idle_s, is_websocket, context.clients, labels, rule
        )
        has_access_log = context.recorder.access_log is not None
        super().__init__(tunnels.native, params, backend, has_access_log)
        self._context = context
        self._pool_name = pool.name
        self.shared = tunnels.shared
        """A function that interns a value, so that equal credentials share one object."""
        self._expects_proxy_header = context.settings.proxy_protocol

        # The C code gets an address to connect to only for a plain HTTP/1 backend.
        if (
            backend.sockaddr is not None
            and not pool.settings.tls
            and pool.settings.protocol != "h2"
        ):
            self.address = pack_sockaddr(backend.sockaddr)
        # If C cannot connect within half of the time-out, Python tries for the other half.
        self.connect_s = pool.settings.connect_timeout_s / 2

    def describe_now(
        self, handshake: OpenedWebSocket, channel: SocketChannel | None, client: bytes, secure: bool
    ) -> tuple[Hashable, TunnelTally | None]:
        """Return the tunnel's credentials, and its tally if there is an access log.

        They are made when the tunnel opens, because a reload may change what they depend on.
        """
        credentials, log_line = handshake.describe(self._context, channel, client, secure)
        write_log_line = self._context.recorder.connection_log.write
        return (
            self.shared(credentials),
            None if log_line is None else TunnelTally(log_line, write_log_line),
        )

    def credentials_and_tally(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Return the tunnel's credentials, which are made from its origin, and its tally if any.

        `history` is the record that the C code has kept of the tunnel.
        """
        if isinstance(history.origin, ClientCredentials):  # `describe_now` has made them.
            return history.origin, history.tally
        channel, client, secure, head = history.origin
        proof = tls_proof_of(channel)
        return ClientCredentials(
            client, self._expects_proxy_header, secure, proof, head, self._pool_name
        ), None
