"""Rations expensive work, such as TLS handshakes, so that connected clients are still served.

Suppose 10,000 clients connect at once. Doing all their handshakes first would stall every open
connection. So such steps are queued, and the most advanced `Stage` goes first.

The reactor handles epoll events in batches. For as long as work is queued, each batch is followed
by a round of queued steps. A round is limited by time, because one signature may cost as much as a
hundred connects. While nothing is queued, work is done at once (`try_now`), so a node that keeps up
pays only for reading a clock.
"""

import select
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from time import perf_counter
from typing import Final, Protocol, cast

import trio

from meshlb.net import own_time
from meshlb.net.containment import abort_callback_owner, fatal

ROUND_S_MIN: Final = 0.001
ROUND_S_MAX: Final = 0.01
"""A round of steps may take as long as the batch of events before it, within these bounds. So
neither connected nor new clients can starve the others. A step that has begun is not interrupted.
"""

STEPS_MAX: Final = 16
"""The most steps in a round, since a cheap step may cause expensive events in the next batch."""

EVENTS_PER_NEW_CLIENT: Final = 3
"""How many events follow a new client's first step: its last handshake message, its request, and
the response. Time spent on these events does not lengthen the next round. Otherwise rounds and
batches would lengthen each other, and connected clients wait for both."""

SKIPPED_ROUNDS_MAX: Final = 16
"""A stage that has been skipped for this many rounds gets one step ahead of the more urgent stages.
"""

BEHIND_S: Final = 0.05
"""The process counts as overloaded (`is_behind`) once work has been queued without a break for this
long.
"""

HANG_UPS_MAX: Final = 128
"""The most disconnects of queued clients that are handled in a round."""

Step = Callable[[], None]
"""A piece of work. If it raises, the object that it is a method of is aborted."""


class Stage(IntEnum):
    """How far the work for a client has come. A lower number has the higher priority.

    Clients that have come further go first, so those of a burst finish one after the other, instead
    of all finishing late.
    """

    IN_PROGRESS = 0
    """The next step of a handshake, or the end of a connection."""
    ADMITTED = 1
    """A new backend connection, or a password check, for a request that has been read."""
    NEW = 2
    """A client for which nothing has been done yet."""


class SchedulerReactor(Protocol):
    """The part of the reactor that a scheduler uses."""

    batch: int
    """The number of the current batch of events."""
    events: int
    """How many events that batch had."""
    now: float
    """Trio's clock, read once for each batch."""

    def call_after_batch(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, after the events of this batch or the next."""


class Scheduler:
    """The queue of expensive work of one process; `close` releases its epoll descriptor.

    Attributes:
        is_idle: whether no work is waiting.
    """

    def __init__(self, reactor: SchedulerReactor) -> None:
        self._reactor = reactor
        self._queues: list[deque[Step]] = [deque() for _ in Stage]
        self._skipped_rounds = [0 for _ in Stage]
        """For each stage, the number of rounds in which it has waited since its last step."""

        # The budget of `try_now`, and the reactor's batch to which it applies.
        self._budget_batch = -1
        self._spent_s = 0.0
        self._steps_left = 0

        self._busy_since = 0.0
        """When the queues last stopped being empty."""
        self._expected_events = 0
        """How many events are still expected from the first steps of new clients."""
        self._hang_up_epoll = select.epoll()
        self._hang_up_handlers: dict[int, Callable[[int], None]] = {}
        self.is_idle = True

    @property
    def is_behind(self) -> bool:
        """Whether work has been waiting for `BEHIND_S`, so that this is more than a burst."""
        return not self.is_idle and self._reactor.now >= self._busy_since + BEHIND_S

    def try_now(self, step: Step, stage: Stage) -> bool:
        """Call `step` now, unless this batch's budget is spent or queued work has priority.

        `Stage.IN_PROGRESS` has a larger budget: it would be first in the next round anyway.

        Returns:
            Whether it was called.
        """
        if self._budget_batch != self._reactor.batch:
            self._budget_batch = self._reactor.batch
            self._spent_s = 0.0
            self._steps_left = STEPS_MAX
        if stage is Stage.IN_PROGRESS:
            if self._spent_s >= ROUND_S_MAX:
                return False
        elif self._spent_s >= ROUND_S_MIN or self._steps_left <= 0:
            return False
        if not self.is_idle and any(self._queues[: stage + 1]):
            return False  # Steps of the same or a higher priority are queued.

        self._steps_left -= 1
        began_at = perf_counter()
        try:
            step()
        finally:
            self._spent_s += perf_counter() - began_at
        return True

    def enqueue(self, step: Step, stage: Stage) -> None:
        """Call `step` in a later round, after the earlier steps of its stage.

        Each connection has at most one step here, so the limit on connections bounds the queue.
        """
        self._queues[stage].append(step)
        if self.is_idle:
            self._reactor.call_after_batch(self._run_round)
            self.is_idle, self._busy_since = False, trio.current_time()

    async def run[T](self, work: Callable[[], T], stage: Stage) -> T:
        """Call `work` now or in a later round, and return its result.

        It is not called after a cancellation. The task's time-outs from `own_time`, which are meant
        to measure a peer's delay, do not count the wait.
        """
        call = _TaskCall(work)
        if not self.try_now(call.step, stage):
            self.enqueue(call.step, stage)
            with own_time.paused():
                await call.wait()
        return cast("T", call.result())

    async def wait_turn(self, stage: Stage) -> None:
        """Wait in the queue of `stage` like a step; the calling task then does the work itself."""
        await self.run(lambda: None, stage)

    def watch_hang_up(self, fd: int, handler: Callable[[int], None]) -> None:
        """Call `handler` in a round once the peer has closed `fd`.

        This is for queued clients, whose sockets wait outside the reactor: it handles only a few
        hang-ups in each batch, and would take thousands of batches if very many clients left.
        `handler` gets the event mask, and has to call `forget_hang_up`.
        """
        self._hang_up_epoll.register(fd, select.EPOLLRDHUP)
        self._hang_up_handlers[fd] = handler

    def forget_hang_up(self, fd: int) -> None:
        """Undo `watch_hang_up`, before the socket is closed. Unknown descriptors are ignored."""
        if self._hang_up_handlers.pop(fd, None) is not None:
            self._hang_up_epoll.unregister(fd)

    def close(self) -> None:
        """Forget all work, and release the descriptor."""
        self._hang_up_handlers.clear()
        self._hang_up_epoll.close()
        for steps in self._queues:
            steps.clear()

    @fatal("the reactor")
    def _run_round(self) -> None:
        """Run queued steps for about as long as the preceding batch of events took."""
        # The share of the batch that our own steps have caused is left out; see
        # `EVENTS_PER_NEW_CLIENT`.
        event_count = self._reactor.events
        own_event_count = min(event_count, self._expected_events)
        self._expected_events = min(
            self._expected_events - own_event_count, EVENTS_PER_NEW_CLIENT * STEPS_MAX
        )
        other_events_share = 1 - own_event_count / max(event_count, 1)
        batch_s = (trio.current_time() - self._reactor.now) * other_events_share

        if self._hang_up_handlers:
            self._handle_hang_ups()

        until = perf_counter() + min(max(batch_s, ROUND_S_MIN), ROUND_S_MAX)
        for stage, steps in enumerate(self._queues):
            if steps:
                self._skipped_rounds[stage] += 1
        for _ in range(STEPS_MAX):
            if not self._run_next_step() or perf_counter() >= until:
                break

        if any(self._queues):
            self._reactor.call_after_batch(self._run_round)
        else:
            self.is_idle = True

    def _run_next_step(self) -> bool:
        """Call the next queued step; return False if there is none.

        The step is from the most urgent stage, unless another stage has been skipped too often.
        """
        chosen_stage = None
        for stage, steps in enumerate(self._queues):
            if steps and (chosen_stage is None or self._skipped_rounds[stage] > SKIPPED_ROUNDS_MAX):
                chosen_stage = stage
        if chosen_stage is None:
            return False

        self._skipped_rounds[chosen_stage] = 0
        if chosen_stage == Stage.NEW:
            self._expected_events += EVENTS_PER_NEW_CLIENT
        step = self._queues[chosen_stage].popleft()
        try:
            step()
        except Exception:
            abort_callback_owner(step)
        return True

    def _handle_hang_ups(self) -> None:
        for fd, event in self._hang_up_epoll.poll(0, HANG_UPS_MAX):
            handler = self._hang_up_handlers.get(fd)
            try:
                if handler is not None:
                    handler(event)
            except Exception:
                self.forget_hang_up(fd)
                abort_callback_owner(handler)


class _TaskCall:
    """A function that a task has given to `Scheduler.run`, and its result or exception."""

    __slots__ = ("_error", "_value", "_waiter", "_work")

    def __init__(self, work: Callable[[], object]) -> None:
        self._work: Callable[[], object] | None = work
        self._value: object = None
        self._error: Exception | None = None
        self._waiter: trio.lowlevel.Task | None = None

    async def wait(self) -> None:
        self._waiter = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._on_cancel)

    def _on_cancel(self, _: object) -> trio.lowlevel.Abort:
        """Drop the work at once, since a round may come before the cancelled task runs again."""
        self._work = self._waiter = None
        return trio.lowlevel.Abort.SUCCEEDED

    def step(self) -> None:
        try:
            if self._work is not None:
                self._value = self._work()
        except Exception as error:
            self._error = error
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    def result(self) -> object:
        if self._error is None:
            return self._value
        try:
            raise self._error
        finally:
            self._error = None  # Break the reference cycle: the traceback refers to this object.
