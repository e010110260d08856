"""Acquires, renews and releases this member's floating addresses.

A majority of the voters has to lease an address to this member again and again. Each time, the
member renews the address on its interface, for a limited time after which the kernel removes it
automatically. So a member that is killed, hangs or is cut off loses its addresses without having to
run any code, and before the voters lease them to anybody else.

The caller runs `Holder.step` periodically, sends the `LeaseRequest` that it returns to all members,
and passes the voters' replies to `on_lease_reply`. A request lists the addresses that the member
holds, the free ones that it wants to take (`sought`), and all that it could serve (`able`).

In two cases the network has a vote too: the member probes for the address by ARP or IPv6 neighbour
discovery (NDP), and no answer counts as a lease.

* In a cluster with exactly two voters, the network is the third voter (see `network_vote`).
* A site that is cut off from the majority may keep its local addresses, which are those that only
  its members can hold (see `sites`). A member then also needs the leases of its rivals: the other
  members of the site that might get the address from a majority.

Spec: protocol/spec/addresses.md, A1, A5, A6, A11 to A13, A16, A21 to A23 and A37.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import field
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.addresses.leases import LEASE_S, REORDER_WINDOW_S, LeaseRequest
from meshlb.core.addresses.network_vote import NETWORK_VOTER, TWO_VOTERS, NetworkVote
from meshlb.core.addresses.sites import NO_SITE, Site
from meshlb.core.addresses.spread import (
    AbleByMember,
    HeldByMember,
    assign_free_addresses,
    prefer_fit_members,
    surplus_addresses,
)
from meshlb.core.consensus.value import VotersList
from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import MEMBERS_MAX
from meshlb.model import NodeName
from meshlb.records import dataclass

LEASE_USABLE_S: Final = 0.5
"""How long after a lease request its answers may be used; later answers change nothing.

The address must have been renewed on the interface by then.
"""

ADDRESS_LIFETIME_S: Final = 1
"""The lifetime with which an address is put on the interface; the kernel counts whole seconds."""

KERNEL_REMOVAL_S: Final = 2.1
"""The time after which the kernel has removed an address that is not renewed.

It looks for expired addresses at most once a second (`check_lifetime` in net/ipv4/devinet.c,
`addrconf_verify_rtnl` in net/ipv6/addrconf.c).
"""

RENEW_EVERY_S: Final = 0.3
"""How often a member requests its leases; two requests may fail before it loses an address."""

ACQUIRE_EVERY_S: Final = 0.1
"""How often a member requests leases while it tries to take a free address."""

REPORT_VALID_S: Final = 2.0
"""How long a member's last `LeaseRequest`, which also reports its state, stays valid."""

STARTUP_GRACE_S: Final = 1.0
"""How long a member that has just started reserves addresses for voters it has not heard from.

If all members start at once, the first would otherwise take all addresses, and hand some back
later.
"""

STABLE_AFTER_S: Final = 30.0
"""How long a member has to be present before others hand addresses over to it."""

MOVE_EVERY_S: Final = 10.0
"""The pause between two moves of addresses, because each one breaks the connections to it."""

REBALANCE_VALID_S: Final = 3.0
"""How long an operator's request to even out the addresses applies; the command repeats it."""

ORPHANED_AFTER_S: Final = 5.0
"""How long a free address is left to the member that should take it; longer than a lease.

After that the address counts as orphaned, and this member takes it.
"""

KEEP_ORPHAN_S_MAX: Final = 3_600.0
"""The longest time for which a member keeps an orphaned address instead of passing it on.

The time begins at `MOVE_EVERY_S`, and doubles whenever a release leaves the address without a
holder.
"""

REQUESTS_MAX: Final = 8
"""The most requests that are remembered; answers to older ones come too late."""

SPLIT_VOTES_MAX: Final = 4
"""How many split votes in a row (leases from only a minority) a wanted address may get.

After that, another member is assumed to want the same address, and to have the other votes.
"""

BACKOFF_ROUNDS_MAX: Final = 6
"""The longest random back-off, counted in lease requests, after such a split vote."""

LEFT_TO_PARTNER_S: Final = 3.0
"""How long an address is left to the other voter that probes for it; its back-off is shorter."""


@dataclass(slots=True)
class _SentRequest:
    """One lease request of this member, and the answers so far."""

    sent_at: float
    voters: VotersList
    addresses: frozenset[str]
    """The requested addresses, without those that this member has given up since."""
    probed: tuple[str, ...]
    """The addresses that were also probed by ARP or neighbour discovery."""
    votes: dict[str, set[NodeName]] = field(default_factory=dict)
    """The members that have leased each address; `NETWORK_VOTER` stands for the network's vote."""
    won: set[str] = field(default_factory=set)
    """The addresses that have got enough votes."""


class _PeerState(NamedTuple):
    """The latest lease request of another member, and when it arrived."""

    request: LeaseRequest
    received_at: float
    able_since: float
    """Since when the member has been able to hold any address."""
    held_since: dict[str, float]
    """The addresses that the member holds, each with the time at which this member learned that."""


class Acquired(NamedTuple):
    """When and why a member got an address."""

    since: float
    why: str


class Holding(NamedTuple):
    """The member that holds an address, since when, and why."""

    name: NodeName
    since: float
    why: str


class Step(NamedTuple):
    """The actions to take now, in this order."""

    given_up: tuple[str, ...]
    """Addresses to remove from their interfaces before the request is sent."""
    request: LeaseRequest
    surplus: tuple[str, ...]
    """Addresses of which one should move to even out the spread; release it after a drain."""
    probed: tuple[str, ...]
    """Addresses to probe on the network now; pass the result to `on_probe_unanswered` or
    `on_probe_conflict`.
    """
    for_healthier_member: tuple[str, ...]
    """Addresses that a healthier member should hold; release them without waiting for long."""


class Holder:
    """Decides which floating addresses this member holds, and counts the votes for their leases.

    Attributes:
        history: the addresses that this member holds now, since when, and why.
        last_held: the addresses that it holds, or was the last member to hold, as far as it knows.
    """

    def __init__(
        self,
        me: NodeName,
        netns: int,
        random_up_to: Callable[[int], int],
        *,
        present: Iterable[str] = (),
        now: float,
    ) -> None:
        """Start with the addresses that are `present`.

        Args:
            netns: the id of this member's kernel and network namespace. Addresses are leased to
                that `place`, so they outlast a restart of the process.
            random_up_to: returns a random number from 0 to its argument, inclusive.
            present: the addresses that an earlier process has left at the interfaces. They are held
                until they are given up, because no voter may consider them free.
        """
        self._me = me
        self._netns = netns
        self._random_up_to = random_up_to
        self._peers: dict[NodeName, _PeerState] = {}
        self._requests: dict[int, _SentRequest] = {}
        # Backdated, so that an inherited address is lost once the kernel has removed it.
        self._leased_at = dict.fromkeys(present, now - (LEASE_S - KERNEL_REMOVAL_S))
        """For each held address, when this member sent the last request that won a majority."""
        self._network_vote = NetworkVote(self._leased_at, now)
        self.history = dict.fromkeys(
            self._leased_at, Acquired(now, "the previous process of this node held it")
        )
        self.last_held = {*self._leased_at}
        self._peer_histories: dict[NodeName, Mapping[str, Acquired]] = {}
        """The `history` of other members, as far as they have reported it."""
        self._last_peer_holders: dict[str, NodeName] = {}
        """The other member that last held each address."""
        self._sought: tuple[str, ...] = ()
        """The free addresses that this member is trying to take."""
        self._split_votes: Counter[str] = Counter()
        """The number of split votes in a row, for each address in `_sought`."""
        self._backoff_rounds: dict[str, int] = {}
        """The back-off for each address: the number of lease requests that still leave it out."""
        self._left_to_partner_at: dict[str, float] = {}
        """When each address was left to the other voter, since a majority last leased it here."""
        self._able: tuple[str, ...] = ()
        """The addresses that this member is able to hold."""
        self._able_since = self._moved_at = 0.0
        """Since when it has been able to hold any, and when any address last changed its holder."""
        self._unfit: Collection[NodeName] = ()
        """The sick members, which leave addresses to healthy ones; it may include this member."""
        self._slow: Collection[NodeName] = ()
        """The members that keep their addresses, but may be too slow to get a lease."""
        self._last_holders: dict[str, NodeName] = {}
        """The holder of each address, or its last holder if it is free; it may be this member."""
        self._free_since: dict[str, float] = {}
        """Since when each address has been free, while it is left to another member."""
        self._keep_orphan_s: dict[str, float] = {}
        """How many seconds this member keeps each orphaned address that it has taken."""
        self._site = NO_SITE
        """The conditions for holding local addresses; its `rivals` has an entry for each of these.
        """
        self._granted_leases_end_at = now + LEASE_S
        """Until when another member may rely on a lease that this member has granted."""
        self._inherited: frozenset[str] = frozenset()
        """The previous process's addresses, while the voters' leases may still reserve them."""
        self._started_at = now
        self._rebalance_until = -math.inf
        """Until when an operator wants the addresses evened out."""

    def receive(self, sender: NodeName, request: LeaseRequest, now: float) -> bool:
        """Store another member's request; return whether that member has released an address."""
        previous = self._peers.get(sender)
        if (
            previous
            and previous.request.place == request.place
            and previous.request.number > request.number
            and now < previous.received_at + REORDER_WINDOW_S
        ):
            return False  # A later request from the same network namespace has overtaken it.
        if previous is None or previous.request.held != request.held:
            self._moved_at = now

        # Carry the times over from the previous request, unless that has expired.
        able_since = now
        previous_held_since = dict[str, float]()
        if previous is not None and now < previous.received_at + REPORT_VALID_S:
            able_since = previous.able_since if previous.request.able else now
            previous_held_since = previous.held_since
        held_since = {address: previous_held_since.get(address, now) for address in request.held}
        keep_newest(
            self._peers, sender, _PeerState(request, now, able_since, held_since), MEMBERS_MAX
        )

        self._last_peer_holders.update(dict.fromkeys(request.held, sender))
        self.last_held.difference_update({*request.held} - self._leased_at.keys())
        return previous is not None and not set(previous.request.held) <= set(request.held)

    def holders(self, now: float) -> dict[str, Holding]:
        """Return the holder of each address, as far as this member knows."""
        holdings = {}
        for name, member in self._recent_peers(now).items():
            peer_history = self._peer_histories.get(name, {})
            for address, since in member.held_since.items():
                reported = peer_history.get(address, Acquired(since, ""))
                holdings[address] = Holding(name, min(since, reported.since), reported.why)
        return holdings | {a: Holding(self._me, *acquired) for a, acquired in self.history.items()}

    def restore_history(self, history: Mapping[str, Acquired]) -> None:
        """Adopt the previous process's `history`: since when and why it held its addresses."""
        self.history |= {a: acquired for a, acquired in history.items() if a in self.history}
        self._inherited = frozenset(history)

    def on_peer_history(self, sender: NodeName, history: Mapping[str, Acquired]) -> None:
        """Store the `history` that another member has reported."""
        keep_newest(self._peer_histories, sender, history, MEMBERS_MAX)

    def peers_able_to_hold(self, address: str, now: float) -> list[NodeName]:
        """Return the other members that are able to hold `address`."""
        return [
            name for name, peer in self._recent_peers(now).items() if address in peer.request.able
        ]

    def silent_members(self, members: Iterable[NodeName], now: float) -> set[NodeName]:
        """Return those of `members` from which no lease request has arrived recently."""
        return {*members} - self._recent_peers(now).keys()

    def _recent_peers(self, now: float) -> dict[NodeName, _PeerState]:
        return {
            name: peer
            for name, peer in self._peers.items()
            if now < peer.received_at + REPORT_VALID_S
        }

    def step(
        self,
        now: float,
        *,
        able: Iterable[str],
        alive: Collection[NodeName],
        voters: VotersList,
        unfit: Collection[NodeName] = (),
        slow: Collection[NodeName] = (),
        site: Site = NO_SITE,
        preempt: bool = True,
    ) -> Step:
        """Decide which addresses this member holds from now on, and request their leases.

        Args:
            now: the time of a clock that does not go back while the machine runs.
            able: the addresses that this member is able to hold.
            alive: the members that are not suspected to be dead.
            voters: the current list of voters; its number and origin (a cluster id) identify it.
            unfit: the sick members that leave addresses to healthy ones, perhaps this member.
            slow: the members that keep their addresses, but may be too slow to get a lease.
            site: the conditions under which this member may hold local addresses.
            preempt: whether to even out the addresses without an operator's request.
        """
        self._site = site
        # This member grants leases as a voter, and at a site even if it is not a voter.
        if voters.may_lease or self._me not in voters.names:
            self._granted_leases_end_at = now + RENEW_EVERY_S + LEASE_S
        for address, requested_at in [*self._leased_at.items()]:
            if now >= requested_at + LEASE_S:
                self._drop_address(address, now)

        was_able = bool(self._able)
        self._able = tuple(sorted(able))
        if self._able and not was_able:
            self._able_since = now

        # Give up the addresses that this member can no longer hold, or has to yield.
        members = {name: peer for name, peer in self._recent_peers(now).items() if name in alive}
        yielded = (
            self._addresses_to_yield(members, voters, now)
            if len(voters.names) == TWO_VOTERS
            else ()
        )
        given_up = tuple([a for a in self._leased_at if a not in self._able or a in yielded])
        self.last_held.difference_update(yielded)
        self.release(given_up, now)

        self._unfit = unfit
        self._slow = slow
        for_healthier = self._leave_to_healthier(members, voters, now)
        # At first, leave a share to the voters that have not reported yet.
        expected_members = voters.names if now < self._able_since + STARTUP_GRACE_S else ()
        self._choose_free_addresses(members, expected_members, now)

        # The time in microseconds numbers the requests, so the number also rises across a restart.
        number = round(now * 1_000_000)
        requested = frozenset((*self._leased_at, *self._sought))
        # A late answer to an earlier request must not bring back an address that was given up.
        for earlier_request in self._requests.values():
            earlier_request.addresses &= requested
        probed = self._addresses_to_probe(voters, now)
        keep_newest(
            self._requests, number, _SentRequest(now, voters, requested, probed), REQUESTS_MAX
        )

        request = LeaseRequest(
            number=number,
            voters=(voters.number, voters.origin),
            place=self._netns,
            held=tuple(sorted(self._leased_at)),
            sought=self._sought,
            # A sick member does not offer to hold what it leaves to healthier ones.
            able=tuple([a for a in self._able if a in requested or a not in for_healthier]),
        )
        surplus = self._surplus(members, now, preempt=preempt)
        leaving = [a for a in for_healthier if a in self.history and not self._keeps_orphan(a, now)]
        return Step(given_up, request, surplus, probed, tuple(leaving))

    def _leave_to_healthier(
        self, members: dict[NodeName, _PeerState], voters: VotersList, now: float
    ) -> list[str]:
        """Return the addresses that this member, if it is sick, leaves to healthier members.

        Also record since when an address that is left to another member has been free.
        """
        able = {self._me: self._able, **{name: peer.request.able for name, peer in members.items()}}
        for_healthier = sorted(
            {*self._able}.difference(prefer_fit_members(able, self._unfit)[self._me])
        )
        held_by_peers = {address for member in members.values() for address in member.request.held}
        self._keep_orphan_s = {
            a: keep_s
            for a, keep_s in self._keep_orphan_s.items()
            if a in for_healthier and a not in held_by_peers
        }
        # Any address may have been left to a member that fails to take it, because that member is
        # slow, reaches too few voters, or sees other members and leaves the address to one of them.
        may_stand_in = self._me not in self._slow and (self._slow or self._can_win_leases(voters))
        watched = self._able if may_stand_in else for_healthier
        free = {*watched}.difference(held_by_peers, self._leased_at)
        self._free_since = {address: self._free_since.get(address, now) for address in free}
        return for_healthier

    def _can_win_leases(self, voters: VotersList) -> bool:
        """Return whether this member reaches a majority of three or more voters that stay the same.

        Otherwise a free address does not show that another member fails to take it. If all members
        wanted it once leases are granted again, the addresses would be spread unevenly.
        """
        return (
            len(voters.names) > TWO_VOTERS
            and not self._site.is_cut_off
            and all(request.voters == voters for request in self._requests.values())
        )

    def _is_orphaned(self, address: str, now: float) -> bool:
        return now >= self._free_since.get(address, now) + ORPHANED_AFTER_S

    def _keeps_orphan(self, address: str, now: float) -> bool:
        """Return whether this member still keeps an orphaned address from healthier members."""
        return now < self.history[address].since + self._keep_orphan_s.get(address, 0.0)

    def _addresses_to_yield(
        self, members: dict[NodeName, _PeerState], voters: VotersList, now: float
    ) -> list[str]:
        """Return the addresses to give up because the other of two voters holds them too.

        That can happen after a partition. The other voter may keep them only if its list of voters
        is not older than this member's.
        """
        # Each address maps to whether the other voter has the lower name, which breaks a tie.
        contested = {
            address: name < self._me
            for name, member in members.items()
            for address in self._leased_at.keys() & set(member.request.held)
            if member.request.voters >= (voters.number, voters.origin)
        }
        return self._network_vote.addresses_to_yield(contested, now)

    def _addresses_to_probe(self, voters: VotersList, now: float) -> tuple[str, ...]:
        """Return the addresses to probe for by ARP or NDP, so that the network can vote.

        With two voters, a free address is not probed if a reachable member could hold it: that
        member leases the address to this one, or needs it itself.
        """
        if len(voters.names) != TWO_VOTERS:
            # The network votes only on local addresses. It votes on those that are free only if the
            # site is cut off from the majority.
            local_addresses = self._site.rivals if self._site.may_keep else {}
            held = [address for address in self._leased_at if address in local_addresses]
            requested = [
                *held,
                *(address for address in self._sought if address in local_addresses),
            ]
            return self._network_vote.addresses_to_probe(
                held, requested if self._site.is_cut_off else (), now
            )

        sought = [address for address in self._sought if not self.peers_able_to_hold(address, now)]
        return self._network_vote.addresses_to_probe(self._leased_at, sought, now)

    def release(self, addresses: Iterable[str], now: float) -> None:
        """Give up these addresses; call `step` right afterwards, which informs the others."""
        for address in addresses:
            self._drop_address(address, now)

    def request_rebalance(self, now: float) -> None:
        """Even out the addresses for `REBALANCE_VALID_S`, with new members and without preempt."""
        self._rebalance_until = now + REBALANCE_VALID_S

    def next_giver(self, now: float) -> NodeName | None:
        """Return the member that a rebalance takes an address from next; None if they are even."""
        able, held = self._spread_among(self._recent_peers(now))
        return next((name for name in able if surplus_addresses(name, able, held)), None)

    def _surplus(
        self, members: dict[NodeName, _PeerState], now: float, *, preempt: bool
    ) -> tuple[str, ...]:
        """Return the addresses of which one should move to a member that holds fewer."""
        if now < self._rebalance_until:
            # The pause only lets the previous address arrive, so that no more move than necessary.
            stable_after_s = 0.0
            pause_s = LEASE_S
        elif preempt:
            stable_after_s = STABLE_AFTER_S
            pause_s = MOVE_EVERY_S
        else:
            return ()

        # Do not rebalance while this member keeps an orphan, is new, or has just seen a move.
        if self._keep_orphan_s or now < max(
            self._able_since + stable_after_s, self._moved_at + pause_s
        ):
            return ()
        stable_peers = {
            name: peer for name, peer in members.items() if now >= peer.able_since + stable_after_s
        }
        return surplus_addresses(self._me, *self._spread_among(stable_peers))

    def _spread_among(self, peers: dict[NodeName, _PeerState]) -> tuple[AbleByMember, HeldByMember]:
        """Return what this member, and those of `peers` that get leases, can hold and do hold."""
        without_leases = {*self._slow, *self._site.cut_off_peers}
        requests = {
            name: peer.request for name, peer in peers.items() if name not in without_leases
        }
        able = {self._me: self._able, **{name: request.able for name, request in requests.items()}}
        held = {
            self._me: (*self._leased_at,),
            **{name: request.held for name, request in requests.items()},
        }
        return prefer_fit_members(able, self._unfit), held

    def _choose_free_addresses(
        self, members: dict[NodeName, _PeerState], expected: Collection[NodeName], now: float
    ) -> None:
        """Choose the free addresses that this member ought to take, and store them in `_sought`.

        The `expected` members get a share of the free addresses even if they have not reported yet.
        """
        self._update_backoffs()
        held = {self._me: [*self._leased_at], **{n: m.request.held for n, m in members.items()}}
        able = {
            **dict.fromkeys(expected, self._able),
            self._me: self._able,
            **{name: member.request.able for name, member in members.items()},
        }
        holders = {address: name for name, addresses in held.items() for address in addresses}
        free = {address for addresses in able.values() for address in addresses} - holders.keys()

        # Sick and slow members get a free address only if no other member can hold it. A slow
        # member whose lease has lapsed is exempt, because connections survive a short lapse.
        lapsed = {address: name for address, name in self._last_holders.items() if address in free}
        self._last_holders = holders | lapsed
        slow = {*self._slow} - {*lapsed.values()}
        assignments = assign_free_addresses(
            free, prefer_fit_members(prefer_fit_members(able, self._unfit), slow), held
        )

        # While the previous process's leases last, nobody else can get its addresses.
        if now >= self._started_at + LEASE_S:
            self._inherited = frozenset()
        assignments |= dict.fromkeys(
            sorted(free.intersection(self._inherited, self._able)), self._me
        )

        mine = [
            a for a, name in assignments.items() if name == self._me or self._is_orphaned(a, now)
        ]
        left = [a for a, at in self._left_to_partner_at.items() if now < at + LEFT_TO_PARTNER_S]
        self._sought = tuple([a for a in mine if a not in self._backoff_rounds and a not in left])

    def _update_backoffs(self) -> None:
        """Count down the back-offs, and start one for each address with too many split votes."""
        self._backoff_rounds = {
            address: rounds - 1 for address, rounds in self._backoff_rounds.items() if rounds > 1
        }

        # Find the addresses that got some votes in the latest request. A probed address may only
        # be waiting for the network's vote, so it counts only if a rival has not leased it.
        partly_leased = {
            address
            for request in [*self._requests.values()][-1:]
            for address, voters in request.votes.items()
            if voters
            and (address not in request.probed or self._lacks_rival_vote(request, address))
        }
        for address in self._sought:
            if address not in partly_leased or address in self.history:
                del self._split_votes[address]
                continue
            self._split_votes[address] += 1
            if self._split_votes[address] >= SPLIT_VOTES_MAX:
                del self._split_votes[address]
                self._back_off(address)

    def _lacks_rival_vote(self, request: _SentRequest, address: str) -> bool:
        """Return whether some rival at this site has not leased `address` to this member."""
        return not self._site.rivals.get(address, frozenset()) <= request.votes[address]

    def _back_off(self, address: str) -> None:
        """Leave `address` out of a random number of lease requests."""
        self._backoff_rounds[address] = 1 + self._random_up_to(BACKOFF_ROUNDS_MAX)

    def on_lease_reply(
        self, voter: NodeName, number: int, leased: Iterable[str], now: float
    ) -> tuple[str, ...]:
        """Handle a voter's answer to the request `number`, in which it has `leased` addresses.

        Return the addresses that have enough votes now. The caller puts them on the interface, with
        a lifetime of `ADDRESS_LIFETIME_S`.
        """
        request = self._requests.get(number)
        if request is None or now > request.sent_at + LEASE_USABLE_S:
            # The answer is too late to be used, but its leases still keep other members from these
            # addresses. So back off from those that another member wants.
            wanted_by_peers = {
                a for member in self._recent_peers(now).values() for a in member.request.sought
            }
            self._backoff_rounds |= dict.fromkeys(
                wanted_by_peers.intersection(leased), BACKOFF_ROUNDS_MAX
            )
            return ()
        return self._count_vote(request, voter, request.addresses.intersection(leased), now)

    def on_probe_unanswered(
        self, address: str, number: int, now: float, *, is_proven: bool
    ) -> tuple[str, ...]:
        """Record that no neighbour answered the probe for `address` sent with request `number`.

        Return the addresses to put on the interface now. `is_proven` says whether a known neighbour
        answered meanwhile, which shows that this machine is not the one that is cut off.
        """
        request = self._requests.get(number)
        if (
            request is None
            or address not in request.addresses
            or now > request.sent_at + LEASE_USABLE_S
        ):
            return ()  # The result is too late, or the address was given up meanwhile.
        has_two_voters = len(request.voters.names) == TWO_VOTERS
        if (
            has_two_voters
            and address not in self._leased_at
            and self.peers_able_to_hold(address, now)
        ):
            return ()  # A reachable member could hold the address, so the voters decide.

        is_on_interface = self._is_on_interface(address, now)
        was_last_holder = address in self.last_held
        if not self._network_vote.record_silence(
            address,
            is_on_interface=is_on_interface,
            is_proven=is_proven,
            was_last_holder=was_last_holder,
        ):
            return ()
        return self._count_vote(request, NETWORK_VOTER, (address,), now)

    def defend(
        self, address: str, number: int, now: float, *, neighbour_has_address: bool
    ) -> tuple[str, ...]:
        """Renew an address that another machine wants, or has too but is expected to release.

        Return the addresses to put on the interface now. `neighbour_has_address` says whether the
        other machine has the address; this member then keeps it only if the clients have stayed
        here.
        """
        request = self._requests.get(number)
        may_keep = self._is_on_interface(address, now)
        if neighbour_has_address and not self._network_vote.has_clients(address):
            may_keep = False
        if request is None or not may_keep or not self.is_request_fresh(number, now):
            return ()
        return self._count_vote(request, NETWORK_VOTER, (address,), now)

    def on_probe_conflict(
        self,
        address: str,
        number: int,
        now: float,
        *,
        neighbour_has_address: bool,
        neighbour_has_lower_mac: bool,
    ) -> bool:
        """Handle a neighbour that has or wants `address`; return whether to give the address up.

        To give it up, the caller removes it from its interface first, and then calls `release`.

        Args:
            number: the number of the request with which the probe was sent; a late answer
                changes nothing.
            neighbour_has_address: whether the neighbour has the address; otherwise it is probing
                for it too.
            neighbour_has_lower_mac: whether the neighbour's hardware address is lower than this
                machine's.
        """
        if not self.is_request_fresh(number, now):
            return False
        if address in self._site.rivals and self._network_vote.has_majority_lease_since(
            address, now - KERNEL_REMOVAL_S
        ):
            return False  # The majority is only late, and a switch may answer for this machine.

        if self._is_on_interface(address, now):
            must_yield = neighbour_has_address and self._network_vote.must_yield(
                address, now, other_has_lower_mac=neighbour_has_lower_mac
            )
            if must_yield:
                self.last_held.discard(address)
            return must_yield

        if neighbour_has_address:
            self.last_held.discard(address)
        # If both only want the address, the machine with the lower hardware address goes on.
        if not neighbour_has_address and not neighbour_has_lower_mac:
            return False
        self._network_vote.reset_silences(address)
        self._back_off(address)
        return address in self._leased_at  # It may be held, but have expired on the interface.

    def leave_to_partner(self, address: str, now: float) -> bool:
        """Return whether to release `address` for the other voter, which is cut off and wants it.

        That is tried once. If the other voter does not take the address, this member keeps it.
        """
        if address not in self._leased_at or address in self._left_to_partner_at:
            return False
        self._left_to_partner_at[address] = now
        return True

    def _is_on_interface(self, address: str, now: float) -> bool:
        """Return whether the interface still has `address`; it expires if this process stalls."""
        return address in self._leased_at and now < self._leased_at[address] + ADDRESS_LIFETIME_S

    def _count_vote(
        self, request: _SentRequest, voter: NodeName, leased: Iterable[str], now: float
    ) -> tuple[str, ...]:
        """Count the leases of `voter`; return the addresses that have just got enough votes."""
        renewed = []
        for address in sorted(leased):  # The order of a set would differ from process to process.
            votes = request.votes.setdefault(address, set())
            votes.add(voter)
            has_majority = self._has_majority(request, address)
            if has_majority:
                self._left_to_partner_at.pop(address, None)
                # A rival that gets a local address from a majority would not yield it, so this
                # member must not defend it.
                self._network_vote.on_majority_lease(
                    address, request.sent_at, may_defend=address not in self._site.rivals
                )
            if address not in request.won and (
                has_majority or self._wins_with_network_vote(request, address, now)
            ):
                request.won.add(address)
                self._leased_at[address] = max(
                    request.sent_at, self._leased_at.get(address, request.sent_at)
                )
                if address not in self.history:  # This is a takeover, not a renewal.
                    self.last_held.add(address)
                    self._moved_at = now
                    self.history[address] = Acquired(now, self._why_free(address, now))
                    if self._is_orphaned(address, now):
                        keep_s = 2 * self._keep_orphan_s.get(address, MOVE_EVERY_S / 2)
                        self._keep_orphan_s[address] = min(keep_s, KEEP_ORPHAN_S_MAX)
                renewed.append(address)
        return tuple(renewed)

    def _has_majority(self, request: _SentRequest, address: str) -> bool:
        """Return whether most voters have leased `address`, and no rival relies on this member."""
        votes = request.votes[address]
        voter_names = request.voters.names
        is_local_takeover = address in self._site.rivals and address not in self._leased_at
        # A rival may hold this local address on the strength of this member's own lease. So this
        # member takes it only with its own vote, or once all leases that it granted have ended.
        if (
            is_local_takeover
            and self._me not in votes
            and request.sent_at < self._granted_leases_end_at
        ):
            return False
        return len(votes.intersection(voter_names)) >= majority_of(len(voter_names))

    def _wins_with_network_vote(self, request: _SentRequest, address: str, now: float) -> bool:
        """Return whether the network's vote makes up for the missing majority."""
        votes = request.votes[address]
        voter_names = request.voters.names
        if NETWORK_VOTER not in votes:
            return False
        if len(voter_names) == TWO_VOTERS:
            return not votes.isdisjoint(voter_names)  # One voter and the network are two of three.
        if address not in self._site.rivals or self._lacks_rival_vote(request, address):
            return False  # The address is not local, or a rival has not leased it.

        # Reachable members must consent: to a renewal those that hold the address too, and to a
        # takeover all that are able to hold it.
        return self._me in votes and all(
            name in votes
            for name, member in self._recent_peers(now).items()
            if address
            in (member.request.held if address in self._leased_at else member.request.able)
        )

    def _why_free(self, address: str, now: float) -> str:
        """Return, for operators, why `address` was free when this member took it."""
        last_holder = self._last_peer_holders.pop(address, None)
        if last_holder is None:
            return "no node held it"
        return (
            f"{last_holder} released it"
            if last_holder in self._recent_peers(now)
            else f"{last_holder} failed"
        )

    def _drop_address(self, address: str, now: float) -> None:
        del self._leased_at[address]
        del self.history[address]
        self._network_vote.forget(address)
        self._moved_at = now

    def is_request_fresh(self, number: int, now: float) -> bool:
        """Return whether an address that was requested with `number` may be renewed now."""
        request = self._requests.get(number)
        return request is not None and now <= request.sent_at + LEASE_USABLE_S

    @property
    def step_interval_s(self) -> float:
        """How many seconds to wait before the next step."""
        return ACQUIRE_EVERY_S if self._sought or self._network_vote.has_conflict else RENEW_EVERY_S
