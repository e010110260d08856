"""Records what happened when during a drill: its fault, its requests, and what the nodes noticed.

Times are passed in as readings of one clock, and come out as seconds since the drill started.

A request has one of three outcomes: `served`, `unanswered`, or `worse`, which is a server error or
a response that is worse than the session's earlier ones. `TimelineRecorder` counts each request
twice: in its interval (one bar of the chart), and in its phase (before, during or after the fault).
"""

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import field
from itertools import accumulate
from typing import Final

from meshlb.records import dataclass
from meshlb.views import BackendView, MemberView, StatusView

INTERVAL_S: Final = 0.5
"""The initial length of an interval."""
INTERVALS_MAX: Final = 200
"""The most bars of a chart. When a drill outlasts them, each interval becomes twice as long."""

EVENTS_MAX: Final = 1_000
"""The most events that are kept, and the most changes of state for each node and backend. Later
events are only counted.
"""

SLOWER_BY_S: Final = 0.25
"""A response is slow if it exceeds twice the highest latency before the fault by this much."""
SLOW_RESPONSES_MIN: Final = 5
"""Latency counts as an effect of the fault if at least this many responses, and at least a tenth of
all, are slow.
"""
STALL_S: Final = 2.0
"""A single response counts as an effect if it exceeds the threshold for slow ones by this much."""

STATES: Final = (
    *("unknown", "alive", "up"),
    *("draining", "not ready", "in a minority", "failing", "silent", "suspect"),
    *("maintenance", "removed", "left", "down", "dead"),
)
"""The states of nodes and backends, from best to worst. Where nodes disagree, the worst counts."""
HEALTHY: Final = ("alive", "up")

NO_HOLDER: Final = "no node"
"""The state of a floating address that is free."""

EVENT_SENTENCES: Final = {
    "member": "{name} is {state}",
    "node": "{name} is {state}",
    "backend": "backend {name} is {state}",
    "address": "{name} is at {state}",
    "split": "pool {name} has the weight {state}",
    "process": "{name} runs in a new process",
    "worker": "{name} has replaced a worker",
    "configuration": "{name} has reloaded its configuration",
}
"""The kinds of events, and the sentence for each."""

Subject = tuple[str, str]
"""A kind of event and the name of what it is about, such as `("backend", "web1")`."""


# The result --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestFigures:
    """Request statistics of one phase or interval. A request counts in the interval of its end."""

    served: int
    unanswered: int
    worse: int
    moved: int
    """The number of responses after which the session was at another backend."""
    p50_s: float | None
    p99_s: float | None
    longest_wait_s: float
    """The longest wait for a good response that began in this period, including retries."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillEvent:
    """A change that a node has reported, or the drill's own finding that a node is silent."""

    at_s: float
    seen_by: str
    """The node that has reported the change; empty if the drill has seen it itself."""
    kind: str
    """A key of `EVENT_SENTENCES`."""
    name: str
    state: str

    @property
    def text(self) -> str:
        """The event as a sentence."""
        if self.state == "silent":
            return f"the admin API of {self.name} does not answer"
        if (self.kind, self.state) == ("node", "alive"):
            return f"{self.name} is ready"
        if self.state == "left":
            return f"{self.name} has left"
        state = "in maintenance" if self.state == "maintenance" else self.state
        return EVENT_SENTENCES[self.kind].format(name=self.name, state=state)


@dataclass(frozen=True, slots=True)
class StateChange:
    """The moment from which a node or a backend was in a state."""

    at_s: float
    state: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """The history of a drill; this is `timeline` in the report's JSON."""

    seconds: float = 0.0
    fault_from_s: float | None = None
    """When the fault began; None if the drill caused none."""
    fault_until_s: float | None = None
    interval_s: float = INTERVAL_S
    intervals: Sequence[RequestFigures] = ()
    phases: Mapping[str, RequestFigures] = field(default_factory=dict)
    """The requests `before`, `during` and `after` the fault; empty if the drill caused none."""
    events: Sequence[DrillEvent] = ()
    events_left_out: int = 0
    nodes: Mapping[str, Sequence[StateChange]] = field(default_factory=dict)
    """The changes of state of each node, by its name. `backends` has those of the backends."""
    backends: Mapping[str, Sequence[StateChange]] = field(default_factory=dict)


# Recording ---------------------------------------------------------------------------------


class RequestTally:
    """Counts the requests of one period, in bounded memory."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        """The counts of `unanswered`, `worse` and `moved`."""
        self.latencies_s: Counter[float] = Counter()
        """The number of served requests for each latency, rounded to two significant digits."""
        self.longest_wait_s = 0.0

    def merge(self, other: RequestTally) -> None:
        """Add the requests of `other`."""
        self.outcomes += other.outcomes
        self.latencies_s += other.latencies_s
        self.longest_wait_s = max(self.longest_wait_s, other.longest_wait_s)

    def percentile_s(self, percent: float) -> float | None:
        """Return a percentile by the nearest rank; None if no request was served."""
        latencies = sorted(self.latencies_s)
        cumulative_counts = accumulate(self.latencies_s[value] for value in latencies)
        target_rank = math.ceil(self.latencies_s.total() * percent / 100)
        return next(
            (
                latency
                for latency, rank in zip(latencies, cumulative_counts, strict=True)
                if rank >= target_rank
            ),
            None,
        )

    def figures(self) -> RequestFigures:
        """Return the counts so far."""
        return RequestFigures(
            served=self.latencies_s.total(),
            unanswered=self.outcomes["unanswered"],
            worse=self.outcomes["worse"],
            moved=self.outcomes["moved"],
            p50_s=self.percentile_s(50),
            p99_s=self.percentile_s(99),
            longest_wait_s=round(self.longest_wait_s, 3),
        )


def states_reported(
    status: StatusView, members: Sequence[MemberView], backends: Mapping[str, BackendView]
) -> dict[Subject, str]:
    """Return the states that one node reports, such as `{("backend", "web1"): "up"}`.

    The kind "node" is what the node says of itself, and "member" how it sees a member of the
    cluster. The values for "process", "worker" and "configuration" are not shown: a change in them
    reveals a restart or a reload.
    """
    node = status.node
    states = {("member", member.name): member.state for member in members}
    # A member's boot id changes when it restarts.
    states |= {("process", member.name): member.boot_id for member in members}
    states["process", node] = str(status.pid)
    if not status.ready:
        states["node", node] = "not ready"
    elif status.quorate:
        states["node", node] = "alive"
    else:
        states["node", node] = "in a minority"
    states["worker", node] = str(sum(worker.restarts for worker in status.workers))
    states["configuration", node] = status.config.loaded_at
    for address, floating in status.addresses.items():
        states["address", address] = floating.holder or NO_HOLDER
    for name, backend in backends.items():
        # A backend that is still up may have a `reason`, such as a failed health check.
        is_failing = backend.state == "up" and backend.is_checked and backend.reason
        states["backend", name] = "failing" if is_failing else str(backend.state)
    return states


class TimelineRecorder:
    """Collects a `Timeline` while the drill runs."""

    def __init__(self, started_at: float) -> None:
        self._started_at = started_at
        # Both times are infinity until the fault begins and ends.
        self._fault_from_s = self.fault_until_s = math.inf
        self._interval_s = INTERVAL_S
        self._intervals: list[RequestTally] = []
        self._phases = {phase: RequestTally() for phase in ("before", "during", "after")}
        self._events: list[DrillEvent] = []
        self._events_left_out = 0
        self._first_effect = ""
        """The first bad event during the fault, as a sentence."""
        self._latest_reports: dict[str, Mapping[Subject, str]] = {}
        """The latest report of each node."""
        self._silent_nodes: set[str] = set()
        """The nodes whose admin API has stopped answering."""
        self._worst_states: dict[Subject, str] = {}
        """The current state of each node and backend: the worst that any node reports."""
        self._worst_before_fault: dict[Subject, str] = {}
        self._first_holders: dict[str, str] = {}
        """The node that held each floating address when the drill began."""
        self._holders: dict[str, str] = {}
        """The node that last held each floating address, by the latest change that was reported."""
        self._changes: dict[Subject, list[StateChange]] = defaultdict(list)
        """The history of `_worst_states`."""
        self._children: list[TimelineRecorder] = []
        """The recorders of the kinds of traffic, which are told when the fault begins and ends."""

    def new_child(self) -> TimelineRecorder:
        """Return a recorder for one kind of traffic, which shares this one's start and fault."""
        self._children.append(TimelineRecorder(self._started_at))
        return self._children[-1]

    def since_start(self, now: float) -> float:
        """Convert a clock reading to seconds since the drill started."""
        return round(max(0.0, now - self._started_at), 3)

    def begin_fault(self, now: float) -> None:
        """Record that the drill causes its fault now."""
        self._fault_from_s = self.since_start(now)
        self._worst_before_fault = dict(self._worst_states)
        for child in self._children:
            child.begin_fault(now)

    def end_fault(self, now: float) -> None:
        """Record that the drill begins to undo its fault now."""
        self.fault_until_s = self.since_start(now)
        for child in self._children:
            child.end_fault(now)

    def record_served(self, sent_at: float, now: float) -> None:
        """Record a good response."""
        for tally in self._interval(now), self._phases[self._phase(sent_at, now)]:
            # Rounding keeps the number of distinct latencies small.
            tally.latencies_s[float(f"{now - sent_at:.2g}")] += 1

    def record_outcome(self, outcome: str, sent_at: float, now: float) -> None:
        """Record a request that was `unanswered` or `worse`, or whose session has `moved`."""
        for tally in self._interval(now), self._phases[self._phase(sent_at, now)]:
            tally.outcomes[outcome] += 1

    def record_wait(self, since: float, wait_s: float) -> None:
        """Record that a session has waited `wait_s` for a good response, from the time `since`."""
        for tally in self._interval(since), self._phases[self._phase(since, since + wait_s)]:
            tally.longest_wait_s = max(tally.longest_wait_s, wait_s)

    def _interval(self, at: float) -> RequestTally:
        """Return the tally of the interval that contains the time `at`; create it if necessary."""
        at_s = self.since_start(at)
        # If the drill has outlasted the intervals, merge them in pairs.
        while at_s >= INTERVALS_MAX * self._interval_s:
            for first, second in zip(self._intervals[::2], self._intervals[1::2], strict=False):
                first.merge(second)
            self._intervals = self._intervals[::2]
            self._interval_s *= 2
        index = int(at_s / self._interval_s)
        self._intervals += [RequestTally() for _ in range(len(self._intervals), index + 1)]
        return self._intervals[index]

    def _phase(self, since: float, until: float) -> str:
        """Return the phase of a period; it is `during` the fault if the two overlap."""
        if self.since_start(until) < self._fault_from_s:
            return "before"
        return "during" if self.since_start(since) < self.fault_until_s else "after"

    def record_states(self, node: str, states: Mapping[Subject, str], now: float) -> None:
        """Record a node's `states_reported`; each change since its last report is an event."""
        # A node's first report is compared with itself, so it causes no events.
        previous = dict(self._latest_reports.get(node, states))
        if node in self._silent_nodes:
            self._silent_nodes.remove(node)
            previous["node", node] = "silent"
        if previous["process", node] != states["process", node]:
            # A new process has of course read its configuration and started its workers, so those
            # changes are not events.
            previous |= {(kind, node): states[kind, node] for kind in ("configuration", "worker")}

        # A backend that the node no longer lists has been removed.
        removed = {subject: "removed" for subject in previous if subject[0] == "backend"}
        self._latest_reports[node] = states = {**removed, **states}
        for (kind, name), state in states.items():
            # The process of a member that has just joined is not a restart.
            is_new_member = kind == "process" and (kind, name) not in previous
            if state != previous.get((kind, name)) and not is_new_member:
                self._add_event(node, kind, name, state, now)
            is_news = state != previous.get((kind, name)) or name not in self._holders
            if kind == "address" and state != NO_HOLDER and is_news:
                self._holders[name] = state
                self._first_holders.setdefault(name, state)
        self._update_worst(now)

    def record_silence(self, node: str, polled_at: float, now: float) -> None:
        """Record that a node has not answered the poll that was sent at `polled_at`.

        This is ignored for a node that has never answered, or is already known to be silent.
        """
        if node in self._latest_reports and node not in self._silent_nodes:
            self._silent_nodes.add(node)
            since = polled_at
            if self._phase(polled_at, now) == "during":
                # The poll may have been sent before the fault; date the event within the fault.
                since = max(polled_at, self._started_at + self._fault_from_s + 0.001)
            self._add_event("", "node", node, "silent", since)
            self._update_worst(since)

    def _add_event(self, seen_by: str, kind: str, name: str, state: str, now: float) -> None:
        # Hide the values that only serve to detect a change, such as a process id.
        state = state if "{state}" in EVENT_SENTENCES[kind] else "changed"
        at_s = self.since_start(now)
        event = DrillEvent(at_s=at_s, seen_by=seen_by, kind=kind, name=name, state=state)
        if self._phase(now, now) == "during" and state not in HEALTHY:
            self._first_effect = self._first_effect or event.text
        if len(self._events) < EVENTS_MAX:
            self._events.append(event)
        else:
            self._events_left_out += 1

    def _update_worst(self, now: float) -> None:
        """Recompute the worst reported state of each node and backend, and record changes."""
        worst = dict.fromkeys(self._worst_states, "unknown")
        for node, states in self._latest_reports.items():
            # The last report of a silent node is stale, so only its silence counts.
            current = {("node", node): "silent"} if node in self._silent_nodes else states
            for (kind, name), state in current.items():
                subject = ("node" if kind == "member" else kind, name)
                if subject[0] in ("node", "backend") and state in STATES:
                    worst[subject] = max(state, worst.get(subject, state), key=STATES.index)

        for subject, state in worst.items():
            changes = self._changes[subject]
            if state != self._worst_states.get(subject) and len(changes) < EVENTS_MAX:
                # A silence is dated from the unanswered poll, which may precede the last change.
                # Keep the changes in order.
                at_s = max([self.since_start(now), *(change.at_s for change in changes[-1:])])
                changes.append(StateChange(at_s, state))
        self._worst_states = worst

    def effect(self) -> str:
        """Return the first sign that the fault has reached the cluster; empty if there is none."""
        before = self._phases["before"]
        during = self._phases["during"]
        if self._first_effect:
            return self._first_effect
        if during.outcomes["unanswered"] or during.outcomes["worse"]:
            return "requests failed"
        if during.outcomes["moved"]:
            return "sessions moved to another backend"

        slow_threshold_s = 2 * (before.percentile_s(100) or 0.0) + SLOWER_BY_S
        slow_responses = sum(
            count for latency_s, count in during.latencies_s.items() if latency_s > slow_threshold_s
        )
        if slow_responses >= max(SLOW_RESPONSES_MIN, during.latencies_s.total() / 10):
            return "responses became slower"
        if max(during.latencies_s, default=0.0) > slow_threshold_s + STALL_S:
            return "a response stalled"
        return ""

    def unrecovered(self) -> list[str]:
        """Describe each node and backend that was healthy before the fault, and is not now."""
        return [
            f"{kind} {name} is {self._worst_states[kind, name]}"
            for (kind, name), state in self._worst_before_fault.items()
            if state in HEALTHY and self._worst_states[kind, name] not in HEALTHY
        ]

    def awaiting_addresses(self) -> list[str]:
        """Return the nodes that have lost floating addresses, and have yet to get one back.

        An address returns only from a node that has at least two more.
        """
        held = Counter(self._holders.values())
        return [
            node
            for node, count_before in Counter(self._first_holders.values()).items()
            if held[node] < count_before and held[node] + 2 <= max(held.values())
        ]

    def timeline(self, now: float) -> Timeline:
        """Return all that was recorded until `now`."""
        seconds = self.since_start(now)
        has_fault = self._fault_from_s < math.inf
        changes = sorted(self._changes.items())
        return Timeline(
            seconds=seconds,
            fault_from_s=self._fault_from_s if has_fault else None,
            fault_until_s=min(self.fault_until_s, seconds) if has_fault else None,
            interval_s=self._interval_s,
            intervals=[tally.figures() for tally in self._intervals],
            phases={name: tally.figures() for name, tally in self._phases.items() if has_fault},
            events=sorted(self._events, key=lambda event: event.at_s),
            events_left_out=self._events_left_out,
            nodes={name: list(history) for (kind, name), history in changes if kind == "node"},
            backends={
                name: list(history) for (kind, name), history in changes if kind == "backend"
            },
        )
