"""Writes the copy of a peer's stick table to LMDB, next to the table in use."""

from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Protocol

from meshlb.core.pins.quota import PinQuota
from meshlb.errors import StoreError, WireError
from meshlb.store.background import BackgroundWriter
from meshlb.store.environment import Environment
from meshlb.store.pins import tables
from meshlb.store.pins.bulk import (
    RunTranslator,
    StoredRecord,
)
from meshlb.store.pins.database import PinDatabase
from meshlb.wire.messages import TableRun

COPY_BACKLOG_MAX = 262_144
"""The most received records that wait in memory for a slow disk. With more, the copy fails."""


class CopyReceiver(Protocol):
    """The store that receives a copy; `LmdbPins` implements it."""

    quota: PinQuota
    environment: Environment

    def refuse_if_busy(self) -> None:
        """Raise `StoreError` if the disk is too slow to wait for."""

    def activate_copy(self, copy: tables.TableSet, checksums: Sequence[int]) -> None:
        """Make a complete copy the table in use; may raise StoreError."""

    def abandon_copy(self, copy: tables.TableSet) -> None:
        """Drop an unfinished copy."""


class IncomingTable:
    """A copy of a peer's table that is being received.

    `add` each of its runs (batches of records), and then `activate` or `abandon` the copy.
    """

    tables: tables.TableSet
    """The table set to which the copy is written."""

    def __init__(
        self, store: CopyReceiver, database: PinDatabase, writer: BackgroundWriter
    ) -> None:
        """Begin a copy in `store`, and drop the remains of an earlier one.

        Raises:
            StoreError: the disk is full or fails.
        """
        self._store = store
        self._names = database.names
        self._writer = writer
        # The translator converts a peer's records to this node's name numbers and clock, and
        # collects their counts and checksums.
        self._translator = RunTranslator(database.names)
        self._uncommitted: list[StoredRecord] = []
        """The received records that are not committed yet."""
        self._record_count = 0
        self._last_key = b""
        self._failure: StoreError | None = None

        def create(transaction: Any) -> None:
            self.tables = tables.create_inactive(
                store.environment.lmdb, transaction, database.tables
            )

        def on_committed(outcome: bool | StoreError) -> None:
            if outcome is not True:
                # False means that LMDB's memory map was full.
                self._failure = outcome or StoreError("the store had to grow first")

        writer.commit(create, on_committed)
        if self._failure is not None:
            raise self._failure

    def add(self, run: TableRun, now: float) -> None:
        """Append the records of a run; `now` is table time, the clock by which pins expire.

        Appending fills every page. That takes half the time and two thirds of the space of the same
        records in any other order.

        Raises:
            WireError: the run is invalid; nothing of it is stored.
            StoreError: the disk is full or fails; the copy has to be abandoned.
        """
        records = self._translator.translate(run, now)
        keys = [self._last_key, *(key for key, _ in records)]
        if any(previous_key >= key for previous_key, key in pairwise(keys)):
            raise WireError("packed records are not in ascending order of keys")
        if self._record_count + len(records) > self._store.quota.records_max:
            raise StoreError("the table has more pins than the disk has room for")

        self._record_count += len(records)
        self._last_key = keys[-1]
        self._uncommitted += records
        # Give up on a slow disk before the backlog takes too much memory.
        if len(self._uncommitted) >= COPY_BACKLOG_MAX:
            self._store.refuse_if_busy()
        self._start_commit(timeout_s=0)

    def _start_commit(self, *, timeout_s: float | None) -> None:
        """Start to commit the waiting records, unless the previous commit is still running.

        `timeout_s` is how long to wait for that commit: 0 for not at all, None for no limit.
        """

        def append(transaction: Any) -> None:
            transaction.cursor(self.tables.pins).putmulti(self._uncommitted, append=True)

        def on_committed(count: int, outcome: bool | StoreError) -> None:
            if isinstance(outcome, StoreError):
                self._failure = outcome
            elif outcome:  # After False, the records stay, and are written again.
                del self._uncommitted[:count]

        if self._writer.finish(timeout_s) and self._uncommitted and self._failure is None:
            self._writer.commit(append, partial(on_committed, len(self._uncommitted)))
        if self._failure is not None:
            raise self._failure

    def write_all(self) -> None:
        """Wait until the disk has all records so far; may raise StoreError."""
        self._start_commit(timeout_s=None)
        while self._uncommitted:
            self._start_commit(timeout_s=None)

    def activate(self) -> None:
        """Replace the table in use with the copy; `replaced` reads the old one from now on.

        Raises:
            StoreError: the table in use cannot be written; nothing has changed.
        """
        self._store.refuse_if_busy()
        self.write_all()
        self.tables.counts.add_by_name_numbers(self._translator.counts, self._names)
        self._store.activate_copy(self.tables, self._translator.checksums)

    def abandon(self) -> None:
        """Drop the copy; if the disk fails or is busy, the next copy or start does it."""
        self._store.abandon_copy(self.tables)
