from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from meshlb.cluster.membership.seeds import JoinAttempts, Seeds
from meshlb.cluster.pins.initial_sync import DISCOVERY_S_MAX, REFUSAL_TTL_S, TableSync
from meshlb.cluster.pins.majority_streak import REPORT_WAIT_S_MAX, StreakReport
from meshlb.cluster.pins.replication import PULL_STALL_S
from meshlb.core.membership.events import StreamReceived
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.timings import LAN
from meshlb.model import Address, BootId, MemberState
from meshlb.wire.messages import Delta, PullChunk, PullRequest, PushPull
from meshlb.wire.refusal import Refusal
from meshlb.wire.versions import WITNESS_VERSIONS
from tests.fakes.claims import B, C
from tests.fakes.pins import NOW
from tests.fakes.swim import membership, told
from tests.unit.cluster.pins.stepped_node import SteppedNode

AT = Address("10.0.0.9", 7946)
STARTED = BootId(2)
"""This life of B."""


class Node:
    """A node that has just started, and has a stream to B."""

    def __init__(self, *, seeds: tuple[Address, ...] = ()) -> None:
        self.world = SteppedNode()
        self.world.sent.clear()
        self.membership: Membership = membership()
        self.join_attempts = JoinAttempts(self.membership.me.address, Seeds(seeds))
        self.synced_at: list[float] = []
        self.syncing = TableSync(
            membership=self.membership,
            pins=self.world.turns,
            join_attempts=self.join_attempts,
            started_at=0.0,
            on_synced=self._synced,
        )

    def _synced(self, now: float) -> None:
        self.synced_at.append(now)
        self.membership.set_synced(now)

    def meet(self, *, synced: bool) -> None:
        update = told(B, synced=synced)
        self.membership.receive(StreamReceived(B, (PushPull((update,), False),)), 0.0)

    def consider(self) -> None:
        self.syncing.advance({B}, 0.0)

    def pulls(self) -> int:
        return sum(isinstance(message, PullRequest) for message in self.world.sent)


def test_a_node_is_in_sync_once_it_has_the_table_of_a_member_that_is() -> None:
    node = Node()
    node.meet(synced=True)
    node.consider()
    assert "pulling" in node.syncing.reason
    assert node.pulls() == 1
    assert not node.synced_at
    node.world.turns.on_frame(B, [PullChunk(1, (), last=True)])
    node.consider()
    assert node.syncing.reason == ""
    assert node.synced_at == [0.0]


@pytest.mark.parametrize("ending", ["report", "time-out", "closed stream"])
def test_a_node_that_comes_back_pulls_no_table_while_a_streak_is_due(ending: str) -> None:
    node = Node()
    absence = node.world.turns.replication.absence
    absence.begin(NOW - 7_200.0, NOW)
    absence.streaks.expect(B, NOW)
    node.meet(synced=True)
    node.consider()
    assert node.pulls() == 0
    assert not node.synced_at

    if ending == "report":
        absence.streaks.receive(B, StreakReport(86_400_000, 0, True), NOW)
    elif ending == "time-out":
        absence.streaks.expect(B, NOW - REPORT_WAIT_S_MAX)
    else:
        absence.streaks.forget(B)
    node.consider()
    assert node.pulls() == 1


def test_a_table_that_is_on_its_way_is_not_asked_for_again() -> None:
    node = Node()
    node.meet(synced=True)
    node.consider()
    node.consider()
    assert node.pulls() == 1


def test_a_node_in_sync_fills_a_gap_and_stays_in_sync() -> None:
    node = Node()
    node.meet(synced=False)
    node.consider()
    node.world.turns.on_frame(B, [PullChunk(1, (), last=True)])
    node.consider()
    node.world.turns.on_frame(B, [Delta(STARTED, 5, 6, ())])
    node.consider()
    assert node.pulls() == 2
    assert node.syncing.reason == ""
    assert node.synced_at == [0.0]


def test_a_gap_that_no_live_member_can_fill_does_not_keep_the_last_node_busy() -> None:
    node = Node()
    node.meet(synced=True)
    node.consider()
    node.world.turns.on_frame(B, [PullChunk(1, (), last=True)])
    node.consider()
    node.world.turns.on_frame(B, [Delta(STARTED, 5, 6, ())])
    assert not node.syncing.is_complete
    left = replace(told(B, synced=True), state=MemberState.LEFT)
    node.membership.receive(StreamReceived(B, (left,)), 0.0)
    assert node.syncing.is_complete
    assert node.world.turns.replication.gaps == {B}, "the next member fills it"


def test_a_refused_node_without_peers_is_not_in_sync_until_admitted() -> None:
    node = Node()
    node.syncing.on_refused(AT, Refusal.OTHER_SECRET, is_peer_synced=True, now=60.0)
    node.syncing.advance(set(), 60.0)
    assert str(AT) in node.syncing.reason
    node.syncing.forget_refusals(AT)
    node.syncing.advance(set(), 60.0)
    assert node.syncing.reason == ""


def test_a_refusal_that_is_not_repeated_is_forgotten() -> None:
    """Who has refused this node may have been taken away since."""
    node = Node()
    node.syncing.on_refused(AT, Refusal.NAME_TAKEN, is_peer_synced=True, now=0.0)
    node.syncing.advance(set(), REFUSAL_TTL_S - 1.0)
    assert node.syncing.reason
    node.syncing.advance(set(), REFUSAL_TTL_S)
    assert node.syncing.reason == ""


def test_a_stalled_pull_gives_a_hint_about_the_path_mtu() -> None:
    node = Node()
    node.meet(synced=True)
    node.consider()
    node.world.turns.replication.give_up_stalled(NOW + PULL_STALL_S + 1.0)
    with capture_logs() as logs:
        node.consider()
        node.consider()
    assert "nothing large arrives: check the path MTU" in node.syncing.reason
    assert [line["member"] for line in logs] == [B]
    node.world.turns.on_frame(B, [PullChunk(2, (), last=True)])
    node.consider()
    assert node.syncing.reason == ""


def test_after_a_stalled_pull_another_member_is_asked() -> None:
    node = Node()
    pins = node.world.turns
    pins.on_stream_opened(C, STARTED)
    members = PushPull((told(B, synced=True), told(C, synced=True)), False)
    node.membership.receive(StreamReceived(B, (members,)), 0.0)
    asked = []
    with capture_logs() as logs:
        for _ in range(4):
            pins.replication.give_up_stalled(NOW + 10 * PULL_STALL_S)
            node.syncing.advance({B, C}, 0.0)
            asked.append(pins.replication.pulling_from)
            for peer in {B, C} - {asked[-1]}:  # A stream that hangs is soon replaced.
                pins.on_stream_opened(peer, STARTED)
    assert asked == [B, C, B, C]
    assert [line["member"] for line in logs] == [B, C]
    pins.on_frame(C, [PullChunk(4, (), last=True)])
    node.syncing.advance({B, C}, 0.0)
    assert node.synced_at


def test_an_address_that_was_not_tried_is_waited_for() -> None:
    node = Node(seeds=(AT,))
    node.syncing.advance(set(), 0.0)
    assert node.syncing.reason == "looking for members"
    node.join_attempts.mark_tried(AT)
    node.syncing.advance(set(), 0.0)
    assert node.syncing.reason != "looking for members"


def test_a_fresh_node_without_peers_waits_to_be_contacted() -> None:
    """Its own address may be the only one to join by, as that of the first node of a cluster."""
    node = Node()
    longest_s = node.membership.discovery_wait_s
    assert longest_s > LAN.contact_max_s
    node.syncing.advance(set(), longest_s - 0.1)
    assert node.syncing.reason == "waiting for other members to contact this node"
    node.meet(synced=True)
    node.syncing.advance({B}, longest_s - 0.1)
    assert "pulling" in node.syncing.reason


def test_a_node_with_known_voters_does_not_wait_to_be_contacted() -> None:
    node = Node()
    node.membership.set_voters([node.membership.me.name], [node.membership.me.name], 0.0)
    node.syncing.advance(set(), 0.0)
    assert node.syncing.reason == ""


def test_the_time_in_which_the_node_stood_still_itself_is_not_counted_against_its_seeds() -> None:
    node = Node(seeds=(AT,))
    node.syncing.extend_timeouts(60.0)
    node.syncing.advance(set(), 60.0)
    assert node.syncing.reason == "looking for members"
    node.syncing.advance(set(), 60.0 + DISCOVERY_S_MAX)
    assert node.syncing.reason != "looking for members"


def test_nobody_waits_for_the_table_of_a_witness() -> None:
    node = Node()
    update = told(B, features=int(WITNESS_VERSIONS.features))
    node.membership.receive(StreamReceived(B, (PushPull((update,), False),)), 0.0)
    node.syncing.advance({B}, DISCOVERY_S_MAX + 1)
    assert node.pulls() == 0
    assert node.synced_at
