"""A file through which a process leaves some bytes to the next process in the same directory.

A voting member of the cluster uses it to remember, across a restart, the leases on floating
addresses that it has granted.

A process that starts reads and removes the previous file, and creates an empty one of its own. So
nothing is read twice, and whatever the previous process writes too late goes to a deleted file. The
file need not survive a reboot, so it is not flushed.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

HANDOFF_BYTES_MAX: Final = 1 << 20
"""The limit for reading the file; meshlb never writes more."""


class HandoffFile:
    """The handoff file of this process, and the content of the previous one.

    Attributes:
        inherited: the bytes that the previous process has left; empty if there are none.
        fd: the descriptor of the new file; None if it cannot be created, or is closed. If this
            process is killed, a helper process may write to the file in its place.
    """

    def __init__(self, path: Path) -> None:
        """Read and remove the file that is there, and create a new one.

        If the directory is not writable, the next process finds nothing.
        """
        self.inherited = b""
        self.fd: int | None = None
        try:
            with contextlib.suppress(FileNotFoundError):
                with path.open("rb") as file:
                    content = file.read(HANDOFF_BYTES_MAX)
                path.unlink()
                self.inherited = content
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            self.fd = os.open(path, flags, 0o600)
        except OSError:
            return

    def write_and_close(self, content: bytes) -> None:
        """Write `content` for the next process, and close the file."""
        if self.fd is not None:
            with contextlib.suppress(OSError):
                os.write(self.fd, content)
        self.close()

    def close(self) -> None:
        """Close the file with what has been written; closing twice does no harm."""
        fd = self.fd
        self.fd = None
        if fd is not None:
            os.close(fd)
