"""Splits long work into time slices (*turns*), so that it does not block the node's other tasks.

An example is a PUBLISH to 100,000 subscribers. `Turns` runs such jobs first in, first out, so every
subscriber gets publications in one order, and subscriber counts arrive before later messages.
`TaskPace` and `in_turns` make any other long task yield regularly.
"""

import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Generator, Iterator, Sequence
from typing import Final, TypeVar

import trio

from meshlb.errors import MeshlbError
from meshlb.logs.bugs import report_bug

STEPS_PER_TURN: Final = 500
"""Steps before other tasks get their turn. Most take as long as a message to a subscriber."""

TURN_S_MAX: Final = 0.005
"""The CPU time after which a turn ends early, as steps with unusual patterns take longer."""

BRIEF_STEPS_MAX: Final = 8
BRIEF_S_MAX: Final = 0.0002
"""Work that ends within both limits, while no other waits, is not counted as part of a turn.

It takes about as long as reading the request or frame that caused it, which has its own limits.
"""

WAITING_MAX: Final = 1_024
"""Pieces of work that wait for their turn. Beyond it, the first one is completed immediately."""

Work = Iterator[None]
"""A piece of work: it is executed by iterating over it, and each item is a step."""

T = TypeVar("T")


class Turns:
    """A first-in, first-out queue of jobs that run in time slices."""

    def __init__(self) -> None:
        self._waiting: deque[Work] = deque()
        self._left = STEPS_PER_TURN
        self._left_s = TURN_S_MAX
        self._due = trio.Event()
        self._measured_at = time.thread_time()
        """The last reading of the processor time, which bounds what work has taken since."""

    @property
    def is_idle(self) -> bool:
        """Whether all work is done."""
        return not self._waiting

    def begin(self, work: Work) -> None:
        """Queue `work`, and run the queue now for the rest of the current time slice."""
        self._waiting.append(work)
        if len(self._waiting) == 1 and self._left > 0:
            began = time.perf_counter()  # `thread_time` is a system call.
            try:
                for steps, _ in enumerate(work, 1):
                    taken_s = time.perf_counter() - began
                    if steps == BRIEF_STEPS_MAX or taken_s > BRIEF_S_MAX:
                        self._left_s -= min(taken_s, time.thread_time() - self._measured_at)
                        self._left = self._left - steps if self._left_s > 0 else 0
                        break
                else:
                    self._waiting.popleft()
                    return
            except Exception:
                self._due.set()  # The next turn removes the failed job.
                raise
        while len(self._waiting) > WAITING_MAX:
            for _ in self._waiting.popleft():
                pass
        self._work()

    async def run(self) -> None:
        """Continue the waiting work, turn after turn, until cancelled."""
        self._due.set()  # A call that has failed may have left jobs.
        while True:
            await self._due.wait()
            self._due = trio.Event()
            self._left = STEPS_PER_TURN
            self._left_s = TURN_S_MAX
            self._work()

    def _work(self) -> None:
        began = time.thread_time()
        until = began + self._left_s
        while self._waiting and self._left > 0:
            try:
                for _ in self._waiting[0]:
                    self._left -= 1
                    if self._left <= 0 or time.thread_time() > until:
                        self._left = 0
                        break
                else:
                    self._waiting.popleft()
            except Exception:  # It ends only this job, which need not be the caller's.
                report_bug("Redis server")
                self._waiting.popleft()
        self._measured_at = time.thread_time()
        self._left_s -= self._measured_at - began
        if self._left <= 0:
            self._due.set()


class Pending(ABC):
    """Something outside of this process for which long work waits, between two of its steps."""

    @abstractmethod
    async def wait(self) -> None:
        """Return once the work can continue, and let other tasks run until then."""

    @abstractmethod
    def block(self) -> None:
        """Block until the work can continue, for callers that cannot let other tasks run."""


class TaskPace:
    """Makes a task that works for long yield to others regularly."""

    def __init__(self) -> None:
        self._until = time.perf_counter() + TURN_S_MAX  # This clock costs less than `thread_time`.

    async def step(self) -> None:
        """Let other tasks run, if this turn has lasted long enough."""
        if time.perf_counter() > self._until:
            await trio.lowlevel.checkpoint()
            self._until = time.perf_counter() + TURN_S_MAX

    async def after(self, step: Pending | None) -> None:
        """Let other tasks run after a step, or wait for whatever the step needs."""
        if step is None:
            await self.step()
        else:
            await step.wait()
            self._until = time.perf_counter() + TURN_S_MAX


async def in_turns(steps: Generator[Pending | None, None, T]) -> T:
    """Run `steps`, with turns for other tasks between them, and return their result."""
    pace = TaskPace()
    try:
        while True:
            await pace.after(next(steps))
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        steps.close()


async def for_each(
    items: Collection[T], work: Callable[[T], Awaitable[None]], *, at_a_time: int
) -> None:
    """Call `work` for each item, with `at_a_time` calls at the same time.

    Raises:
        MeshlbError: one call has failed; no further one was started after that.
    """
    waiting = iter(items)
    errors: list[MeshlbError] = []

    async def do_next() -> None:
        for item in waiting:
            try:
                await work(item)
            except MeshlbError as error:
                errors.append(error)
            if errors:
                return

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_a_time, len(items))):
            nursery.start_soon(do_next)
    if errors:
        raise errors[0]


def slices(items: Sequence[T]) -> Iterator[Sequence[T]]:
    """Yield `items` in slices that fit into one turn each."""
    for start in range(0, len(items), STEPS_PER_TURN):
        yield items[start : start + STEPS_PER_TURN]
