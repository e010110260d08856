"""Files in memory, for processes to share, or for libraries that can only open a path."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

SHARED_MEMORY: Final = Path("/dev/shm")
"""A directory whose files are in memory."""


def memory_file(size_bytes: int = 0) -> int:
    """Create a file in memory, filled with zeros, and return a descriptor that the caller owns.

    A Python that was built for old systems, such as the one that uv installs, lacks `memfd_create`,
    and a sandbox may forbid that call. The fallback is an unnamed temporary file, in /dev/shm if
    that is writable.
    """
    try:
        descriptor = os.memfd_create("meshlb")
    except AttributeError, OSError:
        folder = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None
        with tempfile.TemporaryFile(dir=folder) as file:
            if size_bytes:
                os.posix_fallocate(file.fileno(), 0, size_bytes)
            return os.dup(file.fileno())
    os.ftruncate(descriptor, size_bytes)
    return descriptor


def descriptor_path(descriptor: int) -> Path:
    """Return a path to the open file `descriptor`, which is valid only in this process."""
    return Path(f"/proc/self/fd/{descriptor}")


@contextmanager
def file_with(content: bytes) -> Iterator[Path]:
    """Yield the path of a file in memory that holds `content`, for the duration of the block."""
    with open(memory_file(), "wb") as file:
        file.write(content)
        file.flush()
        yield descriptor_path(file.fileno())
