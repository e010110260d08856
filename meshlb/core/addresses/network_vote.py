"""Lets a floating address fail over between only two voters, with the network as tie-breaker.

Normally a member holds an address while a majority of the voters keeps leasing it to that member.
Suppose A holds the address and loses power. B alone is not a majority, so it probes for the address
by ARP or IPv6 neighbour discovery. A kernel that has the address answers, whatever has happened to
the process. So three unanswered probes in a row count as a third voter's lease. Their silence must
be proven: a known neighbour, such as the gateway, answers at the same time, which shows that B is
not the one that is cut off (see `neighbourhood`; `record_silence` has the exceptions).

During a partition both members may hold the address, until the first answer after it: then the
member without the clients releases it. This module decides when to probe, and which member
releases. The members on one network (a site) probe in the same way if they are cut off from the
majority.

Spec: protocol/spec/addresses.md, A11 to A13 and A23.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from meshlb.model import NodeName

NETWORK_VOTER: Final = NodeName("")
"""The name under which the network's vote is counted among the voters; no member has it."""

TWO_VOTERS: Final = 2
"""The only number of voters with which the network votes on every address.

Any other number of voters can have a majority without a given member.
"""

LEASE_OVERDUE_S: Final = 0.5
"""How long a held address may go without a majority's lease before this member probes for it.

The interface then still has the address for another half second.
"""

PROBE_TIMEOUT_S: Final = 0.1
"""How long neighbours have to answer a probe.

Within one network an answer takes a millisecond. A member that loses its address because it has
answered too slowly notices that with the next answer.
"""

SILENCES_MIN: Final = 3
"""How many probes in a row must stay unanswered before an address is taken; some may be lost."""

CUT_OFF_AFTER: Final = 3
"""After how many probes in a row without any known neighbour's answer this member may be cut off.

It may then have lost its clients to another member. These probes take less time than another member
needs to take the address.
"""

YIELD_AFTER_S: Final = 0.25
"""How long the member with the higher hardware address waits before it yields in a conflict.

This decides between two members that have both taken an address during a partition. The wait gives
a member that has no clients any more the time to release the address first.
"""

YIELD_LAST_AFTER_S: Final = 1.0
"""How long the member with the lower hardware address waits before it yields as well.

If the conflict lasts this long, the other machine had the address before the partition, and its
clients have stayed.
"""

DEFEND_FOR_S: Final = 2.0
"""How long the other voter may claim an address before even the holder with the clients yields.

A voter that reports the address as its own for this long cannot hear that holder.
"""


class NetworkVote:
    """The results of the ARP or NDP probes for the addresses that one member holds or wants.

    A silence is a probe that nobody has answered. It is proven if a known neighbour, such as the
    gateway, answered for its own address at the same time.
    """

    def __init__(self, held: Iterable[str], now: float) -> None:
        self._majority_lease_at = dict.fromkeys(held, now)
        """When a majority last leased each address.

        An address is missing if this member took it by the network's vote, and no majority has
        leased it since.
        """
        self._proven_silences: Counter[str] = Counter()
        """The number of proven silences for each address since a majority last leased it."""
        self._unproven_silences: dict[str, int] = {}
        """How many silences in a row were not proven, for each address that may still have clients.

        An address has no entry after `CUT_OFF_AFTER` of them, or if it was inherited from an
        earlier process.
        """
        self._retaken_without_proof: dict[str, int] = {}
        """Addresses that this member took again without proof, with the proven silences since."""
        self._silences: Counter[str] = Counter()
        """The silences in a row that count towards taking each address."""
        self._probe_conflict_since: dict[str, float] = {}
        """Since when another machine has answered probes for each of this member's addresses."""
        self._voter_conflict_since: dict[str, float] = {}
        """Since when the other voter has reported each of this member's addresses as its own."""

    def on_majority_lease(
        self, address: str, requested_at: float, *, may_defend: bool = True
    ) -> None:
        """Record that a majority leases the address to this member.

        Args:
            may_defend: false if a majority can lease the address to another member without this
                one. That member would not yield, so `has_clients` must stay false here.
        """
        self._majority_lease_at[address] = max(
            requested_at, self._majority_lease_at.get(address, requested_at)
        )
        self._proven_silences[address] = self._unproven_silences[address] = 0
        if not may_defend:
            del self._unproven_silences[address]
        self._probe_conflict_since.pop(address, None)
        self._retaken_without_proof.pop(address, None)

    def has_majority_lease_since(self, address: str, since: float) -> bool:
        """Return whether a majority has leased the address to this member after `since`."""
        return self._majority_lease_at.get(address, since) > since

    def forget(self, address: str) -> None:
        """Forget an address that this member no longer holds."""
        for by_address in (
            self._majority_lease_at,
            self._unproven_silences,
            self._retaken_without_proof,
        ):
            by_address.pop(address, None)
        for conflict_times in (self._probe_conflict_since, self._voter_conflict_since):
            conflict_times.pop(address, None)

    def addresses_to_probe(
        self, held: Iterable[str], sought: Iterable[str], now: float
    ) -> tuple[str, ...]:
        """Return the addresses to probe for now, and forget the silences of all others.

        Args:
            held: the addresses that this member holds; they are probed if their lease is overdue.
            sought: the addresses that this member would take and that no reachable member could
                take.
        """
        overdue = [a for a in held if now >= self._majority_lease_at.get(a, 0.0) + LEASE_OVERDUE_S]
        self._silences = Counter({a: self._silences[a] for a in (*overdue, *sought)})
        return tuple(self._silences)

    def record_silence(
        self, address: str, *, is_on_interface: bool, is_proven: bool, was_last_holder: bool = False
    ) -> bool:
        """Record that nobody has answered a probe; return whether that is as good as a lease.

        One silence is enough for an address that the interface still has (`is_on_interface`), since
        others would have noticed that it is in use. It needs no proof either: if nobody can be
        reached, nobody is harmed, and the clients may be back in a moment.

        An address that this member was the last to hold (`was_last_holder`), for example before its
        process stalled, needs no proof for the same reason: the member takes it again, and releases
        it as soon as another machine has it.
        """
        self._probe_conflict_since.pop(address, None)
        if is_on_interface:
            self._silences[address] = 0
            self._record_reachability(address, is_proven=is_proven)
            return True

        if is_proven or was_last_holder:
            self._silences[address] += 1
        else:
            self._silences[address] = 0
        may_take = self._silences[address] >= SILENCES_MIN
        if may_take and not is_proven:
            self._retaken_without_proof[address] = 0
        return may_take

    def _record_reachability(self, address: str, *, is_proven: bool) -> None:
        """Record whether a known neighbour has answered, so that clients can probably connect."""
        if is_proven and address in self._retaken_without_proof:
            self._retaken_without_proof[address] += 1
            if self._retaken_without_proof[address] >= SILENCES_MIN:
                del self._retaken_without_proof[address]  # The missing proof has been supplied.

        if address not in self._unproven_silences:
            return  # `has_clients` stays false until a majority leases the address again.
        if is_proven:
            self._unproven_silences[address] = 0
            self._proven_silences[address] += 1
        else:
            self._unproven_silences[address] += 1
        if self._unproven_silences[address] >= CUT_OFF_AFTER:
            del self._unproven_silences[address]

    def has_clients(self, address: str) -> bool:
        """Return whether clients could reach this member since a majority last leased the address.

        A machine that was suspended has no proof of that, so it does not defend its addresses.
        """
        return address in self._unproven_silences and self._proven_silences[address] >= SILENCES_MIN

    def must_yield(self, address: str, now: float, *, other_has_lower_mac: bool) -> bool:
        """Return whether this member has to release an address that another machine has as well.

        Args:
            other_has_lower_mac: whether the hardware address of the other machine is the lower one.
        """
        if address in self._retaken_without_proof:
            return True
        if address in self._majority_lease_at:
            # This member held the address before the partition; it keeps it if it has the clients.
            return not self.has_clients(address)
        # This member took the address during the partition, and the other may have too.
        since = self._probe_conflict_since.setdefault(address, now)
        return now >= since + (YIELD_AFTER_S if other_has_lower_mac else YIELD_LAST_AFTER_S)

    def addresses_to_yield(self, contested: Mapping[str, bool], now: float) -> list[str]:
        """Return the addresses to release because the other voter reports them as its own, too.

        Args:
            contested: all such addresses, each with whether the other voter has the lower name.
        """
        self._voter_conflict_since = {a: self._voter_conflict_since.get(a, now) for a in contested}
        yielded = []
        for address, other_has_lower_name in contested.items():
            # The cases are those of `must_yield`, but here even a holder with clients yields.
            wait_s = YIELD_AFTER_S if other_has_lower_name else YIELD_LAST_AFTER_S
            if address in self._majority_lease_at:
                wait_s = DEFEND_FOR_S if self.has_clients(address) else 0.0
            if address in self._retaken_without_proof:
                wait_s = 0.0
            if now >= self._voter_conflict_since[address] + wait_s:
                yielded.append(address)
        return yielded

    @property
    def has_conflict(self) -> bool:
        """Whether another machine also has one of this member's addresses, so one must yield."""
        return bool(self._probe_conflict_since or self._voter_conflict_since)

    def reset_silences(self, address: str) -> None:
        """Reset the silences of an address that another machine has, or wants with precedence."""
        del self._silences[address]
