"""Pins are committed and read while the disk has yet to take a commit of the tables."""

import random
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.core.pins.digest import live_hash
from meshlb.store import LmdbPins, environment
from meshlb.store.pins import lmdb_pins, pin_journal
from tests.fakes.pin_journal import killed
from tests.fakes.pins import NOW, a_key, a_pin


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Commits in the background wait until this is set."""
    works, commit = threading.Event(), environment._commit
    monkeypatch.setattr(environment, "_commit", lambda it: works.wait() and commit(it))
    monkeypatch.setattr(pin_journal, "BATCH_PINS_MIN", 64)
    monkeypatch.setattr(lmdb_pins, "SLICE_PINS", 8)
    return works


@pytest.fixture
def store(tmp_path: Path, disk: threading.Event) -> Iterator[LmdbPins]:
    with closing(LmdbPins(tmp_path / "store", map_bytes=64 * 1024, is_durable=True)) as store:
        store.allow_journal()
        yield store
        disk.set()


def test_a_kill_before_or_after_any_commit_of_the_tables_loses_no_pin(store, disk, tmp_path):
    chance, expected, generations = random.Random(1), {}, set()

    def check(name: str) -> None:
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
        generations.add(store._batch.generation)
        if len(generations) == 3:
            break
    assert len(generations) == 3, "the journal went to the bridge, and back"


def test_pins_wait_in_memory_if_the_journal_fills_while_the_disk_hangs(store, disk, monkeypatch):
    monkeypatch.setattr(lmdb_pins, "BUSY_S_MAX", 0.01)
    monkeypatch.setattr(lmdb_pins, "RETRY_S", 0.0)
    with capture_logs():
        for number in range(400):
            store.put(a_key(number), a_pin())
            store.commit()
        assert "too slow" in store.degraded
        disk.set()
        store._writer.finish()
        store.sweep(NOW)
    assert (store.degraded, store.unwritten, len(store.scan(None, 500))) == (None, 0, 400)
