"""The line between a node and an earlier process."""

import socket

import pytest
import trio

from meshlb.logs.bugs import bugs
from meshlb.workers.upgrade.earlier_line import UNSENT_MAX, EarlierLine


async def test_a_line_with_too_many_unsent_messages_is_given_up() -> None:
    here, there = socket.socketpair()
    with here, there:
        line = EarlierLine(here)
        for _ in range(UNSENT_MAX):
            line.put("review")
        assert not line.is_flushed
        line.put("review")
        assert line.is_flushed


@pytest.mark.plants_bug
async def test_only_the_failure_of_a_message_about_access_closes_the_line() -> None:
    handled = []

    async def fail(message) -> None:
        handled.append(message.what)
        raise RuntimeError

    here, there = map(EarlierLine, socket.socketpair())
    there.put("bug", part="over there", error="KeyError", frames=["a:1 in b"], times=3)
    for what in ("counted", "verdicts", "rooms"):
        there.put(what)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.run, fail)
        await here.run(fail)
    assert handled == ["counted", "verdicts"]
    assert {bug.part for bug in bugs.take()} >= {"over there", "earlier processes"}
