"""Remembers which keyspace events the subscribers of absent nodes have asked for.

Nearly every write causes keyspace events, so they are only sent to other nodes if somebody
subscribes to them. The subscriber counts of a node end with its link, but its events have to be
kept while it is absent. A subscription that the node makes in that time, or that this node has
never heard of, gets no events. So this node remembers when it has last skipped an event, and names
such subscriptions to the node that returns.

Spec: protocol/spec/broadcast.md, B143 and B153.
"""

import math
from collections.abc import Generator, Iterator, Sequence
from typing import Final

from meshlb.model import NodeName
from meshlb.redis.protocol.patterns import literal_prefix
from meshlb.redis.pubsub.subscriptions import RemoteSubscribers, SubscribedName, SubscriptionKind
from meshlb.redis.time_slices import in_batches

EVENT_PREFIX: Final = b"__key"
"""How the channels of keyspace events begin: `__keyspace@0__:KEY`, `__keyevent@0__:EVENT`."""

PACKED_BYTES_MAX: Final = 16 * 1024
"""The size of one node's names in an upgrade. With more, all events are kept for that node."""

REPORT_TRAVEL_S_MAX: Final = 60.0
"""How long a link may stay open although a report of skipped events does not get through."""

_ALL_EVENTS: Final = SubscribedName(SubscriptionKind.PATTERN, EVENT_PREFIX + b"*")


class EventDemand:
    """The subscriptions of absent nodes that may match a keyspace event.

    Attributes:
        has_skipped: whether an event was not sent to other nodes since `date_skipped_events`.
            A flag costs a write less than reading the clock.
        skipped_by: the latest time at which an event can have been skipped before that.
    """

    def __init__(self) -> None:
        self._subscribers = RemoteSubscribers()
        self._reports: dict[NodeName, tuple[float, set[SubscribedName]]] = {}
        self.has_skipped = False
        self.skipped_by = -math.inf

    def date_skipped_events(self, now: float) -> None:
        """Bring `skipped_by` up to date."""
        if self.has_skipped:
            self.has_skipped = False
            self.skipped_by = now

    def __bool__(self) -> bool:
        """Return whether any absent node has such a subscription."""
        return bool(self._subscribers.counts())

    def note_report(self, node: NodeName, names: Sequence[SubscribedName], now: float) -> None:
        """Note that `node` is being told that events were skipped for these names."""
        self._reports[node] = now, set(names)

    def add(self, node: NodeName, names: Sequence[SubscribedName], now: float) -> Iterator[None]:
        """Remember those of a node's `names` that may match an event; yields now and then.

        Names whose report may have been lost with the link stay unknown, and are reported again.
        """
        reported_at, reported = self._reports.get(node, (-math.inf, set()))
        doubtful = reported if now - reported_at < REPORT_TRAVEL_S_MAX else set()
        for batch in in_batches(names):
            known = (name for name in batch if name not in doubtful)
            if matching := dict.fromkeys(filter(may_match_event, known), 1):
                self._subscribers.update(node, matching)
            yield

    def find_unknown(
        self, node: NodeName, names: Sequence[SubscribedName]
    ) -> Generator[None, None, list[SubscribedName]]:
        """Return those of a node's `names` for which no events were kept; yields now and then."""
        known = set(self._subscribers.names_of(node))
        unknown: list[SubscribedName] = []
        if _ALL_EVENTS not in known:
            for batch in in_batches(names):
                unknown += (name for name in batch if name not in known and may_match_event(name))
                yield
        return unknown

    def forget(self, node: NodeName) -> Iterator[None]:
        """Drop the names of a node that has returned or was given up; yields after each name."""
        self._reports.pop(node, None)
        return self._subscribers.forget(node)

    def receiver_counts(self, channel: SubscribedName) -> Iterator[int]:
        """Yield a number for each name that is compared with `channel`; 0 if it does not match."""
        return self._subscribers.receiver_counts(channel)

    def pack(self) -> list[tuple[NodeName, list[tuple[int, bytes]]]]:
        """Return the names of each node for the next process."""
        packed = []
        for node in self._subscribers.members():
            is_small = self._subscribers.size_bytes(node) <= PACKED_BYTES_MAX
            names = self._subscribers.names_of(node) if is_small else [_ALL_EVENTS]
            packed.append((node, [(name.kind.value, name.text) for name in names]))
        return packed

    def restore(self, state: list[tuple[NodeName, list[tuple[int, bytes]]]]) -> None:
        """Continue with the names that the previous process has packed."""
        for node, names in state:
            counts = {SubscribedName(SubscriptionKind(kind), text): 1 for kind, text in names}
            self._subscribers.update(node, counts)


def may_match_event(name: SubscribedName) -> bool:
    """Return whether a subscription to `name` can get keyspace events."""
    if name.kind is SubscriptionKind.PATTERN:
        return EVENT_PREFIX.startswith(literal_prefix(name.text)[: len(EVENT_PREFIX)])
    return name.kind is SubscriptionKind.CHANNEL and name.text.startswith(EVENT_PREFIX)
