"""Remembers proposed pins with an unknown outcome, so that this node never contradicts them.

A pin is agreed on when the key's primary proposes it, and the key's backup holds it. Suppose this
node, as primary, proposes web1 for a key, and the backup's answer is lost. The backup may hold the
pin. Then the two have agreed on it without the primary knowing, and a proposal of web2 could give
the session two backends. Such a pin is unconfirmed.

Until this node knows the outcome or a later pin of the key, it supports no other pin of the same
epoch (the version of a pin, which each move raises). As primary it proposes the unconfirmed pin
again. As backup it answers with that pin, so that the other primary proposes it.

Once every backup that was asked has refused, no member holds the pin, and it is forgotten. By
answering EXISTS (it has another pin), a backup also refuses all earlier requests, even those of
earlier streams. FENCED (it disagrees about the roles) and NOT_READY refuse only the request that
they answer.

Spec: protocol/spec/pins.md, "Claims", A6 and A9.
"""

from collections import OrderedDict
from dataclasses import field, replace

from meshlb.core.pins.pin import Pin
from meshlb.core.pins.replica import Replica
from meshlb.core.pins.slots import PeerBoot
from meshlb.model import SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import Verdict

UNCONFIRMED_TTL_S = 600.0
"""How long a pin is remembered. Only a backup that was paused for that long can still hold it."""

UNCONFIRMED_MAX = 65_536
"""The maximum number of pins remembered at a time. Beyond that, the oldest is forgotten."""

UNANSWERED_MAX = 16
"""The maximum number of unanswered requests for one pin. Beyond that, the backup that was asked
first is assumed to hold the pin."""


@dataclass(slots=True)
class _ProposedPin:
    """An unconfirmed pin, and the peer processes that may hold it."""

    pin: Pin
    forget_at: float
    """When to forget the pin, even if its outcome is still unknown."""
    unanswered: dict[int, PeerBoot] = field(default_factory=dict)
    """The backups that were asked and have not answered, by request number.

    A `PeerBoot` is one process of a peer, since a restart loses the pins that it holds.
    """
    holders: frozenset[PeerBoot] = frozenset()
    """The backups that have agreed to hold the pin, or are assumed to (`UNANSWERED_MAX`)."""
    adopted_from: PeerBoot | None = None
    """The backup from which this node has adopted the pin, if any. That backup may have proposed
    the pin as primary earlier, and another member may have agreed to hold it.
    """


class UnconfirmedPins:
    """The latest pin that this node has proposed for each key, until its outcome is known."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        """The stick table, in which a pin of the key can show the outcome."""
        # An OrderedDict, because finding the first key of a dict that is emptied from the front is
        # not O(1).
        self._pins: OrderedDict[SessionKey, _ProposedPin] = OrderedDict()
        self._key_by_request: dict[int, SessionKey] = {}
        """The key of each unanswered request, by request number."""

    def __len__(self) -> int:
        return len(self._pins)

    def record_proposal(
        self, key: SessionKey, pin: Pin, request: int, backup: PeerBoot, now: float
    ) -> None:
        """Record that the request with the number `request` asks `backup` to hold `pin`."""
        proposed = self._remember(key, pin, now)
        if len(proposed.unanswered) >= UNANSWERED_MAX:
            # Its answer can no longer be matched, so assume that this backup holds the pin.
            oldest_request = next(iter(proposed.unanswered))
            proposed.holders |= {proposed.unanswered.pop(oldest_request)}
            del self._key_by_request[oldest_request]
        proposed.unanswered[request] = backup
        self._key_by_request[request] = key

    def adopt(self, key: SessionKey, pin: Pin, backup: PeerBoot, now: float) -> None:
        """Take over `pin`, with which `backup` has answered and which an earlier backup may hold.

        If this node already has an unconfirmed pin to another backend, of the same or a later
        epoch, that pin stays, but gets a stamp before that of `pin`. The earlier stamp tells the
        backup that this node has seen `pin` and insists on its own. The exception is a pin of the
        same epoch that came from this backup, and that no other member may hold: it gives way.
        """
        own_pin = self.get(key, now)
        if own_pin is None or own_pin.epoch < pin.epoch or own_pin.backend == pin.backend:
            # No pin of this node competes with the backup's.
            self._remember(key, pin, now).adopted_from = backup
            return

        proposed = self._pins[key]
        may_be_held = bool(proposed.unanswered or proposed.holders)
        if own_pin.epoch == pin.epoch and proposed.adopted_from == backup and not may_be_held:
            # Only this backup stands behind our pin, so it may change its mind.
            self._remember(key, _stamped_before(pin, own_pin), now).adopted_from = backup
        else:
            proposed.pin = _stamped_before(own_pin, pin)

    def _remember(self, key: SessionKey, pin: Pin, now: float) -> _ProposedPin:
        """Return the entry for `pin`; a new one replaces an entry with another epoch or backend."""
        proposed = self._pins.get(key)
        if proposed is not None:
            if (proposed.pin.epoch, proposed.pin.backend) == (pin.epoch, pin.backend):
                # The rank says how firmly a pin is agreed on: with a quorum, in a minority, or not
                # at all.
                if proposed.pin.rank < pin.rank:
                    proposed.pin = pin
                return proposed
            self.forget(key)
        # Drop the oldest entries while the table is full, or while they have timed out.
        while self._pins and (
            len(self._pins) >= UNCONFIRMED_MAX or next(iter(self._pins.values())).forget_at <= now
        ):
            self.forget(next(iter(self._pins)))
        proposed = self._pins[key] = _ProposedPin(pin, now + UNCONFIRMED_TTL_S)
        return proposed

    def record_answer(self, request: int, verdict: Verdict) -> None:
        """Record a backup's answer: it holds the pin (DONE), has another (EXISTS), or refuses."""
        key = self._key_by_request.get(request)
        if key is None:
            return
        proposed = self._pins[key]
        backup = proposed.unanswered[request]
        if verdict is Verdict.EXISTS:
            # The backup thereby refuses all earlier requests too.
            self.record_not_held(key, backup, upto=request)
            return
        if verdict is Verdict.DONE:
            proposed.holders |= {backup}
        self._close_requests(key, proposed, [request])

    def possible_holders(self, key: SessionKey) -> frozenset[PeerBoot]:
        """Return the peer processes that may hold the key's pin, or from which it was adopted."""
        proposed = self._pins.get(key)
        if proposed is None:
            return frozenset()
        adopted_from = () if proposed.adopted_from is None else (proposed.adopted_from,)
        return proposed.holders.union(proposed.unanswered.values(), adopted_from)

    def record_not_held(self, key: SessionKey, backup: PeerBoot, *, upto: int) -> None:
        """Record that `backup` holds no pin from any request with a number up to `upto`."""
        proposed = self._pins.get(key)
        if proposed is None:
            return
        refused_requests = [
            request
            for request, recipient in proposed.unanswered.items()
            if recipient == backup and request <= upto
        ]
        proposed.holders -= {backup}
        self._close_requests(key, proposed, refused_requests)

    def record_gone(self, key: SessionKey, backup: PeerBoot) -> None:
        """Record that `backup` is gone: it holds no pin, and no longer counts as a pin's source."""
        proposed = self._pins.get(key)
        if proposed is not None:
            if proposed.adopted_from == backup:
                proposed.adopted_from = None
            self.record_not_held(key, backup, upto=max(proposed.unanswered, default=0))

    def _close_requests(self, key: SessionKey, proposed: _ProposedPin, requests: list[int]) -> None:
        """Mark `requests` as answered, and forget the pin if no member may hold it any more."""
        for request in requests:
            del proposed.unanswered[request], self._key_by_request[request]
        if not proposed.unanswered and not proposed.holders and proposed.adopted_from is None:
            del self._pins[key]

    def forget(self, key: SessionKey) -> None:
        """Forget the proposal for `key`, whose outcome is known."""
        proposed = self._pins.pop(key, None)
        if proposed is not None:
            for request in proposed.unanswered:
                del self._key_by_request[request]

    def get(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin that a backup may hold for this node, or None if the outcome is known."""
        proposed = self._pins.get(key)
        if proposed is None:
            return None
        pin = proposed.pin
        stored = self._replica.stored(key)
        is_settled = stored is not None and (stored.epoch, stored.rank) >= (pin.epoch, pin.rank)
        if is_settled or proposed.forget_at <= now or pin.expires_at <= now:
            self.forget(key)
            return None
        return pin


def _stamped_before(pin: Pin, other: Pin) -> Pin:
    """Return `pin` with an earlier timestamp than `other`; on equal terms, the earlier wins."""
    if pin.stamp_ms < other.stamp_ms:
        return pin
    return replace(pin, stamp_ms=max(0, other.stamp_ms - 1))
