"""Gossip: how updates about members spread, and which addresses are dialled to find members.

An update, such as "B is suspected", is piggybacked on datagrams that are sent anyway, as far as
they have space. The update that was sent least often goes first; among equals, the newest. Each
update is sent a fixed number of times, which grows with the logarithm of the cluster's size and is
never below 12: with fewer, small clusters miss a member too often (a limit of 4 among 8 members
misses one in 4.5 % of broadcasts). An update that this node is the first to have is also sent over
all open TCP streams at once, so that every member learns it within a round trip. A datagram to a
suspect carries the suspicion ahead of any other gossip.

Seeds (the join addresses) and dead members are dialled forever, so that a healed partition merges
automatically.

Spec: protocol/spec/membership.md, "Dissemination".
"""

__lazy_modules__ = ["random"]

import itertools
import math
from collections.abc import Iterable
from random import Random
from typing import Final

from meshlb.core.membership.events import Effect, SendDatagram, SendStream
from meshlb.core.membership.members import View
from meshlb.core.membership.timings import Timings
from meshlb.model import Address, MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import DATAGRAM_PLAIN_BYTES_MAX
from meshlb.wire.messages import MemberUpdate, Message, Ping, PingRequest, PushPull

TRANSMISSIONS_MIN: Final = 12
TRANSMISSIONS_PER_DOUBLING: Final = 3
"""How many transmissions each doubling of the cluster adds, above 15 members."""

_FIXED_BYTES: Final = 32
"""An upper bound for the encoded size of a message without its names, address and versions."""
_ADDRESS_BYTES: Final = 6
"""The encoded size of an address without its host: the port and the length prefixes."""

_VERSIONS_BYTES: Final = 27
"""An upper bound for three integers: the lowest and highest protocol version, and the features."""


def size_bound_bytes(message: Message) -> int:
    """Return an upper bound for the size of a small membership message, whatever the codec."""
    match message:
        case MemberUpdate(name=name, address=address, reporter=reporter):
            strings_bytes = len(name) + len(address.host) + len(reporter)
            return _FIXED_BYTES + _ADDRESS_BYTES + _VERSIONS_BYTES + strings_bytes
        case PingRequest(target=target, address=address):
            return _FIXED_BYTES + _ADDRESS_BYTES + len(target) + len(address.host)
        case Ping(target=target):
            return _FIXED_BYTES + len(target)
        case PushPull(members=members):
            return _FIXED_BYTES + sum(map(size_bound_bytes, members))
        case _:
            return _FIXED_BYTES


def transmissions_for(member_count: int) -> int:
    """Return how often an update is sent in a cluster of `member_count` members."""
    return max(TRANSMISSIONS_MIN, TRANSMISSIONS_PER_DOUBLING * member_count.bit_length())


@dataclass(slots=True)
class _QueuedUpdate:
    update: MemberUpdate
    size_bytes: int
    serial: int
    """The update's position in the order of queueing; a newer update has a higher number."""
    transmissions: int = 0


class BroadcastQueue:
    """The updates to gossip; it holds only the latest of each member, so the view bounds it."""

    def __init__(self) -> None:
        self._updates: dict[NodeName, _QueuedUpdate] = {}
        self._last_serial = 0

    def __len__(self) -> int:
        return len(self._updates)

    def push(self, update: MemberUpdate) -> None:
        """Spread `update` from now on, in place of any older update about the same member."""
        self._last_serial += 1
        self._updates[update.name] = _QueuedUpdate(
            update, size_bound_bytes(update), self._last_serial
        )

    def pop(self, *, budget_bytes: int, member_count: int) -> list[MemberUpdate]:
        """Return the updates to add to one packet that has `budget_bytes` to spare.

        An update stays queued until it has been sent often enough for `member_count` live members.
        """
        if not self._updates:
            return []
        chosen: list[MemberUpdate] = []
        limit = transmissions_for(member_count)
        for entry in sorted(
            self._updates.values(), key=lambda entry: (entry.transmissions, -entry.serial)
        ):
            if entry.size_bytes > budget_bytes:
                continue
            budget_bytes -= entry.size_bytes
            chosen.append(entry.update)
            entry.transmissions += 1
            if entry.transmissions >= limit:
                del self._updates[entry.update.name]
        return chosen


@dataclass(frozen=True, slots=True)
class ReturnPath:
    """The way to answer a message: by datagram to `source`, or on the stream if that is None."""

    peer: NodeName
    source: Address | None


class Outbox:
    """Collects the effects of the current event in order, and adds gossip to datagrams."""

    def __init__(self, view: View) -> None:
        self.view = view
        """This node's list of members, with the state that it believes each to be in."""
        self._gossip_queue = BroadcastQueue()
        self._ping_seqs = itertools.count(1)
        self._effects: list[Effect] = []
        self.streams: dict[NodeName, None] = {}
        """The peers with an open TCP stream, as a set in the order of opening."""

    @property
    def has_gossip(self) -> bool:
        """Whether updates are waiting for datagrams to carry them."""
        return bool(self._gossip_queue)

    def drain(self) -> list[Effect]:
        """Return the effects collected so far, and forget them."""
        effects = self._effects
        self._effects = []
        return effects

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send_datagram(self, to: Address, peer: NodeName, *messages: Message) -> None:
        """Send `messages` to `peer`, together with as much gossip as fits."""
        member = self.view.get(peer)
        # A suspect has to learn that it is suspected, so that it can refute that.
        if member and member.state is MemberState.SUSPECT and member.to_update() not in messages:
            messages += (member.to_update(),)
        if self._gossip_queue:
            spare_bytes = DATAGRAM_PLAIN_BYTES_MAX - sum(map(size_bound_bytes, messages))
            messages += tuple(
                self._gossip_queue.pop(
                    budget_bytes=spare_bytes, member_count=self.view.live_count()
                )
            )
        self._effects.append(SendDatagram(to, peer, messages))

    def ping(self, to: Address, peer: NodeName) -> int:
        """Ping `peer`; return the sequence number that its Ack will have."""
        seq = next(self._ping_seqs)
        self.send_datagram(to, peer, Ping(seq, peer))
        return seq

    def send_on_stream(self, peer: NodeName, *messages: Message) -> None:
        """Send `messages` on the stream to `peer`, if there is one."""
        if peer in self.streams:
            self._effects.append(SendStream(peer, messages))

    def answer(self, path: ReturnPath, *messages: Message) -> None:
        """Answer a message with `messages`, on the path by which it came."""
        if path.source is None:
            self._effects.append(SendStream(path.peer, messages))
        else:
            self.send_datagram(path.source, path.peer, *messages)

    def gossip(self, update: MemberUpdate) -> None:
        """Add `update` to the next datagrams."""
        self._gossip_queue.push(update)

    def announce(self, update: MemberUpdate) -> None:
        """Send `update` over all streams now, and add it to the next datagrams as well."""
        self._gossip_queue.push(update)
        for peer in self.streams:
            self._effects.append(SendStream(peer, (update,)))

    def announce_last(self, update: MemberUpdate, members: Iterable[NodeName]) -> None:
        """Announce `update` as this node's last message, so no later datagram can carry it.

        Those of `members` that have no stream get a datagram of their own.
        """
        self.announce(update)
        for name in members:
            member = self.view.get(name)
            if member is not None and name not in self.streams:
                self._effects.append(SendDatagram(member.address, name, (update,)))


EXPEDITED_WAIT_FACTOR: Final = 4
"""The longest wait between dials after `DialSchedule.expedite`, as a multiple of the first wait."""


@dataclass(slots=True)
class _DialBackoff:
    due_at: float
    wait_s: float


DIAL_DELAY_S: Final = 0.5
"""How long this node waits before it dials a live member whose name sorts before its own.

That member dials at once, so two members seldom dial each other at the same time.
"""


class DialSchedule:
    """The addresses to dial because no stream reaches them, each with its backoff.

    The view and the seeds (the join addresses) bound their number.
    """

    def __init__(self, seeds: Iterable[Address], timings: Timings, rng: Random) -> None:
        self.seeds = tuple(seeds)
        self._timings = timings
        self._rng = rng
        self._attempts: dict[Address, _DialBackoff] = {}

    def update(self, view: View, streams: Iterable[NodeName], now: float) -> None:
        """Schedule dials to the seeds and all members, except to live members with a stream.

        Members that have left are dialled as well: they may be starting again, and their own seeds
        may all be gone.

        A new address is due at once, or after `DIAL_DELAY_S`. An address that is already scheduled
        keeps its time.
        """
        connected = [view.me, *filter(None, map(view.get, streams))]
        connected_addresses = {member.address for member in connected if member.is_live}

        first_dial_at = dict.fromkeys(self.seeds, now)
        for member in view.all():
            peer_dials_first = member.is_live and member.name < view.me.name
            first_dial_at.setdefault(
                member.address, now + DIAL_DELAY_S if peer_dials_first else now
            )

        self._attempts = {
            address: self._attempts.get(address)
            or _DialBackoff(due_at, self._timings.contact_first_s)
            for address, due_at in first_dial_at.items()
            if address not in connected_addresses
        }

    def expedite(self, address: Address) -> None:
        """Keep retrying `address` quickly, because the member there will soon let this node in.

        That member refuses this node only until it considers this node's previous process dead.
        """
        if (attempt := self._attempts.get(address)) is not None:
            attempt.wait_s = min(
                attempt.wait_s, EXPEDITED_WAIT_FACTOR * self._timings.contact_first_s
            )

    def next_deadline(self) -> float:
        return min(dial.due_at for dial in self._attempts.values()) if self._attempts else math.inf

    def pop_due(self, now: float) -> list[Address]:
        """Return the addresses to dial now; each is due again after a longer wait.

        Each wait is shortened at random by up to half, so that members do not dial in step.
        """
        due = [address for address, attempt in self._attempts.items() if attempt.due_at <= now]
        for address in due:
            attempt = self._attempts[address]
            attempt.due_at = now + attempt.wait_s * self._rng.uniform(0.5, 1.0)
            attempt.wait_s = min(2 * attempt.wait_s, self._timings.contact_max_s)
        return due
