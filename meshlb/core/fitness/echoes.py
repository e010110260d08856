"""Judges the network path to another machine by rounds of small and large pings (ICMP echoes).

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

CONCLUSIVE_ROUNDS: Final = 3
"""How many rounds it takes to call a path faulty, or good."""

BURST_PINGS: Final = 8
"""The number of pings of each size in a round on a doubtful path; otherwise there is one."""

BURSTS_MAX: Final = 60
"""The most bursts in a row; after that, single pings follow until one of them fails.

A machine that limits the rate of pings would otherwise look lossy for ever.
"""

LOSS_MIN: Final = 0.1
"""The share of unanswered pings from which a path is lossy."""

GOOD_ROUND_TRIP_S: Final = 0.025
SLOW_ROUND_TRIP_S: Final = 0.075
"""A path is good if its round trip is below `GOOD_ROUND_TRIP_S`, and slow if it is above
`SLOW_ROUND_TRIP_S`.
"""


class PathState(enum.StrEnum):
    """What pings say about a path; the values are shown to operators."""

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
    """The round-trip times of the answered pings of one round, out of `sent` of each size."""

    sent: int
    small_s: Sequence[float]
    large_s: Sequence[float]

    @property
    def lost(self) -> int:
        """The number of unanswered pings."""
        return 2 * self.sent - len(self.small_s) - len(self.large_s)

    @property
    def fastest_s(self) -> float:
        """The shortest round trip of a large ping, which also shows a lack of bandwidth.

        Small pings stand in if no large one was answered; with no answer at all it is infinite.
        """
        return min(self.large_s or self.small_s, default=math.inf)

    @property
    def is_good(self) -> bool:
        """Whether all pings were answered promptly."""
        return not self.lost and self.fastest_s < GOOD_ROUND_TRIP_S


class EchoHistory:
    """The latest rounds of pings on one path, and the state that follows from them.

    Attributes:
        has_worked: whether the path has ever been good. If not, the machine may just be distant, or
            ignore pings.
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
        is_faulty = latest.lost or latest.fastest_s > SLOW_ROUND_TRIP_S
        # A bad path keeps its state through inconclusive rounds, as long as they show faults.
        stays_bad = state is PathState.UNSURE and self.state.is_bad and is_faulty
        if not stays_bad:
            self.state = state
        self.has_worked |= self.state is PathState.GOOD

        # Bursts are counted anew once the path is good, or a round of single pings is not.
        if self.state is PathState.GOOD or (latest.sent < BURST_PINGS and not latest.is_good):
            self._bursts = 0
        elif latest.sent == BURST_PINGS:
            self._bursts += 1

    def _judge(self) -> PathState:
        recent = [*self._rounds][-CONCLUSIVE_ROUNDS:]
        if all(echo_round.is_good for echo_round in recent):
            is_enough = len(recent) == CONCLUSIVE_ROUNDS or recent[-1].sent == BURST_PINGS
            return PathState.GOOD if is_enough else PathState.UNSURE
        if len(recent) < CONCLUSIVE_ROUNDS:
            return PathState.UNSURE
        if not any(echo_round.large_s or echo_round.small_s for echo_round in recent):
            return PathState.SILENT
        if all(echo_round.small_s and not echo_round.large_s for echo_round in recent):
            return PathState.SMALL_ONLY
        if all(SLOW_ROUND_TRIP_S < echo_round.fastest_s < math.inf for echo_round in recent):
            return PathState.SLOW

        # A machine that stops or starts is silent for whole rounds, so those do not count as loss.
        answered_rounds = [
            echo_round for echo_round in self._rounds if echo_round.fastest_s < math.inf
        ]
        losses = [echo_round.lost for echo_round in answered_rounds if echo_round.lost]
        sent = sum(2 * echo_round.sent for echo_round in answered_rounds)
        is_lossy = len(losses) >= CONCLUSIVE_ROUNDS and sum(losses) >= LOSS_MIN * sent
        return PathState.LOSSY if is_lossy else PathState.UNSURE

    @property
    def needs_burst(self) -> bool:
        """Whether the next round should have `BURST_PINGS` pings of each size."""
        if not self._rounds:
            return True
        if self._bursts >= BURSTS_MAX:
            return False
        # A path that has never worked, or that stays completely silent, gets only single pings.
        is_dead = self.state is PathState.SILENT and self._rounds[-1].fastest_s == math.inf
        return self.has_worked and not is_dead and self.state is not PathState.GOOD
