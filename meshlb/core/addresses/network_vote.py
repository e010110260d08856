"""Lets a floating address fail over between only two voters, with the network as tie-breaker.

Suppose A holds the address and loses power. B alone is not a majority, so it probes for the address
by ARP or IPv6 neighbour discovery. A kernel that has the address answers, whatever has happened to
the process. So three unanswered probes in a row count as a third voter's lease. Their silence must
be proven: a known neighbour, such as the gateway, answers at the same time, which shows that B is
not the one that is cut off (see `neighbourhood`; `is_silent` has the exceptions).

During a partition both members may hold the address, until the first answer after it: then the
member without the clients releases it. This module decides when to probe, and which member
releases. The members of a site that is cut off from the majority probe in the same way (see
`sites`).

Spec: protocol/spec/addresses.md, A11 to A13 and A23.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from meshlb.model import NodeName

NETWORK: Final = NodeName("")
"""The name under which the network's vote is counted among the voters; no member has it."""

VOTERS: Final = 2
"""The only number of voters with which the network votes on every address.

Any other number of voters can have a majority without a given member.
"""

UNANSWERED_S: Final = 0.5
"""How long a held address may go without a majority's lease before this member probes for it.

The interface then still has the address for another half second.
"""

SILENCE_S: Final = 0.1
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

YIELD_S: Final = 0.25
"""How long the member with the higher hardware address waits before it yields in a conflict.

This decides between two members that have both taken an address during a partition. The wait gives
a member that has no clients any more the time to release the address first.
"""

OUTLAST_S: Final = 1.0
"""How long the member with the lower hardware address waits before it yields as well.

If the conflict lasts this long, the other machine had the address before the partition, and its
clients have stayed.
"""

INSIST_S: Final = 2.0
"""How long the other voter may claim an address before even the holder with the clients yields.

A voter that reports the address as its own for this long cannot hear that holder.
"""


class NetworkVote:
    """The results of the ARP or NDP probes for the addresses that one member holds or wants.

    A silence is a probe that nobody has answered. It is proven if a known neighbour, such as the
    gateway, answered for its own address at the same time.
    """

    def __init__(self, held: Iterable[str], now: float) -> None:
        self._agreed_at = dict.fromkeys(held, now)
        """When a majority last leased each address.

        An address is missing if this member took it by the network's vote, and no majority has
        leased it since.
        """
        self._proven: Counter[str] = Counter()
        """The number of proven silences for each address since a majority last leased it."""
        self._unproven: dict[str, int] = {}
        """How many silences in a row were not proven, for each address that may still have clients.

        An address has no entry after `CUT_OFF_AFTER` of them, or if it was inherited from an
        earlier process.
        """
        self._unfounded: dict[str, int] = {}
        """Addresses that this member took again without proof, with the proven silences since."""
        self._silences: Counter[str] = Counter()
        """The silences in a row that count towards taking each address."""
        self._opposed_since: dict[str, float] = {}
        """Since when another machine has answered probes for each of this member's addresses."""
        self._named_since: dict[str, float] = {}
        """Since when the other voter has reported each of this member's addresses as its own."""

    def agreed(self, address: str, requested_at: float, *, may_insist: bool = True) -> None:
        """Record that a majority leases the address to this member.

        Args:
            may_insist: false if a majority can lease the address to another member without this
                one. That member would not yield, so `has_clients` must stay false here.
        """
        self._agreed_at[address] = max(requested_at, self._agreed_at.get(address, requested_at))
        self._proven[address] = self._unproven[address] = 0
        if not may_insist:
            del self._unproven[address]
        self._opposed_since.pop(address, None)
        self._unfounded.pop(address, None)

    def is_agreed_since(self, address: str, since: float) -> bool:
        """Return whether a majority has leased the address to this member after `since`."""
        return self._agreed_at.get(address, since) > since

    def lost(self, address: str) -> None:
        """Forget an address that this member no longer holds."""
        for by_address in (self._agreed_at, self._unproven, self._unfounded):
            by_address.pop(address, None)
        for conflict_times in (self._opposed_since, self._named_since):
            conflict_times.pop(address, None)

    def to_ask(self, held: Iterable[str], sought: Iterable[str], now: float) -> tuple[str, ...]:
        """Return the addresses to probe for now, and forget the silences of all others.

        Args:
            held: the addresses that this member holds; they are probed if their lease is overdue.
            sought: the addresses that this member would take and that no reachable member could
                take.
        """
        overdue = [a for a in held if now >= self._agreed_at.get(a, 0.0) + UNANSWERED_S]
        self._silences = Counter({a: self._silences[a] for a in (*overdue, *sought)})
        return tuple(self._silences)

    def is_silent(
        self, address: str, *, is_here: bool, is_proven: bool, was_here: bool = False
    ) -> bool:
        """Record that nobody has answered a probe; return whether that is as good as a lease.

        One silence is enough for an address that the interface still has (`is_here`), since others
        would have noticed that it is in use. It needs no proof either: if nobody can be reached,
        nobody is harmed, and the clients may be back in a moment.

        An address that this member was the last to hold (`was_here`), for example before its
        process stalled, needs no proof for the same reason: the member takes it again, and releases
        it as soon as another machine has it.
        """
        self._opposed_since.pop(address, None)
        if is_here:
            self._silences[address] = 0
            self._note_reach(address, is_proven=is_proven)
            return True

        if is_proven or was_here:
            self._silences[address] += 1
        else:
            self._silences[address] = 0
        may_take = self._silences[address] >= SILENCES_MIN
        if may_take and not is_proven:
            self._unfounded[address] = 0
        return may_take

    def _note_reach(self, address: str, *, is_proven: bool) -> None:
        """Record whether a known neighbour has answered, so that clients can probably connect."""
        if is_proven and address in self._unfounded:
            self._unfounded[address] += 1
            if self._unfounded[address] >= SILENCES_MIN:
                del self._unfounded[address]  # The missing proof has been supplied.

        if address not in self._unproven:
            return  # `has_clients` stays false until a majority leases the address again.
        if is_proven:
            self._unproven[address] = 0
            self._proven[address] += 1
        else:
            self._unproven[address] += 1
        if self._unproven[address] >= CUT_OFF_AFTER:
            del self._unproven[address]

    def has_clients(self, address: str) -> bool:
        """Return whether clients could reach this member since a majority last leased the address.

        A machine that was suspended has no proof of that, so it does not defend its addresses.
        """
        return address in self._unproven and self._proven[address] >= SILENCES_MIN

    def is_yielded(self, address: str, now: float, *, to_first: bool) -> bool:
        """Return whether this member has to release an address that another machine has as well.

        Args:
            to_first: whether the hardware address of the other machine is the lower one.
        """
        if address in self._unfounded:
            return True
        if address in self._agreed_at:
            # This member held the address before the partition; it keeps it if it has the clients.
            return not self.has_clients(address)
        # This member took the address during the partition, and the other may have too.
        since = self._opposed_since.setdefault(address, now)
        return now >= since + (YIELD_S if to_first else OUTLAST_S)

    def yielded_to_voter(self, contested: Mapping[str, bool], now: float) -> list[str]:
        """Return the addresses to release because the other voter reports them as its own, too.

        Args:
            contested: all such addresses, each with whether the other voter has the lower name.
        """
        self._named_since = {a: self._named_since.get(a, now) for a in contested}
        yielded = []
        for address, other_has_lower_name in contested.items():
            # The cases are those of `is_yielded`, but here even a holder with clients yields.
            wait_s = YIELD_S if other_has_lower_name else OUTLAST_S
            if address in self._agreed_at:
                wait_s = INSIST_S if self.has_clients(address) else 0.0
            if address in self._unfounded:
                wait_s = 0.0
            if now >= self._named_since[address] + wait_s:
                yielded.append(address)
        return yielded

    @property
    def is_opposed(self) -> bool:
        """Whether another machine also has one of this member's addresses, so one must yield."""
        return bool(self._opposed_since or self._named_since)

    def refused(self, address: str) -> None:
        """Reset the silences of an address that another machine has, or wants with precedence."""
        del self._silences[address]
