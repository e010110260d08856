"""Jobs that a thread does for the reactor."""

import signal
import threading
from functools import partial

import pytest
import trio

from meshlb.net.callbacks import answer_of
from meshlb.net.job_thread import JobThread
from meshlb.net.reactor import Reactor
from meshlb.net.thread_pool import IDLE_CHECK_S, JobThreadPool
from tests.tasks import running_tasks


async def test_jobs_are_done_in_their_order_and_their_results_taken_by_the_reactor() -> None:
    reactor = Reactor()
    thread = JobThread[int](reactor)
    results: list[tuple[int, threading.Thread]] = []

    def take(result: int) -> None:
        results.append((result, threading.current_thread()))

    thread.submit(lambda: 1, take)
    async with running_tasks(reactor.run, thread.run):
        thread.submit(threading.get_ident, take)
        while len(results) < 2:  # noqa: ASYNC110 - the reactor is what is tested
            await trio.sleep(0.001)
    assert results[0] == (1, threading.current_thread())
    assert results[1][0] != threading.get_ident()
    reactor.close()


async def test_what_was_begun_when_the_end_came_is_waited_for() -> None:
    reactor = Reactor()
    thread = JobThread[str](reactor)
    has_begun, may_end = threading.Event(), threading.Event()
    results: list[str] = []

    def job() -> str:
        has_begun.set()
        may_end.wait(60)  # Or a failed test would never end.
        return "done"

    thread.submit(job, results.append)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(thread.run)
        await trio.to_thread.run_sync(has_begun.wait)
        nursery.cancel_scope.cancel()
        assert not thread.is_ending
        may_end.set()
    assert thread.is_ending
    assert results == ["done"]
    reactor.close()


async def test_a_signal_that_the_kernel_gives_to_the_waiting_thread_does_not_end_it() -> None:
    reactor = Reactor()
    thread = JobThread[int](reactor)
    done, results = trio.open_memory_channel[int](1)
    with trio.open_signal_receiver(signal.SIGWINCH):
        async with running_tasks(reactor.run, thread.run):
            for _ in range(5):
                thread.submit(threading.get_ident, done.send_nowait)
                ident = await results.receive()
                await trio.sleep(0.01)
                signal.pthread_kill(ident, signal.SIGWINCH)
                await trio.sleep(0.01)
    reactor.close()


async def test_a_full_pool_queues_jobs_and_its_idle_threads_end(mock_clock) -> None:
    reactor, may_go_on, results = Reactor(), threading.Event(), {}
    take = [partial(results.__setitem__, number) for number in range(3)]
    async with trio.open_nursery() as outer:
        outer.start_soon(reactor.run)
        async with trio.open_nursery() as threads:
            pool = JobThreadPool(reactor, threads, threads_max=2)
            for each in take:
                pool.submit(may_go_on.wait, each)
            assert len(threads.child_tasks) == 2
            assert pool.withdraw(take[2])
            may_go_on.set()
            with pytest.raises(ZeroDivisionError):
                await answer_of(partial(pool.submit, lambda: 1 / 0))
            mock_clock.rate = 100 * IDLE_CHECK_S
        assert results == {0: True, 1: True}
        assert len(reactor) == 0
        outer.cancel_scope.cancel()
    reactor.close()
