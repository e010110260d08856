"""Broadcasts against members that stay silent, go away, come back or get it twice."""

from collections.abc import Callable, Collection

import msgpack
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.cluster.backends.override_gossip import OverrideGossip
from meshlb.cluster.transport.broadcasts import HANDLED_MAX, IN_FLIGHT_MAX, Broadcasts, Receipt
from meshlb.errors import UnsendableError
from meshlb.model import BackendState, BootId, NodeName
from meshlb.store.files import NO_CLUSTER, overrides_file
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import (
    BEST_EFFORT_NUMBER,
    BackendOverride,
    Broadcast,
    BroadcastAck,
    Message,
    Payload,
)
from meshlb.wire.topics import Topic
from tests.fakes.collaborators import bare_overrides

ME, B, C = NodeName("a"), NodeName("b"), NodeName("c")
BOOT = BootId(1)
NEWS, OTHER = Topic("news", Payload), Topic("other", Payload)
TIMEOUT_S = 5.0


class Broadcaster:
    def __init__(self) -> None:
        self.sent: list[tuple[NodeName, Message]] = []
        self.handled: list[tuple[NodeName, Payload]] = []
        self.members: Collection[NodeName] = ()
        self.broadcasts = Broadcasts(
            lambda peer, message: self.sent.append((peer, message)),
            lambda: self.members,
            is_refused=lambda topic: False,
        )
        self.broadcasts.handle(NEWS, lambda sender, payload: self.handled.append((sender, payload)))

    async def tell(
        self,
        *members: NodeName,
        then: Callable[[], None] = lambda: None,
        timeout_s: float = TIMEOUT_S,
    ) -> Receipt:
        """Tell `members`; `then` happens while that is under way."""
        receipts: list[Receipt] = []

        async def tell() -> None:
            self.members = members
            receipts.append(
                await self.broadcasts.broadcast(NEWS, Payload(b"x"), timeout_s=timeout_s)
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(tell)
            await trio.testing.wait_all_tasks_blocked()
            then()
        return receipts[0]

    def ack(self, member: NodeName, number: int = 1) -> None:
        self.broadcasts.receive(member, BOOT, BroadcastAck(number))


async def test_it_is_done_once_every_member_has_acknowledged(autojump_clock: object) -> None:
    rig = Broadcaster()

    def acknowledge() -> None:
        rig.ack(B)
        rig.ack(C)

    receipt = await rig.tell(B, C, then=acknowledge)
    assert receipt == Receipt((B, C), (), ())
    assert not receipt.waiting_for
    assert rig.sent == [
        (B, Broadcast(1, NEWS.name, Payload(b"x"))),
        (C, Broadcast(1, NEWS.name, Payload(b"x"))),
    ]


async def test_members_that_stay_silent_are_named_in_the_end(autojump_clock: object) -> None:
    rig = Broadcaster()
    receipt = await rig.tell(B, C, then=lambda: rig.ack(C))
    assert receipt == Receipt((C,), (B,), ())
    assert receipt.waiting_for


async def test_nobody_waits_for_a_member_that_is_gone(autojump_clock: object) -> None:
    rig = Broadcaster()

    def lose() -> None:
        rig.ack(C)
        rig.broadcasts.on_member_gone(B)
        rig.broadcasts.on_member_gone(NodeName("stranger"))

    before = trio.current_time()
    receipt = await rig.tell(B, C, then=lose)
    assert receipt == Receipt((C,), (), (B,))
    assert not receipt.waiting_for
    assert trio.current_time() == before


async def test_unacknowledged_broadcasts_are_resent_on_a_new_stream(autojump_clock: object) -> None:
    rig = Broadcaster()

    def reconnect() -> None:
        rig.ack(C)
        rig.sent.clear()
        rig.broadcasts.on_link_opened(B)
        rig.broadcasts.on_link_opened(C)
        assert rig.sent == [(B, Broadcast(1, NEWS.name, Payload(b"x")))]
        rig.ack(B)

    assert (await rig.tell(B, C, then=reconnect)).acknowledged == (B, C)
    rig.sent.clear()
    rig.broadcasts.on_link_opened(B)
    assert rig.sent == [], "it is done"


async def test_alone_or_without_waiting_it_returns_at_once(autojump_clock: object) -> None:
    rig = Broadcaster()
    before = trio.current_time()
    assert await rig.tell() == Receipt((), (), ())
    assert (await rig.tell(B, timeout_s=0.0)).waiting_for == (B,)
    assert trio.current_time() == before


async def test_acks_from_the_wrong_member_or_for_another_broadcast_are_ignored(
    autojump_clock: object,
) -> None:
    rig = Broadcaster()

    def confuse() -> None:
        rig.ack(C)
        rig.ack(B, number=2)

    assert await rig.tell(B, then=confuse) == Receipt((), (B,), ())


async def test_only_so_many_are_under_way_and_the_others_wait_their_turn(
    autojump_clock: object,
) -> None:
    rig = Broadcaster()
    async with trio.open_nursery() as nursery:
        for _ in range(IN_FLIGHT_MAX + 2):
            nursery.start_soon(rig.tell, B)
        await trio.testing.wait_all_tasks_blocked()
        assert len(rig.sent) == IN_FLIGHT_MAX
        rig.ack(B, number=1)
        await trio.testing.wait_all_tasks_blocked()
        assert len(rig.sent) == IN_FLIGHT_MAX + 1
    assert len(rig.sent) == IN_FLIGHT_MAX + 2


async def test_a_payload_that_is_too_long_is_refused() -> None:
    with pytest.raises(UnsendableError, match="at most 16,384 bytes"):
        await Broadcaster().broadcasts.broadcast(NEWS, Payload(bytes(PAYLOAD_BYTES_MAX + 1)))


def test_a_duplicate_is_acknowledged_again_and_handled_once() -> None:
    rig = Broadcaster()
    for boot_id in (BOOT, BOOT, BootId(2)):
        rig.broadcasts.receive(B, boot_id, Broadcast(1, NEWS.name, Payload(b"x")))
    assert rig.handled == [(B, b"x"), (B, b"x")]
    assert rig.sent == [(B, BroadcastAck(1))] * 3


def test_a_number_that_a_restored_machine_uses_again_is_not_a_duplicate() -> None:
    rig = Broadcaster()
    for payload in (b"x", b"y", b"y"):
        rig.broadcasts.receive(B, BOOT, Broadcast(1, NEWS.name, Payload(payload)))
    assert rig.handled == [(B, b"x"), (B, b"y")]


def test_a_malformed_broadcast_is_logged_and_acknowledged() -> None:
    rig = Broadcaster()
    rig.broadcasts.handle(NEWS, lambda sender, payload: msgpack.unpackb(payload))
    with capture_logs() as lines:
        rig.broadcasts.receive(B, BOOT, Broadcast(1, NEWS.name, Payload(b"\xc1")))
    assert [(line["event"], line["sender"], line["topic"]) for line in lines] == [
        ("ignored a malformed broadcast from a member", B, NEWS.name)
    ]
    assert rig.sent == [(B, BroadcastAck(1))]


def test_a_topic_that_nobody_handles_is_not_acknowledged() -> None:
    rig = Broadcaster()
    rig.broadcasts.receive(B, BOOT, Broadcast(1, OTHER, Payload(b"x")))
    assert rig.sent == []


def test_only_so_many_are_remembered() -> None:
    rig = Broadcaster()
    for number in range(1, HANDLED_MAX + 2):
        rig.broadcasts.receive(B, BOOT, Broadcast(number, NEWS.name, Payload(b"")))
    assert len(rig.broadcasts._handled) == HANDLED_MAX


async def test_a_posting_is_handled_each_time_and_never_acknowledged() -> None:
    rig = Broadcaster()
    for _ in range(2):
        rig.broadcasts.receive(B, BOOT, Broadcast(BEST_EFFORT_NUMBER, NEWS.name, Payload(b"x")))
    assert rig.handled == [(B, b"x"), (B, b"x")]
    assert rig.sent == []


@pytest.mark.parametrize("alive", [(B,), ()])
async def test_an_order_waits_for_the_slow_disk_of_a_member_that_answers_probes(
    autojump_clock: object, alive: tuple[NodeName, ...]
) -> None:
    rig, known = Broadcaster(), bare_overrides(ME, overrides_file(None, NO_CLUSTER))
    rig.members = (B,)
    gossip = OverrideGossip(known, broadcasts=rig.broadcasts, on_new_override=id, send_to_all=print)

    async def flush_twice() -> None:
        await trio.sleep(2 * 1.5)
        rig.ack(B)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(flush_twice)
        order = BackendOverride("app", "s1", BackendState.DRAINING, 1, ME)
        receipt, _ = await gossip.broadcast(order, lambda: alive)
    assert receipt.acknowledged == alive
