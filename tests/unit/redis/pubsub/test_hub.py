"""Hubs that tell each other everything at once, without a network."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from meshlb.model import NodeName
from meshlb.node.redis.pubsub_wiring import HANDLERS
from meshlb.redis.protocol.patterns import compile_glob
from meshlb.redis.protocol.resp import RESP3
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import (
    Publication,
    PublicationPart,
    SubscriberCount,
    SubscriberCounts,
    count_payloads,
)
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.redis.time_slices import Job, JobQueue
from meshlb.wire.topics import Topic
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import Ear

A, B = NodeName("a"), NodeName("b")
ANY = compile_glob(b"*")
NEWS, ALL = (
    SubscribedName(SubscriptionKind.CHANNEL, b"news"),
    SubscribedName(SubscriptionKind.PATTERN, b"n*"),
)


class ImmediateJobs(JobQueue):
    """Finishes each job at once; these tests run no task that would begin another time slice."""

    def submit(self, job: Job) -> None:
        for _ in job:
            pass


class Pair:
    """Two nodes; what they have told stands in `told`."""

    def __init__(self) -> None:
        self.told: list[tuple[NodeName, Topic[Any]]] = []
        self.under_way: deque[Callable[[], None]] | None = deque()
        self.a, self.b = Hub(Links(self, A)), Hub(Links(self, B))
        self.a.jobs, self.b.jobs = ImmediateJobs(), ImmediateJobs()
        self.a.on_link_opened(B)
        self.b.on_link_opened(A)
        while self.under_way:
            self.under_way.popleft()()
        self.under_way = None


class Links(NoLinks):
    def __init__(self, pair: Pair, sender: NodeName) -> None:
        self._pair, self._sender = pair, sender

    def post(self, topic: Topic[Any], *said: Any, to: NodeName | None = None) -> None:
        pair = self._pair
        other = pair.b if self._sender == A else pair.a
        for each in said:
            pair.told.append((self._sender, topic))
            hear = partial(HANDLERS[topic], other, self._sender, topic.unpack(topic.pack(each)))
            if pair.under_way is None:
                hear()
            else:
                pair.under_way.append(hear)


async def test_a_publication_reaches_subscribers_of_both_nodes_in_their_own_dialects() -> None:
    pair, here, there = Pair(), Ear(), Ear(RESP3)
    pair.a.subscribe(here, [NEWS])
    pair.b.subscribe(there, [ALL])
    assert pair.a.publish(Publication(NEWS, b"hi")) == 2
    assert here.heard == [b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n"]
    assert there.heard == [b">4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$2\r\nhi\r\n"]


async def test_subscriptions_count_at_both_nodes_until_they_or_the_node_are_gone() -> None:
    pair, ear = Pair(), Ear()
    pair.a.subscribe(ear, [NEWS, ALL])
    assert (pair.a.subscriber_count(NEWS), pair.b.subscriber_count(NEWS)) == (1, 1)
    assert await pair.b.subscribed_names(SubscriptionKind.PATTERN, ANY) == [b"n*"]
    pair.a.unsubscribe(ear, [NEWS])
    assert (pair.a.subscriber_count(NEWS), pair.b.subscriber_count(NEWS)) == (0, 0)
    pair.b.on_link_closed(A)
    assert await pair.b.subscribed_names(SubscriptionKind.PATTERN, ANY) == []


async def test_a_reconnected_peer_gets_all_subscriptions_again() -> None:
    pair, ear = Pair(), Ear()
    [told] = count_payloads({SubscribedName(SubscriptionKind.CHANNEL, b"long gone"): 1})
    pair.b.on_subscriber_counts(A, told)
    pair.a.subscribe(ear, [NEWS])
    pair.a.on_postings_missed(B)
    assert await pair.b.subscribed_names(SubscriptionKind.CHANNEL, ANY) == [b"news"]


def test_an_empty_change_is_not_broadcast() -> None:
    pair, ear = Pair(), Ear()
    before = len(pair.told)
    pair.a.subscribe(ear, [])
    pair.a.unsubscribe(ear, [])
    assert len(pair.told) == before


def test_a_malformed_broadcast_changes_nothing() -> None:
    pair, ear = Pair(), Ear()
    pair.a.subscribe(ear, [NEWS])
    with pytest.raises(ValueError, match="has an unexpected type"):
        pair.a.on_publication(B, PublicationPart(1, 0, 1, b"x"))
    with pytest.raises(ValueError, match="count is out of range"):
        pair.a.on_subscriber_counts(B, SubscriberCounts(True, (SubscriberCount(*NEWS, -1),)))
    assert (ear.heard, pair.a.subscriber_count(NEWS)) == ([], 1)
