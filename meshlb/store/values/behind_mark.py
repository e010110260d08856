"""Remembers across a restart whether the stored values are behind or ahead of other nodes'.

The values are behind if they lack writes that other nodes have confirmed. That mostly happens
because the disk is full. So the mark is an empty file that is created in advance, and renamed from
`not-behind` to `behind`, which needs no space.

The file `ahead` says that the other nodes may lack writes which this node has. Their values then
cannot replace this store if it is damaged.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.files.atomic_writes import fsync_directory
from meshlb.files.existence import file_exists
from meshlb.store.journal import JOURNAL_FILE

AHEAD_FILE: Final = "ahead"
_MARK_FILES: Final = {True: "behind", False: "not-behind"}
"""The name of the mark's file, by whether the values are behind."""


def is_marked_behind(directory: Path) -> bool:
    """Return whether the values in `directory` are marked as lacking confirmed writes."""
    return file_exists(directory / _MARK_FILES[True])


def mark_behind(directory: Path, *, is_behind: bool) -> None:
    """Set or remove the mark `behind`; errors of the disk are ignored."""
    old_path = directory / _MARK_FILES[not is_behind]
    new_path = directory / _MARK_FILES[is_behind]
    with suppress(OSError):
        if file_exists(old_path):
            if not is_behind:
                # With `flush = "second"`, the writes by which the store has caught up may still
                # be unflushed, and have to reach the disk before the mark is removed.
                with suppress(FileNotFoundError), (directory / JOURNAL_FILE).open("rb") as journal:
                    os.fdatasync(journal)
            old_path.replace(new_path)
            fsync_directory(directory)
        elif not file_exists(new_path):
            new_path.touch(0o600)


def mark_ahead(directory: Path, *, is_ahead: bool) -> None:
    """Create or remove the file `ahead`; errors of the disk are ignored."""
    with suppress(OSError):
        if is_ahead:
            (directory / AHEAD_FILE).touch(0o600)
        else:
            (directory / AHEAD_FILE).unlink()
        fsync_directory(directory)
