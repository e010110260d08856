"""What lists do beside answering as Redis does, which `tests/runtime/redis` compares."""

import pytest
import trio

from meshlb.core.consensus.value import Value
from meshlb.redis.keys.document import decode
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


async def test_each_blocked_client_gets_a_different_item(autojump_clock: object) -> None:
    values = ValuesInMemory()
    found: list[str] = []

    async def take() -> None:
        _, item = await RedisClient(values).texts("BLPOP", "l", 0)
        found.append(item)

    async with trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(take)
        await trio.sleep(1)
        for number in range(20):
            await RedisClient(values).ask("RPUSH", "l", number)
    assert sorted(found, key=int) == [str(number) for number in range(20)]


async def test_a_blocking_pop_that_timed_out_takes_nothing(autojump_clock: object) -> None:
    client = RedisClient()
    assert await client.ask("BLPOP", "l", 2.5) == b"*-1\r\n"
    assert trio.current_time() == pytest.approx(2.5)
    await client.ask("RPUSH", "l", "a")
    assert await client.ask("LLEN", "l") == b":1\r\n"


async def test_blocking_commands_do_not_block_in_a_transaction() -> None:
    client = RedisClient()
    for text in ("MULTI", "BLPOP l 0", "BLMOVE l m LEFT LEFT 0", "XREAD BLOCK 0 STREAMS s $"):
        await client.ask(*text.split())
    assert await client.ask("EXEC") == b"*3\r\n*-1\r\n$-1\r\n*-1\r\n"


@pytest.mark.parametrize(
    "words",
    [
        ["LMOVE", "l", "text", "LEFT", "LEFT"],
        ["EVAL", "redis.pcall('rpoplpush', KEYS[1], KEYS[2])", 2, "l", "text"],
    ],
)
async def test_an_item_that_cannot_arrive_stays_where_it_is(words: list[str | int]) -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SET", "text", "x")
    await client.ask("RPUSH", "l", bytes(100))
    for request in (["MULTI"], words):
        await client.ask(*request)
    await client.ask("EXEC")
    assert await client.ask("LLEN", "l") == b":1\r\n"


async def test_an_item_in_the_middle_of_a_long_list_is_replaced() -> None:
    client = RedisClient()
    for _ in range(10):
        await client.ask("RPUSH", "l", *[bytes(10_000)] * 20)
    assert len(client.keyspace.values.keys(None, 100)) > 1, "it is divided among several values"
    assert await client.ask("LSET", "l", 100, "new") == b"+OK\r\n"
    assert await client.texts("LRANGE", "l", 100, 100) == ["new"]
    assert await client.ask("LLEN", "l") == b":200\r\n"


JOBS = [f"job-{number:0200}" for number in range(3_000)]


async def long_queue() -> ValuesInMemory:
    values = ValuesInMemory()
    await RedisClient(values).ask("RPUSH", "l", *JOBS)
    return values


@pytest.mark.parametrize(
    ("words", "reply"),
    [
        (["LREM", "l", 1, JOBS[0]], b":1\r\n"),
        (["LREM", "l", 1, JOBS[100]], b":1\r\n"),
        (["LREM", "l", -1, JOBS[-100]], b":1\r\n"),
        (["LPOS", "l", JOBS[100]], b":100\r\n"),
        (["LPOS", "l", JOBS[-100], "RANK", -1], b":2900\r\n"),
        (["LPOS", "l", "none", "MAXLEN", 100], b"$-1\r\n"),
        (["LINSERT", "l", "AFTER", JOBS[100], "new"], b":3001\r\n"),
        (["LSET", "l", -100, "new"], b"+OK\r\n"),
    ],
)
async def test_a_command_near_an_end_neither_reads_nor_rewrites_the_middle_of_a_list(
    words: list[str | int], reply: bytes
) -> None:
    values = await long_queue()
    (middle,) = [key for key, value in values.stored.items() if JOBS[1_500].encode() in value.data]
    damaged = values.stored[middle] = Value(b"whoever reads this part gets an error")
    assert await RedisClient(values).ask(*words) == reply
    assert b"damaged" in await RedisClient(values).ask("LRANGE", "l", 0, -1)
    assert values.stored[middle] is damaged


@pytest.mark.parametrize("pivot", [JOBS[200], JOBS[-200]], ids=["left", "right"])
async def test_repeated_insertions_leave_no_trail_of_small_parts(pivot: str) -> None:
    values = await long_queue()
    client = RedisClient(values)
    part_count = len(decode(values.stored[b"\0l"]).content.parts.names)
    for _ in range(40):
        await client.ask("LINSERT", "l", "BEFORE", pivot, "new")
    assert len(decode(values.stored[b"\0l"]).content.parts.names) < part_count + 10
    index = JOBS.index(pivot)
    assert await client.texts("LRANGE", "l", 0, -1) == [*JOBS[:index], *["new"] * 40, *JOBS[index:]]
