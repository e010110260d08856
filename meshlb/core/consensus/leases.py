"""Read leases: the fast path by which the last writer of a value reads it without a round trip.

A sticky proxy brings a client back to the application that has its session, and so to the member
that wrote the session last. This member has the value, but cannot know whether another one has
written since. So voters grant it a *lease* on all values that it wrote last.

Suppose A wrote a key, and has leases from a majority: it answers reads from its own record. If B
wants to write the key, the promise of at least one voter mentions A's lease. B then waits until A
has promised too, or until the lease has run out (`LEASE_S`).

`GrantedLeases` is the voter's side, `ReadLeases` the reader's. For the difference from other
leases, see docs/architecture.md, "Leases".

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

SURE_PART: Final = 0.9
"""The fraction of `LEASE_S` for which the holder relies on its lease, since its clock may be
slower."""

RENEW_S: Final = 0.2
"""The age of a lease from which a read renews it. So there are never more renewals than reads."""

ASKS_ALL_S: Final = 5.0
"""How long all voters are asked for leases, once the nearest ones have been slower than others."""

HELD_MAX: Final = 65_536
"""The most values that this member serves from leases; other reads go to the voters."""


class GrantedLeases:
    """The leases that this member has granted as a voter; it remembers only when they end."""

    def __init__(self, member: LocalMember) -> None:
        self._member = member
        self._until: dict[int, float] = {}
        """When each lease ends, by the store of its holder."""
        self._unknown_until = -math.inf
        """Until when there may be leases that this member does not know of.

        It may have granted them before it was restarted, or other voters may have granted them.
        """

    def connected(self, now: float) -> None:
        if self._unknown_until == -math.inf:
            self._unknown_until = now + LEASE_S

    def voters_changed(self, now: float) -> None:
        self._until.clear()
        self._unknown_until = now + LEASE_S

    def grant(self, store: int, now: float) -> bool:
        """Grant the member with `store` a lease on the values it wrote last, or return False.

        No lease is granted while the voters decide on the next list, because others might write
        under that list. Nor is one granted to an outdated voter, whose ballots name another store
        than the list does, so that writers would not wait for its lease.
        """
        state = self._member.state
        if store & OUTDATED or state.following.accepted != ZERO or state.founding.accepted != ZERO:
            return False
        self._until[store] = now + LEASE_S
        return True

    def has_granted(self, store: int) -> bool:
        """Return whether the member with `store` may rely on a lease from this one."""
        return store in self._until

    def left_s(self, accepted: Ballot, now: float) -> float:
        """Return how long the member that made the attempt `accepted` may serve its value."""
        if accepted == ZERO:
            return 0.0
        until = max(self._until.get(accepted.proposer, now), self._unknown_until)
        return max(0.0, until - now)


@dataclass(slots=True)
class _Lease:
    """A voter's lease, over all its renewals; it ends with the stream on which it was granted."""

    until: float = -math.inf


class ReadLeases:
    """The leases that this member holds, and the values that it may serve from them."""

    def __init__(self, member: LocalMember, lender: GrantedLeases) -> None:
        """Take `lender`, the leases that this member grants as a voter, to itself as well."""
        self._member = member
        self._lender = lender
        self._store = member.state.store
        self._leases: dict[NodeName, _Lease] = {}
        """The leases of the other voters that have ever granted one on their present streams."""
        self._own_until = -math.inf
        self._held: OrderedDict[bytes, tuple[Ballot, tuple[_Lease, ...]]] = OrderedDict()
        """The attempt that each value is from, and the leases that keep others from writing it."""
        self._request = 0
        self._asked_at = self._asks_all_until = -math.inf
        self._nearest: Sequence[NodeName] = ()
        """The voters that were enough for a majority with this member at the last renewal."""
        self._silent: set[NodeName] = set()
        """The voters in `_nearest` that have not answered the last renewal."""
        self.due_at = math.inf
        """When a read has made it necessary to call `renew`."""

    # Values ------------------------------------------------------------------------------

    def hold(self, key: ValueKey, record: Record, voters: Collection[NodeName], now: float) -> None:
        """Remember that `voters`, a majority, have `record` and have promised no later attempt.

        Only voters that have granted a lease before count: the others do not tell this member when
        they take part in somebody else's attempt. Each read checks this member's own record.
        """
        accepted = record.accepted
        if accepted.proposer != self._store or accepted.stamp or record.value is None:
            return
        for name in self._nearest:
            if name not in voters:
                self._asks_all_until = now + ASKS_ALL_S
        leases = tuple([self._leases[name] for name in voters if name in self._leases])
        if len(leases) + 1 >= self._member.quorum.needed:
            self._held[key] = accepted, leases
            if len(self._held) > HELD_MAX:
                self._held.popitem(last=False)

    def may_hold(self, record: Record) -> bool:
        """Return whether this member has written `record`, and has ever asked for leases."""
        return record.accepted.proposer == self._store and self._asked_at > -math.inf

    def drop(self, key: ValueKey) -> None:
        """Stop serving `key`, because a member is about to write it."""
        self._held.pop(key, None)

    def attempt_of(self, key: bytes, now: float) -> Ballot | None:
        """Return the attempt that changed `key` last, or None if no lease guarantees that."""
        held = self._held.get(key)
        if held is None or self._own_until <= now:
            return None
        accepted, leases = held
        votes = 1
        for lease in leases:
            votes += lease.until > now
        if votes < self._member.quorum.needed:
            return None
        if now >= self._asked_at + RENEW_S:
            self.due_at = now
        return accepted

    # Leases ------------------------------------------------------------------------------

    def connected(self, peer: NodeName) -> None:
        """Drop the lease from `peer`, which may have ended it on the previous stream."""
        if peer in self._leases:
            self._leases.pop(peer).until = -math.inf

    def clear(self) -> None:
        """Drop everything that was leased to this member."""
        self._store = self._member.state.store
        self._held.clear()
        self._leases.clear()
        self._request += 1  # Ignore leases that are still on their way.
        self._asked_at = self._own_until = -math.inf
        self._nearest, self._silent, self.due_at = (), set(), math.inf

    def request(self, known: Record, near: list[NodeName], now: float) -> None:
        """Ask for leases, because a client's read of `known` has to wait for other members."""
        if (
            known.accepted.proposer == self._store
            and now >= self._asked_at + RENEW_S
            and self._member.name not in self._member.unfit
            and self._store in self._member.quorum.by_store  # 0.4.1 would lease to an outdated one.
        ):
            self.renew(near, now)

    def renew(self, near: list[NodeName], now: float) -> None:
        """Ask the first voters of `near` for leases, or all if those have lately been slow.

        Each of the others is asked once, so that it can take over the values that it confirms.
        Silent voters move to the end of `near`: one whose disk hangs would still answer reads.
        """
        quorum = self._member.quorum
        if self._silent:
            self._asks_all_until = now + ASKS_ALL_S
            sick = self._member.unfit.union(self._member.abstainers)
            near.sort(key=lambda name: (name in sick, name in self._silent))
        self._nearest = near[: quorum.needed - 1]
        self._silent = set(self._nearest)
        self._request += 1
        self._asked_at = now
        self.due_at = math.inf
        asked = LeaseAsk(self._request, quorum.number)
        for name in near:
            if name in self._nearest or name not in self._leases or now < self._asks_all_until:
                self._member.send(name, asked, at_once=True)
        if self._lender.grant(self._store, now):
            self._own_until = now + LEASE_S * SURE_PART

    def granted(self, voter: NodeName, request: int) -> bool:
        """Store a lease, which began when it was asked for; return whether it is a first one."""
        if request != self._request:
            return False
        self._silent.discard(voter)
        is_first = voter not in self._leases
        if is_first:
            self._leases[voter] = _Lease()
        self._leases[voter].until = self._asked_at + LEASE_S * SURE_PART
        return is_first
