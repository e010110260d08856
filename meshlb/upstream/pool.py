"""A pool at run time: its backends, its backend chooser and its connector, built from the settings.

Its backends are the configured ones plus those from `discovery.service_discovery`. A reload builds
a new `Pool`, which takes over the balancing policy and the unchanged backends, and with them their
health and idle connections.

That takes two steps, so that a reload can still fail: the constructor leaves the old pool alone,
and `replace` puts the new one in use. Only the pool in use has its balancer notified when a
backend changes, so `Balancer.is_notified` also tells whether a pool is in use.

*Found* backends come from discovery; the *listed* ones are these and the configured ones. A *room*
is a session key that many clients share. `old_proxy` describes a proxy that meshlb replaces.
A pool `meets_tls` if its clients may also come by TLS, which affects the cookies that it sets.
"""

import itertools
import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from meshlb.config.schema import BackendSettings, PoolSettings, PoolTlsSettings
from meshlb.config.schema.pool import FINISH_TIME_S, PersistenceSettings, RemotePoolSettings
from meshlb.config.values.kinds import ServicePort
from meshlb.core.affinity.backend_chooser import BackendChooser
from meshlb.core.affinity.cookie import CookieSealer
from meshlb.core.affinity.old_proxy import OldCookie, OldHash, OldServer
from meshlb.core.affinity.room_gate import RoomGate
from meshlb.core.affinity.room_names import RoomNames
from meshlb.core.affinity.session_key import CookieOptions, KeyRule
from meshlb.core.load.rate_limits import LimitSharing
from meshlb.core.upstream.balancing import HASHED_MAX, FindOffset, Policy, policy_named
from meshlb.counters import QueueCounters
from meshlb.model import BackendName, BackendState, PoolName, StickyBy
from meshlb.net.tls.to_backends import ClientTls
from meshlb.upstream.backend import Backend, DnsPresence
from meshlb.upstream.connections.connector import Connector, PoolContext
from meshlb.upstream.discovery.unknown_backends import UnknownBackend, UnknownBackends
from meshlb.upstream.queueing import Queue

FILES = PoolName("@files")
DASHBOARD = PoolName("@dashboard")
"""The pools that stand for served directories and for the admin API.

No pool in a configuration has such a name.
"""

Listed = tuple[BackendSettings, ...]
MakeBackend = Callable[[PoolName, BackendSettings], Backend]

Among = Collection[PoolName] | None
"""The names of the only pools that may have changed, appeared or gone; None: any pool may."""

FOLLOWED_MAX = 8
"""How many pools of a `sessions_of` group are searched for sessions older than the group."""

_serials = itertools.count()


class PoolNeeds(NamedTuple):
    """What a pool needs of the listeners that use it; thousands of pools need the same."""

    shortest_timeout_s: float
    shortest_ttl_s: float
    cookie_name: str | None
    app_cookies: tuple[bytes, ...]
    reads_soap: bool


def _know_all(pool: "Pool", unknown: UnknownBackend) -> None:
    """Treat every unknown backend as gone."""
    pool.unknown.decide(unknown.name, gone_before=math.inf)


class Pool:
    """Backends that serve the same application.

    Attributes:
        serial: tells it from earlier and later pools of the same name.
        backends: by name; those of the configuration come first, in its order. Changes in place.
        found: the settings of the backends found by the pool's DNS name.
        unknown: backends that other nodes may know already.
        tls: the TLS settings for backends; None if connections to them are in plain text.
        cookie_name: the name of the load-balancer cookie; None if no rule sets one.
        side: returns the processes that share `max_connections`: all of the cluster, or those on
            this side of a partition.
        zone: the zone of this node.
        has_tcp_clients: whether a listener other than a UDP one names the pool.
        versions: all pools of the splits that include this pool, such as stable and canary.
        partners: the other pools with which it shares its sessions, by `sessions_of`.
        on_state: called with a backend after each probe and each change of its state.
    """

    zone: str | None = None
    has_tcp_clients: bool = False
    versions: "Sequence[Pool]" = ()
    partners: "Sequence[Pool]" = ()

    def __init__(
        self,
        name: PoolName,
        settings: PoolSettings,
        context: PoolContext,
        *,
        on_failure: Callable[[Backend], None],
        make_backend: MakeBackend = lambda pool, settings: Backend(settings),
        identify: "Callable[[Pool, UnknownBackend], None]" = _know_all,
        meets_tls: bool = False,
        takes_connections: bool = False,
        group: Sequence[PoolName] = (),
        before: "Pool | None" = None,
        tls: ClientTls | None = None,
    ) -> None:
        """Build a pool; nothing changes for `before` until `replace` is called.

        Args:
            name: the name of the pool, which is part of every session key.
            settings: from the configuration; raises `ConfigError` if its certificates are unusable.
            on_failure: called with a backend, or an endpoint of one, that cannot be reached.
            make_backend: creates the backends that `before` does not have.
            identify: called with a backend that other nodes may know already; see `unknown`.
            meets_tls: whether clients may use TLS, to a listener or to a proxy in front.
            takes_connections: whether a TCP or UDP listener uses the pool too.
            group: the pools that share sessions with this one; see `Settings.session_groups`.
            before: the current pool of this name; both share the backends that stay.
            tls: the result of `tls_of`, if a thread has read the files already.
        """
        self.name = name
        self.serial = next(_serials)
        self.settings = settings
        self.tls = tls or tls_of(name, settings)
        self._made_for = meets_tls, takes_connections
        self._probe_tls: ClientTls | None = None
        self._make = make_backend
        self._on_failure = on_failure
        self.side: Callable[[], LimitSharing] = LimitSharing
        self.unknown = UnknownBackends(partial(identify, self), context.table_now)
        self.on_state: Callable[[Backend], None] | None = None
        self._is_led = False  # Whether `set_backends` ran before `replace`, which keeps its list.
        self._redispatchable = Queue()  # The queued requests that any backend may serve.
        self._reactor = context.reactor
        self.found: Listed = before.found if before and settings.discover else ()
        self._listed = _listed(settings, self.found)
        self.backends = self._backends(before)
        self.group = group
        self._owner = group[0] if group else None
        related = list(dict.fromkeys((*group[:FOLLOWED_MAX], name))) if group else []
        self.rules = _rules(settings, related)
        sealed = next((rule for rule in self.rules if rule.by is StickyBy.COOKIE), None)
        self.cookie_name = None if sealed is None or sealed.cookie.is_in_header else sealed.name
        self._cookie_secrets = context.cookie_secrets
        seals_as = settings.seals_as if isinstance(settings, RemotePoolSettings) else self._owner
        self._sealer = _sealer(seals_as or name, sealed, context)
        self._policy: Policy = _policy(settings, before, context.find_offset)
        self.chooser = self._chooser(
            context, meets_tls=meets_tls, takes_connections=takes_connections
        )
        save_times_s = [rule.save_time_s for rule in settings.sticky if rule.shared]
        self.chooser.gate = RoomGate(max([0.0, *save_times_s]))
        self.connector: Connector = self._connector(context, before)
        self.needs = self._needs(settings)

    def _needs(self, settings: PoolSettings) -> PoolNeeds:
        return PoolNeeds(
            min(settings.response_timeout_s, settings.stream_timeout_s or math.inf),
            min((rule.ttl_s for rule in self.rules), default=math.inf),
            self.cookie_name,
            tuple(rule.token for rule in self.rules if rule.by is StickyBy.APP_COOKIE),
            bool(self.chooser.issued_keys.soap_names),
        )

    def _connector(self, context: PoolContext, before: "Pool | None") -> Connector:
        """Return a new connector, which continues the counts of `before` if both are sticky."""
        meter = before.connector.meter if before and before.rules and self.rules else None
        return Connector(
            self.name, self.settings, context, chooser=self.chooser, tls=self.tls, meter=meter
        )

    @property
    def has_rooms(self) -> bool:
        """Whether a sticky rule is `shared`, so that several clients use one session key."""
        return any(rule.is_shared for rule in self.rules)

    @property
    def finish_time_s(self) -> float:
        """How long a write may stay at the backend that its room has left."""
        times = (rule.finish_time_s for rule in self.settings.sticky if rule.shared)
        return max(times, default=FINISH_TIME_S)

    @property
    def takes_connections(self) -> bool:
        """Whether a TCP or UDP listener uses the pool."""
        return self._made_for[1]

    def is_like(self, settings: PoolSettings, *, meets_tls: bool, takes_connections: bool) -> bool:
        """Return whether a reload can keep this pool of pods, instead of building a new one.

        A cluster has thousands of such pools. A pool with TLS cannot stay, as its files may have
        changed.
        """
        return (
            isinstance(settings.discover, ServicePort)
            and settings.tls is None
            and self._made_for == (meets_tls, takes_connections)
            and (settings is self.settings or settings == self.settings)
        )

    def probe_tls(self, scheme: str | None) -> ClientTls | None:
        """Return the TLS settings for probes, which may differ; see `scheme` of health checks."""
        if scheme is None:
            return self.tls
        if scheme == "https" and self._probe_tls is None:
            unverified = PoolTlsSettings.model_validate({"verify": False})
            self._probe_tls = (self.tls or ClientTls(unverified, pool=self.name)).for_http1()
        return self._probe_tls if scheme == "https" else None

    def _backends(self, before: "Pool | None") -> dict[BackendName, Backend]:
        # If these settings differ, the idle connections of the old backends must not be used.
        stays = before is not None and self._connects_as(before)
        kept = before.staying(self._listed) if before is not None and stays else {}
        for settings in self.settings.backends:
            if settings.name in kept and kept[settings.name].is_retired:
                del kept[settings.name]  # It was learned from other nodes, and then retired.
        return {b.name: kept.get(b.name) or self._make(self.name, b) for b in self._listed}

    @property
    def is_in_maintenance(self) -> bool:
        """Whether operators have put every backend into maintenance."""
        states = {backend.admin_state for backend in self.backends.values()}
        return states == {BackendState.MAINTENANCE}

    def sharing(self, backend: BackendName) -> "list[Pool]":
        """Return this pool, and its partners that have a backend of this name."""
        return [self, *(each for each in self.partners if backend in each.backends)]

    def reserve(self) -> dict[BackendName, str]:
        """Return the backends that are up but get no new sessions of this node, with reasons."""
        first = self.chooser.balancer.first
        return {
            settings.name: "in reserve, as a backup"
            if self.backends[settings.name].precedence[0] > first[0]
            else f"in reserve, as it is in zone {settings.zone}"
            for settings in self._listed
            if self.backends[settings.name].is_ready
            and self.backends[settings.name].precedence > first
        }

    def queues(self) -> dict[str, QueueCounters]:
        """Return the queues, by `pool/backend`, of backends whose connections are limited."""
        if self.settings.max_connections is None:
            return {}
        return {
            f"{self.name}/{name}": backend.capacity.counters
            for name, backend in self.backends.items()
            if backend.capacity is not None
        }

    def _connects_as(self, other: "Pool") -> bool:
        """Return whether both pools connect to backends in the same way."""
        one = self.settings
        two = other.settings
        if (one.tls, one.protocol) != (two.tls, two.protocol):
            return False
        # The file may contain other CAs under the same name.
        trusted = [None if each.tls is None else each.tls.authorities for each in (self, other)]
        return trusted[0] == trusted[1]

    def _watch_backends(self) -> None:
        """Give the backends this pool's callbacks and limits, and mark the pool as in use."""
        for settings in self._listed:
            backend = self.backends[settings.name]
            backend.proxy_protocol = settings.proxy_protocol or self.settings.proxy_protocol
            backend.on_share = self.chooser.balancer.backends_changed
            backend.pool = self.name
            backend.on_state = self._note_state
            backend.on_failure = self._on_failure
            # This many failures in a row trigger `on_failure`; 0 turns that off.
            backend.failure_threshold = self.settings.health.failures or 0
            backend.set_capacity(
                self.settings.max_connections,
                wait_s=self.settings.queue_timeout_s,
                reactor=self._reactor,
                side=self.side,
                redispatchable=self._redispatchable,
            )
        self.chooser.balancer.may_wait = self.settings.max_connections is not None
        self.chooser.balancer.backends_changed()
        self.chooser.balancer.is_notified = True

    def _note_state(self, backend: Backend) -> None:
        if self.on_state is not None:
            self.on_state(backend)

    def _chooser(
        self, context: PoolContext, *, meets_tls: bool, takes_connections: bool
    ) -> BackendChooser[Backend]:
        return BackendChooser(
            self.name,
            rules=self.rules,
            backends=self.backends,
            policy=self._policy,
            table=context.table,
            sealer=self._sealer,
            key_secret=context.key_secret,
            draw=os.urandom,
            meets_tls=meets_tls,
            takes_connections=takes_connections,
            hash_by=self.settings.hash_by,
            old_cookie=_old_cookie(self.settings),
            old_hash=_old_hash(self.settings),
            owner=self._owner,
            find_unknown=self.find,
        )

    def use_secrets(self, *, cookie_secrets: tuple[bytes, ...], key_secret: bytes) -> None:
        """Encrypt, decrypt and hash with other secrets from now on; see `__init__`."""
        if self._sealer is not None and cookie_secrets != self._cookie_secrets:
            self._sealer.use(cookie_secrets)
        self._cookie_secrets = cookie_secrets
        self.chooser.hasher.secret = key_secret

    def name_rooms(self, group: Sequence[PoolSettings], before: "Pool | None") -> None:
        """Find the common form of room names; `group` has all pools that share sessions."""
        rules = [rule for each in group for rule in _rules(each, ())] or self.rules
        names_before = before.chooser.hasher.room_names if before else None
        self.chooser.hasher.room_names = RoomNames(rules, names_before)

    def merge_names(self, *, merges: bool) -> None:
        """Begin or cease to give equal names under all shared rules one key; see `room_names`."""
        names = self.chooser.hasher.room_names
        rules = [names.applied_to(rule, merges=merges) for rule in self.rules]
        if rules != self.rules:
            self.rules = rules
            self.chooser.use_rules(rules, takes_connections=self.takes_connections)

    def forget_cookies(self) -> None:
        """Clear the cache of decrypted cookies, because the cookie clock has changed."""
        if self._sealer is not None:
            self._sealer.forget()

    def staying(self, wanted: Iterable[BackendSettings]) -> dict[BackendName, Backend]:
        """Return the backends of this pool whose settings are in `wanted`; see `_is_same`."""
        known = {settings.name: settings for settings in self._listed}
        return {
            settings.name: self.backends[settings.name]
            for settings in wanted
            if settings.name in known and _is_same(known[settings.name], settings)
        }

    def replace(self, before: "Pool | None") -> None:
        """Take the place of `before`, whose backends retire unless this pool has them too."""
        self.connector.meter.sample_more()
        if before is self:
            return
        if before is not None:
            before.on_state = None
        if before is not None and self.settings.discover is not None and not self._is_led:
            # The name may resolve to other backends since this pool was made.
            self.found = before.found
            self._list(_listed(self.settings, self.found), before)
        for settings in self._listed:
            self.backends[settings.name].apply_ranking(settings, zone=self.zone)
        for settings in self.settings.backends:
            if self.backends[settings.name].presence is not DnsPresence.PRESENT:
                self.backends[settings.name].set_presence(DnsPresence.PRESENT)
        self._watch_backends()
        if before is not None:
            before.chooser.balancer.take_back_picks()
            before.chooser.balancer.is_notified = False
            before.chooser.is_replaced = True
            self._dismiss(before.backends.values())
            self._policy.keep_only(self.backends)

    def _dismiss(self, former: Iterable[Backend]) -> None:
        """Retire those of the `former` backends that are no longer in this pool."""
        for backend in set(former).difference(self.backends.values()):
            backend.retire()
            # Otherwise an old pool would keep, through its backends, all pools that came after it.
            backend.on_share, backend.on_state = lambda: None, lambda backend: None

    def retire(self) -> None:
        """Begin nothing new at these backends; exchanges in progress can finish."""
        for backend in self.backends.values():
            backend.retire()

    # Backends that arrive and leave

    @property
    def settings_now(self) -> PoolSettings:
        """The settings, with all backends that the pool has now."""
        return self.settings.model_copy(update={"backends": self._listed})

    def set_discovered(
        self, found: Sequence[BackendSettings], *, returned: Collection[BackendName] = ()
    ) -> list[Backend]:
        """Use the configured backends and these, and no others; return those that are new.

        Args:
            found: the discovered backends; a configured one with the same name takes precedence.
            returned: backends that had gone and are back; their earlier state is dropped.
        """
        self.found = tuple(found)
        return self.set_backends(_listed(self.settings, found), returned=returned)

    def set_backends(
        self, listed: Sequence[BackendSettings], *, returned: Collection[BackendName] = ()
    ) -> list[Backend]:
        """Use exactly these backends from now on, in one step; see `set_discovered`."""
        before = set(self.backends.values())
        self._list(listed, returned=returned)
        if self.chooser.balancer.is_notified:
            self._dismiss(before)
            for settings in listed:
                self.backends[settings.name].apply_ranking(settings, zone=self.zone)
            self._watch_backends()
            self._policy.keep_only(self.backends)
        else:
            # Not in use yet: the old pool still needs its backends, and `replace` must not copy
            # its list over this one.
            self._is_led = True
        return [backend for backend in self.backends.values() if backend not in before]

    def _list(
        self,
        listed: Sequence[BackendSettings],
        before: "Pool | None" = None,
        *,
        returned: Collection[BackendName] = (),
    ) -> None:
        """Make `backends` match `listed`, reusing unchanged ones of this pool or of `before`."""
        kept = self.staying(listed)
        if before is not None and self._connects_as(before):
            kept = {**before.staying(listed), **kept}
        backends = {
            settings.name: kept[settings.name]
            if settings.name in kept and settings.name not in returned
            else self._make(self.name, settings)
            for settings in listed
        }
        self._listed = tuple(listed)
        self.backends.clear()
        self.backends.update(backends)
        self.unknown.found(backends)

    def find(self, name: BackendName, made_at: float) -> Backend | None:
        """Return the backend that a pin refers to, which was made at `made_at`, in table time.

        Return an `UnknownBackend` if this node does not know it yet, and None if it is gone.
        """
        return self.backends.get(name) or self._moved_pod(name) or self.unknown.find(name, made_at)

    def _moved_pod(self, name: BackendName) -> Backend | None:
        """Return a pod that the Service of another version now selects; it keeps its sessions.

        Argo Rollouts hands the canary's pods to the stable Service, and then gives the canary's
        Service the next version. Sessions that stayed with the Service would all get that one.
        """
        own = self.settings.discover
        if not isinstance(own, ServicePort):
            return None
        for other in self.versions:
            there = other.settings.discover
            is_near = isinstance(there, ServicePort) and there.namespace == own.namespace
            if is_near and name in other.backends and self._connects_as(other):
                return other.backends[name]
        return None


def pools_among(pools: Mapping[PoolName, Pool], among: Among) -> Collection[Pool]:
    """Return those of `pools` that may have changed."""
    return pools.values() if among is None else [pools[name] for name in among if name in pools]


def tls_of(name: PoolName, settings: PoolSettings) -> ClientTls | None:
    """Return the TLS settings for requests to the backends; None if they use plain text."""
    if settings.tls is None:
        return None
    return ClientTls(settings.tls, pool=name, protocol=settings.protocol)


def _listed(
    settings: PoolSettings, found: Iterable[BackendSettings]
) -> tuple[BackendSettings, ...]:
    names = {backend.name for backend in settings.backends}
    return (*settings.backends, *(backend for backend in found if backend.name not in names))


def _is_same(one: BackendSettings, other: BackendSettings) -> bool:
    """Return whether only ranking options differ. It must be fast, for thousands of backends."""
    ranks = {name: getattr(other, name) for name in ("weight", "zone", "backup", "sticky")}
    return one.__dict__ | ranks == other.__dict__


def _rules(settings: PoolSettings, related: Sequence[PoolName]) -> list[KeyRule]:
    remote = settings if isinstance(settings, RemotePoolSettings) else None
    return [
        KeyRule(
            by=s.by,
            name=s.key_name,
            ttl_s=s.ttl_s,
            max_age_s=s.max_age_s,
            is_shared=s.shared,
            shared_before=sum(each.shared for each in settings.sticky[:number]),
            regex=s.regex,
            ignores_case=s.ignore_case,
            learn=s.learn or "",
            prefixes=s.prefixes,
            cookie=CookieOptions(
                persistent=s.persistent,
                same_site=s.same_site,
                partitioned=s.partitioned,
                domain=s.domain,
                path=s.path,
                secure=s.secure,
                shares_name=remote is not None,
                begins_sessions=remote is None or remote.begins_sessions,
                is_in_header=isinstance(s, PersistenceSettings) and s.is_in_header,
                outlives_pin=isinstance(s, PersistenceSettings) and s.outlives_pin,
            ),
            related=remote.related if remote else tuple((pool, s.key_name) for pool in related),
            old_key_length=settings.old_proxy.key_length if settings.old_proxy else None,
        )
        for number, s in enumerate(settings.sticky)
    ]


def _old_servers(settings: PoolSettings) -> list[OldServer]:
    assert settings.old_proxy is not None
    backups = {each.name for each in settings.backends if each.backup}
    addresses = {each.name: str(each.address) for each in settings.backends}
    listed = [(s.name, s.cookie, s.weight, s.address) for s in settings.old_proxy.servers]
    listed = listed or [(b.name, None, b.weight, None) for b in settings.backends]
    return [
        OldServer(
            name,
            (cookie or name).encode(),
            0 if name in backups else weight,
            address or addresses.get(name, ""),
        )
        for name, cookie, weight, address in listed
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


def _sealer(pool: PoolName, cookie: KeyRule | None, context: PoolContext) -> CookieSealer | None:
    if cookie is None:
        return None
    return CookieSealer(
        context.cookie_secrets,
        pool=pool,
        name=cookie.name,
        clock=context.cookie_clock,
        related=cookie.related,
    )


def _policy(settings: PoolSettings, before: Pool | None, find_offset: FindOffset) -> Policy:
    """Return the policy of `before` if of the same kind, as it knows which backend is next."""
    # All nodes have to choose alike, even while they do not know the same backends.
    is_open = settings.discover is not None
    count = HASHED_MAX + 1 if is_open else len(settings.backends)
    policy = policy_named(settings.balance, backends=count, find_offset=find_offset)
    if before is not None and type(before._policy) is type(policy):
        return before._policy
    return policy
