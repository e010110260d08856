from types import SimpleNamespace
from typing import Any

from meshlb.cluster.values.peers import ValuePeers
from meshlb.core.consensus.events import MembersChanged, PeerConnected, PeerLost, PeerMessages
from meshlb.model import MemberState, NodeName
from meshlb.wire.values import VotersState
from meshlb.wire.versions import Dialect, Feature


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


def link(name: str, *, knows_values: bool, features: Feature = Feature.VALUES) -> Any:
    return SimpleNamespace(
        name=NodeName(name), supports=lambda message: knows_values, dialect=Dialect(2, features)
    )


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


def test_a_member_of_a_release_without_values_is_no_peer_of_the_agreement() -> None:
    told: list[Any] = []
    peers = ValuePeers(membership())
    peers.begin(told.append)
    told.clear()
    for name, knows_values in (("old", False), ("new", True)):
        peers.on_stream_opened(link(name, knows_values=knows_values))
        peers.on_stream_closed(link(name, knows_values=knows_values))
    assert told == [PeerConnected(NodeName("new"), True), PeerLost(NodeName("new"))]


def test_value_messages_are_ignored_until_the_agreement_starts() -> None:
    peers, said = ValuePeers(membership()), (VotersState(0, 0, (), 1, is_whole=False),)
    peers.on_stream_opened(link("lb-2", knows_values=True))
    peers.on_messages(link("lb-2", knows_values=True), said)
    told: list[Any] = []
    peers.begin(told.append)
    peers.on_messages(link("lb-2", knows_values=True), said)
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


def test_only_a_stream_with_the_feature_carries_packed_ballots() -> None:
    told: list[Any] = []
    peers = ValuePeers(membership())
    peers.begin(told.append)
    for features in (Feature.VALUES, Feature.VALUES | Feature.PACKED_BALLOTS):
        peers.on_stream_opened(link("peer", knows_values=True, features=features))
    assert [it.supports_packed_ballots for it in told if isinstance(it, PeerConnected)] == [
        False,
        True,
    ]
