"""One backend as this node sees it: its state, its load, its addresses, its idle connections.

The state has two sources: health checks (`healthy`), and what an operator has set for the whole
cluster (`admin_state`). They decide whether the backend accepts new sessions (`accepts_new`), and
requests of sessions that the stick table already pins to it (`accepts_pinned`). Both flags are
recomputed on each change, so a request only reads them. In this table, `is_ready` equals
`accepts_new`:

healthy | admin_state | and            | state       | accepts_pinned | accepts_new | is_in_service
--------|-------------|----------------|-------------|----------------|-------------|--------------
yes     | UP          |                | UP          | yes            | yes         | yes
yes     | UP          | asks_for_drain | DRAINING    | yes            | no          | yes
yes     | UP          | weight 0       | UP          | yes            | no          | no
yes     | UP          | is_falling     | UP          | yes            | no          | no
yes     | DRAINING    |                | DRAINING    | yes            | no          | no
no      | UP/DRAINING |                | DOWN        | no             | no          | no
any     | MAINTENANCE |                | MAINTENANCE | no             | no          | no

Two conditions override the table. For a backend that `is_retired`, all four predicates are false.
For one that `is_cut_off` (a failover allows no connection to it), `accepts_pinned` and
`accepts_new` are false, but `is_ready` and `is_in_service` are unaffected. `is_worth_waiting_for`
is `accepts_pinned`, except that it also holds before the first probe of a backend that is not
retired. `is_full` depends only on the load.

Each use of the backend by a request, tunnel or UDP flow begins with `enter` and
ends with `leave`, which keeps connection counts and passive health checks in one place. The one
exception is the C fast path: it updates the counts directly if the outcome changes nothing else.

A host name may have several addresses, for instance that of a service with replicas. Each address
is an `Endpoint`, with its own health and idle connections; together they are the backend that pins
and operators refer to.

Satisfies `meshlb.core.upstream.balancing.Candidate`.
"""

import enum
import math
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from meshlb.config.schema import BackendHealthSettings, BackendSettings
from meshlb.core.affinity.pins.address_pins import code_of
from meshlb.core.load.rate_limits import LimitSharing
from meshlb.core.protocols.proxy_protocol import ProxyVersion
from meshlb.hooks import Notification
from meshlb.model import Address, BackendName, BackendState, PoolName
from meshlb.net.dns.host_names import ResolvedAddress, SocketAddress, UnixSocketAddress
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.connecting import known_sockaddr
from meshlb.net.stream import ReactorStream, close_in_batches
from meshlb.upstream.health.activity import Activity, ActivityFinder, SharedCounts
from meshlb.upstream.health.outage import Outage
from meshlb.upstream.health.udp_port import UdpPort
from meshlb.upstream.outcome import UNUSED, BackendOutcome, HealthSignal
from meshlb.upstream.queueing import Capacity, Queue

NOT_PROBED: Final = "not probed yet"
"""The value of `Backend.reason` before the first health check."""

ASKS_FOR_DRAIN: Final = "its health check asks for a drain"
"""The result of a probe that the backend has answered with the configured `drain_status`."""

STARTUP_GRACE_S: Final = 120.0
"""How long a backend that is new, or back in service, may take to come up without an alarm."""

ALL_ADDRESSES: Final = ("*",)
"""The value of `Backend.cut_off_ips` if the connections to all addresses have to be closed."""

FAILURE_STATUS_MIN: Final = 500
"""The lowest status that counts as a failure of the backend, except for `UNSUPPORTED_STATUSES`."""

UNSUPPORTED_STATUSES: Final = frozenset((501, 505))
"""Statuses of a healthy backend for unsupported requests, as in HAProxy's `observe layer7`."""

_NO_SIGNAL: Final = HealthSignal.NONE


class DnsPresence(enum.Enum):
    """Whether the DNS name of a pool still leads to this backend."""

    ARRIVING = enum.auto()
    """The backend is in DNS but not probed yet, so it accepts only sessions that other nodes have
    pinned to it.
    """
    PRESENT = enum.auto()
    """The name leads to the backend, or the configuration lists the backend."""
    LEAVING = enum.auto()
    """The name no longer leads to the backend, which gets no new sessions, and is removed once it
    is down.
    """


class Occupancy(Protocol):
    """Counts the connections to one backend, for all processes of this node together.

    Attributes:
        processes: how many processes serve clients.
        own_counter: a view of one C int, which counts the connections of this process. Two
            `Backend` objects may add to it: a replaced one whose last tunnels are still open, and
            its successor of the same name.
    """

    processes: int
    own_counter: memoryview

    def node_total(self) -> int:
        """Return the number of connections from all processes of this node."""

    def cluster_total(self) -> int:
        """Return the number of connections from all nodes, as far as they are known."""

    def activity_at(self, address: str) -> Activity:
        """Return the activity that all processes of this node see at a socket address."""


class Backend:
    """A backend, its state and its connections.

    Attributes from the configuration:
        pool: the name of its pool; empty until the pool is in use.
        is_sticky: whether sessions are pinned to this backend.
        precedence: a pair of the `backup` number (0: not a backup), and whether the backend is in
            another zone than this node. The backends with the lowest pair get the new sessions.
        proxy_protocol: the version of the PROXY header that names the client, for all endpoints;
            None if none is sent.
        health: the health check settings that differ from those of the pool.

    Attributes of its state:
        accepts_new: whether a new session, or a request without a session, may be sent here.
        accepts_pinned: whether a request whose session is pinned here may be sent here.
        state_since: when `state` last changed, in seconds of the monotonic clock.
        reason: the fault that the last probe has found; empty if there was none.
        asks_for_drain: whether the backend answered its latest successful probe with the
            configured `drain_status`. This is not an `admin_state`, since no operator has allowed
            its sessions to move.
        passed_standby_check: whether it has passed the latest check for standbys; see `is_standby`.
        startup_grace_until: the end of the grace period in which it may be down without an alarm,
            because it may still be starting; in seconds of the monotonic clock.
        drained_at: the wall-clock time at which an operator started its drain; else 0.
        is_pool_maintenance: whether its maintenance was ordered for the whole pool, by `--all`. It
            is recorded only in pools that have a sticky rule with `failover = false`.
        presence: see `DnsPresence`; `set_presence` changes it.
        is_terminating: whether it is a pod that Kubernetes is shutting down, and will not restart.
        is_falling: whether it has failed, but is not marked down yet, because the node's processes
            are still closing their connections to it.
        cut_off_ips: the IP addresses to which all connections have to be closed, or
            `ALL_ADDRESSES`. The pool's options `close_when_down` and `close_backups` cause this.

    Attributes of its share of new sessions:
        weight: the weight in force: `weight_override` if there is one, else `configured_weight`.
        configured_weight: the weight from the configuration, or from discovery.
        weight_override: the weight that an operator has set for the whole cluster, or None.
        warmth: the fraction of its full share of new sessions that it gets; below 1 in slow start.

    Attributes of its addresses:
        has_host_name: whether the address is a host name, so that connections belong to
            `endpoints`.
        sockaddr: the address to connect to; None if `has_host_name`.
        endpoints: the addresses of the host name; empty before it has been looked up.
        configured_backend: for an endpoint, the backend that it belongs to; else the backend
            itself. That may also be a discovered backend.
        has_many_endpoints: whether the name has ever had several addresses (IPv6 ones count only
            without IPv4), so that each session is pinned to one of them.
        pick_count: the round-robin counter that spreads requests without a session over the
            endpoints; None before the first such request.

    Attributes of its load:
        connections: how many exchanges (requests with their responses) and tunnels of this process
            use the backend now.
        predecessors: the replaced backends of the same server that still have connections, which
            count as its load. It has none if there is an `occupancy`, which includes them.
        peer_connections: how many exchanges and tunnels of other nodes use it, as far as is known.
        peer_queued_requests: how many requests wait for it at other nodes, as far as is known.
        pin_count: how many pins it has in the cluster; only counted for `least-sessions`.
        occupancy: the count shared by several processes of a node; None if there is one process.
        shared_counts: the cells of `occupancy` and `activity`, for the C code.
        capacity: its connection limit and request queue; None if connections are not limited.

    Attributes for the reuse of connections:
        idle: keep-alive connections that wait for a request; the most recently used one is last.
        reserved: the HTTP/2 connections that are reserved for a client, keyed by that client.

    Attributes for passive health checks:
        failures: how many uses in a row have failed, not counting those with `HealthSignal.NONE`.
        failure_threshold: `on_failure` is called after this many failures in a row, and after each
            further multiple of it; 0: never.
        activity: counts the connections and responses at its address, for the whole node.
        outage: tracks since when the backend refuses connections, for instance while it restarts.
        udp_port: tracks the replies and refusals that datagrams to the backend have got.

    Callbacks, in addition to the `on_change` of the constructor:
        on_share_changed: called when its share of new sessions has changed, or `accepts_new` or
            `has_many_endpoints`.
        on_update: called with this backend after each probe and each change of its state.
        on_state: called like `on_update`; it belongs to the pool, and `on_update` to slow start.
        on_failure: called with this backend, or one of its endpoints, when that has refused a
            connection, or has failed `failure_threshold` times in a row.
    """

    # The C code reads these slots; see `proxy/native/slots.h`.
    name: BackendName
    configured_backend: Backend
    accepts_pinned: bool
    has_many_endpoints: bool
    proxy_protocol: ProxyVersion | None
    idle: list[ReactorStream]
    reserved: dict[Hashable, list[ReactorStream]]
    connections: int
    failures: int
    shared_counts: SharedCounts
    capacity: Capacity | None

    __slots__ = (
        "_admin_state",
        "_find_activity",
        "_healthy",
        "_last_state",
        "_on_change",
        "_retired",
        "accepts_new",
        "accepts_pinned",
        "activity",
        "address",
        "asks_for_drain",
        "capacity",
        "configured_backend",
        "configured_weight",
        "connections",
        "cut_off_ips",
        "drained_at",
        "endpoints",
        "failure_threshold",
        "failures",
        "has_host_name",
        "has_many_endpoints",
        "health",
        "idle",
        "is_falling",
        "is_pool_maintenance",
        "is_sticky",
        "is_terminating",
        "name",
        "occupancy",
        "on_failure",
        "on_share_changed",
        "on_state",
        "on_update",
        "outage",
        "passed_standby_check",
        "peer_connections",
        "peer_queued_requests",
        "pick_count",
        "pin_count",
        "pool",
        "precedence",
        "predecessors",
        "presence",
        "proxy_protocol",
        "reason",
        "reserved",
        "shared_counts",
        "sockaddr",
        "startup_grace_until",
        "state_since",
        "udp_port",
        "warmth",
        "weight",
        "weight_override",
    )

    def __init__(
        self,
        settings: BackendSettings,
        *,
        occupancy: Occupancy | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a backend, assumed healthy; `on_change` is called when its state changes."""
        # Configuration
        self.name = BackendName(settings.name)
        self.address: Address = settings.address
        self.pool = PoolName("")
        self.is_sticky: bool = settings.sticky
        self.precedence = int(settings.backup), False
        self.proxy_protocol = settings.proxy_protocol
        self.health: BackendHealthSettings | None = settings.health
        # State
        self._healthy = True
        self._admin_state = BackendState.UP
        self._retired = self.is_falling = False
        self.accepts_new = self.accepts_pinned = False
        self._last_state = BackendState.UP  # The state to which `state_since` refers.
        self.state_since = time.monotonic()
        self.reason = ""
        self.asks_for_drain = self.passed_standby_check = False
        self.startup_grace_until = time.monotonic() + STARTUP_GRACE_S
        self.drained_at = 0.0
        self.is_pool_maintenance = False
        self.presence = DnsPresence.PRESENT
        self.is_terminating = False
        self.cut_off_ips: tuple[str, ...] = ()
        # Share of new sessions
        self.weight = self.configured_weight = settings.weight
        self.weight_override: int | None = None
        self.warmth = 1.0
        # Addresses
        self.sockaddr: SocketAddress | UnixSocketAddress | None = known_sockaddr(settings.address)
        self.has_host_name = self.sockaddr is None
        self.endpoints: list[Endpoint] = []
        self.configured_backend = self
        self.has_many_endpoints = False
        self.pick_count: int | None = None
        # Load
        self.connections = self.peer_connections = self.peer_queued_requests = self.pin_count = 0
        self.predecessors: tuple[Backend, ...] = ()
        self.occupancy = occupancy
        self._find_activity: ActivityFinder | None = None
        self.activity = Activity()
        self.shared_counts = SharedCounts(
            None if occupancy is None else occupancy.own_counter, self.activity
        )
        if occupancy is not None:
            self.share_activity(occupancy.activity_at)
        self.capacity = None
        # Reuse of connections
        self.idle = []
        self.reserved = {}
        # Passive health checks
        self.failures = self.failure_threshold = 0
        self.outage = Outage()
        self.udp_port = UdpPort()
        # Callbacks; `on_change` is set last, so that it is not called for the initial state.
        self.on_share_changed: Notification[()] = Notification()
        self.on_update: Notification[Backend] = Notification()
        self.on_state: Notification[Backend] = Notification()
        self.on_failure: Notification[Backend] = Notification()
        self._on_change: Callable[[], None] = lambda: None
        self._recompute_state()
        self._on_change = on_change

    # State

    @property
    def state(self) -> BackendState:
        """The state that operators see; maintenance hides whether the backend is healthy."""
        admin_state = self.admin_state
        if admin_state is BackendState.MAINTENANCE:
            return BackendState.MAINTENANCE
        if not self._healthy:
            return BackendState.DOWN
        return BackendState.DRAINING if self.asks_for_drain else admin_state

    @property
    def healthy(self) -> bool:
        """Whether the backend can serve, according to the latest probes."""
        return self._healthy

    @property
    def is_standby(self) -> bool:
        """Whether the backend is down only because of its role, as a database's replica is."""
        return not self._healthy and any(
            target.passed_standby_check for target in self.endpoints or (self,)
        )

    def set_healthy(self, healthy: bool) -> None:
        """Record whether the backend can serve, as the prober has found."""
        # A discovered backend counts as present once it has been probed. It is retired once it has
        # left DNS and is down.
        if self.presence is DnsPresence.ARRIVING:
            self.presence = DnsPresence.PRESENT
        elif self.presence is DnsPresence.LEAVING and not healthy:
            self._retired = True  # Its address may soon belong to something else.
        if healthy and not self._healthy:
            self.failures = 0
        self._healthy = healthy and not self._retired
        self._recompute_state()

    def set_presence(self, presence: DnsPresence) -> None:
        """Record whether the pool's DNS name still leads to this backend."""
        self.presence = presence
        self._recompute_state()

    def derive_health(self) -> None:
        """Derive the health from the endpoints: the backend is healthy as long as one of them is.

        If all are unhealthy, but some have not been probed yet, a healthy backend stays healthy: a
        new container has replaced the old one.
        """
        endpoints = self.endpoints
        # While an IPv4 address is healthy, IPv6 ones affect neither `reason` nor a drain.
        has_ipv4 = any(endpoint.healthy and ":" not in endpoint.ip for endpoint in endpoints)
        faulty_endpoints = [e for e in endpoints if e.reason and not (has_ipv4 and ":" in e.ip)]
        if len(endpoints) == 1:
            self.reason = endpoints[0].reason  # The reason includes its name.
        else:
            self.reason = "; ".join(f"{faulty.ip}: {faulty.reason}" for faulty in faulty_endpoints)

        serving = [e for e in endpoints if e.healthy and not (has_ipv4 and ":" in e.ip)]
        if serving:
            self.asks_for_drain = all(endpoint.asks_for_drain for endpoint in serving)

        has_unprobed = any(endpoint.reason == NOT_PROBED for endpoint in endpoints)
        self.set_healthy(
            any(endpoint.healthy for endpoint in endpoints) or (has_unprobed and self.healthy)
        )

    def set_admin_state(
        self, state: BackendState, ordered_at: float = 0.0, *, is_pool_maintenance: bool = False
    ) -> None:
        """Apply the state that an operator has set: `UP`, `DRAINING` or `MAINTENANCE`.

        `ordered_at` is the wall-clock time of the operator's command.
        """
        if state is not self._admin_state and not self._healthy:
            # A backend that is put back into service may need time to come up.
            self.startup_grace_until = time.monotonic() + STARTUP_GRACE_S
        self._admin_state = state
        self.drained_at = ordered_at if state is BackendState.DRAINING else 0.0
        self.is_pool_maintenance = is_pool_maintenance
        for endpoint in self.endpoints:
            endpoint.set_admin_state(state)
        self._recompute_state()

    def apply_balancing_settings(self, settings: BackendSettings, *, zone: str | None) -> None:
        """Apply the options that steer new sessions: `sticky`, `backup`, `zone` and `weight`.

        The argument `zone` is the zone of this node.
        """
        self.is_sticky = settings.sticky
        is_in_other_zone = zone is not None and settings.zone not in (None, zone)
        precedence = settings.backup, is_in_other_zone
        if precedence != self.precedence:
            self.precedence = precedence
            self.on_share_changed.notify()
        self.configured_weight = settings.weight
        self._recompute_state()

    def override_weight(self, weight: int | None) -> None:
        """Apply the weight that an operator has set; with None, use the configured one again."""
        self.weight_override = weight
        self._recompute_state()

    def set_warmth(self, warmth: float) -> None:
        """Give the backend this fraction of its full share of new sessions, for slow start."""
        if warmth != self.warmth:
            self.warmth = warmth
            self.on_share_changed.notify()
            self._on_change()

    def set_pin_count(self, pin_count: int) -> None:
        """Set `pin_count`, also in the workers."""
        if pin_count != self.pin_count:
            self.pin_count = pin_count
            self._on_change()

    def retire(self) -> None:
        """Accept no more requests, as the backend has left its pool; running ones may finish."""
        self._retired = True
        for endpoint in self.endpoints:
            endpoint.retire()
        self._recompute_state()

    def set_falling(self, is_falling: bool) -> None:
        """Mark a failed backend whose connections are being closed before it is reported down."""
        self.is_falling = is_falling
        self._recompute_state()
        # If this is an endpoint, notify the pool through its backend: a pool sets no callbacks on
        # endpoints.
        self.configured_backend.on_state.notify(self.configured_backend)

    def set_cut_off(self, ips: tuple[str, ...]) -> None:
        """Set the IP addresses to which no connection may stay open; the caller closes them."""
        self.cut_off_ips = ips
        for endpoint in self.endpoints:
            endpoint.set_cut_off(ALL_ADDRESSES if endpoint.ip in ips else ())
        self._recompute_state()

    @property
    def is_cut_off(self) -> bool:
        """Whether failover forbids all connections to this backend or endpoint; see `failover`."""
        return ALL_ADDRESSES in (self.cut_off_ips, self.configured_backend.cut_off_ips)

    @property
    def is_ready(self) -> bool:
        """Whether the backend accepts new sessions, or would if it were not cut off."""
        return self.is_in_service and not self.asks_for_drain

    @property
    def is_in_service(self) -> bool:
        """Whether the backend `is_ready`, or would be if it did not ask for a drain."""
        return (
            self._healthy
            and self.admin_state is BackendState.UP
            and self.weight > 0
            and not (self._retired or self.is_falling)
        )

    @property
    def is_retired(self) -> bool:
        """Whether the backend has been removed: it gets no requests, whatever the probes find."""
        return self._retired

    @property
    def has_departed(self) -> bool:
        """Whether the backend has left discovery and is down, so that no probe brings it back."""
        # Workers know no `presence`. They see a drain that no operator has ordered.
        is_leaving = self.admin_state is BackendState.DRAINING and not self.drained_at
        return is_leaving and not self._healthy

    @property
    def keeps_pins(self) -> bool:
        """Whether pins with `failover = false` stay, as no operator has sent its sessions away.

        A retired backend keeps them until it leaves its pool, since it may yet return to DNS.
        """
        return self._admin_state is not BackendState.MAINTENANCE or self.is_pool_maintenance

    @property
    def is_worth_waiting_for(self) -> bool:
        """Whether it is worth waiting for the backend while it refuses connections."""
        return self.accepts_pinned or (self.reason == NOT_PROBED and not self._retired)

    @property
    def admin_state(self) -> BackendState:
        """The state set by an operator; `DRAINING` also while it enters or leaves DNS."""
        if self._admin_state is BackendState.UP and self.presence is not DnsPresence.PRESENT:
            return BackendState.DRAINING
        return self._admin_state

    def _recompute_state(self) -> None:
        """Recompute `weight`, `accepts_new` and `accepts_pinned`, and notify the callbacks."""
        state = self.state
        before = self.accepts_new, self.accepts_pinned, self.weight
        override = self.weight_override
        self.weight = self.configured_weight if override is None else override
        self.accepts_new = self.is_ready
        self.accepts_pinned = (
            state in (BackendState.UP, BackendState.DRAINING) and not self._retired
        )
        if self.is_cut_off:
            self.accepts_new = self.accepts_pinned = False
        if state is not self._last_state:
            self._last_state = state
            self.state_since = time.monotonic()
        if not self.accepts_pinned:
            self.close_idle()
            self.outage.give_up()

        if (self.accepts_new, self.accepts_pinned, self.weight) != before:
            self.on_share_changed.notify()
        self.on_update.notify(self)
        if self.capacity is not None:
            # Queued requests may have to go to another backend now, or may be admitted here.
            self.capacity.wake_next()
        self._on_change()
        self.on_state.notify(self)

    # Load

    def set_capacity(
        self,
        max_connections: int | None,
        *,
        queue_timeout_s: float,
        reactor: Reactor,
        limit_sharing: Callable[[], LimitSharing],
        redispatchable: Queue,
        wake_pool: Callable[[], None] | None = None,
    ) -> None:
        """Limit the concurrent exchanges and tunnels; see `Capacity`.

        Args:
            max_connections: the limit, or None for no limit.
            queue_timeout_s: how long a request may wait in the queue.
            limit_sharing: returns the processes of the cluster that share the limit.
            redispatchable: the pool's queued requests that any of its backends may serve.
            wake_pool: see `Capacity.set_limit`.
        """
        capacity = self.capacity
        if max_connections is not None and capacity is None:
            capacity = self.capacity = Capacity(self, reactor, limit_sharing)
        if capacity is not None:
            # If the limit is being removed, infinity releases the requests that are still queued.
            capacity.set_limit(
                max_connections or math.inf,
                queue_timeout_s=queue_timeout_s,
                redispatchable=redispatchable,
                wake_pool=wake_pool,
            )
        if max_connections is None:
            self.capacity = None

    @property
    def is_full(self) -> bool:
        """Whether the backend is at its connection limit, so that new requests have to queue."""
        capacity = self.configured_backend.capacity
        return capacity is not None and capacity.is_full

    @property
    def idle_count(self) -> int:
        """How many connections wait for a request, at all endpoints together."""
        return len(self.idle) + sum(len(endpoint.idle) for endpoint in self.endpoints)

    @property
    def node_connections(self) -> int:
        """How many exchanges and tunnels of this node use the backend now."""
        if self.predecessors:
            return self.connections + sum(old.connections for old in self.predecessors)
        return self.connections if self.occupancy is None else self.occupancy.node_total()

    @property
    def processes(self) -> int:
        """How many processes of this node use the backend."""
        return 1 if self.occupancy is None else self.occupancy.processes

    @property
    def load(self) -> int:
        """How many exchanges and tunnels of all nodes, as far as known, use the backend now."""
        if self.occupancy is None:
            own = self.node_connections if self.predecessors else self.connections
            return own + self.peer_connections
        return self.occupancy.cluster_total()

    def share_activity(self, find_activity: ActivityFinder) -> None:
        """Share `activity` with all other users of the address, unless it is shared already."""
        if self._find_activity is not None:
            return
        self._find_activity = find_activity
        if self.sockaddr is not None:
            self.activity = find_activity(str(self.sockaddr[1]))
            self.shared_counts.activity = self.activity.cells
        for endpoint in self.endpoints:
            endpoint.share_activity(find_activity)

    # Uses of the backend

    def enter(self) -> None:
        """Count an exchange, a tunnel or a flow that begins, or an attempt to connect for one."""
        configured_backend = self.configured_backend
        configured_backend.connections += 1
        if configured_backend.occupancy is not None:
            configured_backend.occupancy.own_counter[0] += 1

    def leave(self, outcome: BackendOutcome = UNUSED) -> None:
        """End a use that began with `enter`, and judge the backend by its `outcome`."""
        configured_backend = self.configured_backend
        configured_backend.connections -= 1
        if configured_backend.occupancy is not None:
            configured_backend.occupancy.own_counter[0] -= 1
        if configured_backend.capacity is not None:
            configured_backend.capacity.wake_next()
        status = outcome.status
        if status >= FAILURE_STATUS_MIN and status not in UNSUPPORTED_STATUSES:
            self.record_health_signal(HealthSignal.FAILED)
        elif status:  # Any other response shows that the backend works.
            self.failures = 0
        elif outcome.signal is not _NO_SIGNAL:
            self.record_health_signal(outcome.signal)

    def record_health_signal(self, signal: HealthSignal) -> None:
        """Record a result for passive health checks; `leave` calls this at the end of each use."""
        if signal is HealthSignal.GOOD:
            self.failures = 0
            return
        if self.is_cut_off:
            return  # The node has ended this use itself, so the backend is not to blame.
        self.failures += 1
        if signal is HealthSignal.UNREACHED or self.is_at_failure_threshold:
            self.configured_backend.on_failure.notify(self)

    @property
    def is_at_failure_threshold(self) -> bool:
        """Whether the consecutive failures have just reached a multiple of `failure_threshold`."""
        failure_threshold = self.configured_backend.failure_threshold
        return (
            failure_threshold > 0 and self.failures > 0 and self.failures % failure_threshold == 0
        )

    def close_idle(self, *, since: float = math.inf) -> None:
        """Close the idle connections; with `since`, only those without traffic after that time.

        They leave the idle list at once, but their sockets are closed in batches.
        """
        for endpoint in self.endpoints:
            endpoint.close_idle(since=since)
        idle = self.idle
        self.idle = []
        to_close: list[ReactorStream] = []
        for upstream in idle:
            if upstream.progress_at > since:
                self.idle.append(upstream)
            else:
                to_close.append(upstream)
        close_in_batches(to_close)


class Endpoint(Backend):
    """One IP address of a backend that has a host name.

    Its connections are counted at that backend, its `configured_backend`.

    Attributes:
        since_ms: the wall-clock time at which the name got this address; 0 if the name already had
            it at the node's very first look-up.
        code: the short form of `ip` by which pins name this endpoint.
    """

    __slots__ = ("code", "ip", "since_ms")

    def __init__(self, configured_backend: Backend, ip: str, since_ms: int) -> None:
        """Create an endpoint that has not been probed yet."""
        settings = BackendSettings.model_construct(
            name=configured_backend.name, address=configured_backend.address
        )
        super().__init__(settings)
        self.address = ResolvedAddress(
            configured_backend.address.host, configured_backend.address.port, ip
        )
        self.sockaddr = known_sockaddr(self.address)
        self.has_host_name = False
        self.configured_backend = configured_backend
        if (find_activity := configured_backend._find_activity) is not None:
            self.share_activity(find_activity)
        self.ip = ip
        self.since_ms = since_ms
        self.code = code_of(ip)
        self.reason = NOT_PROBED
        # Bypass the override below, which would also recompute the health of the whole backend.
        super().set_healthy(False)
        self.set_admin_state(configured_backend.admin_state)

    def set_healthy(self, healthy: bool) -> None:
        """Record whether the endpoint can serve, and derive the health of its backend."""
        super().set_healthy(healthy)
        self.configured_backend.derive_health()


def is_endpoint(name: BackendName) -> bool:
    """Return whether `name`, from a pin, is the `code` of an endpoint, not a backend's name."""
    return name.startswith("@")


def probe_targets(backends: Iterable[Backend]) -> Iterator[Backend]:
    """Yield the targets of health checks: each endpoint, and each backend without a host name."""
    for backend in backends:
        if backend.has_host_name:
            yield from backend.endpoints
        else:
            yield backend


def set_addresses(backend: Backend, addresses: Sequence[tuple[str, int]]) -> None:
    """Give `backend` an endpoint for each of these addresses, which its host name has now.

    Endpoints of other addresses retire: exchanges in progress continue there, and no new ones
    begin.

    Args:
        backend: a backend with a host name.
        addresses: each IP address, and since when the name has had it, in wall-clock ms.
    """
    endpoints_by_ip = {endpoint.ip: endpoint for endpoint in backend.endpoints}
    old_endpoints = backend.endpoints
    new_endpoints: dict[BackendName, Endpoint] = {}
    for ip, since_ms in addresses:
        if (code := code_of(ip)) not in new_endpoints:
            new_endpoints[code] = endpoints_by_ip.get(ip) or Endpoint(backend, ip, since_ms)
    backend.endpoints = list(new_endpoints.values())

    ipv6_count = sum(":" in endpoint.ip for endpoint in backend.endpoints)
    ipv4_count = len(new_endpoints) - ipv6_count
    # One IPv4 and one IPv6 address may be the same machine. So count the IPv4 addresses, and the
    # IPv6 ones only if there are no others.
    if not backend.has_many_endpoints and (ipv4_count or ipv6_count) > 1:
        backend.has_many_endpoints = True
        backend.on_share_changed.notify()

    for endpoint in old_endpoints:
        if endpoint not in backend.endpoints:
            endpoint.retire()
    if addresses:
        backend.derive_health()


class EndpointState(NamedTuple):
    """The state of an endpoint, as passed to other processes of this node."""

    ip: str
    since_ms: int
    healthy: bool
    is_new: bool
    """Whether the endpoint has not been probed yet."""
    asks_for_drain: bool = False


def endpoint_states(backend: Backend) -> tuple[EndpointState, ...]:
    """Return the endpoints of `backend`, for `apply_endpoint_states` in another process."""
    return tuple(
        [
            EndpointState(e.ip, e.since_ms, e.healthy, e.reason == NOT_PROBED, e.asks_for_drain)
            for e in backend.endpoints
        ]
    )


def apply_endpoint_states(backend: Backend, states: Sequence[EndpointState]) -> None:
    """Give `backend` the endpoints that it has in the process that probes them."""
    set_addresses(backend, [(ip, since_ms) for ip, since_ms, *_ in states])
    for endpoint, (_, _, healthy, is_new, asks_for_drain) in zip(
        backend.endpoints, states, strict=True
    ):
        endpoint.reason = NOT_PROBED if is_new else ""
        endpoint.asks_for_drain = asks_for_drain
        endpoint.set_healthy(healthy)
