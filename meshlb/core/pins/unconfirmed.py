"""Remembers proposals with an unknown outcome, so that this node never contradicts them.

Suppose this node, as primary, proposes web1 for a key, and the backup's answer is lost. The backup
may hold the pin. Then the two have agreed on it without the primary knowing, and a proposal of web2
could give the session two backends. Such a pin is *unconfirmed*.

Until this node knows the outcome or a later pin of the key, it supports no other pin of the same
*epoch* (the version of a pin, which each move raises). As primary it proposes the unconfirmed pin
again. As backup it answers with that pin, so that the other primary proposes it.

Once every backup that was asked has refused, no member holds the pin, and it is forgotten. By
answering EXISTS, a backup also refuses all earlier requests, even those of earlier streams. FENCED
and NOT_READY refuse only the request that they answer.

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

UNCONFIRMED_S = 600.0
"""How long a pin is remembered. Only a backup that was paused for that long can still hold it."""

UNCONFIRMED_MAX = 65_536
"""The maximum number of pins remembered at a time. Beyond that, the oldest is forgotten."""

UNANSWERED_MAX = 16
"""The maximum number of unanswered requests for one pin. Beyond that, the backup that was asked
first is assumed to hold the pin."""


@dataclass(slots=True)
class _ProposedPin:
    pin: Pin
    until: float
    unanswered: dict[int, PeerBoot] = field(default_factory=dict)
    """The backups that were asked and have not answered, by request number."""
    holders: frozenset[PeerBoot] = frozenset()
    """Backups that hold the pin."""
    named_by: PeerBoot | None = None
    """The backup that answered with this pin. When it was primary itself, another member may have
    agreed to hold the pin."""


class UnconfirmedPins:
    """The latest proposal for each key, until its outcome is known."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        # An OrderedDict, because finding the first key of a dict that is emptied from the front is
        # not O(1).
        self._pins: OrderedDict[SessionKey, _ProposedPin] = OrderedDict()
        self._keys: dict[int, SessionKey] = {}

    def __len__(self) -> int:
        return len(self._pins)

    def proposed(
        self, key: SessionKey, pin: Pin, request: int, backup: PeerBoot, now: float
    ) -> None:
        """Record that `request` asks `backup` to hold `pin`."""
        proposed = self._remember(key, pin, now)
        if len(proposed.unanswered) >= UNANSWERED_MAX:
            first = next(iter(proposed.unanswered))
            proposed.holders |= {proposed.unanswered.pop(first)}
            del self._keys[first]
        proposed.unanswered[request] = backup
        self._keys[request] = key

    def adopt(self, key: SessionKey, pin: Pin, backup: PeerBoot, now: float) -> None:
        """Take over `pin`, with which `backup` has answered and which an earlier backup may hold.

        If this node has an unconfirmed pin of its own, that pin stays, but its stamp is set to just
        before that of `pin`. This tells the backup that this node has heard of `pin` and insists on
        its own. The exception is a pin that this node has from the same backup and that no other
        member may hold: then the backup decides.
        """
        mine = self.get(key, now)
        if mine is None or mine.epoch < pin.epoch or mine.backend == pin.backend:
            self._remember(key, pin, now).named_by = backup
            return
        proposed = self._pins[key]
        is_held = bool(proposed.unanswered or proposed.holders)
        if mine.epoch == pin.epoch and proposed.named_by == backup and not is_held:
            self._remember(key, _stamped_before(pin, mine), now).named_by = backup
        else:
            proposed.pin = _stamped_before(mine, pin)

    def _remember(self, key: SessionKey, pin: Pin, now: float) -> _ProposedPin:
        proposed = self._pins.get(key)
        if proposed is not None:
            if (proposed.pin.epoch, proposed.pin.backend) == (pin.epoch, pin.backend):
                if proposed.pin.rank < pin.rank:
                    proposed.pin = pin
                return proposed
            self.forget(key)
        while self._pins and (
            len(self._pins) >= UNCONFIRMED_MAX or next(iter(self._pins.values())).until <= now
        ):
            self.forget(next(iter(self._pins)))
        proposed = self._pins[key] = _ProposedPin(pin, now + UNCONFIRMED_S)
        return proposed

    def answered(self, request: int, verdict: Verdict) -> None:
        """Record the backup's answer: it holds the pin, names another one, or refuses."""
        key = self._keys.get(request)
        if key is None:
            return
        proposed = self._pins[key]
        backup = proposed.unanswered[request]
        if verdict is Verdict.EXISTS:
            self.released(key, backup, upto=request)
            return
        if verdict is Verdict.DONE:
            proposed.holders |= {backup}
        self._settle(key, proposed, [request])

    def possible_holders(self, key: SessionKey) -> frozenset[PeerBoot]:
        """Return the members that may hold the pin of `key`, or have answered with it."""
        proposed = self._pins.get(key)
        if proposed is None:
            return frozenset()
        named_by = () if proposed.named_by is None else (proposed.named_by,)
        return proposed.holders.union(proposed.unanswered.values(), named_by)

    def released(self, key: SessionKey, backup: PeerBoot, *, upto: int) -> None:
        """Record that `backup` holds no pin of any request up to the number `upto`."""
        proposed = self._pins.get(key)
        if proposed is None:
            return
        over = [n for n, asked in proposed.unanswered.items() if asked == backup and n <= upto]
        proposed.holders -= {backup}
        self._settle(key, proposed, over)

    def give_up(self, key: SessionKey, backup: PeerBoot) -> None:
        """Record that `backup` is gone: it holds no pin, and the pin that it named is void."""
        proposed = self._pins.get(key)
        if proposed is not None:
            if proposed.named_by == backup:
                proposed.named_by = None
            self.released(key, backup, upto=max(proposed.unanswered, default=0))

    def _settle(self, key: SessionKey, proposed: _ProposedPin, requests: list[int]) -> None:
        for number in requests:
            del proposed.unanswered[number], self._keys[number]
        if not proposed.unanswered and not proposed.holders and proposed.named_by is None:
            del self._pins[key]

    def forget(self, key: SessionKey) -> None:
        """Forget the proposal for `key`, whose outcome is known."""
        proposed = self._pins.pop(key, None)
        if proposed is not None:
            for request in proposed.unanswered:
                del self._keys[request]

    def get(self, key: SessionKey, now: float) -> Pin | None:
        """Return the pin that a backup may hold for this node, or None if the outcome is known."""
        proposed = self._pins.get(key)
        if proposed is None:
            return None
        pin = proposed.pin
        known = self._replica.stored(key)
        is_decided = known is not None and (known.epoch, known.rank) >= (pin.epoch, pin.rank)
        if is_decided or proposed.until <= now or pin.expires_at <= now:
            self.forget(key)
            return None
        return pin


def _stamped_before(pin: Pin, other: Pin) -> Pin:
    if pin.stamp_ms < other.stamp_ms:
        return pin
    return replace(pin, stamp_ms=max(0, other.stamp_ms - 1))
