"""Discovers a pool's backends from a DNS name, or from the pods of a Kubernetes Service.

Nodes query DNS at different moments, so one node may pin a session to a backend that another node
has not seen yet. These rules make the nodes behave alike:

- The name of a backend depends only on its own DNS record, and not on the rest of the answer,
  because pins refer to backends by name. Only the further ports of a target in the service's
  domain are an exception; see `PoolDiscovery.backends_in`.
- A new backend is probed before it gets new sessions. Sessions that another node has begun there
  are served at once.
- A backend that is missing from an answer is "leaving": it gets no new sessions, but keeps its own
  while it is up, for at most `LEAVING_S`. So a pod that terminates continues to serve, a pod that
  was not ready for a moment loses no session, and a node that learns of it later does no harm.
- A look-up that fails, or finds no backend, changes nothing.
- The lowest priority number of SRV records is used first (RFC 2782): the others are backups.
- A pin to a backend that is not in the answer does not have to move if another node may have had a
  newer answer. The backend's name implies its host or address, so this node looks up just that
  backend (`Discoverer.identify`). The same applies to a backend that is down, if the pin is newer
  than that: the backend may have returned to DNS, or have another address.

Pods need no look-ups, as Kubernetes announces each change; `kubernetes.terminating_pods` has their
rules.

One process of a node does the look-ups (`net.dns.service_records`), and sends the results to the
other processes.

A start or a reload calls `look_up_new` to fill new pools, and then `follow`. Each DNS name gets a
task, `_keep_polling`; changes of pods arrive through `update_pods`.

A bug does not stop discovery: `Contained` and `run_once` report an exception and suppress it, and
`keep_running` also calls the failed function again.
"""

__lazy_modules__ = ["meshlb.net.dns.service_records"]

import math
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field
from functools import partial
from ipaddress import ip_address
from typing import Final, Protocol

import structlog
import trio

from meshlb.config.schema import BackendSettings
from meshlb.config.schema.table import shorten_to_label
from meshlb.config.values.kinds import BackendSource, ServicePort
from meshlb.errors import NameServerError
from meshlb.hooks import LateBound, Notification
from meshlb.model import WEIGHT_MAX, Address, BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.dns.host_names import ONLY_LOOPBACK, ResolvedAddress, is_loopback
from meshlb.net.dns.service_records import DnsAnswer, ServiceAddress, find_host, look_up
from meshlb.net.long_steps import pause_after_step
from meshlb.records import dataclass
from meshlb.upstream.backend import NOT_PROBED, Backend, DnsPresence
from meshlb.upstream.discovery.pod_source import PodSource
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import ChangedPools, Pool

TTL_S_MIN: Final = 1.0
TTL_S_MAX: Final = 60.0
"""The next look-up comes when the TTL has passed, but within these bounds."""

RETRY_S: Final = 2.0
"""The pause after a failed look-up."""

FIRST_ANSWER_S_MAX: Final = 2.0
"""How long a start or a reload waits for the first answer for a name."""

LEAVING_S: Final = 60.0
"""How long a backend that is missing from the answers keeps its sessions, if it is up.

This is twice the grace period that Kubernetes gives a pod that terminates.
"""

DNS_LAG_S: Final = 30.0
"""The margin, on top of the TTL, by which another node's DNS answer may be newer than ours."""

EPHEMERAL_PORT_MIN: Final = 32_768
"""The first port that Linux assigns dynamically; other backends are unlikely to share one."""

IDENTIFY_S_MAX: Final = 1.8
"""The time-out for locating a pin's unknown backend in DNS; a request waits a little longer."""

IDENTIFY_RETRY_S: Final = 0.2
"""The pause before that look-up is repeated, if the name servers have failed."""

STALE_TTL_S_MAX: Final = 600.0
"""The cap on the TTL when `PoolDiscovery.stale_s` is computed."""

DISCOVERED_MAX: Final = 1_024
"""The most backends discovered for one pool. All nodes ignore the same surplus ones."""

PREPARED_PODS_MAX: Final = 500
"""Roughly how many pods are added to new pools before a reload of only some pools is committed.

The commit blocks all clients, so the remaining pools are filled just afterwards, one at a time.
"""

_is_valid_backend_name = re.compile(r"[a-z0-9._-]+").fullmatch
_ends_with_port = re.compile(r"[a-z0-9._-]+-[0-9]{1,5}").fullmatch

log = structlog.get_logger()


def backend_name(service: ServiceAddress, source: BackendSource, domain: str) -> BackendName:
    """Return the name of the backend at `service`, the same on all nodes and for its whole life.

    - For a `dns:` source, it is the IP address, with `-` in place of `:`.
    - For an `srv:` source whose target is in the service's `domain`, as a pod is, it is the first
      label of the target.
    - For other `srv:` targets, it is the whole target and the port, as one machine may have several
      backends.
    """
    if source.port is not None:  # Only a `dns:` source has a port.
        return BackendName(service.ip.replace(":", "-"))
    label, _, parent_domain = service.host.partition(".")
    if parent_domain == domain:
        return BackendName(shorten_to_label(label))
    return _name_with_port(service)


def _name_with_port(service: ServiceAddress | Address) -> BackendName:
    return BackendName(shorten_to_label(f"{service.host}-{service.port}"))


@dataclass(slots=True, eq=False)
class PoolDiscovery:
    """The state of DNS discovery for one pool.

    Attributes:
        name_servers: the name servers that the pool's settings list.
        look_up_now: set to bring the next look-up forward.
        poll_ended: set, and replaced, whenever a look-up has ended, even with a failure.
        answered_at: when the latest successful look-up began, on the stick table's clock; None if
            there was none yet.
        fault: why the latest look-up has failed; empty if it has not.
        stale_s: how much older this node's DNS answer may be than another node's.
        domain: the domain of the service; empty if not known yet.
        common_port: the port of all backends in that domain; 0 if they may have different ones.
        ignored_count: how many backends the latest answer has beyond `DISCOVERED_MAX`.
        leaving: for each backend that is missing from the answers, the time on trio's clock until
            which it keeps its sessions.
        by_port_name: the backends of the latest answer, by the names that consist of their targets
            and ports. A pin may have such a name for a backend that has a short name by now.
    """

    source: BackendSource
    name_servers: tuple[Address, ...]
    cancel_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    look_up_now: trio.Event = field(default_factory=trio.Event)
    poll_ended: trio.Event = field(default_factory=trio.Event)
    answered_at: float | None = None
    fault: str = ""
    stale_s: float = DNS_LAG_S
    domain: str = ""
    common_port: int = 0
    ignored_count: int = 0
    leaving: dict[BackendName, float] = field(default_factory=dict)
    by_port_name: dict[BackendName, BackendSettings] = field(default_factory=dict)

    def matches(self, pool: Pool) -> bool:
        """Return whether `pool` has the same DNS name and name servers."""
        settings = pool.settings
        return (self.source, self.name_servers) == (settings.discover, settings.resolvers)

    def record_answer(self, answer: DnsAnswer, queried_at: float) -> None:
        """Record a DNS answer that lists backends, and the time at which it was requested."""
        self.fault = ""
        self.answered_at = queried_at
        self.domain = answer.domain
        self.stale_s = max(self.stale_s, min(answer.ttl_s, STALE_TTL_S_MAX) + DNS_LAG_S)
        # `common_port` lets this node reach a backend of which it knows only the name. Even if all
        # backends have the same port now, a new one is unlikely to share a dynamic port.
        ports_in_domain = {
            service.port
            for service in answer.services
            if service.host.partition(".")[2] == answer.domain
        }
        port = ports_in_domain.pop() if len(ports_in_domain) == 1 else 0
        self.common_port = port if port < EPHEMERAL_PORT_MIN else 0

    def backends_in(
        self, answer: DnsAnswer, known: Mapping[BackendName, BackendSettings]
    ) -> dict[BackendName, BackendSettings]:
        """Return the settings of the backends in a DNS answer, by name, and update `ignored_count`.

        If two records have the same `backend_name`, the one with the lower priority number gets it,
        then the one with the lower port. A record with another port is named after its whole target
        and its port. `known` holds the backends that were discovered earlier.
        """
        # Without a label such as `_http`, Kubernetes lists all ports of a pod, also for metrics.
        is_one_service = self.source.name.startswith("_")
        first_ports: dict[BackendName, int] = {}
        by_priority: dict[int, list[tuple[BackendName, ServiceAddress]]] = {}
        for service in sorted(answer.services, key=lambda s: (s.priority, s.host, s.port, s.ip)):
            name = backend_name(service, self.source, answer.domain)
            is_further_port = (
                service.port and first_ports.setdefault(name, service.port) != service.port
            )
            if is_further_port and is_one_service:
                name = _name_with_port(service)
            by_priority.setdefault(service.priority, []).append((name, service))

        # The best priority gets backup level 0, which means that its backends are not backups.
        found: dict[BackendName, BackendSettings] = {}
        for backup_level, priority in enumerate(sorted(by_priority)):
            group = self._settings_of(by_priority[priority], known, backup_level)
            found = {**group, **found}

        self.ignored_count = max(0, len(found) - DISCOVERED_MAX)
        ranked = sorted(found.values(), key=lambda settings: (settings.backup, settings.name))
        return {settings.name: settings for settings in ranked[:DISCOVERED_MAX]}

    def _settings_of(
        self,
        services: Sequence[tuple[BackendName, ServiceAddress]],
        known: Mapping[BackendName, BackendSettings],
        backup: int,
    ) -> dict[BackendName, BackendSettings]:
        """Return the settings of the backends that have one SRV priority, by name."""
        weights = [service.weight for _, service in services]
        # Scale the SRV weights so that the highest becomes `WEIGHT_MAX`. A weight of 0 becomes 1
        # below, and should be tiny next to the others (RFC 2782). Without a 0, only scale down.
        scale = WEIGHT_MAX / max([1, *weights])
        if all(weights):
            scale = min(1.0, scale)

        found: dict[BackendName, BackendSettings] = {}
        for name, service in services:
            if _is_valid_backend_name(name) is None or name in found or not service.port:
                continue
            weight = max(1, int(service.weight * scale))
            if service.ip:
                host_port_ip = service.host, service.port, service.ip
                found[name] = _backend_settings(name, *host_port_ip, weight=weight, backup=backup)
            elif name in known:
                # The target could not be resolved just now, so it keeps its known address.
                found[name] = known[name].model_copy(update={"weight": weight, "backup": backup})
        return found


@dataclass(slots=True, eq=False)
class PodDiscovery:
    """The state of discovery for a pool of pods; `PoolDiscovery` explains the attributes."""

    source: ServicePort
    answered_at: float | None = None
    fault: str = ""
    stale_s: float = DNS_LAG_S
    ignored_count: int = 0
    leaving: Collection[BackendName] = ()
    terminating: Collection[BackendName] = ()
    """The pods that are shutting down; they are also `leaving` unless the pool has no others."""


def _backend_settings(
    name: BackendName, host: str, port: int, ip: str, *, weight: int = 1, backup: int = 0
) -> BackendSettings:
    address = ResolvedAddress(host, port, ip)
    return BackendSettings.model_construct(name=name, address=address, weight=weight, backup=backup)


LookUp = Callable[[BackendSource, Sequence[Address]], "Awaitable[DnsAnswer]"]
FindHost = Callable[[str, Sequence[Address]], Awaitable[str]]


async def _look_up(source: BackendSource, servers: Sequence[Address]) -> DnsAnswer:
    return await look_up(source, servers)


async def _find_host(host: str, servers: Sequence[Address]) -> str:
    return await find_host(host, servers)


class DiscoveryPeers(Protocol):
    """What the other nodes contribute to the search for a backend that this node does not know."""

    async def find(self, pool: PoolName, backend: BackendName) -> Address | None:
        """Return the backend's address in the newer configuration of another node, if any."""

    def has_member_behind(self) -> bool:
        """Return whether the wall clock of another node is behind that of this one."""


class NoPeers(DiscoveryPeers):
    """Stands in for them in a node without a cluster."""

    async def find(self, pool: PoolName, backend: BackendName) -> None:
        return None

    def has_member_behind(self) -> bool:
        return False


class Discoverer:
    """Keeps the discovered backends of the pools that are given to `follow` up to date.

    Each DNS name has a task of its own, and one task applies the changes of pods. This class also
    searches for backends that pins name but that this node does not know (`identify`).

    Attributes:
        on_found: called after `on_change` with the pool and its new backends.
        peers: the other nodes of the cluster.
        open_pod_source: returns the source of pods; called only once a pool needs it.
    """

    def __init__(
        self,
        pools: Callable[[], Mapping[PoolName, Pool]],
        on_change: Callable[[Collection[PoolName]], None],
        table_now: Callable[[], float],
        *,
        look_up: LookUp = _look_up,
        find_host: FindHost = _find_host,
    ) -> None:
        """Create a discoverer that follows no pool yet.

        Args:
            pools: returns the pools that are currently in use.
            on_change: called with the names of the pools whose backends have changed.
            table_now: returns the time on the stick table's clock, by which pins are dated.
        """
        self._pools = pools
        self._on_change = on_change
        self.on_found: Notification[Pool, Sequence[Backend]] = Notification()
        self.peers: LateBound[DiscoveryPeers] = LateBound(stand_in=NoPeers())
        self.open_pod_source: LateBound[Callable[[], PodSource]] = LateBound()
        self._pod_discoveries: dict[PoolName, PodDiscovery] = {}
        self._queued_pools: dict[PoolName, None] = {}
        """The pools whose pods may have changed, in the order in which they are updated."""
        self._retrying_pools: set[PoolName] = set()
        """The pools whose update has met an internal error; a task for each tries again."""
        self._pool_queued = trio.Event()
        self._table_now = table_now
        self._look_up = look_up
        self._find_host = find_host
        self._dns_discoveries: dict[PoolName, PoolDiscovery] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Apply changes of pods, and host the tasks that poll DNS, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await keep_running("discovery", self._update_queued_pools)

    async def _update_queued_pools(self) -> None:
        """Update the queued pools of pods one at a time, and let other tasks run in between."""
        while True:
            while self._queued_pools:
                began_at = trio.current_time()
                self._update_next_queued()
                await pause_after_step(began_at)
            await self._pool_queued.wait()
            self._pool_queued = trio.Event()

    def state_of(self, pool: PoolName) -> PoolDiscovery | PodDiscovery | None:
        """Return the state of discovery for a pool; None if it has no `discover`."""
        if (discovery := self._pod_discoveries.get(pool)) is None:
            return self._dns_discoveries.get(pool)
        # Only the pod source knows how old its list is, so refresh these fields now.
        age_s, discovery.fault = self._pod_source.age_and_fault(discovery.source)
        discovery.answered_at = None if age_s is None else self._table_now() - age_s
        return discovery

    def ignored_counts(self) -> dict[PoolName, int]:
        """Return the number of backends beyond `DISCOVERED_MAX`, for each pool that has any."""
        discoveries: dict[PoolName, PoolDiscovery | PodDiscovery] = {
            **self._dns_discoveries,
            **self._pod_discoveries,
        }
        return {
            name: discovery.ignored_count
            for name, discovery in discoveries.items()
            if discovery.ignored_count
        }

    async def look_up_new(self, pools: Collection[Pool], among: ChangedPools = None) -> None:
        """Fill the pools whose DNS name or Service is not followed yet with their first backends.

        The look-ups run in parallel, and the wait for them takes at most `FIRST_ANSWER_S_MAX`. The
        pools are not in use yet. `among` is given if only the pools that it names are changing.
        """
        with trio.move_on_after(FIRST_ANSWER_S_MAX):
            async with trio.open_nursery() as nursery:
                for pool in pools:
                    source = pool.settings.discover
                    discovery = self._dns_discoveries.get(pool.name)
                    if isinstance(source, BackendSource) and not (
                        discovery and discovery.matches(pool)
                    ):
                        nursery.start_soon(run_once, "discovery", self._poll_first, pool, source)
                if new_services := self._new_services(pools):
                    await self._pod_source.wait_for(new_services.values())

        # A change of only some pools must not take long; see `PREPARED_PODS_MAX`.
        pod_budget = math.inf if among is None else PREPARED_PODS_MAX
        for pool, service in self._new_services(pools).items():
            # At start-up the pool is already in use, and `follow` fills it.
            is_in_use = pool.chooser.balancer.is_notified_of_changes
            if not is_in_use and pod_budget > 0:
                with Contained("discovery"):
                    pod_budget -= len(self._apply_pods(pool, PodDiscovery(service)))
                await trio.lowlevel.checkpoint()

    async def _poll_first(self, pool: Pool, source: BackendSource) -> None:
        """Give a new pool the backends of a first DNS look-up, if that succeeds."""
        discovery = PoolDiscovery(source, pool.settings.resolvers)
        try:
            answer = await self._look_up(source, discovery.name_servers)
        except NameServerError:
            return  # The first look-up after `follow` will log it.
        found = _permitted_backends(pool, discovery.backends_in(answer, {}))
        if found:
            for backend in pool.set_discovered(list(found.values())):
                mark_arriving(backend)

    def follow(self, pools: Collection[Pool], among: ChangedPools = None) -> None:
        """Discover backends for `pools` from now on, and stop doing so for other pools.

        If `among` is given, pools that it does not name are not stopped.
        """
        self._follow_pods(pools, among)
        wanted = {
            pool.name: pool for pool in pools if isinstance(pool.settings.discover, BackendSource)
        }
        for name, discovery in list(self._dns_discoveries.items()):
            if among is not None and name not in among:
                continue
            if name not in wanted or not discovery.matches(wanted[name]):
                self._dns_discoveries.pop(name).cancel_scope.cancel()

        assert self._nursery is not None, "`run` comes first"
        for name, pool in wanted.items():
            if name not in self._dns_discoveries:
                assert isinstance(pool.settings.discover, BackendSource)
                discovery = PoolDiscovery(pool.settings.discover, pool.settings.resolvers)
                self._dns_discoveries[name] = discovery
                self._nursery.start_soon(
                    keep_running, "discovery", self._keep_polling, name, discovery
                )
                self.on_found.notify(pool, list(pool.backends.values()))

    # Pods

    @property
    def _pod_source(self) -> PodSource:
        open_pod_source = self.open_pod_source.get()
        return open_pod_source()

    def _new_services(self, pools: Iterable[Pool]) -> dict[Pool, ServicePort]:
        """Return the pools whose pods are not followed yet, each with its Service."""
        return {
            pool: source
            for pool in pools
            if isinstance(source := pool.settings.discover, ServicePort)
            and not (
                pool.name in self._pod_discoveries
                and self._pod_discoveries[pool.name].source == source
            )
        }

    def _follow_pods(self, pools: Collection[Pool], among: ChangedPools) -> None:
        """Do the work of `follow` for the pools whose backends are the pods of a Service."""
        new_discoveries = {
            pool.name: PodDiscovery(source) for pool, source in self._new_services(pools).items()
        }
        if not (new_discoveries or self._pod_discoveries):
            return  # Avoid opening the pod source if no pool needs it.

        wanted = {pool.name for pool in pools if isinstance(pool.settings.discover, ServicePort)}
        for name in set(self._pod_discoveries if among is None else among) - wanted:
            self._pod_discoveries.pop(name, None)
        self._pod_discoveries |= new_discoveries
        # Whole namespaces are watched, so one Service of each is enough.
        sources = {
            discovery.source.namespace: discovery.source
            for discovery in self._pod_discoveries.values()
        }
        self._pod_source.follow(sources.values())

        # Pools with terminating pods are updated too: a change of a pool's protocol recreates its
        # backends, which then have to be marked again.
        to_update = sorted(
            name
            for name in wanted
            if name in new_discoveries or self._pod_discoveries[name].terminating
        )
        # If only some pools change, the new ones are queued instead; see `PREPARED_PODS_MAX`.
        self._update_pod_pools(
            name for name in to_update if among is None or name not in new_discoveries
        )
        if among is not None:
            self._queue_updates(new_discoveries)

    def update_pods(self, services: Collection[tuple[str, str]]) -> None:
        """Apply the current pods of these Services, each given by its namespace and name.

        One pool is updated at once. The others are queued, so that clients are served in between.
        """
        self._queue_updates(
            name
            for name, discovery in self._pod_discoveries.items()
            if (discovery.source.namespace, discovery.source.service) in services
        )
        if self._queued_pools:
            self._update_next_queued()

    def _queue_updates(self, names: Iterable[PoolName]) -> None:
        self._queued_pools |= dict.fromkeys(names)
        self._pool_queued.set()

    def _update_next_queued(self) -> None:
        del self._queued_pools[name := next(iter(self._queued_pools))]
        if name in self._pod_discoveries:
            with Contained("discovery") as update:
                self._update_pod_pools([name])
            if update.has_failed:
                self._retry_pod_update(name)

    def _retry_pod_update(self, name: PoolName) -> None:
        """Update a pool's pods again in a task, after an internal error."""

        async def update() -> None:
            if name in self._pod_discoveries:
                self._apply_pods(self._pools()[name], self._pod_discoveries[name])
                self._report_all_backends(name)
            self._retrying_pools.remove(name)

        if name not in self._retrying_pools and self._nursery is not None:
            self._retrying_pools.add(name)
            self._nursery.start_soon(keep_running, "discovery", update)

    def _report_all_backends(self, name: PoolName) -> None:
        """Report all backends of a pool as new, as an internal error may have hidden a change."""
        pool = self._pools()[name]
        self._on_change({name})
        self.on_found.notify(pool, list(pool.backends.values()))

    def _update_pod_pools(self, names: Iterable[PoolName]) -> None:
        """Bring these pools up to date with their pods, and report the changes."""
        pools = self._pools()
        changed = []
        for name in names:
            pool = pools[name]
            discovery = self._pod_discoveries[name]
            old_snapshot = _snapshot_of(pool)
            with Contained("discovery") as listing:
                new_backends = self._apply_pods(pool, discovery)
            if listing.has_failed:
                self._retry_pod_update(name)
                continue
            if new_backends or old_snapshot != _snapshot_of(pool):
                _log_change(pool, new_backends, discovery.leaving)
                changed.append((pool, new_backends))

        if changed:
            self._on_change({pool.name for pool, _ in changed})
        for pool, new_backends in changed:
            self.on_found.notify(pool, new_backends)

    def _apply_pods(self, pool: Pool, discovery: PodDiscovery) -> list[Backend]:
        """Make the pods of its Service the backends of `pool`; return those that are new."""
        pods = self._pod_source.pods(discovery.source)
        draining_names = {pod.backend_name for pod in pods if pod.is_draining}
        found = _permitted_backends(pool, {pod.backend_name: pod.settings for pod in pods})
        used_names = sorted(list(found)[:DISCOVERED_MAX])
        discovery.ignored_count = len(found) - len(used_names)
        discovery.leaving = draining_names.intersection(used_names)
        discovery.terminating = {pod.backend_name for pod in pods if pod.is_terminating}

        # A retired backend whose pod is not draining has come back, and starts with a fresh state.
        # A backend is retired, and gets no more requests, once it was leaving and has gone down.
        retired_names = {backend.name for backend in pool.backends.values() if backend.is_retired}
        returned_names = retired_names - draining_names
        new_backends = pool.set_discovered(
            [found[name] for name in used_names], returned=returned_names
        )
        # A backend that the configuration lists takes precedence over a pod with the same name.
        for name in set(used_names) - {backend.name for backend in pool.settings.backends}:
            backend = pool.backends[name]
            backend.is_terminating = name in discovery.terminating
            backend.set_presence(
                DnsPresence.LEAVING if name in draining_names else DnsPresence.PRESENT
            )
        return new_backends

    async def _identify_pod(self, pool: Pool, unknown: UnknownBackend, source: ServicePort) -> None:
        """Ask the API server whether a pin's unknown pod exists, and wake the waiting clients."""
        queried_at = self._table_now()
        gone_before = None
        # A time-out of `own_time` does not count the time in which this process is stalled.
        with own_time.move_on_after(IDENTIFY_S_MAX):
            pods = await self._pod_source.fetch(source)
            if pods is not None and any(pod.backend_name == unknown.name for pod in pods):
                # The pod exists, so the watch of the Service will add it in a moment.
                await unknown.decided.wait()
            elif pods is not None:
                gone_before = queried_at
        pool.unknown.end_search(unknown.name, gone_before=gone_before)

    # Polling DNS

    async def _keep_polling(self, name: PoolName, discovery: PoolDiscovery) -> None:
        """Poll a pool's DNS name. After an internal error, `keep_running` calls this again."""
        if discovery.cancel_scope.cancel_called:
            return  # Discovery was stopped while this task was waiting to run.
        if discovery.fault:  # The previous run ended with an internal error.
            self._report_all_backends(name)
        try:
            with trio.CancelScope() as discovery.cancel_scope:
                while True:
                    pause_s = await self._poll(name, discovery)
                    polled_at = trio.current_time()
                    next_poll_at = polled_at + pause_s
                    # Until the next look-up, wake whenever a leaving backend is due for removal.
                    while (now := trio.current_time()) < next_poll_at:
                        self._remove_missing(name, discovery, now)
                        with trio.move_on_at(min([next_poll_at, *discovery.leaving.values()])):
                            await discovery.look_up_now.wait()
                            discovery.look_up_now = trio.Event()
                            # Even look-ups on request are at least `TTL_S_MIN` apart.
                            next_poll_at = min(next_poll_at, polled_at + TTL_S_MIN)
        except Exception:
            discovery.fault = "an internal error"
            raise

    async def _poll(self, name: PoolName, discovery: PoolDiscovery) -> float:
        """Resolve the pool's DNS name and apply the answer; return the time to the next poll."""
        queried_at = self._table_now()
        try:
            answer = await self._look_up(discovery.source, discovery.name_servers)
        except NameServerError as error:
            self._record_failure(name, discovery, str(error))
            return RETRY_S
        pool = self._pools()[name]
        known = {settings.name: settings for settings in pool.discovered}
        listed = discovery.backends_in(answer, known)
        if not (found := _permitted_backends(pool, listed)):
            self._record_failure(
                name, discovery, ONLY_LOOPBACK if listed else "the DNS answer lists no backend"
            )
            return RETRY_S

        if discovery.fault:
            log.info(
                "discovery of a pool's backends works again", pool=name, name=str(discovery.source)
            )
        discovery.record_answer(answer, queried_at)
        self._apply_answer(pool, discovery, found)
        self._signal_poll_ended(discovery)
        return min(max(answer.ttl_s, TTL_S_MIN), TTL_S_MAX)

    def _record_failure(self, name: PoolName, discovery: PoolDiscovery, reason: str) -> None:
        """Record a failed look-up, and log it if the reason has changed. The backends stay."""
        if reason != discovery.fault:
            discovery.fault = reason
            log.warning(
                "discovery of a pool's backends failed; keeping the known ones",
                pool=name,
                name=str(discovery.source),
                reason=reason,
                known=len(self._pools()[name].discovered),
            )
        self._signal_poll_ended(discovery)

    def _signal_poll_ended(self, discovery: PoolDiscovery) -> None:
        discovery.poll_ended.set()
        discovery.poll_ended = trio.Event()

    # Applying answers

    def _apply_answer(
        self, pool: Pool, discovery: PoolDiscovery, found: dict[BackendName, BackendSettings]
    ) -> None:
        """Give `pool` the backends of a DNS answer, and let the missing ones begin to leave."""
        now = trio.current_time()
        previous = {settings.name: settings for settings in pool.discovered}
        if discovery.source.port is None:
            discovery.by_port_name = {_name_with_port(it.address): it for it in found.values()}
            found = found | self._further_ports(pool, discovery, previous.keys() | found.keys())
        for name in previous.keys() - found.keys():
            discovery.leaving.setdefault(name, now + LEAVING_S)
        for name in found.keys() & discovery.leaving.keys():
            del discovery.leaving[name]
        leaving = {name: previous[name] for name in discovery.leaving if name in previous}
        self._set_backends(pool, discovery, {**leaving, **found})

    def _further_ports(
        self, pool: Pool, discovery: PoolDiscovery, names: Iterable[BackendName]
    ) -> dict[BackendName, BackendSettings]:
        """Return the settings for those of `names` that stand for listed further ports of a target.

        A further port takes over its target's short name when the first port disappears. Its old
        name remains a backend for its own sessions. That is a backup, so that the port gets no
        double share, but still serves if an operator has taken the short name out of service.
        """
        ports = {}
        for name in names:
            listed = discovery.by_port_name.get(name)
            if listed is None or listed.address.host.partition(".")[2] != discovery.domain:
                continue
            # `close_backups` would move the sessions of a backup.
            is_backup = listed.name != name and not pool.settings.close_backups
            ports[name] = listed.model_copy(
                update={"name": name, "backup": listed.backup + is_backup}
            )
        return ports

    def _remove_missing(self, name: PoolName, discovery: PoolDiscovery, now: float) -> None:
        """Remove the backends that have been missing for long enough."""
        gone = {gone_name for gone_name, remove_at in discovery.leaving.items() if remove_at <= now}
        if gone:
            for gone_name in gone:
                del discovery.leaving[gone_name]
            pool = self._pools()[name]
            self._set_backends(
                pool,
                discovery,
                {
                    settings.name: settings
                    for settings in pool.discovered
                    if settings.name not in gone
                },
            )

    def _set_backends(
        self,
        pool: Pool,
        discovery: PoolDiscovery,
        found: Mapping[BackendName, BackendSettings],
        *,
        returned: Collection[BackendName] = (),
    ) -> None:
        """Make `found` the discovered backends of `pool`, and report the change if there is one.

        The backends in `returned` start with a fresh state, even if they are leaving.
        """
        old_snapshot = _snapshot_of(pool)
        # A retired backend that is no longer leaving is back in DNS, and starts with a fresh state.
        retired_names = {backend.name for backend in pool.backends.values() if backend.is_retired}
        returned_names = (retired_names - discovery.leaving.keys()).union(returned)
        new_backends = pool.set_discovered(
            [found[name] for name in sorted(found)], returned=returned_names
        )

        # A backend that the configuration lists takes precedence over a discovered one.
        for name in found.keys() - {backend.name for backend in pool.settings.backends}:
            backend = pool.backends[name]
            if name in discovery.leaving:
                backend.set_presence(DnsPresence.LEAVING)
            elif backend in new_backends:
                mark_arriving(backend)
            elif backend.presence is DnsPresence.LEAVING:
                backend.set_presence(DnsPresence.PRESENT)

        if new_backends or _snapshot_of(pool) != old_snapshot:
            _log_change(pool, new_backends, discovery.leaving)
            self._on_change({pool.name})
            self.on_found.notify(pool, new_backends)

    # Pins to backends that are not in the answer

    def identify(self, pool: Pool, unknown: UnknownBackend) -> None:
        """Find out whether the unknown backend that a pin names exists, and tell `pool`.

        The result goes to `pool.unknown.end_search`, now or from a task. Pins that were made up to
        `gone_before`, on the stick table's clock, may then move. None means that it is still
        unknown whether the backend exists.
        """
        if pool.settings.discover is None:
            if isinstance(self.peers.get(), NoPeers) or self._nursery is None:
                # There is no other node to ask, so all pins to this backend may move.
                pool.unknown.end_search(unknown.name, gone_before=math.inf)
            else:
                self._start_search(
                    pool, unknown, partial(self._identify_at_peers, pool.name, unknown.name)
                )
            return

        discovery = self.state_of(pool.name)
        if discovery is None or self._nursery is None:
            pool.unknown.end_search(unknown.name, gone_before=None)
            return
        is_old_name_of_port = (
            isinstance(discovery, PoolDiscovery)
            and unknown.name in discovery.by_port_name
            and unknown.name not in pool.backends
        )
        if discovery.answered_at is not None and not is_old_name_of_port:
            # A pin made before this time cannot come from a newer answer than this node has.
            conclusive_until = discovery.answered_at - discovery.stale_s
            pin_made_at = unknown.pin_made_at
            if self.peers.get().has_member_behind():
                # The new pins of a node whose clock is behind look old, so count a pin as no older
                # than the first time that this node saw the backend's name.
                pin_made_at = max(
                    pin_made_at, pool.unknown.first_seen.time_of(unknown.name, self._table_now())
                )
            if pin_made_at <= conclusive_until:
                pool.unknown.end_search(unknown.name, gone_before=conclusive_until)
                return

        if isinstance(discovery, PodDiscovery):
            self._start_search(
                pool, unknown, partial(self._identify_pod, pool, unknown, discovery.source)
            )
            return
        discovery.look_up_now.set()
        if not (_lacks(pool, unknown.name) or _is_locatable_by_name(unknown.name, discovery)):
            # The backend is listed and down, and no look-up of its name can show more.
            pool.unknown.end_search(unknown.name, gone_before=self._table_now())
            return
        self._start_search(
            pool, unknown, partial(self._identify_in_dns, pool.name, unknown.name, discovery)
        )

    def _start_search(
        self, pool: Pool, unknown: UnknownBackend, job: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `job` in a task. After a bug in it, the clients stop waiting, and their pins stay."""

        async def search() -> None:
            with Contained("discovery"):
                await job()
                return
            # This is reached only if `Contained` has swallowed an exception.
            pool.unknown.end_search(unknown.name, gone_before=None)

        assert self._nursery is not None
        self._nursery.start_soon(keep_running, "discovery", search)

    async def _identify_at_peers(self, pool_name: PoolName, name: BackendName) -> None:
        """Look for the backend `name` at other nodes, which may have a newer configuration.

        If it is found, it is added as a leaving backend. So it serves its pinned sessions, but gets
        no new ones from this node until this node's configuration has it too.
        """
        queried_at = self._table_now()
        address = await self.peers.get().find(pool_name, name)
        pool = self._pools().get(pool_name)
        if pool is None:
            return
        if address is not None and pool.settings.discover is None and _lacks(pool, name):
            settings = BackendSettings.model_construct(name=name, address=address, weight=1)
            others = [known for known in pool.discovered if known.name != name]
            new_backends = pool.set_discovered(
                [*others, settings][-DISCOVERED_MAX:], returned={name}
            )
            for backend in new_backends:
                backend.set_presence(DnsPresence.LEAVING)
            log.info(
                "added a backend from another node's configuration, for existing sessions only",
                pool=pool_name,
                backend=name,
            )
            self._on_change({pool.name})
            self.on_found.notify(pool, new_backends)
        pool.unknown.end_search(name, gone_before=queried_at)

    async def _identify_in_dns(
        self, pool_name: PoolName, name: BackendName, discovery: PoolDiscovery
    ) -> None:
        """Look up one unknown backend in DNS, add it if it exists, and wake its waiting clients."""
        queried_at = self._table_now()
        settings: BackendSettings | None = None
        gone_before: float | None = None
        with own_time.move_on_after(IDENTIFY_S_MAX):
            settings = await self._locate_with_retries(name, discovery)
            gone_before = queried_at

        pool = self._pools().get(pool_name)
        if pool is None or self._dns_discoveries.get(pool_name) is not discovery:
            return  # A reload has removed the pool or changed its discovery in the meantime.
        is_readdressed = settings is not None and any(
            known.address != settings.address and not pool.backends[name].healthy
            for known in pool.discovered
            if known.name == name
        )
        is_new = is_readdressed or _lacks(pool, name)
        if settings and is_new and _permitted_backends(pool, {name: settings}):
            # The backend is treated as leaving until a regular DNS answer lists it.
            discovery.leaving[name] = trio.current_time() + LEAVING_S
            self._set_backends(
                pool,
                discovery,
                {**{known.name: known for known in pool.discovered}, name: settings},
                returned={name},
            )
        pool.unknown.end_search(name, gone_before=gone_before)

    async def _locate_with_retries(
        self, name: BackendName, discovery: PoolDiscovery
    ) -> BackendSettings | None:
        """Return the named backend's settings, or None if it is gone; retries while DNS fails."""
        while True:
            if (listed := discovery.by_port_name.get(name)) is not None and listed.name != name:
                return listed.model_copy(update={"name": name})
            if _is_locatable_by_name(name, discovery):
                try:
                    return await self._locate_by_name(name, discovery)
                except NameServerError:
                    await trio.sleep(IDENTIFY_RETRY_S)
            else:
                # Wait for the pool's next regular look-up. It may list the backend, or reveal the
                # port that all backends use.
                discovery.look_up_now.set()
                await discovery.poll_ended.wait()

    async def _locate_by_name(
        self, name: BackendName, discovery: PoolDiscovery
    ) -> BackendSettings | None:
        """Derive a backend's address from its name, which reverses `backend_name`.

        Returns None if there is no such backend.
        """
        source = discovery.source
        if source.port is not None:  # With a `dns:` source, the name is the IP address.
            ip = name if "." in name else name.replace("-", ":")
            try:
                ip_address(ip)
            except ValueError:
                return None
            return _backend_settings(name, source.name, source.port, ip)

        host, _, port = name.rpartition("-")
        if "." not in name:  # The name is the first label of a host in the service's domain.
            host = f"{name}.{discovery.domain}"
            port = str(discovery.common_port)
        ip = await self._find_host(host, discovery.name_servers)
        return _backend_settings(name, host, int(port), ip) if ip else None


def _lacks(pool: Pool, name: BackendName) -> bool:
    """Return whether `pool` has no backend of this name, or only one that has departed."""
    backend = pool.backends.get(name)
    return backend is None or (backend.presence is DnsPresence.LEAVING and not backend.healthy)


def _permitted_backends(
    pool: Pool, found: dict[BackendName, BackendSettings]
) -> dict[BackendName, BackendSettings]:
    """Return the backends in `found` whose addresses `pool` may use.

    A pool that somebody other than the operator has asked for, as by an Ingress, may use no
    loopback address.
    """
    if pool.settings.allows_loopback:
        return found
    return {
        name: settings
        for name, settings in found.items()
        # An address from DNS has an `ip`; the address of a pod has its IP address as `host`.
        if not is_loopback(getattr(settings.address, "ip", settings.address.host))
    }


def _snapshot_of(pool: Pool) -> object:
    """Return a snapshot of a pool's discovered backends, for detecting changes."""
    return pool.discovered, [backend.presence for backend in pool.backends.values()]


def _log_change(pool: Pool, new: Iterable[Backend], leaving: Iterable[BackendName]) -> None:
    log.info(
        "discovery changed the backends of a pool",
        pool=pool.name,
        new=[backend.name for backend in new],
        leaving=list(leaving),
        count=len(pool.backends),
    )


def mark_arriving(backend: Backend) -> None:
    """Mark a new backend as arriving: its next probe decides whether it gets new sessions."""
    backend.reason = NOT_PROBED
    backend.set_presence(DnsPresence.ARRIVING)


def _is_locatable_by_name(name: BackendName, discovery: PoolDiscovery) -> bool:
    """Return whether a backend's host and port follow from its name; see `backend_name`."""
    if discovery.source.port is not None:  # With a `dns:` source, the name is the IP address.
        return True
    if "." not in name:  # A first label lacks the port, so all backends must share one.
        return bool(discovery.common_port)
    return _ends_with_port(name) is not None
