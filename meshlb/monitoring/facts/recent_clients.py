"""How many clients the cluster has served and failed lately, and where.

At each *step*, a node broadcasts how much its counters have grown, in rows such as "12 clients were
served by backend web1". Every node thus has the counts of all, and detects the same outages.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from meshlb.cluster.mesh import Mesh
from meshlb.core.monitoring.outages import OutageDetector, TrafficScope
from meshlb.core.monitoring.served_before import RowKey
from meshlb.model import NodeName
from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.monitoring.rules.blame import SERVED, counts_of, is_failure
from meshlb.views import ClientsView
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class OutcomeRow(NamedTuple):
    """The number of clients that had one outcome at one listener, route, pool and backend."""

    listener: str
    route: str
    pool: str
    backend: str
    outcome: str
    clients: int


OUTCOMES: Final = Topic("outcomes", tuple[OutcomeRow, ...], in_lockdown=True)

ROWS_PER_STEP: Final = 500
"""The cluster-wide budget of rows per step for healthy services; failing services have the same.
Further rows wait for a later step, so that a step takes only milliseconds in any cluster."""

ROWS_PER_NODE_MIN: Final = 16

ROWS_MAX: Final = 50_000
"""The most rows of a step or a period; further ones are ignored."""

NAME_CHARACTERS_MAX: Final = 500
"""Longer names of routes are cut, so that any row fits into a payload."""

_CLIENTS_MAX: Final = 2**40


class RecentClients:
    """Feeds the counts of all nodes to the detector, and keeps their sums for the admin API."""

    def __init__(self, mesh: Mesh, detector: OutageDetector) -> None:
        self._mesh = mesh
        self._detector = detector
        self._before: Mapping[RowKey, int] | None = None
        self._unreported = Counter[RowKey]()
        self._arrived: list[tuple[str, OutcomeRow]] = []
        self._periods: deque[Counter[RowKey]] = deque(maxlen=2)
        self._rotated_at = -math.inf
        mesh.broadcasts.handle(OUTCOMES, self._receive)

    def step(
        self,
        totals: Mapping[RowKey, int] | None,
        now: float,
        remark: Callable[[dict[RowKey, int]], Mapping[RowKey, int]] = dict,
    ) -> None:
        """Report the growth of this node's `totals`, and judge everything that has arrived.

        `totals` is None during an upgrade, while the old process's counts may make them jump.
        `remark` may annotate the new outcomes, for example as slower than before.
        """
        before = self._before
        self._before = totals
        grown = {}
        if before is not None and totals is not None and totals != before:
            for key, total in totals.items():
                if (growth := total - before.get(key, 0)) > 0:
                    grown[key] = growth
        self._unreported.update(remark(grown))
        if self._unreported:
            rows = list(self._take_due())
            self._mesh.best_effort.post(OUTCOMES, *paginate(rows))
            self._arrived += [(self._mesh.name, row) for row in rows]
        if now - self._rotated_at >= WINDOW_S:
            self._rotated_at = now
            self._periods.append(Counter())
            self._detector.forget_idle(now)
        arrived, self._arrived, period = self._arrived, [], self._periods[-1]
        for _, row in arrived:
            if len(period) < ROWS_MAX or row[:5] in period:
                period[row[:5]] += row.clients
        self._detector.step(
            (counts_of(TrafficScope(node, *row[:4]), *row[4:]) for node, row in arrived), now
        )

    def _take_due(self) -> Iterator[OutcomeRow]:
        """Yield the longest-waiting rows, up to this node's share of `ROWS_PER_STEP`."""
        share = max(ROWS_PER_NODE_MIN, ROWS_PER_STEP // (1 + len(self._mesh.others())))
        by_service: dict[TrafficScope, list[RowKey]] = {}
        for key in self._unreported:
            by_service.setdefault(TrafficScope("", *key[:4]).service, []).append(key)
        suspects = self._detector.suspects()
        taken = Counter[bool]()
        # A service's rows stay together: failures without the successes would look like an outage.
        for service, keys in by_service.items():
            is_urgent = service in suspects or any(is_failure(key[4]) for key in keys)
            if taken[is_urgent] < share:
                taken[is_urgent] += len(keys)
                for key in keys:
                    route = key[1][:NAME_CHARACTERS_MAX]
                    yield OutcomeRow(key[0], route, *key[2:], self._unreported.pop(key))

    def _receive(self, sender: NodeName, rows: tuple[OutcomeRow, ...]) -> None:
        for row in rows:
            if not 0 < row.clients <= _CLIENTS_MAX or max(map(len, row[:5])) > NAME_CHARACTERS_MAX:
                raise ValueError("the report of outcomes is malformed")
        self._arrived += [(sender, row) for row in rows[: ROWS_MAX - len(self._arrived)]]

    def by(self, *fields: str) -> dict[tuple[str, ...], ClientsView]:
        """Return recent clients, grouped by fields of `OutcomeRow`: `by("pool", "backend")`."""
        indexes = [OutcomeRow._fields.index(name) for name in fields]
        sums: dict[tuple[str, ...], dict[str, int]] = {}
        for period in self._periods:
            for key, count in period.items():
                outcomes = sums.setdefault(tuple(key[index] for index in indexes), {})
                label = key[4].partition(":")[0]
                outcomes[label] = outcomes.get(label, 0) + count
        return {
            names: ClientsView(
                served=outcomes.pop(SERVED, 0),
                failed=sum(count for reason, count in outcomes.items() if is_failure(reason)),
                reasons=outcomes,
            )
            for names, outcomes in sums.items()
        }
