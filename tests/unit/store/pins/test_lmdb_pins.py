import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import lmdb
import pytest

from meshlb.bounded import RecentCache
from meshlb.core.pins.digest import record_hash
from meshlb.core.pins.pin import GRACE_S_MAX, TOMBSTONE_FADES_S, Pin
from meshlb.errors import StoreError
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.store import LmdbPins
from meshlb.store.environment import Environment
from meshlb.store.pins import expiry as sweep
from meshlb.store.pins import lmdb_pins as pins_module
from meshlb.store.pins.expiry import SWEEP_PINS_MAX
from meshlb.store.pins.lmdb_pins import HOT_PINS_MAX, RUN_PINS_MAX
from meshlb.wire.messages import Rank
from tests.fakes.pins import NOW, TTL_S, a_key, a_pin


def all_keys(store: LmdbPins, *, limit: int) -> list[SessionKey]:
    keys: list[SessionKey] = []
    while page := store.scan(keys[-1] if keys else None, limit):
        assert len(page) <= limit
        keys += [key for key, _ in page]
    return keys


def forget_cache(store: LmdbPins) -> None:
    """Reads come from the disk format from now on."""
    store._recent = RecentCache(HOT_PINS_MAX)


def test_the_keys_that_are_known_to_have_no_record_are_bounded(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pins_module, "ABSENT_KEYS_MAX", 10)
    for number in range(25):
        assert store.get(a_key(number)) is None
        assert len(store._absent) <= 10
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


def test_the_last_contact_outlives_the_process(tmp_path: Path) -> None:
    store = LmdbPins(tmp_path)
    assert store.last_contact() is None
    store.note_contact(NOW)
    store.close()
    again = LmdbPins(tmp_path)
    assert again.last_contact() == NOW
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
    store.on_provisional = told.append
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
            store.put(key, a_pin("", expires_at=NOW + 2 * TOMBSTONE_FADES_S))
        return key == a_key(1)

    store.on_expiring_tombstone = fading
    for number in (1, 2):
        store.put(a_key(number), a_pin("", expires_at=NOW))
    store.put(a_key(3), a_pin("", expires_at=NOW + TOMBSTONE_FADES_S))
    store.put(a_key(4), a_pin("", expires_at=NOW + TOMBSTONE_FADES_S + 1.0))
    store.put(a_key(5), a_pin(expires_at=NOW))
    store.sweep(NOW)
    assert told == [a_key(1), a_key(2), a_key(3)]
    assert all_keys(store, limit=10) == [a_key(1), a_key(3), a_key(4), a_key(5)]


def test_a_step_of_the_sweep_ends_early_where_much_is_dead(
    store: LmdbPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweep, "SWEEP_DEAD_MAX", 3)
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
        store.note_contact(NOW)
        assert store.degraded is not None
        store.put(a_key(1), a_pin())
        store.commit()
        assert store.unwritten == 1
    store.note_contact(NOW)
    assert store.degraded is not None, "a pin still waits"
    monkeypatch.setattr(pins_module, "RETRY_S", 0.0)
    store._retry_at = 0.0
    store.note_contact(NOW)
    assert (store.degraded, store.unwritten) == (None, 0)


def test_names_that_could_not_be_written_are_written_before_the_pins_that_use_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbPins(tmp_path)
    with monkeypatch.context() as patch:
        refuse_writes(patch)
        store.put(a_key(1), a_pin("new"))
        store.commit()
    store.note_contact(NOW)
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
    monkeypatch.setattr(pins_module, "UNWRITTEN_PINS_MAX", 10)
    refuse_writes(monkeypatch)
    for number in range(25):
        store.put(a_key(number), a_pin())
        store.commit()
    assert store.forgotten == 15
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
    store.on_provisional = told.append
    for number in range(SWEEP_PINS_MAX + 1):
        store.put(a_key(number), a_pin(rank=Rank.PROVISIONAL))
    store.sweep(NOW)
    assert len(told) == SWEEP_PINS_MAX


def test_a_large_table_is_copied_in_several_runs(store: LmdbPins) -> None:
    for number in range(RUN_PINS_MAX + 1):
        store.put(a_key(number), a_pin())
    store.commit()
    assert store.cut_run(None).upto is not None


def test_a_pin_is_read_from_disk_again_after_many_other_writes(store: LmdbPins) -> None:
    store.put(a_key(1), a_pin())
    store.commit()
    first, other, pin = store.get(a_key(1)), a_key(2), a_pin()
    assert store.get(a_key(1)) is first
    for _ in range(HOT_PINS_MAX + 1):
        store.put(other, pin)
    assert store.get(a_key(1)) == first
    assert store.get(a_key(1)) is not first


@pytest.mark.parametrize("is_swept_since", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        {"expires_at": NOW + 5},
        {"rank": Rank.PROVISIONAL},
        {"backend": "", "expires_at": NOW + TOMBSTONE_FADES_S + 5},
        {"expires_at": NOW - GRACE_S_MAX + 5},
    ],
    ids=["expiring", "provisional", "fading", "retired"],
)
def test_the_sweep_rests_until_a_record_is_due(store, change, is_swept_since) -> None:
    lasting = replace(a_pin(), expires_at=NOW + 3_600, rank=Rank.QUORATE)
    store.put(a_key(1), lasting)
    store.sweep(NOW)
    assert not store.needs_sweep(NOW + sweep.REST_S_MAX - 1)
    assert store.needs_sweep(NOW + sweep.REST_S_MAX)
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
