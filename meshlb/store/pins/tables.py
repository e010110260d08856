"""The LMDB tables that hold the stick table: pins, counts per backend, and checksums.

These three tables form a `TableSet`. A store can have two sets, numbered 0 and 1, so that a copy of
a peer's stick table can be written next to the set in use, and replace it in one step. The replaced
set is kept until it has been merged into the copy, even across a restart. Any other second set that
is found at the start is an unfinished copy, and is dropped.

Nodes compare their stick tables by the checksums of buckets, which are ranges of keys. The
checksums are stored as a snapshot of all of them, followed by one row for each commit with those
that it changed. So a commit costs one small row at the end of a table, rather than a write at a
random position for each pin. Once the changes outnumber the buckets, a new snapshot replaces them.
If a store has no snapshot, the checksums are computed again from all records.
"""

import contextlib
import struct
from array import array
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import lmdb

from meshlb.core.pins.digest import Buckets
from meshlb.core.pins.pin import Pin
from meshlb.errors import UnusableStoreError
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.store.journal import BRIDGE_FILE, GENERATION_BYTES, journal_file_of
from meshlb.store.pins.bulk import add_to_checksums
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import FORMAT
from meshlb.wire.limits import BUCKETS


class PinCounts:
    """The number of live pins for each pool and backend, so that nobody has to count them."""

    def __init__(self) -> None:
        self._counts: dict[BackendId, int] = {}
        self._unsaved_backends: set[BackendId] = set()
        """The backends whose count on disk is out of date."""

    @classmethod
    def load(cls, rows: Iterable[tuple[bytes, bytes]], names: NameNumbers) -> Self:
        """Read the counts that `unsaved_rows` has packed; `names` maps their numbers to names.

        Raises:
            ValueError: a row is damaged.
            IndexError: a name is missing.
        """
        counts = cls()
        for key, count in rows:
            if count == b"0":
                continue
            # A key consists of the name numbers of pool and backend, two bytes each.
            pool = PoolName(names[int.from_bytes(key[:2], "big")])
            backend = BackendName(names[int.from_bytes(key[2:], "big")])
            counts._counts[pool, backend] = int(count)
        return counts

    def __len__(self) -> int:
        """The number of live pins of all backends."""
        return sum(self._counts.values())

    def all(self) -> dict[BackendId, int]:
        """Return the number of live pins of each backend that has any."""
        return {backend: count for backend, count in self._counts.items() if count}

    def of(self, backend: BackendId) -> int:
        """Return the number of live pins of one backend."""
        return self._counts.get(backend, 0)

    def change(self, pin: Pin, by: int) -> None:
        """Add `by` to the count of the pin's backend; a tombstone is not counted."""
        if not pin.backend:
            return
        backend = (pin.pool, pin.backend)
        self._counts[backend] = self._counts.get(backend, 0) + by
        self._unsaved_backends.add(backend)

    def add_by_name_numbers(
        self, counts: Mapping[tuple[int, int], int], names: NameNumbers
    ) -> None:
        """Add `counts`, whose keys are the name numbers of a pool and a backend."""
        for (pool, backend), count in counts.items():
            backend_id = (PoolName(names[pool]), BackendName(names[backend]))
            self._counts[backend_id] = self._counts.get(backend_id, 0) + count
            self._unsaved_backends.add(backend_id)

    @property
    def is_saved(self) -> bool:
        """Whether all counts are on disk."""
        return not self._unsaved_backends

    def unsaved_rows(self, names: NameNumbers) -> dict[bytes, bytes]:
        """Return the rows to write: the counts that have changed since they were last written."""
        rows = {}
        for backend_id in self._unsaved_backends:
            pool, backend = backend_id
            # If a name has no number, no pin of that backend has been written.
            if None not in (names.find(pool), names.find(backend)):
                key = names.numbers[pool] << 16 | names.numbers[backend]
                rows[key.to_bytes(4, "big")] = b"%d" % self._counts[backend_id]
        return rows

    def reset(self) -> None:
        """Set all counts to zero."""
        self._counts = dict.fromkeys(self._counts, 0)
        self._unsaved_backends.update(self._counts)

    def name_numbers(self, names: NameNumbers) -> set[int]:
        """Return the numbers of the names that the counts refer to."""
        found = (names.find(name) for backend in self._counts for name in backend)
        return {number for number in found if number is not None}

    def mark_saved(self) -> None:
        """Note that all counts are on disk, and forget the backends without pins."""
        for backend in self._unsaved_backends:
            if not self._counts[backend]:
                del self._counts[backend]
        self._unsaved_backends.clear()


CHECKSUM_BYTES: Final = 8
CHECKSUM_CHANGES_MAX: Final = BUCKETS
"""How many changed checksums may follow a snapshot before a new snapshot is written."""

_SNAPSHOT_KEY: Final = bytes(4)
"""The key of the snapshot of all checksums. Later rows have the numbers of their commits."""
_CHECKSUM_CHANGE = struct.Struct("<HQ")
"""One changed checksum: the number of its bucket, and its new value."""


# The keys of the table `meta`.
_FORMAT_KEY: Final = b"format"
_ACTIVE_SET_KEY: Final = b"set"
"""The key of the number of the table set in use."""
_HAS_REPLACED_SET_KEY: Final = b"before"
"""A key that exists while the other table set is a replaced one, which is still to be merged."""
_SET_SUFFIXES: Final = (b"", b".2")
_JOURNAL_KEY: Final = b"journal"
_JOURNAL_POSITION: Final = struct.Struct(f"<{GENERATION_BYTES}sI")
"""The journal's generation (its id), and its number of entries when LMDB was last written."""

_NEEDS_JOURNAL_SUFFIX: Final = (
    b" - a newer meshlb has left pins in the file `journal` of data_dir. Start and stop that"
    b" version once; or move data.mdb away, and the pins come back from the other nodes"
)
"""A text that is appended to the stored set number while the store needs its journal.

A program that knows no journal then cannot parse the number, and exits with this text.
"""

_NEEDS_BRIDGE_PREFIX: Final = b"!"
"""A prefix of the stored set number while the journal is in its second file, `journal.bridge`.

A program that would read only the first file then exits, instead of losing pins.
"""


class _SinceSnapshot(NamedTuple):
    """How much was written to the table of checksums since its snapshot."""

    commits: int
    checksums: int
    """The number of changed checksums; above `CHECKSUM_CHANGES_MAX` if a snapshot is due."""


class TableSet:
    """One stick table on disk.

    Attributes:
        number: which of the store's two table sets this is, 0 or 1.
        pins: LMDB's handle for the table of pins.
        counts: the number of live pins of each backend.
    """

    def __init__(self, number: int, pins: Any, counts: Any, checksums: Any) -> None:
        """Take open tables; `load` reads the counts and checksums in them."""
        self.number = number
        self.pins = pins
        self.counts = PinCounts()
        self._counts_table = counts
        self._checksums_table = checksums
        # `save` sets the pending value, and `mark_saved` adopts it after the commit. Both begin
        # above the limit, so that the first `save` of a new set writes a snapshot.
        self._since_snapshot = self._since_snapshot_pending = _SinceSnapshot(
            commits=0, checksums=CHECKSUM_CHANGES_MAX + 1
        )

    def reopen(self, environment: Any) -> None:
        """Open the tables again, without reading them; a table that was dropped is not created."""
        with contextlib.suppress(lmdb.NotFoundError):
            self.pins, self._counts_table, self._checksums_table = (
                environment.open_db(name, create=False) for name in _table_names(self.number)
            )

    def load(
        self, transaction: Any, names: NameNumbers, counts: Mapping[bytes, bytes]
    ) -> Iterable[int]:
        """Read the counts, and return the buckets' checksums; compute them if they are missing.

        `counts` has the rows of the counts that are only in the journal so far.

        Raises:
            ValueError, IndexError, struct.error: they are damaged.
        """
        rows = {**dict(iter(transaction.cursor(self._counts_table))), **counts}
        self.counts = PinCounts.load(rows.items(), names)

        snapshot = transaction.get(_SNAPSHOT_KEY, db=self._checksums_table)
        if snapshot is None or len(snapshot) != CHECKSUM_BYTES * BUCKETS:
            return add_to_checksums(transaction.cursor(self.pins), names)

        # Replay the changes on top of the snapshot.
        checksums = array("Q", snapshot)
        commits = 0
        changes = 0
        for key, packed_changes in transaction.cursor(self._checksums_table):
            if key != _SNAPSHOT_KEY:
                commits = int.from_bytes(key, "big")
                for bucket, checksum in _CHECKSUM_CHANGE.iter_unpack(packed_changes):
                    checksums[bucket] = checksum
                    changes += 1
        self._since_snapshot = _SinceSnapshot(commits, changes)
        return checksums

    def save(
        self, transaction: Any, names: NameNumbers, buckets: Buckets, *, without: Mapping[int, int]
    ) -> None:
        """Write the changed counts and checksums; call `mark_saved` once that is committed.

        `without` has, by bucket, the checksums of the pins that are only in memory. `buckets`
        includes those pins, so XOR removes them from the checksums that are saved.
        """
        for key, count in self.counts.unsaved_rows(names).items():
            transaction.put(key, count, db=self._counts_table)

        commits, changes = self._since_snapshot
        changes += len(buckets.unsaved_buckets)
        if changes > CHECKSUM_CHANGES_MAX:  # Replace all rows by a new snapshot.
            commits = changes = 0
            transaction.drop(self._checksums_table, delete=False)
            snapshot = array("Q", buckets.packed())
            for bucket, checksum_in_memory in without.items():
                snapshot[bucket] ^= checksum_in_memory
            transaction.put(_SNAPSHOT_KEY, snapshot.tobytes(), db=self._checksums_table)
        elif buckets.unsaved_buckets:
            commits += 1
            packed_changes = [
                _CHECKSUM_CHANGE.pack(bucket, buckets.checksum_of(bucket) ^ without.get(bucket, 0))
                for bucket in buckets.unsaved_buckets
            ]
            key = commits.to_bytes(4, "big")
            transaction.put(key, b"".join(packed_changes), append=True, db=self._checksums_table)
        self._since_snapshot_pending = _SinceSnapshot(commits, changes)

    def put_journaled_counts(self, transaction: Any, counts: Mapping[bytes, bytes]) -> None:
        """Write the `counts` from the journal, and make the next `save` write all checksums."""
        transaction.cursor(self._counts_table).putmulti(counts.items())
        # A count above the limit forces a snapshot.
        self._since_snapshot = _SinceSnapshot(commits=0, checksums=CHECKSUM_CHANGES_MAX + 1)

    def put(self, transaction: Any, rows: Mapping[bytes, bytes | None]) -> None:
        """Write records, and remove those whose value is None."""
        rows_to_write = sorted(row for row in rows.items() if row[1] is not None)
        if len(rows_to_write) < len(rows):
            for key in [key for key, value in rows.items() if value is None]:
                transaction.delete(key, db=self.pins)
        transaction.cursor(self.pins).putmulti(rows_to_write)

    def drop_empty_counts(self, transaction: Any) -> None:
        """Remove the rows of backends without pins, whose numbers may have been freed."""
        for key in [key for key, count in transaction.cursor(self._counts_table) if count == b"0"]:
            transaction.delete(key, db=self._counts_table)

    def mark_saved(self, buckets: Buckets) -> None:
        """Note that all counts and checksums are on disk."""
        self.counts.mark_saved()
        self._since_snapshot = self._since_snapshot_pending
        buckets.unsaved_buckets.clear()


def check_format(transaction: Any, meta: Any, directory: Path) -> None:
    """Check the format version of the store in `directory`; a new store gets this program's.

    Raises:
        UnusableStoreError: this program cannot read the format.
    """
    stored = transaction.get(_FORMAT_KEY, db=meta)
    if stored is None:
        transaction.put(_FORMAT_KEY, b"%d" % FORMAT, db=meta)
    elif stored != b"%d" % FORMAT:
        raise UnusableStoreError(
            f"the store in {directory} has format {stored.decode()} and this program reads"
            f" {FORMAT}: run the version that wrote it, or move data.mdb and lock.mdb away"
        )


def active_set_number(transaction: Any, meta: Any) -> int:
    """Return the number of the table set in use, 0 or 1."""
    stored = transaction.get(_ACTIVE_SET_KEY, b"0", db=meta).removeprefix(_NEEDS_BRIDGE_PREFIX)
    # The digit may be followed by `_NEEDS_JOURNAL_SUFFIX`.
    return int(stored[:1]) % len(_SET_SUFFIXES)


def load_journal_position(transaction: Any, meta: Any) -> tuple[bytes, int]:
    """Return the journal's generation and entry count, as `save_journal_position` has saved them.

    The generation is empty if the store needs no journal. Damage raises struct.error.
    """
    stored = transaction.get(_JOURNAL_KEY, db=meta)
    return (b"", 0) if stored is None else _JOURNAL_POSITION.unpack(stored)


def save_journal_position(
    transaction: Any, meta: Any, generation: bytes, entry_count: int = 0
) -> None:
    """Save which generation of the journal the store needs; empty if it needs none.

    `entry_count` says how many entries the journal had when this transaction was written.
    """
    # The set number is decorated so that releases which cannot read this journal refuse the store.
    number = b"%d" % active_set_number(transaction, meta)
    if journal_file_of(generation) == BRIDGE_FILE:
        number = _NEEDS_BRIDGE_PREFIX + number
    transaction.put(
        _ACTIVE_SET_KEY, number + _NEEDS_JOURNAL_SUFFIX if generation else number, db=meta
    )
    if generation:
        transaction.put(_JOURNAL_KEY, _JOURNAL_POSITION.pack(generation, entry_count), db=meta)
    else:
        transaction.delete(_JOURNAL_KEY, db=meta)


def pins_table_name(number: int) -> bytes:
    """Return the name of the table with the pins of a set."""
    return _table_names(number)[0]


def open_active(environment: Any, transaction: Any, meta: Any) -> tuple[TableSet, TableSet | None]:
    """Open the table set in use, and the one that it has replaced if that is still needed."""
    number = active_set_number(transaction, meta)
    replaced_set = None
    if transaction.get(_HAS_REPLACED_SET_KEY, db=meta) is not None:
        replaced_set = _open(environment, transaction, 1 - number)
    else:  # Anything there is an unfinished copy.
        drop(environment, transaction, 1 - number)
    return _open(environment, transaction, number), replaced_set


def create_inactive(environment: Any, transaction: Any, used: TableSet) -> TableSet:
    """Create an empty table set next to the one in use."""
    drop(environment, transaction, 1 - used.number)
    return _open(environment, transaction, 1 - used.number)


def activate(transaction: Any, meta: Any, table_set: TableSet) -> None:
    """Make `table_set` the set in use; the replaced set is kept until `drop_replaced`."""
    transaction.put(_ACTIVE_SET_KEY, b"%d" % table_set.number, db=meta)
    transaction.put(_HAS_REPLACED_SET_KEY, b"", db=meta)


def drop_replaced(environment: Any, transaction: Any, meta: Any, replaced_set: TableSet) -> None:
    """Drop the table set that a peer's copy has replaced."""
    transaction.delete(_HAS_REPLACED_SET_KEY, db=meta)
    drop(environment, transaction, replaced_set.number)


def drop(environment: Any, transaction: Any, number: int) -> None:
    """Delete the table set with this number, if it exists."""
    for name in _table_names(number):
        try:
            table = environment.open_db(name, txn=transaction, create=False)
        except lmdb.NotFoundError:
            continue
        transaction.drop(table, delete=True)


def _open(environment: Any, transaction: Any, number: int) -> TableSet:
    pins, counts, checksums = (
        environment.open_db(name, txn=transaction) for name in _table_names(number)
    )
    return TableSet(number, pins, counts, checksums)


def _table_names(number: int) -> tuple[bytes, bytes, bytes]:
    """Return the names of the LMDB tables of a set: pins, counts and checksums."""
    suffix = _SET_SUFFIXES[number]
    return b"pins" + suffix, b"counts" + suffix, b"sums" + suffix
