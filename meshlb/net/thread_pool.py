"""A pool of `JobThread`s, which grows while jobs wait and shrinks when they stop coming."""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import trio

from meshlb.net.containment import abort_callback_owner, run_once
from meshlb.net.descriptors import left_to_requests
from meshlb.net.job_thread import TRY_AGAIN_S, JobThread
from meshlb.net.reactor import Reactor

IDLE_CHECK_S: Final = 10.0
"""How often each thread is checked; it ends if it has no job then."""


class _PooledThread(JobThread[object]):
    def abort(self) -> None:
        """Take no more jobs, after an internal error."""
        self.is_ending = True


class JobThreadPool:
    """Runs jobs in up to `threads_max` threads, so that a slow job does not hold up the others."""

    def __init__(self, reactor: Reactor, nursery: trio.Nursery, threads_max: int) -> None:
        """Start no thread yet. Jobs that have not begun when `nursery` ends are dropped."""
        self._reactor = reactor
        self._nursery = nursery
        self._threads_max = threads_max
        self._thread_count = 0
        self._idle: list[JobThread[object]] = []
        self._waiting: dict[Callable[[Any], None], Callable[[], object]] = {}
        """The jobs that have no thread yet, by their callbacks, oldest first."""

    def submit[T](self, job: Callable[[], T], on_result: Callable[[T | Exception], None]) -> None:
        """Run `job` in a thread; the reactor calls `on_result` with what it returns or raises.

        The callback also identifies the job, for `withdraw`. If the callback raises, the object
        that it is a method of is aborted.
        """
        self._waiting[on_result] = job
        while self._idle and self._waiting:
            self._give_next_job(self._idle.pop())
        if self._waiting and self._thread_count < self._threads_max:
            try:
                self._nursery.start_soon(run_once, "threads", self._add_thread)
                self._thread_count += 1
            except RuntimeError:  # The nursery has ended.
                self._waiting.clear()

    def withdraw(self, on_result: Callable[[Any], None]) -> bool:
        """Drop the job with this callback if it has not begun; return whether it was dropped."""
        return self._waiting.pop(on_result, None) is not None

    def _has_descriptors(self) -> bool:
        """Return whether there are enough descriptors for another thread.

        Only the pool's first thread may use the descriptors that the process keeps in reserve.
        """
        # The kernel gives out the lowest free number, which shows how many are in use.
        with socket.socket(socket.AF_UNIX) as probe:
            # The count includes the new thread. `left_to_requests` is the limit up to which
            # connections to backends may be opened.
            return self._thread_count == 1 or probe.fileno() < left_to_requests()

    async def _add_thread(self) -> None:
        """Run one thread until it is idle, and again for as long as jobs are waiting."""
        try:
            while self._waiting:
                try:
                    if not self._has_descriptors():
                        return
                    await self._run_until_idle(_PooledThread(self._reactor))
                except* OSError:  # The system has no descriptors to spare.
                    await trio.sleep(TRY_AGAIN_S)
        finally:
            self._thread_count -= 1

    async def _run_until_idle(self, thread: JobThread[object]) -> None:
        # The thread gets real jobs only once an empty job has shown that it could start.
        thread.submit(lambda: None, lambda _: self._give_next_job(thread))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(thread.run)
            try:
                while not thread.is_ending:
                    await trio.sleep(IDLE_CHECK_S)
                    if thread in self._idle:
                        thread.is_ending = True
            finally:
                self._idle = [
                    idle_thread for idle_thread in self._idle if idle_thread is not thread
                ]
            nursery.cancel_scope.cancel()

    def _give_next_job(self, thread: JobThread[object]) -> None:
        """Give `thread` the oldest waiting job, or mark it as idle if there is none."""
        if thread.is_ending:
            return
        if (on_result := next(iter(self._waiting), None)) is None:
            self._idle.append(thread)
        else:
            job = partial(_result_or_error, self._waiting.pop(on_result))
            thread.submit(job, partial(self._deliver, thread, on_result))

    def _deliver[T](
        self, thread: JobThread[object], on_result: Callable[[T], None], result: T
    ) -> None:
        self._give_next_job(thread)
        try:
            on_result(result)
        except Exception:
            abort_callback_owner(on_result)


def _result_or_error[T](job: Callable[[], T]) -> T | Exception:
    try:
        return job()
    except Exception as error:
        return error
