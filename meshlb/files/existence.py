"""Tells a missing file from one that cannot be examined.

`Path.exists` returns False for both. That is not good enough where a missing file is created, or
means something: one I/O error would replace a store with an empty one.
"""

from pathlib import Path


def file_exists(path: Path) -> bool:
    """Return whether `path` exists, following symbolic links.

    Raises:
        OSError: that is unknown, as after an I/O error, or if a folder may not be entered.
    """
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
