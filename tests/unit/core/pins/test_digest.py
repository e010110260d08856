from dataclasses import replace

import pytest

from meshlb.core.pins.change_counters import change_count_of, counter_index_of
from meshlb.core.pins.digest import (
    Buckets,
    bucket_of,
    bucket_range,
    key_before,
    live_hash,
    record_hash,
)
from meshlb.core.pins.pin import Pin, tombstone
from meshlb.model import BackendName, KeySource, NodeName, PoolName, SessionKey
from meshlb.wire.limits import BUCKETS
from meshlb.wire.messages import BucketNumber, Rank
from tests.fakes.pins import NOW, a_key, a_pin

FIRST, LAST = SessionKey(bytes(16)), SessionKey(b"\xff" * 16)


@pytest.mark.parametrize(
    "other",
    [
        {"epoch": 1},
        {"rank": Rank.MINORITY},
        {"stamp_ms": 1_001},
        {"claimer": NodeName("n2")},
        {"backend": BackendName("s2")},
        {"pool": PoolName("other")},
        {"by": KeySource.PATH},
    ],
)
def test_every_field_that_merging_compares_changes_the_hash(other: dict[str, object]) -> None:
    pin = a_pin()
    changed = replace(pin, **other)  # type: ignore[arg-type]  # a parametrized field
    assert record_hash(a_key(), changed) != record_hash(a_key(), pin)
    assert record_hash(a_key(2), pin) != record_hash(a_key(), pin)


def test_the_buckets_are_ranges_that_cover_all_keys() -> None:
    ranges = [bucket_range(BucketNumber(number)) for number in range(BUCKETS)]
    assert (ranges[0][0], ranges[-1][1]) == (FIRST, LAST)
    assert key_before(FIRST) is None
    for number, (first, final) in enumerate(ranges):
        assert bucket_of(first) == bucket_of(final) == number
        if number:
            assert key_before(first) == ranges[number - 1][1]


def test_a_record_that_goes_leaves_no_trace() -> None:
    buckets = Buckets()
    buckets.replace(a_key(), None, a_pin())
    buckets.replace(a_key(), a_pin(), a_pin("s2"))
    assert buckets.total == record_hash(a_key(), a_pin("s2"))
    buckets.replace(a_key(), a_pin("s2"), None)
    assert buckets.total == 0
    assert not any(buckets.checksums())


def test_only_the_bucket_of_a_key_that_differs_differs() -> None:
    one, other = Buckets(), Buckets()
    for number in range(50):
        key = a_key(number, slot=number)
        one.replace(key, None, a_pin())
        other.replace(key, None, a_pin("s2" if number == 7 else "s1"))
    assert one.differing(other.checksums()) == [bucket_of(a_key(7, slot=7))]
    assert one.differing(one.checksums()) == []


def test_the_live_hash_omits_expired_pins_but_includes_tombstones_in_grace() -> None:
    stone = tombstone(a_pin(), stamp_ms=5, by=NodeName("n"), now=NOW)
    dead: tuple[SessionKey, Pin] = (a_key(1), a_pin(expires_at=NOW))
    assert live_hash([dead, (a_key(2), stone)], NOW) == record_hash(a_key(2), stone)


def test_a_move_is_reported_but_a_new_or_touched_pin_is_not() -> None:
    buckets = Buckets()
    moves = []
    buckets.on_moved.subscribe(lambda *move: moves.append(move))
    count = change_count_of(buckets.change_counters, LAST)
    buckets.replace(LAST, None, a_pin(expires_at=NOW))
    buckets.replace(LAST, a_pin(expires_at=NOW), a_pin())
    assert change_count_of(buckets.change_counters, LAST) == count
    buckets.replace(LAST, a_pin(), a_pin("s2"))
    assert change_count_of(buckets.change_counters, LAST) != count
    assert moves == [(LAST, a_pin(), a_pin("s2"))]
    assert buckets.changed_counter_indices == {counter_index_of(buckets.change_counters, LAST)}
    assert buckets.unsaved_buckets == {BUCKETS - 1}


def test_another_table_counts_as_a_move_of_every_key() -> None:
    buckets = Buckets()
    buckets.replace(LAST, None, a_pin())
    totals = []
    buckets.on_reset.subscribe(lambda: totals.append(buckets.total))
    count = change_count_of(buckets.change_counters, FIRST)
    buckets.reset([0] * BUCKETS)
    assert change_count_of(buckets.change_counters, FIRST) != count
    assert totals == [record_hash(LAST, a_pin())]
    assert (buckets.total, buckets.unsaved_buckets) == (0, set())
