"""The recent events of a node as operators read them: a sentence and a subject for each.

Events are log entries that `meshlb.logs.recent_events` keeps. "backend is up" becomes "Backend web1
of pool app is up". An event that is not in `WORDINGS` is shown with its logged text and fields.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import islice
from typing import Any, Final, NamedTuple

from meshlb.logs.recent_events import LoggedEvent
from meshlb.views import EventView, iso_time

REPLAY_S: Final = 2.0
"""An override that is logged this long after it was set is a replay, as after a restart."""

REJOINING: Final = ("node started", "member changed", "this node is in the majority")


class Wording(NamedTuple):
    """How one kind of log event is shown."""

    subject: str
    sentence: str | Callable[[Mapping[str, Any]], str]
    """A template with the names of fields in braces, or a function of the fields that gives one."""


def _member_changed(fields: Mapping[str, Any]) -> str:
    match fields["state"], fields["previous"]:
        case "alive", None:
            return "Member {member} has joined"
        case "alive", "suspect":
            return "Member {member} answers again"
        case "alive", _:
            return "Member {member} is back"
        case "suspect", _:
            return "Member {member} does not answer"
        case "left", _:
            return "Member {member} has left"
    return "Member {member} is {state}"


def _request_failed(fields: Mapping[str, Any]) -> str:
    where = "to backend {backend}" if fields["backend"] else "at listener {listener}"
    return f"Requests {where} failed: {{reason}}"


def _state_set(fields: Mapping[str, Any]) -> str:
    backend = "backend {backend} of pool {pool}"
    done = {
        "draining": f"drained {backend}",
        "maintenance": f"put {backend} into maintenance",
        "up": f"let {backend} serve again",
    }
    return f"An operator at {{by}} {done[fields['state']]}"


def _weight_set(fields: Mapping[str, Any]) -> str:
    if fields["weight"] is None:
        return "An operator at {by} reset the weight of backend {backend} of pool {pool}"
    return "An operator at {by} gave backend {backend} of pool {pool} the weight {weight}"


def _split_set(fields: Mapping[str, Any]) -> str:
    if fields["weights"] is None:
        return "An operator at {by} reset the split {split}"
    moves = ", and moved the sessions of pools with weight 0" if fields["moves_sessions"] else ""
    return "An operator at {by} split new sessions by {weights}" + moves


def _order_given(fields: Mapping[str, Any]) -> str:
    claim = " (unverified: the caller claims to be {claims})" if fields["claims"] else ""
    return "Admin request by {by} at {at_node}: {order}" + claim


WORDINGS: Final = {
    "order given": Wording("order", _order_given),
    "finding started": Wording("finding", "Finding started: {text}"),
    "finding ended": Wording("finding", "Finding ended: {text}"),
    "member changed": Wording("member", _member_changed),
    "node gave up duties": Wording("member", "Member {member} gave up duties: {duties} ({reason})"),
    "node took duties back": Wording("member", "Member {member} took duties back: {duties}"),
    "this node is in a minority": Wording("member", "This node is in a minority: {reason}"),
    "this node is in the majority": Wording("member", "This node is in the majority"),
    "voters changed; the new list has this serial number": Wording(
        "member", "The voters are now {voters}"
    ),
    "this node's disk was restored to an earlier state; it votes again once it has the cluster's"
    " key-value data": Wording("member", "This node's disk was restored to an earlier state"),
    "a member's disk was restored to an earlier state; it votes again once it has the cluster's"
    " key-value data": Wording("member", "The disk of {member} was restored to an earlier state"),
    "network partition healed; lists some session keys whose pins moved": Wording(
        "member", "Pins were merged after an earlier absence of {members}; moved: {pins_moved}"
    ),
    "parent proxy is down": Wording("backend", "Parent proxy {parent} is down: {reason}"),
    "parent proxy is up": Wording("backend", "Parent proxy {parent} is up"),
    "backend is down": Wording("backend", "Backend {backend} of pool {pool} is down: {reason}"),
    "backend asks for a drain": Wording(
        "backend", "Backend {backend} of pool {pool} asks for a drain"
    ),
    "backend no longer asks for a drain": Wording(
        "backend", "Backend {backend} of pool {pool} no longer asks for a drain"
    ),
    "backend is up": Wording("backend", "Backend {backend} of pool {pool} is up"),
    "discovery changed the backends of a pool": Wording(
        "backend", "The backends of pool {pool} have changed; new: {new}; leaving: {leaving}"
    ),
    "request failed: no complete response from a backend; logged at most once a minute": Wording(
        "backend", _request_failed
    ),
    "configuration reloaded": Wording(
        "configuration", "The configuration was reloaded; changes: {changes}"
    ),
    "replaced certificate files applied": Wording(
        "configuration", "Replaced certificate files are now in use: {files}"
    ),
    "replaced certificate file refused; keeping the previous one": Wording(
        "configuration", "The changed file {file} was refused: {reason}"
    ),
    "reload failed, and is partly applied": Wording("configuration", "A reload failed: {faults}"),
    "reload failed; nothing was changed": Wording("configuration", "A reload failed: {faults}"),
    "the cluster accepted a configuration pushed by this user, under this serial number": Wording(
        "configuration", "The cluster accepted push {number} by {by}"
    ),
    "wrote to disk the configuration with this serial number, pushed by this user": Wording(
        "configuration", "This node saved the configuration of push {number} by {by}"
    ),
    "upgrade: the new program is there": Wording("upgrade", "An upgrade to {version} began"),
    "upgrade: this process has taken over": Wording("upgrade", "The upgrade to {version} is done"),
    "upgrade failed; this process keeps serving": Wording("upgrade", "An upgrade failed: {reason}"),
    "applied a backend state that an operator set via node `by` at time `at`": Wording(
        "operator", _state_set
    ),
    "applied a backend weight that an operator set via node `by` at time `at`": Wording(
        "operator", _weight_set
    ),
    "applied the weights of a split that an operator set via node `by` at time `at`": Wording(
        "operator", _split_set
    ),
    "applied a mute that an operator set via node `by` at time `at`": Wording(
        "operator", "An operator at {by} muted {target}"
    ),
    "removed a mute that an operator ended via node `by` at time `at`": Wording(
        "operator", "An operator at {by} unmuted {target}"
    ),
    "moving the sessions of a drained backend": Wording(
        "operator", "The sessions of backend {backend} of pool {pool} are being moved"
    ),
    "this node is draining by an operator's command: it releases its floating addresses, but keeps"
    " running": Wording("operator", "An operator drained this node"),
    "this node is no longer draining, by an operator's command": Wording(
        "operator", "An operator let this node serve again"
    ),
    "certificate issued; it will be renewed on this date": Wording(
        "certificate", "A certificate for {names} was issued"
    ),
    "node started": Wording("node", "Node {node} started"),
}
"""The wording by the text of the log event."""

SUBJECTS: Final = {
    "operator": "operator",
    "upgrade": "upgrade",
    "earlier process": "upgrade",
    "certificate": "certificate",
    "backend": "backend",
    "member": "member",
    "configuration": "configuration",
    "Ingress": "configuration",
    "Gateway": "configuration",
}
"""The subject of any other event, by the first of these words that is in its text."""


def event_views(events: Iterable[LoggedEvent], match: str, limit: int) -> list[EventView]:
    """Return the latest `limit` events whose subject or sentence contains `match`, oldest first."""
    news = sorted(_without_replays(_without_rejoining(events)), key=lambda each: each.at)
    views = map(_view, reversed(news))
    matching = (view for view in views if match in f"{view.subject}\n{view.text}".lower())
    return list(islice(matching, limit))[::-1]


def _without_rejoining(events: Iterable[LoggedEvent]) -> Iterator[LoggedEvent]:
    """Skip the start and rejoin events that the new process of an upgrade logs."""
    is_upgrading = False
    for logged in events:
        if logged.event.startswith("upgrade"):
            is_upgrading = logged.event == "upgrade: the new program is there"
        is_first_sight = logged.level == "info" and logged.fields.get("previous") is None
        if not (is_upgrading and logged.event in REJOINING and is_first_sight):
            yield logged


def _without_replays(events: Iterable[LoggedEvent]) -> Iterator[LoggedEvent]:
    """Yield each override once, at the time that it was set: every start logs it again."""
    seen = set()
    for logged in events:
        try:
            set_at = datetime.fromisoformat(logged.fields["at"]).timestamp()
        except (KeyError, TypeError, ValueError):
            yield logged
            continue
        override = logged.event, repr(logged.fields)
        if logged.at - set_at < REPLAY_S:
            yield logged
        elif override not in seen:
            yield logged._replace(at=set_at)
        seen.add(override)


def _view(logged: LoggedEvent) -> EventView:
    shown = {name: _shown(value) for name, value in logged.fields.items()}
    subject = next((each for word, each in SUBJECTS.items() if word in logged.event), "node")
    listed = "; ".join(f"{name}: {value}" for name, value in shown.items())
    text = logged.event[:1].upper() + logged.event[1:] + (f" ({listed})" if listed else "")
    if logged.event in WORDINGS:
        subject, sentence = WORDINGS[logged.event]
        # A process of another release may have logged the event with other fields.
        with contextlib.suppress(KeyError):
            text = (sentence(logged.fields) if callable(sentence) else sentence).format_map(shown)
    return EventView(
        at=iso_time(logged.at),
        level=logged.level,
        subject=subject,
        text=text,
        event=logged.event,
        fields=logged.fields,
    )


def _shown(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(value) or "none"
    return "none" if value is None else str(value)
