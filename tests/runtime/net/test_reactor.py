"""The reactor itself: order, stale events, time, and callbacks that fail."""

import os
import socket
from collections import Counter
from contextlib import ExitStack
from functools import partial

import pytest
import trio
import trio.lowlevel
import trio.testing
from structlog.testing import capture_logs

from meshlb.net.reactor import (
    BATCH_EVENTS_MAX,
    BROKEN,
    HANG_UPS_PER_BATCH_MAX,
    READ,
    WRITE,
    Reactor,
)
from meshlb.proxy.fast_path.loading import enable_fast_path
from tests.runtime.net.reactors import Party, fail
from tests.runtime.net.reactors import reactor as reactor


async def blocked() -> None:
    await trio.testing.wait_all_tasks_blocked()


@pytest.mark.plants_bug
async def test_a_callback_that_raises_costs_its_owner_and_nobody_else(reactor: Reactor):
    bad, good = Party(reactor, fail), Party(reactor)
    with capture_logs() as logs:
        bad.partner.send(b"x")
        good.partner.send(b"x")
        await blocked()
    assert bad.aborted
    assert (good.events, good.aborted) == (1, False)
    assert len(reactor) == 1
    assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
    good.close()


@pytest.mark.plants_bug
async def test_a_time_out_that_raises_costs_its_owner_and_nobody_else(reactor: Reactor):
    bad, good = Party(reactor, fail), Party(reactor)
    with capture_logs():
        reactor.schedule(bad, trio.current_time())
        reactor.schedule(good, trio.current_time())
        await trio.sleep(0.25)
    assert bad.aborted
    assert good.asked == 1
    good.close()


@pytest.mark.plants_bug
async def test_an_owner_that_cannot_even_be_ended_costs_nobody_else(reactor: Reactor):
    bad, good = Party(reactor, fail), Party(reactor)
    bad.reactor = None
    with capture_logs():
        bad.partner.send(b"x")
        good.partner.send(b"x")
        await blocked()
    assert good.events == 1
    assert len(reactor) == 1
    bad.sock.close()
    bad.partner.close()
    good.close()


async def test_an_event_of_a_closed_socket_does_not_reach_the_one_that_reuses_its_number(
    reactor: Reactor,
):
    newcomers = []

    def replace(party: Party) -> None:
        other = second if party is first else first
        if newcomers or other.events:
            return
        other.close()
        newcomers.append(Party(reactor))
        assert newcomers[0].fd == other.fd

    first, second = Party(reactor, replace), Party(reactor, replace)
    first.partner.send(b"x")
    second.partner.send(b"x")
    await blocked()
    assert newcomers[0].events == 0
    newcomers[0].partner.send(b"x")
    await blocked()
    assert newcomers[0].events == 1
    for party in (first, second, *newcomers):
        party.close()


@pytest.mark.parametrize(
    ("changes", "at_once"),
    [
        ((0,), False),
        ((0, READ), False),
        ((WRITE, READ | WRITE), False),
        ((READ | WRITE,), True),
        ((READ | WRITE, READ), True),
    ],
    ids=["stopped", "stopped and begun", "exchanged for a while", "more", "more for a while"],
)
async def test_an_event_counts_if_it_was_waited_for_all_the_time_since_its_batch_began(
    reactor: Reactor, changes, at_once
):
    read_in: list[int] = []

    def read(party: Party, event: int) -> None:
        if not event & READ:
            return
        read_in.append(reactor.batch)
        party.sock.recv(100)
        if len(read_in) == 1:
            other = second if party is first else first
            for interest in changes:
                reactor.watch(other.fd, interest)

    first, second = Party(reactor), Party(reactor)
    for party in (first, second):
        reactor.hand_over(party.fd, partial(read, party))
        party.partner.send(b"x")
    while not read_in:
        await trio.lowlevel.checkpoint()
    for party in (first, second):
        reactor.watch(party.fd, READ)
    await blocked()
    assert len(read_in) == 2, "nothing is lost"
    assert (read_in[0] == read_in[1]) is at_once
    first.close()
    second.close()


async def test_an_event_does_not_reach_a_handler_that_was_registered_in_its_batch(reactor: Reactor):
    told: list[int] = []

    def replace(party: Party) -> None:
        if not told:
            other = second if party is first else first
            reactor.register(other.fd, lambda _: (told.append(reactor.batch), other.sock.recv(1)))
            told.append(reactor.batch)

    first, second = Party(reactor, replace), Party(reactor, replace)
    first.partner.send(b"x")
    second.partner.send(b"x")
    await blocked()
    assert told == [told[0], told[0] + 1]
    first.close()
    second.close()


async def test_a_time_out_that_is_set_while_the_reactor_sleeps_is_kept(reactor: Reactor):
    party = Party(reactor)
    await blocked()
    reactor.schedule(party, trio.current_time() + 0.05)
    await trio.sleep(0.3)
    assert party.asked == 1
    party.close()


async def test_bytes_that_came_in_time_are_read_before_a_late_timeout_check(reactor: Reactor):
    order = []
    party = Party(reactor, lambda party: order.append((party.events, party.asked)))
    reactor.schedule(party, trio.current_time())
    await trio.lowlevel.checkpoint()
    party.partner.send(b"x")
    deadline = trio.current_time() + 0.2
    while trio.current_time() < deadline:  # The whole process stands still.
        pass
    await blocked()
    assert order == [(1, 0), (1, 1)]
    party.close()


async def test_a_flood_of_events_leaves_turns_for_other_tasks(reactor: Reactor):
    ready, other = socket.socketpair()
    calls = 0

    def never_reads(event: int) -> None:
        nonlocal calls
        calls += 1

    other.send(b"x")
    reactor.register(ready.fileno(), never_reads, READ)
    for _ in range(50):
        await trio.lowlevel.checkpoint()
    assert calls > 0
    reactor.unregister(ready.fileno())
    ready.close()
    other.close()


async def test_a_callback_runs_once_after_all_events_of_its_batch(reactor: Reactor):
    diary = []
    is_coming = False

    def act(party: Party) -> None:
        nonlocal is_coming
        diary.append("event")
        if not is_coming:
            is_coming = True
            reactor.call_after_batch(lambda: diary.append("behind"))

    parties = [Party(reactor, act) for _ in range(3)]
    for party in parties:
        party.partner.send(b"x")
    await blocked()
    assert diary == ["event", "event", "event", "behind"]
    for party in parties:
        party.close()


async def test_a_sleeping_reactor_wakes_for_what_is_to_be_done_behind(reactor: Reactor):
    diary = []

    def first() -> None:
        diary.append("first")
        reactor.call_after_batch(lambda: diary.append("second"))

    reactor.call_after_batch(first)
    await blocked()
    assert diary == ["first", "second"]


async def test_what_is_done_behind_in_many_steps_waits_for_nobody_between_them(reactor: Reactor):
    """To wait for events before each step would outlast the limit of `running` many times."""
    steps_left, done = 10_000, trio.Event()

    def step() -> None:
        nonlocal steps_left
        steps_left -= 1
        if steps_left:
            reactor.call_after_batch(step)
        else:
            done.set()

    reactor.call_after_batch(step)
    await done.wait()


async def test_events_that_come_often_cost_no_pass_of_the_loop_of_trio(reactor: Reactor):
    class Passes(trio.abc.Instrument):
        count = 0

        def before_io_wait(self, timeout: float) -> None:
            self.count += 1

    left, right = Party(reactor), Party(reactor)
    left_over, done = 100, trio.Event()

    def answer(party: Party) -> None:
        nonlocal left_over
        if left_over:
            left_over -= 1
            other = right if party is left else left
            other.partner.send(b"x")
        else:
            done.set()

    left._act = right._act = answer
    passes = Passes()
    trio.lowlevel.add_instrument(passes)
    left.partner.send(b"x")
    await done.wait()
    trio.lowlevel.remove_instrument(passes)
    assert left.events + right.events == 101
    assert passes.count < 50
    left.close()
    right.close()


@pytest.mark.parametrize("speed_up", [lambda _: None, enable_fast_path])
async def test_a_crowd_that_leaves_holds_nobody_up(reactor: Reactor, speed_up):
    speed_up(reactor)
    ended: Counter[int] = Counter()
    served: list[int] = []

    def end(party: Party, event: int) -> None:
        assert not event & ~(READ | BROKEN)
        ended[reactor.batch] += 1
        party.close()

    crowd = [Party(reactor) for _ in range(10 * HANG_UPS_PER_BATCH_MAX)]
    for party in crowd:
        reactor.register(party.fd, partial(end, party))
    asking = Party(reactor, lambda _: served.append(reactor.batch))
    for party in crowd:
        party.partner.close()
    asking.partner.send(b"x")
    while len(reactor) > 1:
        await trio.lowlevel.checkpoint()
    assert max(ended.values()) == HANG_UPS_PER_BATCH_MAX
    assert served == [min(ended)]
    asking.close()


@pytest.mark.parametrize("speed_up", [lambda _: None, enable_fast_path])
async def test_events_that_came_in_time_are_handled_before_timeouts(
    reactor: Reactor, speed_up, mock_clock
):
    speed_up(reactor)
    unheard: list[Party] = []

    def hear(party: Party) -> None:
        if party.events:
            reactor.unregister(party.fd)
        else:
            unheard.append(party)

    crowd = [Party(reactor, hear) for _ in range(10 * HANG_UPS_PER_BATCH_MAX)]
    for party in reversed(crowd):
        reactor.schedule(party, 1.0)
        party.partner.send(b"just in time")
        party.partner.shutdown(socket.SHUT_WR)
    mock_clock.jump(1.25)  # Nobody has read meanwhile, and it is too short for a grace period.
    while not all(party.asked for party in crowd):
        await trio.lowlevel.checkpoint()
    assert not unheard
    for party in crowd:
        party.close()


async def test_a_loop_over_many_gives_way(reactor: Reactor):
    turns: Counter[int] = Counter()
    reactor.for_each_in_batches(
        range(3 * HANG_UPS_PER_BATCH_MAX), lambda _: turns.update([reactor.batch])
    )
    assert turns.total() == HANG_UPS_PER_BATCH_MAX
    while turns.total() < 3 * HANG_UPS_PER_BATCH_MAX:
        await trio.lowlevel.checkpoint()
    assert max(turns.values()) == HANG_UPS_PER_BATCH_MAX  # On a busy machine, a round ends early.


async def test_events_beyond_a_full_batch_are_handled_next_and_before_time_outs(
    mock_clock, reactor: Reactor
):
    handled: Counter[int] = Counter()
    at_time_out = []

    def on_event(fd: int, event: int) -> None:
        handled[reactor.batch] += os.eventfd_read(fd)

    with ExitStack() as stack:
        for _ in range(BATCH_EVENTS_MAX + 1):
            fd = os.eventfd(1)
            stack.callback(os.close, fd)
            reactor.register(fd, partial(on_event, fd))
            stack.callback(reactor.unregister, fd)

        class Timer:
            def check_deadline(self, now: float) -> None:
                at_time_out.append(handled.total())

        reactor.deadlines.add(Timer(), reactor.now + 1)
        mock_clock.jump(reactor.deadlines.next_at - trio.current_time())
        while not at_time_out:
            await trio.lowlevel.checkpoint()
    assert (max(handled.values()), at_time_out) == (BATCH_EVENTS_MAX, [BATCH_EVENTS_MAX + 1])


@pytest.mark.parametrize("speed_up", [lambda _: None, enable_fast_path])
async def test_periodic_work_can_sleep_until_the_next_event(reactor: Reactor, speed_up):
    speed_up(reactor)
    party, called = Party(reactor), trio.Event()
    reactor.on_next_event = called.set
    await trio.sleep(0.02)
    assert not called.is_set()
    party.partner.send(b"x")
    await called.wait()
    assert (party.events, reactor.on_next_event) == (1, None)
    party.close()
