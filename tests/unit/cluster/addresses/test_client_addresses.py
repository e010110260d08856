"""What members tell each other of where clients reach them."""

import dataclasses

import msgpack
import pytest
import trio
import trio.testing

from meshlb.cluster.addresses.client_addresses import (
    ADDRESSES_MAX,
    CLIENT_ADDRESSES_TOPIC,
    POLL_S,
    ClientAddresses,
    MemberAddresses,
)
from meshlb.core.addresses.dns_answers import NodeAddresses, NodeStanding, Reachability
from meshlb.model import MemberState, NodeName
from tests.fakes.mesh import FakeMesh, a_member

B = NodeName("b")
ALIVE = a_member("b")
HERE = NodeAddresses(("10.0.0.1",), NodeStanding.READY, Reachability.REACHABLE)
THERE = NodeAddresses(("10.0.0.2", "2001:db8::2"), NodeStanding.READY, Reachability.REACHABLE)


class AnnouncingMember:
    def __init__(self) -> None:
        self.said = MemberAddresses(NodeStanding.READY, HERE.addresses)
        self.mesh = FakeMesh("a", "b")
        self.clients = ClientAddresses(self.mesh, lambda: self.said)  # type: ignore[arg-type]  # alike

    @property
    def posted(self) -> list[tuple[object, object]]:
        assert {topic for topic, _, _ in self.mesh.told} <= {CLIENT_ADDRESSES_TOPIC}
        return [(msgpack.unpackb(payload), to) for _, payload, to in self.mesh.told]

    def hear(self, said: object) -> None:
        self.mesh.hear("b", CLIENT_ADDRESSES_TOPIC, msgpack.packb(said))

    def others(self) -> list[NodeAddresses]:
        here, *others = self.clients.all_nodes()
        assert here == NodeAddresses(self.said[1], self.said[0], Reachability.REACHABLE)
        return others


async def test_changes_are_broadcast_at_once_and_a_newcomer_gets_the_full_state(
    autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    rig = AnnouncingMember()
    nursery.start_soon(rig.clients.run)
    await trio.sleep(10 * POLL_S)
    assert rig.posted == [([2, ["10.0.0.1"]], None)]
    rig.mesh.opened(B)
    assert rig.posted[1:] == [([2, ["10.0.0.1"]], B)]
    rig.said = MemberAddresses(NodeStanding.CLOSED, ())
    rig.clients.announce()
    assert rig.posted[2:] == [([0, []], None)]


async def test_a_member_is_seen_by_its_state_and_its_stream() -> None:
    rig = AnnouncingMember()
    assert rig.others() == []
    rig.hear([2, THERE.addresses])
    assert rig.others() == [THERE]
    for state, sight in (
        (MemberState.SUSPECT, Reachability.SUSPECT),
        (MemberState.DEAD, Reachability.DEAD),
    ):
        rig.mesh.view[1:] = [dataclasses.replace(ALIVE, state=state)]
        assert rig.others() == [THERE._replace(reachability=sight)]
    rig.mesh.view[1:] = [dataclasses.replace(ALIVE, state=MemberState.LEFT)]
    assert rig.others() == []
    rig.mesh.view[1:] = [ALIVE]
    rig.mesh.closed(B)
    assert rig.others() == [THERE._replace(reachability=Reachability.SUSPECT)]


async def test_a_member_that_leaves_the_view_is_forgotten(
    autojump_clock: trio.testing.MockClock,
) -> None:
    rig = AnnouncingMember()
    rig.hear([2, THERE.addresses])
    rig.mesh.view[1:] = []
    with trio.move_on_after(POLL_S / 2):
        await rig.clients.run()
    rig.mesh.view[1:] = [ALIVE]
    assert rig.others() == []


@pytest.mark.parametrize(
    "said",
    [
        *([3, []], [2, ["shop.example"]], [2, ["10.0.0.3"] * (ADDRESSES_MAX + 1)]),
    ],
)
def test_a_malformed_address_report_changes_nothing(said: object) -> None:
    rig = AnnouncingMember()
    rig.hear([2, THERE.addresses])
    rig.hear(said)
    rig.mesh.hear("b", CLIENT_ADDRESSES_TOPIC, b"\xc1")
    assert rig.others() == [THERE]


def test_a_node_announces_no_more_addresses_than_its_peers_take() -> None:
    rig = AnnouncingMember()
    addresses = [f"10.0.1.{number}" for number in range(ADDRESSES_MAX + 1)]
    rig.said = MemberAddresses(NodeStanding.READY, tuple(addresses))
    rig.clients.announce()
    assert rig.posted == [([NodeStanding.READY, addresses[:-1]], None)]
