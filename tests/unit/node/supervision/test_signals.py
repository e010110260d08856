"""Orders that reach a node by several ways."""

import os
import signal
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from meshlb.net.fd_passing import FdMessage
from meshlb.node.supervision import stand_in
from meshlb.node.supervision.signals import QUEUED_MAX, SuccessorProcess, Supervision
from tests.tasks import running_tasks


@pytest.fixture
def channel() -> Iterator[tuple[socket.socket, socket.socket]]:
    """To the process that is watched: this end of it, and that of the node."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    there.setblocking(False)
    with here, there:
        yield here, there


@asynccontextmanager
async def supervised(
    there: socket.socket, *, stays: bool
) -> AsyncIterator[tuple[trio.MemorySendChannel[int], Supervision]]:
    """Someone to signal the node, and what it gets to hear."""
    signals, heard = trio.open_memory_channel[int](8)
    supervision = Supervision(heard)
    async with running_tasks() as nursery:
        await nursery.start(partial(supervision.run, is_first=False))
        supervision.inherit(FdMessage("watched", {"stays": stays}, [there]))
        yield signals, supervision


async def test_a_stop_signal_from_two_sources_is_delivered_once_and_a_repeat_again(
    channel: tuple[socket.socket, socket.socket],
) -> None:
    here, there = channel
    async with supervised(there, stays=True) as (signals, supervision):
        assert int.from_bytes(here.recv(4), "big") == os.getpid()
        here.send(bytes([signal.SIGTERM]))
        assert await supervision.queue.receive() == signal.SIGTERM
        await signals.send(signal.SIGTERM)
        await signals.send(signal.SIGHUP)
        assert await supervision.queue.receive() == signal.SIGHUP
        here.send(bytes([signal.SIGINT]))
        assert await supervision.queue.receive() == signal.SIGINT


async def test_the_node_stops_at_once_when_its_waiting_parent_exits(
    channel: tuple[socket.socket, socket.socket],
) -> None:
    here, there = channel
    async with supervised(there, stays=True) as (_, supervision):
        here.close()
        heard = [await supervision.queue.receive() for _ in range(2)]
        assert heard == [signal.SIGINT] * 2


async def test_the_exit_of_a_parent_that_does_not_stay_is_ignored(
    channel: tuple[socket.socket, socket.socket],
) -> None:
    here, there = channel
    async with supervised(there, stays=False) as (signals, supervision):
        here.close()
        await trio.testing.wait_all_tasks_blocked()
        await signals.send(signal.SIGHUP)
        assert await supervision.queue.receive() == signal.SIGHUP


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("number", stand_in.FORWARDED_SIGNALS)
async def test_no_signal_is_lost_while_a_process_becomes_the_stand_in(
    channel: tuple[socket.socket, socket.socket], number: int, turns: int
) -> None:
    here, there = channel
    with trio.open_signal_receiver(*stand_in.FORWARDED_SIGNALS) as signals:
        supervision = Supervision(signals)
        async with running_tasks() as nursery:
            await nursery.start(partial(supervision.run, is_first=False))
            signal.raise_signal(number)
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            await supervision.leave_signals_to(SuccessorProcess(0, here))
        assert there.recv(16) == bytes([number]), "it came just before the tasks ended"
        signal.raise_signal(number)
        assert there.recv(16) == bytes([number]), "it came after they had ended"


async def test_signals_beyond_the_limit_are_dropped_while_none_is_handled() -> None:
    async def flood():
        for _ in range(QUEUED_MAX + 1):
            yield signal.SIGHUP

    supervision = Supervision(flood())
    await supervision.run(is_first=False)
    assert supervision.queue.statistics().current_buffer_used == QUEUED_MAX


async def test_the_stand_in_follows_the_node_again_after_a_failed_handover(
    channel: tuple[socket.socket, socket.socket],
) -> None:
    here, there = channel
    async with supervised(there, stays=True) as (_, supervision):
        supervision.begin_handover()
        there.send((os.getpid() + 1).to_bytes(4, "big"))  # The new process names itself, and dies.
        await trio.testing.wait_all_tasks_blocked()
        supervision.abort_handover()
        pids = [int.from_bytes(here.recv(4, socket.MSG_DONTWAIT), "big") for _ in range(3)]
        assert pids[-1] == os.getpid()
