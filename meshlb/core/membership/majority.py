"""Decides whether this node is still in the majority, by a lease that the voters keep renewing.

SWIM's view is not enough: a node that was suspended for a minute still lists everybody as alive,
while the others have gone on without it. So this node pings the voters (the members that count
towards a quorum) on their TCP streams, and needs valid Acks from more than half, itself included if
it votes. An Ack is valid for `lease_s` from when its Ping was sent. So a node that was cut off,
suspended or starved of CPU has lost the majority by the time it continues, without being notified.

A voter that knows a different list of voters reports that list on the same stream before it sends
its Ack. `Membership` combines this lease with the view, and decides whether the node is quorate.

Spec: protocol/spec/membership.md, "Majority".
"""

import itertools
import math
from collections.abc import Collection
from typing import Final

from meshlb.bounded import keep_newest
from meshlb.core.clock.ticks import next_tick
from meshlb.core.majorities import majority_of
from meshlb.core.membership.gossip import Outbox
from meshlb.model import NodeName
from meshlb.wire.messages import Ping

FIRST_LEASE_SEQ: Final = 1 << 31
"""The first sequence number of the lease's pings; probes count from 1, and never get this far.

So a peer can tell them from a probe that is repeated on the stream because its datagram was lost.
"""

RENEWALS: Final = 4
"""How often the lease is renewed within its duration, because single Acks may be late."""

UNANSWERED: Final = 1.5
"""After how many ping intervals a voter that has answered no newer ping counts as silent."""

PARTED_S: Final = 0.5
"""How long an Ack stays valid after the stream to its voter has closed; most streams come back."""

CHANGE_S: Final = 0.5
"""How long the majority stays valid after a change of voters, as new ones have yet to answer."""


class Majority:
    """The lease that shows whether this node is in the majority of the voters.

    Attributes:
        voters: the members that have a vote; empty until the cluster has agreed on them.
        is_held: whether this node had the majority at the last ping, Ack or timer.
        ask_at: when the next round of pings is sent.
        awaited: the voters that have not answered the latest round of pings.
    """

    def __init__(self, me: NodeName, outbox: Outbox, *, lease_s: float) -> None:
        """Start without voters; others must wait at least `lease_s` to act without this node."""
        self._me = me
        self._outbox = outbox
        self._sequence = itertools.count(FIRST_LEASE_SEQ)
        self._lease_s = lease_s
        self._proven: frozenset[NodeName] = frozenset()
        self._asked_at: dict[int, float] = {}
        """When each recent round of pings was sent, by its sequence number."""
        self._until: dict[NodeName, float] = {}
        """Until when each voter's last Ack is valid; this node's own vote does not expire."""
        self.ask_at = math.inf
        self._kept_until = -math.inf
        """Until when the majority of the previous voters is valid."""
        self._ends_at = -math.inf
        """The cached result of `ends_at`."""
        self.voters: frozenset[NodeName] = frozenset()
        self.is_held = False
        self.awaited: list[NodeName] = []
        self._latest = 0
        self._outdated_until = -math.inf
        """When the Acks for pings from before `disregard_answers` expire at the latest."""

    @property
    def needed(self) -> int:
        """The number of voters that make a majority."""
        return majority_of(len(self.voters))

    @property
    def proven(self) -> frozenset[NodeName]:
        """The voters that have shown that they still have the data that they vote with."""
        return self._proven

    def set_voters(
        self,
        voters: Collection[NodeName],
        proven: Collection[NodeName],
        now: float,
        *,
        is_founder: bool = False,
    ) -> None:
        """Set the members that vote from now on, and ping them.

        Args:
            proven: the voters that have reported the store id which the list of voters has for
                them. Only their Acks count: a member that has lost its store (its data on disk) has
                only the name in common with the voter.
            is_founder: whether these are the cluster's first voters, and this node was quorate
                when they were chosen.
        """
        # New voters have not answered yet, so the majority lasts through a short grace period.
        if self.voters != frozenset(voters) and (is_founder or self.is_held):
            self._kept_until = now + CHANGE_S if is_founder else min(self.ends_at(), now + CHANGE_S)

        self.voters = frozenset(voters)
        self._proven = frozenset(proven)
        self._until = {name: until for name, until in self._until.items() if name in self.voters}
        if self._me in self._proven:
            self._until[self._me] = math.inf
        else:
            self._until.pop(self._me, None)
        self.ask(now)

    def confirmed(self, now: float) -> set[NodeName]:
        """Return the voters whose Acks are still valid, including this node if it is a voter."""
        cutoff = max(now, self._outdated_until)
        return {name for name, until in self._until.items() if until > cutoff}

    def disregard_answers(self) -> None:
        """Make `confirmed` ignore the Acks for all pings that have been sent so far."""
        self._outdated_until = max(self._asked_at.values(), default=-math.inf) + self._lease_s

    def silent(self, now: float) -> set[NodeName]:
        """Return the voters whose Ack is overdue, which is the first sign of a partition."""
        # A voter is silent unless it has answered a ping that was sent at this time or later.
        cutoff = now - UNANSWERED * self._lease_s / RENEWALS
        other_voters = self._proven & self.voters - {self._me}
        return {
            name
            for name in other_voters
            if self._until.get(name, -math.inf) < cutoff + self._lease_s
        }

    def out_of_reach(self, now: float) -> list[NodeName]:
        """Return the other voters that have no stream, or whose last Ack has expired."""
        return [
            name
            for name in self.voters
            if (name not in self._outbox.streams and name != self._me)
            or (name in self._proven and self._until.get(name, math.inf) <= now)
        ]

    def ends_at(self) -> float:
        """Return when the majority is lost if no voter answers any more."""
        expiries = sorted(self._until.values(), reverse=True)
        has_enough_acks = self.voters and len(expiries) >= self.needed
        # The majority ends when the oldest Ack that it needs expires.
        return max(expiries[self.needed - 1] if has_enough_acks else -math.inf, self._kept_until)

    def stream_closed(self, peer: NodeName, now: float) -> None:
        if peer in self._until:
            self._until[peer] = min(self._until[peer], now + PARTED_S)
            self._ends_at = self.ends_at()

    def left(self, peer: NodeName) -> None:
        """Stop counting `peer`, which has left the cluster, and may soon stop."""
        self._proven -= {peer}
        self._until.pop(peer, None)
        self._ends_at = self.ends_at()

    def acked(self, seq: int, peer: NodeName, now: float) -> bool:
        """Handle an Ack; return whether it answers one of the lease's pings."""
        sent_at = self._asked_at.get(seq)
        if sent_at is None:
            return False
        if seq == self._latest and peer in self.awaited:
            self.awaited.remove(peer)
        if peer in self._proven:
            self._until[peer] = max(self._until.get(peer, -math.inf), sent_at + self._lease_s)
            self._update(now)
        return True

    def next_deadline(self) -> float:
        return self._ends_at if self.is_held and self._ends_at < self.ask_at else self.ask_at

    def handle_timer(self, now: float) -> None:
        """Send the next pings if they are due, and check whether enough Acks are still valid."""
        if now >= self.ask_at:
            self.ask(now)
        else:
            self._update(now)

    def ask(self, now: float) -> None:
        """Ping all other proven voters on their streams, to renew the lease."""
        self.awaited = other_voters = sorted(self._proven - {self._me})
        self.ask_at = next_tick(now, self._lease_s / RENEWALS) if other_voters else math.inf
        if other_voters:
            self._latest = seq = next(self._sequence)
            # Remember the rounds of the last two leases.
            keep_newest(self._asked_at, seq, now, 2 * RENEWALS)
            for voter in other_voters:
                self._outbox.stream(voter, Ping(seq, voter))
        self._update(now)

    def _update(self, now: float) -> None:
        self._ends_at = self.ends_at()
        self.is_held = self._ends_at > now
