from unittest.mock import patch

from meshlb.core.consensus import due_keys
from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.due_keys import STALE_MAX, DueKeys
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
    assert (list(noted.deletions), list(noted.stale)) == ([b"k"], [b"l"])
    noted.put(b"k", record(b"v"))
    noted.put(b"l", record(b"v"))
    assert (list(noted.deletions), list(noted.stale)) == ([], [])


def test_the_index_is_marked_incomplete_when_it_overflows() -> None:
    for name in ("DELETIONS_MAX", "STALE_MAX", "EXPIRIES_MAX"):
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
    assert len(noted.stale) == STALE_MAX


def test_many_expiries_leave_no_doubt_about_the_keys_to_repair(monkeypatch) -> None:
    for limit in ("EXPIRIES_MAX", "STALE_MAX"):
        monkeypatch.setattr(f"{DueKeys.__module__}.{limit}", 0)
    notes = DueKeys()
    notes.is_complete = notes.has_all_stale = True
    notes.expires(b"a", 1)
    assert (notes.is_complete, notes.has_all_stale) == (False, True)
    notes.mark_stale(b"a")
    assert not notes.has_all_stale
