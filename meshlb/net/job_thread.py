"""A thread that runs blocking jobs, which would hold up the reactor (the epoll loop).

Trio's threads are started and awaited by tasks. Here the reactor submits a job and gets a callback,
however busy the tasks are.

Each side wakes the other through an eventfd, because Python releases the GIL during that write. A
queue would wake the thread while the GIL is held, so that it would have to sleep and be woken
again.
"""

import os
from collections import deque
from collections.abc import Callable
from typing import Final

import trio

from meshlb.net.containment import fatal
from meshlb.net.reactor import Reactor

TRY_AGAIN_S: Final = 1.0
"""The pause before another attempt to start the thread, if the system had none to spare."""


class JobThread[T]:
    """Runs jobs in a thread, one after the other, for as long as a task is in `run`.

    Attributes:
        is_ending: whether the thread is stopping. `submit` then discards new jobs.
    """

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._jobs = deque[tuple[Callable[[], T], Callable[[T], None]]]()
        self._results = deque[tuple[Callable[[T], None], T]]()
        self._jobs_fd = self._results_fd = -1
        self.is_ending = False

    def submit(self, job: Callable[[], T], on_result: Callable[[T], None]) -> None:
        """Run `job` in the thread; the reactor calls `on_result` with its result.

        `job` must not raise. Jobs that are submitted before `run` is called wait for it.
        """
        if not self.is_ending:
            self._jobs.append((job, on_result))
            if self._jobs_fd >= 0:
                os.eventfd_write(self._jobs_fd, 1)

    async def run(self) -> None:
        """Run jobs until cancelled; then finish those already submitted and deliver the results."""
        try:
            # It starts at 1, so that the thread finds the jobs that were submitted earlier.
            self._jobs_fd = os.eventfd(1, os.EFD_CLOEXEC)
            self._results_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._reactor.register(self._results_fd, self._on_results)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_thread)
                try:
                    await trio.sleep_forever()
                finally:
                    self.is_ending = True
                    os.eventfd_write(self._jobs_fd, 1)  # Wake the thread, so that it can end.
        finally:
            self.is_ending = True
            self._reactor.unregister(self._results_fd)
            for fd in {self._jobs_fd, self._results_fd} - {-1}:
                os.close(fd)
            self._deliver_results()
            self.finish()

    def finish(self) -> None:
        """Run any jobs that the job thread has left undone, in the calling thread."""
        while self._jobs:
            job, on_result = self._jobs.popleft()
            on_result(job())

    async def _run_thread(self) -> None:
        """Start the thread, with retries, and wait until it has ended."""
        limiter = trio.CapacityLimiter(1)  # Do not use up a slot of trio's default limiter.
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
                job, on_result = self._jobs.popleft()
                self._results.append((on_result, job()))
                os.eventfd_write(self._results_fd, 1)

    def _on_results(self, event: int) -> None:
        os.eventfd_read(self._results_fd)
        self._deliver_results()

    def _deliver_results(self) -> None:
        for _ in range(len(self._results)):  # Results that come meanwhile wait for the next event.
            on_result, result = self._results.popleft()
            on_result(result)


class CommitThread[T](JobThread[T]):
    """The thread for the disk commits of a store. An exception in it ends the process."""

    @fatal("the commits of the stores")
    def _work(self) -> None:
        super()._work()

    @fatal("the commits of the stores")
    def _on_results(self, event: int) -> None:
        super()._on_results(event)
