"""A member that knows that it has missed writes refuses its clients; any other one serves them."""

import pytest

from meshlb.core.consensus.copying import KEYS_PER_BACKGROUND_PULL
from meshlb.wire.values import Accept, RecordsPull
from tests.sim.values.scene import Cluster, fill, restart


def logged_in(size: int = 2) -> Cluster:
    cluster = Cluster(size)
    assert cluster.put(1, b"session", b"in") is True
    cluster.run(0.5)
    return cluster


def logged_out_next_to_a_full_disk(size: int = 2) -> Cluster:
    cluster = logged_in(size)
    fill(cluster, 0, writer=1)
    assert cluster.put(1, b"session", None) is True
    return cluster


def lose(cluster: Cluster, *indexes: int) -> None:
    cluster.kill(*indexes)
    cluster.hosts[0].disk.is_full = False
    cluster.run(2.0)


def expect_refusal_until_the_peer_returns(cluster: Cluster) -> None:
    for answer in cluster.get(0, b"session"), cluster.put(0, b"session", b"renewed"):
        assert "missed writes: bring back n1" in str(answer)
    assert cluster.hosts[0].machine.why_not_ready == "", "the node stays ready"
    cluster.world.loses = lambda source, target, message: False
    cluster.world.judge_unfit()
    cluster.boot(1)
    cluster.run(4.0)
    lose(cluster, 1)
    restart(cluster, 0)
    assert cluster.get(0, b"session") is None


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_disk_that_gets_room_while_the_peers_are_away(size: int, restarts: bool) -> None:
    cluster = logged_out_next_to_a_full_disk(size)
    cluster.kill(*range(1, size))
    if restarts:
        restart(cluster, 0)
    lose(cluster)
    expect_refusal_until_the_peer_returns(cluster)


def test_forgetting_the_peer_gives_up_the_missed_writes() -> None:
    cluster = logged_out_next_to_a_full_disk()
    lose(cluster, 1)
    cluster.give_up(0, "n1")
    cluster.run(2.0)
    assert cluster.get(0, b"session") == b"in"
    assert not cluster.hosts[0].disk.is_behind


@pytest.mark.parametrize("restarts", [False, True])
def test_writes_that_wait_for_a_hung_disk_are_missed_only_after_a_kill(restarts: bool) -> None:
    cluster = logged_in()
    cluster.hosts[0].hung_until = cluster.world.now + 3.0
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.put(1, b"other", b"begins a flush")
    cluster.run(0.5)
    assert cluster.put(1, b"session", None) is True
    cluster.run(0.1)
    cluster.kill(1)
    cluster.run(0.5 if restarts else 4.0)
    restart(cluster, 0)
    cluster.run(3.0)
    if restarts:
        expect_refusal_until_the_peer_returns(cluster)
    assert cluster.get(0, b"session") is None


@pytest.mark.parametrize("can_compare", [False, True])
def test_a_slow_member_serves_after_a_cut_only_if_it_has_caught_up(can_compare: bool) -> None:
    cluster = logged_in()
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.cut([0], 3.0)
    assert cluster.put(1, b"session", None) is True
    cluster.world.loses = lambda source, target, it: type(it) in (RecordsPull, Accept)
    cluster.heal()
    if can_compare:
        cluster.world.loses = lambda source, target, message: False
        cluster.run(20.0)
    lose(cluster, 1)
    if not can_compare:
        expect_refusal_until_the_peer_returns(cluster)
    assert cluster.get(0, b"session") is None


@pytest.mark.parametrize("lost", [0, 1])
def test_only_the_member_that_was_away_refuses_if_catching_up_breaks_off(lost: int) -> None:
    cluster = logged_in()
    for number in range(KEYS_PER_BACKGROUND_PULL + 1):
        cluster.put(1, b"%d" % number, b"x")
    lose(cluster, 0)
    assert [cluster.put(1, key, None) for key in (b"0", b"session")] == [True] * 2
    cluster.world.loses = lambda source, target, it: (
        type(it) is Accept or (type(it) is RecordsPull and it.after is not None)
    )
    cluster.boot(0)
    cluster.run(2.0)
    lose(cluster, lost)
    if lost:
        expect_refusal_until_the_peer_returns(cluster)
    assert cluster.get(1 - lost, b"session") is None


def test_a_disk_that_is_full_only_after_the_peer_has_gone_misses_nothing() -> None:
    cluster = logged_in()
    lose(cluster, 1)
    fill(cluster, 0, writer=0)
    lose(cluster)
    assert cluster.get(0, b"session") == b"in"


def test_a_healthy_pair_serves_through_one_reboot_after_another() -> None:
    cluster, latest = logged_in(), b"in"
    for turn, index in enumerate((0, 1, 0, 0, 1)):
        lose(cluster, index)
        assert cluster.get(1 - index, b"session") == latest
        assert cluster.put(1 - index, b"session", latest := b"%d" % turn) is True
        cluster.boot(index)
        cluster.run(1.0)
