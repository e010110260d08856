"""Requests on subscriptions that take no waiting are done in the order in which they come."""

import pytest

from meshlb.redis.commands.dispatch import look_up_call
from meshlb.redis.commands.running import Call, run_without_task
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
