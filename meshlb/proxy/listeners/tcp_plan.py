"""Tells the C fast path how to connect the TCP clients of one listener to their backends.

A plan is an object with what C needs for one backend, such as its address and time-outs. C
(`native/clients/tcp.h`) finds the plan by a cached decision, or calls `TcpPlan.choose`. A client
that must first wait, for a handshake, a key in its first bytes, or the cluster's agreement on its
pin, begins in Python and moves to C once it has a backend. If C fails to connect, a `TcpClient`
takes over, because only Python retries.
"""

import math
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
from meshlb.upstream.connections.connector import ENDPOINT_CONNECT_S_MAX
from meshlb.upstream.pool import Pool

PLANS_MAX: Final = 1_024
"""For how many backends a listener keeps plans; a plan that was dropped is made again."""

ATTEMPT_S_MIN: Final = 0.5
"""The shortest time-out for C's attempt to connect, which gets half of `connect_timeout`.

If that half is shorter, a distant backend could miss both C's attempt and Python's. C then makes no
attempt, and Python makes one with the whole time.
"""

SHORT_OF_PORTS_S: Final = 1.0
"""How long C leaves connecting to Python after local ports have run out."""


class FailedAttempt(NamedTuple):
    """An attempt to connect that the C code has given up after `waited_s`."""

    pool: Pool
    decision: Decision[Backend]
    started_at: float
    """When the client's connection began."""
    waited_s: float


@c_struct
@dataclass(slots=True)
class ConnectAttempt:
    """What the C code needs in order to connect for a client that began in Python."""

    for_backend: bytes
    """The first bytes to send: a PROXY header, and what the client has sent so far."""
    has_client_bytes: bool
    take_back: Callable[[SocketChannel, float], None]
    """Called after a failure, with the client's socket and the seconds that the attempt took."""


class TcpTunnelPlan(TunnelPlan):
    """What the C code needs in order to connect TCP clients to one backend.

    For each tunnel, C keeps a value named `origin`, from which `credentials_and_tally` later
    identifies the client. It is the client's IP address. For a client that began in Python, it is
    the pair (`ClientCredentials`, number of bytes already read).
    """

    __slots__ = ("_context", "_expects_proxy_header", "_pool", "_retry")

    def __init__(
        self,
        listener_plan: TcpPlan,
        pool: Pool,
        backend: Backend,
        ttl_s: float | None,
        rule_label: str,
    ) -> None:
        """Make the plan for `backend`, which may be one endpoint (IP address) of a host name.

        `ttl_s` and `rule_label` are the TTL and the label of the sticky rule that applies. Without
        a rule, they are None and empty.
        """
        context = listener_plan.context
        self._context = context
        self._pool = pool
        self._retry = listener_plan.retry
        self._expects_proxy_header = context.settings.proxy_protocol

        tunnels = context.clients.tunnels
        idle_s = context.settings.timeouts.tunnel_idle_s
        labels = labels_of(pool, backend)
        is_websocket = False
        # These are the settings that tunnels to this backend share, in the form that C reads.
        params = tunnels.params_of(
            backend.configured_backend,
            ttl_s,
            idle_s,
            is_websocket,
            context.clients,
            labels,
            rule_label,
        )
        super().__init__(tunnels.native, params, backend, context.recorder.connection_log.is_on)

        self.connect_s = pool.settings.connect_timeout_s / 2  # Python's attempt has the rest.
        is_endpoint = backend is not backend.configured_backend
        if is_endpoint:  # Leave time for the other addresses of the host name.
            self.connect_s = min(self.connect_s, ENDPOINT_CONNECT_S_MAX / 2)
        # Without an address, C leaves connecting to Python.
        if backend.sockaddr and pool.settings.tls is None and self.connect_s >= ATTEMPT_S_MIN:
            self.address = pack_sockaddr(backend.sockaddr)
        self.take_back = self._on_connect_failed  # C calls this if it cannot connect.

    def credentials_and_tally(self, history: TunnelHistory) -> tuple[Hashable, TunnelTally | None]:
        """Return a tunnel's client credentials, and its access-log tally (None without a log).

        The credentials are the facts that access rules check, and the tally holds the tunnel's log
        line until it ends. `history` is the record that C has kept of the tunnel.
        """
        origin = history.origin
        if isinstance(origin, bytes):  # The client began in C, so it has no TLS or certificate.
            credentials = ClientCredentials(origin, self._expects_proxy_header, False, None)
            early_bytes = 0
        else:
            credentials, early_bytes = origin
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
        return credentials, TunnelTally(line, self._context.recorder.connection_log.write)

    def _on_connect_failed(
        self,
        sock: BareSocket,
        origin: bytes,
        attempt: ConnectAttempt | Decision[Backend],
        started_at: float,
        waited_s: float,
    ) -> None:
        """Continue in Python with a client for which the C code could not connect.

        `attempt` is a `ConnectAttempt` if the client began in Python, and otherwise the decision
        that C has followed. `started_at` is when the client's connection began, and `waited_s` is
        how long C has tried.
        """
        client_sock = socket_of(sock)
        try:
            if self.backend is not self.backend.configured_backend and not self.params.ttl_s:
                # Without a sticky rule, endpoints are picked by round robin. Undo this pick,
                # because Python's attempt makes its own.
                self._pool.connector.endpoints.undo_pick(self.backend.configured_backend)
            if isinstance(attempt, ConnectAttempt):
                attempt.take_back(client_sock, waited_s)
            else:
                failed = FailedAttempt(self._pool, copy(attempt), started_at, waited_s)
                self._retry(client_sock, origin.decode(), failed)
        except Exception:
            self.reset_unclaimed(client_sock)
            raise


@c_struct
class TcpPlan:
    """The plans that C needs for the TCP clients of one listener, until its settings change.

    Attributes:
        pinned_plans: the plan of each backend to which a cached decision sends a sticky client.
        choose: called with the address of a client that has no cached decision. It returns the
            plan, the session key and the decision; or None, and Python gets the client.
        retry: takes over a client that began in the C code, after a failure to connect.
        find_target: returns where the current settings send a client, by its SNI name; None if
            they allow no tunnel.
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

    def use_pool(self, pool: Pool) -> bool:
        """Set the pool for clients that C accepts; return False if C cannot connect to it."""
        if pool.settings.tls is not None or pool.connector.sends_proxy_headers:
            return False
        self._pool = pool
        self._is_sticky = any(rule.by == StickyBy.SOURCE_IP for rule in pool.settings.sticky)
        return True

    def follow_blocks(self) -> None:
        """Leave the clients of the present blocks to Python, which refuses them."""
        context = self.context
        self.choose = self._choose_if_admitted if context.blocked else self._choose
        if context.blocked:  # C does not call `choose` for an address with a cached session.
            context.cache.decisions.sessions.shrink(math.inf)

    def forget_plans(self) -> None:
        """Drop the cached plans, which keep their backends in memory."""
        self.pinned_plans.clear()
        self._plans.cache_clear()

    def plan_for(self, pool: Pool, decision: Decision[Backend]) -> TcpTunnelPlan | None:
        """Return the plan for the backend of `decision`.

        None means that the backend cannot be used without waiting, for example for the cluster's
        agreement or a DNS look-up.
        """
        backend = decision.backend
        rule = decision.rule
        # The decision may name a backend that the pool does not know yet, or no longer has.
        if backend is None or pool.backends.get(backend.name) is not backend:
            return None
        if backend.endpoints:  # Its address is a host name, so choose one of the IP addresses.
            backend = pool.connector.endpoints.find_now(decision)
        # `accepts_pinned` is False if the backend does not even take its existing sessions.
        if backend is None or not backend.accepts_pinned:
            return None
        ttl_s, rule_label = (None, "") if rule is None else (rule.ttl_s, rule.label)
        return self._plans(self, pool, backend, ttl_s, rule_label)

    def _choose_if_admitted(
        self, client: bytes
    ) -> tuple[TcpTunnelPlan, SessionKey | None, Decision[Backend]] | None:
        admitted = self.context.admitted_addresses
        return self._choose(client) if admitted is None or admitted[client] else None

    def _choose(
        self, client: bytes
    ) -> tuple[TcpTunnelPlan, SessionKey | None, Decision[Backend]] | None:
        """Choose the backend of a client that C has accepted; see the attribute `choose`."""
        context = self.context
        pool = self._pool
        if context.stick_table.is_paused:  # It pauses during an upgrade of the process.
            return None
        # `route_if_pinned` only uses an existing pin. A new session is left to Python, which can
        # wait for the cluster to agree.
        decide = pool.chooser.route_if_pinned if self._is_sticky else pool.chooser.route
        decision = decide(None, client, context.table_now)
        if decision is None or (plan := self.plan_for(pool, decision)) is None:
            return None
        if pool.rules:
            self.count_decision(pool, decision)
        self.remember(client, pool, decision, plan)
        return plan, decision.key, decision

    def count_decision(self, pool: Pool, decision: Decision[Backend]) -> None:
        """Count a decision that Python has made; the C code counts the cached ones that it uses."""
        if decision.pin is not None:
            self.context.counters.pins_hit += 1
        pool.connector.meter.count(decision)

    def remember(
        self, client: bytes, pool: Pool, decision: Decision[Backend], plan: TcpTunnelPlan
    ) -> None:
        """Cache a sticky `decision`, so that C can use it for the next connections of `client`."""
        context = self.context
        # The client may have been blocked while it waited for its decision.
        if not self._is_sticky or not context.gate.access_policy.allows_address(client):
            return
        if context.cache_decision(client, pool, decision, plan.backend):
            cache(self.pinned_plans, plan.backend, plan, PLANS_MAX)

    def abort(self) -> None:
        """Count a client that the C code has disconnected after an internal error."""
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)
