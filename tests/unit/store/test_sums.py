from pathlib import Path

import lmdb
import pytest

from meshlb.core.pins.digest import Buckets
from meshlb.errors import StoreError
from meshlb.store import LmdbPins
from meshlb.store.pins import tables as sums_module
from tests.fakes.pins import NOW, a_key, a_pin, summed


def put(store: LmdbPins, *numbers: int, backend: str = "s1") -> None:
    for number in numbers:
        store.put(a_key(number, slot=number), a_pin(backend))
    store.commit()


def counted(store: LmdbPins) -> Buckets:
    return summed(store.scan(None, 10_000))


def reopened(store: LmdbPins, folder: Path) -> LmdbPins:
    store.close()
    return LmdbPins(folder)


def test_the_sums_are_known_after_a_restart(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    put(store, 1, 2, 3)
    put(store, 2, backend="s2")
    store = reopened(store, tmp_path)
    assert store.buckets.checksums() == counted(store).checksums()
    put(store, 9)
    store.sweep(NOW + 10_000.0)
    store = reopened(store, tmp_path)
    assert store.buckets.total == 0
    store.close()


def test_many_changes_become_a_new_base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sums_module, "CHECKSUM_CHANGES_MAX", 10)
    store = LmdbPins(tmp_path)
    rows = []
    for number in range(30):
        put(store, number, number + 1)
        with store.environment.lmdb.begin() as transaction:
            rows.append(transaction.stat(store._database.tables._checksums_table)["entries"])
    assert max(rows) == 11, "a base, and ten commits of one change"
    store = reopened(store, tmp_path)
    assert store.buckets.checksums() == counted(store).checksums()
    store.close()


def test_a_store_without_sums_is_summed_up_at_the_start(tmp_path: Path) -> None:
    """As a copy whose sender did not know them."""
    store = LmdbPins(tmp_path)
    put(store, 1, 2)
    checksums = store.buckets.checksums()
    store.close()
    with lmdb.open(str(tmp_path), max_dbs=8) as environment:
        table = environment.open_db(b"sums")
        with environment.begin(write=True) as transaction:
            transaction.drop(table, delete=False)
    store = LmdbPins(tmp_path)
    assert store.buckets.checksums() == checksums
    put(store, 3)
    store = reopened(store, tmp_path)
    assert store.buckets.checksums() == counted(store).checksums()
    store.close()


def test_sums_stay_correct_after_a_failed_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbPins(tmp_path)
    put(store, 1)

    def refuse(action: object) -> None:
        raise StoreError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(store.environment, "write", refuse)
        put(store, 2, 3)
    assert store.degraded
    monkeypatch.setattr(store, "_retry_at", 0.0)
    put(store, 4)
    store = reopened(store, tmp_path)
    assert store.buckets.checksums() == counted(store).checksums()
    assert len(store) == 4
    store.close()
