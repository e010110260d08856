"""Gossip: how news of members spreads, and which addresses are dialled to find members.

*News*, such as "B is suspected", is piggybacked on datagrams that are sent anyway, as far as each
has room. The news that was sent least often goes first; among equals, the newest. Each piece is
sent a fixed number of times, which grows with the logarithm of the cluster and is never below 12:
with fewer, small clusters miss a member too often (a limit of 4 among 8 members misses one in 4.5 %
of broadcasts). News that this node is the first to have is also sent over all open streams at once,
so that every member learns it within a round trip. A datagram to a suspect first tells the suspect
that it is suspected.

*Seeds and dead members* are dialled forever, so that a healed partition merges automatically.

Spec: protocol/spec/membership.md, "Dissemination".
"""

import itertools
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from meshlb.core.membership.events import Effect, SendDatagram, SendStream
from meshlb.core.membership.members import View
from meshlb.core.membership.timings import Timings
from meshlb.model import Address, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import DATAGRAM_PLAIN_BYTES_MAX
from meshlb.wire.messages import MemberUpdate, Message, Ping, PingRequest, PushPull

if TYPE_CHECKING:
    from random import Random

TRANSMISSIONS_MIN: Final = 12
TRANSMISSIONS_PER_DOUBLING: Final = 3
"""How many transmissions each doubling of the cluster adds, above 15 members."""

_FIXED_BYTES: Final = 32
_ADDRESS_BYTES: Final = 6
"""The size of the port and the lengths around an address."""

_VERSIONS_BYTES: Final = 27
"""The size of three integers, whatever their values."""


def size_bound_bytes(message: Message) -> int:
    """Return an upper bound for the size of a small membership message, whatever the codec."""
    match message:
        case MemberUpdate(name=name, address=address, reporter=reporter):
            names = len(name) + len(address.host) + len(reporter)
            return _FIXED_BYTES + _ADDRESS_BYTES + _VERSIONS_BYTES + names
        case PingRequest(target=target, address=address):
            return _FIXED_BYTES + _ADDRESS_BYTES + len(target) + len(address.host)
        case Ping(target=target):
            return _FIXED_BYTES + len(target)
        case PushPull(members=members):
            return _FIXED_BYTES + sum(map(size_bound_bytes, members))
        case _:
            return _FIXED_BYTES


def transmissions_for(members: int) -> int:
    """Return how often a piece of news is sent among `members`."""
    return max(TRANSMISSIONS_MIN, TRANSMISSIONS_PER_DOUBLING * members.bit_length())


@dataclass(slots=True)
class _News:
    update: MemberUpdate
    size_bytes: int
    queued: int
    told: int = 0


class BroadcastQueue:
    """The latest news of each member; bounded, as the view is, by one piece per member."""

    def __init__(self) -> None:
        self._news: dict[NodeName, _News] = {}
        self._queued = 0

    def __len__(self) -> int:
        return len(self._news)

    def push(self, update: MemberUpdate) -> None:
        """Spread `update` from now on, in place of older news of the same member."""
        self._queued += 1
        self._news[update.name] = _News(update, size_bound_bytes(update), self._queued)

    def pop(self, *, budget_bytes: int, members: int) -> list[MemberUpdate]:
        """Return the news to add to one packet with `budget_bytes` to spare."""
        if not self._news:
            return []
        chosen: list[MemberUpdate] = []
        limit = transmissions_for(members)
        for news in sorted(self._news.values(), key=lambda news: (news.told, -news.queued)):
            if news.size_bytes > budget_bytes:
                continue
            budget_bytes -= news.size_bytes
            chosen.append(news.update)
            news.told += 1
            if news.told >= limit:
                del self._news[news.update.name]
        return chosen


@dataclass(frozen=True, slots=True)
class ReturnPath:
    """The way to answer a message: by datagram to `source`, or on the stream if that is None."""

    peer: NodeName
    source: Address | None


class Outbox:
    """The effects of the current event, in order."""

    def __init__(self, view: View) -> None:
        self.view = view
        self._news = BroadcastQueue()
        self._pings = itertools.count(1)
        self._effects: list[Effect] = []
        self.streams: dict[NodeName, None] = {}
        """The peers with an open stream, in the order of opening."""

    @property
    def has_gossip(self) -> bool:
        """Whether news waits for datagrams to carry it."""
        return bool(self._news)

    def drain(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def datagram(self, to: Address, peer: NodeName, *messages: Message) -> None:
        """Send `messages` to `peer`, together with as much gossip as fits."""
        known = self.view.get(peer)
        if known and known.state is MemberState.SUSPECT and known.update() not in messages:
            messages += (known.update(),)
        if self._news:
            spare = DATAGRAM_PLAIN_BYTES_MAX - sum(map(size_bound_bytes, messages))
            messages += tuple(self._news.pop(budget_bytes=spare, members=self.view.live_count()))
        self._effects.append(SendDatagram(to, peer, messages))

    def ping(self, to: Address, peer: NodeName) -> int:
        """Ping `peer`; return the sequence number that its Ack will have."""
        seq = next(self._pings)
        self.datagram(to, peer, Ping(seq, peer))
        return seq

    def stream(self, peer: NodeName, *messages: Message) -> None:
        """Send `messages` on the stream to `peer`, if there is one."""
        if peer in self.streams:
            self._effects.append(SendStream(peer, messages))

    def answer(self, path: ReturnPath, *messages: Message) -> None:
        """Answer a message with `messages`, on the path by which it came."""
        if path.source is None:
            self._effects.append(SendStream(path.peer, messages))
        else:
            self.datagram(path.source, path.peer, *messages)

    def gossip(self, update: MemberUpdate) -> None:
        """Add `update` to the next datagrams."""
        self._news.push(update)

    def announce(self, update: MemberUpdate) -> None:
        """Send `update` over all streams now, and add it to the next datagrams as well."""
        self._news.push(update)
        for peer in self.streams:
            self._effects.append(SendStream(peer, (update,)))

    def announce_last(self, update: MemberUpdate, members: Iterable[NodeName]) -> None:
        """Announce `update` when no later packet follows.

        Members without a stream get a datagram of their own.
        """
        self.announce(update)
        for name in members:
            known = self.view.get(name)
            if known is not None and name not in self.streams:
                self._effects.append(SendDatagram(known.address, name, (update,)))


HURRIED: Final = 4
"""The longest wait between dials after `Contacts.hurry`, as a multiple of the first wait."""


@dataclass(slots=True)
class _Attempt:
    due_at: float
    wait_s: float


DIAL_SECOND_S: Final = 0.5
"""How long a live member waits before it dials another one whose name is lower than its own.

This way, two members seldom dial each other at the same time.
"""


class Contacts:
    """The addresses to dial because no stream reaches them; bounded by the view and the seeds."""

    def __init__(self, seeds: Iterable[Address], timings: Timings, rng: "Random") -> None:
        self.seeds = tuple(seeds)
        self._timings = timings
        self._rng = rng
        self._attempts: dict[Address, _Attempt] = {}

    def follow(self, view: View, streams: Iterable[NodeName], now: float) -> None:
        """Dial the seeds and all members, but no address that a stream to a live member reaches.

        Members that have left are dialled as well: they may be starting again, and their own seeds
        may all be gone.

        A new address is due at once, or after `DIAL_SECOND_S`; a known one keeps its time.
        """
        linked = [view.me, *filter(None, map(view.get, streams))]
        reached = {member.address for member in linked if member.is_live}
        due = dict.fromkeys(self.seeds, now)
        for member in view.all():
            is_second = member.is_live and member.name < view.me.name
            due.setdefault(member.address, now + DIAL_SECOND_S * is_second)
        self._attempts = {
            address: self._attempts.get(address) or _Attempt(at, self._timings.contact_first_s)
            for address, at in due.items()
            if address not in reached
        }

    def hurry(self, address: Address) -> None:
        """Keep retrying `address` quickly, because the member there will soon let this node in."""
        if (attempt := self._attempts.get(address)) is not None:
            attempt.wait_s = min(attempt.wait_s, HURRIED * self._timings.contact_first_s)

    def next_deadline(self) -> float:
        return min(each.due_at for each in self._attempts.values()) if self._attempts else math.inf

    def pop_due(self, now: float) -> list[Address]:
        """Return the addresses to dial now; each is due again after a longer wait.

        Each wait is drawn from the upper half of its length, so that members do not dial in step.
        """
        due = [address for address, attempt in self._attempts.items() if attempt.due_at <= now]
        for address in due:
            attempt = self._attempts[address]
            attempt.due_at = now + attempt.wait_s * self._rng.uniform(0.5, 1.0)
            attempt.wait_s = min(2 * attempt.wait_s, self._timings.contact_max_s)
        return due
