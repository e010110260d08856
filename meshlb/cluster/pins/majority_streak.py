"""Tracks for how long this node's stick table has been the majority's, and each peer's.

A *streak* is a period in which a table was in sync and in the majority, so that it got every agreed
pin and every deletion. Only such a table shows that a missing pin was deleted; see `absence`.
A streak belongs to the table, not to the process: a node that pulls a peer's table continues that
peer's streak, so a rolling restart does not end it. A stop of the whole cluster does. So does a
brief pause after which a member stays away, because that member may have made pins in the pause.

All times are table time, the clock by which pins expire.

Spec: protocol/spec/replication.md, A4 and A6.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.pins.log import PEERS_MAX
from meshlb.core.pins.pin import MS_PER_S
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.topics import Topic

PAUSE_S_MAX: Final = 60.0
"""The longest time without the majority that does not end a streak, as when a voter restarts."""

PAUSE_S_MIN: Final = 2.0
"""The time between two calls of `note_majority` above which the streak has had a pause."""

LASTING_MS_AGO_MAX: Final = 1_000
"""How long ago a streak that still lasts may have been extended, when its member reports it."""

REPORT_WAIT_S_MAX: Final = 5.0
"""How long a node that comes back waits for the report on a new stream, before it does without."""


class StreakReport(NamedTuple):
    """The latest streak of the sender's table."""

    began_ms_ago: int
    ended_ms_ago: int
    has_met_receiver: bool
    """Whether the sender has seen the receiver in sync during the streak, which still lasts."""


NO_STREAK: Final = StreakReport(2**48, 2**48, has_met_receiver=False)
"""The report of a table that has never been in the majority: it is older than any other."""

STREAK: Final = Topic("majority-streak", StreakReport, in_lockdown=True)


@dataclass(frozen=True, slots=True)
class Streak:
    """A period in which a table was in sync and in the majority."""

    began_at: float
    ended_at: float
    """The last time at which the table is known to have been in the majority."""

    @property
    def is_from_disk(self) -> bool:
        """Whether this is only the last contact of a table that its node has loaded at a start."""
        return self.began_at == self.ended_at


class MajorityStreaks:
    """The latest streak of this node's table, and those of the connected peers."""

    def __init__(self) -> None:
        self._began_at: float | None = None
        """When this table's latest streak began; None if it has had none."""
        self._ended_at = 0.0
        self._is_from_disk = False
        """Whether nothing shows what the majority has done since the end of the latest streak."""
        self._met: dict[NodeName, float] = {}
        """The members that were in sync during this streak, each with the last such time."""
        self._peers: dict[NodeName, tuple[Streak, StreakReport]] = {}
        """The streak of each peer, and the report that has told of it."""
        self._awaited_until: dict[NodeName, float] = {}
        """The peers whose first report on their stream is due, and until when to wait for it."""

    # This node ---------------------------------------------------------------------------

    def note_majority(self, now: float, in_sync: Sequence[NodeName]) -> bool:
        """Note that this node is in the majority with the members `in_sync`, and in sync itself.

        Call this every second. A process that has stood still was not there to see anything,
        so a long pause between two calls ends the streak too.

        Returns:
            Whether a new streak begins.
        """
        pause_s = now - self._ended_at
        is_new = self._began_at is None or self._is_from_disk or pause_s > PAUSE_S_MAX
        if not is_new and pause_s > PAUSE_S_MIN and self._misses_member(in_sync):
            return False  # The pause lasts until that member is back with its pins.
        if is_new:
            self._began_at = now
            self._met.clear()
        self._ended_at = now
        self._is_from_disk = False
        for name in in_sync:
            keep_newest(self._met, name, now, PEERS_MAX)
        return is_new

    def _misses_member(self, in_sync: Sequence[NodeName]) -> bool:
        """Return whether `in_sync` lacks a member that was in sync shortly before the pause."""
        # A node that is cut off may consider a member dead before it loses the majority.
        recently = self._ended_at - PAUSE_S_MAX
        return any(name not in in_sync for name, met_at in self._met.items() if met_at > recently)

    def adopt(self, streak: Streak) -> None:
        """Continue the streak of a table that this node has loaded or pulled, if it is later."""
        if self._began_at is None or streak.ended_at > self._ended_at:
            self._began_at = streak.began_at
            self._ended_at = streak.ended_at
            self._is_from_disk = streak.is_from_disk

    def has_met(self, peer: NodeName, now: float) -> bool:
        """Return whether the streak still lasts, and this process has seen `peer` in sync in it."""
        return peer in self._met and now <= self._ended_at + PAUSE_S_MAX

    def report_for(self, peer: NodeName, now: float) -> StreakReport:
        """Return what to tell `peer`."""
        if self._began_at is None:
            return NO_STREAK
        return StreakReport(
            round((now - self._began_at) * MS_PER_S),
            round((now - self._ended_at) * MS_PER_S),
            self.has_met(peer, now),
        )

    # Peers -------------------------------------------------------------------------------

    def expect(self, peer: NodeName, now: float) -> None:
        """Note that `peer` has a new stream, on which it is about to report."""
        keep_newest(self._awaited_until, peer, now + REPORT_WAIT_S_MAX, PEERS_MAX)

    def awaits_report(self, now: float) -> bool:
        """Return whether a report that `expect` has announced is still worth waiting for."""
        return any(now < until for until in self._awaited_until.values())

    def receive(self, peer: NodeName, report: StreakReport, now: float) -> None:
        """Keep the report of `peer` until its stream closes."""
        self._awaited_until.pop(peer, None)
        if not 0 <= report.ended_ms_ago <= report.began_ms_ago:
            raise ValueError("a streak must begin before it ends, and end before now")
        streak = Streak(now - report.began_ms_ago / MS_PER_S, now - report.ended_ms_ago / MS_PER_S)
        keep_newest(self._peers, peer, (streak, report), PEERS_MAX)

    def forget(self, peer: NodeName) -> None:
        """Forget the report of `peer`, as its stream has closed."""
        self._peers.pop(peer, None)
        self._awaited_until.pop(peer, None)

    @property
    def reporting_peers(self) -> Iterable[NodeName]:
        """The peers that have reported a streak."""
        return self._peers.keys()

    def of_peer(self, peer: NodeName) -> Streak | None:
        """Return the streak of `peer`; None if it has reported none."""
        return self._peers[peer][0] if peer in self._peers else None

    def was_met_by(self, peer: NodeName) -> bool:
        """Return whether `peer` has seen this node in sync during its streak."""
        return peer in self._peers and self._peers[peer][1].has_met_receiver

    def still_lasts_at(self, peer: NodeName) -> bool:
        """Return whether `peer` was still in the majority when it reported its streak."""
        return peer in self._peers and self._peers[peer][1].ended_ms_ago <= LASTING_MS_AGO_MAX
