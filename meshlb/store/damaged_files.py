"""Moves a damaged file of `data_dir` out of the way, and logs its new name."""

from itertools import chain, count
from pathlib import Path
from typing import Final

import structlog

from meshlb.errors import StoreError
from meshlb.files.existence import file_exists

ASIDE: Final = ".unusable"
"""The suffix of unusable files that were set aside, that is, renamed instead of deleted.

Such files may be all that is left of a cluster whose name was changed, so one of them never
overwrites another.
"""

_log = structlog.get_logger(__name__)


def unused_suffix(*paths: Path) -> str:
    """Return the first of `.unusable`, `.2.unusable`, … that is still unused for all `paths`."""
    suffixes = chain([ASIDE], (f".{number}{ASIDE}" for number in count(2)))
    return next(s for s in suffixes if not any(file_exists(Path(f"{path}{s}")) for path in paths))


class DamagedFileError(StoreError):
    """A state file can be read, but its content is not what the node has written."""

    def __init__(self, path: Path, reason: str, remedy: str) -> None:
        super().__init__(f"{path} is damaged ({reason}); {remedy}")
        self.path = path
        self.reason = reason


def set_file_aside(path: Path, reason: str) -> None:
    """Rename a damaged file, and log that.

    Raises:
        StoreError: it cannot be renamed.
    """
    try:
        new_path = path.replace(f"{path}{unused_suffix(path)}")
    except OSError as error:
        raise StoreError(f"{path} is damaged, and cannot be moved: {error.strerror}") from error
    _log.error(
        "damaged file in data_dir moved aside; starting without it",
        reason=reason,
        kept=str(new_path),
    )
