"""A thread that runs jobs which would hold up the reactor.

Trio's threads are started and awaited by tasks. Here the reactor submits a job and gets a callback,
however busy the tasks are.

Each side wakes the other through an eventfd, because Python releases its lock during that write. A
queue would wake the thread while the lock is held, so that it has to sleep and be woken again.
"""

import os
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import trio

from meshlb.net.containment import fatal
from meshlb.net.reactor import Reactor

TRY_AGAIN_S: Final = 1.0
"""The pause before another attempt to start the thread, if the system had none to spare."""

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

    def submit(self, job: Callable[[], T], take: Callable[[T], None]) -> None:
        """Run `job`, which must not raise, in the thread; the reactor calls `take` with its result.

        Jobs that are submitted before `run` wait for it.
        """
        if not self.is_ending:
            self._jobs.append((job, take))
            if self._jobs_fd >= 0:
                os.eventfd_write(self._jobs_fd, 1)

    async def run(self) -> None:
        """Run jobs until cancelled; then finish those already submitted and deliver the results."""
        try:
            self._jobs_fd = os.eventfd(1, os.EFD_CLOEXEC)
            self._results_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            self._reactor.register(self._results_fd, self._on_results)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_thread)
                try:
                    await trio.sleep_forever()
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
