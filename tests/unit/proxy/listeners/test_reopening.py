"""A failed listener is tried again without spinning."""

import pytest
import trio

from meshlb.proxy.listeners.reopening import REOPEN_PAUSE_S, reopen


@pytest.mark.plants_bug
async def test_each_attempt_follows_the_same_pause(autojump_clock):
    divisors = [0, 0, 1]
    await reopen(lambda: 1 / divisors.pop(0))
    assert trio.current_time() == pytest.approx(3 * REOPEN_PAUSE_S)
