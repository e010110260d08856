"""A cluster outlasts the loss of a node, a witness, or all that is in one place."""

import pytest

from meshlb.errors import NoMajorityError
from tests.sim.values.scene import Cluster


def cluster_of(*zones: str, witness: bool = False) -> Cluster:
    """A member for each zone, and then a witness somewhere else."""
    cluster = Cluster(1, mode="strict", later=len(zones) - 1 + witness)
    names = [host.name for host in cluster.hosts]
    cluster.world.zones = dict(zip(names, zones, strict=False))
    cluster.world.witnesses = set(names[len(zones) :])
    for index in range(1, len(names)):
        cluster.boot(index)
        cluster.run(3.0)
    cluster.run(6.0)
    return cluster


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_two_nodes_and_a_witness_outlast_the_loss_of_any(lost: int) -> None:
    cluster = cluster_of("", "", witness=True)
    assert cluster.voters(0) == ["n0", "n1", "n2"]
    assert cluster.put(0, b"k", b"v") is True
    cluster.kill(lost)
    cluster.run(4.0)
    there = (lost + 1) % 2 if lost < 2 else 0
    assert cluster.get(there, b"k") == b"v"
    assert cluster.put(there, b"k", b"w") is True


def test_a_single_node_does_not_depend_on_a_witness() -> None:
    cluster = cluster_of("", witness=True)
    assert cluster.voters(0) == ["n0"]
    cluster.kill(1)
    assert cluster.put(0, b"k", b"v") is True


def test_a_node_that_is_left_alone_for_good_needs_its_witness_no_longer() -> None:
    cluster = cluster_of("", "", witness=True)
    cluster.kill(1)
    cluster.run(3.0)
    cluster.give_up(0, "n1")
    cluster.run(6.0)
    assert cluster.voters(0) == ["n0"]


@pytest.mark.parametrize("burnt", ["east", "west"])
def test_either_of_two_sites_may_burn_down_where_a_witness_is_in_a_third_place(burnt: str) -> None:
    zones = ["east", "east", "east", "west", "west"]
    cluster = cluster_of(*zones, witness=True)
    assert len(cluster.voters(0)) == 5
    left = next(index for index, zone in enumerate(zones) if zone != burnt)
    assert cluster.put(left, b"k", b"v") is True
    for index, zone in enumerate(zones):
        if zone == burnt:
            cluster.kill(index)
    cluster.run(4.0)
    assert cluster.get(left, b"k") == b"v"
    assert cluster.put(left, b"k", b"w") is True


def not_ready(cluster: Cluster) -> dict[str, str]:
    machines = {host.name: host.machine for host in cluster.hosts if host.machine is not None}
    return {name: each.why_not_ready for name, each in machines.items() if each.why_not_ready}


@pytest.mark.parametrize(
    ("zones", "witness"),
    [("a a b c", False), ("a a a a a b c", False), ("a a a b b", True), ("a a b", True)],
)
def test_a_member_whose_zone_has_enough_votes_is_ready(zones: str, witness: bool) -> None:
    cluster = cluster_of(*zones.split(), witness=witness)
    cluster.run(20.0)
    assert len(cluster.voters(0)) < len(cluster.hosts)
    assert not_ready(cluster) == {}

    (spare, *_) = (n for n, host in enumerate(cluster.hosts) if host.name not in cluster.voters(0))
    cluster.kill(spare)
    cluster.boot(spare)
    cluster.run(3.0)
    assert not_ready(cluster) == {}
    assert cluster.put(spare, b"k", b"v") is True


def test_a_spare_member_stays_ready_until_it_replaces_the_voter_of_its_zone() -> None:
    cluster = cluster_of("a", "a", "b", "c")
    cluster.run(20.0)
    assert cluster.voters(1) == ["n0", "n2", "n3"]
    cluster.kill(0)
    for _ in range(500):
        assert not_ready(cluster) == {} or "n0" not in cluster.voters(1)
        cluster.run(0.01)
    assert (cluster.voters(1), not_ready(cluster)) == (["n1", "n2", "n3"], {})


def test_only_the_successor_of_a_lost_voter_stops_being_ready_in_a_large_cluster() -> None:
    cluster = cluster_of(*[""] * 10)
    lost = int(cluster.voters(0)[-1][1:])
    cluster.kill(lost)
    were_not_ready = set()
    for _ in range(600):
        cluster.run(0.1)
        were_not_ready.update(not_ready(cluster))
    assert len(cluster.voters(0)) == 7
    assert f"n{lost}" not in cluster.voters(0)
    assert were_not_ready <= set(cluster.voters(0))


def test_two_sites_without_a_third_place_are_no_majority_alone() -> None:
    cluster = cluster_of("east", "east", "west", "west")
    assert len(cluster.voters(0)) == 4
    cluster.kill(2, 3)
    with pytest.raises(NoMajorityError):
        raise cluster.put(0, b"k", b"v")


def test_votes_are_spread_again_once_a_site_is_back() -> None:
    zones = ["east"] * 4 + ["west"] * 4
    cluster = cluster_of(*zones, witness=True)

    def votes() -> list[int]:
        at = [cluster.world.zones.get(name, "") for name in cluster.voters(0)]
        return [at.count("east"), at.count("west"), at.count("")]

    assert votes() == [3, 3, 1]
    cluster.kill(*range(4, 8))
    cluster.run(60.0)
    assert votes()[0] == 4
    cluster.boot(*range(4, 8))
    for _ in range(300):
        cluster.run(0.1)
        assert votes()[0] >= 3, "a site has lost votes that it ought to keep"
    assert votes() == [3, 3, 1]


def test_the_witness_of_a_single_node_is_ready_and_votes_once_there_is_a_second() -> None:
    cluster = cluster_of("", "", witness=True)
    cluster.kill(1)
    cluster.run(3.0)
    cluster.give_up(0, "n1")
    cluster.run(10.0)
    assert (cluster.voters(0), not_ready(cluster)) == (["n0"], {})
    cluster.boot(1)
    cluster.run(20.0)
    assert (cluster.voters(0), not_ready(cluster)) == (["n0", "n1", "n2"], {})


def test_a_member_that_can_replace_no_absent_voter_is_ready_after_a_restart() -> None:
    cluster = cluster_of("a", "a", "b", "b", "c", "a")
    cluster.run(20.0)
    assert cluster.voters(1) == ["n0", "n1", "n2", "n3", "n4"]
    for index in (0, 2, 5):
        cluster.kill(index)
    cluster.run(10.0)
    cluster.boot(5)
    cluster.run(20.0)
    assert "n5" not in cluster.voters(1)
    assert not_ready(cluster) == {}
