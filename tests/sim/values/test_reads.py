"""Reads, leases and new keys ask the fewest voters, and do not depend on them."""

import pytest

from meshlb.core.consensus.nearest_voters import LOOK_AT_ALL_EVERY_S
from meshlb.core.consensus.proposer import LOOK_TIMEOUT_S
from meshlb.model import NodeName
from meshlb.wire.values import LeaseAsk, Look, Prepare, ValuesMessage
from tests.sim.values.lease_scenes import a_cluster_with_a_lease
from tests.sim.values.scene import Cluster


def test_a_read_asks_one_of_three_and_the_others_where_that_one_is_silent() -> None:
    cluster = Cluster(3, "strict")
    assert cluster.put(1, b"k", b"v") is True
    cluster.run(0.5)
    asked: list[str] = []

    def is_lost(source: NodeName, target: NodeName, message: ValuesMessage) -> bool:
        if isinstance(message, Look):
            asked.append(target)
        return target == "n1" and isinstance(message, Look)

    cluster.world.loses = is_lost
    assert cluster.get(2, b"k") == b"v"
    assert asked == ["n0"]
    began_at = cluster.world.now
    assert cluster.get(0, b"k") == b"v"
    assert asked == ["n0", "n1", "n1", "n2"]
    assert cluster.world.now > began_at + LOOK_TIMEOUT_S
    assert cluster.get(0, b"k") == b"v"
    assert asked[4:] == ["n2"], "the next read asks another one first"


def targets_of(kind: type, cluster: Cluster) -> list[str]:
    """Return a list that gets the receiver of each further message of this kind."""
    targets: list[str] = []

    def note(source: NodeName, target: NodeName, message: ValuesMessage) -> bool:
        if isinstance(message, kind):
            targets.append(target)
        return False

    cluster.world.loses = note
    return targets


def break_down(cluster: Cluster, index: int, fault: str) -> None:
    host = cluster.hosts[index]
    if fault == "killed":
        cluster.kill(index)
    elif fault == "paused":
        host.pause()
    elif fault == "full disk":
        host.disk.is_full = True
    else:
        host.hung_until = cluster.world.now + 60


FAULTS = ["killed", "paused", "full disk", "hung disk"]


@pytest.mark.parametrize("fault", FAULTS)
def test_one_voter_leases_and_the_other_one_takes_over(fault: str) -> None:
    cluster = a_cluster_with_a_lease()
    asked = targets_of(LeaseAsk, cluster)

    def read_for_a_while() -> None:
        for _ in range(30):
            cluster.run(0.03)
            assert cluster.get(0, b"k") == b"old"
        assert cluster.has_lease(0, b"k")

    read_for_a_while()
    assert set(asked) == {"n1"}
    break_down(cluster, 1, fault)
    assert cluster.put(2, b"other", b"v") is True
    read_for_a_while()


@pytest.mark.parametrize("fault", [*FAULTS, "own hung disk"])
def test_one_other_voter_promises_a_new_key_and_only_one_key_waits_if_it_fails(fault: str) -> None:
    cluster = Cluster(3, "strict")
    assert cluster.put(0, b"first", b"v") is True
    asked = targets_of(Prepare, cluster)
    cluster.hosts[2].pause()
    assert cluster.put(0, b"first", b"n1 is the quickest") is True
    assert cluster.put(0, b"second", b"v") is True
    assert asked == ["n1"]
    cluster.hosts[2].resume()
    break_down(cluster, 0 if fault == "own hung disk" else 1, fault)
    began_at = cluster.world.now
    for number in range(5):
        assert cluster.put(0, b"%d" % number, b"v") is True
    assert cluster.world.now < began_at + LOOK_TIMEOUT_S


def test_a_member_whose_disk_fails_drops_its_leases() -> None:
    cluster = a_cluster_with_a_lease()
    assert cluster.has_lease(0, b"k")
    cluster.hosts[0].disk.is_full = True
    cluster.put(0, b"other", b"v")
    assert not cluster.has_lease(0, b"k")


@pytest.mark.parametrize(
    ("distances_s", "nearest"),
    [
        ((0.05, 0), {"n2"}),
        ((0.005, 0), {"n2"}),
        ((0.3, 0.15), {"n2"}),
        ((0.09, 0.09, 0.05, 0), {"n3", "n4"}),
    ],
)
def test_a_member_that_only_reads_finds_the_nearest_voters(
    distances_s: tuple[float, ...], nearest: set[str]
) -> None:
    cluster = Cluster(len(distances_s) + 1, "strict")
    assert cluster.put(1, b"k", b"v") is True
    cluster.run(0.5)
    cluster.world.distances_s = {f"n{n}": each for n, each in enumerate(distances_s, 1)}
    asked = targets_of(Look, cluster)
    for number in range(6):
        asked.clear()
        assert cluster.get(0, b"k") == b"v"
        assert number < 2 or set(asked[: len(nearest)]) == nearest


def test_reads_follow_a_change_of_the_distances() -> None:
    cluster = Cluster(3, "strict")
    assert cluster.put(1, b"k", b"v") is True
    asked = targets_of(Look, cluster)
    for far, near in (("n1", "n2"), ("n2", "n1"), ("n1", "n2")):
        cluster.world.distances_s = {far: 0.05}
        cluster.run(LOOK_AT_ALL_EVERY_S)
        for _ in range(3):
            asked.clear()
            assert cluster.get(0, b"k") == b"v"
        assert asked == [near]
