"""Reads the pins of a running node in its workers, without locks or messages.

`PinReader` is a read-only view of the environment that `LmdbPins` writes, with every committed pin
and no other. No read transaction stays open between two look-ups, because a reader that sleeps or
is stopped would keep the writer from reusing old pages.

A decoded record is cached together with its bytes. While `changes` returns the same number, not
even the bytes are read again, so the writer has to count a commit before it tells anybody about it.
Names are read in the same transaction as their record, because their numbers are reused.

Rows from the journal are kept in memory, and take precedence over the tables. The journal is read
first: if the LMDB transaction then still has the same generation, no group was overwritten. The
journal is not mapped: the kernel copies it, and each group has a checksum. On a processor that
reorders reads, `changes` has to be a barrier, because LMDB finds its latest commit without one.

For one thread only.
"""

import contextlib
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import lmdb

from meshlb.bounded import RecentCache
from meshlb.core.pins.pin import Pin
from meshlb.errors import StoreError
from meshlb.model import SessionKey
from meshlb.store.environment import MAP_BYTES_FIRST, TABLES_MAX
from meshlb.store.journal import JournalTail
from meshlb.store.lock_file import number
from meshlb.store.pins import tables
from meshlb.store.pins.names import GENERATION_KEY, row_key
from meshlb.store.pins.packing import numbers_in, unpack
from meshlb.store.pins.pin_journal import PinRows, Rows, unpack_group

REMEMBERED_PINS_MAX: Final = 65_536
"""The pins used lately that are cached in decoded form."""


class _CachedRecord:
    """A record as it was last read."""

    __slots__ = ("change", "pin", "value")

    def __init__(self, change: int, value: bytes, pin: Pin) -> None:
        self.change = change
        self.value = value
        self.pin = pin


class PinReader:
    """Reads the store in `directory` until it is closed."""

    def __init__(
        self,
        directory: Path,
        *,
        changes: Callable[[], int] | None = None,
        readers: int = 0,
    ) -> None:
        """Open the store of a node that runs, or has run.

        Args:
            directory: the directory of the store.
            changes: returns the number of the writer's commits; None if nobody counts them, so that
                each look-up reads the store.
            readers: the number of the table of readers that the writer uses (`lock_file`); 0 if it
                is unknown.

        Raises:
            StoreError: there is no such store, or it cannot be read.
        """
        self._changes = changes
        self._recent: RecentCache[SessionKey, _CachedRecord] = RecentCache(REMEMBERED_PINS_MAX)
        self._names: dict[int, str] = {}
        self._generation: bytes | None = None
        self._pins: dict[int, Any] = {}
        self._journaled: PinRows = {}
        self._journaled_names: Rows = {}
        self._followed = -1
        """The number of commits at which the journal was last read."""
        try:
            self._lmdb = lmdb.open(
                str(directory),
                map_size=MAP_BYTES_FIRST,
                max_dbs=TABLES_MAX,
                readonly=True,
                create=False,
                readahead=False,
            )
            self._open_tables()
        except lmdb.Error as error:
            raise StoreError(f"the store in {directory} cannot be read: {error}") from error
        if readers not in (0, number(directory)):
            # The writer would reuse pages while they are read here.
            self._lmdb.close()
            reason = "its table of readers was removed from /dev/shm"
            raise StoreError(f"the store in {directory} cannot be read: {reason}")
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self._lmdb.close)
            try:
                self._tail = JournalTail(directory)
                on_failure.callback(self._tail.close)
                self._begin_after_journal(-1).abort()
            except (lmdb.Error, OSError) as error:
                raise StoreError(f"the journal in {directory} cannot be read: {error}") from error
            on_failure.pop_all()

    def _open_tables(self) -> None:
        self._pins.clear()
        self._meta = self._lmdb.open_db(b"meta", create=False)
        self._names_table = self._lmdb.open_db(b"names", create=False)

    def get(self, key: SessionKey) -> Pin | None:
        """Return the record of `key`, which may be a pin, an expired one or a tombstone.

        Raises:
            StoreError: the store cannot be read.
        """
        change = -1 if self._changes is None else self._changes()
        cached = self._recent.get(key)
        if cached is not None and cached.change == change >= 0:
            return cached.pin
        return self._read(key, change, cached)

    def catch_up(self) -> None:
        """Read what is new in the journal, so that a look-up after a pause has little to do."""
        if self._changes is not None and (change := self._changes()) != self._followed:
            with contextlib.suppress(lmdb.Error, OSError):  # The next look-up reports it.
                self._begin_after_journal(change).abort()

    def close(self) -> None:
        """Close the view; the store stays as it is."""
        self._tail.close()
        self._lmdb.close()

    def _read(self, key: SessionKey, change: int, cached: _CachedRecord | None) -> Pin | None:
        try:
            transaction = self._begin_after_journal(change)
            try:
                number = tables.number_used(transaction, self._meta)
                table = self._pins.get(number)
                if table is not None:
                    rows = self._journaled
                    value = rows[key] if key in rows else transaction.get(key, db=table)
                    if value is None:
                        return None
                    if self._check_names(transaction) and cached and cached.value == value:
                        cached.change = change
                        return cached.pin
                    if (pin := self._unpack(transaction, value)) is not None:
                        self._recent.put(key, _CachedRecord(change, value, pin))
                    return pin
            finally:
                transaction.abort()
            # A copy has replaced the table, and has to be opened outside of a transaction.
            self._pins[number] = self._lmdb.open_db(tables.pins_name(number), create=False)
        except lmdb.NotFoundError:
            return None  # The table was dropped meanwhile; the next look-up finds the one in use.
        except (lmdb.Error, OSError) as error:
            raise StoreError(f"the store cannot be read: {error}") from error
        return self._read(key, change, cached)

    def _begin_after_journal(self, change: int) -> Any:
        """Read the journal up to commit `change`, and return a transaction that belongs to it."""
        while True:
            if change != self._followed or change < 0:
                for group in self._tail.read():
                    pins, names, *_ = unpack_group(group)
                    self._journaled |= pins
                    self._journaled_names |= names
                self._followed = change
            transaction = self._begin()
            generation, _ = tables.journal_named(transaction, self._meta)
            if generation == self._tail.generation:
                return transaction
            transaction.abort()
            self._tail.begin(generation)
            self._journaled = {}
            self._journaled_names = {}
            self._followed = -1

    def _begin(self) -> Any:
        try:
            return self._lmdb.begin()
        except lmdb.MapResizedError:
            self._lmdb.set_mapsize(0)  # This takes over the size that the writer has set.
            self._open_tables()  # See `Environment.on_reopened`.
            return self._lmdb.begin()

    def _check_names(self, transaction: Any) -> bool:
        """Return whether numbers still mean the same names; if not, forget all that was decoded."""
        generation = transaction.get(GENERATION_KEY, db=self._meta)
        if generation == self._generation:
            return True
        self._generation = generation
        self._names.clear()
        self._recent = RecentCache(REMEMBERED_PINS_MAX)
        return False

    def _unpack(self, transaction: Any, value: bytes) -> Pin | None:
        try:
            return unpack(value, self._names)
        except (struct.error, IndexError):
            return None
        except KeyError:
            for each in numbers_in([value]):
                row = row_key(each)
                name = self._journaled_names.get(row) or transaction.get(row, db=self._names_table)
                if name is None:
                    return None
                self._names[each] = name.decode()
        try:
            return unpack(value, self._names)
        except LookupError:
            return None
