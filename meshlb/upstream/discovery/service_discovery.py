"""Finds backends that come and go: behind a DNS name, or as the pods of a Kubernetes Service.

Nodes query DNS at different moments, so one may pin a session to a backend that another has not
seen yet. These rules make them behave alike:

- The name of a backend depends only on its own record, whatever else the answer has: pins refer to
  it.
- A new backend is probed before it gets new sessions. Sessions that another node has begun there
  are served at once.
- A backend that is missing in an answer gets no new sessions, and keeps its own while it is up, for
  at most `LEAVING_S`. So a pod that terminates continues to serve, one that was not ready for a
  moment loses no session, and a node that learns of it later does no harm.
- A look-up that fails, or finds no backend, changes nothing.
- The lowest priority number of SRV records is used first (RFC 2782): the others are backups.
- A pin to a backend that is not in the answer does not have to move if another node may have had a
  newer answer. The name of the backend says where it is, so this node looks up only that one
  (`Discoverer.identify`).

Pods need no look-ups, as Kubernetes announces each change; `kubernetes.terminating_pods` has their
rules.

One process of a node does the look-ups (`net.dns.service_records`), and tells the others.

A start or reload calls `look_up_new` to fill new pools, and then `follow`. Each DNS name gets a
task, `_keep_polling`; changes of pods arrive through `update_pods`. `identify` ends in
`pool.unknown.decide`: pins made up to `gone_before` may move, and None means that the backend's
fate is still unknown. That is in *table time*, the clock of the stick table.
"""

import math
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

import structlog
import trio

from meshlb.config.schema import BackendSettings
from meshlb.config.schema.table import shortened
from meshlb.config.values.kinds import BackendSource, ServicePort
from meshlb.errors import NameServerError
from meshlb.model import WEIGHT_MAX, Address, BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.dns.host_names import ONLY_LOOPBACK, ResolvedAddress, is_loopback
from meshlb.net.long_steps import pause_after_step
from meshlb.records import dataclass
from meshlb.upstream.backend import NOT_PROBED, Backend, DnsPresence
from meshlb.upstream.discovery.pod_source import PodSource
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from meshlb.upstream.pool import Among, Pool

if TYPE_CHECKING:
    from meshlb.net.dns.service_records import DnsAnswer, ServiceAddress

TTL_S_MIN: Final = 1.0
TTL_S_MAX: Final = 60.0
"""The next look-up comes when the TTL has passed, but within these bounds."""

RETRY_S: Final = 2.0
"""The pause after a failed look-up."""

FIRST_S_MAX: Final = 2.0
"""How long a start or a reload waits for the first answer for a name."""

LEAVING_S: Final = 60.0
"""How long a backend that is missing in the answers keeps its sessions, if it is up: twice the
grace period that Kubernetes gives a pod that terminates."""

NEWS_S: Final = 30.0
"""Other nodes may have an answer that is newer than this node's by a TTL plus this time."""

FREE_PORT_MIN: Final = 32_768
"""The first port that Linux assigns dynamically; other backends are unlikely to share one."""

IDENTIFY_S_MAX: Final = 1.8
"""The time-out for locating a pin's unknown backend in DNS; a request waits a little longer."""

IDENTIFY_AGAIN_S: Final = 0.2
"""The pause between two such look-ups while name servers fail."""

STALE_S_MAX: Final = 600.0
"""Longer TTLs are treated as this one."""

FOUND_MAX: Final = 1_024
"""The most backends of one name; the others are ignored, and all nodes ignore the same ones."""

PREPARED_PODS_MAX: Final = 500
"""About how many pods are added to new pools before a change of sites is committed, since the
commit blocks all clients. The remaining pools are filled just afterwards, one at a time.
"""

_is_name = re.compile(r"[a-z0-9._-]+").fullmatch
_ends_with_port = re.compile(r"[a-z0-9._-]+-[0-9]{1,5}").fullmatch

log = structlog.get_logger()


def backend_name(service: "ServiceAddress", source: BackendSource, domain: str) -> BackendName:
    """Return the name of the backend at `service`, the same on all nodes and for its whole life.

    - `dns:`: its address, with `-` for `:`.
    - `srv:`, if the target is in the domain of the service, like a pod: its first label.
    - `srv:` otherwise: the whole target and the port, as one machine may have several backends.
    """
    if source.port is not None:
        return BackendName(service.ip.replace(":", "-"))
    label, _, parent = service.host.partition(".")
    return BackendName(shortened(label if parent == domain else f"{service.host}-{service.port}"))


@dataclass(slots=True, eq=False)
class PoolDiscovery:
    """The state of discovery for one pool.

    Attributes:
        answered_at: when the latest answer with backends was asked for, in table time; None if
            there was none yet.
        fault: why the latest look-up has failed; empty if it has not.
        stale_s: how much older than another node's the answer may be.
        domain: the domain of the service; empty if not known yet.
        port: the port of all backends in that domain; 0 if they have different ones.
        left_out: how many backends the latest answer has beyond `FOUND_MAX`.
        leaving: until when missing backends keep their sessions, on trio's clock.
    """

    source: BackendSource
    servers: tuple[Address, ...]
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    look_up_now: trio.Event = field(default_factory=trio.Event)
    answered: trio.Event = field(default_factory=trio.Event)
    answered_at: float | None = None
    fault: str = ""
    stale_s: float = NEWS_S
    domain: str = ""
    port: int = 0
    left_out: int = 0
    leaving: dict[BackendName, float] = field(default_factory=dict)

    def is_of(self, pool: Pool) -> bool:
        """Return whether `pool` has the same DNS name and name servers."""
        settings = pool.settings
        return (self.source, self.servers) == (settings.discover, settings.resolvers)

    def record_answer(self, answer: "DnsAnswer", asked_at: float) -> None:
        """Record an answer that has backends."""
        self.fault = ""
        self.answered_at = asked_at
        self.domain = answer.domain
        self.stale_s = max(self.stale_s, min(answer.ttl_s, STALE_S_MAX) + NEWS_S)
        inside = {s.port for s in answer.services if s.host.partition(".")[2] == answer.domain}
        port = inside.pop() if len(inside) == 1 else 0
        self.port = port if port < FREE_PORT_MIN else 0

    def backends(
        self, answer: "DnsAnswer", known: Mapping[BackendName, BackendSettings]
    ) -> dict[BackendName, BackendSettings]:
        """Return the backends of an answer, by name.

        If two have the same name, the one with the lower priority number is used, then the one with
        the lower port.
        """
        groups: dict[int, list[ServiceAddress]] = {}
        for service in answer.services:
            groups.setdefault(service.priority, []).append(service)
        found: dict[BackendName, BackendSettings] = {}
        for backup, priority in enumerate(sorted(groups)):
            group = self._settings_of(groups[priority], answer.domain, known, backup)
            found = {**group, **found}
        self.left_out = max(0, len(found) - FOUND_MAX)
        first = sorted(found.values(), key=lambda settings: (settings.backup, settings.name))
        return {settings.name: settings for settings in first[:FOUND_MAX]}

    def _settings_of(
        self,
        services: "Sequence[ServiceAddress]",
        domain: str,
        known: Mapping[BackendName, BackendSettings],
        backup: int,
    ) -> dict[BackendName, BackendSettings]:
        """Return the backends of one priority."""
        weights = [service.weight for service in services]
        scale = WEIGHT_MAX / max([1, *weights])
        if all(weights):  # Next to others, a weight of 0 means next to nothing (RFC 2782).
            scale = min(1.0, scale)
        found: dict[BackendName, BackendSettings] = {}
        for service in sorted(services, key=lambda s: (s.host, s.port, s.ip)):
            name = backend_name(service, self.source, domain)
            if _is_name(name) is None or name in found or not service.port:
                continue
            weight = max(1, int(service.weight * scale))
            if service.ip:
                at = service.host, service.port, service.ip
                found[name] = _settings(name, *at, weight=weight, backup=backup)
            elif name in known:
                found[name] = known[name].model_copy(update={"weight": weight, "backup": backup})
        return found


@dataclass(slots=True, eq=False)
class PodDiscovery:
    """The state of discovery for a pool of pods; the attributes are those of `PoolDiscovery`."""

    source: ServicePort
    answered_at: float | None = None
    fault: str = ""
    stale_s: float = NEWS_S
    left_out: int = 0
    leaving: Collection[BackendName] = ()


def _settings(
    name: BackendName, host: str, port: int, ip: str, *, weight: int = 1, backup: int = 0
) -> BackendSettings:
    address = ResolvedAddress(host, port, ip)
    return BackendSettings.model_construct(name=name, address=address, weight=weight, backup=backup)


LookUp = Callable[[BackendSource, Sequence[Address]], "Awaitable[DnsAnswer]"]
FindListed = Callable[[PoolName, BackendName], Awaitable[Address | None]]
FindHost = Callable[[str, Sequence[Address]], Awaitable[str]]


async def _look_up(source: BackendSource, servers: Sequence[Address]) -> "DnsAnswer":
    # Most nodes look up no name, and need not load this module.
    from meshlb.net.dns.service_records import look_up

    return await look_up(source, servers)


async def _find_host(host: str, servers: Sequence[Address]) -> str:
    from meshlb.net.dns.service_records import find_host

    return await find_host(host, servers)


class Discoverer:
    """Looks up the names of the pools that `follow` gives it, with one task for each.

    Attributes:
        on_found: called after `on_change` with the pool and its new backends.
        find_listed: looks for a backend of a pool without a DNS name in the newer configurations of
            other nodes, and returns its address; None if this node has no cluster.
        open_pods: returns the source of pods; called only once a pool needs it.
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
        """Use these parts.

        Args:
            on_change: called with the pools whose backends have changed.
            table_now: the clock that gives pins their time.
        """
        self._pools = pools
        self._on_change = on_change
        self.on_found: Callable[[Pool, Sequence[Backend]], None] = lambda pool, new: None
        self.has_slower_member: Callable[[], bool] = lambda: False
        """Returns whether the wall clock of another node is behind that of this one."""
        self.find_listed: FindListed | None = None
        self.open_pods: Callable[[], PodSource] | None = None
        self._by_pods: dict[PoolName, PodDiscovery] = {}
        self._due: dict[PoolName, None] = {}
        """The pools whose pods may have changed, in the order in which they are updated."""
        self._failed: set[PoolName] = set()
        """The pools whose update has met an internal error; a task for each tries again."""
        self._has_due = trio.Event()
        self._table_now = table_now
        self._look_up = look_up
        self._find_host = find_host
        self._followed: dict[PoolName, PoolDiscovery] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look up until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await keep_running("discovery", self._update_due)

    async def _update_due(self) -> None:
        while True:
            while self._due:
                began_at = trio.current_time()
                self._update_next()
                await pause_after_step(began_at)
            await self._has_due.wait()
            self._has_due = trio.Event()

    def of(self, pool: PoolName) -> PoolDiscovery | PodDiscovery | None:
        """Return the state of discovery for a pool; None if it has no `discover`."""
        if (discovery := self._by_pods.get(pool)) is None:
            return self._followed.get(pool)
        age_s, discovery.fault = self._pods.standing(discovery.source)
        discovery.answered_at = None if age_s is None else self._table_now() - age_s
        return discovery

    def left_out(self) -> dict[PoolName, int]:
        """Return how many backends beyond `FOUND_MAX` are not used, for each pool that has any."""
        known: dict[PoolName, PoolDiscovery | PodDiscovery] = {**self._followed, **self._by_pods}
        return {name: discovery.left_out for name, discovery in known.items() if discovery.left_out}

    async def look_up_new(self, pools: Collection[Pool], among: Among = None) -> None:
        """Look up, at the same time, names that are not followed yet; takes at most `FIRST_S_MAX`.

        The pools are not in use yet; afterwards they have the backends.
        """
        with trio.move_on_after(FIRST_S_MAX):
            async with trio.open_nursery() as nursery:
                for pool in pools:
                    source = pool.settings.discover
                    known = self._followed.get(pool.name)
                    if isinstance(source, BackendSource) and not (known and known.is_of(pool)):
                        nursery.start_soon(run_once, "discovery", self._poll_first, pool, source)
                if new := self._new_services(pools):
                    await self._pods.wait_for(new.values())
        # `among` is set if only some pools change; see `PREPARED_PODS_MAX`.
        room = math.inf if among is None else PREPARED_PODS_MAX
        for pool, service in self._new_services(pools).items():
            # At start-up the pool is already in use, and `follow` fills it.
            if not pool.chooser.balancer.is_notified and room > 0:
                with Contained("discovery"):
                    room -= len(self._list_pods(pool, PodDiscovery(service)))
                await trio.lowlevel.checkpoint()

    async def _poll_first(self, pool: Pool, source: BackendSource) -> None:
        discovery = PoolDiscovery(source, pool.settings.resolvers)
        try:
            answer = await self._look_up(source, discovery.servers)
        except NameServerError:
            return  # The first look-up after `follow` will log it.
        found = _permitted(pool, discovery.backends(answer, {}))
        if found:
            for backend in pool.set_discovered(list(found.values())):
                arrive(backend)

    def follow(self, pools: Collection[Pool], among: Among = None) -> None:
        """Discover backends for `pools` from now on, and stop for other pools named in `among`."""
        self._follow_pods(pools, among)
        wanted = {p.name: p for p in pools if isinstance(p.settings.discover, BackendSource)}
        for name, discovery in list(self._followed.items()):
            if among is not None and name not in among:
                continue
            if name not in wanted or not discovery.is_of(wanted[name]):
                self._followed.pop(name).scope.cancel()
        assert self._nursery is not None, "`run` comes first"
        for name, pool in wanted.items():
            if name not in self._followed:
                assert isinstance(pool.settings.discover, BackendSource)
                discovery = PoolDiscovery(pool.settings.discover, pool.settings.resolvers)
                self._followed[name] = discovery
                self._nursery.start_soon(
                    keep_running, "discovery", self._keep_polling, name, discovery
                )
                self.on_found(pool, list(pool.backends.values()))

    # Pods

    @property
    def _pods(self) -> PodSource:
        assert self.open_pods is not None, "only a node has pools of pods"
        return self.open_pods()

    def _new_services(self, pools: Iterable[Pool]) -> dict[Pool, ServicePort]:
        """Return the pools whose pods are not followed yet, each with its Service."""
        return {
            pool: source
            for pool in pools
            if isinstance(source := pool.settings.discover, ServicePort)
            and not (pool.name in self._by_pods and self._by_pods[pool.name].source == source)
        }

    def _follow_pods(self, pools: Collection[Pool], among: Among) -> None:
        new = {
            pool.name: PodDiscovery(source) for pool, source in self._new_services(pools).items()
        }
        if not (new or self._by_pods):
            return
        wanted = {pool.name for pool in pools if isinstance(pool.settings.discover, ServicePort)}
        for name in set(self._by_pods if among is None else among) - wanted:
            self._by_pods.pop(name, None)
        self._by_pods |= new
        sources = {each.source.namespace: each.source for each in self._by_pods.values()}
        self._pods.follow(sources.values())
        # A change of protocol recreates the backends, so mark the terminating ones again.
        due = sorted(name for name in wanted if name in new or self._by_pods[name].leaving)
        self._update(name for name in due if among is None or name not in new)
        if among is not None:
            self._make_due(new)

    def update_pods(self, services: Collection[tuple[str, str]]) -> None:
        """Apply the current pods of these Services, each given by its namespace and name.

        One pool is updated at once. Clients are served before each further one.
        """
        self._make_due(
            name
            for name, each in self._by_pods.items()
            if (each.source.namespace, each.source.service) in services
        )
        if self._due:
            self._update_next()

    def _make_due(self, names: Iterable[PoolName]) -> None:
        self._due |= dict.fromkeys(names)
        self._has_due.set()

    def _update_next(self) -> None:
        del self._due[name := next(iter(self._due))]
        if name in self._by_pods:
            with Contained("discovery") as update:
                self._update([name])
            if update.has_failed:
                self._retry(name)

    def _retry(self, name: PoolName) -> None:
        """Update a pool's pods again in a task, after an internal error."""

        async def update() -> None:
            if name in self._by_pods:
                self._list_pods(self._pools()[name], self._by_pods[name])
                self._announce(name)
            self._failed.remove(name)

        if name not in self._failed and self._nursery is not None:
            self._failed.add(name)
            self._nursery.start_soon(keep_running, "discovery", update)

    def _announce(self, name: PoolName) -> None:
        """Announce all backends of a pool, since an internal error may have hidden a change."""
        pool = self._pools()[name]
        self._on_change({name})
        self.on_found(pool, list(pool.backends.values()))

    def _update(self, names: Iterable[PoolName]) -> None:
        pools = self._pools()
        changed = []
        for name in names:
            pool, discovery = pools[name], self._by_pods[name]
            before = _standing_of(pool)
            with Contained("discovery") as listing:
                new = self._list_pods(pool, discovery)
            if listing.has_failed:
                self._retry(name)
                continue
            if new or before != _standing_of(pool):
                _log_change(pool, new, discovery.leaving)
                changed.append((pool, new))
        if changed:
            self._on_change({pool.name for pool, _ in changed})
        for pool, new in changed:
            self.on_found(pool, new)

    def _list_pods(self, pool: Pool, discovery: PodDiscovery) -> list[Backend]:
        """Make the pods of its Service the backends of `pool`; return those that are new."""
        pods = self._pods.pods(discovery.source)
        ending = {pod.backend_name for pod in pods if pod.is_draining}
        found = _permitted(pool, {pod.backend_name: pod.settings for pod in pods})
        used = sorted(list(found)[:FOUND_MAX])
        discovery.left_out, discovery.leaving = len(found) - len(used), ending.intersection(used)
        back = {backend.name for backend in pool.backends.values() if backend.is_retired} - ending
        new = pool.set_discovered([found[name] for name in used], returned=back)
        for name in set(used) - {backend.name for backend in pool.settings.backends}:
            backend = pool.backends[name]
            backend.set_presence(DnsPresence.LEAVING if name in ending else DnsPresence.PRESENT)
        return new

    async def _identify_pod(self, pool: Pool, unknown: UnknownBackend, source: ServicePort) -> None:
        """Ask the API server whether the pod exists; if so, the watch will bring it in a moment."""
        asked_at = self._table_now()
        gone_before = None
        with own_time.move_on_after(IDENTIFY_S_MAX):
            pods = await self._pods.fetch(source)
            if pods is not None and any(pod.backend_name == unknown.name for pod in pods):
                await unknown.decided.wait()
            elif pods is not None:
                gone_before = asked_at
        pool.unknown.decide(unknown.name, gone_before=gone_before)
        if (current := self._pools().get(pool.name, pool)) is not pool:  # It was reloaded.
            current.unknown.decide(unknown.name, gone_before=gone_before)

    # Looking up

    async def _keep_polling(self, name: PoolName, discovery: PoolDiscovery) -> None:
        if discovery.scope.cancel_called:
            return
        if discovery.fault:
            self._announce(name)
        try:
            with trio.CancelScope() as discovery.scope:
                while True:
                    pause_s = await self._poll(name, discovery)
                    polled_at = trio.current_time()
                    next_at = polled_at + pause_s
                    while (now := trio.current_time()) < next_at:
                        self._remove_missing(name, discovery, now)
                        with trio.move_on_at(min([next_at, *discovery.leaving.values()])):
                            await discovery.look_up_now.wait()
                            discovery.look_up_now = trio.Event()
                            next_at = min(next_at, polled_at + TTL_S_MIN)
        except Exception:
            discovery.fault = "an internal error"
            raise

    async def _poll(self, name: PoolName, discovery: PoolDiscovery) -> float:
        """Look up once; return the pause until the next time."""
        asked_at = self._table_now()
        try:
            answer = await self._look_up(discovery.source, discovery.servers)
        except NameServerError as error:
            self._fail(name, discovery, str(error))
            return RETRY_S
        pool = self._pools()[name]
        known = {settings.name: settings for settings in pool.found}
        listed = discovery.backends(answer, known)
        if not (found := _permitted(pool, listed)):
            self._fail(
                name, discovery, ONLY_LOOPBACK if listed else "the DNS answer lists no backend"
            )
            return RETRY_S
        if discovery.fault:
            log.info(
                "discovery of a pool's backends works again", pool=name, name=str(discovery.source)
            )
        discovery.record_answer(answer, asked_at)
        self._apply_answer(pool, discovery, found)
        self._answered(discovery)
        return min(max(answer.ttl_s, TTL_S_MIN), TTL_S_MAX)

    def _fail(self, name: PoolName, discovery: PoolDiscovery, reason: str) -> None:
        """Keep the known backends; log each reason once."""
        if reason != discovery.fault:
            discovery.fault = reason
            log.warning(
                "discovery of a pool's backends failed; keeping the known ones",
                pool=name,
                name=str(discovery.source),
                reason=reason,
                known=len(self._pools()[name].found),
            )
        self._answered(discovery)

    def _answered(self, discovery: PoolDiscovery) -> None:
        discovery.answered.set()
        discovery.answered = trio.Event()

    # Applying answers

    def _apply_answer(
        self, pool: Pool, discovery: PoolDiscovery, found: dict[BackendName, BackendSettings]
    ) -> None:
        """Make `pool` use the backends in an answer, and those that are leaving."""
        now = trio.current_time()
        staying = {settings.name: settings for settings in pool.found}
        for name in staying.keys() - found.keys():
            if name not in discovery.leaving:
                discovery.leaving[name] = now + LEAVING_S
        for name in found.keys() & discovery.leaving.keys():
            del discovery.leaving[name]
        leaving = {name: staying[name] for name in discovery.leaving if name in staying}
        self._set_backends(pool, discovery, {**found, **leaving})

    def _remove_missing(self, name: PoolName, discovery: PoolDiscovery, now: float) -> None:
        """Remove the backends that have been missing for long enough."""
        gone = {backend for backend, until in discovery.leaving.items() if until <= now}
        if gone:
            for backend in gone:
                del discovery.leaving[backend]
            pool = self._pools()[name]
            self._set_backends(
                pool, discovery, {s.name: s for s in pool.found if s.name not in gone}
            )

    def _set_backends(
        self, pool: Pool, discovery: PoolDiscovery, found: Mapping[BackendName, BackendSettings]
    ) -> None:
        before = _standing_of(pool)
        gone = {backend.name for backend in pool.backends.values() if backend.is_retired}
        back = gone - discovery.leaving.keys()
        new = pool.set_discovered([found[name] for name in sorted(found)], returned=back)
        for name in found.keys() - {backend.name for backend in pool.settings.backends}:
            backend = pool.backends[name]
            if name in discovery.leaving:
                backend.set_presence(DnsPresence.LEAVING)
            elif backend in new:
                arrive(backend)
            elif backend.presence is DnsPresence.LEAVING:
                backend.set_presence(DnsPresence.PRESENT)
        if new or _standing_of(pool) != before:
            _log_change(pool, new, discovery.leaving)
            self._on_change({pool.name})
            self.on_found(pool, new)

    # Pins to backends that are not in the answer

    def identify(self, pool: Pool, unknown: UnknownBackend) -> None:
        """Find out whether the backend that a pin refers to exists, and tell `pool`."""
        if pool.settings.discover is None:
            if self.find_listed is None or self._nursery is None:
                pool.unknown.decide(unknown.name, gone_before=math.inf)
            else:
                self._search(pool, unknown, partial(self._ask_others, pool.name, unknown.name))
            return
        discovery = self.of(pool.name)
        if discovery is None or self._nursery is None:
            pool.unknown.decide(unknown.name, gone_before=None)
            return
        if discovery.answered_at is not None:
            # A pin made before this time cannot come from a newer answer than this node has.
            known_to_all = discovery.answered_at - discovery.stale_s
            made_at = unknown.made_at
            if self.has_slower_member():  # Its new pins look old.
                made_at = max(made_at, pool.unknown.first_seen.at(unknown.name, self._table_now()))
            if made_at <= known_to_all:
                pool.unknown.decide(unknown.name, gone_before=known_to_all)
                return
        if isinstance(discovery, PodDiscovery):
            self._search(
                pool, unknown, partial(self._identify_pod, pool, unknown, discovery.source)
            )
            return
        discovery.look_up_now.set()
        self._search(pool, unknown, partial(self._identify, pool.name, unknown.name, discovery))

    def _search(
        self, pool: Pool, unknown: UnknownBackend, job: Callable[[], Awaitable[None]]
    ) -> None:
        """Run `job` in a task. If it fails, clients stop waiting, and their pins stay."""

        async def search() -> None:
            with Contained("discovery"):
                await job()
                return
            pool.unknown.decide(unknown.name, gone_before=None)

        assert self._nursery is not None
        self._nursery.start_soon(keep_running, "discovery", search)

    async def _ask_others(self, pool_name: PoolName, name: BackendName) -> None:
        """Look for the backend `name` at other nodes, which may have a newer configuration.

        It gets no new sessions from this node until this node's configuration has it too.
        """
        assert self.find_listed is not None
        asked_at = self._table_now()
        address = await self.find_listed(pool_name, name)
        pool = self._pools().get(pool_name)
        if pool is None:
            return
        if address is not None and pool.settings.discover is None and name not in pool.backends:
            settings = BackendSettings.model_construct(name=name, address=address, weight=1)
            new = pool.set_discovered([*pool.found, settings][-FOUND_MAX:])
            for backend in new:
                backend.set_presence(DnsPresence.LEAVING)
            log.info(
                "added a backend from another node's configuration, for existing sessions only",
                pool=pool_name,
                backend=name,
            )
            self._on_change({pool.name})
            self.on_found(pool, new)
        pool.unknown.decide(name, gone_before=asked_at)

    async def _identify(
        self, pool_name: PoolName, name: BackendName, discovery: PoolDiscovery
    ) -> None:
        """Look up one unknown backend in DNS, add it if it exists, and wake its waiting clients."""
        asked_at = self._table_now()
        settings: BackendSettings | None = None
        gone_before: float | None = None
        with own_time.move_on_after(IDENTIFY_S_MAX):
            settings = await self._locate(name, discovery)
            gone_before = asked_at
        pool = self._pools().get(pool_name)
        if pool is None or self._followed.get(pool_name) is not discovery:
            return
        if settings and name not in pool.backends and _permitted(pool, {name: settings}):
            # It is treated as leaving until an answer has it.
            discovery.leaving[name] = trio.current_time() + LEAVING_S
            self._set_backends(pool, discovery, {**{s.name: s for s in pool.found}, name: settings})
        pool.unknown.decide(name, gone_before=gone_before)

    async def _locate(self, name: BackendName, discovery: PoolDiscovery) -> BackendSettings | None:
        """Return the backend of that name once name servers answer; None if there is none."""
        while True:
            if _says_where(name, discovery):
                try:
                    return await self._find(name, discovery)
                except NameServerError:
                    await trio.sleep(IDENTIFY_AGAIN_S)
            else:
                discovery.look_up_now.set()
                await discovery.answered.wait()

    async def _find(self, name: BackendName, discovery: PoolDiscovery) -> BackendSettings | None:
        """Locate the backend of that name by its name alone; return None if there is none."""
        source = discovery.source
        if source.port is not None:
            ip = name if "." in name else name.replace("-", ":")
            try:
                ip_address(ip)
            except ValueError:
                return None
            return _settings(name, source.name, source.port, ip)
        host, _, port = name.rpartition("-")
        if "." not in name:
            host = f"{name}.{discovery.domain}"
            port = str(discovery.port)
        ip = await self._find_host(host, discovery.servers)
        return _settings(name, host, int(port), ip) if ip else None


def _permitted(
    pool: Pool, found: dict[BackendName, BackendSettings]
) -> dict[BackendName, BackendSettings]:
    """Return the backends in `found` whose addresses `pool` may use."""
    if pool.settings.allows_loopback:
        return found
    return {
        name: each
        for name, each in found.items()
        if not is_loopback(getattr(each.address, "ip", each.address.host))
    }


def _standing_of(pool: Pool) -> object:
    """Return a snapshot of a pool's discovered backends, for detecting changes."""
    return pool.found, [backend.presence for backend in pool.backends.values()]


def _log_change(pool: Pool, new: Iterable[Backend], leaving: Iterable[BackendName]) -> None:
    log.info(
        "discovery changed the backends of a pool",
        pool=pool.name,
        new=[backend.name for backend in new],
        leaving=list(leaving),
        count=len(pool.backends),
    )


def arrive(backend: Backend) -> None:
    """Mark a new backend as arriving: its next probe decides whether it gets new sessions."""
    backend.reason = NOT_PROBED
    backend.set_presence(DnsPresence.ARRIVING)


def _says_where(name: BackendName, discovery: PoolDiscovery) -> bool:
    """Return whether the name of a backend is enough to find it; see `backend_name`."""
    if discovery.source.port is not None:
        return True
    if "." not in name:
        return bool(discovery.port)
    return _ends_with_port(name) is not None
