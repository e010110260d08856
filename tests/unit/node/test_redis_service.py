"""A node without publish and subscribe is asked as any other."""

import socket

import trio

from meshlb.node.redis_service import ABILITIES, RedisService


async def test_a_disabled_redis_service_has_no_clients_and_no_status() -> None:
    redis = RedisService(None, None, None, None, None, gate=None)  # type: ignore[arg-type]  # it needs none
    redis.open()
    with trio.fail_after(60):
        await redis.run()
    assert not await redis.rest(ABILITIES, timeout_s=0.0)
    await redis.close(timeout_s=0.0)
    await redis.leave_addresses(["10.0.0.1"], timeout_s=0.0)
    assert (redis.clients, redis.subscriptions, redis.counters.published) == (0, 0, 0)
    assert not redis.ports
    assert redis.view() is None
    here, there = socket.socketpair()
    with there:
        redis.adopt([(here, {})])
        assert there.recv(1) == b"", "it has to connect elsewhere"
