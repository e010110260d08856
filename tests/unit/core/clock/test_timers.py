import math

from meshlb.core.clock.timers import STALE_TIMERS_SLACK, KeyTimers
from meshlb.model import SessionKey
from tests.fakes.pins import a_key

ONE, TWO = a_key(1), a_key(2)


def test_alarms_ring_in_the_order_of_their_times() -> None:
    timers = KeyTimers[SessionKey]()
    timers.set(ONE, 2.0)
    timers.set(TWO, 1.0)
    assert timers.due_at == 1.0
    assert timers.pop_due(0.9) is None
    assert [timers.pop_due(2.0), timers.pop_due(2.0), timers.pop_due(2.0)] == [TWO, ONE, None]


def test_a_key_rings_only_at_the_time_that_was_set_last() -> None:
    timers = KeyTimers[SessionKey]()
    timers.set(ONE, 1.0)
    timers.set(ONE, 3.0)
    assert timers.pop_due(2.0) is None
    assert timers.pop_due(3.0) == ONE
    assert timers.due_at == math.inf


def test_hastening_never_delays() -> None:
    timers = KeyTimers[SessionKey]()
    timers.set(ONE, 2.0)
    timers.expedite(ONE, 3.0)
    assert timers.due_at == 2.0
    timers.expedite(ONE, 1.0)
    assert timers.due_at == 1.0


def test_a_cleared_alarm_does_not_ring() -> None:
    timers = KeyTimers[SessionKey]()
    timers.set(ONE, 1.0)
    timers.clear(ONE)
    assert timers.pop_due(9.0) is None


def test_cleared_timers_do_not_pile_up_behind_an_earlier_one() -> None:
    timers = KeyTimers[int]()
    timers.set(-1, 1.0)
    timers.set(-2, 3.0)
    for key in range(3 * STALE_TIMERS_SLACK):
        timers.set(key, 2.0)
        timers.clear(key)
    assert len(timers._heap) < 2 * STALE_TIMERS_SLACK
    assert [timers.pop_due(3.0) for _ in range(3)] == [-1, -2, None]
