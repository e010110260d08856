"""Replaces a file so that a crash leaves either its old content or all of the new one."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO


@contextmanager
def replacing(path: Path, temporary_path: Path, *, is_durable: bool = True) -> Iterator[IO[bytes]]:
    """Yield a file of mode 600 at `temporary_path`; after the block, rename it to `path`.

    With `is_durable`, the content is flushed first. The rename survives a power cut only after
    `fsync_directory`. If anything fails, `path` stays as it is, and the temporary file is removed.
    """
    descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            if is_durable:
                os.fsync(descriptor)
        os.replace(temporary_path, path)
    except BaseException:
        with suppress(OSError):
            temporary_path.unlink()
        raise


def fsync_directory(directory: Path) -> None:
    """Fsync `directory`, so that new and renamed files in it survive a power cut."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
