"""Makes writes of large values take turns, so that they do not fill the streams between members.

Clients can cause values faster than a network carries them: an `EXPIRE` of a few bytes sends a
whole value to every voter. If all were sent at once, votes and other small messages would wait
behind them for seconds, and the outboxes would overflow. So a proposer has only a few megabytes in
flight, and further keys wait until a majority has answered.

Spec: protocol/spec/messages.md, M14.
"""

import math
from collections import OrderedDict
from typing import Final

from meshlb.wire.values import ValueKey

SMALL_VALUE_BYTES_MAX: Final = 512
"""The largest value that needs no turn. The limit on active keys bounds the sum of those."""

MEDIUM_VALUE_BYTES_MAX: Final = 64 * 1024
"""The largest value in the first of two windows; it does not wait behind those in the second."""

WINDOW_BYTES: Final = 2 * 1024 * 1024
"""The bytes in flight at which further keys wait. They take 0.17 s at 100 Mbit/s."""

TURN_WAIT_S_MAX: Final = 20.0
"""How much waiting for a turn is not counted towards the time limit of a client's change."""

SLOW_LINK_BYTES_PER_S: Final = 1024 * 1024
"""The rate that is assumed to tell whether the values in flight may still be on their way."""


class SendWindow:
    """The keys that may send their values now, and the queue of those that wait for a turn."""

    def __init__(self) -> None:
        self._in_flight: dict[ValueKey, int] = {}
        self._waiting: OrderedDict[ValueKey, int] = OrderedDict()
        self.in_flight_bytes = 0
        self.progressed_at = -math.inf
        """When a turn last ended in success."""

    def request(self, key: ValueKey, size_bytes: int) -> bool:
        """Return whether it is the turn of `key`; if not, the key takes or keeps its place."""
        if key not in self._in_flight and self.in_flight_bytes >= WINDOW_BYTES:
            self._waiting[key] = size_bytes
            return False
        added_bytes = max(0, size_bytes - self._in_flight.setdefault(key, 0))
        self._in_flight[key] += added_bytes
        self.in_flight_bytes += added_bytes
        return True

    def release(self, key: ValueKey) -> list[ValueKey]:
        """End the turn or the wait of `key`; return the keys whose turn begins."""
        self._waiting.pop(key, None)
        self.in_flight_bytes -= self._in_flight.pop(key, 0)
        admitted: list[ValueKey] = []
        while self._waiting and self.in_flight_bytes < WINDOW_BYTES:
            next_key, size_bytes = self._waiting.popitem(last=False)
            self.request(next_key, size_bytes)
            admitted.append(next_key)
        return admitted
