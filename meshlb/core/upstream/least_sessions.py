"""The policy `least-sessions` in a process that serves clients.

A browser's first request has no key, and gets its pin only later: with the application's cookie, or
when the load-balancer cookie comes back. Choosing by pins alone would send a whole burst of such
requests to one backend. So each pick counts as a session until the backend has gained a pin, or for
some seconds if it gains none, as with a client that keeps no cookies.

Other processes see the same pins, and pick alike at the same time. So a pick counts once for each
process of the cluster.

If a request has a key, the main process chooses again when it claims the pin; see
`meshlb.node.sessions.session_balancing`.
"""

import math
from collections.abc import Callable, Container, Sequence
from typing import Any, ClassVar, Final

from meshlb.core.upstream.balancing import Candidate, FindOffset, LeastConnections
from meshlb.model import BackendName
from meshlb.records import dataclass

PERIOD_S: Final = 3.0
"""A pick counts for the rest of its period and for the next one, in which a page has loaded."""

RECOUNT_EVERY_S: Final = 0.05
"""How often the pins are read at most, because that takes time for each backend."""


@dataclass(slots=True, eq=False)
class _Tally:
    """A backend as a `Candidate` whose `load` is its sessions."""

    name: BackendName
    pins: int
    weight: int = 0
    warmth: float = 1.0
    load: int = 0
    picks: int = 0
    """The picks of this period that have not become pins."""
    earlier_picks: int = 0
    """The same for the previous period."""

    def recount(self, pins: int, processes: int) -> None:
        """Bring `load` up to date. Each new pin takes the place of the oldest pick."""
        gained = max(0, pins - self.pins)
        self.picks = max(0, self.picks - max(0, gained - self.earlier_picks))
        self.earlier_picks = max(0, self.earlier_picks - gained)
        self.pins = pins
        self.load = pins + processes * (self.picks + self.earlier_picks)


class LeastSessions:
    """Picks the backend with the fewest sessions for its weight; implements `Policy`."""

    follows_load: ClassVar[bool] = True
    hashes_key: ClassVar[bool] = False

    def __init__(
        self,
        find_offset: FindOffset,
        *,
        pins_at: Callable[[BackendName], int],
        count_processes: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        """Store the dependencies; for `find_offset`, see `RoundRobin`.

        Args:
            pins_at: returns how many pins a backend has in the whole cluster.
            count_processes: returns how many processes of the cluster pick backends.
            now: reads a monotonic clock, in seconds.
        """
        self._least_loaded = LeastConnections(find_offset)
        self._pins_at = pins_at
        self._count_processes = count_processes
        self._now = now
        self._processes = 1
        self._tallies: dict[BackendName, _Tally] = {}
        self._candidates: Sequence[Any] = ()
        """The latest list of candidates, to which `_candidate_by_tally` and `_counted` belong."""
        self._candidate_by_tally: dict[_Tally, Any] = {}
        self._counted: list[_Tally] = []
        self._recount_at = -math.inf
        self._period = 0
        """The number of the period in which the pins were last read."""

    def choose[C: Candidate](self, candidates: Sequence[C], key: bytes = b"") -> C | None:
        """Return the backend with the fewest sessions for its weight; `key` is ignored."""
        now = self._now()
        if candidates is not self._candidates:
            self._candidates = candidates
            self._candidate_by_tally = {self._tally_of(each): each for each in candidates}
            self._counted = list(self._candidate_by_tally)
        if now >= self._recount_at:
            self._recount(now)

        tally = self._least_loaded.choose(self._counted)
        if tally is None:
            return None
        tally.picks += 1
        tally.load += self._processes
        chosen: C = self._candidate_by_tally[tally]
        return chosen

    def put_back(self, chosen: Candidate) -> None:
        if (tally := self._tallies.get(chosen.name)) is None:
            return  # The backend has left the pool.
        self._least_loaded.put_back(tally)
        if tally.picks:
            tally.picks -= 1
            tally.load -= self._processes

    def keep_only(self, names: Container[BackendName]) -> None:
        self._least_loaded.keep_only(names)
        self._tallies = {name: tally for name, tally in self._tallies.items() if name in names}

    def _tally_of(self, candidate: Candidate) -> _Tally:
        name = candidate.name
        if (tally := self._tallies.get(name)) is None:
            pins = self._pins_at(name)
            tally = self._tallies[name] = _Tally(name, pins, load=pins)
        tally.weight = candidate.weight
        tally.warmth = candidate.warmth
        return tally

    def _recount(self, now: float) -> None:
        """Forget the picks that are too old, and read the pins again."""
        self._recount_at = now + RECOUNT_EVERY_S
        self._processes = self._count_processes()
        period = int(now // PERIOD_S)
        for tally in self._tallies.values():
            if period != self._period:
                tally.earlier_picks = tally.picks if period == self._period + 1 else 0
                tally.picks = 0
            tally.recount(self._pins_at(tally.name), self._processes)
        self._period = period
