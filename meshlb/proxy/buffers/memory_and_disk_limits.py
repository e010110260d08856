"""Accounts for the memory and disk space that all buffered bodies of a node share.

In addition to these limits, each request may hold one read of 64 KiB in each direction, as it does
without buffering. After an upgrade, the old process counts its buffers separately from the new one.
"""

import errno
import math
import os
import tempfile
from array import array
from pathlib import Path
from typing import IO, Final, NamedTuple

import structlog
import trio

from meshlb.config.schema.node import BufferSettings
from meshlb.counters import BufferCounters
from meshlb.errors import ConfigError

DISK_THREADS_MAX: Final = 4
"""How many buffers of a process use the disk at once; the others wait, and pause their senders."""

LOG_EVERY_S: Final = 60.0
"""How often a process logs that responses cannot be buffered; the metrics count each one."""

BODY_LIMIT: Final = "body_limit"
NODE_LIMIT: Final = "node_limit"
DISK_ERROR: Final = "disk_error"

log = structlog.get_logger()


class Overflow(NamedTuple):
    """The reason why no more of a body can be buffered."""

    label: str
    """The label for the metrics: `BODY_LIMIT`, `NODE_LIMIT` or `DISK_ERROR`."""
    reason: str
    """A sentence for the log."""


class BufferUsage(NamedTuple):
    """The bytes that each process of a node has buffered, as arrays that the processes share.

    A process writes only its own element of each array.
    """

    memory: memoryview
    disk: memoryview
    own_index: int
    """This process's index in `memory` and `disk`."""

    @classmethod
    def for_single_process(cls) -> BufferUsage:
        """Return empty arrays for a node without workers."""
        return cls(memoryview(array("Q", [0])), memoryview(array("Q", [0])), 0)


class BufferLimits:
    """One process's view of the node's memory and disk quotas for buffers.

    Attributes:
        settings: the limits in force; a reload replaces them.
        disk_threads: limits the number of threads that wait for the disk.
    """

    def __init__(
        self, settings: BufferSettings, counters: BufferCounters, usage: BufferUsage | None = None
    ) -> None:
        """Begin empty. `usage` is shared with the other workers; None: there are none."""
        self.settings = settings
        self.counters = counters
        self.disk_threads = trio.CapacityLimiter(DISK_THREADS_MAX)
        self._usage = usage or BufferUsage.for_single_process()
        self._logged_at = -math.inf

    @property
    def free_memory_bytes(self) -> int:
        """How much memory is left; negative while the excess is on its way to the disk."""
        return self.settings.memory_bytes - sum(self._usage.memory)

    @property
    def free_disk_bytes(self) -> int:
        """How much may still be written to files."""
        return self.settings.disk_bytes - sum(self._usage.disk)

    def use_memory(self, size_bytes: int) -> None:
        """Count more bytes in memory, or fewer if `size_bytes` is negative."""
        self.counters.memory_bytes += size_bytes
        self._usage.memory[self._usage.own_index] = self.counters.memory_bytes

    def use_disk(self, size_bytes: int) -> None:
        """Count more bytes in files, or fewer if `size_bytes` is negative."""
        self.counters.disk_bytes += size_bytes
        self._usage.disk[self._usage.own_index] = self.counters.disk_bytes

    def log_unbuffered_response(self, reason: str, *, now: float) -> None:
        """Log that a response is streamed instead of buffered, at most once in `LOG_EVERY_S`."""
        if now >= self._logged_at + LOG_EVERY_S:
            self._logged_at = now
            # `reason` puts the names of options in backticks, which the log omits.
            log.warning("response cannot be buffered", reason=reason.replace("`", ""))


def open_unnamed_file(directory: Path | None) -> IO[bytes]:
    """Return a new file that no other process can open, and that disappears when it is closed.

    Without a `directory`, /var/tmp is preferred to /tmp, because /tmp is often in memory.

    Raises:
        OSError: the file cannot be created.
    """
    return tempfile.TemporaryFile(buffering=0, dir=directory or default_directory())


def default_directory() -> Path | None:
    """Return the default directory for buffer files; None leaves the choice to Python."""
    candidates = (os.environ.get("TMPDIR", ""), "/var/tmp")
    return next((Path(path) for path in candidates if os.access(path, os.W_OK)), None)


def check_directory(settings: BufferSettings) -> None:
    """Check that files can be created in the `directory` of `settings`, if they name one.

    Raises:
        ConfigError: no file can be created there, for a reason other than a full disk.
    """
    if settings.directory is None:
        return
    try:
        open_unnamed_file(settings.directory).close()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            found = f"{settings.directory}: {error.strerror}"
            reason = f"node.buffers.directory: expected a directory to write in, found {found}"
            raise ConfigError([reason]) from error
