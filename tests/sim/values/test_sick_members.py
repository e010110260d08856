"""A member with a bad disk, or a slow one, harms stored values no more than a dead one."""

from typing import Any

import pytest

from meshlb.core.consensus.copying import ANSWER_TIMEOUT_S, KEYS_PER_BACKGROUND_PULL
from meshlb.core.consensus.value import VALUE_BYTES_MAX, Value
from meshlb.wire.values import DelegateAnswer, DelegateAsk, Look, RecordsPull
from tests.sim.values.plan import draw_sick_plan
from tests.sim.values.scene import Cluster, fill, restart
from tests.sim.values.trial import run_plan


def append(old: Value | None) -> tuple[Value, bool]:
    return Value((old.data if old else b"") + b"+"), True


@pytest.mark.parametrize("seed", range(6))
def test_histories_with_sick_members_are_linearizable(seed: int) -> None:
    assert run_plan(draw_sick_plan(seed)).violation is None


@pytest.mark.parametrize(("size", "mode"), [(2, "available"), (3, "available"), (3, "strict")])
def test_all_members_read_and_write_while_one_disk_is_full(size: int, mode: str) -> None:
    cluster, large = Cluster(size, mode), bytes(VALUE_BYTES_MAX)
    assert fill(cluster, 0, writer=1) is True
    for turn in range(2):
        assert [cluster.change(index, b"k", append) for index in (0, 1)] == [True] * 2
        assert cluster.get(0, b"k") == b"++" * (turn + 1)
        restart(cluster, 0)
    assert cluster.put(0, b"large", large) is True
    assert cluster.get(0, b"large") == large
    cluster.hosts[0].disk.is_full = False
    cluster.run(2.0)
    assert cluster.hosts[0].disk.records[b"k"].value == Value(b"++++")
    assert len(cluster.voters(1)) == size


@pytest.mark.parametrize("can_compare", [True, False])
def test_the_write_that_met_the_full_disk_does_not_undo_later_ones(can_compare: bool) -> None:
    cluster = Cluster(2)
    cluster.change(1, b"k", append)
    cluster.run(1.0)
    cluster.world.loses = lambda source, target, it: type(it) is RecordsPull and not can_compare
    cluster.hosts[0].disk.is_full = True
    assert [cluster.change(1, b"k", append) for _ in range(3)] == [True] * 3
    cluster.hosts[0].disk.is_full = False
    cluster.run(1.0)
    assert [cluster.get(index, b"k") for index in range(2)] == [b"++++"] * 2


def test_a_strict_pair_with_a_full_disk_reads_and_refuses_writes() -> None:
    cluster = Cluster(2, "strict")
    cluster.put(1, b"k", b"1")
    fill(cluster, 0, writer=1)
    assert "can vote without n0; nothing was changed" in str(cluster.put(1, b"k", b"2"))
    assert "no room; nothing was changed" in str(cluster.put(0, b"k", b"2"))
    assert [cluster.get(index, b"k") for index in range(2)] == [b"1"] * 2


@pytest.mark.parametrize("mode", ["available", "strict"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_reads_go_on_when_all_disks_are_full(size: int, mode: str) -> None:
    cluster, latest = Cluster(size, mode), None
    for index in range(size):
        if cluster.put(size - 1, b"k", b"%d" % index) is True:
            latest = b"%d" % index
        fill(cluster, index, writer=size - 1)
    for _ in range(2):
        assert all(cluster.put(index, b"new", b"x") is not True for index in range(size))
        assert [cluster.get(index, b"k") for index in range(size)] == [latest] * size
        restart(cluster, *range(size))


def test_a_member_with_a_full_disk_serves_no_stale_value_when_the_other_one_dies() -> None:
    cluster = Cluster(2)
    cluster.put(0, b"k", b"old")
    fill(cluster, 0, writer=1)
    cluster.put(1, b"k", b"new")
    cluster.kill(1)
    cluster.run(2.0)
    assert cluster.get(0, b"k").code == "MISCONF"


def test_the_first_disk_that_is_freed_gets_what_the_others_have_confirmed() -> None:
    cluster = Cluster(3)
    for index in range(3):
        assert cluster.change(2, b"k", append) is True
        fill(cluster, index, writer=2)
    cluster.world.loses = lambda source, target, message: isinstance(message, RecordsPull)
    cluster.hosts[0].disk.is_full = False
    cluster.run(0.3)
    assert cluster.change(0, b"k", append) is True
    assert cluster.get(1, b"k") == b"++++"


def test_a_delegated_change_whose_answer_is_lost_is_not_made_again() -> None:
    cluster = Cluster(3)
    cluster.change(1, b"k", append)
    fill(cluster, 0, writer=1)
    cluster.world.loses = lambda source, target, it: type(it) is DelegateAnswer and not it.value
    cluster.world.after(0.3, cluster.world.disconnect, frozenset(("n0", "n1")))
    assert "may still take effect" in str(cluster.change(0, b"k", append))
    assert cluster.get(2, b"k") == b"++"


@pytest.mark.parametrize("newer", [b"newer", None])
def test_a_delegated_change_that_arrives_late_replaces_no_newer_one(newer: bytes | None) -> None:
    cluster, late = Cluster(3), list[Any]()
    fill(cluster, 0, writer=1)

    def delay(source: str, target: str, message: object) -> bool:
        if isinstance(message, DelegateAsk) and message.value and not late:
            late.append(message)
            return True
        return False

    cluster.world.loses = delay
    cluster.hosts[0].ask(0, b"k", append)
    cluster.run(0.1)
    cluster.put(2, b"k", b"between")
    cluster.put(2, b"k", newer)
    if newer is None:
        cluster.hosts[0].disk.is_full = False
        cluster.run(5.0)
        assert b"k" not in cluster.hosts[1].disk.records
    cluster.world.loses = lambda source, target, message: isinstance(message, DelegateAnswer)
    cluster.world.send(*cluster.hosts[:2], *late)
    cluster.run(0.3)
    assert cluster.get(2, b"k") == newer


@pytest.mark.parametrize("size", [2, 3])
def test_all_members_read_and_write_while_one_disk_hangs(size: int) -> None:
    cluster = Cluster(size)
    cluster.hosts[0].hung_until = cluster.world.now + 5.0
    cluster.world.after(0.3, cluster.world.judge_unfit, cluster.hosts[0])
    assert cluster.change(1, b"k", append) is True
    cluster.run(1.0)
    assert [cluster.change(index, b"k", append) for index in (0, 1)] == [True] * 2
    cluster.world.judge_unfit()
    cluster.run(6.0)
    assert cluster.hosts[0].disk.records[b"k"].value == Value(b"+++")


def test_an_unfit_member_of_a_pair_keeps_a_copy_and_takes_over() -> None:
    cluster = Cluster(2)
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.run(0.5)
    cluster.change(1, b"k", append)
    assert cluster.hosts[1].disk.records[b"k"].accepted.stamp, "nobody waits for the other"
    cluster.run(0.1)
    cluster.kill(1)
    cluster.run(1.5)
    assert cluster.change(0, b"k", append) is True
    assert cluster.get(0, b"k") == b"++"


@pytest.mark.parametrize(("mode", "unfit"), [("strict", 1), ("available", 2)])
def test_an_unfit_member_votes_if_nobody_could_go_on_without_it(mode: str, unfit: int) -> None:
    cluster = Cluster(2, mode)
    cluster.world.judge_unfit(*cluster.hosts[:unfit])
    cluster.run(0.5)
    assert cluster.put(0, b"k", b"1") is True
    assert not cluster.hosts[1].disk.records[b"k"].accepted.stamp


@pytest.mark.parametrize("hung_s", [0.0, 4.0])
def test_a_majority_with_an_unfit_member_wins_over_a_minority(hung_s: float) -> None:
    cluster = Cluster(3)
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.hosts[0].hung_until = cluster.world.now + hung_s
    cluster.put(1, b"k", b"old")
    cluster.run(5.0)
    cluster.cut([2], 8.0)
    assert cluster.put(1, b"k", b"majority") is True
    cluster.run(0.1)
    assert cluster.put(2, b"k", b"minority") is True
    cluster.heal()
    assert cluster.get(1, b"k") == b"majority"


def test_a_member_goes_on_next_to_a_dead_one_and_a_hung_disk() -> None:
    cluster = Cluster(3)
    cluster.kill(2)
    cluster.run(5.0)
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.hosts[0].hung_until = cluster.world.now + 20.0
    cluster.put(1, b"other", b"begins a flush")
    cluster.run(4.0)
    assert [cluster.change(index, b"k", append) for index in (1, 0)] == [True] * 2


def test_a_pair_with_an_unfit_member_can_get_a_third_voter() -> None:
    cluster = Cluster(2, later=1)
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.run(0.5)
    cluster.boot(2)
    cluster.run(3.0)
    assert cluster.voters(1) == ["n0", "n1", "n2"]


def test_an_unfit_member_holds_no_lease_and_is_not_asked_by_readers() -> None:
    cluster, asked = Cluster(3), set[str]()
    cluster.world.judge_unfit(cluster.hosts[0])
    cluster.run(0.5)
    cluster.put(0, b"k", b"1")
    cluster.run(0.1)
    cluster.world.loses = lambda source, target, it: asked.update([target] * (type(it) is Look))
    assert {cluster.get(index, b"k") for index in (1, 2, 0, 0, 0)} == {b"1"}
    assert not cluster.has_lease(0, b"k")
    assert asked == {"n1", "n2"}


def test_deletions_do_not_pile_up_next_to_the_full_disk_of_a_pair() -> None:
    cluster = Cluster(2)
    cluster.world.deletions_bytes_max = 0
    restart(cluster, 1)
    fill(cluster, 0, writer=1)
    for number in range(10):
        cluster.put(0, b"%d" % number, b"x")
        cluster.put(0, b"%d" % number, None)
    cluster.run(4.0)
    assert cluster.hosts[1].disk.records.keys() == {b"other", b"0"}


@pytest.mark.parametrize("keys", [1, KEYS_PER_BACKGROUND_PULL + 1])
def test_a_pair_stops_waiting_for_an_unfit_member_that_answers_seconds_late(keys: int) -> None:
    cluster, asked = Cluster(2), set[type]()
    for number in range(keys):
        cluster.put(1, b"%d" % number, b"x")
    cluster.world.judge_unfit(cluster.hosts[0])
    (stream,) = cluster.world.streams.values()

    def delay(source: str, target: str, message: object) -> bool:
        if source == "n0":
            stream.arrives[target] = cluster.world.now + 2.5 * ANSWER_TIMEOUT_S
        asked.add(type(message))
        return False

    cluster.world.loses = delay
    cluster.run(12.0)
    asked.clear()
    assert cluster.change(1, b"0", append) is True
    assert cluster.get(1, b"0") == b"x+"
    assert not asked & {Look, RecordsPull}
