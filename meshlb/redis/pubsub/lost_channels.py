"""Remembers the channels of dropped publications, so that only their subscribers are disconnected.

The sender collects them in `DroppedChannels`, and reports them to a peer that returns. The peer
compares its subscriptions with that report in `MissedChannels`.

A report has to fit into one payload. If the names take more, all are cut to a common length, and a
name of that length stands for every channel that begins with it. For example, ten thousand channels
such as `user:1234` and the channel `news` may become `user:1` to `user:9`, and `news`. So a report
may cover too many channels, but never too few.

Spec: protocol/spec/broadcast.md, B149.
"""

import math
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

from meshlb.redis.protocol.patterns import compile_glob, literal_prefix
from meshlb.redis.pubsub.payloads import UNKNOWN_CHANNELS, LostChannel, LostChannels
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.wire.limits import PAYLOAD_BYTES_MAX

REPORT_BYTES_MAX: Final = PAYLOAD_BYTES_MAX - 128
"""The size of the names with their overhead, which leaves space for the rest of a `ReplayStart`.

That is about 500 names of 16 bytes. Beyond it, the names are cut.
"""

NAME_OVERHEAD_BYTES: Final = 14
"""The most that a `LostChannel` takes in a payload, in addition to its name."""

PREFIX_BYTES_MAX: Final = 256
"""How much of a name is remembered at most, so that a few long names leave space for the others."""


class DroppedChannels:
    """The channels of the publications that were dropped although a peer lacked them."""

    def __init__(self) -> None:
        self._latest: dict[tuple[int, bytes], tuple[int, float]] = {}
        """The number and time of the last dropped publication, by its channel's kind and name."""
        self._size_bytes = 0
        self._prefix_bytes = PREFIX_BYTES_MAX
        self.unknown_through = 0
        """The last dropped publication whose channel may be missing here."""

    def add(self, kind: int, text: bytes, number: int, published_at_s: float) -> None:
        """Remember the channel of the publication `number`, the newest one that was dropped."""
        self._put(kind, text, (number, published_at_s))
        while self._size_bytes > REPORT_BYTES_MAX:
            self._prefix_bytes = max(len(name) for _, name in self._latest) - 1
            self._keep_after(0)

    def _put(self, kind: int, text: bytes, latest: tuple[int, float]) -> None:
        prefix = text[: self._prefix_bytes]
        if (kind, prefix) not in self._latest:
            self._size_bytes += len(prefix) + NAME_OVERHEAD_BYTES
        self._latest[kind, prefix] = latest

    def _keep_after(self, number: int) -> None:
        """Keep only the channels of publications after `number`, cut to the present length."""
        oldest_first = sorted(self._latest.items(), key=lambda item: item[1])
        self._latest = {}
        self._size_bytes = 0
        for (kind, text), latest in oldest_first:
            if latest[0] > number:
                self._put(kind, text, latest)

    def forget_through(self, number: int) -> None:
        """Do without the channels of the dropped publications up to and including `number`."""
        if number <= self.unknown_through:
            return
        self.unknown_through = number
        if self._latest:
            self._keep_after(number)
        if not self._latest:
            self._prefix_bytes = PREFIX_BYTES_MAX

    def after(self, number: int) -> LostChannels:
        """Return the report for a peer that lacks all dropped publications after `number`."""
        if number < self.unknown_through:
            return UNKNOWN_CHANNELS
        channels = tuple(
            LostChannel(SubscriptionKind(kind), text, math.ceil(published_at_s * 1000))
            for (kind, text), (last, published_at_s) in self._latest.items()
            if last > number
        )
        return LostChannels(self._prefix_bytes, channels)

    def pack(self) -> dict[str, Any]:
        """Return the state for the node's next process."""
        return {
            "unknown_through": self.unknown_through,
            "prefix_bytes": self._prefix_bytes,
            "latest": [(*channel, *latest) for channel, latest in self._latest.items()],
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue, while still empty, with the state of the previous process."""
        self.unknown_through = state["unknown_through"]
        self._prefix_bytes = state["prefix_bytes"]
        for kind, text, number, published_at_s in state["latest"]:
            self._put(kind, text, (number, published_at_s))


class MissedChannels:
    """A peer's report of lost channels, with which the subscriptions of this node are compared."""

    def __init__(self, report: LostChannels, *, log_began_by: float, lost_at_ms: int) -> None:
        """Index `report`; an empty one stands for all channels, with a loss at `lost_at_ms`.

        Args:
            log_began_by: the latest time, on this machine's clock, at which the peer's log began.
        """
        if not report.channels:
            kinds = SubscriptionKind.CHANNEL, SubscriptionKind.SHARD
            report = LostChannels(0, tuple(LostChannel(kind, b"", lost_at_ms) for kind in kinds))
        self._prefix_bytes = report.prefix_bytes
        self._published_by = {
            (kind, text): log_began_by + at_ms / 1000 for kind, text, at_ms in report.channels
        }
        self._sorted_texts = sorted(
            text for kind, text in self._published_by if kind is SubscriptionKind.CHANNEL
        )
        """The names that a pattern can match, which excludes sharded channels."""

    def loss_times(self, name: SubscribedName) -> Iterator[float]:
        """Yield, for each lost channel that is compared with `name`, the time of its last loss.

        That is the latest time at which the message can have been published. It is minus infinity
        if the channel does not match, so that the caller can count the work, and pause.
        """
        if name.kind is not SubscriptionKind.PATTERN:
            yield self._published_by.get((name.kind, name.text[: self._prefix_bytes]), -math.inf)
            return
        prefix = literal_prefix(name.text)[: self._prefix_bytes]
        expression = None
        for index in range(bisect_left(self._sorted_texts, prefix), len(self._sorted_texts)):
            text = self._sorted_texts[index]
            if not text.startswith(prefix):
                return
            expression = expression or compile_glob(name.text)
            may_be_cut = len(text) >= self._prefix_bytes
            if may_be_cut or expression.fullmatch(text):
                yield self._published_by[SubscriptionKind.CHANNEL, text]
            else:
                yield -math.inf
