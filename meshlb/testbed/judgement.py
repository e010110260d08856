"""Decides whether a session was served as promised, for `meshlb drill` and the demo. Pure.

A session may leave its backend only for a reason: an outage of that backend, as reported by any
node. Whatever the reason, its user must notice neither a worse response nor a long wait. Times are
passed in, as seconds of one clock.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any, Final

from meshlb.core.monitoring.comparison import is_worse_status
from meshlb.records import dataclass

CHANGES_MAX: Final = 100
"""How many changes and interruptions are remembered of each session, the latest ones."""

NEAR_S: Final = 10.0
"""How far apart a change of backend and the outage that explains it may be.

A session leaves a dead backend when a connection fails, some seconds before probes conclude that
the backend is down; and not all nodes notice at the same moment.
"""

OUTAGES_MAX: Final = 1_000
"""How many outages are remembered of each backend."""


# Outages of backends -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BackendChange:
    """A session that used one backend was found at another one."""

    left: str
    """The backend that the session used before."""
    since: float
    """When the session was last known to be there."""
    until: float
    what: str
    """A description of the change, in one line."""
    excusable: bool = True
    """Whether an outage of the backend may explain the change."""


@dataclass(slots=True)
class ObservedOutage:
    """A period in which a node saw a backend out of service."""

    why: str
    since: float
    until: float


class Outages:
    """The periods in which the backends of one pool were out of service."""

    def __init__(self) -> None:
        self._by_backend: dict[str, deque[ObservedOutage]] = defaultdict(
            lambda: deque(maxlen=OUTAGES_MAX)
        )
        self._known: set[str] = set()

    def note(self, backends: Iterable[Mapping[str, Any]], now: float) -> None:
        """Record a node's report on its backends; `state` and `reason` are as in the admin API."""
        seen = {str(backend["name"]): _trouble(backend) for backend in backends}
        gone = dict.fromkeys(self._known - seen.keys(), "removed")
        self._known |= seen.keys()
        for name, why in {**seen, **gone}.items():
            if why:
                self.add(name, why, now)

    def add(self, backend: str, why: str, now: float) -> None:
        """Record that `backend` is out of service, for the reason `why`."""
        outages = self._by_backend[backend]
        if outages and outages[-1].why == why and now - outages[-1].until < NEAR_S:
            outages[-1].until = now
        else:
            outages.append(ObservedOutage(why, now, now))

    def cause(self, backend: str, since: float, until: float) -> str:
        """Return the outage that explains leaving `backend` in that period; "" if there is none."""
        for outage in self._by_backend.get(backend, ()):
            if outage.since <= until + NEAR_S and outage.until >= since - NEAR_S:
                return outage.why
        return ""

    def fault(self, change: BackendChange) -> str:
        """Describe `change` as a violation; return "" if an outage excuses it."""
        if not change.excusable:
            return change.what
        if self.cause(change.left, change.since, change.until):
            return ""
        return f"{change.what}, though {change.left} was in service"


def _trouble(backend: Mapping[str, Any]) -> str:
    """Return why a backend may lose its sessions now; a draining backend keeps them."""
    if backend["state"] in ("down", "maintenance"):
        return str(backend["state"])
    return str(backend["reason"])


# Sessions ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReportedPin:
    """The pin of a session, as reported by a node."""

    backend: str
    epoch: int = 0
    """How often the pin was moved."""
    agreed: bool = True
    """Whether primary and backup have agreed on it.

    Any other pin may yet give way to an agreed one.
    """
    pool: str = ""
    """The pool, if the session's route has several. Each pool counts its own epochs."""


class SessionRecord:
    """The history of one session: its requests, its pin, each change of its backend.

    Attributes:
        pin: the latest agreed pin; None while none is known.
        first: the backend of the first agreed pin.
        settled: whether the last request was answered, and a node knew the pin then.
        checked: whether a node could be asked for the pin after the last response.
        failures: how many requests and WebSockets have failed.
        changes: the occasions on which the session was found at another backend.
        interruptions_s: how long it took each time until the session was served again.
        longest_wait_s: the longest time that it has waited for a good response, failures included.
        best_status: the first status of the best class that it has got; 0 before any.
        worse: how many of its responses were worse than that, or server errors.
        first_worse: a description of the first of them.
        loss: a description of stored data that the session has lost, if any.
    """

    def __init__(self) -> None:
        self.pin: ReportedPin | None = None
        self.first = ""
        self.settled = False
        self.checked = True
        self.failures = 0
        self.changes: deque[BackendChange] = deque(maxlen=CHANGES_MAX)
        self.interruptions_s: deque[float] = deque(maxlen=CHANGES_MAX)
        self.longest_wait_s = 0.0
        self.best_status = 0
        self.worse = 0
        self.first_worse = ""
        self.loss = ""
        self.failing_since: float | None = None
        self._answered_at = 0.0
        self._answered_by = ""

    @property
    def affected(self) -> bool:
        """Whether a request has failed, the backend has changed, or data was lost."""
        return bool(self.failures or self.changes or self.loss)

    @property
    def rehomed(self) -> bool:
        """Whether the session is now at another backend than at first."""
        return self.pin is not None and self.pin.backend != self.first

    @property
    def failing(self) -> bool:
        """Whether the last request has failed."""
        return self.failing_since is not None

    def accepts(self, status: int) -> bool:
        """Record a response's status; return False if it is a server error or worse than before."""
        if not is_worse_status(status, self.best_status):
            if not self.best_status or is_worse_status(self.best_status, status):
                self.best_status = status
            return True
        before = f" after {self.best_status}" if self.best_status else ""
        self.reject(f"status {status}{before}")
        return False

    def reject(self, response: str) -> None:
        """Record a response that the user would have noticed."""
        self.worse += 1
        self.first_worse = self.first_worse or response

    def waited(self, sent_at: float, now: float, *, idle_s: float = 0.0) -> tuple[float, float]:
        """Record the wait for the request of `sent_at`; return its beginning and its length.

        The wait began with the first of the failures before that request, if there were any.
        `idle_s` is a part of it in which the session could have been served, but did not ask.
        """
        since = sent_at if self.failing_since is None else self.failing_since
        wait_s = now - since - idle_s
        self.longest_wait_s = max(self.longest_wait_s, wait_s)
        return since, wait_s

    def failed(self, sent_at: float) -> None:
        """Record a request sent at `sent_at` that has failed, or a WebSocket that was lost then."""
        self.failures += 1
        self.settled = False
        if self.failing_since is None:
            self.failing_since = sent_at

    def answered(
        self,
        sent_at: float,
        now: float,
        pins: Iterable[ReportedPin] | None,
        *,
        answered_by: str = "",
        idle_s: float = 0.0,
        has_new_key: bool = False,
    ) -> None:
        """Record a good response.

        Args:
            sent_at: when the request was sent.
            now: when the response arrived.
            pins: the session's pin after the response, from each node that knows one; None if no
                node could be asked.
            answered_by: the name that the backend gives in its response, if any.
            idle_s: as for `waited`.
            has_new_key: whether the response has replaced the session's key.
        """
        former = self.pin
        known = list(pins or ())
        changes = self.found_at(known, now, has_new_key=has_new_key)
        if self.pin != former:
            # The pin may have moved between the request and the query for the pin.
            self._answered_by = ""
        elif answered_by:
            if former and self._answered_by not in ("", answered_by):
                what = f"answered by {answered_by}, and before that by {self._answered_by}"
                left = former.backend  # No node reports the outage of a backend without a name.
                changes.append(BackendChange(left, self._answered_at, now, what, bool(left)))
                self.changes.append(changes[-1])
            self._answered_by = answered_by
        _, wait_s = self.waited(sent_at, now, idle_s=idle_s)
        if self.failing or changes:
            self.interruptions_s.append(wait_s)
        self.failing_since = None
        self._answered_at = now
        self.settled = bool(known)
        self.checked = pins is not None

    def found_at(
        self, pins: Iterable[ReportedPin], now: float, *, has_new_key: bool = False
    ) -> list[BackendChange]:
        """Record the session's pins after any response; return the changes of its backend."""
        followed = [self._follow(pin, now, has_new_key) for pin in pins if pin.agreed]
        changes = [change for change in followed if change is not None]
        self.changes += changes
        if changes:
            self._answered_by = ""
        return changes

    def _follow(self, pin: ReportedPin, now: float, has_new_key: bool) -> BackendChange | None:
        """Adopt `pin`, unless it is older than the known one; return a change of backend."""
        former = self.pin
        if former is not None and pin.pool == former.pool and pin.epoch < former.epoch:
            return None
        self.pin = pin
        if former is None:
            self.first = pin.backend
        if former is None or pin.backend == former.backend:
            return None
        if (pin.pool, pin.epoch) == (former.pool, former.epoch):
            what = f"pinned to {former.backend} and to {pin.backend} at the same time"
            if has_new_key:
                what = f"lost its session at {former.backend}, and got a new one from {pin.backend}"
            return BackendChange(former.backend, self._answered_at, now, what, excusable=False)
        what = f"moved from {former.backend} to {pin.backend}"
        return BackendChange(former.backend, self._answered_at, now, what)


# The judgement -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise, with the number of the affected session."""

    session: int
    what: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """How much users may notice of a fault."""

    max_gap_s: float = 10.0
    """The longest wait for a good response. The default covers one attempt that times out at a
    frozen node, and the move of a floating address."""
    max_errors: int = 0
    """The most responses, of all sessions together, that may be worse than before."""


class Promise(Enum):
    """What a session may expect, the most important first."""

    BACKEND = auto()
    SERVED = auto()
    RESPONSES = auto()
    WAIT = auto()


def broken_promises(
    record: SessionRecord, outages: Outages, *, max_gap_s: float, tolerates_errors: bool = False
) -> dict[Promise, str]:
    """Return each promise broken for this session, with a description; most important first."""
    is_forgotten = record.checked and not record.settled and not record.failing
    found = {
        Promise.BACKEND: record.loss
        or next(filter(None, map(outages.fault, record.changes)), "")
        or ("no node knows its pin any more" if is_forgotten else ""),
        Promise.SERVED: "not served again" if record.failing else "",
        Promise.RESPONSES: f"got {record.first_worse}"
        if record.worse and not tolerates_errors
        else "",
        Promise.WAIT: f"waited more than {max_gap_s:g} s for a good response"
        if record.longest_wait_s > max_gap_s
        else "",
    }
    return {promise: what for promise, what in found.items() if what}


def may_clear(record: SessionRecord, outages: Outages, now: float) -> bool:
    """Return whether a violation may yet be cleared, by a response or a report of an outage."""
    return not record.settled or any(
        change.excusable and now - change.until < NEAR_S and outages.fault(change)
        for change in record.changes
    )
