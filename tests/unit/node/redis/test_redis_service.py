"""What the Redis service tells the rest of the node, also if it is disabled."""

import socket
from unittest.mock import Mock

import trio
import trio.testing

from meshlb.node.redis.redis_gate import RedisGate
from meshlb.node.redis.redis_service import RedisService, disconnect_subscribers
from meshlb.redis.time_slices import STEPS_PER_SLICE
from meshlb.redis.upgrade.client_handover import ParkedClient


async def test_a_disabled_redis_service_has_no_clients_and_no_status() -> None:
    redis = RedisService(None, None, None, None, None, gate=None)  # type: ignore[arg-type]  # it needs none
    redis.open()
    with trio.fail_after(60):
        await redis.run()
    assert not await redis.pause_for_upgrade(timeout_s=0.0)
    await redis.close(timeout_s=0.0)
    await redis.leave_addresses(["10.0.0.1"], timeout_s=0.0)
    assert (redis.clients, redis.subscriptions, redis.counters.published) == (0, 0, 0)
    assert not redis.ports
    assert redis.view() is None
    here, there = socket.socketpair()
    with there:
        redis.adopt([(here, {})])
        assert there.recv(1) == b"", "it has to connect elsewhere"


async def test_remote_clients_are_counted_apart_and_through_an_upgrade() -> None:
    gates = [RedisGate(Mock(), Mock(), Mock()) for _ in range(2)]
    gates[0]._rate_limit = None
    for client in ("127.0.0.1", "::1", "::ffff:127.0.0.1", "", "10.0.0.7"):
        assert gates[0].is_within_rate(client)
    with socket.create_server(("127.0.0.1", 0)) as port:
        old, new = (RedisService(Mock(), Mock(), port, None, Mock(), gate=it) for it in gates)
    new.open(old.state())
    assert new.remote_clients == 1


async def test_the_jobs_of_the_hub_run_before_the_port_opens(nursery: trio.Nursery) -> None:
    with socket.create_server(("127.0.0.1", 0)) as port:
        redis = RedisService(Mock(), Mock(), port, None, Mock(), gate=Mock())
    nursery.start_soon(redis.run)
    redis._hub.jobs.submit(iter([None] * 3 * STEPS_PER_SLICE))
    await trio.testing.wait_all_tasks_blocked()
    assert redis._hub.jobs.is_idle


def test_after_a_new_process_has_served_and_ended_only_subscribers_are_disconnected() -> None:
    states = [{"subscriptions": {}}, {"subscriptions": {"CHANNEL": [], "PATTERN": [b"n*"]}}]
    with socket.socket() as writer, socket.socket() as subscriber:
        clients = [*map(ParkedClient, (writer, subscriber), states)]
        assert disconnect_subscribers(clients) == clients[:1]
        assert (writer.fileno() >= 0, subscriber.fileno() >= 0) == (True, False)
