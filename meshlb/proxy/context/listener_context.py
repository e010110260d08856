"""Holds what all clients of one listener share: settings, routes, parsers, caches and logs.

Connections refer to this context and not to the listener, which avoids an import cycle. A reload
changes the context in place, so a client's next request uses the new settings.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.core.affinity.decision import Decision
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.core.protocols.http.forwarded import Forwarding
from meshlb.counters import ListenerCounters, ProxyCounters
from meshlb.errors import DownstreamError
from meshlb.model import Address, SessionKey
from meshlb.native import is_compiled
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.net.reactor import Reactor
from meshlb.net.stream import ReactorStream
from meshlb.net.tls.recheck_at_expiry import RecheckAtExpiry
from meshlb.proxy.admission.access_policy import ClientCredentials
from meshlb.proxy.admission.client_register import ListenerClients
from meshlb.proxy.admission.new_client_gate import NewClientGate
from meshlb.proxy.admission.overload_queue import OverloadQueue
from meshlb.proxy.buffers.memory_and_disk_limits import BufferLimits
from meshlb.proxy.context.head_parsers import HeadParsers
from meshlb.proxy.context.pins_during_upgrade import PinsDuringUpgrade
from meshlb.proxy.context.request_recorder import RequestRecorder
from meshlb.proxy.decision_cache.decisions import KnownSession
from meshlb.proxy.decision_cache.invalidation import DecisionCache
from meshlb.proxy.logs.access_log import AccessLogs
from meshlb.proxy.logs.connection_log import opening_request, protocol_after
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.proxy.route_parts.place import host_of
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.proxy.traces.tracers import Tracers
from meshlb.tunnel.backend_closing import leads_to
from meshlb.tunnel.opening import BACKEND_SENT, CLIENT_SENT
from meshlb.tunnel.registry import RENEWALS_PER_TTL, Carrier, Tunnels
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import TunnelParams, TunnelState
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool, PoolNeeds

RECHECK_S_MAX: Final = 5.0
"""The longest interval at which connections are checked for time-outs."""


def recheck_s_of(needs: PoolNeeds) -> float:
    """Return how often a connection is checked while it has a request at a pool with `needs`."""
    return min(needs.shortest_timeout_s, needs.shortest_ttl_s / RENEWALS_PER_TTL)


class ListenerContext:
    """State shared by all clients of one listener.

    Attributes:
        gate: admits new clients.
        overload_queue: the new clients that wait for their turn.
        clients: has the admitted clients, and drains them.
        heads: parses the heads of requests and responses.
        routes: choose the pool that answers a request, by the current settings.
        cache: has the decisions that further requests may follow.
        recorder: counts and logs finished requests.
        nursery: runs the tasks of clients that wait for a decision.
        table: the stick table, which is paused in an upgrade.
        table_ahead_s: by how much the stick table's clock is ahead of trio's clock.
        recheck_s: how often a connection is checked for the listener's time-outs.
        has_hurried_pools: whether a pool's time-outs or `ttl` need checks sooner than `recheck_s`.
    """

    clients: ListenerClients
    cache: DecisionCache
    recorder: RequestRecorder

    __slots__ = (
        "buffers",
        "cache",
        "clients",
        "counters",
        "expiries",
        "failure_log",
        "forwarding",
        "gate",
        "has_hurried_pools",
        "has_tls",
        "heads",
        "listener_counters",
        "nursery",
        "overload_queue",
        "reactor",
        "recheck_s",
        "recorder",
        "routes",
        "settings",
        "table",
        "table_ahead_s",
    )

    def __init__(
        self,
        name: str,
        *,
        reactor: Reactor,
        nursery: trio.Nursery,
        tunnels: Tunnels,
        access_logs: AccessLogs,
        tracers: Tracers,
        table: PinsDuringUpgrade,
        table_ahead_s: float,
        counters: ProxyCounters,
        buffers: BufferLimits,
        part_of: Callable[[int], int],
    ) -> None:
        """Start without clients. Call `apply` next.

        `tunnels` takes over upgraded connections, and `access_logs` and `tracers` have the log and
        the tracer that the settings name. For `part_of`, see `NewClientGate`.
        """
        self.reactor = reactor
        self.nursery = nursery
        self.counters = counters
        self.buffers = buffers
        self.table = table
        self.table_ahead_s = table_ahead_s
        self.listener_counters = own = counters.listeners.setdefault(name, ListenerCounters())
        self.failure_log = FailureLog(name)
        self.clients = ListenerClients(name, reactor, own, tunnels)
        self.overload_queue = OverloadQueue(reactor, own)
        self.expiries = RecheckAtExpiry(reactor)
        self.heads = HeadParsers()
        self.recorder = RequestRecorder(
            reactor,
            counters,
            own,
            failure_log=self.failure_log,
            access_logs=access_logs,
            tracers=tracers,
        )
        self.gate = NewClientGate(reactor, self.clients, own, part_of, self.recorder.log_refusal)
        self.cache = DecisionCache(
            table, table_ahead_s=lambda: self.table_ahead_s, on_dropped=self.recorder.close_counts
        )

    def apply(
        self,
        settings: ListenerSettings,
        pools: ListenerPools,
        *,
        address: Address,
        has_tls: bool,
    ) -> None:
        """Use other settings from now on; exchanges in progress keep the old ones."""
        needs = {pool.needs for pool in pools.every.values()}
        is_kept = self.cache.holds_with(pools)
        if not (is_kept and self.heads.drops_cookies_of(pools)):
            self._leave_fast_path()
        if not is_kept:
            self.forwarding = Forwarding(settings.trusted_proxies)
        self.settings = settings
        self.routes = pools.routes
        self.has_tls = has_tls
        self.recheck_s = min(RECHECK_S_MAX, settings.timeouts.head_s, settings.timeouts.idle_s)
        self.has_hurried_pools = any(recheck_s_of(each) < self.recheck_s for each in needs)
        self.heads.apply(settings, pools, needs, address)
        self.clients.tunnels.native.sum_up()  # Tunnels that have ended belong in the old log.
        had_log = self.recorder.connections.is_on
        self.recorder.apply(settings, pools.every)
        if self.recorder.connections.is_on and not had_log:
            self._log_open_tunnels()
        self.cache.apply(settings, pools)

    def _leave_fast_path(self) -> None:
        """Take all requests back from the fast path, while the settings can still parse them."""
        if is_compiled():
            for fd in self.clients.descriptors:
                self.reactor.leave_fast_path(fd)

    @property
    def table_now(self) -> float:
        """The current time of the stick table."""
        return self.reactor.now + self.table_ahead_s

    def use_clock(self, *, table_ahead_s: float) -> None:
        """Use another clock for the stick table from now on."""
        self.table_ahead_s = table_ahead_s
        self.cache.clear()

    def remember(
        self,
        key: bytes,
        pool: Pool,
        decision: Decision[Backend],
        backend: Backend,
        *,
        with_id: bool = False,
    ) -> KnownSession | None:
        """Let further requests of a session follow `decision`; see `Decisions.remember`."""
        return self.cache.decisions.remember(
            key,
            pool,
            decision,
            backend,
            now=self.reactor.now,
            table_ahead_s=self.table_ahead_s,
            with_id=with_id,
        )

    def sum_up(self) -> None:
        """Bring `listener_counters` and `counters` up to date."""
        self.recorder.sum_up(self.cache.decisions)

    def may_leave_to_c(self, asked_at: float) -> bool:
        """Return whether C may own a client: no drain, upgrade or access recheck affects it."""
        return asked_at > self.gate.judged_at and not (
            self.clients.draining or self.clients.parking
        )

    # Tunnels

    def tunnel_idle_s(self, pool: Pool | None) -> float:
        """Return a tunnel's idle time-out. For a WebSocket, pass its `pool`; otherwise None."""
        of_pool = None if pool is None else pool.settings.stream_timeout_s
        return max(self.settings.timeouts.tunnel_idle_s, of_pool or 0.0)

    def tunnel(
        self,
        client: ReactorStream,
        upstream: ReactorStream,
        backend: Backend,
        decision: Decision[Backend],
        credentials: ClientCredentials,
        *,
        asked_at: float,
        pool: Pool | None,
        route: str = "",
        has_sent: bool = False,
        has_answered: bool = False,
        is_websocket: bool = False,
        carrier: Carrier | None = None,
        line: ConnectionLine | None = None,
    ) -> None:
        """Hand `client` and `upstream` over to a new tunnel.

        Args:
            credentials: what the client has presented, for rechecking the access rules.
            asked_at: when the client asked for the tunnel.
            pool, route: where its outcome is counted.
            has_sent: the backend has already got bytes of the client.
            has_answered: the client has already got bytes of the backend, with the 101.
            carrier: see `Tunnels.carriers`.
            line: the tunnel's line in the access log so far; None: there is no log.
        """
        is_forward = self.settings.protocol == "forward"
        if is_forward and isinstance(backend.address, ResolvedAddress):
            credentials = credentials._replace(target=backend.address.ip)
        tunnel = self.clients.tunnels.start(
            client,
            upstream,
            backend,
            decision,
            idle_s=self.tunnel_idle_s(pool if is_websocket else None),
            is_websocket=is_websocket,
            host=self.clients,
            seen=CLIENT_SENT * has_sent | BACKEND_SENT * has_answered,
            labels="" if is_forward and not is_websocket else labels_of(pool, backend, route),
            credentials=credentials,
            tally=None if line is None else TunnelTally(line, self.recorder.connections.write),
            needs_object=carrier is not None or not self.may_leave_to_c(asked_at),
        )
        if tunnel is None:  # The C fast path owns the tunnel.
            self.clients.forget(client)
            return
        if carrier is not None and not tunnel.closed:
            self.clients.tunnels.carriers[tunnel] = carrier
        self.clients.tunnel_began()
        self.clients.forget(client)
        # The access rules may have changed since the request was admitted.
        if asked_at <= self.gate.judged_at:
            self.gate.access_policy.review_tunnel(tunnel)

    def adopt_tunnel(
        self,
        params: TunnelParams,
        key: SessionKey | None,
        downstream: TunnelState,
        upstream: TunnelState,
        credentials: ClientCredentials | None,
        packed_tally: Mapping[str, Any] | None,
    ) -> None:
        """Take over a tunnel from another process. `params.host` must be `self.clients`.

        That process may have had other access rules. There are no `credentials` if the tunnel comes
        from a release up to 0.2.0.dev0, which did not record it.
        """
        self.clients.tunnel_began()
        self.clients.accept_credit = 0
        log = self.recorder.connections
        tally = None
        if packed_tally is not None:
            tally = TunnelTally.unpack(packed_tally, log.write)
        elif log.is_on and credentials is not None:
            tally = self._late_tally(params, key, credentials)
        tunnel = self.clients.tunnels.adopt(params, key, downstream, upstream, credentials, tally)
        if leads_to(tunnel, params.backend.cut_off_at):
            tunnel.abort()
            return
        self.gate.access_policy.review_tunnel(tunnel)

    def _log_open_tunnels(self) -> None:
        """Arrange a log line for each tunnel that opened before the access log was turned on."""
        if not self.clients.tunnels_open:
            return
        for tunnel in self.clients.tunnels.where(lambda params: params.host is self.clients):
            if isinstance(tunnel.credentials, ClientCredentials):
                tunnel.tally = tunnel.tally or self._late_tally(
                    tunnel.params, tunnel.key, tunnel.credentials
                )

    def _late_tally(
        self, params: TunnelParams, key: SessionKey | None, credentials: ClientCredentials
    ) -> TunnelTally:
        """Return a log record for an open tunnel, which counts its traffic only from now on."""
        client = credentials.client.decode()
        backend = params.backend.name
        line = ConnectionLine("TCP", client, backend=backend, key=key, is_partial=True)
        if credentials.head:
            method, target, _ = credentials.head.split(b" ", 2)
            protocol = protocol_after(method, is_websocket=params.is_websocket)
            line = line._replace(protocol=protocol, request=opening_request(b"", method, target))
            if self.settings.protocol != "forward":
                line = line._replace(pool=credentials.target or None)
            with suppress(DownstreamError):  # A reload may have lowered the limits of heads.
                request = self.heads.parser.parse(credentials.head)
                facts = self.forwarding.facts(
                    credentials.client, request, secure=credentials.secure
                )
                line = line._replace(
                    client=facts.address.decode(), host=host_of(request.host).decode("latin-1")
                )
        else:
            line = line._replace(host=credentials.target)
        return TunnelTally(line, self.recorder.connections.write)
