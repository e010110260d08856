"""Commands that name several keys are atomic, whenever another node's transaction comes between."""

from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path

import pytest
import trio
import trio.testing
from redis import Redis

from meshlb.core.consensus.value import (
    VALUE_BYTES_MAX,
    Ballot,
    Change,
    Resolve,
    Value,
    VersionedAnswer,
)
from meshlb.redis.commands.dispatch import COMMANDS
from meshlb.redis.commands.types.queues import PREVIEWED_MAX
from meshlb.redis.keys.document import Document, encode
from meshlb.redis.protocol.resp import array, bulk
from meshlb.redis.transactions import point_in_time
from meshlb.redis.transactions.multi_key_commit import UNDECIDED_S_MAX
from meshlb.redis.transactions.point_in_time import (
    BATCH_BYTES_MAX,
    BATCH_KEYS_MAX,
    CHECKS_MAX,
    LOCKED_CHECKS_MAX,
    UNDIVIDED_BYTES_MAX,
    in_atomic_batches,
)
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory
from tests.peers.harness.backends import start_redis
from tests.runtime.redis.kit import connected, request, serving

EXAMPLES = {
    "SET {key} {value}": (
        *("MGET a b", "EXISTS a b", "TOUCH a b", "DEL a b", "UNLINK a b"),
        *("MSET a 7 b 8", "MSETNX a 7 b 8", "RENAME b a", "RENAMENX b a"),
    ),
    "RPUSH {key} {value}": (
        *("LMOVE b a LEFT LEFT", "RPOPLPUSH b a", "LMPOP 2 a b LEFT", "SORT b STORE a"),
        *("BLPOP a b 0.001", "BRPOP a b 0.001", "BLMPOP 0.001 2 a b LEFT COUNT 2"),
        *("BLMOVE b a LEFT LEFT 0.001", "BRPOPLPUSH b a 0.001"),
    ),
    "SADD {key} {value} 0": (
        *("SUNION a b", "SINTER a b", "SDIFF a b", "SINTERCARD 2 a b", "SMOVE b a 0"),
        *("SUNIONSTORE a a b", "SINTERSTORE a a b", "SDIFFSTORE a a b"),
    ),
    "ZADD {key} 1 {value} 2 0": (
        *("ZUNION 2 a b", "ZINTER 2 a b", "ZDIFF 2 a b", "ZINTERCARD 2 a b"),
        *("ZUNIONSTORE a 2 a b", "ZINTERSTORE a 2 a b", "ZDIFFSTORE a 2 a b"),
        *("ZRANGESTORE a b 0 -1", "ZMPOP 2 a b MIN", "BZMPOP 0.001 2 a b MIN"),
        *("BZPOPMIN a b 0.001", "BZPOPMAX a b 0.001"),
    ),
    "XADD {key} {value}-1 n {value}": ("XREAD STREAMS a b 0 0",),
    "HSET {key} n {value}": ("SORT_RO names BY nosort GET *->n",),
}
"""For each command that fills a key, the calls to try on the keys `a` and `b` of that type."""

WITHOUT_EXAMPLE = {
    **dict.fromkeys(
        ("EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"),
        "A script is a transaction. Its process needs real time, so test_scripting.py tries it.",
    ),
    "WATCH": "It has no result. A change during the call counts as one before it, or after it.",
    "SSUBSCRIBE": "Its names are channels.",
    "SUNSUBSCRIBE": "Its names are channels.",
}

SHAPES = [("ab", "ab"), ("b", "a"), ("a", "b"), ("b", "ab"), ("", "ab"), ("ab", "")]
"""The keys that exist before and after the other node's transaction."""


def test_each_command_that_may_name_several_keys_in_redis_has_an_example(tmp_path: Path) -> None:
    with Redis(port=start_redis(tmp_path), protocol=2) as redis:
        specifications = redis.command()
    with_several_keys = {
        name.upper()
        for name, it in specifications.items()
        if "movablekeys" in it["flags"] or it["first_key_pos"] != it["last_key_pos"]
    }
    tried = {call.split()[0] for calls in EXAMPLES.values() for call in calls}
    assert {name.partition("|")[0].lower() for name in COMMANDS} <= specifications.keys()
    assert tried | WITHOUT_EXAMPLE.keys() == with_several_keys & COMMANDS.keys()


class SlowNode(ValuesInMemory):
    """The values of `store` at a node without leases, which calls `before` ahead of each access.

    `before` returns by how many seconds the access is delayed.
    """

    def __init__(self, store: ValuesInMemory, before: Callable[[], float]) -> None:
        self.__dict__.update(store.__dict__)
        self._before = before

    def read_locally(self, key: bytes) -> Value | None:
        return None

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        async def after_delay(delay_s: float) -> None:
            await trio.sleep(delay_s)
            ValuesInMemory.change_soon(self, key, change, take, since=since, resolve=resolve)

        trio.lowlevel.spawn_system_task(after_delay, self._before())

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        await trio.sleep(self._before())
        return await super().change(key, change, since=since)

    async def fetch(self, key: bytes) -> VersionedAnswer[Value | None]:
        await trio.sleep(self._before())
        return await super().fetch(key)


async def refill(store: ValuesInMemory, fill: str, keys: str, first_value: int) -> None:
    """Replace `a` and `b` in one transaction, so that only `keys` exist."""
    client = RedisClient(store)
    fills = [fill.format(key=key, value=value) for value, key in enumerate(keys, first_value)]
    for call in ("MULTI", "DEL a b names", "RPUSH names a b", *fills):
        await client.ask(*call.split())
    assert b"-" not in [line[:1] for line in (await client.ask("EXEC")).split(b"\r\n")]


async def contents(store: ValuesInMemory) -> list[bytes]:
    """Return `a` and `b`, whatever their type is."""
    client = RedisClient(store)
    reads = ("GET {}", "LRANGE {} 0 -1", "SORT {}", "ZRANGE {} 0 -1 WITHSCORES", "XRANGE {} - +")
    return [await client.ask(*read.format(key).split()) for key in "ab" for read in reads]


async def race(
    fill: str, shape: tuple[str, str], call: str, access: int
) -> tuple[bool, tuple[bytes, list[bytes]]]:
    """Run the other transaction before this `access` of `call`; after the call if it has fewer.

    Return whether it has so many, and its reply with the contents in the end.
    """
    store, accesses, is_due = ValuesInMemory(), count(), trio.Event()
    await refill(store, fill, shape[0], 1)

    def before() -> float:
        if next(accesses) != access:
            return 0
        is_due.set()
        return UNDECIDED_S_MAX / 10

    async def interfere() -> None:
        await is_due.wait()
        await refill(store, fill, shape[1], 3)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(interfere)
        if access < 0:
            is_due.set()
            await trio.sleep(1)
        reply = await RedisClient(SlowNode(store, before)).ask(*call.split())
        has_raced = is_due.is_set()
        is_due.set()
    return has_raced, (reply, await contents(store))


@pytest.mark.parametrize(
    ("fill", "call"), [(fill, call) for fill, calls in EXAMPLES.items() for call in calls]
)
async def test_a_command_comes_wholly_before_or_after_a_transaction(
    fill: str, call: str, autojump_clock: trio.testing.MockClock
) -> None:
    for shape in SHAPES:
        in_sequence = [(await race(fill, shape, call, access))[1] for access in (-1, 1_000)]
        for access in count():
            has_raced, outcome = await race(fill, shape, call, access)
            assert outcome in in_sequence, (shape, access)
            if not has_raced:
                break


class Rewritten(SlowNode):
    """Before each access, another node raises both `a` and `b`, unless one of them is locked."""

    def __init__(self, padding_bytes: int) -> None:
        super().__init__(ValuesInMemory(), self._rewrite)
        self._numbers = count()
        self._padding = bytes(padding_bytes)

    def _rewrite(self) -> float:
        # Only a write intent begins with an array of three items.
        if not any(value.data.startswith(b"\x93\x10") for value in self.stored.values()):
            value = encode(Document(b"%08d" % next(self._numbers) + self._padding))
            for key in (b"\0a", b"\0b"):
                self._do(key, lambda present: (Value(*value), None))
        return 0


@pytest.mark.parametrize("padding_bytes", [0, VALUE_BYTES_MAX - 200])
async def test_constant_writes_fail_neither_mget_nor_del(padding_bytes: int) -> None:
    client = RedisClient(Rewritten(padding_bytes))
    first, second = await client.texts("MGET", "a", "b")
    assert first == second
    assert await client.ask("DEL", "a", "b", "missing") == b":2\r\n"


async def test_values_that_are_too_large_for_a_lock_are_read_and_deleted_in_batches() -> None:
    client = RedisClient(Rewritten(VALUE_BYTES_MAX - 24))
    assert len(await client.texts("MGET", "a", "b")) == 2
    assert await client.ask("DEL", "a", "b") == b":2\r\n"


async def test_a_reader_whose_locks_are_broken_reads_again(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def always_changed(*arguments: object) -> None:
        return None

    monkeypatch.setattr(point_in_time.BatchReader, "without_locks", always_changed)
    monkeypatch.setattr(point_in_time.BatchReader, "_have_settled", always_changed)
    monkeypatch.setattr(point_in_time, "LOCKED_CHECKS_MAX", 0)
    # Both keys are fetched, and then locked.
    store, delays_s = ValuesInMemory(), iter([0, 0, 0, 10 * UNDECIDED_S_MAX])
    writer = RedisClient(store)
    await writer.ask("MSET", "a", 1, "b", 1)

    async def write() -> None:
        await trio.sleep(1)
        assert await writer.ask("MSET", "a", 2, "b", 2) == b"+OK\r\n"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        reader = RedisClient(SlowNode(store, lambda: next(delays_s, 0)))
        assert await reader.texts("MGET", "a", "b") == ["2", "2"]


async def test_batches_have_a_limit_and_only_large_ones_are_halved_for_broken_locks() -> None:
    sizes: list[int] = []

    async def fail_at_first(batch: object) -> bool:
        assert isinstance(batch, list)
        sizes.append(len(batch))
        return len(sizes) not in (1, 4)

    await in_atomic_batches([b"key"] * (BATCH_KEYS_MAX + 2), fail_at_first, {})
    assert sizes == [BATCH_KEYS_MAX, BATCH_KEYS_MAX // 2, BATCH_KEYS_MAX // 2, 2, 2]


async def test_a_batch_of_few_but_large_values_is_divided_if_its_locks_are_broken() -> None:
    sizes = dict.fromkeys((b"a", b"b", b"c", b"d", b"e"), UNDIVIDED_BYTES_MAX // 2)
    batches: list[bytes] = []

    async def fail_at_first(batch: Sequence[bytes]) -> bool:
        batches.append(b"".join(batch))
        return len(batches) > 2

    await in_atomic_batches([*sizes], fail_at_first, sizes)
    assert batches == [b"abcde", b"ab", b"ab", b"cd", b"e"]


class BusyKeys(SlowNode):
    """Before each access, another node writes to the unlocked keys that `pick` returns.

    It gives them all the same new value. `locked` has the keys that were ever locked.
    """

    def __init__(self, pick: Callable[[], Sequence[str]], padding_bytes: int = 0) -> None:
        super().__init__(ValuesInMemory(), self._rewrite)
        self._pick = pick
        self._numbers = count()
        self._padding = bytes(padding_bytes)
        self.locked: set[str] = set()

    def is_locked(self, key: str) -> bool:
        return any(it.data.startswith(b"\x93\x10") for it in self.peek(b"\0" + key.encode()))

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        answer = super()._do(key, change, since)
        if key[0] == 0 and self.is_locked(name := key[1:].decode()):
            self.locked.add(name)
        return answer

    def _rewrite(self) -> float:
        value = encode(Document(b"%08d" % next(self._numbers) + self._padding))
        for key in self._pick():
            if not self.is_locked(key):
                self._do(b"\0" + key.encode(), lambda present: (Value(*value), None))
        return 0


@pytest.mark.parametrize(
    "call",
    [
        "MGET hot quiet missing",
        "EXISTS quiet hot missing",
        "TOUCH quiet missing hot",
        "SUNION missing hot quiet",
        "XREAD STREAMS missing hot 0 0",
    ],
)
async def test_a_reader_locks_only_the_keys_that_keep_changing(call: str) -> None:
    values = BusyKeys(lambda: ["hot"])
    client = RedisClient(values)
    await client.ask("SET", "quiet", 1)
    assert not (await client.ask(*call.split())).startswith(b"-TRYAGAIN")
    assert values.locked == {"hot"}


@pytest.mark.parametrize("renewal", ["EXPIRE {} 99", "GETEX {} EX 99"])
async def test_a_pipelined_renewal_of_a_missing_key_writes_nothing(renewal: str) -> None:
    values = BusyKeys(list)
    async with serving(values=values) as address, connected(address) as client:
        for key in "abc":
            await client.ask("SET", key, "1")
        calls = [renewal.format(key).split() for key in ("a", "b", "missing", "c")]
        await client.stream.send_all(b"".join(request(*call) for call in calls))
        await client.ask("PING")
    assert values.locked == {*"abc"}


async def test_a_reader_that_has_only_met_the_locks_of_other_readers_takes_none() -> None:
    store, accesses = BusyKeys(list), count()
    await RedisClient(store).ask("SET", "a", 1)

    def change_version() -> float:
        if next(accesses) <= 3 * CHECKS_MAX:  # Each round fetches `a`, and checks both keys.
            store._do(b"\0a", lambda present: (Value(*present), None))
        return 0

    store._before = change_version
    assert await RedisClient(store).ask("EXISTS", "a", "b") == b":1\r\n"
    assert next(accesses) > 3 * CHECKS_MAX + 1
    assert not store.locked


async def test_a_key_that_changes_while_a_reader_holds_locks_is_locked_too() -> None:
    values = BusyKeys(lambda: ["hot", "late"] if values.locked else ["hot"])
    _, late = await RedisClient(values).texts("MGET", "hot", "late")
    assert late.isdigit()
    assert values.locked == {"hot", "late"}


async def test_a_reader_gets_its_turn_if_each_check_finds_another_key_changed() -> None:
    keys = [f"key-{number}" for number in range(5 * LOCKED_CHECKS_MAX)]
    values = BusyKeys(lambda: [key for key in keys if key not in values.locked][:1])
    assert await RedisClient(values).ask("EXISTS", *keys) == b":%d\r\n" % (LOCKED_CHECKS_MAX + 1)


@pytest.mark.parametrize("call", ["DEL", "DEL missing", "UNLINK", "EXISTS"])
@pytest.mark.parametrize("is_beyond_limit", [False, True])
async def test_large_values_are_locked_only_up_to_a_limit_in_bytes(
    call: str, is_beyond_limit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(BusyKeys, "room_bytes", 4 * BATCH_BYTES_MAX)
    keys = [f"key-{number}" for number in range(BATCH_BYTES_MAX // 1_000_000 + is_beyond_limit)]
    values = BusyKeys(lambda: keys if call == "EXISTS" else [], 1_000_000)
    client = RedisClient(values)
    for key in keys:
        await client.ask("SET", key, bytes(1_000_000))
    assert await client.ask(*call.split(), *keys) == b":%d\r\n" % len(keys)
    sharing_a_batch = {keys[0]} if "missing" in call else set()
    assert values.locked == (sharing_a_batch if is_beyond_limit else {*keys})


@pytest.mark.parametrize(
    "call",
    [
        "XREAD BLOCK 0 STREAMS a b $ $",
        "BLPOP a b 0",
        "BZPOPMIN a b 0",
        "BLMPOP 0 2 a b LEFT",
        "BLMOVE b a LEFT LEFT 0",
    ],
)
async def test_a_blocked_client_locks_nothing_however_often_it_is_woken(
    call: str, autojump_clock: trio.testing.MockClock
) -> None:
    busy_keys: list[str] = []
    values = BusyKeys(lambda: busy_keys)
    with trio.move_on_after(60) as waiting:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(RedisClient(values).ask, *call.split())
            await trio.sleep(0.5)
            busy_keys.append("b")  # A string is of no use to the client, which goes on waiting.
            accesses = count()

            def before() -> float:
                values._rewrite()
                next(accesses)
                return 0.1

            values._before = before
    assert waiting.cancelled_caught
    assert next(accesses) > 50
    assert not values.locked


async def test_xread_of_one_stream_twice_follows_each_id() -> None:
    client = RedisClient()
    for entry_id in ("1-1", "2-1"):
        await client.ask("XADD", "a", entry_id, "n", "v")
    texts = await client.texts("XREAD", "COUNT", 1, "STREAMS", "a", "a", "0", "1-1")
    assert texts == ["a", "1-1", "n", "v", "a", "2-1", "n", "v"]


async def test_a_del_with_a_key_that_is_too_long_deletes_nothing() -> None:
    client = RedisClient()
    await client.ask("SET", "a", 1)
    assert (await client.ask("DEL", "a", "k" * 480)).startswith(b"-ERR a key may have")
    assert await client.ask("EXISTS", "a") == b":1\r\n"


async def test_a_union_is_read_again_if_the_parts_of_its_moment_are_gone(
    autojump_clock: trio.testing.MockClock,
) -> None:
    old, new = ([b"%b %0200d" % (age, n) for n in range(400)] for age in (b"old", b"new"))
    store, delays_s = ValuesInMemory(), iter([0, 0, 0, 0])  # Two keys are read, and checked.
    writer = RedisClient(store)
    await writer.ask("SADD", "a", *old)

    async def replace() -> None:
        await trio.sleep(0.5)
        await writer.ask("DEL", "a")
        await writer.ask("SADD", "a", *new)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(replace)
        reader = RedisClient(SlowNode(store, lambda: next(delays_s, 1)))
        assert sorted(await reader.texts("SUNION", "a", "b")) == [it.decode() for it in new]


@pytest.mark.parametrize("fill", ["RPUSH b {0:0200}", "ZADD b {0} {0:0200}"])
async def test_a_long_queue_behind_an_empty_one_is_emptied_in_order(fill: str) -> None:
    client, numbers = RedisClient(), range(5 * PREVIEWED_MAX)
    for number in numbers:
        await client.ask(*fill.format(number).split())
    pop = "BLPOP" if fill.startswith("RPUSH") else "BZPOPMIN"
    assert [int((await client.texts(pop, "a", "b", 1))[1]) for _ in numbers] == [*numbers]
    assert await client.ask("EXISTS", "b") == b":0\r\n"


@pytest.mark.parametrize("reads", ["GET a,GET b", "GET a,GET b,GET c", "GETEX a EX 99,GET b,GET c"])
async def test_a_pipelined_read_sees_no_earlier_state_than_the_one_before_it(reads: str) -> None:
    calls = [call.split() for call in reads.split(",")]
    for slow_access in range(4 * len(calls)):
        store, accesses = ValuesInMemory(), count()

        def write(text: bytes, store: ValuesInMemory = store) -> None:
            for key in (b"\0a", b"\0b", b"\0c"):
                store._do(key, lambda present: (encode(Document(text)), None))

        async def write_later(write: Callable[[bytes], None] = write) -> None:
            await trio.sleep(0.01)
            write(b"2")

        def before(accesses: count = accesses, slow_access: int = slow_access) -> float:
            if next(accesses) != slow_access:
                return 0
            trio.lowlevel.spawn_system_task(write_later)
            return 0.03

        write(b"1")
        async with serving(values=SlowNode(store, before)) as address, connected(address) as client:
            await client.stream.send_all(b"".join(request(*call) for call in calls))
            seen = (await client.ask("PING")).split()[1::2]
        assert len(seen) == len(calls)
        assert seen == sorted(seen), slow_access


async def test_a_woken_xread_returns_no_entry_while_an_earlier_one_of_its_first_key_waits(
    autojump_clock: trio.testing.MockClock,
) -> None:
    store = ValuesInMemory()
    writer = RedisClient(store)

    async def add(after_s: float) -> None:
        await trio.sleep(after_s)
        for key in "ab":
            await writer.ask("XADD", key, "1-1", "n", "1")

    for half_seconds in range(1, 20, 2):
        await writer.ask("DEL", "a", "b")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(add, half_seconds / 2)
            reader = RedisClient(SlowNode(store, lambda: 1))
            reply = await reader.ask("XREAD", "BLOCK", 0, "STREAMS", "a", "b", 0, 0)
        assert array([bulk(b"a"), b""]) in reply, half_seconds
