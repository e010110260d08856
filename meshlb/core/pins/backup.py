"""The backup's role: keep a new pin from being lost or contradicted if its primary fails.

Suppose a primary pins a session to web1 and crashes. Its successor must not choose web2. So the
primary first sends the pin to the key's backup (Replicate), which *holds* it or objects.

The backup's acknowledgement fences off outdated primaries: a deposed primary finds no backup that
agrees, and a primary that lacks a pin learns of it from the backup before it makes another.

A pin that the backup holds is not in the table yet, so no request is routed by it: the primary
decides whether it takes effect. If the primary crashes, stalls or is deposed after the backup's
acknowledgement but before it has logged the pin, only the backup has the pin. So the backup
*announces* the pin in the primary's place, that is, puts it into its own table and log:

* when the view changes before the primary has announced the pin,
* when a claimer asks the backup because the primary is silent,
* when the primary has not announced the pin within `HELD_S`.

A peer that crashes may have sent the end of its log to only some members. So each member remembers
the keys that a peer announced just before its last message, however long ago that was. When the
peer leaves the view, the member announces the pins of these keys before it sends its marker of the
new view (see the barrier in `slots`).

Spec: protocol/spec/pins.md, "Claims" and "Barrier".
"""

import math
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import replace

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import (
    Pin,
    is_acceptable,
    is_in_grace,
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

HELD_S = 2.0
"""How long a primary may take to announce a pin; far above its timeout for making one."""

HELD_MAX = 65_536
"""The maximum number of pins held at a time. Beyond that, the oldest is announced at once."""

RECENT_S = 0.5
"""The longest time between the arrivals of one log entry at two peers; far above the delay of a
stream."""

RECENT_KEYS_MAX = 8_192
"""The maximum number of keys remembered per peer. Beyond that, the oldest are left to the repair by
digests."""

OBJECTIONS_MAX = 4_096
"""The most objections (provisional pins reported to a primary) that this node remembers. Beyond
that, it may repeat the oldest."""

HeldPins = list[tuple[SessionKey, Pin]]


class Backup:
    """The pins that this node holds for the primaries whose backup it is."""

    def __init__(self, node: LocalNode, replica: Replica, unconfirmed: UnconfirmedPins) -> None:
        self._node = node
        self._replica = replica
        self._unconfirmed = unconfirmed
        self.held = PreparedPins()
        self._recent = RecentKeys()
        self._objections: OrderedDict[SessionKey, int] = OrderedDict()
        """The stamps of the provisional pins with which this backup has objected, by key."""

    def prepare(self, sender: NodeName, asked: Replicate, now: float) -> None:
        """Answer a member that believes it is the primary and asks this node to hold a pin."""
        key = asked.pin.key
        pin = pin_from_record(asked.pin, now=now)
        verdict, known = self._judge(sender, key, pin, now)
        if verdict is Verdict.DONE:
            self._announce(self.held.add(key, pin, primary=sender, now=now), now)
        record = None if known is None else record_from_pin(key, known, now=now)
        self._node.send(sender, ReplicateAnswer(asked.request, verdict, record))

    def _judge(
        self, sender: NodeName, key: SessionKey, proposed: Pin, now: float
    ) -> tuple[Verdict, Pin | None]:
        if self._node.slots.holders(key) != (sender, self._node.name):
            self._node.counters.fenced += 1
            return Verdict.FENCED, None
        if not is_acceptable(proposed):
            self._node.counters.refused += 1
            return Verdict.FENCED, None
        held = self.held.get(key)
        for known in (self._replica.stored(key), held):
            if known is None or (held is not None and _is_prepared(known, held, proposed)):
                continue
            if self._objects_once(key, known, proposed, now) or contradicts(known, proposed, now):
                return Verdict.EXISTS, known
        unconfirmed = self._unconfirmed.get(key, now)
        is_other = unconfirmed is not None and unconfirmed.backend != proposed.backend
        if unconfirmed is not None and is_other and unconfirmed.epoch >= proposed.epoch:
            return Verdict.EXISTS, replace(unconfirmed, rank=Rank.PROVISIONAL)
        return Verdict.DONE, None

    def _objects_once(self, key: SessionKey, known: Pin, proposed: Pin, now: float) -> bool:
        """Return True the first time that `proposed` would move the clients of a provisional pin.

        A proposal that was long under way has the earlier stamp, although no client follows it.
        """
        if (
            known.rank is not Rank.PROVISIONAL
            or not known.is_live(now)
            or known.epoch != proposed.epoch
            or known.backend == proposed.backend
            or self._objections.get(key) == known.stamp_ms
        ):
            return False
        keep_newest(self._objections, key, known.stamp_ms, OBJECTIONS_MAX)
        return True

    def log_received(self, teller: NodeName, records: Sequence[PinRecord], now: float) -> None:
        """Record that `teller` is announcing the pins in `records` to every member."""
        keys = []
        for record in records:
            self.held.confirmed(record.key, teller, epoch=record.epoch, rank=record.rank)
            keys.append(record.key)
        self._recent.add(teller, keys, now)

    def answered(self, teller: NodeName, record: PinRecord, now: float) -> None:
        """Record that `teller` has sent the pin in `record` to this node, and perhaps no other."""
        if teller != self._node.name:
            self._recent.add(teller, (record.key,), now)

    def hedged(self, key: SessionKey, now: float) -> None:
        """Announce the pin held for `key`, because a claimer finds the primary silent."""
        self._announce(self.held.release(key), now)

    def view_changed(self, now: float) -> None:
        """Announce the pins that others may have missed, before the new marker is sent."""
        self._release(self._node.slots.owners, now)

    def leave(self, now: float) -> None:
        """Announce all pins that others may have missed, whichever peer they came from."""
        self._release(frozenset(), now)

    def _release(self, owners: frozenset[NodeName], now: float) -> None:
        self._announce(self.held.release_all(), now)
        for key in dict.fromkeys(self._recent.release(owners)):
            pin = self._replica.stored(key)
            if pin is not None:
                self._node.counters.announced += 1
                self._node.replicate(key, pin)

    def handle_timer(self, now: float) -> None:
        """Announce the pins that their primary has not announced in time."""
        self._announce(self.held.overdue(now), now)

    def _announce(self, pins: HeldPins, now: float) -> None:
        for key, held in pins:
            if self._replica.merge(key, held, now) is not None:
                self._node.counters.announced += 1
                self._node.replicate(key, held)


def contradicts(known: Pin, proposed: Pin, now: float) -> bool:
    """Return whether the primary must learn of `known` before it may confirm `proposed`."""
    ttl_s = proposed.expires_at - now
    if known.expires_at <= now and not is_in_grace(known, ttl_s, now):
        return False
    if known.epoch != proposed.epoch:
        return known.epoch > proposed.epoch
    if merge_order(known) > merge_order(proposed):
        return True
    # `proposed` would win the merge. But the known pin stays unless it has both a lower rank and a
    # later stamp: a primary that knows this pin and prefers its own has made the same comparison.
    return known.backend != proposed.backend and (
        known.rank >= proposed.rank or merge_order(known)[2:] > merge_order(proposed)[2:]
    )


def _is_prepared(known: Pin, held: Pin, proposed: Pin) -> bool:
    """Return whether `held` is already `proposed`, and `known` a pin that nobody has agreed on."""
    is_held = (held.epoch, held.backend) == (proposed.epoch, proposed.backend)
    return is_held and known.epoch == proposed.epoch and known.rank < proposed.rank


@dataclass(frozen=True, slots=True)
class _HeldPin:
    pin: Pin
    primary: NodeName
    until: float


class PreparedPins:
    """The pins that this node holds as backup, in the order in which it acknowledged them."""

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
        self._held.pop(key, None)
        self._held[key] = _HeldPin(pin, primary, now + HELD_S)
        if len(self._held) <= HELD_MAX:
            return []
        oldest, held = self._held.popitem(last=False)
        return [(oldest, held.pin)]

    def confirmed(self, key: SessionKey, teller: NodeName, *, epoch: int, rank: int) -> None:
        """Release the pin held for `key` if its primary is announcing it.

        `teller` is announcing a pin of `key` with this epoch and rank to every member. The held pin
        is kept if `teller` is not its primary, or if it is newer than the announced one.
        """
        held = self._held.get(key)
        if (
            held is not None
            and held.primary == teller
            and (held.pin.epoch, held.pin.rank) <= (epoch, rank)
        ):
            del self._held[key]

    def next_deadline(self) -> float:
        """Return when the oldest pin has been held for long enough; infinity if none is held."""
        return next(iter(self._held.values())).until if self._held else math.inf

    def overdue(self, now: float) -> HeldPins:
        """Release the pins that their primary has not announced in time, and return them."""
        due: HeldPins = []
        while self._held and next(iter(self._held.values())).until <= now:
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
    """The keys that each peer announced recently, the oldest first."""

    def __init__(self) -> None:
        self._by_peer: dict[NodeName, deque[tuple[float, SessionKey]]] = {}

    def add(self, peer: NodeName, keys: Iterable[SessionKey], now: float) -> None:
        told = self._by_peer.get(peer)
        if told is None:
            told = self._by_peer[peer] = deque(maxlen=RECENT_KEYS_MAX)
        for key in keys:
            told.append((now, key))
        while told and told[0][0] < now - RECENT_S:
            told.popleft()

    def release(self, owners: frozenset[NodeName]) -> list[SessionKey]:
        """Forget the peers that are not in `owners`; return the last keys that they announced."""
        gone = [peer for peer in self._by_peer if peer not in owners]
        return [key for peer in gone for _, key in self._by_peer.pop(peer)]
