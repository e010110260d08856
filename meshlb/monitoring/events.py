"""Turns a node's recent log events into sentences for operators.

`meshlb.logs.recent_events` keeps the log entries. The entry "backend is up" becomes the sentence
"Backend web1 of pool app is up", with the subject (category) "backend". An event that is not in
`WORDINGS` is shown with its logged text and fields. The sums of `meshlb.logs.recent_moves` become
events too, such as "412 sessions left s1, which was down".
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import islice
from typing import Any, Final, NamedTuple

from meshlb.logs.recent_events import EVENTS_MAX, LoggedEvent, RecentEvents, recent
from meshlb.logs.recent_moves import (
    REBALANCED,
    SPLIT,
    MoveSum,
    RecentMoves,
    by_incident,
    recent_moves,
)
from meshlb.text.terminal import legible
from meshlb.upstream.session_meter import MoveReason
from meshlb.views import MOVES_SUBJECT, EventView, iso_time, utc_time

REPLAY_AFTER_S: Final = 2.0
"""An override that is logged this long after it was set is a replay, as after a restart.

An override is what an operator has set at run time: a backend's state or weight, the weights that
split new sessions among pools, or a mute, which silences a finding (a reported problem).
"""

REJOIN_EVENTS: Final = ("node started", "member changed", "this node is in the majority")
"""The events that the new process of an upgrade logs, although the node has never been away."""


class EventWording(NamedTuple):
    """How one kind of log event is shown."""

    subject: str
    """The category of the event, such as "backend" or "upgrade"."""
    sentence: str | Callable[[Mapping[str, Any]], str]
    """A template with field names in braces, or a function that picks one from the fields."""


# Each of these functions returns a template, whose braces `_worded` fills in with the event's
# fields.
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
    actions = {
        "draining": f"drained {backend}",
        "maintenance": f"put {backend} into maintenance",
        "up": f"let {backend} serve again",
    }
    return f"An operator at {{by}} {actions[fields['state']]}"


def _weight_set(fields: Mapping[str, Any]) -> str:
    if fields["weight"] is None:
        return "An operator at {by} reset the weight of backend {backend} of pool {pool}"
    return "An operator at {by} gave backend {backend} of pool {pool} the weight {weight}"


def _split_set(fields: Mapping[str, Any]) -> str:
    if fields["weights"] is None:
        return "An operator at {by} reset the split {split}"
    moves_clause = (
        ", and moved the sessions of pools with weight 0" if fields["moves_sessions"] else ""
    )
    return "An operator at {by} split new sessions by {weights}" + moves_clause


def _admin_request(fields: Mapping[str, Any]) -> str:
    """Return the template for an audit entry, whose field `order` describes the admin request."""
    identity_clause = " (unverified: the caller claims to be {claims})" if fields["claims"] else ""
    return "Admin request by {by} at {at_node}: {order}" + identity_clause


WORDINGS: Final = {
    "order given": EventWording("order", _admin_request),
    "block ordered or lifted": EventWording("order", _admin_request),
    "finding started": EventWording("finding", "Finding started: {text}"),
    "finding ended": EventWording("finding", "Finding ended: {text}"),
    "member changed": EventWording("member", _member_changed),
    "node gave up duties": EventWording(
        "member", "Member {member} gave up duties: {duties} ({reason})"
    ),
    "node took duties back": EventWording("member", "Member {member} took duties back: {duties}"),
    "this node is in a minority": EventWording("member", "This node is in a minority: {reason}"),
    "this node is in the majority": EventWording("member", "This node is in the majority"),
    "refusing Redis clients: this node is not in the majority": EventWording(
        "member", "This node refuses Redis clients, as it is not in the majority"
    ),
    "accepting Redis clients again": EventWording(
        "member", "This node accepts Redis clients again"
    ),
    "voters changed; the new list has this serial number": EventWording(
        "member", "The voters are now {voters}"
    ),
    "this node's disk was restored to an earlier state; it votes again once it has the cluster's"
    " key-value data": EventWording("member", "This node's disk was restored to an earlier state"),
    "a member's disk was restored to an earlier state; it votes again once it has the cluster's"
    " key-value data": EventWording(
        "member", "The disk of {member} was restored to an earlier state"
    ),
    "network partition healed; lists some session keys whose pins moved": EventWording(
        "member", "Pins were merged after an earlier absence of {members}; moved: {pins_moved}"
    ),
    "parent proxy is down": EventWording("backend", "Parent proxy {parent} is down: {reason}"),
    "parent proxy is up": EventWording("backend", "Parent proxy {parent} is up"),
    "backend is down": EventWording(
        "backend", "Backend {backend} of pool {pool} is down: {reason}"
    ),
    "backend asks for a drain": EventWording(
        "backend", "Backend {backend} of pool {pool} asks for a drain"
    ),
    "backend no longer asks for a drain": EventWording(
        "backend", "Backend {backend} of pool {pool} no longer asks for a drain"
    ),
    "backend is up": EventWording("backend", "Backend {backend} of pool {pool} is up"),
    "discovery changed the backends of a pool": EventWording(
        "backend", "The backends of pool {pool} have changed; new: {new}; leaving: {leaving}"
    ),
    "request failed: no complete response from a backend;"
    " logged at most once a minute": EventWording("backend", _request_failed),
    "configuration reloaded": EventWording(
        "configuration", "The configuration was reloaded; changes: {changes}"
    ),
    "replaced certificate files applied": EventWording(
        "configuration", "Replaced certificate files are now in use: {files}"
    ),
    "replaced certificate file refused; keeping the previous one": EventWording(
        "configuration", "The changed file {file} was refused: {reason}"
    ),
    "reload failed, and is partly applied": EventWording(
        "configuration", "A reload failed: {faults}"
    ),
    "reload failed; nothing was changed": EventWording(
        "configuration", "A reload failed: {faults}"
    ),
    "the cluster accepted a configuration pushed by this user,"
    " under this serial number": EventWording(
        "configuration", "The cluster accepted push {number} by {by}"
    ),
    "wrote to disk the configuration with this serial number, pushed by this user": EventWording(
        "configuration", "This node saved the configuration of push {number} by {by}"
    ),
    "files of the last push are superseded by those of this node": EventWording(
        "configuration", "This node has replaced files of push {number}: {files}"
    ),
    "upgrade: the new program is there": EventWording("upgrade", "An upgrade to {version} began"),
    "upgrade: this process has taken over": EventWording(
        "upgrade", "The upgrade to {version} is done"
    ),
    "upgrade failed; this process keeps serving": EventWording(
        "upgrade", "An upgrade failed: {reason}"
    ),
    "applied a backend state that an operator set via node `by` at time `at`": EventWording(
        "operator", _state_set
    ),
    "applied a backend weight that an operator set via node `by` at time `at`": EventWording(
        "operator", _weight_set
    ),
    "applied the weights of a split that an operator set via node `by` at time `at`": EventWording(
        "operator", _split_set
    ),
    "applied a mute that an operator set via node `by` at time `at`": EventWording(
        "operator", "An operator at {by} muted {target}"
    ),
    "removed a mute that an operator ended via node `by` at time `at`": EventWording(
        "operator", "An operator at {by} unmuted {target}"
    ),
    "moving the sessions of a drained backend": EventWording(
        "operator", "The sessions of backend {backend} of pool {pool} are being moved"
    ),
    "this node is draining by an operator's command: it releases its floating addresses, but keeps"
    " running": EventWording("operator", "An operator drained this node"),
    "this node is no longer draining, by an operator's command": EventWording(
        "operator", "An operator let this node serve again"
    ),
    "certificate issued; it will be renewed on this date": EventWording(
        "certificate", "A certificate for {names} was issued"
    ),
    "node started": EventWording("node", "Node {node} started"),
}
"""The wording of each known event, by its log message.

A push is a configuration sent to all nodes. Duties are work that a degraded member leaves to
others, such as holding floating addresses.
"""

SUBJECT_BY_KEYWORD: Final = {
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
"""The subject of an event that is not in `WORDINGS`, by the first of these words in its message."""

MOVES_EVENT: Final = "sessions moved"
"""The `event` of a sum of moves. Unlike all other events, it is not in the log."""

MOVE_CLAUSES: Final[Mapping[str, str]] = {
    MoveReason.DOWN: "which was down",
    MoveReason.UNREACHABLE: "which could not be reached",
    MoveReason.MAINTENANCE: "which was in maintenance",
    MoveReason.DRAINING: "which was draining",
    MoveReason.REMOVED: "which had been removed",
    REBALANCED: "because an operator rebalanced the pool",
    SPLIT: "because an operator moved them to another pool of the split",
}
"""The end of the sentence about a sum of moves, by their reason."""


class EventFilter(NamedTuple):
    """Which events are wanted. Members send it to each other, as they do the next two types."""

    match: str = ""
    """A text in lower case that the subject or the sentence has to contain."""
    limit: int = EVENTS_MAX
    """How many of the latest events are wanted."""
    since: float | None = None
    until: float | None = None
    """The ends of the period by the wall clock, which both belong to it; None for no end."""
    subject: str = ""
    """The only subject that is wanted; empty for all."""

    def overlaps(self, first_at: float, last_at: float) -> bool:
        """Return whether any moment from `first_at` to `last_at` is in the period."""
        return (self.since is None or self.since <= last_at) and (
            self.until is None or first_at <= self.until
        )


class WordedEvent(NamedTuple):
    """An event with its subject and its sentence; see `EventView`."""

    at: float
    level: str
    subject: str
    text: str
    event: str
    fields: dict[str, Any]

    def view(self, nodes: tuple[str, ...] = ()) -> EventView:
        """Return the event as the admin API shows it."""
        return EventView(
            at=iso_time(self.at),
            level=self.level,
            subject=self.subject,
            text=self.text,
            event=self.event,
            fields=self.fields,
            nodes=nodes,
        )


class EventReport(NamedTuple):
    """The events of one node that an `EventFilter` selects; times are of that node's wall clock."""

    events: tuple[WordedEvent, ...]
    moves: tuple[MoveSum, ...]
    """The sums of moves, which get their sentences once those of all nodes are added up."""
    has_earlier: bool
    """Whether earlier events or sums were left out, because there are too many."""
    made_at: float
    oldest_at: float
    """The time of the oldest event that the node has, selected or not."""
    forgotten_until: float
    """The time of the latest event that the node has forgotten; 0 if none."""
    moves_incomplete_until: float
    """The time up to which the node may lack moves; 0 if it lacks none."""


def own_report(
    wanted: EventFilter, events: RecentEvents = recent, moves: RecentMoves = recent_moves
) -> EventReport:
    """Return this node's latest events and sums of moves that are `wanted`, oldest first."""
    now = time.time()
    logged = events.all()
    # One more than the limit shows whether there are earlier ones.
    one_more = wanted._replace(limit=wanted.limit + 1)
    wants_events = wanted.subject != MOVES_SUBJECT
    wants_moves = wanted.subject in ("", MOVES_SUBJECT)
    worded = worded_events(logged, one_more) if wants_events else []
    sums = _wanted_moves(moves.all(), wanted) if wants_moves else []
    forgotten_times = (entry.forgotten_at for entry in logged if entry.forgotten_at <= now)
    return EventReport(
        events=tuple(worded[-wanted.limit :]),
        # A sum that is not among this node's latest may belong to the cluster's latest total.
        moves=tuple(sums[-EVENTS_MAX:]),
        has_earlier=len(worded) > wanted.limit or len(sums) > EVENTS_MAX,
        made_at=now,
        oldest_at=logged[0].at if logged else now,
        forgotten_until=max(forgotten_times, default=0.0) if wants_events else 0.0,
        moves_incomplete_until=moves.incomplete_until if wants_moves else 0.0,
    )


def worded_events(events: Iterable[LoggedEvent], wanted: EventFilter) -> list[WordedEvent]:
    """Return the latest of the `events` that are `wanted`, oldest first."""
    chronological = sorted(_without_replays(_without_rejoining(events)), key=lambda event: event.at)
    in_period = (entry for entry in reversed(chronological) if wanted.overlaps(entry.at, entry.at))
    matching = (
        event
        for event in map(_worded, in_period)
        if wanted.subject in ("", event.subject)
        and wanted.match in f"{event.subject}\n{event.text}".lower()
    )
    return list(islice(matching, wanted.limit))[::-1]


def _wanted_moves(sums: Iterable[MoveSum], wanted: EventFilter) -> list[MoveSum]:
    """Return the sums by incident, of the minutes in the period, whose sentences match."""
    in_period = (moves for moves in sums if wanted.overlaps(moves.first_at, moves.last_at))
    # The number and the times are not searched: they differ by node, and all nodes have to agree.
    return [
        moves
        for moves in by_incident(in_period)
        if wanted.match in f"{MOVES_EVENT}\nsessions {_move_phrase(moves)})".lower()
    ]


def _move_phrase(moves: MoveSum) -> str:
    # A later release may know other reasons.
    clause = MOVE_CLAUSES.get(moves.reason, f"for the reason {moves.reason}")
    return legible(f"left {moves.backend}, {clause} (pool {moves.pool}")


def move_event(moves: MoveSum) -> WordedEvent:
    """Return a sum of moves as an event, at the time of its first move."""
    first = utc_time(moves.first_at)
    last = utc_time(moves.last_at)
    text = f"{moves.sessions:,} session{'' if moves.sessions == 1 else 's'} {_move_phrase(moves)}"
    if last.date() != first.date():
        text += f"; the last at {last:%Y-%m-%d %H:%M:%S} UTC"
    elif moves.last_at - moves.first_at >= 1:
        text += f"; the last at {last:%H:%M:%S} UTC"
    fields = {
        "pool": moves.pool,
        "backend": moves.backend,
        "reason": moves.reason,
        "sessions": moves.sessions,
        "last_at": iso_time(moves.last_at),
    }
    level = "warning" if moves.reason in (MoveReason.DOWN, MoveReason.UNREACHABLE) else "info"
    return WordedEvent(moves.first_at, level, MOVES_SUBJECT, f"{text})", MOVES_EVENT, fields)


def _without_rejoining(events: Iterable[LoggedEvent]) -> Iterator[LoggedEvent]:
    """Skip the start and rejoin events that the new process of an upgrade logs.

    If an upgrade has no end, the node was killed, and these events are real. They are yielded late.
    """
    is_upgrading = False
    rejoining: list[LoggedEvent] = []
    for entry in events:
        # This message begins an upgrade. Any other that starts with "upgrade" counts as its end.
        if entry.event.startswith("upgrade"):
            is_upgrading = entry.event == "upgrade: the new program is there"
            if is_upgrading:
                yield from rejoining
            rejoining = []
        # A warning, or a member's change from a `previous` state, is news even during an upgrade.
        is_initial_state = entry.level == "info" and entry.fields.get("previous") is None
        if is_upgrading and entry.event in REJOIN_EVENTS and is_initial_state:
            rejoining.append(entry)
        else:
            yield entry
    yield from rejoining


def _without_replays(events: Iterable[LoggedEvent]) -> Iterator[LoggedEvent]:
    """Yield the events, dropping repeated log entries of the same operator's override.

    Every start logs the overrides in force again. If only such a replay is left, it is dated back
    to when the override was set, which is in its field `at`.
    """
    seen = set()
    for entry in events:
        try:
            set_at = datetime.fromisoformat(entry.fields["at"]).timestamp()
        except KeyError, TypeError, ValueError:
            # Without a time in `at`, the event is not about an override.
            yield entry
            continue
        override = entry.event, repr(entry.fields)
        if entry.at - set_at < REPLAY_AFTER_S:
            yield entry
        elif override not in seen:
            yield entry._replace(at=set_at)
        seen.add(override)


def _worded(entry: LoggedEvent) -> WordedEvent:
    field_texts = {name: _format_field(value) for name, value in entry.fields.items()}

    # Begin with the generic form, which is the log message followed by its fields.
    subject = next(
        (category for word, category in SUBJECT_BY_KEYWORD.items() if word in entry.event), "node"
    )
    field_list = "; ".join(f"{name}: {value}" for name, value in field_texts.items())
    text = entry.event[:1].upper() + entry.event[1:] + (f" ({field_list})" if field_list else "")

    if entry.event in WORDINGS:
        subject, sentence = WORDINGS[entry.event]
        # A process of another release may have logged the event with other fields.
        with contextlib.suppress(KeyError):
            template = sentence(entry.fields) if callable(sentence) else sentence
            text = template.format_map(field_texts)
    return WordedEvent(entry.at, entry.level, subject, text, entry.event, entry.fields)


def _format_field(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(value) or "none"
    return "none" if value is None else str(value)
