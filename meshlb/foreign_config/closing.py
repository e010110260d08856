"""Closes the places whose access rules an import has lost (decision 89).

A place keeps its converted routes, and gets one more line in front that refuses everybody. So the
user opens it by removing that line. Readers name the places with `Draft.close`.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.foreign_config.draft import (
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
    valid_conditions,
)
from meshlb.foreign_config.notes import CLOSED

_NO_CONDITIONS: Final = ("unless", "also", "not_from")
"""Options that may be empty. One of them keeps a refusal from making the next route an error."""


def close_places(draft: Draft, *, leave_open: bool = False) -> None:
    """Close the places of all lost rules in a finished draft, and add their notes."""
    refusals: dict[int, dict[str, Row]] = {id(each): {} for each in draft.listeners}
    owners = {id(row): each for each in draft.listeners for row in each.all_routes}
    for rule in draft.lost:
        places = [each for each in _places(rule, owners) if id(each.listener) in refusals]
        if (leave_open and not rule.title) or not places:
            draft.notes.add(rule.place, rule.what, rule.instead, exposes=bool(places))
            continue
        draft.notes.add(
            rule.place, rule.what, rule.instead if rule.title else CLOSED + rule.instead
        )
        for each in places:
            if each.listener.protocol != "http":
                each.listener.closed_by.append(rule.place)
                continue
            options = _refusal_of(valid_conditions(each.conditions))
            key = repr(sorted({**options, "path": options.get("path", "").rstrip("/")}.items()))
            key += options.get("path", "") if options.get("exact") else ""
            row = Row(rule.place, options, rule.title, position=each.position)
            row = refusals[id(each.listener)].setdefault(key, row)
            row.position = min(row.position, each.position)
            if not rule.title:
                row.closed_by.append(rule.place)
    for listener in draft.listeners:
        if rows := refusals[id(listener)].values():
            listener.routes = sorted([*rows, *listener.routes], key=lambda row: row.position)
            listener.options["first_route_wins"] = True


def _places(rule: LostRule, owners: dict[int, ListenerDraft]) -> Iterator[Requests]:
    """Yield the places of a rule, except those that refuse everybody anyway."""
    for place in rule.places():
        if isinstance(place, Row):
            if id(place) in owners and "refuse" not in place.options:
                yield Requests(owners[id(place)], valid_conditions(place.options), place.position)
            continue
        found = Requests(place, {}) if isinstance(place, ListenerDraft) else place
        later = (row for row in found.listener.routes if row.position >= found.position)
        if found.listener.has_target or any("refuse" not in row.options for row in later):
            yield found


def _refusal_of(conditions: Options) -> Options:
    spare = next((key for key in _NO_CONDITIONS if key not in conditions), "not_from")
    return {**conditions, spare: conditions.get(spare, []) * 2, "refuse": 403}
