"""Names that no pin uses give their numbers back."""

from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from meshlb.core.pins.pin import GRACE_S_MAX
from meshlb.store import LmdbPins
from meshlb.store.pins import names
from meshlb.store.pins.packing import unpack
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin, summed

LATER = NOW + TTL_S + GRACE_S_MAX


def rows(directory: Path, table: bytes) -> list[bytes]:
    with lmdb.open(str(directory), max_dbs=8, readonly=True, lock=False) as environment:
        opened = environment.open_db(table, create=False)
        with environment.begin() as transaction:
            return [value for _, value in transaction.cursor(opened)]


def test_after_three_times_as_many_names_as_fit_a_store_is_like_a_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(names, "NAMES_MAX", 2_000)
    lasting = a_pin(expires_at=LATER + TTL_S)
    with closing(LmdbPins(tmp_path)) as store:
        store.put(a_key(100), lasting)
        for number in range(3 * names.NAMES_MAX):
            store.put(a_key(number % 100), a_pin(f"pod-{number}", pool=f"pool-{number // 50}"))
            if number % 100 == 0:
                store.commit()
        store.sweep(LATER)
        store.sweep(LATER)
        assert (store.degraded, store.dropped_pins) == (None, 0)
        assert store.scan(None, 10) == [(a_key(100), lasting)]
    assert rows(tmp_path, b"names") == [b"n1", b"app", b"s1"]
    assert rows(tmp_path, b"counts") == [b"1"]


def test_an_older_release_finds_each_name_by_the_order_of_the_rows(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path)) as store:
        for backend in ("first", "second", "third"):
            store.put(a_key(), a_pin(backend))
            store.commit()
        store.sweep(NOW)
    in_order = [row.decode() for row in rows(tmp_path, b"names")]
    assert all(in_order)
    assert "first" not in in_order
    assert unpack(rows(tmp_path, b"pins")[0], dict(enumerate(in_order))) == a_pin("third")


def test_a_name_that_is_used_again_behind_the_sweep_is_kept(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path)) as store:
        store.put(a_key(5), a_pin(claimer="back"))
        store.commit()
        store.put(a_key(5), a_pin())
        store.sweep(NOW, limit=1)
        store.put(a_key(1), a_pin(claimer="back"))
        store.sweep(NOW)
        assert store.scan(None, 1) == [(a_key(1), a_pin(claimer="back"))]


def test_while_pins_use_all_names_others_are_saved_and_expiry_makes_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(names, "NAMES_MAX", 3)
    with closing(LmdbPins(tmp_path)) as store:
        store.put(a_key(1), a_pin())
        store.commit()
        store.put(a_key(1), a_pin("s2", epoch=1))
        store.put(a_key(2), a_pin())
        store.commit()
        assert (store.uncommitted_count, store.dropped_pins, store.counts()) == (
            0,
            1,
            {("app", "s1"): 2},
        )
        assert store.buckets.checksums() == summed(store.scan(None, 10)).checksums()
        store.sweep(LATER)
        store.put(a_key(3), a_pin("s2"))
    with closing(LmdbPins(tmp_path)) as store:
        assert store.scan(None, 10) == [(a_key(3), a_pin("s2"))]


def test_a_new_name_gets_the_lowest_free_number() -> None:
    known = names.NameNumbers(["(free)", "b", "c", "d"])
    assert [known.numbers[name] for name in "ae"] == [0, 4]
    assert known.unsaved_rows() == {b"\0\0": b"a", b"\0\4": b"e"}
    assert not known.has_freed_numbers
    known.begin_collection()
    known.mark([2, 5])
    assert (known.numbers["d"], known.find("a"), known.unmarked_count) == (3, 0, 3)
    known.end_collection()
    assert (known.find("a"), known.unmarked_count, known.has_freed_numbers) == (None, 0, True)
    assert known.names_from(1, 9) == ["(free)", "c", "d"]
    assert [known.numbers[name] for name in "xyz"] == [0, 1, 4]
    assert known.names_from(1, 2) == ["y", "c"]
    known.mark_saved()
    assert (known.unsaved_rows(), known.has_freed_numbers) == ({}, False)


def test_a_store_whose_pins_have_all_ended_keeps_no_name(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path)) as store:
        for backend in ("first", "second"):
            store.put(a_key(), a_pin(backend))
            store.sweep(NOW)
        store.sweep(LATER)
        store.sweep(LATER)
    assert rows(tmp_path, b"names") == rows(tmp_path, b"counts") == []


def test_other_processes_can_tell_each_time_that_numbers_were_freed(store: LmdbPins) -> None:
    meta = store.environment.lmdb.open_db(b"meta")
    generations = set()
    for backend in ("first", "second", "second", "third"):
        store.put(a_key(), a_pin(backend))
        store.sweep(NOW)
        generations.add(store.environment.read_transaction().get(names.NAMES_VERSION_KEY, db=meta))
    assert len(generations) == 3
