"""Tells all members since when and why each holds its floating addresses, for operators."""

from collections.abc import Callable, Mapping
from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.core.addresses.holder import (
    Acquired,
    Holder,
)
from meshlb.model import NodeName
from meshlb.wire.topics import Topic

ACQUIRED_TOPIC: Final = Topic("addresses-taken", dict[str, tuple[float, str]], in_lockdown=True)
"""The topic on which a member maps each address that it holds to (seconds since it acquired the
address, reason).
"""

REPORT_ACQUIRED_EVERY_S: Final = 10.0
"""How often a member repeats since when it has held its addresses, as other members may have
started meanwhile. Changes are sent at once."""


class HistoryReports:
    """Sends this member's history of addresses, and gives those of other members to `holder`."""

    def __init__(self, mesh: Mesh, holder: Holder, clock: Callable[[], float]) -> None:
        self._mesh = mesh
        self._holder = holder
        self._now = clock
        self._reported_history = dict[str, Acquired]()
        """What this member last reported on the topic `ACQUIRED_TOPIC`."""
        self._history_reported_at = 0.0

    def send_if_due(self) -> None:
        """Send since when and why this member holds its addresses, if others may not know."""
        now = self._now()
        history = dict(self._holder.history)
        if history != self._reported_history or (
            history and now >= self._history_reported_at + REPORT_ACQUIRED_EVERY_S
        ):
            self._reported_history = history
            self._history_reported_at = now
            # Send ages rather than times, because the members' clocks are unrelated.
            ages = {
                address: (now - acquired.since, acquired.why)
                for address, acquired in history.items()
            }
            self._mesh.best_effort.post(ACQUIRED_TOPIC, ages)

    def receive(self, sender: NodeName, ages: Mapping[str, tuple[float, str]]) -> None:
        """Handle a member's message on `ACQUIRED_TOPIC`."""
        now = self._now()
        history = {address: Acquired(now - age_s, why) for address, (age_s, why) in ages.items()}
        self._holder.on_peer_history(sender, history)
