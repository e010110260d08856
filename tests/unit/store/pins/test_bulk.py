"""Runs of packed records; see protocol/spec/replication.md, "Copies"."""

from dataclasses import replace

import pytest

from meshlb.errors import StoreError, WireError
from meshlb.store.pins.bulk import PackedRun, RunTranslator, add_to_checksums, make_run, renumbered
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import pack, unpack, with_expired_flag
from meshlb.wire.limits import BUCKETS
from tests.fakes.pins import NOW, a_key, a_pin, summed
from tests.unit.store.pins.checks import run_of, some_pins

DAY_S = 86_400
VALUE = pack(a_pin(), NameNumbers())
RUN = run_of(some_pins([1, 2]))


def with_bytes(at: int, changed: bytes):
    return replace(RUN, records=RUN.records[:at] + changed + RUN.records[at + len(changed) :])


def with_ends(*places: int):
    return replace(RUN, ends=b"".join(place.to_bytes(2, "little") + bytes(6) for place in places))


@pytest.mark.parametrize(
    ("slots", "kept", "buckets"), [([0, 1, 2, 3, 3], 3, 12), ([0, 1], 1, 4), ([1, 1, 1], 3, None)]
)
def test_a_run_ends_with_a_whole_bucket_if_it_has_one(slots, kept, buckets) -> None:
    keys = [a_key(number, slot=slot) for number, slot in enumerate(slots)]
    records = b"".join(key + VALUE for key in keys[:kept])
    run = make_run([(key, VALUE) for key in keys], is_end=False)
    assert run == PackedRun(records, b"", keys[kept - 1], buckets)


def test_a_run_has_ends_separately_and_no_damaged_records() -> None:
    stored = [(a_key(1), b"nonsense"), (a_key(2), VALUE), (a_key(3), VALUE + b"123456")]
    records = a_key(2) + VALUE + a_key(3) + VALUE
    assert make_run(stored, is_end=True) == PackedRun(records, b"\1\0" + b"123456", None, BUCKETS)


def test_damaged_records_add_nothing_to_the_sums() -> None:
    stored = [(a_key(1), b"nonsense"), (a_key(2), b"\xee" * 23)]
    assert add_to_checksums(stored, NameNumbers()) == [0] * BUCKETS


@pytest.mark.parametrize("known", [[], ["n1", "other"], ["s1", "n1", "app"]])
def test_renumbered_records_are_the_same_pins(known: list[str]) -> None:
    pins = some_pins([1]) | some_pins([2], "")
    run, new = run_of(pins), NameNumbers(known)
    records = renumbered(run.records, old=NameNumbers(run.names), new=new)
    assert records == b"".join(key + pack(pin, new) for key, pin in pins.items())


def test_a_record_without_a_name_cannot_be_renumbered() -> None:
    with pytest.raises(StoreError, match="does not exist"):
        renumbered(RUN.records, old=NameNumbers(["n1"]), new=NameNumbers())


@pytest.mark.parametrize(
    ("run", "reason"),
    [
        (replace(RUN, names=("n1", "app")), "was not sent"),
        (with_bytes(16, b"\xff\xff"), "was not sent"),
        (with_bytes(24, b"\xff\xff"), "was not sent"),
        (replace(RUN, names=("no node!", "app", "s1")), "not a node"),
        (with_bytes(38, b"\x07"), "unknown flags"),
        (with_bytes(38, b"\x30"), "unknown flags"),
        (with_bytes(38, b"\x40"), "unknown flags"),
        (run_of(some_pins([1], expires_at=NOW + 450 * DAY_S)), "longer than allowed"),
        (with_ends(2), "does not exist"),
        (with_ends(0, 0), "does not exist"),
        (with_ends(1, 0), "does not exist"),
        (replace(RUN, now_ms=2**47), "decades apart"),
        (replace(with_ends(0), now_ms=RUN.now_ms + 1_000), "decades apart"),
        (replace(RUN, sums=(0,) * (BUCKETS + 1)), "more sums"),
    ],
)
def test_a_run_that_breaks_a_rule_is_refused(run, reason: str) -> None:
    with pytest.raises(WireError, match=reason):
        RunTranslator(NameNumbers()).translate(run, NOW)


@pytest.mark.parametrize("known", [[], ["n1", "other"]])
def test_times_move_by_the_smallest_difference_of_the_clocks_so_far(known: list[str]) -> None:
    names = NameNumbers(known)
    translator = RunTranslator(names)
    latest = NOW + 400 * DAY_S
    run = run_of(some_pins([1], expires_at=latest, ends_at=latest + 1))
    for ahead_s, moved_s in [(9, 9), (20, 9), (5, 5), (0.05, 0.05), (0.049, 0), (-3, -3)]:
        [(_, value)] = translator.translate(run, NOW + ahead_s)
        expires_at = latest + moved_s
        assert unpack(value, names) == a_pin(expires_at=expires_at, ends_at=expires_at + 1)


def test_tombstones_and_retired_pins_of_a_copy_are_not_counted() -> None:
    translator = RunTranslator(NameNumbers(["s1", "n1", "app"]))
    translator.translate(run_of(some_pins([1, 2]) | some_pins([3], "")), NOW)
    translator.translate(replace(RUN, records=a_key(4) + with_expired_flag(VALUE)), NOW)
    translator.translate(with_bytes(38, b"\x80"), NOW)
    assert translator.counts == {(2, 0): 3}


@pytest.mark.parametrize("sent", [0, 5, 8, 9, 12, 13, BUCKETS])
def test_the_receiver_computes_the_sums_that_the_sender_leaves_out(sent: int) -> None:
    checksums = summed(some_pins(range(5)).items()).checksums()
    translator = RunTranslator(NameNumbers())
    for numbers, first, end in [([], 0, 0), ([0], 0, 1), ([1, 2, 3], 1, 13), ([4], 13, BUCKETS)]:
        translator.translate(
            replace(run_of(some_pins(numbers)), sums=checksums[:sent][first:end]), NOW
        )
    assert tuple(translator.checksums) == checksums
