from unittest.mock import patch

import pytest

from meshlb.core.consensus import due_keys
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.due_keys import (
    DISTANT_EXPIRIES_MAX,
    STALE_MAX,
    TOMBSTONE_BYTES,
    UNSHARED_MAX,
    DueKeys,
)
from meshlb.core.consensus.value import Ballot, Record, Value


def record(data: bytes | None, expires_at_ms: int = 0, stamp: int = 0) -> Record:
    accepted = Ballot(1, 1, stamp)
    return Record(ZERO, accepted, None if data is None else Value(data, expires_at_ms))


def test_a_value_that_is_prolonged_many_times_is_noted_once() -> None:
    noted = DueKeys()
    for end in range(1_000, 2_000):
        noted.put(b"k", record(b"v", end))
    assert noted.expiries.pop_due(999) is None
    assert noted.expiries.pop_due(1_000) == b"k"
    assert noted.expiries.pop_due(9_999) is None


def test_a_key_leaves_the_due_lists_when_its_record_no_longer_needs_work() -> None:
    noted = DueKeys()
    noted.put(b"k", record(None))
    noted.put(b"l", record(b"v", stamp=7))
    assert (list(noted.tombstones), list(noted.stale_keys)) == ([b"k"], [b"l"])
    noted.put(b"k", record(b"v"))
    noted.put(b"l", record(b"v"))
    assert (list(noted.tombstones), list(noted.stale_keys)) == ([], [])


def test_the_index_is_marked_incomplete_when_it_overflows() -> None:
    for name in ("TOMBSTONES_MAX", "STALE_MAX", "EXPIRIES_MAX"):
        with patch.object(due_keys, name, 2):
            noted = DueKeys()
            noted.is_complete = True
            for key in (b"1", b"2"):
                noted.put(key, record(None))
                noted.put(key + b"u", record(b"v", expires_at_ms=5, stamp=1))
            assert noted.is_complete
            noted.put(b"3", record(None))
            noted.put(b"3u", record(b"v", expires_at_ms=5, stamp=1))
            assert not noted.is_complete


def test_keys_beyond_the_limit_are_not_noted() -> None:
    noted = DueKeys()
    for number in range(STALE_MAX + 1):
        noted.mark_stale(b"%d" % number)
    assert len(noted.stale_keys) == STALE_MAX


def test_many_expiries_leave_no_doubt_about_the_keys_to_repair(monkeypatch) -> None:
    for limit in ("EXPIRIES_MAX", "STALE_MAX"):
        monkeypatch.setattr(f"{DueKeys.__module__}.{limit}", 0)
    notes = DueKeys()
    notes.is_complete = notes.has_all_stale_keys = True
    notes.schedule_expiry(b"a", 1)
    assert len(notes.expiries) == 0
    assert (notes.is_complete, notes.has_all_stale_keys) == (False, True)
    notes.mark_stale(b"a")
    assert not notes.has_all_stale_keys


def test_a_new_index_may_lack_any_key() -> None:
    notes = DueKeys()
    assert (notes.needs_scan, notes.has_all_stale_keys) == (True, False)


def test_an_expiry_is_brought_forward_and_a_lasting_value_has_none() -> None:
    notes = DueKeys()
    notes.put(b"lasting", record(b"v"))
    notes.put(b"k", record(b"v", 2_000))
    notes.put(b"k", record(b"v", 1_000))
    assert (len(notes.expiries), notes.expiries.get(b"k")) == (1, 1_000)


def test_among_many_expiries_only_new_distant_ones_are_left_to_a_walk() -> None:
    notes = DueKeys()
    notes.is_complete = True
    notes.horizon_ms = 100
    for number in range(DISTANT_EXPIRIES_MAX):
        notes.schedule_expiry(b"%d" % number, 900)
    notes.schedule_expiry(b"distant", 500)
    notes.schedule_expiry(b"soon", 100)
    notes.schedule_expiry(b"0", 300)
    assert [notes.expiries.get(key) for key in (b"distant", b"soon", b"0")] == [None, 100, 300]
    assert not notes.needs_scan
    notes.horizon_ms = 500
    assert notes.needs_scan


def test_each_deletion_takes_room_once_and_until_it_is_dropped() -> None:
    notes = DueKeys()
    notes.tombstone_bytes_max = len(b"k") + TOMBSTONE_BYTES
    notes.put(b"k", record(None))
    notes.put(b"k", record(None))
    assert notes.tombstones_fit_quota
    notes.unindexed_bytes = 1
    notes.drop(b"unknown")
    assert not notes.tombstones_fit_quota
    notes.drop(b"k")
    assert notes.tombstones_fit_quota


@pytest.fixture
def isolated() -> DueKeys:
    """An isolated member has deleted two keys; it created "k" when it had no room for that."""
    notes = DueKeys()
    notes.tombstone_bytes_max = 0
    for key in (b"early", b"k"):
        notes.set_isolated(is_isolated=True)
        notes.on_created_in_minority(key)
        notes.put(key, record(None))
    return notes


def test_only_deleted_keys_that_were_created_without_room_need_no_tombstone(isolated) -> None:
    isolated.set_isolated(is_isolated=True)
    isolated.put(b"shared", record(None))
    assert isolated.unshared_tombstones == {b"k": 0}
    isolated.put(b"k", record(b"v"))
    assert isolated.unshared_tombstones == {}


def test_all_tombstones_are_needed_once_there_is_a_peer(isolated) -> None:
    isolated.set_isolated(is_isolated=False)
    isolated.on_created_in_minority(b"l")
    isolated.put(b"l", record(None))
    assert isolated.unshared_tombstones == {}


def test_a_dropped_key_is_no_longer_unshared(isolated) -> None:
    isolated.drop(b"k")
    isolated.put(b"k", record(None))
    assert isolated.unshared_tombstones == {}


def test_the_tombstones_of_too_many_unshared_keys_are_needed(isolated) -> None:
    for number in range(UNSHARED_MAX - 2):
        isolated.on_created_in_minority(b"%d" % number)
    for key in (b"last", b"beyond"):
        isolated.on_created_in_minority(key)
        isolated.put(key, record(None))
    assert list(isolated.unshared_tombstones) == [b"k", b"last"]
