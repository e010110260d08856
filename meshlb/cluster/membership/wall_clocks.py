"""How far the wall clocks of other members differ from this node's.

Members use a shared clock, so a wrong wall clock has other effects: on certificates that seem
expired or not yet valid, on tokens and logs. A time that another member has read from its wall
clock is corrected by this difference before it is compared.

Spec: protocol/spec/broadcast.md, B23.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.model import NodeName
from meshlb.wire.topics import Topic

WALL_CLOCK: Final = Topic("wall-clock", float, in_lockdown=True)

ANNOUNCE_EVERY_S: Final = 10.0

KEPT: Final = 6
"""The number of latest differences kept for each member: messages are delayed, and the fastest one
is the most accurate."""

STEP_S: Final = 10.0
"""A change of the difference that is taken for a step of a clock, and not for a delay."""


class WallClocks:
    """The differences between this node's wall clock and those of other members."""

    def __init__(self, mesh: Mesh, wall_s: Callable[[], float]) -> None:
        """Store the dependencies; `wall_s` reads the wall clock of this node."""
        self._mesh = mesh
        self._wall_s = wall_s
        self._ahead_s = Reports[Sequence[float]](
            mesh, WALL_CLOCK, self._receive, Until.GONE, greet=self._greet
        )

    def _greet(self, member: NodeName) -> None:
        self._ahead_s.forget(member)
        self._mesh.best_effort.post(WALL_CLOCK, self._wall_s(), to=member)

    def ahead_s(self, member: NodeName) -> float | None:
        """Return how far a member's clock is ahead of this node's; None if it is unknown."""
        known = self._ahead_s.latest().get(member)
        return None if known is None else max(known)

    def has_slower_member(self) -> bool:
        """Return whether a member's clock is further behind than a delay would explain."""
        return any(max(known) < -STEP_S for known in self._ahead_s.latest().values())

    def _receive(self, sender: NodeName, shown_s: float) -> None:
        ahead_s = shown_s - self._wall_s()
        if math.isfinite(ahead_s):
            last, *earlier = self._ahead_s.latest().get(sender) or (ahead_s,)
            # It takes two reports to show a step, as one may have been delayed.
            valid = [each for each in earlier if each < max(ahead_s, last) + STEP_S]
            self._ahead_s.keep(sender, (ahead_s, last, *valid)[:KEPT])

    async def run(self) -> None:
        """Broadcast the wall clock until cancelled."""
        while True:
            self._mesh.best_effort.post(WALL_CLOCK, self._wall_s())
            await trio.sleep(ANNOUNCE_EVERY_S)
