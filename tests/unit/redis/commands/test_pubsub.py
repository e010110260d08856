"""The order of subscriptions, their confirmations and messages."""

import re
from collections.abc import Set

import pytest
import trio
import trio.testing

from meshlb.model import NodeName
from meshlb.redis.commands.dispatch import execute_and_encode, look_up_call
from meshlb.redis.commands.pubsub import CONFIRMATION_S_MAX, DRAINED_CONFIRMATION_S_MAX
from meshlb.redis.commands.running import Call, run_without_task
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import NO_POSITION, ReplayRequest
from meshlb.redis.pubsub.replay_log import LOG_BYTES_MAX
from meshlb.redis.time_slices import STEPS_PER_SLICE
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import RedisClient, nobody
from tests.fakes.values import ValuesInMemory


@pytest.mark.parametrize("request_", [[b"UNSUBSCRIBE"], [b"UNSUBSCRIBE", b"news"]])
async def test_unsubscribe_takes_effect_before_the_next_publish(
    request_: list[bytes],
) -> None:
    hub = nobody()
    subscriber, publisher = (RedisClient(ValuesInMemory(), hub) for _ in range(2))
    await subscriber.ask("SUBSCRIBE", "news")
    assert await publisher.ask("PUBLISH", "news", "1") == b":1\r\n"
    call = look_up_call(subscriber.client, request_)
    assert isinstance(call, Call)
    assert isinstance(run_without_task(subscriber.client, call), bytes), (
        "the reply takes no waiting"
    )
    assert await publisher.ask("PUBLISH", "news", "2") == b":0\r\n"


PEER = NodeName("peer")


class SlowPeer:
    """The hub of a node whose one peer answers only when the test says so."""

    def __init__(self) -> None:
        self.may_answer = trio.Event()
        self.round_trips = 0
        self.disconnected: list[RedisClient] = []
        self.hub = Hub(NoLinks(), round_trip=self._round_trip)
        self.hub.on_link_opened(PEER)
        self.hub.on_replay_request(PEER, ReplayRequest(NO_POSITION, 0))
        trio.lowlevel.spawn_system_task(self.hub.jobs.run)

    async def _round_trip(self, peers: Set[NodeName]) -> Set[NodeName]:
        self.round_trips += 1
        with trio.move_on_after(2):
            await self.may_answer.wait()
            return set(peers)
        return set()

    async def subscribe(self, nursery: trio.Nursery, *patterns: bytes) -> RedisClient:
        """Begin a PSUBSCRIBE; its reply goes to the client's `sent`."""
        client = RedisClient(ValuesInMemory(), self.hub)
        client.client.disconnect = lambda: self.disconnected.append(client)

        async def run() -> None:
            call = look_up_call(client.client, [b"PSUBSCRIBE", *patterns])
            client.sent.append(await execute_and_encode(client.client, call))

        nursery.start_soon(run)
        await trio.testing.wait_all_tasks_blocked()
        return client


@pytest.mark.parametrize("more", [0, 2 * STEPS_PER_SLICE])
@pytest.mark.parametrize("loses_link", [False, True])
async def test_a_subscription_to_events_is_confirmed_after_the_peers_and_before_its_messages(
    more: int, loses_link: bool, autojump_clock: trio.abc.Clock
) -> None:
    node = SlowPeer()
    async with trio.open_nursery() as nursery:
        rooms = (b"room:%d" % number for number in range(more))
        subscriber = await node.subscribe(nursery, *rooms, b"__keyevent@*")
        await RedisClient(ValuesInMemory(), node.hub).ask("SET", "key", 1)
        assert subscriber.sent == []
        if loses_link:
            node.hub.on_link_closed(PEER)
        else:
            node.may_answer.set()
    kinds = re.findall(rb"psubscribe|pmessage", b"".join(subscriber.sent))
    assert kinds == [b"psubscribe"] * (more + 1) + [b"pmessage"]
    assert not node.disconnected


async def test_other_subscriptions_wait_for_no_peer(nursery: trio.Nursery) -> None:
    node = SlowPeer()
    assert (await node.subscribe(nursery, b"room:*")).sent
    assert node.round_trips == 0


async def test_subscriptions_that_wait_together_share_a_round_trip() -> None:
    node = SlowPeer()
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            await node.subscribe(nursery, b"*")
        node.may_answer.set()
    assert node.round_trips == 2, "the first one had begun before the others subscribed"


async def test_a_subscriber_is_disconnected_if_a_linked_peer_never_answers(
    autojump_clock: trio.abc.Clock,
) -> None:
    node = SlowPeer()
    async with trio.open_nursery() as nursery:
        subscriber = await node.subscribe(nursery, b"*")
        await trio.sleep(CONFIRMATION_S_MAX - 1)
        assert not node.disconnected
    assert (node.disconnected, b"".join(subscriber.sent)) == ([subscriber], b"")


@pytest.mark.parametrize("answers", [True, False])
async def test_a_drain_waits_only_briefly_for_a_confirmation(
    answers: bool, autojump_clock: trio.abc.Clock
) -> None:
    node = SlowPeer()
    async with trio.open_nursery() as nursery:
        subscriber = await node.subscribe(nursery, b"*")
        subscriber.client.is_draining = True
        await trio.sleep(DRAINED_CONFIRMATION_S_MAX * (0.5 if answers else 2))
        node.may_answer.set()
    assert node.disconnected == ([] if answers else [subscriber])
    assert (b"psubscribe" in b"".join(subscriber.sent)) == answers


async def test_no_event_is_skipped_while_the_counts_of_a_peer_may_be_queued() -> None:
    hub = Hub(NoLinks())
    hub.jobs.submit(iter([None] * 2 * STEPS_PER_SLICE))
    assert not hub.skips_event()
    hub.jobs.finish_all()
    assert hub.skips_event()


async def test_a_subscriber_is_disconnected_if_too_much_waits_behind_its_confirmation(
    nursery: trio.Nursery,
) -> None:
    node = SlowPeer()
    subscriber = await node.subscribe(nursery, b"*")
    subscriber.client.send(bytes(LOG_BYTES_MAX))
    assert not node.disconnected
    subscriber.client.send(b"more")
    assert node.disconnected == [subscriber]
