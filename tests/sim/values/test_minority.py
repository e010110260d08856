"""What a minority changes counts once the cut ends, unless the majority has changed it too."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from meshlb.core.consensus import electorate, list_planner, proposer
from meshlb.core.consensus.value import Value
from meshlb.wire.values import Accept, Agreed, Look, Prepare, RecordAnswer, Records
from tests.sim.values.scene import Cluster, restart


@contextmanager
def voters_max(count: int) -> Iterator[None]:
    with (
        patch.object(electorate, "VOTERS_MAX", count),
        patch.object(list_planner, "VOTERS_MAX", count),
    ):
        yield


def test_a_minority_goes_on_with_what_it_has_and_both_sides_agree_after_the_cut() -> None:
    cluster = Cluster(3)
    for key in (b"both", b"few", b"gone", b"many"):
        assert cluster.put(1, key, b"old") is True
    cluster.cut([0], 6.0)
    assert cluster.put(0, b"few", b"of the minority") is True
    assert cluster.put(0, b"both", b"of the minority") is True
    assert cluster.put(0, b"new", b"of the minority") is True
    assert cluster.put(0, b"gone", None) is True
    assert cluster.put(1, b"both", b"of the majority") is True
    assert cluster.put(1, b"many", b"of the majority") is True
    assert cluster.get(0, b"few") == b"of the minority"
    assert cluster.get(1, b"few") == b"old"
    cluster.run(0.1)
    assert cluster.get(0, b"many") == b"old"
    assert cluster.put(0, b"many", b"later, of the minority") is True
    cluster.heal()
    for index in range(3):
        assert cluster.get(index, b"few") == b"of the minority"
        assert cluster.get(index, b"new") == b"of the minority"
        assert cluster.get(index, b"both") == b"of the majority"
        assert cluster.get(index, b"many") == b"of the majority"
        assert cluster.get(index, b"gone") is None


def test_one_of_two_members_goes_on_alone_and_keeps_everything_over_its_own_death() -> None:
    cluster = Cluster(2)
    assert cluster.put(0, b"k", b"1") is True
    cluster.world.kill(cluster.hosts[1])
    cluster.run(1.0)
    assert cluster.put(0, b"k", b"2") is True
    cluster.world.kill(cluster.hosts[0])
    cluster.world.boot(cluster.hosts[0])
    assert cluster.get(0, b"k") == b"2"
    cluster.world.boot(cluster.hosts[1])
    cluster.run(3.0)
    assert cluster.get(1, b"k") == b"2"


@pytest.mark.parametrize("last", [0, 1])
def test_of_what_two_members_change_apart_the_later_counts(last: int) -> None:
    cluster, keys = Cluster(2), [b"%d" % number for number in range(10)]
    cluster.cut([0], 8.0)
    for index, data in ((1 - last, b"earlier"), (last, b"later")):
        assert all(cluster.put(index, key, data) is True for key in keys)
        cluster.run(1.0)
    cluster.heal()
    assert {cluster.get(index, key) for index in range(2) for key in keys} == {b"later"}


def test_one_of_two_members_has_the_only_vote_once_an_operator_has_given_the_other_up() -> None:
    cluster = Cluster(2)
    cluster.kill(1)
    for key in (b"1", b"2", b"3"):
        assert cluster.put(0, key, key) is True
    cluster.run(5.0)
    assert cluster.voters(0) == ["n0", "n1"]
    cluster.give_up(0, "n1")
    cluster.run(5.0)
    assert cluster.voters(0) == ["n0"]
    records = cluster.hosts[0].disk.records.values()
    assert [record.accepted.stamp for record in records] == [0] * 3


def test_a_strict_minority_refuses_and_says_that_nothing_was_changed() -> None:
    cluster = Cluster(3, mode="strict")
    assert cluster.put(0, b"k", b"1") is True
    cluster.cut([0], 4.0)
    assert "nothing was changed" in str(cluster.put(0, b"k", b"2"))
    assert cluster.put(1, b"k", b"3") is True
    cluster.heal()
    assert cluster.get(0, b"k") == b"3"


def test_the_later_change_counts_within_a_minority() -> None:
    cluster = Cluster(5)
    cluster.cut([0, 1], 5.0)
    assert cluster.put(0, b"k", b"first") is True
    cluster.run(0.1)
    assert cluster.get(1, b"k") == b"first"
    assert cluster.put(1, b"k", b"second") is True
    cluster.heal()
    assert {cluster.get(index, b"k") for index in range(5)} == {b"second"}


def test_a_member_without_a_vote_offers_what_it_has_changed_alone() -> None:
    with voters_max(1):
        cluster = Cluster(2)
        assert cluster.put(0, b"both", b"old") is True
        cluster.cut([1], 4.0)
        assert cluster.put(1, b"new", b"of the minority") is True
        assert cluster.put(1, b"both", b"of the minority") is True
        cluster.heal()
        assert cluster.voters(1) == ["n0"]
        for index in range(2):
            assert cluster.get(index, b"new") == b"of the minority"
            assert cluster.get(index, b"both") == b"old"
        assert cluster.hosts[1].disk.records == {}


def test_a_member_that_was_replaced_offers_what_it_has_changed() -> None:
    cluster = Cluster(3, later=1)
    for key in (b"few", b"both"):
        assert cluster.put(0, key, b"old") is True
    cluster.cut([0], 9.0)
    cluster.boot(3)
    assert cluster.put(0, b"few", b"of the minority") is True
    assert cluster.put(0, b"both", b"of the minority") is True
    assert cluster.put(1, b"both", b"of the majority") is True
    cluster.run(5.0)
    assert cluster.voters(1) == ["n1", "n2", "n3"]
    cluster.heal()
    for index in range(4):
        assert cluster.get(index, b"few") == b"of the minority"
        assert cluster.get(index, b"both") == b"of the majority"


@pytest.mark.parametrize("later", [None, b"later"])
def test_an_offer_does_not_undo_a_later_change_of_a_minority(later: bytes | None) -> None:
    with voters_max(2):
        cluster = Cluster(3)
        cluster.world.cut_off([cluster.hosts[2]], 4.0)
        cluster.cut([0], 4.0)
        assert cluster.put(2, b"k", b"offered") is True
        cluster.run(0.1)
        assert cluster.put(0, b"k", b"between") is True
        assert cluster.put(0, b"k", later) is True
        # The offer overtakes the read repair.
        cluster.world.loses = lambda source, target, it: (
            source != "n2" and isinstance(it, Look | Records)
        )
        cluster.run(3.0)
        assert cluster.offered
        cluster.world.loses = lambda source, target, message: False
        cluster.heal()
        assert cluster.get(1, b"k") == later


@pytest.mark.parametrize("writer", [1, 3], ids=["voter", "no voter"])
def test_the_later_deletion_of_a_minority_wins_although_its_voter_is_slow(writer: int) -> None:
    with voters_max(3):
        cluster = Cluster(4)
        world, late_s = cluster.world, proposer.RESEND_S / 4
        world.cut_off([cluster.hosts[writer]], 6.0)
        cluster.cut([0], 6.0)
        assert cluster.put(writer, b"k", b"earlier") is True
        cluster.run(0.1)
        assert cluster.put(0, b"k", b"between") is True
        assert cluster.put(0, b"k", None) is True
        world.loses = lambda source, target, it: isinstance(it, Look | Prepare | Records)
        cluster.run(6.0)  # All are connected again.

        def delay(source: str, target: str, message: object) -> bool:
            if source == "n0" and isinstance(message, RecordAnswer):
                world.streams[frozenset((source, target))].arrives[target] = world.now + late_s
            return source == "n0" and isinstance(message, Look | Prepare | Records)

        world.loses = delay
        cluster.run(4.0)
        world.loses = lambda source, target, message: False
        cluster.heal()
        assert cluster.get(2, b"k") is None


def test_a_minority_keeps_its_change_although_the_others_flush_sooner() -> None:
    cluster = Cluster(3)
    cluster.put(1, b"k", b"old")
    cluster.cut([0], 4.0)
    assert cluster.put(0, b"k", None) is True

    def delay(source: str, target: str, message: object) -> bool:
        if source == "n0" and isinstance(message, Look | Prepare):
            cluster.hosts[0].hung_until = cluster.world.now + 0.3
        return source == "n0" and isinstance(message, Records)  # A large store takes longer.

    cluster.world.loses = delay
    cluster.heal()
    assert cluster.get(1, b"k") is None


# A write that is under way when the cut begins ---------------------------------------------


def adding(data: bytes):
    return lambda old: (Value((old.data if old else b"") + data), True)


def interrupt(cluster: Cluster, *, reaches: str, cut=(0,), after_s: float = 0.1) -> None:
    """Cut n0 off while it appends "1". Its Accept `reaches` some members, but gets no answer."""
    cluster.world.loses = lambda source, target, it: (
        target not in reaches if isinstance(it, Accept) else isinstance(it, Agreed)
    )
    cluster.hosts[0].ask(1_000, b"k", adding(b"1"))
    cluster.run(after_s)
    cluster.cut([*cut], 9.0)
    cluster.world.loses = lambda source, target, message: False


def read_by_all(cluster: Cluster) -> set[bytes | None]:
    cluster.heal()
    return {cluster.get(index, b"k") for index in range(len(cluster.hosts))}


@pytest.mark.parametrize("writer", [0, 1, None], ids=["own key", "other's key", "new key"])
@pytest.mark.parametrize(
    ("size", "cut", "reaches"),
    [(2, [0], "n1"), (3, [0], ""), (3, [0], "n1"), (3, [0], "n1 n2"), (5, [0, 1], "n1")],
)
def test_an_interrupted_write_does_not_undo_the_later_ones_of_its_minority(
    size, cut, reaches, writer
):
    cluster = Cluster(size)
    if writer is not None:
        cluster.put(writer, b"k", b"")
        cluster.run(1.0)
    interrupt(cluster, reaches=reaches, cut=cut)
    assert cluster.change(0, b"k", adding(b"2")) is True
    cluster.run(0.1)
    assert cluster.change(cut[-1], b"k", adding(b"3")) is True
    assert read_by_all(cluster) == {b"123"}


@pytest.mark.parametrize("later", [b"later", None])
@pytest.mark.parametrize("fate", ["timed out", "restarted", "replaced", "compared late"])
def test_the_later_write_also_wins_if_more_happens(fate, later):
    cluster = Cluster(3, later=fate == "replaced")
    cluster.put(0, b"k", b"old")
    interrupt(cluster, reaches="n1 n2", after_s=5.5 if fate == "timed out" else 0.1)
    assert cluster.put(0, b"k", later) is True
    if fate == "restarted":
        restart(cluster, 0)
    elif fate == "replaced":
        cluster.boot(3)
        cluster.run(5.0)
        assert cluster.voters(1) == ["n1", "n2", "n3"]
    elif fate == "compared late":
        cluster.world.loses = lambda source, target, it: isinstance(it, Records)
    assert read_by_all(cluster) == {later}


@pytest.mark.parametrize("reaches", ["", "n1"])
@pytest.mark.parametrize(("size", "last"), [(2, 0), (2, 1), (3, 0), (3, 1)])
def test_an_interrupted_write_does_not_change_which_side_wins(size, last, reaches):
    cluster = Cluster(size)
    cluster.put(0, b"k", b"old")
    interrupt(cluster, reaches=reaches)
    for index in (1 - last, last):
        cluster.run(0.1)
        assert cluster.put(index, b"k", b"%d" % index) is True
    assert read_by_all(cluster) == {b"%d" % (last if size == 2 else 1)}


def test_an_interrupted_write_wins_if_it_carries_a_change_that_the_minority_has_missed():
    cluster = Cluster(3)
    cluster.put(1, b"k", b"old")
    cluster.run(1.0)
    cluster.world.loses = lambda source, target, it: target == "n0" and isinstance(it, Accept)
    assert cluster.put(1, b"k", b"confirmed") is True
    interrupt(cluster, reaches="n1 n2")
    assert cluster.get(0, b"k") == b"old1"
    assert read_by_all(cluster) == {b"confirmed1"}


@pytest.mark.parametrize("seed", range(8))
def test_repeating_an_interrupted_write_does_not_undo_one_on_top_of_it(seed):
    cluster = Cluster(2, seed=seed)
    cluster.put(0, b"k", b"old")
    cluster.world.loses = lambda source, target, it: isinstance(it, Agreed)
    cluster.hosts[0].ask(1_000, b"k", adding(b"1"))
    cluster.run(0.1)
    cluster.world.cut_off(cluster.hosts[:1], 6.0)
    cluster.world.loses = lambda source, target, message: False
    assert cluster.change(1, b"k", adding(b"2")) is True
    assert read_by_all(cluster) == {b"old12"}


def test_a_value_that_an_interrupted_write_has_renewed_does_not_expire_in_the_minority():
    cluster = Cluster(3)
    cluster.put(0, b"k", b"old", lasts_s=8.0)
    interrupt(cluster, reaches="n1 n2", after_s=5.5)
    cluster.run(2.0)
    assert cluster.get(0, b"k") is None
    assert read_by_all(cluster) == {b"old1"}


def test_a_repeated_write_wins_over_one_that_was_confirmed_before_it_began():
    cluster = Cluster(2)
    cluster.put(0, b"k", b"old")
    late_events = []
    with patch.object(cluster.hosts[0], "take", late_events.append):
        cluster.cut([0], 9.0)
        assert cluster.put(1, b"k", b"first") is True
        cluster.run(0.3)
        cluster.hosts[0].ask(1_000, b"k", lambda old: (Value(b"second"), True))
        cluster.run(0.1)
        assert 1_000 not in cluster.answers
    for event in late_events:
        cluster.hosts[0].take(event)
    assert read_by_all(cluster) == {b"second"}


def test_a_value_that_one_of_a_pair_has_renewed_outlasts_its_expiry_at_the_other():
    cluster = Cluster(2)
    cluster.put(0, b"k", b"old", lasts_s=4.0)
    cluster.cut([0], 9.0)
    assert cluster.put(1, b"k", b"renewed", lasts_s=60.0) is True
    cluster.run(4.0)
    assert cluster.get(0, b"k") is None
    assert read_by_all(cluster) == {b"renewed"}
