"""The values of a node alone: what its commands get, and what of it is on its disk by then."""

import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel
import trio.testing

from meshlb.cluster.member_loop import RealTimeLoop
from meshlb.cluster.transport.links import LinkStreams
from meshlb.cluster.values import rounds as values_module
from meshlb.cluster.values.replicated_values import (
    CHANGES_WAITING_MAX,
    ReplicatedValues,
    ValueSizeLimits,
)
from meshlb.cluster.values.rounds import (
    BATCH_COMMANDS_MIN,
    EVENTS_PER_ROUND_MAX,
    UNWRITTEN_BYTES_MAX,
    ValueRounds,
)
from meshlb.core.consensus.agreement import Agreement
from meshlb.core.consensus.events import ListedKeys, RangeRequested
from meshlb.core.consensus.value import IS_CLIENT_WAITING, OWN_KEYS, Value
from meshlb.errors import RedisLimit, StoreError, StoreFullError, ValuesError
from meshlb.model import NodeName
from meshlb.net.job_thread import JobThread
from meshlb.net.reactor import Reactor
from meshlb.redis.transactions import multi_key_commit
from meshlb.redis.transactions.multi_key_commit import Commits
from meshlb.store.values.lmdb_values import LmdbValues
from tests.fakes.collaborators import ignore
from tests.fakes.records import KEYRING, found_alone
from tests.tasks import running_tasks

ROOM = ValueSizeLimits(total_bytes=1_000, value_bytes=500)


class Store(LmdbValues):
    """Counts its commits; fails, or takes its time, as long as it is told to."""

    commits = 0
    fault: str | None = None

    def __init__(self, directory: Path, *, is_durable: bool = False) -> None:
        super().__init__(directory, KEYRING, is_durable=is_durable)
        self.goes_on = threading.Event()
        self.goes_on.set()

    def begin_commit(self) -> Callable[[], Any] | None:
        if self.fault is not None:
            raise StoreError(self.fault)
        commit = super().begin_commit()
        if commit is None:
            return None
        self.commits += 1

        def wait_and_commit() -> Any:
            self.goes_on.wait()
            return commit()

        return wait_and_commit


@asynccontextmanager
async def with_values(
    directory: Path, *, room: ValueSizeLimits = ROOM, is_durable: bool = False
) -> AsyncIterator[tuple[ReplicatedValues, Store]]:
    store = Store(directory, is_durable=is_durable)
    found_alone("lb-1", store)
    reactor = Reactor()
    loop = RealTimeLoop(reactor)
    values = ReplicatedValues(
        ValueRounds(
            Agreement(NodeName("lb-1"), store, store, random.Random(1)),
            store,
            streams=LinkStreams(),
            loop=loop,
            thread=JobThread(reactor),
            on_behind=ignore,
            on_ahead=ignore,
            wall_ms=lambda: 1_000,
        ),
        room,
    )
    async with running_tasks(reactor.run, loop.run, values.rounds.run):
        try:
            yield values, store
        except BaseException:
            store.goes_on.set()  # A failed test must not wait for the disk for ever.
            raise
    values.rounds.stop()
    reactor.close()
    store.close()


def put(data: bytes, value: Value | None) -> tuple[Value | None, bytes | None]:
    return Value(data), None if value is None else value.data


def read(value: Value | None) -> tuple[Value | None, bytes | None]:
    return value, None if value is None else value.data


async def test_a_command_is_answered_once_its_value_is_on_the_disk(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, store):
        assert await values.change(b"alice", partial(put, b"basket")) is None
        packed = store.environment.read_transaction().get(b"alice", db=store._records_table)
        assert packed is not None
        assert await values.change(b"alice", read) == b"basket"
        assert values.keys(None, 10) == [b"alice"]
        assert (values.count, values.size_bytes) == (1, 11)
        await values.change(OWN_KEYS + b"not of a client", read)
        assert values.counters.writes.sum_up().counts[-1] == 1
        assert values.counters.reads.sum_up().counts[-1] == 1


async def test_a_value_is_known_at_once_but_not_ahead_of_a_change_that_came_before(
    tmp_path: Path,
) -> None:
    async with with_values(tmp_path) as (values, _store):
        await values.change(b"k", partial(put, b"1"))
        assert values.read_locally(b"k") is None
        await values.change(b"k", read)  # From now on the node knows that nobody else writes.
        assert values.read_locally(b"k") == Value(b"1")
        told: list[object] = []
        values.change_soon(b"k", partial(put, b"2"), told.append)
        assert values.read_locally(b"k") is None
        assert await values.change(b"k", read) == b"2"
        assert told == [b"1"]
        assert values.read_locally(b"k") == Value(b"2")
        assert values.read_locally(b"") is None


async def test_a_leased_value_has_its_version_and_fails_a_check_after_a_change(
    tmp_path: Path,
) -> None:
    async with with_values(tmp_path) as (values, _store):
        commits = Commits(values)
        keys = [b"a", b"b", b"c"]
        for key in keys:
            await values.change(key, partial(put, key))
        expected = {key: await values.fetch(key) for key in keys}  # This takes the lease.
        assert {key: commits.fetch_locally(key) for key in keys} == expected
        assert await commits.changed_keys(expected) == []

        await values.change(b"a", partial(put, b"other"))
        await values.change(b"a", partial(put, b"a"))  # Only the version shows these changes.
        await commits.lock_and_read(bytes(16), [b"b"])
        assert commits.fetch_locally(b"b") is None
        assert await commits.changed_keys(expected) == [b"a", b"b"]


async def test_concurrent_changes_share_commits(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, store):
        await values.change(b"first", read)
        before = store.commits
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(values.change, b"%d" % number, partial(put, b"x"))
        assert values.count == 100
        assert store.commits - before <= 5


async def test_values_keep_to_their_room(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, _store):
        with pytest.raises(ValuesError, match="a value may have at most 500 bytes"):
            await values.change(b"alice", partial(put, bytes(501)))
        await values.change(b"alice", partial(put, bytes(500)))
        with pytest.raises(StoreFullError, match="command not allowed when used memory"):
            await values.change(b"bob", partial(put, bytes(493)))
        await values.change(b"bob", partial(put, bytes(492)))
        assert values.size_bytes == 1_000
        await values.change(b"bob", partial(put, bytes(491)))  # what becomes smaller has room
        await values.change(b"alice", lambda value: (None, None))
        await values.change(b"carol", partial(put, bytes(400)))
        assert values.counters.refused == {"ERR": 1, "OOM": 1}


@pytest.mark.parametrize("key", [b"", bytes(481)])
async def test_a_key_that_no_store_takes_is_refused(tmp_path: Path, key: bytes) -> None:
    async with with_values(tmp_path) as (values, _store):
        with pytest.raises(ValuesError, match="a key must have 1 to 480 bytes"):
            await values.change(key, read)


async def test_a_change_operates_on_the_resolved_value(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, _store):
        await values.change(b"alice", partial(put, b"claim"))
        told: list[object] = []
        for key in (b"alice", b"absent"):
            values.change_soon(key, read, told.append, resolve=lambda stored: Value(b"basket"))
        assert await values.change(b"alice", read) == b"basket"
        assert await values.change(b"absent", read) is None
        assert set(told) == {b"basket", None}


async def test_a_command_that_fails_fails_alone(tmp_path: Path) -> None:
    def fail(value: Value | None) -> tuple[Value | None, None]:
        raise RuntimeError("a bug")

    async with with_values(tmp_path) as (values, _store):
        with pytest.raises(RuntimeError, match="a bug"):
            await values.change(b"alice", fail)
        assert await values.change(b"alice", read) is None


async def test_commands_fail_while_the_disk_is_full_and_work_again_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(values_module, "DISK_RETRY_S", 0.01)

    async with with_values(tmp_path) as (values, store):
        store.fault = "no room"
        with pytest.raises(ValuesError, match="no room; the change may still take effect"):
            await values.change(b"alice", partial(put, b"basket"))
        with pytest.raises(ValuesError, match="this node cannot write to its disk: no room"):
            await values.change(b"alice", read)
        assert values.counters.refused == {"MISCONF": 2}
        store.fault = None
        while values.rounds.degraded is not None:  # noqa: ASYNC110 - as a client tries again
            await trio.sleep(0.01)
        assert await values.change(b"alice", read) == b"basket"


async def test_a_change_is_not_started_if_its_client_has_gone(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, _store):
        await values.change(b"alice", partial(put, b"new"))
        token = IS_CLIENT_WAITING.set(lambda: False)
        with pytest.raises(ValuesError, match="too slow to start the command; nothing was changed"):
            await values.change(b"alice", partial(put, b"old"))
        assert await values.change(b"alice", read) == b"new"
        IS_CLIENT_WAITING.reset(token)
        assert await values.change(b"alice", partial(put, b"newer")) == b"new"


async def test_a_write_is_answered_once_the_disk_has_it_and_the_next_flush_takes_all_that_came(
    tmp_path: Path,
) -> None:
    async with with_values(tmp_path, is_durable=True) as (values, store):
        await values.change(b"there", partial(put, b"1"))
        store.goes_on.clear()
        told: list[object] = []
        values.change_soon(b"first", partial(put, b"x"), told.append)
        before = store.commits
        while store.commits == before:
            await trio.lowlevel.checkpoint()
        for number in range(100):
            values.change_soon(b"%d" % number, partial(put, b"x"), told.append)
        assert await values.change(b"there", read) == b"1"  # Whoever reads does not wait for it.
        assert told == []
        assert store.commits == before + 1
        store.goes_on.set()
        while len(told) < 101:  # noqa: ASYNC110 - as clients wait
            await trio.sleep(0.001)
        assert store.commits == before + 2


async def test_changes_are_batched_while_the_disk_writes(
    tmp_path: Path, mock_clock: trio.testing.MockClock
) -> None:
    """Time stands still, so no timer starts a round."""
    async with with_values(tmp_path, is_durable=True) as (values, store):
        store.goes_on.clear()
        told: list[object] = []
        worked_out: list[int] = []

        def ask(number: int) -> None:
            def change(value: Value | None) -> tuple[Value | None, int]:
                worked_out.append(number)
                return Value(b"x"), number

            values.change_soon(b"%d" % number, change, told.append)

        for number in range(BATCH_COMMANDS_MIN - 1):
            ask(number)
            while worked_out != [*range(number + 1)]:
                await trio.lowlevel.checkpoint()
        first_ones = [*range(BATCH_COMMANDS_MIN)]
        ask(BATCH_COMMANDS_MIN - 1)
        while worked_out != first_ones:
            await trio.lowlevel.checkpoint()
        for number in range(BATCH_COMMANDS_MIN, 20):
            ask(number)
            await trio.testing.wait_all_tasks_blocked()
        assert worked_out == first_ones
        store.goes_on.set()
        while len(told) < 20:
            await trio.testing.wait_all_tasks_blocked(0.001)
        assert worked_out == [*range(20)]


async def test_a_disk_that_is_far_behind_refuses_clients_until_it_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(values_module, "UNCOMMITTED_EFFECTS_MAX", 100)
    monkeypatch.setattr(values_module, "DISK_RETRY_S", 0.01)

    async with with_values(tmp_path, is_durable=True) as (values, store):
        store.goes_on.clear()
        told: list[object] = []
        before = store.commits
        values.change_soon(b"0", partial(put, b"x"), told.append)
        while store.commits == before:
            await trio.lowlevel.checkpoint()
        for number in range(1, 200):
            values.change_soon(b"%d" % number, partial(put, b"x"), told.append)
        while len(told) < 200:  # noqa: ASYNC110 - as clients wait
            await trio.sleep(0.001)
        assert all("cannot write to its disk: the disk is too slow" in str(it) for it in told)
        assert "may still take effect" in str(told[0])
        assert await values.change(b"alice", read) is None
        store.goes_on.set()
        while values.rounds.degraded is not None:  # noqa: ASYNC110 - as a client tries again
            await trio.sleep(0.001)
        assert await values.change(b"0", read) == b"x"


async def test_a_node_that_ends_waits_for_its_disk(tmp_path: Path) -> None:
    async with with_values(tmp_path, is_durable=True) as (values, store):
        before = store.commits
        store.goes_on.clear()
        values.change_soon(b"alice", partial(put, b"basket"), lambda answer: None)
        while store.commits == before:
            await trio.lowlevel.checkpoint()
        threading.Timer(0.01, store.goes_on.set).start()
    store = LmdbValues(tmp_path, KEYRING)
    record = store.get(b"alice")
    assert record is not None
    assert record.value == Value(b"basket")
    store.close()


async def test_listing_keys_is_refused_until_the_node_has_them_all(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    machine = Agreement(NodeName("lb-1"), store, store, random.Random(1))
    reactor = Reactor()
    values = ReplicatedValues(
        ValueRounds(
            machine,
            store,
            streams=LinkStreams(),
            loop=RealTimeLoop(reactor),
            thread=JobThread(reactor),
            on_behind=ignore,
            on_ahead=ignore,
            wall_ms=lambda: 1_000,
        ),
        ROOM,
    )
    with pytest.raises(ValuesError, match="does not have all keys yet") as found:
        values.keys(None, 10)
    assert found.value.code == "LOADING"
    reactor.close()
    store.close()


async def test_internal_keys_are_exempt_from_the_storage_limit(tmp_path: Path) -> None:
    async with with_values(tmp_path, room=ValueSizeLimits(0, 0)) as (values, _store):
        with pytest.raises(ValuesError):
            await values.change(b"k", partial(put, b"x"))
        await values.change(OWN_KEYS + b"k", partial(put, b"x" * 2_000))
        assert await values.change(OWN_KEYS + b"k", read) == b"x" * 2_000


@pytest.mark.parametrize("is_abandoned", [False, True])
async def test_a_commit_is_decided_although_the_store_is_full(
    is_abandoned: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(multi_key_commit, "UNDECIDED_S_MAX", 0)
    async with with_values(tmp_path) as (values, _store):
        await values.change(b"k", partial(put, b"x"))
        commits = Commits(values)
        locked = await commits.lock_and_read(bytes(16), [b"k"])
        values.size_limits = ValueSizeLimits(total_bytes=values.size_bytes, value_bytes=500)
        if not is_abandoned:
            assert await commits.commit(bytes(16), locked, {b"k": Value(b"y")})
        assert await Commits(values).change(b"k", read) == (b"x" if is_abandoned else b"y")


async def test_a_node_that_lists_the_keys_of_its_peers_ignores_its_outdated_write_intents(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with with_values(tmp_path) as (values, _store):
        commits = Commits(values)
        await commits.lock_and_read(bytes(16), [b"k"])  # The intent says that the key has no value.
        await commits.sync_keys(None, 10)
        assert commits.keys(None, 10) == [b"k"]
        assert await commits.existing([b"k"]) == []

        def answer_as_with_a_full_disk(event: object) -> None:
            """List the key as the peers do, which have given it a value meanwhile."""
            if isinstance(event, RangeRequested) and event.limit:
                values.rounds.pending_listings[event.token](ListedKeys(None, {b"k": 0}))

        monkeypatch.setattr(values.rounds, "receive", answer_as_with_a_full_disk)
        await commits.sync_keys(None, 10)
        assert await commits.existing(commits.keys(None, 10)) == [b"k"]


async def test_a_change_is_refused_while_too_many_wait(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, _store):
        for _ in range(CHANGES_WAITING_MAX):
            values.change_soon(b"alice", read, lambda _: None)
        with pytest.raises(ValuesError, match="already waiting") as refusal:
            await values.change(b"bob", read)
        assert refusal.value.limit is RedisLimit.WAITING_COMMANDS


async def test_a_burst_of_changes_takes_several_rounds_and_loses_none(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, _store):
        await values.change(b"first", read)
        seen = []

        def note(value):
            seen.append(value)
            return value, None

        for number in range(3 * EVENTS_PER_ROUND_MAX):
            values.change_soon(b"%d" % number, note, lambda _: None)
        values.rounds.decide(values.clock(), 0.0)
        assert 0 < len(seen) <= EVENTS_PER_ROUND_MAX
        for _ in range(3):
            values.rounds.decide(values.clock(), 0.0)
        assert len(seen) == 3 * EVENTS_PER_ROUND_MAX


async def test_changes_are_refused_while_too_many_bytes_wait_for_the_disk(tmp_path: Path) -> None:
    async with with_values(tmp_path) as (values, store):
        store.uncommitted_bytes = UNWRITTEN_BYTES_MAX + 1
        values.rounds.end_round(0.0)
        assert values.rounds.degraded == "the disk is too slow"
