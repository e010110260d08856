"""The scheduler: how much expensive work is done between two batches, and in which order."""

import math
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.net import own_time
from meshlb.net.reactor import Reactor
from meshlb.net.scheduler import (
    EVENTS_PER_NEW_CLIENT,
    HANG_UPS_MAX,
    ROUND_S_MAX,
    ROUND_S_MIN,
    SKIPPED_ROUNDS_MAX,
    STEPS_MAX,
    Scheduler,
    Stage,
)
from tests.runtime.net.reactors import Party, fail, reactor

__all__ = ["reactor"]


async def until_idle(reactor: Reactor) -> None:
    while not reactor.scheduler.is_idle:
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize(("cost_s", "most"), [(0.0, STEPS_MAX), (ROUND_S_MAX, 1)])
async def test_a_round_is_limited_in_steps_and_in_time(reactor: Reactor, cost_s, most):
    steps: Counter[int] = Counter()

    def step() -> None:
        steps[reactor.batch] += 1
        time.sleep(cost_s)

    for _ in range(3 * most):
        reactor.scheduler.enqueue(step, Stage.NEW)
    await until_idle(reactor)
    assert steps.total() == 3 * most
    assert max(steps.values()) <= most


async def test_work_is_done_on_the_spot_until_the_batch_has_had_its_time(reactor: Reactor):
    assert reactor.scheduler.try_now(partial(time.sleep, ROUND_S_MAX), Stage.NEW)
    assert not reactor.scheduler.try_now(pytest.fail, Stage.IN_PROGRESS)


async def test_a_handshake_that_has_begun_needs_no_turn_after_many_new_ones(reactor: Reactor):
    while reactor.scheduler.try_now(lambda: None, Stage.NEW):
        pass
    assert reactor.scheduler.try_now(lambda: None, Stage.IN_PROGRESS)


async def test_work_that_has_come_further_goes_first(reactor: Reactor):
    order: list[Stage] = []
    for stage in reversed(Stage):
        reactor.scheduler.enqueue(partial(order.append, stage), stage)
    assert not reactor.scheduler.try_now(pytest.fail, Stage.NEW)
    await until_idle(reactor)
    assert order == [*Stage]


async def test_endless_urgent_work_does_not_starve_new_clients(reactor: Reactor):
    served: list[int] = []

    def urgent() -> None:
        if not served:
            reactor.scheduler.enqueue(urgent, Stage.IN_PROGRESS)

    urgent()
    first = reactor.batch
    reactor.scheduler.enqueue(lambda: served.append(reactor.batch), Stage.NEW)
    await until_idle(reactor)
    assert served == [first + SKIPPED_ROUNDS_MAX + 1]


@pytest.mark.plants_bug
async def test_a_step_that_raises_costs_its_owner_and_nobody_else(reactor: Reactor):
    class Broken(Party):
        def step(self) -> None:
            fail(self)

    bad, done = Broken(reactor), trio.Event()
    with capture_logs():
        reactor.scheduler.enqueue(bad.step, Stage.NEW)
        reactor.scheduler.enqueue(done.set, Stage.NEW)
        await done.wait()
    assert bad.aborted


async def test_a_task_gets_the_result_or_the_error_of_work_that_has_waited(reactor: Reactor):
    reactor.scheduler.enqueue(lambda: None, Stage.IN_PROGRESS)
    assert await reactor.scheduler.run(lambda: 7, Stage.IN_PROGRESS) == 7
    reactor.scheduler.enqueue(lambda: None, Stage.IN_PROGRESS)
    with pytest.raises(ZeroDivisionError):
        await reactor.scheduler.run(lambda: 1 / 0, Stage.IN_PROGRESS)


async def test_the_work_of_a_cancelled_task_is_not_done(reactor: Reactor):
    done: list[bool] = []
    for _ in range(100 * STEPS_MAX):
        reactor.scheduler.enqueue(partial(time.sleep, 0), Stage.IN_PROGRESS)
    with trio.CancelScope() as scope:
        scope.cancel()
        await reactor.scheduler.run(partial(done.append, True), Stage.IN_PROGRESS)
    await until_idle(reactor)
    assert not done


async def test_a_task_gets_many_passes_between_two_long_rounds(reactor: Reactor):
    passes: Counter[int] = Counter()
    for _ in range(5):
        reactor.scheduler.enqueue(partial(time.sleep, ROUND_S_MAX), Stage.NEW)
    while not reactor.scheduler.is_idle:
        passes[reactor.batch] += 1
        await trio.lowlevel.checkpoint()
    assert max(passes.values()) > 3


async def test_only_a_few_cheap_steps_of_a_batch_are_done_on_the_spot(reactor: Reactor):
    done = [reactor.scheduler.try_now(lambda: None, Stage.NEW) for _ in range(2 * STEPS_MAX)]
    assert 0 < sum(done) <= STEPS_MAX


async def test_a_very_long_batch_does_not_earn_an_equally_long_round(mock_clock, reactor: Reactor):
    batches = set()

    def step() -> None:
        batches.add(reactor.batch)
        time.sleep(ROUND_S_MAX)

    reactor.call_after_batch(partial(mock_clock.jump, 10))
    for _ in range(2):
        reactor.scheduler.enqueue(step, Stage.NEW)
    await until_idle(reactor)
    assert len(batches) == 2


async def test_a_crowd_that_hangs_up_is_handled_over_several_rounds(reactor: Reactor):
    handled: Counter[int] = Counter()

    def on_hang_up(fd: int, event: int) -> None:
        handled[reactor.batch] += 1
        reactor.scheduler.forget_hang_up(fd)

    with ExitStack() as stack:
        for _ in range(HANG_UPS_MAX + 1):
            ours, theirs = map(stack.enter_context, socket.socketpair())
            theirs.close()
            reactor.scheduler.watch_hang_up(ours.fileno(), partial(on_hang_up, ours.fileno()))
        for _ in range(2):
            reactor.scheduler.enqueue(lambda: None, Stage.NEW)
            await until_idle(reactor)
    assert list(handled.values()) == [HANG_UPS_MAX, 1]


@pytest.mark.parametrize("is_caused", [False, True])
async def test_the_events_that_new_clients_cause_earn_the_next_round_no_time(is_caused):
    rounds: list[Callable[[], None]] = []
    batches = SimpleNamespace(batch=0, events=0, now=math.inf, call_after_batch=rounds.append)
    steps: list[None] = []
    counts: set[int] = set()
    with closing(Scheduler(batches)) as scheduler:
        for _ in range(20 * STEPS_MAX):
            scheduler.enqueue(lambda: steps.append(time.sleep(ROUND_S_MIN)), Stage.NEW)
        for _ in range(20):
            rounds.pop()()
            counts.add(len(steps))
            batches.events = EVENTS_PER_NEW_CLIENT * len(steps) if is_caused else 500
            batches.now = trio.current_time() - ROUND_S_MAX
            steps.clear()
    assert (counts == {1}) == is_caused


async def test_time_outs_stand_still_during_the_wait_for_a_turn(reactor: Reactor):
    reactor.scheduler.enqueue(lambda: None, Stage.IN_PROGRESS)
    with own_time.move_on_after(60.0) as timeout:
        assert await reactor.scheduler.run(lambda: timeout.deadline, Stage.IN_PROGRESS) == math.inf
