from types import SimpleNamespace
from typing import Any

from meshlb.cluster.values.peers import ValuePeers
from meshlb.core.consensus.events import MembersChanged, PeerConnected, PeerLost, PeerMessages
from meshlb.model import MemberState, NodeName
from meshlb.wire.values import VotersState


def member(name: str, state: MemberState = MemberState.ALIVE, *, is_witness: bool = False) -> Any:
    is_live = state in (MemberState.ALIVE, MemberState.SUSPECT)
    return SimpleNamespace(name=name, state=state, is_live=is_live, is_witness=is_witness)


def membership(*members: Any, quorate: bool = True) -> Any:
    return SimpleNamespace(
        me=(*members, member("me"))[0],
        members=lambda: members,
        cluster_size=len(members),
        voters=frozenset(),
        has_majority=False,
        ownership=SimpleNamespace(quorate=quorate),
    )


def link(name: str) -> Any:
    return SimpleNamespace(name=NodeName(name))


def test_each_membership_change_reaches_the_agreement_once() -> None:
    known = membership(
        member("lb-1", MemberState.ALIVE),
        member("lb-2", MemberState.SUSPECT),
        member("lb-3", MemberState.LEFT),
        member("lb-4", MemberState.DEAD),
    )
    told: list[Any] = []
    peers = ValuePeers(known)
    peers.begin(told.append)
    peers.on_view_changed()
    expected = MembersChanged(
        live=frozenset({NodeName("lb-1"), NodeName("lb-2")}),
        left=frozenset({NodeName("lb-3")}),
        founder_count=4,
        may_found=True,
        has_majority=False,
    )
    assert told == [expected]
    assert not peers.is_outdated
    known.voters, known.has_majority = frozenset({NodeName("lb-1")}), True
    assert peers.is_outdated
    peers.on_view_changed()
    assert [(each.may_found, each.has_majority) for each in told] == [(True, False), (False, True)]


def test_the_agreement_learns_of_each_stream_that_opens_or_closes() -> None:
    told: list[Any] = []
    peers = ValuePeers(membership())
    peers.begin(told.append)
    told.clear()
    peers.on_stream_opened(link("new"))
    peers.on_stream_closed(link("new"))
    assert told == [PeerConnected(NodeName("new")), PeerLost(NodeName("new"))]


def test_value_messages_are_ignored_until_the_agreement_starts() -> None:
    peers, said = ValuePeers(membership()), (VotersState(0, 0, (), 1, is_whole=False),)
    peers.on_stream_opened(link("lb-2"))
    peers.on_messages(link("lb-2"), said)
    told: list[Any] = []
    peers.begin(told.append)
    peers.on_messages(link("lb-2"), said)
    assert told[1:] == [PeerMessages(NodeName("lb-2"), said)]


def test_a_witness_begins_no_cluster_and_zones_count_once_all_are_known() -> None:
    told: list[Any] = []
    zones = {"w": "", "a": "east"}
    peers = ValuePeers(membership(member("w", is_witness=True), member("a"), member("b")))
    peers.zones.bind(SimpleNamespace(of=zones.get))
    peers.begin(told.append)
    assert not told[-1].may_found
    assert told[-1].witnesses == {"w"}
    assert told[-1].zones == {}
    zones["b"] = "west"
    peers.on_view_changed()
    assert told[-1].zones == zones
