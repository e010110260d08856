"""Tells the C fast path how to connect the TCP clients of one listener to their backends.

A *plan* holds what C needs for one backend, such as its address and time-outs. C
(`native/clients/tcp.h`) finds the plan by a cached decision, or calls `TcpPlan.choose`. A client
that must first wait, for a pin or a handshake, begins as a `TcpClient` in Python and moves to C
once it has a backend. If C fails to connect, a `TcpClient` takes over, because only Python retries.
"""

from collections.abc import Callable, Hashable
from copy import copy
from functools import lru_cache
from typing import Final, NamedTuple

import trio

from meshlb.bounded import cache
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.split import Split
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.model import SessionKey, StickyBy
from meshlb.native import c_struct
from meshlb.net.sockets.connecting import pack_sockaddr
from meshlb.net.stream import SocketChannel
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.records import dataclass
from meshlb.tunnel.native_tunnels import BareSocket, TunnelHistory, TunnelPlan, socket_of
from meshlb.tunnel.tally import TunnelTally
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import ENDPOINT_S_MAX
from meshlb.upstream.pool import Pool

PLANS_MAX: Final = 1_024
"""For how many backends a listener keeps plans; a plan that was dropped is made again."""

ATTEMPT_S_MIN: Final = 0.5
"""The shortest time-out for C's attempt to connect, which gets half of `connect_timeout`.

A distant backend could miss two shorter attempts, so Python then makes one with the whole time.
"""

SHORT_OF_PORTS_S: Final = 1.0
"""How long C leaves connecting to Python after local ports have run out; see `local_ports`."""


class FailedAttempt(NamedTuple):
    """An attempt to connect that the C code has given up after `waited_s`."""

    pool: Pool
    decision: Decision[Backend]
    asked_at: float
    waited_s: float


@c_struct
@dataclass(slots=True)
class ConnectAttempt:
    """What the C code needs in order to connect for a client that began in Python."""

    for_backend: bytes
    """The first bytes to send: a PROXY header, and what the client has sent so far."""
    has_client_bytes: bool
    take_back: Callable[[SocketChannel, float], None]
    """Gets the client's socket after a failure, and the seconds that the attempt took."""


class TcpTunnelPlan(TunnelPlan):
    """The plan for one backend.

    A tunnel's *origin*, which C keeps for `describe`, is the client's address. For a client that
    began in Python, it is the pair (`ClientCredentials`, number of bytes already read).
    """

    __slots__ = ("_context", "_expects_proxy_header", "_pool", "_retry")

    def __init__(
        self, tcp: "TcpPlan", pool: Pool, backend: Backend, ttl_s: float | None, rule: str
    ) -> None:
        context = tcp.context
        self._context = context
        self._pool = pool
        self._retry = tcp.retry
        self._expects_proxy_header = context.settings.proxy_protocol
        tunnels = context.clients.tunnels
        idle_s = context.settings.timeouts.tunnel_idle_s
        labels = labels_of(pool, backend)
        params = tunnels.params_of(
            backend.configured_backend, ttl_s, idle_s, False, context.clients, labels, rule
        )
        super().__init__(tunnels.native, params, backend, context.recorder.connections.is_on)
        self.connect_s = pool.settings.connect_timeout_s / 2  # Python's attempt has the rest.
        if backend is not backend.configured_backend:
            self.connect_s = min(self.connect_s, ENDPOINT_S_MAX / 2)
        if backend.sockaddr and pool.settings.tls is None and self.connect_s >= ATTEMPT_S_MIN:
            self.address = pack_sockaddr(backend.sockaddr)
        self.take_back = self._take_back

    def describe(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Build the client's credentials, and the tally for the access log, from the origin."""
        origin = history.origin
        credentials, early_bytes = (
            (ClientCredentials(origin, self._expects_proxy_header, False, None), 0)
            if isinstance(origin, bytes)
            else origin
        )
        if not self.is_logged:
            return credentials, None
        line = ConnectionLine(
            "TCP",
            credentials.client.decode(),
            duration_s=trio.current_time() - history.began_at,
            received_bytes=early_bytes,
            pool=self._pool.name,
            backend=self.backend.name,
            key=history.key,
            host=credentials.target,
            wait_s=history.wait_s,
        )
        return credentials, TunnelTally(line, self._context.recorder.connections.write)

    def _take_back(
        self,
        sock: BareSocket,
        origin: bytes,
        attempt: ConnectAttempt | Decision[Backend],
        asked_at: float,
        waited_s: float,
    ) -> None:
        client = socket_of(sock)
        try:
            if self.backend is not self.backend.configured_backend and not self.params.ttl_s:
                # The task makes its own pick.
                self._pool.connector.endpoints.put_back(self.backend.configured_backend)
            if isinstance(attempt, ConnectAttempt):
                attempt.take_back(client, waited_s)
            else:
                failed = FailedAttempt(self._pool, copy(attempt), asked_at, waited_s)
                self._retry(client, origin.decode(), failed)
        except Exception:
            self.reset_unclaimed(client)
            raise


@c_struct
class TcpPlan:
    """The plans of one listener, until its settings change.

    Attributes:
        pinned_plans: the plans for remembered sessions, by their backends.
        choose: called with the address of a client without such a session. It returns the plan, the
            session key and the decision; or None, and Python gets the client.
        retry: continues with a client that began in the C code, after a failure.
        find_target: returns where the current settings send a client, by its server name;
            None: nowhere.
    """

    context: ListenerContext
    pinned_plans: dict[Backend, TcpTunnelPlan]
    choose: Callable[[bytes], tuple[TcpTunnelPlan, SessionKey | None, Decision[Backend]] | None]

    __slots__ = (
        "_is_sticky",
        "_plans",
        "_pool",
        "choose",
        "context",
        "find_target",
        "pinned_plans",
        "retry",
    )

    def __init__(
        self,
        context: ListenerContext,
        retry: Callable[[SocketChannel, str, FailedAttempt], None],
        find_target: Callable[[str], Pool | Split[Pool] | None],
    ) -> None:
        self.find_target = find_target
        self.context = context
        self.retry = retry
        self.pinned_plans = {}
        self.choose = self._choose
        self._plans = lru_cache(PLANS_MAX)(TcpTunnelPlan)
        self._is_sticky = False

    def begins_with(self, pool: Pool) -> bool:
        """Set the pool for clients that C accepts; return False if C cannot connect to it."""
        if pool.settings.tls is not None or pool.connector.sends_proxy_headers:
            return False
        self._pool = pool
        self._is_sticky = any(rule.by == StickyBy.SOURCE_IP for rule in pool.settings.sticky)
        return True

    def plan_for(self, pool: Pool, decision: Decision[Backend]) -> TcpTunnelPlan | None:
        """Return the plan that follows `decision`; None if something has to be awaited first."""
        backend = decision.backend
        rule = decision.rule
        if backend is None or pool.backends.get(backend.name) is not backend:
            return None
        if backend.endpoints:
            backend = pool.connector.endpoints.find_now(decision)
        if backend is None or not backend.accepts_pinned:
            return None
        ttl_s, label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        return self._plans(self, pool, backend, ttl_s, label)

    def _choose(
        self, client: bytes
    ) -> tuple[TcpTunnelPlan, SessionKey | None, Decision[Backend]] | None:
        context = self.context
        pool = self._pool
        if context.table.is_paused:
            return None
        decide = pool.chooser.follow if self._is_sticky else pool.chooser.route
        decision = decide(None, client, context.table_now)
        if decision is None or (plan := self.plan_for(pool, decision)) is None:
            return None
        if pool.rules:
            self.count(pool, decision)
        self.remember(client, pool, decision, plan)
        return plan, decision.key, decision

    def count(self, pool: Pool, decision: Decision[Backend]) -> None:
        """Count a decision that Python has made; the C code counts those that it recalls."""
        if decision.pin is not None:
            self.context.counters.pins_hit += 1
        pool.connector.meter.count(decision)

    def remember(
        self, client: bytes, pool: Pool, decision: Decision[Backend], plan: TcpTunnelPlan
    ) -> None:
        """Let the next connections of `client` follow `decision`, if they begin in the C code."""
        if self._is_sticky and self.context.remember(client, pool, decision, plan.backend):
            cache(self.pinned_plans, plan.backend, plan, PLANS_MAX)

    def abort(self) -> None:
        """Count a client that the C code has disconnected after an internal error."""
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)
