"""A running reactor, and sockets that record its callbacks."""

import socket
from collections.abc import AsyncIterator, Callable

import pytest
import trio
import trio.testing

from meshlb.net.reactor import Reactor
from tests.tasks import running_tasks

TEST_S_MAX = 30


@pytest.fixture
async def reactor() -> AsyncIterator[Reactor]:
    running = Reactor()
    with trio.fail_after(TEST_S_MAX):
        async with running_tasks(running.run):
            await trio.testing.wait_all_tasks_blocked()
            yield running
    running.close()


class Party:
    """A registered socket, its partner, and what happened to it."""

    def __init__(self, reactor: Reactor, act: Callable[[Party], None] | None = None) -> None:
        self.reactor = reactor
        self.partner, self.sock = socket.socketpair()
        self.sock.setblocking(False)
        self.fd = self.sock.fileno()
        self.events = 0
        self.asked = 0
        self.aborted = False
        self._act = act
        reactor.register(self.fd, self.on_event)

    def on_event(self, event: int) -> None:
        self.events += 1
        if self._act is not None:
            self._act(self)
        self.sock.recv(100)

    def check_deadline(self, now: float) -> float | None:
        self.asked += 1
        if self._act is not None:
            self._act(self)
        return None

    def abort(self) -> None:
        self.aborted = True
        self.close()

    def close(self) -> None:
        self.reactor.unregister(self.fd)
        self.sock.close()
        self.partner.close()


def fail(party: Party) -> None:
    raise RuntimeError("a bug")
