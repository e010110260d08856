"""Decides when a member that lacks the majority begins to act as a minority.

A lost stream, a start and a pause of the process all look like a partition at first, so each has a
waiting time. A member that abstains, as when its disk fails, is connected but does not vote.
"""

from collections.abc import Callable
from typing import Final

from meshlb.core.consensus.acceptor import Acceptor
from meshlb.core.consensus.events import MembersChanged
from meshlb.core.consensus.state import (
    LocalMember,
)

MINORITY_AFTER_S: Final = 0.5
"""How long a member is without the majority before it acts as a minority."""

MINORITY_AT_START_S: Final = 4.0
"""Replaces `MINORITY_AFTER_S` after a start or a process pause, as streams take a moment to open.
"""

PAUSE_THRESHOLD_S: Final = 2.0
"""The gap between two calls of `is_in_minority` which shows that this member was not running."""

ABANDON_CLUSTER_AFTER_S: Final = 15.0
"""How long a member looks for its own cluster's majority before it would join another cluster.

The machines of a cluster may all be starting at the same time.
"""


class MajorityWatch:
    """Measures for how long this member has lacked the majority, or enough votes."""

    def __init__(
        self, member: LocalMember, acceptor: Acceptor, *, on_paused: Callable[[], None]
    ) -> None:
        """`on_paused` is called whenever this member finds that its process was not running."""
        self._member = member
        self._acceptor = acceptor
        self._on_paused = on_paused
        self._has_majority = False
        self._majority_checked_at = 0.0
        """When `is_in_minority` last ran."""
        self._no_majority_since: float | None = None
        """Since when this member has been without the majority; None while it has it."""
        self._has_had_majority = False
        """Whether it has had the majority since its start or its last pause."""
        self._majority_stale_until = 0.0
        """Until when `has_majority` may be stale, as it may date from before a process pause."""
        self.acts_as_minority = False
        """Whether this member has been without the majority for long enough to act as a minority.
        """
        self.has_abandoned_cluster = False
        """Whether this member was without the majority so long that it would join any cluster."""
        self._shortage_counts_at: float | None = None
        """When a shortage of non-abstaining voters starts to count; None if there is none."""
        self._shortage_delay_s = MINORITY_AT_START_S
        """How long such a shortage has to last before it counts."""

    def on_members_changed(self, members: MembersChanged) -> None:
        """Note whether this member has the majority, according to membership."""
        self._has_majority = members.has_majority

    def is_in_minority(self, now: float) -> bool:
        """Return whether this member has been without the majority for a while.

        This is called all the time; a long gap between two calls means that the process was paused.
        """
        if now > self._majority_checked_at + PAUSE_THRESHOLD_S:
            self.on_process_paused(now)
        self._majority_checked_at = now

        if self._has_majority:
            self._no_majority_since = None
            self._has_had_majority = now >= self._majority_stale_until
            self.acts_as_minority = self.has_abandoned_cluster = False
            return False

        if self._no_majority_since is None:
            self._no_majority_since = now
        self.has_abandoned_cluster = now >= self._no_majority_since + ABANDON_CLUSTER_AFTER_S
        wait_s = MINORITY_AFTER_S if self._has_had_majority else MINORITY_AT_START_S
        self.acts_as_minority = now >= self._no_majority_since + wait_s
        return self.acts_as_minority

    def is_short_of_votes(self, voting_peer_count: int, now: float) -> bool:
        """Return whether abstentions leave too few reachable voters for a majority."""
        member = self._member
        quorum = self._member.quorum
        votes = voting_peer_count
        if self._acceptor.is_voter and not member.abstains:
            votes += 1
        if votes >= quorum.majority:
            self._shortage_counts_at = None
            if now >= self._majority_stale_until:
                # Wait as long as after a lost stream: first the lease of the majority runs out, and
                # then `MINORITY_AFTER_S` passes.
                self._shortage_delay_s = 2 * MINORITY_AFTER_S
            return False

        if self._shortage_counts_at is None:
            self._shortage_counts_at = now + self._shortage_delay_s
        abstainer_count = len(member.abstainers.keys() & quorum.names)
        # If the abstentions alone rule out a majority, no absent voter is worth waiting for.
        is_certain = len(quorum.names) - abstainer_count < quorum.majority
        return bool(
            member.abstains or (abstainer_count and (is_certain or now >= self._shortage_counts_at))
        )

    def is_steady(self, now: float) -> bool:
        """Return whether this member has the majority and enough votes, and no wait is running."""
        if self._shortage_counts_at is not None:
            return False
        return self._has_majority and self._has_had_majority and not self.is_in_minority(now)

    def on_process_paused(self, now: float) -> None:
        """Reset the waiting times: this member was not running, and may have lost its streams."""
        self._no_majority_since = None
        self._has_had_majority = False
        self._on_paused()
        self._shortage_counts_at = None
        self._shortage_delay_s = MINORITY_AT_START_S
        if self._majority_checked_at:  # The first call after a start is no sign of a pause.
            self._majority_stale_until = now + MINORITY_AT_START_S
        self._majority_checked_at = now

    def postpone(self, for_s: float) -> None:
        """Wait `for_s` longer for the majority, because this member's own event loop has lagged."""
        if self._no_majority_since is not None and not self.acts_as_minority:
            self._no_majority_since += for_s
