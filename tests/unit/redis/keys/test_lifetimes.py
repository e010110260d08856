"""A key lives for as long as was confirmed, and its parts for as long as the key."""

from collections.abc import Callable

import pytest
import trio
import trio.testing

from meshlb.redis.keys.part_keys import DATABASES
from meshlb.redis.keys.sweeper import Sweeper
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesWithClock

DAY_S = 24 * 3_600
LARGE = "x" * 20_000
RENEW = f"redis.call('EXPIRE', KEYS[1], {DAY_S})"

RENEWALS = {
    "EXPIRE": [["EXPIRE", "k", DAY_S]],
    "EXPIRE XX": [["EXPIRE", "k", DAY_S, "XX"]],
    "EXPIRE GT": [["EXPIRE", "k", DAY_S, "GT"]],
    "PEXPIRE": [["PEXPIRE", "k", DAY_S * 1_000]],
    "a transaction": [["MULTI"], ["EXPIRE", "k", DAY_S], ["EXEC"]],
    "a transaction on two keys": [["MULTI"], ["EXPIRE", "k", DAY_S], ["INCR", "n"], ["EXEC"]],
    "a transaction with WATCH": [["WATCH", "k"], ["MULTI"], ["EXPIRE", "k", DAY_S], ["EXEC"]],
    "a script": [["EVAL", RENEW, 1, "k"]],
    "a script on two keys": [["EVAL", f"{RENEW} redis.call('INCR', KEYS[2])", 2, "k", "n"]],
}
STRING_RENEWALS = {
    "GETEX EX": [["GETEX", "k", "EX", DAY_S]],
    "GETEX PX": [["GETEX", "k", "PX", DAY_S * 1_000]],
    "SET of the same value": [["SET", "k", "session", "EX", DAY_S]],
    "SETEX of the same value": [["SETEX", "k", DAY_S, "session"]],
    "PSETEX of the same value": [["PSETEX", "k", DAY_S * 1_000, "session"]],
}
LARGE_KEYS = {
    "hash": (["HSET", "k", LARGE], ["HGETALL", "k"]),
    "set": (["SADD", "k"], ["SCARD", "k"]),
    "list": (["RPUSH", "k"], ["LRANGE", "k", 0, -1]),
    "stream": (["XADD", "k", "*", "a"], ["XRANGE", "k", "-", "+"]),
}


async def sweep_twice(values: ValuesWithClock) -> None:
    sweeper = Sweeper(values)
    await sweeper.sweep()
    await sweeper.sweep()


def part_count(values: ValuesWithClock) -> int:
    return sum(DATABASES <= key[0] < 255 for key in values.stored)


@pytest.mark.parametrize("renewal", RENEWALS | STRING_RENEWALS)
async def test_a_renewal_after_a_second_moves_the_expiry_by_that_second(renewal: str) -> None:
    values = ValuesWithClock()
    client = RedisClient(values)
    await client.ask("SET", "k", "session", "EX", DAY_S)
    values.now_s += 1
    for words in (RENEWALS | STRING_RENEWALS)[renewal]:
        await client.ask(*words)
    assert await client.ask("PTTL", "k") == b":%d\r\n" % (DAY_S * 1_000)
    values.now_s += DAY_S - 1
    assert await client.texts("GET", "k") == ["session"]
    values.now_s += 1
    assert await client.ask("EXISTS", "k") == b":0\r\n"


@pytest.mark.parametrize("kind", LARGE_KEYS)
@pytest.mark.parametrize("renewal", ["EXPIRE", "a transaction on two keys", "a script"])
async def test_the_parts_of_a_key_last_until_its_renewed_expiry(kind: str, renewal: str) -> None:
    values = ValuesWithClock()
    client = RedisClient(values)
    fill, read = LARGE_KEYS[kind]
    for number in range(4):
        await client.ask(*fill, f"{number}{LARGE}")
    content = await client.ask(*read)
    for pause_s in (1, DAY_S - 1, DAY_S - 1):
        for words in RENEWALS[renewal]:
            await client.ask(*words)
        values.now_s += pause_s
        await sweep_twice(values)
        assert await RedisClient(values).ask(*read) == content

    values.now_s += 1
    assert part_count(values)
    await sweep_twice(values)
    assert not part_count(values)


@pytest.mark.parametrize(
    ("command", "chunks_left"),
    [
        (["XTRIM", "k", "MAXLEN", 0], 0),
        (["XTRIM", "k", "MINID", "~", 4], 1),  # The tail has become that chunk.
        (["XADD", "k", "MAXLEN", 1, 9, "a", "small"], 0),
        (["XDEL", "k", 1, 2, 3], 1),
        (["DEL", "k"], 0),
        (["PEXPIRE", "k", 0], 0),
        (["FLUSHDB"], 0),
        (["SET", "k", "new"], 0),
        (["RENAME", "small", "k"], 0),
        (["RENAME", "k", "other"], 4),
        (["EVAL", "redis.call('DEL', KEYS[1], KEYS[2])", 2, "k", "small"], 0),
    ],
    ids=str,
)
async def test_chunks_go_with_their_entries_without_a_sweep(
    command: list[str | int], chunks_left: int
) -> None:
    values = ValuesWithClock()
    client = RedisClient(values)
    await client.ask("SET", "small", 1)
    for number in range(1, 5):
        await client.ask("XADD", "k", number, "a", LARGE)
    assert part_count(values) == 3
    await client.ask(*command)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert part_count(values) == chunks_left


class ValuesThatHoldUp(ValuesWithClock):
    """The next change waits for five seconds, after which the date is `step_s` later."""

    is_holding = False
    step_s = 5

    def change_soon(self, key: bytes, *arguments, **options) -> None:
        submit = super().change_soon
        if self.is_holding:
            self.is_holding = False
            trio.lowlevel.spawn_system_task(self._hold, lambda: submit(key, *arguments, **options))
        else:
            submit(key, *arguments, **options)

    async def _hold(self, submit: Callable[[], None]) -> None:
        await trio.sleep(5)
        self.now_s += self.step_s
        submit()


async def test_a_renewal_that_was_held_up_counts_from_when_it_is_made(autojump_clock) -> None:
    values = ValuesThatHoldUp()
    client = RedisClient(values)
    await client.ask("SET", "k", "session", "EX", 60)
    values.is_holding = True
    await client.ask("EXPIRE", "k", 60)
    assert await client.ask("TTL", "k") == b":60\r\n"


async def test_a_step_of_the_date_does_not_count_as_time_that_a_renewal_has_waited(
    autojump_clock,
) -> None:
    values = ValuesThatHoldUp()
    client = RedisClient(values)
    await client.ask("SET", "k", "session", "EX", DAY_S)
    began_at_s = values.now_s
    values.is_holding = True
    values.step_s = 3_600
    await client.ask("EXPIRE", "k", DAY_S)
    assert await client.ask("EXPIRETIME", "k") == b":%d\r\n" % (began_at_s + 5 + DAY_S)
