"""Hashes, sets and sorted sets of many elements, which are divided among several values."""

import itertools
import random
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import Ballot, Change, Standing, Value
from meshlb.redis.keys import attempts, elements, list_items, parts
from meshlb.redis.keys.document import SetMembers, decode, decode_part, encode
from meshlb.redis.keys.elements import INLINE_BYTES_MAX, PART_LIST_ENTRY_BYTES, PARTS_MAX
from meshlb.redis.keys.part_keys import PART_KEY_PREFIX
from meshlb.redis.keys.sweeper import Sweeper
from meshlb.redis.time_slices import run_in_time_slices
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Parts of a few elements each, so that a test has many."""
    monkeypatch.setattr(elements, "PART_BYTES_MAX", 64)
    monkeypatch.setattr(elements, "INLINE_BYTES_MAX", 128)
    monkeypatch.setattr(attempts, "INLINE_BYTES_MAX", 128)
    monkeypatch.setattr(list_items, "END_BYTES_MAX", 20)
    monkeypatch.setattr(list_items, "PART_BYTES_MAX", 40)
    return


def parts_in(values: ValuesInMemory) -> int:
    return sum(key.startswith(PART_KEY_PREFIX) for key in values.stored)


def number_in(reply: bytes) -> int:
    assert reply.startswith(b":"), reply
    return int(reply[1:])


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.usefixtures("small_parts")
async def test_a_divided_key_behaves_like_an_undivided_one(seed: int) -> None:
    rng = random.Random(seed)
    values = ValuesInMemory()
    nodes = [RedisClient(values), RedisClient(values)]
    fields: dict[str, str] = {}
    for number in range(600):
        node = rng.choice(nodes)
        names = [f"field-{rng.randrange(150)}" for _ in range(rng.choice((1, 1, 1, 30)))]
        pairs = {name: str(rng.randrange(3)) for name in names}
        if rng.random() < (0.7 if number // 100 % 2 else 0.4):
            gone = set(names) & fields.keys()
            assert number_in(await node.ask("HDEL", "h", *names)) == len(gone)
            fields = {name: text for name, text in fields.items() if name not in gone}
        elif rng.random() < 0.2:
            await node.ask("MULTI")
            await node.ask("HSET", "h", *(word for pair in pairs.items() for word in pair))
            await node.ask("HDEL", "h", names[0])
            await node.ask("EXEC")
            fields.update(pairs)
            del fields[names[0]]
        else:
            new = pairs.keys() - fields.keys()
            words = [word for pair in pairs.items() for word in pair]
            assert number_in(await node.ask("HSET", "h", *words)) == len(new)
            fields.update(pairs)
        assert number_in(await node.ask("HLEN", "h")) == len(fields)
        asked = rng.choice(names)
        assert await node.texts("HGET", "h", asked) == [
            text for name, text in fields.items() if name == asked
        ]
        if number % 20 == 0:
            found = await node.texts("HGETALL", "h")
            assert dict(zip(found[::2], found[1::2], strict=True)) == fields
    assert parts_in(values) > 5
    await nodes[0].ask("DEL", "h")
    await trio.testing.wait_all_tasks_blocked()
    assert not values.stored


@pytest.mark.usefixtures("small_parts")
async def test_concurrent_changes_to_a_divided_key_lose_nothing() -> None:
    values = ValuesInMemory()
    nodes = [RedisClient(values) for _ in range(4)]
    there: dict[int, int] = dict.fromkeys(range(300), 0)

    async def change(node: RedisClient, seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(150):
            members = rng.sample(range(300), rng.choice((1, 5)))
            word, step = rng.choice((("SADD", 1), ("SREM", -1)))
            for member in members:
                changed = number_in(await node.ask(word, "s", member))
                there[member] += step * changed

    async with trio.open_nursery() as nursery:
        for seed, node in enumerate(nodes):
            nursery.start_soon(change, node, seed)
    found = await nodes[0].texts("SMEMBERS", "s")
    assert sorted(map(int, found)) == [member for member, count in there.items() if count]
    assert set(there.values()) == {0, 1}
    sweeper = Sweeper(values)  # Who was late may have left some for the sweep.
    await sweeper.sweep()
    await sweeper.sweep()
    await trio.testing.wait_all_tasks_blocked()
    (held,) = [value for key, value in values.stored.items() if key == b"\0s"]
    assert parts_in(values) == len(decode(held).content.parts.names)  # type: ignore[union-attr]  # it is large


async def test_one_more_element_costs_the_same_however_many_there_are() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    largest = 0
    for start in range(0, 20_000, 1_000):
        await client.ask("SADD", "s", *(f"expires:{n:032}" for n in range(start, start + 999)))
        await client.ask("SADD", "s", f"expires:{start + 999:032}")
        value: Value = values.stored[b"\0s"]
        listed = PART_LIST_ENTRY_BYTES * len(decode(value).content.parts.names)  # type: ignore[union-attr]  # it is large
        largest = max(largest, len(value.data) - listed)
    assert number_in(await client.ask("SCARD", "s")) == 20_000
    assert largest <= INLINE_BYTES_MAX


async def test_unreferenced_parts_are_removed_on_the_second_sweep() -> None:
    values = ValuesInMemory()
    client, sweeper = RedisClient(values), Sweeper(values)
    for key in ("kept", "expired"):
        await client.ask("SADD", key, *range(5_000))
    there = parts_in(values)
    del values.stored[b"\0expired"]
    values._keys.remove(b"\0expired")
    await sweeper.sweep()
    assert parts_in(values) == there
    await sweeper.sweep()
    assert parts_in(values) == there // 2
    assert len(await client.texts("SMEMBERS", "kept")) == 5_000


async def test_a_minority_removes_no_part_to_which_the_majority_may_refer() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SADD", "s", *range(5_000))
    before = {key for key in values.stored if key.startswith(PART_KEY_PREFIX)}
    values.standing = Standing(epoch=1, is_final=False, has_all_voters=False, is_isolated=True)
    for start in range(5_000, 25_000, 5_000):
        await client.ask("SADD", "s", *range(start, start + 5_000))
    await client.ask("DEL", "s")
    await trio.testing.wait_all_tasks_blocked()
    assert values.stored.keys() == before


async def test_a_divided_key_gets_another_name_with_all_that_it_has() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("ZADD", "old", *(word for n in range(5_000) for word in (n, f"member-{n}")))
    assert await client.ask("RENAME", "old", "new") == b"+OK\r\n"
    assert await client.ask("EXISTS", "old") == b":0\r\n"
    assert await client.texts("ZRANGE", "new", 4_998, -1) == ["member-4998", "member-4999"]
    await client.ask("SET", "new", "x")
    await trio.testing.wait_all_tasks_blocked()
    assert list(values.stored) == [b"\0new"]


@pytest.mark.parametrize(
    "command",
    [
        "LMOVE l text LEFT LEFT",
        "LMOVE l text RIGHT LEFT",
        "RENAME nothing l",
        "SMOVE s text 7",
        "SORT l BY w:* STORE s",
        "SORT s BY w:* GET # STORE l",
        "SUNIONSTORE l s text",
    ],
)
@pytest.mark.usefixtures("small_parts")
async def test_a_command_that_fails_at_its_second_key_leaves_large_ones_as_they_were(
    command: str,
) -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    numbers = [str(number) for number in range(100)]
    await client.ask("MSET", "text", "x", "w:99", "no number")
    for add, key in (("RPUSH", "l"), ("SADD", "s")):
        before = parts_in(values)
        await client.ask(add, key, *numbers)
        assert parts_in(values) > before + 2, f"expected that {key} is divided"
    for words in (["MULTI"], command.split(), ["INCR", "n"]):
        await client.ask(*words)
    assert (await client.ask("EXEC")).startswith(b"*2\r\n-")
    await trio.testing.wait_all_tasks_blocked()
    stranger = RedisClient(values)  # It remembers no part.
    assert await stranger.texts("LRANGE", "l", 0, -1) == numbers
    assert sorted(await stranger.texts("SMEMBERS", "s"), key=int) == numbers


@pytest.mark.parametrize(
    ("add", "remove", "read_all", "count"),
    [
        ("SADD", "SREM", "SMEMBERS", "SCARD"),
        ("HSET", "HDEL", "HKEYS", "HLEN"),
        ("ZADD", "ZREM", "ZUNION 1", "ZCARD"),
    ],
)
async def test_a_deleted_element_stays_deleted_if_its_transaction_reads_the_whole_key(
    add: str, remove: str, read_all: str, count: str
) -> None:
    client = RedisClient()
    await client.ask(add, "k", *(number for number in range(5_000) for _ in range(2)))
    script = "redis.call(ARGV[1], KEYS[1], 77) return #redis.call(unpack(ARGV, 2))"
    assert (
        number_in(await client.ask("EVAL", script, 1, "k", remove, *read_all.split(), "k")) == 4_999
    )
    for words in ("MULTI", f"{remove} k 78", f"{read_all} k", "EXEC"):
        await client.ask(*words.split())
    assert {*await client.texts(*read_all.split(), "k")} == {*map(str, range(5_000))} - {"77", "78"}
    assert number_in(await client.ask(count, "k")) == 4_998


@pytest.mark.parametrize("removed", [4_999, 5_000])
async def test_a_count_that_an_earlier_release_left_too_low_deletes_no_element(
    removed: int,
) -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("SADD", "k", *range(5_000))
    document = decode(values.stored[b"\0k"])
    document.content.attach_parts(document.content.division, 4_999)
    values.stored[b"\0k"] = encode(document)
    client = RedisClient(values)
    assert number_in(await client.ask("SREM", "k", *range(removed))) == removed
    assert await client.texts("SMEMBERS", "k") == [*map(str, range(removed, 5_000))]
    assert number_in(await client.ask("SCARD", "k")) == 5_000 - removed


@pytest.mark.parametrize(
    ("command", "left"), [("ZPOPMIN k 4999", ["4999"]), ("ZREMRANGEBYSCORE k -inf +inf", [])]
)
async def test_a_count_that_is_too_low_deletes_no_member_of_a_sorted_set(
    command: str, left: list[str]
) -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("ZADD", "k", *(n for n in range(5_000) for _ in range(2)))
    document = decode(values.stored[b"\0k"])
    document.content.attach_parts(document.content.division, 4_999)
    values.stored[b"\0k"] = encode(document)
    client = RedisClient(values)
    assert not (await client.ask(*command.split())).startswith(b"-")
    assert await client.texts("ZRANGE", "k", 0, -1) == left


async def test_a_transaction_on_several_keys_may_set_the_expiry_of_a_key_with_a_large_field() -> (
    None
):
    client = RedisClient()
    await client.ask("HSET", "k", "a", b"a" * 20_000)
    await client.ask("HSET", "k", "b", b"b" * 600_000)
    for words in ("MULTI", "EXPIRE k 500", "SET other 1"):
        await client.ask(*words.split())
    assert await client.ask("EXEC") == b"*2\r\n:1\r\n+OK\r\n"


async def test_a_script_with_several_keys_fetches_few_parts_for_two_items_of_a_list() -> None:
    values = ValuesInMemory()
    await RedisClient(values).ask("RPUSH", "l", *(b"%01000d" % number for number in range(800)))
    fetched, fetch = [], values.fetch

    async def recording(key: bytes):
        fetched.append(key)
        return await fetch(key)

    values.fetch = recording
    script = "redis.call('lindex', KEYS[1], 200) return #redis.call('lindex', KEYS[1], 600)"
    assert await RedisClient(values).ask("EVAL", script, 2, "l", "other") == b":1000\r\n"
    assert (
        0 < len({key for key in fetched if key.startswith(PART_KEY_PREFIX)}) < parts_in(values) / 4
    )


async def test_a_script_with_several_keys_may_read_all_of_a_key_with_many_parts() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SADD", "s", *(b"%01000d" % number for number in range(500)))
    assert parts_in(values) > elements.PARTS_AT_ONCE_MAX
    script = "redis.call('set', KEYS[2], 1) return #redis.call('smembers', KEYS[1])"
    assert await client.ask("EVAL", script, 2, "s", "other") == b":500\r\n"


class Counting(ValuesInMemory):
    """Counts how often the members have to agree."""

    asked = 0

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        self.asked += 1
        return super()._do(key, change, since)


MADE: list[Counting] = []


async def large_keys() -> Counting:
    """Keys of 20,000 elements each, which the first test that asks has made."""
    if not MADE:
        values, numbers = Counting(), range(20_000)
        client = RedisClient(values)
        await client.ask("SADD", "s", *numbers)
        await client.ask("HSET", "h", *(word for n in numbers for word in (n, n)))
        for start in numbers[::1_000]:
            words = (word for n in range(start, start + 1_000) for word in (n, n))
            await client.ask("ZADD", "z", *words)
        await trio.testing.wait_all_tasks_blocked()
        MADE.append(values)
    return MADE[0].copy()


async def test_thousands_of_commands_on_one_key_are_one_change_and_its_parts() -> None:
    values = Counting()
    client = RedisClient(values)
    await client.ask("MULTI")
    for number in range(14_000):
        await client.ask("HSET", "h", f"field{number}", "v")
    assert (await client.ask("EXEC")).count(b":1\r\n") == 14_000
    assert values.asked == 2 + parts_in(values) > 4


@pytest.mark.usefixtures("small_parts")
async def test_a_sort_that_a_disconnected_client_has_begun_is_begun_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client, sorts = RedisClient(), []
    await client.ask("ZADD", "z", *(word for n in range(500) for word in (n, n)))

    async def cancel_first_sort(steps):
        assert steps not in sorts, "expected a new sort, got the cancelled one for ever"
        sorts.append(steps)
        if len(sorts) == 1:
            connection.cancel()
        return await run_in_time_slices(steps)

    monkeypatch.setattr(attempts, "run_in_time_slices", cancel_first_sort)
    monkeypatch.setattr("meshlb.redis.time_slices.TIME_SLICE_S_MAX", -1)  # Each step yields.
    with trio.CancelScope() as connection:
        await client.ask("ZRANGE", "z", 0, 1)
    assert connection.cancelled_caught
    assert await client.texts("ZRANGE", "z", 0, 1) == ["0", "1"]


@pytest.mark.parametrize(
    "command",
    [
        *("ZRANGE z 0 9", "ZRANGE z 0 9 REV WITHSCORES", "ZREVRANGE z 2000 2009", "ZRANK z 77"),
        *("ZRANGEBYSCORE z 40 49", "ZREVRANGEBYSCORE z +inf -inf LIMIT 5 9", "ZCOUNT z 5 500"),
        *("ZPOPMIN z", "ZPOPMAX z 3", "ZREMRANGEBYSCORE z -inf 20", "ZREMRANGEBYRANK z -3 -1"),
        *("ZRANGEBYLEX z [1 + LIMIT 0 5", "ZLEXCOUNT z [1 (2", "ZADD z 7 new", "ZINCRBY z 9 77"),
    ],
)
async def test_ordered_commands_do_not_reread_the_parts(command: str) -> None:
    values = await large_keys()
    client = RedisClient(values)
    await client.ask("ZADD", "z", 1, "last")  # Little is left in the value of the key.
    await client.ask("ZRANGE", "z", 0, 0)
    before = values.asked
    assert not (await client.ask(*command.split())).startswith(b"-")
    assert values.asked - before <= 2


@pytest.mark.parametrize(
    "command",
    [
        *(
            "SPOP s",
            "SPOP s 3",
            "SRANDMEMBER s",
            "SRANDMEMBER s 3",
            "SRANDMEMBER s -3",
            "SSCAN s 0",
        ),
        *("HRANDFIELD h", "HRANDFIELD h 3 WITHVALUES", "HSCAN h 0", "HSCAN h 4000000000 COUNT 20"),
        *("ZRANDMEMBER z 2 WITHSCORES", "ZSCAN z 0 MATCH 7* COUNT 5"),
    ],
)
async def test_a_few_elements_are_in_a_few_parts(command: str) -> None:
    values = await large_keys()
    stranger = RedisClient(values)  # It remembers no part.
    before = values.asked
    assert not (await stranger.ask(*command.split())).startswith(b"-")
    assert values.asked - before <= 12 < parts_in(values) // 3


@pytest.mark.parametrize(
    ("scan", "add", "remove"),
    [("SSCAN", "SADD", "SREM"), ("HSCAN", "HSET", "HDEL"), ("ZSCAN", "ZADD", "ZREM")],
)
@pytest.mark.usefixtures("small_parts")
async def test_a_scan_finds_every_element_that_is_present_throughout(
    scan: str, add: str, remove: str
) -> None:
    rng = random.Random(7)
    values = ValuesInMemory()
    nodes = [RedisClient(values), RedisClient(values)]

    async def put(*numbers: int) -> None:
        words = [(n,) if add == "SADD" else (n, n) for n in numbers]
        await nodes[0].ask(add, "k", *(word for each in words for word in each))

    await put(*range(200))
    found: set[str] = set()
    cursor, steps = "0", 0
    while steps == 0 or cursor != "0":
        cursor, *texts = await rng.choice(nodes).texts(scan, "k", cursor, "COUNT", 10)
        found.update(texts)
        steps += 1
        await put(*rng.choices(range(200, 2_000), k=20))
        await nodes[1].ask(remove, "k", *rng.choices(range(100, 2_000), k=40))
    assert found >= {str(number) for number in range(100)}
    assert steps > 10


@pytest.mark.usefixtures("small_parts")
async def test_each_element_of_a_divided_key_may_be_drawn() -> None:
    client = RedisClient()
    await client.ask("SADD", "s", *range(300))
    # Chance misses one of 300 elements in 10,800 even draws less than once in 10**13 runs.
    drawn = [text for _ in range(120) for text in await client.texts("SRANDMEMBER", "s", -90)]
    assert {*drawn} == {str(number) for number in range(300)}
    left = {str(number) for number in range(300)}
    while left:
        taken = await client.texts("SPOP", "s", 7)
        assert len({*taken} & left) == min(7, len(left))
        left -= {*taken}
    assert await client.ask("EXISTS", "s") == b":0\r\n"


async def test_a_queue_costs_the_same_however_long_it_is() -> None:
    values = Counting()
    producer, worker = RedisClient(values), RedisClient(values)
    for start in range(0, 20_000, 2_000):
        await producer.ask("LPUSH", "q", *(f"job:{n:032}" for n in range(start, start + 2_000)))
    before, largest = values.asked, 0
    for number in range(1_000):
        await producer.ask("LPUSH", "q", f"job:{20_000 + number:032}")
        assert await worker.texts("RPOP", "q") == [f"job:{number:032}"]
        value: Value = values.stored[b"\0q"]
        listed = PART_LIST_ENTRY_BYTES * len(decode(value).content.parts.names)  # type: ignore[union-attr]  # it is long
        largest = max(largest, len(value.data) - listed)
    assert values.asked - before < 2_300
    assert largest <= INLINE_BYTES_MAX + list_items.PART_BYTES_MAX
    await producer.ask("LTRIM", "q", 0, 9)
    await trio.testing.wait_all_tasks_blocked()
    assert list(values.stored) == [b"\0q"]
    assert len(await worker.texts("LRANGE", "q", 0, -1)) == 10


@pytest.mark.parametrize("keys", [["h"], ["h", "other"]])
async def test_a_script_may_change_thousands_of_elements_wherever_they_are(keys: list[str]) -> None:
    values = ValuesInMemory()
    script = "for i = 1, 5000 do redis.call('HSET', KEYS[1], 'f' .. i, ARGV[1]) end return 1"
    text = "x" * 99
    assert await RedisClient(values).ask("EVAL", script, len(keys), *keys, text) == b":1\r\n"
    assert parts_in(values) > 30
    stranger = RedisClient(values)  # It has to read each part, and remembers none.
    assert await stranger.ask("EVAL", script, len(keys), *keys, "y") == b":1\r\n"
    assert {*await stranger.texts("HVALS", "h")} == {"y"}


@pytest.mark.usefixtures("small_parts")
async def test_a_key_with_too_many_parts_is_refused() -> None:
    items = ["x" * 40] * (PARTS_MAX + 10)
    assert b"may have at most" in await RedisClient().ask("RPUSH", "list", *items)


async def test_a_scan_with_a_huge_count_returns_only_part_of_a_large_key() -> None:
    client = RedisClient()
    for start in range(0, 4_000, 100):
        await client.ask("SADD", "s", *(b"%0100d" % n for n in range(start, start + 100)))
    cursor, *found = await client.texts("SSCAN", "s", 0, "COUNT", 10**9)
    assert found
    assert cursor != "0"


async def test_a_long_tail_of_a_list_moves_into_parts() -> None:
    items, names = list_items.ListItems(), itertools.count()
    items.right = [bytes(100)] * 200
    move = await run_in_time_slices(items.plan_parts(lambda: b"%d" % next(names)))
    assert 0 < 100 * (200 - len(move.right)) <= list_items.END_BYTES_MAX


def test_the_cache_forgets_the_oldest_of_too_many_parts() -> None:
    contents = parts.PartCache().contents
    for number in range(parts.CACHED_PARTS_MAX + 1):
        contents.put(b"%d" % number, {})
    assert contents.get(b"0") is None
    assert contents.get(b"%d" % parts.CACHED_PARTS_MAX) == {}


@pytest.mark.usefixtures("small_parts")
async def test_a_member_that_is_added_again_while_its_emptied_part_is_dropped_stays() -> None:
    values = ValuesInMemory()
    node = RedisClient(values)
    await node.ask("SADD", "s", *(f"member-{number:020}" for number in range(50)))
    contents = {
        key[-8:]: decode_part(value)[1]
        for key, value in values.stored.items()
        if key.startswith(PART_KEY_PREFIX)
    }
    first, retry = (decode(values.stored[b"\0s"], contents.get).content for _ in range(2))
    assert isinstance(first, SetMembers)
    assert isinstance(retry, SetMembers)
    members = [*contents[first.parts.names[1]]]
    for version, removed in (first, members), (retry, members[1:]):
        version.load(removed)
        for member in removed:
            del version[member]

    rewrite = await run_in_time_slices(first.plan_parts(parts.new_part_name))
    await run_in_time_slices(retry.adopt_parts(rewrite))
    assert len(retry.parts.names) == len(contents) - 1
    assert await run_in_time_slices(retry.diff_from_parts()) == ({members[0]: None}, [])


async def test_bulk_writes_divide_a_key_before_it_exceeds_a_low_max_value() -> None:
    values = ValuesInMemory()
    values.value_bytes_max = 64 * 1024
    node = RedisClient(values)
    for _ in range(6):
        await node.ask("RPUSH", "l", *["x" * 100] * 250)
        assert len(values.stored[b"\0l"].data) <= values.value_bytes_max
