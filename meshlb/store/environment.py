"""Wraps the LMDB environment (the database files) of a store of pins or of values.

Values are the replicated key-value data. `Environment` locks the directory, grows the memory map,
and turns LMDB's errors into `StoreError`.

Durability: the stores of a node are opened with `is_durable`. LMDB then flushes new pages before it
writes the meta page that refers to them, and flushes that page too. So a commit is on the disk once
it ends, and no power cut can harm an earlier one. Such a commit waits for the disk, so
`begin_commit` leaves it to a thread. Programs that fill a store while no node is running do not set
`is_durable`: their store is safe only after `sync` or `close`.

The memory map is read-only, so that a full disk causes an error and not a SIGBUS. The only map to
which LMDB writes is its reader table; see `lock_file`.
"""

import contextlib
import fcntl
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import lmdb

from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.files.atomic_writes import fsync_directory
from meshlb.files.existence import file_exists
from meshlb.hooks import Notification
from meshlb.store import integrity, lock_file
from meshlb.store.integrity import Owner
from meshlb.store.lock_file import READERS_MAX

INITIAL_MAP_BYTES = 256 * 1024 * 1024
"""The initial size of the memory map, which is doubled whenever it is full.

It takes address space, not memory, and is enough for about three million pins.
"""

MAP_BYTES_MAX = 64 * 1024 * 1024 * 1024
"""The largest memory map; a store that needs more gets an error."""

_LOCK_NAME = "meshlb.lock"
TABLES_MAX = 8
"""The most named databases (tables) in one environment.

The store of pins has the most: `meta`, `names`, and two stick tables of three databases each.
"""


CommitFailure = lmdb.Error | None
"""Why a commit has failed; None if it has succeeded."""


class Environment:
    """An open LMDB environment that only this process may write.

    Attributes:
        lmdb: the environment.
        directory: the folder of its files.
        reader_table_id: the inode number of LMDB's reader table, by which a worker process checks
            that it uses the same table; see `lock_file`.
        on_write: called at the end of `write`, with whether the transaction was committed. The
            store of pins also calls it after a commit to its journal.
        on_reopened: called when all tables have to be opened again. That is the case when `lmdb`
            was replaced, and when its map has grown, after which py-lmdb 2.2.1 forgets open tables.
    """

    def __init__(
        self,
        data_dir: Path,
        *,
        owner: Owner | None = None,
        contents: str = integrity.PINS,
        map_bytes: int = INITIAL_MAP_BYTES,
        is_durable: bool = False,
        is_shared: bool = True,
    ) -> None:
        """Open or create the store in `data_dir`.

        Args:
            data_dir: the directory, which is created if necessary.
            owner: the node to which the store must belong; None: do not check.
            contents: what the store holds ("pins" or "values"), for error messages and the log.
            map_bytes: the initial size of the memory map.
            is_durable: whether a commit survives a power cut.
            is_shared: whether other processes may read the store. A transaction then has to end in
                the thread that has begun it.

        Raises:
            UnusableStoreError: the store is damaged, or belongs to another cluster; the message
                says what to do.
            StoreError: the directory cannot be used, or is in use.
        """
        self.directory = data_dir
        self._contents = contents
        self.on_write: Notification[bool] = Notification()
        self.on_reopened: Notification[()] = Notification()
        self._shared_reader: Any = None
        """The read transaction that all reads share until the next write; None if none is open."""
        self.is_durable = is_durable
        self._is_shared = is_shared
        self.needs_sync = True
        """Whether there may be commits that `sync` has not flushed."""
        self._lock_fd = lock_directory(data_dir)
        """The descriptor that holds the lock on the directory; -1 after `close`."""
        try:
            self._check_store(owner)
            lock_file.prepare(data_dir)
            if is_durable:
                _create_if_missing(data_dir)
            self.lmdb = self._open(map_bytes)
            self.reader_table_id = lock_file.reader_table_id(data_dir)
            if owner is not None:
                integrity.record_release(data_dir)
        except BaseException:
            self.close()
            raise

    def _check_store(self, owner: Owner | None) -> None:
        """Check the store for damage, and that it belongs to the cluster of `owner`.

        If it fails both checks, the error about the other cluster is the one that is raised.
        """
        # `check_pages` returns False if the pages could not be checked; `close` then leaves no mark
        # of a clean shutdown.
        try:
            self._is_known_intact = integrity.check_pages(self.directory, contents=self._contents)
        except DamagedStoreError:
            self._check_owner(owner)
            raise
        self._check_owner(owner)

    def _check_owner(self, owner: Owner | None) -> None:
        if owner is not None:
            integrity.check_owner(self.directory, owner, contents=self._contents)

    def read_transaction(self) -> Any:
        """Return a read transaction that sees every commit so far, and is valid until `write`."""
        if self._shared_reader is None:
            self._shared_reader = self.lmdb.begin()
        return self._shared_reader

    def _open(self, map_bytes: int) -> Any:
        return _open(
            self.directory,
            map_bytes,
            self._contents,
            is_durable=self.is_durable,
            is_shared=self._is_shared,
        )

    @property
    def used_bytes(self) -> int:
        """How much of `MAP_BYTES_MAX` the file takes, with its free pages; 0 if that is unknown."""
        try:
            # `st_blocks` counts units of 512 bytes.
            return (self.directory / "data.mdb").stat().st_blocks * 512
        except OSError:
            return 0

    def available_bytes(self) -> int:
        """Return the size to which the file could grow; `MAP_BYTES_MAX` if that is unknown."""
        with contextlib.suppress(OSError):
            if (disk := os.statvfs(self.directory)).f_blocks:
                return min(MAP_BYTES_MAX, self.used_bytes + disk.f_bavail * disk.f_frsize)
        return MAP_BYTES_MAX

    def clear_dead_readers(self) -> None:
        """Clear the reader slots of dead processes, so that LMDB can reuse the pages they read."""
        self.lmdb.reader_check()

    def _end_reader(self) -> None:
        """End the shared read transaction, because LMDB cannot reuse the pages that it sees."""
        if self._shared_reader is not None:
            self._shared_reader.abort()
            self._shared_reader = None

    def write[T](self, action: Callable[[Any], T], *, is_reported: bool = True) -> T:
        """Run `action` in one write transaction, and again with a larger map if the map is full.

        `on_write` is called afterwards, unless `is_reported` is False.

        Raises:
            StoreError: the disk is full or fails; nothing was written.
        """
        self._end_reader()
        committed = False
        try:
            result = self._write(action)
            committed = True
            self.needs_sync |= not self.is_durable
        finally:
            if is_reported:
                self.on_write.notify(committed)
        return result

    def _write[T](self, action: Callable[[Any], T]) -> T:
        while True:
            try:
                with self.lmdb.begin(write=True) as transaction:
                    return action(transaction)
            except lmdb.Error as error:
                self._grow_map_or_raise(error)

    def begin_commit(self, action: Callable[[Any], None]) -> Callable[[], CommitFailure]:
        """Run `action` in a write transaction, and leave its commit to a thread.

        Readers see the old state until `end_commit`, which must be called before the next
        transaction.

        Returns:
            A function that commits the transaction. Pass its result to `end_commit`.

        Raises:
            StoreError: the disk is full or fails; nothing was written.
        """
        self._end_reader()
        while True:
            try:
                return self._try_begin_commit(action)
            except lmdb.Error as error:
                self._grow_map_or_raise(error)

    def _try_begin_commit(self, action: Callable[[Any], None]) -> Callable[[], CommitFailure]:
        transaction = self.lmdb.begin(write=True)
        try:
            action(transaction)
        except BaseException:
            transaction.abort()
            raise
        # Open the read transaction now, because none may be opened while the commit writes the meta
        # page.
        self.read_transaction()
        return partial(_commit, transaction)

    def end_commit(self, failure: Exception | None) -> bool:
        """Finish a commit; `failure` is the result of the function that `begin_commit` returned.

        Returns:
            True if the commit has succeeded. False if the memory map was full: it has grown now,
            and the write has to be repeated.

        Raises:
            StoreError: the disk is full or fails; nothing was written.
        """
        self._end_reader()
        self.needs_sync |= not self.is_durable
        if failure is not None:
            self._grow_map_or_raise(failure)
        return failure is None

    def _grow_map_or_raise(self, failure: Exception) -> None:
        """Double the memory map if `failure` says that it is full; otherwise raise StoreError."""
        if isinstance(failure, lmdb.MapFullError):
            map_bytes = self.lmdb.info()["map_size"] * 2
            if map_bytes > MAP_BYTES_MAX:
                raise StoreError(
                    f"the store has reached its limit of {MAP_BYTES_MAX} bytes"
                ) from failure
            self.lmdb.set_mapsize(map_bytes)
            self.on_reopened.notify()
            return

        if isinstance(failure, lmdb.CorruptedError | lmdb.PageNotFoundError):
            self._is_known_intact = False
            raise integrity.damaged_store_error(
                self.directory, str(failure), contents=self._contents
            )

        self._reopen_after_panic()
        raise self.write_error(failure) from failure

    def write_error(self, failure: Exception) -> StoreError:
        """Return the error for a disk that is full or fails."""
        # LMDB reports an incomplete write as an I/O error, so the free space is added to show
        # whether the disk is full.
        free_space = f"{_free_bytes(self.directory):,} bytes free"
        return StoreError(f"cannot write to {self.directory}, {free_space}: {failure}")

    def _reopen_after_panic(self) -> None:
        """Reopen the environment if LMDB has panicked, as after a failed write of a meta page."""
        try:
            self.lmdb.begin().abort()
        except lmdb.PanicError:
            map_bytes = self.lmdb.info()["map_size"]
            self.lmdb.close()
            self.lmdb = self._open(map_bytes)
            self.on_reopened.notify()

    def sync(self) -> None:
        """Flush every commit so far to the disk; this may take long, so call it in a thread.

        Raises:
            StoreError: the disk fails.
        """
        self.needs_sync = False
        try:
            self.lmdb.sync(True)
        except lmdb.Error as error:
            self.needs_sync = True
            self._is_known_intact = False  # The kernel may have dropped what it could not write.
            raise StoreError(f"cannot flush {self.directory}: {error}") from error

    def close(self) -> None:
        """Flush and close the store. Closing twice does no harm."""
        environment = getattr(self, "lmdb", None)  # It is missing if `__init__` has failed.
        if environment is not None and self._lock_fd >= 0:
            self._flush_and_close(environment)
        if self._lock_fd >= 0:
            lock_file.discard(self.directory)
            os.close(self._lock_fd)
            self._lock_fd = -1

    def _flush_and_close(self, environment: Any) -> None:
        self._end_reader()
        try:
            if self.needs_sync:
                self.sync()
        except StoreError:
            environment.close()
        else:
            environment.close()
            # Without the mark, the next start checks every page for damage.
            if self._is_known_intact:
                integrity.mark_clean(self.directory)


def _commit(transaction: Any) -> CommitFailure:
    """Commit `transaction`; return the error instead of raising it, and None on success."""
    try:
        transaction.commit()
    except lmdb.Error as error:
        return error
    return None


def _create_if_missing(directory: Path) -> None:
    """Create the LMDB file atomically if it is missing or empty.

    LMDB does not flush the first two pages of a new file. So the file is created under a temporary
    name, flushed, and then renamed.
    """
    path = directory / integrity.DATA_FILE
    temporary_path = directory / f"{integrity.DATA_FILE}.new"
    try:
        if file_exists(path) and path.stat().st_size:
            return
        temporary_path.unlink(missing_ok=True)
        with lmdb.open(str(temporary_path), subdir=False, lock=False, mode=0o600) as environment:
            environment.sync(True)
        temporary_path.replace(path)
    except (OSError, lmdb.Error) as error:
        reason = str(error).removeprefix(f"{temporary_path}: ")
        raise StoreError(f"data_dir {directory} cannot be used: {reason}") from error
    _fsync_with_parents(directory)


def _fsync_with_parents(directory: Path) -> None:
    """Fsync `directory` and its two parents; otherwise a power cut may lose even a flushed file."""
    # The node's own directory may be new as well.
    for folder in (directory, *directory.absolute().parents[:2]):
        with contextlib.suppress(OSError):  # Directories above may be unreadable.
            fsync_directory(folder)


def _free_bytes(directory: Path) -> int:
    try:
        disk = os.statvfs(directory)
    except OSError:
        return 0
    return disk.f_bavail * disk.f_frsize


def lock_directory(directory: Path) -> int:
    """Lock a directory, and return the descriptor that holds the lock while it is open.

    The kernel releases the lock when the process ends, even by SIGKILL.

    Raises:
        StoreError: the directory cannot be used, or is in use.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock_fd = os.open(directory / _LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StoreError(f"data_dir {directory} cannot be used: {error.strerror}") from error
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        os.close(lock_fd)
        raise StoreError(f"data_dir {directory} is in use by another node") from error
    except OSError as error:
        os.close(lock_fd)
        raise StoreError(f"data_dir {directory} cannot be locked: {error.strerror}") from error
    return lock_fd


def _open(
    directory: Path, map_bytes: int, contents: str, *, is_durable: bool, is_shared: bool
) -> Any:
    """Open the LMDB environment in `directory`, and turn LMDB's errors into `StoreError`."""
    try:
        return lmdb.open(
            str(directory),
            map_size=map_bytes,
            mode=0o600,
            max_dbs=TABLES_MAX,
            max_readers=READERS_MAX,
            sync=is_durable,
            metasync=is_durable,
            lock=is_shared,
            readahead=False,
            meminit=True,  # Otherwise unused parts of pages would leak freed memory to the disk.
        )
    except (lmdb.InvalidError, lmdb.CorruptedError) as error:
        raise integrity.damaged_store_error(directory, str(error), contents=contents) from error
    except lmdb.VersionMismatchError as error:
        raise UnusableStoreError(
            f"the store in {directory} was written by an LMDB of another format: install the"
            f" package lmdb that wrote it, or move data.mdb away and start again: the {contents}"
            " come back from the other nodes"
        ) from error
    except lmdb.Error as error:
        # A full disk leaves an empty file, which the next start would take for a damaged one.
        with contextlib.suppress(OSError):
            if not (directory / integrity.DATA_FILE).stat().st_size:
                (directory / integrity.DATA_FILE).unlink()
        reason = str(error).removeprefix(f"{directory}: ")
        raise StoreError(f"data_dir {directory} cannot be used: {reason}") from error
