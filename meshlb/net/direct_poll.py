"""Lets the reactor (our epoll loop) do the waiting for the whole process, in place of trio.

Waiting through trio costs a pass of its loop, many times as much as handling an event. So the
reactor polls directly: it watches trio's epoll descriptor along with its own sockets, and blocks no
longer than until trio's next deadline. An event then costs one system call, however long the pause
before it, and no task is delayed.

Only one reactor of a process polls directly. None does with a test's clock, or while a test waits
for all tasks to block. A reactor that does not poll directly waits through trio.

Trio has no public way to reach its epoll descriptor and its next deadline. (Its statistics include
the deadline, but count all tasks first.) With a version of trio that keeps them elsewhere, the
reactor always waits through trio.
"""

import contextlib
import math
import select
import time
from collections.abc import Callable, Sized
from typing import NamedTuple, Self

import trio

from meshlb.net.alarms import current_alarms
from meshlb.net.containment import fatal
from meshlb.net.fd_passing import NO_MEMORY_ERRNOS, NO_MEMORY_PAUSE_S


class _ReadyTaskTracker(trio.abc.Instrument):
    """Tracks the tasks that trio is about to run, including those of its current pass."""

    def __init__(self) -> None:
        self.tasks: set[trio.lowlevel.Task] = set()

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        self.tasks.add(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.tasks.discard(task)


class DirectPoll:
    """Lets one reactor poll for trio too.

    Create it inside trio. Ready tasks are tracked for the duration of its `with` block.

    Attributes:
        is_polling_directly: whether the reactor waits for the whole process, and fires the
            `alarms`.
        trio_has_events: whether trio's descriptor was readable since the last `checkpoint`.
        ready_tasks: the other tasks that trio is about to run.
    """

    def __init__(self, epoll: select.epoll, handlers: dict[int, Callable[[int], None]]) -> None:
        """Take the reactor's epoll descriptor, and its handlers by descriptor."""
        self._epoll = epoll
        self._handlers = handlers
        self._task_tracker = _ReadyTaskTracker()
        self._trio_internals = None if clock_offset_s() is None else _find_trio_internals()
        """Trio's private state; None with a test's clock, or with an unsuitable version of trio."""
        self.alarms = current_alarms()
        self.ready_tasks = self._task_tracker.tasks
        self.is_polling_directly = self.trio_has_events = False

    def __enter__(self) -> Self:
        trio.lowlevel.add_instrument(self._task_tracker)
        with contextlib.suppress(AttributeError):  # This patches private parts of trio.
            _retry_wake_ups()
        return self

    def __exit__(self, *_: object) -> None:
        trio.lowlevel.remove_instrument(self._task_tracker)
        self._stop_polling_directly()

    @property
    def can_poll_directly(self) -> bool:
        """Whether this reactor can start to poll directly, and no reactor does so yet."""
        return not (
            self.alarms.are_fired_by_reactor
            or self._trio_internals is None
            or self._trio_internals.waiting_for_idle
        )

    async def start_polling_directly(self) -> None:
        """Start polling for the whole process; call this only if `can_poll_directly` is true."""
        assert self._trio_internals is not None
        # Two epoll descriptors cannot watch each other, so first take ours out of trio's.
        trio.lowlevel.notify_closing(self._epoll.fileno())
        self._epoll.register(self._trio_internals.epoll_fd, select.EPOLLIN)
        self._handlers[self._trio_internals.epoll_fd] = self._on_trio_readable
        self.is_polling_directly = True
        self.alarms.set_fired_by_reactor(are_fired_by_reactor=True)
        for _ in range(2):  # Tasks that were ready before the tracking began run in these passes.
            await self.checkpoint()

    def _stop_polling_directly(self) -> None:
        """Go back to waiting through trio, if the reactor polls directly."""
        if self.is_polling_directly and self._trio_internals is not None:
            self.is_polling_directly = False
            self.alarms.set_fired_by_reactor(are_fired_by_reactor=False)
            if self._handlers.pop(self._trio_internals.epoll_fd, None) is not None:
                self._epoll.unregister(self._trio_internals.epoll_fd)

    @fatal("the reactor")
    def _on_trio_readable(self, _: int) -> None:
        self.trio_has_events = True

    async def checkpoint(self) -> None:
        """Let trio make one pass of its loop."""
        self.trio_has_events = False
        await trio.lowlevel.checkpoint()
        if self._trio_internals is not None and self._trio_internals.waiting_for_idle:
            self._stop_polling_directly()

    def trio_idle_until(self, now: float) -> float:
        """Return until when the reactor may keep trio waiting; -inf if trio has work now.

        Without direct polling the result is `now` at most, so that the reactor does not block.
        """
        if self.ready_tasks or self.trio_has_events:
            return -math.inf
        return (
            self._trio_internals.next_deadline()
            if self.is_polling_directly and self._trio_internals is not None
            else now
        )


def clock_offset_s() -> float | None:
    """Return by how much trio's clock is ahead of the kernel's monotonic one; None for a test's."""
    offset: float | None = getattr(trio.lowlevel.current_clock(), "offset", None)
    return offset


class _TrioInternals(NamedTuple):
    """The private parts of trio that tell when it has work.

    Attributes:
        epoll_fd: trio's epoll descriptor. A thread with work for trio also makes it readable.
        next_deadline: returns the earliest deadline of trio's cancel scopes.
        waiting_for_idle: the tasks in `trio.testing.wait_all_tasks_blocked`.
    """

    epoll_fd: int
    next_deadline: Callable[[], float]
    waiting_for_idle: Sized


def _find_trio_internals() -> _TrioInternals | None:
    """Return the internals of the current trio run; None if this version keeps them elsewhere."""
    try:
        from trio._core._run import GLOBAL_RUN_CONTEXT

        runner = GLOBAL_RUN_CONTEXT.runner
        return _TrioInternals(
            runner.io_manager._epoll.fileno(),
            runner.deadlines.next_deadline,
            runner.waiting_for_idle,
        )
    except ImportError, AttributeError:
        return None


def _retry_wake_ups() -> None:
    """Make threads and signal handlers try again if the kernel has no memory to wake trio.

    Trio would lose the thread's result, or raise in whatever code the signal has interrupted.
    """
    wakeup = trio.lowlevel.current_trio_token()._reentry_queue.wakeup
    wake_once = type(wakeup).wakeup_thread_and_signal_safe

    def wake() -> None:
        while True:
            try:
                return wake_once(wakeup)
            except OSError as error:
                if error.errno not in NO_MEMORY_ERRNOS:
                    raise
            time.sleep(NO_MEMORY_PAUSE_S)

    wakeup.wakeup_thread_and_signal_safe = wake  # type: ignore[method-assign]  # trio has no hook


def missing_names() -> tuple[str, ...]:
    """Return the private parts of trio that direct polling needs, but this version lacks.

    The result is empty outside of a trio run.
    """
    try:
        trio.lowlevel.current_trio_token()
    except RuntimeError:
        return ()
    return () if _find_trio_internals() else ("the epoll or the deadlines of GLOBAL_RUN_CONTEXT",)
