from collections.abc import Mapping

from structlog.testing import capture_logs

from meshlb.cluster.pins.history import (
    HEALING_S,
    MOVES_LISTED_MAX,
    PARTITIONS_MAX,
    HealedPartitions,
)
from meshlb.core.pins.pin import Pin, record_from_pin
from meshlb.model import NodeName, SessionKey
from tests.fakes.pins import NOW, a_key, a_pin

B, C = NodeName("b"), NodeName("c")


def merge(
    partitions: HealedPartitions, table: dict[SessionKey, Pin], told: Mapping[SessionKey, Pin]
) -> None:
    """Others' records take the place of what is in the table."""
    records = [record_from_pin(key, pin, now=NOW) for key, pin in told.items()]
    known = partitions.pins_before_merge(records, table.get, NOW)
    table.update(told)
    partitions.count_moves_after_merge(known, table.get)


def test_only_pins_that_move_during_healing_are_counted_for_a_partition() -> None:
    partitions, table = HealedPartitions(), {a_key(1): a_pin("s1"), a_key(2): a_pin("s1")}
    merge(partitions, table, {a_key(1): a_pin("s2")})
    partitions.on_member_returned(B, NOW)
    merge(partitions, table, {a_key(1): a_pin("s2"), a_key(2): a_pin(""), a_key(3): a_pin("s3")})
    with capture_logs():
        partitions.handle_timer(NOW + HEALING_S)
    merge(partitions, table, {a_key(3): a_pin("s1")})
    (partition,) = partitions.all()
    assert [(move.key, move.moved_from, move.moved_to) for move in partition.moves] == [
        (a_key(2), "s1", "")
    ]
    assert (partition.moved_count, partitions.moved_count, partition.is_over) == (1, 1, True)


def test_a_pin_that_moves_in_steps_has_moved_once_from_where_it_was_before() -> None:
    """One member tells what it knew first, another one what has become of it since."""
    partitions, table = HealedPartitions(), {a_key(number): a_pin("s1") for number in range(3)}
    partitions.on_member_returned(B, NOW)
    merge(partitions, table, {a_key(1): a_pin("s2"), a_key(2): a_pin("s2")})
    merge(partitions, table, {a_key(1): a_pin("s3"), a_key(2): a_pin("s1")})
    (partition,) = partitions.all()
    for _ in range(2):
        moves = [(move.key, move.moved_from, move.moved_to) for move in partition.moves]
        assert moves == [(a_key(1), "s1", "s3")]
        assert partition.moved_count == 1
        with capture_logs():
            partitions.handle_timer(NOW + HEALING_S)
    assert partitions.moved_count == 1


def test_a_pin_that_first_arrives_during_healing_is_not_counted_as_moved() -> None:
    partitions, table = HealedPartitions(), dict[SessionKey, Pin]()
    partitions.on_member_returned(B, NOW)
    merge(partitions, table, {a_key(1): a_pin("s1")})
    merge(partitions, table, {a_key(1): a_pin("s2")})
    (partition,) = partitions.all()
    assert (partition.moves, partition.moved_count) == ([], 0)


def test_a_member_that_comes_back_meanwhile_belongs_to_the_same_partition_and_prolongs_it() -> None:
    partitions = HealedPartitions()
    partitions.on_member_returned(B, NOW)
    partitions.on_member_returned(C, NOW + 1.0)
    partitions.handle_timer(NOW + HEALING_S)
    (partition,) = partitions.all()
    assert partition.members == {B, C}
    assert partitions.next_deadline() == NOW + 1.0 + HEALING_S


def test_partitions_and_the_moves_listed_of_each_are_bounded_and_all_are_counted() -> None:
    partitions, moves = HealedPartitions(), MOVES_LISTED_MAX + 5
    table = {a_key(number): a_pin("s1") for number in range(moves)}
    for number in range(PARTITIONS_MAX + 1):
        partitions.on_member_returned(B, NOW + number * HEALING_S)
        if number == PARTITIONS_MAX:
            merge(partitions, table, {key: a_pin("s2") for key in table})
        with capture_logs():
            partitions.handle_timer(NOW + (number + 1) * HEALING_S)
    kept = partitions.all()
    assert (len(kept), partitions.count) == (PARTITIONS_MAX, PARTITIONS_MAX + 1)
    assert (len(kept[-1].moves), kept[-1].moved_count) == (MOVES_LISTED_MAX, moves)
