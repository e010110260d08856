"""A pool at run time: its backends, its backend chooser and its connector, built from the settings.

Its backends are the configured ones plus those from `discovery.service_discovery`. A reload builds
a new `Pool`, which takes over the balancing policy and the unchanged backends, and with them their
health and idle connections.

A reload takes two steps, so that it can still fail: the constructor leaves the old pool alone,
and `replace` puts the new one in use. Only the pool in use has its balancer notified when a
backend changes, so `Balancer.is_notified_of_changes` also tells whether a pool is in use.

The option `old_proxy` describes a proxy that meshlb replaces, so that the sessions from that proxy
can stay at their backends.
"""

import itertools
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from meshlb.config.schema import BackendSettings, PoolSettings, PoolTlsSettings
from meshlb.config.schema.pool import DEFAULT_FINISH_TIME_S, PersistenceSettings, RemotePoolSettings
from meshlb.config.values.kinds import ServicePort
from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookies.cookie import CookieSealer
from meshlb.core.affinity.keys.room_names import RoomNames
from meshlb.core.affinity.keys.session_key import CookieOptions, KeyRule
from meshlb.core.affinity.migration.old_proxy import OldCookie, OldHash, OldServer
from meshlb.core.affinity.room_gate import RoomGate
from meshlb.core.load.rate_limits import LimitSharing
from meshlb.core.upstream.balancing import RENDEZVOUS_BACKENDS_MAX, FindOffset, Policy, policy_named
from meshlb.core.upstream.least_sessions import LeastSessions
from meshlb.counters import QueueCounters
from meshlb.hooks import Notification
from meshlb.model import BackendName, BackendState, PoolName, StickyBy
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.net.tls.to_backends import UpstreamTls
from meshlb.upstream.backend import Backend, DnsPresence
from meshlb.upstream.connections.connector import Connector, PoolContext
from meshlb.upstream.discovery.unknown_backends import UnknownBackend, UnknownBackends
from meshlb.upstream.queueing import Queue

FILES_POOL = PoolName("@files")
DASHBOARD_POOL = PoolName("@dashboard")
"""The pools that stand for served directories and for the admin API.

No pool in a configuration has such a name.
"""

BackendSettingsList = tuple[BackendSettings, ...]
MakeBackend = Callable[[PoolName, BackendSettings], Backend]

ChangedPools = Collection[PoolName] | None
"""The names of the only pools that may have changed, appeared or gone; None: any pool may."""

RELATED_POOLS_MAX = 8
"""How many pools of a `sessions_of` group are searched for sessions older than the group."""

_serials = itertools.count()


class PoolSummary(NamedTuple):
    """A summary of a pool's settings for the listeners that use the pool.

    Thousands of pools may have equal summaries.
    """

    shortest_timeout_s: float
    """The shorter of the response time-out and the stream time-out."""
    shortest_ttl_s: float
    """The shortest time to live among the sticky rules; infinite without rules."""
    cookie_name: str | None
    """The name of the load-balancer cookie; None if no rule sets one."""
    app_cookies: tuple[bytes, ...]
    """The names of the application's cookies that are session keys."""
    reads_soap: bool
    """Whether a session key may be in a SOAP message."""


def _assume_gone(pool: Pool, unknown: UnknownBackend) -> None:
    """Treat the unknown backend as gone. This is the default for `identify` of a `Pool`."""
    pool.unknown.end_search(unknown.name, gone_before=math.inf)


class Pool:
    """Backends that serve the same application.

    Attributes:
        serial: a number that distinguishes it from earlier and later pools of the same name.
        backends: the backends by name; the configured ones come first, in the configured order.
            The dict is changed in place.
        discovered: the settings of the backends that service discovery has found.
        unknown: backends that pins refer to, and that only other nodes may have discovered so far.
        rules: the sticky rules, which say where a request has its session key.
        chooser: decides which backend gets a request, by its pin or by the balancing policy.
        connector: finds or opens a connection to the chosen backend.
        tls: the TLS settings for backends; None if connections to them are in plain text.
        cookie_name: the name of the load-balancer cookie; None if no rule sets one.
        limit_sharing: returns the processes that share `max_connections`: all of the cluster, or
            those on this side of a partition.
        zone: the zone of this node.
        has_tcp_clients: whether a listener other than a UDP one names the pool.
        versions: all pools of the weighted splits that include this pool, such as stable and
            canary.
        partners: the other pools with which it shares its sessions, by the option `sessions_of`.
        on_state: called with a backend after each probe and each change of its state.
    """

    zone: str | None = None
    has_tcp_clients: bool = False
    versions: Sequence[Pool] = ()
    partners: Sequence[Pool] = ()

    def __init__(
        self,
        name: PoolName,
        settings: PoolSettings,
        context: PoolContext,
        *,
        on_failure: Callable[[Backend], None],
        make_backend: MakeBackend = lambda pool, settings: Backend(settings),
        identify: Callable[[Pool, UnknownBackend], None] = _assume_gone,
        meets_tls: bool = False,
        takes_connections: bool = False,
        group: Sequence[PoolName] = (),
        group_ttl_s: float = 0.0,
        before: Pool | None = None,
        tls: UpstreamTls | None = None,
    ) -> None:
        """Build a pool; nothing changes for `before` until `replace` is called.

        Args:
            name: the name of the pool, which is part of every session key.
            settings: from the configuration; raises `ConfigError` if its certificates are unusable.
            context: the parts that all pools share, such as the stick table and the secrets.
            on_failure: called with a backend, or one of its addresses, that cannot be reached.
            make_backend: creates the backends that `before` does not have.
            identify: called to find out whether a backend in `unknown` exists or is gone.
            meets_tls: whether clients may use TLS, to a listener or to a proxy in front. This
                affects the cookies that the pool sets.
            takes_connections: whether a TCP or UDP listener uses the pool too.
            group: the pools that share sessions with this one; see `Settings.session_groups`.
            group_ttl_s: the result of `persistent_ttl_s` for the pools in `group`.
            before: the current pool of this name; both share the backends that stay.
            tls: the result of `tls_of`, if a thread has read the files already.
        """
        self.name = name
        self.serial = next(_serials)
        self.settings = settings
        self.tls = tls or tls_of(name, settings)
        self._listener_flags = meets_tls, takes_connections
        """The arguments `meets_tls` and `takes_connections` with which the pool was built."""
        self._probe_tls: UpstreamTls | None = None
        """The TLS settings for health checks by `https`; `probe_tls` creates them on first use."""
        self._make_backend = make_backend
        self._on_failure = on_failure
        self.limit_sharing: Callable[[], LimitSharing] = LimitSharing
        self.unknown = UnknownBackends(partial(identify, self), context.table_now)
        self.on_state: Notification[Backend] = Notification()
        self._has_early_backend_list = False
        """Whether `set_backends` has run before `replace`, which then keeps that list."""
        self._redispatchable = Queue()  # The queued requests that any backend may serve.
        self._reactor = context.reactor
        self._table_now = context.table_now
        self._activities = context.activities

        self.discovered: BackendSettingsList = (
            before.discovered if before and settings.discover else ()
        )
        self._backend_settings = _all_backend_settings(settings, self.discovered)
        """The settings of all backends: the configured ones, then the discovered ones."""
        self.backends = self._make_backends(before)

        self.group = group
        self._session_owner = group[0] if group else None
        """The pool whose name the whole `group` uses for its session keys and cookies."""
        # Sessions that are older than the group may still be stored under these pools' own names.
        related = list(dict.fromkeys((*group[:RELATED_POOLS_MAX], name))) if group else []
        self.group_ttl_s = group_ttl_s
        self.rules = _make_key_rules(settings, related, group_ttl_s)

        cookie_rule = next((rule for rule in self.rules if rule.by is StickyBy.COOKIE), None)
        self.cookie_name = (
            None if cookie_rule is None or cookie_rule.cookie.is_in_header else cookie_rule.name
        )
        self._cookie_secrets = context.cookie_secrets
        # The encrypted load-balancer cookie is bound to the name of a pool. A remote pool (one that
        # somebody other than the operator has asked for, as by an Ingress) may choose that name.
        cookie_pool_name = (
            settings.seals_as if isinstance(settings, RemotePoolSettings) else self._session_owner
        )
        self._sealer = _make_cookie_sealer(cookie_pool_name or name, cookie_rule, context)

        self._policy = self._make_policy(context, before)
        self.chooser = self._make_chooser(
            context, has_tls_clients=meets_tls, has_l4_listener=takes_connections
        )
        save_times_s = [rule.save_time_s for rule in settings.sticky if rule.shared]
        # After a room has moved, the gate holds its requests until the old server has had time to
        # save it.
        self.chooser.room_gate = RoomGate(max([0.0, *save_times_s]))
        self.connector: Connector = self._make_connector(context, before)
        self.summary = self._make_summary(settings)

    @property
    def counts_pins(self) -> bool:
        """Whether the pool balances by the `pin_count` of its backends."""
        return self.settings.balance == "least-sessions" and bool(self.rules)

    def _make_policy(self, context: PoolContext, old_pool: Pool | None) -> Policy:
        if not self.counts_pins:
            return _choose_policy(self.settings, old_pool, context.find_offset)
        backends = self.backends
        return LeastSessions(
            context.find_offset,
            pins_at=lambda name: backends[name].pin_count if name in backends else 0,
            count_processes=lambda: self.limit_sharing().processes,
            now=context.table_now,
        )

    def _make_summary(self, settings: PoolSettings) -> PoolSummary:
        return PoolSummary(
            min(settings.response_timeout_s, settings.stream_timeout_s or math.inf),
            min((rule.ttl_s for rule in self.rules), default=math.inf),
            self.cookie_name,
            tuple(rule.token for rule in self.rules if rule.by is StickyBy.APP_COOKIE),
            bool(self.chooser.issued_keys.soap_names),
        )

    def _make_connector(self, context: PoolContext, old_pool: Pool | None) -> Connector:
        """Return a new connector; it keeps the session counts of `old_pool` if both are sticky."""
        meter = old_pool.connector.meter if old_pool and old_pool.rules and self.rules else None
        return Connector(
            self.name, self.settings, context, chooser=self.chooser, tls=self.tls, meter=meter
        )

    @property
    def has_rooms(self) -> bool:
        """Whether a sticky rule is `shared`, so that several clients use one session key."""
        return any(rule.is_shared for rule in self.rules)

    @property
    def finish_time_s(self) -> float:
        """How long a write request may still run at a backend after its room has moved away."""
        times = (rule.finish_time_s for rule in self.settings.sticky if rule.shared)
        return max(times, default=DEFAULT_FINISH_TIME_S)

    @property
    def has_l4_listener(self) -> bool:
        """Whether a TCP or UDP listener uses the pool."""
        return self._listener_flags[1]

    def can_be_kept(
        self, settings: PoolSettings, *, meets_tls: bool, takes_connections: bool
    ) -> bool:
        """Return whether a reload can keep this pool of Kubernetes pods instead of rebuilding it.

        That matters because a Kubernetes cluster may have thousands of such pools. A pool with TLS
        is rebuilt, as its certificate files may have changed.
        """
        return (
            isinstance(settings.discover, ServicePort)
            and settings.tls is None
            and self._listener_flags == (meets_tls, takes_connections)
            and (settings is self.settings or settings == self.settings)
        )

    def probe_tls(self, scheme: str | None) -> UpstreamTls | None:
        """Return the TLS settings for health checks; None if they use plain text.

        `scheme` is the health check's option of that name; with None, probes connect as requests
        do.
        """
        if scheme is None:
            return self.tls
        if scheme == "https" and self._probe_tls is None:
            # If the pool itself has no TLS settings, probes do not verify the certificate.
            unverified = PoolTlsSettings.model_validate({"verify": False})
            self._probe_tls = (self.tls or UpstreamTls(unverified, pool=self.name)).for_http1()
        return self._probe_tls if scheme == "https" else None

    def _make_backends(self, old_pool: Pool | None) -> dict[BackendName, Backend]:
        """Return the backends by name, reusing the unchanged ones of `old_pool`."""
        # If the connection settings differ, the old backends' idle connections must not be used.
        connects_alike = old_pool is not None and self._connects_like(old_pool)
        reused = (
            old_pool.reusable_backends(self._backend_settings)
            if old_pool is not None and connects_alike
            else {}
        )
        for settings in self.settings.backends:
            if settings.name in reused and reused[settings.name].is_retired:
                del reused[settings.name]  # It was learned from other nodes, and then retired.
        return {
            b.name: reused.get(b.name) or self._make_backend(self.name, b)
            for b in self._backend_settings
        }

    @property
    def is_in_maintenance(self) -> bool:
        """Whether operators have put every backend into maintenance."""
        states = {backend.admin_state for backend in self.backends.values()}
        return states == {BackendState.MAINTENANCE}

    def pools_sharing_backend(self, backend: BackendName) -> list[Pool]:
        """Return this pool, and its partners that have a backend of this name."""
        return [self, *(partner for partner in self.partners if backend in partner.backends)]

    def backends_in_reserve(self) -> dict[BackendName, str]:
        """Return the backends that are up but get no new sessions from this node, with reasons."""
        # A precedence is the pair of a backend's backup number, and whether it is in another zone.
        active_precedence = self.chooser.balancer.best_precedence
        return {
            settings.name: "in reserve, as a backup"
            if self.backends[settings.name].precedence[0] > active_precedence[0]
            else f"in reserve, as it is in zone {settings.zone}"
            for settings in self._backend_settings
            if self.backends[settings.name].is_ready
            and self.backends[settings.name].precedence > active_precedence
        }

    def queues(self) -> dict[str, QueueCounters]:
        """Return the queue counters of the backends with a connection limit, by `pool/backend`."""
        if self.settings.max_connections is None:
            return {}
        return {
            f"{self.name}/{name}": backend.capacity.counters
            for name, backend in self.backends.items()
            if backend.capacity is not None
        }

    def _connects_like(self, other: Pool) -> bool:
        """Return whether both pools connect to backends in the same way."""
        ours = self.settings
        theirs = other.settings
        if (ours.tls, ours.protocol) != (theirs.tls, theirs.protocol):
            return False
        # Equal settings are not enough: the CA file may have other contents under the same name.
        trusted = [None if pool.tls is None else pool.tls.authorities for pool in (self, other)]
        return trusted[0] == trusted[1]

    def _attach_backends(self) -> None:
        """Give the backends this pool's callbacks and limits, and mark the pool as in use."""
        for settings in self._backend_settings:
            backend = self.backends[settings.name]
            backend.proxy_protocol = settings.proxy_protocol or self.settings.proxy_protocol
            backend.on_share_changed.subscribe(self.chooser.balancer.backends_changed)
            backend.pool = self.name
            backend.on_state.subscribe(self._on_backend_state)
            backend.on_failure.subscribe(self._on_failure)
            backend.share_activity(self._activities.activity_at)
            # This many failures in a row trigger `on_failure`; 0 turns that off.
            backend.failure_threshold = self.settings.health.failures or 0
            backend.set_capacity(
                self.settings.max_connections,
                queue_timeout_s=self.settings.queue_timeout_s,
                reactor=self._reactor,
                limit_sharing=self.limit_sharing,
                redispatchable=self._redispatchable,
                wake_pool=self._wake_queues,
            )
        self.chooser.balancer.has_connection_limit = self.settings.max_connections is not None
        self.chooser.balancer.backends_changed()
        self.chooser.balancer.is_notified_of_changes = True

    def _wake_queues(self) -> None:
        """Offer the free slots of all backends to the queued requests."""
        for backend in self.backends.values():
            if backend.capacity is not None:
                backend.capacity.wake_next()

    def _on_backend_state(self, backend: Backend) -> None:
        self.on_state.notify(backend)

    def _make_chooser(
        self, context: PoolContext, *, has_tls_clients: bool, has_l4_listener: bool
    ) -> BackendChooser[Backend]:
        return BackendChooser(
            self.name,
            rules=self.rules,
            backends=self.backends,
            policy=self._policy,
            table=context.table,
            sealer=self._sealer,
            key_secret=context.key_secret,
            random_bytes=os.urandom,
            clients_may_use_tls=has_tls_clients,
            has_non_http_clients=has_l4_listener,
            hash_by=self.settings.hash_by,
            hashes_keys=self.settings.balance is None,
            old_cookie=_old_cookie(self.settings),
            old_hash=_old_hash(self.settings),
            owner=self._session_owner or _header_key_owner(self.settings),
            find_unknown_backend=self.find,
        )

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Encrypt cookies and hash session keys with these secrets from now on."""
        if self._sealer is not None and cookie_secrets != self._cookie_secrets:
            self._sealer.use_secrets(cookie_secrets)
        self._cookie_secrets = cookie_secrets
        self.chooser.hasher.secret = key_secret

    def init_room_names(self, group: Sequence[PoolSettings], old_pool: Pool | None) -> None:
        """Work out the form in which all shared rules hash room names; see `room_names`.

        `group` has the settings of all pools that share sessions with this one.
        """
        rules = [rule for settings in group for rule in _make_key_rules(settings, ())] or self.rules
        names_before = old_pool.chooser.hasher.room_names if old_pool else None
        self.chooser.hasher.room_names = RoomNames(rules, names_before)

    def merge_room_names(self) -> None:
        """Give a room name the same key under all shared rules; see `room_names`."""
        names = self.chooser.hasher.room_names
        rules = [names.applied_to(rule) for rule in self.rules]
        if rules != self.rules:
            self.rules = rules
            self.chooser.use_rules(rules, has_non_http_clients=self.has_l4_listener)

    def forget_cookies(self) -> None:
        """Clear the cache of decrypted cookies, because the cookie clock has changed."""
        if self._sealer is not None:
            self._sealer.clear_caches()

    def reusable_backends(self, wanted: Iterable[BackendSettings]) -> dict[BackendName, Backend]:
        """Return the backends that can be reused for `wanted`; see `_is_same_backend`."""
        current = {settings.name: settings for settings in self._backend_settings}
        return {
            settings.name: self.backends[settings.name]
            for settings in wanted
            if settings.name in current and _is_same_backend(current[settings.name], settings)
        }

    def _short_cookies_set_before(self, old_pool: Pool | None) -> float:
        """Return the table time until which persistent cookies may have got a shorter ttl."""
        was_persistent = old_pool is not None and persistent_ttl_s([old_pool.settings])
        if not (was_persistent or persistent_ttl_s([self.settings])):
            # A further renewal here would turn a partner's cookie into a session cookie.
            return -math.inf if old_pool is None else old_pool.chooser.renews_cookies_before
        if old_pool is None or old_pool.group != self.group:
            # Earlier settings are not known. Cookies have whole seconds, and subtracting one
            # spares the cookies that this pool is about to set.
            return self._table_now() - 1 if self._persistent_ttl_s else -math.inf
        ttls_s = [rule.ttl_s for rule in self.rules if rule.by is StickyBy.COOKIE]
        if 0 < old_pool._persistent_ttl_s < max([self.group_ttl_s, *ttls_s]):
            return self._table_now()
        return old_pool.chooser.renews_cookies_before

    @property
    def _persistent_ttl_s(self) -> float:
        """The ttl of the persistent cookies that this pool may get; 0 if there are none."""
        return self.group_ttl_s or persistent_ttl_s([self.settings])

    def replace(self, old_pool: Pool | None) -> None:
        """Put this pool in use instead of `old_pool`, and retire the backends that are gone."""
        # For a while, sample exchanges more often, to diagnose faulty sticky rules.
        self.connector.meter.sample_more()
        if old_pool is self:
            return  # The reload has kept this pool; see `can_be_kept`.
        self.chooser.renews_cookies_before = self._short_cookies_set_before(old_pool)
        if old_pool is not None:
            old_pool.on_state.unsubscribe()
        if (
            old_pool is not None
            and self.settings.discover is not None
            and not self._has_early_backend_list
        ):
            # The name may resolve to other backends since this pool was made.
            self.discovered = old_pool.discovered
            self._update_backends(_all_backend_settings(self.settings, self.discovered), old_pool)
            self._copy_departures(old_pool)

        for settings in self._backend_settings:
            self.backends[settings.name].apply_balancing_settings(settings, zone=self.zone)
        # A backend that is configured no longer depends on DNS, even if it was discovered earlier.
        for settings in self.settings.backends:
            if self.backends[settings.name].presence is not DnsPresence.PRESENT:
                self.backends[settings.name].set_presence(DnsPresence.PRESENT)
        self._attach_backends()

        if old_pool is not None:
            # The C fast path picks backends in advance. Undo its unused picks, so that the policy
            # keeps its order.
            old_pool.chooser.balancer.undo_advance_picks()
            old_pool.chooser.balancer.is_notified_of_changes = False
            old_pool.chooser.is_replaced = True
            # This ends the old pool's searches for unknown backends, and wakes their clients.
            old_pool.unknown.abandon()
            self._retire_removed(old_pool.backends.values())
            self._policy.keep_only(self.backends)

    def _copy_departures(self, old_pool: Pool) -> None:
        """Keep discovered backends leaving, even if new connection settings have recreated them."""
        for settings in self._backend_settings[len(self.settings.backends) :]:
            backend = self.backends[settings.name]
            old_backend = old_pool.backends[settings.name]
            if backend is not old_backend and old_backend.presence is DnsPresence.LEAVING:
                backend.set_presence(DnsPresence.LEAVING)
                if old_backend.is_retired:
                    backend.set_healthy(False)  # This retires a backend that is leaving.

    def _retire_removed(self, former: Iterable[Backend]) -> None:
        """Retire those of the `former` backends that are no longer in this pool."""
        for backend in set(former).difference(self.backends.values()):
            backend.retire()
            # Drop the callbacks. Otherwise an old pool would, through its backends, keep all later
            # pools in memory.
            backend.on_share_changed.unsubscribe()
            backend.on_state.unsubscribe()

    def retire(self) -> None:
        """Send no more requests to the pool's backends; exchanges in progress can finish."""
        for backend in self.backends.values():
            backend.retire()
        self.unknown.abandon()

    # Backends that arrive and leave

    @property
    def current_settings(self) -> PoolSettings:
        """The settings, with all backends that the pool has now."""
        return self.settings.model_copy(update={"backends": self._backend_settings})

    def set_discovered(
        self, found: Sequence[BackendSettings], *, returned: Collection[BackendName] = ()
    ) -> list[Backend]:
        """Use the configured backends and those in `found`, and no others; return the new ones.

        Args:
            found: the discovered backends; a configured one with the same name takes precedence.
            returned: backends that had gone and are back; their earlier state is dropped.
        """
        self.discovered = tuple(found)
        return self.set_backends(_all_backend_settings(self.settings, found), returned=returned)

    def set_backends(
        self, listed: Sequence[BackendSettings], *, returned: Collection[BackendName] = ()
    ) -> list[Backend]:
        """Use exactly these backends from now on, in one step; see `set_discovered`."""
        old_backends = set(self.backends.values())
        self._update_backends(listed, returned=returned)
        if self.chooser.balancer.is_notified_of_changes:  # The pool is in use.
            self._retire_removed(old_backends)
            for settings in listed:
                self.backends[settings.name].apply_balancing_settings(settings, zone=self.zone)
            self._attach_backends()
            self._policy.keep_only(self.backends)
        else:
            # Not in use yet: the old pool still needs its backends, and `replace` must not copy
            # its list over this one.
            self._has_early_backend_list = True
        return [backend for backend in self.backends.values() if backend not in old_backends]

    def _update_backends(
        self,
        listed: Sequence[BackendSettings],
        old_pool: Pool | None = None,
        *,
        returned: Collection[BackendName] = (),
    ) -> None:
        """Make `backends` match `listed`, reusing unchanged ones of this pool or of `old_pool`."""
        reused = self.reusable_backends(listed)
        if old_pool is not None and self._connects_like(old_pool):
            reused = {**old_pool.reusable_backends(listed), **reused}
        backends = {
            settings.name: reused[settings.name]
            if settings.name in reused and settings.name not in returned
            else self._make_backend(self.name, settings)
            for settings in listed
        }
        self._backend_settings = tuple(listed)
        self.backends.clear()
        self.backends.update(backends)
        self.unknown.on_found(backends)

    def find(self, name: BackendName, made_at: float) -> Backend | None:
        """Return the backend that a pin names; `made_at` is the pin's time on the table's clock.

        Return an `UnknownBackend` if this node does not know the backend yet, and None if it is
        gone.
        """
        backend = self.backends.get(name)
        if backend is not None and not self._may_have_returned(backend, made_at):
            return backend
        return self._moved_pod(name) or self.unknown.find(name, made_at)

    def _may_have_returned(self, backend: Backend, made_at: float) -> bool:
        """Return whether a pin was made after `backend` went down, so that DNS may know more.

        Another node may have seen a departed backend return, or an SRV target get a new address.
        """
        source = self.settings.discover
        if backend.state is not BackendState.DOWN or isinstance(source, ServicePort):
            return False  # Kubernetes tells all nodes of a change at once.
        uses_srv = source is not None and source.port is None
        is_srv_target = uses_srv and isinstance(backend.address, ResolvedAddress)
        if not (backend.has_departed or is_srv_target):
            return False
        now = self._table_now()
        down_since = now - (time.monotonic() - backend.state_since)
        return self.unknown.first_seen.made_at(made_at, now) > down_since

    def _moved_pod(self, name: BackendName) -> Backend | None:
        """Return the pod `name` if it has moved to another pool of a split; else None.

        Such a pod keeps its sessions. Argo Rollouts hands the canary's pods to the stable Service,
        and then gives the canary's Service the next version of the application. Sessions that
        stayed with the canary's Service would all get that next version.
        """
        own_service = self.settings.discover
        if not isinstance(own_service, ServicePort):
            return None
        for other in self.versions:
            other_service = other.settings.discover
            is_same_namespace = (
                isinstance(other_service, ServicePort)
                and other_service.namespace == own_service.namespace
            )
            if is_same_namespace and name in other.backends and self._connects_like(other):
                return other.backends[name]
        return None


def select_changed_pools(
    pools: Mapping[PoolName, Pool], changed_pools: ChangedPools
) -> Collection[Pool]:
    """Return those of `pools` that may have changed."""
    return (
        pools.values()
        if changed_pools is None
        else [pools[name] for name in changed_pools if name in pools]
    )


def tls_of(name: PoolName, settings: PoolSettings) -> UpstreamTls | None:
    """Return the TLS settings for requests to the backends; None if they use plain text."""
    if settings.tls is None:
        return None
    return UpstreamTls(settings.tls, pool=name, protocol=settings.protocol)


def _all_backend_settings(
    settings: PoolSettings, found: Iterable[BackendSettings]
) -> tuple[BackendSettings, ...]:
    """Return the configured backends, followed by the discovered ones that have other names."""
    names = {backend.name for backend in settings.backends}
    return (*settings.backends, *(backend for backend in found if backend.name not in names))


def _is_same_backend(one: BackendSettings, other: BackendSettings) -> bool:
    """Return whether the settings are equal, apart from the options that steer new sessions.

    This must be fast, as it is called for thousands of backends.
    """
    balancing_options = {
        name: getattr(other, name) for name in ("weight", "zone", "backup", "sticky")
    }
    return one.__dict__ | balancing_options == other.__dict__


def persistent_ttl_s(pools: Iterable[PoolSettings]) -> float:
    """Return the longest ttl of the pools' `cookie` rules; 0 if none of them is `persistent`."""
    rules = [rule for pool in pools for rule in pool.sticky if rule.by is StickyBy.COOKIE]
    return max(rule.ttl_s for rule in rules) if any(rule.persistent for rule in rules) else 0.0


def _make_key_rules(
    settings: PoolSettings, related: Sequence[PoolName], group_ttl_s: float = 0.0
) -> list[KeyRule]:
    """Return the pool's sticky rules; `related` names the pools that may hold its sessions."""
    remote = settings if isinstance(settings, RemotePoolSettings) else None
    return [
        KeyRule(
            by=sticky.by,
            name=sticky.key_name,
            ttl_s=sticky.ttl_s,
            max_age_s=sticky.max_age_s,
            fails_over=sticky.failover,
            is_shared=sticky.shared,
            shared_rules_before=sum(earlier.shared for earlier in settings.sticky[:index]),
            regex=sticky.regex,
            ignores_case=sticky.ignore_case,
            learn=sticky.learn or "",
            jwt_claim=sticky.jwt_claim or "",
            prefixes=sticky.prefix_lengths,
            cookie=CookieOptions(
                persistent=sticky.persistent,
                same_site=sticky.same_site,
                partitioned=sticky.partitioned,
                domain=sticky.domain,
                path=sticky.path,
                secure=sticky.secure,
                shares_name=remote is not None,
                begins_sessions=remote is None or remote.begins_sessions,
                is_in_header=isinstance(sticky, PersistenceSettings) and sticky.is_in_header,
                outlives_pin=isinstance(sticky, PersistenceSettings) and sticky.outlives_pin,
                readers_ttl_s=group_ttl_s if sticky.persistent else 0.0,
            ),
            related_pools=remote.related
            if remote
            else tuple((pool, sticky.key_name) for pool in related),
            old_key_length=settings.old_proxy.key_length if settings.old_proxy else None,
        )
        for index, sticky in enumerate(settings.sticky)
    ]


def _header_key_owner(settings: PoolSettings) -> PoolName | None:
    """Return the name with which a Gateway API route's pool hashes header values; else None.

    The pool's own name changes with its options. A load-balancer cookie carries its session key,
    but the key of a value that a client or a pod has chosen depends on this name.
    """
    has_header_rule = any(rule.by is StickyBy.HEADER for rule in settings.sticky)
    if isinstance(settings, RemotePoolSettings) and has_header_rule:
        return settings.seals_as
    return None


def _old_servers(settings: PoolSettings) -> list[OldServer]:
    """Return the old proxy's servers; if none are listed, they are the pool's own backends."""
    assert settings.old_proxy is not None
    backups = {backend.name for backend in settings.backends if backend.backup}
    addresses = {backend.name: str(backend.address) for backend in settings.backends}
    servers = [
        (server.name, server.cookie, server.weight, server.address)
        for server in settings.old_proxy.servers
    ]
    servers = servers or [(b.name, None, b.weight, None) for b in settings.backends]
    return [
        OldServer(
            name,
            (cookie or name).encode(),
            0 if name in backups else weight,
            address or addresses.get(name, ""),
        )
        for name, cookie, weight, address in servers
    ]


def _old_cookie(settings: PoolSettings) -> OldCookie | None:
    if (old := settings.old_proxy) is None or old.cookie is None:
        return None
    servers = _old_servers(settings)
    return OldCookie(
        old.cookie, servers, part=old.part, is_set=old.set_cookie, attributes=old.attributes
    )


def _old_hash(settings: PoolSettings) -> OldHash | None:
    if (old := settings.old_proxy) is None or old.hash is None:
        return None
    return OldHash(old.hash, _old_servers(settings), maps_ipv4=old.mapped_ipv4, hash_of=old.hash_of)


def _make_cookie_sealer(
    pool: PoolName, cookie: KeyRule | None, context: PoolContext
) -> CookieSealer | None:
    """Return the cipher for the load-balancer cookie of the rule `cookie`; None without one."""
    if cookie is None:
        return None
    return CookieSealer(
        context.cookie_secrets,
        pool=pool,
        name=cookie.name,
        clock=context.cookie_clock,
        related=cookie.related_pools,
    )


def _choose_policy(
    settings: PoolSettings, old_pool: Pool | None, find_offset: FindOffset
) -> Policy:
    """Return the policy of `old_pool` if of the same kind, as it knows which backend is next."""
    # The kind of hashing depends on the number of backends. With discovery, nodes may know
    # different backends for a while, but have to hash alike. So such a pool always counts as large.
    uses_discovery = settings.discover is not None
    backend_count = RENDEZVOUS_BACKENDS_MAX + 1 if uses_discovery else len(settings.backends)
    name = settings.balance or "round-robin"  # By default, the balancer itself hashes the keys.
    policy = policy_named(name, backends=backend_count, find_offset=find_offset)
    if old_pool is not None and type(old_pool._policy) is type(policy):
        return old_pool._policy
    return policy
