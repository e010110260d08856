from typing import Any

from structlog.testing import capture_logs

from meshlb.cluster.membership.member_changes import (
    FAILED_DIALS_MIN,
    KEEP_OUT_ADVICE,
    MemberChanges,
    RemovedVoters,
)
from meshlb.cluster.pins.initial_sync import SyncedPeers
from meshlb.core.membership.members import Member
from meshlb.core.pins.events import SuspectsChanged
from meshlb.model import BootId, NodeName
from tests.fakes.swim import ALIVE, DEAD, SUSPECT, address_of, member
from tests.unit.cluster.pins.stepped_node import SteppedNode

A, B, C = (NodeName(name) for name in "abc")


class Surroundings:
    """All that hears of members, and remembers it: streams, datagrams, broadcasts, claims."""

    def __init__(self) -> None:
        self.world = SteppedNode()
        self.closed: list[NodeName] = []
        self.introduced: list[NodeName] = []
        self.left: list[NodeName] = []
        self.suspects: list[frozenset[NodeName]] = []
        self.back: list[NodeName] = []
        turns: Any = self
        me: Any = self
        self.attendance = MemberChanges(
            A,
            pins=turns,
            port=me,
            broadcasts=me,
            synced_peers=SyncedPeers(self.world.turns),
            links=lambda: me,
        )

    def see(self, changed: Member, reason: str = "joined") -> None:
        with capture_logs() as self.lines:
            self.attendance.on_member_changed(changed, None, reason)

    # Streams and datagrams.

    def close(self, name: NodeName, reason: str) -> None:
        self.closed.append(name)

    def introduce(self, name: NodeName, boot_id: BootId) -> None:
        self.introduced.append(name)

    # Broadcasts and claims.

    def on_member_gone(self, name: NodeName) -> None:
        self.left.append(name)

    def on_event(self, event: SuspectsChanged) -> None:
        self.suspects.append(event.suspects)

    def on_member_returned(self, name: NodeName) -> None:
        self.back.append(name)


def test_a_newcomer_is_introduced() -> None:
    node = Surroundings()
    node.see(member("b"))
    assert node.introduced == [B]
    assert [line["event"] for line in node.lines] == ["member changed"]


def test_repeated_dial_failures_are_logged_once_until_a_stream_opens() -> None:
    node = Surroundings()
    for _ in range(2):
        with capture_logs() as lines:
            for _ in range(2 * FAILED_DIALS_MIN):
                for address in (address_of("b"), address_of("c")):
                    node.attendance.count_dial(address, [member("b"), member("c", DEAD)])
        assert [(line["log_level"], line["member"]) for line in lines] == [("warning", B)]
        node.attendance.reset_dial_count(B)


def test_claims_get_the_set_of_suspects_whenever_it_changes() -> None:
    node = Surroundings()
    for state in (SUSPECT, SUSPECT, ALIVE):
        node.see(member("b", state))
    node.see(member("b", SUSPECT))
    node.see(member("c", SUSPECT))
    node.see(member("b", DEAD))
    assert node.suspects == [{B}, set(), {B}, {B, C}, {C}]


def test_the_stream_to_a_dead_member_is_closed() -> None:
    node = Surroundings()
    node.see(member("b", DEAD))
    assert (node.left, node.closed) == ([B], [B])


def test_the_log_says_when_the_majority_is_lost_and_found() -> None:
    scene = Surroundings()
    with capture_logs() as lines:
        for is_quorate in (False, True, True, False, False, True):
            scene.attendance.log_quorum_change(is_quorate=is_quorate)
    assert [line["log_level"] for line in lines] == ["info", "warning", "info"]


def test_only_a_dead_member_with_the_same_boot_id_is_reported_as_back() -> None:
    node = Surroundings()
    node.see(member("b", DEAD))
    node.see(member("b", ALIVE, 2))
    node.see(member("c", DEAD))
    node.see(member("c", ALIVE, 2, boot_id=BootId(9)))
    node.see(member("c", ALIVE, 3, boot_id=BootId(9)))
    assert node.back == [B]


def test_a_mere_update_of_a_member_is_not_logged() -> None:
    node = Surroundings()
    node.see(member("b"), "updated")
    assert node.lines == []


def test_the_log_tells_of_a_member_that_was_taken_out_and_votes_again() -> None:
    taken_out = RemovedVoters()
    with capture_logs() as log:
        taken_out.on_removed(C)
        taken_out.on_voters_changed([A, B, C])  # Another change came first.
        taken_out.on_voters_changed([A, B])
        assert log == []
        for _ in range(2):
            taken_out.on_voters_changed([A, B, C])
    assert [(each["member"], each["check"]) for each in log] == [(C, KEEP_OUT_ADVICE)]
