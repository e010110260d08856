"""Keeps the pins that this node has made without a claim, until they go into its log.

Such a pin is provisional at first. It becomes an agreed pin if the kernels of all mirrors, the
peers that get a copy at once, have acknowledged that copy: they then announce the pin if this node
fails. Otherwise this node may be cut off, and the pin has to lose against one of the majority.

Spec: protocol/spec/direct.md, "Making a pin".
"""

import math
from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from meshlb.cluster.pins.interfaces import QuietStreams
from meshlb.core.pins.pin import Pin
from meshlb.model import NodeName, SessionKey

DELIVERY_S_MAX: Final = 0.4
"""How long a copy may go unacknowledged before its stream counts as stalled. That allows for a
delayed acknowledgement, a long distance, and one retransmission on a LAN.
"""

KeyedPins = list[tuple[SessionKey, Pin]]


class _Mark(NamedTuple):
    """A place on the quiet streams, whose delivery has yet to be checked."""

    position: object
    pin_count: int
    """How many pins this node had made by then."""
    overdue_at: float


class OwnPins:
    """The unlogged pins of this node, oldest first.

    Attributes:
        made_count, logged_count: how many pins were added, and how many of them were taken.
        check_at: from when `is_stalled` has to be asked before another pin is made.
    """

    def __init__(self, streams: QuietStreams) -> None:
        self._streams = streams
        self._pins: deque[tuple[SessionKey, Pin]] = deque()
        self.made_count = self.logged_count = 0
        self._delivered_count = 0
        self._mark: _Mark | None = None
        self.check_at = math.inf
        self._sent_counts: dict[NodeName, int] = {}
        """For each peer, `made_count` at the last call of `take_unsent`."""

    def add(self, pins: Iterable[tuple[SessionKey, Pin]], now: float) -> None:
        """Add pins whose copies have just been written to the quiet streams."""
        self._pins += pins
        self.made_count = self.logged_count + len(self._pins)
        if self._mark is None:
            self._set_mark(now)

    def _set_mark(self, now: float) -> None:
        self.check_at = now + DELIVERY_S_MAX
        self._mark = _Mark(self._streams.position(), self.made_count, self.check_at)

    def is_stalled(self, now: float) -> bool:
        """Find out which copies have arrived; return whether one of the others is overdue."""
        while (mark := self._mark) is not None:
            if not self._streams.is_delivered(mark.position):
                return now >= mark.overdue_at
            self._delivered_count = mark.pin_count
            self._clear_mark()
            if self._delivered_count < self.made_count:
                self._set_mark(now)
        return False

    def _clear_mark(self) -> None:
        self._mark = None
        self.check_at = math.inf

    def take_delivered(self) -> KeyedPins:
        """Remove and return the pins whose copies had arrived at the last `is_stalled`."""
        count = self._delivered_count - self.logged_count
        self.logged_count += count
        return [self._pins.popleft() for _ in range(count)]

    def take_rest(self) -> KeyedPins:
        """Remove and return all pins."""
        self._delivered_count = self.made_count
        self._clear_mark()
        self._sent_counts.clear()
        return self.take_delivered()

    def take_unsent(self, peer: NodeName) -> KeyedPins:
        """Return the pins that no earlier call has returned for `peer`."""
        sent_count = max(self.logged_count, self._sent_counts.get(peer, 0))
        self._sent_counts[peer] = self.made_count
        return list(islice(reversed(self._pins), self.made_count - sent_count))
