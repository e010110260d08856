"""Lets a store wait for its disk in a thread, one job at a time, while its owner goes on.

The owner polls for the end of a job, so the store needs no event loop. A store that is not durable
never waits for a flush, and its jobs end at once.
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
        self._job: tuple[Future[Any], Callable[[Any], None]] | None = None
        self._began_at = 0.0
        self.took_s = 0.0
        """How long the latest job has waited for the disk."""

    def run(self, job: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Start `job`; `finish` passes its result to `done`."""
        self._start(lambda: job, done)

    def commit(
        self, action: Callable[[Any], None], done: Callable[[bool | StoreError], None]
    ) -> None:
        """Run `action` in a write transaction now, and start its commit.

        `done` gets True after the commit, False if it has to be repeated, or the error.
        """

        def end(failure: Exception | None) -> None:
            try:
                is_written = self._environment.end(failure)
            except StoreError as error:
                done(error)
            else:
                done(is_written)

        try:
            self._start(lambda: self._environment.begin(action), end)
        except StoreError as error:
            done(error)

    def _start(self, begin: Callable[[], Callable[[], Any]], done: Callable[[Any], None]) -> None:
        """Run `begin`, then start the job that it returns in the same thread, as LMDB requires."""
        assert self._job is None
        thread = ThreadPoolExecutor(1)
        try:
            started = thread.submit(begin) if self._environment.is_durable else None
        except RuntimeError:  # No thread can be started right now.
            started = None
        try:
            if started is None:
                done(self.timed(begin()))
            else:
                self._job = thread.submit(self.timed, started.result()), done
                self._began_at = time.monotonic()
        finally:
            thread.shutdown(wait=False)

    def timed(self, job: Callable[[], Any]) -> Any:
        """Return the result of `job`, and set `took_s`."""
        began_at = time.monotonic()
        try:
            return job()
        finally:
            self.took_s = time.monotonic() - began_at if self._environment.is_durable else 0.0

    def finish(self, timeout_s: float | None = None) -> bool:
        """Wait for the job until it is `timeout_s` old; return whether none is under way now."""
        if self._job is not None:
            job, done = self._job
            if timeout_s:
                wait([job], max(0.0, self._began_at + timeout_s - time.monotonic()))
            if timeout_s is not None and not job.done():
                return False
            self._job = None
            done(job.result())
        return True
