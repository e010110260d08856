"""Delivers published messages to the subscribers of this node, and through the mesh to all others.

The hub keeps the subscriptions of this node's clients, and the subscriber counts that the other
members report for their clients. Every change of a count is sent immediately, on the same streams
as published messages: a member that receives a client's message already knows that client's
subscriptions. `sender` and `receiver` carry the messages, also across a gap in a link.
A subscriber that may have missed a message even so is disconnected, as it would be by Redis.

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
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import chain, repeat
from types import MappingProxyType
from typing import Any, Final, Protocol

import structlog
import trio

from meshlb.counters import PubsubCounters
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import ReplyDialect
from meshlb.redis.pubsub.barrier import POLL_S, Barrier, RoundTrip, assume_arrival
from meshlb.redis.pubsub.event_demand import EVENT_PREFIX, EventDemand
from meshlb.redis.pubsub.lost_channels import MissedChannels
from meshlb.redis.pubsub.payloads import (
    LATE_PER_ACKNOWLEDGEMENT,
    NO_COUNTS,
    SKIPPED_EVENTS,
    SUBSCRIPTIONS,
    LastPublication,
    LatePart,
    Publication,
    PublicationPart,
    ReplayRequest,
    ReplayStart,
    SkippedEvents,
    SubscriberCounts,
    count_payloads,
)
from meshlb.redis.pubsub.peer_links import PeerLinks
from meshlb.redis.pubsub.receiver import Doubt, LinkEnd, Loss, PeerState, PublicationReceiver
from meshlb.redis.pubsub.replay_log import LogLimit
from meshlb.redis.pubsub.sender import THIS_NODE, PublicationSender
from meshlb.redis.pubsub.subscriptions import (
    RemoteSubscribers,
    SubscribedName,
    SubscriptionKind,
    Subscriptions,
    subscription_bytes,
)
from meshlb.redis.time_slices import Job, JobQueue, TaskPace, in_batches
from meshlb.wire.paging import paginate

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
        self,
        links: PeerLinks,
        *,
        has_cluster: bool = True,
        round_trip: RoundTrip = assume_arrival,
        now: Callable[[], float] = _since_boot,
        given_up_after_s: float = STALL_S,
    ) -> None:
        """Start without clients or peers; a node without a cluster keeps no messages for any.

        `given_up_after_s` is the shortest stall in which a peer may take this node for dead.
        """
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
        self._stalled_until = -math.inf
        self._given_up_after_s = given_up_after_s
        self._given_up_between = (math.inf, -math.inf)
        """The last period in which a peer may have taken this stalled node for dead."""
        self._barrier = Barrier(links, round_trip, self.peers)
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

    def peers(self) -> set[NodeName]:
        """Return the linked members that exchange messages with this node."""
        return self._sender.receiving_peers | self._receiver.sending_peers

    async def wait_for_peers(self) -> None:
        """Return once all `peers` know the present subscriptions of this node."""
        await self._barrier.wait()

    def skips_event(self) -> bool:
        """Return whether to skip a keyspace event, as no client of any node is known to listen."""
        if self.subscriptions.total or self._remote.counts() or self._event_demand:
            return False
        if not self.jobs.is_idle:  # A peer's counts may still wait in the queue.
            return False
        self._event_demand.has_skipped = True
        return True

    def publish_without_count(self, publication: Publication) -> None:
        """Publish a message for which no client awaits a count, such as a keyspace notification."""
        self.jobs.submit(self._publish_uncounted(publication))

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

    def on_link_opened(self, peer: NodeName) -> None:
        """Continue the exchange of messages with `peer`, which has just connected.

        Call `on_postings_missed` first.
        """
        self._keep_events_for(peer)  # The link may replace an open one.
        self._sender.on_link_opened(peer)
        self._receiver.on_link_opened(peer)
        self.jobs.submit(self._request(peer))

    def on_link_closed(
        self, peer: NodeName, end: LinkEnd = LinkEnd.LOST, *, age_s: float = 0.0
    ) -> None:
        """Keep messages for `peer`, which cannot be reached any more, and drop its counts.

        `age_s` is how long ago the peer's close has reached this machine.
        """
        closed_at = self.now() - age_s
        self._notice_stall()  # After a stall, the links may be read before `upkeep` runs.
        since, until = self._given_up_between
        if since <= closed_at <= until or self.now() < self._stalled_until + STALL_S:
            end = LinkEnd.LOST  # The peer may have closed the link long ago, and gone on.
        self._keep_events_for(peer)
        self._sender.on_link_closed(peer)
        self._receiver.on_link_closed(peer, end)
        self.jobs.submit(self._forget_counts(peer))

    def _keep_events_for(self, peer: NodeName) -> None:
        """Go on sending the keyspace events to which `peer` subscribes, as its link is ending."""
        # Before its request, the peer has not been told for which names events were skipped.
        if peer in self._sender.receiving_peers:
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
        if peer in self._sender.receiving_peers:
            return  # The peer repeats its request until the answer arrives.
        # The peer's counts may still wait in the queue of jobs.
        has_subscribers = bool(self._remote.size_bytes(peer)) or not self.jobs.is_idle
        self.jobs.submit(self._end_event_demand(peer))
        self._sender.on_request(peer, request, has_subscribers=has_subscribers)

    def on_replay_start(self, peer: NodeName, start: ReplayStart) -> None:
        """Note where the messages of `peer` continue, and whether any are lost."""
        for loss in self._receiver.on_start(peer, start):
            self.jobs.submit(self._report_loss(peer, loss))

    def on_last_publication(self, peer: NodeName, last: LastPublication) -> None:
        """Note how many messages `peer` has published, and whether it is stopping."""
        self._receiver.on_last(peer, last)

    def on_skipped_events(self, peer: NodeName, skipped: SkippedEvents) -> None:
        """Disconnect the subscribers for which `peer` has not kept its keyspace events."""
        published_by = self.now() - skipped.age_ms / 1000
        self.jobs.submit(self._report_skipped_events(peer, skipped.names, published_by))

    def on_acknowledged(self, peer: NodeName, number: int) -> None:
        """Note that `peer` has this node's messages through `number`."""
        self._sender.on_acknowledged(peer, number)

    def on_subscriber_counts(self, peer: NodeName, report: SubscriberCounts) -> None:
        """Receive the subscriber counts of another node."""
        self.jobs.submit(self._apply_counts(peer, report.by_name(), is_snapshot=report.is_snapshot))

    def upkeep(
        self,
        *,
        is_in_majority: bool,
        member_count: int = 1,
        states: Mapping[NodeName, PeerState] = MappingProxyType({}),
        survivors: Collection[NodeName] = (),
    ) -> None:
        """Acknowledge messages, and drop those that need not be kept; see `UPKEEP_EVERY_S`.

        Args:
            member_count: the size of the cluster, including this node and missing members.
            states: which members are alive, and which have ended.
            survivors: the members whose process has newly shown that it runs on without a link.
        """
        self._notice_stall()
        self._upkeep_at = self.now()
        self._event_demand.date_skipped_events(self._upkeep_at)
        for peer, loss in self._receiver.review_absent_peers(states, survivors).items():
            self.jobs.submit(self._report_loss(peer, loss))

        self._receiver.acknowledge_all_if_due()
        for peer in self._receiver.linked_peers:
            if self._receiver.is_request_overdue(peer):
                self.jobs.submit(self._request(peer))
        self.on_link_space()  # A link that drains within one flush does not report its space.
        self._sender.note_peer_count(member_count - 1 if is_in_majority else None)
        for peer in self._sender.expire():
            self.jobs.submit(self._event_demand.forget(peer))

    def _notice_stall(self) -> None:
        now = self.now()
        if now - self._upkeep_at > STALL_S:
            self._stalled_until = now
        if now - self._upkeep_at > self._given_up_after_s:
            self._given_up_between = (self._upkeep_at + self._given_up_after_s, now)

    # Called when the node stops ----------------------------------------------------------

    def announce_end(self) -> None:
        """Tell the peers that nothing more is published here, once all clients are gone."""
        self.jobs.finish_all()
        self._sender.announce_end()

    async def flush(self) -> None:
        """Return once all `peers` have this node's messages and announcements."""
        while self._sender.has_peers_behind:  # noqa: ASYNC110 - this happens once, and briefly.
            await trio.sleep(POLL_S)
        await self._barrier.wait()

    # Called in an upgrade ----------------------------------------------------------------

    def pause(self) -> None:
        """Keep further messages back, so that the subscribers can move to the next process."""
        self._receiver.is_paused = True
        self._sender.keep_for_own_subscribers()
        self.jobs.submit(self._event_demand.add(THIS_NODE, self.subscriptions.names(), self.now()))

    def pack(self) -> dict[str, Any]:
        """Return the state of the paused hub for the node's next process."""
        for peer in self._receiver.linked_peers:
            self._keep_events_for(peer)
        self.jobs.finish_all()
        self._event_demand.date_skipped_events(self.now())
        return {
            "sender": self._sender.pack(),
            "receiver": self._receiver.pack(),
            "receiving_since": self._receiver.receiving_since,
            "event_demand": self._event_demand.pack(),
            "event_skipped_by": self._event_demand.skipped_by,
        }

    def restore(self, state: dict[str, Any] | None) -> None:
        """Start paused, before any link has opened; `state` is None after a start."""
        # Without a state, the subscribers may already have any message from before this moment.
        self._receiver.receiving_since = self.now()
        if state is not None:
            self._sender.restore(state["sender"])
            paused_at = self._sender.absent_since.get(THIS_NODE, -math.inf)
            self._receiver.restore(state["receiver"], paused_at=paused_at)
            self._receiver.receiving_since = state["receiving_since"]
            self._event_demand.restore(state["event_demand"])
            # Releases up to 0.10.0 do not say when they have skipped an event.
            self._event_demand.skipped_by = state.get("event_skipped_by", self.now())
        self.pause()

    def resume(self) -> None:
        """Deliver what was kept back, as all subscribers of the previous process are here."""
        if self._receiver.is_paused:
            self.jobs.submit(self._resume())

    def _resume(self) -> Job:
        self._receiver.is_paused = False
        publications, lost, lost_channels = self._sender.take_for_own_subscribers()
        for peer in self._receiver.linked_peers:
            yield from self._send_snapshot(peer)
            yield from self._request(peer)
        if lost:
            # Every subscription counts as older than these messages.
            channels = MissedChannels(lost_channels, log_began_by=math.inf, lost_at_ms=0)
            yield from self._report_loss(THIS_NODE, Loss(channels, lost))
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
        yield from self._event_demand.add(peer, self._remote.names_of(peer), self.now())

    def _end_event_demand(self, peer: NodeName) -> Job:
        """Tell `peer`, which has returned, for which of its subscriptions events may be missing."""
        demand = self._event_demand
        demand.date_skipped_events(self.now())
        unknown: list[SubscribedName] = []
        if demand.skipped_by > -math.inf:
            unknown = yield from demand.find_unknown(peer, self._remote.names_of(peer))
        yield from demand.forget(peer)
        if unknown:
            demand.note_report(peer, unknown, self.now())
            age_ms = max(0, math.floor((self.now() - demand.skipped_by) * 1000))
            reports = (SkippedEvents(age_ms, page) for page in paginate(unknown))
            self._links.post(SKIPPED_EVENTS, *reports, to=peer)

    def _report_skipped_events(
        self, peer: NodeName, names: Iterable[SubscribedName], published_by: float
    ) -> Job:
        affected: set[Subscriber] = set()
        for name in names:
            yield from self._collect_subscribers(name, published_by, into=affected)
        _disconnect(affected, peer, Doubt.EVENTS)

    def _report_loss(self, peer: NodeName, loss: Loss) -> Job:
        """Disconnect the subscribers that `loss` may affect."""
        affected: set[Subscriber] = set()
        for name in self.subscriptions.names():
            published_by = -math.inf
            for loss_time in loss.channels.loss_times(name):
                published_by = max(published_by, loss_time)
                yield
            if published_by > -math.inf:
                yield from self._collect_subscribers(name, published_by, into=affected)
            yield
        _disconnect(affected, peer, loss.messages)

    def _collect_subscribers(
        self, name: SubscribedName, subscribed_by: float, *, into: set[Subscriber]
    ) -> Job:
        for client in self.subscriptions.clients_subscribed_by(name, subscribed_by):
            if client is not None:
                into.add(client)
            yield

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
        return not self._links.offer(SUBSCRIPTIONS, NO_COUNTS, (peer,))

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

    def _publish_uncounted(self, publication: Publication) -> Job:
        """Deliver a message here, and send it on unless it is an event that no other node wants."""
        channel = publication.channel
        # A peer may have a subscription that has not arrived here yet. Only keyspace events are too
        # many to be sent on that chance.
        is_wanted = self._has_cluster and not channel.text.startswith(EVENT_PREFIX)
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
        else:
            self._event_demand.has_skipped = True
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


def _disconnect(clients: Collection[Subscriber], peer: NodeName, messages: int | Doubt) -> None:
    """Disconnect and log the subscribers that lack `messages` of `peer`."""
    if not clients:
        return
    for client in clients:
        client.disconnect()
    if isinstance(messages, Doubt):
        log.warning(
            "disconnected subscribers that may have missed messages",
            member=peer,
            reason=messages.value,
            subscribers=len(clients),
        )
    else:
        log.warning(
            "subscribers of this node have missed messages",
            member=peer or None,
            messages=messages,
            subscribers=len(clients),
            disconnected=len(clients),
        )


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
