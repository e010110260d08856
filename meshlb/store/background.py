"""Runs a store's slow disk writes in a thread, so that the event loop does not wait for them.

One job runs at a time. The store polls for the end of that job with `finish`, so this module needs
no event loop itself. A store that is not durable never waits for a flush, so its jobs run at once
in the calling thread.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from meshlb.errors import StoreError
from meshlb.store.environment import Environment


class BackgroundWriter:
    """Runs one write job at a time. Nothing else may write to the LMDB environment meanwhile."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._running_job: tuple[Future[Any], Callable[[Any], None]] | None = None
        """The running job and the callback for its result; None if no job is running."""
        self._started_at = 0.0
        self.last_duration_s = 0.0
        """How long the latest job has waited for the disk; always 0 if the store is not durable."""

    def run(self, job: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        """Start `job` in a thread; `finish` later passes its result to `on_done`."""
        self._start(lambda: job, on_done)

    def commit(
        self, action: Callable[[Any], None], on_done: Callable[[bool | StoreError], None]
    ) -> None:
        """Run `action` in a write transaction now, and start its commit in a thread.

        `on_done` gets True if the commit has succeeded, False if the memory map had to grow so that
        the write has to be repeated, or else the error.
        """

        def end(failure: Exception | None) -> None:
            try:
                is_written = self._environment.end_commit(failure)
            except StoreError as error:
                on_done(error)
            else:
                on_done(is_written)

        try:
            self._start(lambda: self._environment.begin_commit(action), end)
        except StoreError as error:
            on_done(error)

    def _start(
        self, prepare: Callable[[], Callable[[], Any]], on_done: Callable[[Any], None]
    ) -> None:
        """Call `prepare` and wait for it, then start the job that it returns.

        Both run in the same thread, because LMDB requires a write transaction to be committed by
        the thread that began it.
        """
        assert self._running_job is None
        executor = ThreadPoolExecutor(1)
        try:
            prepared = executor.submit(prepare) if self._environment.is_durable else None
        except RuntimeError:  # No thread can be started right now.
            prepared = None
        try:
            if prepared is None:  # Without a thread, the caller waits for the whole job.
                on_done(self.run_timed(prepare()))
            else:
                self._running_job = executor.submit(self.run_timed, prepared.result()), on_done
                self._started_at = time.monotonic()
        finally:
            executor.shutdown(wait=False)

    def run_timed(self, job: Callable[[], Any]) -> Any:
        """Run `job` in this thread, set `last_duration_s`, and return the job's result."""
        started_at = time.monotonic()
        try:
            return job()
        finally:
            self.last_duration_s = (
                time.monotonic() - started_at if self._environment.is_durable else 0.0
            )

    def finish(self, timeout_s: float | None = None) -> bool:
        """Wait for the running job, if any, and pass its result to its callback.

        Args:
            timeout_s: how long to wait, counted from the start of the job. With 0 this only
                polls, and with None it waits as long as the job takes.

        Returns:
            False if the job is still running, otherwise True.
        """
        if self._running_job is not None:
            job, on_done = self._running_job
            if timeout_s:
                wait([job], max(0.0, self._started_at + timeout_s - time.monotonic()))
            if timeout_s is not None and not job.done():
                return False
            self._running_job = None
            on_done(job.result())
        return True
