"""Remembers through a restart that the stored values lack writes which other nodes have confirmed.

That mostly happens because the disk is full. So the mark is an empty file that is created in
advance, and renamed from `not-behind` to `behind`, which needs no space.

The file `ahead` says that the other nodes may lack writes, so they cannot replace a damaged store.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.store.files import flush_names
from meshlb.store.journal import JOURNAL

AHEAD: Final = "ahead"
_NAMES: Final = {True: "behind", False: "not-behind"}


def is_marked_behind(directory: Path) -> bool:
    """Return whether the values in `directory` have the mark."""
    return (directory / _NAMES[True]).exists()


def mark_behind(directory: Path, *, is_behind: bool) -> None:
    """Set or remove the mark, unless the disk refuses even that."""
    before = directory / _NAMES[not is_behind]
    after = directory / _NAMES[is_behind]
    with suppress(OSError):
        if before.exists():
            if not is_behind:  # With `flush = "second"`, the missed writes may be unflushed.
                with suppress(FileNotFoundError), (directory / JOURNAL).open("rb") as journal:
                    os.fdatasync(journal)
            before.replace(after)
            flush_names(directory)
        elif not after.exists():
            after.touch(0o600)


def mark_ahead(directory: Path, *, is_ahead: bool) -> None:
    """Create or remove the file `AHEAD`, unless the disk refuses that."""
    with suppress(OSError):
        if is_ahead:
            (directory / AHEAD).touch(0o600)
        else:
            (directory / AHEAD).unlink()
        flush_names(directory)
