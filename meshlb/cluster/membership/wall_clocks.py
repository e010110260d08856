"""Measures how far the wall clocks of other members differ from this node's.

The cluster keeps a shared clock of its own, so a wrong wall clock matters elsewhere: certificates
seem expired or not yet valid, and tokens and logs are affected. A time that another member has read
from its wall clock is corrected by the measured offset before it is compared.

Spec: protocol/spec/broadcast.md, B23.
"""

import math
from collections.abc import Callable, Sequence
from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.model import NodeName
from meshlb.net import alarms
from meshlb.wire.topics import Topic

WALL_CLOCK: Final = Topic("wall-clock", float, in_lockdown=True)
"""A member's wall-clock time; it passes even while stolen secrets are being replaced."""

ANNOUNCE_EVERY_S: Final = 10.0

SAMPLES_MAX: Final = 6
"""The number of recent offset samples that are kept for each member.

A delayed message makes the sender's clock seem to be behind, so the greatest sample is the most
accurate.
"""

CLOCK_JUMP_S: Final = 10.0
"""A change of the offset that is taken for a jump of a clock, and not for a delayed message."""


class WallClocks:
    """The differences between this node's wall clock and those of other members."""

    def __init__(self, mesh: Mesh, wall_s: Callable[[], float]) -> None:
        """Store the dependencies; `wall_s` reads the wall clock of this node."""
        self._mesh = mesh
        self._wall_s = wall_s
        self._offset_samples = Reports[Sequence[float]](
            mesh, WALL_CLOCK, self._receive, Until.GONE, on_reconnected=self._on_reconnected
        )
        """The samples of how far each member's clock is ahead, newest first."""

    def _on_reconnected(self, member: NodeName) -> None:
        """Start over with a member that has reconnected, and send it this node's time at once."""
        self._offset_samples.forget(member)
        self._mesh.best_effort.post(WALL_CLOCK, self._wall_s(), to=member)

    def ahead_s(self, member: NodeName) -> float | None:
        """Return how far a member's clock is ahead of this node's; None if it is unknown."""
        samples = self._offset_samples.latest().get(member)
        return None if samples is None else max(samples)

    def has_member_behind(self) -> bool:
        """Return whether a member's clock is further behind than a delay would explain."""
        return any(
            max(samples) < -CLOCK_JUMP_S for samples in self._offset_samples.latest().values()
        )

    def _receive(self, sender: NodeName, peer_time_s: float) -> None:
        ahead_s = peer_time_s - self._wall_s()
        if math.isfinite(ahead_s):
            previous, *earlier = self._offset_samples.latest().get(sender) or (ahead_s,)
            # Drop samples from before a backward jump of the sender's clock. It takes two messages
            # to show such a jump, as one may just have been delayed.
            valid = [sample for sample in earlier if sample < max(ahead_s, previous) + CLOCK_JUMP_S]
            self._offset_samples.store(sender, (ahead_s, previous, *valid)[:SAMPLES_MAX])

    async def run(self) -> None:
        """Broadcast the wall clock until cancelled."""
        await alarms.repeat(self._announce)

    def _announce(self) -> float:
        self._mesh.best_effort.post(WALL_CLOCK, self._wall_s())
        return ANNOUNCE_EVERY_S
