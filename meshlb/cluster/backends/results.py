"""Asks every node how many clients each backend of a pool has served, and how many it has failed.

The counts are cumulative, so a caller that asks twice knows exactly what has happened in between.

Spec: protocol/spec/broadcast.md, B60 and B61.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from meshlb.cluster.asking import Survey
from meshlb.cluster.mesh import Mesh
from meshlb.core.monitoring.comparison import Tally
from meshlb.model import NodeName, PoolName
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic


class ResultsQuery(NamedTuple):
    """A request for `ResultsReport`s."""

    number: int
    """The id of the query, which its reports repeat."""
    pool: PoolName


class ResultsReport(NamedTuple):
    """One page of a node's answer to the query with the id `number`."""

    number: int
    total: int
    """The number of backends in all pages together."""
    backends: dict[str, Tally]


# `in_lockdown`: these messages pass even while stolen secrets are being replaced.
QUERY_TOPIC: Final = Topic("results-survey", ResultsQuery, in_lockdown=True)
REPORT_TOPIC: Final = Topic("results-report", ResultsReport, in_lockdown=True)

TalliesByNode = dict[NodeName, dict[str, Tally]]
"""The counts of each backend by its name, for each node."""


class ResultsSurvey:
    """Asks the other nodes for their counts, and answers their queries; lasts as long as `Mesh`."""

    def __init__(self, mesh: Mesh, own_tallies: Callable[[PoolName], Mapping[str, Tally]]) -> None:
        """Answer the other members from now on; `own_tallies` returns this node's counts."""
        self._mesh = mesh
        self._own_tallies = own_tallies
        self._survey = Survey[ResultsReport]()
        mesh.broadcasts.handle(QUERY_TOPIC, self._answer)
        mesh.broadcasts.handle(REPORT_TOPIC, self._receive)

    async def ask(self, pool: PoolName) -> TalliesByNode:
        """Return the counts of this node, and of the nodes whose answers have arrived in full."""
        reports = await self._survey.ask(
            self._mesh, QUERY_TOPIC, lambda number: ResultsQuery(number, pool)
        )
        complete = {
            name: report.backends
            for name, report in reports.items()
            if len(report.backends) == report.total
        }
        return complete | {self._mesh.name: dict(self._own_tallies(pool))}

    def _answer(self, sender: NodeName, query: ResultsQuery) -> None:
        """Send this node's counts, which arrive before the acknowledgement of the query."""
        rows = self._own_tallies(query.pool)
        for page in paginate(rows.items()):
            report = ResultsReport(query.number, len(rows), dict(page))
            self._mesh.best_effort.post(REPORT_TOPIC, report, to=sender)

    def _receive(self, sender: NodeName, report: ResultsReport) -> None:
        if any(min(counts) < 0 for counts in report.backends.values()):
            raise ValueError("a number in the results of a backend is negative")
        answers = self._survey.answers_to(report.number)
        # A node's first page becomes its answer, and later pages are added to that.
        answers.setdefault(sender, report).backends.update(report.backends)
