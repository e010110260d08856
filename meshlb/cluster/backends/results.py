"""Asks every node for its counts of the clients that the backends of a pool have served and failed.

The counts are cumulative, so whoever asks twice knows exactly what has happened in between.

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
    pool: PoolName


class ResultsReport(NamedTuple):
    """A part of the answer to the query with this number."""

    number: int
    total: int
    """The number of backends in all parts together."""
    backends: dict[str, Tally]


QUERY: Final = Topic("results-survey", ResultsQuery, in_lockdown=True)
REPORT: Final = Topic("results-report", ResultsReport, in_lockdown=True)

ByNode = dict[NodeName, dict[str, Tally]]


class ResultsSurvey:
    """This node's part in surveys of results, during one membership."""

    def __init__(self, mesh: Mesh, here: Callable[[PoolName], Mapping[str, Tally]]) -> None:
        """Answer the other members from now on; `here` returns this node's counts."""
        self._mesh = mesh
        self._here = here
        self._survey = Survey[ResultsReport]()
        mesh.broadcasts.handle(QUERY, self._answer)
        mesh.broadcasts.handle(REPORT, self._receive)

    async def ask(self, pool: PoolName) -> ByNode:
        """Return the counts of the nodes that have answered in full."""
        reports = await self._survey.ask(self._mesh, QUERY, lambda n: ResultsQuery(n, pool))
        complete = {name: r.backends for name, r in reports.items() if len(r.backends) == r.total}
        return complete | {self._mesh.name: dict(self._here(pool))}

    def _answer(self, sender: NodeName, query: ResultsQuery) -> None:
        """Send the reports, which arrive before the acknowledgement of the query."""
        rows = self._here(query.pool)
        for page in paginate(rows.items()):
            report = ResultsReport(query.number, len(rows), dict(page))
            self._mesh.best_effort.post(REPORT, report, to=sender)

    def _receive(self, sender: NodeName, report: ResultsReport) -> None:
        if any(min(counts) < 0 for counts in report.backends.values()):
            raise ValueError("a number in the results of a backend is negative")
        answers = self._survey.answers_to(report.number)
        answers.setdefault(sender, report).backends.update(report.backends)
