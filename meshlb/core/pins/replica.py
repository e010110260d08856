"""This node's copy of the stick table, and the pins that it makes without agreement.

`Replica` answers look-ups without asking any peer, and merges the pins that peers send. `Fallback`
makes a pin when a claim, the request to the key's primary for an agreed pin, gets no answer.

An expired pin or tombstone always loses to an unexpired one, whatever their epochs (versions):
other members may already have forgotten the expired record and made a new pin. In all other cases
`pin.merge` alone decides: by epoch, then by rank (how firmly the pin was agreed on), then by age.

If the cluster does not agree in time, a node still serves its client:

* A key without a record gets a provisional pin. It is replicated like any other pin, and loses to
  every agreed one. Each member remembers the provisional pins that it receives; the pin's maker and
  the key's primary claim it again until it is agreed on.
* A key with a tombstone, or with a pin whose backend the client cannot use, gets a local pin. Only
  this node follows that pin, and only for a while, because only the key's primary and backup
  together may move a pin. `local_pins` decides when it ends.

Spec: protocol/spec/pins.md, "Merge" and "Without agreement".
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace
from typing import Protocol

from meshlb.bounded import keep_newest
from meshlb.core.pins.local_pins import LOCAL_PIN_MINORITY_S, LOCAL_PIN_S, LocalPins
from meshlb.core.pins.pin import (
    Pin,
    Proposal,
    epoch_after,
    is_conflict,
    is_in_grace,
    is_storable,
    merge,
    new_pin,
    pin_from_record,
    proposal_from_pin,
    renewed,
    same_pin,
    tombstone,
    touched,
    with_lifetime,
)
from meshlb.core.pins.slots import LocalNode
from meshlb.model import NodeName, SessionKey
from meshlb.wire.messages import PinRecord, Rank

JITTER_S = 0.1
"""Lifetimes that differ by less than this count as equal, because each delivery adds its delay."""


class PinStore(Protocol):
    """The storage of pins: LMDB in production, a dict in tests."""

    def get(self, key: SessionKey) -> Pin | None:
        """Return the record of `key`: a live pin, an expired one or a tombstone."""

    def put(self, key: SessionKey, pin: Pin) -> None:
        """Keep `pin` as the record of `key`; the next `get` returns it."""


class Replica:
    """The stick table of one node.

    `now` is always table time: the wall-clock time at which the process started, plus the monotonic
    time since.
    """

    def __init__(self, store: PinStore, node: LocalNode) -> None:
        self._store = store
        self._node = node
        self._local_pins = LocalPins()
        """The pins that override the table on this node, and are not replicated."""
        self.stored = store.get
        """The function that returns the record of a key in the table, regardless of local pins."""

    def look_up(self, key: SessionKey, now: float) -> Pin | None:
        """Return the live pin to route by, if any; a local pin takes precedence over the table."""
        pin = self._store.get(key)
        if self._local_pins and (local := self._local_pins.find(key, pin, now)) is not None:
            return local
        if pin is None or not pin.is_live(now):
            return None
        return pin

    def local_or_stored(self, key: SessionKey, now: float) -> Pin | None:
        """Return the local pin of `key`, or else its record, even if expired or a tombstone."""
        stored = self._store.get(key)
        if self._local_pins and (local := self._local_pins.find(key, stored, now)) is not None:
            return local
        return stored

    # Writing -----------------------------------------------------------------------------

    def merge(self, key: SessionKey, incoming: Pin, now: float) -> Pin | None:
        """Merge `incoming` into the table; return the new record, or None if nothing changed."""
        stored = self._store.get(key)
        if stored is None:
            self._store.put(key, incoming)
            return incoming
        # An expired record loses whatever its epoch: peers may have forgotten it, and pinned the
        # key again.
        if stored.expires_at <= now < incoming.expires_at:
            winner = incoming
        elif incoming.expires_at <= now < stored.expires_at:
            return None
        else:
            winner = merge(stored, incoming)
            # A conflict is two backends for one key and epoch, each agreed on with a quorum.
            if stored.expires_at > now and is_conflict(stored, incoming):
                self._node.counters.conflicts += 1
        if winner is stored or _differs_by_jitter(stored, winner):
            return None
        self._store.put(key, winner)
        return winner

    def merge_and_announce(self, key: SessionKey, pin: Pin, now: float) -> Pin:
        """Merge `pin`, announce any change to the peers, and return the record that has won."""
        merged = self.merge(key, pin, now)
        if merged is not None:
            self._node.announce(key, merged)
        return merged or self._store.get(key) or pin

    def merge_record(self, record: PinRecord, now: float) -> Pin | None:
        """Merge a peer's record; return the new record of its key, or None if nothing changed."""
        return self.merge_received(record.key, pin_from_record(record, now=now), now)

    def merge_received(self, key: SessionKey, incoming: Pin, now: float) -> Pin | None:
        """Check and merge a peer's pin; return the new record, or None if nothing changed."""
        if not is_storable(incoming):
            self._node.counters.refused += 1
            return None
        # This node's next pins get a later timestamp than this one, unless it is too far ahead.
        self._node.stamps.observe(key, incoming.stamp_ms, now)
        return self.merge(key, incoming, now)

    def create_unclaimed(self, proposal: Proposal, *, epoch: int, now: float) -> tuple[Pin, bool]:
        """Pin a key without a claim, because no other node can be claiming it.

        An example is the key in a cookie that meshlb has generated itself.

        Returns:
            The pin of the key, which may be a newer one or a tombstone, and whether it is new here
            and has to be replicated.
        """
        known = self._store.get(proposal.key)
        if known is not None and known.prevails_over_epoch(epoch, now):
            return known, False
        pin = new_pin(
            proposal,
            epoch=epoch,
            rank=self._node.rank,
            stamp_ms=self._node.stamps.next_stamp(proposal.key, now),
            claimer=self._node.name,
            now=now,
        )
        return pin, self.merge(proposal.key, pin, now) is not None

    def touch(self, key: SessionKey, pin: Pin, ttl_s: float, now: float) -> Pin | None:
        """Record a use of `pin`; return the pin to replicate, or None if peers need not know."""
        extended = touched(pin, ttl_s, now)
        if extended is None:
            return None
        known = self._store.get(key)
        if known is None or not same_pin(known, pin):
            return None  # `pin` is only a local pin, or has been replaced or removed since.
        return self.merge(key, extended, now)

    def unpin(self, key: SessionKey, now: float) -> Pin | None:
        """Replace the key's pin, even an expired one, by a tombstone; return that, if any."""
        self._local_pins.pop(key, None)
        known = self._store.get(key)
        if known is None or known.is_tombstone:
            return None
        stamp_ms = self._node.stamps.next_stamp(key, now)
        unpinned = tombstone(known, stamp_ms=stamp_ms, by=self._node.name, now=now)
        self._store.put(key, unpinned)
        return unpinned

    # Local pins ---------------------------------------------------------------------------

    def pin_locally(self, key: SessionKey, pin: Pin, now: float) -> Pin:
        """Route `key` by `pin` on this node for a while; return `pin` with that lifetime."""
        lasts_s = LOCAL_PIN_S if self._node.quorate else LOCAL_PIN_MINORITY_S
        pin = with_lifetime(pin, expires_at=min(pin.expires_at, now + lasts_s), ends_at=pin.ends_at)
        self._local_pins.add(key, pin, self._store.get(key), until=pin.expires_at)
        return pin

    def drop_local_pin(self, key: SessionKey) -> None:
        """End the local pin of `key`, if it has one."""
        self._local_pins.pop(key, None)

    def drop_all_local_pins(self) -> None:
        """End all local pins, because this node has a quorum again.

        From now on each session follows its replicated pin, or is moved by agreement.
        """
        self._local_pins.clear()


def _differs_by_jitter(stored: Pin, winner: Pin) -> bool:
    """Return whether `winner` is the same pin, with a lifetime that differs only by jitter."""
    return (
        winner.expires_at - stored.expires_at < JITTER_S
        # The test for equality covers `NEVER`: infinity minus infinity is NaN.
        and (stored.ends_at == winner.ends_at or stored.ends_at - winner.ends_at < JITTER_S)
        and same_pin(stored, winner)
    )


CONFIRM_EVERY_S = 1.0
"""How often pins and moves that were made without agreement are claimed again."""

CONFIRM_BATCH_MAX = 256
"""The most provisional pins that are claimed again in one round."""

CONFIRM_CHECKS_MAX = 2_048
"""The most provisional pins that one round examines, including those that other nodes claim."""

CONFIRM_FOR_OTHERS_AFTER_ROUNDS = 5
"""The number of rounds after which any node claims a pin that is still provisional, because its
maker and the key's primary may have forgotten it in a restart.
"""

PROVISIONAL_MAX = 65_536
"""The maximum number of provisional pins remembered. Beyond that, the oldest stays provisional
until it expires or another node claims its key."""

MOVE_RETRY_S_MAX = 60.0
"""How long a node seeks agreement on a move that it has served by a local pin. Even a slow cluster
has replaced a dead primary by then."""


class Fallback:
    """Makes pins without the cluster's agreement, and schedules claims for them until it agrees.

    A new key gets a provisional pin, which is replicated. A session that has to move gets a local
    pin, which only this node follows.
    """

    def __init__(self, node: LocalNode, replica: Replica) -> None:
        self._node = node
        self._replica = replica
        self._provisional: OrderedDict[SessionKey, int] = OrderedDict()
        """The keys with a provisional pin, and how many rounds have examined each."""
        self._moves: OrderedDict[SessionKey, tuple[Proposal, float]] = OrderedDict()
        """The moves that only a local pin has made so far: (the proposal, until when to claim it).
        """
        self._confirm_at: float | None = None
        """When the next round of claims is due; None if there is nothing to claim."""

    def pin_without_agreement(self, proposal: Proposal, claimer: NodeName, now: float) -> Pin:
        """Return a pin to route by: a known one, or else a new provisional or local one."""
        key = proposal.key
        known = self._replica.local_or_stored(key, now)
        # A proposal rejects the pin that its session has to move away from, and older ones.
        if known is not None and not proposal.rejects(known):
            if known.is_live(now):
                return known
            if is_in_grace(known, proposal.ttl_s, now):
                # The pin has expired here, but another node may have used it since.
                known = renewed(known, proposal.ttl_s, now)
                self._replica.merge_and_announce(key, known, now)
                return known

        stored = self._replica.stored(key)
        if stored is None or stored.expires_at <= now:
            # No unexpired record is in the way, so the new pin may go into the table.
            epoch = stored.epoch if stored is not None else proposal.moved_from_epoch
            pin = self._new_provisional_pin(proposal, claimer, epoch, now)
            self._replica.merge_and_announce(key, pin, now)
            self.add_provisional(key, now)
            return pin

        # Replacing the record takes agreement, so override it only on this node. In a minority
        # partition the local pin keeps the epoch, so that it does not look like a moved pin.
        epoch = epoch_after(stored.epoch) if self._node.quorate else stored.epoch
        return self._replica.pin_locally(
            key, self._new_provisional_pin(proposal, claimer, epoch, now), now
        )

    def _new_provisional_pin(
        self, proposal: Proposal, claimer: NodeName, epoch: int, now: float
    ) -> Pin:
        return new_pin(
            proposal,
            epoch=epoch,
            rank=Rank.PROVISIONAL,
            stamp_ms=self._node.stamps.next_stamp(proposal.key, now),
            claimer=claimer,
            now=now,
        )

    # Seeking agreement afterwards --------------------------------------------------------

    def add_provisional(self, key: SessionKey, now: float) -> None:
        """Remember to seek agreement on the provisional pin of `key` in the table."""
        if key in self._provisional:
            return
        if len(self._provisional) >= PROVISIONAL_MAX:
            self._provisional.popitem(last=False)
        self._provisional[key] = 0
        if self._confirm_at is None:
            self._confirm_at = now + CONFIRM_EVERY_S

    def add_move(self, proposal: Proposal, local: Pin, now: float) -> None:
        """Remember to seek agreement on moving a session to the backend of the pin `local`.

        Its client already uses that backend. Without a claim, the session would move a second time,
        to any backend, once this node no longer follows `local`.
        """
        stored = self._replica.stored(proposal.key)
        if not self._node.quorate or stored is None or not stored.is_live(now):
            return  # Pins move only with a quorum, and only a live pin has to be moved.
        if local.epoch > stored.epoch:  # The table does not have the move yet.
            move = replace(
                proposal,
                backend=local.backend,
                moved_from=stored.backend,
                moved_from_epoch=stored.epoch,
            )
            keep_newest(self._moves, proposal.key, (move, now + MOVE_RETRY_S_MAX), PROVISIONAL_MAX)
            if self._confirm_at is None:
                self._confirm_at = now + CONFIRM_EVERY_S

    def expedite_moves(self, now: float) -> None:
        """Claim the moves at once, before another node proposes other backends for them."""
        if self._moves:
            self._confirm_at = now

    def next_deadline(self) -> float | None:
        return self._confirm_at

    def due_proposals(self, now: float) -> list[Proposal]:
        """Return the proposals for the provisional pins and the moves to claim now.

        Each is returned again in a later round until it is agreed on or gone.
        """
        if self._confirm_at is None or self._confirm_at > now:
            return []

        proposals: list[Proposal] = []
        # A key that is still provisional goes to the back of the queue, so that all get examined.
        for _ in range(min(CONFIRM_CHECKS_MAX, len(self._provisional))):
            if len(proposals) >= CONFIRM_BATCH_MAX:
                break
            key, rounds = self._provisional.popitem(last=False)
            pin = self._replica.stored(key)
            if pin is not None and pin.is_live(now) and pin.rank is Rank.PROVISIONAL:
                self._provisional[key] = rounds + 1
                if rounds >= CONFIRM_FOR_OTHERS_AFTER_ROUNDS or self._is_responsible_for(key, pin):
                    proposals.append(proposal_from_pin(key, pin, now=now))
        proposals += self._due_moves(now)
        self._confirm_at = now + CONFIRM_EVERY_S if self._provisional or self._moves else None
        return proposals

    def _due_moves(self, now: float) -> Iterator[Proposal]:
        """Yield the moves to claim again; forget those that are done, too old or lack a quorum."""
        for _ in range(min(CONFIRM_CHECKS_MAX, len(self._moves))):
            key, (move, deadline) = self._moves.popitem(last=False)
            pin = self._replica.stored(key)
            is_still_unmoved = pin is not None and pin.is_live(now) and move.rejects(pin)
            if is_still_unmoved and self._node.quorate and now < deadline:
                self._moves[key] = move, deadline
                yield move

    def _is_responsible_for(self, key: SessionKey, pin: Pin) -> bool:
        """Return whether this node has to claim `pin` again, as its maker or the key's primary."""
        name = self._node.name
        return name in (pin.claimer, self._node.slots.primary_and_backup(key)[0])
