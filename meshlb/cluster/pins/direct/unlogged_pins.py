"""Carries a pin that needs no claim from its client's request into the replication log.

    made ─▶ journal, and a copy for each mirror ─▶ the client goes on ─ within a second ─▶ log

Until then the pin is unlogged: look-ups find it, but it is in no checksum, and most peers have not
read it. The log then spreads a second's pins in one message, like any others. This module also
takes in the unlogged pins of peers, if a client needs one or their maker has failed.

Spec: protocol/spec/direct.md, "Making a pin" and "Mirrors".
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from itertools import batched
from typing import Final

from meshlb.cluster.pins.direct.mirror import KEPT_S, Mirror
from meshlb.cluster.pins.direct.own_pins import KeyedPins, OwnPins
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.core.pins.claim_machine import ClaimMachine
from meshlb.core.pins.pin import Pin, merge, record_from_pin, with_lifetime
from meshlb.model import NodeName, SessionKey
from meshlb.wire.codec import encode_message, join
from meshlb.wire.limits import PINS_PER_MESSAGE_MAX
from meshlb.wire.messages import Rank, Unlogged

LOG_AFTER_S: Final = 1.0
"""How long a pin stays unlogged at most, if its copies arrive. It usually goes with a digest."""

LOG_AT_COUNT: Final = 256
"""The number of unlogged pins that are logged at once. More would save nothing, and cause a pause.
"""

HURRY_S: Final = 0.02
"""The pause between two attempts to log pins that are many or awaited."""


class UnloggedPins:
    """The pins that are in effect at this node, but are not in its table or log yet.

    Attributes:
        own: those that this node has made.
        mirror: the copies of those that peers have made.
        log_at: when `log_delivered` is due; infinity if there is nothing to log.
    """

    def __init__(
        self, table: LocalTable, claims: ClaimMachine, announce: Callable[[SessionKey, Pin], None]
    ) -> None:
        """Store the dependencies; `announce` appends a stored pin to the replication log."""
        self._store = table.store
        self._streams = table.quiet_streams
        self._claims = claims
        self._announce = announce
        self.own = OwnPins(table.quiet_streams)
        self.mirror = Mirror()
        self._borrowed: OrderedDict[SessionKey, float] = OrderedDict()
        """The keys whose pins were taken from `mirror`, each with the time until which its maker's
        log is awaited."""
        self.log_at = math.inf

    # Pins of this node -------------------------------------------------------------------

    def add(self, pins: dict[SessionKey, Pin], now: float) -> bool:
        """Write new pins to the journal and to the mirrors; return False if the journal refuses."""
        records = [record_from_pin(key, pin, now=now) for key, pin in pins.items()]
        frame = join((encode_message(Unlogged(tuple(records))),))
        if not self._store.add_unlogged(pins, frame):
            return False
        self._streams.send(frame)
        own = self.own
        own.add(pins.items(), now)
        is_many = own.made_count - own.logged_count >= LOG_AT_COUNT
        if (log_at := now + (HURRY_S if is_many else LOG_AFTER_S)) < self.log_at:
            self.log_at = log_at
        return True

    def messages_for(self, peer: NodeName, now: float) -> list[Unlogged]:
        """Return the messages that give `peer` those of this node's pins that it may lack."""
        records = (record_from_pin(key, pin, now=now) for key, pin in self.own.take_unsent(peer))
        return [Unlogged(part) for part in batched(records, PINS_PER_MESSAGE_MAX, strict=False)]

    def log_delivered(self, now: float, *, is_quorate: bool) -> bool:
        """Log the pins whose copies have arrived; return False if a quiet stream has stalled."""
        own = self.own
        is_stalled = own.is_stalled(now)
        self._log(own.take_delivered(), Rank.QUORATE if is_quorate else Rank.PROVISIONAL, now)
        self._release_borrowed(now)
        has_more = own.made_count > own.logged_count or self._borrowed
        self.log_at = now + LOG_AFTER_S if has_more else math.inf
        return not is_stalled

    def log_all(self, now: float, *, is_quorate: bool) -> None:
        """Log all pins of this node; those whose copies have not arrived stay provisional."""
        self.log_delivered(now, is_quorate=is_quorate)
        self._log(self.own.take_rest(), Rank.PROVISIONAL, now)

    def _log(self, pins: KeyedPins, rank: Rank, now: float) -> None:
        for key, pin in pins:
            self._enter(
                key,
                with_lifetime(pin, expires_at=pin.expires_at, ends_at=pin.ends_at, rank=rank),
                now,
            )

    def _enter(self, key: SessionKey, pin: Pin, now: float) -> None:
        """Merge `pin` into the table, and announce it unless the table has known better."""
        store = self._store
        entered: Pin | None
        if (unlogged := store.unlogged.get(key)) is not None:
            entered = merge(unlogged, pin)
            store.put(key, entered)
        elif (known := store.get(key)) is not None and _is_agreed_twin(known, pin, now):
            return
        else:
            entered = self._claims.replica.merge(key, pin, now)
        if entered is not None:
            self._announce(key, entered)
            if entered.rank is Rank.PROVISIONAL:
                self._claims.add_provisional(key, now)

    # Pins of peers -----------------------------------------------------------------------

    def borrow(self, keys: Collection[SessionKey], now: float) -> None:
        """Put the pins that peers have just made for `keys` into effect here."""
        self._streams.read_all()
        for key in keys if self.mirror.peers else ():
            if (pin := self.mirror.find(key)) is None or not pin.is_live(now):
                continue
            if self._store.get(key) is None:
                self._store.borrow(key, pin)
                self._borrowed[key] = now + KEPT_S
                self.log_at = min(self.log_at, now + LOG_AFTER_S)
            elif key not in self._store.unlogged:
                self._enter(key, pin, now)

    def _release_borrowed(self, now: float) -> None:
        """Announce the borrowed pins that their makers have not logged in time."""
        borrowed = self._borrowed
        while borrowed and next(iter(borrowed.values())) <= now:
            key, _ = borrowed.popitem(last=False)
            if (pin := self._store.unlogged.get(key)) is not None:
                self._enter(key, pin, now)

    def announce_copies(self, peers: Iterable[NodeName], now: float) -> None:
        """Announce the pins that `peers` have not logged, as they may never do so."""
        self._streams.read_all()
        for peer in peers:
            for key, pin in self.mirror.take_all(peer):
                if pin.is_live(now):
                    self._enter(key, pin, now)


def _is_agreed_twin(known: Pin, pin: Pin, now: float) -> bool:
    """Return whether `pin` adds nothing, as another node has placed the key at the same backend."""
    return known.rank is Rank.QUORATE and known.backend == pin.backend and known.is_live(now)
