"""Read leases: the fast path by which the last writer of a value reads it without a round trip.

A sticky proxy brings a client back to the application that has its session, and so to the member
that wrote the session last. This member has the value, but cannot know whether another one has
written since. So the voters (the Paxos acceptors) grant it one lease on all values that it wrote
last. A ballot names its writer by the random id of the writer's database, its store id.

Suppose A wrote a key, and has leases from a majority: it answers reads from its own record. If B
wants to write the key, the promise of at least one voter mentions A's lease. B then waits until A
has promised too, or until the lease has run out (`LEASE_S`).

`GrantedLeases` is the voter's side, `ReadLeases` the reader's. A stream is the connection to a
peer.

Spec: protocol/spec/values.md, "Leases".
"""

import math
from collections import OrderedDict
from collections.abc import Collection, Sequence
from typing import Final

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.state import OUTDATED, LocalMember
from meshlb.core.consensus.value import Ballot, Record
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.values import LeaseAsk, ValueKey

LEASE_S: Final = 0.5
"""How long a voter makes other writers wait for a lease holder that does not answer."""

SAFETY_FACTOR: Final = 0.9
"""The fraction of `LEASE_S` for which the holder relies on its lease, since its clock may be
slower."""

RENEW_AFTER_S: Final = 0.2
"""The age from which a lease is renewed. Only a read renews it, so there are never more renewals
than reads.
"""

ASK_ALL_FOR_S: Final = 5.0
"""How long all voters are asked for leases, once the nearest ones have been slower than others."""

LEASED_KEYS_MAX: Final = 65_536
"""The most values that this member serves from leases; other reads go to the voters."""


class GrantedLeases:
    """The leases that this member has granted as a voter; it remembers only when they end."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._expires_at: dict[int, float] = {}
        """When each lease ends, by the store id of its holder."""
        self._unknown_leases_until = -math.inf
        """Until when there may be leases that this member does not know of.

        It may have granted them before it was restarted, or other voters may have granted them.
        """

    def on_peer_connected(self, now: float) -> None:
        """On the first connection, assume that leases from before a restart are still in force."""
        if self._unknown_leases_until == -math.inf:
            self._unknown_leases_until = now + LEASE_S

    def on_voters_changed(self, now: float) -> None:
        """Forget the granted leases, and assume for a while that any member may hold one."""
        self._expires_at.clear()
        self._unknown_leases_until = now + LEASE_S

    def grant(self, store: int, now: float) -> bool:
        """Grant the member with the id `store` a lease on its own writes, or return False.

        No lease is granted while the voters decide on the next list of voters, because others might
        already write under that list. Nor is one granted to a voter that is marked as `OUTDATED`,
        because it was away until tombstones were no longer kept for it. The mark changes its id in
        the list but not in its ballots, so writers would not wait for its lease.
        """
        state = self._member.state
        # `following` and `founding` are the Paxos records in which a next list is decided.
        if store & OUTDATED or state.following.accepted != ZERO or state.founding.accepted != ZERO:
            return False
        if state.is_ahead:  # Its partner may not know yet that it has missed changes; see `pair`.
            return False
        self._expires_at[store] = now + LEASE_S
        return True

    def has_granted(self, store: int) -> bool:
        """Return whether the member with the id `store` has got a lease, even an expired one."""
        return store in self._expires_at

    def left_s(self, accepted: Ballot, now: float) -> float:
        """Return how long the writer of the ballot `accepted` may still read that value locally."""
        if accepted == ZERO:
            return 0.0
        until = max(self._expires_at.get(accepted.proposer, now), self._unknown_leases_until)
        return max(0.0, until - now)


@dataclass(slots=True)
class _Lease:
    """A voter's lease, over all its renewals; it ends with the stream on which it was granted."""

    expires_at: float = -math.inf


class ReadLeases:
    """The leases that this member holds, and the values that it may serve from them."""

    def __init__(self, member: LocalMember, granted_leases: GrantedLeases) -> None:
        """Start without leases; this member grants itself one through `granted_leases`."""
        self._member = member
        self._granted_leases = granted_leases
        self._store_id = member.state.store
        self._leases: dict[NodeName, _Lease] = {}
        """The lease from each other voter that has granted one on its current stream."""
        self._own_lease_expires_at = -math.inf
        """When the lease ends that this member has granted to itself."""
        self._leased_keys: OrderedDict[bytes, tuple[Ballot, tuple[_Lease, ...]]] = OrderedDict()
        """The keys that may be read locally, each with the ballot of its value and the leases that
        keep others from writing it.
        """
        self._last_request = 0
        """The number of the latest request for leases."""
        self._requested_at = self._asks_all_until = -math.inf
        self._nearest: Sequence[NodeName] = ()
        """The nearest voters at the last renewal; just enough for a majority with this member."""
        self._silent: set[NodeName] = set()
        """The voters in `_nearest` that have not answered the last renewal."""
        self.due_at = math.inf
        """When to call `renew`; infinite until a read has used a lease that is due for renewal."""

    # Values ------------------------------------------------------------------------------

    def add_key(
        self, key: ValueKey, record: Record, voters: Collection[NodeName], now: float
    ) -> None:
        """Allow local reads of `record`, if enough of `voters` have granted a lease.

        The `voters` are a majority that has the record, and has promised no later attempt. Those
        that have not granted a lease before do not count, because they do not notify this member
        when they take part in somebody else's attempt. This member's own record is checked at each
        read.
        """
        accepted = record.accepted
        # A lease covers only this member's own writes, and none made in a minority (with a stamp).
        if accepted.proposer != self._store_id or accepted.stamp or record.value is None:
            return
        for name in self._nearest:
            if name not in voters:  # Another voter has answered faster.
                self._asks_all_until = now + ASK_ALL_FOR_S
        leases = tuple([self._leases[name] for name in voters if name in self._leases])
        if len(leases) + 1 >= self._member.quorum.majority:  # Including this member.
            self._leased_keys[key] = accepted, leases
            if len(self._leased_keys) > LEASED_KEYS_MAX:
                self._leased_keys.popitem(last=False)

    def may_add(self, record: Record) -> bool:
        """Return whether this member has written `record`, and has ever asked for leases."""
        return record.accepted.proposer == self._store_id and self._requested_at > -math.inf

    def drop_key(self, key: ValueKey) -> None:
        """Stop serving `key`, because a member is about to write it."""
        self._leased_keys.pop(key, None)

    def leased_ballot(self, key: bytes, now: float) -> Ballot | None:
        """Return the ballot of the last write of `key`, or None if no lease guarantees that."""
        entry = self._leased_keys.get(key)
        if entry is None or self._own_lease_expires_at <= now:
            return None
        accepted, leases = entry
        votes = 1  # This member's own lease.
        for lease in leases:
            votes += lease.expires_at > now
        if votes < self._member.quorum.majority:
            return None
        if now >= self._requested_at + RENEW_AFTER_S:
            self.due_at = now
        return accepted

    # Leases ------------------------------------------------------------------------------

    def on_peer_connected(self, peer: NodeName) -> None:
        """Drop the lease from `peer`, which may have ended it on the previous stream."""
        if peer in self._leases:
            self._leases.pop(peer).expires_at = -math.inf

    def clear(self) -> None:
        """Drop everything that was leased to this member."""
        self._store_id = self._member.state.store
        self._leased_keys.clear()
        self._leases.clear()
        self._last_request += 1  # Ignore leases that are still on their way.
        self._requested_at = self._own_lease_expires_at = -math.inf
        self._nearest, self._silent, self.due_at = (), set(), math.inf

    def request_if_useful(
        self, known: Record, reachable_voters: list[NodeName], now: float
    ) -> None:
        """Ask for leases if they could make the next read of the record `known` a local one."""
        if (
            known.accepted.proposer == self._store_id
            and now >= self._requested_at + RENEW_AFTER_S
            # A member that may be slow takes no lease, since other writers would wait for it.
            and self._member.name not in self._member.unfit_members
            # An outdated voter would get no lease.
            and self._store_id in self._member.quorum.names_by_store
        ):
            self.renew(reachable_voters, now)

    def renew(self, reachable_voters: list[NodeName], now: float) -> None:
        """Ask the nearest voters for leases, or all voters if the nearest have lately been slow.

        `reachable_voters` is ordered with the nearest first. A more distant voter is asked until it
        has granted a first lease, so that its votes can back local reads too.
        """
        quorum = self._member.quorum
        if self._silent:
            # Move the voters that did not answer to the end of the caller's list, so that reads
            # avoid them too. A voter whose disk hangs would still answer reads, but grant no lease.
            self._asks_all_until = now + ASK_ALL_FOR_S
            # These have said that they may be slow, or have stopped voting.
            sick_members = self._member.unfit_members.union(self._member.abstainers)
            reachable_voters.sort(key=lambda name: (name in sick_members, name in self._silent))
        self._nearest = reachable_voters[: quorum.majority - 1]
        self._silent = set(self._nearest)

        self._last_request += 1
        self._requested_at = now
        self.due_at = math.inf
        message = LeaseAsk(self._last_request, quorum.list_number)
        for name in reachable_voters:
            if name in self._nearest or name not in self._leases or now < self._asks_all_until:
                self._member.send(name, message, before_commit=True)
        if self._granted_leases.grant(self._store_id, now):
            self._own_lease_expires_at = now + LEASE_S * SAFETY_FACTOR

    def on_granted(self, voter: NodeName, request: int) -> bool:
        """Store a lease from `voter`; return whether it is the first one on the current stream.

        The lease counts from the time at which it was requested.
        """
        if request != self._last_request:
            return False
        self._silent.discard(voter)
        is_first = voter not in self._leases
        if is_first:
            self._leases[voter] = _Lease()
        self._leases[voter].expires_at = self._requested_at + LEASE_S * SAFETY_FACTOR
        return is_first
