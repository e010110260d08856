"""Commits of many values, beside each other."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import trio

from meshlb.core.consensus.value import (
    DECISION_PREFIX,
    VALUE_BYTES_MAX,
    Ballot,
    Change,
    Resolve,
    Value,
)
from meshlb.errors import NoMajorityError, ValuesError
from meshlb.redis.keys.keyspace import KEYS_PER_PAGE
from meshlb.redis.protocol.resp import bulk
from meshlb.redis.reply_budget import ReplyAccount, ReplyBudget
from meshlb.redis.transactions import multi_key_commit as commits
from meshlb.redis.transactions.multi_key_commit import RENEW_EVERY_S, UNDECIDED_S_MAX, Commits
from meshlb.redis.transactions.snapshot import TransactionSnapshot
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

VALUE = Value(b"x")


class Counting(ValuesInMemory):
    """Knows how many questions were open at the same time."""

    open = most = 0

    def change_soon[T](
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
        snapshot = TransactionSnapshot(shared, ReplyAccount(ReplyBudget()))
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


class SlowParts(ValuesInMemory):
    """Takes a second for each change of a key that begins with `part`."""

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        change_now = super().change_soon

        async def change_later() -> None:
            await trio.sleep(1 if key.startswith(b"part") else 0)
            change_now(key, change, take, since=since, resolve=resolve)

        trio.lowlevel.spawn_system_task(change_later)


@pytest.mark.parametrize(
    ("renewals_max", "is_committed"), [(commits.RENEWALS_MAX, True), (1, False)]
)
async def test_a_waiting_node_aborts_a_commit_with_many_parts_only_after_its_last_renewal(
    renewals_max: int, is_committed: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock
) -> None:
    monkeypatch.setattr(commits, "RENEWALS_MAX", renewals_max)
    autojump_clock.autojump_threshold = 0.001  # Changes take a callback, which must come first.
    monkeypatch.setattr(commits, "PAUSE_S_MAX", 0.5)
    values = SlowParts()
    snapshot = TransactionSnapshot(Commits(values), ReplyAccount(ReplyBudget()))
    await snapshot.change(b"k", lambda present: (VALUE, None))
    part_count = 8 * commits.PARTS_PER_BATCH
    for number in range(part_count):
        snapshot.add_part(b"part %d" % number, VALUE)

    async def read_at_another_node() -> None:
        await trio.sleep(0.5)
        assert (await Commits(values).fetch(b"k")).answer == (VALUE if is_committed else None)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_at_another_node)
        assert await snapshot.commit() == is_committed
    await trio.sleep(60)
    assert sum(key.startswith(b"part") for key in values.stored) == (
        part_count if is_committed else 0
    )


class Refusing(ValuesInMemory):
    """Refuses all changes while it has a `refusal`, and has a hook before each decision."""

    refusal: ValuesError | None = None
    before_decision: Callable[[], object] | None = None

    def _do[T](self, key: bytes, change: Change[T], since: Ballot | None = None) -> T:
        if self.refusal is not None:
            raise self.refusal
        return super()._do(key, change, since)

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        if key.startswith(DECISION_PREFIX) and self.before_decision is not None:
            self.before_decision()
            await trio.sleep(0.1)
        return await super().change(key, change, since=since)


REFUSALS = [ValuesError("BUSY", "too many commands are waiting"), NoMajorityError("no majority")]


async def locked_snapshot(values: Refusing) -> TransactionSnapshot:
    """Return a transaction that has locked and changed `a` and `b`, on a node that reads `a`."""
    node = Commits(values)
    values.before_decision = lambda: node.change_soon(b"a", lambda old: (old, None), lambda _: None)
    snapshot = TransactionSnapshot(node, ReplyAccount(ReplyBudget()))
    await snapshot.lock_and_read([b"a", b"b"])
    for key in (b"a", b"b"):
        await snapshot.change(key, lambda present: (VALUE, None))
    return snapshot


async def values_at_another_node(values: Refusing) -> list[Value | None]:
    values.before_decision = None
    node = Commits(values)
    return [(await node.fetch(key)).answer for key in (b"a", b"b")]


@pytest.mark.parametrize("refusal", REFUSALS, ids=lambda error: error.code)
async def test_nothing_is_committed_after_the_renewal_of_locks_was_refused(
    refusal: ValuesError, autojump_clock
) -> None:
    values = Refusing()
    snapshot = await locked_snapshot(values)
    values.refusal = refusal
    await trio.sleep(1.5 * RENEW_EVERY_S)
    values.refusal = None
    is_committed = await snapshot.commit()
    assert (is_committed, await values_at_another_node(values)) == (False, [None, None])


@pytest.mark.parametrize("refusal", REFUSALS, ids=lambda error: error.code)
@pytest.mark.parametrize("renewed_count", [0, 1])
async def test_nothing_is_committed_after_a_renewal_among_parts_was_refused(
    refusal: ValuesError, renewed_count: int, autojump_clock
) -> None:
    values, written = Refusing(), []
    snapshot = await locked_snapshot(values)
    for number in range(2 * commits.PARTS_PER_BATCH):
        snapshot.add_part(b"part %d" % number, VALUE)

    def refuse_after_the_intents(key: bytes) -> None:
        written.append(key)
        if len(written) == 2 + renewed_count:
            values.refusal = refusal

    values.on_stored.subscribe(refuse_after_the_intents)
    with pytest.raises(ValuesError):
        await snapshot.commit()
    await trio.sleep(RENEW_EVERY_S)
    values.refusal = None
    assert await values_at_another_node(values) == [None, None]


class WithLowLimit(ValuesInMemory):
    """Applies `max_value` as a node does."""

    value_bytes_max = 1_000

    def change_soon[T](
        self, key: bytes, change: Change[T], take: Callable[[T | Exception], None], **options: Any
    ) -> None:
        def limited(current: Value | None) -> tuple[Value | None, T]:
            value, answer = change(current)
            if value is not None and commits.client_value_bytes(value) > self.value_bytes_max:
                raise ValuesError("ERR", "the value is too large")
            return value, answer

        super().change_soon(key, limited, take, **options)


async def test_a_value_of_over_half_of_max_value_can_be_locked_and_stay_locked() -> None:
    values = Commits(WithLowLimit())
    large = Value(bytes(700))
    await values.change(b"key", lambda current: (large, None))
    locked = await values.lock_and_read(bytes(16), [b"key"])
    assert locked[b"key"].answer == large
    assert await values.renew_locks(bytes(16), [b"key"]) is not None


@pytest.mark.parametrize(
    ("decision", "listed"), [(None, b"old"), (b"called off", b"old"), (b"done", b"new")]
)
async def test_only_keys_with_a_value_are_listed_after_a_commit_was_abandoned(
    decision: bytes | None, listed: bytes
) -> None:
    values = ValuesInMemory()
    commit_id = bytes(16)
    expired = Value(b"x", 1)
    changes = {b"new": (None, VALUE), b"old": (VALUE, None), b"expired": (expired, expired)}
    changes |= {b"locked:%d" % number: (None, None) for number in range(KEYS_PER_PAGE * 2)}
    for key, (before, after) in changes.items():
        intent = commits._pack_intent(commits._WriteIntent(commit_id, before, after))
        await values.change(b"\0" + key, partial(commits._put, intent))
    if decision is not None:
        await values.change(DECISION_PREFIX + commit_id, partial(commits._put, Value(decision)))

    client = RedisClient(values)
    assert await client.ask("KEYS", "*") == b"*1\r\n" + bulk(listed)
    assert await client.ask("SCAN", 0) == b"*2\r\n" + bulk(b"0") + b"*1\r\n" + bulk(listed)
    assert await client.ask("DBSIZE") == b":1\r\n"
    if decision is None:
        assert DECISION_PREFIX + commit_id not in values.stored, "a listing has aborted the commit"


async def test_large_values_are_checked_a_few_at_a_time() -> None:
    values = Counting()
    client = RedisClient(values)
    keys = [f"page{number}" for number in range(40)]
    for key in keys:
        await client.ask("SET", key, bytes(1_000_000))
    assert await client.ask("EXISTS", *keys) == b":40\r\n"
    assert 1 < values.most <= commits.READ_BYTES_MAX // 1_000_000
