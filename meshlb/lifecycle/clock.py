"""Chooses the zero of a node's monotonic clock, so that the nodes of a small cluster tick together.

At each tick, a member pings the voters. If the ticks of three members lie apart, each wakes six
times a second with cold processor caches. If they coincide, a member answers its peers while it is
awake for its own tick. The wall clock gives them a common phase without any message: NTP keeps it
within about a millisecond on a LAN, and corrects the rate of the monotonic clock along with it.

Only the cost depends on this. The wall clock is read once, so a step of it moves no timer.

Decision: docs/adr/0079-an-idle-node-sleeps.md.
"""

import random
import time
from typing import Final

import trio

from meshlb.config.schema.cluster import ClusterSettings
from meshlb.core.clock.ticks import TICK_S

ALIGNED_NODES_MAX: Final = 7
"""The longest `join` whose nodes tick together. The pings of a large cluster have to be spread:
all at once, they would delay a voter's clients for milliseconds."""

_OFFSET_TICKS: Final = range(20_000, 400_000)
"""The random part of the offset. As in trio, it exposes code that mixes this clock with another.
It also spreads work with longer periods over different ticks at different nodes."""


class AlignedClock(trio.abc.Clock):
    """A monotonic clock whose ticks coincide with those of the wall clock.

    Attributes:
        offset: by how many seconds it is ahead of the kernel's monotonic clock, as in trio's own.
    """

    def __init__(self) -> None:
        phase_s = (time.time() - time.perf_counter()) % TICK_S
        self.offset = phase_s + random.SystemRandom().choice(_OFFSET_TICKS) * TICK_S

    def start_clock(self) -> None:
        """Do nothing, as this clock always runs."""

    def current_time(self) -> float:
        """Return the time in seconds."""
        return self.offset + time.perf_counter()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until `deadline`."""
        return deadline - self.current_time()


def clock_for(cluster: ClusterSettings | None) -> AlignedClock | None:
    """Return an `AlignedClock` for a node that a short `join` lists; otherwise None, for trio's.

    A starting node does not know the size of its cluster, but only few nodes are in such a list.
    """
    if cluster is None or len(cluster.join) > ALIGNED_NODES_MAX:
        return None
    return AlignedClock() if (cluster.advertise or cluster.bind) in cluster.join else None
