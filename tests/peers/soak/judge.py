"""Decides which incidents have a cause that protocol/guarantees.md allows. The rest are violations.

All times are seconds since the run began.
"""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby

NEARBY_S = 20.0
"""A violation is shown with the events of this long before it."""

EVENTS_SHOWN_MAX = 12

NODE_KILLED = "the user's node was killed"
NODE_STOPPED = "the user's node was stopped"


class Harm(Enum):
    FAILED = auto()
    """A user got an error or no answer."""
    CLOSED_WHILE_IDLE = auto()
    """A request crossed the end of its keep-alive connection."""
    MOVED = auto()
    """A user got another backend."""
    REFUSED = auto()
    """A Redis command got an error for a reply."""
    WRONG_VALUE = auto()
    """A read did not see the last confirmed write."""
    CUT = auto()
    """A numbered stream ended with an error, or fell silent."""
    FALSE_END = auto()
    """A numbered stream was cut, but looked complete."""
    WRONG_BYTES = auto()
    """Bytes were changed, repeated or left out, which no cause allows."""
    WORKER_ENDED = auto()
    DEFECT = auto()
    """Something that no cause allows, such as a traceback."""

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


@dataclass(frozen=True)
class Incident:
    """Something that went wrong between `since` and `at`.

    Attributes:
        cause: a cause that the user knows without the other records.
    """

    harm: Harm
    since: float
    at: float
    node: str
    text: str
    protocol: str = ""
    backends: Collection[str] = ()
    cause: str = ""


@dataclass
class Cause:
    """A period in which some incidents are allowed."""

    title: str
    allows: Callable[[Incident], bool]
    since: float
    until: float = math.inf

    def explains(self, incident: Incident) -> bool:
        return self.since <= incident.at and incident.since <= self.until and self.allows(incident)


def clock(seconds: float) -> str:
    return "{:02}:{:02}".format(*divmod(max(0, int(seconds)), 60))


class Judge:
    """The records of a run. Any thread may add to them, and one at a time calls `decide`."""

    def __init__(self) -> None:
        self._began_at = time.monotonic()
        self.undecided: deque[Incident] = deque()
        self.causes: list[Cause] = []
        self.events: list[tuple[float, str]] = []
        self.violations: list[Incident] = []
        self.explained: Counter[str] = Counter()

    def now(self) -> float:
        return time.monotonic() - self._began_at

    def announce(self, event: str) -> None:
        self.events.append((self.now(), event))
        print(f"{clock(self.now())}  {event}", flush=True)

    def defect(self, node: str, text: str) -> None:
        self.undecided.append(Incident(Harm.DEFECT, self.now(), self.now(), node, text))

    @contextmanager
    def allowing(self, title: str, allows: Callable[[Incident], bool]) -> Iterator[None]:
        self.causes.append(cause := Cause(title, allows, self.now()))
        try:
            yield
        finally:
            cause.until = self.now()

    def was_absent(self, node: str, at: float) -> bool:
        """Return whether a node had no users: before the run, or from a kill until its return."""
        return at < 0 or self.was_killed(node, at) or self._fails_by(NODE_STOPPED, node, at)

    def was_killed(self, node: str, at: float) -> bool:
        """Return whether `at` lies between a kill of the node and its return."""
        return self._fails_by(NODE_KILLED, node, at)

    def _fails_by(self, title: str, node: str, at: float) -> bool:
        failure = Incident(Harm.FAILED, at, at, node, "")
        return any(it.explains(failure) for it in self.causes if it.title == title)

    def decide(self, *, before: float = math.inf) -> list[Incident]:
        """Judge the incidents up to a time, and return the violations among them."""
        found = []
        while self.undecided and self.undecided[0].at < before:
            incident = self.undecided.popleft()
            titles = (cause.title for cause in self.causes if cause.explains(incident))
            if title := next(titles, incident.cause):
                self.explained[f"{title}: {incident.harm}"] += 1
            else:
                found.append(incident)
        self.violations += found
        return found

    def report(self) -> Iterator[str]:
        """Yield the lines of all violations, in groups that are followed by their nearby events."""
        ordered = sorted(self.violations, key=lambda it: it.at)
        for _, (*group,) in groupby(ordered, lambda it: it.at // NEARBY_S):
            yield from map(describe, group)
            first, last = group[0].at - NEARBY_S, group[-1].at + 1
            nearby = sorted(event for event in self.events if first <= event[0] <= last)
            for at, event in nearby[-EVENTS_SHOWN_MAX:]:
                yield f"         nearby: {clock(at)}  {event}"


def describe(violation: Incident) -> str:
    return f"{clock(violation.at)}  VIOLATION at {violation.node}: {violation.text}"
