"""Exchanges the findings of each node with the other members.

So `meshlb status` at any node also shows that another node's disk is full. A *report* replaces all
earlier findings of its sender. A healthy node sends just one empty report per peer connection.

Spec: protocol/spec/broadcast.md, B71.
"""

import math
import time
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import islice
from typing import Final, NamedTuple

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.model import NodeName
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Incident, Wording
from meshlb.monitoring.findings.merging import CAUSES_MAX
from meshlb.views import iso_time
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic

STALE_S: Final = 15.0
"""How long a report is kept after its sender disconnects, so that findings survive an upgrade."""

DETAILS_EVERY_S: Final = 10.0
"""The least time between reports that differ only in details, which often have running figures."""

PAGES_MAX: Final = 16
"""The most payloads of a report. Errors come first, so a longer one loses its warnings."""

TEXT_BYTES_MAX: Final = 600
NODES_MAX: Final = 8
BACKENDS_MAX: Final = 48
"""The limits of a reported finding, so that any fits one payload."""


class ReportedFinding(NamedTuple):
    """The wire form of a `Finding`. It has an age, not a start time, as clocks may differ."""

    id: str
    kind: str
    is_error: bool
    text: str
    detail: str
    age_ms: int
    stands_for: int
    about: dict[str, str]
    causes: tuple[str, ...]
    nodes: tuple[str, ...]
    backends: tuple[tuple[str, str], ...]
    grade: int = 0


class FindingsPage(NamedTuple):
    """A part of a member's report; they are numbered from 0."""

    number: int
    is_last: bool
    findings: tuple[ReportedFinding, ...]


FINDINGS: Final = Topic("findings", FindingsPage, in_lockdown=True)


class FindingReports:
    """Sends this node's findings, and keeps those of the other members."""

    def __init__(self, mesh: Mesh) -> None:
        self._best_effort = mesh.best_effort
        self._incomplete: dict[str, list[FindingsPage]] = {}
        self._sent: Sequence[Finding] | None = None
        self._sent_at = -math.inf
        self._reports = Reports[list[Finding]](
            mesh,
            FINDINGS,
            self._receive,
            Until.GONE | Until.DISCONNECTED,
            grace_s=STALE_S,
            greet=self._send_to,
            on_end=lambda member, _: self._incomplete.pop(member, None),
        )

    def elsewhere(self) -> dict[str, list[Finding]]:
        """Return the findings of each member whose report is not stale."""
        return dict(self._reports.latest().items())

    def send(self, found: Sequence[Finding]) -> None:
        """Report this node's dated findings, unless the members know them."""
        now = trio.current_time()
        sent = self._sent
        # A large cluster waits longer, so that a node reads about two such reports a second.
        is_due = now - self._sent_at >= max(DETAILS_EVERY_S, len(self._reports.latest()) / 2)
        if sent is None or _outline(found) != _outline(sent) or (is_due and found != sent):
            self._sent = found
            self._sent_at = now
            self._send_to(None)

    def _send_to(self, member: NodeName | None) -> None:
        if self._sent is not None:
            self._best_effort.post(FINDINGS, *_pages(self._sent), to=member)

    def _receive(self, sender: NodeName, page: FindingsPage) -> None:
        earlier = self._incomplete.pop(sender, [])
        pages = [*earlier, page] if page.number else [page]
        if page.number != len(pages) - 1 or len(pages) > PAGES_MAX:
            return
        if not page.is_last:
            self._incomplete[sender] = pages
            return
        since = {each.id: each.since for each in self._reports.latest().get(sender, ())}
        rows = (row for each in pages for row in each.findings)
        self._reports.keep(sender, [_finding(row, since.get(row.id)) for row in rows])


def age_s(finding: Finding) -> float:
    """Return for how long a finding has existed."""
    if finding.since is None:
        return 0.0
    return max(0.0, time.time() - datetime.fromisoformat(finding.since).timestamp())


def _outline(found: Iterable[Finding]) -> set[tuple[str, str, int, int]]:
    return {(each.id, each.severity, each.grade, len(each.causes)) for each in found}


def _pages(found: Iterable[Finding]) -> list[FindingsPage]:
    pages = list(islice(paginate(map(_reported, found)), PAGES_MAX))
    return [FindingsPage(n, n == len(pages) - 1, rows) for n, rows in enumerate(pages)]


def _reported(finding: Finding) -> ReportedFinding:
    return ReportedFinding(
        id=finding.id,
        kind=finding.kind,
        is_error=finding.severity == ERROR,
        text=_clipped(finding.text),
        detail=_clipped(finding.detail),
        age_ms=round(1_000 * age_s(finding)),
        stands_for=finding.stands_for,
        about={what: _clipped(name) for what, name in finding.about.items()},
        causes=tuple(map(_clipped, finding.causes[:CAUSES_MAX])),
        nodes=finding.incident.nodes[:NODES_MAX],
        backends=finding.backends[:BACKENDS_MAX],
        grade=finding.grade,
    )


def _clipped(text: str) -> str:
    encoded = text.encode(errors="replace")
    more = "…" if len(encoded) > TEXT_BYTES_MAX else ""
    return encoded[:TEXT_BYTES_MAX].decode(errors="ignore") + more


def _finding(row: ReportedFinding, since: str | None) -> Finding:
    since = since or iso_time(max(0.0, time.time() - row.age_ms / 1_000))
    return Finding(
        ERROR if row.is_error else WARNING,
        row.kind,
        Wording(row.text, row.detail),
        stands_for=row.stands_for,
        about=row.about,
        causes=row.causes,
        backends=row.backends,
        grade=row.grade,
        incident=Incident(row.id, since, row.nodes),
    )
