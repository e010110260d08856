"""Long jobs run in order, in time slices (turns) between which other tasks run."""

import time
from collections import Counter
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from meshlb.redis import time_slices
from meshlb.redis.time_slices import (
    STEPS_PER_SLICE,
    TIME_SLICE_S_MAX,
    ExternalWait,
    JobQueue,
    TaskPace,
)
from tests.runtime.cluster.kit import until
from tests.tasks import running_tasks


class StepLog:
    """Records for each step the name of its job, and the turn of trio's loop."""

    def __init__(self) -> None:
        self.turn = 0
        self.names: list[str] = []
        self.turns: list[int] = []

    def job(self, name: str, steps: int) -> Iterator[None]:
        for _ in range(steps):
            self.names.append(name)
            self.turns.append(self.turn)
            yield

    async def count_turns(self) -> None:
        while True:
            self.turn += 1
            await trio.lowlevel.checkpoint()


async def test_long_work_leaves_others_their_turns_and_keeps_its_order() -> None:
    log, queue = StepLog(), JobQueue()
    async with running_tasks(queue.run, log.count_turns):
        queue.submit(log.job("long", 10 * STEPS_PER_SLICE))
        queue.submit(log.job("short", 1))
        await until(lambda: "short" in log.names)
    assert log.names == ["long"] * 10 * STEPS_PER_SLICE + ["short"]
    assert max(Counter(log.turns).values()) <= 2 * STEPS_PER_SLICE


def test_a_job_that_fits_into_one_turn_is_done_at_once() -> None:
    log, queue = StepLog(), JobQueue()
    queue.submit(log.job("short", STEPS_PER_SLICE - 1))
    assert len(log.names) == STEPS_PER_SLICE - 1


def test_a_full_queue_finishes_its_oldest_job_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_slices, "QUEUED_JOBS_MAX", 2)
    log, queue = StepLog(), JobQueue()
    for name in ("a", "b", "c"):
        queue.submit(log.job(name, 2 * STEPS_PER_SLICE))
    assert log.names == ["a"] * 2 * STEPS_PER_SLICE


def use_up_a_turn() -> None:
    ends_at = time.thread_time() + 1.5 * TIME_SLICE_S_MAX
    while time.thread_time() < ends_at:
        pass


async def test_a_step_that_uses_up_the_time_of_a_turn_ends_it() -> None:
    log, queue = StepLog(), JobQueue()
    queue.submit(use_up_a_turn() for _ in log.job("slow", 4))
    assert len(log.names) == 1
    async with running_tasks(queue.run):
        while not queue.is_idle:
            log.turn += 1
            await trio.lowlevel.checkpoint()
    assert log.turns[1] < log.turns[3], "the remaining steps ran in a single turn"


@pytest.mark.parametrize("has_waited", [False, True])
async def test_a_task_lets_others_run_once_its_time_is_used_up(has_waited: bool) -> None:
    class Ready(ExternalWait):
        async def wait(self) -> None:
            pass

        def block(self) -> None:
            pass

    pace = TaskPace()
    if has_waited:
        await pace.after_step(Ready())
    use_up_a_turn()
    with trio.testing.assert_checkpoints():
        await pace.yield_if_due()


def test_brief_pieces_of_work_do_not_use_up_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        time_slices, "BRIEF_JOB_S_MAX", 600.0
    )  # Only the steps decide what is brief.
    log, queue = StepLog(), JobQueue()
    for steps, is_idle in (
        (time_slices.BRIEF_JOB_STEPS_MAX - 1, True),
        (time_slices.BRIEF_JOB_STEPS_MAX, False),
    ):
        for _ in range(STEPS_PER_SLICE):
            queue.submit(log.job("brief", steps))
        assert queue.is_idle is is_idle
