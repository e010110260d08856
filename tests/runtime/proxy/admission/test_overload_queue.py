"""The queue of new clients: who is next, and who is shed."""

import socket
from collections.abc import AsyncIterator

import pytest
import trio

from meshlb.core.load.adaptive_queue import LONG_WAIT_S
from meshlb.counters import ListenerCounters
from meshlb.net.reactor import Reactor
from meshlb.proxy.admission.overload_queue import SHED_CLIENT_LEFT, SHED_NO_CAPACITY, OverloadQueue
from tests.tasks import running_tasks


class Client:
    """A client in the queue, and its end of the connection."""

    def __init__(self, line: Line, name: int) -> None:
        self.line, self.name = line, name
        self.far, self.near = socket.socketpair()
        self.fd = self.near.fileno()

    def take_turn(self) -> None:
        self.line.served.append(self.name)

    def on_left(self, event: int) -> None:
        self.line.queue.shed(self, SHED_CLIENT_LEFT)

    def shed(self) -> None:
        self.line.shed.append(self.name)

    def abort(self) -> None:
        pytest.fail("a client's turn has raised")


class Line:
    """A queue whose reactor runs only in `serve`."""

    def __init__(self) -> None:
        self.reactor, self.counters = Reactor(), ListenerCounters()
        self.queue = OverloadQueue(self.reactor, self.counters)
        self.clients: list[Client] = []
        self.served: list[int] = []
        self.shed: list[int] = []

    def join(self, count: int, *, ago_s: float, is_returning: bool = False) -> None:
        self.reactor.now = trio.current_time() - ago_s
        for _ in range(count):
            self.clients.append(Client(self, len(self.clients)))
            self.queue.join(self.clients[-1], is_returning=is_returning)
        self.reactor.update_time()

    async def serve(self) -> list[int]:
        async with running_tasks(self.reactor.run):
            while not self.reactor.scheduler.is_idle:
                await trio.lowlevel.checkpoint()
        return self.served


@pytest.fixture
async def line(mock_clock) -> AsyncIterator[Line]:
    made = Line()
    yield made
    made.reactor.close()
    for client in made.clients:
        client.far.close()
        client.near.close()


async def test_a_short_queue_is_served_in_the_order_of_arrival(line: Line):
    line.join(5, ago_s=LONG_WAIT_S / 2)
    assert await line.serve() == [0, 1, 2, 3, 4]
    assert (line.counters.waiting, line.counters.waits.counts[-1]) == (0, 5)


async def test_clients_that_have_left_get_no_turn_and_the_newest_go_first(line: Line):
    line.join(6, ago_s=LONG_WAIT_S)
    for client in line.clients[:2]:
        client.far.close()
    assert await line.serve() == [5, 4, 3, 2]
    assert (sorted(line.shed), line.counters.shed) == ([0, 1], {SHED_CLIENT_LEFT: 2})


async def test_a_client_that_waits_is_never_shed_while_nobody_gives_up(line: Line):
    line.join(4, ago_s=300)
    assert not line.queue.try_shed_oldest()
    assert sorted(await line.serve()) == [0, 1, 2, 3]


async def test_while_clients_give_up_the_oldest_are_shed_only_to_make_room(line: Line):
    line.join(4, ago_s=300)
    for _ in range(8):
        line.queue.note_gave_up()
    assert line.queue.try_shed_oldest()
    assert await line.serve() == [3, 2, 1]
    assert (line.shed, line.counters.shed) == ([0], {SHED_NO_CAPACITY: 1})


async def test_a_client_has_given_up_only_if_it_waited_before_it_left(line: Line):
    line.join(1, ago_s=2)
    line.join(3, ago_s=0)
    for client in line.clients:
        client.far.close()
    await line.serve()
    counted = {row.reason: row.clients for row in line.counters.outcome_rows()}
    assert counted == {"gave_up": 1, "client_left": 3}


async def test_clients_that_left_before_they_were_accepted_cost_nobody_a_place(line: Line):
    line.join(4, ago_s=300)
    for name in range(4, 20):
        line.clients.append(client := Client(line, name))
        client.far.close()
        line.queue.join(client, is_returning=False)
        line.queue.shed(client, SHED_CLIENT_LEFT)
    assert not line.queue.try_shed_oldest()
