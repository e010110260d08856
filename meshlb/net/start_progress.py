"""Distinguishes a slow start-up from one that hangs, and asks systemd to wait for a slow one.

A start takes a second or two, but minutes on a machine that boots with little CPU or a slow disk.
If the process is killed for that, the next start begins from nothing and is no faster.

Starting means loading: modules, certificates, stores. So a start counts as making progress while
the process and its children take more memory than ever before, or fetch pages from the disk. CPU
time would be no sign of progress, because an endless loop and a polling wait use it too.

This runs before the rest of the program is imported, so it imports only the standard library.
"""

import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

NOTIFY_SOCKET: Final = "NOTIFY_SOCKET"

CHECK_EVERY_S: Final = 20.0

STALL_S_MAX: Final = 90.0
"""How long systemd is asked to wait after each sign of progress; this is its default for a whole
start.
"""

START_S_MAX: Final = 3_600.0
"""The time after which nothing counts as progress, as a process that hangs may leak or thrash."""

GROWTH_BYTES_MIN: Final = 1 << 20
"""The growth in memory that counts as progress: a fiftieth of what the program's modules take."""

_start_ended: Final = threading.Event()


class StartProgress:
    """The progress of one process and its children."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._give_up_at = time.monotonic() + START_S_MAX
        self._memory_bytes = self._disk_reads = 0

    def has_advanced(self) -> bool:
        """Return whether there has been progress since the previous call, or since the start."""
        usage = list(_usage_with_children(self.pid))
        memory_bytes = sum(memory for memory, _ in usage)
        disk_reads = sum(reads for _, reads in usage)
        if memory_bytes < self._memory_bytes + GROWTH_BYTES_MIN and disk_reads <= self._disk_reads:
            return False
        self._memory_bytes = max(self._memory_bytes, memory_bytes)
        self._disk_reads = disk_reads
        return time.monotonic() < self._give_up_at


def _usage_with_children(pid: int) -> Iterator[tuple[int, int]]:
    """Yield the memory and the disk reads of the process `pid`, and of each of its children.

    The memory is the resident anonymous memory in bytes. The disk reads are the major page faults
    plus the bytes read: a sum without a unit, of which only the growth matters.
    """
    with suppress(OSError):  # Without /proc, no progress is seen.
        for candidate_pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError, ValueError, IndexError):  # It has ended meanwhile.
                with open(f"/proc/{candidate_pid}/stat", "rb") as file:
                    fields = file.read().rpartition(b")")[2].split()
                # These are ppid, majflt and cmajflt; see proc(5).
                parent_pid = int(fields[1])
                faults = int(fields[9])
                faults_of_reaped = int(fields[10])
                if pid in (int(candidate_pid), parent_pid):
                    with open(f"/proc/{candidate_pid}/statm", "rb") as file:
                        resident_pages, file_pages = map(int, file.read().split()[1:3])
                    size_bytes = (resident_pages - file_pages) * os.sysconf("SC_PAGE_SIZE")
                    yield size_bytes, faults + faults_of_reaped + _read_bytes(candidate_pid)


def _read_bytes(pid: str) -> int:
    """Return how much a process has read from disks; 0 if the kernel does not tell."""
    with suppress(OSError, IndexError), open(f"/proc/{pid}/io", "rb") as file:
        return int(file.read().partition(b"read_bytes:")[2].split()[0])
    return 0


def begin_extending() -> None:
    """Keep extending systemd's start time-out while there is progress, until `end_extending`."""
    if has_supervisor():
        with suppress(RuntimeError):  # No thread can be started right now.
            threading.Thread(
                target=_extend_timeout_loop, name="start progress", daemon=True
            ).start()


def end_extending() -> None:
    """Note that the start is over."""
    _start_ended.set()


def has_start_ended() -> bool:
    """Return whether `end_extending` has been called."""
    return _start_ended.is_set()


def _extend_timeout_loop() -> None:
    progress = StartProgress(os.getpid())
    while not _start_ended.wait(CHECK_EVERY_S):
        if progress.has_advanced() and not _start_ended.is_set():
            with suppress(OSError), connect_to_supervisor() as sock:
                sock.settimeout(STALL_S_MAX)  # Systemd's queue may be full while the machine boots.
                sock.send(b"EXTEND_TIMEOUT_USEC=%d" % (STALL_S_MAX * 1_000_000))


def has_supervisor() -> bool:
    """Return whether a supervisor, such as systemd, expects the messages of sd_notify(3)."""
    return os.environ.get(NOTIFY_SOCKET, "")[:1] in ("/", "@")


def connect_to_supervisor() -> socket.socket:
    """Return a non-blocking socket for the messages of sd_notify(3); may raise `OSError`."""
    address = os.environ[NOTIFY_SOCKET]
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    sock.setblocking(False)
    try:
        # A leading "@" stands for the abstract namespace of Unix sockets.
        sock.connect("\0" + address[1:] if address[0] == "@" else address)
    except OSError:
        sock.close()
        raise
    return sock
