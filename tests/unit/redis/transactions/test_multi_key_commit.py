"""Commits of many values, beside each other."""

from collections.abc import Callable

import pytest
import trio

from meshlb.core.consensus.value import VALUE_BYTES_MAX, Ballot, Change, Resolve, T, Value
from meshlb.redis.transactions import multi_key_commit as commits
from meshlb.redis.transactions.multi_key_commit import UNDECIDED_S_MAX, Commits
from meshlb.redis.transactions.snapshot import TransactionSnapshot
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

VALUE = Value(b"x")


class Counting(ValuesInMemory):
    """Knows how many questions were open at the same time."""

    open = most = 0

    def change_soon(
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        self.open += 1
        self.most = max(self.most, self.open)

        def take_one(answer: T | Exception) -> None:
            self.open -= 1
            take(answer)

        super().change_soon(key, change, take_one, since=since, resolve=resolve)


async def test_many_commits_leave_others_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commits, "IN_FLIGHT_MAX", 100)
    values = Counting()
    shared = Commits(values)
    names = [[b"%d:%d" % (number, each) for each in range(200)] for number in range(20)]

    async def write(keys: list[bytes]) -> None:
        snapshot = TransactionSnapshot(shared)
        for key in keys:
            await snapshot.change(key, lambda present: (VALUE, None))
        assert await snapshot.commit()

    async with trio.open_nursery() as nursery:
        for keys in names:
            nursery.start_soon(write, keys)
    assert all(key in values.stored for keys in names for key in keys)
    assert 50 <= values.most <= 100 + 2 * len(names)


async def test_a_transaction_is_refused_if_old_and_new_value_do_not_fit_together() -> None:
    client, half = RedisClient(), VALUE_BYTES_MAX // 2
    await client.ask("SET", "a", b"1" * half)
    assert b"may together have at most" in await client.ask("MSET", "a", b"2" * half, "b", 2)
    assert await client.ask("EXISTS", "b") == b":0\r\n"


async def test_a_reader_waits_for_a_claim_until_it_counts_as_abandoned(autojump_clock) -> None:
    values = ValuesInMemory()
    await Commits(values).lock_and_read(bytes(16), [b"k"])
    reader = Commits(values)
    with trio.move_on_after(UNDECIDED_S_MAX / 2) as early:
        await reader.fetch(b"k")
    assert early.cancelled_caught
    with trio.fail_after(UNDECIDED_S_MAX):
        assert (await reader.fetch(b"k")).answer is None
