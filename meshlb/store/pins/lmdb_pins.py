"""Stores this node's stick table in LMDB, so that it survives a restart and workers can read it.

A pin is an entry of the stick table, and a tombstone is the record of a key that was unpinned.
Every record is stored as it is given; `meshlb.core.pins` decides which of two pins wins. A commit
also saves the number of live pins of each backend, and a checksum for each bucket (range of keys),
by which nodes compare their tables. Records refer to their pool, backend and node by name numbers
(`NameNumbers`). `now` is always table time, the clock by which pins expire.

A read sees every `put` at once. `commit` makes the puts survive the end of the process (see
`environment`). It is called once for each batch of events, before any message about them is sent. A
pin passes three stages, and a read searches them in this order, after a cache (`_cache`):

    after `put`           it is only in memory, in `_uncommitted`
    after `commit`        it is in the write-ahead journal (`pin_journal`), and in `_batch`
    after a checkpoint    it is in LMDB

Each commit is one entry of the journal. Each cycle of the journal has a random id, its generation;
without a journal, `_batch.generation` is empty. A cycle has three phases:

    filling      Commits go to the journal, and their rows stay in `_batch`.
    checkpoint   The batch is large enough (`_needs_checkpoint`), and is written to LMDB in slices,
                 in the order of keys.
    switch       The last slice includes the counts and checksums, and names a new generation in
                 the other journal file (`_next_batch`). Until that slice is on the disk, each
                 commit goes to both files. So whichever generation a worker or the next start
                 finds in LMDB is complete.

The second file, `journal.bridge`, is checkpointed at once, so that the first one is soon in use
again. A thread waits for the flushes of this cycle (`BackgroundWriter`). Whatever the journal
cannot take goes directly to LMDB while the caller waits: a commit after a failed write or with
freed name numbers, the end of a peer's copy, `close`, and all commits before `allow_journal`.

On a full disk the node continues from memory: reads and writes still work, `degraded` has
the reason, the log reports it, and `commit` tries again from time to time.

The free disk space limits the number of records. Pins beyond that quota stay in memory, in `quota`,
where a read looks last. They belong to the stick table like any other, but not to the checksums and
counts on disk, and other processes do not see them.

A copy of a peer's table is written next to the table in use (`IncomingTable`), and then replaces
it. The replaced table is kept, even across a restart, until `drop_replaced` says that all of it was
merged into the copy.

A periodic sweep flags expired pins, which are then no longer counted, and removes them later. Each
round of the sweep also frees the name numbers that no record uses. A commit that finds all numbers
taken frees them at once.

Methods marked `@fatal` must not be left half done: any exception becomes a `FatalError`.

Use a store from one thread only, except for `sync` and `prepare_journal`.
"""

import contextlib
import math
import struct
import sys
import threading
import time
from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, islice, pairwise
from pathlib import Path
from typing import Any, Final

import structlog

from meshlb.bounded import RecentCache, cache_key
from meshlb.core.affinity.version_pins import pool_named_by, version_name
from meshlb.core.clock.restart import DRIFT_MS
from meshlb.core.pins.digest import Buckets, bucket_of
from meshlb.core.pins.pin import MS_PER_S, Pin
from meshlb.core.pins.quota import PinQuota, records_max
from meshlb.errors import StoreError, WireError
from meshlb.model import BackendId, BackendName, PoolName, SessionKey
from meshlb.net.containment import fatal
from meshlb.store.background import BackgroundWriter
from meshlb.store.environment import INITIAL_MAP_BYTES, Environment
from meshlb.store.integrity import Owner, damaged_store_error
from meshlb.store.journal import BRIDGE_FILE, JOURNAL_FILE, Journal, journal_file_of, new_generation
from meshlb.store.pins import clock_steps, tables
from meshlb.store.pins.bulk import (
    PackedRun,
    RunTranslator,
    StoredRecord,
    add_to_checksums,
    make_run,
)
from meshlb.store.pins.expiry import SWEEP_PINS_MAX, SweepResult, find_expired
from meshlb.store.pins.names import NAMES_MAX, NameNumbers
from meshlb.store.pins.packing import (
    belongs_to,
    is_flagged_expired,
    is_redundant_with,
    name_numbers_in,
    pack,
    packed_number,
    unpack,
)
from meshlb.store.pins.pin_journal import (
    FILL_RATIO_MAX,
    JOURNAL_BYTES_PER_PIN,
    PinBatch,
    PinRows,
    Rows,
    batch_size,
)
from meshlb.wire.limits import NAME_BYTES_MAX, RUN_PINS_MAX
from meshlb.wire.messages import TableRun

CACHED_PINS_MAX: Final = 65_536
"""How many recently used pins are cached in memory."""

ABSENT_KEYS_MAX: Final = 16_384
"""The most keys that are cached as having no record; one more empties that cache."""


class UncommittedPins(dict[SessionKey, Pin]):
    """Pins that are only in memory until the next commit: usually few, many while a disk is full.

    They are ordered by age, so that the oldest can be dropped. Scans need the order of keys, which
    is built on first use and maintained by `put`; so add pins only through `put`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sorted_keys: list[SessionKey] | None = None
        """The sorted keys; None until `between` needs them."""

    def put(self, key: SessionKey, pin: Pin) -> None:
        """Keep `pin` until `clear`."""
        if self._sorted_keys is not None and key not in self:
            insort(self._sorted_keys, key)
        self[key] = pin

    def clear(self) -> None:
        """Forget all pins, because they have been written."""
        super().clear()
        self._sorted_keys = None

    def remove(self, key: SessionKey) -> None:
        """Forget the pin of `key`."""
        del self[key]
        self._sorted_keys = None

    def forget_oldest(self, count: int) -> list[tuple[SessionKey, Pin]]:
        """Remove the `count` oldest pins, and return them."""
        oldest = list(islice(self.items(), max(0, count)))
        for key, _ in oldest:
            del self[key]
        if oldest:
            self._sorted_keys = None
        return oldest

    def between(self, after: bytes, upto: bytes | None) -> Iterator[tuple[SessionKey, Pin]]:
        """Yield the pins with `after` < key <= `upto`, in order; an `upto` of None is no bound."""
        if not self:
            return
        if self._sorted_keys is None:
            self._sorted_keys = sorted(self)
        for index in range(bisect_right(self._sorted_keys, after), len(self._sorted_keys)):
            key = self._sorted_keys[index]
            if upto is not None and key > upto:
                return
            yield key, self[key]


UNCOMMITTED_PINS_MAX = 262_144
"""The most pins that wait in memory while writes fail. With more, the oldest are dropped."""

RETRY_S = 5.0
"""The time between two attempts to write to a store after a failure."""

JOURNAL_RETRY_S = 1.0
"""How long commits go directly to LMDB after the journal has failed."""

BUSY_S_MAX = 1.0
"""The flush time above which the disk is too slow to wait for. Pins that the journal cannot take
then stay in memory, as on a full disk."""

SLICE_PINS = 1_024
"""The base size, in rows, of the slices in which a checkpoint writes a batch to LMDB.

Writing the whole batch at once would stall the node for too long, and need twice the disk space of
the table.
"""

UNUSED_NAMES_MAX: Final = 1_024
"""How many unused names justify an early checkpoint, which is needed to free their numbers."""

CONTACT_SAVE_INTERVAL_S: Final = 120.0
"""How old the saved `last_contact` may get while no pin changes.

After a crash the node seems to have been away up to that much longer, and so may copy a peer's
table instead of only comparing it with its own.
"""

_MEMBER_COUNT_KEY = b"members"
"""The metadata key of the number of members when this node was last in the majority."""

_MINORITY_KEY = b"minority"
"""The metadata key that is set if this node has served in a minority since its last contact."""

_log = structlog.get_logger(__name__)


class LmdbPins:
    """The stick table on disk, which implements `core.pins.replica.PinStore`.

    Attributes:
        degraded: why pins cannot be written at present; None while writing works.
        dropped_pins: the number of pins dropped from memory because they could not be written.
        on_expiring_tombstone: called with each tombstone that expires soon; returns True if it has
            prolonged the tombstone, lest an absent member bring the old pin back.
        on_provisional: called with the key of each live pin that a sweep finds to be provisional,
            that is, not yet agreed on by the cluster.
        names: the numbers that stand for names in records.
        quota: the limit of records on disk, and the pins beyond it, which stay in memory.
        buckets: the checksums of the table's key ranges.
        environment: the LMDB environment, for other processes that read the store.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        owner: Owner | None = None,
        map_bytes: int = INITIAL_MAP_BYTES,
        is_durable: bool = False,
    ) -> None:
        """Open or create the store of `owner` in `data_dir`.

        `map_bytes` is the initial size of the memory map, for programs that fill a store without
        running a node. With `is_durable`, each LMDB commit is flushed, and survives a power cut.

        Raises:
            UnusableStoreError: the store is damaged, or belongs to another cluster.
            StoreError: the store cannot be opened; the message says what to do.
        """
        self.degraded: str | None = None
        self.on_degraded: Callable[[bool], None] = lambda is_degraded: None
        """Called with True when a write has failed, and with False when writing works again."""
        self._next_sweep_at = 0.0
        """The earliest table time at which a record seen so far needs the sweep; 0 for at once."""
        self.dropped_pins = 0
        self.on_expiring_tombstone: Callable[[SessionKey, Pin], bool] = lambda key, pin: False
        self.on_provisional: Callable[[SessionKey], None] = lambda key: None
        self.buckets = Buckets()
        self.quota = PinQuota()
        self.environment = Environment(
            data_dir, owner=owner, map_bytes=map_bytes, is_durable=is_durable
        )
        self._uncommitted = UncommittedPins()
        self._cache: RecentCache[SessionKey, Pin] = RecentCache(CACHED_PINS_MAX)
        self._absent_keys: set[SessionKey] = set()
        """Keys that are known to have no record, because a new key is looked up a dozen times."""
        self.names = NameNumbers()
        self._is_out_of_name_numbers = False
        """Whether a pin was dropped for lack of a name number since numbers were last freed."""
        self._replaced_tables: tables.TableSet | None = None  # Replaced by a peer's copy.
        self._incoming: IncomingTable | None = None
        """The copy of a peer's table that is being received, if any."""
        self._must_drop_replaced = False
        self._retry_at = 0.0  # The monotonic time at which a degraded store tries to write again.
        self._sweep_cursor: SessionKey | None = None  # None between the sweep's rounds.
        self._is_open = True
        self._clock_offset_ms = 0
        """How far table time is ahead of the wall clock, as saved."""
        self._unsaved_metadata: Rows = {}
        """The rows of the LMDB table `meta` that have changed since the last commit."""
        self._save_contact_at = -math.inf
        """The table time from which `note_contact` commits again."""
        self._journals: dict[str, Journal] = {}
        """The two journal files, by name."""
        self._writer = BackgroundWriter(self.environment)
        self._next_batch: PinBatch | None = None
        """The batch of the next generation, while the commit that switches to it is under way."""
        self._is_spare_file_ready = False  # The spare is the journal file that is not in use.
        self._rows_since_slice = 0
        """How many rows were committed since the last slice of the checkpoint was started."""
        self._syncing_since = math.inf  # The monotonic time at which a running `sync` began.
        self._journal_allowed_at = math.inf
        """The monotonic time from which a journal may begin; infinite until `allow_journal`."""
        self._batch_pins_max = batch_size(0, self.quota.records_max)
        self._sync_lock = threading.Lock()
        self._open()

    def _open(self) -> None:
        """Load the store, and write whatever a crash has left in the journal to LMDB."""
        try:
            entries_needed = self.environment.write(self._open_tables)
        except StoreError:
            self.environment.close()
            raise
        self.environment.on_reopened = self._reopen_tables

        # The journal files have to exist even if unused, because workers open them when they start.
        with contextlib.suppress(StoreError):
            for name in (JOURNAL_FILE, BRIDGE_FILE):
                self._journals[name] = Journal(self.environment.directory, name, flushes_name=False)

        # After a power cut, the journal may lack entries whose pins a checkpoint has already
        # written to LMDB. The counts and checksums in the journal then do not match the pins.
        if self._batch.entry_count < entries_needed:
            self._batch.entry_count = entries_needed
            self._recount()
        self._batch.flushed_count = self._batch.entry_count
        self._count_records()
        self._end_journal()
        self._pack_long_version_pins()

    def _pack_long_version_pins(self) -> None:
        """Rewrite the version pins that releases up to 0.9.0 stored with too long a name.

        No message can carry them, so each attempt to send them would close a link.
        """
        for name in map(BackendName, self.names.names_from(0, NAMES_MAX)):
            if len(name) <= NAME_BYTES_MAX or not (pool := pool_named_by(name)):
                continue
            after = None
            while True:
                found, after = self.search(None, name, after, SWEEP_PINS_MAX)
                for key, pin in found:
                    self.put(key, replace(pin, backend=version_name(pool)))
                self.commit()
                if after is None:
                    break

    def _open_tables(self, transaction: Any) -> int:
        """Load the LMDB tables and their journal.

        Returns:
            How many entries the journal had when LMDB was last written.
        """
        environment = self.environment.lmdb
        directory = self.environment.directory
        meta = self._meta_table = environment.open_db(b"meta", txn=transaction)
        tables.check_format(transaction, meta, directory)
        self._tables, self._replaced_tables = tables.open_active(environment, transaction, meta)
        self._names_table = environment.open_db(b"names", txn=transaction)
        try:
            generation, entries_needed = tables.load_journal_position(transaction, meta)
            self._batch, checksums = PinBatch.load(directory, generation)
            # Names, counts and checksums from the journal take precedence over those in LMDB.
            names = dict(iter(transaction.cursor(self._names_table))) | self._batch.names
            self.names = NameNumbers.load(sorted(names.items()))
            stored_checksums = self._tables.load(transaction, self.names, self._batch.counts)
            self.buckets.reset(
                checksums.get(bucket, checksum) for bucket, checksum in enumerate(stored_checksums)
            )
        except (ValueError, IndexError, struct.error) as error:
            raise damaged_store_error(directory, "its names are unreadable") from error
        self._load_metadata(transaction)
        return entries_needed

    def _load_metadata(self, transaction: Any) -> None:
        """Load the clock offset and all about the last contact from LMDB and the journal."""
        keys = (
            clock_steps.LAST_CONTACT_KEY,
            clock_steps.CLOCK_OFFSET_KEY,
            _MEMBER_COUNT_KEY,
            _MINORITY_KEY,
        )
        self._metadata: Rows = {key: transaction.get(key, b"", db=self._meta_table) for key in keys}
        self._metadata |= self._batch.metadata

    def _recount(self) -> None:
        """Recompute the counts and checksums from all committed records."""
        self._tables.counts.reset()
        checksums: Sequence[int] = ()
        after: SessionKey | None = SessionKey(b"")
        while after is not None:
            page, after = self._committed_page(after, RUN_PINS_MAX)
            checksums = add_to_checksums(page, self.names, checksums)
            for _, value in page:
                if (pin := self._unpack(value)) is not None and not is_flagged_expired(value):
                    self._tables.counts.change(pin, 1)
        self.buckets.reset(checksums)

    def _reopen_tables(self) -> None:
        environment = self.environment.lmdb
        self._meta_table = environment.open_db(b"meta", create=False)
        self._names_table = environment.open_db(b"names", create=False)
        for table_set in self._table_sets():
            table_set.reopen(environment)

    def _table_sets(self) -> list[tables.TableSet]:
        """Return the table set in use, and the replaced set and the incoming copy if they exist."""
        incoming_set = None if self._incoming is None else self._incoming.tables
        return [
            table_set
            for table_set in (self._tables, self._replaced_tables, incoming_set)
            if table_set is not None
        ]

    # Last contact with the majority, and steps of the wall clock -------------------------

    def last_contact(self) -> float | None:
        """Return the table time when this node was last in the majority; None if it never was."""
        value = self._metadata[clock_steps.LAST_CONTACT_KEY]
        return int.from_bytes(value, "little") / MS_PER_S if value else None

    def last_member_count(self) -> int:
        """Return the number of members when this node was last in the majority; 0 if unknown."""
        return int.from_bytes(self._metadata[_MEMBER_COUNT_KEY], "little")

    def has_served_in_minority(self) -> bool:
        """Return whether `note_minority` was called after the last contact."""
        return bool(self._metadata[_MINORITY_KEY])

    def note_minority(self) -> None:
        """Record that this node serves clients without the majority. Never raises."""
        if self.last_contact() is not None and not self.has_served_in_minority():
            self._set_metadata(_MINORITY_KEY, b"\1")
            self._commit()

    def note_contact(self, now: float, *, members: int = 0) -> None:
        """Record that this node is in the majority of a cluster with `members` members.

        Unless that number has changed, the record may wait until `CONTACT_SAVE_INTERVAL_S` has
        passed, the next write or `close`. Never raises; see `degraded`.
        """
        must_commit = now >= self._save_contact_at or members != self.last_member_count()
        if self.has_served_in_minority():
            self._set_metadata(_MINORITY_KEY, b"")
        now_ms = round(now * MS_PER_S)
        self._set_metadata(clock_steps.LAST_CONTACT_KEY, now_ms.to_bytes(8, "little"))
        self._set_metadata(_MEMBER_COUNT_KEY, members.to_bytes(2, "little"))
        # The saved clock offset is valid only together with the last contact, so it is saved again.
        if self._clock_offset_ms:
            self._set_clock_offset_record(now_ms)
        if must_commit or self.degraded is not None:
            self._commit()
            self._save_contact_at = now + CONTACT_SAVE_INTERVAL_S

    def note_wall_clock(self, now: float, wall_s: float) -> None:
        """Save the offset of table time from the wall clock if that has jumped. Never raises."""
        offset_ms = round((now - wall_s) * MS_PER_S)
        if abs(offset_ms - self._clock_offset_ms) > DRIFT_MS:
            self._clock_offset_ms = offset_ms
            self._set_clock_offset_record(round(now * MS_PER_S))
            self._commit()

    def _set_clock_offset_record(self, now_ms: int) -> None:
        offset_record = clock_steps.pack_offset_record(
            self._metadata, now_ms=now_ms, offset_ms=self._clock_offset_ms
        )
        self._set_metadata(clock_steps.CLOCK_OFFSET_KEY, offset_record)

    def _set_metadata(self, key: bytes, value: bytes) -> None:
        self._metadata[key] = self._unsaved_metadata[key] = value

    def shift_to_wall_clock(self, wall_s: float) -> None:
        """Shift the times of all pins to a table time that starts at `wall_s`.

        Table time starts from the wall clock, and then ignores its jumps. The shift keeps the pins'
        remaining lifetimes if there was such a jump. Call it before any pin is read.
        """
        if not self._end_journal():
            return  # The disk refuses writes, and pins in the journal would not be shifted.
        shift_ms = clock_steps.needed_shift_ms(self._metadata, round(wall_s * MS_PER_S))

        def shift_times(transaction: Any) -> None:
            pins = [
                table_set.pins
                for table_set in (self._tables, self._replaced_tables)
                if table_set is not None
            ]
            clock_steps.shift_stored_times(transaction, self._meta_table, pins, shift_ms)

        try:
            self._write_with_names(shift_times)
        except StoreError as error:
            self._degrade(str(error))
            return
        self._load_metadata(self.environment.read_transaction())
        if shift_ms:
            _log.warning(
                "the wall clock has stepped: adjusted the expiry times of stored pins",
                by_s=round(shift_ms / MS_PER_S),
            )

    # Reading -----------------------------------------------------------------------------

    def get(self, key: SessionKey) -> Pin | None:
        """Return the record of `key`, which may be a pin, an expired one or a tombstone."""
        pin = self._cache.current.get(key)  # Most cache hits need only this one look-up.
        if pin is not None or key in self._absent_keys:
            return pin
        return self._cache.get(key) or self._uncommitted.get(key) or self._read(key)

    def _read(self, key: SessionKey) -> Pin | None:
        """Return the committed record of `key`, or else its pin in memory beyond the disk quota."""
        value = self._committed_value(key)
        if value is None:
            # `quota.counts` is empty unless some pins are beyond the quota.
            if self.quota.counts and (pin := self.quota.get(key)) is not None:
                return pin
            cache_key(self._absent_keys, key, ABSENT_KEYS_MAX)
            return None
        pin = self._unpack(value)
        # Pins that are flagged as expired stay out of the cache, because `put` assumes that each
        # cached pin is included in the counts.
        if pin is not None and not is_flagged_expired(value):
            self._cache.put(key, pin)
        return pin

    def _committed_value(self, key: SessionKey) -> bytes | None:
        """Return the packed record of `key` as it was last committed."""
        if key in self._batch.pins:
            return self._batch.pins[key]  # This is None if the sweep has removed the record.
        value: bytes | None = self.environment.read_transaction().get(key, db=self._tables.pins)
        return value

    def _unpack(self, value: bytes) -> Pin | None:
        """Decode a packed pin; if it is damaged, log that and return None."""
        try:
            return unpack(value, self.names)
        except (struct.error, IndexError):
            _log.error("ignored a damaged pin in the stick table on disk", value=value.hex())
            return None

    def scan(self, after: SessionKey | None, limit: int) -> list[tuple[SessionKey, Pin]]:
        """Return up to `limit` records after the key `after`, in order; empty at the end.

        Over a series of calls, a record that exists all the time is returned once. One that changes
        meanwhile may be left out.
        """
        found, last_key = self.search(None, None, after, limit)
        while not found and last_key is not None:  # All records of this page are damaged.
            found, last_key = self.search(None, None, last_key, limit)
        return found

    def search(
        self,
        pool: PoolName | None,
        backend: BackendName | None,
        after: SessionKey | None,
        limit: int,
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        """Examine the next `limit` records, and return those of `pool` and `backend`.

        None matches any pool or backend. The filter works on packed records, which is ten times as
        fast as unpacking them.

        Returns:
            The matching records, and the key to continue after, which is None at the end.
        """
        page, last_key = self._page(after, limit)
        pool_number = None if pool is None else packed_number(self.names, pool)
        backend_number = None if backend is None else packed_number(self.names, backend)
        found = [
            (SessionKey(key), pin)
            for key, value in page
            if belongs_to(value, pool_number, backend_number)
            and (pin := self._unpack(value)) is not None
        ]
        return found, last_key

    def _page(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return the next `limit` packed records in order, including those only in memory.

        Returns:
            The records, and the key to continue after; None at the end.
        """
        stored, last_key = self._committed_page(after, limit)
        if self._uncommitted or self.quota.counts:
            merged = dict(stored)
            in_memory = (
                self._uncommitted.between(after or b"", last_key),
                self.quota.between(after, last_key),
            )
            for key, pin in chain.from_iterable(islice(pins, limit) for pins in in_memory):
                with contextlib.suppress(StoreError):  # Skip a pin whose names get no numbers.
                    merged[key] = pack(pin, self.names)
            stored = sorted(merged.items())[:limit]
        return stored, _continue_after(stored, limit)

    def _committed_page(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return a page like `_page`, but only of committed records: from LMDB and the journal."""
        found: list[StoredRecord] = []
        # Removals in the journal can shorten a page, so several may be needed to reach `limit`.
        while len(found) < limit:
            stored, last_key = self._lmdb_page(after, limit, self._tables)
            if rows := self._batch.between(after, last_key, limit):
                if len(rows) == limit:  # The batch may have more, so the page has to end here.
                    last_key = SessionKey(next(reversed(rows)))
                    stored = [row for row in stored if row[0] <= last_key]
                merged = (dict(stored) | rows).items()
                stored = sorted([(key, value) for key, value in merged if value is not None])
            found += stored[: limit - len(found)]
            if (after := last_key) is None:
                break
        return found, _continue_after(found, limit)

    def _lmdb_page(
        self, after: SessionKey | None, limit: int, table_set: tables.TableSet
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return a page like `_page`, but only of the records that `table_set` has in LMDB."""
        cursor = self.environment.read_transaction().cursor(table_set.pins)
        has_record = cursor.set_range(after or b"")
        if has_record and cursor.key() == after:
            has_record = cursor.next()
        stored = list(islice(cursor.iternext(), limit)) if has_record else []
        return stored, _continue_after(stored, limit)

    def __len__(self) -> int:
        """The number of live pins, without tombstones and pins that the sweep has found expired."""
        return len(self._tables.counts) + self.quota.counts.total()

    def counts(self) -> dict[BackendId, int]:
        """Return the number of live pins of each backend."""
        return dict(Counter(self._tables.counts.all()) + self.quota.counts)

    def count_at(self, backend: BackendId) -> int:
        """Return the number of live pins of one backend."""
        return self._tables.counts.of(backend) + self.quota.counts[backend]

    @property
    def uncommitted_count(self) -> int:
        """The number of records that wait for a commit."""
        return len(self._uncommitted)

    # Writing -----------------------------------------------------------------------------

    def put(self, key: SessionKey, pin: Pin) -> None:
        """Store `pin` as the record of `key`. Reads see it at once; `commit` makes it durable."""
        # `old_pin` is the key's present record, unless that is in memory beyond the disk quota.
        # `counted_pin` is the same, but None if the record is flagged as expired.
        old_pin = counted_pin = self._cache.get(key) or self._uncommitted.get(key)
        if (
            old_pin is None
            and key not in self._absent_keys
            and (value := self._committed_value(key)) is not None
        ):
            old_pin = self._unpack(value)
            counted_pin = None if old_pin is None or is_flagged_expired(value) else old_pin
        self._absent_keys.discard(key)

        if old_pin is not None:
            self.buckets.replace(key, old_pin, pin)
        elif not self._admit_to_disk(key, pin):
            return  # The pin stays in `quota`, which counts it.
        if (
            counted_pin is None
            or counted_pin.backend != pin.backend
            or counted_pin.pool != pin.pool
        ):
            if counted_pin is not None:
                self._tables.counts.change(counted_pin, -1)
            self._tables.counts.change(pin, 1)
        self._uncommitted.put(key, pin)
        self._cache.put(key, pin)

        # A tombstone has no backend, and a provisional pin no rank (level of agreement). The sweep
        # has to see both before they expire.
        if not (pin.backend and pin.rank):
            self._next_sweep_at = 0.0
        elif pin.expires_at < self._next_sweep_at:
            self._next_sweep_at = pin.expires_at

    def _admit_to_disk(self, key: SessionKey, pin: Pin) -> bool:
        """Decide whether the pin of a key that has no record on disk may get one.

        Returns:
            True if the caller is to write the pin. False if it is beyond the disk quota; it is
            then in `quota`. Either way the checksums include it.
        """
        quota = self.quota
        old_pin = None
        if quota.counts and quota.get(key) is not None:
            old_pin = quota.pop(key)
            # The bucket's checksum on disk did not include that pin, so it has to be saved again.
            self.buckets.unsaved_buckets.add(bucket_of(key))
        self.buckets.replace(key, old_pin, pin)

        # A tombstone, or a move to another backend, is written even beyond the quota. Workers have
        # to see those, or they would follow older cookies.
        if (
            quota.fits_on_disk(pin)
            or not pin.backend
            or (old_pin and old_pin.backend != pin.backend)
        ):
            quota.records += 1
            return True

        evicted_key = quota.add(key, pin)
        if evicted_key is not None:  # The memory for such pins is full, too.
            # `quota.waiting` has the pins that wait for disk space. The others, in `quota.trial`,
            # are short-lived pins of possibly made-up keys, and do not count as lost.
            if evicted_key in quota.waiting:
                self.dropped_pins += 1
            # `toggle` is an XOR, which here takes the evicted pin out of the checksums.
            self.buckets.toggle(evicted_key, quota.pop(evicted_key))
        return False

    def update_quota(self, now: float, available_bytes: int) -> None:
        """Set the disk quota from the free space, and examine some of the pins beyond it.

        Those that have long expired are dropped, and those that fit on the disk now are written.
        """
        quota = self.quota
        quota.now = now
        quota.records_max = records_max(available_bytes)
        self._batch_pins_max = batch_size(len(self), quota.records_max)
        if not self._batch.generation:
            self._count_records()
        for key, pin in quota.next_sweep_batch():
            if quota.is_past_grace(key, pin):
                self.buckets.toggle(key, quota.pop(key))
            elif quota.fits_on_disk(pin):
                self.put(key, pin)

    def _count_records(self) -> None:
        """Estimate `quota.records`; a key that is in several stages is counted in each of them."""
        on_disk = self.environment.read_transaction().stat(self._tables.pins)["entries"]
        self.quota.records = on_disk + len(self._batch.pins) + len(self._uncommitted)

    def _write_pins_beyond_quota(self) -> None:
        """Write the newest pins that are beyond the disk quota, exceeding it by up to half."""
        quota = self.quota
        normal_limit = quota.records_max
        newest_first = chain(reversed(quota.waiting.items()), reversed(quota.trial.items()))
        to_write = list(newest_first)[: max(0, normal_limit + normal_limit // 2 - quota.records)]
        quota.records_max = sys.maxsize  # So `put` admits them all to the disk.
        for key, pin in to_write:
            self.put(key, pin)
        quota.records_max = normal_limit
        self.commit()

    def commit(self) -> None:
        """Make every `put` so far durable. Never raises; see `degraded`."""
        is_saved = self._tables.counts.is_saved and not self.names.has_freed_numbers
        if self._uncommitted or not is_saved or self._must_drop_replaced:
            self._save_contact_at = -math.inf  # The next `note_contact` is saved at once.
            self._commit()

    @fatal("the commits of the stores")
    def _commit(self, *, to_tables: bool = False, ends_journal: bool = False) -> None:
        """Commit even if no pin has changed. After a failure, try only every `RETRY_S`.

        Args:
            to_tables: write directly to LMDB, together with the whole batch, not to the journal.
            ends_journal: do the same, and stop using the journal.
        """
        if self.degraded is not None and time.monotonic() < self._retry_at:
            self._limit_uncommitted()
            return

        try:
            rows = self._pack_uncommitted()
            if to_tables or ends_journal or self._must_drop_replaced:
                self._checkpoint_now(rows, ends_journal=ends_journal)
            else:
                self._commit_rows(rows)
        except StoreError as error:
            self._degrade(str(error))
            return

        self._uncommitted.clear()
        if self.degraded is not None:
            self._recover()
        if not to_tables and self._needs_checkpoint():
            self._rows_since_slice += len(rows)
            self._continue_checkpoint()

    def _commit_rows(self, rows: PinRows) -> None:
        """Commit `rows` to the journal if possible, or else to LMDB; may raise StoreError."""
        if self._append_to_journal(rows):
            return
        self._refuse_if_busy()
        if self._batch.generation:
            self._checkpoint_now(rows)
        else:  # `is_disk_busy` judges the disk by the time that this takes.
            self._writer.run_timed(partial(self._checkpoint_now, rows))

    def _refuse_if_busy(self) -> None:
        """Raise `StoreError` if the disk is too slow to wait for, except during `close`."""
        if self._is_open and self.is_disk_busy():
            raise StoreError(f"the disk of {self.environment.directory} is too slow")

    def is_disk_busy(self) -> bool:
        """Return whether the running flush or the last one has taken more than `BUSY_S_MAX`.

        This may wait up to that long for a running background write. If the last one was slow, it
        starts another, so that a later call finds out whether the disk has recovered.
        """
        is_sync_slow = time.monotonic() > self._syncing_since + BUSY_S_MAX
        if is_sync_slow or not self._writer.finish(BUSY_S_MAX):
            return True
        was_slow = self._writer.last_duration_s > BUSY_S_MAX
        if was_slow:
            # A commit without pins measures the disk again, in the background.
            self._writer.commit(partial(self._put_slice, {}), lambda outcome: None)
        return was_slow

    def _pack_uncommitted(self) -> PinRows:
        """Pack the uncommitted pins; drop those for whose names no number can be freed."""
        names = self.names
        try:
            return {key: pack(pin, names) for key, pin in self._uncommitted.items()}
        except StoreError:  # All numbers of names are taken.
            if not self._is_out_of_name_numbers:
                self._collect_unused_names()

        # Try again pin by pin, so that only those which need a new number are lost.
        rows: PinRows = {}
        for key, pin in list(self._uncommitted.items()):
            try:
                rows[key] = pack(pin, names)
            except StoreError:  # Waiting for a number would stop the sweep that frees one.
                self._is_out_of_name_numbers = True
                self._uncommitted.remove(key)
                self._roll_back(key, pin)
        return rows

    def _collect_unused_names(self) -> None:
        """Free unused name numbers without waiting for the sweep; this reads every record."""
        self._writer.finish()
        if self._incoming is not None:
            self._incoming.write_all()
        self.names.begin_collection()
        for table_set in self._table_sets():
            cursor = self.environment.read_transaction().cursor(table_set.pins)
            self.names.mark(name_numbers_in(cursor.iternext(keys=False)))
        self.names.mark(name_numbers_in(filter(None, self._batch.pins.values())))
        self._free_names()

    @fatal("the commits of the stores")
    def _free_names(self) -> None:
        """Free the numbers of all names that were not marked, and that no count refers to."""
        self.names.mark(self._tables.counts.name_numbers(self.names))
        self.names.end_collection()
        self._is_out_of_name_numbers = False

    def _write_with_names(self, action: Any) -> Any:
        """Run `action` in a write transaction that also saves the names; return its result."""

        def write(transaction: Any) -> Any:
            result = action(transaction)
            if self.names.has_freed_numbers:
                self._tables.drop_empty_counts(transaction)
            self.names.save(transaction, self._names_table, self._meta_table)
            return result

        self._writer.finish()
        result = self.environment.write(write)
        self.names.mark_saved()
        return result

    def _checkpoint_now(self, rows: PinRows, *, ends_journal: bool = False) -> None:
        """Write the whole batch and `rows` to LMDB, and wait for the disk.

        A journal that is in use starts again with a new generation, unless it has failed or
        `ends_journal` is set.
        """
        self._writer.finish()
        batch = self._batch
        journal = self._journal
        generation = b""  # The next generation; without one, the journal ends.
        if batch.generation and journal is not None and journal.is_writable and not ends_journal:
            generation = new_generation(journal_file_of(batch.generation))

        def write(transaction: Any) -> None:
            self._put_batch(transaction, rows, generation)
            if self._must_drop_replaced and self._replaced_tables is not None:
                tables.drop_replaced(
                    self.environment.lmdb, transaction, self._meta_table, self._replaced_tables
                )

        # Write a large batch in slices first. Each costs two flushes, so they are large, unless a
        # write fails: a nearly full disk has space only for small ones.
        slice_size = max(8 * SLICE_PINS, len(batch.pins) // 8)
        while len(batch.pins) > SLICE_PINS:
            slice_rows = batch.between(None, None, slice_size)
            # Workers already have these rows from the journal. So `on_write` is not called: it
            # would also announce moved pins that are not committed yet.
            try:
                self.environment.write(partial(self._put_slice, slice_rows), is_reported=False)
            except StoreError:
                if slice_size == SLICE_PINS:
                    raise
                slice_size = SLICE_PINS
            else:
                batch.drop_checkpointed(slice_rows)
        self._write_with_names(write)

        self._tables.mark_saved(self.buckets)
        self._unsaved_metadata.clear()
        if batch.generation:
            self._batch = PinBatch(generation)
            self._is_spare_file_ready = False
            if journal is not None:
                if journal.has_failed:
                    self._journal_allowed_at = time.monotonic() + JOURNAL_RETRY_S
                journal.begin_generation(generation)
        if self._must_drop_replaced:
            self._replaced_tables = None
            self._must_drop_replaced = False

    def _put_slice(self, rows: PinRows, transaction: Any) -> None:
        """Write some rows of the batch to LMDB, with its names and the journal's entry count."""
        batch = self._batch
        transaction.cursor(self._names_table).putmulti(batch.names.items())
        tables.save_journal_position(
            transaction, self._meta_table, batch.generation, batch.entry_count
        )
        self._tables.put(transaction, rows)

    def _put_batch(self, transaction: Any, rows: PinRows, generation: bytes) -> None:
        """Write the batch and `rows` with counts, checksums, metadata and the next generation."""
        batch = self._batch
        if batch.generation:
            transaction.cursor(self._names_table).putmulti(batch.names.items())
            self._tables.put_journaled_counts(transaction, batch.counts)
            tables.save_journal_position(transaction, self._meta_table, generation)
        if metadata := batch.metadata | self._unsaved_metadata:
            transaction.cursor(self._meta_table).putmulti(metadata.items())
        self._tables.save(transaction, self.names, self.buckets, without=self.quota.checksums)
        self._tables.put(transaction, batch.pins | rows)

    def _degrade(self, reason: str) -> None:
        """Continue from memory after a failed write, and try again after `RETRY_S`."""
        if self.degraded is None:
            _log.error(
                "cannot write the stick table to disk: new pins are lost if this node stops",
                why=reason,
            )
        self.degraded = reason
        self.quota.is_disk_failing = True
        self.on_degraded(True)
        self._retry_at = time.monotonic() + RETRY_S
        self._limit_uncommitted()

    def _recover(self) -> None:
        """Leave the degraded state if all pins are written, and notify the workers."""
        if self.degraded is not None and not self._uncommitted:
            log_event = _log.warning if self.dropped_pins else _log.info
            log_event(
                "writing the stick table to disk works again; `forgotten` counts the pins lost",
                forgotten=self.dropped_pins,
            )
            self.degraded = None
            self.quota.is_disk_failing = False
            self.on_degraded(False)
            self.environment.on_write(True)

    def _limit_uncommitted(self) -> None:
        """Drop the oldest uncommitted pins if there are more than `UNCOMMITTED_PINS_MAX`."""
        excess = len(self._uncommitted) - UNCOMMITTED_PINS_MAX
        for key, pin in self._uncommitted.forget_oldest(excess):
            self._roll_back(key, pin)

    def _roll_back(self, key: SessionKey, pin: Pin) -> None:
        """Go back from `pin`, which was never written, to the record on disk if there is one."""
        self._cache.drop(key)
        self._tables.counts.change(pin, -1)
        self.dropped_pins += 1
        stored = self.get(key)
        self.buckets.replace(key, pin, stored)
        if (
            stored is not None
            and (value := self._committed_value(key))
            and not is_flagged_expired(value)
        ):
            self._tables.counts.change(stored, 1)

    # The journal -------------------------------------------------------------------------

    @property
    def _journal(self) -> Journal | None:
        """The journal file of the present generation; None if it could not be opened."""
        return self._journals.get(journal_file_of(self._batch.generation))

    def allow_journal(self) -> None:
        """Start to use a journal.

        Releases up to 0.4.1 cannot open a store with a journal, so call this only once none of them
        may have to reopen it.
        """
        if self._journal is None:
            _log.warning("cannot open the journal of pins: each pin will write more to the disk")
        else:
            self._batch_pins_max = batch_size(len(self), self.quota.records_max)
            is_first_call = self._journal_allowed_at == math.inf
            self._journal_allowed_at = -math.inf
            if is_first_call and self.wants_journal and self.prepare_journal():
                self.begin_journal()

    @property
    def wants_journal(self) -> bool:
        """Whether no journal is in use, and it is time to prepare and begin one."""
        is_running_or_degraded = self._batch.generation or self.degraded
        return not is_running_or_degraded and time.monotonic() >= self._journal_allowed_at

    def prepare_journal(self) -> bool:
        """Prepare the file for `begin_journal`, waiting for the disk; return False on failure."""
        assert not self._batch.generation
        if self._prepare_journal_file(JOURNAL_FILE):
            return True
        self._journal_allowed_at = time.monotonic() + JOURNAL_RETRY_S
        return False

    def _prepare_journal_file(self, name: str) -> bool:
        """Size the journal file `name` for one batch; return whether that has succeeded."""
        with self._sync_lock:
            journal = self._journals.get(name)
            return journal is not None and journal.resize(
                self._batch_pins_max * JOURNAL_BYTES_PER_PIN
            )

    @fatal("the commits of the stores")
    def begin_journal(self) -> None:
        """Write commits to the file that `prepare_journal` has made ready. Never raises."""
        self.commit()
        if self._journal is None or not self.wants_journal:
            return
        generation = new_generation()
        try:
            self._write_with_names(
                lambda transaction: tables.save_journal_position(
                    transaction, self._meta_table, generation
                )
            )
        except StoreError as error:
            self._journal_allowed_at = time.monotonic() + JOURNAL_RETRY_S
            self._degrade(str(error))
            return
        self._count_records()
        self._batch = PinBatch(generation)
        self._journal.begin_generation(generation)

    def _append_to_journal(self, rows: PinRows) -> bool:
        """Append `rows` and the changed names, counts, checksums and metadata to the journal.

        Returns:
            False if the journal cannot take this commit, or writing it has failed.
        """
        names = self.names
        counts = self._tables.counts
        buckets = self.buckets
        journal = self._journal
        next_batch = self._next_batch
        # Freed name numbers can only be saved in LMDB.
        if (
            not self._batch.generation
            or journal is None
            or names.has_freed_numbers
            or self.degraded
        ):
            return False

        # The saved checksums leave out the pins that are only in memory; XOR removes their share.
        in_memory = self.quota.checksums
        checksums = {
            bucket: buckets.checksum_of(bucket) ^ in_memory.get(bucket, 0)
            for bucket in buckets.unsaved_buckets
        }
        all_rows = rows, names.unsaved_rows(), counts.unsaved_rows(names), self._unsaved_metadata
        if not self._batch.append(journal, all_rows, checksums):
            return False
        if next_batch is not None:  # During a switch, each commit goes to both files.
            next_journal = self._journals[journal_file_of(next_batch.generation)]
            if not next_batch.append(next_journal, all_rows, checksums):
                return False

        names.mark_saved()
        counts.mark_saved()
        buckets.unsaved_buckets.clear()
        self._unsaved_metadata.clear()
        # This tells the workers that there is a new commit to read.
        self.environment.on_write(True)
        return True

    def _needs_checkpoint(self) -> bool:
        """Return whether a checkpoint, which writes the batch to LMDB, is under way or due."""
        batch = self._batch
        journal = self._journal
        return bool(batch.generation) and (
            batch.checkpointed_upto is not None  # The checkpoint has begun.
            or self._next_batch is not None  # Its last slice is being committed.
            or len(batch.pins) >= self._batch_pins_max
            or journal is not self._journals.get(JOURNAL_FILE)  # The bridge file is due at once.
            or journal is None
            or journal.fill_ratio > FILL_RATIO_MAX
            or journal.has_failed
        )

    def checkpoint_next_slice(self, limit: int = 0) -> bool:
        """Start to write the next slice of the batch to LMDB, in the background.

        Args:
            limit: the number of rows in the slice; 0 chooses it automatically.

        Returns:
            True if this should be called again. False if less than a slice is left, or the store
            is degraded.
        """
        if not self._writer.finish(0):
            return True  # The writer is still busy with its previous job.
        batch = self._batch
        # Slices grow with the rate of new pins, so that the checkpoint keeps ahead of them.
        limit = limit or min(SLICE_PINS + 8 * self._rows_since_slice, 16 * SLICE_PINS)
        rows = batch.between(batch.checkpointed_upto, None, limit)
        # The last slice, which is shorter, is left to `_switch_journal`.
        if len(rows) < limit or self.degraded:
            return False

        def on_committed(outcome: bool | StoreError) -> None:
            if self._check_outcome(outcome):
                batch.drop_checkpointed(rows)

        self._rows_since_slice = 0
        self._writer.commit(partial(self._put_slice, rows), on_committed)
        return True

    def _check_outcome(self, outcome: bool | StoreError) -> bool:
        """Return whether a background commit has succeeded; degrade the store if it has failed."""
        if isinstance(outcome, StoreError):
            self._degrade(str(outcome))
        return outcome is True

    @fatal("the commits of the stores")
    def _continue_checkpoint(self) -> None:
        """Start the next step of a checkpoint that is due, unless a step is still running.

        The steps are: write the full slices, prepare the other journal file, and switch to that
        file. All pins have to be committed before this is called.
        """
        if not self._writer.finish(0) or not self._needs_checkpoint() or self.degraded:
            return
        journal = self._journal
        if journal is None or not journal.is_writable:
            self._commit()  # The journal cannot take this commit, so LMDB gets the whole batch.
            return
        spare_file = (
            BRIDGE_FILE if journal_file_of(self._batch.generation) == JOURNAL_FILE else JOURNAL_FILE
        )

        def on_prepared(is_ready: bool) -> None:
            self._is_spare_file_ready = is_ready
            journal.has_failed |= not is_ready  # The next commit then goes directly to LMDB.

        if self.checkpoint_next_slice():
            return
        if self._is_spare_file_ready:
            self._switch_journal(spare_file)
        else:
            self._writer.run(partial(self._prepare_journal_file, spare_file), on_prepared)

    def _switch_journal(self, spare_file: str) -> None:
        """Commit the last slice in the background, and begin a generation in `spare_file`."""
        next_batch = self._next_batch = PinBatch(new_generation(spare_file))
        self._journals[spare_file].begin_generation(next_batch.generation)
        self._is_spare_file_ready = False
        self._rows_since_slice = 0

        def on_committed(outcome: bool | StoreError) -> None:
            if self._check_outcome(outcome):
                self._batch = next_batch
                self._count_records()
            self._next_batch = None

        self._writer.commit(
            lambda transaction: self._put_batch(transaction, {}, next_batch.generation),
            on_committed,
        )

    def _end_journal(self) -> bool:
        """Write the whole journal to LMDB, and stop using it; return False if the disk refuses."""
        if self._batch.generation:
            self._commit(ends_journal=True)
        return not self._batch.generation

    @property
    def needs_sync(self) -> bool:
        """Whether there may be commits that `sync` has not flushed."""
        return self.environment.needs_sync or bool(self._unflushed_batches())

    def _unflushed_batches(self) -> list[PinBatch]:
        """Return the batches that have journal entries which are not flushed yet."""
        return [
            batch
            for batch in (self._next_batch, self._batch)
            if batch is not None and batch.flushed_count < batch.entry_count
        ]

    def sync(self) -> None:
        """Make every commit so far survive a power cut; call it in a thread.

        Raises:
            StoreError: the disk fails.
        """
        with self._sync_lock:
            self._syncing_since = time.monotonic()
            try:
                for batch in self._unflushed_batches():
                    # Read the count first: entries that are appended during the flush may not be
                    # covered.
                    entry_count = batch.entry_count
                    self._journals[journal_file_of(batch.generation)].flush()
                    batch.flushed_count = entry_count
                if self.environment.needs_sync:
                    self.environment.sync()
            finally:
                self._syncing_since = math.inf

    # Copying the table between nodes -----------------------------------------------------

    def pack_run(self, after: SessionKey | None) -> PackedRun:
        """Return the next run (batch) of records after the key `after`, packed for a peer."""
        page, last_key = self._page(after, RUN_PINS_MAX)
        return make_run(page, is_end=last_key is None)

    def incoming(self) -> "IncomingTable":
        """Begin to receive a copy of a peer's table, which is stored next to the one in use.

        Raises:
            StoreError: the disk is full or fails.
        """
        if self._replaced_tables is not None:
            raise StoreError("the table that the previous copy has replaced is still on the disk")
        self._refuse_if_busy()
        self._incoming = None  # An earlier copy is dropped, even if the next line raises.
        self._incoming = IncomingTable(self)
        return self._incoming

    def _activate_copy(self, copy: tables.TableSet, checksums: Sequence[int]) -> None:
        """Make a complete copy the table in use, and keep the old table as `_replaced_tables`."""
        self._commit(to_tables=True)
        if self._uncommitted or self.quota.counts or self.degraded:
            raise StoreError("pins that are only in memory cannot be replaced")

        def activate(transaction: Any) -> None:
            tables.activate(transaction, self._meta_table, copy)
            tables.save_journal_position(transaction, self._meta_table, self._batch.generation)
            copy.save(transaction, self.names, Buckets(checksums), without={})

        self._write_with_names(activate)
        self.buckets.reset(checksums)
        self._replaced_tables = self._tables
        self._tables = copy
        self._incoming = None
        self._count_records()
        self._next_sweep_at = 0.0
        self._tables.mark_saved(self.buckets)
        self._cache = RecentCache(CACHED_PINS_MAX)
        self._absent_keys = set()
        self._sweep_cursor = None

    @property
    def has_replaced(self) -> bool:
        """Whether the old table that a peer's copy has replaced is still on the disk."""
        return self._replaced_tables is not None

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        """Examine the next `limit` records of the old table that a peer's copy has replaced.

        Returns:
            Those records that may add something to the copy, and the key to continue after, which
            is None at the end.
        """
        assert self._replaced_tables is not None
        stored, last_key = self._lmdb_page(after, limit, self._replaced_tables)
        found = [
            (SessionKey(key), pin)
            for key, value in stored
            if not is_redundant_with(value, self._committed_value(SessionKey(key)))
            and (pin := self._unpack(value)) is not None
        ]
        return found, last_key

    def drop_replaced(self) -> None:
        """Drop the old table that a peer's copy has replaced, because all of it was merged."""
        self._must_drop_replaced = self._replaced_tables is not None
        self.commit()

    # Sweeping ----------------------------------------------------------------------------

    def needs_sweep(self, now: float) -> bool:
        """Return whether `sweep` may have anything to do."""
        has_pending_writes = bool(self._uncommitted or self._must_drop_replaced or self.degraded)
        has_pending_writes = has_pending_writes or self._needs_checkpoint()
        return now >= self._next_sweep_at or self._sweep_cursor is not None or has_pending_writes

    def sweep(self, now: float, limit: int = SWEEP_PINS_MAX) -> int:
        """Examine the next `limit` records; return how many were removed or flagged as expired.

        This also advances a checkpoint, and retries failed writes.

        Nothing is swept until a replaced table has been merged into the peer's copy. If that peer's
        clock is fast, the copy has only expired pins, and the merge would take the swept ones for
        deleted.
        """
        self.commit()
        if self.degraded is None:
            self._continue_checkpoint()
        elif self._batch.generation:
            self._commit()
        if self.degraded is not None or self.has_replaced:
            return 0

        stored, last_key = self._committed_page(self._sweep_cursor, limit)
        if self._sweep_cursor is None:  # A round begins.
            self._next_sweep_at = math.inf
            self.names.begin_collection()
        if self.names.unmarked_count:
            self.names.mark(name_numbers_in(value for _, value in stored))
        result = find_expired(stored, prolongs=self._try_prolong_tombstone, now=now)
        self._next_sweep_at = min(self._next_sweep_at, result.next_sweep_at)
        self._sweep_cursor = last_key if result.stopped_after is None else result.stopped_after

        # Unmarked names can be freed only after a full round, and if no other table uses names.
        if self._sweep_cursor is None and self._table_sets() == [self._tables]:
            has_enough_unused = self.names.unmarked_count >= (
                1 if self._is_out_of_name_numbers else UNUSED_NAMES_MAX
            )
            should_free_names = has_enough_unused and not self.is_disk_busy()
            if should_free_names:
                # Write the batch first: old records in LMDB that it replaces may use those names.
                self._commit(to_tables=True)
            if not self._batch.generation or (should_free_names and not self.degraded):
                self._free_names()

        for key in result.provisional:
            self.on_provisional(key)
        # Checksums and pins have to be committed together, so commit what the callbacks have put,
        # such as prolonged tombstones, before the removals.
        self.commit()
        if result and self.degraded is None:
            self._commit_expired(result)
        return len(result)

    def _try_prolong_tombstone(self, key: SessionKey) -> bool:
        """Return whether `on_expiring_tombstone` has prolonged the tombstone of `key`."""
        pin = self.get(key)
        return pin is not None and pin.is_tombstone and self.on_expiring_tombstone(key, pin)

    @fatal("the commits of the stores")
    def _commit_expired(self, expired: SweepResult) -> None:
        """Commit a sweep's removals and expired flags; restore counts and checksums on failure."""
        rows: PinRows = dict.fromkeys(expired.removed)
        rows.update(expired.newly_flagged)
        removed_pins = [(key, self._unpack(value)) for key, value in expired.removed.items()]
        no_longer_counted = [
            pin for value in expired.no_longer_counted if (pin := self._unpack(value)) is not None
        ]

        def update_counts_and_checksums(by: int) -> None:
            for pin in no_longer_counted:
                self._tables.counts.change(pin, by)
            for key, removed in removed_pins:
                self.buckets.toggle(key, removed)  # This is an XOR, so a second call undoes it.

        update_counts_and_checksums(-1)
        try:
            self._commit_rows(rows)
        except StoreError as error:
            update_counts_and_checksums(1)
            self._degrade(str(error))
            return
        self.quota.records -= len(expired.removed)
        for key in (*expired.removed, *(key for key, _ in expired.newly_flagged)):
            self._cache.drop(key)

    # Closing -----------------------------------------------------------------------------

    def close(self) -> None:
        """Commit and close; closing twice does no harm."""
        if self._is_open:
            self._is_open = False
            self._writer.finish()
            self._retry_at = 0.0  # A degraded store makes a last attempt to write.
            if self._batch.generation or self._unsaved_metadata:
                self._commit(ends_journal=True)
            self.commit()
            self._write_pins_beyond_quota()
            with contextlib.suppress(StoreError):
                self.sync()
                # If the batch has not reached LMDB, the next start needs the journal.
                for journal in () if self._batch.generation else self._journals.values():
                    journal.clear()
            for journal in self._journals.values():
                journal.close()
            self.environment.close()


def _continue_after(page: list[StoredRecord], limit: int) -> SessionKey | None:
    """Return the last key of a full page; None for a shorter one, which ends the table."""
    return SessionKey(page[-1][0]) if len(page) == limit else None


class IncomingTable:
    """A copy of a peer's table that is being received.

    `add` each of its runs (batches of records), and then `activate` or `abandon` the copy.
    """

    tables: tables.TableSet
    """The table set to which the copy is written."""

    def __init__(self, store: LmdbPins) -> None:
        """Begin a copy in `store`, and drop the remains of an earlier one.

        Raises:
            StoreError: the disk is full or fails.
        """
        self._store = store
        # The translator converts a peer's records to this node's name numbers and clock, and
        # collects their counts and checksums.
        self._translator = RunTranslator(store.names)
        self._uncommitted: list[StoredRecord] = []
        """The received records that are not committed yet."""
        self._record_count = 0
        self._last_key = b""
        self._failure: StoreError | None = None

        def create(transaction: Any) -> None:
            self.tables = tables.create_inactive(store.environment.lmdb, transaction, store._tables)

        def on_committed(outcome: bool | StoreError) -> None:
            if outcome is not True:
                # False means that LMDB's memory map was full.
                self._failure = outcome or StoreError("the store had to grow first")

        store._writer.commit(create, on_committed)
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
        if len(self._uncommitted) >= UNCOMMITTED_PINS_MAX:
            self._store._refuse_if_busy()
        self._start_commit(timeout_s=0)

    def _start_commit(self, *, timeout_s: float | None) -> None:
        """Start to commit the waiting records, unless the previous commit is still running.

        `timeout_s` is how long to wait for that commit: 0 for not at all, None for no limit.
        """
        writer = self._store._writer

        def append(transaction: Any) -> None:
            transaction.cursor(self.tables.pins).putmulti(self._uncommitted, append=True)

        def on_committed(count: int, outcome: bool | StoreError) -> None:
            if isinstance(outcome, StoreError):
                self._failure = outcome
            elif outcome:  # After False, the records stay, and are written again.
                del self._uncommitted[:count]

        if writer.finish(timeout_s) and self._uncommitted and self._failure is None:
            writer.commit(append, partial(on_committed, len(self._uncommitted)))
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
        self._store._refuse_if_busy()
        self.write_all()
        self.tables.counts.add_by_name_numbers(self._translator.counts, self._store.names)
        self._store._activate_copy(self.tables, self._translator.checksums)

    def abandon(self) -> None:
        """Drop the copy; if the disk fails or is busy, the next copy or start does it."""
        store = self._store
        store._incoming = None

        def on_committed(outcome: bool | StoreError) -> None:
            if isinstance(outcome, StoreError):
                _log.warning(
                    "cannot remove an unfinished copy of a peer's table from the disk",
                    reason=str(outcome),
                )

        if store._writer.finish(BUSY_S_MAX):
            drop = partial(tables.drop, store.environment.lmdb, number=self.tables.number)
            store._writer.commit(drop, on_committed)
