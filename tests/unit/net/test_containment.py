"""An exception ends only its owner, and is counted; cancellations and fatal errors pass."""

import ast
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshlb.logs.bugs import bugs
from meshlb.net import alarms
from meshlb.net.containment import (
    PAUSE_S_MAX,
    PAUSE_S_MIN,
    FatalError,
    call_each,
    call_until_done,
    fatal,
    keep_running,
    run_once,
    run_or_abort,
)

pytestmark = pytest.mark.plants_bug

ROOT = Path(__file__).parents[3]


def fail(*_):
    raise ZeroDivisionError


def reported():
    return [(bug.part, bug.error, bug.times) for bug in bugs.all()]


async def test_a_failing_part_starts_again_after_pauses_that_grow_to_a_limit(autojump_clock):
    starts = []

    async def part():
        starts.append(trio.current_time())
        if len(starts) == 10:
            await trio.sleep(PAUSE_S_MAX)
        if len(starts) <= 10:
            fail()

    await keep_running("sensors", part)
    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert pauses == [0.25, 0.5, 1, 2, 4, 8, 16, 30, 30, PAUSE_S_MAX + PAUSE_S_MIN]
    assert reported() == [("sensors", "ZeroDivisionError", 10)]


async def test_an_alarm_that_raises_rings_again(autojump_clock):
    steps = [lambda: None, fail]
    await keep_running("sensors", alarms.repeat, lambda: steps.pop()(), 1.0)
    assert not steps


async def test_a_part_that_fails_before_it_has_started_does_not_hold_up_the_start(autojump_clock):
    steps = [lambda: None, fail]

    async def part(task_status):
        steps.pop()()
        task_status.started()

    async with trio.open_nursery() as nursery:
        await nursery.start(keep_running, "sensors", part)
        assert steps
    assert not steps


async def test_a_bug_during_a_cancellation_does_not_undo_the_cancellation(autojump_clock):
    async def part():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            try:
                await trio.sleep_forever()
            finally:
                fail()

    with trio.move_on_after(1) as scope:
        await run_once("sensors", part)
    assert scope.cancelled_caught
    assert reported() == [("sensors", "ZeroDivisionError", 1)]


def test_a_subscriber_that_raises_does_not_cost_the_next_one_its_call():
    heard = []
    call_each("news", [fail, heard.append], 7)
    assert (heard, reported()) == ([7], [("news", "ZeroDivisionError", 1)])


async def test_nothing_contains_a_fatal_function():
    async def part():
        call_each("news", [fatal("the member loop")(fail)])

    with pytest.raises(FatalError) as caught:
        await keep_running("sensors", part)
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


async def test_only_a_task_that_fails_ends_its_owner():
    ended = trio.Event()
    owner = SimpleNamespace(abort=ended.set)
    await run_or_abort(owner, trio.sleep, 0)
    assert not ended.is_set()
    await run_or_abort(owner, trio.sleep, -1)
    assert ended.is_set()


async def test_a_step_is_called_until_it_succeeds(autojump_clock):
    divisors = [0, 0, 0, 1, 2]
    async with trio.open_nursery() as nursery:
        call_until_done(nursery, "dividing", lambda: 1 / divisors.pop(0))
    assert divisors == [2]


def calls_in(paths, *functions):
    trees = (ast.parse(path.read_text()) for path in paths)
    calls = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call))
    return [
        call for call in calls if f".{ast.unparse(call.func)}".endswith(functions) and call.args
    ]


def test_only_the_parts_that_the_manual_lists_are_marked_as_fatal():
    paths = [path for path in (ROOT / "meshlb").rglob("*.py") if "fatal(" in path.read_text()]
    parts = {call.args[0].value for call in calls_in(paths, ".fatal")}
    assert parts == {"the reactor", "the member loop", "the commits of the stores"}
    assert all(f"| {part} |" in (ROOT / "docs/architecture.md").read_text() for part in parts)


UNCONTAINED_TASKS = {
    "lifecycle/phases.py": {
        "node.serving.run", "node.mesh.run", "node.voting.run",
        "self._accept_when_ready", "self._take_over",
    },
    "lifecycle/upgrade_start.py": {"self._end_for_successor"},
    "lifecycle/wiring.py": set(),
    "lifecycle/process.py": {"reactor.run", "supervision.run"},
    "node/values.py": {"self.shared.rounds.run"},
}  # fmt: skip


@pytest.mark.parametrize("file", UNCONTAINED_TASKS)
def test_a_node_starts_only_the_listed_tasks_without_containment(file):
    calls = calls_in([ROOT / "meshlb" / file], ".start_soon", "nursery.start")
    tasks = [call.args[0] for call in calls]
    names = {ast.unparse(task.args[0] if isinstance(task, ast.Call) else task) for task in tasks}
    assert names - {"keep_running", "run_once"} == UNCONTAINED_TASKS[file]
