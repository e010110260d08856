"""Spares distant voters the requests for which the nearest majority is enough.

Those are a read (Look), and the Prepare for a new key. `proposer` asks the others too if the first
ones are late or disagree.
"""

import math
from collections.abc import Container, Iterable, Sequence
from typing import Final

from meshlb.core.consensus.state import (
    LocalMember,
)
from meshlb.model import NodeName

SLOW_LOOK_S: Final = 0.002
"""After a read that took longer than this, another one asks all voters, to find nearer ones."""

LOOK_AT_ALL_EVERY_S: Final = 1.0
"""The least time between two reads that ask all voters, since all may be far away or busy."""

PREPARE_AT_ALL_FOR_S: Final = 1.0
"""How long Prepares for new keys go to all voters, once the usually quickest ones were late."""


class NearestVoters:
    """Learns which voters answer first, and chooses the few that a request goes to first."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self.reachable: list[NodeName] = []
        """The other voters that can be reached, the nearest first; a read asks the first ones."""
        self._was_look_slow = False
        self._looked_at_all_at = -math.inf
        self._quickest_voters: Iterable[NodeName] = ()
        """The voters that accepted the latest value, in the order of their answers."""
        self.last_accept_took_s = 0.0
        """How long a majority took to accept the latest value."""
        self._prepares_all_until = -math.inf
        """Until when even the Prepare for a new key goes to all voters; see `PREPARE_AT_ALL_FOR_S`.
        """

    def set_reachable(self, reachable: list[NodeName]) -> None:
        """Take the other voters that are connected now."""
        member = self._member
        # If the same voters are reachable, keep the order that was measured.
        if set(reachable) != set(self.reachable):
            # Begin after this member's own name, so that not all members ask the same voter first.
            reachable.sort(key=lambda name: (name < member.name, name))
            self.reachable = reachable
        if member.unfit_members or member.abstainers:
            self.reachable = sorted(self.reachable, key=member.health_rank)

    def first_for_look(self, count: int, now: float) -> Sequence[NodeName]:
        """Return the `count` voters that a read asks first; empty if it is to ask all."""
        if self._was_look_slow and now >= self._looked_at_all_at + LOOK_AT_ALL_EVERY_S:
            self._looked_at_all_at = now
            return ()
        return self.reachable[:count] if count <= len(self.reachable) else ()

    def first_for_prepare(self, count: int, now: float) -> Sequence[NodeName]:
        """Return the `count` voters that the Prepare for a new key asks first; empty for all."""
        member = self._member
        if member.unfit_members or member.abstainers or now < self._prepares_all_until:
            return ()  # Some voters may be slow.
        quickest = [name for name in self._quickest_voters if name in self.reachable]
        return quickest[:count] if count <= len(quickest) else ()

    def on_look_answered(
        self, asked: Sequence[NodeName], answered: Container[NodeName], took_s: float
    ) -> None:
        """Learn from the first majority that has answered a Look; `asked` is empty for all."""
        self._was_look_slow = bool(asked) and took_s > SLOW_LOOK_S
        if not asked:  # All were asked, so those that have answered are the nearest.
            sick = self._member.unfit_members.union(self._member.abstainers)
            self.reachable.sort(key=lambda name: name in sick or name not in answered)

    def on_accepted(self, answered: Iterable[NodeName], took_s: float) -> None:
        """Note the majority that has accepted a value, in the order of its answers."""
        self._quickest_voters = answered
        self.last_accept_took_s = took_s

    def on_prepare_late(self, now: float) -> None:
        """Stop relying on the usually quickest voters for a while, because they are late."""
        self._prepares_all_until = now + PREPARE_AT_ALL_FOR_S

    def demote(self, silent: Sequence[NodeName]) -> None:
        """Make the next reads ask others before the `silent` voters."""
        others = [name for name in self.reachable if name not in silent]
        self.reachable = [*others, *silent]
