"""Splits long work of the Redis server into time slices, so that it does not block other tasks.

An example is a PUBLISH to 100,000 subscribers. `JobQueue` runs such jobs first in, first out, so
every subscriber gets published messages in the same order, and a node's subscriber counts arrive
before the messages that it sends later.

`TaskPace` and `run_in_time_slices` make any other long task yield to the event loop regularly.
"""

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Iterator, Sequence
from typing import Final

import trio

from meshlb.errors import MeshlbError
from meshlb.logs.bugs import report_bug

STEPS_PER_SLICE: Final = 500
"""The number of steps in a time slice, after which other tasks run.

Most steps take about as long as sending a message to one subscriber.
"""

TIME_SLICE_S_MAX: Final = 0.005
"""The CPU time after which a time slice ends, even if it has steps left.

Some steps take longer than others, such as matching an unusual subscription pattern.
"""

BRIEF_JOB_STEPS_MAX: Final = 8
"""The number of steps at which a job is no longer brief; see `BRIEF_JOB_S_MAX`."""
BRIEF_JOB_S_MAX: Final = 0.0002
"""The time after which a job is no longer brief.

A job that ends within both limits, while no other job is queued, is not charged to the time slice.
It takes about as long as reading the request or frame that caused it, which has its own limits.
"""

QUEUED_JOBS_MAX: Final = 1_024
"""The most jobs in the queue. Beyond that, the oldest job is run to its end immediately."""

Job = Iterator[None]
"""A job, which is executed by iterating over it. Each item that it yields ends one step."""


class JobQueue:
    """A first-in, first-out queue of jobs that run in time slices."""

    def __init__(self) -> None:
        self._jobs: deque[Job] = deque()
        self._steps_left = STEPS_PER_SLICE
        """The number of steps that are left in the current time slice."""
        self._cpu_left_s = TIME_SLICE_S_MAX
        """The CPU time that is left in the current time slice."""
        self._next_slice_due = trio.Event()
        """The event that wakes `run` to start a new time slice."""
        self._last_cpu_time = time.thread_time()
        """The thread's CPU time at the last reading; it bounds what a later job can have used."""

    @property
    def is_idle(self) -> bool:
        """Whether all jobs are finished."""
        return not self._jobs

    def submit(self, job: Job) -> None:
        """Queue `job`, and run the queue now for the rest of the current time slice."""
        self._jobs.append(job)

        # If no other job is queued, try to finish this one as a brief job, which is not charged.
        if len(self._jobs) == 1 and self._steps_left > 0:
            started_at = time.perf_counter()  # `thread_time` would cost a system call.
            try:
                for steps, _ in enumerate(job, 1):
                    elapsed_s = time.perf_counter() - started_at
                    if steps == BRIEF_JOB_STEPS_MAX or elapsed_s > BRIEF_JOB_S_MAX:
                        # The job is not brief, so charge it to the time slice. The elapsed time
                        # also includes any time in which this process was not running.
                        self._cpu_left_s -= min(elapsed_s, time.thread_time() - self._last_cpu_time)
                        self._steps_left = self._steps_left - steps if self._cpu_left_s > 0 else 0
                        break
                else:
                    self._jobs.popleft()
                    return
            except Exception:
                self._next_slice_due.set()  # The next time slice removes the failed job.
                raise

        # If the queue is too long, finish its oldest jobs now, regardless of the time slice.
        while len(self._jobs) > QUEUED_JOBS_MAX:
            for _ in self._jobs.popleft():
                pass
        self._run_slice()

    def finish_all(self) -> None:
        """Run all queued jobs to their end now, regardless of the time slice."""
        while self._jobs:
            self._steps_left = STEPS_PER_SLICE
            self._cpu_left_s = TIME_SLICE_S_MAX
            self._run_slice()

    async def run(self) -> None:
        """Run the queued jobs, one time slice after another, until cancelled."""
        # If an earlier call of `run` has failed, it may have left jobs behind.
        self._next_slice_due.set()
        while True:
            await self._next_slice_due.wait()
            self._next_slice_due = trio.Event()
            self._steps_left = STEPS_PER_SLICE
            self._cpu_left_s = TIME_SLICE_S_MAX
            self._run_slice()

    def _run_slice(self) -> None:
        """Run queued jobs until none is left, or the time slice is used up."""
        started_at = time.thread_time()
        cpu_deadline = started_at + self._cpu_left_s
        while self._jobs and self._steps_left > 0:
            try:
                for _ in self._jobs[0]:
                    self._steps_left -= 1
                    if self._steps_left <= 0 or time.thread_time() > cpu_deadline:
                        self._steps_left = 0
                        break
                else:
                    self._jobs.popleft()
            except Exception:
                # Drop only the failed job. It may belong to another client than the caller's.
                report_bug("Redis server")
                self._jobs.popleft()
        self._last_cpu_time = time.thread_time()
        self._cpu_left_s -= self._last_cpu_time - started_at
        if self._steps_left <= 0:
            self._next_slice_due.set()


class ExternalWait(ABC):
    """Something outside this process, such as a Lua script, that a job waits for between steps."""

    @abstractmethod
    async def wait(self) -> None:
        """Return once the work can continue, and let other tasks run until then."""

    @abstractmethod
    def block(self) -> None:
        """Block until the work can continue, for callers that cannot let other tasks run."""


class TaskPace:
    """Makes a long-running task yield to the event loop at the end of each time slice."""

    def __init__(self) -> None:
        # `perf_counter` costs less than `thread_time`.
        self._slice_ends_at = time.perf_counter() + TIME_SLICE_S_MAX

    async def yield_if_due(self) -> None:
        """Let other tasks run if the current time slice is used up."""
        if time.perf_counter() > self._slice_ends_at:
            await trio.lowlevel.checkpoint()
            self._slice_ends_at = time.perf_counter() + TIME_SLICE_S_MAX

    async def after_step(self, pending: ExternalWait | None) -> None:
        """Pause after a step: wait for `pending`, which is what the work needs next.

        If it is None, only let other tasks run, and only if the time slice is used up.
        """
        if pending is None:
            await self.yield_if_due()
        else:
            await pending.wait()
            self._slice_ends_at = time.perf_counter() + TIME_SLICE_S_MAX


async def run_in_time_slices[T](steps: Generator[ExternalWait | None, None, T]) -> T:
    """Run the generator `steps` to its end, in time slices, and return its result."""
    pace = TaskPace()
    try:
        while True:
            await pace.after_step(next(steps))
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        steps.close()


async def for_each_concurrently[T](
    items: Collection[T], work: Callable[[T], Awaitable[None]], *, at_a_time: int
) -> None:
    """Call `work` for each item, with at most `at_a_time` calls running concurrently.

    Raises:
        MeshlbError: a call has failed; no further call was started after that.
    """
    remaining_items = iter(items)
    errors: list[MeshlbError] = []

    async def run_worker() -> None:
        for item in remaining_items:
            try:
                await work(item)
            except MeshlbError as error:
                errors.append(error)
            if errors:
                return

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_a_time, len(items))):
            nursery.start_soon(run_worker)
    if errors:
        # An error that this frame still refers to would form a cycle with its traceback, and keep
        # all that the callers have loaded in memory until the next garbage collection.
        del errors[1:]
        raise errors.pop()


def in_batches[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield `items` in batches, each small enough to be processed in one time slice."""
    for start in range(0, len(items), STEPS_PER_SLICE):
        yield items[start : start + STEPS_PER_SLICE]


def in_batches_by_size[T](
    items: Iterable[T], size_of: Callable[[T], int], size_max: int
) -> Iterator[list[T]]:
    """Yield `items` in batches of at most `size_max`; a larger item is a batch of its own."""
    batch: list[T] = []
    batch_size = 0
    for item in items:
        size = size_of(item)
        if batch and batch_size + size > size_max:
            yield batch
            batch = []
            batch_size = 0
        batch.append(item)
        batch_size += size
    if batch:
        yield batch
