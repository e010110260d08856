"""Delivers published messages to the subscribers of this node, and through the mesh to all others.

The hub keeps the subscriptions of this node's clients, and the subscriber counts that the other
members report for their clients. Every change of a count is sent immediately, on the same streams
as published messages: a member that receives a client's message already knows that client's
subscriptions. `sender` and `receiver` carry the messages, also across a gap in a link.

In an upgrade, the old process pauses its hub before it hands the subscribers over, and the new one
resumes once it has them. In between they count as an absent peer, here and at the other nodes.

Work that may concern thousands of subscribers or names is written as generators, in which each
`yield` ends a step. These jobs run in time slices, in the order in which they were queued.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import chain, repeat
from typing import Any, Final, Protocol

import structlog
import trio

from meshlb.counters import PubsubCounters
from meshlb.logs.throttle import LogThrottle
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import ReplyDialect
from meshlb.redis.pubsub.event_demand import EVENT_PREFIX, EventDemand
from meshlb.redis.pubsub.lost_channels import MissedChannels
from meshlb.redis.pubsub.payloads import (
    LATE_PER_ACKNOWLEDGEMENT,
    SUBSCRIPTIONS,
    LatePart,
    Publication,
    PublicationPart,
    ReplayRequest,
    ReplayStart,
    SubscriberCounts,
    count_payloads,
)
from meshlb.redis.pubsub.peer_links import PeerLinks
from meshlb.redis.pubsub.receiver import Loss, PublicationReceiver
from meshlb.redis.pubsub.replay_log import LogLimit
from meshlb.redis.pubsub.sender import LOSS_LOG_EVERY_S, THIS_NODE, PublicationSender
from meshlb.redis.pubsub.subscriptions import (
    RemoteSubscribers,
    SubscribedName,
    SubscriptionKind,
    Subscriptions,
    subscription_bytes,
)
from meshlb.redis.time_slices import Job, JobQueue, TaskPace, in_batches

UPKEEP_EVERY_S: Final = 1.0
"""How often `Hub.upkeep` has to be called."""

STALL_S: Final = 3.0
"""The time without `Hub.upkeep` from which this process counts as having been stalled."""

SNAPSHOT_BURST_BYTES: Final = 4 * 1024 * 1024
"""How much of a snapshot of the counts is sent at once; the rest waits for space in the link.

All subscriptions may take four times what can be queued for a peer. A snapshot that overflowed that
queue would begin again, and on a slow link never end.
"""

MESSAGE_HEADS: Final = {
    SubscriptionKind.CHANNEL: b"3\r\n" + resp.bulk(b"message"),
    SubscriptionKind.SHARD: b"3\r\n" + resp.bulk(b"smessage"),
}
"""The start of a message to a subscriber, after the type byte: its item count and first item."""
PATTERN_HEAD: Final = b"4\r\n" + resp.bulk(b"pmessage")
"""The same for a message to the subscriber of a pattern."""

log = structlog.get_logger("meshlb.redis")


_since_boot: Final = partial(time.clock_gettime, time.CLOCK_BOOTTIME)


class Subscriber(Protocol):
    """A client, as the hub sees it."""

    dialect: ReplyDialect

    def send(self, encoded: bytes) -> None:
        """Queue bytes for the client; never waits."""
        ...

    def disconnect(self) -> None:
        """End the client's connection; never waits."""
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
        subscriptions: those of this node's clients; only the hub adds and removes them.
        now: reads the machine's clock, which goes on in a suspension and in the next process.
        jobs: the queue of jobs, such as deliveries, that run in time slices. A job that outlasts
            its first slice continues only while the queue's `run` is running.
    """

    def __init__(
        self, links: PeerLinks, *, has_cluster: bool = True, now: Callable[[], float] = _since_boot
    ) -> None:
        """Start without clients or peers; a node without a cluster keeps no messages for any."""
        self._links = links
        self._has_cluster = has_cluster
        self.now = now
        self.counters = PubsubCounters()
        self.subscriptions: Subscriptions[Subscriber] = Subscriptions()
        self._remote = RemoteSubscribers()
        self._unsent_names: dict[NodeName, list[SubscribedName]] = {}
        """The rest of each snapshot that waits for space in the link to a peer."""
        self._event_demand = EventDemand()
        run_id = secrets.randbits(63) + 1  # 0 is the id in `NO_POSITION`.
        self._sender = PublicationSender(links, self.counters, run_id=run_id, now=now)
        self._receiver = PublicationReceiver(links, now=now)
        self._upkeep_at = now()
        self._loss_throttle = LogThrottle(LOSS_LOG_EVERY_S)
        self.clients: set[Subscriber] = set()
        """All clients that are connected to this node, with or without subscriptions."""
        self.jobs = JobQueue()

    # Called for clients ------------------------------------------------------------------

    def has_capacity(self, more_bytes: int) -> bool:
        """Return whether further subscriptions that take `more_bytes` fit into the memory limit."""
        return self.subscriptions.has_capacity(more_bytes)

    def subscribe(self, client: Subscriber, names: Iterable[SubscribedName]) -> None:
        """Subscribe `client` to `names`; it must not be subscribed to any of them yet."""
        now = self.now()
        self._update_subscriptions(lambda name: self.subscriptions.add(client, name, now), names)

    def unsubscribe(self, client: Subscriber, names: Iterable[SubscribedName]) -> None:
        """End the subscriptions of `client` to `names`, all of which must exist."""
        self._update_subscriptions(lambda name: self.subscriptions.remove(client, name), names)

    def publish(self, publication: Publication) -> int | Awaitable[int]:
        """Send a message to all subscribers: now as far as the time slice allows, else later.

        Returns:
            The number of subscribers, or an awaitable of it if the delivery is not finished. For
            other nodes, the number follows their last reports.
        """
        self.counters.published += 1
        delivery = _Delivery()
        self.jobs.submit(self._deliver(publication, delivery))
        return _wait_for_count(delivery) if delivery.receivers is None else delivery.receivers

    @property
    def has_subscribers(self) -> bool:
        """Whether any client of any node is known to have a subscription."""
        return bool(self.subscriptions.total or self._remote.counts() or self._event_demand)

    def publish_without_count(self, publication: Publication) -> None:
        """Publish a message for which no client awaits a count, such as a keyspace notification."""
        # A peer may have a subscription that has not arrived here yet. Only keyspace events are too
        # many to be sent on that chance.
        is_event = publication.channel.text.startswith(EVENT_PREFIX)
        is_wanted = self._has_cluster and not is_event
        self.jobs.submit(self._publish_uncounted(publication, is_wanted=is_wanted))

    def subscriber_count(self, name: SubscribedName) -> int:
        """Return how many clients of all nodes subscribe to exactly `name`."""
        return self.subscriptions.count(name) + self._remote.counts().get(name, 0)

    async def subscribed_names(
        self, kind: SubscriptionKind, pattern: re.Pattern[bytes]
    ) -> list[bytes]:
        """Return the names of one kind that match `pattern` and have a subscriber at any node."""
        found: dict[bytes, None] = {}
        pace = TaskPace()
        for name in [*self.subscriptions.names(), *self._remote.counts()]:
            if name.kind is kind and pattern.fullmatch(name.text):
                found[name.text] = None
            await pace.yield_if_due()
        return list(found)

    def local_subscription_count(self) -> int:
        """Return how many subscriptions this node's clients have."""
        return self.subscriptions.total

    @property
    def limits_reached(self) -> Mapping[LogLimit, int]:
        """How often each limit of the replay log has cost subscribers messages, in this process."""
        return self._sender.limits_reached

    # Called for other members ------------------------------------------------------------

    def on_link_opened(
        self, peer: NodeName, *, has_replay: bool, has_lost_channels: bool = False
    ) -> None:
        """Continue the exchange of messages with `peer`, which has just connected.

        Call `on_postings_missed` first.

        Args:
            has_replay: whether the peer's release sends and asks for missed messages.
            has_lost_channels: whether it also understands the channels of lost messages.
        """
        self._sender.on_link_opened(
            peer, has_replay=has_replay, has_lost_channels=has_lost_channels
        )
        self._receiver.on_link_opened(peer, has_replay=has_replay)
        self._keep_events_for(peer)  # The link may have replaced an open one.
        self.jobs.submit(self._request(peer))

    def on_link_closed(self, peer: NodeName) -> None:
        """Keep messages for `peer`, which cannot be reached any more, and drop its counts."""
        self._sender.on_link_closed(peer)
        self._receiver.on_link_closed(peer)
        self._keep_events_for(peer)
        self.jobs.submit(self._forget_counts(peer))

    def _keep_events_for(self, peer: NodeName) -> None:
        """Go on sending the keyspace events to which `peer` subscribes, if it is absent now."""
        if peer in self._sender.absent_since:
            self.jobs.submit(self._note_event_demand(peer))

    def on_link_space(self) -> None:
        """Send what has waited for space in a link."""
        for peer in tuple(self._unsent_names):
            self.jobs.submit(self._continue_snapshot(peer))
        self._sender.catch_up()

    def on_postings_missed(self, peer: NodeName) -> None:
        """Send all subscriber counts to `peer`, whose link is new or has dropped postings."""
        self._receiver.forget_acknowledgement(peer)
        self.jobs.submit(self._send_snapshot(peer))
        self.jobs.submit(self._request(peer))

    def on_publication(self, peer: NodeName, part: PublicationPart) -> None:
        """Receive a part of a message that a client of another node has published.

        Raises:
            ValueError: the part is malformed.
        """
        publication = self._receiver.on_part(peer, part)
        if publication is not None:
            self.counters.received += 1
            self.jobs.submit(self._deliver(publication))

    def on_late_publication(self, peer: NodeName, late: LatePart) -> None:
        """Do as `on_publication`, but leave out subscriptions that are younger than the message."""
        publication = self._receiver.on_late_part(peer, late.part)
        if publication is not None:
            self.counters.received += 1
            published_by = self._receiver.published_by(peer, late.published_at_ms)
            self.jobs.submit(self._deliver(publication, published_by=published_by))
            if late.part.number % LATE_PER_ACKNOWLEDGEMENT == 0:
                self.jobs.submit(self._acknowledge(peer, late.part.number))

    def on_replay_request(self, peer: NodeName, request: ReplayRequest) -> None:
        """Send `peer` the messages that it has missed; its subscriber counts have come before."""
        self._sender.on_request(peer, request)
        self.jobs.submit(self._event_demand.forget(peer))

    def on_replay_start(self, peer: NodeName, start: ReplayStart) -> None:
        """Note where the messages of `peer` continue, and whether it has dropped any."""
        self._notice_stall()  # After a stall, the links may be read before `upkeep` runs.
        if (loss := self._receiver.on_start(peer, start)) is not None:
            self.jobs.submit(self._report_loss(peer, loss))

    def on_acknowledged(self, peer: NodeName, number: int) -> None:
        """Note that `peer` has this node's messages through `number`."""
        self._sender.on_acknowledged(peer, number)

    def on_subscriber_counts(self, peer: NodeName, report: SubscriberCounts) -> None:
        """Receive the subscriber counts of another node."""
        self.jobs.submit(self._apply_counts(peer, report.by_name(), is_snapshot=report.is_snapshot))

    def upkeep(self, *, is_in_majority: bool, member_count: int = 1) -> None:
        """Acknowledge messages, and drop those that need not be kept; see `UPKEEP_EVERY_S`.

        Args:
            member_count: the size of the cluster, including this node and missing members.
        """
        self._notice_stall()
        if not is_in_majority or self._receiver.is_paused:
            self._receiver.note_away(since=self._upkeep_at)
        self._upkeep_at = self.now()

        self._receiver.acknowledge_all_if_due()
        for peer in self._receiver.linked_peers:
            if self._receiver.is_request_overdue(peer):
                self.jobs.submit(self._request(peer))
        self.on_link_space()  # A link that drains within one flush does not report its space.
        self._sender.note_peer_count(member_count - 1 if is_in_majority else None)
        for peer in self._sender.expire():
            self.jobs.submit(self._event_demand.forget(peer))

    def _notice_stall(self) -> None:
        if self.now() - self._upkeep_at > STALL_S:
            self._receiver.note_away(since=self._upkeep_at)

    # Called in an upgrade ----------------------------------------------------------------

    @property
    def can_keep_back_all(self) -> bool:
        """Whether `pause` loses nothing; peers of releases up to 0.8.1 send no message again."""
        return not self._receiver.has_peers_without_replay

    def pause(self) -> None:
        """Keep further messages back, so that the subscribers can move to the next process."""
        self._receiver.is_paused = True
        self._receiver.note_away(since=self.now())
        self._sender.keep_for_own_subscribers()
        self.jobs.submit(self._event_demand.add(THIS_NODE, self.subscriptions.names()))

    def pack(self) -> dict[str, Any]:
        """Return the state of the paused hub for the node's next process."""
        for peer in filter(self._sender.keeps_for, self._receiver.linked_peers):
            self.jobs.submit(self._note_event_demand(peer))
        self.jobs.finish_all()
        self._receiver.note_away(since=self._upkeep_at)
        return {
            "sender": self._sender.pack(),
            "receiver": self._receiver.pack(),
            "receiving_since": self._receiver.receiving_since,
            "event_demand": self._event_demand.pack(),
        }

    def restore(self, state: dict[str, Any] | None) -> None:
        """Start paused, before any link has opened; releases up to 0.8.1 leave no `state`."""
        if state is not None:
            self._sender.restore(state["sender"])
            self._receiver.restore(state["receiver"])
            if "receiving_since" in state:  # Builds before 0.9.0 may lack it.
                self._receiver.receiving_since = state["receiving_since"]
            self._event_demand.restore(state["event_demand"])
        self.pause()

    def resume(self) -> None:
        """Deliver what was kept back, as all subscribers of the previous process are here."""
        if self._receiver.is_paused:
            self.jobs.submit(self._resume())

    def _resume(self) -> Job:
        self._receiver.is_paused = False
        self._receiver.note_away(since=self._upkeep_at)
        publications, lost, lost_channels = self._sender.take_for_own_subscribers()
        for peer in self._receiver.linked_peers:
            yield from self._send_snapshot(peer)
            yield from self._request(peer)
        if lost:
            # Every subscription counts as older than these messages.
            channels = MissedChannels(lost_channels, log_began_by=math.inf, lost_at_ms=0)
            yield from self._report_loss(THIS_NODE, Loss(lost, channels, was_away=True))
        for publication in publications:
            yield from self._deliver(publication)
            yield
        yield from self._event_demand.forget(THIS_NODE)

    # Jobs --------------------------------------------------------------------------------

    def _update_subscriptions(
        self, update: Callable[[SubscribedName], None], names: Iterable[SubscribedName]
    ) -> None:
        """Add or remove subscriptions with `update`, and broadcast the new counts."""
        new_counts = {}
        for name in names:
            update(name)
            new_counts[name] = self.subscriptions.count(name)
        # Subscribers that only move to the next process must not seem to have left.
        if new_counts and not self._receiver.is_paused:
            self._links.post(SUBSCRIPTIONS, *count_payloads(new_counts))

    def _request(self, peer: NodeName) -> Job:
        """Ask `peer` for its messages; as a job, this follows the snapshot of the counts."""
        if peer not in self._unsent_names:
            self._receiver.request(peer)
        yield

    def _forget_counts(self, peer: NodeName) -> Job:
        self._unsent_names.pop(peer, None)
        yield from self._remote.forget(peer)

    def _acknowledge(self, peer: NodeName, number: int) -> Job:
        """Acknowledge late messages; as a job, this keeps pace with their delivery."""
        self._receiver.acknowledge(peer, number)
        yield

    def _note_event_demand(self, peer: NodeName) -> Job:
        yield from self._event_demand.add(peer, self._remote.names_of(peer))

    def _report_loss(self, peer: NodeName, loss: Loss) -> Job:
        """Log a loss; if it is due to this node, disconnect the subscribers that it affects."""
        affected: set[Subscriber] = set()
        for name in self.subscriptions.names():
            published_by = -math.inf
            for loss_time in loss.channels.loss_times(name):
                published_by = max(published_by, loss_time)
                yield
            if published_by > -math.inf:
                for client in self.subscriptions.clients_subscribed_by(name, published_by):
                    if client is not None:
                        affected.add(client)
                    yield
            yield
        # A healthy node keeps its subscribers, or any peer's fault would disconnect them all.
        disconnected = affected if loss.was_away else ()
        for client in disconnected:
            client.disconnect()
        if affected and (disconnected or self._loss_throttle.due(self.now())):
            log.warning(
                "subscribers of this node have missed messages",
                member=peer or None,
                messages=loss.messages,
                subscribers=len(affected),
                disconnected=len(disconnected),
            )

    def _send_snapshot(self, peer: NodeName) -> Job:
        """Send all subscriber counts to `peer`; they replace all that it has from this node."""
        self._unsent_names.pop(peer, None)
        yield from self._send_counts(peer, self.subscriptions.names(), is_snapshot=True)

    def _continue_snapshot(self, peer: NodeName) -> Job:
        if peer in self._unsent_names and self._has_space(peer):
            yield from self._send_counts(peer, self._unsent_names.pop(peer), is_snapshot=False)
            yield from self._request(peer)

    def _has_space(self, peer: NodeName) -> bool:
        """Return whether the link to `peer` takes more, by offering it counts that say nothing."""
        return not self._links.offer(SUBSCRIPTIONS, SubscriberCounts(False, ()), (peer,))

    def _send_counts(
        self, peer: NodeName, names: list[SubscribedName], *, is_snapshot: bool
    ) -> Job:
        """Send the counts of `names`; leave the rest in `_unsent_names` if the link is full."""
        sent_count = 0
        sent_bytes = 0
        # Without any names, an empty snapshot is sent, which clears the peer's counts.
        for batch in in_batches(names) if names else [names]:
            if sent_bytes > SNAPSHOT_BURST_BYTES and not self._has_space(peer):
                self._unsent_names[peer] = names[sent_count:]
                return
            sent_count += len(batch)
            sent_bytes += sum(map(subscription_bytes, batch))
            # Counts that change between the batches are also broadcast separately.
            counts = {name: self.subscriptions.count(name) for name in batch}
            self._links.post(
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

    def _publish_uncounted(self, publication: Publication, *, is_wanted: bool) -> Job:
        """Deliver a message here; send it on if it `is_wanted`, or another node subscribes."""
        channel = publication.channel
        # There is a count for each name that is compared with the channel; 0 if it does not match.
        counts = self._remote.receiver_counts(channel)
        if self._event_demand:
            counts = chain(counts, self._event_demand.receiver_counts(channel))
        for count in counts:
            if count:
                is_wanted = True
                break
            yield

        if is_wanted or self._receiver.is_paused:
            self._sender.send(publication)
        if not self._receiver.is_paused:
            yield from self._deliver(publication)

    def _deliver(
        self,
        publication: Publication,
        delivery: _Delivery | None = None,
        *,
        published_by: float = math.inf,
    ) -> Job:
        """Send a message to those of this node's subscribers that subscribed by `published_by`.

        `delivery` is given for a message from a client of this node. The message then also goes to
        the other nodes, and `delivery` gets the number of subscribers at all nodes.
        """
        channel, message = publication
        # The message is encoded once for each subscribed name and version of RESP.
        by_push_type: dict[bytes, bytes] = {}
        encoded_name = channel
        count = 0
        try:
            is_kept_back = delivery is not None and self._receiver.is_paused
            if is_kept_back or (delivery is not None and self._has_cluster):
                self._sender.send(publication)
            for receiver in self.subscriptions.receivers(channel, published_by):
                if is_kept_back:
                    count += receiver is not None
                elif receiver is not None:  # None is a name or subscription that does not match.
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
