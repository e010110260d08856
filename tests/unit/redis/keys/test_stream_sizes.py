"""A stream that nobody trims is reported, and then refused, while all else goes on."""

import pytest
import trio
import trio.testing

from meshlb.redis.commands.types import streams
from meshlb.redis.keys import attempts, stream_sizes
from meshlb.redis.keys.stream_sizes import LARGE_STREAMS_MAX
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

LARGE = "x" * 20_000
TOO_LARGE = b"-ERR the stream is too large"


async def fill(client: RedisClient, key: str = "s") -> int:
    """Add entries until XADD is refused, and return their number."""
    for count in range(100):
        reply = await client.ask("XADD", key, count + 1, "a", LARGE)
        if reply.startswith(b"-"):
            assert reply.startswith(TOO_LARGE)
            return count
    raise AssertionError("expected a refusal, but the stream takes twice the store's room")


@pytest.fixture(params=["bytes", "parts"])
def limit(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The limit that a stream reaches first."""
    if request.param == "parts":
        for module in (streams, attempts, stream_sizes):
            monkeypatch.setattr(module, "PARTS_MAX", 10)
    return str(request.param)


@pytest.mark.parametrize("other_bytes", [0, 600_000])
async def test_a_stream_leaves_about_as_much_free_as_it_takes(other_bytes: int) -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SET", "sessions", bytes(other_bytes))
    size_bytes = await fill(client) * len(LARGE)
    assert size_bytes == pytest.approx((values.room_bytes - other_bytes) / 2, abs=2 * len(LARGE))


@pytest.mark.parametrize(("room_mib", "limit_mib"), [(16, 8), (128, 64), (256, 64), (1_024, 256)])
def test_a_stream_in_an_empty_store_has_the_size_limit_of_other_collections(
    room_mib: int, limit_mib: int
) -> None:
    class Store(ValuesInMemory):
        room_bytes = room_mib << 20

    assert stream_sizes.StreamSizes(Store()).bytes_max(0) == limit_mib << 20


async def test_a_small_stream_is_not_refused_for_the_size_of_other_keys() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SET", "sessions", bytes(values.room_bytes - 70_000))
    assert await fill(client) * len(LARGE) > values.room_bytes / 16


@pytest.mark.parametrize(
    "command",
    [
        ["XDEL", "s", 5],
        ["XTRIM", "s", "MINID", 2],
        ["XADD", "s", "MAXLEN", 5, "*", "a", LARGE],
        ["XADD", "s", "MINID", "~", 5, "*", "a", LARGE],
        ["XADD", "other", "*", "a", LARGE],
        ["RENAME", "s", "other"],
        ["EVAL", "redis.call('EXPIRE', KEYS[1], 9) redis.call('INCR', KEYS[2])", 2, "s", "n"],
    ],
    ids=lambda command: str(command)[:40],
)
async def test_a_full_stream_takes_all_other_commands(limit: str, command: list[str]) -> None:
    client = RedisClient()
    await fill(client)
    assert not (await client.ask(*command)).startswith(b"-")


@pytest.mark.parametrize("trim", [[], ["MAXLEN", 1_000], ["MAXLEN", "~", 1_000], ["MINID", 1]])
async def test_a_refused_entry_changes_nothing_and_fails_nothing_else(
    limit: str, trim: list[str]
) -> None:
    client = RedisClient()
    count = await fill(client)
    for words in (["MULTI"], ["XADD", "s", *trim, "*", "a", "b"], ["XLEN", "s"], ["INCR", "n"]):
        await client.ask(*words)
    head, refusal, *others = (await client.ask("EXEC")).splitlines()
    assert (head, others) == (b"*3", [b":%d" % count, b":1"])
    assert refusal.startswith(TOO_LARGE)
    for keys in (["s"], ["s", "n"]):
        script = "return redis.call('XADD', KEYS[1], '*', 'a', 'b')"
        assert TOO_LARGE[1:] in await client.ask("EVAL", script, len(keys), *keys)


async def test_one_transaction_does_not_take_a_stream_far_beyond_its_limit() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("XADD", "s", "*", "a", "b")
    await client.ask("MULTI")
    for _ in range(50):
        await client.ask("XADD", "s", "*", "a", LARGE)
    assert TOO_LARGE in await client.ask("EXEC")
    assert values.size_bytes < 0.6 * values.room_bytes


@pytest.mark.parametrize("mark", ["~", "="])
async def test_a_stream_at_its_maxlen_goes_on_when_other_keys_grow(mark: str) -> None:
    client = RedisClient()
    for number in range(300):
        if number == 200:
            await client.ask("SET", "sessions", bytes(750_000))
        reply = await client.ask("XADD", "s", "MAXLEN", mark, 180, "*", "a", "x" * 1_000)
        assert reply.startswith(b"$")


@pytest.mark.parametrize("mark", ["~", "="])
async def test_a_stream_with_a_moving_minid_goes_on_when_other_keys_grow(mark: str) -> None:
    client = RedisClient()
    for number in range(1, 300):
        if number == 200:
            await client.ask("SET", "sessions", bytes(750_000))
        trim = "MINID", mark, max(0, number - 180)
        assert (await client.ask("XADD", "s", *trim, number, "a", "x" * 1_000)).startswith(b"$")
    assert await client.ask("XLEN", "s") == b":181\r\n"

    # A window that stands still lets the stream grow.
    assert (await client.ask("XADD", "s", *trim, "*", "a", "b")).startswith(TOO_LARGE)


async def test_a_stream_is_reported_from_half_its_limit_until_it_is_trimmed(limit: str) -> None:
    count = await fill(RedisClient())
    client = RedisClient()
    await client.ask("SELECT", 3)
    reported = []
    for _ in range(count):
        await client.ask("XADD", "s", "*", "a", LARGE)
        reported.append(bool(client.keyspace.large_streams()))
    assert reported.index(True) == pytest.approx(count / 2, abs=1)
    (usage,) = client.keyspace.large_streams()
    assert (usage.database, usage.key) == (3, b"s")
    assert usage.share >= 1
    await client.ask("XTRIM", "s", "MAXLEN", 2)
    assert client.keyspace.large_streams() == []


async def test_a_node_that_starts_reports_a_stream_that_nobody_touches() -> None:
    values = ValuesInMemory()
    await fill(RedisClient(values))
    keyspace = RedisClient(values).keyspace
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keyspace.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert [usage.key for usage in keyspace.large_streams()] == [b"s"]


async def test_only_the_fullest_streams_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_sizes, "PARTS_MAX", 2)
    client = RedisClient()
    for key in [*range(LARGE_STREAMS_MAX), *range(LARGE_STREAMS_MAX), *["fullest"] * 3]:
        await client.ask("XADD", key, "*", "a", LARGE)
    keys = [usage.key for usage in client.keyspace.large_streams()]
    assert len(keys) == LARGE_STREAMS_MAX
    assert b"fullest" in keys
