"""Jobs for the disk keep their order, and nothing is confirmed before it is saved."""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock, wait_all_tasks_blocked

from meshlb.store.disk_queue import COMMAND_WAIT_S_MAX, HUNG_AFTER_S, WAITERS_MAX, DiskQueue
from meshlb.store.files import NO_CLUSTER, keyring_file
from meshlb.wire.codec import encode
from tests.fakes.collaborators import bare_keys
from tests.unit.cluster.saved_state import (
    NEW_ID,
    NEW_SECRET,
    OLD_SECRET,
    OVERRIDE,
    B,
    GossipingMember,
)


@asynccontextmanager
async def busy(disk: DiskQueue) -> AsyncIterator[None]:
    """Run a queue whose disk ends no job until the queue has been cancelled."""
    may_end = threading.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(disk.run)
        disk.submit("slow", may_end.wait)
        try:
            await wait_all_tasks_blocked()
            yield
        finally:
            nursery.cancel_scope.cancel()
            may_end.set()


async def test_a_stop_finishes_the_latest_job_of_each_key_in_order(mock_clock: MockClock) -> None:
    disk, done = DiskQueue(), []
    async with busy(disk):
        for name in ("a1", "b1", "a2"):
            disk.submit(name[0], partial(done.append, name), lambda _: done.append("result"))
        for number in range(WAITERS_MAX + 1):
            disk.call_when_done(partial(done.append, number))
        assert not done
        assert not trio.to_thread.current_default_thread_limiter().borrowed_tokens
    assert done == ["a2", "b1", "result", "result", *range(1, WAITERS_MAX + 1)]


@pytest.mark.parametrize("has_new_stream", [False, True])
async def test_an_order_is_acknowledged_once_it_is_saved(
    mock_clock: MockClock, has_new_stream: bool
) -> None:
    member = GossipingMember()
    async with busy(member.overrides.disk):
        for _ in range(2):
            member.broadcast(encode([OVERRIDE]))
        assert (member.news, member.answered) == ([OVERRIDE], [])
        if has_new_stream:
            member.broadcasts.on_link_opened(B)
    assert member.saved == [(OVERRIDE,)]
    assert bool(member.answered) != has_new_stream


async def test_a_hung_disk_holds_back_only_the_report_of_a_keyring(
    mock_clock: MockClock, tmp_path: Path
) -> None:
    member, file, reported = GossipingMember(), keyring_file(tmp_path, NO_CLUSTER), []
    keys = bare_keys(B, (OLD_SECRET,), file=file, wall_ms=lambda: 1, disk=member.overrides.disk)
    keys.begin(lambda: None, lambda: reported.append(file.load()))
    with capture_logs() as lines:
        async with busy(member.overrides.disk):
            keys.install(NEW_SECRET)
            member.broadcast(encode([OVERRIDE]))
            mock_clock.jump(HUNG_AFTER_S)
            await wait_all_tasks_blocked()
            assert member.answered
            assert NEW_ID not in keys.state.held
    assert reported == [replace(keys.state, in_file=())]
    assert NEW_ID in keys.state.held
    assert [line["log_level"] for line in lines if "disk" in line["event"]] == ["error", "info"]


@pytest.mark.plants_bug
async def test_a_job_that_raises_is_unconfirmed_until_the_next_batch_repeats_it(nursery) -> None:
    disk, divisors, results = DiskQueue(), [1, 0], []
    await nursery.start(disk.run)
    disk.submit("a", lambda: 7 // divisors.pop(), results.append)
    disk.submit("b", lambda: 8, results.append)
    assert (await disk.wait(), results) == (False, [8])
    disk.submit("b", lambda: 9, results.append)
    assert (await disk.wait(), results) == (True, [8, 7, 9])


async def test_a_command_waits_only_for_the_rest_of_its_time(
    mock_clock: MockClock, nursery
) -> None:
    disk = DiskQueue()
    results = []

    async def command() -> None:
        results.append(await disk.wait(spent_s=COMMAND_WAIT_S_MAX - 3))

    async with busy(disk):
        nursery.start_soon(command)
        await wait_all_tasks_blocked()
        for expected in ([], [False]):
            mock_clock.jump(2)
            await wait_all_tasks_blocked()
            assert results == expected


async def test_nobody_waits_for_a_hung_disk_or_a_stopped_queue(mock_clock: MockClock) -> None:
    disk = DiskQueue()
    done = []
    with capture_logs() as lines:
        async with busy(disk):
            disk.call_when_done(partial(done.append, "before"))
            mock_clock.jump(HUNG_AFTER_S)
            await wait_all_tasks_blocked()
            disk.call_when_done(partial(done.append, "hung"))
            assert done == ["before", "hung"]
    assert [line["log_level"] for line in lines] == ["error", "info"]
    disk.submit("a", lambda: "stopped", done.append)
    assert done == ["before", "hung", "stopped"]
