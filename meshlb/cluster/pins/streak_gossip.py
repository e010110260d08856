"""Keeps the streak of this node's table up to date, and exchanges it with the peers.

`majority_streak` says what a streak is. A peer needs the report only while it starts, so it gets
one on each new stream, and one when this node's streak changes.

Spec: protocol/spec/replication.md, A4 and A6.
"""

from collections.abc import Callable

from meshlb.cluster.pins.majority_streak import STREAK, StreakReport
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.cluster.transport.broadcasts import BestEffortBroadcasts, Broadcasts
from meshlb.core.membership.membership import Membership
from meshlb.model import NodeName


class StreakGossip:
    """Connects `MajorityStreaks` to the view and to the peers."""

    def __init__(
        self,
        membership: Membership,
        pins: ReplicatedPins,
        broadcasts: Broadcasts,
        best_effort: BestEffortBroadcasts,
        *,
        on_report: Callable[[], None],
    ) -> None:
        """Call `on_report` after each report of a peer, for which the initial sync may wait."""
        self._on_report = on_report
        self._membership = membership
        self._replication = pins.replication
        self._streaks = pins.replication.absence.streaks
        self._now = pins.now
        self._best_effort = best_effort
        broadcasts.handle(STREAK, self._receive)
        best_effort.watch(opened=self._tell, closed=self._streaks.forget)

    def upkeep(self, now: float) -> None:
        """Extend the streak while this node is in sync and in the majority.

        `now` is the membership's time, not table time.
        """
        ownership = self._membership.ownership
        if not (ownership.quorate and self._membership.me.synced):
            return
        # After this process has stood still, its view may list members that have died meanwhile.
        unreachable = self._membership.unreachable_voters(now)
        in_sync = [name for name in ownership.owners if name not in unreachable]
        if self._streaks.note_majority(self._now(), in_sync):
            self._tell_all()

    def expect(self, peer: NodeName) -> None:
        """Note that a stream has opened to `peer`, which reports its streak."""
        self._streaks.expect(peer, self._now())

    def on_synced(self) -> None:
        """Continue the streaks of the tables that this node has pulled."""
        for peer in sorted(self._replication.pulled_from):
            if (streak := self._streaks.of_peer(peer)) is not None:
                self._streaks.adopt(streak)
        self._tell_all()

    def _receive(self, peer: NodeName, report: StreakReport) -> None:
        self._streaks.receive(peer, report, self._now())
        self._on_report()

    def _tell_all(self) -> None:
        for member in self._membership.members()[1:]:
            if member.is_live and not member.synced:
                self._tell(member.name)

    def _tell(self, peer: NodeName) -> None:
        self._best_effort.post(STREAK, self._streaks.report_for(peer, self._now()), to=peer)
