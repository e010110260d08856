"""Scripts that move thousands of jobs: the work that they cause, and clients that leave."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from meshlb.core.consensus.value import IS_CLIENT_WAITING, Ballot, Change, Resolve, Value
from meshlb.errors import StoreFullError, ValuesError
from meshlb.redis.commands import scripting
from meshlb.redis.keys import attempts
from meshlb.redis.keys.changes import Clock
from meshlb.redis.keys.part_keys import PART_KEY_PREFIX
from meshlb.redis.scripts import runner
from meshlb.redis.scripts.limits import CALLS_MAX
from meshlb.redis.transactions.multi_key_commit import Commits
from tests.fakes.job_queues import MOVE_DUE_JOBS, TAKE_DUE_JOBS, jobs
from tests.fakes.redis_client import RedisClient
from tests.fakes.values import ValuesInMemory

MOVE = ("EVAL", MOVE_DUE_JOBS, 3, "later", "queue", "notify", 10)
TAKE = ("EVAL", TAKE_DUE_JOBS, 1, "later", 10)


class CheckedValues(ValuesInMemory):
    """Values that refuse the writes of a client that has left, as a node does, and count parts."""

    part_writes = 0
    part_writes_max = 1_000_000

    def _checked[T](self, key: bytes, change: Change[T]) -> Change[T]:
        is_waiting = IS_CLIENT_WAITING.get()

        def checked(current: Value | None) -> tuple[Value | None, T]:
            new_value, answer = change(current)
            if new_value is not current and is_waiting is not None and not is_waiting():
                raise ValuesError("TRYAGAIN", "the client has left")
            if new_value and key.startswith(PART_KEY_PREFIX) and current is None:
                self.part_writes += 1
                if self.part_writes > self.part_writes_max:
                    raise StoreFullError
            return new_value, answer

        return checked

    def change_soon[T](
        self,
        key: bytes,
        change: Change[T],
        take: Callable[[T | Exception], None],
        *,
        since: Ballot | None = None,
        resolve: Resolve | None = None,
    ) -> None:
        super().change_soon(key, self._checked(key, change), take, since=since, resolve=resolve)

    async def change[T](self, key: bytes, change: Change[T], *, since: Ballot | None = None) -> T:
        return await super().change(key, self._checked(key, change), since=since)


async def schedule(client: RedisClient, due: list[str]) -> None:
    await client.ask("ZADD", "later", 11, "tomorrow", *(word for job in due for word in (9, job)))


async def test_a_backlog_is_moved_in_two_runs_and_leaves_no_parts_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values, due = CheckedValues(), jobs(6_000)
    client = RedisClient(values)
    await schedule(client, due)
    runs = Mock(wraps=runner.run)
    monkeypatch.setattr(scripting, "run", runs)
    assert await client.texts(*MOVE, -1) == due
    assert runs.call_count == 2, "the first run only has the schedule sorted"

    reader = RedisClient(values)
    assert await reader.texts("LRANGE", "queue", 0, -1) == due
    assert await reader.texts("ZRANGE", "later", 0, -1) == ["tomorrow"]
    await reader.ask("DEL", "later", "queue", "notify")
    await trio.testing.wait_all_tasks_blocked(0.1)
    assert not values.stored


async def test_too_many_jobs_are_refused_before_they_are_moved_and_drain_in_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client, due = RedisClient(), jobs(CALLS_MAX, 16)
    await schedule(client, due)
    planned = Mock(wraps=scripting._plan_redis_call)
    with monkeypatch.context() as patched:
        patched.setattr(scripting, "_plan_redis_call", planned)
        assert b"too many commands" in await client.ask(*MOVE, -1)
    assert {call.args[0][0] for call in planned.call_args_list} == {b"ZRANGEBYSCORE"}
    assert await client.texts(*MOVE, 1_000) == due[:1_000]


@pytest.mark.parametrize("last_added", [0, 700, 1_320])
@pytest.mark.parametrize("batch", [300, 1_000])
async def test_batches_drain_a_schedule_whatever_bulk_writes_have_left_in_its_own_value(
    last_added: int, batch: int
) -> None:
    client, due = RedisClient(), jobs(3_000)
    await schedule(client, due[last_added:])
    await schedule(client, due[:last_added])
    for start in range(0, len(due), batch):
        assert await client.texts(*MOVE, batch) == due[start : start + batch]
    assert await client.texts("LPOP", "queue", 30) == due[:30]


async def test_parts_are_removed_again_if_the_store_is_full_before_the_commit() -> None:
    values = CheckedValues()
    client = RedisClient(values)
    await schedule(client, jobs(2_000))
    before = dict(values.stored)
    values.part_writes_max = values.part_writes + 140
    assert (await client.ask(*MOVE, -1)).startswith(b"-OOM")
    await trio.testing.wait_all_tasks_blocked(0.1)
    assert values.stored == before


@pytest.mark.parametrize("command", [(*MOVE, -1), TAKE], ids=["several keys", "one key"])
@pytest.mark.parametrize("is_in_multi", [False, True])
@pytest.mark.parametrize(
    ("leaves", "left"), [("before", 501), ("during", 1), ("during, and writes elsewhere", 502)]
)
async def test_a_script_takes_effect_without_its_client_if_it_has_begun_and_its_keys_are_unchanged(
    command: tuple[str | int, ...],
    is_in_multi: bool,
    leaves: str,
    left: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = CheckedValues()
    client = RedisClient(values)
    await schedule(client, jobs(500))
    changed = values.copy()
    await RedisClient(changed).ask("ZADD", "later", 9, "newer")
    has_left = leaves == "before"
    plan = scripting._plan_redis_call

    def leave_and_plan(request: list[bytes], clock_ms: Clock, *, is_read_only: bool) -> object:
        nonlocal has_left
        # A script on one key is tried within consensus first, and begins for good in a task.
        if not has_left and request[0].startswith(b"ZREM"):
            has_left = True
            if "elsewhere" in leaves:
                values.stored[b"\0later"] = changed.stored[b"\0later"]
        return plan(request, clock_ms, is_read_only=is_read_only)

    monkeypatch.setattr(scripting, "_plan_redis_call", leave_and_plan)
    IS_CLIENT_WAITING.set(lambda: not has_left)
    for words in [("MULTI",), command, ("EXEC",)] if is_in_multi else [command]:
        await client.ask(*words)
    assert await client.ask("ZCARD", "later") == b":%d\r\n" % left


async def test_an_abandoned_script_does_not_recreate_an_undeclared_key_that_was_deleted_since(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = CheckedValues()
    client = RedisClient(values)
    await client.ask("HSET", "job:1", "state", "new")
    plan = scripting._plan_redis_call

    def delete_and_plan(request: list[bytes], clock_ms: Clock, *, is_read_only: bool) -> object:
        values._do(b"\0job:1", lambda current: (None, None))
        return plan(request, clock_ms, is_read_only=is_read_only)

    monkeypatch.setattr(scripting, "_plan_redis_call", delete_and_plan)
    IS_CLIENT_WAITING.set(lambda: b"\0job:1" in values.stored)
    reply = await client.ask("EVAL", "redis.call('HSET', 'job:1', 'state', 'late')", 2, "a", "b")
    assert reply.startswith(b"-TRYAGAIN")
    assert await client.ask("EXISTS", "job:1") == b":0\r\n"


async def test_a_slow_script_on_one_key_locks_it_after_one_loss_and_outlives_its_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    values = CheckedValues()
    client = RedisClient(values)
    await schedule(client, jobs(500))
    changed = values.copy()
    await RedisClient(changed).ask("ZADD", "later", 9, "newer")
    locks = Mock(wraps=client.keyspace.values.lock_and_read)
    has_left = False
    plan = scripting._plan_redis_call

    def interfere_and_plan(request: list[bytes], clock_ms: Clock, *, is_read_only: bool) -> object:
        nonlocal has_left
        if locks.called:
            has_left = True
        elif request[0].startswith(b"ZREM"):
            values.stored[b"\0later"] = changed.stored[b"\0later"]
        return plan(request, clock_ms, is_read_only=is_read_only)

    monkeypatch.setattr(attempts, "SLOW_ATTEMPT_S", 0)
    monkeypatch.setattr(scripting, "SLOW_SCRIPT_S", 0)
    monkeypatch.setattr(Commits, "lock_and_read", locks)
    monkeypatch.setattr(scripting, "_plan_redis_call", interfere_and_plan)
    IS_CLIENT_WAITING.set(lambda: not has_left)
    await client.ask(*TAKE)
    assert locks.call_count == 1
    assert await client.ask("ZCARD", "later") == b":1\r\n"


async def test_many_parts_are_not_stored_if_a_key_that_was_only_read_has_changed() -> None:
    values = CheckedValues()
    client = RedisClient(values)
    snapshot = client.keyspace.begin()
    await snapshot.read(b"paused")
    await client.ask("SET", "paused", 1)
    client.client.keyspace = snapshot
    await client.ask("RPUSH", "queue", *jobs(3_000))
    assert not await snapshot.commit()
    assert values.part_writes == 0


@pytest.mark.parametrize(
    ("write", "read"),
    [
        (("HSET", "k", "a", "new"), ("HGET", "k", "a")),
        (("SADD", "k", "new"), ("SMEMBERS", "k")),
        (("ZADD", "k", 1, "new"), ("ZRANGE", "k", 0, -1)),
        (("RPUSH", "k", "new"), ("LRANGE", "k", 0, -1)),
        (("XADD", "k", "*", "a", "new"), ("XRANGE", "k", "-", "+")),
    ],
    ids=lambda words: words[0],
)
async def test_a_small_collection_that_replaces_the_longest_string_in_a_transaction_is_readable(
    write: tuple[str | int, ...], read: tuple[str | int, ...]
) -> None:
    client = RedisClient()
    await client.ask("SET", "k", "x" * 1_048_500)
    for words in [("WATCH", "k"), ("MULTI",), ("DEL", "k"), write]:
        await client.ask(*words)
    assert (await client.ask("EXEC")).startswith(b"*2")
    assert (await client.texts(*read))[-1:] == ["new"]
