"""Deferred calls are made in order, within a limit, and independently of each other."""

from functools import partial

import pytest
from structlog.testing import capture_logs

from meshlb.net.deferred import CALLS_MAX, DeferredCalls


def test_calls_wait_until_the_limit_is_reached_or_they_are_run() -> None:
    calls, made = DeferredCalls(), list[int]()
    for number in range(CALLS_MAX + 2):
        calls.add(partial(made.append, number))
    assert made == list(range(CALLS_MAX))
    calls.run()
    assert made == list(range(CALLS_MAX + 2))


@pytest.mark.plants_bug
def test_a_call_that_fails_is_logged_and_the_others_are_made() -> None:
    calls, made = DeferredCalls(), list[int]()
    calls.add(partial(made.remove, 1))
    calls.add(partial(made.append, 2))
    with capture_logs() as logged:
        calls.run()
    assert (made, len(logged)) == ([2], 1)
