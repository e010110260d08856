from tests.fakes.redis_client import RedisClient


async def test_a_script_sorts_its_key_and_no_others() -> None:
    client = RedisClient()
    await client.ask("RPUSH", "l", 3, 1, 2)
    script = "return redis.call('sort', KEYS[1], {})"
    assert await client.texts("EVAL", script.format("'DESC'"), 1, "l") == ["3", "2", "1"]
    refused = await client.ask("EVAL", script.format("'BY', 'w*'"), 1, "l")
    assert b"several keys" in refused


async def test_sort_store_commits_with_the_rest_of_its_transaction() -> None:
    client = RedisClient()
    await client.ask("SADD", "s", *range(5_000))
    await client.ask("MULTI")
    await client.ask("SREM", "s", 4_999)
    await client.ask("SORT", "s", "DESC", "LIMIT", 0, 4_000, "STORE", "sorted")
    assert await client.ask("EXEC") == b"*2\r\n:1\r\n:4000\r\n"
    assert await client.texts("LRANGE", "sorted", 0, 1) == ["4998", "4997"]


async def test_sort_stores_its_result_under_the_empty_name() -> None:
    client = RedisClient()
    await client.ask("SADD", "s", *"hgfedcba")
    assert await client.ask("SORT", "s", "BY", "nosort", "STORE", "") == b":8\r\n"
    assert await client.texts("LRANGE", "", 0, -1) == [*"abcdefgh"]
