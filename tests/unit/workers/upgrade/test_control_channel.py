"""The channel between a node and an earlier process."""

import socket

import pytest
import trio

from meshlb.logs.bugs import bugs
from meshlb.workers.upgrade.control_channel import UNSENT_MAX, ControlChannel


async def test_a_channel_with_too_many_unsent_messages_is_given_up() -> None:
    here, there = socket.socketpair()
    with here, there:
        channel = ControlChannel(here)
        for _ in range(UNSENT_MAX):
            channel.put("review")
        assert not channel.is_flushed
        channel.put("review")
        assert channel.is_flushed


@pytest.mark.plants_bug
async def test_only_the_failure_of_a_message_about_access_closes_the_channel() -> None:
    handled = []

    async def fail(message) -> None:
        handled.append(message.what)
        raise RuntimeError

    here, there = map(ControlChannel, socket.socketpair())
    there.put("bug", part="over there", error="KeyError", frames=["a:1 in b"], times=3)
    for what in ("counted", "verdicts", "rooms"):
        there.put(what)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(there.run, fail)
        await here.run(fail)
    assert handled == ["counted", "verdicts"]
    assert {bug.part for bug in bugs.take()} >= {"over there", "earlier processes"}
