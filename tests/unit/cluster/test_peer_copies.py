from dataclasses import replace

import pytest

from meshlb.cluster.peer_copies import PeerCopy, why_incomplete
from meshlb.model import NodeName
from meshlb.wire.values import Voter, VotersState

ME = NodeName("a")


def peer(name: str, voters: str, *, has_pins: bool = True, **changes) -> PeerCopy:
    listed = tuple(Voter(NodeName(each), ord(each)) for each in voters)
    state = VotersState(5, 1, listed, ord(name), is_whole=True)
    return PeerCopy(NodeName(name), has_pins, replace(state, **changes))


@pytest.mark.parametrize(
    ("voters", "enough"),
    [("ab", "b"), ("abc", "bc"), ("abcd", "bc"), ("abcde", "bcd"), ("bcdefgh", "bcde")],
)
def test_each_majority_must_include_a_peer_that_answers(voters: str, enough: str) -> None:
    copies = [peer(name, voters) for name in enough]
    assert why_incomplete(ME, copies, needs_votes=True) == ""
    assert why_incomplete(ME, copies[1:] * 2, needs_votes=True)


@pytest.mark.parametrize("fault", [{"store": 7}, {"is_whole": False}])
def test_a_peer_that_is_empty_or_behind_does_not_count(fault) -> None:
    sound, other = peer("b", "abc"), peer("c", "abc", **fault)
    assert why_incomplete(ME, [sound, other], needs_votes=True).endswith("a, c")
    assert why_incomplete(ME, [other], needs_votes=False)
    assert why_incomplete(ME, [sound, other], needs_votes=False) == ""


def test_peers_that_have_founded_a_new_cluster_replace_nothing() -> None:
    assert "empty" in why_incomplete(ME, [peer("b", "bc"), peer("c", "bc")], needs_votes=True)


def test_a_witness_cannot_give_pins() -> None:
    assert "in sync" in why_incomplete(ME, [peer("b", "abc", has_pins=False)], needs_votes=False)
