"""Commands that free space work although the store is full."""

import pytest
import trio.testing

from meshlb.core.consensus.value import DECISION_PREFIX, Ballot, Change, MayFreeSpace, Value
from meshlb.errors import StoreFullError
from meshlb.redis.commands.types import lists, queues
from meshlb.redis.protocol.resp import bulk
from tests.fakes import values as fakes
from tests.fakes.redis_client import RedisClient
from tests.runtime.redis.kit import connected, request, serving


class FullValues(fakes.ValuesInMemory):
    """Once `is_full` is set, it refuses what the real store refuses at its quota."""

    is_full = False

    def _within_quota[T](self, key: bytes, change: Change[T], resolve=None) -> Change[T]:
        def checked(stored: Value | None) -> tuple[Value | None, T]:
            value, answer = fakes.resolving(change, resolve)(stored)
            grows = value is not None and (stored is None or len(value.data) > len(stored.data))
            frees_space = isinstance(change, MayFreeSpace) and change.frees_space
            if self.is_full and grows and not frees_space and not key.startswith(DECISION_PREFIX):
                raise StoreFullError
            return value, answer

        return checked

    def change_soon(self, key, change, take, *, since=None, resolve=None) -> None:
        super().change_soon(key, self._within_quota(key, change, resolve), take, since=since)

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        return await super().change(key, self._within_quota(key, change), since=since)


@pytest.mark.parametrize(("count", "size_bytes"), [(60, 800), (400, 800), (6, 20_000)])
async def test_a_long_queue_can_be_emptied_but_not_lengthened(count: int, size_bytes: int) -> None:
    values = FullValues()
    items = [b"%0*d" % (size_bytes, number) for number in range(count)]
    async with serving(values=values) as address, connected(address) as client:
        await client.ask("RPUSH", "jobs", *items[:-2])
        for item in items[-2:]:
            await client.ask("RPUSH", "jobs", item)
        values.is_full = True
        assert (await client.ask("RPUSH", "jobs", "more")).startswith(b"-OOM")
        for item in items:
            assert await client.ask("LPOP", "jobs") == bulk(item)


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_transaction_can_delete_keys_but_not_add_one(is_watched: bool) -> None:
    values = FullValues()
    async with serving(values=values) as address, connected(address) as client:
        await client.ask("SET", "a", "1")
        await client.ask("SET", "b", "1")
        values.is_full = True
        for words, reply in ((("INCR", "c"), b"-OOM"), (("DEL", "b"), b"*2\r\n:1\r\n:1\r\n")):
            if is_watched:
                await client.ask("WATCH", "a")
            for queued in (("MULTI",), ("DEL", "a"), words):
                await client.stream.send_all(request(*queued))
            await client.read_until(b"+OK\r\n+QUEUED\r\n+QUEUED\r\n")
            assert (await client.ask("EXEC")).startswith(reply)


async def test_a_large_sorted_set_can_be_drained_and_gives_up_its_space() -> None:
    values = FullValues()
    async with serving(values=values) as address, connected(address) as client:
        await client.ask("ZADD", "jobs", *(b"%0200d" % (number // 2) for number in range(1_000)))
        full_bytes = values.size_bytes
        values.is_full = True
        assert (await client.ask("ZADD", "jobs", "1", "more")).startswith(b"-OOM")
        for _ in range(49):
            assert (await client.ask("ZPOPMIN", "jobs", "10")).startswith(b"*20")
        await trio.testing.wait_all_tasks_blocked()
        assert values.size_bytes < full_bytes / 2


async def test_an_item_that_is_put_back_is_accepted() -> None:
    values = FullValues()
    values.is_full = True
    keyspace = RedisClient(values).keyspace
    await queues._undo_pop_with(keyspace, lists._PUT_BACK[b"LEFT"])([b"jobs", b"job"])
    assert b"\0jobs" in values.stored
