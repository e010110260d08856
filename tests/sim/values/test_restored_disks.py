"""Disks that go back in time are noticed, and nothing else is taken for one."""

import itertools
from unittest.mock import patch

import msgpack
import pytest

from meshlb.core.consensus.restores import REMEMBERED_MAX
from meshlb.core.consensus.state import ANCESTORS_MAX, FORMAT
from meshlb.errors import NoMajorityError, StoreError
from meshlb.wire.limits import VALUES_PER_FIELD_MAX
from meshlb.wire.values import Accept, VotersState
from tests.sim.values.disk import Disk
from tests.sim.values.scene import Cluster
from tests.sim.values.snapshots import Snapshot

SETTLED_S = 4.0


def outdated_snapshot(cluster: Cluster, *, has_memory: bool = False) -> Snapshot:
    """Return a snapshot of the first member, with a value whose deletion all have forgotten."""
    cluster.put(0, b"ended", b"1")
    cluster.put(0, b"kept", b"1")
    cluster.run(0.5)
    snapshot = Snapshot(cluster.hosts[0], has_memory=has_memory)
    cluster.put(1, b"ended", None)
    cluster.put(1, b"new", b"1")
    cluster.run(SETTLED_S)
    assert not any(b"ended" in host.disk.records for host in cluster.hosts)
    return snapshot


def start_all(cluster: Cluster) -> None:
    cluster.boot(*range(len(cluster.hosts)))
    cluster.run(SETTLED_S)
    assert all(host.machine and host.machine.has_all_keys for host in cluster.hosts)


def assert_recovers(cluster: Cluster) -> None:
    start_all(cluster)
    for index in range(len(cluster.hosts)):
        found = [cluster.get(index, key) for key in (b"ended", b"kept", b"new")]
        assert found == [None, b"1", b"1"]


def rewrite_as_earlier_release(cluster: Cluster, index: int) -> None:
    """Stop a member, and leave its state as release 0.3.1 reads and writes it."""
    cluster.kill(index)
    disk = cluster.hosts[index].disk
    (_, ancestors, former, is_renamed), *rest = msgpack.unpackb(disk.state)
    disk.state = msgpack.packb(((FORMAT, ancestors, former, is_renamed), *rest))


@pytest.mark.parametrize("has_memory", [False, True])
@pytest.mark.parametrize("count", [2, 3, 4])
def test_deleted_values_stay_deleted_however_often_a_snapshot_is_restored(
    count: int, has_memory: bool
) -> None:
    cluster = Cluster(count)
    snapshot = outdated_snapshot(cluster, has_memory=has_memory)
    for _ in range(2):
        snapshot.restore()
        assert_recovers(cluster)
        assert cluster.hosts[0].disk.aside.keys() == {b"ended", b"kept"}
        values = cluster.hosts[0].values
        assert values is not None
        assert values.rounds.memory_restored.is_set() == has_memory
    assert cluster.restored == ["n0", "n0"]


def test_one_of_two_members_may_go_back_to_the_same_snapshot_at_every_boot() -> None:
    cluster = Cluster(2, "strict")
    snapshot = outdated_snapshot(cluster)
    for _ in range(max(ANCESTORS_MAX, REMEMBERED_MAX) + 2):
        snapshot.restore()
        assert_recovers(cluster)
    machine = cluster.hosts[1].machine
    assert machine is not None
    assert len(machine.clusters) == VALUES_PER_FIELD_MAX, "a longer handshake would be refused"


def test_a_member_recovers_from_a_snapshot_from_before_its_peer_was_renamed() -> None:
    cluster = Cluster(2, "strict")
    snapshot = outdated_snapshot(cluster)
    cluster.kill(1)
    cluster.rename(1, "renamed")
    cluster.boot(1)
    cluster.run(20.0)
    assert cluster.voters(0) == ["n0", "renamed"]
    snapshot.restore()
    assert_recovers(cluster)


@pytest.mark.parametrize("witness", ["n0", "n2"])
def test_two_nodes_and_a_witness_recover_from_a_restore(witness: str) -> None:
    cluster = Cluster(3)
    cluster.world.witnesses.add(witness)
    outdated_snapshot(cluster).restore()
    assert_recovers(cluster)


def test_a_restored_member_that_starts_first_cannot_catch_up_with_its_past() -> None:
    cluster = Cluster(3)
    snapshot = Snapshot(cluster.hosts[0])
    cluster.put(0, b"new", b"1")
    cluster.run(0.5)
    cluster.kill(1, 2)
    snapshot.restore()
    cluster.boot(0)
    for _ in range(5):
        cluster.run(1.0)
        assert cluster.put(0, b"kept", b"1") is True
    assert_recovers(cluster)
    assert cluster.restored == ["n0"]


def test_a_deleted_value_that_a_restored_member_changes_while_alone_stays_deleted() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster).restore()
    cluster.kill(1, 2)
    cluster.boot(0)
    cluster.run(2.0)
    assert cluster.put(0, b"ended", b"2") is True
    assert_recovers(cluster)


def test_a_restored_member_does_not_stand_in_for_the_voter_that_has_a_value() -> None:
    cluster = Cluster(3, "strict")
    snapshot = Snapshot(cluster.hosts[0])
    cluster.world.loses = lambda source, target, sent: target == "n2" and isinstance(sent, Accept)
    cluster.put(1, b"new", b"1")
    cluster.run(0.5)
    cluster.kill(1)
    cluster.world.loses = lambda source, target, sent: False
    snapshot.restore()
    cluster.boot(0)
    assert isinstance(cluster.get(2, b"new"), NoMajorityError)
    start_all(cluster)
    assert cluster.get(2, b"new") == b"1"


def test_a_member_that_knows_of_its_restore_serves_nothing_alone_even_after_a_restart() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster).restore()
    cluster.kill(1)
    cluster.boot(0)
    cluster.run(2.0)
    assert (cluster.get(2, b"ended"), cluster.get(2, b"kept")) == (None, b"1")
    cluster.kill(2, 0)
    cluster.boot(0)
    cluster.run(2.0)
    assert isinstance(cluster.get(0, b"ended"), NoMajorityError)
    assert_recovers(cluster)


def test_deleted_values_stay_deleted_if_the_third_voter_is_forgotten_after_a_restore() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster).restore()
    cluster.kill(2)
    cluster.boot(0)
    cluster.run(1.0)
    cluster.give_up(1, cluster.hosts.pop().name)
    assert_recovers(cluster)


def test_a_restored_member_gives_nothing_to_a_peer_that_remembers_nothing() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster).restore()
    rewrite_as_earlier_release(cluster, 1)
    cluster.boot(1)
    cluster.run(1.0)
    cluster.world.cut_off([cluster.hosts[2]], 0.1)
    assert_recovers(cluster)


def test_a_snapshot_that_an_earlier_release_has_written_is_noticed() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster).restore()
    rewrite_as_earlier_release(cluster, 0)
    assert_recovers(cluster)


def test_going_back_to_an_earlier_release_is_not_taken_for_a_restore() -> None:
    cluster = Cluster(3)
    outdated_snapshot(cluster)
    rewrite_as_earlier_release(cluster, 0)
    assert_recovers(cluster)
    assert not cluster.restored


def test_a_power_cut_that_undoes_commits_is_not_taken_for_a_restore() -> None:
    cluster = Cluster(3)
    host = cluster.hosts[0]
    cluster.kill(0)
    cluster.world.is_flushed_late = True
    start_all(cluster)
    outdated = outdated_snapshot(cluster)
    assert host.machine is not None
    host.take(host.machine.before_flush())
    flushed = Snapshot(host)
    cluster.put(0, b"new", b"1")
    cluster.run(0.5)
    flushed.restore()
    assert_recovers(cluster)
    assert not cluster.restored
    outdated.restore()
    assert_recovers(cluster)


def restore_backups_of_three_moments(cluster: Cluster) -> None:
    backups = []
    for index, host in enumerate(cluster.hosts):
        cluster.put(index, b"%d" % index, b"1")
        cluster.run(0.5)
        backups.append(Snapshot(host))
    for backup in backups:
        backup.restore()


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_a_cluster_from_backups_of_different_moments_has_all_values(order: tuple[int, ...]) -> None:
    cluster = Cluster(3, "strict")
    restore_backups_of_three_moments(cluster)
    for index in order:
        cluster.boot(index)
        cluster.run(1.0)
    start_all(cluster)
    assert [cluster.get(0, key) for key in (b"0", b"1", b"2")] == [b"1"] * 3


def test_members_that_are_all_restored_keep_what_they_confirm_before_it_is_noticed() -> None:
    cluster = Cluster(3, "strict")
    backups = [Snapshot(host) for host in cluster.hosts[:2]]
    cluster.put(0, b"kept", b"1")
    cluster.run(0.5)
    cluster.kill(2)
    for backup in backups:
        backup.restore()
    cluster.boot(0, 1)
    assert cluster.put(0, b"new", b"1") is True
    assert_recovers(cluster)
    assert sorted(cluster.restored) == ["n0", "n1"]


def test_a_restored_member_keeps_its_values_if_all_other_disks_are_lost() -> None:
    cluster = Cluster(3, "strict")
    outdated_snapshot(cluster).restore()
    cluster.kill(2)
    cluster.boot(0)
    cluster.run(1.0)
    cluster.kill(*range(3))
    for host in cluster.hosts[1:]:
        host.disk = Disk()
    start_all(cluster)
    assert (cluster.restored, cluster.get(1, b"kept")) == (["n0"], b"1")


def test_a_cluster_that_has_begun_again_from_a_backup_is_not_held_to_its_past() -> None:
    cluster = Cluster(3, "strict")
    outdated_snapshot(cluster).restore()
    cluster.kill(1, 2)
    cluster.boot(0)
    cluster.run(1.0)
    cluster.give_up(0, "n1")
    cluster.give_up(0, "n2")
    cluster.run(2.0)
    start_all(cluster)
    assert not cluster.restored


def test_only_the_latest_stores_of_a_member_are_remembered_and_sent() -> None:
    cluster = Cluster(3)
    sent: list[object] = []
    cluster.world.loses = lambda source, target, message: sent.append(message)
    for _ in range(REMEMBERED_MAX):
        cluster.replace_disk(0)
        cluster.run(1.5)
    machine = cluster.hosts[1].machine
    assert machine is not None
    assert len(machine._member.state.history.heard) == REMEMBERED_MAX
    counts = {len(each.remembered) for each in sent if isinstance(each, VotersState)}
    assert max(counts) == VALUES_PER_FIELD_MAX


def test_a_full_disk_is_not_taken_for_a_restore_and_collects_no_reports_of_progress() -> None:
    cluster = Cluster(3)
    host = cluster.hosts[0]
    assert host.values is not None
    with patch.object(host.disk, "gathered", side_effect=StoreError("the disk is full")):
        for _ in range(10):
            cluster.put(1, b"new", b"1")
            cluster.run(0.5)
        assert host.values.rounds.degraded
        assert not host.values.rounds._events, "no state of a peer waits for the disk"
    cluster.kill(0)
    start_all(cluster)
    assert not cluster.restored
