"""Which members vote, and when the list of voters changes; tests/sim/values adds faults."""

from dataclasses import replace

import pytest

from meshlb.core.clock.expiries import StoredTime
from meshlb.core.consensus.acceptor import FOUNDING_KEY, NEXT_LIST_KEY
from meshlb.core.consensus.ballots import LISTS_MAX
from meshlb.core.consensus.electorate import LOSS_POSSIBLE, RENAMED, VOTERS_MAX, are_unrelated
from meshlb.core.consensus.events import (
    MembersChanged,
    PeerMessages,
    ProcessLagged,
    ProcessPaused,
    VotersChanged,
    VotersProven,
)
from meshlb.core.consensus.list_planner import (
    CHECK_EVERY_S,
    IDLE_CHECK_S_MAX,
    LONG_ABSENCE_S,
    PROPOSAL_STAGGER_S,
    REFOUNDING_STEP,
    REPLACED_AFTER_S,
    WAIT_FOR_CANDIDATES_S,
    NextVoters,
)
from meshlb.core.consensus.majority_watch import (
    ABANDON_CLUSTER_AFTER_S,
    MINORITY_AFTER_S,
    MINORITY_AT_START_S,
)
from meshlb.core.consensus.state import ANCESTORS_MAX, Quorum, StoreHistory, StrayState
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.model import NodeName
from meshlb.wire.values import NO_PROGRESS, Voter, VotersState
from tests.fakes.voters import Cluster
from tests.unit.core.consensus.elector import ANCESTOR, NUMBER, ORIGIN, Elector, Proposal, voters_of

SETTLE_S = 10.0
"""Long enough for a few changes of the list, and shorter than `LONG_ABSENCE_S`."""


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
    cluster.run(2 * LONG_ABSENCE_S)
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
    cluster.run(LONG_ABSENCE_S)
    assert cluster.lists == ["abcd"]
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abcd", "abc"]


def test_a_full_list_waits_longer_before_it_replaces_a_voter() -> None:
    cluster = Cluster("abcdefgh")
    cluster.stop("g")
    cluster.run(LONG_ABSENCE_S)
    assert cluster.lists == ["abcdefg"]
    cluster.run(SETTLE_S)
    assert cluster.lists == ["abcdefg", "abcdef", "abcdefh"]


def test_a_voter_that_an_operator_gives_up_loses_its_vote_at_once() -> None:
    cluster = Cluster("abc")
    cluster.stop("c")
    cluster.members[NodeName("a")].give_up_voter(NodeName("c"), cluster.now)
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
    cluster.run(2 * LONG_ABSENCE_S)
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
    cluster.run(ABANDON_CLUSTER_AFTER_S)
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
    cluster.run(ABANDON_CLUSTER_AFTER_S - 1)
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
        cluster.members[NodeName("a")].give_up_voter(NodeName(name), cluster.now)
    cluster.run(SETTLE_S)
    last = cluster.all(VotersChanged)[-1]
    assert (cluster.lists[-1], last.is_loss_possible, last.is_left_out) == ("a", may_lose, False)
    assert last.number == REFOUNDING_STEP


def test_a_member_that_lags_waits_that_much_longer_before_it_considers_itself_alone() -> None:
    cluster, c = Cluster("abc"), NodeName("c")
    cluster.run(SETTLE_S)
    cluster.tell(c, MembersChanged(frozenset(cluster.members), 3, False, has_majority=False))
    cluster.tell(c, ProcessLagged(1.0))
    cluster.run(MINORITY_AFTER_S + 0.5, step_s=0.1)
    assert not cluster.members[c].is_in_minority
    cluster.run(1.5, step_s=0.1)
    assert cluster.members[c].is_in_minority


def test_a_member_that_stood_still_waits_longer_before_it_considers_itself_alone() -> None:
    cluster, c = Cluster("abc"), NodeName("c")
    cluster.tell(c, ProcessPaused(1.5))
    cluster.cut_off("c")
    assert not cluster.members[c].is_in_minority
    cluster.run(MINORITY_AT_START_S)
    assert cluster.members[c].is_in_minority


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


# One member, whose peers the test plays: what it says and adopts ---------------------------

LATER = {"number": NUMBER + 1}
FOREIGN = {"origin": ORIGIN - 1, "voters": voters_of("xyz")}
DESCENDANT = {
    "number": REFOUNDING_STEP,
    "origin": 80,
    "ancestors": (ORIGIN,),
    "voters": voters_of("b"),
}
NO_LIST = {"number": 0, "origin": 0, "voters": ()}


@pytest.mark.parametrize(
    ("stray", "store", "successor"),
    [
        (StrayState.NOT_STRAY, ord("a"), 0),
        (StrayState.STALE, 0, 0),
        (StrayState.FOREIGN, 0, 0),
        (StrayState.RENAMED, 0, ord("a")),
        (StrayState.RESTORED, 0, ord("a")),
    ],
)
def test_a_member_with_stray_records_names_no_store_and_has_no_vote(
    stray, store, successor
) -> None:
    a = Elector(stray=stray)
    said = a.electorate.own_state()
    assert (said.store, said.successor) == (store, successor)
    assert a.acceptor.is_voter == a.electorate.has_all_voters == bool(store)
    a.electorate.on_strays_cleared()
    assert (a.acceptor.is_voter, a.told(), a.proven()) == (True, "bc", "abc")


@pytest.mark.parametrize("said", [{"store": 1}, {"number": NUMBER - 1}, {"origin": ANCESTOR}])
def test_a_voter_with_another_store_or_list_is_missing(said) -> None:
    a = Elector()
    a.hear("c", **said)
    assert (a.electorate.connected_voters(), a.electorate.has_all_voters) == (["b"], False)


def test_an_outdated_voter_has_no_vote_and_is_not_missed() -> None:
    assert not Elector("Abc").acceptor.is_voter
    assert Elector("abC", peers="b").electorate.has_all_voters


def test_a_voter_has_to_prove_its_store_again_on_a_new_stream() -> None:
    a = Elector()
    a.electorate.on_peer_connected("c")
    assert (a.told(), a.proven(), a.electorate.related_peers()) == ("cb", "ab", {"b": True})
    assert a.proposal() is None


def test_a_member_that_abstains_sends_its_state_once_its_vote_is_on_disk() -> None:
    a = Elector(peers="bcd")
    a.member.abstains = "no room"
    a.member.save()
    a.electorate.broadcast_state()
    a.electorate.on_peer_lost("d")
    a.electorate.send_postponed_state(set("bde"))
    assert a.told() == ""
    a.disk.commit()
    for _ in range(2):
        a.electorate.send_postponed_state(set("bde"))
    assert [(sent.peer, sent.before_commit) for sent in a.member.effects] == [("b", True)]


@pytest.mark.parametrize(
    ("said", "is_adopted", "told"),
    [
        ({}, False, ""),
        (LATER, True, "bc"),
        (DESCENDANT, True, "bc"),
        ({"origin": ORIGIN + 1}, True, "bc"),  # The list names this member's store.
        ({"number": NUMBER - 1}, False, "b"),
        (FOREIGN | {"origin": ANCESTOR}, False, "b"),
        (NO_LIST, False, "b"),
        (FOREIGN, False, ""),
        (FOREIGN | LATER | {"has_majority": True}, False, ""),
        ({"number": LISTS_MAX}, False, ""),
    ],
)
def test_the_later_list_spreads_only_within_a_cluster(said, is_adopted, told) -> None:
    a = Elector()
    assert (a.hear("b", **said), a.told()) == (is_adopted, told)


@pytest.mark.parametrize(
    ("voters", "has_majority", "joins"),
    [("a", True, True), ("a", False, False), ("b", True, False)],
)
def test_the_only_voter_joins_another_cluster_that_works(voters, has_majority, joins) -> None:
    assert Elector(voters).hear("x", **FOREIGN, **LATER, has_majority=has_majority) is joins


def test_a_member_joins_a_connected_cluster_after_15_s_without_a_majority() -> None:
    a = Elector(peers="d")
    a.meet("x", **FOREIGN, **LATER, has_majority=True)
    a.lose_majority(for_s=14.75)
    assert not a.electorate.join_other_cluster()
    a.is_alone(after_s=0.25)
    assert a.electorate.join_other_cluster()
    assert (a.state.voters, a.electorate.clusters) == (voters_of("xyz"), ())
    a.see(has_majority=True)
    assert not a.is_alone()
    assert a.electorate.clusters == (FOREIGN["origin"],)


@pytest.mark.parametrize(
    ("voters", "before", "said", "after"),
    [
        ("abc", StrayState.NOT_STRAY, LATER | {"voters": voters_of("bc")}, StrayState.STALE),
        ("abc", StrayState.NOT_STRAY, DESCENDANT, StrayState.FOREIGN),
        (
            "abc",
            StrayState.NOT_STRAY,
            DESCENDANT | {"voters": voters_of("a")},
            StrayState.NOT_STRAY,
        ),
        ("bcd", StrayState.NOT_STRAY, DESCENDANT, StrayState.STALE),
        ("bcd", StrayState.RENAMED, DESCENDANT, StrayState.FOREIGN),
        ("bcd", StrayState.RENAMED, LATER, StrayState.RENAMED),
    ],
)
def test_an_adopted_list_decides_what_becomes_of_the_records(voters, before, said, after) -> None:
    history = StoreHistory(heard=(("b", NO_PROGRESS),))
    a = Elector(voters, stray=before, history=history)
    a.hear("b", **said)
    is_left_out = after is StrayState.FOREIGN
    assert (a.state.stray, a.state.is_whole) == (after, False)
    assert a.state.history.heard == (() if is_left_out else history.heard)
    assert a.member.effects[0] == VotersChanged(said["number"], a.state.voters, False, is_left_out)
    assert a.electorate.proven.voters == {voter.name for voter in a.state.voters}


@pytest.mark.parametrize(
    ("time", "said", "is_former"),
    [
        (StoredTime(), FOREIGN | LATER, True),
        (None, FOREIGN | LATER, False),
        (StoredTime(), DESCENDANT, False),
    ],
)
def test_only_an_unrelated_cluster_has_another_clock(time, said, is_former) -> None:
    a = Elector("a", time=time)
    assert a.hear("b", **said, has_majority=True)
    assert a.state.has_former_clock is is_former


@pytest.mark.parametrize("said", [{}, {"number": NUMBER - 1}, {"origin": ANCESTOR}])
def test_a_repeated_state_is_skipped_only_if_it_has_the_present_list(said) -> None:
    a = Elector()
    a.hear("b", **said)
    assert a.electorate.has_only_new_progress("b", a.state_of("b", **said)) == (said == {})


def test_a_member_without_a_list_is_of_no_cluster() -> None:
    a = Elector(peers="b")
    a.meet("n", **NO_LIST)
    a.meet("x", **FOREIGN)
    assert a.electorate.related_peers() == {"b": True, "n": False, "x": False}
    assert Elector(voters="").electorate.clusters == ()


def test_only_other_clusters_are_told_when_the_majority_comes_or_goes() -> None:
    a = Elector()
    a.electorate.on_peer_connected("d")
    a.meet("x", **FOREIGN)
    for has_majority, told in ((True, ""), (False, "x"), (False, ""), (True, "x")):
        a.see(has_majority=has_majority)
        assert a.told() == told


@pytest.mark.parametrize(
    ("voters", "origin", "marks", "ancestors"),
    [
        ("abc", ORIGIN, 0, (ANCESTOR,)),
        ("abc", 80, LOSS_POSSIBLE, (ORIGIN, ANCESTOR)),
        ("abc", 80, RENAMED, ()),
        ("", 80, 0, ()),
    ],
)
def test_a_decided_list_is_adopted_once_with_its_ancestors(
    voters, origin, marks, ancestors
) -> None:
    a = Elector(voters)
    chosen = Proposal(voters_of("ab"), origin=origin, marks=marks).packed()
    assert [a.electorate.on_list_decided(chosen), a.electorate.on_list_decided(chosen)] == [
        True,
        False,
    ]
    assert (a.state.origin, a.state.ancestors, a.told()) == (origin, ancestors, "bc")


@pytest.mark.parametrize(
    ("number", "adopted"), [(NUMBER, []), (REFOUNDING_STEP, [REFOUNDING_STEP]), (LISTS_MAX, [])]
)
def test_a_restored_voter_gives_up_its_vote_and_adopts_only_a_later_list(number, adopted) -> None:
    a = Elector()
    a.electorate.on_own_disk_restored(a.state_of("b", number=number))
    assert [each.number for each in a.member.effects if type(each) is VotersChanged] == adopted
    assert (a.acceptor.is_voter, a.told(), a.proven()) == (False, "bc", "bc")


@pytest.mark.parametrize(
    ("voters", "with_records", "without_records"),
    [("abc", False, False), ("bc", True, False), ("Abc", True, True)],
)
def test_a_member_counts_as_restored_while_its_old_records_or_vote_remain(
    voters, with_records, without_records
) -> None:
    a = Elector("Abc", stray=StrayState.RESTORED, is_restored=True)
    a.hear("b", **LATER, voters=voters_of(voters))
    assert a.state.is_restored is with_records
    a.electorate.on_strays_cleared()
    assert a.state.is_restored is without_records


# Whether it reaches enough voters ----------------------------------------------------------


@pytest.mark.parametrize(("peers", "are_enough"), [("bx", False), ("bc", True)])
def test_a_member_relies_only_on_a_majority_of_the_voters(peers, are_enough) -> None:
    a = Elector("abcd", peers)
    assert a.electorate.may_miss_records is not are_enough
    assert a.electorate.is_majority_caught_up is are_enough
    a.see(has_majority=False)
    assert not a.electorate.is_majority_caught_up


@pytest.mark.parametrize(
    ("gap_s", "patience_s"), [(1.0, MINORITY_AFTER_S), (3.0, MINORITY_AT_START_S)]
)
def test_a_gap_between_calls_counts_as_a_pause_and_no_lag_ends_being_alone(
    gap_s, patience_s
) -> None:
    a = Elector()
    assert not a.is_alone()
    a.now += gap_s
    a.see(has_majority=False)
    assert not a.is_alone(after_s=patience_s - 0.25)
    assert a.is_alone(after_s=0.25)
    a.majority.postpone(1.0)
    assert a.is_alone()


@pytest.mark.parametrize(
    ("voters", "peers", "abstainers", "at_once", "later"),
    [
        ("abc", "bc", "a", False, False),
        ("abc", "bc", "b", False, False),
        ("abc", "bc", "bc", True, True),
        ("abc", "b", "a", True, True),
        ("abc", "bx", "b", False, True),  # The stream to c may be about to open.
        ("abc", "x", "x", False, False),
        ("bcd", "bc", "b", False, True),
    ],
)
def test_votes_are_short_if_abstentions_leave_no_majority(
    voters, peers, abstainers, at_once, later
) -> None:
    a = Elector(voters, peers)
    a.member.abstains = "no room" if "a" in abstainers else ""
    a.member.abstainers = dict.fromkeys(set(abstainers) - {"a"}, False)
    assert a.is_short() is at_once
    assert a.is_short(after_s=MINORITY_AT_START_S - 0.25) is at_once
    assert a.is_short(after_s=0.25) is later


def test_each_shortage_of_votes_has_its_own_wait_which_is_longer_after_a_pause() -> None:
    a = Elector()
    a.member.abstainers["b"] = False
    for _ in range(2):
        a.meet("c")
        assert not a.is_short()
        a.electorate.on_peer_lost("c")
        assert [a.is_short(after_s) for after_s in (0, 0.75, 0.25)] == [False, False, True]
    a.majority.on_process_paused(a.now)
    assert [a.is_short(after_s) for after_s in (0, 3.75, 0.25)] == [False, False, True]


def test_an_idle_member_rests_for_a_limited_time() -> None:
    a = Elector()
    a.proposal()
    a.is_alone(after_s=IDLE_CHECK_S_MAX - CHECK_EVERY_S)
    assert a.planner.go_idle(a.now)
    assert a.planner.due_at == a.now + CHECK_EVERY_S
    assert not a.planner.go_idle(a.planner.due_at)


@pytest.mark.parametrize(
    "disturb",
    [
        pytest.param(lambda a: a.see(live=frozenset("ab")), id="away"),
        pytest.param(lambda a: a.meet("d"), id="newcomer"),
        pytest.param(lambda a: a.see(has_majority=False), id="minority"),
        pytest.param(lambda a: a.majority.on_process_paused(a.now), id="paused"),
        pytest.param(lambda a: a.member.abstainers.update(b=False, c=False), id="short"),
        pytest.param(
            lambda a: a.planner.track_unresponsive({"c"}, a.now, tombstones_fit=True),
            id="silent",
        ),
    ],
)
def test_a_member_does_not_rest_while_it_waits_for_a_timeout(disturb) -> None:
    a = Elector()
    a.is_alone()
    disturb(a)
    a.is_short()
    a.proposal()
    assert not a.planner.go_idle(a.now)


# What it proposes --------------------------------------------------------------------------


def assert_proposes(a: Elector, expected: Proposal | None, *, after_s: float) -> None:
    """Check that the proposal comes after that time, and no earlier."""
    if after_s:
        assert a.proposal() is None
        assert a.proposal(after_s - CHECK_EVERY_S) is None
        a.now += CHECK_EVERY_S
    assert a.proposal() == expected


def next_list(names: str) -> Proposal | None:
    return Proposal(voters_of(names)) if names else None


def new_start(voters: tuple[Voter, ...], marks: int) -> Proposal:
    """Return the proposal that follows the loss of most voters (E18)."""
    return Proposal(voters, REFOUNDING_STEP, ord("a") ^ REFOUNDING_STEP, marks, FOUNDING_KEY)


@pytest.mark.parametrize(
    ("voters", "peers", "proposed", "after_s"),
    [
        ("a", "b", "ab", 0),
        ("abc", "bcde", "abcd", 0),
        ("12a", "12b", "12ab", 2 * PROPOSAL_STAGGER_S),  # Two peers have lower names.
        ("abC", "bcd", "abc", 0),
        ("abc", "bd", "ab", REPLACED_AFTER_S),
        ("abcd", "bce", "abc", REPLACED_AFTER_S),
        ("abcd", "bc", "abc", LONG_ABSENCE_S),
        ("abcdefg", "bcdefh", "abcdef", LONG_ABSENCE_S),
        ("abcdefg", "bcdefgh", "", LONG_ABSENCE_S),
        ("abc", "b", "", LONG_ABSENCE_S),
        ("abc", "de", "", LONG_ABSENCE_S),
    ],
)
def test_the_next_list_is_proposed_when_it_is_due(voters, peers, proposed, after_s) -> None:
    assert_proposes(Elector(voters, peers), next_list(proposed), after_s=after_s)


@pytest.mark.parametrize(("peers", "after_s"), [("bc", 0), ("b", 4)])
def test_the_first_list_waits_4_s_for_a_missing_founder(peers, after_s) -> None:
    a = Elector("", peers)
    assert a.proposal() is None
    a.see(may_found=True)
    first = Proposal(voters_of("a" + peers), 1, ord("a"), register=FOUNDING_KEY)
    assert_proposes(a, first, after_s=after_s)
    a.see(live=frozenset("abcd"))
    assert_proposes(a, None, after_s=10)  # The member d may have a list.


def test_a_choice_keeps_a_decided_list_and_drops_a_founding_that_is_no_longer_due() -> None:
    a = Elector(voters="")
    mine, decided = Value(b"mine"), Value(b"decided")
    found = a.planner.change_for(NextVoters(FOUNDING_KEY, mine))
    follow = a.planner.change_for(NextVoters(NEXT_LIST_KEY, mine))
    assert (found(None), follow(None)) == ((None, b""), (mine, b"mine"))
    a.see(may_found=True)
    assert found(None) == (mine, b"mine")
    assert found(decided) == follow(decided) == (decided, b"decided")


@pytest.mark.parametrize(
    "said", [{"is_whole": False}, {"number": NUMBER - 1}, {"origin": ANCESTOR}]
)
def test_no_list_is_proposed_until_a_majority_is_whole_under_the_present_one(said) -> None:
    a = Elector(peers="d")
    a.meet("bc", **said)
    assert a.proposal() is None
    a.hear("b")
    assert a.proposal() is None, "the next check is not due yet"
    assert a.proposal(CHECK_EVERY_S) == next_list("abcd")


def test_no_newcomer_gets_a_vote_if_it_abstains_or_the_numbers_are_used_up() -> None:
    a = Elector(peers="bcd")
    a.member.abstainers["d"] = True
    assert a.proposal() is None
    assert Elector(peers="bcd", number=LISTS_MAX - 2 * REFOUNDING_STEP).proposal() is None


def test_a_voter_is_given_up_only_until_it_is_back() -> None:
    a = Elector(peers="b")
    assert a.proposal() is None
    a.planner.give_up_voter("c", a.now)
    assert a.proposal() == next_list("ab")
    a.meet("c")
    assert a.proposal() is None
    a.meet("c", store=1)
    assert a.proposal() == next_list("ab"), "it has lost its disk"


@pytest.mark.parametrize(("rival", "number"), [(NUMBER, NUMBER + 1), (20, 21)])
def test_a_working_cluster_renumbers_its_list_above_those_of_other_clusters(rival, number) -> None:
    a, only_voter = Elector(), Elector("a", peers="")
    for each in (a, only_voter):
        each.meet("x", **FOREIGN, number=NUMBER - 1)
        assert each.proposal() is None
        each.meet("y", **FOREIGN, number=rival)
    assert (a.proposal(), only_voter.proposal()) == (Proposal(voters_of("abc"), number), None)


@pytest.mark.parametrize(
    ("peers", "live", "silent", "has_room", "proposed"),
    [
        ("b", "ab", "", False, "abC"),
        ("b", "ab", "", True, ""),
        ("bc", "abc", "c", False, "abC"),
        ("bc", "abc", "bc", False, ""),
        ("b", "abc", "", False, ""),  # Only this member has no stream to c.
    ],
)
def test_a_voter_is_outdated_after_10_s_if_its_deletions_have_no_room(
    peers, live, silent, has_room, proposed
) -> None:
    a = Elector(peers=peers)
    a.see(live=frozenset(live))
    a.proposal()
    for after_s, expected in ((0.5, None), (9.5, None), (0.5, next_list(proposed))):
        a.planner.track_unresponsive(set(silent), a.now + after_s, tombstones_fit=has_room)
        assert a.proposal(after_s) == expected
    a.majority.on_process_paused(a.now)
    assert a.proposal(CHECK_EVERY_S) is None, "this member may have been the absent one"


def test_a_crowded_zone_loses_a_vote_only_after_waiting_for_late_members() -> None:
    a = Elector("abcd", peers="bcd")
    a.see(zones={"a": "east", "b": "east"})
    a.meet("e", store=0)
    assert_proposes(a, next_list("acd"), after_s=WAIT_FOR_CANDIDATES_S)


def test_the_rest_start_again_only_once_every_voter_is_accounted_for() -> None:
    a = Elector("abcde", peers="")
    a.meet("bcd", store=1)
    assert a.proposal() is None
    a.meet("e")
    assert a.proposal() == new_start(voters_of("ae"), LOSS_POSSIBLE)


def test_a_new_start_that_has_begun_is_finished_with_the_list_that_was_accepted() -> None:
    accepted = Proposal(voters_of("ab"), register=FOUNDING_KEY)
    record = Record(Ballot(1, 1), Ballot(1, 1), Value(accepted.packed()))
    assert Elector(following=record, founding=record).proposal() == accepted


def test_a_member_with_a_store_takes_over_if_all_voters_are_given_up() -> None:
    a = Elector("b", peers="", stray=StrayState.STALE)
    a.planner.give_up_voter("b", a.now)
    assert a.proposal() is None
    a.electorate.on_strays_cleared()
    assert a.proposal(CHECK_EVERY_S) == new_start(voters_of("a"), LOSS_POSSIBLE)
    assert a.planner.founding_quorum() == Quorum(NUMBER, ("a",), 1)


@pytest.mark.parametrize(
    ("voters", "restored", "kept"),
    [
        ("abc", "b", voters_of("a")),
        ("abc", "bc", (*voters_of("a"), ("b", 2), ("c", 3))),
        ("bc", "b", (("b", 2),)),
    ],
)
def test_restored_voters_are_kept_if_they_are_a_majority_or_all_that_is_left(
    voters, restored, kept
) -> None:
    a = Elector(voters)
    a.lose_majority(for_s=MINORITY_AT_START_S)
    a.hear("c", store=1)
    for successor, name in enumerate(restored, start=2):
        a.hear(name, store=0, successor=successor, is_restored=True, is_whole=False)
    assert a.proposal() == new_start(kept, LOSS_POSSIBLE)


def test_a_renamed_voter_is_counted_after_4_s_unless_the_original_is_there() -> None:
    a = Elector("ab", peers="")
    for copy in "xy":
        a.meet(copy, store=0, former=ord("b"), successor=ord(copy))
    assert a.planner.founding_quorum().names == ("a", "b")
    a.lose_majority(for_s=3.5)
    assert a.proposal() is None
    a.is_alone(after_s=0.5)
    assert a.proposal() == new_start(voters_of("ax"), RENAMED)
    a.meet("b")
    assert a.planner.founding_quorum().names == ("a", "b")
    a.meet("b", store=1)
    assert a.planner.founding_quorum().names == ("a", "x")


def test_of_two_voters_one_may_be_given_up_only_by_a_new_start() -> None:
    a = Elector("ab", peers="")
    a.planner.give_up_voter("b", a.now)
    assert a.proposal() == new_start(voters_of("a"), marks=0)


def test_a_witness_loses_its_vote_if_only_one_other_voter_is_left() -> None:
    a = Elector("aw", peers="w")
    a.see(witnesses=frozenset("w"))
    assert a.proposal() == next_list("a")


def test_a_restored_member_is_not_mistaken_for_a_renamed_one() -> None:
    a = Elector(stray=StrayState.RESTORED, is_restored=True, is_whole=False, store=2)
    a.hear("c", store=1)
    a.lose_majority(for_s=MINORITY_AT_START_S)
    proposal = a.proposal()
    assert (proposal.voters, proposal.marks) == (voters_of("b"), LOSS_POSSIBLE)


def test_a_further_vote_of_a_zone_goes_to_a_member_that_has_none() -> None:
    a = Elector(peers="bcd")
    a.see(zones=dict.fromkeys("abcd", "east"))
    assert a.proposal() == next_list("abcd")


def test_a_forgotten_voter_of_an_old_release_is_barred_only_while_it_has_records() -> None:
    elector = Elector("abc", peers="bcd", forgotten=(ord("d"),))
    progress = NO_PROGRESS._replace(store=ord("d"))
    elector.hear("d", number=NUMBER - 1, progress=progress)
    assert elector.electorate.barred_peers == {"d"}
    elector.hear("d", store=ord("e"), progress=progress._replace(store=ord("e")))
    assert elector.electorate.barred_peers == set()


@pytest.mark.parametrize("number", [NUMBER, NUMBER + 1], ids=["same list", "later list"])
def test_a_member_learns_from_a_peer_that_clients_have_stored_keys(number: int) -> None:
    elector = Elector()
    assert not elector.state.has_client_keys
    elector.hear("b", number=number, has_client_keys=True)
    assert elector.state.has_client_keys
