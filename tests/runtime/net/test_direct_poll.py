"""The reactor waits for the whole process, and is never in the way of trio's tasks."""

import errno
import socket
import threading
import time
from collections.abc import AsyncIterator
from contextlib import closing

import pytest
import trio
import trio.testing

from meshlb.net.alarms import Alarm, current_alarms
from meshlb.net.loop_lag import own_lag
from meshlb.net.reactor import SLOW_ALARMS_S, WAIT_S_MAX, Reactor

ROUNDS = 20


class Passes(trio.abc.Instrument):
    """Counts the passes of trio's loop."""

    def __init__(self) -> None:
        self.count = 0
        trio.lowlevel.add_instrument(self)

    def before_io_wait(self, timeout: float) -> None:
        self.count += 1


@pytest.fixture
async def reactor(nursery: trio.Nursery) -> AsyncIterator[Reactor]:
    with closing(Reactor()) as leader:
        nursery.start_soon(leader.run)
        await trio.sleep(0.01)
        gives_up_at = trio.current_time() + 30
        while not current_alarms().are_fired_by_reactor:
            assert trio.current_time() < gives_up_at, "no direct polling; has trio changed?"
            await trio.lowlevel.checkpoint()
        yield leader
        nursery.cancel_scope.cancel()


async def test_events_after_pauses_cost_no_pass_of_trio(reactor: Reactor) -> None:
    ours, theirs = socket.socketpair()

    def ask() -> None:
        for _ in range(ROUNDS):
            time.sleep(0.015)
            theirs.send(b"x")
            theirs.recv(1)

    with ours, theirs:
        reactor.register(ours.fileno(), lambda _: ours.sendall(ours.recv(1)))
        passes = Passes()
        await trio.to_thread.run_sync(ask)
        assert passes.count < ROUNDS
        assert len(reactor) == 1


@pytest.mark.parametrize("cause", ["timer", "thread", "socket", "handler"])
async def test_a_task_does_not_wait_for_the_end_of_the_reactors_wait(
    reactor: Reactor, cause: str
) -> None:
    ours, theirs = socket.socketpair()
    read = trio.Semaphore(0)
    with ours, theirs, trio.fail_after(ROUNDS * WAIT_S_MAX / 2):
        if cause == "handler":
            reactor.register(ours.fileno(), lambda _: read.release() if ours.recv(1) else None)
        for _ in range(ROUNDS):
            if cause == "timer":
                await trio.sleep(0.002)
            elif cause == "thread":
                await trio.to_thread.run_sync(time.sleep, 0.002)
            else:
                threading.Timer(0.002, theirs.send, [b"x"]).start()
                if cause == "handler":
                    await read.acquire()
                else:
                    await trio.lowlevel.wait_readable(ours)
                    ours.recv(1)


async def test_two_reactors_do_not_keep_each_other_awake(reactor: Reactor) -> None:
    with closing(Reactor()) as second, trio.move_on_after(0.1):
        passes = Passes()
        await second.run()
    assert passes.count < ROUNDS


async def test_alarms_cost_no_pass_of_trio_and_their_errors_reach_their_task(
    reactor: Reactor,
) -> None:
    left = list(range(ROUNDS))

    def ring() -> None:
        left.pop()
        alarm.set(trio.current_time() + 0.002)

    alarm, passes = Alarm(ring), Passes()
    alarm.set(trio.current_time())
    with pytest.raises(IndexError):
        await alarm.run()
    assert passes.count < ROUNDS


async def test_an_alarm_rings_after_the_reactor_has_stopped_leading(
    reactor: Reactor, nursery: trio.Nursery
) -> None:
    rung = trio.Event()
    alarm = Alarm(rung.set)
    alarm.set(trio.current_time() + 0.05)
    nursery.start_soon(alarm.run)
    await trio.testing.wait_all_tasks_blocked()
    assert not current_alarms().are_fired_by_reactor
    await rung.wait()


async def test_the_lag_of_an_alarm_includes_the_batch_before_it(
    reactor: Reactor, nursery: trio.Nursery
) -> None:
    ours, theirs = socket.socketpair()
    rung, batch_s = trio.Event(), 0.1
    alarm = Alarm(rung.set)
    nursery.start_soon(alarm.run)
    await trio.sleep(0.01)
    with ours, theirs:
        reactor.register(ours.fileno(), lambda _: time.sleep(batch_s * len(ours.recv(1))))
        theirs.send(b"x")
        alarm.set(trio.current_time())
        await rung.wait()
    assert own_lag.latest_s >= batch_s


async def test_periodic_work_that_is_always_due_leaves_tasks_more_than_one_step(
    reactor: Reactor, nursery: trio.Nursery
) -> None:
    rounds = 0

    def work() -> None:
        nonlocal rounds
        rounds += 1
        time.sleep(1.1 * SLOW_ALARMS_S)
        alarm.set(trio.current_time())

    alarm = Alarm(work)
    alarm.set(trio.current_time())
    nursery.start_soon(alarm.run)
    for _ in range(2 * ROUNDS):
        await trio.lowlevel.checkpoint()
    assert 0 < rounds < ROUNDS


async def test_a_thread_wakes_trio_although_the_kernel_lacked_memory_at_first(reactor, monkeypatch):
    errors, send = [OSError(errno.ENOBUFS, "planted")] * 2, socket.socket.send

    def fail_first(sock, content):
        if errors:
            raise errors.pop()
        return send(sock, content)

    monkeypatch.setattr(socket.socket, "send", fail_first)
    assert await trio.to_thread.run_sync(trio.from_thread.run_sync, lambda: 7) == 7
    assert not errors
