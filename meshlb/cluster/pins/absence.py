"""Decides what a starting node may conclude from a peer's table about the pins on its own disk.

Suppose this node was off for a day, and has a pin that the peer lacks. Either the pin was deleted,
and its tombstone is gone by now; or the peer has never had it, because the peer was off for even
longer or has lost its disk. Only the peer's streak (see `majority_streak`) tells the two apart. If
the peer's table has been the majority's ever since this node went away, it *covers* the absence: it
once held all that this node holds. In any other case this node keeps its pins, and tells them to
the others.

All times are table time, the clock by which pins expire.

Spec: protocol/spec/replication.md, R21 and "Coming back".
"""

import math
from typing import Final

from meshlb.cluster.pins.majority_streak import PAUSE_S_MIN, MajorityStreaks, Streak
from meshlb.core.pins.pin import DRIFT_MS_MAX, MS_PER_S, TOMBSTONE_GRACE_S, Pin
from meshlb.model import NodeName
from meshlb.wire.messages import Rank

AWAY_S_MAX: Final = 60.0
"""How long a node may be away and still catch up by comparing tables. After a longer absence it
pulls a whole table, because a comparison does not show how long pins live. After a short absence,
the peers that have run on still know that.
"""


class Absence:
    """The time for which this node was away before this start; it ends once the node is in sync.

    Attributes:
        streaks: the streaks of this node's table and of its peers.
    """

    def __init__(self) -> None:
        """Start as a node that has never been in the majority."""
        self.streaks = MajorityStreaks()
        self._last_contact: float | None = None
        """When this node was last in the majority; None if it never was, or is back."""
        self._started_at = 0.0
        self._away_s = math.inf
        """The length of the absence; infinity if that is unknown."""
        self._has_served_in_minority = False

    def begin(
        self, last_contact: float | None, now: float, *, has_served_in_minority: bool = False
    ) -> None:
        """Note what the disk says of the time before this start.

        Args:
            last_contact: when this node was last in the majority; None if it never was.
            has_served_in_minority: whether it has served clients without the majority since.
        """
        self._last_contact = last_contact
        self._started_at = now
        self._has_served_in_minority = has_served_in_minority
        # A wall clock that has gone back may hide any absence.
        if last_contact is not None and now - last_contact >= -AWAY_S_MAX:
            self._away_s = now - last_contact
            self.streaks.adopt(Streak(min(last_contact, now), min(last_contact, now)))

    def end(self) -> None:
        """Note that this node's table is the cluster's again, so that nothing more is dropped."""
        self._last_contact = None

    @property
    def is_open(self) -> bool:
        """Whether this node has come back with a table, and is not in sync yet."""
        return self._last_contact is not None

    @property
    def has_outlasted_tombstones(self) -> bool:
        """Whether this table may still hold deleted pins whose tombstones are gone."""
        return self.is_open and self._away_s > TOMBSTONE_GRACE_S

    def awaits_report(self, now: float) -> bool:
        """Return whether it is too early to choose whose table to fetch, and how to treat it."""
        return self.is_open and self.streaks.awaits_report(now)

    def is_covered_by(self, peer: NodeName) -> bool:
        """Return whether the table of `peer` has held all that this node has on its disk."""
        streak = self.streaks.of_peer(peer)
        # The majority knows nothing of uses in a minority, and has let those pins expire.
        if streak is None or self._last_contact is None or self._has_served_in_minority:
            return False
        if self._away_s == math.inf:  # The last contact cannot be compared with the streak.
            return self.streaks.was_met_by(peer)
        # A machine that was paused has not counted that time, so its streak seems to have ended
        # only just now, when it found the others gone. Hence a streak that has ended shows nothing.
        return self.streaks.still_lasts_at(peer) and streak.began_at <= self._last_contact

    def may_differ_in_lifetimes(self, peer: NodeName) -> bool:
        """Return whether this table or that of `peer` may have uses of pins that nobody replays.

        Uses are replayed only from logs, which a restart loses. So that is the case unless the
        table of `peer` has been in a running node ever since this node left the majority.
        """
        if self._away_s > AWAY_S_MAX or self._has_served_in_minority:
            return True
        streak = self.streaks.of_peer(peer)
        if streak is None or self._last_contact is None:
            return False
        return streak.is_from_disk or not (
            streak.began_at - PAUSE_S_MIN <= self._last_contact <= streak.ended_at + AWAY_S_MAX
        )

    @property
    def withholds_table(self) -> bool:
        """Whether this node has yet to ask a peer that can show which pins were deleted."""
        return self.has_outlasted_tombstones and any(
            map(self.is_covered_by, self.streaks.reporting_peers)
        )

    def predates_return(self, pin: Pin, now: float) -> bool:
        """Return whether `pin` is from before the absence, so that others may have deleted it.

        A fast clock may have given an old pin a later stamp. So a pin that a quorum has agreed on
        is also old if its stamp lies in the future, or in the absence, when this node had no
        quorum.
        """
        if self._last_contact is None:
            return False
        # Allow for pins that peers with slow clocks have stamped since this start.
        back_since_ms = self._started_at * MS_PER_S - DRIFT_MS_MAX
        is_made_since_return = back_since_ms <= pin.stamp_ms <= now * MS_PER_S + DRIFT_MS_MAX
        return pin.stamp_ms <= self._last_contact * MS_PER_S or (
            pin.rank is Rank.QUORATE and not is_made_since_return
        )
