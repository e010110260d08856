"""Holds what all clients of one listener share: settings, routes, parsers, caches and logs.

Connections refer to this context and not to the listener, which avoids an import cycle. A reload
changes the context in place, so a client's next request uses the new settings.

An exchange is one request with its response. A tunnel relays the bytes of a TCP connection or a
WebSocket; its `tally` holds its line for the access log until it ends.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.listener import SCOPE_SEPARATOR
from meshlb.core.affinity.decision import Decision
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.core.protocols.http.forwarded import Forwarding
from meshlb.core.protocols.http.forwarded_guard import ForwardedGuard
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
from meshlb.proxy.logs.connection_log import opening_request, tunnel_protocol
from meshlb.proxy.logs.failure_log import FailureLog
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.proxy.route_parts.host_path import host_of
from meshlb.proxy.routing.address_rules import AddressRules, AdmittedAddresses
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.proxy.traces.tracers import Tracers
from meshlb.tunnel.backend_closing import leads_to
from meshlb.tunnel.outcome_flags import BACKEND_SENT, CLIENT_SENT
from meshlb.tunnel.registry import RENEWALS_PER_TTL, Carrier, Tunnels
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import TunnelParams, TunnelState
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool, PoolSummary

RECHECK_S_MAX: Final = 5.0
"""The longest interval at which connections are checked for time-outs."""


def pool_check_interval_s(needs: PoolSummary) -> float:
    """Return how often to check a connection while it has a request at a pool with `needs`.

    A check enforces the pool's time-outs, and renews the session's pin.
    """
    return min(needs.shortest_timeout_s, needs.shortest_ttl_s / RENEWALS_PER_TTL)


class ListenerContext:
    """State shared by all clients of one listener.

    Attributes:
        gate: admits or refuses new clients.
        blocked: the networks that `meshlb block` has blocked at all listeners.
        admitted_addresses: the verdicts of `from`, `not_from` and blocks; None if there are none.
        overload_queue: the new clients that wait because the process is overloaded.
        clients: the admitted clients.
        heads: the parsers for the heads (start line and fields) of requests and responses.
        routes: the route table, which chooses the pool for a request.
        forwarding: finds a request's real client in the headers of `trusted_proxies`.
        cache: the cached routing decisions, which further requests may reuse.
        recorder: counts and logs finished requests.
        counters, listener_counters: the metrics of the whole process, and of this listener.
        buffers: the node's limits on the memory and disk space for buffered bodies.
        certificate_expiries: rechecks the connected clients when a client certificate expires.
        nursery: runs the tasks of clients that have to wait for a routing decision.
        stick_table: the stick table, which is paused during an upgrade.
        table_ahead_s: how far the stick table's clock is ahead of trio's clock.
        recheck_s: how often a connection is checked for the listener's time-outs.
        has_short_pool_timeouts: whether a pool's time-outs or `ttl` need checks sooner than
            `recheck_s`.
    """

    clients: ListenerClients
    cache: DecisionCache
    recorder: RequestRecorder

    __slots__ = (
        "_address_refusals",
        "_forwarded_guard",
        "admitted_addresses",
        "blocked",
        "buffers",
        "cache",
        "certificate_expiries",
        "clients",
        "counters",
        "failure_log",
        "forwarding",
        "gate",
        "has_short_pool_timeouts",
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
        "stick_table",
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
        forwarded_guard: ForwardedGuard,
        blocked: BlockedAddresses,
        share_of: Callable[[int], int],
    ) -> None:
        """Start without clients. Call `apply` next.

        Args:
            tunnels: takes over the connections that become tunnels, such as WebSockets.
            access_logs, tracers: those of the whole process; the settings choose among them.
            share_of: returns this process's share of a node-wide number of connections.
        """
        self.reactor = reactor
        self.nursery = nursery
        self.counters = counters
        self.buffers = buffers
        self._forwarded_guard = forwarded_guard
        self.blocked = blocked
        self.stick_table = table
        self.table_ahead_s = table_ahead_s
        self.listener_counters = listener_counters = counters.listeners.setdefault(
            name, ListenerCounters()
        )
        self.failure_log = FailureLog(name)
        self.clients = ListenerClients(name, reactor, listener_counters, tunnels)
        self.overload_queue = OverloadQueue(reactor, listener_counters)
        self.certificate_expiries = RecheckAtExpiry(reactor)
        self.heads = HeadParsers()
        self.recorder = RequestRecorder(
            reactor,
            counters,
            listener_counters,
            failure_log=self.failure_log,
            access_logs=access_logs,
            tracers=tracers,
        )
        self.gate = NewClientGate(
            reactor, self.clients, listener_counters, share_of, self.recorder.log_refusal
        )
        self.cache = DecisionCache(
            table,
            table_ahead_s=lambda: self.table_ahead_s,
            on_dropped=self.recorder.collect_final_counts,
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
        # A pool's `summary` says what it needs from the listener, such as cookies and time-outs.
        needs = {pool.summary for pool in pools.by_name.values()}
        # The cached decisions can survive a reload that changes only Kubernetes sites.
        cache_stays_valid = self.cache.stays_valid_with(pools)
        if not (cache_stays_valid and self.heads.drops_cookies_of(pools)):
            self._leave_fast_path()
        if not cache_stays_valid:
            self.forwarding = Forwarding(
                settings.trusted_proxies,
                settings.client_header,
                self._forwarded_guard,
                # The listener of a Gateway shares the proxies of the one that it copies.
                settings.name.partition(SCOPE_SEPARATOR)[0],
            )

        self.settings = settings
        self.routes = pools.routes
        self.has_tls = has_tls
        self.recheck_s = min(RECHECK_S_MAX, settings.timeouts.head_s, settings.timeouts.idle_s)
        self.has_short_pool_timeouts = any(
            pool_check_interval_s(pool_needs) < self.recheck_s for pool_needs in needs
        )
        self.heads.apply(settings, pools, needs, address)

        # Tunnels that have already ended in the C code belong in the old log.
        self.clients.tunnels.native.sum_up()
        had_log = self.recorder.connection_log.is_on
        self.recorder.apply(settings, pools.by_name)
        if self.recorder.connection_log.is_on and not had_log:
            self._log_open_tunnels()
        self.cache.apply(settings, pools)
        self._address_refusals = pools.address_refusals
        self.renew_address_rules()

    def renew_address_rules(self) -> None:
        """Judge addresses by the present settings and blocks, and drop all cached verdicts."""
        self.admitted_addresses: AdmittedAddresses | None = None
        rules = None
        if self.blocked or self.settings.has_address_lists:
            admitted = AdmittedAddresses(self.settings, self.blocked, self.forwarding.hides_clients)
            self.admitted_addresses = admitted
            if self._address_refusals is not None:
                rules = AddressRules(admitted, self._address_refusals)
        self.routes.address_rules = rules
        self.cache.decisions.use_address_rules(rules)

    def _leave_fast_path(self) -> None:
        """Take all requests back from the C fast path, while the old parsers can read them."""
        if is_compiled():
            for fd in self.clients.descriptors:
                self.reactor.leave_fast_path(fd)

    @property
    def table_now(self) -> float:
        """The current time by the stick table's clock."""
        return self.reactor.now + self.table_ahead_s

    def use_table_clock(self, *, table_ahead_s: float) -> None:
        """Use another clock for the stick table from now on."""
        self.table_ahead_s = table_ahead_s
        self.cache.clear()

    def cache_decision(
        self,
        key: bytes,
        pool: Pool,
        decision: Decision[Backend],
        backend: Backend,
        *,
        with_id: bool = False,
    ) -> KnownSession | None:
        """Cache `decision`, so that further requests of the session can reuse it.

        Return the cache's entry; None if the decision cannot be cached.

        Args:
            key: the cache key, made of what the pool's sticky rules read from the client.
            backend: the backend that gets the request; for a host name, the address behind it.
            with_id: `key` includes a session id that a backend has issued.
        """
        return self.cache.decisions.cache_session(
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

    def may_leave_to_c(self, started_at: float) -> bool:
        """Return whether the C fast path may take over a client.

        It may not during a drain or an upgrade, or if the access rules have changed since the
        client's request began, at `started_at`.
        """
        return started_at > self.gate.rules_rechecked_at and not (
            self.clients.draining or self.clients.parking
        )

    # Tunnels

    def tunnel_idle_s(self, pool: Pool | None) -> float:
        """Return a tunnel's idle time-out. For a WebSocket, pass its `pool`; otherwise None."""
        pool_timeout_s = None if pool is None else pool.settings.stream_timeout_s
        return max(self.settings.timeouts.tunnel_idle_s, pool_timeout_s or 0.0)

    def start_tunnel(
        self,
        client: ReactorStream,
        upstream: ReactorStream,
        backend: Backend,
        decision: Decision[Backend],
        credentials: ClientCredentials,
        *,
        started_at: float,
        pool: Pool | None,
        route: str = "",
        client_has_sent: bool = False,
        backend_has_sent: bool = False,
        is_websocket: bool = False,
        carrier: Carrier | None = None,
        log_line: ConnectionLine | None = None,
    ) -> None:
        """Hand `client` and `upstream` over to a new tunnel.

        Args:
            credentials: what the client has presented, for rechecking the access rules.
            started_at: when the request or connection began that becomes the tunnel.
            pool, route: the labels under which the tunnel's outcome is counted.
            client_has_sent: the backend has already received bytes from the client.
            backend_has_sent: the client has already received bytes from the backend, after the 101.
            carrier: the client's connection, if the tunnel is in an HTTP/2 stream.
            log_line: the tunnel's line in the access log so far; None if there is no log.
        """
        is_forward_proxy = self.settings.protocol == "forward"
        if is_forward_proxy and isinstance(backend.address, ResolvedAddress):
            # The access rules of a forward proxy also check the destination's IP address.
            credentials = credentials._replace(target=backend.address.ip)
        tunnel = self.clients.tunnels.start(
            client,
            upstream,
            backend,
            decision,
            idle_s=self.tunnel_idle_s(pool if is_websocket else None),
            is_websocket=is_websocket,
            listener=self.clients,
            # These bit flags say which sides have sent bytes.
            event_flags=CLIENT_SENT * client_has_sent | BACKEND_SENT * backend_has_sent,
            labels="" if is_forward_proxy and not is_websocket else labels_of(pool, backend, route),
            credentials=credentials,
            tally=None
            if log_line is None
            else TunnelTally(log_line, self.recorder.connection_log.write),
            # Without `needs_object`, the C code may take the tunnel, and no Python object is made.
            needs_object=carrier is not None or not self.may_leave_to_c(started_at),
        )
        if tunnel is None:  # The C fast path owns the tunnel.
            self.clients.unregister(client)
            return

        if carrier is not None and not tunnel.closed:
            self.clients.tunnels.carriers[tunnel] = carrier
        self.clients.tunnel_began()
        self.clients.unregister(client)
        # The access rules may have changed since the request was admitted.
        if started_at <= self.gate.rules_rechecked_at:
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
        """Take over a tunnel from another process. `params.listener` must be `self.clients`.

        That process may have had other access rules, so the client is checked again.

        Args:
            key: the key of the tunnel's sticky session, if any.
            downstream, upstream: its ends towards the client and towards the backend.
            credentials: what the client has presented; None if no access rule applies.
            packed_tally: the tunnel's record for the access log, if that process had one.
        """
        self.clients.tunnel_began()
        # The tunnel counts towards `max_connections`, so C has to ask before it accepts more.
        self.clients.accept_credit = 0

        connection_log = self.recorder.connection_log
        tally = None
        if packed_tally is not None:
            tally = TunnelTally.unpack(packed_tally, connection_log.write)
        elif connection_log.is_on and credentials is not None:
            tally = self._tally_for_open_tunnel(params, key, credentials)

        tunnel = self.clients.tunnels.adopt(params, key, downstream, upstream, credentials, tally)
        if leads_to(tunnel, params.backend.cut_off_ips):  # A failover forbids connections to it.
            tunnel.abort()
            return
        self.gate.access_policy.review_tunnel(tunnel)

    def _log_open_tunnels(self) -> None:
        """Arrange a log line for each tunnel that opened before the access log was turned on."""
        if not self.clients.tunnels_open:
            return
        for tunnel in self.clients.tunnels.matching(lambda params: params.listener is self.clients):
            if isinstance(tunnel.credentials, ClientCredentials):
                tunnel.tally = tunnel.tally or self._tally_for_open_tunnel(
                    tunnel.params, tunnel.key, tunnel.credentials
                )

    def _tally_for_open_tunnel(
        self, params: TunnelParams, key: SessionKey | None, credentials: ClientCredentials
    ) -> TunnelTally:
        """Return a log record for an open tunnel, which counts its traffic only from now on."""
        client = credentials.client.decode()
        backend = params.backend.name
        line = ConnectionLine("TCP", client, backend=backend, key=key, is_partial=True)
        if credentials.head:  # The tunnel began with an HTTP request.
            method, target, _ = credentials.head.split(b" ", 2)
            protocol = tunnel_protocol(method, is_websocket=params.is_websocket)
            line = line._replace(protocol=protocol, request=opening_request(b"", method, target))
            if self.settings.protocol != "forward":  # Then `target` is the name of the pool.
                line = line._replace(pool=credentials.target or None)
            with suppress(DownstreamError):  # A reload may have lowered the limits of heads.
                request = self.heads.parser.parse(credentials.head)
                client_facts = self.forwarding.facts(
                    credentials.client, request, secure=credentials.secure, is_new=False
                )
                line = line._replace(
                    client=client_facts.address.decode(),
                    host=host_of(request.host).decode("latin-1"),
                )
        else:  # With TLS passthrough, `target` is the SNI name.
            line = line._replace(host=credentials.target)
        return TunnelTally(line, self.recorder.connection_log.write)
