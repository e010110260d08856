"""Who has surely ended, and who is merely silent."""

from dataclasses import replace

import pytest

from meshlb.cluster.membership.ended_members import LAST_PACKETS_S, ExitedMembers
from meshlb.core.membership.members import Member
from meshlb.model import Address, BootId, MemberState, NodeName

ONE, OTHER = NodeName("one"), NodeName("other")
MEMBERS = [
    Member(name, Address("10.0.0.1", port), BootId(1), 0, MemberState.DEAD, True, ONE, 0.0)
    for port, name in enumerate((ONE, OTHER), start=1)
]


@pytest.mark.parametrize(
    ("reason", "has_ended"),
    [("hung-up", True), ("broken", True), ("gone", False), ("silent", False), ("stalled", False)],
)
def test_a_stream_closed_by_the_peer_marks_its_member_as_ended(
    reason: str, has_ended: bool
) -> None:
    ended = ExitedMembers()
    ended.on_link_closed(ONE, reason, MEMBERS)
    assert ended.names == ({ONE} if has_ended else set())
    ended.on_link_opened(ONE)
    assert not ended.names


def test_a_refused_connection_marks_its_member_as_ended() -> None:
    ended = ExitedMembers()
    ended.on_connection_refused(Address("10.0.0.1", 2), MEMBERS)
    ended.on_connection_refused(Address("10.0.0.1", 3), MEMBERS)
    assert ended.names == {OTHER}


def test_only_a_refusal_after_the_last_link_shows_that_nothing_listens() -> None:
    ended = ExitedMembers()
    ended.on_connection_refused(Address("10.0.0.1", 1), MEMBERS)
    ended.on_link_closed(ONE, "hung-up", MEMBERS)
    assert not ended.refusing
    ended.on_connection_refused(Address("10.0.0.1", 1), MEMBERS)
    ended.on_link_closed(OTHER, "hung-up", MEMBERS)
    assert ended.refusing == {ONE}
    ended.on_link_opened(ONE)
    assert not ended.refusing


@pytest.mark.parametrize("by_gossip", [True, False])
@pytest.mark.parametrize(
    ("boot_id", "at", "survives"),
    [(1, 2 * LAST_PACKETS_S, True), (1, LAST_PACKETS_S / 2, False), (2, 2 * LAST_PACKETS_S, False)],
)
def test_only_later_news_of_the_same_process_shows_that_it_has_outlived_its_link(
    by_gossip: bool, boot_id: BootId, at: float, survives: bool
) -> None:
    ended = ExitedMembers()
    ended.watch_process(ONE, BootId(1), 0.0)
    members = MEMBERS
    if by_gossip:
        members = [replace(MEMBERS[0], boot_id=boot_id, state=MemberState.LEFT, since=at)]
    else:
        ended.on_datagram(ONE, boot_id, at)
    assert ended.take_survivors(members) == ({ONE} if survives else set())
    assert not ended.take_survivors(members)


def test_a_former_member_is_forgotten() -> None:
    ended = ExitedMembers()
    ended.on_link_closed(ONE, "hung-up", MEMBERS)
    ended.on_link_closed(OTHER, "hung-up", MEMBERS[1:])
    assert ended.names == {OTHER}
