"""Periodic work without a reactor; `test_direct_poll.py` has alarms that a reactor rings."""

import math
import random

import trio

from meshlb.net import alarms


async def test_a_step_is_repeated_at_the_ticks_of_the_periods_that_it_returns(autojump_clock):
    periods, calls = [0.5, 2.0, 0.25, None], []

    def step() -> float | None:
        calls.append(trio.current_time())
        return periods.pop(0)

    await trio.sleep(0.125)
    await alarms.repeat(step)
    assert calls == [0.125, 0.5, 2.0, 2.25]


async def test_a_task_sleeps_until_the_first_tick_with_work(autojump_clock):
    await alarms.until(lambda: trio.current_time() > 2.2, 1.0)
    assert trio.current_time() == 3.0


async def test_the_reactor_is_told_the_earliest_time_however_alarms_are_moved():
    polled, draw = alarms.current_alarms(), random.Random(1).choice
    polled.running += [alarms.Alarm(lambda: None) for _ in range(3)]
    polled.set_fired_by_reactor(are_fired_by_reactor=True)
    for _ in range(2_000):
        draw(polled.running).set(draw([1.0, 2.0, 3.0, 4.0, 5.0, math.inf]))
        assert polled.next_at == min(alarm.at for alarm in polled.running)
