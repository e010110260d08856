"""Remembers through a restart that the stored values lack writes which other nodes have confirmed.

That mostly happens because the disk is full. So the mark is the name of an empty file, which is
made in advance and can be renamed without any room.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.store.files import flush_names

_NAMES: Final = {True: "behind", False: "not-behind"}


def is_marked_behind(directory: Path) -> bool:
    """Return whether the values in `directory` have the mark."""
    return (directory / _NAMES[True]).exists()


def mark_behind(directory: Path, *, is_behind: bool) -> None:
    """Set or remove the mark, unless the disk refuses even that."""
    before, after = directory / _NAMES[not is_behind], directory / _NAMES[is_behind]
    with suppress(OSError):
        if before.exists():
            before.replace(after)
            flush_names(directory)
        elif not after.exists():
            after.touch(0o600)
