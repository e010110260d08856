"""Each refusal for a limit is counted once, on whichever way its command has come."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.counters import RedisCounters
from meshlb.errors import RedisLimit
from meshlb.redis.clients import blocked_client, connection, server
from meshlb.redis.commands import keys, scripting
from meshlb.redis.commands.types.elements import DRAWN_MAX, PATTERN_BYTES_MAX
from meshlb.redis.keys import attempts
from meshlb.redis.protocol.resp import INLINE_BYTES_MAX
from meshlb.redis.pubsub import subscriptions
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX
from meshlb.redis.pubsub.subscriptions import NAME_BYTES_MAX
from meshlb.redis.scripts.library import SCRIPT_BYTES_MAX
from meshlb.redis.scripts.limits import CALL_BYTES_MAX, REPLY_BYTES_MAX
from meshlb.redis.transactions.transaction import WATCHED_MAX
from tests.fakes.redis_client import nobody
from tests.fakes.values import ValuesInMemory
from tests.runtime.redis.kit import PASSWORD, Client, connected, request, serving

Words = tuple[str, ...]

LARGE = "x" * VALUE_BYTES_MAX
HALF = LARGE[: VALUE_BYTES_MAX // 2]
LONG_CHANNEL = "x" * (NAME_BYTES_MAX + 1)
FAR_WRITE = f"'SETRANGE', 'k', {VALUE_BYTES_MAX}, 'x'"
HUGE_COMMAND = f"'SET', 'k', ('x'):rep({CALL_BYTES_MAX})"
FILL_MEMORY = "local t = {} for i = 1, 1e6 do t[i] = ('x'):rep(1e6) .. i end"
REPEATED_TABLE = "local t, r = {%s = ('x'):rep(2^20)}, {} for i = 1, 40 do r[i] = t end return r"
DEEP_TABLE = "local a = {1} for i = 1, 99 do a = {a} end"


def script(text: str, *key_names: str) -> Words:
    return "EVAL", text, str(len(key_names)), *key_names


def transaction(*commands: Words) -> list[Words]:
    return [("MULTI",), *commands, ("EXEC",)]


BEYOND: dict[str, tuple[RedisLimit, list[Words]]] = {
    "a key": (RedisLimit.KEY, [("GET", "k" * 480)]),
    "one of several keys": (RedisLimit.KEY, [("MGET", "a", "k" * 480)]),
    "a key to wait for": (RedisLimit.KEY, [("BLPOP", "k" * 480, "1")]),
    "a string": (RedisLimit.VALUE, [("SET", "k", LARGE)]),
    "an item": (RedisLimit.VALUE, [("RPUSH", "k", LARGE)]),
    "a field": (RedisLimit.VALUE, [("HSET", "k", "f", LARGE)]),
    "an entry": (RedisLimit.VALUE, [("XADD", "k", "*", "f", LARGE)]),
    "in MSET": (RedisLimit.VALUE, [("MSET", "a", "1", "k", LARGE)]),
    "in a pipeline": (
        RedisLimit.VALUE,
        [*(("INCR", key) for key in "abcd"), ("SETRANGE", "k", "2000000", "x"), ("INCR", "e")],
    ),
    "in a transaction": (RedisLimit.VALUE, transaction(("INCR", "a"), ("SET", "k", LARGE))),
    "in a transaction on one key": (
        RedisLimit.VALUE,
        transaction(("INCR", "k"), ("SETRANGE", "k", "2000000", "x")),
    ),
    "in a script": (RedisLimit.VALUE, [script(f"redis.call({FAR_WRITE})", "k")]),
    "after a script": (RedisLimit.VALUE, [script("redis.call('SET', 'k', ('x'):rep(2e6))")]),
    "under redis.pcall": (RedisLimit.VALUE, [script(f"redis.pcall({FAR_WRITE})", "k")]),
    "under pcall": (RedisLimit.VALUE, [script(f"pcall(redis.call, {FAR_WRITE})", "a", "k")]),
    "under pcall, before a mistake": (
        RedisLimit.VALUE,
        [script(f"redis.pcall({FAR_WRITE}) redis.call('nothing')", "k")],
    ),
    "under pcall, in a transaction": (
        RedisLimit.VALUE,
        transaction(("INCR", "a"), script(f"redis.pcall({FAR_WRITE})", "k")),
    ),
    "old and new": (RedisLimit.ATOMIC_VALUE, [("SET", "k", HALF), ("MSET", "a", "1", "k", HALF)]),
    "a transaction": (RedisLimit.TRANSACTION, transaction(*[("SET", "k", LARGE)] * 16)),
    "a longer transaction": (RedisLimit.TRANSACTION, transaction(*[("SET", "k", LARGE)] * 18)),
    "watched keys": (RedisLimit.WATCHED_KEYS, [("WATCH", *map(str, range(WATCHED_MAX + 1)))]),
    "a pattern": (RedisLimit.PATTERN, [("KEYS", "x" * (PATTERN_BYTES_MAX + 1))]),
    "a draw": (RedisLimit.DRAWN_ELEMENTS, [("SRANDMEMBER", "k", str(-DRAWN_MAX - 1))]),
    "a channel": (RedisLimit.CHANNEL, [("SUBSCRIBE", LONG_CHANNEL)]),
    "channels to list": (RedisLimit.CHANNEL, [("PUBSUB", "CHANNELS", LONG_CHANNEL)]),
    "a message": (RedisLimit.MESSAGE, [("PUBLISH", "c", "x" * MESSAGE_BYTES_MAX)]),
    "a script": (RedisLimit.SCRIPT_TEXT, [script(" " * (SCRIPT_BYTES_MAX + 1))]),
    "commands": (RedisLimit.SCRIPT_COMMANDS, [script("while true do redis.call('PING') end")]),
    "a command": (RedisLimit.SCRIPT_COMMAND_SIZE, [script(f"redis.pcall({HUGE_COMMAND})")]),
    "a loop": (RedisLimit.SCRIPT_INSTRUCTIONS, [script("pcall(function() while 1 do end end)")]),
    "a search": (RedisLimit.SCRIPT_CPU, [script("return ('a'):rep(1e5):find('.-.-.-.-b')")]),
    "memory": (RedisLimit.SCRIPT_MEMORY, [script(FILL_MEMORY)]),
    "memory under pcall": (RedisLimit.SCRIPT_MEMORY, [script("pcall(string.rep, 'x', 1e8)")]),
    "a result": (
        RedisLimit.SCRIPT_RESULT,
        [script(f"local s = ('x'):rep({REPLY_BYTES_MAX // 4}) return {{s, s, s, s}}")],
    ),
    "many statuses": (RedisLimit.SCRIPT_RESULT, [script(REPEATED_TABLE % "ok")]),
    "many errors": (RedisLimit.SCRIPT_RESULT, [script(REPEATED_TABLE % "err")]),
    "a deep result": (RedisLimit.SCRIPT_DEPTH, [script(f"{DEEP_TABLE} return a")]),
    "deep JSON": (RedisLimit.SCRIPT_DEPTH, [script(f"{DEEP_TABLE} pcall(cjson.encode, a)")]),
}

BEYOND_LOWERED: dict[RedisLimit, tuple[object, str, list[Words]]] = {
    RedisLimit.COLLECTION: (attempts, "PARTS_MAX", [("RPUSH", "k", HALF, HALF)]),
    RedisLimit.SUBSCRIPTIONS: (subscriptions, "SUBSCRIPTIONS_BYTES_MAX", [("SUBSCRIBE", "c")]),
    RedisLimit.LISTED_KEYS: (keys, "KEYS_LISTED_MAX", [("MSET", *"a1b2"), ("KEYS", "*")]),
    RedisLimit.SCRIPT_ELEMENTS: (
        scripting,
        "ELEMENTS_PER_SCRIPT_MAX",
        [("SADD", "k", "1", "2"), script("redis.pcall('SMEMBERS', 'k')", "k")],
    ),
    RedisLimit.SCRIPT_RUNS: (
        scripting,
        "SCRIPT_RUNS_MAX",
        [("RPUSH", "k", HALF, HALF), script("return redis.call('LLEN', 'k')")],
    ),
}
"""Limits that take long to reach: the constant that the test sets to 1, and the commands."""


@asynccontextmanager
async def counted() -> AsyncIterator[tuple[Client, RedisCounters]]:
    """A client of a new server, and that server's counters."""
    hub = nobody()
    async with serving(hub, values=ValuesInMemory()) as address, connected(address) as client:
        await client.ask("PING")
        (state,) = hub.clients
        yield client, state.counters


async def pipeline(client: Client, commands: list[Words]) -> None:
    await client.stream.send_all(b"".join(request(*words) for words in commands))
    await client.ask("PING")


@pytest.mark.parametrize("what", BEYOND)
async def test_a_refusal_is_counted_once(what: str) -> None:
    limit, commands = BEYOND[what]
    async with counted() as (client, counters):
        await pipeline(client, commands)
        assert counters.beyond_limits == {limit: 1}


@pytest.mark.parametrize("limit", BEYOND_LOWERED)
async def test_a_refusal_for_a_distant_limit_is_counted_once(
    limit: RedisLimit, monkeypatch: pytest.MonkeyPatch
) -> None:
    module, name, commands = BEYOND_LOWERED[limit]
    monkeypatch.setattr(module, name, 1)
    async with counted() as (client, counters):
        await pipeline(client, commands)
        assert counters.beyond_limits == {limit: 1}


@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        (b"*1\r\n$%d\r\n" % (connection.REQUEST_BYTES_MAX + 1), {RedisLimit.REQUEST: 1}),
        (b"*%d\r\n" % (connection.ARGUMENTS_MAX + 1), {RedisLimit.ARGUMENTS: 1}),
        (b"x" * INLINE_BYTES_MAX, {RedisLimit.INLINE_REQUEST: 1}),
        (b"*1\r\n$-5\r\n", {}),
    ],
    ids=["bytes", "arguments", "inline", "malformed"],
)
async def test_a_request_that_ends_the_connection_is_counted_if_it_is_too_large(
    sent: bytes, expected: dict[RedisLimit, int]
) -> None:
    async with counted() as (client, counters):
        await client.stream.send_all(sent)
        assert b"Protocol error" in await client.read_to_the_end()
        assert counters.beyond_limits == expected


async def test_a_blocked_client_that_sends_too_much_is_disconnected(monkeypatch) -> None:
    monkeypatch.setattr(blocked_client, "BLOCKED_INPUT_BYTES_MAX", 100)
    async with counted() as (client, counters):
        await client.stream.send_all(request("BLPOP", "jobs", "0") + 10_000 * request("PING"))
        assert await client.read_to_the_end() == b""
        assert counters.beyond_limits == {RedisLimit.BLOCKED_INPUT: 1}


async def test_a_subscriber_that_is_cut_off_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "OUTBOX_BYTES_MAX", 100)
    async with counted() as (client, counters):
        await client.ask("HELLO", "3")
        await client.ask("SUBSCRIBE", "c")
        await client.stream.send_all(request("PUBLISH", "c", "x" * 100))
        await client.read_to_the_end()
        assert counters.beyond_limits == {RedisLimit.UNREAD_MESSAGES: 1}


async def test_surplus_clients_are_counted_but_not_large_requests_before_the_login(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "UNAUTHENTICATED_MAX", 1)
    hub = nobody()
    async with serving(hub, PASSWORD) as address, connected(address) as first:
        await first.stream.send_all(request("PING"))
        await first.read_until(b"\r\n")
        (state,) = hub.clients
        async with connected(address) as second:
            await first.read_to_the_end()
            await second.stream.send_all(b"*100\r\n")
            assert b"at most" in await second.read_to_the_end()
        monkeypatch.setattr(server, "CLIENTS_MAX", 0)
        async with connected(address) as third:
            await third.read_to_the_end()
    assert state.counters.beyond_limits == {RedisLimit.LOGINS: 1, RedisLimit.CLIENTS: 1}


async def test_mistakes_of_a_client_are_not_counted() -> None:
    async with counted() as (client, counters):
        await client.ask("SET", "k", "text")
        for words in [
            ("NOTHING",),
            ("GET",),
            ("INCR", "k"),
            ("LPOP", "k"),
            ("EVALSHA", "0" * 40, "0"),
            script("return 1 ~ 2"),
            script("redis.call('LPOP', 'k')", "k"),
            script("error('the script takes too long', 0)"),
            script("return redis.error_reply('ERR a value may have at most 1048576 bytes')"),
        ]:
            assert (await client.ask(*words)).startswith(b"-")
        assert not counters.beyond_limits


async def test_a_script_that_catches_a_limit_keeps_its_reply_and_its_effects() -> None:
    async with counted() as (client, counters):
        text = f"redis.pcall({FAR_WRITE}) return {{redis.call('INCR', 'k')}}"
        assert await client.ask(*script(text, "k")) == b"*1\r\n:1\r\n"
        assert await client.ask(*script("return redis.call('INCR', 'k')", "k")) == b":2\r\n"
        assert counters.beyond_limits == {RedisLimit.VALUE: 1}
