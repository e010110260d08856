"""Describes the tunnel of a WebSocket whose request and 101 the C code has forwarded.

Must not know whether its client has an `Http1Connection`.
"""

from typing import NamedTuple

from meshlb.core.affinity.backend_chooser import Decision
from meshlb.core.connection_line import ConnectionLine
from meshlb.net.stream import SocketChannel
from meshlb.net.tls.to_clients import proof_of
from meshlb.proxy.admission.client_guards import Admission
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.routing.route import Route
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
        self, context: ListenerContext, sock: SocketChannel | int, client: bytes, secure: bool
    ) -> tuple[Admission, ConnectionLine | None]:
        """Return the tunnel's admission, and its line if there is an access log."""
        route = self.route
        assert route.pool is not None
        admission = Admission(
            client,
            context.settings.proxy_protocol,
            secure,
            proof_of(sock),
            self.head,
            route.pool.name,
            () if route.login is None else route.login.proof_of(self.user.decode()),
        )
        if context.recorder.access_log is None:
            return admission, None
        state = RequestState(context, client, secure=secure)
        request = context.heads.parser.parse(self.head)
        state.take_over(request, route, request_id=self.request_id, user=self.user)
        state.decision, state.asked_at = self.decision, self.asked_at
        state.sent_bytes = self.early_bytes
        return admission, state.tunnel_line(self.backend, is_websocket=True)
