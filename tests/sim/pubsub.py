"""Real hubs on simulated links, with cuts, stalls and upgrades; it checks invariant 19.

Each machine has a clock of its own. A link carries payloads in order after a delay, holds only so
many, and loses those that are under way when it closes.
"""

import random
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

import msgpack

from meshlb.core.membership.timings import LAN
from meshlb.model import NodeName
from meshlb.node.redis.pubsub_wiring import HANDLERS
from meshlb.redis.protocol.resp import RESP2
from meshlb.redis.pubsub import payloads
from meshlb.redis.pubsub.hub import UPKEEP_EVERY_S, Hub
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.pubsub.receiver import LinkEnd, PeerState
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.topics import Topic

STEP_S = 0.05
NEWS = SubscribedName(SubscriptionKind.CHANNEL, b"news")
EVENTS = SubscribedName(SubscriptionKind.CHANNEL, b"__keyevent@0__:del")


@dataclass(frozen=True)
class Sent:
    node: NodeName
    number: int
    at: float
    channel: SubscribedName


@dataclass(eq=False)
class Subscriber:
    node: NodeName
    channel: SubscribedName
    since: float
    got: list[int] = field(default_factory=list)
    is_connected: bool = True
    dialect = RESP2

    def send(self, encoded: bytes) -> None:
        if self.is_connected:
            self.got.append(int(encoded.split(b"\r\n")[-2][:9]))

    def disconnect(self) -> None:
        self.is_connected = False


class Node:
    """A machine; also the `PeerLinks` of its hub."""

    def __init__(self, cluster: Cluster, name: NodeName) -> None:
        self.cluster, self.name = cluster, name
        self.clock_offset_s = cluster.rng.uniform(0, 1e6)
        self.outgoing: dict[NodeName, deque[tuple[float, Topic[Any], bytes]]] = {}
        self.subscribers: list[Subscriber] = []
        self.is_cut_off = self.is_stalled = self.is_clock_frozen = False
        self.has_ended = False
        """Whether no process runs; the nodes that can reach the machine know that."""
        self.end_state = PeerState.SEEMS_ENDED
        self.upkeep_at = 0.0
        self.hub = self.new_hub()

    def new_hub(self) -> Hub:
        return Hub(self, now=self.now, given_up_after_s=LAN.suspicion_s)

    @property
    def state(self) -> PeerState:
        return self.end_state if self.has_ended else PeerState.ALIVE

    def now(self) -> float:
        return self.cluster.time + self.clock_offset_s

    def post(self, topic: Topic[Any], *items: Any, to: NodeName | None = None) -> None:
        for peer, link in self.outgoing.items():
            for item in items if to in (None, peer) else ():
                payload = topic.pack(item)
                assert len(payload) <= PAYLOAD_BYTES_MAX
                link.append((self.cluster.time + self.cluster.delay_s, topic, payload))

    def offer(self, topic: Topic[Any], item: Any, to: Collection[NodeName]) -> Sequence[NodeName]:
        full = [peer for peer in to if len(self.outgoing[peer]) >= self.cluster.link_capacity]
        for peer in set(to) - set(full):
            self.post(topic, item, to=peer)
        return full


class Cluster:
    """Nodes whose links open whenever neither end is cut off."""

    def __init__(self, seed: int, size: int = 3) -> None:
        self.rng = random.Random(seed)
        self.time = 0.0
        self.delay_s = self.rng.choice((0.0, 0.1, 0.3))
        self.link_capacity = self.rng.choice((8, 64, 100_000))
        names = map(NodeName, "abcde"[:size])
        self.nodes = [Node(self, name) for name in names]
        self.sent: list[Sent] = []
        self.subscribers: list[Subscriber] = []
        self.messages_per_step = 0.1
        """The chance that a node publishes in a step."""
        self.connect()

    # Clients -----------------------------------------------------------------------------

    def subscribe(self, node: Node, channel: SubscribedName = NEWS) -> Subscriber:
        subscriber = Subscriber(node.name, channel, self.time)
        node.subscribers.append(subscriber)
        self.subscribers.append(subscriber)
        node.hub.subscribe(subscriber, [channel])
        return subscriber

    def publish(self, node: Node, channel: SubscribedName = NEWS, size: int = 0) -> None:
        """Publish by PUBLISH or by a script; a keyspace event never has a publisher that waits."""
        publication = Publication(channel, b"%09d" % len(self.sent) + b"x" * size)
        self.sent.append(Sent(node.name, len(self.sent), self.time, channel))
        if channel == EVENTS or self.rng.random() < 0.3:
            node.hub.publish_without_count(publication)
        elif not isinstance(waiting := node.hub.publish(publication), int):
            waiting.close()
        node.hub.jobs.finish_all()

    # Links -------------------------------------------------------------------------------

    def connect(self) -> None:
        for one, other in combinations(self.nodes, 2):
            is_apart = any(node.is_cut_off or node.has_ended for node in (one, other))
            if other.name not in one.outgoing and not is_apart:
                self.open_link(one, other)

    def open_link(self, one: Node, other: Node) -> None:
        """Open a link, also in place of an open one."""
        for node, peer in (one, other), (other, one):
            node.outgoing[peer.name] = deque()
            node.hub.on_postings_missed(peer.name)
            node.hub.on_link_opened(peer.name)

    def close_links(self, node: Node, end: LinkEnd = LinkEnd.LOST) -> None:
        for peer in self.nodes:
            if node.outgoing.pop(peer.name, None) is not None:
                del peer.outgoing[node.name]
                node.hub.on_link_closed(peer.name)
                is_reached = not (node.is_cut_off or peer.is_cut_off)
                peer.hub.on_link_closed(node.name, end if is_reached else LinkEnd.LOST)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.time += STEP_S
            for node in self.nodes:
                if node.is_clock_frozen:
                    node.clock_offset_s -= STEP_S
                if not (node.is_stalled or node.has_ended):
                    self._step(node)

    def _step(self, node: Node) -> None:
        for peer in self.nodes:
            link = peer.outgoing.get(node.name, ())
            while link and link[0][0] <= self.time and not (node.is_cut_off or peer.is_cut_off):
                _, topic, payload = link.popleft()
                HANDLERS[topic](node.hub, peer.name, topic.unpack(payload))
        node.hub.on_link_space()
        if self.time >= node.upkeep_at:
            node.upkeep_at = self.time + UPKEEP_EVERY_S
            is_in_majority = 2 * (len(node.outgoing) + 1) > len(self.nodes)
            reached = [peer for peer in self.nodes if not (node.is_cut_off or peer.is_cut_off)]
            node.hub.upkeep(
                is_in_majority=is_in_majority,
                member_count=len(self.nodes),
                states={peer.name: peer.state for peer in reached},
            )
        node.hub.jobs.finish_all()
        if self.rng.random() < self.messages_per_step:
            size = 3 * payloads.PART_BYTES if self.rng.random() < 0.02 else 0
            self.publish(node, self.rng.choice((NEWS, NEWS, EVENTS)), size)

    # Faults ------------------------------------------------------------------------------

    def cut_off(self, node: Node, seconds: float) -> None:
        """Let no packet pass; after five seconds the links close, with what is under way."""
        self.begin_cut(node, seconds)
        self.run(max(0, seconds - 5))
        self.heal(node)

    def begin_cut(self, node: Node, seconds: float = 5) -> None:
        node.is_cut_off = True
        self.run(min(seconds, 5))
        if seconds >= 5:
            self.close_links(node)

    def heal(self, node: Node) -> None:
        node.is_cut_off = False
        self.connect()

    def stall(self, node: Node, seconds: float, *, with_clock: bool = False) -> None:
        node.is_stalled, node.is_clock_frozen = True, with_clock
        self.cut_off(node, seconds)
        node.is_stalled = node.is_clock_frozen = False

    def crash(self, node: Node) -> None:
        """End the process; its machine sends what is under way, and closes the links."""
        self._end(node, LinkEnd.CLOSED_BY_PEER)

    def stop(self, node: Node) -> None:
        """End the process in order."""
        node.hub.announce_end()
        self._end(node, LinkEnd.PEER_LEFT)

    def _end(self, node: Node, end: LinkEnd) -> None:
        node.has_ended = True
        node.end_state = PeerState.LEFT if end is LinkEnd.PEER_LEFT else PeerState.SEEMS_ENDED
        self.run(self.delay_s + STEP_S)
        self.close_links(node, end)
        node.subscribers = []
        self.subscribers = [each for each in self.subscribers if each.node != node.name]

    def start(self, node: Node) -> None:
        """Start a node that has ended, with an empty hub."""
        node.has_ended = False
        node.hub = node.new_hub()
        self.connect()

    def restart(self, node: Node) -> None:
        self.crash(node)
        self.start(node)

    def upgrade(self, node: Node, *, fails: bool = False) -> None:
        """Move the subscribers to a new hub; after a failure, to a third with the same state."""
        old = node.hub
        old.pause()
        old.jobs.finish_all()
        self.run(self.rng.uniform(0, 0.3))
        moving = [each for each in node.subscribers if each.is_connected]
        times = [old.subscriptions.subscribed_at(each, each.channel) for each in moving]
        for subscriber in moving:
            old.unsubscribe(subscriber, [subscriber.channel])
        self.run(self.rng.uniform(0, 0.5))
        state = msgpack.packb(old.pack())

        for is_last in (False, True) if fails else (True,):
            self.close_links(node, LinkEnd.CLOSED_BY_PEER)
            node.is_stalled = True
            self.run(self.rng.uniform(0.1, 2))
            node.is_stalled = False
            node.hub = node.new_hub()
            node.hub.restore(msgpack.unpackb(state))
            self.connect()
            first_unsent = len(self.sent)
            self.run(self.rng.uniform(0.1, 2))
            if not is_last:  # What the failed process has published may be lost, as in a crash.
                self.forget_sent(node, since=first_unsent)
        for subscriber, subscribed_at in zip(moving, times, strict=True):
            node.hub.subscribe(subscriber, [subscriber.channel])
            node.hub.subscriptions.backdate(subscriber, subscriber.channel, subscribed_at)
        node.hub.resume()

    def forget_sent(self, node: Node, *, since: int) -> None:
        for sent in self.sent[since:]:
            if sent.node == node.name:
                self.sent[sent.number] = Sent(sent.node, sent.number, -1.0, sent.channel)

    def settle(self) -> None:
        """Stop publishing, and run until all that is on its way has arrived."""
        self.messages_per_step = 0
        self.run(3)
        while any(link for node in self.nodes for link in node.outgoing.values()):
            self.run(3)

    # The invariant -----------------------------------------------------------------------

    def missed(self, subscriber: Subscriber) -> list[Sent]:
        """Check that `subscriber` got nothing twice or out of order; return what it has missed."""
        for node in self.nodes:
            numbers = [number for number in subscriber.got if self.sent[number].node == node.name]
            assert numbers == sorted(set(numbers)), f"repeated or reordered: {numbers}"
        travel_s = self.delay_s + 2 * STEP_S
        known_at = subscriber.since
        if subscriber.channel == EVENTS:  # An event only goes where a subscription is known.
            known_at = subscriber.since + travel_s
        got = set(subscriber.got)
        return [
            sent
            for sent in self.sent
            if sent.channel == subscriber.channel and sent.at > known_at and sent.number not in got
        ]

    def check(self) -> None:
        """Check that every subscriber is connected, and has each message once and in order."""
        self.settle()
        for subscriber in self.subscribers:
            assert subscriber.is_connected, f"a subscriber at {subscriber.node} was disconnected"
            assert not (missed := self.missed(subscriber)), f"{subscriber.node} missed {missed[:3]}"
        assert not any(node.hub.counters.missed for node in self.nodes)

    def check_that_losses_are_told(self) -> None:
        """Check that every subscriber that is still connected has each message."""
        self.settle()
        for subscriber in self.subscribers:
            missed = self.missed(subscriber) if subscriber.is_connected else []
            assert not missed, f"{subscriber.node} missed {missed[:3]}, and is connected"


def run_short_gaps(seed: int) -> Cluster:
    """Run a dozen random faults, each within the limits, and check the invariant."""
    cluster = Cluster(seed, size=random.Random(seed).choice((2, 3, 5)))
    rng = cluster.rng
    for node in cluster.nodes:
        cluster.subscribe(node, NEWS)
        cluster.subscribe(node, EVENTS)
    cluster.run(2)
    for _ in range(12):
        node, other = rng.sample(cluster.nodes, 2)
        match rng.randrange(6):
            case 0:
                cluster.upgrade(node, fails=rng.random() < 0.3)
            case 1:
                cluster.cut_off(node, rng.choice((3, 12, 25)))
            case 2:
                cluster.stall(node, rng.choice((3, 12)), with_clock=rng.random() < 0.5)
            case 3:
                cluster.open_link(node, other)
            case 4:  # A client subscribes while its node is cut off, and another node is upgraded.
                cluster.begin_cut(node)
                cluster.subscribe(node)
                cluster.upgrade(other)
                cluster.heal(node)
            case 5:
                cluster.close_links(node)
                cluster.run(rng.uniform(0, 1))
                cluster.connect()
        # The next fault may come during the replay, but not so often that a minute passes.
        cluster.run(rng.choice((0.1, 0.5, 5)))
        while any(len(link) > 6 for node in cluster.nodes for link in node.outgoing.values()):
            cluster.run(1)
        if cluster.time % 20 < 10:
            cluster.run(3)
    cluster.check()
    return cluster


def run_losses(seed: int) -> Cluster:
    """Cut a node off, let anything happen meanwhile, and check that no loss goes unnoticed."""
    cluster = Cluster(seed, size=random.Random(seed).choice((2, 3)))
    cluster.link_capacity = 64
    rng = cluster.rng

    def subscribe_everywhere() -> None:
        for node in cluster.nodes:
            for channel in NEWS, EVENTS:
                if not node.has_ended and rng.random() < 0.5:
                    cluster.subscribe(node, channel)

    for _ in range(3):
        cluster.messages_per_step = rng.choice((0.002, 0.1))
        cluster.run(2)
        subscribe_everywhere()
        cluster.run(2)
        absent, node = rng.choice(cluster.nodes), rng.choice(cluster.nodes)
        cluster.begin_cut(absent)
        subscribe_everywhere()
        cluster.run(rng.choice((1, 10, 70)))
        rng.choice((cluster.crash, cluster.stop, cluster.upgrade, lambda _: None))(node)
        if node.has_ended and rng.random() < 0.5:
            cluster.start(node)
        subscribe_everywhere()
        cluster.run(rng.choice((1, 10, 70)))
        cluster.heal(absent)
        cluster.check_that_losses_are_told()
        if node.has_ended:
            cluster.start(node)
    return cluster
