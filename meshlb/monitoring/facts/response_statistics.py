"""Recent response statistics of each backend, from all nodes of the cluster.

Each node periodically broadcasts its requests, 5xx responses and latencies of the last minutes, so
that `meshlb pools` can show the cluster's totals. Prometheus reads the same counters at each node.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from operator import add, sub
from typing import Any, Final, NamedTuple

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.counters import BUCKETS_S, WorkerCounters
from meshlb.model import BackendId, NodeName
from meshlb.records import dataclass
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class AnswersReport(NamedTuple):
    """The statistics that a member reports for its backends."""

    is_first: bool
    """True if this report replaces everything that the member reported before."""
    rows: tuple[tuple[Any, ...], ...]
    """Rows of pool, backend, and the numbers of `ResponseStatistics`."""


ANSWERS: Final = Topic("answers", AnswersReport, in_lockdown=True)

WINDOW_S: Final = 300.0
"""The minimum period that the totals cover, in seconds; they cover at most twice as much."""

_NUMBERS: Final = 2 + len(BUCKETS_S)
_NUMBER_MAX: Final = 2**53


@dataclass(frozen=True, slots=True)
class ResponseStatistics:
    """The response statistics of one backend."""

    requests: int = 0
    errors: int = 0
    """The number of requests answered with 5xx."""
    times: Sequence[int] = (0,) * len(BUCKETS_S)
    """The histogram of times to the first byte; see `Histogram.counts`."""

    def since(self, before: "ResponseStatistics | None") -> "ResponseStatistics":
        """Return the counts added after `before`.

        If the counters have shrunk because a worker exited, return the current counts.
        """
        if before is None or before.requests > self.requests:
            return self
        times = tuple(map(sub, self.times, before.times))
        return ResponseStatistics(
            self.requests - before.requests, self.errors - before.errors, times
        )

    def plus(self, other: "ResponseStatistics") -> "ResponseStatistics":
        """Return the sum of both."""
        times = tuple(map(add, self.times, other.times))
        return ResponseStatistics(self.requests + other.requests, self.errors + other.errors, times)


ByBackend = dict[tuple[str, str], ResponseStatistics]
"""Response statistics by pool and backend."""


class ClusterResponseStatistics:
    """Collects the response statistics of backends at this node and at the other members."""

    def __init__(self, mesh: Mesh, counters: Callable[[], WorkerCounters]) -> None:
        """`counters` returns the cumulative counters of all processes of this node."""
        self._mesh = mesh
        self._counters = counters
        self._snapshots: deque[tuple[float, ByBackend]] = deque([(-math.inf, {})], maxlen=2)
        self._last_report_had_rows = False
        self._reports = BackendReports[ResponseStatistics](mesh, ANSWERS, self._receive, Until.GONE)

    def here(self) -> ByBackend:
        """Return the recent statistics of this node's clients, without unused backends."""
        _, before = self._snapshots[0]
        now = _by_backend(self._counters())
        found = {name: counted.since(before.get(name)) for name, counted in now.items()}
        return {name: counted for name, counted in found.items() if counted.requests}

    def everywhere(self) -> ByBackend:
        """Return the recent statistics of all live members' clients, as far as they are known."""
        return reduce(_sum, self._reports.latest().values(), self.here())

    def rotate(self, now: float) -> None:
        """Start the next period if it is time; `now` is in seconds, by any clock."""
        if now - self._snapshots[-1][0] >= WINDOW_S:
            self._snapshots.append((now, _by_backend(self._counters())))

    async def broadcast(self) -> None:
        """Broadcast this node's recent statistics; an empty report is sent only once."""
        rows = tuple(
            (*name, stats.requests, stats.errors, *stats.times)
            for name, stats in self.here().items()
        )
        if rows or self._last_report_had_rows:
            for number, page in enumerate(paginate(rows)):
                report = AnswersReport(number == 0, page)
                await self._mesh.broadcasts.broadcast(ANSWERS, report, timeout_s=0.0)
        self._last_report_had_rows = bool(rows)

    def _receive(self, sender: NodeName, report: AnswersReport) -> None:
        self._reports.patch(sender, _parse_rows(report.rows), is_first=report.is_first)


def _sum(total: ByBackend, more: dict[BackendId, ResponseStatistics]) -> ByBackend:
    return total | {
        name: stats.plus(total[name]) if name in total else stats for name, stats in more.items()
    }


def _by_backend(counters: WorkerCounters) -> ByBackend:
    found: ByBackend = {}
    for listener in counters.proxy.listeners.values():
        for name, counted in listener.requests.items():
            pool, _, backend = name.partition("/")
            if backend:
                stats = ResponseStatistics(
                    sum(counted.answered), counted.answered[5], tuple(counted.first_byte.counts)
                )
                found[pool, backend] = stats.plus(found.get((pool, backend), ResponseStatistics()))
    return found


def _parse_rows(rows: Iterable[Sequence[Any]]) -> dict[BackendId, ResponseStatistics]:
    found = {}
    for pool, name, *numbers in rows:
        is_well_typed = [*map(type, (pool, name, *numbers))] == [str, str, *[int] * _NUMBERS]
        if not is_well_typed or not all(0 <= number <= _NUMBER_MAX for number in numbers):
            raise ValueError("the report of backend responses is malformed")
        requests, errors, *times = numbers
        found[pool, name] = ResponseStatistics(requests, errors, tuple(times))
    return found
