"""Asks all members for their recent events and moves, and answers their queries.

A member selects and words its own events. Its report may be larger than a message between members,
so it is compressed and cut into pages. The member keeps the pages for a while, so that all of them
come from the same moment, however many events it logs meanwhile.

Spec: protocol/spec/broadcast.md, B150.
"""

import zlib
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from meshlb.cluster.asking import NO_ANSWER_REASON, Inquiry, new_query_id, unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.model import MemberState, NodeName
from meshlb.monitoring.events import EventFilter, EventReport, own_report
from meshlb.wire.paging import PAGE_BYTES_MAX
from meshlb.wire.topics import PayloadCodec

PAGE_S_MAX: Final = 2.0
"""How long a member may take to send a page; then its events are missing from the result."""

SURVEY_S_MAX: Final = 6.0
"""After this time no further page is asked for, so that the command gets its answer in time."""

PAGES_MAX: Final = 32
"""The most pages of a report; 1,000 ordinary events take two. A longer report loses its older
events, and says so.
"""

REPORT_BYTES_MAX: Final = 8 << 20
"""The same limit for a report before it is compressed."""

KEPT_REPORTS_MAX: Final = 16
"""How many reports of several pages a member keeps. A further one replaces the oldest, whose
remaining pages the asking node then misses.
"""

SURVEYS_MAX: Final = 4
"""How many surveys a node runs at a time; further requests wait."""


_REPORT_CODEC: Final = PayloadCodec(EventReport)


class PageQuery(NamedTuple):
    """Asks for one page of a member's report."""

    survey_id: int
    page: int
    """The number of the page, from 0."""
    wanted: EventFilter


class Page(NamedTuple):
    """A part of a compressed report."""

    pages: int
    """How many pages the report has; 0 if the member no longer has the report."""
    content: bytes


class SurveyResult(NamedTuple):
    """The outcome of `EventSurvey.ask`."""

    reports: dict[NodeName, EventReport]
    missing: dict[NodeName, str]
    """The other members and voters, with the reasons why they have sent no report."""


class EventSurvey:
    """Collects the reports of all members, including witnesses, and sends this node's."""

    def __init__(
        self, mesh: Mesh, report: Callable[[EventFilter], EventReport] = own_report
    ) -> None:
        self._mesh = mesh
        self._report = report
        self._kept_reports: OrderedDict[int, bytes] = OrderedDict()
        """This node's compressed reports of several pages, by the id of their survey."""
        self._limiter = trio.CapacityLimiter(SURVEYS_MAX)
        self._inquiry = Inquiry(
            mesh,
            "events",
            PageQuery,
            Page,
            self._on_query,
            with_witnesses=True,
            in_lockdown=True,  # Events have no secrets, and are needed most after a theft.
        )

    async def run(self) -> None:
        """Answer the other members until cancelled."""
        await self._inquiry.run()

    async def ask(self, wanted: EventFilter) -> SurveyResult:
        """Return the reports of the members that answer, and name the others."""
        async with self._limiter:
            compressed = await self._fetch_reports(wanted)
        reports: dict[NodeName, EventReport] = {}
        unreadable: dict[NodeName, str] = {}
        for name, content in compressed.items():
            try:
                packed = zlib.decompressobj().decompress(content, REPORT_BYTES_MAX)
                reports[name] = _REPORT_CODEC.unpack(packed)
            except ValueError, zlib.error:
                unreadable[name] = "its answer cannot be read"
            await trio.lowlevel.checkpoint()
        missing = self._reasons_for_silence() | unreadable
        return SurveyResult(
            reports, {name: missing[name] for name in sorted(missing) if name not in reports}
        )

    async def _fetch_reports(self, wanted: EventFilter) -> dict[NodeName, bytes]:
        """Ask for page after page, and return the compressed reports that have arrived whole."""
        survey_id = new_query_id()
        deadline = trio.current_time() + SURVEY_S_MAX
        unfinished = {member.name: b"" for member in self._mesh.members()}
        finished: dict[NodeName, bytes] = {}
        for number in range(PAGES_MAX):
            answers, _ = await self._inquiry.ask(
                PageQuery(survey_id, number, wanted),
                timeout_s=PAGE_S_MAX,
                ignored={member.name for member in self._mesh.members()} - unfinished.keys(),
            )
            for name in list(unfinished):
                page = answers.get(name)
                if page is None or page.pages <= number:
                    del unfinished[name]
                elif page.pages == number + 1:
                    finished[name] = unfinished.pop(name) + page.content
                else:
                    unfinished[name] += page.content
            if not unfinished or trio.current_time() > deadline:
                break
        return finished

    def _reasons_for_silence(self) -> dict[NodeName, str]:
        """Return for each member and voter why it has sent no report, in case it has not."""
        reasons = unreachable_nodes(self._mesh)
        for member in self._mesh.members():
            if member.state is MemberState.LEFT:
                reasons[member.name] = "it has left"
            elif member.state is MemberState.DEAD:
                reasons[member.name] = "it is dead"
            else:
                reasons[member.name] = NO_ANSWER_REASON
        return reasons

    async def _on_query(self, query: PageQuery) -> Page:
        content = self._kept_reports.get(query.survey_id)
        if content is None and query.page > 0:
            return Page(0, b"")
        if content is None:
            content = self._compressed_report(query.wanted)
            if len(content) > PAGE_BYTES_MAX:
                self._kept_reports[query.survey_id] = content
                if len(self._kept_reports) > KEPT_REPORTS_MAX:
                    self._kept_reports.popitem(last=False)
        starts = range(0, len(content), PAGE_BYTES_MAX)
        start = query.page * PAGE_BYTES_MAX
        return Page(len(starts), content[start : start + PAGE_BYTES_MAX])

    def _compressed_report(self, wanted: EventFilter) -> bytes:
        """Return this node's report; if it is too large, leave out its older events."""
        report = self._report(wanted)
        while True:
            packed = _REPORT_CODEC.pack(report)
            if len(packed) <= REPORT_BYTES_MAX:
                content = zlib.compress(packed, level=1)
                if len(content) <= PAGES_MAX * PAGE_BYTES_MAX:
                    return content
            # The sums of moves alone always fit, because their number and names are limited.
            assert report.events
            newer_half = report.events[(len(report.events) + 1) // 2 :]
            report = report._replace(events=newer_half, has_earlier=True)
