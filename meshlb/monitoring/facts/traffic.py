"""Records a node's requests, errors, response times and load for the dashboard's graphs.

It keeps the last 15 minutes, with one point for every ten seconds. Prometheus reads the same
counters, for longer histories.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import pairwise
from operator import add, sub
from typing import Final, NamedTuple

import trio

from meshlb.counters import BUCKETS_S, Histogram, WorkerCounters
from meshlb.monitoring.facts.overload import OverloadDetector
from meshlb.monitoring.facts.response_statistics import ClusterResponseStatistics
from meshlb.views import TrafficView

STEP_S: Final = 10.0
"""The length of a period, which is one point of the graphs."""

POINTS_MAX: Final = 90
"""The number of points in 15 minutes."""


class _Totals(NamedTuple):
    """The counts of all listeners since the start; `Period` explains the fields."""

    requests: int
    errors: int
    shed: int
    first_byte: list[int]
    waits: list[int]

    @classmethod
    def of(cls, counters: WorkerCounters) -> _Totals:
        listeners = counters.proxy.listeners.values()
        first_byte = Histogram().counts
        waits = Histogram().counts
        for listener in listeners:
            waits[:] = map(add, waits, listener.waits.counts)
            for request_counts in listener.requests.values():
                first_byte[:] = map(add, first_byte, request_counts.first_byte.counts)
        return cls(
            requests=sum(sum(listener.answered) for listener in listeners),
            # `answered` counts responses by the first digit of their status.
            errors=sum(listener.answered[5] for listener in listeners),
            shed=sum(listener.shed.total() for listener in listeners),
            first_byte=first_byte,
            waits=waits,
        )

    def since(self, earlier: _Totals, seconds: float) -> Period:
        """Return the growth since `earlier`, as a period that is `seconds` long.

        Totals shrink when a listener or backend leaves the configuration; that counts as no growth.
        """
        return Period(
            length_ms=math.ceil(1_000 * seconds),
            requests=max(0, self.requests - earlier.requests),
            errors=max(0, self.errors - earlier.errors),
            shed=max(0, self.shed - earlier.shed),
            first_byte=tuple(max(0, n) for n in map(sub, self.first_byte, earlier.first_byte)),
            waits=tuple(max(0, n) for n in map(sub, self.waits, earlier.waits)),
        )


class Period(NamedTuple):
    """The traffic of one node in about ten seconds, in a form that adds up across nodes."""

    length_ms: int
    requests: int
    errors: int
    """The number of 5xx responses."""
    shed: int
    """The number of clients that were rejected because of overload."""
    first_byte: tuple[int, ...]
    """The cumulative histogram of times to the first byte, with the bounds `BUCKETS_S`."""
    waits: tuple[int, ...]
    """The cumulative histogram of how long new clients have waited to be admitted."""
    connections: int | None = None
    """The open connections at its end."""
    cpu_ms: int = 0

    @property
    def is_valid(self) -> bool:
        """Whether the figures are valid; periods that other nodes send are checked with this."""
        return (
            self.length_ms > 0
            and len(self.first_byte) == len(self.waits) == len(BUCKETS_S)
            and min(self.requests, self.errors, self.shed, *self.first_byte, *self.waits) >= 0
            and min(self.connections or 0, self.cpu_ms) >= 0
        )


def point_of(periods: Sequence[Period], at: float) -> TrafficView:
    """Add up the `periods` of one or more nodes to a point at the Unix time `at`."""
    first_byte = list(map(sum, zip(*(period.first_byte for period in periods), strict=True)))
    waits = list(map(sum, zip(*(period.waits for period in periods), strict=True)))
    connections = [period.connections for period in periods if period.connections is not None]
    return TrafficView(
        at=datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds"),
        requests_per_s=sum(1_000 * period.requests / period.length_ms for period in periods),
        errors_per_s=sum(1_000 * period.errors / period.length_ms for period in periods),
        median_s=quantile(0.5, first_byte),
        p95_s=quantile(0.95, first_byte),
        wait_p95_s=quantile(0.95, waits),
        shed_per_s=sum(1_000 * period.shed / period.length_ms for period in periods),
        # The sum would be too low if a node has not reported its connections.
        connections=sum(connections) if len(connections) == len(periods) else None,
    )


class Traffic:
    """The recent traffic of one node, all its processes together.

    Attributes:
        backend_stats: the response statistics of each backend, at all nodes.
        overload: knows which listeners are overloaded.
    """

    def __init__(
        self,
        counters: Callable[[], WorkerCounters],
        backend_stats: ClusterResponseStatistics,
        pids: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        """Prepare to sample `counters`, which returns the totals of the processes `pids`."""
        self.backend_stats = backend_stats
        self.overload = OverloadDetector()
        self._counters = counters
        self._pids = pids
        self._cpu_s: dict[int, float] = {}
        """The CPU time of each process at the last sample, by pid."""
        self._periods: deque[tuple[float, float, Period]] = deque(maxlen=POINTS_MAX)
        """Each period's end by the clock of `sample`, its end in Unix time, and its counts."""
        self._previous_sample: tuple[float, _Totals] | None = None
        """The time and the totals of the last sample."""
        self._routing_samples: deque[tuple[float, dict[str, tuple[int, int]]]] = deque(
            maxlen=POINTS_MAX
        )
        """The Unix time of each sample, and its (unrouted, all) requests by listener."""

    def points(self) -> tuple[TrafficView, ...]:
        """Return the points, oldest first."""
        return tuple(point_of([period], at) for _, at, period in self._periods)

    def periods(self, now: float) -> tuple[Period, ...]:
        """Return the finished periods, newest first: one for every `STEP_S` before `now`.

        Entry n is the latest period that had ended n steps ago. So the lists of different nodes can
        be matched by index, and a period may be repeated if the next sample was late.
        """
        by_age: list[Period] = []
        for ended_at, _, period in reversed(self._periods):
            while len(by_age) < POINTS_MAX and ended_at <= now - len(by_age) * STEP_S:
                by_age.append(period)
        return tuple(by_age)

    def unrouted(self, since: float) -> dict[str, int]:
        """Return the listeners at which no request has matched a route, with their request counts.

        Only requests of the last 15 minutes are included, and none before `since`, in Unix seconds.
        """
        baseline = next((counts for at, counts in self._routing_samples if at >= since), {})
        by_listener = {}
        for name, (unrouted, answered) in _routing_counts(self._counters()).items():
            unrouted_before, answered_before = baseline.get(name, (0, 0))
            if unrouted - unrouted_before == answered - answered_before > 0:
                by_listener[name] = unrouted - unrouted_before
        return by_listener

    async def run(self) -> None:
        """Record a point every `STEP_S` until cancelled."""
        while True:
            now = trio.current_time()
            self.sample(now)
            # The statistics by backend share this timer: renew their time window, and send them to
            # peers.
            self.backend_stats.rotate(now)
            await self.backend_stats.broadcast()
            await trio.sleep(STEP_S)

    def sample(self, now: float) -> None:
        """Record a point for the time since the last call; `now` is in seconds, by any clock."""
        counters = self._counters()
        self._routing_samples.append((time.time(), _routing_counts(counters)))
        self.overload.sample(counters.proxy.listeners, now)

        previous = self._previous_sample
        totals = _Totals.of(counters)
        self._previous_sample = now, totals

        previous_cpu_s = self._cpu_s
        self._cpu_s = _cpu_times(self._pids())
        # A process that is new since the last sample counts as 0.
        used_cpu_s = sum(
            max(0, cpu_s - previous_cpu_s.get(pid, cpu_s)) for pid, cpu_s in self._cpu_s.items()
        )

        if previous is not None and now > previous[0]:
            previous_at, previous_totals = previous
            period = totals.since(previous_totals, now - previous_at)._replace(
                connections=open_connections(counters), cpu_ms=round(1_000 * used_cpu_s)
            )
            self._periods.append((now, time.time(), period))


def open_connections(counters: WorkerCounters) -> int:
    """Return the number of open client connections; listeners' own counts leave out tunnels."""
    return counters.tunnels + sum(
        listener.connections for listener in counters.proxy.listeners.values()
    )


def _cpu_times(pids: Iterable[int]) -> dict[int, float]:
    """Return the CPU seconds of each process that still runs."""
    cpu_s = {}
    for pid in pids:
        with suppress(OSError):
            # This is the clock id that Linux's `clock_getcpuclockid(pid)` returns.
            cpu_s[pid] = time.clock_gettime(~pid << 3 | 2)
    return cpu_s


def _routing_counts(counters: WorkerCounters) -> dict[str, tuple[int, int]]:
    """Return the number of unrouted requests and of all requests, by listener."""
    return {
        name: (listener.unrouted, sum(listener.answered))
        for name, listener in counters.proxy.listeners.items()
    }


def quantile(share: float, counts: Sequence[int]) -> float | None:
    """Return the time within which `share` of the requests were answered; None without requests.

    This follows `histogram_quantile` of Prometheus: within a bucket, times are assumed to be spread
    evenly, and beyond the last finite bound the result is that bound.

    Args:
        share: a number between 0 and 1.
        counts: a cumulative histogram with the bounds `BUCKETS_S`; the last count is the total.
    """
    if not counts[-1]:
        return None
    rank = share * counts[-1]
    # Each bucket lies between two bounds, each of which has its cumulative count.
    for (low_s, low_count), (high_s, high_count) in pairwise(
        [(0.0, 0), *zip(BUCKETS_S, counts, strict=True)]
    ):
        if high_count >= rank and high_count > low_count:
            if high_s == BUCKETS_S[-1]:  # The last bucket has no upper bound.
                return low_s
            return low_s + (high_s - low_s) * (rank - low_count) / (high_count - low_count)
    return BUCKETS_S[-2]
