"""The pause after a step of a large change."""

import pytest
import trio
from trio.testing import MockClock

from meshlb.net.long_steps import LONG_S_MIN, PAUSE_S_MAX, pause_after_step


@pytest.mark.parametrize(
    ("step_s", "pause_s"), [(LONG_S_MIN / 2, 0), (2 * LONG_S_MIN, 2 * LONG_S_MIN), (9, PAUSE_S_MAX)]
)
def test_only_a_long_step_is_followed_by_a_pause(step_s: float, pause_s: float) -> None:
    clock = MockClock(autojump_threshold=0)
    trio.run(pause_after_step, -step_s, clock=clock)
    assert clock.current_time() == pytest.approx(pause_s)
