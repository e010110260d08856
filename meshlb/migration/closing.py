"""Makes an import fail closed where it could not convert an access rule (see docs/adr/0089).

Suppose a rule that protected `/admin` is lost. The converted routes for `/admin` stay in the new
file, but get one more route in front of them that refuses everybody. So the user reopens the path
by removing that line. Readers record such rules, and the requests that they affect, with
`Draft.fail_closed`.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.migration.draft import (
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    valid_conditions,
)
from meshlb.migration.notes import CLOSED, OPEN_NOW

_DUMMY_CONDITIONS: Final = ("unless", "also", "not_from")
"""Conditions of a route that may be empty lists, and then restrict nothing."""


def add_refusals_for_lost_rules(draft: Draft, *, leave_open: bool = False) -> None:
    """Refuse the requests that the lost access rules of a finished draft affect, and add notes.

    With `leave_open`, these rules get only a note. A rule with a `title` is an exception: the
    refusals are its permanent replacement, and the title is the comment above them.
    """
    # For each listener, by its id: the refusing routes to add, by their conditions.
    refusals: dict[int, dict[str, Row]] = {id(listener): {} for listener in draft.listeners}
    listener_by_route = {
        id(route): listener for listener in draft.listeners for route in listener.all_routes
    }
    for rule in draft.lost:
        # `Draft.finish` may have left out some of the rule's listeners.
        affected = [
            requests
            for requests in _affected_requests(rule, listener_by_route)
            if id(requests.listener) in refusals
        ]
        if (leave_open and not rule.title) or not affected:
            is_open = affected and any(listener.is_open for listener in draft.listeners)
            draft.notes.add(rule.place, rule.what, (OPEN_NOW if is_open else "") + rule.instead)
            continue
        draft.notes.add(
            rule.place, rule.what, rule.instead if rule.title else CLOSED + rule.instead
        )

        for requests in affected:
            if requests.listener.protocol != "http":
                # Such a listener has no routes, so it is closed as a whole.
                requests.listener.closed_by.append(rule.place)
                continue
            options = _refusal_options(valid_conditions(requests.conditions))
            # Rules with the same conditions share one refusal. A trailing slash makes a difference
            # only in an exact path.
            key = repr(sorted({**options, "path": options.get("path", "").rstrip("/")}.items()))
            key += options.get("path", "") if options.get("exact") else ""
            row = Row(rule.place, options, rule.title, position=requests.position)
            row = refusals[id(requests.listener)].setdefault(key, row)
            row.position = min(row.position, requests.position)
            if not rule.title:
                # The new file then marks the refusal for the user to remove.
                row.closed_by.append(rule.place)

    for listener in draft.listeners:
        if rows := refusals[id(listener)].values():
            # The sort is stable, so a refusal ends up before the route that has the same position.
            listener.routes = sorted([*rows, *listener.routes], key=lambda row: row.position)
            # Otherwise a more specific route would win over the refusal.
            listener.options["first_route_wins"] = True


def _affected_requests(
    rule: LostRule, listener_by_route: dict[int, ListenerDraft]
) -> Iterator[Requests]:
    """Yield the requests to which a rule applied, except those that are refused anyway.

    `listener_by_route` has the listener for the id of each route that is still in the draft.
    """
    for affected in rule.places():
        if isinstance(affected, Row):
            if id(affected) in listener_by_route and "refuse" not in affected.options:
                yield Requests(
                    listener_by_route[id(affected)],
                    valid_conditions(affected.options),
                    affected.position,
                )
            continue
        requests = Requests(affected, {}) if isinstance(affected, ListenerDraft) else affected
        later_routes = (
            row for row in requests.listener.routes if row.position >= requests.position
        )
        # With `has_target`, the listener's own options serve clients without any route.
        if requests.listener.has_target or any("refuse" not in row.options for row in later_routes):
            yield requests


def _refusal_options(conditions: Options) -> Options:
    """Return the options of a route that answers 403 to the requests that meet `conditions`.

    A configuration is invalid if a route has the same conditions as an earlier one, because it
    would never be used. So the refusal gets a dummy condition: an empty list, or, if no option is
    free for that, the networks of `not_from` listed twice.
    """
    dummy_key = next((key for key in _DUMMY_CONDITIONS if key not in conditions), "not_from")
    return {**conditions, dummy_key: conditions.get(dummy_key, []) * 2, "refuse": 403}
