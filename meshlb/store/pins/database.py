"""Reads and writes the stick table in LMDB: records, names, counts, checksums and metadata.

A `PinBatch` has the rows that are only in the journal so far. They take precedence over LMDB's.
"""

import struct
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any

import structlog

from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import Pin
from meshlb.core.pins.quota import PinQuota
from meshlb.model import SessionKey
from meshlb.store.background import BackgroundWriter
from meshlb.store.environment import Environment
from meshlb.store.integrity import damaged_store_error
from meshlb.store.pins import clock_steps, tables
from meshlb.store.pins.bulk import (
    StoredRecord,
    add_to_checksums,
)
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import (
    is_flagged_expired,
    unpack,
)
from meshlb.store.pins.pin_journal import (
    EntryRows,
    PinBatch,
    PinRows,
    Rows,
)
from meshlb.store.pins.unlogged_frames import FRAMES_KEY, UnloggedFrames, frames_in
from meshlb.wire.limits import RUN_PINS_MAX

_log = structlog.get_logger(__name__)


class PinDatabase:
    """The LMDB tables of the stick table, and what is saved together with its records.

    Attributes:
        names: the numbers that stand for names in records.
        buckets: the checksums of the table's key ranges.
        tables: the table set in use.
        replaced: the table set that a peer's copy has replaced, while it is on the disk.
        must_drop_replaced: whether the next `write_batch` drops that set.
        metadata: the rows of the LMDB table `meta` about the last contact; see `set_metadata`.
        unsaved_metadata: those of them that have changed since the last commit.
        unlogged_frames: the pins without a record that the journal has, and a checkpoint saves.
    """

    def __init__(self, environment: Environment, writer: BackgroundWriter, quota: PinQuota) -> None:
        """Call `load` next. The saved checksums leave out the pins that `quota` keeps in memory."""
        self._environment = environment
        self._writer = writer
        self._quota = quota
        self.names = NameNumbers()
        self.buckets = Buckets()
        self.must_drop_replaced = False
        self.unsaved_metadata: Rows = {}
        self.unlogged_frames = UnloggedFrames()

    def load(self, transaction: Any) -> tuple[PinBatch, int]:
        """Load the LMDB tables and their journal.

        Returns:
            The rows in the journal, and how many entries it had when LMDB was last written.
        """
        environment = self._environment.lmdb
        directory = self._environment.directory
        meta = self._meta_table = environment.open_db(b"meta", txn=transaction)
        tables.check_format(transaction, meta, directory)
        self.tables, self.replaced = tables.open_active(environment, transaction, meta)
        self._names_table = environment.open_db(b"names", txn=transaction)
        try:
            generation, entries_needed = tables.load_journal_position(transaction, meta)
            batch, checksums = PinBatch.load(directory, generation)
            batch.frames += frames_in(transaction.get(FRAMES_KEY, db=meta))
            # Names, counts and checksums from the journal take precedence over those in LMDB.
            names = dict(iter(transaction.cursor(self._names_table))) | batch.names
            self.names = NameNumbers.load(sorted(names.items()))
            stored_checksums = self.tables.load(transaction, self.names, batch.counts)
            self.buckets.reset(
                checksums.get(bucket, checksum) for bucket, checksum in enumerate(stored_checksums)
            )
        except (ValueError, IndexError, struct.error) as error:
            raise damaged_store_error(directory, "its names are unreadable") from error
        self._load_metadata(transaction, batch)
        return batch, entries_needed

    def _load_metadata(self, transaction: Any, batch: PinBatch) -> None:
        """Load the clock offset and all about the last contact from LMDB and the journal."""
        keys = (
            clock_steps.LAST_CONTACT_KEY,
            clock_steps.CLOCK_OFFSET_KEY,
            clock_steps.MEMBER_COUNT_KEY,
            clock_steps.MINORITY_KEY,
        )
        self.metadata: Rows = {key: transaction.get(key, b"", db=self._meta_table) for key in keys}
        self.metadata |= batch.metadata

    def recount(self, batch: PinBatch) -> None:
        """Recompute the counts and checksums from all committed records."""
        self.tables.counts.reset()
        checksums: Sequence[int] = ()
        after: SessionKey | None = SessionKey(b"")
        while after is not None:
            page, after = self.committed_page(batch, after, RUN_PINS_MAX)
            checksums = add_to_checksums(page, self.names, checksums)
            for _, value in page:
                if (pin := self.unpack(value)) is not None and not is_flagged_expired(value):
                    self.tables.counts.change(pin, 1)
        self.buckets.reset(checksums)

    def reopen(self) -> None:
        """Open the tables again, after the environment was reopened."""
        environment = self._environment.lmdb
        self._meta_table = environment.open_db(b"meta", create=False)
        self._names_table = environment.open_db(b"names", create=False)
        for table_set in self.table_sets():
            table_set.reopen(environment)

    def table_sets(self) -> list[tables.TableSet]:
        """Return the table set in use, and the replaced set if it exists."""
        return [self.tables] if self.replaced is None else [self.tables, self.replaced]

    # Reading -----------------------------------------------------------------------------

    def committed_value(self, batch: PinBatch, key: SessionKey) -> bytes | None:
        """Return the packed record of `key` as it was last committed."""
        if key in batch.pins:
            return batch.pins[key]  # This is None if the sweep has removed the record.
        value: bytes | None = self._environment.read_transaction().get(key, db=self.tables.pins)
        return value

    def unpack(self, value: bytes) -> Pin | None:
        """Decode a packed pin; if it is damaged, log that and return None."""
        try:
            return unpack(value, self.names)
        except struct.error, IndexError:
            _log.error("ignored a damaged pin in the stick table on disk", value=value.hex())
            return None

    def committed_page(
        self, batch: PinBatch, after: SessionKey | None, limit: int
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return the next `limit` committed records in order, from LMDB and the journal's `batch`.

        Returns:
            The packed records, and the key to continue after; None at the end.
        """
        found: list[StoredRecord] = []
        # Removals in the journal can shorten a page, so several may be needed to reach `limit`.
        while len(found) < limit:
            stored, last_key = self.lmdb_page(after, limit, self.tables)
            if rows := batch.between(after, last_key, limit):
                if len(rows) == limit:  # The batch may have more, so the page has to end here.
                    last_key = SessionKey(next(reversed(rows)))
                    stored = [row for row in stored if row[0] <= last_key]
                merged = (dict(stored) | rows).items()
                stored = sorted([(key, value) for key, value in merged if value is not None])
            found += stored[: limit - len(found)]
            if (after := last_key) is None:
                break
        return found, continue_after(found, limit)

    def lmdb_page(
        self, after: SessionKey | None, limit: int, table_set: tables.TableSet
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return a page like `committed_page`, but only of what `table_set` has in LMDB."""
        cursor = self._environment.read_transaction().cursor(table_set.pins)
        has_record = cursor.set_range(after or b"")
        if has_record and cursor.key() == after:
            has_record = cursor.next()
        stored = list(islice(cursor.iternext(), limit)) if has_record else []
        return stored, continue_after(stored, limit)

    # Writing -----------------------------------------------------------------------------

    def set_metadata(self, key: bytes, value: bytes) -> None:
        """Change a row of the table `meta`; the next commit saves it."""
        self.metadata[key] = self.unsaved_metadata[key] = value

    def unsaved_changes(self, rows: PinRows) -> tuple[EntryRows, dict[int, int]]:
        """Return the journal entry for `rows`: all rows that have changed, and the checksums."""
        names = self.names
        buckets = self.buckets
        # The saved checksums leave out the pins that are only in memory; XOR removes their share.
        in_memory = self._quota.checksums
        checksums = {
            bucket: buckets.checksum_of(bucket) ^ in_memory.get(bucket, 0)
            for bucket in buckets.unsaved_buckets
        }
        count_rows = self.tables.counts.unsaved_rows(names)
        return (rows, names.unsaved_rows(), count_rows, self.unsaved_metadata), checksums

    def mark_journaled(self) -> None:
        """Note that the journal has the `unsaved_changes`, and tell the workers to read them."""
        self.names.mark_saved()
        self.tables.counts.mark_saved()
        self.buckets.unsaved_buckets.clear()
        self.unsaved_metadata.clear()
        self._environment.on_write.notify(True)

    def _write_with_names(self, action: Any) -> Any:
        """Run `action` in a write transaction that also saves the names; return its result."""

        def write(transaction: Any) -> Any:
            result = action(transaction)
            if self.names.has_freed_numbers:
                self.tables.drop_empty_counts(transaction)
            self.names.save(transaction, self._names_table, self._meta_table)
            return result

        self._writer.finish()
        result = self._environment.write(write)
        self.names.mark_saved()
        return result

    def put_slice(self, batch: PinBatch, rows: PinRows, transaction: Any) -> None:
        """Write some rows of the batch to LMDB, with its names and the journal's entry count."""
        transaction.cursor(self._names_table).putmulti(batch.names.items())
        tables.save_journal_position(
            transaction, self._meta_table, batch.generation, batch.entry_count
        )
        self.tables.put(transaction, rows)

    def put_batch(
        self, batch: PinBatch, rows: PinRows, generation: bytes, transaction: Any
    ) -> None:
        """Write the batch and `rows` with counts, checksums, metadata and the next generation."""
        if batch.generation:
            transaction.cursor(self._names_table).putmulti(batch.names.items())
            self.tables.put_journaled_counts(transaction, batch.counts)
            tables.save_journal_position(transaction, self._meta_table, generation)
        frames = {FRAMES_KEY: self.unlogged_frames.packed()}
        metadata = batch.metadata | self.unsaved_metadata | frames
        transaction.cursor(self._meta_table).putmulti(metadata.items())
        self.tables.save(transaction, self.names, self.buckets, without=self._quota.checksums)
        self.tables.put(transaction, batch.pins | rows)

    def write_batch(self, batch: PinBatch, rows: PinRows, generation: bytes) -> None:
        """Commit `put_batch` and wait for the disk; may raise StoreError."""

        def write(transaction: Any) -> None:
            self.put_batch(batch, rows, generation, transaction)
            if self.must_drop_replaced and self.replaced is not None:
                tables.drop_replaced(
                    self._environment.lmdb, transaction, self._meta_table, self.replaced
                )

        self._write_with_names(write)
        self.tables.mark_saved(self.buckets)
        self.unsaved_metadata.clear()
        if self.must_drop_replaced:
            self.replaced = None
            self.must_drop_replaced = False

    def write_generation(self, generation: bytes) -> None:
        """Save that a journal begins with `generation`; may raise StoreError."""
        self._write_with_names(
            partial(tables.save_journal_position, meta=self._meta_table, generation=generation)
        )

    def shift_times(self, by_ms: int) -> None:
        """Move all stored times while no journal is in use; may raise StoreError."""

        def shift(transaction: Any) -> None:
            pins = [table_set.pins for table_set in self.table_sets()]
            clock_steps.shift_stored_times(transaction, self._meta_table, pins, by_ms)

        self._write_with_names(shift)
        self._load_metadata(self._environment.read_transaction(), PinBatch())

    def activate(self, copy: tables.TableSet, checksums: Sequence[int], generation: bytes) -> None:
        """Use `copy` from now on, and keep the old set as `replaced`; may raise StoreError."""

        def write(transaction: Any) -> None:
            tables.activate(transaction, self._meta_table, copy)
            tables.save_journal_position(transaction, self._meta_table, generation)
            copy.save(transaction, self.names, Buckets(checksums), without={})

        self._write_with_names(write)
        self.buckets.reset(checksums)
        self.replaced = self.tables
        self.tables = copy
        self.tables.mark_saved(self.buckets)

    def drop_replaced_soon(self) -> None:
        """Make the next `write_batch` drop the replaced table set, if there is one."""
        self.must_drop_replaced = self.replaced is not None


def continue_after(page: list[StoredRecord], limit: int) -> SessionKey | None:
    """Return the last key of a full page; None for a shorter one, which ends the table."""
    return SessionKey(page[-1][0]) if len(page) == limit else None
