"""Sums of the sessions that this node has moved to other backends, kept for operators.

A backend's failure moves thousands of sessions, so they are not logged one by one. They are summed
by minute, pool, backend and reason, and kept apart from `recent_events`, so that neither list can
displace the other. Only the node that makes a move counts it, so the sums of all nodes add up.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

SUMS_MAX: Final = 5_000
"""The most sums that are kept: enough for a backend that loses sessions in each minute of three
days. Beyond it, the sum that was added first is forgotten, whatever the clock says.
"""

PAUSE_S_MAX: Final = 300.0
"""Sums that are further apart than this are shown as separate incidents. A session moves only when
its client comes back, so the moves of one incident trickle on for a while.
"""

REBALANCED: Final = "rebalanced"
SPLIT: Final = "split"
"""The reasons for an operator's moves away from a backend that is up. All other reasons are states
of the backend; see `MoveReason`.
"""


class MoveSum(NamedTuple):
    """How many sessions have left a backend for one reason; times are of the wall clock."""

    first_at: float
    last_at: float
    pool: str
    backend: str
    reason: str
    sessions: int

    @property
    def cause(self) -> tuple[str, str, str]:
        """The pool, the backend and the reason."""
        return self.pool, self.backend, self.reason

    def plus(self, other: MoveSum) -> MoveSum:
        """Return the sum of this one and another with the same cause."""
        return self._replace(
            first_at=min(self.first_at, other.first_at),
            last_at=max(self.last_at, other.last_at),
            sessions=self.sessions + other.sessions,
        )


class RecentMoves:
    """A bounded list of sums, one for each minute and cause."""

    def __init__(self) -> None:
        self._sums: OrderedDict[tuple[float, str, str, str], MoveSum] = OrderedDict()
        """The sums by their minute and cause, in the order in which they were added."""
        self.incomplete_until = 0.0
        """The time up to which moves may be missing from the sums; 0 if none is."""
        self.added_count = 0
        """How often a sum has changed since the start; it shows whether there are new moves."""

    def add(self, pool: str, backend: str, reason: str, now: float) -> None:
        """Count a session that has just left `backend`."""
        at = round(now, 3)  # Further digits would double the size of the file.
        self._keep(MoveSum(at, at, pool, backend, reason, 1))

    def _keep(self, moves: MoveSum) -> None:
        self.added_count += 1
        key = (moves.first_at // 60, *moves.cause)
        earlier = self._sums.get(key)
        self._sums[key] = moves if earlier is None else earlier.plus(moves)
        if len(self._sums) > SUMS_MAX:
            _, forgotten = self._sums.popitem(last=False)
            self.incomplete_until = forgotten.last_at

    def all(self) -> list[MoveSum]:
        """Return the sums, in the order in which they were added."""
        return list(self._sums.values())

    def between(self, start: float, end: float) -> Iterator[MoveSum]:
        """Yield the sums that begin in this period, the latest first."""
        for moves in reversed(self._sums.values()):
            if moves.first_at < start:
                return
            if moves.first_at <= end:  # Otherwise the clock has been set back since.
                yield moves

    def pack(self) -> list[Any]:
        """Return the list for a file or the next process: `incomplete_until`, and then the sums."""
        return [self.incomplete_until, *self._sums.values()]

    def inherit(self, packed: Sequence[Any]) -> None:
        """Add what an earlier process has packed, whose release may have more columns.

        Raises:
            TypeError, ValueError: `packed` has another form.
        """
        incomplete_until, *rows = packed
        self.incomplete_until = float(incomplete_until)
        for first_at, last_at, pool, backend, reason, sessions, *_ in rows:
            cause = str(pool), str(backend), str(reason)
            self._keep(MoveSum(float(first_at), float(last_at), *cause, int(sessions)))


recent_moves: Final = RecentMoves()
"""The moves of this node. Only its main process has any, because workers claim pins through it."""


def by_incident(sums: Iterable[MoveSum]) -> list[MoveSum]:
    """Add up the sums of one cause that follow each other closely; return them oldest first."""
    incidents: list[MoveSum] = []
    latest_index: dict[tuple[str, str, str], int] = {}
    for moves in sorted(sums):
        index = latest_index.get(moves.cause)
        if index is not None and moves.first_at - incidents[index].last_at <= PAUSE_S_MAX:
            incidents[index] = incidents[index].plus(moves)
        else:
            latest_index[moves.cause] = len(incidents)
            incidents.append(moves)
    return incidents
