"""A voter and its cluster are identified by the agreed state on its disk, not by its name."""

import copy

import pytest

from meshlb.errors import NoMajorityError
from tests.sim.values.disk import Disk
from tests.sim.values.machines import faults_of
from tests.sim.values.scene import Cluster
from tests.sim.values.world import Host

KEYS = [b"k%d" % number for number in range(12)]


def stop_all(cluster: Cluster) -> None:
    cluster.kill(*range(len(cluster.hosts)))


def start_new_cluster(cluster: Cluster, hosts: list[Host]) -> None:
    for host in hosts:
        host.disk = Disk()
    cluster.world.members.clear()
    cluster.world.begin(hosts)
    cluster.run(3.0)


def boot_all(cluster: Cluster, apart_s: float = 0.0) -> None:
    for index in range(len(cluster.hosts)):
        cluster.boot(index)
        cluster.run(apart_s)


@pytest.mark.parametrize("mode", ["available", "strict"])
@pytest.mark.parametrize("apart_s", [0.0, 3.0])
@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_members_that_all_have_other_names_keep_their_values(
    count: int, apart_s: float, mode: str
) -> None:
    cluster = Cluster(count, mode=mode)
    for key in KEYS:
        assert cluster.put(0, key, key) is True
    for prefix in ("host", "n", "other"):
        stop_all(cluster)
        for index in range(count):
            cluster.rename(index, f"{prefix}{index}")
        boot_all(cluster, apart_s)
        cluster.run(8.0)
        assert cluster.voters(0) == [f"{prefix}{index}" for index in range(count)]
        assert [cluster.get(count - 1, key) for key in KEYS] == KEYS
        assert cluster.put(0, KEYS[0], KEYS[0]) is True


def test_undoing_a_partial_rename_keeps_the_voters_and_values() -> None:
    cluster = Cluster(3, mode="strict")
    assert cluster.put(0, b"k", b"v") is True
    voters, stores = cluster.voters(0), cluster.stores(0)
    stop_all(cluster)
    for index in (0, 1):
        cluster.rename(index, f"host{index}")
        cluster.boot(index)
    cluster.run(10.0)
    assert isinstance(cluster.get(0, b"k"), NoMajorityError), "n2 may have a newer value"
    for index in (0, 1):
        cluster.kill(index)
        cluster.rename(index, f"n{index}")
        cluster.boot(index)
    cluster.run(4.0)
    assert cluster.get(0, b"k") == b"v"
    assert (cluster.voters(0), cluster.stores(0)) == (voters, stores)


def test_members_get_other_names_one_after_another_while_clients_write() -> None:
    cluster = Cluster(3, mode="strict")
    for index in range(3):
        assert cluster.put((index + 1) % 3, KEYS[index], b"v") is True
        cluster.kill(index)
        cluster.rename(index, f"host{index}")
        cluster.boot(index)
        cluster.run(5.0)
    assert cluster.voters(0) == ["host0", "host1", "host2"]
    assert [cluster.get(2, key) for key in KEYS[:3]] == [b"v"] * 3


def test_a_copy_under_another_name_does_not_vote_for_the_machine_that_it_was_copied_from() -> None:
    cluster = Cluster(3, mode="strict", later=1)
    assert cluster.put(0, b"k", b"old") is True
    cluster.hosts[3].disk = copy.deepcopy(cluster.hosts[0].disk)
    cluster.cut([1, 3], for_s=30.0)
    cluster.boot(3)
    cluster.run(8.0)
    assert cluster.put(0, b"k", b"new") is True
    assert isinstance(cluster.put(1, b"k", b"copy"), NoMajorityError)


@pytest.mark.parametrize("mode", ["available", "strict"])
@pytest.mark.parametrize("seed", range(4))
def test_a_member_of_an_earlier_cluster_overwrites_no_new_value(mode: str, seed: int) -> None:
    cluster = Cluster(3, mode=mode, seed=seed)
    cluster.give_up(0, "nobody")
    for key in KEYS:
        assert cluster.put(0, key, b"old") is True
    for _ in range(3):  # Each new disk raises the version of the old list of voters.
        cluster.replace_disk(2)
        cluster.run(4.0)
    stop_all(cluster)
    start_new_cluster(cluster, cluster.hosts[:2])
    for key in KEYS[1:]:
        assert cluster.put(0, key, b"new") is True
    cluster.boot(2)
    cluster.run(10.0)
    assert cluster.voters(1) == ["n0", "n1", "n2"]
    for index in range(3):
        assert [cluster.get(index, key) for key in KEYS[1:]] == [b"new"] * (len(KEYS) - 1)
        assert cluster.get(index, KEYS[0]) == b"old", "nobody else knew that key"
    set_aside = {key: record.value.data for key, record in cluster.hosts[2].disk.aside.items()}
    assert set_aside == dict.fromkeys(KEYS[1:], b"old")


def test_one_that_returns_from_an_earlier_cluster_does_not_take_the_majority_away() -> None:
    cluster = Cluster(5, mode="strict")
    stop_all(cluster)
    start_new_cluster(cluster, cluster.hosts[:3])
    assert cluster.put(0, b"k", b"v") is True
    cluster.boot(3)
    for _ in range(20):
        assert cluster.put(1, b"k", b"v") is True
        cluster.run(0.5)
    assert cluster.voters(0) == ["n0", "n1", "n2", "n3"]


def test_two_clusters_with_a_majority_each_stay_apart() -> None:
    cluster = Cluster(3, mode="strict", later=3)
    cluster.world.cut_off(cluster.hosts[:3], 5.0)
    start_new_cluster(cluster, cluster.hosts[3:])
    assert cluster.put(0, b"k", b"one") is True
    assert cluster.put(3, b"k", b"other") is True
    cluster.run(10.0)
    stop_all(cluster)
    boot_all(cluster, 0.1)
    cluster.run(10.0)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert cluster.voters(5) == ["n3", "n4", "n5"]
    assert (cluster.get(2, b"k"), cluster.get(4, b"k")) == (b"one", b"other")


@pytest.mark.parametrize("seed", range(4))
def test_reading_a_missing_key_does_not_block_the_value_of_a_returning_member(seed: int) -> None:
    cluster = Cluster(3, mode="strict", seed=seed)
    for key in KEYS:
        assert cluster.put(2, key, b"v") is True
    cluster.run(1.0)
    cluster.kill(0, 1, 2)
    others = cluster.hosts[:2]
    for host in others:  # They are set up again, and begin another cluster.
        host.disk = Disk()
    cluster.world.members.clear()
    cluster.world.begin(others)
    cluster.run(4.0)
    cluster.boot(2)
    for step in range(4_000):  # n0 reads every 2 ms while n2 joins.
        after_s, token, key = step * 0.002, 1_000 + step, KEYS[step % len(KEYS)]
        cluster.world.after(after_s, cluster.hosts[0].ask, token, key, lambda value: (value, None))
    cluster.run(30.0)
    assert [cluster.get(0, key) for key in KEYS] == [b"v"] * len(KEYS)


@pytest.mark.parametrize("seed", range(24))
def test_machines_come_and_go_under_any_name_and_nothing_confirmed_is_lost(seed: int) -> None:
    """Further seeds: `python -m tests.sim.values.machines --seeds 2000`."""
    assert faults_of(seed) == []
