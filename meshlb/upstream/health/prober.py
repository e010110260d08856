"""Active health checks: regular probes that find out whether each backend can serve.

`Prober` schedules them, the module `probe` runs one, and `core.upstream.rise_fall` counts the
results. These are the rules:

- It takes `fall` failed probes in a row to mark a backend down, and `rise` passed ones to mark it
  up again.
- The first probe alone decides: a backend that is dead at the start is down at once. A hot upgrade
  is not a start: the next process continues with the counts and the timers of this one.
- When a request fails to connect, the next probe is brought forward. Such early probes alone do not
  take down a backend that may just be restarting: see `_Watch.should_ignore_result`.
- Probes that time out do not take down a backend that is busy or briefly paused: see `stalls`.
- A backend that has failed too many requests in a row is in cooldown for `health.rest`: it is down,
  and is not probed either. The first probe after that decides alone.
- A probe that gets the `drain_status` has passed, but the backend drains. A single probe begins
  that drain, and a single probe ends it.
- Only a few probes start at a time, and probes leave file descriptors to clients. A probe that has
  to queue is late, but its time-out begins only when it starts. Once a probe merely waits for its
  backend, the next one may start, so a backend that hangs does not delay others.
- A UDP probe whose silence proves nothing is repeated, and not counted: see `silent_probe`.
- With `health = false`, each probe passes at once, and sends nothing.
- If too few backends of a pool pass, the failing ones are kept up, as in Envoy's panic mode.
- A backend that is down may get a second check, which finds out whether it is a healthy standby,
  such as a database replica.

The target of a probe is a backend, or one address of a backend's host name. `follow` gives each
target a `_Watch`, and `run` starts a task for it. That task, `_keep_probing`, pauses, calls
`_probe`, and passes the result to `_record`. A result (`reason` or `fault`) is an error message,
which is empty if the probe has passed.
"""

import math
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import field
from typing import Final, NamedTuple, Protocol

import structlog
import trio

from meshlb.config.schema import HealthSettings
from meshlb.config.values.kinds import ServicePort
from meshlb.core.protocols import mysql
from meshlb.core.upstream.rise_fall import Health
from meshlb.hooks import LateBound
from meshlb.model import BackendState, PoolName
from meshlb.net.containment import keep_running, run_once
from meshlb.net.descriptors import concurrent_probes_max
from meshlb.net.sockets.connecting import (
    describe_address,
)
from meshlb.records import dataclass
from meshlb.upstream.backend import ASKS_FOR_DRAIN, NOT_PROBED, Backend, Endpoint, probe_targets
from meshlb.upstream.discovery.service_discovery import mark_arriving
from meshlb.upstream.health.expectations import standby_settings
from meshlb.upstream.health.outage import RESTART_S_MAX
from meshlb.upstream.health.panic import (
    PANIC_CACHE_S_PER_BACKEND,
    PANIC_PREFIX,
    has_failed,
    kept_by_panic,
)
from meshlb.upstream.health.probe import probe_backend
from meshlb.upstream.health.silent_probe import SilentProbe
from meshlb.upstream.health.stalls import JITTER_FRACTION, BusyTargets, ProbeProgress, Stall
from meshlb.upstream.health.udp_port import UdpPort
from meshlb.upstream.pool import ChangedPools, Pool

STARTING_PROBES_MAX: Final = 32
"""How many probes may be starting at a time; more would delay the event loop.

Others queue, and that wait does not count towards their time-out.
"""

FEW_PROBES_MAX: Final = 8
"""While fewer probes than this are running, a new one starts without queueing. A node with so few
backends also aligns their probes, so that it wakes only once.
"""

CHANGES_PER_BATCH: Final = 50
"""How many targets start or stop being probed before the prober yields to other tasks.

A reload may change thousands.
"""


POD_INTERVAL_S: Final = 60.0
"""The interval of connect-only probes of a healthy pod. It is long because Kubernetes probes pods
too, and a cluster has thousands.
"""

POD_PROBE_SPACING_S: Final = 0.2
"""The least average time between two such probes, over all pods together.

With hundreds of pods, each is therefore probed less often. Nothing waits for their first probe, as
Kubernetes says that they are ready.
"""

RETRY_S_MAX: Final = 1.0
"""The longest pause after a probe that was skipped for lack of descriptors, or proved nothing."""

RECENT_FAILURE_S: Final = 10.0
"""How long a failed probe counts as recent, even if later ones pass, as on a lossy link."""

AWAITED_PROBE_DELAY_S_MAX: Final = 3.0
"""A probe whose result another node waits for is brought forward if it is due later than this."""

BRIEF_FAILURES_MAX: Final = 4
BRIEF_FAILURES_WINDOW_S: Final = 300.0
"""The thresholds for an unstable backend: `BRIEF_FAILURES_MAX` brief failures within
`BRIEF_FAILURES_WINDOW_S`.

A brief failure is a run of failed probes that is too short to take the backend down. A crash loop
causes that many, and deployments cause fewer. Time-outs are not counted, because a lossy network
causes them too.
"""

log = structlog.get_logger()


class HealthSource(Protocol):
    """Keeps the health of one process's backends up to date.

    In the process that probes, this is a `Prober`; workers get the results from that process.
    """

    async def run(self) -> None:
        """Keep the backends' health up to date until cancelled."""

    async def wait_first_round(self) -> None:
        """Return once the state of every backend is known."""

    def report_failure(self, backend: Backend) -> None:
        """Handle a backend at which clients' requests have failed; see `Backend.on_failure`."""

    async def probe_new(self, pools: Iterable[Pool]) -> None:
        """Find out the state of those backends of `pools` that `follow` has not been given yet."""

    def follow(self, pools: Iterable[Pool], among: ChangedPools = None) -> None:
        """Track the backends of `pools` from now on, and stop tracking others.

        If `among` is given, the backends of pools that it does not name stay tracked.
        """


class ProbeTarget(NamedTuple):
    """Identifies a backend, or one address of its host name, across processes."""

    pool: str
    backend: str
    address: str
    ip: str

    @classmethod
    def of(cls, backend: Backend, pool: Pool) -> ProbeTarget:
        ip = backend.ip if isinstance(backend, Endpoint) else ""
        return cls(pool.name, backend.name, str(backend.address), ip)


class ProbeState(NamedTuple):
    """The probing state of one target, which a hot upgrade hands to the next process.

    Times are in seconds relative to now, and the field names are keys of the upgrade's message.
    """

    healthy: bool
    reason: str
    failures: int
    """How many requests in a row have failed; see `Backend.failures`."""
    against: int
    """The number of consecutive results that contradict `healthy`, towards `rise` or `fall`."""
    due_in_s: float
    rests_for_s: float
    """The rest of the cooldown after too many failed requests; negative if there is none."""
    failing_for_s: float
    stands_by: bool = False
    """Whether the target has passed the check for a healthy standby."""
    starts_for_s: float = 0.0
    """How much longer the backend may take to come up without an alarm."""
    asks_for_drain: bool = False
    lapses: Sequence[tuple[float, str]] = ()
    """The latest brief failures, each as (time, error message); see `BRIEF_FAILURES_MAX`."""


@dataclass(slots=True)
class _Watch:
    """The probing state of one target, which is a backend or one address of its host name."""

    pool: Pool
    health: Health
    """Counts the results towards `rise` and `fall`."""
    probe_now: trio.Event = field(default_factory=trio.Event)
    """An event that is set to bring the next probe forward."""
    cancel_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    due_at: float = -math.inf
    """When the next probe is due; -inf while a probe runs, or if one is due at once."""
    cooldown_until: float = -math.inf
    was_brought_forward: bool = False
    """Whether the current probe was brought forward."""
    failing_since: float = math.inf
    """When the first probe of the current run of failures ended; infinite if there is no run."""
    failed_at: float = -math.inf
    """When the latest failed probe began."""
    passed_at: float = -math.inf
    """When the latest passed probe began."""
    mysql_detector: mysql.Detector = field(default_factory=mysql.Detector)
    """Remembers whether the target is a MySQL server, whose handshake a probe has to complete."""
    fault: str = ""
    """The error message of the latest probe; empty if it has passed or has timed out."""
    brief_failures: tuple[tuple[float, str], ...] = ()
    """The latest brief failures, each as (time of its end, error); see `BRIEF_FAILURES_MAX`."""
    stall: Stall = field(default_factory=Stall)
    """Tracks the probes that time out."""
    accepted_count: float = 0.0
    """The target's `Activity.own_accepted_count` after the latest probe."""

    def note_probe(self, backend: Backend, reason: str, began_at: float) -> None:
        """Record when a probe began, and the brief failure that it ends, if any."""
        if reason:
            failed_before_timeout = (
                trio.current_time() - began_at < self.pool.settings.health.timeout_s
            )
            self.failed_at = began_at
            self.fault = reason if failed_before_timeout else ""
            return
        if self.fault and _is_in_service(backend):
            self.brief_failures = (*self.brief_failures, (began_at, self.fault))[
                -BRIEF_FAILURES_MAX:
            ]
        self.passed_at = began_at
        self.fault = ""

    @property
    def is_in_cooldown(self) -> bool:
        return trio.current_time() < self.cooldown_until

    def should_ignore_result(self, *, good: bool) -> bool:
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
            regular_fall_s = settings.interval_s * (settings.fall - 1)
            return self.was_brought_forward and now < self.failing_since + min(
                regular_fall_s, RESTART_S_MAX
            )
        return False


class Prober:
    """Probes the backends of the pools that are given to `follow`, with a task for each target."""

    def __init__(self, pools: Iterable[Pool]) -> None:
        self._watches: dict[Backend, _Watch] = {}
        self._by_pool: dict[PoolName, set[Backend]] = {}
        """The watched targets of each pool."""
        self.process_barrier: LateBound[Callable[[], Awaitable[None]]] = LateBound(
            stand_in=trio.lowlevel.checkpoint
        )
        """Waits until other processes have applied all messages; a bare data plane has none."""
        self.busy_targets = BusyTargets()
        self._panic_cache: dict[PoolName, tuple[float, set[Backend]]] = {}
        """The cache of `_kept_by_panic`: for each pool, its expiry and the targets kept up."""
        self._unprobed: set[Backend] = set()
        """The targets whose first probe is still awaited."""
        self._inherited: dict[ProbeTarget, ProbeState] = {}
        """The states from the previous process, for targets that have no watch yet."""
        self._all_probed = trio.Event()
        # The watches whose tasks `run` has yet to start, and those whose tasks it has yet to
        # cancel.
        self._to_start: deque[tuple[Backend, _Watch]] = deque()
        self._to_cancel: deque[_Watch] = deque()
        self._changed = trio.Event()
        self._running_limiter = trio.CapacityLimiter(concurrent_probes_max())
        # Up to `FEW_PROBES_MAX` further probes start without this semaphore.
        self._start_slots = trio.Semaphore(STARTING_PROBES_MAX - FEW_PROBES_MAX)
        for pool in pools:
            for backend in pool.backends.values():
                # No grace period for starting: the backend may have been dead for a long time.
                backend.startup_grace_until = -math.inf
            for backend in probe_targets(pool.backends.values()):
                self._unprobed.add(backend)
                health = Health(rise=pool.settings.health.rise, fall=pool.settings.health.fall)
                self._add_watch(backend, _Watch(pool, health))
        self._signal_if_all_probed()

    def _add_watch(self, backend: Backend, watch: _Watch) -> None:
        """Register the watch of `backend`, and have `run` start its task."""
        self._watches[backend] = watch
        self._by_pool.setdefault(watch.pool.name, set()).add(backend)
        self._inherit(backend, watch)
        self._to_start.append((backend, watch))
        self._changed.set()

    def states(self) -> dict[ProbeTarget, ProbeState]:
        """Return the states of all targets that have been probed, for `continue_from`."""
        now = trio.current_time()
        return {
            ProbeTarget.of(backend, watch.pool): ProbeState(
                healthy=backend.healthy,
                reason=backend.reason,
                failures=backend.failures,
                against=watch.health.contrary_results,
                due_in_s=watch.due_at - now,
                rests_for_s=watch.cooldown_until - now,
                failing_for_s=now - watch.failing_since,
                stands_by=backend.passed_standby_check,
                asks_for_drain=backend.asks_for_drain,
                lapses=[(ended_at - now, fault) for ended_at, fault in watch.brief_failures],
                starts_for_s=backend.configured_backend.startup_grace_until - time.monotonic(),
            )
            for backend, watch in self._watches.items()
            if backend not in self._unprobed
        }

    def continue_from(self, states: Mapping[ProbeTarget, ProbeState]) -> None:
        """Use the states of the previous process, also for targets that are added only later."""
        self._inherited = dict(states)
        for backend, watch in self._watches.items():
            self._inherit(backend, watch)
        self._signal_if_all_probed()

    def _inherit(self, backend: Backend, watch: _Watch) -> None:
        """Apply the state that the previous process has handed over for `backend`, if any."""
        state = self._inherited.pop(ProbeTarget.of(backend, watch.pool), None)
        if state is None:
            return
        now = trio.current_time()
        settings = watch.pool.settings.health
        backend.reason = state.reason
        backend.asks_for_drain = state.asks_for_drain
        backend.set_healthy(state.healthy)
        backend.failures = state.failures
        backend.passed_standby_check = state.stands_by
        backend.configured_backend.startup_grace_until = time.monotonic() + state.starts_for_s

        watch.health = Health(rise=settings.rise, fall=settings.fall, up=state.healthy)
        watch.health.contrary_results = state.against
        # The next probe is due within one interval, except for a healthy pod that is seldom probed.
        is_seldom_probed = state.healthy and _relies_on_kubernetes_probes(watch.pool)
        watch.due_at = now + min(
            state.due_in_s, math.inf if is_seldom_probed else settings.interval_s
        )
        watch.brief_failures = tuple((now + offset_s, fault) for offset_s, fault in state.lapses)
        watch.cooldown_until = now + state.rests_for_s
        watch.failing_since = now - state.failing_for_s
        self._unprobed.discard(backend)

    def stop_waiting(self) -> None:
        """Let clients be served although some backends are unprobed; call after `continue_from`.

        Those backends get no new sessions before their first probe, unless their pool has no
        others.
        """
        self._inherited.clear()
        unprobed: dict[Pool, set[Backend]] = {}
        for backend in self._unprobed:
            unprobed.setdefault(self._watches[backend].pool, set()).add(backend)
        for pool, new_targets in unprobed.items():
            if any(
                other.accepts_new for other in pool.backends.values() if other not in new_targets
            ):
                for backend in new_targets.intersection(pool.backends.values()):
                    mark_arriving(backend)

    def _remove_watch(self, backend: Backend) -> None:
        """Stop probing `backend`. The result of a probe that is still running will be ignored."""
        watch = self._watches.pop(backend)
        self._to_cancel.append(watch)
        self.busy_targets.discard(backend)
        self._panic_cache.pop(watch.pool.name, None)
        self._by_pool[watch.pool.name].remove(backend)
        if not self._by_pool[watch.pool.name]:
            del self._by_pool[watch.pool.name]
        self._changed.set()

    async def wait_first_round(self) -> None:
        """Return when every backend has been probed once."""
        while self._unprobed:
            await self._all_probed.wait()

    def report_failure(self, backend: Backend) -> None:
        """Probe `backend` soon, or begin its cooldown if too many requests have failed in a row."""
        for target in probe_targets([backend]):
            watch = self._watches.get(target)
            if watch is not None:
                if (
                    target.is_at_failure_threshold
                    and target.healthy
                    and _can_do_without(target, watch.pool)
                ):
                    self._begin_cooldown(target, watch)
                watch.probe_now.set()

    def _watches_of(self, backend: Backend) -> list[_Watch]:
        return [
            self._watches[target] for target in probe_targets([backend]) if target in self._watches
        ]

    def fails_probes(self, backend: Backend) -> bool:
        """Return whether `backend` has no address or fails probes, even if a panic keeps it up."""
        is_down = not backend.healthy or PANIC_PREFIX in backend.reason
        watches = self._watches_of(backend) if is_down else ()
        # A backend in cooldown is down for failed requests, and not for failed probes.
        return is_down and all(
            watch.failing_since < math.inf and not watch.is_in_cooldown for watch in watches
        )

    def is_in_cooldown(self, backend: Backend) -> bool:
        """Return whether `backend` is down for failed requests, which probes do not show."""
        return not backend.healthy and any(
            watch.is_in_cooldown for watch in self._watches_of(backend)
        )

    def unstable_targets(self) -> Iterator[tuple[ProbeTarget, str]]:
        """Yield the targets with too many brief failures lately, each with its latest error."""
        since = trio.current_time() - BRIEF_FAILURES_WINDOW_S
        for backend, watch in self._watches.items():
            brief_failures = watch.brief_failures
            if (
                len(brief_failures) >= BRIEF_FAILURES_MAX
                and brief_failures[0][0] > since
                and _is_in_service(backend)
            ):
                yield ProbeTarget.of(backend, watch.pool), brief_failures[-1][1]

    def has_ever_passed(self, backend: Backend) -> bool:
        """Return whether `backend` has passed a probe since this process began to watch it."""
        return any(watch.passed_at > -math.inf for watch in self._watches_of(backend))

    def has_failed_lately(self, backend: Backend) -> bool:
        """Return whether each address of `backend` has failed its last probe, or a recent one.

        A probe is recent if it began within the last `RECENT_FAILURE_S`.
        """
        since = trio.current_time() - RECENT_FAILURE_S
        return all(
            watch.failed_at > min(since, watch.passed_at) for watch in self._watches_of(backend)
        )

    def is_busy(self, backend: Backend) -> bool:
        """Return whether `backend` serves clients, although a recent probe could not connect."""
        since = trio.current_time() - RECENT_FAILURE_S
        return backend.healthy and any(
            watch.stall.was_excused_after(since) for watch in self._watches_of(backend)
        )

    def passes_steadily(self, backend: Backend, *, since: float, steady_intervals: int) -> bool:
        """Return whether `backend` is up, has passed a probe after `since`, and passes steadily.

        It passes steadily if no probe has failed in the last `steady_intervals` intervals. One such
        address of a host name is enough. An address without a probe since `since` may get its next
        one early.
        """
        for watch in self._watches_of(backend):
            settings = watch.pool.settings.health
            if not settings.sends_probes:
                return False  # This node knows nothing that contradicts another node's probes.
            if max(watch.passed_at, watch.failed_at) < since:
                if watch.due_at > since + AWAITED_PROBE_DELAY_S_MAX:
                    watch.probe_now.set()
            elif (
                watch.passed_at
                > watch.failed_at + steady_intervals * settings.interval_s + settings.timeout_s
            ):
                return backend.healthy
        return False

    def _begin_cooldown(self, backend: Backend, watch: _Watch) -> None:
        """Take `backend` out of service for `health.rest`, as too many requests have failed."""
        rest_s = watch.pool.settings.health.rest_s
        watch.cooldown_until = trio.current_time() + rest_s
        reason = (
            f"out of service for {rest_s:g} s after {backend.failures} failed requests in a row"
        )
        _set_health(backend, watch.pool, healthy=False, reason=reason)

    async def probe_new(self, pools: Iterable[Pool]) -> None:
        """Probe once, in parallel, the backends with neither a watch nor an inherited state."""
        new_targets = [
            (backend, pool)
            for pool in pools
            if not _relies_on_kubernetes_probes(pool)
            for backend in probe_targets(pool.backends.values())
            if backend not in self._watches and ProbeTarget.of(backend, pool) not in self._inherited
        ]
        async with trio.open_nursery() as nursery:
            for number, (backend, pool) in enumerate(new_targets, start=1):
                nursery.start_soon(run_once, "health checks", self._probe_once, backend, pool)
                if number % CHANGES_PER_BATCH == 0:
                    await trio.lowlevel.checkpoint()

        # A change of `tls` recreates all backends, which must not lose their sessions in a panic.
        for pool in {pool.name: pool for _, pool in new_targets}.values():
            for target in kept_by_panic(pool):
                if target not in self._watches and not target.healthy and has_failed(target):
                    target.reason = PANIC_PREFIX + target.reason
                    target.set_healthy(True)

    async def probe_now(self, backend: Backend, pool: Pool) -> str:
        """Probe `backend` once more, without changing its state; return the error, if any.

        If it has a host name, every address that gets clients has to pass. `ASKS_FOR_DRAIN` is
        returned if there is no other error, because a release that takes no sessions must not pass
        a rollout.
        """
        targets = list(probe_targets([backend]))
        faults = list[str]()

        async def probe_target(target: Backend) -> None:
            fault = await self._probe(target, pool)
            faults.append("the node is out of file descriptors" if fault is None else fault)

        async with trio.open_nursery() as nursery:
            for target in [each for each in targets if each.healthy] or targets:
                nursery.start_soon(probe_target, target)
        real_faults = [each for each in faults if each not in ("", ASKS_FOR_DRAIN)]
        # `max` prefers any message to the empty string of a probe that has passed.
        return max(real_faults or faults, default="its host name has no address")

    async def _probe_once(self, backend: Backend, pool: Pool) -> None:
        reason = await self._probe(backend, pool)
        if reason is None:  # This node is out of file descriptors.
            backend.reason = NOT_PROBED
        else:
            backend.reason = _apply_drain_request(backend, pool, reason)
            backend.set_healthy(not backend.reason)

    def follow(self, pools: Iterable[Pool], among: ChangedPools = None) -> None:
        """Probe the backends of `pools` from now on; known states are kept. See `HealthSource`."""
        wanted = {
            backend: pool for pool in pools for backend in probe_targets(pool.backends.values())
        }
        pool_names = self._by_pool if among is None else among
        delay_s = 0.0
        watched = (backend for name in pool_names for backend in self._by_pool.get(name, ()))
        for backend in [target for target in watched if target not in wanted]:
            self._remove_watch(backend)
            self._unprobed.discard(backend)

        for backend, pool in wanted.items():
            old_watch = self._watches.get(backend)
            if old_watch is not None and _have_same_probe_settings(old_watch.pool, pool):
                old_watch.pool = pool
                continue
            if old_watch is not None:  # The probe settings have changed, so replace the watch.
                self._remove_watch(backend)
            if old_watch is None and backend.reason == NOT_PROBED:
                self._unprobed.add(backend)
                if self._all_probed.is_set():  # A trio event cannot be cleared.
                    self._all_probed = trio.Event()

            is_health_known = backend not in self._unprobed and backend.reason != NOT_PROBED
            up = backend.healthy if is_health_known else None  # With None, the first probe decides.
            settings = pool.settings.health
            health = Health(rise=settings.rise, fall=settings.fall, up=up)
            watch = _Watch(pool, health)
            if up and _relies_on_kubernetes_probes(pool):  # Stagger the first probes of pods.
                watch.due_at = trio.current_time() + delay_s
                delay_s += POD_PROBE_SPACING_S
            self._add_watch(backend, watch)
        self._signal_if_all_probed()

    async def run(self) -> None:
        """Start and cancel the targets' probing tasks, in batches, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for _ in range(min(CHANGES_PER_BATCH, len(self._to_cancel))):
                    self._to_cancel.popleft().cancel_scope.cancel()
                for _ in range(min(CHANGES_PER_BATCH, len(self._to_start))):
                    nursery.start_soon(
                        keep_running, "health checks", self._run_watch, *self._to_start.popleft()
                    )
                # While work is left, the event stays set, so the wait below only yields to other
                # tasks.
                if not self._to_cancel and not self._to_start:
                    self._changed = trio.Event()
                await self._changed.wait()

    async def _run_watch(self, backend: Backend, watch: _Watch) -> None:
        """Probe `backend` until `_remove_watch`. After an internal error, it keeps its state."""
        if watch.cancel_scope.cancel_called:
            return  # The watch was stopped while this task was waiting to run.
        try:
            check_port = _health_settings_of(backend, watch.pool).port
            probes_traffic_port = check_port in (None, backend.address.port)
            # The probe gets the records of replies and refusals of the probed port, and of the port
            # to which clients' datagrams go.
            udp_probe = SilentProbe(
                backend.udp_port if probes_traffic_port else UdpPort(), backend.udp_port
            )
            udp_probe.continue_after(backend.reason)
            with trio.CancelScope() as watch.cancel_scope, closing(udp_probe):
                await self._keep_probing(backend, watch, udp_probe)
        except Exception:
            self._unprobed.discard(backend)  # The node's start must not wait for it.
            self._signal_if_all_probed()
            raise

    async def _keep_probing(self, backend: Backend, watch: _Watch, udp_probe: SilentProbe) -> None:
        while True:
            if watch.due_at > -math.inf:
                watch.was_brought_forward = await _wait_until_due(watch)
                earliest_at, _ = _decision_times(backend, watch)
                is_deciding = watch.health.contrary_results + 1 >= watch.pool.settings.health.fall
                if is_deciding and trio.current_time() < earliest_at:
                    await trio.sleep_until(earliest_at)
            if watch.is_in_cooldown:
                await _wait_out_cooldown(watch)
                # Forget the earlier results, so that the next probe decides alone.
                settings = watch.pool.settings.health
                watch.health = Health(rise=settings.rise, fall=settings.fall)

            watch.probe_now = trio.Event()
            watch.due_at = -math.inf
            began_at = trio.current_time()
            progress = ProbeProgress()
            watch.stall.before_probe(backend.activity)
            reason = await self._probe(backend, watch.pool, udp_probe=udp_probe, progress=progress)
            if reason is None or udp_probe.is_inconclusive:
                # There is no result, so try again soon.
                await trio.sleep(min(watch.pool.settings.health.interval_s, RETRY_S_MAX))
                continue
            if self._watches.get(backend) is not watch:
                return  # The watch was stopped or replaced during the probe.

            reason = _apply_drain_request(backend, watch.pool, reason)
            watch.note_probe(backend, reason, began_at)
            reason = self._apply_stall_rules(backend, watch, reason, progress, began_at)
            self._queue_if_busy(backend, watch)
            # A cooldown may have begun during the probe. A time-out is never too early to count,
            # because the deciding probe has waited for its time.
            if not (
                watch.is_in_cooldown
                or (watch.should_ignore_result(good=not reason) and not progress.has_timed_out)
            ):
                if self._closes_connections(backend, watch, reason):
                    await self._record_after_closing(backend, watch, reason)
                else:
                    self._record(backend, watch, reason)
            interval_s = self._interval_s(watch.pool, is_passing=backend.healthy and not reason)
            _, latest_at = _decision_times(backend, watch)
            watch.due_at = min(trio.current_time() + interval_s, latest_at)

            if backend.healthy or not watch.pool.settings.health.has_standbys:
                backend.passed_standby_check = False
            elif reason:  # The standby check comes last, so that it does not delay a failover.
                await self._probe_standby(backend, watch.pool)
            if backend.passed_standby_check or (backend.healthy and not reason):
                # The backend has come up, so its grace period for starting is over.
                backend.configured_backend.startup_grace_until = -math.inf

    def _apply_stall_rules(
        self, target: Backend, watch: _Watch, reason: str, progress: ProbeProgress, began_at: float
    ) -> str:
        """Record a probe in `watch.stall`; return its error, which is empty if it is excused."""
        health = _health_settings_of(target, watch.pool)
        probes_traffic_port = health.port in (None, target.address.port)
        if not progress.has_timed_out:
            watch.stall.note_answer(began_at, has_passed=not reason)
            has_connected = progress.is_connected and probes_traffic_port and not reason
            if has_connected and _connects_like_clients(health, watch.pool):
                target.activity.note_accepted()
            return reason
        is_up = target.healthy and target not in self._unprobed
        may_be_excused = is_up and probes_traffic_port and not progress.is_connected
        is_excused = watch.stall.note_timeout(
            began_at, target.activity, may_be_excused=may_be_excused
        )
        return "" if is_excused else reason

    def _queue_if_busy(self, target: Backend, watch: _Watch) -> None:
        """Have other nodes told if `target` is busy, and has accepted a connection of this node.

        A report of another node must not cause one, or two nodes could keep a dead backend up.
        """
        accepted_count = target.activity.own_accepted_count
        since = trio.current_time() - RECENT_FAILURE_S
        if accepted_count != watch.accepted_count and watch.stall.was_excused_after(since):
            self.busy_targets.add(target)
        watch.accepted_count = accepted_count

    async def _probe_standby(self, backend: Backend, pool: Pool) -> None:
        """Find out whether a backend that is down is a healthy standby, such as a replica."""
        if (fault := await self._probe(backend, pool, as_standby=True)) is not None:
            backend.passed_standby_check = not fault

    def _interval_s(self, pool: Pool, *, is_passing: bool) -> float:
        """Return the time until the next probe of a backend of `pool`."""
        interval_s = pool.settings.health.interval_s
        if is_passing and _relies_on_kubernetes_probes(pool):
            interval_s = max(interval_s, POD_INTERVAL_S, len(self._watches) * POD_PROBE_SPACING_S)
        elif len(self._watches) <= FEW_PROBES_MAX:
            # Use the jitter to drift towards a multiple of the interval, so that all probes of
            # this process wake it together; see `core.clock.ticks`.
            phase_s = math.remainder(trio.current_time(), interval_s)
            shift_s_max = interval_s * JITTER_FRACTION
            return interval_s - max(-shift_s_max, min(phase_s, shift_s_max))
        return interval_s * (1 + JITTER_FRACTION * random.uniform(-1, 1))

    async def _probe(
        self,
        backend: Backend,
        pool: Pool,
        *,
        as_standby: bool = False,
        udp_probe: SilentProbe | None = None,
        progress: ProbeProgress | None = None,
    ) -> str | None:
        """Run one probe as soon as the concurrency limits allow it; return the result of `probe`.

        With `as_standby`, run the check that a healthy standby passes, in place of the usual one.
        """
        health = _health_settings_of(backend, pool)
        if not health.sends_probes:
            await trio.lowlevel.checkpoint()
            return ""
        if as_standby:
            health = standby_settings(health)
        limiter = self._running_limiter
        watch = self._watches.get(backend)
        # Only a pool behind a TCP or UDP listener keeps a MySQL detector from probe to probe.
        detector = watch.mysql_detector if watch and pool.has_l4_listener else None

        # The limit follows the number of file descriptors that clients leave free.
        probes_max = concurrent_probes_max()
        if limiter.total_tokens != probes_max:
            limiter.total_tokens = probes_max
        # While few probes run, skip the queue.
        if limiter.borrowed_tokens < min(FEW_PROBES_MAX, probes_max):
            limiter.acquire_nowait()
            try:
                return await probe_backend(
                    backend, pool, health, detector, udp_probe, progress, None
                )
            finally:
                limiter.release()

        async with limiter:
            await self._start_slots.acquire()
            holds_start_slot = True

            def let_next_begin() -> None:
                nonlocal holds_start_slot
                if holds_start_slot:
                    holds_start_slot = False
                    self._start_slots.release()

            try:
                return await probe_backend(
                    backend, pool, health, detector, udp_probe, progress, let_next_begin
                )
            finally:
                let_next_begin()

    def _closes_connections(self, target: Backend, watch: _Watch, reason: str) -> bool:
        """Return whether this result takes `target` down in a pool with `close_when_down`."""
        settings = watch.pool.settings
        return (
            bool(reason and settings.close_when_down)
            and watch.health.contrary_results + 1 >= settings.health.fall
            and target.healthy
            and target not in self._kept_by_panic(target, watch.pool, reason)
        )

    async def _record_after_closing(self, target: Backend, watch: _Watch, reason: str) -> None:
        """Close the connections to `target` in all processes, and only then mark it down.

        So by the time it is reported down, no process of the node sends to it any more.
        """
        serving = [
            endpoint
            for endpoint in target.configured_backend.endpoints
            if endpoint.healthy and not endpoint.is_falling
        ]
        # If its last serving address fails, the connections to the whole backend are closed.
        falling = target.configured_backend if serving == [target] else target
        # While it is "falling", it gets no new sessions, and all processes close their connections
        # to it.
        falling.set_falling(True)
        try:
            wait_for_other_processes = self.process_barrier.get()
            await wait_for_other_processes()
            if self._watches.get(target) is watch:
                self._record(target, watch, reason)
        finally:
            falling.set_falling(False)

    def _record(self, backend: Backend, watch: _Watch, reason: str) -> None:
        """Count a probe's result towards `rise` or `fall`, and update the backend's health."""
        healthy = watch.health.record(good=not reason)
        if reason and backend in (kept_up := self._kept_by_panic(backend, watch.pool, reason)):
            self._keep_up(backend, reason)
            if not healthy:
                # Other targets may have gone down before the panic began, as happens at a start,
                # where the first probe decides alone. Bring those back too.
                for other in kept_up:
                    if not other.healthy and has_failed(other):
                        self._keep_up(other, other.reason)
        # Skip the update in the usual case: a backend that is fully in service has passed again.
        elif reason or backend.reason or not (healthy and backend.healthy and backend.accepts_new):
            _set_health(backend, watch.pool, healthy=healthy, reason=reason)
        self._unprobed.discard(backend)
        self._signal_if_all_probed()

    def _kept_by_panic(self, backend: Backend, pool: Pool, reason: str) -> set[Backend]:
        """Return the targets that a panic keeps up, now that `backend` has failed for `reason`."""
        now = trio.current_time()
        valid_until, kept_up = self._panic_cache.get(pool.name, (now, set()))
        # A new failure may begin a panic, so the cache is used only for repeated failures.
        if now >= valid_until or not has_failed(backend):
            # `kept_by_panic` reads `backend.reason`, so apply this result for the moment.
            old_reason = backend.reason
            backend.reason = reason
            kept_up = set(kept_by_panic(pool))
            backend.reason = old_reason
            self._panic_cache[pool.name] = (
                now + PANIC_CACHE_S_PER_BACKEND * len(pool.backends),
                kept_up,
            )
        return kept_up

    def _keep_up(self, backend: Backend, reason: str) -> None:
        """Keep `backend` up in a panic. Once that ends, it takes `fall` failures to go down."""
        watch = self._watches.get(backend)
        if watch is not None and not watch.is_in_cooldown:
            settings = watch.pool.settings.health
            watch.health = Health(rise=settings.rise, fall=settings.fall, up=True)
            _set_health(backend, watch.pool, healthy=True, reason=PANIC_PREFIX + reason)

    def _signal_if_all_probed(self) -> None:
        if not self._unprobed:
            self._all_probed.set()


def _health_settings_of(backend: Backend, pool: Pool) -> HealthSettings:
    """Return the pool's health check settings, with the overrides of `backend`."""
    overrides = backend.configured_backend.health
    pool_health = pool.settings.health
    return (
        pool_health
        if overrides is None
        else pool_health.model_copy(update=overrides.model_dump(exclude_none=True))
    )


async def _wait_out_cooldown(watch: _Watch) -> None:
    """Wait until a backend's cooldown is over, or its pool has no other backend to serve."""
    # A backend that is not sticky only serves an error page, and does not count.
    while watch.is_in_cooldown and any(
        other.is_ready and other.is_sticky for other in watch.pool.backends.values()
    ):
        next_at = trio.current_time() + watch.pool.settings.health.interval_s
        await trio.sleep_until(min(watch.cooldown_until, next_at))
    watch.cooldown_until = -math.inf


def _decision_times(target: Backend, watch: _Watch) -> tuple[float, float]:
    """Return `Stall.decision_times`; there are no bounds if no probe can take `target` down."""
    if not target.healthy or PANIC_PREFIX in target.reason:
        return -math.inf, math.inf
    return watch.stall.decision_times(watch.pool.settings, target.activity, trio.current_time())


def _connects_like_clients(health: HealthSettings, pool: Pool) -> bool:
    """Return whether a passed probe has made all the handshakes that a client needs."""
    asks_by_http2 = health.path is not None or health.protocol == "grpc"
    return health.scheme is None and (pool.settings.protocol != "h2" or asks_by_http2)


def _is_in_service(target: Backend) -> bool:
    return target.healthy and target.configured_backend.state is BackendState.UP


def _can_do_without(backend: Backend, pool: Pool) -> bool:
    """Return whether at least half of `pool` goes on serving during a cooldown of `backend`.

    Backends that only serve an error page are not counted. Nor are the IPv6 addresses that are down
    next to an IPv4 one: many host names have an IPv6 address on which nothing listens.
    """
    targets = list[Backend]()
    for member in (each for each in pool.backends.values() if each.is_sticky):
        if not member.has_host_name:
            targets.append(member)
        elif any(":" not in endpoint.ip for endpoint in member.endpoints):
            targets += (each for each in member.endpoints if each.healthy or ":" not in each.ip)
        else:
            targets += member.endpoints
    return 2 * sum(other.is_ready for other in targets if other is not backend) >= len(targets)


def _apply_drain_request(target: Backend, pool: Pool, result: str) -> str:
    """Begin or end the drain that `target` asks for in a probe's `result`.

    Returns the probe's error message, which is empty if it has passed or only asks for a drain.
    """
    asks_for_drain = result == ASKS_FOR_DRAIN
    if result and not asks_for_drain:
        return result  # A failed probe neither begins nor ends a drain.
    if asks_for_drain != target.asks_for_drain:
        target.asks_for_drain = asks_for_drain
        if target.healthy:
            target.set_healthy(True)  # The health stays, but this recomputes the target's state.
        log.info(
            "backend asks for a drain" if asks_for_drain else "backend no longer asks for a drain",
            pool=pool.name,
            backend=target.name,
            address=describe_address(target.address),
        )
    return ""


def _set_health(backend: Backend, pool: Pool, *, healthy: bool, reason: str) -> None:
    """Set the state of `backend`, and log what has changed."""
    configured_backend = backend.configured_backend
    is_first_probe = backend.reason == NOT_PROBED
    was_healthy = configured_backend.healthy
    target_changes = healthy != backend.healthy
    backend.reason = reason
    backend.set_healthy(healthy)
    if is_first_probe and healthy:
        return  # A new backend that passes its first probe is not worth a log message.

    log_change = log.info if healthy else log.warning
    if configured_backend.healthy != was_healthy:
        log_change(
            "backend is up" if healthy else "backend is down",
            pool=pool.name,
            backend=backend.name,
            reason=reason,
        )
    elif target_changes:
        log_change(
            "an address of a backend is up" if healthy else "an address of a backend is down",
            pool=pool.name,
            backend=backend.name,
            address=describe_address(backend.address),
            reason=reason,
        )


def _have_same_probe_settings(one: Pool, other: Pool) -> bool:
    """Return whether the backends of both pools are probed with the same settings."""
    return (one.settings.health, one.settings.proxy_protocol, one.settings.protocol) == (
        other.settings.health,
        other.settings.proxy_protocol,
        other.settings.protocol,
    )


def _relies_on_kubernetes_probes(pool: Pool) -> bool:
    """Return whether the backends are pods, and a probe would only connect to them.

    Kubernetes probes such pods itself, so this node seldom does; see `POD_INTERVAL_S`.
    """
    only_connects = pool.settings.health.path is None and not pool.settings.health.steps
    return only_connects and isinstance(pool.settings.discover, ServicePort)


async def _wait_until_due(watch: _Watch) -> bool:
    """Wait until the next probe is due; return True if a failed connection brought it forward."""
    settings = watch.pool.settings.health
    with trio.move_on_at(watch.due_at):
        await watch.probe_now.wait()
        if not watch.is_in_cooldown:
            # Many failing connections must not cause as many probes.
            await trio.sleep(min(settings.interval_s, settings.timeout_s) / 4)
        return True
    return False
