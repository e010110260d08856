"""Replies are limited in size, alone and together, and slow readers take little memory."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import pytest
import trio
import trio.testing

from meshlb.counters import RedisCounters
from meshlb.errors import RedisLimit
from meshlb.model import Address
from meshlb.redis import reply_budget
from meshlb.redis.clients import server
from meshlb.redis.clients.outbox import UNSENT_BYTES_MAX
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.saved_values import read_page
from meshlb.redis.protocol import resp
from meshlb.redis.reply_budget import ReplyBudget
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.wire.backup import SavedValue
from tests.fakes.redis_client import nobody
from tests.fakes.values import ValuesInMemory
from tests.runtime.cluster.kit import PATIENCE_S
from tests.runtime.redis.kit import Client, connected, request, serving

MIB = 1024 * 1024
PAGE = b"x" * 500_000
PAGES = [f"page{number}" for number in range(6)]
LIST = resp.array([resp.bulk(PAGE)] * 6)
LONG_MGET = ("MGET", *["page0"] * 40)
"""A request whose reply is far more than the kernel buffers."""


class Node(NamedTuple):
    address: Address
    client: Client
    budget: ReplyBudget
    counters: RedisCounters
    stack: AsyncExitStack

    @property
    def held_bytes(self) -> int:
        return self.budget.ordinary.size_bytes + self.budget.large.size_bytes

    async def another_client(self, *requests: bytes) -> Client:
        """Connect a client that sends `requests`, and reads nothing yet."""
        client = await self.stack.enter_async_context(connected(self.address))
        await client.stream.send_all(b"".join(requests))
        return client


@asynccontextmanager
async def filled(monkeypatch: pytest.MonkeyPatch, **limits: float) -> AsyncIterator[Node]:
    """Serve large keys of each type, with these constants of `reply_budget`."""
    for name, value in limits.items():
        monkeypatch.setattr(reply_budget, name, value)
    budget = ReplyBudget()
    monkeypatch.setattr(server, "ReplyBudget", lambda: budget)
    hub = nobody()
    async with serving(hub, values=ValuesInMemory()) as address, AsyncExitStack() as stack:
        client = await stack.enter_async_context(connected(address))
        for key in PAGES:
            await client.ask("SET", key, PAGE)
            await client.ask("RPUSH", "list", PAGE)
        await client.ask("HSET", "hash", "f", PAGE)
        await client.ask("SADD", "set", PAGE)
        await client.ask("ZADD", "zset", "1", PAGE)
        await client.ask("XADD", "stream", "*", "f", PAGE)
        (state,) = hub.clients
        yield Node(address, client, budget, state.counters, stack)


async def until(condition: Callable[[], object]) -> None:
    with trio.fail_after(PATIENCE_S):
        while not condition():  # noqa: ASYNC110 - the budget has no events
            await trio.sleep(0.005)


async def stall(client: Client) -> Client:
    """Have `client` ask for a long reply, and stop reading once that has begun."""
    await client.stream.send_all(request(*LONG_MGET))
    await client.read_until(b"*40\r\n")
    return client


async def ask_all(client: Client, commands: str) -> bytes:
    """Send `commands`, which semicolons separate, as one pipeline; return all replies."""
    await client.stream.send_all(b"".join(request(*it.split()) for it in commands.split(";")))
    return await client.ask("ECHO", "")


TOO_LARGE = [
    "MGET " + " ".join(PAGES),
    "MGET" + " page0" * 6,
    "MGET" + " page0 page1" * 3,
    "HMGET hash" + " f" * 6,
    "SRANDMEMBER set -6",
    "HRANDFIELD hash -6 WITHVALUES",
    "ZRANDMEMBER zset -6",
    "SORT set BY nosort" + " GET #" * 6,
    "SORT list BY nosort GET # GET other* STORE changed",
    "XREAD STREAMS" + " stream" * 6 + " 0" * 6,
    "LMPOP 2 none list LEFT COUNT 6",
    "MULTI; SET changed 1; LRANGE list 0 -1; EXEC",
    "MULTI; SET changed 1; " + "".join(f"GETDEL {key};" for key in PAGES) + "EXEC",
    "MULTI;" + "LPOP list;" * 6 + "EXEC",
    "MULTI; HMGET hash" + " f" * 6 + "; DEL hash; EXEC",
    "MULTI; SET changed 1; SRANDMEMBER set -6; SADD set a; EXEC",
    "MULTI; MGET" + " page0 page1" * 3 + "; DEL page0 page1; EXEC",
    "INCR n; HMGET hash" + " f" * 6 + "; HSET hash g 1; HLEN hash",
    "WATCH a; MULTI; SET changed 1; BLMPOP 0 1 list LEFT COUNT 6; EXEC",
]


async def test_a_reply_beyond_the_limit_is_refused_and_changes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with filled(monkeypatch, REPLY_BYTES_MAX=2 * MIB) as node:
        for count, commands in enumerate(TOO_LARGE, 1):
            replies = await ask_all(node.client, commands)
            assert b"-ERR a reply may have at most" in replies, commands
            assert len(replies) < 1_000, commands
            assert node.counters.beyond_limits == {RedisLimit.REPLY: count}, commands
        assert await node.client.ask("EXISTS", "changed", "hash", *PAGES) == b":7\r\n"
        assert await node.client.ask("LRANGE", "list", "0", "-1") == LIST, "one key is read whole"
        await until(lambda: not node.held_bytes)


@pytest.mark.parametrize("count", [200, 900])
async def test_a_script_that_asks_for_more_than_its_memory_fails_and_changes_nothing(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = """redis.call('SET', 'changed', 1) local keys = {}
        for i = 1, ARGV[1] do keys[i] = 'page0' end return #redis.call('MGET', unpack(keys))"""
    async with filled(monkeypatch) as node:
        assert b"at most" in await node.client.ask("EVAL", text, "1", "page0", str(count))
        assert await node.client.ask("EXISTS", "changed") == b":0\r\n"
        assert await node.client.ask("EVAL", text, "1", "page0", "9") == b":9\r\n"


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("LRANGE list 0 -1", LIST),
        ("SET a 1; LRANGE list 0 -1", b"+OK\r\n" + LIST),
        ("LTRIM list 0 9; LRANGE list 0 -1", b"+OK\r\n" + LIST),
        ("LMOVE no other LEFT LEFT; LRANGE list 0 -1", b"$-1\r\n" + LIST),
        (";".join(f"GET {key}" for key in PAGES), resp.bulk(PAGE) * 6),
        (";".join(f"GETEX {key} EX 999" for key in PAGES), resp.bulk(PAGE) * 6),
    ],
    ids=["reads", "behind writes", "on one key", "behind transactions", "strings", "writes"],
)
async def test_a_slow_reader_holds_one_reply_and_later_gets_all_in_order(
    commands: str, expected: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = [request(*command.split()) for command in commands.split(";")] * 8
    async with filled(monkeypatch) as node:
        slow = await node.another_client(*requests, request("SET", "done", "1"))
        await until(lambda: node.held_bytes > UNSENT_BYTES_MAX)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert await node.client.ask("EXISTS", "done") == b":0\r\n"
        assert node.held_bytes < UNSENT_BYTES_MAX + len(LIST) + 1_000
        assert await slow.ask("PING") == expected * 8 + b"+OK\r\n+PONG\r\n"
        await until(lambda: not node.held_bytes)


async def test_a_message_waits_behind_a_reply_that_is_being_written(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with filled(monkeypatch) as node:
        slow = await node.another_client()
        await ask_all(slow, "HELLO 3; SUBSCRIBE news")
        await stall(slow)
        await node.client.ask("PUBLISH", "news", "last")
        replies = await slow.read_until(b"last\r\n")
        assert replies.startswith(resp.bulk(PAGE) * 40 + b">3\r\n")


@pytest.mark.parametrize(
    "commands",
    [
        "GETEX page0 EX 99; " * 3 + "MGET" + " page0" * 12 + "; INCR n",
        "MULTI; INCR n; LRANGE list 0 -1; LRANGE list 0 -1; EXEC",
        "MULTI; INCR n; MGET" + " page0" * 12 + "; EXEC",
    ],
    ids=["command", "transaction", "transaction without snapshot"],
)
async def test_a_large_reply_waits_for_the_budget_until_a_stalled_client_is_disconnected(
    commands: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with filled(monkeypatch, LARGE_SHARE_BYTES=MIB, STALLED_S=0.05) as node:
        stalled = await stall(await node.another_client())
        assert (await ask_all(node.client, commands)).count(PAGE) >= 12
        assert await node.client.ask("GET", "n") == resp.bulk(b"1"), "it takes effect once"
        assert len(await stalled.read_to_the_end()) < 40 * len(PAGE)
        assert node.counters.beyond_limits == {RedisLimit.REPLY_BUDGET: 1}
        await until(lambda: not node.held_bytes)


async def test_a_used_up_budget_refuses_large_replies_in_the_end_but_delays_no_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = {"LARGE_SHARE_BYTES": MIB, "STALLED_S": PATIENCE_S, "TURN_WAIT_S_MAX": 0.05}
    async with filled(monkeypatch, **limits) as node:
        await stall(await node.another_client())
        commands = "MULTI; INCR n; MGET" + " page0" * 12 + "; EXEC"
        assert b"-BUSY replies that clients" in await ask_all(node.client, commands)
        assert await node.client.ask("EXISTS", "n") == b":0\r\n"
        assert await node.client.ask("GET", "page0") == resp.bulk(PAGE)
        assert node.counters.beyond_limits == {RedisLimit.REPLY_BUDGET: 1}


async def test_clients_that_read_take_turns_and_all_get_their_replies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limits = {"LARGE_SHARE_BYTES": 0, "ORDINARY_SHARE_BYTES": 0, "STALLED_S": PATIENCE_S}

    async def read(client: Client) -> None:
        assert await client.ask("MGET", *PAGES) == LIST
        assert (await ask_all(client, "INCR n; GET page0; BLPOP none 0.01")).count(PAGE) == 1

    async with filled(monkeypatch, **limits) as node:
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(read, await node.another_client())
        assert await node.client.ask("GET", "n") == resp.bulk(b"5")
        assert not node.counters.beyond_limits


@pytest.mark.parametrize("channels", ["aaaa", "abcd"])
async def test_unread_messages_count_once_however_many_subscribers_share_them(
    channels: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with filled(monkeypatch, UNREAD_BYTES_MAX=24 * MIB) as node:
        for channel in channels:
            await (await node.another_client()).ask("SUBSCRIBE", channel)
        for channel in [*dict.fromkeys(channels)] * 40:
            await node.client.ask("PUBLISH", channel, PAGE)
            assert node.held_bytes <= 24 * MIB
        has_cut_off = RedisLimit.REPLY_BUDGET in node.counters.beyond_limits
        assert has_cut_off == (channels == "abcd")


async def test_a_blocked_client_that_has_to_wait_for_the_budget_misses_no_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with filled(monkeypatch, ORDINARY_SHARE_BYTES=0) as node:
        reader = await node.another_client(request("XREAD", "BLOCK", "0", "STREAMS", "stream", "$"))
        await until(lambda: node.counters.waiting)
        await node.client.ask("XADD", "stream", "*", "f", PAGE, "is", "new")
        assert PAGE in await reader.read_until(b"new\r\n")


async def test_a_used_up_budget_does_not_stop_a_flush_halfway(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with filled(monkeypatch, ORDINARY_SHARE_BYTES=0) as node:
        monkeypatch.setattr(reply_budget, "SMALL_REPLY_BYTES", 50)
        monkeypatch.setattr(reply_budget, "TURN_WAIT_S_MAX", 0)
        assert await node.client.ask("FLUSHALL") == b"+OK\r\n"
        assert await node.client.ask("DBSIZE") == b":0\r\n"


async def test_backups_never_use_up_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reply_budget, "ORDINARY_SHARE_BYTES", 0)
    monkeypatch.setattr(reply_budget, "SMALL_REPLY_BYTES", 0)
    keyspace = Keyspace(Commits(ValuesInMemory()), nobody())
    assert await read_page(keyspace, [b"\0missing"]) == [SavedValue(b"\0missing")]
