"""Shares among the nodes how many clients they have recently served and failed, and where.

Every few seconds (a step), a node broadcasts how much its counters have grown, in rows such as "12
clients were served by backend web1". Every node thus has the counts of all, and detects the same
outages. A `RowKey` is a row without its count: (listener, route, pool, backend, outcome).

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
from meshlb.monitoring.rules.blame import SERVED, classify_clients, is_failure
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
    """`served` or the reason why not, and then any remarks, as in `served:slow`."""
    clients: int


OUTCOMES: Final = Topic("outcomes", tuple[OutcomeRow, ...], in_lockdown=True)
"""The broadcasts of rows; `in_lockdown` keeps them working while stolen secrets are replaced."""

ROWS_PER_STEP: Final = 500
"""The cluster-wide budget of rows per step, once for healthy services and once for failing ones.

A service is a pool or, for clients that reach no pool, a route or listener. Further rows wait for a
later step, so that a step takes only milliseconds in a cluster of any size.
"""

ROWS_PER_NODE_MIN: Final = 16
"""The smallest share of that budget that a node gets, however large the cluster is."""

ROWS_MAX: Final = 50_000
"""The most rows that are kept for one step, or for one window of sums; further ones are ignored."""

NAME_CHARACTERS_MAX: Final = 500
"""The longest name in a row. Longer route names are cut, so that any row fits into a message."""

_CLIENTS_MAX: Final = 2**40


class RecentClients:
    """Feeds the counts of all nodes to the outage detector, and sums them for the admin API."""

    def __init__(self, mesh: Mesh, detector: OutageDetector) -> None:
        self._mesh = mesh
        self._detector = detector
        self._previous_totals: Mapping[RowKey, int] | None = None
        self._unreported = Counter[RowKey]()
        """The growth of this node's counters that has not been broadcast yet."""
        self._new_rows: list[tuple[str, OutcomeRow]] = []
        """The rows for the detector's next step, each with the name of its node."""
        self._windows: deque[Counter[RowKey]] = deque(maxlen=2)
        """The cluster's sums in the previous window of `WINDOW_S`, and in the current one."""
        self._rotated_at = -math.inf
        mesh.broadcasts.handle(OUTCOMES, self._on_report)

    def step(
        self,
        totals: Mapping[RowKey, int] | None,
        now: float,
        add_remarks: Callable[[dict[RowKey, int]], Mapping[RowKey, int]] = dict,
    ) -> None:
        """Broadcast the growth of this node's counters, and feed all new rows to the detector.

        Args:
            totals: this node's counts since its start; None during an upgrade, while the old
                process's counts may make them jump.
            add_remarks: may add remarks to the new outcomes, for example that they are slower than
                before.
        """
        previous_totals = self._previous_totals
        self._previous_totals = totals
        new_counts = {}
        if previous_totals is not None and totals is not None and totals != previous_totals:
            for key, total in totals.items():
                if (growth := total - previous_totals.get(key, 0)) > 0:
                    new_counts[key] = growth
        self._unreported.update(add_remarks(new_counts))

        if self._unreported:
            rows = list(self._take_rows_to_send())
            self._mesh.best_effort.post(OUTCOMES, *paginate(rows))
            self._new_rows += [(self._mesh.name, row) for row in rows]

        if now - self._rotated_at >= WINDOW_S:
            self._rotated_at = now
            self._windows.append(Counter())
            self._detector.forget_idle(now)

        arrived = self._new_rows
        self._new_rows = []
        window = self._windows[-1]
        for _, row in arrived:
            key = row[:5]
            if len(window) < ROWS_MAX or key in window:
                window[key] += row.clients
        # The first four fields of a row are its labels; the others are its outcome and its count.
        self._detector.step(
            # `classify_clients` counts each row's clients as served, failed or refused.
            (classify_clients(TrafficScope(node, *row[:4]), *row[4:]) for node, row in arrived),
            now,
        )

    def _take_rows_to_send(self) -> Iterator[OutcomeRow]:
        """Remove and yield the longest-waiting rows, up to this node's share of `ROWS_PER_STEP`."""
        budget = max(ROWS_PER_NODE_MIN, ROWS_PER_STEP // (1 + len(self._mesh.live_peers())))
        by_service: dict[TrafficScope, list[RowKey]] = {}
        for key in self._unreported:
            by_service.setdefault(TrafficScope("", *key[:4]).service, []).append(key)

        # The rows of a service that may have an outage are urgent, as they may also rule one out.
        suspects = self._detector.suspect_services()
        rows_taken = Counter[bool]()  # Urgent rows and other rows each have their own budget.
        # A service's rows stay together: failures without the successes would look like an outage.
        for service, keys in by_service.items():
            # The last part of a key is the outcome.
            is_urgent = service in suspects or any(is_failure(key[4]) for key in keys)
            if rows_taken[is_urgent] < budget:
                rows_taken[is_urgent] += len(keys)
                for key in keys:
                    route = key[1][:NAME_CHARACTERS_MAX]
                    yield OutcomeRow(key[0], route, *key[2:], self._unreported.pop(key))

    def _on_report(self, sender: NodeName, rows: tuple[OutcomeRow, ...]) -> None:
        for row in rows:
            if not 0 < row.clients <= _CLIENTS_MAX or max(map(len, row[:5])) > NAME_CHARACTERS_MAX:
                raise ValueError("the report of outcomes is malformed")
        self._new_rows += [(sender, row) for row in rows[: ROWS_MAX - len(self._new_rows)]]

    def grouped_by(self, *fields: str) -> dict[tuple[str, ...], ClientsView]:
        """Return the counts of recent clients, grouped by these fields of `OutcomeRow`.

        For example, the keys of `grouped_by("pool", "backend")` are (pool, backend) pairs.
        """
        indexes = [OutcomeRow._fields.index(name) for name in fields]
        sums: dict[tuple[str, ...], dict[str, int]] = {}
        for window in self._windows:
            for key, count in window.items():
                outcomes = sums.setdefault(tuple(key[index] for index in indexes), {})
                label = key[4].partition(":")[0]  # The outcome without its remarks.
                outcomes[label] = outcomes.get(label, 0) + count
        return {
            names: ClientsView(
                served=outcomes.pop(SERVED, 0),
                failed=sum(count for reason, count in outcomes.items() if is_failure(reason)),
                reasons=outcomes,
            )
            for names, outcomes in sums.items()
        }
