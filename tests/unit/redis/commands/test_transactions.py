import pytest
import trio

from meshlb.redis.transactions.transaction import QUEUED_BYTES_MAX
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


async def test_concurrent_watch_transactions_lose_no_update() -> None:
    values = ValuesInMemory()
    lost = 0

    async def add() -> None:
        nonlocal lost
        client = RedisClient(values)
        done = 0
        while done < 25:
            await client.ask("WATCH", "n")
            before = int((await client.texts("GET", "n") or ["0"])[0])
            await client.ask("MULTI")
            await client.ask("SET", "n", before + 1)
            if await client.ask("EXEC") == b"*-1\r\n":
                lost += 1
            else:
                done += 1

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(add)
    assert await RedisClient(values).ask("GET", "n") == b"$3\r\n100\r\n"
    assert lost


async def test_a_transaction_has_a_limit_and_is_refused_as_a_whole() -> None:
    client = RedisClient()
    await client.ask("MULTI")
    for _ in range(QUEUED_BYTES_MAX // 1_000_000 + 1):
        reply = await client.ask("SET", "a", bytes(1_000_000))
    assert b"at most" in reply
    assert (await client.ask("EXEC")).startswith(b"-EXECABORT")
    assert await client.ask("EXISTS", "a") == b":0\r\n"


async def test_a_multi_key_transaction_is_never_seen_half_applied() -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("MSET", "a", 100, "b", 100)

    async def move(source: str, target: str) -> None:
        client = RedisClient(values)
        for _ in range(20):
            for words in (["MULTI"], ["DECR", source], ["PUBLISH", "x", "y"], ["INCR", target]):
                await client.ask(*words)
            assert (await client.ask("EXEC")).startswith(b"*3")
            for words in (["MULTI"], ["GET", "a"], ["GET", "b"]):
                await client.ask(*words)
            assert sum(map(int, await client.texts("EXEC"))) == 200

    async with trio.open_nursery() as nursery:
        for names in ("ab", "ba", "ab", "ba"):
            nursery.start_soon(move, *names)
    assert await RedisClient(values).texts("MGET", "a", "b") == ["100", "100"]


async def test_a_transaction_lists_the_keys_as_it_has_made_them() -> None:
    client = RedisClient()
    await client.ask("MSET", "a", 1, "b", 1)
    for words in ("MULTI", "DEL a", "SET c 1", "KEYS *", "FLUSHDB", "SET d 1", "DBSIZE"):
        await client.ask(*words.split())
    assert await client.texts("EXEC") == ["b", "c"]
    assert await client.texts("KEYS", "*") == ["d"]


@pytest.mark.parametrize(
    "between",
    [
        [["SET", "lock", "x"], ["DEL", "lock"]],
        [["SET", "other", "2"], ["SET", "other", "1"]],
        [["SET", "other", "2"]],
    ],
)
async def test_a_watched_key_that_was_changed_and_changed_back_has_changed(
    between: list[list[str]],
) -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    await client.ask("SET", "other", "1")
    for words, reply in ((between, b"*-1\r\n"), ([["GET", "other"]], b"*1\r\n+OK\r\n")):
        await client.ask("WATCH", "lock", "other")
        for each in words:
            await other.ask(*each)
        await client.ask("MULTI")
        await client.ask("SET", "mine", "1")
        assert await client.ask("EXEC") == reply


async def test_an_interrupted_multi_key_write_has_no_effect() -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    await client.ask("MSET", "a", 1, "b", 1)
    with trio.CancelScope() as scope:
        values.on_stored.subscribe(lambda key: scope.cancel())  # As the claims are there.
        await client.ask("MSET", "a", 2, "b", 2)
    assert scope.cancelled_caught
    assert await other.texts("MGET", "a", "b") == ["1", "1"]
