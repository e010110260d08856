"""Time-outs for tasks that do not count the time in which this process itself was stalled.

Suppose a backend has 2 s to answer, and this process is frozen for 5 s. Trio's time-out would blame
the backend; these do not. Use them like trio's wherever expiry would blame a backend, another node,
a worker or a client. Leases and other guarantees about real time use trio's time-outs.

The clock of this module advances in steps: a background task wakes `STEPS` times within the
shortest running time-out, and any time by which it wakes late is not counted. So a stall of any
length uses up one step at most. Each pass of the event loop, however slow, still uses up a step, so
a real failure is still detected.
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, Self, cast

import trio

from meshlb.net.containment import keep_running

STEPS: Final = 10
"""The number of steps into which a time-out is divided at least: enough for the round trips of a
TLS handshake.
"""

STEP_S_MIN: Final = 0.01
"""The shortest step, so that a time-out with little time left does not keep the process busy."""


class Timeout:
    """Cancels its `with` block at a deadline on the clock of `current_time`.

    Attributes:
        step_s: the most of this time-out that one stall of the process can use up.
    """

    __slots__ = ("_clock", "_deadline", "_scope", "step_s")

    def __init__(self, deadline: float) -> None:
        self._clock = _clock()
        self._deadline = deadline
        self._scope = trio.CancelScope()
        self.step_s = max((deadline - self._clock.now()) / STEPS, STEP_S_MIN)

    @property
    def deadline(self) -> float:
        """When the block is cancelled; it may be changed."""
        return self._deadline

    @deadline.setter
    def deadline(self, deadline: float) -> None:
        self._deadline = deadline
        self._clock.schedule(self)

    @property
    def cancel_called(self) -> bool:
        """Whether the block has been cancelled."""
        return self._scope.cancel_called

    @property
    def cancelled_caught(self) -> bool:
        """Whether the block has ended by its cancellation."""
        return self._scope.cancelled_caught

    def cancel(self) -> None:
        """Cancel the block now."""
        self._scope.cancel()

    @contextmanager
    def applied(self) -> Iterator[Self]:
        """Run the block under this time-out."""
        timeouts_by_task = self._clock.timeouts_by_task
        task = trio.lowlevel.current_task()
        timeouts_by_task.setdefault(task, []).append(self)
        try:
            with self._scope:
                self._clock.schedule(self)
                yield self
        finally:
            timeouts_by_task[task].remove(self)
            if not timeouts_by_task[task]:
                del timeouts_by_task[task]
                if not timeouts_by_task:
                    self._clock.on_idle()


class _Clock:
    """A clock that stands still during stalls, with the task that makes its time-outs expire."""

    def __init__(self) -> None:
        self.timeouts_by_task: dict[trio.lowlevel.Task, list[Timeout]] = {}
        self._stalled_s = 0.0
        """The total length of the stalls so far, by which this clock is behind trio's."""
        self._step_ends_at = math.inf
        """When the current step ends, on trio's clock. `now` stops there until `_run` wakes."""
        self._sleep_scope = trio.CancelScope()
        trio.lowlevel.spawn_system_task(keep_running, "time-outs", self._run)

    def now(self) -> float:
        return min(trio.current_time(), self._step_ends_at) - self._stalled_s

    def on_idle(self) -> None:
        """Stop waking up for steps, because no time-out is running any more."""
        self._stalled_s += max(0.0, trio.current_time() - self._step_ends_at)
        self._step_ends_at = self._sleep_scope.deadline = math.inf

    def schedule(self, timeout: Timeout) -> None:
        """Cancel `timeout` if it is due; else wake `_run` at its deadline, or after one step."""
        self._schedule(timeout, trio.current_time())

    def _schedule(self, timeout: Timeout, real_now: float) -> None:
        due_at = timeout.deadline + self._stalled_s  # On trio's clock.
        if due_at <= min(real_now, self._step_ends_at):
            timeout.cancel()
            return
        self._step_ends_at = min(self._step_ends_at, real_now + timeout.step_s)
        wake_at = min(self._step_ends_at, due_at)
        if wake_at < self._sleep_scope.deadline:
            self._sleep_scope.deadline = wake_at

    async def _run(self) -> None:
        while True:
            real_now = trio.current_time()
            # The time by which this task has woken late counts as a stall.
            self._stalled_s += max(0.0, real_now - self._step_ends_at)
            self._step_ends_at = math.inf
            self._sleep_scope = trio.CancelScope()
            for timeouts in self.timeouts_by_task.values():
                for timeout in timeouts:
                    self._schedule(timeout, real_now)
            with self._sleep_scope:
                await trio.sleep_forever()


_CLOCK: Final = trio.lowlevel.RunVar[_Clock]("own_time")


def _clock() -> _Clock:
    try:
        return _CLOCK.get()
    except LookupError:
        _CLOCK.set(_Clock())
        return _CLOCK.get()


def current_time() -> float:
    """Return the time in seconds, not counting stalls. It cannot be compared with trio's time."""
    return _clock().now()


def move_on_at(deadline: float) -> AbstractContextManager[Timeout, bool]:
    """Cancel the block at `deadline`, on the clock of `current_time`."""
    return cast("AbstractContextManager[Timeout, bool]", Timeout(deadline).applied())


def move_on_after(seconds: float) -> AbstractContextManager[Timeout, bool]:
    """Cancel the block after `seconds`, not counting stalls of this process."""
    return move_on_at(current_time() + seconds)


@contextmanager
def fail_after(seconds: float) -> Iterator[Timeout]:
    """Do as `move_on_after`, but raise `trio.TooSlowError` if the block was cancelled."""
    with move_on_after(seconds) as timeout:
        yield timeout
    if timeout.cancelled_caught:
        raise trio.TooSlowError


@contextmanager
def paused() -> Iterator[None]:
    """Suspend the calling task's time-outs during the block, as for a wait in our own queue."""
    clock = _clock()
    timeouts = clock.timeouts_by_task.get(trio.lowlevel.current_task(), ())
    remaining = [(timeout, timeout.deadline - clock.now()) for timeout in timeouts]
    for timeout, _ in remaining:
        timeout.deadline = math.inf
    try:
        yield
    finally:
        for timeout, remaining_s in remaining:
            timeout.deadline = clock.now() + remaining_s
