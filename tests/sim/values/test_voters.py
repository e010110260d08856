"""Who votes on values follows the members that come and go, and no value is lost by that."""

import copy

import pytest

from meshlb.cluster.values.replicated_values import ValueSizeLimits
from meshlb.core.consensus import list_planner
from meshlb.core.consensus.ballots import COUNT_BITS
from meshlb.core.consensus.value import Ballot, Record
from meshlb.errors import NoMajorityError
from meshlb.wire.values import RecordAnswer, VotersState
from tests.sim.values.disk import Disk
from tests.sim.values.scene import Cluster

KEYS = [b"%03d" % number for number in range(600)]


def test_a_member_that_joins_has_every_value_and_a_vote() -> None:
    cluster = Cluster(1, later=2)
    for key in KEYS:
        assert cluster.put(0, key, key) is True
    cluster.boot(1, 2)
    cluster.run(3.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert all(host.machine and host.machine.is_in_sync for host in cluster.hosts)
    assert cluster.hosts[2].disk.records.keys() == set(KEYS)
    cluster.kill(0)
    assert all(cluster.get(1, key) == key for key in KEYS)


def test_values_outlast_all_disks_when_they_are_lost_one_after_another() -> None:
    cluster = Cluster(3)
    for key in KEYS:
        assert cluster.put(0, key, key) is True
    for index in range(3):
        cluster.replace_disk(index)
        cluster.run(4.0)
        assert cluster.voters(index) == ["n0", "n1", "n2"]
    assert all(cluster.get(0, key) == key for key in KEYS)


def test_a_newcomer_takes_the_place_of_a_voter_that_is_away() -> None:
    cluster = Cluster(3, mode="strict", later=1)
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(1)
    cluster.run(4.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    cluster.boot(3)
    cluster.run(4.0)
    assert cluster.voters(0) == ["n0", "n2", "n3"]
    cluster.kill(0)
    assert cluster.get(3, b"k") == b"v"


def test_a_minority_replaces_nobody_however_many_newcomers_are_with_it() -> None:
    cluster = Cluster(3, mode="strict", later=2)
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(1, 2)
    cluster.boot(3, 4)
    cluster.run(10.0)
    assert cluster.voters(0) == cluster.voters(4) == ["n0", "n1", "n2"]
    assert isinstance(cluster.put(0, b"k", b"w"), NoMajorityError)


def test_nodes_that_are_started_beside_one_that_is_cut_off_do_not_make_it_the_majority() -> None:
    cluster = Cluster(3, mode="strict", later=2)
    assert cluster.put(0, b"k", b"v") is True
    cluster.cut([0, 3, 4], 20.0)
    cluster.boot(3, 4)
    cluster.run(6.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert isinstance(cluster.put(0, b"k", b"minority"), NoMajorityError)
    assert cluster.put(1, b"k", b"majority") is True
    cluster.run(20.0)
    assert cluster.voters(0) == ["n0", "n1", "n2", "n3", "n4"]
    assert cluster.get(0, b"k") == cluster.get(4, b"k") == b"majority"


def test_nodes_that_stop_for_the_night_know_the_last_value_in_whatever_order_they_start() -> None:
    for first, second in ((0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)):
        cluster = Cluster(3, mode="strict")
        for index in range(3):
            is_done = cluster.put(2, b"k", b"%d" % index)
            assert is_done is True if index < 2 else isinstance(is_done, NoMajorityError)
            cluster.kill(index)
            cluster.run(8.0)
        cluster.boot(first)
        cluster.run(8.0)
        assert isinstance(cluster.put(first, b"k", b"alone"), NoMajorityError)
        cluster.boot(second)
        cluster.run(3.0)
        assert cluster.get(first, b"k") == b"1"


def test_a_rolling_reboot_that_takes_long_changes_no_voters_and_stops_no_writes() -> None:
    cluster = Cluster(3, mode="strict")
    for index in range(3):
        cluster.kill(index)
        for step in range(10):
            cluster.run(2.0)
            assert cluster.put((index + 1) % 3, b"k", b"%d" % step) is True
            assert cluster.voters((index + 2) % 3) == ["n0", "n1", "n2"]
        cluster.boot(index)
        cluster.run(2.0)
        assert cluster.get(index, b"k") == b"9"


def test_values_outlast_the_replacement_of_every_machine() -> None:
    cluster = Cluster(3, mode="strict", later=3)
    for key in KEYS:
        assert cluster.put(0, key, key) is True
    for index in range(3):
        cluster.boot(index + 3)
        cluster.run(1.0)
        cluster.kill(index)
        cluster.run(4.0)
    assert cluster.voters(3)[-3:] == ["n3", "n4", "n5"]
    assert all(cluster.get(4, key) == key for key in KEYS)


def test_who_starts_from_the_copied_directory_of_a_voter_is_another_one() -> None:
    cluster = Cluster(3, mode="strict", later=1)
    assert cluster.put(0, b"k", b"old") is True
    cluster.hosts[3].disk = copy.deepcopy(cluster.hosts[0].disk)
    cluster.cut([0, 3], 30.0)
    cluster.boot(3)
    cluster.run(4.0)
    assert cluster.put(1, b"k", b"new") is True
    assert isinstance(cluster.put(3, b"k", b"copy"), NoMajorityError)
    cluster.run(30.0)
    assert cluster.voters(0) == ["n0", "n1", "n2", "n3"]
    assert len(cluster.stores(0)) == 4, "two would make attempts with the same ballots"
    assert cluster.get(3, b"k") == b"new"


def test_a_voter_that_has_accepted_a_next_list_does_not_go_on_without_it() -> None:
    cluster = Cluster(2, mode="strict", later=1)
    cluster.boot(2)
    cluster.world.run(cluster.world.now + 5.0, lambda: len(cluster.voters(0)) == 3)
    cluster.kill(1)  # It does not hear that the list was agreed on.
    cluster.run(3.0)
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(0, 2)
    cluster.hosts[0].disk = Disk()
    cluster.boot(0, 1)
    cluster.run(8.0)
    assert isinstance(cluster.put(1, b"k", b"w"), NoMajorityError), "n2 may know better"
    cluster.boot(2)
    cluster.run(8.0)
    assert cluster.get(1, b"k") == b"v"


def test_who_comes_back_after_an_operator_has_given_it_up_is_a_voter_as_before() -> None:
    cluster = Cluster(3, mode="strict")
    cluster.kill(1, 2)
    cluster.run(3.0)
    cluster.give_up(0, "n1")
    cluster.run(3.0)
    cluster.boot(1)
    cluster.run(3.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert cluster.put(1, b"k", b"v") is True


def test_those_that_were_given_up_and_live_on_set_their_values_aside() -> None:
    cluster = Cluster(3, mode="strict")
    assert cluster.put(0, b"both", b"v") is True
    cluster.cut([0], 30.0)
    assert cluster.put(1, b"both", b"theirs") is True
    assert cluster.put(1, b"theirs", b"v") is True
    cluster.give_up(0, "n1")
    cluster.give_up(0, "n2")
    cluster.run(4.0)
    assert cluster.put(0, b"both", b"ours") is True
    cluster.run(40.0)
    assert cluster.voters(0) == cluster.voters(2) == ["n0", "n1", "n2"]
    assert cluster.get(1, b"both") == b"ours"
    assert cluster.get(0, b"theirs") is None
    assert cluster.hosts[1].disk.aside.keys() == {b"both", b"theirs"}
    assert cluster.offered == []


def test_those_that_are_left_go_on_once_an_operator_has_given_up_the_others() -> None:
    cluster = Cluster(3, mode="strict")
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(1, 2)
    cluster.run(3.0)
    cluster.give_up(0, "n1")
    cluster.run(3.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"], "n2 may be the majority with n1"
    cluster.give_up(0, "n2")
    cluster.run(3.0)
    assert cluster.voters(0) == ["n0"]
    assert cluster.put(0, b"k", b"w") is True
    cluster.boot(1, 2)
    cluster.run(8.0)
    assert cluster.voters(2) == ["n0", "n1", "n2"]
    assert cluster.get(2, b"k") == b"w"


def test_two_that_are_left_of_five_go_on_though_only_one_was_told_to() -> None:
    cluster = Cluster(5, mode="strict")
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(2, 3, 4)
    cluster.run(3.0)
    for name in ("n2", "n3", "n4"):
        cluster.give_up(1, name)
    cluster.run(4.0)
    assert cluster.voters(0) == cluster.voters(1) == ["n0", "n1"]
    assert cluster.put(0, b"k", b"w") is True
    cluster.boot(2)
    cluster.run(6.0)
    assert cluster.voters(2) == ["n0", "n1", "n2"]
    assert cluster.get(2, b"k") == b"w"


def test_a_cluster_without_disks_goes_on_when_most_members_are_started_anew_at_once() -> None:
    cluster = Cluster(3, mode="strict")
    assert cluster.put(0, b"k", b"v") is True
    for index in (1, 2):
        cluster.replace_disk(index)
    cluster.run(8.0)
    assert cluster.voters(2) == ["n0", "n1", "n2"]
    assert cluster.get(2, b"k") == b"v"


@pytest.mark.parametrize("mode", ["available", "strict"])
def test_a_voter_that_has_lost_its_disk_behind_a_cut_gets_a_vote_again(mode: str) -> None:
    cluster = Cluster(2, mode)
    assert cluster.put(1, b"k", b"old") is True
    cluster.cut([0], 4.0)
    cluster.replace_disk(0)
    cluster.run(1.0)
    if mode == "available":
        assert cluster.put(0, b"new", b"of the minority") is True
    cluster.heal()
    assert cluster.voters(0) == cluster.voters(1) == ["n0", "n1"]
    assert cluster.get(0, b"k") == b"old"
    if mode == "available":
        assert cluster.get(1, b"new") == b"of the minority"


def test_of_an_even_number_of_voters_one_that_is_away_is_dropped_so_that_another_may_fail() -> None:
    cluster = Cluster(4, mode="strict")
    assert cluster.put(3, b"k", b"of four") is True
    cluster.kill(3)
    cluster.run(2.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    cluster.kill(2)
    cluster.run(2.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert cluster.get(1, b"k") == b"of four"
    assert cluster.put(0, b"k", b"of two") is True
    cluster.boot(2, 3)
    cluster.run(5.0)
    assert cluster.voters(3) == ["n0", "n1", "n2", "n3"]
    assert cluster.get(3, b"k") == b"of two"


@pytest.mark.parametrize("missing", range(4))
def test_any_three_of_four_are_a_majority_in_the_morning(missing: int) -> None:
    cluster = Cluster(4, mode="strict")
    cluster.kill(0)
    cluster.run(2.0)
    assert cluster.put(1, b"k", b"of the evening") is True
    cluster.kill(1, 2, 3)
    cluster.boot(*{0, 1, 2, 3} - {missing})
    cluster.run(5.0)
    assert cluster.get((missing + 1) % 4, b"k") == b"of the evening"


@pytest.mark.parametrize("seed", [7, 11, 14, 15])
@pytest.mark.parametrize(("first", "second"), [(1, 1), (2, 1), (1, 3)])
def test_two_clusters_that_meet_keep_the_values_of_both(first: int, second: int, seed: int) -> None:
    cluster = Cluster(first, later=second, seed=seed)
    indexes = range(first + second)
    assert cluster.put(0, b"both", b"0") is True
    assert cluster.put(0, b"of 0", b"0") is True
    cluster.world.cut_off(cluster.hosts[:first], 5.0)
    members = set(cluster.world.members)
    cluster.world.members.clear()  # The others begin as a cluster of their own.
    cluster.world.begin(cluster.hosts[first:])
    cluster.run(1.0)
    assert cluster.put(first, b"both", b"1") is True
    assert cluster.put(first, b"of 1", b"1") is True
    cluster.world.members |= members
    cluster.run(10.0)
    for index in indexes:
        assert cluster.voters(index) == [f"n{other}" for other in indexes]
        assert cluster.get(index, b"of 0") == b"0"
        assert cluster.get(index, b"of 1") == b"1"
    assert {cluster.get(index, b"both") for index in indexes} in ({b"0"}, {b"1"})


def test_expired_keys_do_not_pile_up_for_an_absent_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    room = ValueSizeLimits(total_bytes=10_000, value_bytes=1_000)
    monkeypatch.setattr("tests.sim.values.world.ROOM", room)
    cluster = Cluster(3)
    cluster.kill(2)
    for key in KEYS[:200]:
        assert cluster.put(0, key * 100, b"1", lasts_s=0.1) is True
        cluster.run(0.1)
    cluster.run(30.0)
    if (kept_bytes := sum(map(len, cluster.hosts[0].disk.records))) > room.total_bytes:
        pytest.fail(f"{kept_bytes} bytes of expired keys are kept")


def test_an_expired_value_is_deleted_unasked_and_one_member_says_so_once() -> None:
    cluster = Cluster(3)
    for key in KEYS[:50]:
        assert cluster.put(1, key, key, lasts_s=0.5) is True
    assert cluster.put(1, b"stays", b"v", lasts_s=60.0) is True
    cluster.run(1.5)
    assert sorted(key for _, key in cluster.expired) == KEYS[:50]
    cluster.run(4.0)
    assert [list(host.disk.records) for host in cluster.hosts] == [[b"stays"]] * 3


def test_a_deleted_value_leaves_no_timer_for_its_expiry() -> None:
    cluster = Cluster(1)
    assert cluster.put(0, b"token", b"v", lasts_s=365 * 86_400.0) is True
    assert cluster.put(0, b"token", None) is True
    cluster.run(5.0)
    assert len(cluster.hosts[0].machine._member.due_keys.expiries) == 0


def test_a_member_that_starts_walks_through_its_records_once() -> None:
    cluster = Cluster(1)
    for key in KEYS:
        assert cluster.put(0, key, key, lasts_s=20.0) is True
    cluster.kill(0)
    cluster.boot(0)
    cluster.run(5.0)
    disk, walked = cluster.hosts[0].disk, []
    disk.scan = lambda after, limit: walked.append(after) or []  # type: ignore[method-assign]  # a spy
    cluster.run(5.0)
    del disk.scan
    assert walked == []
    cluster.run(20.0)
    assert disk.records == {}
    assert len(cluster.expired) == len(KEYS)


def test_a_member_that_starts_finds_what_expires_and_what_is_deleted() -> None:
    cluster = Cluster(2)
    assert cluster.put(0, b"brief", b"v", lasts_s=2.0) is True
    assert cluster.put(0, b"deleted", b"v") is True
    assert cluster.put(0, b"deleted", None) is True
    for index in range(2):
        cluster.kill(index)
        cluster.boot(index)
    cluster.run(8.0)
    assert [host.disk.records for host in cluster.hosts] == [{}, {}]


def test_members_with_new_disks_do_not_outvote_the_one_that_knows_the_next_list() -> None:
    cluster = Cluster(3, mode="strict", later=1)
    assert cluster.put(0, b"k", b"old") is True
    cluster.world.loses = lambda source, target, it: (
        target == "n2" and isinstance(it, VotersState) and len(it.voters) == 4
    )
    cluster.boot(3)
    cluster.world.pass_time(5.0, lambda: len(cluster.voters(0)) == 4)
    cluster.run(0.1)
    cluster.kill(2)  # It has accepted the list, but not heard that it was agreed on.
    cluster.run(3.0)
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(0, 1, 3)
    cluster.hosts[0].disk, cluster.hosts[1].disk = Disk(), Disk()
    cluster.world.loses = lambda source, _, it: source == "n2" and isinstance(it, RecordAnswer)
    cluster.boot(*range(3))
    cluster.run(8.0)
    cluster.world.loses = lambda source, target, message: False
    cluster.boot(3)
    cluster.run(12.0)
    assert cluster.get(2, b"k") == b"v"


def test_a_list_that_most_founders_have_accepted_wins_over_a_later_proposal() -> None:
    cluster = Cluster(3, mode="strict")
    states = [host.machine._member.state for host in cluster.hosts]
    early, late = (Ballot(1 << COUNT_BITS | count, 7) for count in (90, 99))
    chosen = list_planner._encode_list(list_planner.REFOUNDING_STEP, 5, states[0].voters)
    states[0].founding = states[2].founding = Record(late, early, chosen)
    states[1].following = Record(late, late, list_planner._encode_list(2, 5, states[0].voters))
    cluster.run(20.0)
    assert {state.number for state in states} == {list_planner.REFOUNDING_STEP}
