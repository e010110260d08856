"""Which parts of large keys are removed, and when; protocol/spec/values.md, "Large keys"."""

from collections.abc import Callable
from functools import partial

import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import Ballot, Change, Standing, Value
from meshlb.redis.keys import attempts, sweeper
from meshlb.redis.keys.part_keys import DATABASES
from meshlb.redis.keys.sweeper import Sweeper
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory, ValuesWithClock

ALONE = Standing(epoch=1, is_final=False, has_all_voters=False, is_isolated=True)
MINORITY_OF_TWO = ALONE._replace(is_isolated=False)
MAJORITY = MINORITY_OF_TWO._replace(is_final=True)
LARGE = "x" * 20_000


def parts_in(values: ValuesInMemory) -> set[bytes]:
    return {key for key in values.stored if key[0] >= DATABASES}


async def drop(values: ValuesInMemory, *keys: bytes) -> None:
    """Remove stored values behind the keyspace's back, as an expiry or an older release does."""
    for key in keys:
        await values.change(key, lambda current: (None, None))


async def sweep_twice(client: RedisClient) -> None:
    for _ in range(2):
        await client.keyspace._parts.sweeper.sweep()


async def test_a_sweep_writes_no_key() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SADD", "s", *range(5_000))
    before = await values.fetch(b"\0s")
    await sweep_twice(client)
    assert await values.fetch(b"\0s") == before


async def test_while_a_voter_is_absent_a_sweep_removes_only_what_that_cannot_need() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    await client.ask("SADD", "seen in use", *range(5_000))
    await sweep_twice(client)
    seen = parts_in(values)
    await client.ask("SADD", "never seen", *range(5_000))
    never_seen = parts_in(values) - seen
    values.standing = MAJORITY
    await client.ask("SADD", "made since", *range(5_000))
    await drop(values, b"\0seen in use", b"\0never seen", b"\0made since")
    await sweep_twice(client)
    assert parts_in(values) == never_seen


async def test_a_minority_soon_removes_the_parts_that_a_peer_has_replaced(autojump_clock) -> None:
    values = ValuesInMemory()
    values.standing = MINORITY_OF_TWO
    client = RedisClient(values)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.keyspace.run)
        await client.ask("SADD", "s", *range(5_000))
        await RedisClient(values).ask("DEL", "s")
        await trio.sleep(1.5 * sweeper.MINORITY_SWEEP_INTERVAL_S)
        assert parts_in(values)
        await trio.sleep(sweeper.MINORITY_SWEEP_INTERVAL_S)
        assert not parts_in(values)
        nursery.cancel_scope.cancel()


async def test_a_damaged_value_does_not_stop_the_sweep() -> None:
    values = ValuesInMemory()
    for key in "abcd":
        await RedisClient(values).ask("SADD", key, *range(5_000))
    each = len(parts_in(values)) // 4
    await drop(values, b"\0a", b"\0c", b"\0d")
    values.stored[b"\0b"] = Value(b"\xc1")
    await sweep_twice(RedisClient(values))
    assert len(parts_in(values)) == each


async def test_flushall_in_a_minority_leaves_the_chunks_that_the_majority_may_need() -> None:
    values = ValuesInMemory()
    client = RedisClient(values)
    for _ in range(3):
        await client.ask("XADD", "s", "*", "a", LARGE)
    before = parts_in(values)
    values.standing = ALONE
    await client.ask("FLUSHALL")
    await trio.testing.wait_all_tasks_blocked()
    assert values.stored.keys() == before != set()


class LateWinner(ValuesInMemory):
    """A change is computed again on `rival`, and then its first proposal turns out to have won."""

    rival: Value | None = None

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if key != b"\0l" or self.rival is None:
            return super()._do(key, change, since)
        proposal = change(self._live(key))
        change(self.rival)
        self.rival = None
        return super()._do(key, lambda current: proposal)


async def test_no_part_is_removed_for_a_proposal_that_has_not_won() -> None:
    values = LateWinner()
    client = RedisClient(values)
    items = [f"{number:01000}" for number in range(100)]
    await client.ask("RPUSH", "l", *items)
    other = values.copy()
    await RedisClient(other).ask("RPUSH", "l", *["x"] * 200)
    values.rival = other.stored[b"\0l"]  # There, the trim drops all parts.
    assert await client.ask("LTRIM", "l", -100, -1) == b"+OK\r\n"
    await trio.testing.wait_all_tasks_blocked()
    assert await RedisClient(values).texts("LRANGE", "l", 0, -1) == items


class Suspended(ValuesWithClock):
    """The node stands still after it has stored its first parts, and others sweep them."""

    was_suspended = False

    def change_soon(self, key: bytes, *arguments, **options) -> None:
        submit = partial(super().change_soon, key, *arguments, **options)
        if key == b"\0s" and parts_in(self) and not self.was_suspended:
            self.was_suspended = True
            trio.lowlevel.spawn_system_task(self._submit_late, submit)
        else:
            submit()

    async def _submit_late(self, submit: Callable[[], None]) -> None:
        self.now_s += 2 * int(sweeper.SWEEP_INTERVAL_S)
        other_node = Sweeper(self)
        await other_node.sweep()
        await other_node.sweep()
        submit()


async def test_a_change_that_was_held_up_for_two_sweeps_stores_its_parts_again() -> None:
    assert attempts.NEW_PARTS_LIFETIME_MS < sweeper.SWEEP_INTERVAL_S * 1_000
    values = Suspended()
    await RedisClient(values).ask("SADD", "s", *range(5_000))
    assert values.was_suspended
    assert len(await RedisClient(values).texts("SMEMBERS", "s")) == 5_000


@pytest.mark.parametrize(
    "command",
    [
        ["DEL", "k"],
        ["UNLINK", "k"],
        ["PEXPIRE", "k", "0"],
        ["FLUSHDB"],
        ["SET", "k", "new"],
        ["MSET", "k", "new", "other", "new"],
        ["RENAME", "small", "k"],
        ["SUNIONSTORE", "k", "small"],
        ["ZUNIONSTORE", "k", "1", "small"],
        ["SORT", "small", "STORE", "k"],
        ["EVAL", "return redis.call('DEL', KEYS[1])", "1", "k"],
        ["EVAL", "return redis.call('SET', KEYS[1], KEYS[2])", "2", "k", "other"],
    ],
    ids=lambda command: " ".join(command)[:30],
)
async def test_a_key_whose_parts_are_lost_can_be_deleted_or_overwritten(command: list[str]) -> None:
    for fill in (["HSET", "k", LARGE], ["SADD", "k"], ["RPUSH", "k"], ["XADD", "k", "*", "a"]):
        values = ValuesInMemory()
        for number in range(4):
            await RedisClient(values).ask(*fill, f"{number}{LARGE}")
        assert parts_in(values)
        await drop(values, *parts_in(values))
        client = RedisClient(values)
        await client.ask("SADD", "small", 1)
        assert not (await client.ask(*command)).startswith(b"-")
        document = await client.keyspace.read(b"k", with_parts=True)
        assert document is None or len(values.stored[b"\0k"].data) < 100
