"""Measures whether stickiness works: counts requests with a known, a new or no session key.

It also counts moved sessions, and limits how many exchanges a process samples for diagnosis.
"""

import enum
import math
from collections import Counter, deque
from typing import Final

from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.json_ids import IdOutcome
from meshlb.core.affinity.samples import SessionSample
from meshlb.model import BackendState
from meshlb.native import c_struct
from meshlb.net.deferred import DeferredCalls
from meshlb.upstream.backend import Backend

RUN_SAMPLES: Final = 64
RUN_EVERY_S: Final = 60.0
"""Pools take turns to sample a run of consecutive exchanges, to catch a login after a redirect."""

QUICK_RUNS: Final = 12
QUICK_RUN_EVERY_S: Final = 5.0
"""After a start, a reload or a sign of a faulty rule, this many runs have the shorter pause."""

WAITING_SAMPLES_MAX: Final = 512
"""The most samples that wait to be judged; the oldest ones are dropped."""

ARRIVALS: Final = ("known", "new", "keyless")


class MoveReason(enum.StrEnum):
    """Why a session has left its backend."""

    DOWN = "down"
    MAINTENANCE = "maintenance"
    DRAINING = "draining"
    REMOVED = "removed"
    UNREACHABLE = "unreachable"


@c_struct
class SessionMeter:
    """The counts of one pool in one process; a reload keeps them.

    Attributes:
        known, begun, keyless: the requests, connections and flows that had a pinned session, that
            began one, and that had no key.
        sample_at: responses are sampled from this time on, by the reactor's clock.
        sampled: how many have been.
        quick_runs: how many of the `QUICK_RUNS` are left.
    """

    known: int
    begun: int
    keyless: int
    sample_at: float

    __slots__ = ("_events", "begun", "keyless", "known", "quick_runs", "sample_at", "sampled")

    def __init__(self, *, is_sticky: bool) -> None:
        self.known = self.begun = self.keyless = self.sampled = 0
        self.sample_at = -math.inf if is_sticky else math.inf
        self._events = Counter[str]()
        self.quick_runs = QUICK_RUNS

    def sample_more(self) -> None:
        """End a long pause between runs, and keep the next pauses short."""
        if not self.quick_runs:
            self.sample_at = -math.inf
        self.quick_runs = QUICK_RUNS

    def count(self, decision: Decision[Backend]) -> None:
        """Count a new `decision`, unless no backend is available; see `count_session` in C."""
        if decision.backend is None and decision.proposal is None:
            return
        if decision.key is None:
            self.keyless += 1
        elif decision.earlier_backend:
            self.known += 1
        else:
            self.begun += 1

    def count_move(self, left: Backend | None) -> None:
        """Count a session that has moved away from a backend; None: that no longer exists."""
        if left is None:
            reason = MoveReason.REMOVED
        elif left.state is BackendState.UP:
            reason = MoveReason.UNREACHABLE
        else:
            reason = MoveReason(left.state)
        self._events[reason.value] += 1

    def count_id(self, outcome: IdOutcome) -> None:
        """Count a response in which a rule with `learn` has looked for an id."""
        self._events[outcome.value] += 1

    def counts(self) -> dict[str, int]:
        """Return the counts by `ARRIVALS`, `MoveReason` and `IdOutcome`, if the pool is in use."""
        if not (self.known or self.begun or self.keyless):
            return self._events
        return {"known": self.known, "new": self.begun, "keyless": self.keyless, **self._events}


class SampleQueue(deque[SessionSample]):
    """The samples of all pools of a process.

    Attributes:
        unmade: the calls that append further samples.
    """

    def __init__(self) -> None:
        super().__init__(maxlen=WAITING_SAMPLES_MAX)
        self._next_run_at = self._next_quick_run_at = -math.inf
        self.unmade = DeferredCalls()

    def charge(self, meter: SessionMeter, now: float) -> None:
        """Count a sample of `meter`; after a whole run, let it wait for its next turn."""
        meter.sampled += 1
        if meter.sampled % RUN_SAMPLES:
            return
        if meter.quick_runs:
            meter.quick_runs -= 1
            self._next_quick_run_at = max(self._next_quick_run_at, now) + QUICK_RUN_EVERY_S
            meter.sample_at = self._next_quick_run_at
        else:
            meter.sample_at = self._next_run_at = max(self._next_run_at, now) + RUN_EVERY_S

    def take(self) -> tuple[SessionSample, ...]:
        """Remove and return all samples, oldest first."""
        self.unmade.run()
        taken = tuple(sorted(self, key=lambda sample: sample.at))
        self.clear()
        return taken
