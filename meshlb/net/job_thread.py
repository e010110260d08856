"""Threads that run jobs which would hold up the reactor.

Trio's threads are started and awaited by tasks. Here the reactor submits a job and gets a callback,
however busy the tasks are.

Each side wakes the other through an eventfd, because Python releases its lock during that write. A
queue would wake the thread while the lock is held, so that it has to sleep and be woken again.
"""

import math
import os
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

import trio

from meshlb.net.containment import end_owner, fatal, run_once
from meshlb.net.descriptors import left_to_requests, next_free
from meshlb.net.reactor import Reactor

TRY_AGAIN_S: Final = 1.0
"""The pause before another attempt to start the thread, if the system had none to spare."""

IDLE_CHECK_S: Final = 10.0
"""How often each thread of a `JobThreadPool` is checked; it ends if it has no job then."""

T = TypeVar("T")


class JobThread(Generic[T]):
    """Runs jobs in a thread, one after the other, while `run` runs.

    Attributes:
        is_ending: whether jobs that are submitted from now on are never run.
    """

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._jobs = deque[tuple[Callable[[], T], Callable[[T], None]]]()
        self._done = deque[tuple[Callable[[T], None], T]]()
        self._jobs_fd = self._results_fd = -1
        self.is_ending = False
        self._must_end = trio.Event()

    def submit(self, job: Callable[[], T], take: Callable[[T], None]) -> None:
        """Run `job`, which must not raise, in the thread; the reactor calls `take` with its result.

        Jobs that are submitted before `run` wait for it.
        """
        if not self.is_ending:
            self._jobs.append((job, take))
            if self._jobs_fd >= 0:
                os.eventfd_write(self._jobs_fd, 1)

    async def run(self) -> None:
        """Run jobs until cancelled or aborted; then finish those already submitted."""
        try:
            self._jobs_fd = os.eventfd(1, os.EFD_CLOEXEC)
            self._results_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._reactor.register(self._results_fd, self._on_results)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_thread)
                try:
                    await self._must_end.wait()
                finally:
                    self.is_ending = True
                    os.eventfd_write(self._jobs_fd, 1)
        finally:
            self.is_ending = True
            self._reactor.unregister(self._results_fd)
            for fd in {self._jobs_fd, self._results_fd} - {-1}:
                os.close(fd)
            self._return_results()
            self.finish()

    def abort(self) -> None:
        """Take no more jobs, and make `run` return."""
        self.is_ending = True
        self._must_end.set()

    def finish(self) -> None:
        """Run any jobs that the job thread has left undone, in the calling thread."""
        while self._jobs:
            job, take = self._jobs.popleft()
            take(job())

    async def _keep_thread(self) -> None:
        limiter = trio.CapacityLimiter(1)  # It takes none of trio's shared slots.
        while True:
            try:
                await trio.to_thread.run_sync(self._work, limiter=limiter)
            except RuntimeError:  # The system has no thread to spare.
                await trio.sleep(TRY_AGAIN_S)
            else:
                return

    def _work(self) -> None:
        while self._jobs or not self.is_ending:
            os.read(self._jobs_fd, 8)  # Unlike `eventfd_read`, it goes on waiting after a signal.
            while self._jobs:
                job, take = self._jobs.popleft()
                self._done.append((take, job()))
                os.eventfd_write(self._results_fd, 1)

    def _on_results(self, event: int) -> None:
        os.eventfd_read(self._results_fd)
        self._return_results()

    def _return_results(self) -> None:
        for _ in range(len(self._done)):  # Results that come meanwhile wait for the next event.
            take, result = self._done.popleft()
            take(result)


class CommitThread(JobThread[T]):
    """The thread for the commits of a store, in which a bug ends the process."""

    @fatal("the commits of the stores")
    def _work(self) -> None:
        super()._work()

    @fatal("the commits of the stores")
    def _on_results(self, event: int) -> None:
        super()._on_results(event)


class JobThreadPool:
    """Runs jobs in up to `threads_max` threads, so that a slow job does not hold up the others."""

    def __init__(self, reactor: Reactor, nursery: trio.Nursery, threads_max: int) -> None:
        """Start no thread yet. Jobs that have not begun when `nursery` ends are dropped."""
        self._reactor, self._nursery, self._threads_max = reactor, nursery, threads_max
        self._thread_count = 0
        self._idle: list[JobThread[object]] = []
        self._waiting: dict[Callable[[Any], None], Callable[[], object]] = {}
        """The jobs that have no thread yet, by their callbacks, oldest first."""

    def submit(self, job: Callable[[], T], take: Callable[[T | Exception], None]) -> None:
        """Run `job`; the reactor calls `take` with what it returns or raises.

        `take` identifies the job. If it raises, its owner is ended like that of a `Handler`.
        """
        self._waiting[take] = job
        while self._idle and self._waiting:
            self._give_next_job(self._idle.pop())
        if self._waiting and self._may_add_thread():
            try:
                self._nursery.start_soon(run_once, "threads", self._add_thread)
                self._thread_count += 1
            except RuntimeError:  # The nursery has ended.
                self._waiting.clear()

    def withdraw(self, take: Callable[[Any], None]) -> bool:
        """Drop the job of `take` if it has not begun; return whether it was dropped."""
        return self._waiting.pop(take, None) is not None

    def _may_add_thread(self) -> bool:
        """Return whether another thread may start; only the first may use reserved descriptors."""
        if self._thread_count >= self._threads_max:
            return False
        return not self._thread_count or (next_free() or math.inf) < left_to_requests()

    async def _add_thread(self) -> None:
        try:
            while self._waiting:
                try:
                    await self._run_until_idle(JobThread(self._reactor))
                except* OSError:  # The system has no descriptors to spare.
                    await trio.sleep(TRY_AGAIN_S)
        finally:
            self._thread_count -= 1

    async def _run_until_idle(self, thread: JobThread[object]) -> None:
        # The thread gets real jobs only once an empty one has shown that it could start.
        thread.submit(lambda: None, lambda _: self._give_next_job(thread))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(thread.run)
            try:
                while not thread.is_ending:
                    await trio.sleep(IDLE_CHECK_S)
                    if thread in self._idle:
                        thread.abort()
            finally:
                self._idle = [each for each in self._idle if each is not thread]

    def _give_next_job(self, thread: JobThread[object]) -> None:
        if thread.is_ending:
            return
        if (take := next(iter(self._waiting), None)) is None:
            self._idle.append(thread)
        else:
            job = partial(_result_or_error, self._waiting.pop(take))
            thread.submit(job, partial(self._deliver, thread, take))

    def _deliver(self, thread: JobThread[object], take: Callable[[T], None], result: T) -> None:
        self._give_next_job(thread)
        try:
            take(result)
        except Exception:
            end_owner(take)


def _result_or_error(job: Callable[[], T]) -> T | Exception:
    try:
        return job()
    except Exception as error:
        return error
