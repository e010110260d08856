"""Runs the data plane of one process: its pools, health checks and listeners, in one nursery.

A reload has two steps: `prepare` builds the new parts (see `reload_preparation`) and may fail;
`commit` swaps them in at once and cannot fail.

Kubernetes often changes sites, that is, the routes and certificates of single host names. Such a
reload is partial: a `SitesChange` lists the changed hosts, pools and listeners, and the other parts
stay. In a full reload, the `SitesChange` and the set of changed pools are both None. A listener's
`scope` selects the sites that it serves.

If a change may move rooms, their requests wait for a moment at the pool's `RoomGate`, so that no
room is at two backends while the nodes apply the change.

A node claims a new pin by sending the cluster a `Proposal`. An exchange is one HTTP request with
its response.

The plane ends with `drain` when the node leaves. A hot upgrade calls `pause_table`, and then
`stand_down` if the new process takes over, or `use_table` if it fails.
"""

import math
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any

import structlog
import trio

from meshlb.config.changes import SitesChange, may_be_absent
from meshlb.config.schema import BackendSettings, ListenerSettings, Settings
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.pins.version_pins import pool_named_by
from meshlb.core.affinity.split import Split, SplitOverride, SplitRegistry
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.core.load.rate_limits import Limits
from meshlb.core.pins.pin import Proposal
from meshlb.core.protocols.http.forwarded_guard import ForwardedGuard
from meshlb.counters import ProxyCounters
from meshlb.files.disk_threads import in_own_thread
from meshlb.logs.recent_moves import SPLIT, recent_moves
from meshlb.model import Address, BackendName, PoolName, StreamAction
from meshlb.net.containment import Contained, call_until_done, keep_running, run_once
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_of
from meshlb.proxy.admission.client_register import CUT_LINGER_S, ClientRegister, ListenerClients
from meshlb.proxy.buffers.memory_and_disk_limits import BufferLimits, check_directory
from meshlb.proxy.context.pins_during_upgrade import PinsDuringUpgrade
from meshlb.proxy.data_plane.access_review import AccessReview
from meshlb.proxy.data_plane.block_review import BlockReview
from meshlb.proxy.data_plane.cutting_off import CutOffs
from meshlb.proxy.data_plane.listener_resources import ListenerResources
from meshlb.proxy.data_plane.reload_preparation import (
    SINGLE_PROCESS,
    DataPlaneFactory,
    PreparedChange,
    ProcessRole,
    link_pools,
)
from meshlb.proxy.data_plane.room_changes import close_room_gates
from meshlb.proxy.data_plane.room_connections import RoomConnections
from meshlb.proxy.data_plane.route_building import RouteBuilder
from meshlb.proxy.data_plane.stats import PlaneStats
from meshlb.proxy.exchange.streams.event_stream_draining import end_streams
from meshlb.proxy.fast_path.loading import enable_fast_path, enable_fast_path_for_tls
from meshlb.proxy.listeners.listener import DRAIN_GRACE_S, StreamListener
from meshlb.proxy.listeners.listener_set import Listener, ListenerSet
from meshlb.proxy.listeners.sockets_in_reload import find_sockets, is_bound
from meshlb.proxy.logs.access_log import AccessLogs, check_log_files
from meshlb.proxy.route_parts.limit_identities import limit_identities
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.proxy.traces.tracers import Tracers
from meshlb.tunnel.backend_closing import BackendClosing, IsLeaving
from meshlb.tunnel.registry import Tunnels
from meshlb.tunnel.surplus_closing import SurplusClosing
from meshlb.tunnel.websocket_closing import close_websockets
from meshlb.upstream.backend import Backend, is_endpoint
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.connections.reuse import IdleReaper
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.failover import watch_failover
from meshlb.upstream.pool import ChangedPools, Pool, select_changed_pools
from meshlb.upstream.session_meter import SampleQueue

LAST_REQUEST_FRACTION_MAX = 0.3
"""The largest fraction of a drain's time-out in which idle clients may send one more request."""

CUT_S_PER_CONNECTION = 0.000_25
"""The time that a drain reserves for cutting a connection: twice the CPU that this takes."""

CUT_LINGER_FRACTION_MAX = 0.05
"""The largest fraction by which lingering connections extend a drain's time-out.

A worker may be killed if it takes a tenth longer than that time-out.
"""

THREAD_SWITCH_INTERVAL_S = 0.0005
"""Python's thread switch interval: how long a thread may keep the event loop waiting for the GIL.

While a thread prepares a reload, the loop waits for it after each system call. Python's default of
5 ms would add up to a tenth of a second for one request.
"""

log = structlog.get_logger()


class DataPlane:
    """Starts, reloads and drains all parts between the clients and the backends.

    Attributes:
        accepting: the event that is set once clients are accepted.
        are_rooms_fenced: whether the node refuses rooms; see `fence_rooms`.
        stick_table: the stick table, which all parts share.
        clients: all connections, UDP flows and tunnels.
        access_review: rechecks connected clients when access rules change.
        blocked, block_review: the networks that `meshlb block` has blocked, and what changes them.
        cut_offs: resets the connections to a backend after a failover.
        room_connections: finds and closes the connections of rooms.
        stats: the counters for the metrics.
        surplus_closing: closes tunnels for a rebalance, so that their clients reconnect elsewhere.
        backend_closing: closes the tunnels to a drained backend.
        backend_watch: resolves the names of backends, and follows their health.
        rate_limits: the rate limits of routes and listeners, which count clients' requests.
        forwarded_guard: the proxies that write `Forwarded` to a listener that does not expect it.
        splits: the state of the routes that divide new sessions between pools by weight: the
            overrides of their weights, and the counts of their picks.
        round_robin_offset: the index of this node's first process among all processes of the
            cluster. With the process's own number, it says where its round robin begins.
    """

    def __init__(
        self,
        settings: Settings,
        table: StickTable,
        *,
        reactor: Reactor,
        table_now: Callable[[], float],
        cookie_secrets: tuple[bytes, ...],
        key_secret: bytes,
        sockets: Mapping[str, socket.socket] = MappingProxyType({}),
        role: ProcessRole = SINGLE_PROCESS,
        known_backends: Mapping[str, Any] | None = None,
    ) -> None:
        """Build the data plane for a process with this `role`; `run` opens its sockets.

        Args:
            reactor: the reactor of the whole node; the caller runs and closes it.
            table_now: returns the time by the stick table's clock, in seconds.
            cookie_secrets: the secrets for load-balancer cookies and TLS tickets. The first one
                encrypts; all of them decrypt.
            key_secret: the secret with which session keys are hashed.
            sockets: bound sockets by the names of their listeners; the plane owns them from now on.
            role: the part of the node's work that this process does, such as accepting or probing.
            known_backends: after an upgrade, the state of the backends in the previous process,
                from `BackendWatch.pack`.

        Raises:
            ConfigError: certificates or an access log cannot be used.
        """
        self._role = role
        self._settings = settings
        self._reactor = reactor
        self._inherited_sockets = dict(sockets)
        self._counters = ProxyCounters()
        self.rate_limits = Limits()
        self.forwarded_guard = ForwardedGuard(lambda: reactor.now, self._forget_identified_clients)
        self.blocked = BlockedAddresses()
        self.blocked.exempt_proxies_of(settings.listeners)
        self.round_robin_offset = 0
        # This wrapper passes calls on to `table`, or queues them while an upgrade has closed it.
        self.stick_table = PinsDuringUpgrade(table, table_now)
        tunnels = Tunnels(
            reactor, self._counters, self.stick_table, self.stick_table.now, self._find_pool
        )
        self.clients = ClientRegister(reactor, tunnels, self._clients_by_listener)
        self._access_logs = AccessLogs(self._counters, tunnels.native.write_lines)
        self._factory = DataPlaneFactory(
            reactor=reactor,
            counters=self._counters,
            tunnels=self.tunnels,
            access_logs=self._access_logs,
            tracers=Tracers(self._counters),
            buffers=BufferLimits(settings.node.buffers, self._counters.buffers, role.buffer_usage),
            forwarded_guard=self.forwarded_guard,
            blocked=self.blocked,
            role=role,
            table=self.stick_table,
            table_now=self.stick_table.now,
            cookie_secrets=cookie_secrets,
            key_secret=key_secret,
            speed_up_tls=enable_fast_path_for_tls,
            on_failure=lambda backend: self.backend_watch.health.report_failure(backend),
            identify_backend=self._identify_backend,
            limit_sharing=lambda: self.rate_limits.sharing,
            find_offset=lambda: self.round_robin_offset + role.number,
        )
        self.splits = SplitRegistry(self.stick_table, self._factory.find_offset)
        self.pools: Mapping[PoolName, Pool] = self._factory.make_initial_pools(settings)
        self._resources = ListenerResources(self._factory, settings)
        self._check_writable(settings)
        self._access_logs.hold_pipes(settings)
        self._factory.tracers.prepare(settings.listeners)
        self._create_runtime_parts(known_backends)

    def _clients_by_listener(self) -> list[ListenerClients]:
        return [listener.clients for listener in self.listeners]

    def _forget_identified_clients(self) -> None:
        """Have the C code ask again who the clients behind trusted proxies are."""
        for listener in self.stream_listeners:
            if listener.settings.trusted_proxies:
                listener.context.cache.decisions.callback_results.shrink(math.inf)

    def prune_forwarded_guard(self) -> None:
        """Drop the listed proxies of listeners that are gone, or no longer need the guard."""
        self.forwarded_guard.keep_only(
            {
                listener.name
                for listener in self._settings.listeners
                if listener.trusted_proxies and listener.client_header is None
            }
        )

    @property
    def tunnels(self) -> Tunnels:
        """The `clients` that have become tunnels."""
        return self.clients.tunnels

    @property
    def tracers(self) -> Tracers:
        """The tracers of all listeners."""
        return self._factory.tracers

    @property
    def access_logs(self) -> AccessLogs:
        """The access logs of this process."""
        return self._access_logs

    def _check_writable(self, settings: Settings, *, create_logs: bool = True) -> None:
        """Raise `ConfigError` if an access log or the directory for buffers is not writable.

        Only one process of the node checks this.
        """
        if self._role.validates_settings:
            check_log_files(settings.listeners, settings.redis, creates=create_logs)
            check_directory(settings.node.buffers)

    def _create_runtime_parts(self, known_backends: Mapping[str, Any] | None) -> None:
        """Create the parts that `run` starts, and the state that it maintains."""
        self.backend_watch: BackendWatch = BackendWatch(
            lambda: self.pools,
            self._role.make_health_source(self.pools.values()),
            self.stick_table.now,
            resolves_names=self._role.resolves_names,
            inherited=known_backends,
        )
        self.surplus_closing = SurplusClosing(
            self._reactor, self.tunnels, lambda: self.settings.listeners
        )
        self.backend_closing = BackendClosing(
            self._reactor, self.tunnels, self._end_streams_and_flows
        )
        self.room_connections = RoomConnections(
            self._reactor, self.clients, self.stick_table, self.backend_closing
        )
        self._idle_reaper = IdleReaper(self._reactor, self._backends)
        """Closes the backend connections that have been idle for too long."""
        accepts = bool(self._role.accepts_max)
        self.listeners = ListenerSet(self._reactor, self._counters, accepts=accepts)
        self.backend_watch.on_backends_changed.subscribe(self._forget_plans)
        self._nursery: trio.Nursery | None = None
        self.accepting = trio.Event()
        self.draining = False
        self.are_rooms_fenced = False
        self.access_review = AccessReview(
            self.listeners, self.clients, self._resources, lambda: self._settings
        )
        self.block_review = BlockReview(self.blocked, self.listeners, self.clients)
        self.cut_offs = CutOffs(
            self._reactor, self.clients, decides_failovers=self._role.resolves_names
        )
        self.stats = PlaneStats(
            self._counters, self.tunnels, self.listeners, lambda: self.pools, self.accepting
        )
        self._route_builder = RouteBuilder(
            self._factory,
            self._resources,
            self.listeners,
            limits=self.rate_limits,
            splits=self.splits,
            settings=lambda: self._settings,
        )
        self._is_commit_incomplete = False
        """Whether a bug has interrupted `commit`, so that the next change must renew all parts."""

    @property
    def settings(self) -> Settings:
        """The settings in force."""
        return self._settings

    @property
    def addresses(self) -> dict[str, Address]:
        """The addresses of the listeners by name, once they are bound."""
        return {listener.name: listener.acceptor.address for listener in self.listeners.current}

    @property
    def listeners_match_settings(self) -> bool:
        """Whether all listeners are bound to the addresses in the settings.

        This is False while a listener cannot move, because a process from before an upgrade still
        has clients at its old address.
        """
        current = self.listeners.current
        return all(is_bound(listener.acceptor.address, listener.settings) for listener in current)

    @property
    def sockets(self) -> dict[str, socket.socket]:
        """The listeners' sockets by name, for another process; the plane still owns them.

        The other process may use them as `sockets` of `__init__`, even while this plane accepts.
        """
        return {held.settings.name: held.sock for held in self.listeners.held_sockets}

    async def run(
        self,
        *,
        may_listen: trio.Event,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; call `task_status.started` once all addresses are bound.

        Args:
            may_listen: clients are refused until it is set and every backend has been probed.

        Raises:
            ListenError: an address cannot be bound; nothing is left open.
        """
        enable_fast_path(self._reactor)  # This does nothing if the C code is not compiled.
        try:
            self._idle_reaper.start()
            async with trio.open_nursery() as self._nursery:
                self._route_builder.nursery = self._nursery
                # The plan collects the rate limits of the routes, which take effect together at
                # `apply`.
                limit_plan = self.rate_limits.plan(limit_identities(self._settings.listeners))
                for settings in self._settings.listeners:
                    sock = self._inherited_sockets.pop(settings.name, None)
                    if not sock:
                        may_lack_ip = True  # The machine need not have the IP address yet.
                        shares_port = False  # At the start, no old socket holds the port.
                        sock = self._role.bind(settings, may_lack_ip, shares_port)
                    pools = self._route_builder.for_listener(settings, self.pools, limit_plan)
                    self.listeners.current.append(self._make_listener(settings, sock, pools))
                limit_plan.apply()

                # The strings name the part in the report of a bug. `keep_running` restarts its task
                # after one, `Contained` skips the rest of its block, and `call_until_done` retries.
                self._nursery.start_soon(keep_running, "rebalancing", self.surplus_closing.run)
                self._nursery.start_soon(keep_running, "draining", self.backend_closing.run)
                self._nursery.start_soon(keep_running, "access rules", self.block_review.run)
                # The census looks for tunnels that are at another backend than their room's pin
                # names.
                self._nursery.start_soon(keep_running, "rooms", self.room_connections.census.run)
                resolved_pools: Collection[PoolName] = ()
                with Contained("upgrades"):
                    # These pools take their addresses from the previous process.
                    resolved_pools = self.backend_watch.inherit()
                await self._nursery.start(keep_running, "health checks", self.backend_watch.run)
                self._nursery.start_soon(keep_running, "access logs", self._access_logs.run)
                task_status.started()
                with Contained("health checks") as first_round:
                    await self.backend_watch.wait_first_round(resolved=resolved_pools)
                if first_round.has_failed:
                    call_until_done(self._nursery, "health checks", self.backend_watch.follow_pools)

                await may_listen.wait()
                # This ends the wait for first probes that an upgrade has left, and begins slow
                # start.
                call_until_done(self._nursery, "health checks", self.backend_watch.end_upgrade)
                call_until_done(self._nursery, "failover", self._watch_failover)
                for listener in self.listeners.current:
                    listener.acceptor.listen()
                self._close_inherited_sockets()
                self.accepting.set()
        finally:
            self._close()

    async def apply(self, settings: Settings) -> None:
        """Use other settings from now on, and keep every connection; see `prepare`."""
        self.commit(await self.prepare(settings))

    async def prepare(self, settings: Settings, *, check_writable: bool = True) -> PreparedChange:
        """Do everything for a change of settings that can fail or takes time. Nothing changes yet.

        New backends are probed once, so that they can serve immediately. The caller passes the
        result to `commit`, or closes it. If only Kubernetes sites have changed, all other parts
        stay. Unless `check_writable` is true, access logs and the directory for buffers are not
        checked.

        Raises:
            ConfigError: an address cannot be bound (the error lists each), or certificates or an
                access log cannot be used; nothing has changed.
        """
        assert self._nursery is not None, "`run` comes first"
        sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)
        issued_certificates = self._factory.issued_certificates
        sites_change = SitesChange.between(self._settings, settings)
        if self._is_commit_incomplete:
            sites_change = None  # Any part may be out of date, so all are renewed.
        changed_pool_names = None if sites_change is None else sites_change.pools

        tls, forward_routes = await self._resources.load_tls_and_forward(settings, sites_change)
        if sites_change is None and check_writable:
            await in_own_thread(partial(self._check_writable, settings, create_logs=False))
        users = await in_own_thread(self._resources.load_users, settings, sites_change)
        pools = await self._factory.make_pools(
            settings, old_pools=self.pools, changed_names=changed_pool_names
        )
        sockets = find_sockets(
            settings.listeners,
            self.listeners.held_sockets,
            bind=partial(self._bind, settings),
            listening=self.accepting.is_set(),
            is_first=self._role.validates_settings,
            already_replaced=self.listeners.replaced_sockets,
        )
        if sockets.unbound:
            # A Kubernetes Gateway whose port cannot be bound must not fail the whole reload. So the
            # change applies without the listeners that have no socket.
            bound_listeners = tuple(
                listener for listener in settings.listeners if listener.name in sockets.by_name
            )
            settings = settings.model_copy(update={"listeners": bound_listeners})
            # In a `SitesChange`, None marks a listener as removed.
            sites_change = sites_change and replace(
                sites_change, listeners={**sites_change.listeners, **dict.fromkeys(sockets.unbound)}
            )

        limit_plan = self.rate_limits.plan(limit_identities(settings.listeners))
        # This is filled below, because its values are built from `change`.
        listener_pools: dict[str, ListenerPools] = {}
        change = PreparedChange(
            settings,
            pools,
            tls,
            forward_routes,
            users,
            sockets,
            issued_certificates,
            limit_plan,
            listener_pools,
            sites_change,
        )
        try:
            # Thousands of routes take a while. A thread builds them, so that clients are still
            # served.
            current_routes = {listener.name: listener.pools for listener in self.listeners.current}
            listener_pools |= await in_own_thread(
                self._route_builder.for_change, change, current_routes, threading.get_ident()
            )
            await self.backend_watch.prepare_new_backends(
                select_changed_pools(pools, changed_pool_names), changed_pool_names
            )
        except BaseException:
            change.close()
            raise
        return change

    def _bind(
        self, settings: Settings, listener: ListenerSettings, shares_port: bool
    ) -> socket.socket:
        """Return a bound socket for a new listener.

        A listener with a `scope` belongs to a Kubernetes Gateway. It may reuse a socket that was
        inherited in an upgrade.

        Args:
            shares_port: the port is shared with an old socket that is about to close.
        """
        for sock in self._inherited_sockets.values():
            if listener.scope and address_of(sock) == listener.bind:
                return sock.dup()
        may_lack_ip = may_be_absent(listener.bind, self._settings, settings)
        return self._role.bind(listener, may_lack_ip, shares_port)

    def _close_inherited_sockets(self) -> None:
        while self._inherited_sockets:
            _, sock = self._inherited_sockets.popitem()
            sock.close()

    def commit(self, change: PreparedChange) -> None:
        """Apply a prepared change in one step, which only a bug can interrupt.

        Connections stay. Exchanges that have a backend keep the old settings; others use the new
        settings. The clients of a removed listener are drained, and a removed backend gets no new
        requests. If this raises, the listeners that it has not reached keep their rules.
        """
        assert self._nursery is not None
        if self.draining:
            change.close()
            return

        if self._is_commit_incomplete:
            # `()` differs from any real rules, so the clients of every listener are rechecked.
            old_access_rules: Mapping[str, object] = dict.fromkeys(self.addresses, ())
        else:
            old_access_rules = self.access_review.rules_in_force()
        self._reactor.update_time()

        # Switch the sockets.
        self._is_commit_incomplete = True
        change.sockets.commit()
        # This precedes the switch of the pools, so that requests which have arrived at removed
        # listeners still find their backends.
        self.listeners.begin_reload(change.settings.listeners, change.sockets)

        # Count the tunnels' bytes before the metrics of any backend are removed. Partial reloads
        # are too frequent for this.
        if change.sites_change is None:
            with Contained("reloads"):
                self.tunnels.count_bytes()
        with Contained("reloads"):
            self.samples.deferred.run()  # Take the samples of sessions that were deferred.

        # Switch the pools.
        link_pools(change.settings, change.pools)
        old_pools = self.pools
        self.pools = change.pools
        changed_pools = select_changed_pools(self.pools, change.changed_pool_names)
        try:
            for pool in changed_pools:
                # Put the pool in use, and retire those backends of the old pool that are gone.
                pool.replace(old_pools.get(pool.name))
            for pool in select_changed_pools(old_pools, change.changed_pool_names):
                if pool.name not in self.pools:
                    pool.retire()
        finally:  # Discovery must forget a removed pool, or it stays empty when it returns.
            follow_pools = partial(self.backend_watch.follow_pools, change.changed_pool_names)
            call_until_done(self._nursery, "health checks", follow_pools)

        old_settings = self._settings
        self._settings = change.settings
        self.blocked.exempt_proxies_of(change.settings.listeners)
        self._access_logs.release_other_pipes(change.settings)
        change.limit_plan.apply()
        self._factory.buffers.settings = change.settings.node.buffers
        for pool in changed_pools:
            pool.merge_room_names()
            pool.chooser.room_gate.is_fenced = self.are_rooms_fenced
        with Contained("rooms"):
            if close_room_gates(old_settings, old_pools, change, self.stick_table.now()):
                # A route of rooms has changed. Have the clients of every listener rechecked, which
                # finds the connections to move.
                old_access_rules = dict.fromkeys(old_access_rules, ())

        # Switch the listeners.
        self._use_resources(change, changed_pools)
        self.listeners.unbound = change.sockets.unbound
        self.listeners.finish_reload(
            change.settings.listeners, partial(self._set_up_listener, change)
        )
        self._is_commit_incomplete = False

        review = partial(self.access_review.review_changed, old_access_rules, change)
        call_until_done(self._nursery, "access rules", review)
        call_until_done(self._nursery, "reloads", partial(self._after_commit, change, old_pools))

    def _use_resources(self, change: PreparedChange, changed_pools: Iterable[Pool]) -> None:
        """Switch to the certificates, forward proxies and users that `change` has loaded."""
        # The secrets may have changed since the preparation, so the new parts get them again.
        factory = self._factory
        if change.sites_change is None:
            self._resources.forget_destinations()
            self._resources.tls = change.tls
            self._resources.forward_routes = change.forward_routes
            self.use_secrets(cookie_secrets=factory.cookie_secrets, key_secret=factory.key_secret)
        else:
            for pool in changed_pools:
                pool.use_secrets(
                    cookie_secrets=factory.cookie_secrets, key_secret=factory.key_secret
                )
            self._resources.apply_site_certificates(change, change.sites_change)
        self._resources.users = change.users

    def _after_commit(self, change: PreparedChange, old_pools: Mapping[PoolName, Pool]) -> None:
        """Do the follow-up work of a change that is in force. It is safe to repeat after a bug."""
        # The cluster may have obtained certificates since the change was prepared.
        if change.issued_certificates is not self._factory.issued_certificates:
            self.use_issued_certificates(self._factory.issued_certificates)
        self.splits.keep_only(self._settings.splits)
        self.tracers.keep_only(self._settings.listeners)
        self.prune_forwarded_guard()

        changed_pools = select_changed_pools(self.pools, change.changed_pool_names)
        # If the sticky rules of a pool have changed, open connections may now belong to rooms.
        if any(
            pool.has_rooms and pool.rules != old_pools.get(pool.name, pool).rules
            for pool in changed_pools
        ):
            self.room_connections.register_open_connections()
        if any(pool.rules != old_pools.get(pool.name, pool).rules for pool in changed_pools):
            assert self._nursery is not None
            self._nursery.start_soon(run_once, "reloads", self.tunnels.apply_longer_ttls)
        if self.accepting.is_set():
            self._watch_failover(change.changed_pool_names)

    def _watch_failover(self, pool_names: ChangedPools = None) -> None:
        """Have connections reset when a backend fails over, in the named pools (None: all)."""
        if self._role.resolves_names:  # This process decides, and tells the others what to reset.
            for pool in select_changed_pools(self.pools, pool_names):
                watch_failover(pool, self.cut_offs.cut_off, self._reactor.call_after_batch)

    def _end_streams_and_flows(
        self, backend: Backend, is_leaving: IsLeaving, streams: StreamAction
    ) -> None:
        """End the UDP flows to `backend` that `is_leaving` selects; apply `streams` to requests."""
        # `connections` is the count of this process, and `node_connections` that of the whole node.
        # The latter is out of date in a worker from before an upgrade.
        if backend.connections or backend.node_connections:
            if streams is not StreamAction.KEEP:
                cuts = streams is StreamAction.CUT
                clients = self.clients.busy_connections()
                end_streams(clients, backend, is_leaving, self.tunnels.belongs_to, cuts=cuts)
            for listener in self.listeners:
                if not isinstance(listener, StreamListener):
                    listener.leave_drained(backend, is_leaving)  # This is a UDP listener.

    def _set_up_listener(
        self, change: PreparedChange, settings: ListenerSettings, listener: Listener | None
    ) -> Listener:
        """Return the listener for `settings` after `change`: `listener`, or else a new one."""
        if listener is not None and settings.name not in change.listener_pools:
            return listener  # A partial reload has not affected it.
        sock = change.sockets.by_name[settings.name]
        pools = change.listener_pools[settings.name]
        if listener is None:
            listener = self._make_listener(settings, sock, pools)
        else:
            listener.acceptor.set_socket(sock)
            listener.apply(settings, pools, tls=self._resources.tls.get(settings.name))
        if self.accepting.is_set():
            assert self._nursery is not None
            call_until_done(self._nursery, "listeners", listener.acceptor.listen)
        return listener

    def _make_listener(
        self, settings: ListenerSettings, sock: socket.socket, pools: ListenerPools
    ) -> Listener:
        assert self._nursery is not None
        listener = self._factory.make_listener(
            settings,
            sock,
            pools=pools,
            tls=self._resources.tls.get(settings.name),
            nursery=self._nursery,
        )
        if isinstance(listener, StreamListener):
            # When a client certificate expires, the listener's connected clients are rechecked.
            review = partial(self.access_review.review_expired, settings.name)
            listener.context.certificate_expiries.recheck.bind(
                partial(call_until_done, self._nursery, "access rules", review)
            )
        return listener

    def set_backends(self, name: PoolName, backends: Sequence[BackendSettings]) -> None:
        """Replace the backends of a pool by those that another process has found."""
        pool = self.pools[name]
        pool.set_backends(backends)
        pools = {**self._settings.pools, name: pool.current_settings}
        self._settings = self._settings.model_copy(update={"pools": pools})
        self.backend_watch.follow_backends({name})

    def _forget_plans(self) -> None:
        """Empty the caches that would keep retired backends, and their pools, in memory."""
        self.tunnels.forget_params()
        for listener in self.stream_listeners:
            listener.protocol_choice.forget_plans()

    def _identify_backend(self, pool: Pool, unknown: UnknownBackend) -> None:
        """Find out whether a backend exists that a pin names, but that this process does not know.

        During an upgrade, the question is left undecided.
        """
        if self.stick_table.is_paused:
            pool.unknown.end_search(unknown.name, gone_before=None)
        else:
            identify = self._role.identify_backend or self.backend_watch.discoverer.identify
            identify(pool, unknown)

    def set_cookie_clock(self, ahead_s: float) -> None:
        """Timestamp cookies by the cluster's clock, `ahead_s` ahead of the stick table's."""
        if ahead_s != self._factory.cookie_clock.ahead_s:
            self._factory.cookie_clock.ahead_s = ahead_s
            for pool in self.pools.values():
                pool.forget_cookies()
            for listener in self.stream_listeners:
                listener.context.cache.clear()

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Encrypt, decrypt and hash with other secrets from now on; see `__init__`."""
        keys_change = key_secret != self._factory.key_secret and self.accepting.is_set()
        self._factory.cookie_secrets = cookie_secrets
        self._factory.key_secret = key_secret
        for pool in self.pools.values():
            if keys_change:
                # Rooms get other session keys, and so may move.
                pool.chooser.room_gate.close(self.stick_table.now())
            pool.use_secrets(cookie_secrets=cookie_secrets, key_secret=key_secret)
        for listener in self.stream_listeners:
            listener.context.cache.clear()
        for tls in self._resources.tls.values():
            tls.use_secrets(cookie_secrets)
        self._resources.forget_destinations()

    def fence_rooms(self, *, is_fenced: bool) -> None:
        """Choose whether each request of a room has to ask the main process, which refuses it."""
        if is_fenced == self.are_rooms_fenced:
            return
        self.are_rooms_fenced = is_fenced
        for pool in self.pools.values():
            pool.chooser.room_gate.is_fenced = is_fenced
        for listener in self.stream_listeners:
            listener.context.cache.clear()

    @property
    def route_splits(self) -> dict[PoolWeights, Split[Pool]]:
        """The splits of all current listeners, by their weights in the settings."""
        current = self.listeners.current
        return {
            weights: split
            for listener in current
            for weights, split in listener.pools.splits.items()
        }

    def override_splits(self, overrides: Mapping[str, SplitOverride]) -> None:
        """Use these weights, by the names of splits, in place of those in the settings."""
        for listener in self.stream_listeners:
            for split in listener.pools.splits.values():
                # Undo the picks that were made in advance, by the old weights.
                split.undo_advance_picks()
            if any(override.moves_sessions for override in overrides.values()):
                listener.context.cache.clear()
        self.splits.overrides = overrides

    def use_issued_certificates(self, issued: IssuedCertificates) -> None:
        """Use these certificates, which the cluster has obtained automatically, from now on.

        If another certificate of a listener cannot be read at the moment, the listener keeps all of
        its old certificates, and the log says so.
        """
        # These are the responses to ACME challenges, which the listeners' routes serve.
        challenges_changed = issued.answers != self._factory.issued_certificates.answers
        self._factory.issued_certificates = issued
        self._resources.load_issued_certificates(self._settings)
        for listener in self.listeners.current:
            tls = self._resources.tls.get(listener.name)
            if isinstance(listener, StreamListener) and (
                challenges_changed or tls is not listener.tls
            ):
                pools = self._route_builder.for_listener(listener.settings, self.pools)
                listener.apply(listener.settings, pools, tls=tls)

    @property
    def samples(self) -> SampleQueue:
        """The exchanges that were sampled to monitor stickiness, and have yet to be analysed."""
        return self._factory.samples

    def _find_pool(self, name: PoolName) -> Pool | None:
        return self.pools.get(name)

    def choose_by_hash(self, proposal: Proposal) -> BackendName:
        """Return the backend that every node would choose for the key of `proposal`."""
        pool = self.pools.get(proposal.pool)
        return proposal.backend if pool is None else pool.chooser.balancer.choose_by_hash(proposal)

    def count_move(self, proposal: Proposal) -> None:
        """Count a session that the cluster has moved to another backend, as this node proposed."""
        pool = self.pools.get(proposal.pool)
        # A move between two IP addresses (endpoints) of one backend is not counted.
        if pool is None or is_endpoint(proposal.moved_from):
            return
        reason = pool.connector.meter.count_move(pool.backends.get(proposal.moved_from)).value
        if self.is_move_of_split(proposal):
            reason = SPLIT
        recent_moves.add(pool.name, proposal.moved_from, reason, time.time())

    def is_move_of_split(self, proposal: Proposal) -> bool:
        """Return whether the session leaves its pool because of `meshlb split --move`."""
        pool = self.pools.get(proposal.pool)
        if pool is None or not pool_named_by(proposal.backend):
            return False
        return any(
            pool in split.pools and split.loses_sessions(pool)
            for split in self.route_splits.values()
        )

    @property
    def stream_listeners(self) -> list[StreamListener]:
        """The `listeners` whose clients have connections, that is, all but the UDP listeners."""
        return [listener for listener in self.listeners if isinstance(listener, StreamListener)]

    def use_table(self, table: StickTable, table_now: Callable[[], float]) -> None:
        """Use another stick table from now on, also for the claims of pins that are waiting."""
        self.stick_table.use(table, table_now)
        self.tunnels.rooms.start_over()  # Report all connections of rooms again.
        self._on_table_changed()

    def pause_table(self) -> None:
        """Stop using the stick table until `use_table`, because an upgrade closes it.

        Meanwhile the new process answers claims and look-ups of pins; see `PinsDuringUpgrade`.
        """
        self.stick_table.pause()
        self.tunnels.rooms.start_over()  # Report all connections of rooms, to the new process.
        self._on_table_changed()

    def _on_table_changed(self) -> None:
        """Give each listener the stick table's clock, which also clears its cached decisions."""
        for listener in self.listeners:
            listener.context.use_table_clock(table_ahead_s=self._factory.table_ahead_s())

    def stand_down(self) -> None:
        """Stop all work except serving open TCP connections: a new process has taken over."""
        self.backend_watch.stop()
        self.room_connections.census.expedite()
        self.listeners.close_replaced_sockets()
        for listener in self.listeners:
            listener.acceptor.stop_accepting()
            if not isinstance(listener, StreamListener):
                listener.clients.cut()
        for backend in self._backends():
            backend.close_idle()

    async def drain(self, *, timeout_s: float) -> None:
        """Stop accepting clients. Return when all have left or been disconnected.

        Requests in progress and tunnels get up to `timeout_s`, and WebSockets get a Close frame.
        Idle clients are disconnected after a moment in which they may send one more request.
        """
        self.draining = True
        self.listeners.close_replaced_sockets()
        for listener in self.listeners.current:
            if isinstance(listener, StreamListener):
                listener.drain(grace_s=min(DRAIN_GRACE_S, timeout_s * LAST_REQUEST_FRACTION_MAX))
            else:
                listener.drain()

        with trio.move_on_after(timeout_s) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_once, "draining", close_websockets, self.tunnels, timeout_s)
                nursery.start_soon(self._reserve_time_for_cuts, scope, timeout_s)
                await self.clients.wait_empty()
                nursery.cancel_scope.cancel()
        if scope.cancelled_caught:
            log.warning(
                "drain timed out; closing the remaining connections",
                clients=sum(
                    counters.connections for counters in self.stats.counters.listeners.values()
                ),
                tunnels=len(self.tunnels),
            )
            self._stop_accepting()
            linger_s = min(CUT_LINGER_S, timeout_s * CUT_LINGER_FRACTION_MAX)
            await self.clients.cut_in_batches(linger_s=linger_s)
        self._disconnect_all()

    async def _reserve_time_for_cuts(self, drain: trio.CancelScope, timeout_s: float) -> None:
        """In the second half of a drain, end it as early as cutting its connections requires.

        Thousands of them take seconds, and a worker that is late is killed. Its remaining clients
        would get no response, after which some send a POST again.
        """
        await trio.sleep(timeout_s / 2)
        listeners = (each for each in self.listeners if isinstance(each, StreamListener))
        drain.deadline -= CUT_S_PER_CONNECTION * sum(len(each.clients) for each in listeners)

    def _stop_accepting(self) -> None:
        for listener in self.listeners:
            listener.acceptor.stop_accepting()

    def _disconnect_all(self) -> None:
        self._stop_accepting()
        self.clients.cut()

    def _backends(self) -> Iterator[Backend]:
        """Yield the backends of all pools, and the next hops of the forward proxies."""
        for pool in self.pools.values():
            yield from pool.backends.values()
        for routes in self._resources.forward_routes.values():
            yield from routes.hops.backends()

    def _close(self) -> None:
        self._idle_reaper.stop()
        self.listeners.close_replaced_sockets()
        self._disconnect_all()
        self._close_inherited_sockets()
        for backend in self._backends():
            backend.close_idle()
        self._access_logs.close()
        self._factory.tracers.close()
