"""The deletions that are kept for an absent voter have an end, and no deleted value returns."""

import pytest

from meshlb.cluster.values.replicated_values import ValueSizeLimits
from meshlb.core.consensus import due_keys, upkeep
from meshlb.core.consensus.events import PeerMessages
from meshlb.core.consensus.state import OUTDATED
from meshlb.errors import NoMajorityError
from meshlb.wire.values import KeyRecord, Records, ValueKey
from tests.sim.values.scene import Cluster

DELETIONS_MAX = 20
"""About how many deletions fit into the room of these tests."""


@pytest.fixture(autouse=True)
def _little_room(monkeypatch: pytest.MonkeyPatch) -> None:
    room = ValueSizeLimits(DELETIONS_MAX * due_keys.TOMBSTONE_BYTES, 100)
    monkeypatch.setattr("tests.sim.values.world.ROOM", room)


def churn(cluster: Cluster, count: int = 3 * DELETIONS_MAX) -> None:
    """Let `count` new keys expire at the first member."""
    for _ in range(count):
        assert cluster.put(0, b"%d" % cluster.token, b"v", lasts_s=0.1) is True
    cluster.run(8.0)


def outdated(cluster: Cluster) -> int:
    return sum(store >= OUTDATED for store in cluster.stores(0))


def with_values(count: int, mode: str = "available") -> Cluster:
    cluster = Cluster(count, mode)
    for key in (b"deleted", b"stays"):
        assert cluster.put(0, key, b"old") is True
    cluster.run(1.0)
    return cluster


@pytest.mark.parametrize(("count", "absent"), [(3, [2]), (5, [3, 4])])
def test_an_outdated_voter_brings_back_no_deleted_value_and_votes_again(
    count: int, absent: list[int]
) -> None:
    cluster = with_values(count)
    voters, stores = cluster.voters(0), cluster.stores(0)
    cluster.kill(*absent)
    assert cluster.put(0, b"deleted", None) is True
    churn(cluster)
    assert [list(host.disk.records) for host in cluster.hosts[:2]] == [[b"stays"]] * 2
    for index in absent:
        cluster.boot(index)
        assert cluster.get(index, b"deleted") is None
        cluster.run(5.0)
        assert cluster.voters(0) == voters
    assert cluster.stores(0) == stores
    assert [list(host.disk.records) for host in cluster.hosts] == [[b"stays"]] * count


def test_an_outdated_voter_counts_for_the_size_of_a_majority() -> None:
    cluster = with_values(5, "strict")
    cluster.kill(3, 4)
    churn(cluster)
    assert outdated(cluster) == 2
    cluster.kill(2)
    assert isinstance(cluster.get(0, b"stays"), NoMajorityError)


def test_an_outdated_voter_and_one_other_continue_once_the_third_is_forgotten() -> None:
    cluster = with_values(3, "strict")
    cluster.kill(2)
    assert cluster.put(0, b"deleted", None) is True
    churn(cluster)
    cluster.kill(1)
    cluster.boot(2)
    cluster.run(3.0)
    assert isinstance(cluster.get(2, b"deleted"), NoMajorityError)
    cluster.give_up(0, "n1")
    cluster.run(5.0)
    assert cluster.voters(0) == ["n0", "n2"]
    assert [cluster.get(2, key) for key in (b"deleted", b"stays")] == [None, b"old"]


def test_no_voter_is_outdated_while_there_is_room_or_while_it_answers() -> None:
    cluster = Cluster(3)
    churn(cluster)
    cluster.kill(2)
    churn(cluster, DELETIONS_MAX // 2)
    assert cluster.hosts[0].machine.voters_list.number == 1


def test_a_node_without_redis_clients_has_room_too(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(3)
    monkeypatch.setattr("tests.sim.values.world.ROOM", ValueSizeLimits(0, 0))
    cluster.kill(1)
    cluster.boot(1)
    cluster.kill(2)
    churn(cluster, 2)
    assert outdated(cluster) == 0


def test_a_voter_that_is_live_but_takes_no_part_is_outdated_too() -> None:
    cluster = Cluster(3)
    cluster.hosts[2].pause()
    churn(cluster)
    cluster.run(5.0)
    assert cluster.hosts[0].disk.records == {}
    cluster.hosts[2].resume()
    cluster.run(5.0)
    assert outdated(cluster) == 0


def test_an_outdated_voter_keeps_its_own_changes_except_those_of_deleted_values() -> None:
    cluster = with_values(3)
    cluster.cut([2], 15.0)
    keys = b"deleted", b"stays", b"created"
    for key in keys:
        assert cluster.put(2, key, b"new") is True
    assert cluster.put(0, b"deleted", None) is True
    churn(cluster)
    assert list(cluster.hosts[0].disk.records) == [b"stays"]
    # It sends such a change if a client makes it on a new stream, before the list has arrived.
    change = KeyRecord(ValueKey(b"deleted"), *cluster.hosts[2].disk.records[b"deleted"][1:])
    cluster.hosts[0].take(PeerMessages(cluster.hosts[2].name, (Records(0, None, (change,)),)))
    cluster.heal()
    assert [cluster.get(0, key) for key in keys] == [None, b"new", b"new"]


def test_deletions_from_before_a_start_are_removed_though_few_fit_into_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(due_keys, "TOMBSTONES_MAX", DELETIONS_MAX // 2)
    monkeypatch.setattr(upkeep, "SCAN_EVERY_S", 1.0)
    cluster = Cluster(3)
    for host in cluster.hosts:
        host.machine.set_tombstone_quota(1 << 30)
    cluster.kill(2)
    churn(cluster)
    assert len(cluster.hosts[0].disk.records) == 3 * DELETIONS_MAX
    monkeypatch.setattr(upkeep, "SCAN_EVERY_S", 4.0)
    cluster.kill(0)
    cluster.boot(0)
    cluster.run(40.0)
    assert [host.disk.records for host in cluster.hosts[:2]] == [{}, {}]


def test_one_of_two_keeps_only_the_deletions_that_the_other_may_need() -> None:
    cluster = with_values(2)
    cluster.kill(1)
    churn(cluster)
    kept = set(cluster.hosts[0].disk.records)
    assert cluster.put(0, b"deleted", None) is True
    assert cluster.put(0, b"shared later", b"v") is True
    churn(cluster)
    assert set(cluster.hosts[0].disk.records) == {*kept, b"shared later"}
    cluster.boot(1)
    cluster.run(1.0)
    assert cluster.hosts[1].disk.records[b"shared later"].value
    cluster.kill(1)
    assert cluster.put(0, b"shared later", None) is True
    churn(cluster)
    cluster.boot(1)
    cluster.run(10.0)
    assert [list(host.disk.records) for host in cluster.hosts] == [[b"stays"]] * 2


def test_an_outdated_voter_reads_nothing_under_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(3)
    assert cluster.put(2, b"key", b"old") is True
    cluster.run(1.0)
    cluster.kill(2)
    churn(cluster)
    monkeypatch.setattr(upkeep.Upkeep, "_clear_strays", lambda *_: False)  # Many records take long.
    cluster.boot(2)
    cluster.run(3.0)
    for _ in range(5):
        assert cluster.get(2, b"key") == b"old"
        cluster.run(0.01)
    assert cluster.put(0, b"key", None) is True
    assert cluster.get(2, b"key") is None


def test_a_key_that_two_outdated_voters_offer_stays_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upkeep, "SCAN_EVERY_S", 1.0)
    cluster = Cluster(5)
    cluster.cut([3, 4], 5.0)
    assert cluster.put(3, b"shared", b"v") is True
    cluster.run(1.0)
    cluster.kill(3, 4)
    cluster.heal()
    churn(cluster)
    assert outdated(cluster) == 2
    cluster.boot(3)
    cluster.run(5.0)
    assert cluster.get(0, b"shared") == b"v"
    assert cluster.put(1, b"shared", b"changed") is True
    assert cluster.put(0, b"shared", None) is True
    churn(cluster)
    assert list(cluster.hosts[0].disk.records) == [b"shared"]
    cluster.boot(4)
    cluster.run(5.0)
    assert cluster.get(0, b"shared") is None
    cluster.run(20.0)
    assert [host.disk.records for host in cluster.hosts] == [{}] * 5


def test_keys_that_a_minority_has_deleted_itself_stay_deleted_if_read_repair_takes_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, keys = Cluster(5), [b"key %d" % number for number in range(8 * DELETIONS_MAX)]
    cluster.cut([3, 4], 10.0)
    assert all(cluster.put(3, key, b"v") is True for key in keys)
    cluster.run(1.0)
    cluster.kill(4)
    assert all(cluster.put(3, key, None) is True for key in keys)
    with monkeypatch.context() as patch:
        patch.setattr(upkeep, "KEYS_PER_RUN", 1)
        cluster.heal()
        cluster.run(40.0)
    assert outdated(cluster) == 1
    cluster.boot(4)
    cluster.run(5.0)
    assert [key for key in keys if cluster.get(0, key) is not None] == []


NOT_PROMISED = pytest.mark.xfail(
    strict=True,
    raises=pytest.fail.Exception,
    reason="the voters cannot tell an offered key whose deletion they forgot from a new one",
)


@pytest.mark.parametrize("fate", ["outdated", pytest.param("replaced", marks=NOT_PROMISED)])
def test_a_key_that_a_minority_has_shared_stays_deleted(fate: str) -> None:
    cluster = Cluster(5, later=1)
    cluster.cut([3, 4], 5.0)
    assert cluster.put(3, b"shared", b"v") is True
    cluster.run(1.0)
    cluster.kill(4)
    cluster.heal()
    assert cluster.get(0, b"shared") == b"v"
    assert cluster.put(0, b"shared", None) is True
    if fate == "outdated":
        churn(cluster)
    else:
        cluster.boot(5)
        cluster.run(10.0)
    assert outdated(cluster) == (fate == "outdated")
    cluster.boot(4)
    cluster.run(5.0)
    if cluster.get(0, b"shared") == b"v":
        pytest.fail("the deleted value is back")
