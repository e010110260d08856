"""Requests, errors, response times and load of the last 15 minutes, for the dashboard.

There is one point for every ten seconds. Prometheus reads the same counters, for longer histories.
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
from meshlb.monitoring.facts.overload import Overload
from meshlb.monitoring.facts.response_statistics import ClusterResponseStatistics
from meshlb.views import TrafficView

STEP_S: Final = 10.0

POINTS_MAX: Final = 90
"""The number of points in 15 minutes."""


class _Totals(NamedTuple):
    """The counts of all listeners since the start; the lists are `Histogram.counts`."""

    requests: int
    errors: int
    shed: int
    first_byte: list[int]
    waits: list[int]

    @classmethod
    def of(cls, counters: WorkerCounters) -> "_Totals":
        listeners = counters.proxy.listeners.values()
        first_byte = Histogram().counts
        waits = Histogram().counts
        for listener in listeners:
            waits[:] = map(add, waits, listener.waits.counts)
            for counted in listener.requests.values():
                first_byte[:] = map(add, first_byte, counted.first_byte.counts)
        return cls(
            requests=sum(sum(listener.answered) for listener in listeners),
            errors=sum(listener.answered[5] for listener in listeners),
            shed=sum(listener.shed.total() for listener in listeners),
            first_byte=first_byte,
            waits=waits,
        )

    def since(self, earlier: "_Totals", seconds: float) -> "Period":
        """Return the growth. Totals shrink when a listener or backend leaves the configuration."""
        return Period(
            length_ms=math.ceil(1_000 * seconds),
            requests=max(0, self.requests - earlier.requests),
            errors=max(0, self.errors - earlier.errors),
            shed=max(0, self.shed - earlier.shed),
            first_byte=tuple(max(0, n) for n in map(sub, self.first_byte, earlier.first_byte)),
            waits=tuple(max(0, n) for n in map(sub, self.waits, earlier.waits)),
        )


class Period(NamedTuple):
    """The growth of `_Totals` in one period, in a form that can be added to that of other nodes."""

    length_ms: int
    requests: int
    errors: int
    shed: int
    first_byte: tuple[int, ...]
    waits: tuple[int, ...]
    connections: int | None = None
    """The open connections at its end. Releases up to 0.6.1 send neither this nor `cpu_ms`."""
    cpu_ms: int = 0

    @property
    def is_sound(self) -> bool:
        """Whether a period that another node has sent can be used."""
        return (
            self.length_ms > 0
            and len(self.first_byte) == len(self.waits) == len(BUCKETS_S)
            and min(self.requests, self.errors, self.shed, *self.first_byte, *self.waits) >= 0
            and min(self.connections or 0, self.cpu_ms) >= 0
        )


def point_of(periods: Sequence[Period], at: float) -> TrafficView:
    """Return the point for periods of one or more nodes that end `at`, in Unix seconds."""
    first_byte = list(map(sum, zip(*(each.first_byte for each in periods), strict=True)))
    waits = list(map(sum, zip(*(each.waits for each in periods), strict=True)))
    connections = [each.connections for each in periods if each.connections is not None]
    return TrafficView(
        at=datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds"),
        requests_per_s=sum(1_000 * each.requests / each.length_ms for each in periods),
        errors_per_s=sum(1_000 * each.errors / each.length_ms for each in periods),
        median_s=quantile(0.5, first_byte),
        p95_s=quantile(0.95, first_byte),
        wait_p95_s=quantile(0.95, waits),
        shed_per_s=sum(1_000 * each.shed / each.length_ms for each in periods),
        connections=sum(connections) if len(connections) == len(periods) else None,
    )


class Traffic:
    """The recent traffic of one node, all its processes together.

    Attributes:
        answers: the response statistics of each backend, at all nodes.
        overload: knows which listeners are overloaded.
    """

    def __init__(
        self,
        counters: Callable[[], WorkerCounters],
        answers: ClusterResponseStatistics,
        pids: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        """Store the dependencies; `counters` returns the totals of the processes `pids`."""
        self.answers = answers
        self.overload = Overload()
        self._counters = counters
        self._pids = pids
        self._cpu_s: dict[int, float] = {}
        self._periods: deque[tuple[float, float, Period]] = deque(maxlen=POINTS_MAX)
        """Each period's end by the clock of `sample`, its end in Unix time, and its counts."""
        self._before: tuple[float, _Totals] | None = None
        self._routed: deque[tuple[float, dict[str, tuple[int, int]]]] = deque(maxlen=POINTS_MAX)

    def points(self) -> tuple[TrafficView, ...]:
        """Return the points, oldest first."""
        return tuple(point_of([period], at) for _, at, period in self._periods)

    def periods(self, now: float) -> tuple[Period, ...]:
        """Return the latest finished period as of `now`, as of `STEP_S` earlier, and so on."""
        found: list[Period] = []
        for ended, _, period in reversed(self._periods):
            while len(found) < POINTS_MAX and ended <= now - len(found) * STEP_S:
                found.append(period)
        return tuple(found)

    def unrouted(self, since: float) -> dict[str, int]:
        """Return the number of unrouted requests of each listener at which no request had a route.

        Only requests of the last 15 minutes are included, and none before `since`, in Unix seconds.
        """
        before = next((counts for at, counts in self._routed if at >= since), {})
        found = {}
        for name, (unrouted, answered) in _routed(self._counters()).items():
            known = before.get(name, (0, 0))
            if unrouted - known[0] == answered - known[1] > 0:
                found[name] = unrouted - known[0]
        return found

    async def run(self) -> None:
        """Record a point every `STEP_S` until cancelled."""
        while True:
            now = trio.current_time()
            self.sample(now)
            self.answers.rotate(now)
            await self.answers.broadcast()
            await trio.sleep(STEP_S)

    def sample(self, now: float) -> None:
        """Record a point for the time since the last call; `now` is in seconds, by any clock."""
        counters = self._counters()
        self._routed.append((time.time(), _routed(counters)))
        self.overload.sample(counters.proxy.listeners, now)
        before = self._before
        totals = _Totals.of(counters)
        self._before = now, totals
        earlier_s = self._cpu_s
        self._cpu_s = _cpu_times(self._pids())
        used_s = sum(
            max(0, cpu_s - earlier_s.get(pid, cpu_s)) for pid, cpu_s in self._cpu_s.items()
        )
        if before is not None and now > before[0]:
            period = totals.since(before[1], now - before[0])._replace(
                connections=open_connections(counters), cpu_ms=round(1_000 * used_s)
            )
            self._periods.append((now, time.time(), period))


def open_connections(counters: WorkerCounters) -> int:
    """Return the number of clients at all listeners, which do not count their tunnels."""
    return counters.tunnels + sum(each.connections for each in counters.proxy.listeners.values())


def _cpu_times(pids: Iterable[int]) -> dict[int, float]:
    """Return the CPU seconds of each process that still runs."""
    found = {}
    for pid in pids:
        with suppress(OSError):
            found[pid] = time.clock_gettime(~pid << 3 | 2)  # Linux's clock_getcpuclockid(pid).
    return found


def _routed(counters: WorkerCounters) -> dict[str, tuple[int, int]]:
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
        counts: see `Histogram.counts`.
    """
    if not counts[-1]:
        return None
    wanted = share * counts[-1]
    for (low_s, below), (high_s, upto) in pairwise(
        [(0.0, 0), *zip(BUCKETS_S, counts, strict=True)]
    ):
        if upto >= wanted and upto > below:
            if high_s == BUCKETS_S[-1]:
                return low_s
            return low_s + (high_s - low_s) * (wanted - below) / (upto - below)
    return BUCKETS_S[-2]
