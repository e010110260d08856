"""Creates the parts of a data plane: pools, routes, TLS contexts and listeners.

A reload must apply completely or not at all. So all work that can fail, such as binding a port or
reading a certificate, first goes into a `PreparedChange`, which `DataPlane.commit` then applies.
`ProcessRole` says which part of the node's work this process does, such as accepting or probing.
"""

__lazy_modules__ = ["meshlb.proxy.content.static_files"]

import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import field
from pathlib import Path
from typing import Final

import trio

from meshlb.config.changes import SitesChange
from meshlb.config.schema import (
    AdminSettings,
    BackendSettings,
    ListenerSettings,
    PoolSettings,
    RouteSettings,
    Settings,
)
from meshlb.config.schema.sites import Sites
from meshlb.core.configuration.acme_schedule import NOTHING_ISSUED, IssuedCertificates
from meshlb.core.load.rate_limits import LimitPlan, LimitSharing
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.core.protocols.http.forwarded_guard import ForwardedGuard
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import PoolName
from meshlb.net.sockets.tcp import bind_tcp, bind_udp
from meshlb.net.tls.to_backends import UpstreamTls
from meshlb.net.tls.to_clients import ServerTls
from meshlb.proxy.buffers.memory_and_disk_limits import BufferLimits, BufferUsage
from meshlb.proxy.content.static_files import SETTINGS, FileConnector, FileFolder, FileServer
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.context.pins_during_upgrade import PinsDuringUpgrade
from meshlb.proxy.fast_path.loading import tls_callbacks
from meshlb.proxy.listeners.acceptor import ACCEPTS_PER_EVENT_MAX, AcceptBalancer
from meshlb.proxy.listeners.forward_proxy import ForwardRoutes, forward_routes
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import Listener
from meshlb.proxy.listeners.sockets_in_reload import ListenerSockets
from meshlb.proxy.listeners.udp import UdpListener
from meshlb.proxy.listeners.udp_ports import FlowPorts
from meshlb.proxy.logins.password_check import Users
from meshlb.proxy.logs.access_log import AccessLogs
from meshlb.proxy.routing.blocked_addresses import BlockedAddresses
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.proxy.traces.tracers import Tracers
from meshlb.records import dataclass
from meshlb.tunnel.registry import Tunnels
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import PoolContext
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.health.prober import HealthSource, Prober
from meshlb.upstream.pool import (
    DASHBOARD_POOL,
    FILES_POOL,
    ChangedPools,
    MakeBackend,
    Pool,
    persistent_ttl_s,
    tls_of,
)


@dataclass(frozen=True, slots=True)
class PreparedChange:
    """New settings and their parts, ready to be applied in one step or dropped with `close`."""

    settings: Settings
    pools: Mapping[PoolName, Pool]
    tls: Mapping[str, ServerTls]
    """The certificates and keys of each listener that speaks TLS, by its name."""
    forward_routes: Mapping[str, ForwardRoutes]
    """The routes of each forward proxy, by the name of its listener."""
    users: Mapping[Path, Users]
    """The users whom routes admit, by the path of their `users_file`."""
    sockets: ListenerSockets
    issued_certificates: IssuedCertificates
    """The cluster's ACME certificates with which `tls` and `listener_pools` were made."""
    limit_plan: LimitPlan
    """The rate limits that routes and listeners set for clients."""
    listener_pools: Mapping[str, ListenerPools]
    """The pools and routes of each listener that the change affects, by the listener's name."""
    sites_change: SitesChange | None
    """The changed Kubernetes sites (hosts), if nothing else has changed; None: a full reload."""

    @property
    def changed_pool_names(self) -> ChangedPools:
        """The names of the pools that may have changed; None: all of them."""
        return None if self.sites_change is None else self.sites_change.pools

    def close(self) -> None:
        """Drop the change: close the sockets that were opened for it."""
        self.sockets.close()


HTTP1_ALPN: Final = ("http/1.1", "http/1.0")


def _make_prober(pools: Iterable[Pool]) -> HealthSource:
    return Prober(pools)


def _bind(listener: ListenerSettings, may_be_absent: bool, shares_port: bool) -> socket.socket:
    bind = bind_udp if listener.protocol == "udp" else bind_tcp
    return bind(listener.bind, may_be_absent=may_be_absent, shares_port=shares_port)


def _make_backend(pool: PoolName, settings: BackendSettings) -> Backend:
    return Backend(settings)


def _full_share(connections: int) -> int:
    return connections


@dataclass(frozen=True, slots=True)
class ProcessRole:
    """The part of a node's work that one process does.

    The defaults are for a node without workers, whose only process does everything.
    """

    accepts_max: int = ACCEPTS_PER_EVENT_MAX
    """How many clients a listener accepts at a time; 0: this process accepts none."""
    accept_turn: AcceptBalancer | None = None
    """Decides when to leave new clients to other processes; None: never."""
    share_of: Callable[[int], int] = _full_share
    """The function from a node-wide number of connections to this process's share of it."""
    buffer_usage: BufferUsage | None = None
    """The bytes that each process has buffered; None: there is only this one."""
    make_health_source: Callable[[Iterable[Pool]], HealthSource] = _make_prober
    """The function that creates the source of the backends' health; by default, a prober."""
    make_backend: MakeBackend = _make_backend
    """Creates a backend of a pool."""
    bind: Callable[[ListenerSettings, bool, bool], socket.socket] = _bind
    """Returns a listener's socket, bound and non-blocking, or raises `ListenError`.

    Its first flag says whether the machine may lack the IP address. The second says whether the
    port is shared with an old socket that is about to close.
    """

    number: int = 0
    """The index of this process among those of its node that serve clients."""

    validates_settings: bool = True
    """Whether this process validates new settings; if not, another one already uses them."""
    resolves_names: bool = True
    """Whether this process resolves backend names; if not, another one sends it the addresses."""
    identify_backend: Callable[[Pool, UnknownBackend], None] | None = None
    """Asks another process about a backend that a pin names, and that is unknown here. If None,
    this process looks the backend up itself.
    """

    @property
    def serves_datagrams(self) -> bool:
        """Whether the process reads the sockets of UDP listeners.

        Only one process does: datagrams that arrived at another one would count as another flow.
        """
        # With workers, that is the main process, which accepts no connections.
        return self is SINGLE_PROCESS or not self.accepts_max


SINGLE_PROCESS: Final = ProcessRole()
"""The role of a process that does everything."""


@dataclass(slots=True, kw_only=True)
class DataPlaneFactory(PoolContext):
    """Creates the parts of one data plane.

    `PoolContext` adds what all pools share, such as the reactor, the counters and the secrets.

    Attributes:
        on_failure: called with a backend that could not be connected to.
        identify_backend: called with a backend that a pin names and this node does not know.
        limit_sharing: returns how many processes share the backends' limits, and their fraction of
            these.
        issued_certificates: the certificates that the cluster has obtained automatically, by ACME.
        table: the stick table, in a wrapper that queues calls while an upgrade has closed it.
        flow_ports: the local ports of UDP flows, which all listeners share.
    """

    table: PinsDuringUpgrade
    tunnels: Tunnels
    access_logs: AccessLogs
    tracers: Tracers
    buffers: BufferLimits
    forwarded_guard: ForwardedGuard
    blocked: BlockedAddresses
    role: ProcessRole
    on_failure: Callable[[Backend], None]
    identify_backend: Callable[[Pool, UnknownBackend], None]
    limit_sharing: Callable[[], LimitSharing]
    issued_certificates: IssuedCertificates = NOTHING_ISSUED
    flow_ports: FlowPorts = field(default_factory=FlowPorts)

    def table_ahead_s(self) -> float:
        """Return how many seconds the stick table's clock is ahead of trio's."""
        return self.table_now() - trio.current_time()

    async def make_pools(
        self, settings: Settings, *, old_pools: Mapping[PoolName, Pool], changed_names: ChangedPools
    ) -> dict[PoolName, Pool]:
        """Return all pools for `settings`; they share the backends that stay with the old pools.

        Args:
            old_pools: the pools in force.
            changed_names: the names of the pools to rebuild or remove; None: all.
        """
        pools = {} if changed_names is None else dict(old_pools)
        for name in changed_names or ():
            if name not in settings.pools:
                pools.pop(name, None)

        # Certificate files are read in a thread, so that clients are still served.
        names = settings.pools if changed_names is None else changed_names
        with_tls = [
            (name, pool_settings)
            for name in names
            if (pool_settings := settings.pools.get(name)) and pool_settings.tls
        ]
        tls: dict[PoolName, UpstreamTls | None] = {}
        if with_tls:
            tls = await in_own_thread(
                lambda: {name: tls_of(name, pool_settings) for name, pool_settings in with_tls}
            )

        for pool in self._build_or_reuse_pools(settings, old_pools, changed_names, tls):
            pools[pool.name] = pool
            await trio.lowlevel.checkpoint()
        return pools

    def _build_or_reuse_pools(
        self,
        settings: Settings,
        old_pools: Mapping[PoolName, Pool],
        changed_names: ChangedPools,
        tls: Mapping[PoolName, UpstreamTls | None],
    ) -> Iterator[Pool]:
        """Yield each pool that may have changed: the old one if it can stay, or else a new one."""
        # Whether any client may use TLS. That affects the cookies which a pool sets.
        may_see_tls = any(map(_may_see_tls, settings.listeners))
        # The pools that get whole connections or UDP flows, as opposed to HTTP requests.
        layer4_pools = {
            name for each in settings.listeners if each.protocol != "http" for name in each.pools
        }
        # `non_simple` has the sites with special options, of which TLS passthrough is one.
        layer4_pools |= {
            site.passthrough for site in settings.sites.non_simple.values() if site.passthrough
        }
        groups = settings.session_groups
        ttl_s_by_owner = {
            name: persistent_ttl_s(settings.pools[each] for each in group)
            for name, group in groups.items()
            if name == group[0]
        }

        for name in settings.pools if changed_names is None else changed_names:
            if (pool_settings := settings.pools.get(name)) is None:
                continue  # The pool has been removed.
            pool = old_pools.get(name)
            group = groups.get(name, ())  # The pools that share their sessions with this one.
            usage = {"meets_tls": may_see_tls, "takes_connections": name in layer4_pools}
            group_ttl_s = ttl_s_by_owner[group[0]] if group else 0.0
            if (
                pool is None
                or (pool.group, pool.group_ttl_s) != (group, group_ttl_s)
                or not pool.can_be_kept(pool_settings, **usage)
            ):
                pool = Pool(
                    name,
                    pool_settings,
                    self,
                    on_failure=self.on_failure,
                    make_backend=self.role.make_backend,
                    identify=self.identify_backend,
                    group=group,
                    group_ttl_s=group_ttl_s,
                    before=pool,
                    tls=tls.get(name),
                    **usage,
                )
                if pool.has_rooms:
                    # A room's name has to give the same key under all sticky rules of the group.
                    pool.init_room_names(
                        [settings.pools[each] for each in group], old_pools.get(name)
                    )
                    pool.merge_room_names()
            pool.limit_sharing = self.limit_sharing
            pool.zone = settings.node.zone
            yield pool

    def make_forward_routes(
        self, settings: Settings, *, before: Mapping[str, ForwardRoutes]
    ) -> dict[str, ForwardRoutes]:
        """Return the routes of the forward proxies, by name.

        Raises:
            ConfigError: a file of users or credentials cannot be used.
        """
        return {
            listener.name: forward_routes(listener, self, before.get(listener.name))
            for listener in settings.listeners
            if listener.protocol == "forward"
        }

    def make_files_pool(
        self, route: RouteSettings, pages: tuple[ErrorPages, ...], nursery: trio.Nursery
    ) -> Pool:
        """Return an internal pool that serves the static files of `route`; `pages` show errors."""
        pool = self._unprobed_pool(FILES_POOL, SETTINGS)
        pool.replace(None)  # Activate it; there is no old pool to replace.
        connector = FileConnector(FILES_POOL, SETTINGS, self, chooser=pool.chooser, tls=None)
        connector.server = FileServer(FileFolder(route, pages), nursery)
        pool.connector = connector
        return pool

    def make_dashboard_pool(self, admin: AdminSettings) -> Pool:
        """Return an internal pool whose only backend is the node's admin API."""
        admin_backend = BackendSettings.model_construct(
            name="dashboard", address=admin.bind, weight=1
        )
        settings = PoolSettings().model_copy(update={"backends": (admin_backend,)})
        pool = self._unprobed_pool(DASHBOARD_POOL, settings)
        pool.replace(None)  # Activate it; there is no old pool to replace.
        return pool

    def _unprobed_pool(self, name: PoolName, settings: PoolSettings) -> Pool:
        """Return a pool that is not in the configuration, and whose backends are not probed."""
        return Pool(name, settings, self, on_failure=lambda backend: None)

    def make_initial_pools(self, settings: Settings) -> dict[PoolName, Pool]:
        """Create and activate all pools when the process starts."""
        # There are no old pools to reuse.
        pools = {pool.name: pool for pool in self._build_or_reuse_pools(settings, {}, None, {})}
        link_pools(settings, pools)
        for pool in pools.values():
            pool.replace(None)  # Activate it; there is no old pool to replace.
        return pools

    def make_server_tls(
        self, listeners: Iterable[ListenerSettings], before: Mapping[str, ServerTls], sites: Sites
    ) -> dict[str, ServerTls]:
        """Return the TLS contexts of those `listeners` that terminate TLS, by listener name.

        The contexts in `before` are those in force; the new ones reuse parts of them.

        Raises:
            ConfigError: certificates cannot be used.
        """
        return {
            listener.name: ServerTls(
                listener.tls,
                listener=listener.name,
                protocols=_alpn_protocols(listener),
                secrets=self.cookie_secrets,
                now=self.table_now,
                issued=self.issued_certificates,
                previous=before.get(listener.name),
                c_callbacks=tls_callbacks(),
                # A listener with `ingress` serves the Kubernetes sites (hosts) that its `scope`
                # selects.
                sites=sites.in_scope(listener.scope) if listener.ingress else None,
            )
            for listener in listeners
            if listener.tls is not None
        }

    def make_listener(
        self,
        settings: ListenerSettings,
        sock: socket.socket,
        *,
        pools: ListenerPools,
        tls: ServerTls | None,
        nursery: trio.Nursery,
    ) -> Listener:
        """Return a listener at a bound socket, which the listener then owns."""
        is_udp = settings.protocol == "udp"
        context = ListenerContext(
            settings.name,
            reactor=self.reactor,
            nursery=nursery,
            tunnels=self.tunnels,
            access_logs=self.access_logs,
            tracers=self.tracers,
            buffers=self.buffers,
            forwarded_guard=self.forwarded_guard,
            blocked=self.blocked,
            table=self.table,
            table_ahead_s=self.table_ahead_s(),
            counters=self.counters,
            # One process has all flows of a UDP listener, so it also gets the whole limit.
            share_of=(SINGLE_PROCESS if is_udp else self.role).share_of,
        )
        if is_udp:
            serves_datagrams = self.role.serves_datagrams
            return UdpListener(
                settings, pools, sock, context, self.flow_ports, serves_datagrams=serves_datagrams
            )
        return StreamListener(
            settings,
            pools,
            sock,
            context,
            tls=tls,
            accepts_max=self.role.accepts_max,
            accept_balancer=self.role.accept_turn,
            process_share_of=self.role.share_of,
        )


def link_pools(settings: Settings, pools: Mapping[PoolName, Pool]) -> None:
    """Tell each pool how `settings` use it, and how it relates to the others.

    A reload keeps some running pools, so this must wait until the reload can no longer fail.
    """
    tcp_pools = {
        name
        for listener in settings.listeners
        if listener.protocol != "udp"
        for name in listener.pools
    }
    # The limits of Kubernetes objects count by address.
    limited_by_session = {
        name
        for listener in settings.listeners
        for route in listener.routes
        if route.limit is not None and route.limit.by == "session"
        for name in route.pools
    }
    for name, pool in pools.items():
        pool.has_tcp_clients = name in tcp_pools
        pool.chooser.has_session_limit = name in limited_by_session
    _link_splits(settings, pools)
    _link_old_proxy_cookies(pools)


def _link_splits(settings: Settings, pools: Mapping[PoolName, Pool]) -> None:
    """Link each pool to the pools that share its sessions, and to the splits that it is in.

    A split divides a route's new sessions between pools, such as stable and canary. These pools are
    each other's `versions`. A pool's `partners` are those that share its sessions.
    """
    splits_by_pool: dict[PoolName, list[str]] = {}
    versions_by_pool: dict[PoolName, list[Pool]] = {}
    for split_name, weights in settings.splits.items():
        for name in weights.pools:
            splits_by_pool.setdefault(name, []).append(split_name)
            versions_by_pool.setdefault(name, []).extend(pools[other] for other in weights.pools)

    # The pools that some route also uses directly. Without splits, the search is skipped.
    directly_used = {
        name for each in settings.listeners if splits_by_pool for name in each.unsplit_pools
    }
    directly_used.update(
        *(site.unsplit_pools for site in settings.sites.hosts.values() if splits_by_pool)
    )

    for name, pool in pools.items():
        pool.partners = [pools[each] for each in pool.group if each != name] or ()
        pool.chooser.balancer.partners = [each.chooser.balancer for each in pool.partners] or ()
        pool.versions = versions_by_pool.get(name, ())

        issued_keys = pool.chooser.issued_keys  # Learns the session ids that backends issue.
        issued_keys.split_pools = [each.chooser.issued_keys for each in pool.versions] or ()
        issued_keys.splits = splits_by_pool.get(name, ())
        pool.chooser.is_in_split = name in splits_by_pool
        # Whether clients also reach the pool by other means than one split.
        pool.chooser.has_other_routes = name in directly_used or len(issued_keys.splits) > 1


def _link_old_proxy_cookies(pools: Mapping[PoolName, Pool]) -> None:
    """Tell each pool which values of its `old_proxy` cookie belong to unrelated pools.

    That is the sticky cookie of the proxy that meshlb replaces. Several pools may use its name.
    """
    cookies = {pool: cookie for pool in pools.values() if (cookie := pool.chooser.old_proxy.cookie)}
    for pool, own_cookie in cookies.items():
        own_cookie.values_of_other_pools = frozenset(
            value
            for other_pool, cookie in cookies.items()
            if cookie.name == own_cookie.name
            and other_pool is not pool
            and other_pool not in pool.partners
            for value in cookie.inserted_values
        )


def _alpn_protocols(listener: ListenerSettings) -> tuple[str, ...]:
    """Return the protocols to offer to TLS clients by ALPN."""
    if not listener.speaks_http:
        return ()
    return ("h2", *HTTP1_ALPN) if listener.http2 and listener.protocol == "http" else HTTP1_ALPN


def _may_see_tls(settings: ListenerSettings) -> bool:
    """Return whether clients may use TLS, to this listener or to a proxy that reports it."""
    is_behind_proxy = settings.proxy_protocol or bool(settings.trusted_proxies)
    return settings.protocol == "http" and (settings.tls is not None or is_behind_proxy)
