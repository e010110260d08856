"""Pins are committed and read while the disk has yet to take a commit of the tables."""

import random
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from meshlb.core.pins.digest import live_hash
from meshlb.errors import StoreError
from meshlb.store import LmdbPins, environment
from meshlb.store.background import BackgroundWriter
from meshlb.store.pins import checkpoints, lmdb_pins, pin_journal
from tests.fakes.pin_journal import killed
from tests.fakes.pins import NOW, a_key, a_pin
from tests.unit.store.pins.other_process import OtherProcess


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Commits in the background wait until this is set."""
    works, commit = threading.Event(), environment._commit
    monkeypatch.setattr(environment, "_commit", lambda it: works.wait() and commit(it))
    monkeypatch.setattr(pin_journal, "BATCH_PINS_MIN", 64)
    monkeypatch.setattr(checkpoints, "SLICE_PINS", 8)
    return works


@pytest.fixture
def store(tmp_path: Path, disk: threading.Event) -> Iterator[LmdbPins]:
    with closing(LmdbPins(tmp_path / "store", map_bytes=64 * 1024, is_durable=True)) as store:
        store.allow_journal()
        yield store
        disk.set()


def test_a_kill_before_or_after_any_commit_of_the_tables_loses_no_pin(
    store, disk, tmp_path, request
):
    worker = OtherProcess(store.environment.directory)
    request.addfinalizer(worker.end)
    chance, expected, generations = random.Random(1), {}, set()

    def check(name: str) -> None:
        for key, pin in expected.items():
            assert worker.get(key) == f"{pin.backend} {pin.epoch}"
        store.sync()
        assert all(
            it.flushed_count == it.entry_count
            for it in (store._journal.batch, store._journal.next_batch)
            if it
        )
        with closing(LmdbPins(killed(store, tmp_path / name))) as again:
            for each in (store, again):
                assert dict(each.scan(None, 1_000)) == expected
                assert len(each) == len(expected)
                assert each.buckets.total == live_hash(expected.items(), 0.0)

    for step in range(30):
        for _ in range(2 if step else 70):
            key = a_key(chance.randrange(90) if step else len(expected))
            expected[key] = a_pin(f"s{step}", epoch=step)
            store.put(key, expected[key])
            store.commit()
        check(f"before-{step}")
        disk.set()
        store._writer.finish()
        disk.clear()
        check(f"after-{step}")
        generations.add(store._journal.batch.generation)
        if len(generations) == 3:
            break
    assert len(generations) == 3, "the journal went to the bridge, and back"


def test_pins_wait_in_memory_if_the_journal_fills_while_the_disk_hangs(store, disk, monkeypatch):
    monkeypatch.setattr(lmdb_pins, "BUSY_S_MAX", 0.0)
    monkeypatch.setattr(lmdb_pins, "RETRY_S", 0.0)
    with capture_logs():
        for number in range(400):
            store.put(a_key(number), a_pin())
            store.commit()
        assert "too slow" in store.degraded
        disk.set()
        store._writer.finish()
        store.commit()
        assert store.degraded, "the caller waits for no disk whose last commit was slow"
        store._writer.finish()
        monkeypatch.setattr(lmdb_pins, "BUSY_S_MAX", 60.0)
        store.sweep(NOW)
    assert (store.degraded, store.uncommitted_count, len(store.scan(None, 500))) == (
        None,
        0,
        400,
    )


def test_no_copy_begins_or_ends_while_the_disk_hangs(store, disk, monkeypatch):
    copy = store.incoming()
    monkeypatch.setattr(lmdb_pins, "BUSY_S_MAX", 0.0)
    with pytest.raises(StoreError, match="too slow"):
        copy.activate()
    copy.abandon()
    with pytest.raises(StoreError, match="too slow"):
        store.incoming()
    disk.set()
    monkeypatch.setattr(lmdb_pins, "BUSY_S_MAX", 60.0)
    store.incoming().abandon()
    store.incoming().activate()
    assert store.has_replaced


def test_a_store_without_a_bridge_still_has_a_journal(tmp_path, disk):
    (tmp_path / "journal.bridge").mkdir()
    disk.set()
    with closing(LmdbPins(tmp_path)) as store:
        store.allow_journal()
        assert store._journal.batch.generation
        for number in range(200):
            store.put(a_key(number), a_pin())
            store.commit()
        assert (store.degraded, len(store.scan(None, 500))) == (None, 200)


def test_a_job_is_awaited_until_the_timeout_or_else_until_it_ends() -> None:
    writer = BackgroundWriter(SimpleNamespace(is_durable=True))
    may_end = threading.Event()
    results = []
    writer.run(may_end.wait, results.append)
    try:
        assert not writer.finish(1e-9)
    finally:
        may_end.set()
    assert writer.finish()
    assert results == [True]


def test_the_error_of_a_failed_commit_is_passed_to_the_owner() -> None:
    def end(failure: Exception) -> None:
        raise failure

    error = StoreError("the disk is full")
    tables = SimpleNamespace(is_durable=False, begin_commit=lambda _: lambda: error, end_commit=end)
    results = []
    BackgroundWriter(tables).commit(lambda _: None, results.append)
    assert results == [error]
