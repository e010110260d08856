"""Keeps a node's latest publications, so that a peer that has missed them can still get them.

All peers share one log, so it takes no more memory for ten absent peers than for one.

Spec: protocol/spec/broadcast.md, B143.
"""

from array import array
from bisect import bisect_left
from enum import Enum
from typing import Any, Final

from meshlb.redis.pubsub.lost_channels import DroppedChannels
from meshlb.redis.pubsub.payloads import channel_of

KEEP_S_MAX: Final = 60.0
"""How long a publication is kept for an absent peer; a subscriber that does not read gets as long.

An older publication is dropped, and the peer is told of the loss when it returns.
"""

LOG_BYTES_MAX: Final = 32 * 1024 * 1024
"""The size of the log, which is also what may wait for one subscriber. Beyond it the oldest go."""

SPARE_BYTES_MAX: Final = 1024 * 1024
"""The size of the log beyond which it drops the publications that all known peers have.

They only serve a peer that is about to appear, and are not worth more memory on every node.
"""

ENTRY_OVERHEAD_BYTES: Final = 48
"""The memory that is charged for a publication, in addition to its encoded form."""


class LogLimit(Enum):
    """The limit because of which a publication is dropped."""

    AGE = "age"
    """`KEEP_S_MAX`; a peer that was given up, or never met, has also been away for longer."""
    SIZE = "size"
    """`LOG_BYTES_MAX`."""
    SPARE = "spare"
    """`SPARE_BYTES_MAX`."""


class ReplayLog:
    """Encoded publications, numbered from 1 without gaps.

    Times are seconds since the log began.

    Attributes:
        first: the number of the oldest publication that is kept; `last + 1` if there is none.
        last: the number of the newest publication; 0 before the first.
        size_bytes: the memory that the kept publications take.
        dropped_at_s: when the newest of the dropped publications was published.
        dropped_channels: the channels of the dropped publications that a peer may lack.
    """

    def __init__(self) -> None:
        self.first = 1
        self.last = 0
        self.size_bytes = 0
        self.dropped_at_s = 0.0
        self.dropped_channels = DroppedChannels()
        self._last_dropped: dict[LogLimit, int] = {}
        """The number of the last publication that was dropped because of each limit."""
        # Two flat sequences take a third of the memory of a tuple for each publication.
        self._encoded: list[bytes] = []
        self._published_at_s = array("d")
        self._number_at_start = 1
        """The number at index 0 of both sequences, which may begin with dropped publications."""

    def append(self, encoded: bytes, now_s: float) -> int:
        """Keep a new publication, and return its number."""
        self._encoded.append(encoded)
        self._published_at_s.append(now_s)
        self.last += 1
        self.size_bytes += len(encoded) + ENTRY_OVERHEAD_BYTES
        while self.size_bytes > LOG_BYTES_MAX:
            self.lose_through(self.first, LogLimit.SIZE)
        return self.last

    def get(self, number: int) -> tuple[bytes, float]:
        """Return a publication that is still kept, and when it was published."""
        assert self.first <= number <= self.last
        index = number - self._number_at_start
        return self._encoded[index], self._published_at_s[index]

    def last_before(self, time_s: float) -> int:
        """Return the number after which all kept publications are from `time_s` or later."""
        first_index = self.first - self._number_at_start
        return self._number_at_start + bisect_left(self._published_at_s, time_s, first_index) - 1

    def limits_reached_after(self, number: int) -> list[LogLimit]:
        """Return the limits because of which publications after `number` were dropped."""
        return [limit for limit, last in self._last_dropped.items() if last > number]

    def lose_through(self, number: int, limit: LogLimit) -> None:
        """Drop the publications through `number`, which a peer lacks; remember their channels."""
        for lost in range(self.first, number + 1):
            encoded, published_at_s = self.get(lost)
            self.dropped_channels.add(*channel_of(encoded), lost, published_at_s)
        self._drop_through(number, limit)

    def release_through(self, number: int, limit: LogLimit) -> None:
        """Drop the publications through `number`, which all known peers have."""
        self._drop_through(number, limit)
        self.dropped_channels.forget_through(min(number, self.first - 1))

    def shrink(self, acknowledged: int) -> None:
        """Release publications through `acknowledged`, until about `SPARE_BYTES_MAX` are left."""
        while self.size_bytes > SPARE_BYTES_MAX and self.first <= acknowledged:
            # Assume equal sizes, which saves a step for each publication.
            spare_count = (self.last + 1 - self.first) * SPARE_BYTES_MAX // self.size_bytes
            self.release_through(min(self.last - spare_count, acknowledged), LogLimit.SPARE)

    def _drop_through(self, number: int, limit: LogLimit) -> None:
        start = self.first - self._number_at_start
        end = number + 1 - self._number_at_start
        if end <= start:
            return
        self._last_dropped[limit] = number
        count = end - start
        self.size_bytes -= sum(map(len, self._encoded[start:end])) + count * ENTRY_OVERHEAD_BYTES
        self.dropped_at_s = self._published_at_s[end - 1]
        self.first = number + 1
        # Removing the front of a sequence moves all the rest, so that waits until half is dropped.
        if 2 * end >= len(self._encoded):
            del self._encoded[:end]
            del self._published_at_s[:end]
            self._number_at_start = self.first
        else:
            self._encoded[start:end] = [b""] * count

    def pack(self) -> dict[str, Any]:
        """Return the log for the node's next process."""
        start = self.first - self._number_at_start
        return {
            "first": self.first,
            "dropped_at_s": self.dropped_at_s,
            "encoded": self._encoded[start:],
            "published_at_s": self._published_at_s[start:].tolist(),
            "dropped_channels": self.dropped_channels.pack(),
            "last_dropped": [(limit.value, last) for limit, last in self._last_dropped.items()],
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue, while still empty, with the log that the previous process has packed."""
        self.first = self._number_at_start = state["first"]
        self.last = self.first - 1
        self.dropped_at_s = state["dropped_at_s"]
        for encoded, time_s in zip(state["encoded"], state["published_at_s"], strict=True):
            self.append(encoded, time_s)
        self.dropped_channels.restore(state["dropped_channels"])
        self._last_dropped = {LogLimit(limit): last for limit, last in state["last_dropped"]}
