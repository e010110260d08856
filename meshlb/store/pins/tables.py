"""The tables of the store: pins, and the counts and checksums that belong to them.

A *set* is one stick table with its counts and checksums. There are names for two sets, so that a
copy of a peer's table can be written next to the set in use, and replace it in one step. The
replaced set is kept until it has been merged into the copy, also over a restart. Anything else that
is found next to the set in use at the start is an unfinished copy, and is dropped.

The *counts* are the live pins of each backend. The checksums are those of key ranges
(*buckets*), by which nodes compare tables. They are stored as a base with all checksums, followed
by the changes of each commit in order. So a commit costs one small value at the end of a table,
rather than one at a random place for each pin. Once as many checksums have changed as the base has,
a new base replaces it. If a store has no base, all its records are summed up again.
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
from meshlb.store.journal import BRIDGE, GENERATION_BYTES, file_of
from meshlb.store.pins.bulk import summed_up
from meshlb.store.pins.names import NameNumbers
from meshlb.store.pins.packing import FORMAT
from meshlb.wire.limits import BUCKETS


class PinCounts:
    """The number of live pins for each pool and backend, so that nobody has to count them."""

    def __init__(self) -> None:
        self._counts: dict[BackendId, int] = {}
        self._changed: set[BackendId] = set()

    @classmethod
    def load(cls, rows: Iterable[tuple[bytes, bytes]], names: NameNumbers) -> Self:
        """Read the counts that `unsaved` has packed.

        Raises:
            ValueError: a row is damaged.
            IndexError: a name is missing.
        """
        counts = cls()
        for key, count in rows:
            if count == b"0":
                continue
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
        """Count `by` more pins like this one; tombstones are not counted."""
        if not pin.backend:
            return
        backend = (pin.pool, pin.backend)
        self._counts[backend] = self._counts.get(backend, 0) + by
        self._changed.add(backend)

    def add_numbered(self, counts: Mapping[tuple[int, int], int], names: NameNumbers) -> None:
        """Add counts whose keys are the numbers of pools and backends."""
        for (pool, backend), count in counts.items():
            name = (PoolName(names[pool]), BackendName(names[backend]))
            self._counts[name] = self._counts.get(name, 0) + count
            self._changed.add(name)

    @property
    def is_saved(self) -> bool:
        """Whether all counts are on disk."""
        return not self._changed

    def unsaved(self, names: NameNumbers) -> dict[bytes, bytes]:
        """Return the rows to write: the counts that have changed since they were last written."""
        rows = {}
        for changed in self._changed:
            pool, backend = changed
            if None not in (names.find(pool), names.find(backend)):  # Otherwise no pin was written.
                key = names.numbers[pool] << 16 | names.numbers[backend]
                rows[key.to_bytes(4, "big")] = b"%d" % self._counts[changed]
        return rows

    def reset(self) -> None:
        """Set all counts to zero."""
        self._counts = dict.fromkeys(self._counts, 0)
        self._changed.update(self._counts)

    def numbers(self, names: NameNumbers) -> set[int]:
        """Return the numbers of the names that the counts refer to."""
        found = (names.find(name) for backend in self._counts for name in backend)
        return {number for number in found if number is not None}

    def saved(self) -> None:
        """Note that all counts are on disk, and forget the backends without pins."""
        for backend in self._changed:
            if not self._counts[backend]:
                del self._counts[backend]
        self._changed.clear()


SUM_BYTES: Final = 8
CHANGES_MAX: Final = BUCKETS
"""After so many changed checksums a new base is written: as many as the base has."""

_BASE_KEY: Final = bytes(4)
_CHANGE = struct.Struct("<HQ")


_FORMAT_KEY: Final = b"format"
_SET_KEY: Final = b"set"
_BEFORE_KEY: Final = b"before"
_SETS: Final = (b"", b".2")
_JOURNAL_KEY: Final = b"journal"
_JOURNAL: Final = struct.Struct(f"<{GENERATION_BYTES}sI")
"""The generation of the journal, and its number of groups when the tables were last written."""

_NOT_CLOSED: Final = (
    b" - a newer meshlb has left pins in the file `journal` of data_dir. Start and stop that"
    b" version once; or move data.mdb away, and the pins come back from the other nodes"
)
"""Appended to the stored set number while there is a journal. Releases up to 0.4.1 then exit, and
quote up to 200 characters of it. A new format number might make them set the store aside instead.
"""

_NEEDS_BRIDGE: Final = b"!"
"""Put before the set number while the journal is in the bridge file, so that releases up to 0.5.0
exit too; they would read the other file, and silently lose pins."""


class _Written(NamedTuple):
    """What was written after the base of the checksums."""

    commits: int
    checksums: int
    """The number of changed checksums; more than `CHANGES_MAX` if there is no base."""


class TableSet:
    """One stick table on disk.

    Attributes:
        number: which of the two sets it is.
        pins: LMDB's handle for the pins.
        counts: the number of live pins.
    """

    def __init__(self, number: int, pins: Any, counts: Any, checksums: Any) -> None:
        """Take open tables; `load` reads the counts and checksums in them."""
        self.number = number
        self.pins = pins
        self.counts = PinCounts()
        self._counts_table = counts
        self._checksums_table = checksums
        self._written = self._writing = _Written(commits=0, checksums=CHANGES_MAX + 1)

    def reopen(self, environment: Any) -> None:
        """Open the tables again, without reading them; a table that was dropped is not created."""
        with contextlib.suppress(lmdb.NotFoundError):
            self.pins, self._counts_table, self._checksums_table = (
                environment.open_db(name, create=False) for name in _names(self.number)
            )

    def load(
        self, transaction: Any, names: NameNumbers, counts: Mapping[bytes, bytes]
    ) -> Iterable[int]:
        """Read the counts, and return the buckets' checksums; compute them if they are missing.

        `counts` has the rows that are only in the journal.

        Raises:
            ValueError, IndexError, struct.error: they are damaged.
        """
        rows = {**dict(iter(transaction.cursor(self._counts_table))), **counts}
        self.counts = PinCounts.load(rows.items(), names)
        base = transaction.get(_BASE_KEY, db=self._checksums_table)
        if base is None or len(base) != SUM_BYTES * BUCKETS:
            return summed_up(transaction.cursor(self.pins), names)
        checksums = array("Q", base)
        commits = 0
        changes = 0
        for key, changed in transaction.cursor(self._checksums_table):
            if key != _BASE_KEY:
                commits = int.from_bytes(key, "big")
                for bucket, total in _CHANGE.iter_unpack(changed):
                    checksums[bucket] = total
                    changes += 1
        self._written = _Written(commits, changes)
        return checksums

    def save(
        self, transaction: Any, names: NameNumbers, buckets: Buckets, *, without: Mapping[int, int]
    ) -> None:
        """Write the changed counts and checksums; call `saved` once that is committed.

        `without` has the checksums of the pins that are in `buckets` but not on disk.
        """
        for key, count in self.counts.unsaved(names).items():
            transaction.put(key, count, db=self._counts_table)
        commits, changes = self._written
        changes += len(buckets.changed)
        if changes > CHANGES_MAX:
            commits = changes = 0
            transaction.drop(self._checksums_table, delete=False)
            base = array("Q", buckets.packed())
            for bucket, part in without.items():
                base[bucket] ^= part
            transaction.put(_BASE_KEY, base.tobytes(), db=self._checksums_table)
        elif buckets.changed:
            commits += 1
            changed = [
                _CHANGE.pack(bucket, buckets.checksum_of(bucket) ^ without.get(bucket, 0))
                for bucket in buckets.changed
            ]
            key = commits.to_bytes(4, "big")
            transaction.put(key, b"".join(changed), append=True, db=self._checksums_table)
        self._writing = _Written(commits, changes)

    def absorb(self, transaction: Any, counts: Mapping[bytes, bytes]) -> None:
        """Write the counts of a journal, and make the next `save` write all checksums."""
        transaction.cursor(self._counts_table).putmulti(counts.items())
        self._written = _Written(commits=0, checksums=CHANGES_MAX + 1)

    def put(self, transaction: Any, rows: Mapping[bytes, bytes | None]) -> None:
        """Write records, and remove those whose value is None."""
        kept = sorted(row for row in rows.items() if row[1] is not None)
        if len(kept) < len(rows):
            for key in [key for key, value in rows.items() if value is None]:
                transaction.delete(key, db=self.pins)
        transaction.cursor(self.pins).putmulti(kept)

    def drop_empty_counts(self, transaction: Any) -> None:
        """Remove the rows of backends without pins, whose numbers may have been freed."""
        for key in [key for key, count in transaction.cursor(self._counts_table) if count == b"0"]:
            transaction.delete(key, db=self._counts_table)

    def saved(self, buckets: Buckets) -> None:
        """Note that all counts and checksums are on disk."""
        self.counts.saved()
        self._written = self._writing
        buckets.changed.clear()


def check_format(transaction: Any, meta: Any, directory: Path) -> None:
    """Check the format of the store in `directory`; a new store gets that of this program.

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


def number_used(transaction: Any, meta: Any) -> int:
    """Return the number of the set in use."""
    stored = transaction.get(_SET_KEY, b"0", db=meta).removeprefix(_NEEDS_BRIDGE)
    return int(stored[:1]) % len(_SETS)


def journal_named(transaction: Any, meta: Any) -> tuple[bytes, int]:
    """Return the (generation, groups) that `name_journal` has saved; may raise struct.error."""
    named = transaction.get(_JOURNAL_KEY, db=meta)
    return (b"", 0) if named is None else _JOURNAL.unpack(named)


def name_journal(transaction: Any, meta: Any, generation: bytes, groups: int = 0) -> None:
    """Save which generation of the journal the tables need; empty for none."""
    number = b"%d" % number_used(transaction, meta)
    if file_of(generation) == BRIDGE:
        number = _NEEDS_BRIDGE + number
    transaction.put(_SET_KEY, number + _NOT_CLOSED if generation else number, db=meta)
    if generation:
        transaction.put(_JOURNAL_KEY, _JOURNAL.pack(generation, groups), db=meta)
    else:
        transaction.delete(_JOURNAL_KEY, db=meta)


def pins_name(number: int) -> bytes:
    """Return the name of the table with the pins of a set."""
    return _names(number)[0]


def open_used(environment: Any, transaction: Any, meta: Any) -> tuple[TableSet, TableSet | None]:
    """Open the set in use, and the one that it has replaced if that is still needed."""
    number = number_used(transaction, meta)
    before = None
    if transaction.get(_BEFORE_KEY, db=meta) is not None:
        before = _open(environment, transaction, 1 - number)
    else:
        drop(environment, transaction, 1 - number)
    return _open(environment, transaction, number), before


def create_other(environment: Any, transaction: Any, used: TableSet) -> TableSet:
    """Create an empty set next to the one in use."""
    drop(environment, transaction, 1 - used.number)
    return _open(environment, transaction, 1 - used.number)


def activate(transaction: Any, meta: Any, tables: TableSet) -> None:
    """Put `tables` in use; the replaced set is kept until `drop_replaced`."""
    transaction.put(_SET_KEY, b"%d" % tables.number, db=meta)
    transaction.put(_BEFORE_KEY, b"", db=meta)


def drop_replaced(environment: Any, transaction: Any, meta: Any, before: TableSet) -> None:
    """Drop the set that was replaced."""
    transaction.delete(_BEFORE_KEY, db=meta)
    drop(environment, transaction, before.number)


def drop(environment: Any, transaction: Any, number: int) -> None:
    """Remove a set, if there is one."""
    for name in _names(number):
        try:
            table = environment.open_db(name, txn=transaction, create=False)
        except lmdb.NotFoundError:
            continue
        transaction.drop(table, delete=True)


def _open(environment: Any, transaction: Any, number: int) -> TableSet:
    pins, counts, checksums = (
        environment.open_db(name, txn=transaction) for name in _names(number)
    )
    return TableSet(number, pins, counts, checksums)


def _names(number: int) -> tuple[bytes, bytes, bytes]:
    suffix = _SETS[number]
    return b"pins" + suffix, b"counts" + suffix, b"sums" + suffix
