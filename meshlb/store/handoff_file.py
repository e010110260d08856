"""A file through which a process leaves some bytes to the next one in its directory.

A voter uses it for the address leases that it has granted. A process that starts removes the file
of the one before, and creates an empty file of its own. So nothing is read twice, and nobody reads
what an earlier process writes too late. The file need not survive the end of the machine, so it is
not flushed.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

LEFT_BYTES_MAX: Final = 1 << 20
"""The limit for reading the file; meshlb never writes more."""


class HandoffFile:
    """The file of this process.

    Attributes:
        found: the bytes that an earlier process has left; empty if there are none.
        fd: the descriptor to which this process writes, or another one after its end; None if the
            file cannot be created.
    """

    def __init__(self, path: Path) -> None:
        """Read and remove the file that is there, and create a new one.

        If the directory is not writable, the next process finds nothing.
        """
        self.found = b""
        self.fd: int | None = None
        try:
            with contextlib.suppress(FileNotFoundError):
                with path.open("rb") as file:
                    found = file.read(LEFT_BYTES_MAX)
                path.unlink()
                self.found = found
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self.fd = os.open(path, flags, 0o600)
        except OSError:
            return

    def leave(self, left: bytes) -> None:
        """Write `left` for the next process, and close the file."""
        if self.fd is not None:
            with contextlib.suppress(OSError):
                os.write(self.fd, left)
        self.close()

    def close(self) -> None:
        """Close the file with what has been written; closing twice does no harm."""
        fd = self.fd
        self.fd = None
        if fd is not None:
            os.close(fd)
