"""Delivers published messages to the subscribers of this node, and through the mesh to all others.

The hub keeps the subscriptions of this node's clients, and the subscriber counts that the other
members report for their clients. Every change of a count is sent immediately, on the same streams
as published messages: a member that receives a client's message already knows that client's
subscriptions.

Work that may concern thousands of subscribers or names is written as generators, in which each
`yield` ends a step. These jobs run in time slices, in the order in which they were queued.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import repeat
from typing import Final, Protocol, TypeVar

import structlog
import trio

from meshlb.counters import PubsubCounters
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import ReplyDialect
from meshlb.redis.pubsub.payloads import (
    Publication,
    PublicationJoiner,
    PublicationPart,
    PublicationSplitter,
    SubscriberCounts,
    count_payloads,
)
from meshlb.redis.pubsub.subscriptions import (
    RemoteSubscribers,
    SubscribedName,
    SubscriptionKind,
    Subscriptions,
)
from meshlb.redis.time_slices import Job, JobQueue, TaskPace, in_batches
from meshlb.wire.topics import Topic

PUBLICATIONS: Final = Topic("publications", PublicationPart, in_lockdown=True)
"""The broadcasts that carry published messages.

`in_lockdown` keeps a topic working while the cluster's stolen secrets are being replaced.
"""
SUBSCRIPTIONS: Final = Topic("subscriptions", SubscriberCounts, in_lockdown=True)

MESSAGE_HEADS: Final = {
    SubscriptionKind.CHANNEL: b"3\r\n" + resp.bulk(b"message"),
    SubscriptionKind.SHARD: b"3\r\n" + resp.bulk(b"smessage"),
}
"""The start of a message to a subscriber, after the type byte: its item count and first item."""
PATTERN_HEAD: Final = b"4\r\n" + resp.bulk(b"pmessage")
"""The same for a message to the subscriber of a pattern."""

T = TypeVar("T")

log = structlog.get_logger("meshlb.redis")


class Subscriber(Protocol):
    """A client, as the hub sees it."""

    dialect: ReplyDialect

    def send(self, encoded: bytes) -> None:
        """Queue bytes for the client; never waits."""
        ...


class Broadcast(Protocol):
    """Sends payloads to the other members of the cluster, without a guarantee of delivery."""

    def __call__(self, topic: Topic[T], *payloads: T, to: NodeName | None = None) -> None:
        """Send to all members, or only to `to`, without waiting for any."""
        ...


@dataclass(slots=True)
class _Delivery:
    """The progress of a publication whose client waits for the number of receivers."""

    receivers: int | None = None
    """The number of receivers; None until the message has been sent to all of them."""
    done: trio.Event | None = None
    """The event that wakes the publisher; it is only created if the publisher has to wait."""


class Hub:
    """Publish and subscribe for the clients of one node.

    Attributes:
        jobs: the queue of jobs, such as deliveries, that run in time slices. A job that outlasts
            its first slice continues only while the queue's `run` is running.
    """

    def __init__(self, broadcast: Broadcast) -> None:
        self._broadcast = broadcast
        self._local: Subscriptions[Subscriber] = Subscriptions()
        self._remote = RemoteSubscribers()
        self._splitter = PublicationSplitter()
        """Splits a long message into parts that each fit into one broadcast."""
        self._joiners: dict[NodeName, PublicationJoiner] = defaultdict(PublicationJoiner)
        """For each peer, the parts that have arrived of a long message."""
        self.clients: set[Subscriber] = set()
        """All clients that are connected to this node, with or without subscriptions."""
        self.counters = PubsubCounters()
        self.jobs = JobQueue()

    # Called for clients ------------------------------------------------------------------

    def has_capacity(self, more_bytes: int) -> bool:
        """Return whether further subscriptions that take `more_bytes` fit into the memory limit."""
        return self._local.has_capacity(more_bytes)

    def subscribe(self, client: Subscriber, names: Iterable[SubscribedName]) -> None:
        """Subscribe `client` to `names`; it must not be subscribed to any of them yet."""
        self._update_subscriptions(self._local.add, client, names)

    def unsubscribe(self, client: Subscriber, names: Iterable[SubscribedName]) -> None:
        """End the subscriptions of `client` to `names`, all of which must exist."""
        self._update_subscriptions(self._local.remove, client, names)

    def publish(self, publication: Publication) -> int | Awaitable[int]:
        """Send a message to all subscribers: now as far as the time slice allows, else later.

        Returns:
            The number of subscribers, or an awaitable of it if the delivery is not finished. For
            other nodes, the number follows their last reports.
        """
        self.counters.published += 1
        self._broadcast(PUBLICATIONS, *self._splitter.split(publication))
        delivery = _Delivery()
        self.jobs.submit(self._deliver(publication, delivery))
        return _wait_for_count(delivery) if delivery.receivers is None else delivery.receivers

    @property
    def has_subscribers(self) -> bool:
        """Whether any client of any node has a subscription."""
        return bool(self._local.total or self._remote.counts())

    def publish_without_count(self, publication: Publication) -> None:
        """Publish a message for which no client awaits a count, such as a keyspace notification."""
        self.jobs.submit(self._publish_uncounted(publication))

    def subscriber_count(self, name: SubscribedName) -> int:
        """Return how many clients of all nodes subscribe to exactly `name`."""
        return self._local.count(name) + self._remote.counts().get(name, 0)

    async def subscribed_names(
        self, kind: SubscriptionKind, pattern: re.Pattern[bytes]
    ) -> list[bytes]:
        """Return the names of one kind that match `pattern` and have a subscriber at any node."""
        found: dict[bytes, None] = {}
        pace = TaskPace()
        for name in [*self._local.names(), *self._remote.counts()]:
            if name.kind is kind and pattern.fullmatch(name.text):
                found[name.text] = None
            await pace.yield_if_due()
        return list(found)

    def local_subscription_count(self) -> int:
        """Return how many subscriptions this node's clients have."""
        return self._local.total

    # Called for other members ------------------------------------------------------------

    def on_peer_connected(self, peer: NodeName) -> None:
        """Send all subscriber counts to `peer`, which has just connected and may not know them."""
        self.jobs.submit(self._send_snapshot(peer))

    def on_peer_disconnected(self, peer: NodeName) -> None:
        """Drop the subscriber counts of `peer`, which cannot be reached any more."""
        self.jobs.submit(self._remote.forget(peer))
        self._joiners.pop(peer, None)

    def on_publication(self, peer: NodeName, part: PublicationPart) -> None:
        """Receive a part of a message that a client of another node has published.

        Raises:
            ValueError: the part is malformed.
        """
        publication = self._joiners[peer].join(part)
        if publication is not None:
            self.counters.received += 1
            self.jobs.submit(self._deliver(publication))

    def on_subscriber_counts(self, peer: NodeName, report: SubscriberCounts) -> None:
        """Receive the subscriber counts of another node."""
        self.jobs.submit(self._apply_counts(peer, report.by_name(), is_snapshot=report.is_snapshot))

    def _update_subscriptions(
        self,
        update: Callable[[Subscriber, SubscribedName], None],
        client: Subscriber,
        names: Iterable[SubscribedName],
    ) -> None:
        """Add or remove subscriptions with `update`, and broadcast the new counts."""
        new_counts = {}
        for name in names:
            update(client, name)
            new_counts[name] = self._local.count(name)
        if new_counts:
            self._broadcast(SUBSCRIPTIONS, *count_payloads(new_counts))

    def _send_snapshot(self, peer: NodeName) -> Job:
        """Send all subscriber counts to `peer`; they replace all that it has from this node."""
        names = self._local.names()
        is_snapshot = True
        # Without any names, an empty snapshot is sent, which clears the peer's counts.
        for batch in in_batches(names) if names else [names]:
            # Counts that change between the batches are also broadcast separately.
            counts = {name: self._local.count(name) for name in batch}
            self._broadcast(
                SUBSCRIPTIONS, *count_payloads(counts, is_snapshot=is_snapshot), to=peer
            )
            is_snapshot = False
            yield from repeat(None, len(batch))  # Charge the time slice one step for each name.

    def _apply_counts(
        self, peer: NodeName, counts: Mapping[SubscribedName, int], *, is_snapshot: bool
    ) -> Job:
        if is_snapshot:
            yield from self._remote.forget(peer)
        self._remote.update(peer, counts)
        yield from repeat(None, len(counts))  # Charge the time slice one step for each name.

    def _publish_uncounted(self, publication: Publication) -> Job:
        """Deliver a message here, and broadcast it only if another node has a subscriber for it."""
        # There is a count for each name that is compared with the channel; 0 if it does not match.
        for remote_count in self._remote.receiver_counts(publication.channel):
            if remote_count:
                self._broadcast(PUBLICATIONS, *self._splitter.split(publication))
                break
            yield
        yield from self._deliver(publication)

    def _deliver(self, publication: Publication, delivery: _Delivery | None = None) -> Job:
        """Send a published message to this node's subscribers.

        If `delivery` is given, store in it the number of subscribers at all nodes.
        """
        channel, message = publication
        # The message is encoded once for each subscribed name and version of RESP.
        by_push_type: dict[bytes, bytes] = {}
        encoded_name = channel
        count = 0
        try:
            for receiver in self._local.receivers(channel):
                if receiver is not None:  # None is a pattern that was compared and did not match.
                    name, client = receiver
                    if name is not encoded_name:
                        by_push_type = {}
                        encoded_name = name
                    push_type = client.dialect.push_type
                    if push_type not in by_push_type:
                        by_push_type[push_type] = _encode_message(
                            push_type, name, channel.text, message
                        )
                    client.send(by_push_type[push_type])
                    count += 1
                    self.counters.delivered += 1
                yield
            if delivery is not None:
                for remote_count in self._remote.receiver_counts(channel):
                    count += remote_count
                    yield
        finally:  # The publisher must not wait forever after an internal error.
            if delivery is not None:
                delivery.receivers = count
                if delivery.done is not None:
                    delivery.done.set()


async def _wait_for_count(delivery: _Delivery) -> int:
    """Return the number of receivers, once all have been sent the publication."""
    delivery.done = trio.Event()
    while delivery.receivers is None:
        await delivery.done.wait()
    return delivery.receivers


def _encode_message(
    push_type: bytes, name: SubscribedName, channel: bytes, message: bytes
) -> bytes:
    """Return the message as it is sent to a client that subscribes to `name`."""
    head = MESSAGE_HEADS.get(name.kind) or PATTERN_HEAD + resp.bulk(name.text)
    parts = push_type, head, len(channel), channel, len(message), message
    return b"%b%b$%d\r\n%b\r\n$%d\r\n%b\r\n" % parts
