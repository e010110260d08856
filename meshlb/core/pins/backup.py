"""The backup's role: keep a new pin from being lost or contradicted if its primary fails.

Each session key has a primary and a backup, which agree on its pin. Suppose a primary pins a
session to web1 and crashes. Its successor must not choose web2. So the primary first sends the pin
to the backup (`Replicate`), which either objects or holds the pin, much like a participant that has
prepared in a two-phase commit.

The backup's acknowledgement fences off outdated primaries: a deposed primary finds no backup that
agrees, and a primary that lacks a pin learns of it from the backup before it makes another.

A pin that the backup holds is not in the table yet, so no request is routed by it: the primary
decides whether it takes effect. If the primary crashes, stalls or is deposed after the backup's
acknowledgement but before it has logged the pin, only the backup has the pin. So the backup
announces the pin in the primary's place, that is, puts it into its own table and replication log:

* when the view of the members changes before the primary has announced the pin,
* when a node asks the backup for the pin because the primary is silent (a hedged claim),
* when the primary has not announced the pin within `HOLD_TIMEOUT_S`.

A peer that crashes may have sent the end of its log to only some members. So each member remembers
the keys that a peer announced just before its last message, however long ago that was. When the
peer leaves the view, the member announces the pins of these keys before it sends its marker of the
new view: the message which tells the others that they now have all its earlier pins.

Of two pins of a key, the one with the higher epoch (version) wins, then the one with the higher
rank (how firmly it was agreed on), then the one with the earlier stamp (its time of creation).

Spec: protocol/spec/pins.md, "Claims" and "Barrier".
"""

import math
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import replace

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import (
    Pin,
    is_in_grace,
    is_storable,
    merge_order,
    pin_from_record,
    record_from_pin,
)
from meshlb.core.pins.replica import Replica
from meshlb.core.pins.slots import LocalNode
from meshlb.core.pins.unconfirmed import UnconfirmedPins
from meshlb.model import NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import PinRecord, Rank, Replicate, ReplicateAnswer, Verdict

HOLD_TIMEOUT_S = 2.0
"""How long the backup holds a pin before it announces the pin itself. This is far above the
primary's timeout for making a pin.
"""

HELD_MAX = 65_536
"""The maximum number of pins held at a time. Beyond that, the oldest is announced at once."""

RECENT_S = 0.5
"""How long before its last message a peer may have announced a pin that has not reached all
members. This is far above the delay of a stream.
"""

RECENT_KEYS_MAX = 8_192
"""The maximum number of recently announced keys that are remembered per peer. Beyond that, the
oldest are left to the periodic comparison of tables (see `digest`).
"""

OBJECTIONS_MAX = 4_096
"""The most keys for which this node remembers that it has objected to a proposal with a provisional
pin (one made without agreement). Beyond that, it may repeat the oldest objection.
"""

HeldPins = list[tuple[SessionKey, Pin]]


class Backup:
    """Holds the pins that primaries propose, and announces those that members may have missed.

    These are the held pins of a silent primary, and the last pins of any peer that has left.
    """

    def __init__(self, node: LocalNode, replica: Replica, unconfirmed: UnconfirmedPins) -> None:
        """Start without held pins.

        Args:
            node: this node's view of the members, and its queue of messages and announcements.
            replica: this node's stick table.
            unconfirmed: the pins that this node has proposed as primary, with an unknown outcome.
        """
        self._node = node
        self._replica = replica
        self._unconfirmed = unconfirmed
        self.held = PreparedPins()
        self._recent_keys = RecentKeys()
        self._objections: OrderedDict[SessionKey, int] = OrderedDict()
        """The stamps of the provisional pins with which this backup has objected, by key."""

    def on_replicate(self, sender: NodeName, request: Replicate, now: float) -> None:
        """Answer a member that believes it is the primary and asks this node to hold a pin."""
        key = request.pin.key
        pin = pin_from_record(request.pin, now=now)
        verdict, conflicting = self._check_proposal(sender, key, pin, now)
        if verdict is Verdict.DONE:
            evicted = self.held.add(key, pin, primary=sender, now=now)
            self._announce(evicted, now)
        record = None if conflicting is None else record_from_pin(key, conflicting, now=now)
        self._node.send(sender, ReplicateAnswer(request.request, verdict, record))

    def _check_proposal(
        self, sender: NodeName, key: SessionKey, proposed: Pin, now: float
    ) -> tuple[Verdict, Pin | None]:
        """Decide whether to hold `proposed`; return the verdict and, for EXISTS, the rival pin.

        DONE means that the pin is to be held, and FENCED that the request is refused.
        """
        if self._node.slots.primary_and_backup(key) != (sender, self._node.name):
            # In this node's view, the sender is not the primary, or this node is not the backup.
            self._node.counters.fenced += 1
            return Verdict.FENCED, None
        if not is_storable(proposed):  # Its epoch or stamp is too large for the store.
            self._node.counters.refused += 1
            return Verdict.FENCED, None

        # Object with a pin that contradicts the proposal, whether it is in the table or held.
        held = self.held.get(key)
        for known in (self._replica.stored(key), held):
            if known is None or (held is not None and _is_overruled_by_held(known, held, proposed)):
                continue
            if self._objects_once(key, known, proposed, now) or contradicts(known, proposed, now):
                return Verdict.EXISTS, known

        # This node may have proposed another backend when it was primary itself, and its backup
        # may hold that pin. Report it with the lowest rank, because it is not known to be agreed.
        unconfirmed = self._unconfirmed.get(key, now)
        has_other_backend = unconfirmed is not None and unconfirmed.backend != proposed.backend
        if unconfirmed is not None and has_other_backend and unconfirmed.epoch >= proposed.epoch:
            return Verdict.EXISTS, replace(unconfirmed, rank=Rank.PROVISIONAL)
        return Verdict.DONE, None

    def _objects_once(self, key: SessionKey, known: Pin, proposed: Pin, now: float) -> bool:
        """Return True the first time that `proposed` would move the clients of a provisional pin.

        Such a pin was made without agreement, but clients may follow it already. Comparing stamps
        would not protect it: a proposal that was delayed has the earlier stamp, although no client
        follows it.
        """
        if (
            known.rank is not Rank.PROVISIONAL
            or not known.is_live(now)
            or known.epoch != proposed.epoch
            or known.backend == proposed.backend
            or self._objections.get(key) == known.stamp_ms  # This node has objected already.
        ):
            return False
        keep_newest(self._objections, key, known.stamp_ms, OBJECTIONS_MAX)
        return True

    def on_delta(self, sender: NodeName, records: Sequence[PinRecord], now: float) -> None:
        """Record that `sender` is announcing the pins in `records` to every member."""
        keys = []
        for record in records:
            self.held.on_announced(record.key, sender, epoch=record.epoch, rank=record.rank)
            keys.append(record.key)
        self._recent_keys.add(sender, keys, now)

    def on_claim_answer(self, sender: NodeName, record: PinRecord, now: float) -> None:
        """Record that `sender` has answered a claim with a pin, which other members may lack."""
        if sender != self._node.name:
            self._recent_keys.add(sender, (record.key,), now)

    def announce_held_pin(self, key: SessionKey, now: float) -> None:
        """Announce the pin held for `key`, if any, because a claim cannot wait for the primary."""
        self._announce(self.held.release(key), now)

    def on_view_changed(self, now: float) -> None:
        """Announce the pins that others may have missed; call it before sending the new marker."""
        self._announce_missed_pins(self._node.slots.owners, now)

    def leave(self, now: float) -> None:
        """Before this node leaves, announce all pins that others may have missed, from any peer."""
        self._announce_missed_pins(frozenset(), now)

    def _announce_missed_pins(self, owners: frozenset[NodeName], now: float) -> None:
        """Announce all held pins, and the last pins of each peer that is not in `owners`.

        The owners are the members that can be a primary or a backup.
        """
        self._announce(self.held.release_all(), now)
        # `fromkeys` removes duplicates and keeps the order.
        for key in dict.fromkeys(self._recent_keys.pop_departed(owners)):
            pin = self._replica.stored(key)
            if pin is not None:
                self._node.counters.announced += 1
                self._node.announce(key, pin)

    def handle_timer(self, now: float) -> None:
        """Announce the pins that their primary has not announced in time."""
        self._announce(self.held.release_overdue(now), now)

    def _announce(self, pins: HeldPins, now: float) -> None:
        """Merge formerly held pins into the table, and replicate those that change it."""
        for key, held in pins:
            if self._replica.merge(key, held, now) is not None:
                self._node.counters.announced += 1
                self._node.announce(key, held)


def contradicts(known: Pin, proposed: Pin, now: float) -> bool:
    """Return whether the primary must learn of `known` before it may confirm `proposed`."""
    ttl_s = proposed.expires_at - now
    if known.expires_at <= now and not is_in_grace(known, ttl_s, now):
        # `known` has expired, and no other node can have kept it in use.
        return False
    if known.epoch != proposed.epoch:
        return known.epoch > proposed.epoch
    if merge_order(known) > merge_order(proposed):
        return True
    # `proposed` would win the merge. But a known pin to another backend gives way only if it has
    # both a lower rank and a later stamp. A primary that has seen this pin and insists on its own
    # shows that by an earlier stamp. `[2:]` leaves epoch and rank out of the comparison.
    return known.backend != proposed.backend and (
        known.rank >= proposed.rank or merge_order(known)[2:] > merge_order(proposed)[2:]
    )


def _is_overruled_by_held(known: Pin, held: Pin, proposed: Pin) -> bool:
    """Return whether `known` is no reason to object, because `proposed` is held already.

    That applies if `known` has the same epoch as `proposed`, and a lower rank.
    """
    is_already_held = (held.epoch, held.backend) == (proposed.epoch, proposed.backend)
    return is_already_held and known.epoch == proposed.epoch and known.rank < proposed.rank


@dataclass(frozen=True, slots=True)
class _HeldPin:
    pin: Pin
    primary: NodeName
    deadline: float
    """When this node announces the pin itself, unless the primary has done so."""


class PreparedPins:
    """The pins that this node has agreed to hold as backup, the oldest first.

    They are not in the stick table, and stay here until their primary or this node announces them.
    """

    def __init__(self) -> None:
        # An OrderedDict, because finding the first key of a dict that is emptied from the front is
        # not O(1).
        self._held: OrderedDict[SessionKey, _HeldPin] = OrderedDict()

    def __len__(self) -> int:
        return len(self._held)

    def get(self, key: SessionKey) -> Pin | None:
        held = self._held.get(key)
        return None if held is None else held.pin

    def add(self, key: SessionKey, pin: Pin, *, primary: NodeName, now: float) -> HeldPins:
        """Hold a pin for `primary`; return the pins to announce because too many are held."""
        self._held.pop(key, None)  # Move the key to the end, to keep the deadlines in order.
        self._held[key] = _HeldPin(pin, primary, now + HOLD_TIMEOUT_S)
        if len(self._held) <= HELD_MAX:
            return []
        oldest_key, held = self._held.popitem(last=False)
        return [(oldest_key, held.pin)]

    def on_announced(self, key: SessionKey, sender: NodeName, *, epoch: int, rank: int) -> None:
        """Stop holding the pin of `key` if its primary is announcing it.

        `sender` is announcing a pin of `key` with this epoch and rank to every member. The held pin
        is kept if `sender` is not its primary, or if it is newer than the announced one.
        """
        held = self._held.get(key)
        if (
            held is not None
            and held.primary == sender
            and (held.pin.epoch, held.pin.rank) <= (epoch, rank)
        ):
            del self._held[key]

    def next_deadline(self) -> float:
        """Return when the oldest held pin is due to be announced; infinity if none is held."""
        return next(iter(self._held.values())).deadline if self._held else math.inf

    def release_overdue(self, now: float) -> HeldPins:
        """Release the pins that their primary has not announced in time, and return them."""
        due: HeldPins = []
        while self._held and next(iter(self._held.values())).deadline <= now:
            key, held = self._held.popitem(last=False)
            due.append((key, held.pin))
        return due

    def release(self, key: SessionKey) -> HeldPins:
        """Release the pin of `key`, and return it to be announced."""
        held = self._held.pop(key, None)
        return [] if held is None else [(key, held.pin)]

    def release_all(self) -> HeldPins:
        """Release all pins, and return them to be announced."""
        due = [(key, held.pin) for key, held in self._held.items()]
        self._held.clear()
        return due


class RecentKeys:
    """The keys that each peer announced last, in case it crashes before all members have them."""

    def __init__(self) -> None:
        self._by_peer: dict[NodeName, deque[tuple[float, SessionKey]]] = {}
        """By peer: (time of arrival, key), the oldest first."""

    def add(self, peer: NodeName, keys: Iterable[SessionKey], now: float) -> None:
        """Add keys that `peer` has just sent, and drop those that it sent over `RECENT_S` ago."""
        recent_keys = self._by_peer.get(peer)
        if recent_keys is None:
            recent_keys = self._by_peer[peer] = deque(maxlen=RECENT_KEYS_MAX)
        for key in keys:
            recent_keys.append((now, key))
        while recent_keys and recent_keys[0][0] < now - RECENT_S:
            recent_keys.popleft()

    def pop_departed(self, owners: frozenset[NodeName]) -> list[SessionKey]:
        """Forget the peers that are not in `owners`; return the last keys that they announced."""
        gone = [peer for peer in self._by_peer if peer not in owners]
        return [key for peer in gone for _, key in self._by_peer.pop(peer)]
