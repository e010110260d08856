"""Decides whether this node is still in the majority, by a lease that the voters keep renewing.

SWIM's view is not enough: a node that was suspended for a minute still lists everybody as alive,
while the others have gone on without it. So this node pings the voters on their TCP streams, and
needs valid Acks from more than half, itself included if it votes. An Ack is valid for `lease_s`
from when its Ping was sent. So a node that was cut off, suspended or starved of CPU has lost the
majority by the time it continues, without being notified.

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

RENEWALS_PER_LEASE: Final = 4
"""How often the lease is renewed within its duration, because single Acks may be late."""

SILENT_AFTER_INTERVALS: Final = 1.5
"""After how many ping intervals a voter that has answered no newer ping counts as silent."""

STREAM_CLOSED_GRACE_S: Final = 0.5
"""How long an Ack stays valid after the stream to its voter has closed; most streams come back."""

VOTER_CHANGE_GRACE_S: Final = 0.5
"""How long the majority stays valid after a change of voters, as new ones have yet to answer."""


class Majority:
    """The lease that shows whether this node is in the majority of the voters.

    Attributes:
        voters: the members that have a vote; empty until the cluster has agreed on them.
        is_held: whether this node had the majority at the last ping, Ack or timer.
        next_ping_at: when the next round of pings is sent.
        awaited_voters: the voters that have not answered the latest round of pings.
    """

    def __init__(self, me: NodeName, outbox: Outbox, *, lease_s: float) -> None:
        """Start without voters; others must wait at least `lease_s` to act without this node."""
        self._me = me
        self._outbox = outbox
        self._sequence = itertools.count(FIRST_LEASE_SEQ)
        self._lease_s = lease_s
        self._proven_voters: frozenset[NodeName] = frozenset()
        self._ping_sent_at: dict[int, float] = {}
        """When each recent round of pings was sent, by its sequence number."""
        self._ack_valid_until: dict[NodeName, float] = {}
        """Until when each voter's last Ack is valid; this node's own vote does not expire."""
        self.next_ping_at = math.inf
        self._grace_until = -math.inf
        """Until when the majority of the previous voters is valid."""
        self._ends_at = -math.inf
        """The cached result of `ends_at`."""
        self.voters: frozenset[NodeName] = frozenset()
        self.is_held = False
        self.awaited_voters: list[NodeName] = []
        self._latest_seq = 0
        self._outdated_until = -math.inf
        """When the Acks for pings from before `disregard_earlier_acks` expire at the latest."""

    @property
    def quorum_size(self) -> int:
        """The number of voters that make a majority."""
        return majority_of(len(self.voters))

    @property
    def proven_voters(self) -> frozenset[NodeName]:
        """The voters that have shown that they still have the data that they vote with."""
        return self._proven_voters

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
            self._grace_until = (
                now + VOTER_CHANGE_GRACE_S
                if is_founder
                else min(self.ends_at(), now + VOTER_CHANGE_GRACE_S)
            )

        self.voters = frozenset(voters)
        self._proven_voters = frozenset(proven)
        self._ack_valid_until = {
            name: until for name, until in self._ack_valid_until.items() if name in self.voters
        }
        if self._me in self._proven_voters:
            self._ack_valid_until[self._me] = math.inf
        else:
            self._ack_valid_until.pop(self._me, None)
        self.ping_voters(now)

    def confirming_voters(self, now: float) -> set[NodeName]:
        """Return the voters whose Acks are still valid, including this node if it is a voter."""
        cutoff = max(now, self._outdated_until)
        return {name for name, until in self._ack_valid_until.items() if until > cutoff}

    def disregard_earlier_acks(self) -> None:
        """Make `confirming_voters` ignore the Acks for all pings that have been sent so far.

        This is for a node that leaves or rejoins the majority after a partial partition: only Acks
        for the pings that follow its announcement may make it quorate again.
        """
        self._outdated_until = max(self._ping_sent_at.values(), default=-math.inf) + self._lease_s

    def silent_voters(self, now: float) -> set[NodeName]:
        """Return the voters whose Ack is overdue, which is the first sign of a partition."""
        # A voter is silent unless it has answered a ping that was sent at this time or later.
        cutoff = now - SILENT_AFTER_INTERVALS * self._lease_s / RENEWALS_PER_LEASE
        other_voters = self._proven_voters & self.voters - {self._me}
        return {
            name
            for name in other_voters
            if self._ack_valid_until.get(name, -math.inf) < cutoff + self._lease_s
        }

    def unreachable_voters(self, now: float) -> list[NodeName]:
        """Return the other voters that have no stream, or whose last Ack has expired."""
        return [
            name
            for name in self.voters
            if (name not in self._outbox.streams and name != self._me)
            or (name in self._proven_voters and self._ack_valid_until.get(name, math.inf) <= now)
        ]

    def ends_at(self) -> float:
        """Return when the majority is lost if no voter answers any more."""
        expiries = sorted(self._ack_valid_until.values(), reverse=True)
        has_enough_acks = self.voters and len(expiries) >= self.quorum_size
        # The majority ends when the oldest Ack that it needs expires.
        return max(
            expiries[self.quorum_size - 1] if has_enough_acks else -math.inf, self._grace_until
        )

    def on_stream_closed(self, peer: NodeName, now: float) -> None:
        if peer in self._ack_valid_until:
            self._ack_valid_until[peer] = min(
                self._ack_valid_until[peer], now + STREAM_CLOSED_GRACE_S
            )
            self._ends_at = self.ends_at()

    def on_member_left(self, peer: NodeName) -> None:
        """Stop counting `peer`, which has left the cluster, and may soon stop."""
        self._proven_voters -= {peer}
        self._ack_valid_until.pop(peer, None)
        self._ends_at = self.ends_at()

    def on_ack(self, seq: int, peer: NodeName, now: float) -> bool:
        """Handle an Ack; return whether it answers one of the lease's pings."""
        sent_at = self._ping_sent_at.get(seq)
        if sent_at is None:
            return False
        if seq == self._latest_seq and peer in self.awaited_voters:
            self.awaited_voters.remove(peer)
        if peer in self._proven_voters:
            self._ack_valid_until[peer] = max(
                self._ack_valid_until.get(peer, -math.inf), sent_at + self._lease_s
            )
            self._update_is_held(now)
        return True

    def next_deadline(self) -> float:
        return (
            self._ends_at
            if self.is_held and self._ends_at < self.next_ping_at
            else self.next_ping_at
        )

    def handle_timer(self, now: float) -> None:
        """Send the next pings if they are due, and check whether enough Acks are still valid."""
        if now >= self.next_ping_at:
            self.ping_voters(now)
        else:
            self._update_is_held(now)

    def ping_voters(self, now: float) -> None:
        """Ping all other proven voters on their streams, to renew the lease."""
        self.awaited_voters = other_voters = sorted(self._proven_voters - {self._me})
        # The time is rounded to a multiple of the interval, so that periodic work shares one
        # wake-up.
        self.next_ping_at = (
            next_tick(now, self._lease_s / RENEWALS_PER_LEASE) if other_voters else math.inf
        )
        if other_voters:
            self._latest_seq = seq = next(self._sequence)
            # Remember the rounds of the last two leases.
            keep_newest(self._ping_sent_at, seq, now, 2 * RENEWALS_PER_LEASE)
            for voter in other_voters:
                self._outbox.send_on_stream(voter, Ping(seq, voter))
        self._update_is_held(now)

    def _update_is_held(self, now: float) -> None:
        self._ends_at = self.ends_at()
        self.is_held = self._ends_at > now
