"""Places LMDB's table of readers, the file `lock.mdb`, where writing to it cannot fail.

LMDB writes to this file through a memory map. If the file system has no room for a page, the kernel
ends the process with SIGBUS. That happens on a full disk that takes new room for each write (btrfs,
thin volumes, network disks), and on one that became read-only after an error. So the file next to
the store is a link to a file in memory, all of whose pages are allocated at the start. Everybody
who opens the store follows the link, including LMDB's tools. If there is no such memory, the file
stays on the disk.
"""

import contextlib
import fcntl
import os
import secrets
from pathlib import Path
from typing import Final

import structlog

from meshlb.files.memory_files import SHARED_MEMORY
from meshlb.store.integrity import LOCK

SETTLED_S: Final = 60.0
"""The age from which an unlocked reader table is abandoned: its process would have locked it."""

_NAMES: Final = "meshlb-readers-"

READERS_MAX: Final = 1_024
"""The processes and threads that can read at the same time; each worker is one. Beyond that,
look-ups fail. The places of dead processes are freed."""

_READER_BYTES: Final = 64
_TABLE_BYTES: Final = (READERS_MAX + 64) * _READER_BYTES
"""One cache line of the processor for each reader, and some for the header of the table."""

_own: Final[set[Path]] = set()
"""The tables of this process. Closing any descriptor of one would release LMDB's lock on it."""

_log = structlog.get_logger(__name__)


def prepare(directory: Path) -> None:
    """Create an empty table of readers for a store that this process has locked."""
    link = directory / LOCK
    try:
        _link(link, place := _make(link, _prefix(directory)))
        _own.add(place)
    except (OSError, AttributeError) as error:
        _log.info(
            "cannot keep a store's LMDB lock file in memory: using the disk", reason=str(error)
        )
        with contextlib.suppress(OSError, AttributeError):
            if link.is_symlink():
                link.unlink()
            _allocate(link, os.O_CREAT)


def number(directory: Path) -> int:
    """Return a number that identifies the table of the store in `directory`; 0 if there is none."""
    try:
        return (directory / LOCK).stat().st_ino
    except OSError:
        return 0


def discard(directory: Path) -> None:
    """Remove the table of readers, because nobody uses the store any longer.

    The link stays, because a full disk might have no room for a new one.
    """
    with contextlib.suppress(OSError):
        place = Path(os.readlink(directory / LOCK))
        if place.name.startswith(_prefix(directory)):
            _own.discard(place)
            place.unlink()


def _prefix(directory: Path) -> str:
    """Return the name prefix of this directory's reader tables; a copied directory has another."""
    about = directory.stat()
    return f"{_NAMES}{about.st_dev:x}-{about.st_ino:x}-"


def _make(link: Path, prefix: str) -> Path:
    """Create a table, if possible under the name to which the link leads already."""
    with contextlib.suppress(OSError):
        place = Path(os.readlink(link))
        if place.parent == SHARED_MEMORY and place.name.startswith(prefix):
            with contextlib.suppress(FileNotFoundError):
                place.unlink()
            return _allocate(place, os.O_CREAT | os.O_EXCL)
    _sweep()
    return _allocate(SHARED_MEMORY / (prefix + secrets.token_hex(8)), os.O_CREAT | os.O_EXCL)


def _sweep() -> None:
    """Remove the tables of nodes that were killed.

    A table in use has LMDB's lock. Testing the lock of a new table could make its store look
    damaged, so only old ones are tested. Age is measured against the folder's ctime, not this
    process's clock.
    """
    for place in set(SHARED_MEMORY.glob(f"{_NAMES}*")) - _own:
        with contextlib.suppress(OSError), place.open("r+b") as file:
            if SHARED_MEMORY.stat().st_ctime - os.fstat(file.fileno()).st_ctime >= SETTLED_S:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                place.unlink()


def _allocate(place: Path, flags: int) -> Path:
    descriptor = os.open(place, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | flags, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, _TABLE_BYTES)
    except BaseException:
        if flags & os.O_EXCL:
            place.unlink()
        raise
    finally:
        os.close(descriptor)
    return place


def _link(link: Path, place: Path) -> None:
    if link.is_symlink() and os.readlink(link) == str(place):
        return
    draft = link.with_name(f"{LOCK}.new")
    try:
        draft.unlink(missing_ok=True)
        draft.symlink_to(place)
        draft.replace(link)
    except OSError:
        place.unlink()
        raise
