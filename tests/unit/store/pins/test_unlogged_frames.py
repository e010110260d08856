from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.core.pins.digest import live_hash
from meshlb.core.pins.pin import Pin
from meshlb.store import LmdbPins
from meshlb.store.pins.pin_journal import BATCH_PINS_MIN
from meshlb.wire.messages import Rank
from tests.fakes.pin_journal import add_unlogged, begin_journal, killed
from tests.fakes.pins import NOW, a_key, a_pin

KEY = a_key(10**6)
PIN = a_pin("s2", rank=Rank.PROVISIONAL, stamp_ms=round(NOW * 1000))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbPins]:
    with closing(LmdbPins(tmp_path / "store")) as store:
        begin_journal(store)
        add_unlogged(store, KEY, PIN)
        yield store


def pin_after_start(folder: Path) -> Pin | None:
    with closing(LmdbPins(folder)) as store:
        records = store.scan(None, 100_000)
        assert (len(store), store.buckets.total) == (len(records), live_hash(records, 0.0))
        return store.get(KEY)


def test_an_unlogged_pin_is_found_and_counted_but_in_no_checksum(store: LmdbPins) -> None:
    assert (store.get(KEY), store.counts()) == (PIN, {("app", "s2"): 1})
    assert store.buckets.total == 0
    store.put(KEY, PIN)
    assert (len(store), store.buckets.total) == (1, live_hash([(KEY, PIN)], 0.0))


def test_a_crash_keeps_unlogged_pins_also_after_a_checkpoint(store: LmdbPins, tmp_path: Path):
    assert pin_after_start(killed(store, tmp_path / "early")) == PIN
    transactions = store.environment.lmdb.info()["last_txnid"]
    for number in range(3 * BATCH_PINS_MIN):
        store.put(a_key(number), a_pin("s1"))
        store.commit()
    assert store.environment.lmdb.info()["last_txnid"] > transactions
    assert pin_after_start(killed(store, tmp_path / "late")) == PIN


def test_a_frame_does_not_undo_a_later_record(store: LmdbPins, tmp_path: Path) -> None:
    moved = a_pin("s3", epoch=1)
    store.put(KEY, moved)
    store.commit()
    assert pin_after_start(killed(store, tmp_path / "killed")) == moved


def test_a_stop_makes_records_of_unlogged_pins(store: LmdbPins) -> None:
    store.close()
    assert pin_after_start(store.environment.directory) == PIN


def test_workers_hear_of_an_unlogged_pin_but_not_ahead_of_a_commit(store: LmdbPins) -> None:
    writes: list[bool] = []
    store.environment.on_write.subscribe(writes.append)
    add_unlogged(store, a_key(1), PIN)
    store.put(KEY, a_pin("s3", epoch=1))
    add_unlogged(store, a_key(2), PIN)
    assert writes == [True]
