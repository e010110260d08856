import random

import pytest
import trio

from meshlb.core.consensus.value import Value
from meshlb.errors import NoMajorityError
from meshlb.redis.commands import keys
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


async def scan(nodes: list[RedisClient], *options: str | int) -> tuple[list[str], int]:
    """All keys, each page from another node, and how many pages there were."""
    found: list[str] = []
    cursor, pages = "0", 0
    while pages == 0 or cursor != "0":
        node = nodes[pages % len(nodes)]
        cursor, *page = await node.texts("SCAN", cursor, *options)
        found += page
        pages += 1
        assert int(cursor) < 2**53
    return found, pages


async def test_any_node_goes_on_with_the_list_of_another_one() -> None:
    values = ValuesInMemory()
    nodes = [RedisClient(values), RedisClient(values)]
    rng = random.Random(7)
    names = {f"sess:{rng.randbytes(12).hex()}" for _ in range(500)}
    for name in [*names, "sess:", "other", "tess"]:
        await nodes[0].ask("SET", name, "x")
    found, pages = await scan(nodes, "MATCH", "sess:*", "COUNT", 20)
    assert sorted(found) == sorted({*names, "sess:"})
    assert pages in range(20, 30)


async def test_scan_finds_all_keys_with_a_long_common_prefix() -> None:
    client = RedisClient()
    names = [f"spring:session:{number}" for number in range(100)]
    for name in names:
        await client.ask("SET", name, "x")
    found, _ = await scan([client], "COUNT", 10)
    assert sorted(found) == sorted(names)


async def test_a_scan_by_type_fails_if_the_cluster_cannot_read_the_types(monkeypatch) -> None:
    def refuse(*_):
        raise NoMajorityError("too few members answer")

    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SET", "a", "x")
    monkeypatch.setattr(values, "_do", refuse)
    assert (await client.ask("SCAN", 0, "TYPE", "string")).startswith(b"-NOREPLICAS")


async def test_a_scan_by_type_gets_past_a_damaged_value() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SET", "b", "x")
    await values.change(b"\0a", lambda current: (Value(b"\xc1"), None))
    assert (await client.ask("TYPE", "a")).startswith(b"-ERR")
    assert await client.texts("SCAN", 0, "TYPE", "string") == ["0", "b"]


async def test_a_key_that_is_renamed_has_one_name_at_any_time() -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    await client.ask("SET", "a", "1")
    is_over = False

    async def rename() -> None:
        nonlocal is_over
        for _ in range(30):
            await client.ask("RENAME", "a", "b")
            await client.ask("RENAME", "b", "a")
        is_over = True

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rename)
        while not is_over:
            for words in (["MULTI"], ["EXISTS", "a"], ["EXISTS", "b"]):
                await other.ask(*words)
            assert await other.ask("EXEC") in (b"*2\r\n:1\r\n:0\r\n", b"*2\r\n:0\r\n:1\r\n")


async def test_a_long_list_of_keys_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "KEYS_LISTED_MAX", 3)
    client = RedisClient()
    for number in range(4):
        await client.ask("SET", f"k{number}", "x")
    assert b"use SCAN" in await client.ask("KEYS", "*")
    assert await client.ask("KEYS", "k[12]") == b"*2\r\n$2\r\nk1\r\n$2\r\nk2\r\n"


async def test_a_key_beyond_the_limit_is_refused_with_the_limit() -> None:
    client = RedisClient()
    assert b"at most 479 bytes" in await client.ask("SET", "k" * 480, "x")
    assert await client.ask("SET", "k" * 479, "x") == b"+OK\r\n"
    assert await client.ask("KEYS", "*") == b"*1\r\n$479\r\n%b\r\n" % (b"k" * 479)


async def test_of_the_configuration_clients_may_set_the_news_of_keys_alone() -> None:
    client = RedisClient()
    assert await client.ask("CONFIG", "SET", "Notify-Keyspace-Events", "Ex") == b"+OK\r\n"
    assert b"CONFIG SET is not supported" in await client.ask("CONFIG", "SET", "maxmemory", "1")
