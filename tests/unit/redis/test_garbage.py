"""What a command has loaded is freed when it ends, without waiting for a garbage collection."""

import gc
import tracemalloc

import pytest

from meshlb.redis import reply_budget
from meshlb.redis.scripts import runner
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

PAGES = [f"page{number}" for number in range(8)]
PAGE_BYTES = 500_000
MGET = f"return #redis.call('MGET', '{"', '".join(PAGES)}')"
FAILING = "redis.call('LRANGE', 'list', 0, 0) error('no')"
MULTI, EXEC = ["MULTI"], ["EXEC"]

COMMANDS: dict[str, list[list[str | int]]] = {
    "a refused MGET": [["MGET", *PAGES]],
    "EXISTS": [["EXISTS", *PAGES]],
    "a whole key": [["HGETALL", "hash"]],
    "a refused transaction": [MULTI, *(["GET", key] for key in PAGES), EXEC],
    "a refused transaction on one key": [MULTI, *[["GET", "page0"]] * 8, EXEC],
    "a refused XREAD": [["XREAD", "STREAMS", *["stream"] * 8, *"0" * 8]],
    "a script with its keys": [["EVAL", MGET, len(PAGES), *PAGES]],
    "a script without its keys": [["EVAL", MGET, 0]],
    "a script with one key": [["EVAL", "return redis.call('LRANGE', 'list', 0, -1)", 1, "list"]],
    "a script that fails": [["EVAL", FAILING, 9, "list", *PAGES]],
}


@pytest.mark.parametrize("name", COMMANDS)
async def test_a_command_leaves_no_large_cycle(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reply_budget, "REPLY_BYTES_MAX", 4 * PAGE_BYTES)
    monkeypatch.setattr(runner, "MEMORY_BYTES_MAX", 4 * PAGE_BYTES)
    values = ValuesInMemory()
    client = RedisClient(values)
    for key in PAGES:
        await client.ask("SET", key, bytes(PAGE_BYTES))
        await client.ask("HSET", "hash", key, bytes(PAGE_BYTES))
        await client.ask("RPUSH", "list", bytes(PAGE_BYTES))
    await client.ask("XADD", "stream", "*", "f", bytes(PAGE_BYTES))
    await client.ask("EVAL", "return 1", 0)  # This starts a process, whose buffers stay.
    client = RedisClient(values)  # Its cache of parts is empty.

    gc.collect(1)
    gc.disable()
    tracemalloc.start()
    try:
        for words in COMMANDS[name]:
            await client.ask(*words)
        cache = client.keyspace._parts.cache.contents
        cache.shrink()
        cache.shrink()
        assert tracemalloc.get_traced_memory()[0] < PAGE_BYTES
    finally:
        tracemalloc.stop()
        gc.enable()
