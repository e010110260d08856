"""Works on a node's small state files in a thread, so that the event loop need not wait for them.

Each job has a key, usually its file. A queued job is replaced by a later one with the same key: if
the list of members changes three times while the disk is busy, only the last list is saved. So a
disk that hangs ties up one thread, and at most two jobs for each key.

Jobs run in batches, one job at a time. Their results are delivered after the whole batch, so a
result also means that all earlier jobs have ended.

While `run` is not running, the node serves no clients, so jobs run at once in the caller's thread.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import structlog
import trio

from meshlb.files.disk_threads import in_own_thread
from meshlb.net.containment import Contained, call_each, run_once

HUNG_AFTER_S: Final = 20.0
"""How long a job may take before the disk is considered failed, like a full one."""

COMMAND_WAIT_S_MAX: Final = 6.0
"""How long an operator's command waits for this disk; the command line gives up after 10 s."""

WAITERS_MAX: Final = 4_096
"""The most `call_when_done` callbacks per batch; with more, the oldest is never called."""

_COMPONENT: Final = "files in data_dir"
"""The name under which a bug in a job or a callback is reported."""


_log = structlog.get_logger(__name__)


class _Batch:
    """Jobs that run together, and the callbacks that wait until all of them have ended."""

    def __init__(self) -> None:
        self.jobs: dict[Hashable, tuple[Callable[[], Any], Callable[[Any], object]]] = {}
        """Each job with the callback for its result, by key."""
        self.waiters: deque[Callable[[], object]] = deque(maxlen=WAITERS_MAX)
        self.has_jobs = trio.Event()

    def call_waiters(self) -> None:
        """Call and remove all waiters; an exception in one does not stop the others."""
        while self.waiters:
            with Contained(_COMPONENT):
                self.waiters.popleft()()


class DiskQueue:
    """The queue of disk jobs that the parts of one cluster member share."""

    def __init__(self) -> None:
        self._next_batch = _Batch()
        """The batch that collects new jobs."""
        self._running_batch: _Batch | None = None
        self._retry_batch = _Batch()
        """The jobs that have raised an exception; they run again with the next batch."""
        self._is_running = self._is_hung = False

    def submit[T](
        self, key: Hashable, job: Callable[[], T], on_result: Callable[[T], object] = lambda _: None
    ) -> None:
        """Run `job` in a thread, and pass its result to `on_result` in the event loop.

        `key` comes from a fixed set, and is usually the job's file. If a later job with the same
        key replaces this one, `on_result` is not called. An exception in a job is treated as a bug,
        and the job is tried again with the next batch.
        """
        if self._is_running:
            self._next_batch.jobs[key] = job, on_result
            self._next_batch.has_jobs.set()
        else:
            with self._retry_on_failure(key, job, on_result):
                on_result(job())

    @contextmanager
    def _retry_on_failure[T](
        self, key: Hashable, job: Callable[[], T], on_result: Callable[[T], object]
    ) -> Iterator[None]:
        """Report an exception in the block as a bug, and keep the job for another try."""
        # `Contained` reports the exception, and suppresses it.
        with Contained(_COMPONENT) as attempt:
            yield
            self._retry_batch.jobs.pop(key, None)
        if attempt.has_failed:
            self._retry_batch.jobs[key] = job, on_result

    @property
    def _newest_batch(self) -> _Batch | None:
        """The batch that has the most recent job; None if no job is queued or running."""
        return self._next_batch if self._next_batch.jobs else self._running_batch

    def call_when_done(self, callback: Callable[[], object]) -> None:
        """Call `callback` once all jobs submitted so far have ended, or the disk hangs."""
        if self._newest_batch is None or self._is_hung:
            callback()
        else:
            self._newest_batch.waiters.append(callback)

    async def wait(self, *, spent_s: float = 0.0) -> bool:
        """Wait for all jobs submitted so far, on behalf of an operator's command.

        Like `call_when_done`, this stops waiting once the disk is considered hung.

        Args:
            spent_s: how long the command has waited already; it is deducted from the time limit.

        Returns:
            False if a job has raised an exception, or if `COMMAND_WAIT_S_MAX` has passed.
        """
        ended = trio.Event()
        self.call_when_done(ended.set)
        if not ended.is_set():
            with trio.move_on_after(max(0.0, COMMAND_WAIT_S_MAX - spent_s)):
                await ended.wait()
        return ended.is_set() and not self._retry_batch.jobs

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run jobs until this task is cancelled, and then finish those that are still queued."""
        self._is_running = True
        task_status.started()
        try:
            while True:
                await self._next_batch.has_jobs.wait()
                await self._run_batch()
        finally:
            while self._next_batch.jobs:
                await self._run_batch()
            self._is_running = False

    async def _run_batch(self) -> None:
        batch = self._running_batch = self._next_batch
        self._next_batch = _Batch()
        result_callbacks = []

        # The shield lets the batch finish even if the node is stopping.
        with trio.CancelScope(shield=True):
            for key, (job, on_result) in (self._retry_batch.jobs | batch.jobs).items():
                async with trio.open_nursery() as nursery:
                    # `run_once` reports an exception in the watchdog as a bug, in place of raising
                    # it.
                    nursery.start_soon(run_once, _COMPONENT, self._watchdog, batch)
                    with self._retry_on_failure(key, job, on_result):
                        result_callbacks.append(partial(on_result, await in_own_thread(job)))
                    nursery.cancel_scope.cancel()  # This stops the watchdog.

        if self._is_hung:
            _log.info("the disk of data_dir responds again")
        self._running_batch = None
        self._is_hung = False
        call_each(_COMPONENT, result_callbacks)
        batch.call_waiters()

    async def _watchdog(self, batch: _Batch) -> None:
        """Declare the disk hung and call all waiters, unless cancelled within `HUNG_AFTER_S`."""
        await trio.sleep(HUNG_AFTER_S)
        if not self._is_hung:
            _log.error("the disk of data_dir does not respond; changes wait in memory")
        self._is_hung = True
        batch.call_waiters()
        self._next_batch.call_waiters()
