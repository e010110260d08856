"""Jobs that a thread does for the reactor."""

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
