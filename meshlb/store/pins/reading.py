"""Lets worker processes read the stick table of their node, without locks or messages.

`PinReader` is a read-only view of the store that `LmdbPins` writes in the main process. It sees
exactly the committed and the unlogged pins (see `unlogged_frames`).

No read transaction stays open between two look-ups, because a reader that sleeps or is stopped
would keep the writer from reusing old pages.

The writer counts its commits in shared memory, and a decoded pin is cached with that count and with
its packed bytes. While the count is unchanged, not even the bytes are read again, so the writer has
to count a commit before it announces it to anybody. A pin refers to names by numbers, which are
reused, so names are read in the same transaction as their pin.

Rows from the write-ahead journal are kept in memory, and take precedence over LMDB. The writer
restarts the journal after each checkpoint, with a new id, the generation, which it also stores in
LMDB. So the journal is read first: if an LMDB transaction then still has the same generation, no
entry was overwritten. The journal is not memory-mapped: the kernel copies it, and each entry has a
checksum.

On a processor that reorders reads, reading the commit count has to be a memory barrier, because
LMDB finds its latest commit without one.

Use a reader from one thread only.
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
from meshlb.store.environment import INITIAL_MAP_BYTES, TABLES_MAX
from meshlb.store.journal import JournalTail
from meshlb.store.lock_file import reader_table_id
from meshlb.store.pins import tables
from meshlb.store.pins.names import NAMES_VERSION_KEY, name_row_key
from meshlb.store.pins.packing import name_numbers_in, unpack
from meshlb.store.pins.pin_journal import PinRows, Rows, unpack_entry
from meshlb.store.pins.unlogged_frames import FRAME_KEY, FRAMES_KEY, FramesByKey, frames_in

CACHED_PINS_MAX: Final = 65_536
"""How many recently used pins are cached in decoded form."""


class _CachedRecord:
    """A decoded pin, its packed bytes, and the writer's commit count when they were last read."""

    __slots__ = ("commit_count", "pin", "value")

    def __init__(self, commit_count: int, value: bytes, pin: Pin) -> None:
        self.commit_count = commit_count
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
            readers: the id of the LMDB reader table that the writer uses (see `lock_file`); 0 if
                it is unknown.

        Raises:
            StoreError: there is no such store, or it cannot be read.
        """
        self._read_commit_count = changes
        self._cache: RecentCache[SessionKey, _CachedRecord] = RecentCache(CACHED_PINS_MAX)
        self._names: dict[int, str] = {}
        self._names_version: bytes | None = None
        """The version of the name numbers to which `_names` and the cached pins belong."""
        self._pin_tables: dict[int, Any] = {}
        """LMDB's handles for the table of pins, by its number: 0 or 1, as a store may have two."""
        self._journaled: PinRows = {}
        self._journaled_names: Rows = {}
        self._unlogged = FramesByKey()
        self._journal_read_at_count = -1
        """The commit count at which the journal was last read; -1 if it has to be read again."""
        try:
            self._lmdb = lmdb.open(
                str(directory),
                map_size=INITIAL_MAP_BYTES,
                max_dbs=TABLES_MAX,
                readonly=True,
                create=False,
                readahead=False,
            )
            self._open_tables()
        except lmdb.Error as error:
            raise StoreError(f"the store in {directory} cannot be read: {error}") from error
        if readers not in (0, reader_table_id(directory)):
            # The writer would not know of this reader, and would reuse pages while they are read
            # here.
            self._lmdb.close()
            reason = "its table of readers was removed from /dev/shm"
            raise StoreError(f"the store in {directory} cannot be read: {reason}")

        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self._lmdb.close)
            try:
                self._journal_tail = JournalTail(directory)
                on_failure.callback(self._journal_tail.close)
                self._read_journal_and_begin(-1).abort()  # This loads the journal so far.
            except (lmdb.Error, OSError) as error:
                raise StoreError(f"the journal in {directory} cannot be read: {error}") from error
            on_failure.pop_all()

    def _open_tables(self) -> None:
        self._pin_tables.clear()
        self._meta_table = self._lmdb.open_db(b"meta", create=False)
        self._names_table = self._lmdb.open_db(b"names", create=False)

    def get(self, key: SessionKey) -> Pin | None:
        """Return the record of `key`: a pin, an expired one, or a tombstone (an unpinned key).

        Raises:
            StoreError: the store cannot be read.
        """
        # If nobody counts commits, -1 makes every cache entry count as stale.
        commit_count = -1 if self._read_commit_count is None else self._read_commit_count()
        cached = self._cache.get(key)
        if cached is not None and cached.commit_count == commit_count >= 0:
            return cached.pin
        return self._read(key, commit_count, cached)

    def read_journal_ahead(self) -> None:
        """Read what is new in the journal, so that a look-up after a pause has little to do."""
        if (
            self._read_commit_count is not None
            and (commit_count := self._read_commit_count()) != self._journal_read_at_count
        ):
            with contextlib.suppress(lmdb.Error, OSError):  # The next look-up reports it.
                self._read_journal_and_begin(commit_count).abort()

    def close(self) -> None:
        """Close the view; the store stays as it is."""
        self._journal_tail.close()
        self._lmdb.close()

    def _read(self, key: SessionKey, commit_count: int, cached: _CachedRecord | None) -> Pin | None:
        """Read the pin of `key` from the journal or LMDB; reuse `cached` if it is unchanged."""
        try:
            transaction = self._read_journal_and_begin(commit_count)
            try:
                set_number = tables.active_set_number(transaction, self._meta_table)
                table = self._pin_tables.get(set_number)
                if table is not None:
                    rows = self._journaled
                    value = rows[key] if key in rows else transaction.get(key, db=table)
                    if value is None:
                        return self._unlogged.get(key)
                    if self._check_names(transaction) and cached and cached.value == value:
                        cached.commit_count = commit_count
                        return cached.pin
                    if (pin := self._unpack(transaction, value)) is not None:
                        self._cache.put(key, _CachedRecord(commit_count, value, pin))
                    return pin
            finally:
                transaction.abort()
            # The table has no handle yet: this is the first read, or a peer's copy has replaced the
            # table. It has to be opened outside of a transaction, and then the read is repeated.
            self._pin_tables[set_number] = self._lmdb.open_db(
                tables.pins_table_name(set_number), create=False
            )
        except lmdb.NotFoundError:
            return None  # The table was dropped meanwhile; the next look-up finds the one in use.
        except (lmdb.Error, OSError) as error:
            raise StoreError(f"the store cannot be read: {error}") from error
        return self._read(key, commit_count, cached)

    def _read_journal_and_begin(self, commit_count: int) -> Any:
        """Read what is new in the journal, and return an LMDB transaction of the same generation.

        The journal is not read again if `commit_count` is the same as last time, unless it is -1.
        """
        while True:
            if commit_count != self._journal_read_at_count or commit_count < 0:
                for payload in self._journal_tail.read():
                    pins, names, _, metadata, *_ = unpack_entry(payload)
                    if FRAME_KEY in metadata:
                        self._unlogged.add(metadata[FRAME_KEY])
                    self._unlogged.discard(pins)
                    self._journaled |= pins
                    self._journaled_names |= names
                self._journal_read_at_count = commit_count
            transaction = self._begin_transaction()
            generation, _ = tables.load_journal_position(transaction, self._meta_table)
            if generation == self._journal_tail.generation:
                return transaction

            # The writer has restarted the journal, so LMDB has all rows of the previous one.
            frames = transaction.get(FRAMES_KEY, db=self._meta_table)
            transaction.abort()
            self._unlogged = FramesByKey(frames_in(frames))
            self._journal_tail.begin_generation(generation)
            self._journaled = {}
            self._journaled_names = {}
            self._journal_read_at_count = -1

    def _begin_transaction(self) -> Any:
        try:
            return self._lmdb.begin()
        except lmdb.MapResizedError:
            self._lmdb.set_mapsize(0)  # This takes over the size that the writer has set.
            self._open_tables()  # py-lmdb forgets open tables when the map grows.
            return self._lmdb.begin()

    def _check_names(self, transaction: Any) -> bool:
        """Return whether the cached names are still valid; if not, clear all caches."""
        names_version = transaction.get(NAMES_VERSION_KEY, db=self._meta_table)
        if names_version == self._names_version:
            return True
        self._names_version = names_version
        self._names.clear()
        self._cache = RecentCache(CACHED_PINS_MAX)
        return False

    def _unpack(self, transaction: Any, value: bytes) -> Pin | None:
        """Decode a packed pin, and load any names that are not cached; None if it is damaged."""
        try:
            return unpack(value, self._names)
        except struct.error, IndexError:
            return None
        except KeyError:  # One of the pin's names is not cached yet.
            for name_number in name_numbers_in([value]):
                name_key = name_row_key(name_number)
                name = self._journaled_names.get(name_key) or transaction.get(
                    name_key, db=self._names_table
                )
                if name is None:
                    return None
                self._names[name_number] = name.decode()
        try:
            return unpack(value, self._names)
        except LookupError:
            return None
