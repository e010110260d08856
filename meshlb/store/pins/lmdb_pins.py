"""Stores this node's stick table in LMDB, so that it survives a restart and workers can read it.

A tombstone is the record of a key that was unpinned. Every record is stored as it is given;
`meshlb.core.pins` decides which of two pins wins. A commit also saves the number of live pins of
each backend, and a checksum for each bucket (range of keys), by which nodes compare their tables.
Records refer to their pool, backend and node by name numbers (`NameNumbers`). `now` is always table
time, the clock by which pins expire.

A read sees every `put` at once. `commit` makes the puts survive the end of the process (see
`environment`). It is called once for each batch of events, before any message about them is sent. A
pin passes three stages, and a read searches them in this order, after a cache (`_cache`):

    after `put`           it is only in memory, in `_uncommitted`
    after `commit`        it is in the write-ahead journal (`pin_journal`), and in its batch
    after a checkpoint    it is in LMDB (`checkpoints`, `database`)

A pin that was made without a claim is `unlogged` before all that, for up to a second; see
`unlogged_frames`.

Whatever the journal cannot take goes directly to LMDB while the caller waits: a commit after a
failed write or with freed name numbers, the end of a peer's copy, `close`, and all commits before
`allow_journal`.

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
import sys
import threading
import time
from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, Protocol

import structlog

from meshlb.bounded import RecentCache, cache_key
from meshlb.core.pins.digest import bucket_of
from meshlb.core.pins.pin import MS_PER_S, Pin
from meshlb.core.pins.quota import PinQuota, records_max
from meshlb.errors import StoreError, WireError
from meshlb.hooks import LateBound, Notification
from meshlb.model import BackendId, BackendName, PoolName, SessionKey
from meshlb.net.containment import fatal
from meshlb.store.background import BackgroundWriter
from meshlb.store.environment import INITIAL_MAP_BYTES, Environment
from meshlb.store.integrity import Owner
from meshlb.store.journal import JOURNAL_FILE, new_generation
from meshlb.store.pins import clock_steps, tables
from meshlb.store.pins.bulk import (
    PackedRun,
    StoredRecord,
    make_run,
    stored_hashes,
)
from meshlb.store.pins.checkpoints import Checkpointer
from meshlb.store.pins.database import PinDatabase, continue_after
from meshlb.store.pins.expiry import SWEEP_PINS_MAX, SweepResult, SweepRounds
from meshlb.store.pins.incoming_table import IncomingTable
from meshlb.store.pins.long_version_pins import rewritten_version_pins
from meshlb.store.pins.packing import (
    belongs_to,
    count_similar,
    is_flagged_expired,
    is_redundant_with,
    name_numbers_in,
    pack,
    packed_number,
)
from meshlb.store.pins.pin_journal import (
    PinJournal,
    PinRows,
)
from meshlb.store.pins.stored_contact import StoredContact
from meshlb.store.pins.unlogged_frames import pins_in
from meshlb.wire.limits import RUN_PINS_MAX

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

BUSY_S_MAX = 1.0
"""The flush time above which the disk is too slow to wait for. Pins that the journal cannot take
then stay in memory, as on a full disk."""

UNUSED_NAMES_MAX: Final = 1_024
"""How many unused names justify an early checkpoint, which is needed to free their numbers."""

_log = structlog.get_logger(__name__)


class TombstoneKeeper(Protocol):
    """Keeps tombstones while a member is away, which could bring the old pins back."""

    def prolong_tombstone(self, key: SessionKey, tombstone: Pin) -> bool:
        """Extend a tombstone that expires soon, if needed; return whether it was extended."""


class LmdbPins:
    """The stick table, which implements `core.pins.replica.PinStore`.

    It keeps the pins that are in memory, and decides when and by which way they are committed.

    Attributes:
        degraded: why pins cannot be written at present; None while writing works.
        dropped_pins: the number of pins dropped from memory because they could not be written.
        tombstone_keeper: the cluster; it has to be bound before a sweep.
        on_provisional: called with the key of each live pin that a sweep finds to be provisional,
            that is, not yet agreed on by the cluster.
        unlogged: the pins that `get` returns, but that are in no checksum or scan until a `put`.
        names: the numbers that stand for names in records.
        quota: the limit of records on disk, and the pins beyond it, which stay in memory.
        buckets: the checksums of the table's key ranges.
        contact: when this node was last in the majority.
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
        self.on_degraded: Notification[bool] = Notification()
        """Called with True when a write has failed, and with False when writing works again."""
        self.dropped_pins = 0
        self.tombstone_keeper: LateBound[TombstoneKeeper] = LateBound()
        self.on_provisional: Notification[SessionKey] = Notification()
        self.quota = PinQuota()
        self.environment = Environment(
            data_dir, owner=owner, map_bytes=map_bytes, is_durable=is_durable
        )
        self.unlogged: dict[SessionKey, Pin] = {}
        self._uncommitted = UncommittedPins()
        self._cache: RecentCache[SessionKey, Pin] = RecentCache(CACHED_PINS_MAX)
        self._absent_keys: set[SessionKey] = set()
        """Keys that are known to have no record, because a new key is looked up a dozen times."""
        self._is_out_of_name_numbers = False
        """Whether a pin was dropped for lack of a name number since numbers were last freed."""
        self._incoming: IncomingTable | None = None
        """The copy of a peer's table that is being received, if any."""
        self._retry_at = 0.0  # The monotonic time at which a degraded store tries to write again.
        self._is_open = True
        self._syncing_since = math.inf  # The monotonic time at which a running `sync` began.
        self._sync_lock = threading.Lock()
        self._writer = BackgroundWriter(self.environment)
        self._database = PinDatabase(self.environment, self._writer, self.quota)
        self._open()

    def _open(self) -> None:
        """Load the store, and write whatever a crash has left in the journal to LMDB."""
        environment = self.environment
        database = self._database
        try:
            batch, entries_needed = environment.write(database.load)
        except StoreError:
            environment.close()
            raise
        environment.on_reopened.subscribe(self._reopen_tables)
        self.names = database.names
        self.buckets = database.buckets
        self.contact = StoredContact(database, self)
        self._sweep = SweepRounds(self.names, prolongs=self._try_prolong_tombstone)
        self._journal = PinJournal(
            environment.directory, batch, self.quota.records_max, self._sync_lock
        )
        self._checkpointer = Checkpointer(
            environment,
            database,
            self._journal,
            self._writer,
            on_failed=self._degrade,
            on_switched=self._count_records,
        )

        # After a power cut, the journal may lack entries whose pins a checkpoint has already
        # written to LMDB. The counts and checksums in the journal then do not match the pins.
        if batch.entry_count < entries_needed:
            batch.entry_count = entries_needed
            database.recount(batch)
        batch.flushed_count = batch.entry_count
        self._count_records()
        self._restore_unlogged(batch.frames)
        self._end_journal()
        self.commit()
        for page in rewritten_version_pins(self.names, partial(self.search, None)):
            for key, pin in page:
                self.put(key, pin)
            self.commit()

    def _restore_unlogged(self, frames: Sequence[bytes]) -> None:
        """Put the pins that a crash has kept from becoming records. They are provisional."""
        try:
            for key, pin in pins_in(frames):
                if self.get(key) is None:
                    self.put(key, pin)
        except WireError:
            _log.error("ignored damaged pins of the last second before a crash")

    def _reopen_tables(self) -> None:
        self._database.reopen()
        if self._incoming is not None:
            self._incoming.tables.reopen(self.environment.lmdb)

    def shift_to_wall_clock(self, wall_s: float) -> None:
        """Shift the times of all pins to a table time that starts at `wall_s`.

        Table time starts from the wall clock, and then ignores its jumps. The shift keeps the pins'
        remaining lifetimes if there was such a jump. Call it before any pin is read.
        """
        if not self._end_journal():
            return  # The disk refuses writes, and pins in the journal would not be shifted.
        shift_ms = clock_steps.needed_shift_ms(self._database.metadata, round(wall_s * MS_PER_S))
        try:
            self._database.shift_times(shift_ms)
        except StoreError as error:
            self._degrade(str(error))
            return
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
        return (
            self.unlogged.get(key)
            or self._cache.get(key)
            or self._uncommitted.get(key)
            or self._read(key)
        )

    def _read(self, key: SessionKey) -> Pin | None:
        """Return the committed record of `key`, or else its pin in memory beyond the disk quota."""
        value = self._database.committed_value(self._journal.batch, key)
        if value is None:
            # `quota.counts` is empty unless some pins are beyond the quota.
            if self.quota.counts and (pin := self.quota.get(key)) is not None:
                return pin
            cache_key(self._absent_keys, key, ABSENT_KEYS_MAX)
            return None
        pin = self._database.unpack(value)
        # Pins that are flagged as expired stay out of the cache, because `put` assumes that each
        # cached pin is included in the counts.
        if pin is not None and not is_flagged_expired(value):
            self._cache.put(key, pin)
        return pin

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
            and (pin := self._database.unpack(value)) is not None
        ]
        return found, last_key

    def _page(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[StoredRecord], SessionKey | None]:
        """Return the next `limit` packed records in order, including those only in memory.

        Returns:
            The records, and the key to continue after; None at the end.
        """
        stored, last_key = self._database.committed_page(self._journal.batch, after, limit)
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
        return stored, continue_after(stored, limit)

    def __len__(self) -> int:
        """The number of live pins, without tombstones and pins that the sweep has found expired."""
        return len(self._database.tables.counts) + self.quota.counts.total() + len(self.unlogged)

    def counts(self) -> dict[BackendId, int]:
        """Return the number of live pins of each backend."""
        unlogged = Counter((pin.pool, pin.backend) for pin in self.unlogged.values())
        return dict(Counter(self._database.tables.counts.all()) + self.quota.counts + unlogged)

    def count_at(self, backend: BackendId) -> int:
        """Return the number of live pins of one backend, without the unlogged ones."""
        return self._database.tables.counts.of(backend) + self.quota.counts[backend]

    @property
    def uncommitted_count(self) -> int:
        """The number of records that wait for a commit."""
        return len(self._uncommitted)

    # Writing -----------------------------------------------------------------------------

    def add_unlogged(self, pins: Mapping[SessionKey, Pin], frame: bytes) -> bool:
        """Add unlogged pins of keys without a record, and write `frame`, which has them.

        Return False, and add nothing, if the journal cannot take them or disk space is short.
        """
        if self.degraded or self.quota.is_half_full or not self._journal.append_frame(frame):
            return False
        self._database.unlogged_frames.frames.append((frame, tuple(pins)))
        self.unlogged |= pins
        self._absent_keys.difference_update(pins)
        # Otherwise the next commit tells the workers, which must not hear of a move before that.
        if not self._uncommitted:
            self.environment.on_write.notify(True)
        return True

    def borrow(self, key: SessionKey, pin: Pin) -> None:
        """Add a peer's unlogged pin, of a key without a record, in memory only."""
        self.unlogged[key] = pin
        self._absent_keys.discard(key)

    def put(self, key: SessionKey, pin: Pin) -> None:
        """Store `pin` as the record of `key`. Reads see it at once; `commit` makes it durable."""
        if self.unlogged and (unlogged := self.unlogged.pop(key, None)) is not None:
            self._absent_keys.add(key)
            if unlogged.backend != pin.backend:
                self.put(key, unlogged)  # Replacing a record ends the decisions that follow it.

        # `old_pin` is the key's present record, unless that is in memory beyond the disk quota.
        # `counted_pin` is the same, but None if the record is flagged as expired.
        old_pin = counted_pin = self._cache.get(key) or self._uncommitted.get(key)
        if (
            old_pin is None
            and key not in self._absent_keys
            and (value := self._database.committed_value(self._journal.batch, key)) is not None
        ):
            old_pin = self._database.unpack(value)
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
                self._database.tables.counts.change(counted_pin, -1)
            self._database.tables.counts.change(pin, 1)
        self._uncommitted.put(key, pin)
        self._cache.put(key, pin)
        self._sweep.expect(pin)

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
        self._journal.size_batches(len(self), quota.records_max)
        if not self._journal.batch.generation:
            self._count_records()
        for key, pin in quota.next_sweep_batch():
            if quota.is_past_grace(key, pin):
                self.buckets.toggle(key, quota.pop(key))
            elif quota.fits_on_disk(pin):
                self.put(key, pin)

    def _count_records(self) -> None:
        """Estimate `quota.records`; a key that is in several stages is counted in each of them."""
        on_disk = self.environment.read_transaction().stat(self._database.tables.pins)["entries"]
        self.quota.records = on_disk + len(self._journal.batch.pins) + len(self._uncommitted)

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
        is_saved = self._database.tables.counts.is_saved and not self.names.has_freed_numbers
        if self._uncommitted or not is_saved or self._database.must_drop_replaced:
            self.contact.save_next_at_once()
            self.force_commit()

    @fatal("the commits of the stores")
    def force_commit(self, *, to_tables: bool = False, ends_journal: bool = False) -> None:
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
            if to_tables or ends_journal or self._database.must_drop_replaced:
                self._checkpointer.write_all(rows, ends_journal=ends_journal)
            else:
                self._commit_rows(rows)
        except StoreError as error:
            self._degrade(str(error))
            return

        self._uncommitted.clear()
        self._database.unlogged_frames.drop_committed(self.unlogged)
        if self.degraded is not None:
            self._recover()
        if not to_tables and self._journal.needs_checkpoint():
            self._checkpointer.count_committed(len(rows))
            self._continue_checkpoint()

    def _commit_rows(self, rows: PinRows) -> None:
        """Commit `rows` to the journal if possible, or else to LMDB; may raise StoreError."""
        if self._append_to_journal(rows):
            return
        self.refuse_if_busy()
        if self._journal.batch.generation:
            self._checkpointer.write_all(rows)
        else:  # `is_disk_busy` judges the disk by the time that this takes.
            self._writer.run_timed(partial(self._checkpointer.write_all, rows))

    def refuse_if_busy(self) -> None:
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
            put_nothing = partial(self._database.put_slice, self._journal.batch, {})
            self._writer.commit(put_nothing, lambda outcome: None)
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
        table_sets = self._database.table_sets()
        if self._incoming is not None:
            self._incoming.write_all()
            table_sets.append(self._incoming.tables)
        self.names.begin_collection()
        for table_set in table_sets:
            cursor = self.environment.read_transaction().cursor(table_set.pins)
            self.names.mark(name_numbers_in(cursor.iternext(keys=False)))
        self.names.mark(name_numbers_in(filter(None, self._journal.batch.pins.values())))
        self._free_names()

    @fatal("the commits of the stores")
    def _free_names(self) -> None:
        """Free the numbers of all names that were not marked, and that no count refers to."""
        self.names.mark(self._database.tables.counts.name_numbers(self.names))
        self.names.end_collection()
        self._is_out_of_name_numbers = False

    def _degrade(self, reason: str) -> None:
        """Continue from memory after a failed write, and try again after `RETRY_S`."""
        if self.degraded is None:
            _log.error(
                "cannot write the stick table to disk: new pins are lost if this node stops",
                why=reason,
            )
        self.degraded = reason
        self.quota.is_disk_failing = True
        self.on_degraded.notify(True)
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
            self.on_degraded.notify(False)
            self.environment.on_write.notify(True)

    def _limit_uncommitted(self) -> None:
        """Drop the oldest uncommitted pins if there are more than `UNCOMMITTED_PINS_MAX`."""
        excess = len(self._uncommitted) - UNCOMMITTED_PINS_MAX
        for key, pin in self._uncommitted.forget_oldest(excess):
            self._roll_back(key, pin)

    def _roll_back(self, key: SessionKey, pin: Pin) -> None:
        """Go back from `pin`, which was never written, to the record on disk if there is one."""
        self._cache.drop(key)
        self._database.tables.counts.change(pin, -1)
        self.dropped_pins += 1
        stored = self.get(key)
        self.buckets.replace(key, pin, stored)
        if (
            stored is not None
            and (value := self._database.committed_value(self._journal.batch, key))
            and not is_flagged_expired(value)
        ):
            self._database.tables.counts.change(stored, 1)

    # The journal -------------------------------------------------------------------------

    def allow_journal(self) -> None:
        """Start to use a journal."""
        if self._journal.file is None:
            _log.warning("cannot open the journal of pins: each pin will write more to the disk")
        else:
            self._journal.size_batches(len(self), self.quota.records_max)
            is_first_call = self._journal.allow()
            if is_first_call and self.wants_journal and self.prepare_journal():
                self.begin_journal()

    @property
    def wants_journal(self) -> bool:
        """Whether no journal is in use, and it is time to prepare and begin one."""
        return not self.degraded and self._journal.may_begin

    def prepare_journal(self) -> bool:
        """Prepare the file for `begin_journal`, waiting for the disk; return False on failure."""
        assert not self._journal.batch.generation
        if self._journal.prepare_file(JOURNAL_FILE):
            return True
        self._journal.postpone()
        return False

    @fatal("the commits of the stores")
    def begin_journal(self) -> None:
        """Write commits to the file that `prepare_journal` has made ready. Never raises."""
        self.commit()
        if self._journal.file is None or not self.wants_journal:
            return
        generation = new_generation()
        try:
            self._database.write_generation(generation)
        except StoreError as error:
            self._journal.postpone()
            self._degrade(str(error))
            return
        self._count_records()
        self._journal.begin(generation)

    def _append_to_journal(self, rows: PinRows) -> bool:
        """Commit `rows` to the journal; return False if it cannot take them, or has failed."""
        # Freed name numbers can only be saved in LMDB.
        if not self._journal.batch.generation or self.names.has_freed_numbers or self.degraded:
            return False
        entry_rows, checksums = self._database.unsaved_changes(rows)
        if not self._journal.append(entry_rows, checksums):
            return False
        self._database.mark_journaled()
        return True

    @fatal("the commits of the stores")
    def _continue_checkpoint(self) -> None:
        """Start the next step of a checkpoint that is due; all pins have to be committed."""
        if not self._writer.finish(0) or not self._journal.needs_checkpoint() or self.degraded:
            return
        if self._journal.is_writable:
            self._checkpointer.start_next_step()
        else:
            self.force_commit()  # The journal cannot take this commit, so LMDB gets the batch.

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
        return not self.degraded and self._checkpointer.start_slice(limit)

    def _end_journal(self) -> bool:
        """Write the whole journal to LMDB, and stop using it; return False if the disk refuses."""
        if self._journal.batch.generation:
            self.force_commit(ends_journal=True)
        return not self._journal.batch.generation

    @property
    def needs_sync(self) -> bool:
        """Whether there may be commits that `sync` has not flushed."""
        return self.environment.needs_sync or bool(self._journal.unflushed_batches())

    def sync(self) -> None:
        """Make every commit so far survive a power cut; call it in a thread.

        Raises:
            StoreError: the disk fails.
        """
        with self._sync_lock:
            self._syncing_since = time.monotonic()
            try:
                self._journal.flush()
                if self.environment.needs_sync:
                    self.environment.sync()
            finally:
                self._syncing_since = math.inf

    # Copying the table between nodes -----------------------------------------------------

    def pack_run(self, after: SessionKey | None) -> PackedRun:
        """Return the next run (batch) of records after the key `after`, packed for a peer."""
        page, last_key = self._page(after, RUN_PINS_MAX)
        return make_run(page, is_end=last_key is None)

    def incoming(self) -> IncomingTable:
        """Begin to receive a copy of a peer's table, which is stored next to the one in use.

        Raises:
            StoreError: the disk is full or fails.
        """
        if self._database.replaced is not None:
            raise StoreError("the table that the previous copy has replaced is still on the disk")
        self.refuse_if_busy()
        self._incoming = None  # An earlier copy is dropped, even if the next line raises.
        self._incoming = IncomingTable(self, self._database, self._writer)
        return self._incoming

    def activate_copy(self, copy: tables.TableSet, checksums: Sequence[int]) -> None:
        """Make a complete copy the table in use, and keep the old table until it is merged."""
        self.force_commit(to_tables=True)
        if self._uncommitted or self.quota.counts or self.degraded:
            raise StoreError("pins that are only in memory cannot be replaced")
        self._database.activate(copy, checksums, self._journal.batch.generation)
        self._incoming = None
        self._count_records()
        self._cache = RecentCache(CACHED_PINS_MAX)
        self._absent_keys = set()
        self.unlogged.clear()
        self._sweep.restart()

    def abandon_copy(self, copy: tables.TableSet) -> None:
        """Drop an unfinished copy, unless the disk fails or is busy."""
        self._incoming = None

        def on_committed(outcome: bool | StoreError) -> None:
            if isinstance(outcome, StoreError):
                _log.warning(
                    "cannot remove an unfinished copy of a peer's table from the disk",
                    reason=str(outcome),
                )

        if self._writer.finish(BUSY_S_MAX):
            drop = partial(tables.drop, self.environment.lmdb, number=copy.number)
            self._writer.commit(drop, on_committed)

    @property
    def has_replaced(self) -> bool:
        """Whether the old table that a peer's copy has replaced is still on the disk."""
        return self._database.replaced is not None

    def replaced(
        self, after: SessionKey | None, limit: int
    ) -> tuple[list[tuple[SessionKey, Pin]], SessionKey | None]:
        """Examine the next `limit` records of the old table that a peer's copy has replaced.

        Returns:
            Those records that may add something to the copy, and the key to continue after, which
            is None at the end.
        """
        assert self._database.replaced is not None
        stored, last_key = self._database.lmdb_page(after, limit, self._database.replaced)
        found = [
            (SessionKey(key), pin)
            for key, value in stored
            if not is_redundant_with(
                value, self._database.committed_value(self._journal.batch, SessionKey(key))
            )
            and (pin := self._database.unpack(value)) is not None
        ]
        return found, last_key

    def drop_replaced(self) -> None:
        """Drop the old table that a peer's copy has replaced, because all of it was merged."""
        self._database.drop_replaced_soon()
        self.commit()

    # Sweeping ----------------------------------------------------------------------------

    def needs_sweep(self, now: float) -> bool:
        """Return whether `sweep` may have anything to do."""
        has_pending_writes = bool(
            self._uncommitted or self._database.must_drop_replaced or self.degraded
        )
        has_pending_writes = has_pending_writes or self._journal.needs_checkpoint()
        return self._sweep.is_due(now) or has_pending_writes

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
        elif self._journal.batch.generation:
            self.force_commit()
        if self.degraded is not None or self.has_replaced:
            return 0

        value_of = partial(self._database.committed_value, self._journal.batch)
        result = self._sweep.examine_due_pins(value_of, now, limit)
        if result is None:
            result = self._continue_round(now, limit)

        for key in result.provisional:
            self.on_provisional.notify(key)
        # Checksums and pins have to be committed together, so commit what the callbacks have put,
        # such as prolonged tombstones, before the removals.
        self.commit()
        # A round repeats what could not be written, and frees the names of removed records.
        if result and (not self._commit_expired(result) or self._is_out_of_name_numbers):
            self._sweep.repeat_round()
        return len(result)

    def _continue_round(self, now: float, limit: int) -> SweepResult:
        """Examine the next `limit` records of the table; at its end, free the unused names."""
        stored, last_key = self._database.committed_page(
            self._journal.batch, self._sweep.cursor, limit
        )
        result = self._sweep.examine(stored, last_key, now)

        # Unmarked names can be freed only after a full round, and if no other table uses names.
        if self._sweep.cursor is None and self._incoming is None and not self.has_replaced:
            has_enough_unused = self.names.unmarked_count >= (
                1 if self._is_out_of_name_numbers else UNUSED_NAMES_MAX
            )
            should_free_names = has_enough_unused and not self.is_disk_busy()
            if should_free_names:
                # Write the batch first: old records in LMDB that it replaces may use those names.
                self.force_commit(to_tables=True)
            if not self._journal.batch.generation or (should_free_names and not self.degraded):
                self._free_names()
        return result

    def _try_prolong_tombstone(self, key: SessionKey) -> bool:
        """Return whether `tombstone_keeper` has prolonged the tombstone of `key`."""
        pin = self.get(key)
        return (
            pin is not None
            and pin.is_tombstone
            and self.tombstone_keeper.get().prolong_tombstone(key, pin)
        )

    @fatal("the commits of the stores")
    def _commit_expired(self, expired: SweepResult) -> bool:
        """Commit a sweep's removals and expired flags; if that fails, undo it and return False."""
        if self.degraded is not None:
            return False
        rows: PinRows = dict.fromkeys(expired.removed)
        rows.update(expired.newly_flagged)
        removed_hashes = stored_hashes(expired.removed.items(), self._database.unpack)
        no_longer_counted = [
            (pin, count)
            for value, count in count_similar(expired.no_longer_counted)
            if (pin := self._database.unpack(value)) is not None
        ]

        def update_counts_and_checksums(by: int) -> None:
            for pin, count in no_longer_counted:
                self._database.tables.counts.change(pin, by * count)
            self.buckets.toggle_hashes(removed_hashes)  # It is an XOR, so a second call undoes it.

        update_counts_and_checksums(-1)
        try:
            self._commit_rows(rows)
        except StoreError as error:
            update_counts_and_checksums(1)
            self._degrade(str(error))
            return False
        self.quota.records -= len(expired.removed)
        self._cache.drop_all(rows.keys())
        return True

    # Closing -----------------------------------------------------------------------------

    def close(self) -> None:
        """Commit and close; closing twice does no harm."""
        if self._is_open:
            self._is_open = False
            self._writer.finish()
            self._retry_at = 0.0  # A degraded store makes a last attempt to write.
            for key, pin in list(self.unlogged.items()):
                self.put(key, pin)
            self._database.unlogged_frames.frames.clear()
            if self._journal.batch.generation or self._database.unsaved_metadata:
                self.force_commit(ends_journal=True)
            self.commit()
            self._write_pins_beyond_quota()
            with contextlib.suppress(StoreError):
                self.sync()
                self._journal.clear()
            self._journal.close()
            self.environment.close()
