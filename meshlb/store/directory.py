"""Manages a node's data directory, and opens its stores when the node starts.

That directory is the `data_dir`, a state folder, or a temporary directory. In a hot upgrade the old
process leaves a temporary directory to the new one, and the last process of the node removes it.

A store is unusable if, for example, it is damaged or belongs to another cluster. It then either
stops the node with an error, or is set aside (renamed) and replaced by an empty one.
"""

__lazy_modules__ = ["meshlb.store.state_folders"]

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

import structlog

from meshlb.errors import StoreError, UnusableStoreError
from meshlb.files.existence import file_exists
from meshlb.store.damaged_files import ASIDE
from meshlb.store.environment import lock_directory
from meshlb.store.integrity import DATA_FILE, PINS, Owner, set_aside, set_aside_if_empty
from meshlb.store.journal import JOURNAL_FILE, JOURNAL_FILES
from meshlb.store.pins.lmdb_pins import LmdbPins
from meshlb.store.state_folders import StateFolder


class StoreDirectory:
    """The data directory of one process.

    Attributes:
        path: the configured directory, a state folder, or a temporary directory.
        is_temporary: whether the directory is removed when the node ends.
        state_folder: the state folder at `path`; None for the other kinds of directory.
        on_unusable: what to do with a store in it that is unusable.
        unusable_stores: the damaged stores that were set aside, and that nobody has deleted yet.
    """

    def __init__(
        self,
        lasting: Path | StateFolder | None,
        *,
        inherited: Path | None = None,
        on_unusable: OnUnusable = None,
    ) -> None:
        """Use the `lasting` directory, or else a temporary one.

        Args:
            lasting: `node.data_dir`, or a state folder, which `close` then unlocks.
            inherited: in a hot upgrade, the path that the old process uses. That process remains
                its owner until `take_ownership` is called.
            on_unusable: see the attribute.

        Raises:
            StoreError: a temporary directory cannot be created.
        """
        self.is_temporary = lasting is None
        self._owns_directory = inherited is None
        self.state_folder: StateFolder | None = None
        if lasting is None or isinstance(lasting, Path):
            self.path = lasting or inherited or _create_temporary_directory()
        else:
            self.state_folder = lasting
            self.path = lasting.path
        self._inherited = inherited
        self.on_unusable = on_unusable
        self.unusable_stores: Sequence[Path] = ()

    def touch(self) -> None:
        """Update the times of all files, so that no cleaner of temporary files removes them."""
        with contextlib.suppress(OSError):  # Listing the files also fails if no descriptor is free.
            for path in (self.path, *self.path.rglob("*")):
                with contextlib.suppress(OSError):
                    os.utime(path)

    def take_ownership(self) -> None:
        """Take over the directory after a hot upgrade, because the old process has ended."""
        self._owns_directory = True

    def hand_over(self) -> None:
        """Leave the directory to the new process of a hot upgrade; `close` will not remove it."""
        self._remove_inherited_link()
        self._owns_directory = False
        if self.state_folder is not None:
            self.state_folder.close()  # This process may linger for longer than the node runs.

    def close(self) -> None:
        """Unlock a state folder, or remove a temporary directory that this process owns."""
        self._remove_inherited_link()
        if self.state_folder is not None:
            self.state_folder.close()
        elif self.is_temporary and self._owns_directory:
            shutil.rmtree(self.path, ignore_errors=True)

    def _remove_inherited_link(self) -> None:
        """Remove the link by which the old process would have resumed in the state folder."""
        link = self._inherited
        if self.state_folder is not None and self._owns_directory and link is not None:
            with contextlib.suppress(OSError):
                if link.is_symlink():
                    link.unlink()


def _create_temporary_directory() -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="meshlb-"))
    except OSError as error:
        reason = f"cannot create a temporary directory: {error.strerror}"
        raise StoreError(f"{reason}; set node.data_dir") from error


_log = structlog.get_logger(__name__)


OnUnusable = Literal["stop", "empty"] | None
"""What to do with an unusable store: `empty` starts with an empty one; anything else raises."""


def open_pins(data_dir: Path, owner: Owner, *, on_unusable: OnUnusable) -> LmdbPins:
    """Open the stick table of `owner` with `open_or_replace`; the caller closes it."""
    set_aside_if_empty(data_dir)
    with contextlib.suppress(OSError):
        if (data_dir / JOURNAL_FILE).stat().st_size and not file_exists(data_dir / DATA_FILE):
            # The journal belongs to an LMDB file that was moved away.
            set_aside(data_dir, *JOURNAL_FILES)
    return open_or_replace(
        lambda: LmdbPins(data_dir, owner=owner, is_durable=True),
        data_dir,
        *JOURNAL_FILES,
        on_unusable=on_unusable,
    )


def open_or_replace[T](
    open_store: Callable[[], T],
    directory: Path,
    *other_files: str,
    contents: str = PINS,
    on_unusable: OnUnusable,
) -> T:
    """Open a store; if it is unusable and `on_unusable` allows it, start with an empty one.

    Args:
        open_store: opens the store; called again after an unusable one was set aside.
        directory: the directory of the store.
        other_files: the names of files that belong to the store in addition to LMDB's.
        contents: what the store holds ("pins" or "values"), for error messages and the log.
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
        set_store_aside(directory, error, *other_files, contents=contents)
        return open_store()


def set_store_aside(directory: Path, error: StoreError, *other_files: str, contents: str) -> None:
    """Rename the files of an unusable store, and log that; may raise StoreError."""
    lock_fd = lock_directory(directory)
    try:
        new_path = set_aside(directory, *other_files)
    finally:
        os.close(lock_fd)
    _log.error(
        f"store unusable: starting without its {contents}; its files are kept at this path",
        reason=str(error),
        kept=str(new_path),
    )


def stores_set_aside(data_dir: Path) -> list[Path]:
    """Return the non-empty LMDB files of pins and values that were set aside as unusable."""
    try:
        found = (
            match
            for subfolder in ("", "values/")
            for match in data_dir.glob(f"{subfolder}{DATA_FILE}*{ASIDE}")
        )
        return sorted(path for path in found if path.stat().st_size)
    except OSError:
        return []
