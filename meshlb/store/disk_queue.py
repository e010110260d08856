"""Does a member's work on small files in a thread, so that the event loop waits for no disk.

Jobs run in batches, one job at a time, and a job that waits is replaced by a later one with the
same key. Their results are delivered after the whole batch, so a result also says that all earlier
jobs have ended. A disk that hangs holds one thread, and two jobs for each key.

Before and after `run`, no client is served, and jobs run at once.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, TypeVar

import structlog
import trio

from meshlb.files.disk_threads import in_own_thread
from meshlb.net.containment import Contained, call_each, run_once

HUNG_S: Final = 20.0
"""How long a job may take before the disk is considered failed, like a full one."""

COMMAND_WAIT_S_MAX: Final = 6.0
"""How long an operator's command waits for this disk; the command line gives up after 10 s."""

WAITERS_MAX: Final = 4_096
"""The callbacks of `after` that may wait for one batch; beyond it, the oldest is never called."""

_PART: Final = "files in data_dir"

T = TypeVar("T")

_log = structlog.get_logger(__name__)


class _Batch:
    def __init__(self) -> None:
        self.jobs: dict[Hashable, tuple[Callable[[], Any], Callable[[Any], object]]] = {}
        self.waiters: deque[Callable[[], object]] = deque(maxlen=WAITERS_MAX)
        self.has_jobs = trio.Event()

    def release(self) -> None:
        while self.waiters:
            with Contained(_PART):
                self.waiters.popleft()()


class DiskQueue:
    """The jobs of one membership."""

    def __init__(self) -> None:
        self._next = _Batch()
        self._current: _Batch | None = None
        self._failed = _Batch()
        self._is_running = self._is_hung = False

    def submit(
        self, key: Hashable, job: Callable[[], T], take: Callable[[T], object] = lambda _: None
    ) -> None:
        """Run `job`, and pass its result to `take` in the event loop.

        `key` is one of a fixed set, usually the file. A replaced job's `take` is not called. A job
        that raises has a bug, and is tried again with the next batch.
        """
        if self._is_running:
            self._next.jobs[key] = job, take
            self._next.has_jobs.set()
        else:
            with self._attempt(key, job, take):
                take(job())

    @contextmanager
    def _attempt(
        self, key: Hashable, job: Callable[[], T], take: Callable[[T], object]
    ) -> Iterator[None]:
        """Keep a job for another try if the block raises."""
        with Contained(_PART) as attempt:
            yield
            self._failed.jobs.pop(key, None)
        if attempt.has_failed:
            self._failed.jobs[key] = job, take

    @property
    def _last(self) -> _Batch | None:
        return self._next if self._next.jobs else self._current

    def after(self, callback: Callable[[], object]) -> None:
        """Call `callback` once all jobs so far have ended, or the disk hangs."""
        if self._last is None or self._is_hung:
            callback()
        else:
            self._last.waiters.append(callback)

    async def wait(self, *, spent_s: float = 0.0) -> bool:
        """Wait for all jobs so far; return False if one raises, or after `COMMAND_WAIT_S_MAX`.

        `spent_s` is deducted from that limit. Like `after`, this does not wait for a hung disk.
        """
        ended = trio.Event()
        self.after(ended.set)
        if not ended.is_set():
            with trio.move_on_after(max(0.0, COMMAND_WAIT_S_MAX - spent_s)):
                await ended.wait()
        return ended.is_set() and not self._failed.jobs

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run jobs until cancelled, and then those that are left."""
        self._is_running = True
        task_status.started()
        try:
            while True:
                await self._next.has_jobs.wait()
                await self._run_batch()
        finally:
            while self._next.jobs:
                await self._run_batch()
            self._is_running = False

    async def _run_batch(self) -> None:
        batch = self._current = self._next
        self._next = _Batch()
        deliveries = []
        with trio.CancelScope(shield=True):
            for key, (job, take) in (self._failed.jobs | batch.jobs).items():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(run_once, _PART, self._notice_hang, batch)
                    with self._attempt(key, job, take):
                        deliveries.append(partial(take, await in_own_thread(job)))
                    nursery.cancel_scope.cancel()
        if self._is_hung:
            _log.info("the disk of data_dir responds again")
        self._current = None
        self._is_hung = False
        call_each(_PART, deliveries)
        batch.release()

    async def _notice_hang(self, batch: _Batch) -> None:
        await trio.sleep(HUNG_S)
        if not self._is_hung:
            _log.error("the disk of data_dir does not respond; changes wait in memory")
        self._is_hung = True
        batch.release()
        self._next.release()
