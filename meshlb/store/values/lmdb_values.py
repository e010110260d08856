"""Stores this node's replicated values in LMDB, so that its Paxos promises survive a restart.

Each key has the record of a Paxos acceptor: the promised ballot, the accepted ballot, and the
encrypted value (see `value_key`). A ballot is the number that orders attempts to change a value.
The same commit saves the number and the size of the live values, and the member's consensus state.
`meshlb.core.consensus` decides which record wins.

A read sees every `put` at once. A commit writes everything that was put before it began, and none
of that may be acknowledged before it ends. `begin_commit` leaves the part that waits for the disk
to a thread; whatever is put meanwhile belongs to the next commit. If a commit fails, everything
stays in memory for the next attempt.

A durable commit is appended to the write-ahead log (`journal`) while that has space. Otherwise it
goes to the LMDB tables, together with everything in the journal; that is a checkpoint. So a change
passes three stages:

    after `put`           it is only in memory, in `_uncommitted` and `_not_in_lmdb`
    after a commit        it is in the journal, and stays in `_not_in_lmdb` for reads
    after a checkpoint    it is in LMDB

Each checkpoint stores a new random id, the generation. At a start, only the journal entries with
that id are replayed.

When the cluster's value replaces one that only this node had, the old record is given up: it is set
aside in a second store under `GIVEN_UP_FOLDER`, for an operator to inspect.

The values have a directory and an LMDB environment of their own.

Use a store from one thread only, except for `sync`, `open_journal` and the function that
`begin_commit` returns.
"""

import contextlib
import enum
import re
import shutil
import struct
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any, Final

import msgpack
import structlog
from sortedcontainers import SortedList

from meshlb.bounded import UNUSED_S, RecentCache, cache_key
from meshlb.core.consensus.ballots import next_ballot
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import SealError, StoreError, UnusableStoreError
from meshlb.files.existence import file_exists
from meshlb.records import dataclass
from meshlb.store.directory import OnUnusable, open_or_replace
from meshlb.store.environment import INITIAL_MAP_BYTES, CommitFailure, Environment
from meshlb.store.integrity import (
    DATA_FILE,
    Owner,
    damaged_store_error,
    set_aside,
    set_aside_if_empty,
)
from meshlb.store.journal import JOURNAL_FILE, Journal, check_end_mark, new_generation, read_entries
from meshlb.store.values.chunk_expiry import expiry_in_force, without_chunk_date
from meshlb.store.values.value_key import KEY_FILE, ValueKey
from meshlb.wire.seal import Keyring
from meshlb.wire.values import PackedBallot, is_past

VALUES_FOLDER: Final = "values"
"""The folder of the values in the data directory of the node."""

GIVEN_UP_FOLDER: Final = "given-up"
"""The folder for values that only this node had, and that the cluster has not accepted. Each
process gets a subfolder, named by the time of its first incident, that can be used as a data
directory."""

GIVEN_UP_KEPT_S: Final = 30 * 24 * 3600.0
"""How long the values in `GIVEN_UP_FOLDER` are kept for an operator to inspect."""

CONTENTS: Final = "values"
"""What error messages and the log call the contents of this store."""

DAMAGE_SEEN_FILE: Final = "suspect"
"""An empty file that is created when a damaged record is met; `verify` then checks every record."""

NO_GENERATION: Final = b""
"""The generation of a store without a journal, whose LMDB tables have everything."""

_MISSING: Final = object()
"""A default for `dict.get` that differs from None, which stands for a removed record."""

CACHE_BYTES_MAX: Final = 32 * 1024 * 1024
"""The memory that cached records may take."""

ABSENT_KEYS_MAX: Final = 4_096
"""The most keys that are cached as having no record; one more empties that cache."""

RECORD_OVERHEAD_BYTES: Final = 512
"""The approximate memory that a record takes in addition to its value."""

JOURNALED_KEYS_MAX: Final = 8_192
"""The number of changed keys at which the journal is written to LMDB even if it has space left.

In a large store each key is on a page of its own, which LMDB copies in memory while clients wait.
"""

SCANNED_BYTES_MAX: Final = 1024 * 1024
"""The total size of values after which `scan_expiries` returns early, because clients wait."""

_FORMAT: Final = b"1"
_FORMAT_WITH_JOURNAL: Final = b"2"
"""The format of a store with an open journal."""
# The keys of the table `meta`.
_FORMAT_KEY: Final = b"format"
_GENERATION_KEY: Final = b"journal"
_END_MARKED_KEY: Final = b"marked"
"""The key of the latest generation whose journal file has a mark at its end.

Releases up to 0.3.1 write no such mark.
"""
_FLUSHED_LATE_KEY: Final = b"late"
"""The key of the latest generation whose journal entries were not flushed one by one."""
_SIZES_KEY: Final = b"sizes"
_CHECK_KEY: Final = b"check"
"""The key of an encrypted empty string, which proves that the key file belongs to this store."""
_STATE_KEY: Final = b"state"

_SIZES: Final = struct.Struct("<QQ")
"""The number of live values, and their size in bytes."""
_NO_BALLOT: Final = Ballot(0, 0)
_GIVEN_UP_BALLOT: Final = Ballot(1, 1)
"""The ballot of values that were set aside; it is below any ballot of the node that opens them."""
_HEADER: Final = struct.Struct("<BQIH")
"""A packed record's header: `ValueEncoding`, expiry, length of the value, length of the ballots.

The ballots follow in MessagePack, and then the encrypted value. The length of the value is that
before compression and encryption.
"""
_HEADER_BYTES: Final = _HEADER.size
_BALLOT_PATTERN: Final = rb"\x93" + 3 * rb"(?:\xcf.{8}|[\x00-\x7f]|\xcc.|\xcd..|\xce....)"
"""A regular expression for one ballot: a MessagePack array of three unsigned integers."""
_match_ballots: Final = re.compile(
    rb"\x93%b(%b)" % (_BALLOT_PATTERN, _BALLOT_PATTERN), re.DOTALL
).match
"""Captures the accepted ballot, which follows the promised one, much faster than decoding them."""
_AFTER_ALL_KEYS: Final = b"\xff" * 512
"""A sentinel that sorts after any key that LMDB accepts."""

_DAMAGE_ERRORS: Final = (SealError, struct.error, zlib.error, ValueError, TypeError)
"""The errors that a damaged record may cause."""


class ValueEncoding(enum.IntEnum):
    """How a value is stored."""

    NONE = 0
    PLAIN = 1
    DEFLATED = 2


_NONE, _PLAIN, _ = ValueEncoding  # An attribute of an enum is slow to look up.

DEFLATED_FROM_BYTES: Final = 1_900
"""The size from which values are compressed.

Smaller values share a page of the disk anyway, but a larger one would take whole pages.
"""

_packer = msgpack.Packer(autoreset=True)
_log = structlog.get_logger(__name__)


def open_values(
    data_dir: Path,
    owner: Owner,
    keyring: Keyring,
    *,
    on_unusable: OnUnusable,
    is_durable: bool = False,
) -> LmdbValues:
    """Open the values in `data_dir`; the caller closes them.

    Args:
        data_dir: the data directory of the node.
        owner: the node to which the values must belong.
        keyring: the secrets of the node, one of which decrypts the store.
        on_unusable: `empty` sets aside a store that is damaged or belongs to another cluster, and
            starts with an empty one.
        is_durable: whether the store survives a power cut.

    Raises:
        UnusableStoreError: the store is unusable, and `on_unusable` is `stop`; the message says
            what to do.
        StoreError: the directory cannot be used.
    """
    directory = data_dir / VALUES_FOLDER
    _remove_old_given_up(data_dir / GIVEN_UP_FOLDER, directory / DATA_FILE)
    set_aside_if_empty(directory)
    with contextlib.suppress(OSError):
        if file_exists(directory / JOURNAL_FILE) and not file_exists(directory / DATA_FILE):
            set_aside(directory, JOURNAL_FILE)  # It belongs to an LMDB file that was moved away.
    return open_or_replace(
        lambda: LmdbValues(directory, keyring, owner=owner, is_durable=is_durable),
        directory,
        KEY_FILE,
        JOURNAL_FILE,
        contents=CONTENTS,
        on_unusable=on_unusable,
    )


def _remove_old_given_up(given_up_folder: Path, data_file: Path) -> None:
    """Delete the folders of given-up values that are older than `GIVEN_UP_KEPT_S`.

    The clock may be wrong at a start, so the last write to the store's `data_file` has to be that
    much later than the folder too.
    """
    with contextlib.suppress(OSError):
        now = min(time.time(), data_file.stat().st_mtime)
        for folder in given_up_folder.iterdir():
            if now - _last_given_up_at(folder) > GIVEN_UP_KEPT_S:
                _log.info(
                    "deleting an expired backup of this node's key-value data that the cluster"
                    " had replaced",
                    folder=str(folder),
                )
                shutil.rmtree(folder, ignore_errors=True)  # Continue with the others on failure.


def _last_given_up_at(folder: Path) -> float:
    """Return when a value was last added to `folder`, which can be long after its creation."""
    try:
        return (folder / VALUES_FOLDER / DATA_FILE).stat().st_mtime
    except OSError:  # The store in it was never created, or an operator has moved it.
        return folder.stat().st_mtime


def _open_given_up_keys(given_up_folder: Path, keyring: Keyring) -> Iterator[ValueKey]:
    """Yield the encryption key of each store of given-up values that `keyring` can decrypt.

    Opening a key also encrypts it again with the secrets of `keyring`.
    """
    with _logging_reencryption_errors(given_up_folder):
        for folder in given_up_folder.iterdir():
            with _logging_reencryption_errors(folder):
                # Raise if the key file is missing, because `ValueKey` would generate a new one.
                (folder / VALUES_FOLDER / KEY_FILE).stat()
                yield ValueKey(folder / VALUES_FOLDER, keyring)


@contextlib.contextmanager
def _logging_reencryption_errors(folder: Path) -> Iterator[None]:
    """Suppress and log a failure to re-encrypt the key of the given-up values in `folder`.

    Nothing is logged if the files are missing, as when an operator has removed them.
    """
    try:
        yield
    except (OSError, StoreError) as error:
        if not isinstance(error.__cause__ or error, FileNotFoundError | NotADirectoryError):
            # The advice in an `UnusableStoreError` is meant for a store in use, so it is left out.
            is_unusable = isinstance(error, UnusableStoreError)
            _log.warning(
                "cannot re-encrypt given-up key-value data, so an earlier secret may still decrypt"
                " it; delete this folder unless you need it",
                folder=str(folder),
                reason="no secret of this node decrypts it" if is_unusable else str(error),
            )


def _cached_size_bytes(record: Record) -> int:
    """Return the approximate memory that `record` takes in the cache."""
    return RECORD_OVERHEAD_BYTES + (0 if record.value is None else len(record.value.data))


_Rows = dict[bytes, bytes | None]
"""Packed records by key; None for one that was removed."""


@dataclass(frozen=True, slots=True)
class _ChangeSet:
    """The changes that one commit writes, which become one entry if they go to the journal."""

    records: dict[bytes, Record | None]
    """The records as they were when the commit began, to tell which have changed again since."""
    rows: _Rows
    state: bytes | None
    """The consensus state; None if it has not changed."""
    sizes: tuple[int, int]
    """The number of live values, and their size in bytes."""
    uncommitted_bytes: int
    generation: bytes | None = None
    """For a commit to LMDB, the generation that it stores; None for a commit to the journal."""


class LmdbValues:
    """A `core.consensus.value.RecordStore` and `StateStore` on disk.

    Attributes:
        key_count: the number of live values; an expired value counts as live until it is deleted.
        size_bytes: the size of the live values and their keys.
        uncommitted_bytes: the approximate size of the values that are not committed yet.
        committed_records: the number of records that were committed since the store was opened.
        is_durable: whether the store survives a power cut; see also `open_journal`.
        needs_sync: whether the journal has commits that `sync` has not flushed.
        environment: the LMDB environment.
    """

    key_count: int
    size_bytes: int

    def __init__(
        self,
        directory: Path,
        keyring: Keyring,
        *,
        owner: Owner | None = None,
        map_bytes: int = INITIAL_MAP_BYTES,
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
        self._is_flushed_late = self.needs_sync = False  # See `open_journal`.
        self._not_in_lmdb: dict[bytes, Record | None] = {}
        """The changes that LMDB does not have yet, committed or not; None stands for a removal."""
        self._keys_not_in_lmdb = SortedList()
        """The keys of `_not_in_lmdb` in order, except those that were added since the last scan."""
        self._checked_upto = b""
        """The last key that `scan_expiries` has checked for damage."""
        self._uncommitted: dict[bytes, Record | None] = {}
        """The changes that are not committed yet, which are a part of `_not_in_lmdb`."""
        self.uncommitted_bytes = self.committed_records = 0
        self._journal: Journal | None = None
        # The end mark lets a start detect an emptied or truncated journal. A journal is lost if
        # `sync` has found its file removed or emptied.
        self._journal_has_end_mark = self._is_journal_lost = False
        self._journaled: _Rows = {}
        """The packed records that are in the journal, but not in LMDB yet."""
        self._journaled_state: bytes | None = None
        """The latest consensus state in the journal; None if the journal has none."""
        self._running_commit: _ChangeSet | None = None  # The commit that is under way.
        self._keyring = keyring
        self._given_up_store: LmdbValues | None = None
        """The store for the records that were given up since this one was opened, if any."""
        self._cache: RecentCache[bytes, Record] = RecentCache(
            CACHE_BYTES_MAX, _cached_size_bytes, unit_bytes=1, unused_s=UNUSED_S
        )
        """A cache of the records in LMDB; a record in `_not_in_lmdb` takes precedence."""
        self._absent_keys: set[bytes] = set()
        """Keys that are known to have no record, because a first write looks up its key often."""
        self._uncommitted_state: bytes | None = None
        """The consensus state that waits for a commit; None if the last one is committed."""
        self._is_open = True
        try:
            self._encryption_key = ValueKey(directory, keyring)
            self.environment.write(self._open_tables)
        except StoreError:
            self.environment.close()
            raise
        self.environment.on_reopened.subscribe(self._reopen_tables)
        self._given_up_encryption_keys = tuple(
            _open_given_up_keys(directory.parent / GIVEN_UP_FOLDER, keyring)
        )

    def open_journal(self, *, is_flushed_late: bool = False) -> None:
        """Write durable commits to a journal from now on; any thread may call this.

        With `is_flushed_late`, commits are not flushed one by one, so a power cut may undo those
        since the last `sync`.

        Raises:
            StoreError: the journal cannot be opened; commits go to the tables as before.
        """
        if self.is_durable and self._journal is None:
            journal = Journal(self.environment.directory)
            self._journal_has_end_mark = journal.mark_end()
            # `sync` fails on a journal without an end mark, so each commit has to be flushed then.
            self._is_flushed_late = is_flushed_late and self._journal_has_end_mark
            self._journal = journal

    def sync(self) -> None:
        """Flush the commits so far; call it in a thread. May raise StoreError."""
        self.needs_sync = False
        try:
            if self._journal is not None and self._generation:
                self._journal.flush()
        except StoreError as error:
            # If the file was removed or emptied, further commits go directly to LMDB.
            self._is_journal_lost |= isinstance(error.__cause__, FileNotFoundError)
            self.needs_sync = True
            raise

    def verify(self) -> None:
        """Check for damage that a check of LMDB's pages cannot find, and close the store unchanged.

        This decrypts the large records, which have pages of their own. If a running node has met a
        damaged record before, it decrypts all records.

        Raises:
            DamagedStoreError: a record is damaged.
        """
        marker_file = self.environment.directory / DAMAGE_SEEN_FILE
        with contextlib.closing(self.environment):
            checked_bytes_min = 0 if marker_file.exists() else DEFLATED_FROM_BYTES
            for key, packed in self.environment.read_transaction().cursor(self._records_table):
                if len(key) + len(packed) >= checked_bytes_min:
                    self._unpack(key, packed)
            marker_file.unlink(missing_ok=True)

    def _open_tables(self, transaction: Any) -> None:
        """Open or create the tables, check their format and key, and replay the journal."""
        environment = self.environment.lmdb
        directory = self.environment.directory
        meta = self._meta_table = environment.open_db(b"meta", txn=transaction)
        self._records_table = environment.open_db(b"records", txn=transaction)
        stored = transaction.get(_FORMAT_KEY, _FORMAT, db=meta)
        if stored not in (_FORMAT, _FORMAT_WITH_JOURNAL):
            raise UnusableStoreError(
                f"the values in {directory} have format {stored.decode(errors='replace')} and this"
                f" program reads {_FORMAT_WITH_JOURNAL.decode()}: run the version that wrote it, or"
                f" move {DATA_FILE} away: the values come back from the other nodes"
            )

        key_check = transaction.get(_CHECK_KEY, db=meta)
        if key_check is None:  # The store is new.
            transaction.put(_FORMAT_KEY, _FORMAT, db=meta)
            transaction.put(_SIZES_KEY, _SIZES.pack(0, 0), db=meta)
            transaction.put(_CHECK_KEY, self._encryption_key.encrypt(b"", _CHECK_KEY), db=meta)
        try:
            if key_check is not None:
                self._encryption_key.decrypt(key_check, _CHECK_KEY)
            self.key_count, self.size_bytes = _SIZES.unpack(transaction.get(_SIZES_KEY, db=meta))
        except (SealError, struct.error, TypeError) as error:
            reason = f"its file {KEY_FILE} is missing, or belongs to another store"
            raise damaged_store_error(directory, reason, contents=CONTENTS) from error

        self._sizes_in_lmdb = self.key_count, self.size_bytes
        """The number and the size of the live values, as they are stored in LMDB."""
        self._generation: bytes = transaction.get(_GENERATION_KEY, NO_GENERATION, db=meta)
        """The generation of the journal entries that LMDB lacks; empty if there is no journal."""
        if self._generation:
            if transaction.get(_END_MARKED_KEY, db=meta) == self._generation:
                check_end_mark(directory, contents=CONTENTS)
            was_flushed_late = transaction.get(_FLUSHED_LATE_KEY, db=meta) == self._generation
            self._read_journal(ends_at_gap=was_flushed_late)

    def _read_journal(self, *, ends_at_gap: bool) -> None:
        """Load the journal of a store that was not closed, because it has commits that LMDB lacks.

        They are written to LMDB only with the next commit, so that a full disk does not keep the
        node from starting.
        """
        for payload in read_entries(
            self.environment.directory, self._generation, contents=CONTENTS, ends_at_gap=ends_at_gap
        ):
            rows, state, (self.key_count, self.size_bytes) = msgpack.unpackb(payload)
            self._journaled |= rows
            self._journaled_state = state or self._journaled_state
        for key, packed in self._journaled.items():
            self._not_in_lmdb[key] = None if packed is None else self._unpack(key, packed)

    def _reopen_tables(self) -> None:
        environment = self.environment.lmdb
        self._meta_table = environment.open_db(b"meta", create=False)
        self._records_table = environment.open_db(b"records", create=False)

    def set_keyring(self, keyring: Keyring, *, keeps_others: bool = False) -> None:
        """Use other secrets from now on; with `keeps_others`, the earlier ones still decrypt.

        Raises:
            StoreError: the file cannot be written; the earlier secrets still decrypt the store.
        """
        self._encryption_key.set_keyring(keyring, keeps_others=keeps_others)
        self._keyring = keyring
        for key in self._given_up_encryption_keys:
            with _logging_reencryption_errors(key.directory.parent):
                key.set_keyring(keyring, keeps_others=keeps_others)

    # Reading -----------------------------------------------------------------------------

    def is_written(self, key: bytes) -> bool:
        """Return whether the last change of `key` is committed."""
        return key not in self._uncommitted

    @property
    def is_state_written(self) -> bool:
        """Whether the last state that was given to `save_state` is committed."""
        return self._uncommitted_state is None

    def get(self, key: bytes) -> Record | None:
        """Return the record of `key`, if there is one."""
        if key in self._absent_keys:
            return None
        if key in self._not_in_lmdb:
            return self._not_in_lmdb[key]
        if (record := self._cache.get(key)) is not None:
            return record
        packed = self.environment.read_transaction().get(key, db=self._records_table)
        if packed is None:
            cache_key(self._absent_keys, key, ABSENT_KEYS_MAX)
            return None
        record = self._unpack(key, packed)
        self._cache.put(key, record)
        return record

    def scan(self, after: bytes | None, limit: int) -> list[tuple[bytes, Record]]:
        """Return at most `limit` records with keys above `after`, in order; empty at the end."""
        return [
            (key, self._as_record(key, row)) for key, row in islice(self._rows_after(after), limit)
        ]

    def scan_newer(
        self,
        after: bytes | None,
        upto: bytes | None,
        limit: int,
        known: Mapping[bytes, Ballot],
    ) -> list[tuple[bytes, Record | None]]:
        """Return records like `scan`, but only up to the key `upto`, if that is given.

        A record is replaced by None unless its accepted ballot is newer than that of its key in
        `known`. This saves decrypting it.
        """
        found: list[tuple[bytes, Record | None]] = []
        for key, row in islice(self._rows_after(after), limit):
            if upto is not None and key > upto:
                break
            is_newer = self._accepted_ballot(row) > known.get(key, _NO_BALLOT)
            found.append((key, self._as_record(key, row) if is_newer else None))
        return found

    def scan_ballots(self, after: bytes | None, limit: int) -> list[tuple[bytes, Ballot]]:
        """Return keys like `scan`, with the accepted ballot of each; no value is decrypted."""
        return [
            (key, self._accepted_ballot(row)) for key, row in islice(self._rows_after(after), limit)
        ]

    def scan_packed(self, after: bytes | None, limit: int) -> dict[bytes, PackedBallot]:
        """Return keys like `scan`, each with its accepted ballot in MessagePack, plus the key."""
        found: dict[bytes, Any] = {}
        for key, row in islice(self._rows_after(after), limit):
            # A record on disk has the ballot in that form already, so it need not be decoded.
            match = isinstance(row, bytes) and _match_ballots(row, _HEADER_BYTES)
            found[key] = (match[1] if match else _packer.pack(self._accepted_ballot(row))) + key
        return found

    def scan_expiries(self, after: bytes | None, limit: int) -> list[tuple[bytes, int | None]]:
        """Return keys like `scan`, each with its `expires_at_ms`; fewer keys if values are large.

        The time is None for a key without a value, and for a change that was made in a minority
        partition. The first pass through the store also decrypts each value, to find damage before
        a client does.
        """
        found: list[tuple[bytes, int | None]] = []
        size_bytes = 0
        for key, row in islice(self._rows_after(after), limit):
            # A ballot has a stamp if the change was made in a minority partition.
            is_minority_change = self._accepted_ballot(row).stamp
            if isinstance(row, bytes):
                if key > self._checked_upto:
                    self._unpack(key, row)
                    self._checked_upto = key
                # The first field is the encoding, which is 0 for a record without a value.
                has_value, expires_at_ms, data_bytes, _ = _HEADER.unpack_from(row)
                expires_at_ms = expiry_in_force(key, expires_at_ms)
                size_bytes += data_bytes
            else:
                has_value = row.value
                expires_at_ms = row.value and row.value.expires_at_ms
            found.append((key, expires_at_ms if has_value and not is_minority_change else None))
            if size_bytes >= SCANNED_BYTES_MAX:
                break
        return found

    def live_keys(
        self, after: bytes | None, limit: int, upto: bytes | None = None, *, now_ms: int
    ) -> list[bytes]:
        """Return up to `limit` keys with `after` < key <= `upto` and unexpired values, in order."""
        last = upto or _AFTER_ALL_KEYS
        rows = takewhile(lambda item: item[0] <= last, self._rows_after(after))
        live = (key for key, row in rows if _is_live(key, row, now_ms))
        return list(islice(live, limit))

    def marked_values(self, keys: Iterable[bytes], marker: bytes) -> dict[bytes, Value]:
        """Return those values of `keys` that have no expiry and begin with `marker`, by key.

        Other values are not decompressed, and do not fill the cache.
        """
        transaction = self.environment.read_transaction()
        found: dict[bytes, Value] = {}
        for key in keys:
            if key not in self._not_in_lmdb:
                packed = transaction.get(key, db=self._records_table)
                if packed is None or not self._is_marked(key, packed, marker):
                    continue
            record = self.get(key)
            value = None if record is None else record.value
            if value is not None and not value.expires_at_ms and value.data.startswith(marker):
                found[key] = value
        return found

    def _is_marked(self, key: bytes, packed: bytes, marker: bytes) -> bool:
        """Return whether a packed record has a value without expiry that begins with `marker`."""
        try:
            encoding, expires_at_ms, _, ballots_bytes = _HEADER.unpack_from(packed)
            if encoding == _NONE or expires_at_ms:
                return False
            ballots_end = _HEADER.size + ballots_bytes
            data = self._encryption_key.decrypt(packed[ballots_end:], packed[:ballots_end] + key)
            if encoding != _PLAIN:
                data = zlib.decompressobj().decompress(data, len(marker))
        except _DAMAGE_ERRORS as error:
            raise self._damaged_record_error() from error
        return data.startswith(marker)

    def live_values(
        self, after: bytes | None, *, now_ms: int
    ) -> Iterator[tuple[bytes, Value | None]]:
        """Yield all keys above `after` with their values, without filling the cache.

        The value is None if the key has none, or if it has expired.
        """
        try:
            for key, row in self._rows_after(after):
                value = self._unpack_value(key, row) if isinstance(row, bytes) else row.value
                yield key, None if value is None or is_past(value.expires_at_ms, now_ms) else value
        except _DAMAGE_ERRORS as error:
            raise self._damaged_record_error() from error

    def _rows_after(self, start: bytes | None) -> Iterator[tuple[bytes, Record | bytes]]:
        """Yield the keys above `start` in order, each with its record.

        A record from LMDB is still packed, as bytes; one from memory is a `Record`.
        """
        in_memory = self._not_in_lmdb
        sorted_keys = self._keys_not_in_lmdb
        # Dicts keep the order of insertion, so the keys that are not sorted yet are the last ones.
        if unsorted_count := len(in_memory) - len(sorted_keys):
            sorted_keys.update(islice(reversed(in_memory), unsorted_count))

        changed_keys = sorted_keys.irange(start, inclusive=(False, True))
        next_changed_key = next(changed_keys, _AFTER_ALL_KEYS)
        skipped_key = start  # The cursor may begin at `start` itself, which is not to be yielded.
        cursor = self.environment.read_transaction().cursor(self._records_table)
        stored = cursor.iternext() if cursor.set_range(start or b"") else ()

        # Merge both sorted sequences. A change in memory hides the stored row with the same key.
        # The sentinel at the end lets the changes after the last stored key through.
        for key, packed in chain(stored, [(_AFTER_ALL_KEYS, b"")]):
            while next_changed_key <= key:
                if next_changed_key is _AFTER_ALL_KEYS:
                    return
                if (record := in_memory[next_changed_key]) is not None:
                    yield next_changed_key, record
                skipped_key = next_changed_key
                next_changed_key = next(changed_keys, _AFTER_ALL_KEYS)
            if key != skipped_key:
                yield key, packed

    # Writing -----------------------------------------------------------------------------

    def put(self, key: bytes, record: Record) -> None:
        """Replace the record of `key`; the new one survives the process after `commit`."""
        self._change(key, without_chunk_date(key, record))

    def remove(self, key: bytes) -> None:
        """Remove the record of `key`."""
        self._change(key, None)
        self._cache.drop(key)

    def set_aside(self, key: bytes, record: Record) -> bool:
        """Save a given-up record in a separate store, which a node without a cluster can open.

        Returns False if the disk fails, which the next commit reports.
        """
        if self._given_up_store is None:
            timestamp = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
            folder = self.environment.directory.parent / GIVEN_UP_FOLDER / timestamp / VALUES_FOLDER
            try:
                self._given_up_store = LmdbValues(folder, self._keyring, is_durable=self.is_durable)
            except StoreError:
                return False
            self._given_up_encryption_keys += (self._given_up_store._encryption_key,)
            _log.warning(
                "the cluster's key-value data replaces this node's for some keys; this folder"
                f" keeps the replaced values for {GIVEN_UP_KEPT_S / 86_400:.0f} days",
                folder=str(folder.parent),
            )
        self._given_up_store.put(
            key, Record(next_ballot(_GIVEN_UP_BALLOT), _GIVEN_UP_BALLOT, record.value, ())
        )
        return True

    def _change(self, key: bytes, record: Record | None) -> None:
        """Set the record of `key` in memory, or remove it with None; update the totals."""
        if key in self._absent_keys:
            self._absent_keys.remove(key)
        elif old_bytes := self._live_bytes(key):
            self.key_count -= 1
            self.size_bytes -= old_bytes
        if record is not None and (value := record.value) is not None:
            new_bytes = len(key) + len(value.data)
            self.key_count += 1
            self.size_bytes += new_bytes
            self.uncommitted_bytes += new_bytes
        self._not_in_lmdb[key] = self._uncommitted[key] = record

    def _live_bytes(self, key: bytes) -> int:
        """Return what `key` adds to `size_bytes`; 0 only if it has no value."""
        is_in_memory = key in self._not_in_lmdb
        record = self._not_in_lmdb[key] if is_in_memory else self._cache.get(key)
        if is_in_memory or record is not None:
            value = None if record is None else record.value
            return 0 if value is None else len(key) + len(value.data)
        packed = self.environment.read_transaction().get(key, db=self._records_table)
        if packed is None:
            return 0
        has_value, _, data_bytes, _ = _HEADER.unpack_from(packed)
        return len(key) + int(data_bytes) if has_value else 0

    def load_state(self) -> bytes | None:
        """Return the last saved consensus state; None in a new store."""
        if (state := self._uncommitted_state or self._journaled_state) is not None:
            return state
        saved: bytes | None = self.environment.read_transaction().get(
            _STATE_KEY, db=self._meta_table
        )
        return saved

    def save_state(self, state: bytes) -> None:
        """Replace the consensus state; the new one survives the process after `commit`."""
        self._uncommitted_state = state

    def commit(self) -> None:
        """Commit all changes, and wait for the disk.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        while (commit := self.begin_commit()) is not None:
            self.end_commit(commit())

    def begin_commit(self) -> Callable[[], CommitFailure | OSError] | None:
        """Begin to commit all changes; `end_commit` has to follow.

        Returns:
            A function that writes the commit, and may run in any thread; pass its result to
            `end_commit`. None if there is nothing to commit.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        assert self._running_commit is None, "one commit at a time"
        # Given-up records have to be saved before this store removes them, so their store commits
        # first.
        if (
            self._given_up_store is not None
            and (given_up_commit := self._given_up_store.begin_commit()) is not None
        ):
            return given_up_commit
        # When the store is closing, commit even without changes, to move the journal into LMDB.
        if (
            not self._uncommitted
            and self._uncommitted_state is None
            and (self._is_open or not self._generation)
        ):
            return None

        rows: _Rows = {
            key: None if record is None else self._pack(key, record)
            for key, record in self._uncommitted.items()
        }
        sizes = self.key_count, self.size_bytes
        changes = _ChangeSet(
            self._uncommitted.copy(), rows, self._uncommitted_state, sizes, self.uncommitted_bytes
        )
        return self._begin_in_journal(changes) or self._begin_in_lmdb(changes)

    def _begin_in_journal(self, changes: _ChangeSet) -> Callable[[], OSError | None] | None:
        """Return a function that appends `changes` to the journal; None if they must go to LMDB."""
        journal = self._journal
        # The approximate size is checked first, to avoid packing changes that cannot fit.
        if (
            journal is None
            or not self._is_open
            or not journal.has_space_for(changes.uncommitted_bytes)
        ):
            return None
        if len(self._journaled) >= JOURNALED_KEYS_MAX:
            return None
        packed = _packer.pack((changes.rows, changes.state, changes.sizes))
        if not journal.has_space_for(len(packed)):
            return None
        self._running_commit = changes
        return partial(journal.write if self._is_flushed_late else journal.write_and_flush, packed)

    def _begin_in_lmdb(self, changes: _ChangeSet) -> Callable[[], CommitFailure]:
        """Return a function that writes `changes` and everything in the journal to LMDB."""
        rows = self._journaled | changes.rows
        state = changes.state or self._journaled_state
        ends_journal = self._journal is None or self._is_journal_lost or not self._is_open
        generation = NO_GENERATION if ends_journal else new_generation()
        commit = self.environment.begin_commit(
            lambda transaction: self._put_rows(transaction, rows, state, changes.sizes, generation)
        )
        self._running_commit = replace(
            changes, records=self._not_in_lmdb.copy(), generation=generation
        )
        return commit

    def end_commit(self, failure: Exception | None) -> bool:
        """Finish a commit; `failure` is the result of the function that `begin_commit` returned.

        Returns:
            True if the changes are committed, False if the commit has to be repeated at once.

        Raises:
            StoreError: the disk is full or fails; nothing was written, and nothing is forgotten.
        """
        if self._given_up_store is not None and self._given_up_store._running_commit is not None:
            # That commit was for the given-up records; this store's changes are still to come.
            self._given_up_store.end_commit(failure)
            return False

        changes = self._running_commit
        self._running_commit = None
        assert changes is not None, "no commit has begun"
        if changes.generation is None:  # The commit went to the journal.
            if failure is not None:
                raise self.environment.write_error(failure) from failure
            self.needs_sync = self._is_flushed_late
            self._journaled |= changes.rows
            self._journaled_state = changes.state or self._journaled_state
        elif self.environment.end_commit(failure):
            self._finish_checkpoint(changes, changes.generation)
        else:
            return False  # LMDB's memory map had to grow.

        for key, record in changes.records.items():
            # A key that was changed again during the commit stays for the next one.
            if self._uncommitted.get(key, _MISSING) is record:
                del self._uncommitted[key]
        if self._uncommitted_state is changes.state:
            self._uncommitted_state = None
        self.uncommitted_bytes -= changes.uncommitted_bytes
        self.committed_records += len(changes.rows)
        return True

    def _finish_checkpoint(self, changes: _ChangeSet, generation: bytes) -> None:
        """Forget the changes that are in LMDB now, and restart the journal with `generation`."""
        for key, record in changes.records.items():
            if self._not_in_lmdb[key] is record:
                del self._not_in_lmdb[key]
                if record is not None:
                    self._cache.put(key, record)
        self._keys_not_in_lmdb.clear()
        self._journaled = {}
        self._journaled_state = None
        self._sizes_in_lmdb = changes.sizes
        self._generation = generation
        if self._journal is not None:
            self._journal.begin_generation(generation)

    def _put_rows(
        self,
        transaction: Any,
        rows: _Rows,
        state: bytes | None,
        sizes: tuple[int, int],
        generation: bytes,
    ) -> None:
        """Write `rows`, the state and the totals to LMDB, with the journal's next generation."""
        for key, packed in sorted(rows.items()):
            if packed is None:
                transaction.delete(key, db=self._records_table)
            else:
                transaction.put(key, packed, db=self._records_table)
        if state is not None:
            transaction.put(_STATE_KEY, state, db=self._meta_table)
        if self._sizes_in_lmdb != sizes:
            transaction.put(_SIZES_KEY, _SIZES.pack(*sizes), db=self._meta_table)

        if self._generation != generation:
            format_ = _FORMAT_WITH_JOURNAL if generation else _FORMAT
            transaction.put(_FORMAT_KEY, format_, db=self._meta_table)
            transaction.put(_GENERATION_KEY, generation, db=self._meta_table)
            if self._is_flushed_late:
                transaction.put(_FLUSHED_LATE_KEY, generation, db=self._meta_table)
            if self._journal_has_end_mark:
                transaction.put(_END_MARKED_KEY, generation, db=self._meta_table)

    # Records as bytes --------------------------------------------------------------------

    def _pack(self, key: bytes, record: Record) -> bytes:
        """Return `record` as it is stored: header, ballots, and the encrypted value, if any."""
        # `earlier` has the ballots of the attempts that the value builds on.
        promised, accepted, value, earlier = record
        ballots: bytes = _packer.pack((promised, accepted, earlier))
        if value is None:
            return _HEADER.pack(_NONE, 0, 0, len(ballots)) + ballots
        encoding = _PLAIN
        data = value.data
        if len(data) >= DEFLATED_FROM_BYTES:
            encoding, data = _compress(data)
        header = (
            _HEADER.pack(encoding, value.expires_at_ms, len(value.data), len(ballots)) + ballots
        )
        # Header, ballots and key are the associated data, so damage to them is detected too.
        return header + self._encryption_key.encrypt(data, header + key)

    def _unpack(self, key: bytes, packed: bytes) -> Record:
        try:
            _, _, _, ballots_bytes = _HEADER.unpack_from(packed)
            ballots_end = _HEADER.size + ballots_bytes
            promised, accepted, earlier = msgpack.unpackb(packed[_HEADER.size : ballots_end])
            return Record(
                Ballot(*promised),
                Ballot(*accepted),
                self._unpack_value(key, packed),
                tuple(Ballot(*ballot) for ballot in earlier),
            )
        except _DAMAGE_ERRORS as error:
            raise self._damaged_record_error() from error

    def _unpack_value(self, key: bytes, packed: bytes) -> Value | None:
        """Decrypt and decompress the value of a packed record; None if it has no value."""
        encoding, expires_at_ms, _, ballots_bytes = _HEADER.unpack_from(packed)
        if encoding == _NONE:
            return None
        ballots_end = _HEADER.size + ballots_bytes
        data = self._encryption_key.decrypt(packed[ballots_end:], packed[:ballots_end] + key)
        expires_at_ms = expiry_in_force(key, expires_at_ms)
        return Value(data if encoding == _PLAIN else zlib.decompress(data), expires_at_ms)

    def _as_record(self, key: bytes, row: Record | bytes) -> Record:
        return self._unpack(key, row) if isinstance(row, bytes) else row

    def _accepted_ballot(self, row: Record | bytes) -> Ballot:
        """Return the accepted ballot of a record, without decrypting its value."""
        if not isinstance(row, bytes):
            return row.accepted
        try:
            # The last field of the header is the length of the ballots.
            ballots_end = _HEADER_BYTES + _HEADER.unpack_from(row)[3]
            _, (counter, proposer, stamp), _ = msgpack.unpackb(row[_HEADER_BYTES:ballots_end])
            return tuple.__new__(Ballot, (counter, proposer, stamp))  # Twice as fast as `Ballot`.
        except _DAMAGE_ERRORS as error:
            raise self._damaged_record_error() from error

    def _damaged_record_error(self) -> UnusableStoreError:
        """Return the error for a damaged record, and make the next `verify` check all records.

        Continuing without the record could break a Paxos promise on which other nodes rely.
        """
        with contextlib.suppress(OSError):
            (self.environment.directory / DAMAGE_SEEN_FILE).touch(0o600)
        reason = "a value cannot be decrypted"
        return damaged_store_error(self.environment.directory, reason, contents=CONTENTS)

    # Closing -----------------------------------------------------------------------------

    def close(self) -> None:
        """Commit and close; closing twice does no harm."""
        if not self._is_open:
            return
        self._is_open = False
        if self._given_up_store is not None:
            self._given_up_store.close()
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


def _is_live(key: bytes, row: Record | bytes, now_ms: int) -> bool:
    """Return whether a record has a value that has not expired."""
    if isinstance(row, bytes):
        encoding, expires_at_ms, _, _ = _HEADER.unpack_from(row)
        if is_past(expires_at_ms, now_ms):
            return not is_past(expiry_in_force(key, expires_at_ms), now_ms)
        return bool(encoding != _NONE)
    return row.value is not None and not is_past(row.value.expires_at_ms, now_ms)


def _compress(data: bytes) -> tuple[ValueEncoding, bytes]:
    """Compress a value if that makes it smaller; return the encoding and the bytes to store.

    Stored sessions are mostly text, so compression saves half of their size, and with it half of
    the pages on the disk.
    """
    deflated = zlib.compress(data, 1)
    if len(deflated) < len(data):
        return ValueEncoding.DEFLATED, deflated
    return ValueEncoding.PLAIN, data
