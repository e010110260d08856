from contextlib import closing
from pathlib import Path

import lmdb

from meshlb.store import LmdbPins
from meshlb.store.pins import tables
from meshlb.store.pins.names import NameNumbers
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.pins.checks import assert_saved, commit, run_of, some_pins


def tables_on_disk(folder: Path) -> set[bytes]:
    with lmdb.open(str(folder), max_dbs=8) as environment, environment.begin() as transaction:
        return set(transaction.cursor().iternext(values=False))


def test_an_unfinished_copy_is_dropped_at_the_next_start(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    before = tables_on_disk_of(store)
    store.incoming()
    assert len(tables_on_disk_of(store)) == len(before) + 3
    store.close()
    LmdbPins(tmp_path).close()
    assert tables_on_disk(tmp_path) == before


def tables_on_disk_of(store: LmdbPins) -> set[bytes]:
    with store.environment.lmdb.begin() as transaction:
        return set(transaction.cursor().iternext(values=False))


def test_repeated_table_swaps_leave_no_old_pins(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    for number in range(3):
        store.put(a_key(number), a_pin())
        store.commit()
        copy = store.incoming()
        copy.activate()
        assert store.get(a_key(number)) is None
        store.drop_replaced()
    store.close()
    again = LmdbPins(tmp_path)
    assert again.scan(None, 10) == []
    assert len(again) == 0
    again.close()


def test_expired_pins_of_a_copy_stay_until_the_replaced_table_is_merged(tmp_path: Path) -> None:
    """A peer with a fast clock sends them expired. Once swept, they would seem deleted."""
    store, pin = LmdbPins(tmp_path), a_pin()
    store.incoming().activate()
    store.put(a_key(), pin)
    later = pin.expires_at + 86_400
    store.sweep(later)
    assert store.get(a_key()) is not None
    store.drop_replaced()
    assert store.needs_sweep(later)
    store.sweep(later)
    assert store.get(a_key()) is None
    store.close()


def test_a_new_copy_has_nothing_of_an_unfinished_one(store: LmdbPins) -> None:
    store.incoming().add(run_of(some_pins([1])), NOW)
    copy = store.incoming()
    copy.add(run_of(some_pins([2])), NOW)
    copy.activate()
    assert_saved(store, some_pins([2]))


def test_counts_are_saved_under_both_bytes_of_each_number() -> None:
    names, counts = NameNumbers(map(str, range(600))), tables.PinCounts()
    counts.change(a_pin("259", pool="513"), 12)
    assert counts.unsaved_rows(names) == {b"\2\1\1\3": b"12"}
    loaded = tables.PinCounts.load(counts.unsaved_rows(names).items(), names)
    assert loaded.all() == {("513", "259"): 12}
    loaded.reset()
    assert loaded.unsaved_rows(names) == {b"\2\1\1\3": b"0"}


def test_a_store_tells_other_releases_its_format_and_its_journal(store: LmdbPins) -> None:
    meta = store.environment.lmdb.open_db(b"meta")
    with store.environment.lmdb.begin(write=True, db=meta) as transaction:
        assert transaction.get(b"format") == b"2"
        for generation, start in [(b"j1234567", b"0 -"), (b"brdg1234", b"!0 "), (b"", b"0")]:
            tables.save_journal_position(transaction, meta, generation)
            assert transaction.get(b"set")[:3] == start


def test_sums_with_a_truncated_base_are_computed_again(store: LmdbPins) -> None:
    records = commit(store, some_pins([1]))
    checksums = store.environment.lmdb.open_db(b"sums")
    store.environment.write(lambda transaction: transaction.put(bytes(4), bytes(8), db=checksums))
    assert_saved(store, records)


def test_the_first_base_of_the_sums_leaves_out_pins_in_memory(store: LmdbPins) -> None:
    store.quota.records_max = 1
    commit(store, some_pins([1, 2]))
    assert_saved(store, some_pins([1]))


def test_the_sums_of_a_journal_reach_the_tables(store: LmdbPins) -> None:
    records = commit(store, some_pins([1]))
    store.allow_journal()
    records |= commit(store, some_pins([2]))
    store.close()
    assert_saved(store, records)


def test_a_copy_keeps_the_mark_of_an_open_journal(store: LmdbPins) -> None:
    meta = store.environment.lmdb.open_db(b"meta")
    store.allow_journal()
    store.incoming().activate()
    assert store.environment.read_transaction().get(b"set", db=meta).startswith(b"1 -")


def test_changes_of_the_sums_after_a_restart_follow_the_earlier_ones(tmp_path: Path) -> None:
    for number in range(3):
        with closing(LmdbPins(tmp_path)) as store:
            commit(store, some_pins([number]))
    assert_saved(store, some_pins(range(3)))
