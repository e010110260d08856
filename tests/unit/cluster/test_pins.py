"""The loop of the claim machine: commit first, then let out, and judge nobody while late."""

import itertools
import socket
from dataclasses import replace

import pytest
import trio
import trio.testing

from meshlb.cluster.member_loop import BUSY_EVENTS_MIN, RealTimeLoop
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.replicated_pins import BUSY_BATCH_S, ReplicatedPins
from meshlb.cluster.pins.replication import DEFERRED_MAX, PULL_STALL_S
from meshlb.cluster.pins.stick_table import MemberTable, TableClock
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin
from meshlb.counters import MeshCounters
from meshlb.model import BootId, KeySource, NodeName, SessionKey
from meshlb.net.reactor import Reactor
from meshlb.wire.messages import Claim, Delta, DeltaAck, Message, Rank, Replicate, ViewMarker
from tests.fakes.pins import DictStore
from tests.fakes.swim import membership
from tests.runtime.cluster.kit import key_of, proposal
from tests.tasks import running_tasks

ME, PEER = NodeName("me"), NodeName("peer")


class World(DictStore):
    """Store and streams in one diary."""

    def __init__(self) -> None:
        super().__init__()
        self.diary: list[object] = []
        self.clock = TableClock()
        self.reactor = Reactor()
        self.loop = RealTimeLoop(self.reactor)
        self.pins = ReplicatedPins(
            LocalTable(ME, self, self, MeshCounters()),
            log=ReplicationLog(BootId(1)),
            loop=self.loop,
            now=self.clock.now,
            ahead_s=self.clock.ahead_s,
        )
        self.table = MemberTable(self.pins, self.clock, membership())

    def put(self, key: SessionKey, pin: Pin) -> None:
        super().put(key, pin)
        self.diary.append("put")

    def commit(self) -> None:
        self.diary.append("commit")

    def send(self, peer: NodeName, message: Message) -> None:
        self.diary.append(message)

    def accepts_more(self, peer: NodeName) -> bool:
        return True

    def peers(self) -> list[NodeName]:
        return [PEER]

    def flush(self) -> None:
        self.diary.append("flush")

    def link(self) -> None:
        """A stream to the peer, both owners by the same view."""
        self.pins.on_stream_opened(PEER, BootId(2))
        self.pins.on_frame(PEER, [DeltaAck(BootId(0), 0)])
        self.pins.on_event(ViewChanged((ME, PEER), view_id=7, quorate=True))
        self.pins.on_frame(PEER, [ViewMarker(7)])


async def test_deltas_are_sent_only_after_their_pins_are_committed() -> None:
    world = World()
    world.link()
    async with running_tasks(world.reactor.run, world.loop.run):
        await trio.testing.wait_all_tasks_blocked()
        world.diary.clear()
        for number in range(100):
            world.table.create_unclaimed(proposal(key_of(number), "s1"))
        await trio.testing.wait_all_tasks_blocked()
    kinds = [entry if isinstance(entry, str) else type(entry) for entry in world.diary]
    assert kinds == [*["put"] * 100, "commit", Delta, "flush"], "all in one round"


@pytest.mark.parametrize(("passes_s", "rounds"), [(0.0, 1), (BUSY_BATCH_S, 3)])
async def test_a_busy_node_goes_on_listening_before_it_commits(
    passes_s: float, rounds: int, autojump_clock: trio.testing.MockClock
) -> None:
    world = World()
    world.link()
    pairs = [socket.socketpair() for _ in range(BUSY_EVENTS_MIN)]
    numbers = iter(range(6 * len(pairs)))

    def hear(here: socket.socket, there: socket.socket) -> None:
        here.recv(1)
        number = next(numbers)
        world.table.create_unclaimed(proposal(key_of(number), "s1"))
        if number < 5 * len(pairs):
            there.send(b".")  # the next batch has as many events
        if number % len(pairs) == 0:
            autojump_clock.jump(passes_s)

    async with running_tasks(world.reactor.run, world.loop.run):
        await trio.testing.wait_all_tasks_blocked()
        world.diary.clear()
        for here, there in pairs:
            world.reactor.register(here.fileno(), lambda _, pair=(here, there): hear(*pair))
            there.send(b".")
        await trio.testing.wait_all_tasks_blocked()
    assert next(numbers, None) is None
    assert world.diary.count("commit") == rounds
    for each in itertools.chain(*pairs):
        each.close()


async def test_a_client_that_goes_away_leaves_its_claim_behind(nursery: trio.Nursery) -> None:
    world = World()
    nursery.start_soon(world.reactor.run)
    nursery.start_soon(world.loop.run)
    with trio.move_on_after(0.01):  # no owners yet: the claim has to wait
        await world.table.claim(proposal(key_of(1), "s1"))
    world.pins.on_event(ViewChanged((ME,), view_id=7, quorate=True))
    pin = await world.table.claim(proposal(key_of(1), "s2"))
    assert pin.rank is Rank.QUORATE


async def test_a_claim_is_not_resent_right_after_a_process_pause(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    world = World()
    world.link()
    asked = {Claim, Replicate}
    nursery.start_soon(world.reactor.run)
    nursery.start_soon(world.loop.run)
    nursery.start_soon(world.table.claim, proposal(key_of(1), "s1"))
    await trio.testing.wait_all_tasks_blocked()
    assert asked & {type(entry) for entry in world.diary}
    world.diary.clear()
    autojump_clock.autojump_threshold = float("inf")
    autojump_clock.jump(0.5)  # the process stood still
    await trio.testing.wait_all_tasks_blocked()
    assert not asked & {type(entry) for entry in world.diary}


async def test_a_pull_is_given_up_when_its_peer_is_silent_but_not_after_a_process_pause(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    world = World()
    world.link()
    nursery.start_soon(world.reactor.run)
    nursery.start_soon(world.loop.run)
    world.pins.pull(PEER, is_synced=True)
    await trio.sleep(0.1)
    autojump_clock.jump(10 * PULL_STALL_S)
    await trio.sleep(PULL_STALL_S / 2)
    assert not world.pins.replication.stalls_by_peer
    await trio.sleep(PULL_STALL_S)
    assert world.pins.replication.stalls_by_peer == {PEER: 1}


async def test_an_unpin_is_committed_before_it_returns() -> None:
    world = World()
    world.table.create_unclaimed(proposal(key_of(1), "s1"))
    world.pins.lane.run_round(trio.current_time())
    world.diary.clear()
    assert world.table.unpin(key_of(1))
    assert world.diary == ["put", "commit"]


def restore_from_cookies(world: World, *numbers: int, epoch: int = 0) -> None:
    for number in numbers:
        by_cookie = replace(proposal(key_of(number), "s1"), by=KeySource.COOKIE)
        world.table.create_unclaimed(by_cookie, epoch=epoch)


REASONS_TO_SEND = {
    "a digest": lambda _: trio.lowlevel.current_clock().jump(1.01),
    "a marker": lambda world: world.pins.on_event(ViewChanged((ME, PEER), view_id=8, quorate=True)),
    "a moved session": lambda world: restore_from_cookies(world, 2, epoch=1),
    "a full batch": lambda world: restore_from_cookies(world, *range(2, 2 + DEFERRED_MAX)),
    "leaving": lambda world: world.pins.leave(),
}


@pytest.mark.parametrize("reason", REASONS_TO_SEND)
async def test_the_pin_of_a_cookie_is_committed_at_once_but_sent_later(mock_clock, reason) -> None:
    world = World()
    world.link()
    world.loop.run_woken()
    world.diary.clear()
    restore_from_cookies(world, 1)
    world.loop.run_woken()
    assert world.diary == ["put", "commit", "flush"]
    assert world.pins.has_unacknowledged()
    REASONS_TO_SEND[reason](world)
    world.loop.run_woken()
    world.loop.run_due()
    first = next(each for each in world.diary if not isinstance(each, str))
    assert isinstance(first, Delta)
    assert first.pins[0].key == key_of(1)
