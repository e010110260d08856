"""Members send each other their events, in pages."""

import os
from functools import partial

from meshlb.logs.recent_events import EVENTS_MAX, FIELDS_MAX, RecentEvents
from meshlb.logs.recent_moves import RecentMoves
from meshlb.monitoring.event_survey import EventSurvey
from meshlb.monitoring.events import EventFilter, EventReport, own_report
from tests.runtime.cluster.kit import cluster


def incompressible_events(count: int, *, fields: int) -> RecentEvents:
    events = RecentEvents()
    for _ in range(count):
        events.add("info", "noise", {f"f{n}": os.urandom(100).hex() for n in range(fields)})
    return events


async def test_a_report_of_many_pages_arrives_whole_while_its_node_logs_on() -> None:
    noisy = incompressible_events(500, fields=1)
    too_large = incompressible_events(EVENTS_MAX, fields=FIELDS_MAX)

    def report(events: RecentEvents, wanted: EventFilter) -> EventReport:
        result = own_report(wanted, events, RecentMoves())
        events.add("info", "later", {})
        return result

    async with cluster("a", "b", "c") as (nodes, nursery):
        surveys = [
            EventSurvey(node.mesh, partial(report, events))
            for node, events in zip(nodes, (RecentEvents(), noisy, too_large), strict=True)
        ]
        for survey in surveys:
            nursery.start_soon(survey.run)
        reports, missing = await surveys[0].ask(EventFilter())

    assert missing == {}
    assert [each.fields for each in reports["b"].events] == [it.fields for it in noisy.all()[:500]]
    assert [report.has_earlier for report in reports.values()] == [False, False, True]
    assert reports["c"].events[-1].fields == too_large.all()[-2].fields
