"""Measures whether stickiness works: counts requests with a known, a new or no session key.

It also counts moved sessions, and limits how many exchanges a process samples in order to diagnose
faulty sticky rules. A pool samples a burst of consecutive exchanges, and then pauses.
"""

import enum
import math
from collections import Counter, deque
from typing import Final

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.diagnosis.samples import SessionSample
from meshlb.core.affinity.learning.json_ids import IdOutcome
from meshlb.core.pins.pin import FETCH_BACKEND
from meshlb.model import BackendState
from meshlb.native import c_struct
from meshlb.net.deferred import DeferredCalls
from meshlb.upstream.backend import Backend

SAMPLES_PER_BURST: Final = 64
"""How many consecutive exchanges a burst has, so that it catches a login after a redirect."""
BURST_EVERY_S: Final = 60.0
"""The pause between two bursts of a process, whose pools take turns."""

QUICK_BURSTS: Final = 12
"""How many bursts have the short pause after a start, a reload or a sign of a faulty rule."""
QUICK_BURST_EVERY_S: Final = 5.0
"""The short pause between two bursts."""

WAITING_SAMPLES_MAX: Final = 512
"""The most samples that wait to be analysed; the oldest ones are dropped."""

SESSION_KINDS: Final = ("known", "new", "keyless")
"""The labels for requests whose session is already pinned, is new, or is absent."""


class MoveReason(enum.StrEnum):
    """Why a session has left its backend."""

    DOWN = "down"
    MAINTENANCE = "maintenance"
    DRAINING = "draining"
    REMOVED = "removed"
    UNREACHABLE = "unreachable"


class FirstProtocol(enum.StrEnum):
    """The protocol with which a TCP client begins, in a pool with an `mqtt` or `rdp` rule."""

    EXPECTED = "expected_protocol"
    OTHER = "other_protocol"


@c_struct
class SessionMeter:
    """The session counts of one pool in one process; a reload keeps them.

    Attributes:
        known: how many requests, connections and UDP flows had a session that was already pinned.
        new_sessions: how many began a session.
        keyless: how many had no session key.
        sample_at: when the next burst of samples may begin, on the reactor's clock.
        sample_count: how many exchanges have been sampled.
        quick_bursts_left: how many of the `QUICK_BURSTS` are left.
    """

    known: int
    new_sessions: int
    keyless: int
    sample_at: float

    __slots__ = (
        "_events",
        "keyless",
        "known",
        "new_sessions",
        "quick_bursts_left",
        "sample_at",
        "sample_count",
    )

    def __init__(self, *, is_sticky: bool) -> None:
        self.known = self.new_sessions = self.keyless = self.sample_count = 0
        self.sample_at = -math.inf if is_sticky else math.inf
        self._events = Counter[str]()
        """The counts by the values of `MoveReason`, `IdOutcome` and `FirstProtocol`."""
        self.quick_bursts_left = QUICK_BURSTS

    def sample_more(self) -> None:
        """End a long pause between bursts of samples, and keep the next pauses short."""
        if not self.quick_bursts_left:
            self.sample_at = -math.inf
        self.quick_bursts_left = QUICK_BURSTS

    def count(self, decision: Decision[Backend]) -> None:
        """Count a new `decision`, unless no backend is available; see `count_session` in C."""
        # A proposal is a pin that the cluster has yet to agree on. A fetch is counted when it ends.
        if decision.backend is None and (
            decision.proposal is None or decision.proposal.backend == FETCH_BACKEND
        ):
            return
        if decision.key is None:
            self.keyless += 1
        elif decision.previous_backend:
            self.known += 1
        else:
            self.new_sessions += 1

    def count_move(self, old_backend: Backend | None) -> MoveReason:
        """Count a session that has left `old_backend` (None if it was removed), and return why."""
        if old_backend is None:
            reason = MoveReason.REMOVED
        elif old_backend.state is BackendState.UP:
            # The backend counts as healthy, yet the session has moved.
            reason = MoveReason.UNREACHABLE
        else:
            reason = MoveReason(old_backend.state)
        self._events[reason.value] += 1
        return reason

    def count_id(self, outcome: IdOutcome) -> None:
        """Count a response in which a sticky rule with `learn` has looked for a session id."""
        self._events[outcome.value] += 1

    def count_protocol(self, protocol: FirstProtocol) -> None:
        """Count a connection in whose first bytes a sticky rule has looked for a key."""
        self._events[protocol.value] += 1

    def counts(self) -> dict[str, int]:
        """Return the counts by `SESSION_KINDS`, `MoveReason`, `IdOutcome` and `FirstProtocol`.

        The `SESSION_KINDS` are left out as long as all of them are zero.
        """
        if not (self.known or self.new_sessions or self.keyless):
            return self._events
        return {
            "known": self.known,
            "new": self.new_sessions,
            "keyless": self.keyless,
            **self._events,
        }


class SampleQueue(deque[SessionSample]):
    """The sampled exchanges of all pools of a process.

    Attributes:
        deferred: deferred calls, each of which builds a sample and appends it.
    """

    def __init__(self) -> None:
        super().__init__(maxlen=WAITING_SAMPLES_MAX)
        self._next_burst_at = self._next_quick_burst_at = -math.inf
        self.deferred = DeferredCalls()

    def count_sample(self, meter: SessionMeter, now: float) -> None:
        """Count a sample for `meter`; at the end of a burst, schedule that pool's next one."""
        meter.sample_count += 1
        if meter.sample_count % SAMPLES_PER_BURST:
            return  # The burst continues.
        if meter.quick_bursts_left:
            meter.quick_bursts_left -= 1
            self._next_quick_burst_at = max(self._next_quick_burst_at, now) + QUICK_BURST_EVERY_S
            meter.sample_at = self._next_quick_burst_at
        else:
            meter.sample_at = self._next_burst_at = max(self._next_burst_at, now) + BURST_EVERY_S

    def take(self) -> tuple[SessionSample, ...]:
        """Remove and return all samples, oldest first."""
        self.deferred.run()
        taken = tuple(sorted(self, key=lambda sample: sample.at))
        self.clear()
        return taken
