"""One list from the events and moves of several nodes, and what it says that it lacks."""

import time

import pytest

from meshlb.logs.recent_events import EVENTS_MAX, LoggedEvent, RecentEvents
from meshlb.logs.recent_moves import PAUSE_S_MAX, SUMS_MAX, RecentMoves
from meshlb.monitoring.event_lists import LEFT_FOR_GOOD_AFTER_S, absence_gaps, events_view
from meshlb.monitoring.events import MOVE_CLAUSES, EventFilter, own_report
from meshlb.upstream.session_meter import MoveReason
from meshlb.views import EventsView

MIDNIGHT = 1_700_006_400.0


def moves_at(*offsets_s: float, backend: str = "s1") -> RecentMoves:
    moves = RecentMoves()
    for offset_s in offsets_s:
        moves.add("app", backend, "down", MIDNIGHT + offset_s)
    return moves


def listed(*nodes: tuple[RecentEvents, RecentMoves], **wanted) -> EventsView:
    reports = {f"lb-{n}": own_report(EventFilter(**wanted), *it) for n, it in enumerate(nodes, 1)}
    return events_view(reports, EventFilter(**wanted), time.time())


def losses(view: EventsView) -> list[str]:
    return [gap.text for gap in view.gaps if gap.is_loss]


def test_each_reason_of_the_metric_has_its_words() -> None:
    assert set(MoveReason) <= MOVE_CLAUSES.keys()


def test_the_moves_of_an_incident_are_added_up_over_minutes_and_nodes() -> None:
    later = 401 + PAUSE_S_MAX
    nodes = (RecentEvents(), moves_at(-30, -20, 400)), (RecentEvents(), moves_at(200, later))
    assert [(each.text, each.nodes) for each in listed(*nodes).events] == [
        (
            "4 sessions left s1, which was down (pool app; the last at 2023-11-15 00:06:40 UTC)",
            ("lb-1", "lb-2"),
        ),
        ("1 session left s1, which was down (pool app)", ("lb-2",)),
    ]
    (in_period,) = listed(*nodes, since=MIDNIGHT, until=MIDNIGHT + 400).events
    assert in_period.fields["sessions"] == 2
    assert len(listed(*nodes, match="s1, which was down").events) == 2
    assert listed(*nodes, match="s2").events == listed(*nodes, subject="member").events == ()


def test_a_limit_cuts_the_list_but_not_a_total() -> None:
    first = moves_at(100, 101)
    first.add("app", "s2", "down", MIDNIGHT + 102)
    second = moves_at(103, backend="s1")
    second.add("app", "s2", "down", MIDNIGHT + 1)
    (latest,) = listed((RecentEvents(), first), (RecentEvents(), second), limit=1).events
    assert (latest.fields["backend"], latest.fields["sessions"]) == ("s1", 3)


def test_an_event_that_several_nodes_have_seen_is_listed_once_for_each_time() -> None:
    nodes = (RecentEvents(), RecentMoves()), (RecentEvents(), RecentMoves())
    for (events, _), times in zip(nodes, ((1, 2), (1.5, 60)), strict=True):
        events.inherit((at, "info", "backend is up", {}) for at in times)
    assert [each.nodes for each in listed(*nodes).events] == [
        ("lb-1", "lb-2"),
        ("lb-1",),
        ("lb-2",),
    ]


def test_a_flood_of_moves_displaces_only_moves_and_says_so() -> None:
    events = RecentEvents()
    events.add("info", "node started", {})
    moves = moves_at(*range(0, 60 * (SUMS_MAX + 2), 60))
    assert len(moves.all()) == SUMS_MAX
    view = listed((events, moves), since=MIDNIGHT)
    assert [each.event for each in view.events] == ["sessions moved", "node started"]
    assert losses(view) == ["lb-1 lacks moves of sessions up to 2023-11-15 00:01:00 UTC"]
    assert losses(listed((events, moves), since=MIDNIGHT + 61)) == []


def test_a_flood_of_events_displaces_no_moves_and_says_so_also_after_a_restart() -> None:
    flooded, events = RecentEvents(), RecentEvents()
    flooded.inherit((MIDNIGHT + n, "info", "backend is up", {}) for n in range(EVENTS_MAX + 3))
    events.inherit(flooded.all())
    node = events, moves_at(0)
    (loss,) = losses(listed(node, since=MIDNIGHT))
    assert loss.startswith("lb-1 has forgotten some events up to 2023-11-15 00:00:02 UTC")
    assert losses(listed(node, since=MIDNIGHT + 3)) == []
    only_moves = listed(node, since=MIDNIGHT, subject="session")
    assert (len(only_moves.events), losses(only_moves)) == (1, [])


def test_a_wrong_clock_deletes_nothing_and_is_named() -> None:
    moves = moves_at(0, 1e10, -1e9, 1)
    moves.incomplete_until = 1e11
    report = own_report(wanted := EventFilter(since=0.0), RecentEvents(), moves)
    view = events_view({"lb-1": report}, wanted, report.made_at - 3_600)
    assert [each.fields["sessions"] for each in view.events] == [1, 2, 1]
    assert (losses(view), view.gaps[0].text[:34]) == ([], "the clock of lb-1 is 3,600 s ahead")


@pytest.mark.parametrize(
    ("state", "age_s", "is_voter", "since", "expected"),
    [
        ("left", 60, True, 0.0, [True]),
        ("left", 60, True, MIDNIGHT - 30, []),
        ("left", 60, False, 0.0, [False]),
        ("left", LEFT_FOR_GOOD_AFTER_S, True, 0.0, [False]),
        ("left", LEFT_FOR_GOOD_AFTER_S, True, None, []),
        ("dead", LEFT_FOR_GOOD_AFTER_S, True, MIDNIGHT - 30, [True]),
        ("dead", 60, False, 0.0, [False]),
    ],
)
def test_a_node_that_has_left_for_good_is_named_but_is_no_loss(
    state: str, age_s: float, is_voter: bool, since: float | None, expected: list[bool]
) -> None:
    fields = {"member": "lb-3", "state": state}
    gaps = absence_gaps(
        {"lb-3": "it is away"} if is_voter else {},
        answered=["lb-1"],
        voters=["lb-1", "lb-3"] if is_voter else ["lb-1"],
        own_events=[LoggedEvent(MIDNIGHT - age_s, "info", "member changed", fields)],
        since=since,
        now=MIDNIGHT,
    )
    assert [gap.is_loss for gap in gaps] == expected
