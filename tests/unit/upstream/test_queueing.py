import math
from functools import partial

import pytest
import trio

from meshlb.core.load.rate_limits import LimitSharing
from meshlb.errors import UpstreamError
from meshlb.net.reactor import Reactor
from meshlb.upstream.queueing import (
    ADMITTED_MAX,
    BORROW_EVERY_S,
    QUEUE_POLL_S,
    SLOT_FREE,
    Capacity,
    Queue,
)
from tests.tasks import running_tasks


class Busy:
    """A backend whose requests the test begins and ends."""

    name = "s1"
    connections = 0
    accepts_new = accepts_pinned = True
    precedence = (0, False)
    processes = 1
    peer_connections = 0
    neighbour = None
    """The same backend, as the other process of the node sees it."""

    @property
    def node_connections(self):
        return self.connections + (self.neighbour.connections if self.neighbour else 0)

    @property
    def load(self):
        return self.node_connections + self.peer_connections

    def enter(self):
        self.connections += 1

    def leave(self):
        self.connections -= 1


@pytest.fixture
async def capacity_of(nursery):
    """A function that limits a backend, with a reactor that runs."""
    reactor = Reactor()
    nursery.start_soon(reactor.run)

    def make(busy, most, *, wait_s=60.0, sharers=1, part=1.0):
        capacity = Capacity(busy, reactor, lambda: LimitSharing(sharers, part))
        capacity.set_limit(most, queue_timeout_s=wait_s, redispatchable=Queue())
        return capacity

    yield make
    nursery.cancel_scope.cancel()
    reactor.close()


async def test_waiting_requests_are_served_first_in_first_out(autojump_clock, capacity_of):
    busy, served = Busy(), []
    capacity = capacity_of(busy, 1)

    async def ask(number):
        await capacity.wait()
        busy.connections += 1
        served.append((number, trio.current_time()))
        await trio.sleep(1)
        busy.connections -= 1
        capacity.wake_next()

    async with trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(ask, number)
            await trio.testing.wait_all_tasks_blocked()
            assert capacity.is_full
    start = served[0][1]
    assert served == [(number, pytest.approx(start + number)) for number in range(4)]
    assert not capacity.is_full


async def test_a_cancelled_wait_leaves_the_queue_and_a_timeout_gives_503(
    autojump_clock, capacity_of
):
    busy = Busy()
    busy.connections = 1
    capacity = capacity_of(busy, 1, wait_s=2.0)
    async with running_tasks(capacity.wait):
        await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(UpstreamError, match="s1 is at `max_connections`") as refused:
        await capacity.wait()
    assert refused.value.status == 503


async def test_a_process_always_gets_its_share_and_borrows_unused_capacity(
    autojump_clock, capacity_of
):
    busy = Busy()
    capacity = capacity_of(busy, 9, sharers=3)
    busy.peer_connections = 9
    for busy.connections in range(3):
        assert not capacity.is_full
    busy.connections = 3
    assert capacity.is_full
    before = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(capacity.wait)
        await trio.sleep(1)
        busy.peer_connections = 5  # Nobody tells of that.
    assert trio.current_time() - before < 1 + BORROW_EVERY_S + 2 * QUEUE_POLL_S


async def test_each_side_of_a_partition_gets_its_share_of_the_limit(autojump_clock, capacity_of):
    taken = []
    for nodes in (1, 2):
        sides = [Busy() for _ in range(nodes)]
        for _ in range(20):
            for busy in sides:
                capacity = capacity_of(busy, 6, sharers=nodes, part=nodes / 3)
                busy.peer_connections = sum(
                    other.connections for other in sides if other is not busy
                )
                busy.connections += not capacity.is_full
        taken.append(sum(busy.connections for busy in sides))
    assert taken == [2, 4]


@pytest.mark.parametrize(("elsewhere", "expected"), [(20, 10), (0, 30)])
async def test_nodes_that_fill_up_at_once_do_not_exceed_the_limit(
    autojump_clock, capacity_of, elsewhere, expected
):
    busy = Busy()
    capacity = capacity_of(busy, 30, sharers=3)

    def fill():
        while not capacity.is_full:
            busy.connections += 1
        return busy.connections

    assert fill() == 10
    busy.peer_connections = elsewhere  # As the others tell a moment later.
    for _ in range(10):
        await trio.sleep(BORROW_EVERY_S)
        fill()
    assert busy.connections == expected


async def test_a_waiting_unpinned_request_takes_a_free_slot_at_another_backend(
    autojump_clock, capacity_of
):
    there, here = Busy(), Busy()
    there.connections = here.connections = 1
    redispatchable, outcomes = Queue(), []
    queues = [capacity_of(busy, 1) for busy in (here, there)]
    for queue in queues:
        queue.set_limit(1, queue_timeout_s=60, redispatchable=redispatchable)

    async def ask(number, *, may_redispatch):
        is_here = await queues[0].wait(may_redispatch=may_redispatch)
        assert is_here or await queues[1].wait()
        (here if is_here else there).connections += 1
        outcomes.append((number, is_here))

    async with trio.open_nursery() as nursery:
        for number, may_redispatch in enumerate((False, True, True, True)):
            nursery.start_soon(partial(ask, number, may_redispatch=may_redispatch))
            await trio.testing.wait_all_tasks_blocked()
        there.accepts_new = False
        queues[1].set_limit(3, queue_timeout_s=60, redispatchable=redispatchable)
        await trio.testing.wait_all_tasks_blocked()
        assert not outcomes
        there.accepts_new = True
        queues[1].wake_next()
        await trio.testing.wait_all_tasks_blocked()
        assert outcomes == [(1, False), (2, False)]
        for _ in range(2):
            here.connections -= 1
            queues[0].wake_next()
            await trio.testing.wait_all_tasks_blocked()
    assert outcomes[2:] == [(0, True), (3, True)]
    assert not redispatchable


async def test_a_queued_request_does_not_move_to_a_backup(autojump_clock, capacity_of):
    first, backup = Busy(), Busy()
    first.connections, backup.precedence = 1, (1, False)
    redispatchable, left = Queue(), []
    queues = [capacity_of(busy, 1) for busy in (first, backup)]
    for queue in queues:
        queue.set_limit(1, queue_timeout_s=60, redispatchable=redispatchable)

    async def ask():
        left.append(await queues[0].wait(may_redispatch=True))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        queues[1].wake_next()
        await trio.testing.wait_all_tasks_blocked()
        assert not left
        first.connections, backup.connections = 0, 1
        queues[0].wake_next()
        await trio.testing.wait_all_tasks_blocked()
        assert left == [True]
        # Who waits at a backup may go to those before it.
        queues.reverse()
        first.connections = 1
        nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        first.connections = 0
        queues[1].wake_next()
    assert left == [True, False]


async def test_the_processes_of_a_node_take_turns_at_the_only_place(autojump_clock, capacity_of):
    views = [Busy(), Busy()]
    served = []

    async def ask(process, capacity, busy):
        assert await capacity.wait()
        busy.connections += 1
        assert busy.node_connections == 1
        served.append(process)
        await trio.sleep(1)
        busy.connections -= 1
        capacity.wake_next()

    async with trio.open_nursery() as nursery:
        for process, (busy, neighbour) in enumerate((views, views[::-1])):
            busy.neighbour, busy.processes = neighbour, 2
            capacity = capacity_of(busy, 1, wait_s=600, sharers=6)
            for _ in range(40):
                nursery.start_soon(ask, process, capacity, busy)
    assert len(served) == 80
    assert {*served[:40]} == {0, 1}


async def test_a_request_beyond_a_full_queue_gets_503_without_waiting(
    autojump_clock, capacity_of, nursery, monkeypatch
):
    monkeypatch.setattr("meshlb.upstream.queueing.WAITING_MAX", 2)
    busy = Busy()
    busy.connections = 1
    capacity = capacity_of(busy, 1, wait_s=math.inf)
    for _ in range(2):
        nursery.start_soon(capacity.wait)
    await trio.testing.wait_all_tasks_blocked()
    with trio.fail_after(1), pytest.raises(UpstreamError, match="its queue is full") as refused:
        await capacity.wait()
    assert (refused.value.status, len(capacity.waiting)) == (503, 2)


async def test_a_crowd_that_gets_room_at_once_is_admitted_over_several_batches(
    autojump_clock, capacity_of
):
    busy, batches = Busy(), []
    busy.connections = 1
    capacity = capacity_of(busy, 1)

    def on_end(turn):
        assert turn.result is SLOT_FREE
        batches.append(capacity._reactor.batch)

    for _ in range(ADMITTED_MAX + 1):
        capacity.join(on_end, None, False)
    capacity.set_limit(math.inf, queue_timeout_s=60, redispatchable=Queue())
    await trio.testing.wait_all_tasks_blocked()
    assert batches == [batches[0]] * ADMITTED_MAX + [batches[0] + 1]


@pytest.mark.plants_bug
async def test_a_request_whose_code_raises_is_aborted_and_the_next_one_is_served(
    autojump_clock, capacity_of
):
    busy, events = Busy(), []
    busy.connections = 1
    capacity = capacity_of(busy, 1)

    class Owner:
        def abort(self):
            events.append("aborted")

    capacity.join(lambda _: 1 / 0, Owner(), False)
    capacity.join(lambda _: events.append("served"), None, False)
    busy.leave()
    capacity.wake_next()
    await trio.testing.wait_all_tasks_blocked()
    assert events == ["aborted", "served"]


async def test_a_process_fills_its_share_at_once_and_contends_for_the_rest(
    autojump_clock, capacity_of
):
    busy, neighbour = Busy(), Busy()
    busy.neighbour, busy.processes, busy.connections = neighbour, 2, 8
    capacity = capacity_of(busy, 8, sharers=2)
    assert capacity.is_full
    for _ in range(8):
        capacity.join(lambda _: busy.enter(), None, False)
    busy.connections = 0
    capacity.wake_next()
    await trio.testing.wait_all_tasks_blocked()
    assert busy.connections == 4
    await trio.sleep(QUEUE_POLL_S)
    assert busy.connections == 8
