"""Which members vote, and when the list of voters changes; tests/sim/values adds faults."""

from dataclasses import replace

import pytest

from meshlb.core.consensus.ballots import LISTS_MAX
from meshlb.core.consensus.electorate import (
    ALONE_AFTER_S,
    ALONE_AT_START_S,
    ANCESTORS_MAX,
    GIVES_UP_AFTER_S,
    LEAP,
    REPLACED_AFTER_S,
    SPARED_S,
    VOTERS_MAX,
    are_unrelated,
)
from meshlb.core.consensus.events import (
    MembersChanged,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    VotersChanged,
    VotersProven,
)
from meshlb.core.consensus.value import Value
from meshlb.model import NodeName
from meshlb.wire.values import VotersState
from tests.fakes.voters import Cluster

SETTLE_S = 10.0
"""Long enough for a few changes of the list, and shorter than `SPARED_S`."""


@pytest.mark.parametrize("names", ["a", "ab", "abc", "abcdefgh"])
def test_the_founders_vote_up_to_the_limit(names: str) -> None:
    assert Cluster(names).lists == [names[:VOTERS_MAX]]


def test_newcomers_get_their_votes_one_at_a_time() -> None:
    cluster = Cluster("a")
    cluster.start("bc")
    cluster.run(SETTLE_S)
    assert cluster.lists == ["a", "ab", "abc"]


def test_a_voter_that_is_away_keeps_its_vote_while_nobody_can_replace_it() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    cluster.run(2 * SPARED_S)
    assert cluster.lists == ["abc"]


def test_a_newcomer_replaces_a_voter_that_is_away_for_longer_than_a_restart_takes() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    cluster.start("d")
    cluster.run(REPLACED_AFTER_S)
    assert cluster.lists == ["abc"]
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abc", "ab", "abd"]


def test_an_even_list_drops_a_voter_that_is_away_for_long() -> None:
    cluster = Cluster("abcd")
    cluster.stop("d")
    cluster.run(SPARED_S)
    assert cluster.lists == ["abcd"]
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abcd", "abc"]


def test_a_full_list_waits_longer_before_it_replaces_a_voter() -> None:
    cluster = Cluster("abcdefgh")
    cluster.stop("g")
    cluster.run(SPARED_S)
    assert cluster.lists == ["abcdefg"]
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abcdefg", "abcdef", "abcdefh"]


def test_a_voter_that_an_operator_gives_up_loses_its_vote_at_once() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    cluster.members[NodeName("a")].give_up(NodeName("c"), cluster.now)
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abc", "ab"]


def restart_without_disks(cluster: Cluster, names: str) -> None:
    for name in names:
        cluster.stop(name)
        del cluster.disks[NodeName(name)]
    cluster.start(names)


def test_a_voter_that_is_back_without_its_disk_votes_again_as_a_new_one() -> None:
    cluster = Cluster("abc")
    restart_without_disks(cluster, "c")
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abc", "ab", "abc"]


def test_the_rest_start_a_new_list_once_most_voters_are_back_without_their_disks() -> None:
    cluster = Cluster("abc")
    restart_without_disks(cluster, "bc")
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abc", "a", "ab", "abc"]


def test_a_minority_changes_no_list() -> None:
    cluster = Cluster("abc")
    for name in "bc":
        cluster.stop(name)
    cluster.start("de")
    cluster.run(2 * SPARED_S)
    assert cluster.lists == ["abc"]


def test_of_three_zones_none_keeps_half_of_the_votes() -> None:
    cluster = Cluster("abcd", zones={"a": "east", "b": "east", "c": "west", "d": "north"})
    assert cluster.lists == ["abcd", "acd"]


def test_a_witness_gets_a_vote_only_next_to_two_other_members() -> None:
    cluster = Cluster("a", witnesses="w")
    cluster.start("w")
    cluster.run(SETTLE_S)
    assert cluster.lists == ["a"]
    cluster.start("b")
    cluster.run(SETTLE_S)
    assert cluster.lists[-1] == "abw"


def test_voters_that_all_have_other_names_keep_their_values() -> None:
    cluster = Cluster("xyz")
    cluster.put("x", b"k", Value(b"1"))
    cluster.cut_off("abcxyz")  # Until the voters have their new names, nobody is in a majority.
    for old, new in zip("xyz", "abc", strict=True):
        cluster.stop(old)
        cluster.disks[NodeName(new)] = cluster.disks.pop(NodeName(old))
    cluster.start("abc")
    cluster.run(SETTLE_S)
    cluster.heal()
    cluster.run(SETTLE_S)
    assert (cluster.lists, cluster.read("b", b"k")) == (["abc"], Value(b"1"))


def test_members_are_unrelated_only_if_neither_cluster_descends_from_the_other() -> None:
    assert are_unrelated((1, 3), (2, 3))
    for mine, theirs in (((1,), (1,)), ((2, 1), (1,)), ((1,), (2, 1)), ((), (1,)), ((1,), ())):
        assert not are_unrelated(mine, theirs), (mine, theirs)


def test_a_member_would_join_any_cluster_once_it_has_long_been_without_its_own() -> None:
    cluster = Cluster("abc")
    member = cluster.members[NodeName("c")]
    cluster.cut_off("c")
    assert member.clusters == cluster.members[NodeName("a")].clusters != ()
    cluster.run(GIVES_UP_AFTER_S)
    assert member.clusters == ()
    assert Cluster("a").members[NodeName("a")].clusters == (), "so would the only voter"


def test_a_member_that_has_given_up_its_cluster_joins_one_that_it_is_connected_to() -> None:
    lost, cluster = Cluster("xy"), Cluster("a")
    cluster.start("bc")
    cluster.run(SETTLE_S)
    lost.stop("x")
    cluster.disks[NodeName("x")] = lost.disks[NodeName("x")]
    cluster.start("x")
    cluster.tell(NodeName("x"), MembersChanged(frozenset(cluster.members), 2, False, False))
    cluster.run(GIVES_UP_AFTER_S - 1)
    assert "a" not in cluster.members[NodeName("x")].voters_list.names
    cluster.run(2.0)
    assert cluster.members[NodeName("x")].voters_list.names[:3] == ("a", "b", "c")


def test_only_voters_that_are_connected_with_their_stores_are_proven() -> None:
    cluster = Cluster("abc")

    def proven() -> str:
        *_, last = (e for name, e in cluster.effects if name == "a" and type(e) is VotersProven)
        assert last == cluster.members[NodeName("a")].voters
        return "".join(sorted(last.proven))

    assert proven() == "abc"
    cluster.stop("c")
    assert proven() == "ab"
    cluster.start("c")
    assert proven() == "abc"
    restart_without_disks(cluster, "c")
    assert proven() == "ab"


@pytest.mark.parametrize(("names", "lost", "may_lose"), [("ab", "b", False), ("abc", "bc", True)])
def test_values_may_be_lost_only_if_the_lost_voters_were_a_majority(
    names: str, lost: str, may_lose: bool
) -> None:
    cluster = Cluster(names)
    for name in lost:
        cluster.stop(name)
        cluster.members[NodeName("a")].give_up(NodeName(name), cluster.now)
    cluster.run(SETTLE_S)
    last = cluster.all(VotersChanged)[-1]
    assert (cluster.lists[-1], last.is_loss_possible, last.is_left_out) == ("a", may_lose, False)
    assert last.number == LEAP


def test_a_member_that_lags_waits_that_much_longer_before_it_considers_itself_alone() -> None:
    cluster, c = Cluster("abc"), NodeName("c")
    cluster.run(SETTLE_S)
    cluster.tell(c, MembersChanged(frozenset(cluster.members), 3, False, has_majority=False))
    cluster.tell(c, ProcessLagged(1.0))
    cluster.run(ALONE_AFTER_S + 0.5, step_s=0.1)
    assert not cluster.members[c].is_alone
    cluster.run(1.5, step_s=0.1)
    assert cluster.members[c].is_alone


def test_a_member_that_stood_still_waits_longer_before_it_considers_itself_alone() -> None:
    cluster, c = Cluster("abc"), NodeName("c")
    cluster.tell(c, ProcessPaused(1.5))
    cluster.cut_off("c")
    assert not cluster.members[c].is_alone
    cluster.run(ALONE_AT_START_S)
    assert cluster.members[c].is_alone


def test_a_list_whose_number_fits_no_ballot_is_not_adopted() -> None:
    cluster = Cluster("abc")
    cluster.stop("b")
    cluster.start("b")
    known = [each for each in cluster.sent if isinstance(each, VotersState)][-1]
    cluster.tell(NodeName("a"), PeerMessages(NodeName("b"), (replace(known, number=LISTS_MAX),)))
    assert all(each.number < LISTS_MAX for each in cluster.all(VotersChanged))


def test_a_list_names_only_the_latest_of_many_earlier_origins() -> None:
    cluster = Cluster("abc")
    for _ in range(ANCESTORS_MAX + 1):
        restart_without_disks(cluster, "bc")
        cluster.run(SETTLE_S)
    assert max(len(each.ancestors) for each in cluster.all(VotersState)) == ANCESTORS_MAX


def test_voters_stay_as_they_are_once_the_numbers_of_lists_are_used_up() -> None:
    cluster = Cluster("abc")
    cluster.stop("b")
    cluster.start("b")
    last = replace(cluster.all(VotersState)[-1], number=LISTS_MAX - 3)
    cluster.tell(NodeName("a"), PeerMessages(NodeName("b"), (last,)))
    cluster.start("de")
    cluster.run(SETTLE_S)
    assert max(each.number for each in cluster.all(VotersChanged)) == last.number
