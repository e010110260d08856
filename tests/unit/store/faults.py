"""Failing disks and leaked files, for the tests of stores."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest


@contextmanager
def failing(function: str, error: Exception | None = None) -> Iterator[None]:
    """Let a function such as `os.pwrite` raise `error`, by default that of a full disk."""

    def fail(*_: object, **__: object) -> None:
        raise error or OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(function, fail)
        yield


def open_files(folder: Path) -> list[Path]:
    """Return the files below `folder` that this process has open."""
    paths = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            paths.append(link.readlink())
    return [path for path in paths if path.is_relative_to(folder)]
