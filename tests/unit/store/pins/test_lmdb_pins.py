import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lmdb
import pytest
from structlog.testing import capture_logs

from meshlb.bounded import RecentCache
from meshlb.core.affinity.pins.version_pins import version_name
from meshlb.core.pins.digest import record_hash
from meshlb.core.pins.pin import GRACE_S_MAX, TOMBSTONE_EXTEND_BELOW_S, Pin
from meshlb.errors import StoreError, WireError
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.store import LmdbPins
from meshlb.store.environment import Environment
from meshlb.store.pins import checkpoints, incoming_table
from meshlb.store.pins import expiry as sweep
from meshlb.store.pins import lmdb_pins as pins_module
from meshlb.store.pins.expiry import SWEEP_PINS_MAX
from meshlb.store.pins.lmdb_pins import CACHED_PINS_MAX, RETRY_S, RUN_PINS_MAX
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin
from tests.unit.store.faults import open_files
from tests.unit.store.pins.checks import (
    after_a_kill,
    assert_holds,
    assert_saved,
    commit,
    full_disk,
    run_of,
    some_pins,
)


def all_keys(store: LmdbPins, *, limit: int) -> list[SessionKey]:
    keys: list[SessionKey] = []
    while page := store.scan(keys[-1] if keys else None, limit):
        assert len(page) <= limit
        keys += [key for key, _ in page]
    return keys


def forget_cache(store: LmdbPins) -> None:
    """Reads come from the disk format from now on."""
    store._cache = RecentCache(CACHED_PINS_MAX)


def test_the_keys_that_are_known_to_have_no_record_are_bounded(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins_module, "ABSENT_KEYS_MAX", 10)
    for number in range(25):
        assert store.get(a_key(number)) is None
        assert len(store._absent_keys) <= 10
    store.put(a_key(24), a_pin())
    assert store.get(a_key(24)) == a_pin()


# Counting and walking ------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [1, 3, 100])
def test_a_walk_meets_every_record_once_and_in_order(store: LmdbPins, limit: int) -> None:
    for number in range(0, 20, 2):
        store.put(a_key(number), a_pin())
    store.commit()
    for number in range(1, 24, 2):
        store.put(a_key(number), a_pin())  # not committed
    assert all_keys(store, limit=limit) == [a_key(n) for n in (*range(20), 21, 23)]


# Sweeping ------------------------------------------------------------------------------------


def test_an_expired_pin_is_no_longer_counted_and_has_grace_before_it_is_removed(
    store: LmdbPins,
) -> None:
    store.put(a_key(), a_pin(expires_at=NOW + 10))
    assert store.sweep(NOW + 9) == 0
    assert store.sweep(NOW + 10) == 1
    assert len(store) == 0
    assert store.get(a_key()) == a_pin(expires_at=NOW + 10)
    assert store.sweep(NOW + 11) == 0
    assert store.sweep(NOW + 10 + GRACE_S_MAX) == 1
    assert store.get(a_key()) is None
    assert len(store) == 0


def test_a_pin_that_is_renewed_in_its_grace_period_is_counted_again(store: LmdbPins) -> None:
    store.put(a_key(), a_pin(expires_at=NOW + 10))
    store.sweep(NOW + 10)
    store.put(a_key(), a_pin(expires_at=NOW + TTL_S))
    assert len(store) == 1
    assert store.sweep(NOW + 20) == 0


def test_service_in_a_minority_outlives_the_process_until_the_next_contact(tmp_path: Path) -> None:
    for is_in_majority in (True, False, True):
        store = LmdbPins(tmp_path)
        if is_in_majority:
            store.contact.note_contact(NOW)
        else:
            store.contact.note_minority()
        store.close()
        again = LmdbPins(tmp_path)
        assert again.contact.has_served_in_minority() != is_in_majority
        again.close()


def test_the_last_contact_outlives_the_process(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    assert store.contact.last_contact() is None
    store.contact.note_contact(NOW)
    store.close()
    again = LmdbPins(tmp_path)
    assert again.contact.last_contact() == NOW
    again.close()


def test_the_sums_follow_what_the_sweep_removes_and_nothing_else(store: LmdbPins) -> None:
    store.put(a_key(1), a_pin(expires_at=NOW))
    store.put(a_key(2), a_pin("", expires_at=NOW))
    store.put(a_key(3), a_pin())
    store.sweep(NOW)
    kept = record_hash(a_key(1), a_pin()) ^ record_hash(a_key(3), a_pin())
    assert store.buckets.total == kept, "an expired pin has grace"
    store.sweep(NOW + GRACE_S_MAX)
    assert store.buckets.total == record_hash(a_key(3), a_pin())


def test_the_sweep_points_out_live_pins_that_are_not_agreed_on(store: LmdbPins) -> None:
    told: list[SessionKey] = []
    store.on_provisional.subscribe(told.append)
    store.put(a_key(1), a_pin(rank=Rank.PROVISIONAL))
    store.put(a_key(2), a_pin(rank=Rank.PROVISIONAL, expires_at=NOW))
    store.put(a_key(3), a_pin(rank=Rank.MINORITY))
    store.sweep(NOW)
    assert told == [a_key(1)]


def test_the_sweep_reports_expiring_tombstones_and_keeps_prolonged_ones(
    store: LmdbPins,
) -> None:
    told: list[SessionKey] = []

    def fading(key: SessionKey, stone: Pin) -> bool:
        told.append(key)
        if key == a_key(1):
            store.put(key, a_pin("", expires_at=NOW + 2 * TOMBSTONE_EXTEND_BELOW_S))
        return key == a_key(1)

    store.tombstone_keeper.bind(SimpleNamespace(prolong_tombstone=fading))
    for number in (1, 2):
        store.put(a_key(number), a_pin("", expires_at=NOW))
    store.put(a_key(3), a_pin("", expires_at=NOW + TOMBSTONE_EXTEND_BELOW_S))
    store.put(a_key(4), a_pin("", expires_at=NOW + TOMBSTONE_EXTEND_BELOW_S + 1.0))
    store.put(a_key(5), a_pin(expires_at=NOW))
    store.sweep(NOW)
    assert told == [a_key(1), a_key(2), a_key(3)]
    assert all_keys(store, limit=10) == [a_key(1), a_key(3), a_key(4), a_key(5)]


def test_a_step_of_the_sweep_ends_early_where_much_is_dead(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "SWEEP_EXPIRED_MAX", 3)
    for number in range(7):
        store.put(a_key(number), a_pin(expires_at=NOW))
    late = NOW + 10 * TTL_S
    assert [store.sweep(late) for _ in range(4)] == [3, 3, 1, 0]
    assert all_keys(store, limit=10) == []


# Faults --------------------------------------------------------------------------------------


def refuse_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a full disk does."""

    def full(*_: Any) -> None:
        raise StoreError("cannot write: no space left on device")

    monkeypatch.setattr(Environment, "write", full)


def test_a_node_goes_on_from_memory_when_the_disk_is_full_and_recovers(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins_module, "RETRY_S", 0.0)
    store.put(a_key(1), a_pin())
    store.commit()
    with monkeypatch.context() as patch:
        refuse_writes(patch)
        store.put(a_key(2), a_pin("s2"))
        store.commit()
        assert store.degraded == "cannot write: no space left on device"
        assert store.get(a_key(1)) == a_pin()
        assert store.get(a_key(2)) == a_pin("s2")
        assert store.sweep(NOW + 10 * TTL_S) == 0
        assert len(store) == 2
    store.commit()
    assert store.degraded is None
    forget_cache(store)
    assert store.get(a_key(2)) == a_pin("s2")


def test_a_node_without_new_pins_notices_too_that_the_disk_has_room_again(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        refuse_writes(patch)
        store.contact.note_contact(NOW)
        assert store.degraded is not None
        store.put(a_key(1), a_pin())
        store.commit()
        assert store.uncommitted_count == 1
    store.contact.note_contact(NOW)
    assert store.degraded is not None, "a pin still waits"
    monkeypatch.setattr(pins_module, "RETRY_S", 0.0)
    store._retry_at = 0.0
    store.contact.note_contact(NOW)
    assert (store.degraded, store.uncommitted_count) == (None, 0)


def test_names_that_could_not_be_written_are_written_before_the_pins_that_use_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbPins(tmp_path)
    with monkeypatch.context() as patch:
        refuse_writes(patch)
        store.put(a_key(1), a_pin("new"))
        store.commit()
    store.contact.note_contact(NOW)
    monkeypatch.setattr(pins_module, "RETRY_S", 0.0)
    store._retry_at = 0.0
    store.commit()
    store.close()
    again = LmdbPins(tmp_path)
    assert again.get(a_key(1)) == a_pin("new")
    again.close()


def test_a_sweep_that_cannot_be_written_counts_nothing_twice(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins_module, "RETRY_S", 0.0)
    store.put(a_key(), a_pin())
    store.commit()
    with monkeypatch.context() as patch:
        refuse_writes(patch)
        store.sweep(NOW + 10 * TTL_S)
        assert len(store) == 1
    store.sweep(NOW + 10 * TTL_S)
    assert (len(store), store.degraded) == (0, None)


def test_memory_stays_bounded_while_the_disk_is_full(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins_module, "UNCOMMITTED_PINS_MAX", 10)
    refuse_writes(monkeypatch)
    for number in range(25):
        store.put(a_key(number), a_pin())
        store.commit()
    assert store.dropped_pins == 15
    assert len(store) == 10
    assert store.get(a_key(0)) is None
    assert store.get(a_key(24)) == a_pin()
    monkeypatch.undo()


def rewrite(path: Path, table: bytes, change: Callable[[Any, Any], None]) -> None:
    environment = lmdb.open(str(path), max_dbs=8)
    handle = environment.open_db(table)
    with environment.begin(write=True, db=handle) as transaction:
        change(transaction, handle)
    environment.close()


def test_a_store_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    LmdbPins(tmp_path).close()
    rewrite(tmp_path, b"meta", lambda transaction, _: transaction.put(b"format", b"3"))
    with pytest.raises(StoreError, match="has format 3 and this program reads 2"):
        LmdbPins(tmp_path)


@pytest.mark.parametrize(
    ("table", "row"),
    [
        (b"names", (b"\0\0", b"\xff")),
        (b"counts", (b"\0\1\0\2", b"3")),
        (b"counts", (b"\0\0\0\0", b"x")),
    ],
)
def test_unreadable_names_are_an_error_that_says_what_to_do(
    tmp_path: Path, table: bytes, row: tuple[bytes, bytes]
) -> None:
    LmdbPins(tmp_path).close()
    rewrite(tmp_path, table, lambda transaction, _: transaction.put(*row))
    with pytest.raises(StoreError, match="its names are unreadable"):
        LmdbPins(tmp_path)


def test_a_damaged_pin_is_treated_as_missing(tmp_path: Path) -> None:
    LmdbPins(tmp_path).close()
    rewrite(tmp_path, b"pins", lambda transaction, _: transaction.put(a_key(), b"nonsense"))
    rewrite(tmp_path, b"pins", lambda transaction, _: transaction.put(a_key(2), b"nonsense"))
    store = LmdbPins(tmp_path)
    assert store.get(a_key()) is None
    assert store.scan(None, 10) == []
    store.put(a_key(3), a_pin())
    store.commit()
    assert all_keys(store, limit=1) == [a_key(3)], "a walk goes on behind damaged ones"
    store.put(a_key(), a_pin())
    assert store.sweep(NOW) == 1
    store.commit()
    forget_cache(store)
    assert store.get(a_key()) == a_pin()
    store.close()


CHILD = """
import sys
from pathlib import Path
from meshlb.store import LmdbPins
from tests.fakes.pin_journal import begin_journal
from tests.fakes.pins import a_key, a_pin

store = LmdbPins(Path(sys.argv[1]), is_durable=True)
for number in range(1_000_000):
    store.put(a_key(number), a_pin(f"s{number % 7}", claimer=f"lb-{number % 3}"))
    if number % 50 == 49:
        store.commit()
        print(number, flush=True)
    if number == 1_000:
        begin_journal(store)
"""


def test_every_committed_pin_survives_a_sigkill(tmp_path: Path) -> None:
    command = [sys.executable, "-c", CHILD, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            if int(line) > 3_000:
                break
        os.kill(child.pid, signal.SIGKILL)
        committed = max([int(line), *map(int, child.stdout.read().split())])
    store = LmdbPins(tmp_path)
    for number in range(committed + 1):
        expected = a_pin(f"s{number % 7}", claimer=f"lb-{number % 3}")
        assert store.get(a_key(number)) == expected
    assert len(store) == len(all_keys(store, limit=500)) > committed
    store.close()


@pytest.mark.parametrize("is_committed", [True, False])
def test_a_search_matches_a_full_scan(store: LmdbPins, is_committed: bool) -> None:
    for number in range(100):
        store.put(a_key(number), a_pin(f"s{number % 7}", pool="app" if number % 2 else "other"))
    store.commit()
    for number in range(30, 60):
        store.put(a_key(number), a_pin("s3"))
    if is_committed:
        store.commit()
    everything = store.scan(None, 1_000)
    for pool, backend in (
        ("app", "s3"),
        ("other", "s1"),
        ("other", None),
        ("app", "s9"),
        ("x", None),
    ):
        wanted = [
            (key, pin)
            for key, pin in everything
            if pin.pool == pool and backend in (None, pin.backend)
        ]
        for limit in (1, 7, 1_000):
            found: list[tuple[SessionKey, Pin]] = []
            after: SessionKey | None = None
            while True:
                page, after = store.search(
                    PoolName(pool), None if backend is None else BackendName(backend), after, limit
                )
                found += page
                if after is None:
                    break
            assert found == wanted


def test_one_sweep_looks_at_a_limited_number_of_pins(store: LmdbPins) -> None:
    told: list[SessionKey] = []
    store.on_provisional.subscribe(told.append)
    for number in range(SWEEP_PINS_MAX + 1):
        store.put(a_key(number), a_pin(rank=Rank.PROVISIONAL))
    store.sweep(NOW)
    assert len(told) == SWEEP_PINS_MAX


def test_a_large_table_is_copied_in_several_runs(store: LmdbPins) -> None:
    for number in range(RUN_PINS_MAX + 1):
        store.put(a_key(number), a_pin())
    store.commit()
    assert store.pack_run(None).last_key is not None


def test_a_pin_is_read_from_disk_again_after_many_other_writes(store: LmdbPins) -> None:
    store.put(a_key(1), a_pin())
    store.commit()
    first, other, pin = store.get(a_key(1)), a_key(2), a_pin()
    assert store.get(a_key(1)) is first
    for _ in range(CACHED_PINS_MAX + 1):
        store.put(other, pin)
    assert store.get(a_key(1)) == first
    assert store.get(a_key(1)) is not first


@pytest.mark.parametrize("is_swept_since", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        {"expires_at": NOW + 5},
        {"rank": Rank.PROVISIONAL},
        {"backend": "", "expires_at": NOW + TOMBSTONE_EXTEND_BELOW_S + 5},
        {"expires_at": NOW - GRACE_S_MAX + 5},
    ],
    ids=["expiring", "provisional", "fading", "retired"],
)
def test_the_sweep_rests_until_a_record_is_due(store, change, is_swept_since) -> None:
    lasting = replace(a_pin(), expires_at=NOW + 3_600, rank=Rank.QUORATE)
    store.put(a_key(1), lasting)
    store.sweep(NOW)
    assert not store.needs_sweep(NOW + sweep.SWEEP_PAUSE_S_MAX - 1)
    assert store.needs_sweep(NOW + sweep.SWEEP_PAUSE_S_MAX)
    store.put(a_key(2), replace(lasting, **change))
    store.commit()
    for _ in range(2 * is_swept_since):
        store.sweep(NOW)
    assert store.needs_sweep(NOW + 5)


def test_only_a_store_that_was_written_needs_a_flush(store: LmdbPins) -> None:
    store.environment.sync()
    store.sweep(NOW)
    assert not store.environment.needs_sync
    store.put(a_key(1), a_pin())
    store.commit()
    assert store.environment.needs_sync


def test_a_commit_writes_even_a_single_record(store: LmdbPins) -> None:
    store.commit()
    before = store.environment.lmdb.info()["last_txnid"]
    store.put(a_key(1), a_pin())
    store.commit()
    assert store.environment.lmdb.info()["last_txnid"] > before


def test_a_pin_is_saved_after_years_of_other_backends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshlb.store.pins.names.NAMES_MAX", 20)
    for number in range(30):
        pin = a_pin(f"pod-{number}")
        with closing(LmdbPins(tmp_path)) as store:
            store.put(a_key(1), pin)
            store.commit()
        with closing(LmdbPins(tmp_path)) as store:
            assert store.get(a_key(1)) == pin


# The whole state, in memory and after a kill -------------------------------------------------

BATCH_PINS = 128
"""The size of a batch on the smallest disk."""


class Clock:
    now = 1_000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Monotonic time moves only when the test says so."""
    clock = Clock()
    monkeypatch.setattr(time, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def journaled(store: LmdbPins) -> LmdbPins:
    store.update_quota(NOW, 0)
    store.allow_journal()
    return store


@pytest.fixture(params=["store", "journaled"])
def either(request: pytest.FixtureRequest) -> LmdbPins:
    """A store without a journal, and then one with it."""
    return request.getfixturevalue(request.param)


def transactions(store: LmdbPins) -> int:
    return store.environment.lmdb.info()["last_txnid"]


def uses_journal(store: LmdbPins) -> bool:
    before = transactions(store)
    store.contact.note_contact(NOW, members=store.contact.last_member_count() + 1)
    return transactions(store) == before and store.degraded is None


def test_counts_and_sums_follow_each_kind_of_change(either: LmdbPins) -> None:
    records = commit(either, some_pins(range(5)) | some_pins([5, 6], expires_at=NOW))
    commit(either, some_pins([7], "gone", expires_at=0))
    assert either.sweep(NOW) == 3
    assert_holds(either, records, retired=some_pins([5, 6]))
    changes = some_pins([0], "s2") | some_pins([1], pool="other") | some_pins([2], "")
    changes |= some_pins([3, 5], expires_at=NOW + 9)
    with after_a_kill(either) as uncached:
        for store in (either, uncached):
            commit(store, changes)
            assert_holds(store, records | changes, retired=some_pins([6]))
            assert_saved(store, records | changes, retired=some_pins([6]))
    assert either.quota.records == 7


def test_a_touch_alone_is_committed_and_announced(either: LmdbPins) -> None:
    commit(either, some_pins([1]))
    reports: list[bool] = []
    either.environment.on_write.subscribe(reports.append)
    assert_saved(either, commit(either, some_pins([1], expires_at=NOW + 9)))
    assert either.needs_sync
    either.sync()
    either.commit()
    assert not either.needs_sync
    assert reports == [True]


def test_a_walk_merges_the_tables_the_journal_and_memory(store: LmdbPins) -> None:
    records = commit(store, some_pins([0, 5, 6, 7, 12, 15]))
    commit(store, some_pins([1, 2, 13], expires_at=0))
    store.allow_journal()
    commit(store, some_pins([3, 8, 9, 10], expires_at=0))
    records |= commit(store, some_pins([4, 6, 11, 16], "s2"))
    store.sweep(NOW)
    assert store.scan(None, 3) == sorted(records.items())[:3]
    for key, pin in some_pins([17, 7, 14], "s3").items():
        store.put(key, pin)
        store.put(key, pin)
        records[key] = pin
        for after, limit in product(some_pins(range(18)), [1, 2, 3]):
            expected = sorted(row for row in records.items() if row[0] > after)
            assert store.scan(after, limit) == expected[:limit]


def test_unwritten_pins_stay_in_order_through_each_change() -> None:
    pins = pins_module.UncommittedPins()

    def keys(after: bytes = b"", upto: bytes | None = None) -> bytes:
        return b"".join(key for key, _ in pins.between(after, upto))

    for key in (b"c", b"a", b"d", b"a", b"b"):
        pins.put(key, a_pin())
        assert keys() == b"".join(sorted(pins))
    assert keys(b"a", b"c") == b"bc"
    assert pins.forget_oldest(-1) == []
    assert keys() == b"abcd"
    assert pins.forget_oldest(1) == [(b"c", a_pin())]
    assert keys() == b"abd"
    pins.remove(b"b")
    assert keys() == b"ad"
    pins.clear()
    pins.put(b"e", a_pin())
    assert keys() == b"e"


def test_a_stop_saves_the_latest_contact_and_frees_the_journal(either, tmp_path) -> None:
    either.contact.note_contact(NOW, members=300)
    either.contact.note_contact(NOW + 1, members=300)
    either.close()
    assert open_files(tmp_path) == []
    assert (tmp_path / "journal").stat().st_size == 0
    with closing(LmdbPins(tmp_path)) as again:
        assert (again.contact.last_contact(), again.contact.last_member_count()) == (NOW + 1, 300)


def test_a_step_of_the_wall_clock_is_written_once_and_drift_never(store: LmdbPins) -> None:
    for ahead_s, writes in [(2, 0), (-2, 0), (100, 1), (101, 0), (0, 1)]:
        before = transactions(store)
        store.contact.note_wall_clock(NOW, NOW + ahead_s)
        assert transactions(store) - before == writes


def test_a_start_on_a_full_disk_reports_it_and_keeps_the_pins(either: LmdbPins) -> None:
    records = commit(either, some_pins([1]))
    either.contact.note_wall_clock(NOW, NOW + 100)
    with full_disk() as logs:
        either.shift_to_wall_clock(NOW + 100)
    assert [line["why"] for line in logs] == [either.degraded]
    kept = {key: pin.backend for key, pin in either.scan(None, 9)}
    assert kept == {key: pin.backend for key, pin in records.items()}


def test_a_full_disk_is_reported_once_and_tried_again_after_a_pause(either, clock) -> None:
    reports: list[bool] = []
    either.on_degraded.subscribe(reports.append)
    either.sweep(NOW)
    with full_disk() as logs:
        records = commit(either, some_pins([1]))
        clock.now += RETRY_S
        either.commit()
    assert [line["log_level"] for line in logs] == ["error"]
    clock.now += RETRY_S - 1
    records |= commit(either, some_pins([2], "s2"))
    assert either.uncommitted_count == 2
    assert either.needs_sweep(NOW)
    clock.now += 2
    announced = []
    either.environment.on_write.subscribe(
        lambda is_done: announced.append((is_done, either.degraded))
    )
    with capture_logs() as logs:
        either.sweep(NOW)
    assert [(line["log_level"], line["forgotten"]) for line in logs] == [("info", 0)]
    assert reports == [True, True, False]
    assert announced[-1] == (True, None)
    assert_saved(either, records)


def test_a_stop_tries_a_disk_that_was_full_at_once(either: LmdbPins, clock: Clock) -> None:
    with full_disk():
        records = commit(either, some_pins([1]))
    either.close()
    assert_saved(either, records)


def test_a_forgotten_change_brings_back_the_record_on_disk(either, monkeypatch) -> None:
    monkeypatch.setattr(pins_module, "UNCOMMITTED_PINS_MAX", 1)
    records = commit(either, some_pins([1]) | some_pins([2], expires_at=NOW))
    either.sweep(NOW)
    with full_disk():
        commit(either, some_pins([1, 2, 3, 4], "s2"))
    assert either.dropped_pins == 3
    assert_holds(either, records | some_pins([4], "s2"), retired=some_pins([2]))
    with capture_logs() as logs:
        either.close()
    assert [(line["log_level"], line["forgotten"]) for line in logs] == [("warning", 3)]


def test_a_sweep_on_a_full_disk_changes_nothing_and_is_repeated(either, clock) -> None:
    records = commit(either, some_pins([1], expires_at=0))
    with full_disk():
        either.sweep(NOW)
    assert either.degraded
    assert either.quota.records == 1
    assert_holds(either, records)
    clock.now += RETRY_S
    assert either.sweep(NOW) == 1
    assert_saved(either, {})


def test_a_round_of_the_sweep_goes_on_until_its_last_record(either: LmdbPins) -> None:
    commit(either, some_pins([1], expires_at=NOW + 5) | some_pins([2, 3]))
    either.sweep(NOW, limit=2)
    assert either.needs_sweep(NOW)
    either.sweep(NOW, limit=2)
    commit(either, some_pins([4]))
    assert not either.needs_sweep(NOW + 4)
    assert either.needs_sweep(NOW + 6)
    either.put(a_key(), a_pin())
    assert either.needs_sweep(NOW)


def test_a_search_for_unused_names_keeps_those_of_every_table(store, monkeypatch) -> None:
    monkeypatch.setattr("meshlb.store.pins.names.NAMES_MAX", 7)
    records = commit(store, some_pins([1], claimer="tables"))
    store.update_quota(NOW, 0)
    store.allow_journal()
    copy, copied = store.incoming(), some_pins([9], claimer="copy")
    copy.add(run_of(copied), NOW)
    for claimer in ("unused-1", "unused-2", "journal"):
        records |= commit(store, some_pins([2], claimer=claimer))
    records |= commit(store, some_pins([3], claimer="new"))
    assert_saved(store, records)
    copy.activate()
    assert_holds(store, copied)


def test_the_sweep_frees_names_at_the_end_of_a_round_once_all_are_taken(either, monkeypatch):
    monkeypatch.setattr("meshlb.store.pins.names.NAMES_MAX", 5)
    commit(either, some_pins([1], claimer="old"))
    records = commit(either, some_pins([2]) | some_pins([3], claimer="last"))
    commit(either, some_pins([4], claimer="new"))
    assert either.dropped_pins == 1
    records |= commit(either, some_pins([1]))
    for _ in range(2):
        either.sweep(NOW, limit=2)
    records |= commit(either, some_pins([4], claimer="new"))
    records |= commit(either, some_pins([4]))
    records |= commit(either, some_pins([5], claimer="newer"))
    assert_saved(either, records)


def test_an_unwritten_pin_outlasts_the_cache(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(pins_module, "CACHED_PINS_MAX", 2)
    with closing(LmdbPins(tmp_path)) as store:
        assert store.get(a_key(0)) is None
        for backend in ("s1", "s2"):
            records = some_pins(range(9), backend)
            for key, pin in records.items():
                store.put(key, pin)
            assert_holds(store, records)


def test_a_sweep_commits_the_tombstones_that_it_prolongs(journaled: LmdbPins) -> None:
    def prolong(key: SessionKey, pin: Pin) -> bool:
        journaled.put(key, a_pin(""))
        return True

    journaled.tombstone_keeper.bind(SimpleNamespace(prolong_tombstone=prolong))
    commit(journaled, some_pins([1], "", expires_at=NOW))
    journaled.sweep(NOW)
    assert_saved(journaled, some_pins([1], ""))


# Short of room -------------------------------------------------------------------------------


def test_pins_beyond_the_bound_are_in_the_table_but_not_on_disk(either: LmdbPins) -> None:
    either.quota.records_max = 1
    on_disk = commit(either, {a_key(0, slot=1): a_pin()})
    in_memory = commit(either, some_pins([1, 2, 3]))
    in_memory |= commit(either, some_pins([1], expires_at=NOW + 999))
    on_disk |= commit(either, some_pins([2], "moved") | some_pins([3, 4], ""))
    assert_holds(either, in_memory | on_disk)
    assert_saved(either, on_disk)
    assert either.quota.records == 4
    either.update_quota(NOW, 0)
    either.commit()
    assert_saved(either, in_memory | on_disk)


def test_the_room_of_forgotten_pins_is_given_back(store, monkeypatch) -> None:
    monkeypatch.setattr(pins_module, "UNCOMMITTED_PINS_MAX", 1)
    commit(store, some_pins([1, 2]))
    with full_disk():
        commit(store, some_pins([3, 4]))
    store.update_quota(NOW, 0)
    assert store.quota.records == 3


def test_pins_in_memory_give_way_to_newer_ones_and_end_in_time(store, monkeypatch) -> None:
    monkeypatch.setattr("meshlb.core.pins.quota.TRIAL_PINS_MAX", 1)
    monkeypatch.setattr("meshlb.core.pins.quota.WAITING_PINS_MAX", 1)
    store.update_quota(NOW, 0)
    store.quota.records_max = 0
    commit(store, some_pins([1, 2]) | some_pins([3, 4, 5], expires_at=NOW + 1))
    assert_holds(store, some_pins([2]) | some_pins([5], expires_at=NOW + 1))
    assert store.dropped_pins == 1, "trial pins are not counted"
    store.update_quota(NOW + GRACE_S_MAX, 0)
    assert_holds(store, some_pins([2]))
    store.update_quota(NOW + GRACE_S_MAX, 0)
    assert store.quota.records == 1


@pytest.mark.parametrize(("bound", "kept"), [(6, [7, 8, 9]), (2, [])])
def test_a_stop_saves_the_newest_pins_up_to_half_beyond_the_bound(either, bound, kept) -> None:
    records = commit(either, some_pins(range(6)))
    either.quota.records_max = bound
    commit(either, some_pins(range(6, 10)) | some_pins([10], expires_at=1))
    either.close()
    assert_saved(either, records | some_pins(kept))


# The cycle of the journal --------------------------------------------------------------------


def test_a_full_batch_goes_to_the_tables_and_a_kill_meanwhile_loses_nothing(journaled) -> None:
    journaled.sweep(NOW)
    journaled.contact.note_contact(NOW, members=3)
    records = commit(journaled, some_pins(range(BATCH_PINS - 1)))
    assert not journaled.needs_sweep(NOW)
    records |= commit(journaled, some_pins([BATCH_PINS]))
    for number in range(3):  # To the bridge, making the journal ready, and back.
        assert journaled.needs_sweep(NOW)
        records |= commit(journaled, some_pins([number], f"new-{number}"))
        with after_a_kill(journaled) as again:
            assert_holds(again, records)
            assert again.contact.last_member_count() == 3
    assert not journaled.needs_sweep(NOW)
    assert journaled.quota.records == BATCH_PINS
    assert uses_journal(journaled)


def test_a_journal_is_emptied_before_few_pins_fill_it(journaled: LmdbPins) -> None:
    before = transactions(journaled)
    for epoch in range(15):
        records = commit(journaled, some_pins(range(40), epoch=epoch))
    assert transactions(journaled) == before + 2, "to the bridge, and back"
    assert_saved(journaled, records)


def test_a_commit_that_is_larger_than_the_journal_goes_to_the_tables(journaled) -> None:
    records = commit(journaled, some_pins([1_001]))
    records |= commit(journaled, some_pins(range(1_000), "s2"))
    assert uses_journal(journaled)
    records |= commit(journaled, some_pins([1_001], "s3"))
    assert_saved(journaled, records)


@pytest.mark.parametrize("step", ["prepare", "begin", "append"])
def test_a_journal_that_has_failed_is_begun_again_later(journaled, clock, step) -> None:
    store = journaled
    if step != "append":
        store.shift_to_wall_clock(NOW)  # This ends the journal.
        assert store.wants_journal
    with full_disk():
        if step == "prepare":
            assert not store.prepare_journal()
        elif step == "begin":
            store.begin_journal()
        else:
            store.contact.note_contact(NOW)
    assert bool(store.degraded) == (step != "prepare")
    if step == "append":
        clock.now += RETRY_S
        store.sweep(NOW)
        assert store.degraded is None
    assert not store.wants_journal
    store.begin_journal()
    assert not uses_journal(store)
    clock.now += RETRY_S
    assert store.wants_journal == (step != "begin")
    records = commit(store, some_pins([1]))
    assert store.prepare_journal()
    store.begin_journal()
    assert uses_journal(store)
    assert_saved(store, records)


@pytest.mark.parametrize("step", ["slice", "switch"])
def test_a_batch_that_the_tables_refuse_is_kept(journaled, clock, step) -> None:
    records = commit(journaled, some_pins(range(BATCH_PINS)))
    with full_disk():
        if step == "slice":
            journaled.checkpoint_next_slice(5)
        else:
            journaled.sweep(NOW)
    assert journaled.degraded
    assert not journaled.checkpoint_next_slice(5)
    clock.now += RETRY_S
    journaled.sweep(NOW)
    assert not journaled.needs_sweep(NOW)
    records |= commit(journaled, some_pins([1], "s2"))
    assert_saved(journaled, records)


def test_a_batch_goes_to_the_tables_even_if_the_bridge_was_removed(journaled, tmp_path) -> None:
    (tmp_path / "journal.bridge").unlink()
    records = commit(journaled, some_pins(range(BATCH_PINS)))
    journaled.sweep(NOW)
    assert not journaled.needs_sweep(NOW)
    assert_holds(journaled, records)


def test_only_the_last_slice_of_a_batch_is_announced(journaled, monkeypatch) -> None:
    monkeypatch.setattr(checkpoints, "SLICE_PINS", 1)
    commit(journaled, some_pins(range(20)))
    reports: list[bool] = []
    journaled.environment.on_write.subscribe(reports.append)
    journaled.close()
    assert reports == [True]


def test_a_store_that_cannot_open_its_journal_says_so_and_works(tmp_path: Path) -> None:
    (tmp_path / "journal").mkdir()
    with closing(LmdbPins(tmp_path)) as store, capture_logs() as logs:
        store.allow_journal()
        assert [line["log_level"] for line in logs] == ["warning"]
        assert not store.wants_journal
        assert_holds(store, commit(store, some_pins([1])))
        assert (store.uncommitted_count, store.degraded) == (0, None)


def test_a_slice_whose_groups_a_power_cut_has_lost_is_counted_again(journaled, tmp_path) -> None:
    commit(journaled, some_pins([1], "old"))
    flushed = (tmp_path / "journal").read_bytes()
    records = commit(journaled, some_pins([2], "") | some_pins([3], expires_at=NOW))
    records |= commit(journaled, some_pins([4], "new")) | some_pins([1], "old")
    journaled.sweep(NOW)
    journaled.checkpoint_next_slice(4)
    (tmp_path / "journal").write_bytes(flushed)
    with after_a_kill(journaled) as again:
        assert not uses_journal(again)
        assert_saved(again, records, retired=some_pins([3]))


@pytest.mark.parametrize(("flush_s", "is_busy"), [(0.5, False), (1.5, True)])
def test_the_disk_is_busy_during_a_slow_flush(journaled, clock, monkeypatch, flush_s, is_busy):
    seen = []

    def flush(descriptor: int) -> None:
        clock.now += flush_s
        seen.append(journaled.is_disk_busy())

    commit(journaled, some_pins([1]))
    monkeypatch.setattr(os, "fdatasync", flush)
    journaled.sync()
    assert seen == [is_busy]
    assert not journaled.is_disk_busy()


# Copies --------------------------------------------------------------------------------------


def test_a_copy_replaces_the_table_and_all_that_was_known_of_it(either: LmdbPins) -> None:
    commit(either, some_pins([1, 2]))
    either.sweep(NOW)
    copied = some_pins([1]) | some_pins([2, 3], "s2")
    assert either.get(max(copied)) is None
    copy = either.incoming()
    copy.add(run_of(copied), NOW)
    copy.activate()
    assert_holds(either, copied)
    assert either.quota.records == 3
    assert either.needs_sweep(NOW)
    with pytest.raises(StoreError, match="still on the disk"):
        either.incoming()
    copied |= commit(either, some_pins([4]))
    with after_a_kill(either) as again:
        assert_holds(again, copied)
        assert again.replaced(None, 9) == (list(some_pins([2]).items()), None)
    either.drop_replaced()
    assert not either.has_replaced
    assert either.environment.lmdb.stat()["entries"] == 5, "meta, names, and one set of tables"
    either.sweep(NOW)
    assert not either.needs_sweep(NOW)
    with after_a_kill(either) as again:
        assert_holds(again, copied)
        assert not again.has_replaced


def test_a_copy_refuses_keys_out_of_order_and_more_pins_than_fit(store: LmdbPins) -> None:
    store.quota.records_max = 4
    store.incoming().add(run_of(some_pins([9])), NOW)
    copy = store.incoming()
    copy.add(run_of(some_pins([1, 2, 3])), NOW)
    for numbers in ([3], [2], [5, 4]):
        with pytest.raises(WireError, match="ascending order"):
            copy.add(run_of(some_pins(numbers)), NOW)
    copy.add(run_of(some_pins([4])), NOW)
    with pytest.raises(StoreError, match="more pins than"):
        copy.add(run_of(some_pins([5])), NOW)
    with capture_logs() as logs:
        copy.abandon()
    assert logs == []
    assert store.environment.lmdb.stat()["entries"] == 5
    store.sweep(NOW)
    assert store.names.find("s1") is None


def test_a_full_disk_ends_a_copy_at_any_step(store: LmdbPins) -> None:
    with full_disk(), pytest.raises(StoreError, match="cannot write"):
        store.incoming()
    copy = store.incoming()
    with full_disk(), pytest.raises(StoreError, match="cannot write"):
        copy.add(run_of(some_pins([1])), NOW)
    with pytest.raises(StoreError, match="cannot write"):
        copy.activate()
    with full_disk() as logs:
        copy.abandon()
    assert [line["log_level"] for line in logs] == ["warning"]


@pytest.mark.parametrize("records_max", [0, 100], ids=["beyond-the-bound", "unwritten"])
def test_no_copy_replaces_pins_that_are_only_in_memory(store, clock, records_max) -> None:
    store.quota.records_max = records_max
    copy = store.incoming()
    with full_disk():
        records = commit(store, some_pins([1]))
    with pytest.raises(StoreError, match="only in memory"):
        copy.activate()
    assert_holds(store, records)


def test_a_copy_may_outgrow_the_memory_map(tmp_path: Path) -> None:
    with closing(LmdbPins(tmp_path, map_bytes=64 * 1024)) as store:
        copy, copied = store.incoming(), some_pins(range(1_000))
        copy.add(run_of(copied), NOW)
        copy.activate()
        assert_saved(store, copied)


# A slow disk ---------------------------------------------------------------------------------


@pytest.fixture
def durable(tmp_path: Path) -> Iterator[LmdbPins]:
    with closing(LmdbPins(tmp_path, is_durable=True)) as store:
        yield store


@contextmanager
def hanging_disk(store: LmdbPins) -> Iterator[None]:
    """Let commits in the background wait until the block ends."""
    works, begin = threading.Event(), store.environment.begin_commit

    def begin_slowly(action):
        finish = begin(action)
        return lambda: works.wait() and finish()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store.environment, "begin_commit", begin_slowly)
        try:
            yield
        finally:
            works.set()


def test_a_bounded_part_of_a_copy_waits_for_a_hanging_disk(durable, clock, monkeypatch) -> None:
    monkeypatch.setattr(incoming_table, "COPY_BACKLOG_MAX", 3)
    with hanging_disk(durable):
        copy = durable.incoming()
        clock.now += 2
        copy.add(run_of(some_pins([1, 2])), NOW)
        with pytest.raises(StoreError, match="too slow"):
            copy.add(run_of(some_pins([3])), NOW)


def test_a_copy_has_the_runs_that_arrived_while_the_disk_hung(durable, clock, monkeypatch) -> None:
    monkeypatch.setattr(pins_module, "BUSY_S_MAX", 600.0)
    copy = durable.incoming()
    copy.write_all()
    with hanging_disk(durable):
        for number in range(3):
            copy.add(run_of(some_pins([number])), NOW)
    copy.activate()
    assert_holds(durable, some_pins(range(3)))


def test_commits_go_on_while_a_slice_waits_for_the_disk(durable: LmdbPins) -> None:
    durable.update_quota(NOW, 0)
    durable.allow_journal()
    records = commit(durable, some_pins(range(BATCH_PINS - 1)))
    with hanging_disk(durable):
        assert durable.checkpoint_next_slice(5)
        assert durable.checkpoint_next_slice(5)
        records |= commit(durable, some_pins([1, BATCH_PINS], "s2"))
        assert durable.uncommitted_count == 0
    durable.close()
    assert_saved(durable, records)


def test_after_a_slow_commit_pins_wait_until_a_quick_one_or_a_stop(durable, clock, monkeypatch):
    def take_long(is_committed: bool) -> None:
        clock.now += 601

    monkeypatch.setattr(pins_module, "BUSY_S_MAX", 600.0)
    durable.environment.on_write.subscribe(take_long)
    records = commit(durable, some_pins([1]))
    with capture_logs():
        records |= commit(durable, some_pins([2]))
        assert "too slow" in durable.degraded
        clock.now += RETRY_S
        durable.commit()
    assert durable.degraded is None
    durable.put(a_key(), a_pin())
    durable.close()
    assert_saved(durable, records | {a_key(): a_pin()})


def test_a_version_pin_with_too_long_a_name_is_rewritten_when_the_store_opens(
    tmp_path: Path,
) -> None:
    pool = PoolName("p" * 63)
    too_long = replace(a_pin(), pool=pool, backend=BackendName(f"@pool:{pool}"))
    keys = [a_key(number) for number in range(1, SWEEP_PINS_MAX + 2)]
    with closing(LmdbPins(tmp_path)) as store:
        store.put(a_key(0), a_pin())
        for key in keys:
            store.put(key, too_long)
        store.commit()

    packed = replace(too_long, backend=version_name(pool))
    with closing(LmdbPins(tmp_path)) as store:
        assert_holds(store, {a_key(0): a_pin(), **dict.fromkeys(keys, packed)})
