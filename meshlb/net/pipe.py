"""Moves bytes from one socket to another through a pipe, without a copy in user space.

The pipe for splice(2) is empty between two calls: bytes that the target does not take at once are
read back and returned. So one pipe serves all connections, a stalled connection leaves nothing in
it, and a hot upgrade need not pass it to the new process.
"""

import contextlib
import errno
import fcntl
import os
from typing import Final

SPLICE_BYTES_MAX: Final = 256 << 10
"""The most that one `splice` moves; more would not stay in the cache of a core."""

_PIPE_BYTES: Final = 1 << 20
"""The largest pipe that an unprivileged process may have.

Each page holds one piece of received data, however small, so the pipe has to be larger than
`SPLICE_BYTES_MAX`.
"""


UNSUPPORTED_ERRNOS: Final = frozenset({errno.ENOSYS, errno.EPERM, errno.EINVAL, errno.EOPNOTSUPP})
"""The errors by which a sandbox, or a container's system call filter, refuses splice(2)."""


class Pipe:
    """The splice pipe that all connections of a process share; `close` releases it.

    Attributes:
        works: whether splice(2) can be used; False once this system has refused it.
    """

    def __init__(self) -> None:
        self.works = True
        self._read_fd, self._write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._is_enlarged = False

    def _enlarge(self) -> None:
        """Give the pipe its full size, once it is needed.

        By default a user's pipes may have 64 MiB together, even if they are empty. Beyond that, all
        new pipes of that user get 8 KiB; see pipe(7).
        """
        self._is_enlarged = True
        with contextlib.suppress(OSError):  # A smaller pipe only moves less with each call.
            fcntl.fcntl(self._write_fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)

    def splice(self, source_fd: int, target_fd: int) -> tuple[int, bytes]:
        """Move received bytes from one socket to the other; both are non-blocking.

        Returns:
            The number of bytes read from the source, 0 after its FIN; and the tail of these bytes
            that the target did not accept, which the caller has to send later. If the target is
            broken, that send fails too.

        Raises:
            BlockingIOError: the source has received nothing new; or splicing is refused here, and
                `works` is False from now on.
            OSError: the source is broken.
        """
        if not self._is_enlarged:
            self._enlarge()
        try:
            read_bytes = bytes_in_pipe = os.splice(
                source_fd, self._write_fd, SPLICE_BYTES_MAX, flags=_FLAGS
            )
        except OSError as error:
            if error.errno not in UNSUPPORTED_ERRNOS:
                raise
            self.works = False
            raise BlockingIOError from error

        try:
            while bytes_in_pipe:
                bytes_in_pipe -= os.splice(self._read_fd, target_fd, bytes_in_pipe, flags=_FLAGS)
        except OSError as error:
            # Leave the pipe empty for the next connection.
            unsent = os.read(self._read_fd, bytes_in_pipe)
            if error.errno in UNSUPPORTED_ERRNOS:
                self.works = False
            return read_bytes, unsent
        return read_bytes, b""

    def close(self) -> None:
        """Close both ends of the pipe."""
        os.close(self._read_fd)
        os.close(self._write_fd)


_FLAGS: Final = 1 | 2  # SPLICE_F_MOVE | SPLICE_F_NONBLOCK
