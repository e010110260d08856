"""Work on many elements has the same result whatever the size of its steps."""

import random
from collections.abc import Callable

import pytest
import trio

from meshlb.redis import in_steps, time_slices
from meshlb.redis.in_steps import sorted_in_steps, without_pauses
from meshlb.redis.keys import elements
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

ORDERS: dict[str, Callable[[int], int]] = {
    "ascending": lambda index: index,
    "descending": lambda index: -index,
    "equal": lambda index: 7,
    "few values": lambda index: index % 3,
    "random": lambda index: random.Random(index).randrange(10**6),
}


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("count", [0, 1, 127, 128, 129, 256, 3_000])
def test_sorting_in_steps_equals_sorting_at_once(
    order: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_steps, "ELEMENTS_PER_STEP", 128)
    items = [(ORDERS[order](index),) for index in range(count)]
    assert without_pauses(sorted_in_steps(items)) == sorted(items)


def test_no_step_of_a_sort_compares_a_large_share_of_the_items(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(in_steps, "ELEMENTS_PER_STEP", 512)
    comparisons = [0]

    class Counted(int):
        def __lt__(self, other: int) -> bool:
            comparisons[-1] += 1
            return int(self) < int(other)

    numbers = random.Random(1).sample(range(10_000), 10_000)
    for _ in sorted_in_steps((Counted(number),) for number in numbers):
        comparisons.append(0)
    assert max(comparisons) < sum(comparisons) / 10


async def filled_client() -> RedisClient:
    client = RedisClient()
    numbers = random.Random(2).sample(range(10_000), 300)
    await client.ask("RPUSH", "list", *numbers)
    await client.ask("SADD", "set", *numbers)
    await client.ask("SADD", "other", *numbers[::2], "extra")
    await client.ask("ZADD", "zset", *(word for it in numbers for word in (it % 50, it)))
    return client


@pytest.mark.parametrize(
    "commands",
    [
        "SORT list",
        "SORT zset ALPHA DESC LIMIT 5 200 GET # GET none",
        "SORT set BY weight* GET # STORE result; LRANGE result 0 -1",
        "ZRANGE zset 0 -1 WITHSCORES",
        "ZRANGESTORE result zset 10 -10; ZRANGE result 0 -1",
        "SINTER set other",
        "SDIFF set other missing",
        "SUNIONSTORE result set other; SORT result ALPHA",
        "ZUNION 2 zset other WEIGHTS 2 3 WITHSCORES",
        "ZINTERSTORE result 2 zset other AGGREGATE MAX; ZRANGE result 0 -1 WITHSCORES",
        "MULTI; ZRANGE zset 0 -1; ZREMRANGEBYRANK zset 0 99; SORT zset; EXEC",
    ],
)
async def test_a_command_that_is_paused_has_the_same_reply(
    commands: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def replies() -> list[bytes]:
        client = await filled_client()
        return [await client.ask(*command.split()) for command in commands.split(";")]

    expected = await replies()
    assert expected[-1].count(b"$") > 100
    monkeypatch.setattr(in_steps, "ELEMENTS_PER_STEP", 16)
    monkeypatch.setattr(time_slices, "TIME_SLICE_S_MAX", 0)
    monkeypatch.setattr("meshlb.redis.keys.attempts.TIME_SLICE_S_MAX", -1)
    assert await replies() == expected


async def test_a_draw_in_steps_repeats_members_only_if_asked_to(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(in_steps, "ELEMENTS_PER_STEP", 16)
    client = await filled_client()
    members = await client.texts("SMEMBERS", "set")
    assert sorted(await client.texts("SRANDMEMBER", "set", 1_000)) == sorted(members)
    drawn = await client.texts("SRANDMEMBER", "set", -1_000)
    assert len(drawn) == 1_000
    assert {*drawn} <= {*members}


@pytest.mark.parametrize("count", [900, 2_000])
@pytest.mark.parametrize(
    "removal", ["ZPOPMIN z {}", "ZMPOP 1 z MIN COUNT {}", "ZREMRANGEBYSCORE z -inf ({}"]
)
async def test_others_see_all_or_nothing_of_a_paused_removal_and_their_writes_stay(
    removal: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = ValuesInMemory()
    remover, other = RedisClient(values), RedisClient(values)
    other.client.keyspace = remover.keyspace  # Clients of one node share the order of a set.
    names = [f"m{index}" for index in range(3_000)]
    await remover.ask("ZADD", "z", *(word for pair in enumerate(names) for word in pair))
    monkeypatch.setattr(in_steps, "ELEMENTS_PER_STEP", 64)
    monkeypatch.setattr(elements, "ELEMENTS_AT_ONCE_MAX", 128)
    monkeypatch.setattr(time_slices, "TIME_SLICE_S_MAX", 0)
    monkeypatch.setattr("meshlb.redis.keys.attempts.TIME_SLICE_S_MAX", -1)

    lowest: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(remover.ask, *removal.format(count).split())
        while nursery.child_tasks:
            lowest += await other.texts("ZRANGE", "z", 0, 0)
            if len(lowest) == 20:
                await other.ask("ZADD", "z", 9_999, "late")
            await trio.lowlevel.checkpoint()

    assert lowest.count(names[0]) > 20
    assert {*lowest} <= {names[0], names[count]}
    assert await other.texts("ZRANGE", "z", 0, -1) == [*names[count:], "late"]
