"""Answers that are this node's own; `runtime/redis/test_like_redis.py` has those of Redis."""

import pytest
import trio

from meshlb.redis.clients.client import ClientState
from meshlb.redis.pubsub import subscriptions
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX
from meshlb.redis.pubsub.subscriptions import NAME_BYTES_MAX, SUBSCRIPTION_OVERHEAD_BYTES
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import RedisClient, encoded_reply


class LocalClient:
    def __init__(self, hub: Hub | None = None) -> None:
        self.hub = hub or Hub(NoLinks())
        if hub is None:  # A publication that outlasts its time slice needs this task.
            trio.lowlevel.spawn_system_task(self.hub.jobs.run)
        self.client = ClientState(self.hub, number=7, password=None, send=lambda encoded: None)

    async def ask(self, *request: bytes) -> bytes:
        return await encoded_reply(self.client, list(request))


async def test_a_name_with_a_space_is_refused_in_the_words_of_redis() -> None:
    assert await LocalClient().ask(b"CLIENT", b"SETNAME", b"a b") == (
        b"-ERR Client names cannot contain spaces, newlines or special characters.\r\n"
    )


@pytest.mark.parametrize("request_", [b"GET x", b"config get save", b"PUBSUB HELP", b"\xff"])
async def test_an_unsupported_command_is_refused_with_a_hint(request_: bytes) -> None:
    answer = await LocalClient().ask(*request_.split())
    assert answer.startswith(b"-ERR unknown command '")
    assert b"a meshlb node speaks publish and subscribe only" in answer


async def test_a_long_command_is_not_quoted_in_full() -> None:
    assert len(await LocalClient().ask(b"x" * 100_000)) < 300


async def test_the_startup_commands_of_client_libraries_are_answered() -> None:
    info = await LocalClient().ask(b"INFO")
    assert b"loading:0\r\n" in info
    assert b"redis_version:7" in info
    assert await LocalClient().ask(b"COMMAND", b"DOCS") == b"*0\r\n"
    assert await LocalClient().ask(b"CLIENT", b"SETINFO", b"LIB-NAME", b"x") == b"+OK\r\n"
    assert await LocalClient().ask(b"CLIENT", b"ID") == b":7\r\n"


async def test_a_subscribe_beyond_the_limits_is_refused_as_a_whole(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = LocalClient()
    long = b"x" * (NAME_BYTES_MAX + 1)
    for request in (
        [b"SUBSCRIBE", b"a", long],
        [b"PUBLISH", long, b""],
        [b"PUBSUB", b"CHANNELS", long],
    ):
        assert b"at most" in await rig.ask(*request)
    monkeypatch.setattr(
        subscriptions, "SUBSCRIPTIONS_BYTES_MAX", 2 * (SUBSCRIPTION_OVERHEAD_BYTES + 1)
    )
    assert b"no room" in await rig.ask(b"PSUBSCRIBE", b"a", b"b", b"c")
    assert rig.hub.local_subscription_count() == 0
    assert (await rig.ask(b"PSUBSCRIBE", b"a", b"b")).endswith(b":2\r\n")
    assert (await rig.ask(b"PSUBSCRIBE", b"a", b"b")).endswith(b":2\r\n")


async def test_every_client_may_have_a_pattern_for_each_of_many_namespaces() -> None:
    """As the adapters of several servers do, all at once after a node was restarted."""
    hub = LocalClient().hub
    patterns = [b"socket.io#/tenant-%d#*" % number for number in range(5_000)]
    for _ in range(3):
        answer = await LocalClient(hub).ask(b"PSUBSCRIBE", *patterns)
        assert answer.endswith(b":%d\r\n" % len(patterns)), answer[:100]
    assert await LocalClient(hub).ask(b"PUBLISH", b"socket.io#/tenant-4711#", b"x") == b":3\r\n"


async def test_a_message_beyond_the_limit_is_refused() -> None:
    rig = LocalClient()
    assert await rig.ask(b"PUBLISH", b"ab", bytes(MESSAGE_BYTES_MAX - 2)) == b":0\r\n"
    assert b"at most" in await rig.ask(b"PUBLISH", b"ab", bytes(MESSAGE_BYTES_MAX - 1))


async def test_a_very_long_malformed_score_is_refused_without_backtracking() -> None:
    reply = await RedisClient().ask("ZADD", "z", "1" * 500_000 + "x", "m")
    assert reply == b"-ERR value is not a valid float\r\n"
