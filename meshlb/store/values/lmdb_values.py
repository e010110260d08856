"""Stores the replicated values of this node in LMDB, where its promises survive a restart.

Each key has the *record* of a Paxos acceptor: the promised ballot, the accepted ballot, and the
encrypted value (see `value_key`). The same commit saves the number and the size of the live values
and the state of the agreement. `meshlb.core.consensus` decides which record stays.

A read sees every `put` at once. A commit writes everything that was put before it began, and nobody
may be told of that before it ends. `begin_commit` leaves the part that waits for the disk to a
thread; whatever is put meanwhile belongs to the next commit. If a commit fails, everything stays in
memory for the next attempt. A durable commit goes to the `journal` while that has room. Otherwise
it goes to the tables, together with everything in the journal.

The values have a directory and an environment of their own, so that a release up to 0.1.0
that opens the data directory still finds its pins.

A change is *unflushed* until it is committed, and *unwritten* until the *tables* (LMDB) have it.
One commit is a *group*. The tables store a random id, the *generation*, and only journal groups
with that id are replayed at a start. A record is *set aside*, or *given up*, when the cluster's
value replaces one that only this node had; it is then kept in a second store under `GIVEN_UP`.

For one thread only, except `sync` and the function that `begin_commit` returns.
"""

import contextlib
import enum
import re
import shutil
import struct
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any, Final

import msgpack
import structlog
from sortedcontainers import SortedList

from meshlb.bounded import UNUSED_S, RecentCache, cache_key
from meshlb.core.consensus.ballots import next_of
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import SealError, StoreError, UnusableStoreError
from meshlb.records import dataclass
from meshlb.store.directory import OnUnusable, opened
from meshlb.store.environment import MAP_BYTES_FIRST, Environment, Failure
from meshlb.store.integrity import DATA, Owner, damaged, set_aside, set_aside_if_empty
from meshlb.store.journal import JOURNAL, Journal, check_end, groups_in, new_generation
from meshlb.store.values.value_key import KEY_FILE, ValueKey
from meshlb.wire.seal import Keyring
from meshlb.wire.values import PackedBallot, is_past

DIRECTORY: Final = "values"
"""The folder of the values in the data directory of the node."""

GIVEN_UP: Final = "given-up"
"""The folder for values that only this node had, and that the cluster has not accepted. Each
incident gets a subfolder, named by its time, that can be used as a data directory."""

GIVEN_UP_KEPT_S: Final = 30 * 24 * 3600.0
"""How long the values in `GIVEN_UP` are kept for an operator to inspect."""

CONTENTS: Final = "values"

SUSPECT: Final = "suspect"
"""An empty file which says that a running node has met a damaged record."""

NO_GENERATION: Final = b""
"""The generation of a store without a journal: the tables have everything."""

_NOTHING: Final = object()

RECENT_BYTES_MAX: Final = 32 * 1024 * 1024
"""The memory that cached records may take."""

ABSENT_KEYS_MAX: Final = 4_096
"""The cached keys without a record; one more empties the cache."""

RECORD_BYTES: Final = 512
"""The approximate memory that a record takes in addition to its value."""

JOURNALED_KEYS_MAX: Final = 8_192
"""At this many changed keys, the journal is written to the tables even if it has room. In a large
store each key has a page of its own, which LMDB copies in memory while clients wait."""

SCANNED_BYTES_MAX: Final = 1024 * 1024
"""The size of the values after which `scan_expiries` returns, because clients wait meanwhile."""

_FORMAT: Final = b"1"
_FORMAT_WITH_JOURNAL: Final = b"2"
"""The format of a store with an open journal, which releases up to 0.2.0.dev0 cannot read."""
_FORMAT_KEY: Final = b"format"
_GENERATION_KEY: Final = b"journal"
_MARKED_KEY: Final = b"marked"
"""The latest generation whose journal has a mark at its end; releases up to 0.3.1 write none."""
_LATE_KEY: Final = b"late"
"""The latest generation whose groups were not flushed one by one."""
_SIZES_KEY: Final = b"sizes"
_CHECK_KEY: Final = b"check"
_STATE_KEY: Final = b"state"

_SIZES: Final = struct.Struct("<QQ")
_NO_BALLOT: Final = Ballot(0, 0)
_FIRST: Final = Ballot(1, 1)
"""The ballot of values that were set aside; it is below any ballot of the node that opens them."""
_HEAD: Final = struct.Struct("<BQIH")
"""A record's head: `ValueEncoding`, expiry, length of the value, length of the ballots after it."""
_HEAD_BYTES: Final = _HEAD.size
_BALLOT: Final = rb"\x93" + 3 * rb"(?:\xcf.{8}|[\x00-\x7f]|\xcc.|\xcd..|\xce....)"
"""Three unsigned integers in MessagePack."""
_match_ballots: Final = re.compile(rb"\x93%b(%b)" % (_BALLOT, _BALLOT), re.DOTALL).match
"""Finds the accepted ballot after the promised one, in a fraction of the time of decoding them."""
_AFTER_ALL: Final = b"\xff" * 512
"""Greater than any key that LMDB takes."""

_DAMAGE: Final = (SealError, struct.error, zlib.error, ValueError, TypeError)
"""The errors that a damaged record may cause."""


class ValueEncoding(enum.IntEnum):
    """How a value is stored."""

    NONE = 0
    PLAIN = 1
    DEFLATED = 2


_NONE, _PLAIN, _ = ValueEncoding  # An attribute of an enum is slow to look up.

DEFLATED_FROM_BYTES: Final = 1_900
"""The size from which values are compressed. Smaller ones share a page of the disk as they are; a
larger one would take whole pages."""

_packer = msgpack.Packer(autoreset=True)
_log = structlog.get_logger(__name__)


def open_values(
    data_dir: Path,
    owner: Owner,
    keyring: Keyring,
    *,
    on_unusable: OnUnusable,
    is_durable: bool = False,
) -> "LmdbValues":
    """Open the values in `data_dir`; the caller closes them.

    Args:
        data_dir: the data directory of the node.
        owner: the node to which the values must belong.
        keyring: the secrets of the node, one of which decrypts the store.
        on_unusable: `empty` sets aside a store that is damaged or belongs to another cluster, and
            starts with an empty one.
        is_durable: see `LmdbValues`.

    Raises:
        UnusableStoreError: the store is unusable, and `on_unusable` is `stop`; the message says
            what to do.
        StoreError: the directory cannot be used.
    """
    directory = data_dir / DIRECTORY
    _remove_old(data_dir / GIVEN_UP, directory / DATA)
    set_aside_if_empty(directory)
    if (directory / JOURNAL).exists() and not (directory / DATA).exists():
        set_aside(directory, JOURNAL)  # It belongs to tables that were moved away.
    return opened(
        lambda: LmdbValues(directory, keyring, owner=owner, is_durable=is_durable),
        directory,
        KEY_FILE,
        JOURNAL,
        contents=CONTENTS,
        on_unusable=on_unusable,
    )


def _remove_old(given_up: Path, tables: Path) -> None:
    """Remove values that were given up more than `GIVEN_UP_KEPT_S` ago.

    The clock may be wrong at a start, so the last write to `tables` has to be that much later too.
    """
    with contextlib.suppress(OSError):
        now = min(time.time(), tables.stat().st_mtime)
        for folder in given_up.iterdir():
            if now - folder.stat().st_mtime > GIVEN_UP_KEPT_S:
                _log.info(
                    "deleting an expired backup of this node's key-value data that the cluster"
                    " had replaced",
                    folder=str(folder),
                )
                shutil.rmtree(folder, ignore_errors=True)  # Continue with the others on failure.


def _keys_in(given_up: Path, keyring: Keyring) -> Iterator[ValueKey]:
    """Yield the keys of given-up values that `keyring` decrypts, and encrypt them with it."""
    with _reencrypting(given_up):
        for folder in given_up.iterdir():
            with _reencrypting(folder):
                (folder / DIRECTORY / KEY_FILE).stat()  # `ValueKey` would make a missing one.
                yield ValueKey(folder / DIRECTORY, keyring)


@contextlib.contextmanager
def _reencrypting(folder: Path) -> Iterator[None]:
    """Log why given-up values cannot follow the keyring, unless an operator has removed them."""
    try:
        yield
    except (OSError, StoreError) as error:
        if not isinstance(error.__cause__ or error, FileNotFoundError | NotADirectoryError):
            is_unusable = isinstance(error, UnusableStoreError)  # Its remedy is for a store in use.
            _log.warning(
                "cannot re-encrypt given-up key-value data, so an earlier secret may still decrypt"
                " it; delete this folder unless you need it",
                folder=str(folder),
                reason="no secret of this node decrypts it" if is_unusable else str(error),
            )


def _size_bytes(record: Record) -> int:
    return RECORD_BYTES + (0 if record.value is None else len(record.value.data))


_Rows = dict[bytes, bytes | None]
"""Packed records by key; None for one that was removed."""


@dataclass(frozen=True, slots=True)
class _Group:
    """What one commit writes."""

    records: dict[bytes, Record | None]
    rows: _Rows
    state: bytes | None
    sizes: tuple[int, int]
    unflushed_bytes: int
    generation: bytes | None = None
    """The generation that the tables name from now on; None if the group goes to the journal."""


class LmdbValues:
    """A `core.consensus.value.RecordStore` and `StateStore` on disk.

    Attributes:
        keys: the number of live values; an expired one is live until it is deleted.
        size_bytes: the size of the live values and their keys.
        unflushed_bytes: the approximate size of the values that are not committed yet.
        changes: the number of records that were committed since the store was opened.
        is_durable: whether the store survives a power cut; see also `open_journal`.
        needs_sync: whether the journal has commits that `sync` has not flushed.
        environment: the LMDB environment.
    """

    keys: int
    size_bytes: int

    def __init__(
        self,
        directory: Path,
        keyring: Keyring,
        *,
        owner: Owner | None = None,
        map_bytes: int = MAP_BYTES_FIRST,
        is_durable: bool = False,
    ) -> None:
        """Open or create the store of `owner` in `directory`.

        Raises:
            UnusableStoreError: it is damaged, belongs to another cluster, or needs an unknown
                secret.
            StoreError: it cannot be opened; the message says what to do.
        """
        self.environment = Environment(
            directory,
            owner=owner,
            contents=CONTENTS,
            map_bytes=map_bytes,
            is_durable=is_durable,
            is_shared=not is_durable,
        )
        self.is_durable = is_durable
        self._is_flushed_late = self.needs_sync = False
        self._unwritten: dict[bytes, Record | None] = {}
        """The changes that the tables do not have yet."""
        self._unwritten_keys = SortedList()
        """Their keys, without those that were added since the last scan."""
        self._checked_upto = b""
        """The last key that `scan_expiries` has checked for damage."""
        self._unflushed: dict[bytes, Record | None] = {}
        """The changes that are not committed yet, which are a part of `_unwritten`."""
        self.unflushed_bytes = self.changes = 0
        self._journal: Journal | None = None
        self._is_marked = self._is_journal_lost = False
        self._journaled: _Rows = {}
        """The records that are in the journal, but not in the tables."""
        self._journaled_state: bytes | None = None
        self._group: _Group | None = None  # The commit that is under way.
        self._keyring = keyring
        self._aside: LmdbValues | None = None
        """The store for records that were set aside since this one was opened."""
        self._recent: RecentCache[bytes, Record] = RecentCache(
            RECENT_BYTES_MAX, _size_bytes, unit_bytes=1, unused_s=UNUSED_S
        )
        """Records of the tables; one in `_unwritten` takes precedence."""
        self._absent: set[bytes] = set()
        """Keys that are known to have no record, because a first write looks up its key often."""
        self._state: bytes | None = None
        self._is_open = True
        try:
            self._key = ValueKey(directory, keyring)
            self.environment.write(self._open_tables)
        except StoreError:
            self.environment.close()
            raise
        self.environment.on_reopened = self._reopen_tables
        self._given_up_keys = tuple(_keys_in(directory.parent / GIVEN_UP, keyring))

    def open_journal(self, *, is_flushed_late: bool = False) -> None:
        """Write durable commits to a journal from now on; any thread may call this.

        Until the journal is closed, releases up to 0.2.0.dev0 report that they cannot read this
        store. So a node does this once no such release might have to replace it.
        With `is_flushed_late`, a power cut may undo the commits since the last `sync`.

        Raises:
            StoreError: the journal cannot be opened; commits go to the tables as before.
        """
        if self.is_durable and self._journal is None:
            journal = Journal(self.environment.directory)
            self._is_marked = journal.mark_end()
            self._is_flushed_late = is_flushed_late and self._is_marked  # `sync` needs the mark.
            self._journal = journal

    def sync(self) -> None:
        """Flush the commits so far; call it in a thread. May raise StoreError."""
        self.needs_sync = False
        try:
            if self._journal is not None and self._generation:
                self._journal.flush()
        except StoreError as error:
            self._is_journal_lost |= isinstance(error.__cause__, FileNotFoundError)
            self.needs_sync = True
            raise

    def verify(self) -> None:
        """Decrypt the records whose pages LMDB cannot check, and close the store unchanged.

        These are the large ones, or all after the node has met a damaged one.

        Raises:
            DamagedStoreError: a record is damaged.
        """
        mark = self.environment.directory / SUSPECT
        with contextlib.closing(self.environment):
            from_bytes = 0 if mark.exists() else DEFLATED_FROM_BYTES
            for key, packed in self.environment.read().cursor(self._records):
                if len(key) + len(packed) >= from_bytes:
                    self._unpack(key, packed)
            mark.unlink(missing_ok=True)

    def _open_tables(self, transaction: Any) -> None:
        environment = self.environment.lmdb
        directory = self.environment.directory
        meta = self._meta = environment.open_db(b"meta", txn=transaction)
        self._records = environment.open_db(b"records", txn=transaction)
        stored = transaction.get(_FORMAT_KEY, _FORMAT, db=meta)
        if stored not in (_FORMAT, _FORMAT_WITH_JOURNAL):
            raise UnusableStoreError(
                f"the values in {directory} have format {stored.decode(errors='replace')} and this"
                f" program reads {_FORMAT_WITH_JOURNAL.decode()}: run the version that wrote it, or"
                f" move {DATA} away: the values come back from the other nodes"
            )
        check = transaction.get(_CHECK_KEY, db=meta)
        if check is None:
            transaction.put(_FORMAT_KEY, _FORMAT, db=meta)
            transaction.put(_SIZES_KEY, _SIZES.pack(0, 0), db=meta)
            transaction.put(_CHECK_KEY, self._key.encrypt(b"", _CHECK_KEY), db=meta)
        try:
            if check is not None:
                self._key.decrypt(check, _CHECK_KEY)
            self.keys, self.size_bytes = _SIZES.unpack(transaction.get(_SIZES_KEY, db=meta))
        except (SealError, struct.error, TypeError) as error:
            reason = f"its file {KEY_FILE} is missing, or belongs to another store"
            raise damaged(directory, reason, contents=CONTENTS) from error
        self._sizes = self.keys, self.size_bytes
        """The sizes that the tables have."""
        self._generation: bytes = transaction.get(_GENERATION_KEY, NO_GENERATION, db=meta)
        """The generation of the journal that belongs to the tables."""
        if self._generation:
            if transaction.get(_MARKED_KEY, db=meta) == self._generation:
                check_end(directory, contents=CONTENTS)
            is_late = transaction.get(_LATE_KEY, db=meta) == self._generation
            self._read_journal(ends_at_gap=is_late)

    def _read_journal(self, *, ends_at_gap: bool) -> None:
        """Read the journal of a store that was not closed, because it has what the tables lack.

        The tables get it with the next commit, so a full disk does not keep a node from starting.
        """
        for group in groups_in(
            self.environment.directory, self._generation, contents=CONTENTS, ends_at_gap=ends_at_gap
        ):
            rows, state, (self.keys, self.size_bytes) = msgpack.unpackb(group)
            self._journaled |= rows
            self._journaled_state = state or self._journaled_state
        for key, packed in self._journaled.items():
            self._unwritten[key] = None if packed is None else self._unpack(key, packed)

    def _reopen_tables(self) -> None:
        environment = self.environment.lmdb
        self._meta = environment.open_db(b"meta", create=False)
        self._records = environment.open_db(b"records", create=False)

    def set_keyring(self, keyring: Keyring, *, keeps_others: bool = False) -> None:
        """Use other secrets from now on; with `keeps_others`, the earlier ones still decrypt.

        Raises:
            StoreError: the file cannot be written; the earlier secrets still decrypt the store.
        """
        self._key.set_keyring(keyring, keeps_others=keeps_others)
        self._keyring = keyring
        for key in self._given_up_keys:
            with _reencrypting(key.directory.parent):
                key.set_keyring(keyring, keeps_others=keeps_others)

    # Reading -----------------------------------------------------------------------------

    def is_written(self, key: bytes) -> bool:
        """Return whether the last change of `key` is committed."""
        return key not in self._unflushed

    @property
    def is_state_written(self) -> bool:
        """Whether the state that was saved last is committed."""
        return self._state is None

    def get(self, key: bytes) -> Record | None:
        """Return the record of `key`, if there is one."""
        if key in self._absent:
            return None
        if key in self._unwritten:
            return self._unwritten[key]
        if (record := self._recent.get(key)) is not None:
            return record
        packed = self.environment.read().get(key, db=self._records)
        if packed is None:
            cache_key(self._absent, key, ABSENT_KEYS_MAX)
            return None
        record = self._unpack(key, packed)
        self._recent.put(key, record)
        return record

    def scan(self, after: bytes | None, limit: int) -> list[tuple[bytes, Record]]:
        """Return at most `limit` records with keys above `after`, in order; empty at the end."""
        return [(key, self._record(key, row)) for key, row in islice(self._after(after), limit)]

    def scan_newer(
        self,
        after: bytes | None,
        upto: bytes | None,
        limit: int,
        known: Mapping[bytes, Ballot],
    ) -> list[tuple[bytes, Record | None]]:
        """Return records like `scan`, up to the key `upto`, for a comparison with `known`.

        A record is None unless its ballot is newer than that in `known`, which saves decryption.
        """
        found: list[tuple[bytes, Record | None]] = []
        for key, row in islice(self._after(after), limit):
            if upto is not None and key > upto:
                break
            is_newer = self._accepted(row) > known.get(key, _NO_BALLOT)
            found.append((key, self._record(key, row) if is_newer else None))
        return found

    def scan_ballots(self, after: bytes | None, limit: int) -> list[tuple[bytes, Ballot]]:
        """Return keys like `scan`, with the accepted ballot of each; no value is decrypted."""
        return [(key, self._accepted(row)) for key, row in islice(self._after(after), limit)]

    def scan_packed(self, after: bytes | None, limit: int) -> dict[bytes, PackedBallot]:
        """Return keys like `scan`, with their packed ballots; no record is decoded."""
        found: dict[bytes, Any] = {}
        for key, row in islice(self._after(after), limit):
            match = isinstance(row, bytes) and _match_ballots(row, _HEAD_BYTES)
            found[key] = (match[1] if match else _packer.pack(self._accepted(row))) + key
        return found

    def scan_expiries(self, after: bytes | None, limit: int) -> list[tuple[bytes, int | None]]:
        """Return keys like `scan`, but fewer if values are large; see `RecordStore`.

        The first pass through the store decrypts each value, to find damage before a client does.
        """
        found: list[tuple[bytes, int | None]] = []
        size_bytes = 0
        for key, row in islice(self._after(after), limit):
            # A ballot with a stamp marks a change by a minority, whose expiry is not reported.
            has_stamp = self._accepted(row).stamp
            if isinstance(row, bytes):
                if key > self._checked_upto:
                    self._unpack(key, row)
                    self._checked_upto = key
                has_value, at_ms, data_bytes, _ = _HEAD.unpack_from(row)
                size_bytes += data_bytes
            else:
                has_value = row.value
                at_ms = row.value and row.value.expires_at_ms
            found.append((key, at_ms if has_value and not has_stamp else None))
            if size_bytes >= SCANNED_BYTES_MAX:
                break
        return found

    def live_keys(
        self, after: bytes | None, limit: int, upto: bytes | None = None, *, now_ms: int
    ) -> list[bytes]:
        """Return at most `limit` keys of a range whose value has not expired, in order."""
        last = upto or _AFTER_ALL
        rows = takewhile(lambda item: item[0] <= last, self._after(after))
        live = (key for key, row in rows if _is_live(row, now_ms))
        return list(islice(live, limit))

    def live_values(
        self, after: bytes | None, *, now_ms: int
    ) -> Iterator[tuple[bytes, Value | None]]:
        """Yield all keys above `after` with their live values, if any; nothing is cached."""
        try:
            for key, row in self._after(after):
                value = self._value(key, row) if isinstance(row, bytes) else row.value
                yield key, None if value is None or is_past(value.expires_at_ms, now_ms) else value
        except _DAMAGE as error:
            raise self._damaged() from error

    def _after(self, start: bytes | None) -> Iterator[tuple[bytes, Record | bytes]]:
        """Yield the keys above `start` in order, with their records; those from disk are packed."""
        unwritten = self._unwritten
        in_order = self._unwritten_keys
        # Dicts keep the order of insertion, so the keys that are not sorted yet are the last ones.
        if added := len(unwritten) - len(in_order):
            in_order.update(islice(reversed(unwritten), added))
        changes = in_order.irange(start, inclusive=(False, True))
        changed = next(changes, _AFTER_ALL)
        replaced = start
        cursor = self.environment.read().cursor(self._records)
        stored = cursor.iternext() if cursor.set_range(start or b"") else ()
        # Merge both sorted sequences. A change in memory hides the stored row with the same key.
        for key, packed in chain(stored, [(_AFTER_ALL, b"")]):
            while changed <= key:
                if changed is _AFTER_ALL:
                    return
                if (record := unwritten[changed]) is not None:
                    yield changed, record
                changed, replaced = next(changes, _AFTER_ALL), changed
            if key != replaced:
                yield key, packed

    # Writing -----------------------------------------------------------------------------

    def put(self, key: bytes, record: Record) -> None:
        """Replace the record of `key`; the new one survives the process after `commit`."""
        self._change(key, record)

    def remove(self, key: bytes) -> None:
        """Remove the record of `key`."""
        self._change(key, None)
        self._recent.drop(key)

    def set_aside(self, key: bytes, record: Record) -> bool:
        """Keep `record` in a folder of its own, where a node without a cluster can read it.

        Returns False if the disk fails, which the next commit reports.
        """
        if self._aside is None:
            began = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
            folder = self.environment.directory.parent / GIVEN_UP / began / DIRECTORY
            try:
                self._aside = LmdbValues(folder, self._keyring, is_durable=self.is_durable)
            except StoreError:
                return False
            self._given_up_keys += (self._aside._key,)
            _log.warning(
                "the cluster's key-value data replaces this node's for some keys; this folder"
                f" keeps the replaced values for {GIVEN_UP_KEPT_S / 86_400:.0f} days",
                folder=str(folder.parent),
            )
        self._aside.put(key, Record(next_of(_FIRST), _FIRST, record.value, ()))
        return True

    def _change(self, key: bytes, record: Record | None) -> None:
        if key in self._absent:
            self._absent.remove(key)
        elif before := self._live_bytes(key):
            self.keys -= 1
            self.size_bytes -= before
        if record is not None and (value := record.value) is not None:
            after = len(key) + len(value.data)
            self.keys += 1
            self.size_bytes += after
            self.unflushed_bytes += after
        self._unwritten[key] = self._unflushed[key] = record

    def _live_bytes(self, key: bytes) -> int:
        """Return what `key` adds to `size_bytes`; 0 only if it has no value."""
        is_unwritten = key in self._unwritten
        record = self._unwritten[key] if is_unwritten else self._recent.get(key)
        if is_unwritten or record is not None:
            value = None if record is None else record.value
            return 0 if value is None else len(key) + len(value.data)
        packed = self.environment.read().get(key, db=self._records)
        if packed is None:
            return 0
        has_value, _, data_bytes, _ = _HEAD.unpack_from(packed)
        return len(key) + int(data_bytes) if has_value else 0

    def load_state(self) -> bytes | None:
        """Return the state of the agreement that was saved last; None in a new store."""
        if (state := self._state or self._journaled_state) is not None:
            return state
        saved: bytes | None = self.environment.read().get(_STATE_KEY, db=self._meta)
        return saved

    def save_state(self, state: bytes) -> None:
        """Replace the saved state; the new one survives the process after `commit`."""
        self._state = state

    def commit(self) -> None:
        """Commit all changes, and wait for the disk.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        while (commit := self.begin_commit()) is not None:
            self.end_commit(commit())

    def begin_commit(self) -> Callable[[], Failure | OSError] | None:
        """Begin to commit all changes; `end_commit` has to follow.

        Returns:
            A function that finishes the commit, in any thread, and whose result `end_commit` takes;
                None if there is nothing to commit.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        assert self._group is None, "one commit at a time"
        # Records that were set aside have to be saved before this store removes them.
        if self._aside is not None and (first := self._aside.begin_commit()) is not None:
            return first
        # When closing, commit even without changes, to move the journal into the tables.
        if not self._unflushed and self._state is None and (self._is_open or not self._generation):
            return None
        rows: _Rows = {
            key: None if record is None else self._pack(key, record)
            for key, record in self._unflushed.items()
        }
        sizes = self.keys, self.size_bytes
        group = _Group(self._unflushed.copy(), rows, self._state, sizes, self.unflushed_bytes)
        return self._begin_in_journal(group) or self._begin_in_tables(group)

    def _begin_in_journal(self, group: _Group) -> Callable[[], OSError | None] | None:
        """Return a function that writes `group` to the journal; None if that has no room."""
        journal = self._journal
        if journal is None or not self._is_open or not journal.has_room(group.unflushed_bytes):
            return None
        if len(self._journaled) >= JOURNALED_KEYS_MAX:
            return None
        packed = _packer.pack((group.rows, group.state, group.sizes))
        if not journal.has_room(len(packed)):
            return None
        self._group = group
        return partial(journal.write if self._is_flushed_late else journal.append, packed)

    def _begin_in_tables(self, group: _Group) -> Callable[[], Failure]:
        """Return a function that writes `group` and everything in the journal to the tables."""
        rows = self._journaled | group.rows
        state = group.state or self._journaled_state
        is_last = self._journal is None or self._is_journal_lost or not self._is_open
        generation = NO_GENERATION if is_last else new_generation()
        commit = self.environment.begin(
            lambda transaction: self._put_rows(transaction, rows, state, group.sizes, generation)
        )
        self._group = replace(group, records=self._unwritten.copy(), generation=generation)
        return commit

    def end_commit(self, failure: Exception | None) -> bool:
        """Finish a commit; return True if it succeeded, False if it has to be repeated at once.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        if self._aside is not None and self._aside._group is not None:
            self._aside.end_commit(failure)
            return False
        group = self._group
        self._group = None
        assert group is not None, "no commit has begun"
        if group.generation is None:
            if failure is not None:
                raise self.environment.unwritable(failure) from failure
            self.needs_sync = self._is_flushed_late
            self._journaled |= group.rows
            self._journaled_state = group.state or self._journaled_state
        elif self.environment.end(failure):
            self._forget_committed(group, group.generation)
        else:
            return False
        for key, record in group.records.items():
            # A key that was changed again during the commit stays for the next one.
            if self._unflushed.get(key, _NOTHING) is record:
                del self._unflushed[key]
        if self._state is group.state:
            self._state = None
        self.unflushed_bytes -= group.unflushed_bytes
        self.changes += len(group.rows)
        return True

    def _forget_committed(self, group: _Group, generation: bytes) -> None:
        """Forget the changes that are in the tables now, and start a new journal."""
        for key, record in group.records.items():
            if self._unwritten[key] is record:
                del self._unwritten[key]
                if record is not None:
                    self._recent.put(key, record)
        self._unwritten_keys.clear()
        self._journaled = {}
        self._journaled_state = None
        self._sizes = group.sizes
        self._generation = generation
        if self._journal is not None:
            self._journal.begin(generation)

    def _put_rows(
        self,
        transaction: Any,
        rows: _Rows,
        state: bytes | None,
        sizes: tuple[int, int],
        generation: bytes,
    ) -> None:
        """Write `rows` to the tables, and the generation of the journal's next groups."""
        for key, packed in sorted(rows.items()):
            if packed is None:
                transaction.delete(key, db=self._records)
            else:
                transaction.put(key, packed, db=self._records)
        if state is not None:
            transaction.put(_STATE_KEY, state, db=self._meta)
        if self._sizes != sizes:
            transaction.put(_SIZES_KEY, _SIZES.pack(*sizes), db=self._meta)
        if self._generation != generation:
            format_ = _FORMAT_WITH_JOURNAL if generation else _FORMAT
            transaction.put(_FORMAT_KEY, format_, db=self._meta)
            transaction.put(_GENERATION_KEY, generation, db=self._meta)
            if self._is_flushed_late:
                transaction.put(_LATE_KEY, generation, db=self._meta)
            if self._is_marked:
                transaction.put(_MARKED_KEY, generation, db=self._meta)

    # Records as bytes --------------------------------------------------------------------

    def _pack(self, key: bytes, record: Record) -> bytes:
        promised, accepted, value, earlier = record
        ballots: bytes = _packer.pack((promised, accepted, earlier))
        if value is None:
            return _HEAD.pack(_NONE, 0, 0, len(ballots)) + ballots
        form = _PLAIN
        data = value.data
        if len(data) >= DEFLATED_FROM_BYTES:
            form, data = _deflated(data)
        head = _HEAD.pack(form, value.expires_at_ms, len(value.data), len(ballots)) + ballots
        return head + self._key.encrypt(data, head + key)

    def _unpack(self, key: bytes, packed: bytes) -> Record:
        try:
            _, _, _, ballots_bytes = _HEAD.unpack_from(packed)
            end = _HEAD.size + ballots_bytes
            promised, accepted, earlier = msgpack.unpackb(packed[_HEAD.size : end])
            return Record(
                Ballot(*promised),
                Ballot(*accepted),
                self._value(key, packed),
                tuple(Ballot(*each) for each in earlier),
            )
        except _DAMAGE as error:
            raise self._damaged() from error

    def _value(self, key: bytes, packed: bytes) -> Value | None:
        form, expires_at_ms, _, ballots_bytes = _HEAD.unpack_from(packed)
        if form == _NONE:
            return None
        end = _HEAD.size + ballots_bytes
        data = self._key.decrypt(packed[end:], packed[:end] + key)
        return Value(data if form == _PLAIN else zlib.decompress(data), expires_at_ms)

    def _record(self, key: bytes, row: Record | bytes) -> Record:
        return self._unpack(key, row) if isinstance(row, bytes) else row

    def _accepted(self, row: Record | bytes) -> Ballot:
        if not isinstance(row, bytes):
            return row.accepted
        try:
            end = _HEAD_BYTES + _HEAD.unpack_from(row)[3]
            _, (counter, proposer, stamp), _ = msgpack.unpackb(row[_HEAD_BYTES:end])
            return tuple.__new__(Ballot, (counter, proposer, stamp))  # Twice as fast as `Ballot`.
        except _DAMAGE as error:
            raise self._damaged() from error

    def _damaged(self) -> UnusableStoreError:
        """Return the error for a damaged record.

        To continue without it could break a promise on which other nodes rely.
        """
        with contextlib.suppress(OSError):
            (self.environment.directory / SUSPECT).touch(0o600)
        reason = "a value cannot be decrypted"
        return damaged(self.environment.directory, reason, contents=CONTENTS)

    # The end -----------------------------------------------------------------------------

    def close(self) -> None:
        """Commit and close; closing twice does no harm."""
        if not self._is_open:
            return
        self._is_open = False
        if self._aside is not None:
            self._aside.close()
        try:
            self.commit()
        except StoreError as error:
            _log.error(
                "could not save the latest key-value writes to disk while closing the store",
                reason=str(error),
            )
        if self._journal is not None:
            self._journal.close()
        self.environment.close()


def _is_live(row: Record | bytes, now_ms: int) -> bool:
    if isinstance(row, bytes):
        form, expires_at_ms, _, _ = _HEAD.unpack_from(row)
        return form != _NONE and not is_past(expires_at_ms, now_ms)
    return row.value is not None and not is_past(row.value.expires_at_ms, now_ms)


def _deflated(data: bytes) -> tuple[ValueEncoding, bytes]:
    """Compress a value, if that makes it smaller.

    Sessions are mostly text, of which compression saves half, and with it half of the pages on the
    disk.
    """
    deflated = zlib.compress(data, 1)
    return (
        (ValueEncoding.DEFLATED, deflated)
        if len(deflated) < len(data)
        else (ValueEncoding.PLAIN, data)
    )
