"""Finds the directory of a node's store, and opens the store at the start.

A node without `data_dir` gets a temporary directory. The last process of the node removes it, so a
process that is upgraded leaves it to the next one. An unusable store either stops the node with an
error, or is set aside (renamed) and replaced by an empty one.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal, TypeVar

import structlog

from meshlb.errors import StoreError, UnusableStoreError
from meshlb.store.damaged_files import ASIDE
from meshlb.store.environment import lock_directory
from meshlb.store.integrity import DATA, PINS, Owner, set_aside, set_aside_if_empty
from meshlb.store.journal import JOURNAL, JOURNALS
from meshlb.store.pins.lmdb_pins import LmdbPins


class StoreDirectory:
    """The data directory of one process.

    Attributes:
        path: the configured directory, or a temporary one.
        is_temporary: whether the directory is removed when the node ends.
        unusable: the damaged stores that were set aside, and that nobody has deleted yet.
    """

    def __init__(self, configured: Path | None, *, inherited: Path | None = None) -> None:
        """Use the configured directory, or create a temporary one.

        Args:
            configured: `node.data_dir`; None for a temporary directory.
            inherited: the directory of the process before this one, which owns it until `own`.

        Raises:
            StoreError: a temporary directory cannot be created.
        """
        self.is_temporary = configured is None
        self._is_ours = inherited is None
        self.path = configured or inherited or _make()
        self.unusable: Sequence[Path] = ()

    def touch(self) -> None:
        """Mark all files as used, because systems remove old files from temporary directories.

        A store is written through a memory map, which does not update the times of its file.
        """
        with contextlib.suppress(OSError):  # Listing the files also fails if no descriptor is free.
            for path in (self.path, *self.path.rglob("*")):
                with contextlib.suppress(OSError):
                    os.utime(path)

    def own(self) -> None:
        """Take over the directory, because the process before this one has ended."""
        self._is_ours = True

    def hand_over(self) -> None:
        """Leave the directory to the next process."""
        self._is_ours = False

    def close(self) -> None:
        """Remove a temporary directory that this process owns."""
        if self.is_temporary and self._is_ours:
            shutil.rmtree(self.path, ignore_errors=True)


def _make() -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="meshlb-"))
    except OSError as error:
        reason = f"cannot create a temporary directory: {error.strerror}"
        raise StoreError(f"{reason}; set node.data_dir") from error


_log = structlog.get_logger(__name__)

T = TypeVar("T")

OnUnusable = Literal["stop", "empty"] | None


def open_pins(data_dir: Path, owner: Owner, *, on_unusable: OnUnusable) -> LmdbPins:
    """Open the pins of `owner` in `data_dir`; the caller closes them. See `opened`."""
    set_aside_if_empty(data_dir)
    with contextlib.suppress(OSError):
        if (data_dir / JOURNAL).stat().st_size and not (data_dir / DATA).exists():
            set_aside(data_dir, *JOURNALS)  # It belongs to tables that were moved away.
    return opened(
        lambda: LmdbPins(data_dir, owner=owner, is_durable=True),
        data_dir,
        *JOURNALS,
        on_unusable=on_unusable,
    )


def opened(
    open_store: Callable[[], T],
    directory: Path,
    *others: str,
    contents: str = PINS,
    on_unusable: OnUnusable,
) -> T:
    """Open a store and return it, whether the old one is usable or not.

    Args:
        open_store: opens the store; called again once the directory is empty.
        directory: the directory of the store.
        others: the names of further files that belong to it.
        contents: what it holds, for messages.
        on_unusable: `empty` sets aside a store that is damaged or belongs to another cluster, and
            starts with an empty one.

    Raises:
        UnusableStoreError: the store is unusable, and `on_unusable` is not `empty`; the message
            says what to do.
        StoreError: the directory cannot be used.
    """
    try:
        return open_store()
    except UnusableStoreError as error:
        if on_unusable != "empty":
            raise
        set_store_aside(directory, error, *others, contents=contents)
        return open_store()


def set_store_aside(directory: Path, error: StoreError, *others: str, contents: str) -> None:
    """Rename the files of an unusable store, and log that; may raise StoreError."""
    lock = lock_directory(directory)
    try:
        kept = set_aside(directory, *others)
    finally:
        os.close(lock)
    _log.error(
        f"store unusable: starting without its {contents}; its files are kept at this path",
        reason=str(error),
        kept=str(kept),
    )


def stores_set_aside(data_dir: Path) -> list[Path]:
    """Return the tables of pins and values that were set aside, unless they are empty."""
    try:
        found = (it for each in ("", "values/") for it in data_dir.glob(f"{each}{DATA}*{ASIDE}"))
        return sorted(path for path in found if path.stat().st_size)
    except OSError:
        return []
