"""Orders to a data plane without clients; tests/runtime/workers has some with clients."""

import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from meshlb.config.schema import Settings
from meshlb.core.affinity.pins.table import ClosedTable
from meshlb.core.load.rate_limits import Limits
from meshlb.counters import WorkerCounters
from meshlb.errors import WorkerError
from meshlb.logs.bugs import Bug, bugs
from meshlb.net.fd_passing import FdChannel
from meshlb.net.reactor import Reactor
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.proxy.upgrade import handover
from meshlb.workers.control import apply_notice, run_command
from meshlb.workers.messages import (
    Admitted,
    DrainAddresses,
    FindLongRequests,
    Message,
    SendConnections,
    ShareLimits,
)
from meshlb.workers.supervisor import Supervisor
from meshlb.workers.upgrade.earlier_process import pause
from meshlb.workers.upgrade.warm_up import DUMMY_SETTINGS
from meshlb.workers.worker_process import WorkerSpawner
from tests.fakes.pins import DictStore
from tests.runtime.proxy.rig import eventually
from tests.tasks import running_tasks


@asynccontextmanager
async def serving() -> AsyncIterator[DataPlane]:
    reactor = Reactor()
    plane = DataPlane(
        Settings.model_validate(DUMMY_SETTINGS),
        ClosedTable(),
        reactor=reactor,
        table_now=trio.current_time,
        cookie_secrets=(bytes(32),),
        key_secret=bytes(32),
    )
    may_listen = trio.Event()
    may_listen.set()
    async with running_tasks(reactor.run) as nursery:
        await nursery.start(partial(plane.run, may_listen=may_listen))
        yield plane
    reactor.close()


async def test_share_limits_sets_the_share_and_the_number_of_processes() -> None:
    async with serving() as plane:
        apply_notice(plane, ShareLimits(0.5, 6))
        assert plane.rate_limits.sharing == (6, 0.5)
        with pytest.raises(ValueError, match="has an unexpected type"):
            apply_notice(plane, Admitted(b"\x05"))


@pytest.mark.parametrize(
    "command",
    [FindLongRequests(("127.0.0.1",), 0.0), DrainAddresses(("127.0.0.1",), 60.0)],
)
async def test_a_command_that_meets_no_client_is_carried_out_at_once(command) -> None:
    async with serving() as plane:
        with trio.fail_after(30.0):
            assert await run_command(plane, command) == ""


async def test_a_handover_without_a_receiver_is_reported() -> None:
    async with serving() as plane:
        here, there = socket.socketpair()
        there.close()
        (door,) = plane.sockets.values()
        await eventually(lambda: door.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) == 1)
        async with await trio.open_tcp_stream(*door.getsockname()) as client:
            await client.send_all(b"GET")
            await eventually(lambda: not handover.is_empty(plane))
            handover.pause(plane)
            fault = await run_command(plane, SendConnections(1, 1.0), [FdChannel(here)])
        assert fault.startswith("no process is left to take over the connections")


async def test_a_malformed_report_is_not_relayed_to_other_workers() -> None:
    workers = Supervisor(
        0,
        store=DictStore(),
        table=ClosedTable(),
        table_now=trio.current_time,
        is_strict=False,
        spawner=WorkerSpawner(),
    )
    told: list[Message] = []
    workers.slots = [SimpleNamespace(send=told.append)]
    workers.on_admitted.subscribe(lambda payload: Limits().receive(payload, 0.0))
    with pytest.raises(WorkerError, match="has an unexpected type"):
        workers._relay_admitted(SimpleNamespace(), Admitted(b"\x05"))
    assert told == []


@pytest.mark.plants_bug
async def test_a_replaced_process_passes_its_last_bugs_on(nursery: trio.Nursery) -> None:
    ours, theirs = socket.socketpair()
    with theirs:
        async with serving() as plane:
            earlier = pause(plane, ours, WorkerCounters, nursery)
            bugs.add(Bug("connections", "KeyError", (), 1, time.monotonic()))
            await earlier.linger()
        successor = FdChannel(theirs)
        while (message := await successor.receive()).what != "bug":
            pass
        assert message.payload["error"] == "KeyError"
