"""What a stream's clients do not see: its older entries are values of their own."""

import pytest
import trio

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.redis.commands.types import streams
from meshlb.redis.keys import stream
from meshlb.redis.keys.changes import KeyOutcome
from meshlb.redis.keys.document import Document
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory, ValuesWithClock


async def test_clients_that_add_at_the_same_moment_lose_nothing() -> None:
    values = ValuesInMemory()

    async def add(name: int) -> None:
        client = RedisClient(values)
        for number in range(100):
            await client.ask("XADD", "s", "*", "n", 1_000 * name + number)

    async with trio.open_nursery() as nursery:
        for name in range(5):
            nursery.start_soon(add, name)
    found = (await RedisClient(values).texts("XRANGE", "s", "-", "+"))[2::3]
    assert sorted(map(int, found)) == [1_000 * name + n for name in range(5) for n in range(100)]


async def test_a_blocked_reader_is_woken_by_the_next_entry(autojump_clock: object) -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    client.keyspace.register_callbacks()

    async def add() -> None:
        await trio.sleep(3)
        await other.ask("XADD", "s", "1-0", "a", "b")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(add)
        assert b"1-0" in await client.ask("XREAD", "BLOCK", 0, "STREAMS", "s", "$")
        assert trio.current_time() == pytest.approx(3)
    assert await client.ask("XREAD", "BLOCK", 5_000, "STREAMS", "s", "$") == b"*-1\r\n"


async def test_a_reader_gets_each_entry_once_while_others_add(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(stream, "TAIL_ENTRIES_MAX", 3)  # So it is divided all the time.
    values = ValuesInMemory()
    added: list[str] = []

    async def add(name: int) -> None:
        client = RedisClient(values)
        for _ in range(40):
            added.extend(await client.texts("XADD", "s", "MAXLEN", "~", 1_000, "*", "by", name))

    async def follow() -> None:
        client = RedisClient(values)
        last, found = "0", list[str]()
        while len(found) < 160:
            new = (await client.texts("XREAD", "BLOCK", 0, "COUNT", 7, "STREAMS", "s", last))[1::3]
            found += new
            last = found[-1]
            (same,) = (await client.texts("XRANGE", "s", last, last))[::3]
            assert same == last
        followed.append(found)

    followed: list[list[str]] = []
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for name in range(4):
                nursery.start_soon(add, name)
            for _ in range(2):
                nursery.start_soon(follow)
    in_order = sorted(added, key=lambda text: [*map(int, text.split("-"))])
    assert followed == [in_order, in_order]


LARGE = "x" * 20_000
"""An entry of this size moves to a chunk with the next change of its stream."""

DAY_S = 24 * 3_600

ON_TWO_KEYS = "redis.call('set', KEYS[2], 1) return redis.call('expire', KEYS[1], 500000)"


@pytest.mark.parametrize(
    "command",
    [
        ["EXPIRE", "s", "500000"],
        ["PEXPIRE", "s", "400000000", "LT"],
        ["EXPIREAT", "s", "5000000000"],
        ["PERSIST", "s"],
        ["EVAL", "return redis.call('persist', KEYS[1])", "1", "s"],
        ["EVAL", ON_TWO_KEYS, "2", "s", "other"],
    ],
)
async def test_a_change_of_the_lifetime_keeps_large_entries(command: list[str]) -> None:
    values = ValuesWithClock()
    client = RedisClient(values)
    await client.ask("XADD", "s", "1-1", "a", "small")
    await client.ask("EXPIRE", "s", 900_000)
    for entry_id in ("1-2", "1-3"):
        await client.ask("XADD", "s", entry_id, "a", LARGE)
    assert await client.ask(*command) == b":1\r\n"
    values.now_s += 3 * DAY_S
    found = await RedisClient(values).texts("XRANGE", "s", "-", "+")
    assert found[::3] == ["1-1", "1-2", "1-3"]


async def test_a_chunk_that_a_failed_change_has_left_is_used_by_a_later_one() -> None:
    values = ValuesWithClock()
    client = RedisClient(values)
    await client.ask("XADD", "s", "1-1", "a", LARGE)
    too_large = await client.ask("XADD", "s", "1-2", "a", bytes(VALUE_BYTES_MAX))
    assert too_large.startswith(b"-ERR a value may have at most")
    values.now_s += DAY_S
    await client.ask("XADD", "s", "1-2", "a", "small")
    values.now_s += 365 * DAY_S
    assert (await RedisClient(values).texts("XRANGE", "s", "-", "+"))[::3] == ["1-1", "1-2"]


async def test_no_entry_of_a_failed_transaction_takes_the_place_of_another() -> None:
    values = ValuesInMemory()
    client, other = RedisClient(values), RedisClient(values)
    await client.ask("XADD", "s", "1-1", "a", "first")
    transaction = client.keyspace.begin()
    plan = streams.COMMANDS["XADD"].plan
    assert plan is not None
    for words in ([b"1-2", b"never", LARGE.encode()], [b"1-3", b"a", b"b"]):
        await transaction.execute(plan([b"s", *words]))
    await other.ask("XADD", "s", "1-2", "confirmed", LARGE)
    await other.ask("XADD", "s", "1-3", "a", "b")
    assert not await transaction.commit()
    assert (await client.texts("XRANGE", "s", "1-2", "1-2"))[1] == "confirmed"


async def test_flushall_leaves_a_stream_whole_that_begins_meanwhile() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    for number in range(2_000):  # The chunks of expired streams keep FLUSHALL busy.
        await client.keyspace.chunk_database.change(b"\0\0\0%d" % number, leaving_a_chunk)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(RedisClient(values).ask, "FLUSHALL")
        while len(values.stored) == 2_000:
            await trio.lowlevel.checkpoint()
        for entry_id in ("1-1", "1-2"):
            await client.ask("XADD", "s", entry_id, "a", LARGE)
    assert (await RedisClient(values).texts("XRANGE", "s", "-", "+"))[::3] == ["1-1", "1-2"]
    assert len(values.stored) == 2, "expected only the new stream and its chunk"


def leaving_a_chunk(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(Document(stream.EntryStream(b"")), None)
