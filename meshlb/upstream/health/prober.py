"""Active health checks: regular probes that find out whether each backend can serve.

`Prober` schedules them, `probe` runs one, and `core.upstream.rise_fall` counts the results.

A probe connects as requests do and reads the response with the same parser, so it finds what a new
client would find. Its rules:

- The first probe alone decides: a backend that is dead at the start is down at once. An upgrade is
  not a start: the next process continues with the counts and the timers of this one.
- When a request fails to connect, the next probe is brought forward. Such early probes alone do not
  take down a backend that may just be restarting: see `_Watch.is_too_early`.
- A backend that has failed too many requests in a row is in cooldown for `health.rest`: it is down,
  and is not probed either. The first probe after that decides alone.
- A probe that gets the `drain_status` has passed. One probe begins that drain, and one ends it.
- Few probes begin at a time, and probes leave descriptors to clients. A probe that has to wait for
  its turn is late, but its time-out begins only then. Once a probe merely waits for its backend,
  the next one may begin, so a backend that hangs does not delay others.
- A UDP probe whose silence proves nothing is repeated, and not counted: see `silent_probe`.
- A time-out measures the backend and not this node: see `net.own_time`.

A *target* is a backend, or one address of its host name. `follow` gives each a `_Watch`, and `run`
starts a task for it. That task, `_keep_probing`, pauses, calls `_probe`, and passes the result to
`_record`. A result (`reason`, `fault`) is a text that is empty if the probe has passed. In a
*panic*, as in Envoy, so few targets pass that failing ones are kept up. A *standby* is down only
because of its role, like a database replica, and has a second check.
"""

import math
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import field, replace
from functools import partial
from typing import Final, NamedTuple, Protocol

import structlog
import trio

from meshlb.config.schema import HealthSettings
from meshlb.config.values.kinds import ServicePort
from meshlb.core.protocols import mysql
from meshlb.core.protocols.proxy_protocol import AddressPair, ProxyVersion, write_own_header
from meshlb.core.upstream.rise_fall import Health
from meshlb.errors import UpstreamError
from meshlb.model import Address, BackendState, PoolName, UnixAddress
from meshlb.net import own_time
from meshlb.net.containment import keep_running, run_once
from meshlb.net.descriptors import left_to_probes
from meshlb.net.sockets.connecting import connect_failure, describe_address, status_of
from meshlb.net.sockets.tcp import describe
from meshlb.net.sockets.udp import connect_udp
from meshlb.net.tls.to_backends import ClientTls, connect
from meshlb.records import dataclass
from meshlb.upstream.backend import ASKS_FOR_DRAIN, NOT_PROBED, Backend, Endpoint, probe_targets
from meshlb.upstream.discovery.service_discovery import arrive
from meshlb.upstream.health.conversation import Conversation
from meshlb.upstream.health.expectations import check_for_standbys
from meshlb.upstream.health.http1_probe import probe_page
from meshlb.upstream.health.http2_probe import check_health, get_page
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.health.panic import IN_PANIC, VALID_S_PER_BACKEND, has_failed, kept_by_panic
from meshlb.upstream.health.silent_probe import SilentProbe
from meshlb.upstream.health.udp_port import UdpPort
from meshlb.upstream.pool import Among, Pool

JITTER_FRACTION: Final = 0.1
"""The part by which intervals vary, so that the probes of many nodes do not coincide."""

BEGINNING_MAX: Final = 32
"""How many probes may begin at a time; more would delay the event loop.

Others wait for their turn, and that wait is not held against any backend.
"""

FEW_MAX: Final = 8
"""While fewer probes than this are running, a new one starts without queueing. A node with so few
backends also aligns their probes, so that it wakes only once.
"""

CHANGES_PER_TURN: Final = 50
"""How many backends start or stop being probed before other tasks get their turn: a reload may
change thousands."""

BEGINNING_S_MAX: Final = 0.1
"""After this long, a probe counts as merely waiting for its backend, and the next may begin."""

POD_INTERVAL_S: Final = 60.0
"""The interval of connect-only probes of a healthy pod. It is long because Kubernetes probes pods
too, and a cluster has thousands.
"""

POD_PAUSE_S: Final = 0.2
"""The average time between probes of any two such pods, at least; with hundreds of pods each is
probed less often. Nothing waits for their first probe, as Kubernetes says that they are ready."""

RETRY_S_MAX: Final = 1.0
"""The longest pause after a probe that was skipped for lack of descriptors, or proved nothing."""

LATELY_S: Final = 10.0
"""How long a failed probe keeps a backend suspect: on a lossy link, many probes still pass."""

PROOF_S_MAX: Final = 3.0
"""A probe that another node waits for is brought forward if it is due later than this."""

LAPSES_MAX: Final = 4
LAPSES_S: Final = 300.0
"""A backend with `LAPSES_MAX` lapses in `LAPSES_S` is unstable, as in a crash loop; deployments
cause fewer. A *lapse* is a run of failed probes too short to take it down. Time-outs are not
counted, because a lossy network causes them too.
"""

log = structlog.get_logger()


class HealthSource(Protocol):
    """Tells a data plane whether its backends are healthy.

    In the process that probes, this is a `Prober`; workers get the results from that process.
    """

    async def run(self) -> None:
        """Work until cancelled."""

    async def wait_first_round(self) -> None:
        """Return once the state of every backend is known."""

    def report_failure(self, backend: Backend) -> None:
        """Handle a backend that has failed clients; see `Backend.on_failure`."""

    async def probe_new(self, pools: Iterable[Pool]) -> None:
        """Find out the state of those backends of `pools` that are not followed yet."""

    def follow(self, pools: Iterable[Pool], among: Among = None) -> None:
        """Track the backends of `pools`, and drop any others of the pools named in `among`."""


class ProbeTarget(NamedTuple):
    """A backend, or one address of its host name, as two processes can both recognise it."""

    pool: str
    backend: str
    address: str
    ip: str

    @classmethod
    def of(cls, backend: Backend, pool: Pool) -> "ProbeTarget":
        ip = backend.ip if isinstance(backend, Endpoint) else ""
        return cls(pool.name, backend.name, str(backend.address), ip)


class ProbeState(NamedTuple):
    """What probes have found out about a target; times are in seconds from now."""

    healthy: bool
    reason: str
    failures: int
    against: int
    """The number of consecutive results that contradict `healthy`, towards `rise` or `fall`."""
    due_in_s: float
    rests_for_s: float
    failing_for_s: float
    stands_by: bool = False
    starts_for_s: float = 0.0
    """Releases up to 0.4.1 hand over neither `stands_by` nor `starts_for_s`."""
    asks_for_drain: bool = False
    lapses: Sequence[tuple[float, str]] = ()


@dataclass(slots=True)
class _Watch:
    """The probing of one backend."""

    pool: Pool
    health: Health
    probe_now: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    due_at: float = -math.inf
    """When the next probe is due."""
    cooldown_until: float = -math.inf
    is_hurried: bool = False
    """Whether the current probe was brought forward."""
    failing_since: float = math.inf
    """When the first probe of the current run of failures ended."""
    failed_at: float = -math.inf
    passed_at: float = -math.inf
    """When the latest failed probe, and the latest passed one, began."""
    detector: mysql.Detector = field(default_factory=mysql.Detector)
    fault: str = ""
    """Why the latest probe has failed, unless it has timed out."""
    lapses: tuple[tuple[float, str], ...] = ()
    """When each of the latest lapses ended, and its fault; see `LAPSES_MAX`."""

    def note_probe(self, backend: Backend, reason: str, began_at: float) -> None:
        """Record the time of a probe, and the lapse that it ends, if any."""
        if reason:
            is_prompt = trio.current_time() - began_at < self.pool.settings.health.timeout_s
            self.failed_at = began_at
            self.fault = reason if is_prompt else ""
            return
        if self.fault and _is_in_service(backend):
            self.lapses = (*self.lapses, (began_at, self.fault))[-LAPSES_MAX:]
        self.passed_at = began_at
        self.fault = ""

    @property
    def is_in_cooldown(self) -> bool:
        return trio.current_time() < self.cooldown_until

    def is_too_early(self, *, good: bool) -> bool:
        """Record a result; return whether to ignore it for now.

        Probes that were brought forward could take a backend down within a second, although
        `interval` and `fall` allow it more time. So their failures are ignored until regular probes
        could have taken it down, or for `RESTART_S_MAX` if that is shorter.
        """
        now = trio.current_time()
        settings = self.pool.settings.health
        if good:
            self.failing_since = math.inf
        elif self.failing_since == math.inf:
            self.failing_since = now
        else:
            usual_s = settings.interval_s * (settings.fall - 1)
            return self.is_hurried and now < self.failing_since + min(usual_s, RESTART_S_MAX)
        return False


class Prober:
    """Probes the backends that `follow` gives it, with one task for each."""

    def __init__(self, pools: Iterable[Pool]) -> None:
        self._watches: dict[Backend, _Watch] = {}
        self._by_pool: dict[PoolName, set[Backend]] = {}
        self.await_processes: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        """Returns once the node's other processes have applied all messages sent so far."""
        self._panics: dict[PoolName, tuple[float, set[Backend]]] = {}
        """The cache of `_kept_by_panic`: for each pool, its expiry and the targets kept up."""
        self._unprobed: set[Backend] = set()
        self._inherited: dict[ProbeTarget, ProbeState] = {}
        self._all_probed = trio.Event()
        # The watches whose tasks `run` has yet to start, and to cancel.
        self._begun: deque[tuple[Backend, _Watch]] = deque()
        self._ended: deque[_Watch] = deque()
        self._changed = trio.Event()
        self._running = trio.CapacityLimiter(left_to_probes())
        self._beginning = trio.Semaphore(BEGINNING_MAX - FEW_MAX)
        for pool in pools:
            for backend in pool.backends.values():
                backend.starts_until = -math.inf  # It may have been dead for long.
            for backend in probe_targets(pool.backends.values()):
                self._unprobed.add(backend)
                health = Health(rise=pool.settings.health.rise, fall=pool.settings.health.fall)
                self._begin(backend, _Watch(pool, health))
        self._probed()

    def _begin(self, backend: Backend, watch: _Watch) -> None:
        self._watches[backend] = watch
        self._by_pool.setdefault(watch.pool.name, set()).add(backend)
        self._inherit(backend, watch)
        self._begun.append((backend, watch))
        self._changed.set()

    def states(self) -> dict[ProbeTarget, ProbeState]:
        """Return the states of all targets that have been probed, for `continue_from`."""
        now = trio.current_time()
        return {
            ProbeTarget.of(backend, watch.pool): ProbeState(
                healthy=backend.healthy,
                reason=backend.reason,
                failures=backend.failures,
                against=watch.health.against,
                due_in_s=watch.due_at - now,
                rests_for_s=watch.cooldown_until - now,
                failing_for_s=now - watch.failing_since,
                stands_by=backend.stands_by,
                asks_for_drain=backend.asks_for_drain,
                lapses=[(at - now, fault) for at, fault in watch.lapses],
                starts_for_s=backend.configured_backend.starts_until - time.monotonic(),
            )
            for backend, watch in self._watches.items()
            if backend not in self._unprobed
        }

    def continue_from(self, states: Mapping[ProbeTarget, ProbeState]) -> None:
        """Use the states of the previous process, also for targets that are followed only later."""
        self._inherited = dict(states)
        for backend, watch in self._watches.items():
            self._inherit(backend, watch)
        self._probed()

    def _inherit(self, backend: Backend, watch: _Watch) -> None:
        state = self._inherited.pop(ProbeTarget.of(backend, watch.pool), None)
        if state is None:
            return
        now = trio.current_time()
        settings = watch.pool.settings.health
        backend.reason = state.reason
        backend.asks_for_drain = state.asks_for_drain
        backend.set_healthy(state.healthy)
        backend.failures = state.failures
        backend.stands_by = state.stands_by
        backend.configured_backend.starts_until = time.monotonic() + state.starts_for_s
        watch.health = Health(rise=settings.rise, fall=settings.fall, up=state.healthy)
        watch.health.against = state.against
        is_left = state.healthy and _is_left_to_kubernetes(watch.pool)
        watch.due_at = now + min(state.due_in_s, math.inf if is_left else settings.interval_s)
        watch.lapses = tuple((now + in_s, fault) for in_s, fault in state.lapses)
        watch.cooldown_until = now + state.rests_for_s
        watch.failing_since = now - state.failing_for_s
        self._unprobed.discard(backend)

    def stop_waiting(self) -> None:
        """Let clients be served although some backends are new; call this after `continue_from`.

        These get no new sessions before their first probe, unless their pool has no others.
        """
        self._inherited.clear()
        unprobed: dict[Pool, set[Backend]] = {}
        for backend in self._unprobed:
            unprobed.setdefault(self._watches[backend].pool, set()).add(backend)
        for pool, new in unprobed.items():
            if any(each.accepts_new for each in pool.backends.values() if each not in new):
                for backend in new.intersection(pool.backends.values()):
                    arrive(backend)

    def _end(self, backend: Backend) -> None:
        """Stop probing `backend`; ignore what the current probe finds, whose task ends soon."""
        self._ended.append(watch := self._watches.pop(backend))
        self._panics.pop(watch.pool.name, None)
        self._by_pool[watch.pool.name].remove(backend)
        if not self._by_pool[watch.pool.name]:
            del self._by_pool[watch.pool.name]
        self._changed.set()

    async def wait_first_round(self) -> None:
        """Return when every backend has been probed once."""
        while self._unprobed:
            await self._all_probed.wait()

    def report_failure(self, backend: Backend) -> None:
        """Take `backend` out of service after too many failed requests; otherwise probe it now."""
        for each in probe_targets([backend]):
            watch = self._watches.get(each)
            if watch is not None:
                if each.is_exhausting and each.healthy and _can_do_without(each, watch.pool):
                    self._rest(each, watch)
                watch.probe_now.set()

    def _watches_of(self, backend: Backend) -> list[_Watch]:
        return [self._watches[each] for each in probe_targets([backend]) if each in self._watches]

    def fails(self, backend: Backend) -> bool:
        """Return whether `backend` has no address or fails probes, even if a panic keeps it up."""
        is_down = not backend.healthy or IN_PANIC in backend.reason
        watches = self._watches_of(backend) if is_down else ()
        return is_down and all(w.failing_since < math.inf and not w.is_in_cooldown for w in watches)

    def is_in_cooldown(self, backend: Backend) -> bool:
        """Return whether `backend` is down for failed requests, which probes do not show."""
        return not backend.healthy and any(
            each.is_in_cooldown for each in self._watches_of(backend)
        )

    def unstable(self) -> Iterator[tuple[ProbeTarget, str]]:
        """Yield the targets with too many recent lapses, each with its latest fault."""
        since = trio.current_time() - LAPSES_S
        for backend, watch in self._watches.items():
            lapses = watch.lapses
            if len(lapses) >= LAPSES_MAX and lapses[0][0] > since and _is_in_service(backend):
                yield ProbeTarget.of(backend, watch.pool), lapses[-1][1]

    def has_ever_passed(self, backend: Backend) -> bool:
        """Return whether `backend` has passed a probe since this process began to watch it."""
        return any(each.passed_at > -math.inf for each in self._watches_of(backend))

    def has_failed_lately(self, backend: Backend) -> bool:
        """Return whether each address of `backend` has failed a probe within `LATELY_S`."""
        since = trio.current_time() - LATELY_S
        return all(w.failed_at > min(since, w.passed_at) for w in self._watches_of(backend))

    def passes(self, backend: Backend, *, since: float, steady: int) -> bool:
        """Return whether a probe passed after `since`, and none failed in `steady` intervals."""
        for watch in self._watches_of(backend):
            settings = watch.pool.settings.health
            if max(watch.passed_at, watch.failed_at) < since:
                if watch.due_at > since + PROOF_S_MAX:
                    watch.probe_now.set()
            elif (
                watch.passed_at
                > watch.failed_at + steady * settings.interval_s + settings.timeout_s
            ):
                return backend.healthy
        return False

    def _rest(self, backend: Backend, watch: _Watch) -> None:
        rest_s = watch.pool.settings.health.rest_s
        watch.cooldown_until = trio.current_time() + rest_s
        reason = (
            f"out of service for {rest_s:g} s after {backend.failures} failed requests in a row"
        )
        _set_health(backend, watch.pool, healthy=False, reason=reason)

    async def probe_new(self, pools: Iterable[Pool]) -> None:
        """Probe once, at the same time, the backends that are not followed yet."""
        new = [
            (backend, pool)
            for pool in pools
            if not _is_left_to_kubernetes(pool)
            for backend in probe_targets(pool.backends.values())
            if backend not in self._watches and ProbeTarget.of(backend, pool) not in self._inherited
        ]
        async with trio.open_nursery() as nursery:
            for number, (backend, pool) in enumerate(new, start=1):
                nursery.start_soon(run_once, "health checks", self._probe_once, backend, pool)
                if number % CHANGES_PER_TURN == 0:
                    await trio.lowlevel.checkpoint()

    async def probe_now(self, backend: Backend, pool: Pool) -> str:
        """Probe `backend` once more, without changing its state; return its fault, if any.

        Of a host name, every address that gets clients has to pass. `ASKS_FOR_DRAIN` is returned if
        there is no other fault: a release that takes no sessions must not pass a rollout.
        """
        targets = list(probe_targets([backend]))
        faults = list[str]()

        async def look(target: Backend) -> None:
            fault = await self._probe(target, pool)
            faults.append("the node is out of file descriptors" if fault is None else fault)

        async with trio.open_nursery() as nursery:
            for target in [each for each in targets if each.healthy] or targets:
                nursery.start_soon(look, target)
        others = [each for each in faults if each not in ("", ASKS_FOR_DRAIN)]
        return max(others or faults, default="its host name has no address")

    async def _probe_once(self, backend: Backend, pool: Pool) -> None:
        reason = await self._probe(backend, pool)
        if reason is None:
            backend.reason = NOT_PROBED
        else:
            backend.reason = _note_drain(backend, pool, reason)
            backend.set_healthy(not backend.reason)

    def follow(self, pools: Iterable[Pool], among: Among = None) -> None:
        """Probe the backends of `pools` from now on; known states are kept. See `HealthSource`."""
        wanted = {
            backend: pool for pool in pools for backend in probe_targets(pool.backends.values())
        }
        names = self._by_pool if among is None else among
        delay_s = 0.0
        before = (backend for name in names for backend in self._by_pool.get(name, ()))
        for backend in [b for b in before if b not in wanted]:
            self._end(backend)
            self._unprobed.discard(backend)
        for backend, pool in wanted.items():
            known = self._watches.get(backend)
            if known is not None and _probes_alike(known.pool, pool):
                known.pool = pool
                continue
            if known is not None:
                self._end(backend)
            if known is None and backend.reason == NOT_PROBED:
                self._unprobed.add(backend)
                if self._all_probed.is_set():
                    self._all_probed = trio.Event()
            is_known = backend not in self._unprobed and backend.reason != NOT_PROBED
            up = backend.healthy if is_known else None
            settings = pool.settings.health
            health = Health(rise=settings.rise, fall=settings.fall, up=up)
            watch = _Watch(pool, health)
            if up and _is_left_to_kubernetes(pool):
                watch.due_at = trio.current_time() + delay_s
                delay_s += POD_PAUSE_S
            self._begin(backend, watch)
        self._probed()

    async def run(self) -> None:
        """Probe until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for _ in range(min(CHANGES_PER_TURN, len(self._ended))):
                    self._ended.popleft().scope.cancel()
                for _ in range(min(CHANGES_PER_TURN, len(self._begun))):
                    nursery.start_soon(
                        keep_running, "health checks", self._watch, *self._begun.popleft()
                    )
                if not self._ended and not self._begun:
                    self._changed = trio.Event()
                await self._changed.wait()

    async def _watch(self, backend: Backend, watch: _Watch) -> None:
        """Probe until `_end`. After an internal error, `backend` keeps its state."""
        if watch.scope.cancel_called:
            return
        try:
            is_own_port = _health_of(backend, watch.pool).port in (None, backend.address.port)
            silent = SilentProbe(backend.udp_port if is_own_port else UdpPort(), backend.udp_port)
            silent.continue_after(backend.reason)
            with trio.CancelScope() as watch.scope, closing(silent):
                await self._keep_probing(backend, watch, silent)
        except Exception:
            self._unprobed.discard(backend)  # The node's start must not wait for it.
            self._probed()
            raise

    async def _keep_probing(self, backend: Backend, watch: _Watch, silent: SilentProbe) -> None:
        while True:
            if watch.due_at > -math.inf:
                watch.is_hurried = await _pause(watch)
            if watch.is_in_cooldown:
                await _wait_out_cooldown(watch)
                settings = watch.pool.settings.health
                watch.health = Health(rise=settings.rise, fall=settings.fall)
            watch.probe_now = trio.Event()
            watch.due_at = -math.inf
            began_at = trio.current_time()
            reason = await self._probe(backend, watch.pool, silent=silent)
            if reason is None or silent.is_inconclusive:
                await trio.sleep(min(watch.pool.settings.health.interval_s, RETRY_S_MAX))
                continue
            if self._watches.get(backend) is not watch:
                return
            reason = _note_drain(backend, watch.pool, reason)
            watch.note_probe(backend, reason, began_at)
            if not (watch.is_in_cooldown or watch.is_too_early(good=not reason)):
                if self._cuts_off(backend, watch, reason):
                    await self._record_after_cut_off(backend, watch, reason)
                else:
                    self._record(backend, watch, reason)
            interval_s = self._interval_s(watch.pool, is_well=backend.healthy and not reason)
            watch.due_at = trio.current_time() + interval_s
            if backend.healthy or not watch.pool.settings.health.has_standbys:
                backend.stands_by = False
            elif reason:  # This comes last, so that it does not delay a failover.
                await self._probe_standby(backend, watch.pool)
            if backend.stands_by or (backend.healthy and not reason):
                backend.configured_backend.starts_until = -math.inf

    async def _probe_standby(self, backend: Backend, pool: Pool) -> None:
        if (fault := await self._probe(backend, pool, as_standby=True)) is not None:
            backend.stands_by = not fault

    def _interval_s(self, pool: Pool, *, is_well: bool) -> float:
        """Return the time until the next probe of a backend of `pool`."""
        interval_s = pool.settings.health.interval_s
        if is_well and _is_left_to_kubernetes(pool):
            interval_s = max(interval_s, POD_INTERVAL_S, len(self._watches) * POD_PAUSE_S)
        elif len(self._watches) <= FEW_MAX:  # Move towards a tick; see `core.clock.ticks`.
            late_s = math.remainder(trio.current_time(), interval_s)
            most_s = interval_s * JITTER_FRACTION
            return interval_s - max(-most_s, min(late_s, most_s))
        return interval_s * (1 + JITTER_FRACTION * random.uniform(-1, 1))

    async def _probe(
        self,
        backend: Backend,
        pool: Pool,
        *,
        as_standby: bool = False,
        silent: SilentProbe | None = None,
    ) -> str | None:
        """Call `probe` once it is this probe's turn."""
        health = _health_of(backend, pool)
        if as_standby:
            health = check_for_standbys(health)
        running = self._running
        watch = self._watches.get(backend)
        detector = watch.detector if watch and pool.takes_connections else None
        if running.total_tokens != (allowed := left_to_probes()):
            running.total_tokens = allowed
        if running.borrowed_tokens < min(FEW_MAX, allowed):
            running.acquire_nowait()
            try:
                return await _probe_backend(backend, pool, health, detector, silent, None)
            finally:
                running.release()
        async with running:
            await self._beginning.acquire()
            is_beginning = True

            def let_next_begin() -> None:
                nonlocal is_beginning
                if is_beginning:
                    is_beginning = False
                    self._beginning.release()

            try:
                return await _probe_backend(backend, pool, health, detector, silent, let_next_begin)
            finally:
                let_next_begin()

    def _cuts_off(self, target: Backend, watch: _Watch, reason: str) -> bool:
        """Return whether this result takes `target` down, and closes its connections."""
        settings = watch.pool.settings
        return (
            bool(reason and settings.close_when_down)
            and watch.health.against + 1 >= settings.health.fall
            and target.healthy
            and target not in self._kept_by_panic(target, watch.pool, reason)
        )

    async def _record_after_cut_off(self, target: Backend, watch: _Watch, reason: str) -> None:
        """Mark `target` down only when no process of the node sends to it any more."""
        serving = [
            each
            for each in target.configured_backend.endpoints
            if each.healthy and not each.is_falling
        ]
        # If its last serving address fails, the whole backend is cut off.
        falling = target.configured_backend if serving == [target] else target
        falling.set_falling(True)
        try:
            await self.await_processes()
            if self._watches.get(target) is watch:
                self._record(target, watch, reason)
        finally:
            falling.set_falling(False)

    def _record(self, backend: Backend, watch: _Watch, reason: str) -> None:
        healthy = watch.health.record(good=not reason)
        if reason and backend in (kept := self._kept_by_panic(backend, watch.pool, reason)):
            self._keep_up(backend, reason)
            if not healthy:  # As at a start, where the others went down by their first probe.
                for other in kept:
                    if not other.healthy and has_failed(other):
                        self._keep_up(other, other.reason)
        elif reason or backend.reason or not (healthy and backend.healthy and backend.accepts_new):
            _set_health(backend, watch.pool, healthy=healthy, reason=reason)
        self._unprobed.discard(backend)
        self._probed()

    def _kept_by_panic(self, backend: Backend, pool: Pool, reason: str) -> set[Backend]:
        """Return the targets that a panic keeps up, now that `backend` has failed for `reason`."""
        now = trio.current_time()
        valid_until, kept = self._panics.get(pool.name, (now, set()))
        if now >= valid_until or not has_failed(backend):
            before = backend.reason
            backend.reason = reason
            kept = set(kept_by_panic(pool))
            backend.reason = before
            self._panics[pool.name] = now + VALID_S_PER_BACKEND * len(pool.backends), kept
        return kept

    def _keep_up(self, backend: Backend, reason: str) -> None:
        """Let `backend` serve in a panic; afterwards it has `fall` probes to recover."""
        watch = self._watches.get(backend)
        if watch is not None and not watch.is_in_cooldown:
            settings = watch.pool.settings.health
            watch.health = Health(rise=settings.rise, fall=settings.fall, up=True)
            _set_health(backend, watch.pool, healthy=True, reason=IN_PANIC + reason)

    def _probed(self) -> None:
        if not self._unprobed:
            self._all_probed.set()


async def _probe_backend(
    backend: Backend,
    pool: Pool,
    health: HealthSettings,
    detector: mysql.Detector | None,
    silent: SilentProbe | None,
    on_waiting: Callable[[], None] | None,
) -> str | None:
    return await probe(
        backend.address if health.port is None else _at_port(health.port, backend.address),
        health,
        proxy_protocol=backend.configured_backend.proxy_protocol if health.port is None else None,
        tls=pool.probe_tls(health.scheme),
        speaks_http2=pool.settings.protocol == "h2" and health.scheme is None,
        detector=detector,
        silent=silent,
        on_waiting=on_waiting,
    )


def _health_of(backend: Backend, pool: Pool) -> HealthSettings:
    """Return the pool's health check settings, with the overrides of `backend`."""
    own = backend.configured_backend.health
    common = pool.settings.health
    return common if own is None else common.model_copy(update=own.model_dump(exclude_none=True))


def _at_port(port: int, address: Address) -> Address:
    """Return another port of the same machine."""
    if isinstance(address, UnixAddress):
        return Address(address.host, port)
    return replace(address, port=port)  # This keeps the IP address, if the name has several.


async def _wait_out_cooldown(watch: _Watch) -> None:
    """Wait until a backend's cooldown is over, or its pool has no other backend left."""
    while watch.is_in_cooldown and any(
        each.is_ready and each.is_sticky for each in watch.pool.backends.values()
    ):
        next_at = trio.current_time() + watch.pool.settings.health.interval_s
        await trio.sleep_until(min(watch.cooldown_until, next_at))
    watch.cooldown_until = -math.inf


def _is_in_service(target: Backend) -> bool:
    return target.healthy and target.configured_backend.state is BackendState.UP


def _can_do_without(backend: Backend, pool: Pool) -> bool:
    """Return whether at least half of `pool` goes on serving during a cooldown of `backend`.

    Backends that only serve an error page are not counted.
    """
    there = [
        each for each in probe_targets(pool.backends.values()) if each.configured_backend.is_sticky
    ]
    return 2 * sum(other.is_ready for other in there if other is not backend) >= len(there)


def _note_drain(target: Backend, pool: Pool, result: str) -> str:
    """Begin or end the drain that `target` asks for, by a probe's result; return its fault."""
    asks = result == ASKS_FOR_DRAIN
    if result and not asks:
        return result
    if asks != target.asks_for_drain:
        target.asks_for_drain = asks
        if target.healthy:
            target.set_healthy(True)  # This derives its state again.
        log.info(
            "backend asks for a drain" if asks else "backend no longer asks for a drain",
            pool=pool.name,
            backend=target.name,
            address=describe_address(target.address),
        )
    return ""


def _set_health(backend: Backend, pool: Pool, *, healthy: bool, reason: str) -> None:
    """Set the state of `backend`, and log what has changed."""
    configured_backend = backend.configured_backend
    is_new = backend.reason == NOT_PROBED
    was_healthy = configured_backend.healthy
    changes = healthy != backend.healthy
    backend.reason = reason
    backend.set_healthy(healthy)
    if is_new and healthy:
        return  # This is not worth a log message.
    tell = log.info if healthy else log.warning
    if configured_backend.healthy != was_healthy:
        tell(
            "backend is up" if healthy else "backend is down",
            pool=pool.name,
            backend=backend.name,
            reason=reason,
        )
    elif changes:
        tell(
            "an address of a backend is up" if healthy else "an address of a backend is down",
            pool=pool.name,
            backend=backend.name,
            address=describe_address(backend.address),
            reason=reason,
        )


def _probes_alike(one: Pool, other: Pool) -> bool:
    """Return whether the backends of both pools are probed with the same settings."""
    return (one.settings.health, one.settings.proxy_protocol, one.settings.protocol) == (
        other.settings.health,
        other.settings.proxy_protocol,
        other.settings.protocol,
    )


def _is_left_to_kubernetes(pool: Pool) -> bool:
    """Return whether the backends are pods, and a probe would only connect to them."""
    only_connects = pool.settings.health.path is None and not pool.settings.health.steps
    return only_connects and isinstance(pool.settings.discover, ServicePort)


async def _pause(watch: _Watch) -> bool:
    """Wait until the next probe is due; return True if a failed connection brought it forward."""
    settings = watch.pool.settings.health
    with trio.move_on_at(watch.due_at):
        await watch.probe_now.wait()
        if not watch.is_in_cooldown:
            # Many failing connections must not cause as many probes.
            await trio.sleep(min(settings.interval_s, settings.timeout_s) / 4)
        return True
    return False


async def probe(
    address: Address,
    settings: HealthSettings,
    *,
    proxy_protocol: ProxyVersion | None = None,
    tls: ClientTls | None = None,
    speaks_http2: bool = False,
    detector: mysql.Detector | None = None,
    silent: SilentProbe | None = None,
    on_waiting: Callable[[], None] | None = None,
) -> str | None:
    """Probe once, without cookies; redirects are not followed.

    Args:
        proxy_protocol: the version of the PROXY header to begin the connection with; None: send
            none.
        tls: the TLS settings; None: connect in plain text.
        speaks_http2: whether to send the request by HTTP/2.
        detector, silent: have what earlier probes of this backend have found out.
        on_waiting: called when the probe merely waits for the backend, unless it ends before.

    Returns:
        The fault of the backend; empty if it is healthy; `ASKS_FOR_DRAIN` if it does so; None if
        the probe could not be made, as this node is out of descriptors.
    """
    conversation = Conversation(settings, detector or mysql.Detector(), on_waiting)
    by_udp = settings.path is None and settings.protocol == "udp"
    try:
        if by_udp and not settings.steps:
            if on_waiting is not None:
                on_waiting()  # Most services do not answer, so the probe waits for its time-out.
            with closing(SilentProbe(UdpPort(), UdpPort())) as single:
                await (silent or single).run(address, timeout_s=settings.timeout_s)
            return ""
        look = partial(
            _probe_by_connection, address, settings, proxy_protocol, tls, speaks_http2, conversation
        )
        if by_udp:
            look = partial(_probe_by_datagrams, address, conversation)
        late = await _in_time(look, settings.timeout_s, on_waiting)
        return "" if conversation.has_passed else conversation.fault or late
    except UpstreamError as error:
        return None if error.status == 503 else str(error)


async def _in_time(
    look: Callable[[], Awaitable[None]], timeout_s: float, on_waiting: Callable[[], None] | None
) -> str:
    """Return the fault if `look` does not return in time, else an empty string.

    Raises:
        UpstreamError: `look` has raised it.
    """
    if on_waiting is None:
        with own_time.move_on_after(timeout_s):
            await look()
            return ""
        return f"no answer within {timeout_s:g} s"
    fault: UpstreamError | None = None
    beginning_s = min(timeout_s / own_time.STEPS, BEGINNING_S_MAX)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_call_after, beginning_s, on_waiting)
        try:
            late = await _in_time(look, timeout_s, None)
        except UpstreamError as error:
            fault = error  # If raised inside the nursery, it would become an exception group.
        nursery.cancel_scope.cancel()
    if fault is not None:
        raise fault
    return late


async def _call_after(wait_s: float, call: Callable[[], None]) -> None:
    await trio.sleep(wait_s)
    call()


async def _probe_by_datagrams(address: Address, conversation: Conversation) -> None:
    with await connect_udp(address) as sock:
        try:
            await conversation.hold(sock)
        except OSError as error:
            if isinstance(error, ConnectionRefusedError):
                # Hosts rate-limit ICMP errors, so other closed ports there may now stay silent.
                UdpPort().note_refusal(sock.getpeername()[0])
            raise connect_failure(address, error) from error


async def _probe_by_connection(
    address: Address,
    settings: HealthSettings,
    proxy_protocol: ProxyVersion | None,
    tls: ClientTls | None,
    speaks_http2: bool,
    conversation: Conversation,
) -> None:
    """Return if the backend is healthy; else raise `UpstreamError`, as `connect_tcp` does."""
    first = b"" if proxy_protocol is None else partial(_proxy_header, proxy_protocol)
    with await connect(address, tls, timeout_s=math.inf, first=first) as sock:
        host = settings.host or _host_of(address, tls)
        has_tls = tls is not None
        try:
            if settings.path is None:
                if settings.protocol == "grpc":
                    await check_health(sock, host, has_tls=has_tls)
                await conversation.hold(sock)
                if settings.protocol == "tcp" and not settings.steps:
                    await conversation.look_for_mysql(sock, address.port)
                if conversation.is_mysql:
                    await conversation.complete_mysql_handshake(sock)
            elif speaks_http2:
                await get_page(sock, settings, host, has_tls=has_tls)
            else:
                await probe_page(sock, settings, host)
        except OSError as error:
            fault = f"the connection to the backend broke: {describe(error)}"
            raise UpstreamError(status_of(error), fault) from error


def _proxy_header(version: ProxyVersion, own: Address, backend: Address) -> bytes:
    return write_own_header(version, AddressPair(own, backend))


def _host_of(address: Address, tls: ClientTls | None) -> str:
    """Return the value of the Host field: the address, without the default port."""
    if isinstance(address, UnixAddress):
        return address.host
    return str(address).removesuffix(":80" if tls is None else ":443")
