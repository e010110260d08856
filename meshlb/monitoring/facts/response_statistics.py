"""Collects the recent response statistics of each backend from all nodes of the cluster.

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


class StatisticsReport(NamedTuple):
    """One page of the response statistics that a member broadcasts."""

    is_first: bool
    """True for the first page, which replaces everything that the member reported before."""
    rows: tuple[tuple[Any, ...], ...]
    """One row for each backend: pool, backend, requests, errors, and the histogram's buckets."""


STATISTICS_TOPIC: Final = Topic("answers", StatisticsReport, in_lockdown=True)
"""The broadcasts of reports; `in_lockdown` keeps them working while stolen secrets are replaced."""

WINDOW_S: Final = 300.0
"""The minimum period that the totals cover, in seconds; they cover at most twice as much."""

_NUMBERS_PER_ROW: Final = 2 + len(BUCKETS_S)
"""How many numbers a row has: requests, errors, and one for each bucket."""
_NUMBER_MAX: Final = 2**53


@dataclass(frozen=True, slots=True)
class ResponseStatistics:
    """The response statistics of one backend."""

    requests: int = 0
    errors: int = 0
    """The number of requests answered with 5xx."""
    first_byte_histogram: Sequence[int] = (0,) * len(BUCKETS_S)
    """The cumulative histogram of times to the first byte, with the bounds `BUCKETS_S`."""

    def since(self, before: ResponseStatistics | None) -> ResponseStatistics:
        """Return the counts added after `before`.

        If any counter has shrunk, as when a reload removes a listener, return the current counts.
        """
        if before is None:
            return self
        requests = self.requests - before.requests
        errors = self.errors - before.errors
        histogram = tuple(map(sub, self.first_byte_histogram, before.first_byte_histogram))
        if min(requests, errors, *histogram) < 0:
            return self
        return ResponseStatistics(requests, errors, histogram)

    def plus(self, other: ResponseStatistics) -> ResponseStatistics:
        """Return the sum of these statistics and `other`."""
        histogram = tuple(map(add, self.first_byte_histogram, other.first_byte_histogram))
        return ResponseStatistics(
            self.requests + other.requests, self.errors + other.errors, histogram
        )


ByBackend = dict[tuple[str, str], ResponseStatistics]
"""Response statistics by pool and backend."""


class ClusterResponseStatistics:
    """Collects the response statistics of backends at this node and at the other members."""

    def __init__(self, mesh: Mesh, counters: Callable[[], WorkerCounters]) -> None:
        """Prepare to read `counters`, which returns the totals of all processes of this node."""
        self._mesh = mesh
        self._counters = counters
        self._snapshots: deque[tuple[float, ByBackend]] = deque([(-math.inf, {})], maxlen=2)
        """The times and totals of the last two snapshots; "recent" means since the older one."""
        self._last_report_had_rows = False
        # A member's report is kept until that member is dead or has left.
        self._reports = BackendReports[ResponseStatistics](
            mesh, STATISTICS_TOPIC, self._on_report, Until.GONE
        )

    def local(self) -> ByBackend:
        """Return the recent statistics of this node's clients, without unused backends."""
        _, baseline = self._snapshots[0]
        totals = _totals_by_backend(self._counters())
        recent = {
            backend_id: stats.since(baseline.get(backend_id))
            for backend_id, stats in totals.items()
        }
        return {backend_id: stats for backend_id, stats in recent.items() if stats.requests}

    def cluster_wide(self) -> ByBackend:
        """Return the recent statistics of all live members' clients, as far as they are known."""
        return reduce(_sum, self._reports.latest().values(), self.local())

    def rotate(self, now: float) -> None:
        """Take a snapshot if the last one is `WINDOW_S` old; `now` is in seconds, by any clock."""
        if now - self._snapshots[-1][0] >= WINDOW_S:
            self._snapshots.append((now, _totals_by_backend(self._counters())))

    async def broadcast(self) -> None:
        """Broadcast this node's recent statistics.

        An empty report is sent only once, to clear what the other members have.
        """
        rows = tuple(
            (*backend_id, stats.requests, stats.errors, *stats.first_byte_histogram)
            for backend_id, stats in self.local().items()
        )
        if rows or self._last_report_had_rows:
            for page_number, page in enumerate(paginate(rows)):
                report = StatisticsReport(page_number == 0, page)
                # With a time-out of 0, this does not wait for the members' acknowledgements.
                await self._mesh.broadcasts.broadcast(STATISTICS_TOPIC, report, timeout_s=0.0)
        self._last_report_had_rows = bool(rows)

    def _on_report(self, sender: NodeName, report: StatisticsReport) -> None:
        self._reports.patch(sender, _parse_rows(report.rows), is_first=report.is_first)


def _sum(total: ByBackend, more: dict[BackendId, ResponseStatistics]) -> ByBackend:
    return total | {
        backend_id: stats.plus(total[backend_id]) if backend_id in total else stats
        for backend_id, stats in more.items()
    }


def _totals_by_backend(counters: WorkerCounters) -> ByBackend:
    """Return the statistics since the start by pool and backend, summed over all listeners."""
    by_backend: ByBackend = {}
    for listener in counters.proxy.listeners.values():
        for labels, counts in listener.requests.items():
            pool, _, backend = labels.partition("/")
            if backend:
                # `answered` counts responses by the first digit of their status.
                stats = ResponseStatistics(
                    sum(counts.answered), counts.answered[5], tuple(counts.first_byte.counts)
                )
                by_backend[pool, backend] = stats.plus(
                    by_backend.get((pool, backend), ResponseStatistics())
                )
    return by_backend


def _parse_rows(rows: Iterable[Sequence[Any]]) -> dict[BackendId, ResponseStatistics]:
    """Return the statistics in a member's report; raise `ValueError` if it is malformed."""
    by_backend = {}
    for pool, backend, *numbers in rows:
        types = [*map(type, (pool, backend, *numbers))]
        is_well_typed = types == [str, str, *[int] * _NUMBERS_PER_ROW]
        if not is_well_typed or not all(0 <= number <= _NUMBER_MAX for number in numbers):
            raise ValueError("the report of backend responses is malformed")
        requests, errors, *histogram = numbers
        by_backend[pool, backend] = ResponseStatistics(requests, errors, tuple(histogram))
    return by_backend
