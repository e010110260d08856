"""Jobs that a thread does for the reactor."""

import signal
import threading

import trio

from meshlb.net.job_thread import JobThread
from meshlb.net.reactor import Reactor


async def test_jobs_are_done_in_their_order_and_their_results_taken_by_the_reactor() -> None:
    reactor = Reactor()
    thread = JobThread[int](reactor)
    results: list[tuple[int, threading.Thread]] = []

    def take(result: int) -> None:
        results.append((result, threading.current_thread()))

    thread.submit(lambda: 1, take)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reactor.run)
        nursery.start_soon(thread.run)
        thread.submit(threading.get_ident, take)
        while len(results) < 2:  # noqa: ASYNC110 - the reactor is what is tested
            await trio.sleep(0.001)
        nursery.cancel_scope.cancel()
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
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reactor.run)
            nursery.start_soon(thread.run)
            for _ in range(5):
                thread.submit(threading.get_ident, done.send_nowait)
                ident = await results.receive()
                await trio.sleep(0.01)
                signal.pthread_kill(ident, signal.SIGWINCH)
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    reactor.close()
