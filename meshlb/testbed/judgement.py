"""Decides whether a client's session was served as meshlb promises, for drills and the demo.

A session may leave its backend only during an outage of that backend, as reported by any node. Even
then, its user must get neither a worse response than before nor a long wait. The checks rely on the
session's pin.

A drill is a failure test. This module does no I/O. Times are passed in, as seconds on one clock.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Any, Final

from meshlb.core.monitoring.comparison import is_worse_status
from meshlb.records import dataclass

CHANGES_MAX: Final = 100
"""The number of backend changes, and of interruptions, that are kept per session (the latest)."""

OUTAGE_TOLERANCE_S: Final = 10.0
"""How far apart in time a change of backend and the outage that explains it may be.

A session leaves a dead backend as soon as a connection fails, some seconds before health checks
mark the backend as down. Besides, not all nodes notice an outage at the same moment.
"""

OUTAGES_MAX: Final = 1_000
"""The number of outages that are kept per backend (the latest)."""


# Outages of backends -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BackendChange:
    """The observation that a session has moved from one backend to another."""

    old_backend: str
    """The backend that the session used before."""
    since: float
    """The time at which the session was last known to be at that backend."""
    until: float
    """The time at which it was found at the other backend."""
    description: str
    """A description of the change, in one line."""
    is_excusable: bool = True
    """Whether an outage of the backend may explain the change."""


@dataclass(slots=True)
class ObservedOutage:
    """A period in which a node saw a backend out of service."""

    reason: str
    since: float
    until: float


class Outages:
    """The periods in which the backends of one pool were out of service."""

    def __init__(self) -> None:
        self._by_backend: dict[str, deque[ObservedOutage]] = defaultdict(
            lambda: deque(maxlen=OUTAGES_MAX)
        )
        self._known_backends: set[str] = set()
        """The names of all backends that any report has listed so far."""

    def record_report(self, backends: Iterable[Mapping[str, Any]], now: float) -> None:
        """Record the outages in a node's report on its backends.

        Each item has `name`, `state` and `reason` as in the admin API. A backend that an earlier
        report listed, and that is missing now, counts as removed.
        """
        reasons = {str(backend["name"]): _outage_reason(backend) for backend in backends}
        removed = dict.fromkeys(self._known_backends - reasons.keys(), "removed")
        self._known_backends |= reasons.keys()
        for name, reason in {**reasons, **removed}.items():
            if reason:
                self.add(name, reason, now)

    def add(self, backend: str, reason: str, now: float) -> None:
        """Record that `backend` is out of service at the time `now`."""
        outages = self._by_backend[backend]
        # Repeated reports of the same outage extend it.
        if (
            outages
            and outages[-1].reason == reason
            and now - outages[-1].until < OUTAGE_TOLERANCE_S
        ):
            outages[-1].until = now
        else:
            outages.append(ObservedOutage(reason, now, now))

    def cause(self, backend: str, since: float, until: float) -> str:
        """Return the reason of an outage of `backend` in or near that period; "" if none."""
        for outage in self._by_backend.get(backend, ()):
            if (
                outage.since <= until + OUTAGE_TOLERANCE_S
                and outage.until >= since - OUTAGE_TOLERANCE_S
            ):
                return outage.reason
        return ""

    def describe_violation(self, change: BackendChange) -> str:
        """Return a description of `change` as a violation, or "" if an outage excuses it."""
        if not change.is_excusable:
            return change.description
        if self.cause(change.old_backend, change.since, change.until):
            return ""
        return f"{change.description}, though {change.old_backend} was in service"


def _outage_reason(backend: Mapping[str, Any]) -> str:
    """Return why a backend may lose its sessions now, or "" if it may not.

    Draining is no such reason, because a draining backend keeps its sessions.
    """
    if backend["state"] in ("down", "maintenance"):
        return str(backend["state"])
    return str(backend["reason"])


# Sessions ----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReportedPin:
    """The pin of a session, as reported by a node."""

    backend: str
    epoch: int = 0
    """The number of times that the pin has been moved."""
    is_agreed: bool = True
    """Whether the two nodes that are responsible for the session key have agreed on the pin.

    A pin without agreement may still be replaced by an agreed one.
    """
    pool: str = ""
    """The pool, if the session's route has several. Each pool counts its own epochs."""


class SessionRecord:
    """The history of one session: its requests, its pin, and each change of its backend.

    Attributes:
        pin: the latest agreed pin; None while none is known.
        first_backend: the backend of the first agreed pin.
        is_settled: whether the last request succeeded, and a node knew the pin afterwards.
        was_pin_checked: whether any node could be asked for the pin after the last response.
        failures: the number of requests and WebSockets that have failed.
        changes: the occasions on which the session was found at another backend.
        interruptions_s: the time until the session was served again, for each failure or change.
        longest_wait_s: the longest wait for a good response, including failed attempts.
        best_status: the first status code of the best class (2xx, 3xx, …) so far; 0 before any.
        bad_response_count: the number of responses that were of a worse class than that, or server
            errors.
        first_bad_response: a description of the first such response.
        data_loss: a description of stored data that the session has lost, if any.
        failing_since: the start of the current series of failures; None if there is none.
    """

    def __init__(self) -> None:
        self.pin: ReportedPin | None = None
        self.first_backend = ""
        self.is_settled = False
        self.was_pin_checked = True
        self.failures = 0
        self.changes: deque[BackendChange] = deque(maxlen=CHANGES_MAX)
        self.interruptions_s: deque[float] = deque(maxlen=CHANGES_MAX)
        self.longest_wait_s = 0.0
        self.best_status = 0
        self.bad_response_count = 0
        self.first_bad_response = ""
        self.data_loss = ""
        self.failing_since: float | None = None
        self._last_response_at = 0.0
        """The time of the last good response."""
        self._last_responder = ""
        """The name that the backend gave in its responses; empty if there is none to compare."""

    @property
    def is_affected(self) -> bool:
        """Whether a request has failed, the backend has changed, or data was lost."""
        return bool(self.failures or self.changes or self.data_loss)

    @property
    def has_moved(self) -> bool:
        """Whether the session is now at another backend than at first."""
        return self.pin is not None and self.pin.backend != self.first_backend

    @property
    def is_failing(self) -> bool:
        """Whether the last request has failed."""
        return self.failing_since is not None

    def record_status(self, status: int) -> bool:
        """Record the status code of a response, and return whether it is acceptable.

        It is not if it is a server error, or of a worse class than an earlier status.
        """
        if not is_worse_status(status, self.best_status):
            # Keep the first status, or one of a better class than the best so far.
            if not self.best_status or is_worse_status(self.best_status, status):
                self.best_status = status
            return True
        comparison = f" after {self.best_status}" if self.best_status else ""
        self.record_bad_response(f"status {status}{comparison}")
        return False

    def record_bad_response(self, response: str) -> None:
        """Record a bad response that the user would have noticed; `response` describes it."""
        self.bad_response_count += 1
        self.first_bad_response = self.first_bad_response or response

    def record_wait(
        self, sent_at: float, now: float, *, idle_s: float = 0.0
    ) -> tuple[float, float]:
        """Record the wait for the request sent at `sent_at`; return its start and its length.

        If requests have been failing, the wait began with the first of those failures. `idle_s` is
        time in which the session could have been served, but sent no request; it is subtracted.
        """
        since = sent_at if self.failing_since is None else self.failing_since
        wait_s = now - since - idle_s
        self.longest_wait_s = max(self.longest_wait_s, wait_s)
        return since, wait_s

    def record_failure(self, sent_at: float) -> None:
        """Record the failure of a request sent at `sent_at`, or the loss of a WebSocket then."""
        self.failures += 1
        self.is_settled = False
        if self.failing_since is None:
            self.failing_since = sent_at

    def record_good_response(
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
            idle_s: as for `record_wait`.
            has_new_key: whether the response has replaced the session's key.
        """
        previous_pin = self.pin
        reported_pins = list(pins or ())
        changes = self.record_pins(reported_pins, now, has_new_key=has_new_key)
        if self.pin != previous_pin:
            # The pin may have moved between the request and the query for the pin, so it is not
            # known which pin the backend's name belongs to.
            self._last_responder = ""
        elif answered_by:
            if previous_pin and self._last_responder not in ("", answered_by):
                # The pin is unchanged, and yet another backend has responded.
                description = (
                    f"answered by {answered_by}, and before that by {self._last_responder}"
                )
                old_backend = previous_pin.backend
                # No node reports the outage of a backend without a name.
                excusable = bool(old_backend)
                changes.append(
                    BackendChange(old_backend, self._last_response_at, now, description, excusable)
                )
                self.changes.append(changes[-1])
            self._last_responder = answered_by

        _, wait_s = self.record_wait(sent_at, now, idle_s=idle_s)
        if self.is_failing or changes:
            self.interruptions_s.append(wait_s)
        self.failing_since = None
        self._last_response_at = now
        self.is_settled = bool(reported_pins)
        self.was_pin_checked = pins is not None

    def record_pins(
        self, pins: Iterable[ReportedPin], now: float, *, has_new_key: bool = False
    ) -> list[BackendChange]:
        """Record the pins that nodes report after a response; return the changes of backend."""
        change_per_pin = [self._adopt_pin(pin, now, has_new_key) for pin in pins if pin.is_agreed]
        changes = [change for change in change_per_pin if change is not None]
        self.changes += changes
        if changes:
            self._last_responder = ""
        return changes

    def _adopt_pin(self, pin: ReportedPin, now: float, has_new_key: bool) -> BackendChange | None:
        """Adopt `pin` unless it is older than the known one; return any change of backend."""
        previous = self.pin
        # The node that reports this pin has not learnt of the latest move yet.
        if previous is not None and pin.pool == previous.pool and pin.epoch < previous.epoch:
            return None
        self.pin = pin
        if previous is None:
            self.first_backend = pin.backend
        if previous is None or pin.backend == previous.backend:
            return None

        # A regular move raises the epoch, so no outage excuses two backends in the same epoch.
        if (pin.pool, pin.epoch) == (previous.pool, previous.epoch):
            description = f"pinned to {previous.backend} and to {pin.backend} at the same time"
            if has_new_key:
                description = (
                    f"lost its session at {previous.backend}, and got a new one from {pin.backend}"
                )
            return BackendChange(
                previous.backend, self._last_response_at, now, description, is_excusable=False
            )
        description = f"moved from {previous.backend} to {pin.backend}"
        return BackendChange(previous.backend, self._last_response_at, now, description)


# The judgement -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken promise, with the number of the affected session."""

    session: int
    what: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits on how much users may notice of a failure."""

    max_gap_s: float = 10.0
    """The longest wait for a good response. The default covers one attempt that times out at a
    frozen node, and the move of a floating address."""
    max_errors: int = 0
    """The number of responses, over all sessions, that may be worse than earlier ones."""


class Promise(Enum):
    """The guarantees that a session has, the most important first."""

    BACKEND = auto()
    """The session keeps its data, and keeps its backend unless that has an outage."""
    SERVED = auto()
    """The session is served again after a failure."""
    RESPONSES = auto()
    """No response is worse than the earlier ones."""
    WAIT = auto()
    """No wait for a good response exceeds the limit."""


def broken_promises(
    record: SessionRecord, outages: Outages, *, max_gap_s: float, tolerates_errors: bool = False
) -> dict[Promise, str]:
    """Return each promise broken for this session, with a description; most important first."""
    # The last request succeeded and the nodes could be asked, but none of them had the pin.
    is_pin_lost = record.was_pin_checked and not record.is_settled and not record.is_failing

    # An empty description means that the promise was kept.
    descriptions = {
        Promise.BACKEND: (
            record.data_loss
            or next(filter(None, map(outages.describe_violation, record.changes)), "")
            or ("no node knows its pin any more" if is_pin_lost else "")
        ),
        Promise.SERVED: "not served again" if record.is_failing else "",
    }
    if record.bad_response_count and not tolerates_errors:
        descriptions[Promise.RESPONSES] = f"got {record.first_bad_response}"
    if record.longest_wait_s > max_gap_s:
        descriptions[Promise.WAIT] = f"waited more than {max_gap_s:g} s for a good response"
    return {promise: description for promise, description in descriptions.items() if description}


def may_still_resolve(record: SessionRecord, outages: Outages, now: float) -> bool:
    """Return whether a violation may still go away, by a good response or a late outage report."""
    return not record.is_settled or any(
        change.is_excusable
        and now - change.until < OUTAGE_TOLERANCE_S
        and outages.describe_violation(change)
        for change in record.changes
    )
