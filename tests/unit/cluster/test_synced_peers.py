from collections.abc import Callable
from functools import partial

import pytest

from meshlb.cluster.pins import initial_sync as synced_peers
from meshlb.cluster.pins.initial_sync import SyncedPeers
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Delta, DeltaAck, Digest, PullRequest, PushPull, ViewMarker
from tests.fakes.claims import B
from tests.fakes.swim import told
from tests.unit.cluster.pins.stepped_node import SteppedNode

BOOT = BootId(2)


class Node:
    """A node that knows B of old, and meets it anew."""

    def __init__(self) -> None:
        self.world = SteppedNode()
        self.synced_peers = SyncedPeers(self.world.turns)

    def meet(self, boot_id: BootId = BOOT, *, am_synced: bool = True, synced: bool = True) -> None:
        """A stream to B, and the first words on it."""
        self.world.sent.clear()
        self.synced_peers.on_stream_opened(B, boot_id, am_synced=am_synced)
        self.synced_peers.on_messages(B, [PushPull((told(B, synced=synced),), False)])
        self.world.turns.on_frame(B, [DeltaAck(BootId(0), 0)])
        self.world.turns.run_once()

    def part(self, boot_id: BootId = BOOT, *, are_synced: bool = True) -> None:
        self.synced_peers.on_stream_closed(B, boot_id, are_synced=are_synced)

    def markers(self) -> bool:
        """Whether B was sent a marker on this stream."""
        self.world.turns.run_once()
        return any(isinstance(message, ViewMarker) for message in self.world.sent)

    def is_alike(self) -> None:
        """B proves that its table is the same."""
        table = self.world.turns.buckets.total
        self.world.turns.on_frame(B, [Digest(BootId(9), 0, table, ())])


def test_an_already_synced_peer_gets_no_marker_until_tables_are_compared() -> None:
    node = Node()
    node.meet()
    assert not node.markers()
    assert any(isinstance(message, Digest) for message in node.world.sent), "at once"
    node.is_alike()
    assert node.markers()


def test_a_peer_that_has_not_said_whether_it_is_in_sync_gets_no_mark() -> None:
    node = Node()
    node.world.sent.clear()
    node.synced_peers.on_stream_opened(B, BOOT, am_synced=True)
    node.world.turns.on_frame(B, [DeltaAck(BootId(0), 0)])
    assert not node.markers()


@pytest.mark.parametrize(
    ("am_synced", "synced", "pulls"), [(True, True, 1), (True, False, 0), (False, True, 0)]
)
def test_peers_that_first_meet_in_sync_exchange_lifetimes_after_the_comparison(
    *, am_synced: bool, synced: bool, pulls: int
) -> None:
    node = Node()
    node.meet(am_synced=am_synced, synced=synced)
    node.synced_peers.upkeep()
    assert node.world.turns.replication.pulling_from is None
    node.is_alike()
    node.synced_peers.upkeep()
    node.synced_peers.upkeep()
    assert sum(isinstance(message, PullRequest) for message in node.world.sent) == pulls


def exchanging_lifetimes() -> Node:
    node = Node()
    node.meet()
    node.is_alike()
    node.synced_peers.upkeep()
    assert node.world.turns.replication.pulling_from == B
    return node


def test_the_exchange_of_lifetimes_does_not_withhold_the_checksum_that_peers_wait_for() -> None:
    world = exchanging_lifetimes().world
    world.sent.clear()
    world.turns.compare_soon(B)
    world.turns.run_once()
    digests = [message for message in world.sent if isinstance(message, Digest)]
    assert {digest.table for digest in digests} == {world.turns.buckets.total}


def test_the_exchange_of_lifetimes_gives_way_to_a_gap_and_begins_again() -> None:
    node = exchanging_lifetimes()
    replication = node.world.turns.replication
    node.world.turns.on_frame(B, [Delta(BOOT, 70, 71, ())])
    assert replication.pulling_from is None
    replication.begin_comparison(B, is_synced=True, now=node.world.turns.now())
    replication.finish_comparison(B)
    node.synced_peers.upkeep()
    assert replication.pulling_from == B


def given_up(node: Node) -> None:
    node.synced_peers.on_peer_dead(B)


MEETS, IS_ALIKE, PARTS = Node.meet, Node.is_alike, Node.part


@pytest.mark.parametrize(
    ("steps", "gets_marker"),
    [
        # Who is about to join has nothing that the other one lacks.
        ([partial(MEETS, synced=False)], True),
        ([partial(MEETS, am_synced=False)], True),
        # Who was met before is no stranger, unless it has started anew or was taken for dead.
        ([MEETS, IS_ALIKE, PARTS, MEETS], True),
        ([MEETS, IS_ALIKE, PARTS, partial(MEETS, boot_id=BootId(3))], False),
        ([MEETS, IS_ALIKE, PARTS, given_up, MEETS], False),
        # A stream counts if it has lasted until both were in sync, and had the same table.
        ([MEETS, PARTS, MEETS], False),
        ([partial(MEETS, synced=False), partial(PARTS, are_synced=False), MEETS], False),
    ],
)
def test_only_a_stranger_has_to_wait_for_its_marker(
    steps: list[Callable[[Node], None]], gets_marker: bool
) -> None:
    node = Node()
    for step in steps:
        step(node)
    assert node.markers() is gets_marker


def test_the_peers_that_are_remembered_are_bounded() -> None:
    node = Node()
    node.meet()
    node.is_alike()
    node.part()
    for number in range(synced_peers.SYNCED_PEERS_MAX):
        peer = NodeName(f"n{number}")
        node.synced_peers.on_stream_opened(peer, BOOT, am_synced=False)
        node.synced_peers.on_stream_closed(peer, BOOT, are_synced=True)
    node.meet()
    assert not node.markers()
