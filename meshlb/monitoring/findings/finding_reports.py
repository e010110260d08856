"""Exchanges the findings (detected problems) of each node with the other members.

That is how `meshlb status` at any node can show that another node's disk is full. Each report lists
all findings of its sender, and replaces the previous report. A healthy node sends just one empty
report per peer connection.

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
"""The least time between reports that differ only in details, such as a count that keeps rising."""

PAGES_MAX: Final = 16
"""The most pages (messages) of a report. A longer one is cut at the end, where the warnings are."""

TEXT_BYTES_MAX: Final = 600
NODES_MAX: Final = 8
BACKENDS_MAX: Final = 48
"""The limits on a finding's texts, nodes and backends, so that it fits into one message."""


class ReportedFinding(NamedTuple):
    """The wire form of a `Finding`. It has an age, not a start time, as clocks may differ."""

    id: str
    kind: str
    is_error: bool
    text: str
    detail: str
    age_ms: int
    stands_for: int
    """How many findings this one represents; more than 1 only for a summary."""
    about: dict[str, str]
    causes: tuple[str, ...]
    nodes: tuple[str, ...]
    backends: tuple[tuple[str, str], ...]
    grade: int = 0
    """The rank among stages of a problem that have the same severity; higher is worse."""


class FindingsPage(NamedTuple):
    """One message of a member's report; the pages are numbered from 0."""

    number: int
    is_last: bool
    findings: tuple[ReportedFinding, ...]


FINDINGS: Final = Topic("findings", FindingsPage, in_lockdown=True)
"""The broadcasts of reports; `in_lockdown` keeps them working while stolen secrets are replaced."""


class FindingReports:
    """Sends this node's findings, and keeps those of the other members."""

    def __init__(self, mesh: Mesh) -> None:
        self._best_effort = mesh.best_effort
        self._partial_reports: dict[str, list[FindingsPage]] = {}
        """The pages received so far of each member's unfinished report."""
        self._sent: Sequence[Finding] | None = None
        """The findings that were last broadcast; None before the first report."""
        self._sent_at = -math.inf
        self._reports = Reports[list[Finding]](
            mesh,
            FINDINGS,
            self._on_page,
            # A report expires when its sender is dead, has left, or stays disconnected.
            Until.GONE | Until.DISCONNECTED,
            grace_s=STALE_S,
            on_reconnected=self._send_to,  # A member that connects may have missed the last report.
            on_expired=lambda member, _: self._partial_reports.pop(member, None),
        )

    def by_member(self) -> dict[str, list[Finding]]:
        """Return the findings of each member whose report is not stale."""
        return dict(self._reports.latest().items())

    def send(self, findings: Sequence[Finding]) -> None:
        """Broadcast this node's findings if they have changed since the last report.

        A change that affects only their details is sent once enough time has passed.
        """
        now = trio.current_time()
        last_sent = self._sent
        # A large cluster waits longer, so that a node receives about two reports a second that only
        # update details.
        are_details_due = now - self._sent_at >= max(
            DETAILS_EVERY_S, len(self._reports.latest()) / 2
        )
        if (
            last_sent is None
            or _essentials(findings) != _essentials(last_sent)
            or (are_details_due and findings != last_sent)
        ):
            self._sent = findings
            self._sent_at = now
            self._send_to(None)

    def _send_to(self, member: NodeName | None) -> None:
        """Send the last report to `member`, or to all members if that is None."""
        if self._sent is not None:
            self._best_effort.post(FINDINGS, *_pages(self._sent), to=member)

    def _on_page(self, sender: NodeName, page: FindingsPage) -> None:
        earlier_pages = self._partial_reports.pop(sender, [])
        pages = [*earlier_pages, page] if page.number else [page]  # Page 0 begins a new report.
        if page.number != len(pages) - 1 or len(pages) > PAGES_MAX:
            return  # A page is missing, or there are too many, so the whole report is ignored.
        if not page.is_last:
            self._partial_reports[sender] = pages
            return

        # A finding that is already known keeps its start time; only a new one is dated by its age.
        start_times = {
            finding.id: finding.since for finding in self._reports.latest().get(sender, ())
        }
        rows = (row for part in pages for row in part.findings)
        self._reports.store(sender, [_from_wire(row, start_times.get(row.id)) for row in rows])


def age_s(finding: Finding) -> float:
    """Return for how long a finding has existed."""
    if finding.since is None:
        return 0.0
    return max(0.0, time.time() - datetime.fromisoformat(finding.since).timestamp())


def _essentials(findings: Iterable[Finding]) -> set[tuple[str, str, int, int]]:
    """Return the properties of the findings whose change is reported without delay."""
    return {
        (finding.id, finding.severity, finding.grade, len(finding.causes)) for finding in findings
    }


def _pages(findings: Iterable[Finding]) -> list[FindingsPage]:
    pages = list(islice(paginate(map(_to_wire, findings)), PAGES_MAX))
    return [
        FindingsPage(number, number == len(pages) - 1, rows) for number, rows in enumerate(pages)
    ]


def _to_wire(finding: Finding) -> ReportedFinding:
    return ReportedFinding(
        id=finding.id,
        kind=finding.kind,
        is_error=finding.severity == ERROR,
        text=_truncated(finding.text),
        detail=_truncated(finding.detail),
        age_ms=round(1_000 * age_s(finding)),
        stands_for=finding.stands_for,
        about={key: _truncated(name) for key, name in finding.about.items()},
        causes=tuple(map(_truncated, finding.causes[:CAUSES_MAX])),
        nodes=finding.incident.nodes[:NODES_MAX],
        backends=finding.backends[:BACKENDS_MAX],
        grade=finding.grade,
    )


def _truncated(text: str) -> str:
    encoded = text.encode(errors="replace")
    ellipsis = "…" if len(encoded) > TEXT_BYTES_MAX else ""
    return encoded[:TEXT_BYTES_MAX].decode(errors="ignore") + ellipsis


def _from_wire(row: ReportedFinding, since: str | None) -> Finding:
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
