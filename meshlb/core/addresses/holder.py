"""Acquires, renews and releases this member's floating addresses (virtual IPs).

A majority of the voters has to lease an address to this member again and again. Each time the
member renews the address at its interface, for a limited time after which the kernel removes it
automatically. So a member that is killed, hangs or is cut off loses its addresses without having to
run any code, and before the voters lease them to anybody else. If there are only two voters, the
network is a third one (see `network_vote`). It also votes at a site that is cut off (see `sites`).

A member *seeks* a free address that it wants to take, and is *able* to have one that it could
serve. The caller runs `Holder.step` periodically, and passes the voters' replies to `answered`.

A *pair* is a cluster with exactly two voters (`VOTERS`). The network votes by a probe of the
*neighbours* (ARP or NDP): silence counts as a lease. A *local* address is one that only the members
of a site can have, and its *rivals* are the members there that might get it from a majority.

Spec: protocol/spec/addresses.md, A1, A5, A6, A11 to A13, A16 and A21 to A23.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import field
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.addresses.leases import LEASE_S, LeaseRequest
from meshlb.core.addresses.network_vote import NETWORK, VOTERS, NetworkVote
from meshlb.core.addresses.sites import NO_SITE, Site
from meshlb.core.addresses.spread import fittest, surplus, takers
from meshlb.core.consensus.value import VotersList
from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import MEMBERS_MAX
from meshlb.model import NodeName
from meshlb.records import dataclass

USE_S: Final = 0.5
"""How long a lease is used, from the time at which it was requested.

The interface must have been given the address for another second by then. Later answers change
nothing.
"""

VALID_S: Final = 1
"""For how long the interface is given an address; the kernel counts in whole seconds."""

KERNEL_S: Final = 2.1
"""The time after which the kernel has removed an address that is not renewed.

It looks for expired addresses at most once a second (`check_lifetime` in net/ipv4/devinet.c,
`addrconf_verify_rtnl` in net/ipv6/addrconf.c).
"""

ASK_S: Final = 0.3
"""How often a member requests its leases; two requests may fail before it loses an address."""

SEEK_S: Final = 0.1
"""How often a member requests leases while it seeks an address."""

HEARD_S: Final = 2.0
"""How long a member's last `LeaseRequest`, which also reports its state, stays valid."""

GATHER_S: Final = 1.0
"""How long a member that has just started leaves addresses for voters it has not heard from.

If all start at once, the first one would otherwise take everything, and give it back later.
"""

STEADY_S: Final = 30.0
"""How long a member has to be present before others hand addresses over to it."""

MOVE_EVERY_S: Final = 10.0
"""The pause between two moves of addresses, because each one breaks the connections to it."""

ORPHANED_S: Final = 5.0
"""How long a member waits for another one to take a free address; longer than a lease. After that
the address is *orphaned*, and this member takes it."""

STAND_IN_S_MAX: Final = 3_600.0
"""The longest time for which a member keeps such an orphaned address from fitter members. The time
begins with `MOVE_EVERY_S`, and doubles whenever a release leaves the address without a holder."""

REQUESTS_MAX: Final = 8
"""The most requests that are remembered; answers to older ones come too late."""

PARTS_MAX: Final = 4
"""How many split votes in a row (leases from only a minority) a sought address may get.

After that, another member is assumed to seek the same address, and to have the other votes.
"""

REST_ROUNDS_MAX: Final = 6
"""The longest random back-off, counted in lease requests, after such a split vote."""


@dataclass(slots=True)
class _Asked:
    """One lease request of this member, and the answers so far."""

    at: float
    voters: VotersList
    named: frozenset[str]
    """The addresses that this member still wants; any that it no longer names were given back."""
    probed: tuple[str, ...]
    """The addresses that were also probed by ARP or neighbour discovery."""
    answers: dict[str, set[NodeName]] = field(default_factory=dict)
    """The members that lease each address, and perhaps the network."""
    won: set[str] = field(default_factory=set)
    """The addresses for which these answers have been enough."""


class _Member(NamedTuple):
    """The latest lease request of another member, and when it arrived."""

    said: LeaseRequest
    at: float
    able_since: float
    held_since: dict[str, float]
    """The addresses that it has, each with the time since which this member has known that."""


class Acquired(NamedTuple):
    """The time and the reason for which a member got an address."""

    since: float
    why: str


class Holding(NamedTuple):
    """The member that has an address, since when, and why."""

    name: NodeName
    since: float
    why: str


class Step(NamedTuple):
    """The actions to take now, in this order."""

    given_up: tuple[str, ...]
    """Addresses to remove from their interfaces before the request is sent."""
    request: LeaseRequest
    surplus: tuple[str, ...]
    """Addresses of which another member should have one; release it once its clients have gone."""
    probed: tuple[str, ...]
    """Addresses to probe on the network now; pass the result to `silent` or `opposed`."""
    for_fitter: tuple[str, ...]
    """Addresses that a fitter member should have; release them without waiting for long."""


class Holder:
    """One member's floating addresses.

    Attributes:
        history: the addresses that this member has, since when, and why.
        had_last: the addresses that it has, or was the last one to have, as far as it knows.
    """

    def __init__(
        self,
        me: NodeName,
        netns: int,
        draw: Callable[[int], int],
        *,
        present: Iterable[str] = (),
        now: float,
    ) -> None:
        """Start with the addresses that are `present`.

        Args:
            netns: the id of this member's kernel and network namespace; see `leases`.
            draw: returns a random number from 0 to its argument, inclusive.
            present: the addresses that an earlier process has left at the interfaces. They are held
                until they are given up, because no voter may consider them free.
        """
        self._me = me
        self._netns = netns
        self._draw = draw
        self._members: dict[NodeName, _Member] = {}
        self._asked: dict[int, _Asked] = {}
        self._leased_at = dict.fromkeys(present, now - (LEASE_S - KERNEL_S))
        """For each held address, when this member sent the last request that won a majority."""
        self._network = NetworkVote(self._leased_at, now)
        self.history = dict.fromkeys(
            self._leased_at, Acquired(now, "the previous process of this node held it")
        )
        self.had_last = {*self._leased_at}
        self._told: dict[NodeName, Mapping[str, Acquired]] = {}
        """The `history` of other members, as far as they have reported it."""
        self._latest: dict[str, NodeName] = {}
        """The other member that had each address last."""
        self._sought: tuple[str, ...] = ()
        self._parts: Counter[str] = Counter()
        """The number of split votes in a row, for each sought address."""
        self._rests: dict[str, int] = {}
        """The back-off for each address: the number of lease requests that still leave it out."""
        self._able: tuple[str, ...] = ()
        self._able_since = self._moved_at = 0.0
        self._unfit: Collection[NodeName] = ()
        self._slow: Collection[NodeName] = ()
        self._last_holders: dict[str, NodeName] = {}
        self._free_since: dict[str, float] = {}
        """Since when each address has been free, while a fitter or slow member should take it."""
        self._stand_ins: dict[str, float] = {}
        """How many seconds this member keeps each orphaned address that it has taken."""
        self._site = NO_SITE
        self._lends_until = now + LEASE_S
        """Until when another member may rely on a lease of this one."""
        self._recalled: frozenset[str] = frozenset()
        """The addresses of the previous process, for as long as voters may lease them only here."""
        self._started_at = now

    def receive(self, sender: NodeName, said: LeaseRequest, now: float) -> bool:
        """Store another member's report; return whether that member gives an address back."""
        before = self._members.get(sender)
        if before and before.said.place == said.place and before.said.number > said.number:
            return False
        if before is None or before.said.held != said.held:
            self._moved_at = now
        able_since = now
        known = dict[str, float]()
        if before is not None and now < before.at + HEARD_S:
            able_since = before.able_since if before.said.able else now
            known = before.held_since
        held_since = {address: known.get(address, now) for address in said.held}
        keep_newest(self._members, sender, _Member(said, now, able_since, held_since), MEMBERS_MAX)
        self._latest.update(dict.fromkeys(said.held, sender))
        self.had_last.difference_update({*said.held} - self._leased_at.keys())
        return before is not None and not set(before.said.held) <= set(said.held)

    def holders(self, now: float) -> dict[str, Holding]:
        """Return the holder of each address, as far as this member knows."""
        found = {}
        for name, member in self._recent(now).items():
            told = self._told.get(name, {})
            for address, since in member.held_since.items():
                said = told.get(address, Acquired(since, ""))
                found[address] = Holding(name, min(since, said.since), said.why)
        return found | {a: Holding(self._me, *taken) for a, taken in self.history.items()}

    def recall(self, history: Mapping[str, Acquired]) -> None:
        """Adopt what the last process knew: since when and why this member has its addresses."""
        self.history |= {a: taken for a, taken in history.items() if a in self.history}
        self._recalled = frozenset(history)

    def history_received(self, sender: NodeName, history: Mapping[str, Acquired]) -> None:
        """Store the `history` that another member has reported."""
        keep_newest(self._told, sender, history, MEMBERS_MAX)

    def able(self, address: str, now: float) -> list[NodeName]:
        """Return the other members that could have an address."""
        return [name for name, m in self._recent(now).items() if address in m.said.able]

    def unheard(self, members: Iterable[NodeName], now: float) -> set[NodeName]:
        """Return those `members` whose reports do not arrive."""
        return {*members} - self._recent(now).keys()

    def _recent(self, now: float) -> dict[NodeName, _Member]:
        return {name: m for name, m in self._members.items() if now < m.at + HEARD_S}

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
    ) -> Step:
        """Decide which addresses this member has from now on, and request their leases.

        Args:
            now: the time of a clock that does not go back while the machine runs.
            able: the addresses that this member could have.
            alive: the members that are not suspected to be dead.
            unfit: the members that have given up the duty to hold addresses, perhaps this one.
            slow: the members that keep their addresses, but may be too slow to get a lease.
            site: the terms for local addresses.
        """
        self._site = site
        if voters.may_lease or self._me not in voters.names:
            self._lends_until = now + ASK_S + LEASE_S
        for address, asked_at in [*self._leased_at.items()]:
            if now >= asked_at + LEASE_S:
                self._lose(address, now)
        was_able = bool(self._able)
        self._able = tuple(sorted(able))
        if self._able and not was_able:
            self._able_since = now
        members = {name: m for name, m in self._recent(now).items() if name in alive}
        yielded = self._yielded(members, voters, now) if len(voters.names) == VOTERS else ()
        given_up = tuple([a for a in self._leased_at if a not in self._able or a in yielded])
        self.had_last.difference_update(yielded)
        self.release(given_up, now)
        self._unfit = unfit
        self._slow = slow
        left = self._left_to_fitter(members, now)
        self._seek(members, voters.names if now < self._able_since + GATHER_S else (), now)
        number, named = round(now * 1_000_000), frozenset((*self._leased_at, *self._sought))
        for earlier in self._asked.values():
            earlier.named &= named
        probed = self._probed(voters, now)
        keep_newest(self._asked, number, _Asked(now, voters, named, probed), REQUESTS_MAX)
        return Step(
            given_up,
            LeaseRequest(
                number,
                (voters.number, voters.origin),
                self._netns,
                tuple(sorted(self._leased_at)),
                self._sought,
                tuple([a for a in self._able if a in named or a not in left]),
            ),
            self._surplus(members, now),
            probed,
            tuple([a for a in left if a in self.history and not self._stands_in(a, now)]),
        )

    def _left_to_fitter(self, members: dict[NodeName, _Member], now: float) -> list[str]:
        """Return the addresses that a fitter member could have, and note those that none takes."""
        able = {self._me: self._able, **{name: m.said.able for name, m in members.items()}}
        left = sorted({*self._able}.difference(fittest(able, self._unfit)[self._me]))
        taken = {address for member in members.values() for address in member.said.held}
        self._stand_ins = {a: s for a, s in self._stand_ins.items() if a in left and a not in taken}
        watched = self._able if self._slow and self._me not in self._slow else left
        free = {*watched}.difference(taken, self._leased_at)
        self._free_since = {address: self._free_since.get(address, now) for address in free}
        return left

    def _is_orphaned(self, address: str, now: float) -> bool:
        return now >= self._free_since.get(address, now) + ORPHANED_S

    def _stands_in(self, address: str, now: float) -> bool:
        """Return whether this member still keeps an orphaned address from fitter members."""
        return now < self.history[address].since + self._stand_ins.get(address, 0.0)

    def _yielded(
        self, members: dict[NodeName, _Member], voters: VotersList, now: float
    ) -> list[str]:
        """Return the addresses to give up because, after a partition, the other voter has them too.

        The other voter may keep them only if its list of voters is not older than this member's.
        """
        named = {
            address: name < self._me
            for name, member in members.items()
            for address in self._leased_at.keys() & set(member.said.held)
            if member.said.voters >= (voters.number, voters.origin)
        }
        return self._network.yielded_to_voter(named, now)

    def _probed(self, voters: VotersList, now: float) -> tuple[str, ...]:
        """Return the addresses for which to ask the neighbours.

        In a pair, these exclude sought addresses that a member within reach could have: that member
        leases them to this one, or needs them itself.
        """
        if len(voters.names) != VOTERS:
            local = self._site.rivals if self._site.may_keep else {}
            held = [address for address in self._leased_at if address in local]
            named = [*held, *(address for address in self._sought if address in local)]
            return self._network.to_ask(held, named if self._site.is_cut_off else (), now)
        sought = [address for address in self._sought if not self.able(address, now)]
        return self._network.to_ask(self._leased_at, sought, now)

    def release(self, addresses: Iterable[str], now: float) -> None:
        """Give up these addresses; call `step` immediately afterwards, which tells the others."""
        for address in addresses:
            self._lose(address, now)

    def _surplus(self, members: dict[NodeName, _Member], now: float) -> tuple[str, ...]:
        """Return the addresses of which one should move, once all members are steady."""
        if self._stand_ins or now < max(self._able_since + STEADY_S, self._moved_at + MOVE_EVERY_S):
            return ()
        steady = {
            n: m
            for n, m in members.items()
            if now >= m.able_since + STEADY_S and n not in self._slow
        }
        able = {self._me: self._able, **{n: m.said.able for n, m in steady.items()}}
        held = {self._me: [*self._leased_at], **{n: m.said.held for n, m in steady.items()}}
        return surplus(self._me, fittest(able, self._unfit), held)

    def _seek(
        self, members: dict[NodeName, _Member], expected: Collection[NodeName], now: float
    ) -> None:
        """Choose the addresses that nobody has and that this member ought to take."""
        self._rest()
        held = {self._me: [*self._leased_at], **{n: m.said.held for n, m in members.items()}}
        able = {
            **dict.fromkeys(expected, self._able),
            self._me: self._able,
            **{name: member.said.able for name, member in members.items()},
        }
        taken = {address: name for name, each in held.items() for address in each}
        free = {address for each in able.values() for address in each} - taken.keys()
        lapsed = {address: name for address, name in self._last_holders.items() if address in free}
        self._last_holders = taken | lapsed
        slow = {*self._slow} - {*lapsed.values()}  # Connections survive a short lapse of leases.
        chosen = takers(free, fittest(fittest(able, self._unfit), slow), held)
        if now >= self._started_at + LEASE_S:
            self._recalled = frozenset()
        chosen |= dict.fromkeys(sorted(free.intersection(self._recalled, self._able)), self._me)
        mine = [a for a, name in chosen.items() if name == self._me or self._is_orphaned(a, now)]
        self._sought = tuple([address for address in mine if address not in self._rests])

    def _rest(self) -> None:
        """Count down the back-offs, and start one for each address with too many split votes."""
        self._rests = {address: left - 1 for address, left in self._rests.items() if left > 1}
        parts = {
            address
            for asked in [*self._asked.values()][-1:]
            for address, voters in asked.answers.items()
            if voters and (address not in asked.probed or self._lacks_rival(asked, address))
        }
        for address in self._sought:
            if address not in parts or address in self.history:
                del self._parts[address]
                continue
            self._parts[address] += 1
            if self._parts[address] >= PARTS_MAX:
                del self._parts[address]
                self._leave(address)

    def _lacks_rival(self, asked: _Asked, address: str) -> bool:
        return not self._site.rivals.get(address, frozenset()) <= asked.answers[address]

    def _leave(self, address: str) -> None:
        """Stop seeking `address` for a random number of requests."""
        self._rests[address] = 1 + self._draw(REST_ROUNDS_MAX)

    def answered(
        self, voter: NodeName, number: int, leased: Iterable[str], now: float
    ) -> tuple[str, ...]:
        """Handle a voter's answer; return the addresses to give the interface for `VALID_S` now."""
        asked = self._asked.get(number)
        if asked is None or now > asked.at + USE_S:
            # Leases that come too late for this member would still keep others from an address.
            wanted = {a for member in self._recent(now).values() for a in member.said.sought}
            self._rests |= dict.fromkeys(wanted.intersection(leased), REST_ROUNDS_MAX)
            return ()
        return self._leased(asked, voter, asked.named.intersection(leased), now)

    def silent(self, address: str, number: int, now: float, *, is_proven: bool) -> tuple[str, ...]:
        """Record that no neighbour answered the probe for `address` sent with request `number`.

        Return the same as `answered`. `is_proven` says whether a neighbour could have answered.
        """
        asked = self._asked.get(number)
        if asked is None or address not in asked.named or now > asked.at + USE_S:
            return ()
        is_pair = len(asked.voters.names) == VOTERS
        if is_pair and address not in self._leased_at and self.able(address, now):
            return ()
        is_here = self._is_here(address, now)
        was_here = address in self.had_last
        if not self._network.is_silent(
            address, is_here=is_here, is_proven=is_proven, was_here=was_here
        ):
            return ()
        return self._leased(asked, NETWORK, (address,), now)

    def insists(self, address: str, number: int, now: float, *, has_it: bool) -> tuple[str, ...]:
        """Keep an address that another machine seeks, or has as well but will let go of.

        Return the same as `answered`.
        """
        asked = self._asked.get(number)
        is_kept = self._is_here(address, now)
        if has_it and not self._network.has_clients(address):
            is_kept = False
        if asked is None or not is_kept or not self.may_use(number, now):
            return ()
        return self._leased(asked, NETWORK, (address,), now)

    def opposed(
        self, address: str, number: int, now: float, *, has_it: bool, is_first: bool
    ) -> bool:
        """Handle a neighbour that has or seeks an address; return whether this member must let go.

        Args:
            address: the address; to let go, remove it from its interface first, and then release
                it.
            number: the number of the request with which neighbours were asked; a late answer
                changes nothing.
            has_it: whether the neighbour has the address; otherwise it seeks the address.
            is_first: whether the neighbour's hardware address is the lower one.
        """
        if not self.may_use(number, now):
            return False
        if address in self._site.rivals and self._network.is_agreed_since(address, now - KERNEL_S):
            return False  # The majority is only late, and a switch may answer for this machine.
        if self._is_here(address, now):
            is_yielded = has_it and self._network.is_yielded(address, now, to_first=is_first)
            if is_yielded:
                self.had_last.discard(address)
            return is_yielded
        if has_it:
            self.had_last.discard(address)
        # If both only seek the address, the one with the lower hardware address goes on.
        if not has_it and not is_first:
            return False
        self._network.refused(address)
        self._leave(address)
        return address in self._leased_at

    def _is_here(self, address: str, now: float) -> bool:
        """Return whether the interface still has `address`; it expires if this process stalls."""
        return address in self._leased_at and now < self._leased_at[address] + VALID_S

    def _leased(
        self, asked: _Asked, voter: NodeName, leased: Iterable[str], now: float
    ) -> tuple[str, ...]:
        """Count the leases of `voter`; return the addresses that have just got enough votes."""
        renewed = []
        for address in sorted(leased):  # The order of a set would differ from process to process.
            answers = asked.answers.setdefault(address, set())
            answers.add(voter)
            is_agreed = self._has_majority(asked, address)
            if is_agreed:
                self._network.agreed(address, asked.at, may_insist=address not in self._site.rivals)
            if address not in asked.won and (is_agreed or self._has_network(asked, address, now)):
                asked.won.add(address)
                self._leased_at[address] = max(asked.at, self._leased_at.get(address, asked.at))
                if address not in self.history:
                    self.had_last.add(address)
                    self._moved_at = now
                    self.history[address] = Acquired(now, self._why_free(address, now))
                    if self._is_orphaned(address, now):
                        for_s = 2 * self._stand_ins.get(address, MOVE_EVERY_S / 2)
                        self._stand_ins[address] = min(for_s, STAND_IN_S_MAX)
                renewed.append(address)
        return tuple(renewed)

    def _has_majority(self, asked: _Asked, address: str) -> bool:
        """Return whether most voters lease `address`, and no rival relies on this member for it."""
        answers = asked.answers[address]
        names = asked.voters.names
        is_new = address in self._site.rivals and address not in self._leased_at
        if is_new and self._me not in answers and asked.at < self._lends_until:
            return False
        return len(answers.intersection(names)) >= majority_of(len(names))

    def _has_network(self, asked: _Asked, address: str, now: float) -> bool:
        """Return whether the network's vote makes up for the missing majority."""
        answers = asked.answers[address]
        names = asked.voters.names
        if NETWORK not in answers:
            return False
        if len(names) == VOTERS:
            return not answers.isdisjoint(names)
        if address not in self._site.rivals or self._lacks_rival(asked, address):
            return False
        # Members within reach must consent: to a renewal those that hold the address too, and to a
        # take-over all that could have it.
        return self._me in answers and all(
            name in answers
            for name, member in self._recent(now).items()
            if address in (member.said.held if address in self._leased_at else member.said.able)
        )

    def _why_free(self, address: str, now: float) -> str:
        latest = self._latest.pop(address, None)
        if latest is None:
            return "no node held it"
        return f"{latest} released it" if latest in self._recent(now) else f"{latest} failed"

    def _lose(self, address: str, now: float) -> None:
        del self._leased_at[address]
        del self.history[address]
        self._network.lost(address)
        self._moved_at = now

    def may_use(self, number: int, now: float) -> bool:
        """Return whether an address that was requested with `number` may be renewed now."""
        asked = self._asked.get(number)
        return asked is not None and now <= asked.at + USE_S

    @property
    def next_in_s(self) -> float:
        """How many seconds to wait before the next step."""
        return SEEK_S if self._sought or self._network.is_opposed else ASK_S
