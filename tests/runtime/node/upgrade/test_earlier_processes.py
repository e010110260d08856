"""What a node does with the messages of earlier processes, spelled out as of version 1."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.model import POSITIONS, BackendName, PoolName
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.node.upgrade.earlier_processes import (
    ANSWER_S_MAX,
    EXIT_S_MAX,
    PROCESSES_MAX,
    EarlierProcesses,
)
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade.staying_connections import BackendRef
from tests.descriptors import allow_descriptors
from tests.runtime.proxy.rig import PATIENCE_S, eventually, scripted
from tests.tasks import running_tasks


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[tuple[EarlierProcesses, DataPlane]]:
    async with scripted(directory) as rig, running_tasks() as nursery:
        earlier = EarlierProcesses(rig.plane)
        await nursery.start(earlier.run)
        with trio.fail_after(PATIENCE_S):
            yield earlier, rig.plane


async def greeted(
    earlier: EarlierProcesses, *, age_s: float = 0.0, version: str = "0.10.0"
) -> FdChannel:
    channel, there = FdChannel.pair()
    earlier.adopt(there)
    await channel.send(FdMessage("hello", {"pid": 7, "version": version, "age_s": age_s}))
    await channel.expect("review")
    return channel


@pytest.mark.plants_bug
async def test_reports_count_until_one_is_malformed_and_unknown_parts_are_ignored(tmp_path):
    async with running(tmp_path) as (earlier, plane):
        backend = plane.pools["app"].backends["s1"]
        channel = await greeted(earlier)
        backends = [[["app", "s1", str(backend.address)], 3], [["app", "s1", "10.0.0.1:1"], 5]]
        holding = {"listeners": {"web": [1, 2]}, "backends": backends, "logins": [], "more": 1}
        counts = {"proxy": {"relayed_up_bytes": 9, "unknown": 1, "retries": "of another form"}}
        await channel.send(FdMessage("unknown"))
        await channel.send(FdMessage("counted", {"counts": counts}))
        await channel.send(FdMessage("holding", holding))
        await eventually(lambda: backend.node_connections == 3)
        assert earlier.counters().tunnels == 2
        await channel.send(FdMessage("holding", {"listeners": 1}))
        await eventually(lambda: not earlier.all)
        counters = earlier.counters()
        assert (backend.node_connections, counters.tunnels, counters.proxy.relayed_up_bytes) == (
            0,
            0,
            9,
        )
        channel.close()


async def test_a_process_of_too_old_a_release_is_stopped_and_logged(tmp_path):
    async with running(tmp_path) as (earlier, _):
        with capture_logs() as logs:
            kept, old = await greeted(earlier), await greeted(earlier, version="0.9.1")
            await old.expect("stop")
        assert [each.is_stopping for each in earlier.all] == [False, True]
        assert [line["reason"] for line in logs] == ["its release is too old"]
        for channel in (kept, old):
            channel.close()


@pytest.mark.skipif(not allow_descriptors(4 * PROCESSES_MAX), reason="`ulimit -Hn` is too low")
async def test_the_oldest_of_too_many_processes_is_stopped(tmp_path):
    async with running(tmp_path) as (earlier, _):
        channels = [await greeted(earlier, age_s=3_600)]
        channels += [await greeted(earlier) for _ in range(PROCESSES_MAX)]
        assert (await channels[0].expect("stop")).payload == {"within_s": 10}
        assert sum(each.is_stopping for each in earlier.all) == 1
        for channel in channels:
            channel.close()


async def test_a_process_that_never_answers_holds_up_neither_a_question_nor_a_stop(
    tmp_path, mock_clock
):
    async with running(tmp_path) as (earlier, _):
        channel, there = FdChannel.pair()
        earlier.adopt(there)  # Without a `hello` it has no process id that could be killed.
        (process,) = earlier.all
        mock_clock.autojump_threshold = 0
        with trio.fail_after(2 * ANSWER_S_MAX + 1):
            assert not await earlier.ask("long", timeout_s=0)
            await earlier.stop(timeout_s=0)
        assert process.exit_deadline <= time.monotonic() + EXIT_S_MAX
        channel.close()


async def test_a_process_that_does_not_read_does_not_hold_up_the_next_upgrade(tmp_path, mock_clock):
    async with running(tmp_path) as (earlier, _):
        channel, there = FdChannel.pair()
        earlier.adopt(there)
        for _ in range(100):
            earlier.all[0].channel.put("unknown", filling=bytes(30_000))
        mock_clock.autojump_threshold = 0
        with trio.fail_after(ANSWER_S_MAX + 1):
            (following,) = await earlier.next_control_sockets()
        mock_clock.autojump_threshold = float("inf")
        while (message := await channel.receive()).what != "next":
            pass
        message.close()
        following.close()
        channel.close()


async def test_a_process_stays_for_a_day_by_default(tmp_path):
    async with running(tmp_path) as (earlier, _):
        channels = [await greeted(earlier, age_s=age_s) for age_s in (86_000, 86_400)]
        await channels[1].expect("stop")
        assert sum(each.is_stopping for each in earlier.all) == 1
        for channel in channels:
            channel.close()


async def test_a_process_is_told_to_close_the_tunnels_of_each_pool_that_shares_a_backend(tmp_path):
    async with running(tmp_path) as (earlier, _):
        channel = await greeted(earlier)
        await eventually(lambda: earlier.all[0].channel.is_flushed)
        pools = [PoolName("app"), PoolName("sockets")]
        for pool in pools:
            earlier.close_tunnels(BackendRef(pool, BackendName("s1"), "10.0.0.1:80"), POSITIONS)
        earlier.all[0].stop(0)
        closed_pools = []
        while (message := await channel.receive()).what == "close":
            closed_pools.append(message.payload["backend"][0])
        assert closed_pools == pools
        channel.close()
