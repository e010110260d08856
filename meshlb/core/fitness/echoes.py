"""Judges the path to another machine by rounds of small and large pings.

For example, three rounds in which only small pings return suggest a wrong MTU (`SMALL_ONLY`). A
good path gets one ping of each size per round, and a doubtful path a burst, to measure its loss.
"""

import enum
import math
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

ROUNDS_MAX: Final = 6
"""How many rounds are remembered."""

SURE_ROUNDS: Final = 3
"""How many rounds it takes to call a path faulty, or good."""

BURST: Final = 8
"""The pings of each size in a round while there is a doubt; otherwise there is one."""

BURSTS_MAX: Final = 60
"""After so many bursts, single pings follow until one fails. A machine that limits the rate of
pings would otherwise look lossy for ever."""

LOSS_MIN: Final = 0.1
"""The share of unanswered pings from which a path is lossy."""

NEAR_S: Final = 0.025
SLOW_S: Final = 0.075
"""A path is good if its round trip is below `NEAR_S`, and slow if it is above `SLOW_S`."""


class PathState(enum.StrEnum):
    """What pings say about a path; the values are for findings."""

    UNSURE = ""
    GOOD = "pings are answered"
    SILENT = "pings are not answered"
    SMALL_ONLY = "large packets get lost"
    LOSSY = "packets get lost"
    SLOW = "packets are delayed"

    @property
    def is_bad(self) -> bool:
        """Whether the path has a fault."""
        return self not in (PathState.UNSURE, PathState.GOOD)

    @property
    def is_broken(self) -> bool:
        """Whether the path is of no use at all, rather than poor."""
        return self in (PathState.SILENT, PathState.SMALL_ONLY)


class EchoRound(NamedTuple):
    """The round trips of those pings that were answered, out of `sent` of each size."""

    sent: int
    small_s: Sequence[float]
    large_s: Sequence[float]

    @property
    def lost(self) -> int:
        """The number of unanswered pings."""
        return 2 * self.sent - len(self.small_s) - len(self.large_s)

    @property
    def fastest_s(self) -> float:
        """The shortest round trip of a large ping, which also shows a lack of bandwidth."""
        return min(self.large_s or self.small_s, default=math.inf)

    @property
    def is_good(self) -> bool:
        """Whether all pings were answered promptly."""
        return not self.lost and self.fastest_s < NEAR_S


class EchoRecord:
    """The latest rounds of one path.

    Attributes:
        has_worked: whether it has ever been good. If not, the machine may be far or ignore pings.
    """

    def __init__(self, *, has_worked: bool = False) -> None:
        self._rounds = deque[EchoRound](maxlen=ROUNDS_MAX)
        self._bursts = 0
        self.state = PathState.UNSURE
        self.has_worked = has_worked

    def add(self, latest: EchoRound) -> None:
        """Record a round, and judge again."""
        self._rounds.append(latest)
        state = self._judge()
        is_faulty = latest.lost or latest.fastest_s > SLOW_S
        if not (state is PathState.UNSURE and self.state.is_bad and is_faulty):
            self.state = state
        self.has_worked |= self.state is PathState.GOOD
        if self.state is PathState.GOOD or (latest.sent < BURST and not latest.is_good):
            self._bursts = 0
        elif latest.sent == BURST:
            self._bursts += 1

    def _judge(self) -> PathState:
        recent = [*self._rounds][-SURE_ROUNDS:]
        if all(each.is_good for each in recent):
            is_enough = len(recent) == SURE_ROUNDS or recent[-1].sent == BURST
            return PathState.GOOD if is_enough else PathState.UNSURE
        if len(recent) < SURE_ROUNDS:
            return PathState.UNSURE
        if not any(each.large_s or each.small_s for each in recent):
            return PathState.SILENT
        if all(each.small_s and not each.large_s for each in recent):
            return PathState.SMALL_ONLY
        if all(SLOW_S < each.fastest_s < math.inf for each in recent):
            return PathState.SLOW
        # A machine that stops or starts is silent for whole rounds.
        heard = [each for each in self._rounds if each.fastest_s < math.inf]
        lost = [each.lost for each in heard if each.lost]
        sent = sum(2 * e.sent for e in heard)
        is_lossy = len(lost) >= SURE_ROUNDS and sum(lost) >= LOSS_MIN * sent
        return PathState.LOSSY if is_lossy else PathState.UNSURE

    @property
    def is_in_doubt(self) -> bool:
        """Whether the next round should be a `BURST`."""
        if not self._rounds:
            return True
        if self._bursts >= BURSTS_MAX:
            return False
        is_dead = self.state is PathState.SILENT and self._rounds[-1].fastest_s == math.inf
        return self.has_worked and not is_dead and self.state is not PathState.GOOD
