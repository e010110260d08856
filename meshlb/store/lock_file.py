"""Puts LMDB's reader table, the file `lock.mdb`, into shared memory, where writes cannot fail.

LMDB writes to this file through a memory map. If the file system has no space for a page, the
kernel kills the process with SIGBUS. That happens on a full disk that needs new space for each
write (btrfs, thin volumes, network disks), and on one that became read-only after an error.

So `lock.mdb` is a symbolic link to a file in /dev/shm, all of whose pages are allocated at the
start. Every program that opens the store follows the link, including LMDB's tools. Without usable
shared memory, the file stays on the disk.
"""

import contextlib
import fcntl
import os
import secrets
from pathlib import Path
from typing import Final

import structlog

from meshlb.files.memory_files import SHARED_MEMORY
from meshlb.store.integrity import LOCK_FILE

SETTLED_S: Final = 60.0
"""The age from which an unlocked reader table is considered abandoned.

A live process would have locked its table by then.
"""

_NAME_PREFIX: Final = "meshlb-readers-"

READERS_MAX: Final = 1_024
"""The most processes and threads that can read at the same time; each worker counts as one.

With more, look-ups fail. The slots of dead processes are freed.
"""

_READER_BYTES: Final = 64
_TABLE_BYTES: Final = (READERS_MAX + 64) * _READER_BYTES
"""One cache line of the processor for each reader, and some for the header of the table."""

_tables_in_use: Final[set[Path]] = set()
"""The reader tables that this process uses.

`_remove_abandoned_tables` must not open them, because closing any descriptor of a file releases the
process's POSIX locks on it, and so LMDB's.
"""

_log = structlog.get_logger(__name__)


def prepare(directory: Path) -> None:
    """Create an empty reader table for the store in `directory`, which this process has locked."""
    link = directory / LOCK_FILE
    try:
        table_path = _create_in_shared_memory(link, _table_name_prefix(directory))
        _point_link_to(link, table_path)
        _tables_in_use.add(table_path)
    except (OSError, AttributeError) as error:  # Some systems have no `os.posix_fallocate`.
        _log.info(
            "cannot keep a store's LMDB lock file in memory: using the disk", reason=str(error)
        )
        with contextlib.suppress(OSError, AttributeError):
            if link.is_symlink():
                link.unlink()
            _allocate(link, os.O_CREAT)


def reader_table_id(directory: Path) -> int:
    """Return the inode number of the reader table of the store in `directory`; 0 if it has none."""
    try:
        return (directory / LOCK_FILE).stat().st_ino
    except OSError:
        return 0


def discard(directory: Path) -> None:
    """Remove the reader table from shared memory, because the store is no longer in use.

    The link stays, because a full disk might have no space for a new one.
    """
    with contextlib.suppress(OSError):
        table_path = Path(os.readlink(directory / LOCK_FILE))
        if table_path.name.startswith(_table_name_prefix(directory)):
            _tables_in_use.discard(table_path)
            table_path.unlink()


def _table_name_prefix(directory: Path) -> str:
    """Return the prefix of the file names of this directory's reader tables.

    It contains the directory's device and inode, so a copy of the directory gets another prefix.
    """
    stat = directory.stat()
    return f"{_NAME_PREFIX}{stat.st_dev:x}-{stat.st_ino:x}-"


def _create_in_shared_memory(link: Path, prefix: str) -> Path:
    """Create a reader table in shared memory, and return its path.

    If possible it gets the path to which `link` already points, so that the link can stay.
    """
    with contextlib.suppress(OSError):
        table_path = Path(os.readlink(link))
        if table_path.parent == SHARED_MEMORY and table_path.name.startswith(prefix):
            with contextlib.suppress(FileNotFoundError):
                table_path.unlink()
            return _allocate(table_path, os.O_CREAT | os.O_EXCL)
    _remove_abandoned_tables()
    return _allocate(SHARED_MEMORY / (prefix + secrets.token_hex(8)), os.O_CREAT | os.O_EXCL)


def _remove_abandoned_tables() -> None:
    """Remove the reader tables that killed nodes have left in shared memory.

    LMDB holds a lock on a table that is in use, so a table that can be locked is abandoned. But
    trying to lock a new table could make its store look damaged, so only old ones are tried. Their
    age is measured against the folder's ctime, not this process's clock.
    """
    for table_path in set(SHARED_MEMORY.glob(f"{_NAME_PREFIX}*")) - _tables_in_use:
        with contextlib.suppress(OSError), table_path.open("r+b") as file:
            if SHARED_MEMORY.stat().st_ctime - os.fstat(file.fileno()).st_ctime >= SETTLED_S:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # This raises if it is in use.
                table_path.unlink()


def _allocate(table_path: Path, flags: int) -> Path:
    """Open `table_path` with the additional `flags`, allocate all its pages, and return it."""
    descriptor = os.open(table_path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | flags, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, _TABLE_BYTES)
    except BaseException:
        if flags & os.O_EXCL:  # This call has created the file.
            table_path.unlink()
        raise
    finally:
        os.close(descriptor)
    return table_path


def _point_link_to(link: Path, table_path: Path) -> None:
    """Atomically point `link` to `table_path`; if that fails, remove the table and raise."""
    if link.is_symlink() and os.readlink(link) == str(table_path):
        return
    temporary_link = link.with_name(f"{LOCK_FILE}.new")
    try:
        temporary_link.unlink(missing_ok=True)
        temporary_link.symlink_to(table_path)
        temporary_link.replace(link)
    except OSError:
        table_path.unlink()
        raise
