import hashlib
import os
import resource
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.core.pins.digest import live_hash
from meshlb.errors import StoreError, UnusableStoreError
from meshlb.model import SessionKey
from meshlb.store import LmdbPins
from meshlb.store.journal import JOURNAL_FILE
from meshlb.store.pins.lmdb_pins import UNUSED_NAMES_MAX
from meshlb.store.pins.pin_journal import (
    BATCH_PINS_MIN,
    JOURNAL_BYTES_PER_PIN,
    PinBatch,
    batch_size,
)
from meshlb.store.pins.stored_contact import CONTACT_SAVE_INTERVAL_S
from tests.fakes.pin_journal import begin_journal, killed
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.faults import open_files


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbPins]:
    with closing(LmdbPins(tmp_path / "store")) as store:
        begin_journal(store)
        yield store


def commit_each(store: LmdbPins, numbers: range, backend: str = "s1") -> None:
    for number in numbers:
        store.put(SessionKey(hashlib.sha256(a_key(number)).digest()[:16]), a_pin(backend))
        store.commit()


def transactions(store: LmdbPins) -> int:
    return int(store.environment.lmdb.info()["last_txnid"])


def pins_in(folder: Path) -> int:
    """Return the number of pins after a start, whose counts and sums have to match them."""
    with closing(LmdbPins(folder)) as store:
        records = store.scan(None, 100_000)
        assert (len(store), store.buckets.total) == (len(records), live_hash(records, 0.0))
        return len(records)


def test_the_first_journal_after_a_start_is_sized_for_the_table(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path)) as store:
        for number in range(BATCH_PINS_MIN):
            store.put(a_key(number), a_pin("s1"))
    with closing(LmdbPins(tmp_path)) as store:
        store.allow_journal()
        assert (
            tmp_path / JOURNAL_FILE
        ).stat().st_size >= 2 * BATCH_PINS_MIN * JOURNAL_BYTES_PER_PIN


def test_the_tables_get_pins_only_in_batches(store: LmdbPins, tmp_path: Path) -> None:
    before = transactions(store)
    commit_each(store, range(BATCH_PINS_MIN - 1))
    assert transactions(store) == before
    commit_each(store, range(BATCH_PINS_MIN - 1, BATCH_PINS_MIN + 2))
    assert transactions(store) == before + 3, "one slice with each commit"
    assert pins_in(killed(store, tmp_path / "killed")) == BATCH_PINS_MIN + 2
    for _ in range(12):
        store.sweep(NOW)
    assert (
        store.environment.read_transaction().stat(store._database.tables.pins)["entries"]
        == BATCH_PINS_MIN + 2
    )
    before = transactions(store)
    commit_each(store, range(10), "s2")
    assert transactions(store) == before, "the next batch has begun"


def test_workers_hear_of_a_move_only_once_they_can_read_it(store: LmdbPins) -> None:
    store.put(a_key(), a_pin("s1"))
    commit_each(store, range(10))
    reports: list[bool] = []
    store.environment.on_write.subscribe(reports.append)
    store.put(a_key(), a_pin("s2", epoch=1))
    assert store.checkpoint_next_slice(5)
    assert not reports, "a worker would remember the old backend under the new count of moves"
    store.commit()
    assert reports


def test_expiry_goes_to_the_journal_too(store: LmdbPins, tmp_path: Path) -> None:
    commit_each(store, range(50))
    store.checkpoint_next_slice(50)
    for _ in range(4):
        store.sweep(NOW)
    before = transactions(store)
    assert store.sweep(NOW + 1e6, 40) == 40
    assert (transactions(store), store.quota.records) == (before, 10)
    assert len(store.scan(None, 3)) == 3
    assert pins_in(killed(store, tmp_path / "killed")) == 10


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_gap_is_damage_only_if_it_was_flushed(store, tmp_path, is_flushed) -> None:
    commit_each(store, range(200))
    if is_flushed:
        store.sync()
    commit_each(store, range(200, 201))
    folder = killed(store, tmp_path / "killed")
    with (folder / "journal").open("r+b") as file:
        os.pwrite(file.fileno(), bytes(4_096), 4_096)
    if is_flushed:
        with pytest.raises(UnusableStoreError, match="follows a damaged one"):
            LmdbPins(folder)
    else:
        assert 30 < pins_in(folder) < 60


@pytest.mark.parametrize("older", ["journal", "data.mdb"])
@pytest.mark.parametrize("slices", [1, 9])
def test_a_power_cut_that_keeps_only_one_file_loses_no_flushed_pin(
    store: LmdbPins, tmp_path: Path, older: str, slices: int
) -> None:
    commit_each(store, range(100))
    store.sync()
    flushed = killed(store, tmp_path / "flushed")
    commit_each(store, range(100, 200), "new")
    for _ in range(slices):
        store.checkpoint_next_slice(50)
    folder = killed(store, tmp_path / "cut")
    shutil.copy(flushed / older, folder)
    assert pins_in(folder) > 100
    with closing(LmdbPins(folder)) as again:
        assert again.counts()[a_pin().pool, a_pin().backend] == 100


def test_a_full_disk_keeps_the_journal_through_a_stop_and_a_start(store: LmdbPins) -> None:
    commit_each(store, range(3_000))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        with capture_logs():
            commit_each(store, range(3_000, 3_001))
            store.close()
            with closing(LmdbPins(store.environment.directory)) as again:
                found = len(again.scan(None, 9_000))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert store.degraded is not None
    assert again.degraded is not None
    assert found == pins_in(store.environment.directory) == 3_000


def test_a_journal_that_somebody_empties_is_replaced_by_the_tables(store, tmp_path) -> None:
    commit_each(store, range(10))
    os.truncate(store.environment.directory / "journal", 0)
    with pytest.raises(StoreError, match="removed or emptied"):
        store.sync()
    store.sweep(NOW)
    assert pins_in(killed(store, tmp_path / "killed")) == 10


def test_unused_names_are_freed_once_there_are_many(store: LmdbPins, tmp_path: Path) -> None:
    for number in range(UNUSED_NAMES_MAX + 1):
        assert not store.wants_journal
        commit_each(store, range(1), f"pod-{number}")
        store.sweep(NOW)
    assert store.names.find("pod-0") is None
    assert pins_in(killed(store, tmp_path / "killed")) == 1


def test_a_pin_that_takes_a_freed_number_goes_to_the_tables(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only there do workers learn that the number stands for another name."""
    monkeypatch.setattr("meshlb.store.pins.names.NAMES_MAX", 5)
    before = transactions(store)
    for number in range(10):
        commit_each(store, range(1), f"pod-{number}")
        if store.names.find("pod-0") is None:
            break
        assert transactions(store) == before
    assert transactions(store) > before


def test_an_idle_store_rarely_saves_its_contact(store: LmdbPins, tmp_path: Path) -> None:
    def is_saved(after_s: float, members: int = 3) -> bool:
        store.sync()
        store.contact.note_contact(NOW + after_s, members=members)
        return store.needs_sync

    assert [is_saved(0), is_saved(10), is_saved(20, 2), is_saved(30)] == [True, False, True, True]
    commit_each(store, range(1))
    assert [is_saved(40), is_saved(50), is_saved(40 + CONTACT_SAVE_INTERVAL_S)] == [
        True,
        False,
        True,
    ]
    with closing(LmdbPins(killed(store, tmp_path / "killed"))) as again:
        assert (again.contact.last_contact(), again.contact.last_member_count()) == (
            NOW + 40 + CONTACT_SAVE_INTERVAL_S,
            3,
        )


def test_a_step_of_the_clock_moves_the_pins_in_the_journal(store, tmp_path) -> None:
    store.put(a_key(), a_pin(expires_at=NOW + 100))
    store.contact.note_wall_clock(NOW, NOW + 5_000)
    with closing(LmdbPins(killed(store, tmp_path / "killed"))) as again:
        again.shift_to_wall_clock(NOW + 5_000)
        assert again.get(a_key()) == a_pin(expires_at=NOW + 5_100)


@pytest.mark.parametrize(
    ("live_pins", "records_max", "expected"),
    [
        (0, 10**9, 8_192),
        (10_000, 10**9, 20_000),
        (100_000, 10**9, 65_536),
        (200_000, 10**9, 100_000),
        (10**7, 10**9, 262_144),
        (10**7, 8_000, 1_000),
    ],
)
def test_a_batch_grows_with_the_table_as_memory_and_disk_allow(live_pins, records_max, expected):
    assert batch_size(live_pins, records_max) == expected


def test_rows_that_change_while_a_slice_is_written_stay_in_the_batch() -> None:
    batch = PinBatch()
    batch.pins |= {b"d": b"1", b"b": b"1", b"c": None, b"e": b"1"}
    written = batch.between(None, None, 3)
    batch.pins |= {b"b": b"2", b"a": b"2"}
    batch.drop_checkpointed(written)
    assert batch.checkpointed_upto == b"d"
    assert batch.pins.keys() == {b"a", b"b", b"e"}
    assert batch.between(None, None, 9) == {b"a": b"2", b"b": b"2", b"e": b"1"}
    assert batch.between(b"a", b"b", 9) == {b"b": b"2"}


def test_a_start_refuses_a_journal_that_was_emptied(store: LmdbPins, tmp_path: Path) -> None:
    folder = killed(store, tmp_path / "killed")
    os.truncate(folder / JOURNAL_FILE, 0)
    with pytest.raises(UnusableStoreError, match="lost its end"):
        LmdbPins(folder)
    assert open_files(folder) == []


def test_a_power_cut_may_lose_the_first_group_after_a_flush(store, tmp_path) -> None:
    commit_each(store, range(1))
    store.sync()
    commit_each(store, range(1, 3), "lost")
    folder = killed(store, tmp_path / "killed")
    journal = folder / JOURNAL_FILE
    journal.write_bytes(journal.read_bytes().replace(b"lost", bytes(4)))
    assert pins_in(folder) == 1
