"""Makes one list of events from the reports of one or more nodes, and says what the list lacks.

The nodes' sums of moves are added up. An event that several nodes have seen at about the same time,
such as a backend going down, becomes one entry that names them all.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from meshlb.cluster.asking import NO_ANSWER_REASON
from meshlb.cluster.membership.wall_clocks import CLOCK_JUMP_S
from meshlb.logs.recent_events import LoggedEvent
from meshlb.logs.recent_moves import by_incident
from meshlb.model import NodeName
from meshlb.monitoring.event_survey import PAGE_S_MAX, SURVEY_S_MAX
from meshlb.monitoring.events import EventFilter, EventReport, move_event
from meshlb.views import EventGapView, EventsView, EventView, utc_time

SAME_EVENT_WITHIN_S: Final = 5.0
"""Nodes that log the same sentence within this time have seen the same event."""

LEFT_FOR_GOOD_AFTER_S: Final = 3_600.0
"""A voter that has left this long ago is not being restarted. Its events cannot be had, so the list
counts as complete without them.
"""

CLOCK_ERROR_S_MAX: Final = CLOCK_JUMP_S + SURVEY_S_MAX + PAGE_S_MAX
"""A report whose time differs by more than this comes from a wrong clock, and is not just slow."""


def events_view(
    reports: Mapping[NodeName, EventReport],
    wanted: EventFilter,
    now: float,
    absences: Iterable[EventGapView] = (),
) -> EventsView:
    """Return the latest events in `reports`; `absences` are about the nodes without a report."""
    # The sort is stable, so the events of one millisecond stay in their order.
    events = sorted([*_merged_events(reports), *_summed_moves(reports)], key=lambda view: view.at)
    has_earlier = len(events) > wanted.limit or any(
        report.has_earlier for report in reports.values()
    )
    gaps = [gap for name in sorted(reports) for gap in _gaps(name, reports[name], wanted, now)]
    return EventsView(
        events=tuple(events[-wanted.limit :]),
        nodes=tuple(sorted(reports)),
        has_earlier=has_earlier,
        gaps=(*absences, *gaps),
    )


def _merged_events(reports: Mapping[NodeName, EventReport]) -> list[EventView]:
    views: list[EventView] = []
    latest: dict[str, tuple[int, float]] = {}  # The index and the time of each text's last entry.
    events = [(event, name) for name, report in reports.items() for event in report.events]
    for event, name in sorted(events, key=lambda pair: pair[0].at):
        index, first_at = latest.get(event.text, (None, 0.0))
        if (
            index is not None
            and event.at - first_at <= SAME_EVENT_WITHIN_S
            and name not in views[index].nodes
        ):
            views[index] = replace(views[index], nodes=tuple(sorted((*views[index].nodes, name))))
        else:
            latest[event.text] = len(views), event.at
            views.append(event.view(nodes=(name,)))
    return views


def _summed_moves(reports: Mapping[NodeName, EventReport]) -> Iterator[EventView]:
    parts_by_cause: dict[tuple[str, str, str], list[tuple[float, NodeName]]] = {}
    for name, report in reports.items():
        for moves in report.moves:
            parts_by_cause.setdefault(moves.cause, []).append((moves.first_at, name))
    for total in by_incident(moves for report in reports.values() for moves in report.moves):
        parts = parts_by_cause[total.cause]
        names = {name for at, name in parts if total.first_at <= at <= total.last_at}
        yield move_event(total).view(nodes=tuple(sorted(names)))


def _gaps(
    name: NodeName, report: EventReport, wanted: EventFilter, now: float
) -> Iterator[EventGapView]:
    """Yield what a node's report lacks of the period that was asked for."""
    if abs(ahead_s := report.made_at - now) > CLOCK_ERROR_S_MAX:
        direction = "ahead" if ahead_s > 0 else "behind"
        text = f"the clock of {name} is {abs(ahead_s):,.0f} s {direction}, and so are its events"
        yield EventGapView(node=name, text=text, is_loss=False)
    if (since := wanted.since) is None:
        return

    def reaches_period(lost_until: float) -> bool:
        # A loss in the future was dated by a wrong clock. It would spoil every list until then.
        return lost_until != 0 and since <= lost_until <= report.made_at

    if reaches_period(report.forgotten_until):
        text = f"{name} has forgotten some events up to {_moment(report.forgotten_until)}"
        yield EventGapView(node=name, text=f"{text}; its log has them", is_loss=True)
    if reaches_period(report.moves_incomplete_until):
        text = f"{name} lacks moves of sessions up to {_moment(report.moves_incomplete_until)}"
        yield EventGapView(node=name, text=text, is_loss=True)
    if since < report.oldest_at:
        text = f"the period begins before the oldest event of {name}, {_moment(report.oldest_at)}"
        yield EventGapView(node=name, text=text, is_loss=False)


def absence_gaps(
    missing: Mapping[NodeName, str],
    *,
    answered: Collection[NodeName],
    voters: Collection[NodeName],
    own_events: Iterable[LoggedEvent],
    since: float | None,
    now: float,
) -> Iterator[EventGapView]:
    """Yield a gap for each node that has sent no report, and may have events from `since` on.

    Args:
        missing: the members and voters without a report, with the reasons.
        own_events: this node's events, oldest first. Unlike its view of the members, they still
            show after a restart or after hours that a node has left, and when.
    """
    changes = (entry for entry in own_events if entry.event == "member changed")
    last_changes = {entry.fields.get("member", ""): entry for entry in changes}
    for name in sorted({*missing, *last_changes}.difference(answered)):
        change = last_changes.get(name)
        has_left = change is not None and change.fields.get("state") == "left"
        if change is None or (name in missing and not has_left):
            text = f"the events of {name} are missing: {missing[name]}"
            if missing[name] != NO_ANSWER_REASON and name in voters:
                text += f"; if it will not return, run `meshlb forget {name}`"
            yield EventGapView(node=name, text=text, is_loss=True)
            continue

        may_return = name in voters and abs(now - change.at) < LEFT_FOR_GOOD_AFTER_S
        is_in_period = may_return if since is None else since <= change.at
        if is_in_period:
            how = "it left" if has_left else "it is no longer a member, and was last heard of"
            text = f"the events of {name} are missing: {how} at {_moment(change.at)}"
            yield EventGapView(node=name, text=text, is_loss=may_return)


def _moment(at: float) -> str:
    return f"{utc_time(at):%Y-%m-%d %H:%M:%S} UTC"
