"""What a simulated member keeps: flushed records and state survive a kill, others do not."""

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgpack

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import StoreError
from meshlb.wire.values import is_past


class Group(NamedTuple):
    """What one flush writes."""

    puts: dict[bytes, Record | None]
    state: bytes | None

    def __bool__(self) -> bool:
        return bool(self.puts) or self.state is not None


class Disk:
    """The disk of one host, as `RecordStore` and `StateStore`."""

    size_bytes = 0
    is_full = False
    """Whether commits fail."""
    is_behind = False
    """The mark of `behind_mark`, which needs no room."""
    keeps_failed = False
    """Whether a commit that fails is on the disk all the same, as after a failed fsync."""

    def __init__(self) -> None:
        self.records: dict[bytes, Record] = {}
        self.state: bytes | None = None
        self.aside: dict[bytes, Record] = {}
        """What was removed, and nobody else has."""
        self._puts: dict[bytes, Record | None] = {}
        self._uncommitted_state: bytes | None = None

    def is_written(self, key: bytes) -> bool:
        return key not in self._puts

    @property
    def is_state_written(self) -> bool:
        return self._uncommitted_state is None

    def get(self, key: bytes) -> Record | None:
        assert key, "LMDB has no empty key"
        return self._puts[key] if key in self._puts else self.records.get(key)

    def put(self, key: bytes, record: Record) -> None:
        self._puts[key] = record

    def remove(self, key: bytes) -> None:
        self._puts[key] = None

    def set_aside(self, key: bytes, record: Record) -> bool:
        self.aside[key] = record
        return True

    def scan(self, after: bytes | None, limit: int) -> list[tuple[bytes, Record]]:
        everything = {**self.records, **self._puts}
        keys = sorted(
            key
            for key, record in everything.items()
            if record is not None and (after is None or key > after)
        )
        return [(key, record) for key in keys[:limit] if (record := everything[key]) is not None]

    def scan_newer(
        self,
        after: bytes | None,
        upto: bytes | None,
        limit: int,
        known: Mapping[bytes, Ballot],
    ) -> list[tuple[bytes, Record | None]]:
        return [
            (key, record if record.accepted > known.get(key, ZERO) else None)
            for key, record in self.scan(after, limit)
            if upto is None or key <= upto
        ]

    def scan_ballots(self, after: bytes | None, limit: int) -> list[tuple[bytes, Ballot]]:
        return [(key, record.accepted) for key, record in self.scan(after, limit)]

    def scan_packed(self, after: bytes | None, limit: int) -> dict[bytes, bytes]:
        return {key: msgpack.packb(it) + key for key, it in self.scan_ballots(after, limit)}

    def scan_expiries(self, after: bytes | None, limit: int) -> list[tuple[bytes, int | None]]:
        return [
            (key, value.expires_at_ms if value and not accepted.stamp else None)
            for key, (_, accepted, value, _) in self.scan(after, limit)
        ]

    def load_state(self) -> bytes | None:
        return self.state if self._uncommitted_state is None else self._uncommitted_state

    def save_state(self, state: bytes) -> None:
        self._uncommitted_state = state

    def commit(self) -> None:
        self.flushed(self.gathered())

    def gathered(self) -> Group:
        """What the next flush takes to the disk."""
        return Group(dict(self._puts), self._uncommitted_state)

    def write(self, group: Group) -> StoreError | None:
        """Flush `group`, or return the error of a full disk."""
        if not self.is_full:
            self.flushed(group)
            return None
        if self.keeps_failed:
            unwritten = dict(self._puts), self._uncommitted_state
            self.flushed(group)
            self._puts, self._uncommitted_state = unwritten
        return StoreError("no room")

    def flushed(self, group: Group) -> None:
        """A flush has ended, and more may have been put meanwhile."""
        for key, record in group.puts.items():
            if record is None:
                self.records.pop(key, None)
            else:
                self.records[key] = record
            if self._puts.get(key) is record:
                self._puts.pop(key, None)
        if group.state is not None:
            self.state = group.state
            if self._uncommitted_state is group.state:
                self._uncommitted_state = None

    def revert(self) -> None:
        """The machine has lost power, or the process has died before its flush."""
        self._puts.clear()
        self._uncommitted_state = None


class Commits:
    """A disk as `ValueRounds` commits to it; as `LmdbValues`."""

    size_bytes = uncommitted_bytes = 0

    def __init__(
        self,
        disk: Disk,
        *,
        is_flushed: Callable[[], bool] = lambda: False,
        on_commit: Callable[[], None] = lambda: None,
    ) -> None:
        """`is_flushed` returns whether a thread waits for the disk; `on_commit` is called first."""
        self._disk, self._is_flushed, self._on_commit = disk, is_flushed, on_commit

    @property
    def is_durable(self) -> bool:
        return self._is_flushed()

    def live_keys(
        self, after: bytes | None, limit: int, upto: bytes | None = None, *, now_ms: int
    ) -> list[bytes]:
        return [
            key
            for key, (_, _, value, _) in self._disk.scan(after, sys.maxsize)
            if value and not is_past(value.expires_at_ms, now_ms) and (upto is None or key <= upto)
        ][:limit]

    def marked_values(self, keys: Iterable[bytes], marker: bytes) -> dict[bytes, Value]:
        values = {key: record.value for key in keys if (record := self._disk.get(key))}
        return {key: it for key, it in values.items() if it and it.data.startswith(marker)}

    def begin_commit(self) -> Callable[[], StoreError | None] | None:
        group = self._disk.gathered()
        if not group:
            return None
        self._on_commit()
        return lambda: self._disk.write(group)

    def end_commit(self, failure: StoreError | None) -> bool:
        if failure is not None:
            raise failure
        return True
