"""Streams as releases up to 0.10.0 store them: each chunk has a date, and so has its reference."""

import pytest
import trio

from meshlb.core.consensus.value import CHUNK_EXPIRY_MS, Value
from meshlb.redis.keys.dated_chunks import VOTERS_POLL_S, undate_streams
from meshlb.redis.keys.document import Document, decode_stream, encode
from meshlb.redis.keys.stream import EntryStream
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesWithClock

DAY_S = 24 * 3_600
LARGE = "x" * 20_000
OWNER = b"\0s"
ALL_IDS = ["1-0", "2-0", "3-0", "4-0"]


def stream_in(values: ValuesWithClock) -> EntryStream:
    stream = decode_stream(values.stored[OWNER])
    assert stream is not None
    return stream


async def with_dated_stream(*, gone: int = 0) -> ValuesWithClock:
    """Return values with a stream of three chunks, whose day is over; the first `gone` are gone."""
    values = ValuesWithClock()
    for entry_id in ALL_IDS:
        await RedisClient(values).ask("XADD", "s", entry_id, "a", LARGE)
    stream = stream_in(values)
    stream.chunks = [it._replace(size_bytes=0, expires_at_s=values.now_s) for it in stream.chunks]
    values.stored[OWNER] = encode(Document(stream, (values.now_s + 9 * DAY_S) * 1_000))
    for key in sorted(values.stored.keys() - {OWNER})[:gone]:
        await values.change(key, lambda current: (None, None))
    values.now_s += DAY_S
    return values


async def ids_in(values: ValuesWithClock, key: str = "s") -> list[str]:
    ids = (await RedisClient(values).texts("XRANGE", key, "-", "+"))[::3]
    assert await RedisClient(values).ask("XLEN", key) == b":%d\r\n" % len(ids)
    return ids


@pytest.mark.parametrize("gone", [0, 2, 3])
async def test_a_stream_has_the_entries_of_all_chunks_that_are_left(gone: int) -> None:
    values = await with_dated_stream(gone=gone)
    assert await ids_in(values) == ALL_IDS[gone:]
    for keys in (["s"], ["s", "other"]):
        script = "return #redis.call('XRANGE', KEYS[1], '-', '+')"
        reply = await RedisClient(values).ask("EVAL", script, len(keys), *keys)
        assert reply == b":%d\r\n" % (4 - gone)
    await RedisClient(values).ask("XADD", "s", "5-0", "a", LARGE)
    assert await ids_in(values) == [*ALL_IDS[gone:], "5-0"]


@pytest.mark.parametrize("gone", [0, 2])
async def test_a_renamed_stream_has_them_too(gone: int) -> None:
    values = await with_dated_stream(gone=gone)
    await RedisClient(values).ask("RENAME", "s", "other")
    assert await ids_in(values, "other") == ALL_IDS[gone:]


@pytest.mark.parametrize("gone", [0, 2, 3])
async def test_a_rewritten_stream_has_no_date_but_that_of_its_key(gone: int) -> None:
    values = await with_dated_stream(gone=gone)
    expires_at_ms = values.stored[OWNER].expires_at_ms
    chunk_keys = values.stored.keys() - {OWNER}
    for key in chunk_keys:
        values.stored[key] = Value(values.stored[key].data, values.clock_ms() + 1)
    await undate_streams(values, [OWNER], wait_until=0)

    assert all(values.stored[key].expires_at_ms == CHUNK_EXPIRY_MS for key in chunk_keys)
    chunks = stream_in(values).chunks
    assert [chunk.expires_at_s for chunk in chunks] == [0] * (3 - gone)
    assert all(chunk.size_bytes > len(LARGE) for chunk in chunks)
    assert values.stored[OWNER].expires_at_ms == expires_at_ms
    assert await ids_in(values) == ALL_IDS[gone:]

    version = await values.fetch(OWNER)
    await undate_streams(values, [OWNER], wait_until=0)
    assert await values.fetch(OWNER) == version


async def test_a_node_rewrites_a_stream_only_once_all_voters_are_present(autojump_clock) -> None:
    values = await with_dated_stream()
    with_all_voters = values.standing
    values.standing = with_all_voters._replace(has_all_voters=False, has_all_records=False)
    before = await values.fetch(OWNER)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(RedisClient(values).keyspace.run)
        await trio.sleep(1_000)
        assert await values.fetch(OWNER) == before
        values.standing = with_all_voters
        await trio.sleep(2 * VOTERS_POLL_S)
        nursery.cancel_scope.cancel()
    assert not any(chunk.expires_at_s for chunk in stream_in(values).chunks)
