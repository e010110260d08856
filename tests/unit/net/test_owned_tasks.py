"""A failed task ends its owner, and a failed step is repeated."""

from types import SimpleNamespace

import pytest
import trio

from meshlb.net.owned_tasks import call_until_done, run_for

pytestmark = pytest.mark.plants_bug


async def test_only_a_task_that_fails_ends_its_owner():
    ended = trio.Event()
    owner = SimpleNamespace(abort=ended.set)
    await run_for(owner, trio.sleep, 0)
    assert not ended.is_set()
    await run_for(owner, trio.sleep, -1)
    assert ended.is_set()


async def test_a_step_is_called_until_it_succeeds(autojump_clock):
    divisors = [0, 0, 0, 1, 2]
    async with trio.open_nursery() as nursery:
        call_until_done(nursery, "dividing", lambda: 1 / divisors.pop(0))
    assert divisors == [2]
