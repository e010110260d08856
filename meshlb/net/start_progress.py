"""Tells a start that is slow from one that hangs, and asks systemd to wait for the former.

A start takes a second or two, but minutes on a machine that boots with little CPU or a slow disk.
If it is killed for that, the next one begins from nothing and is no faster.

Starting means loading: modules, certificates, stores. So a start *advances* while the process and
its children take more memory than ever before, or fetch pages from the disk. CPU time would be no
sign of that, because an endless loop and a polling wait use it too.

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
"""How long systemd is asked to wait after each advance; this is its default for a whole start."""

START_S_MAX: Final = 3_600.0
"""The time after which nothing counts as an advance, as a process that hangs may leak or thrash."""

GROWTH_BYTES_MIN: Final = 1 << 20
"""The growth that counts as an advance: a fiftieth of what the program's modules take."""

_has_ended: Final = threading.Event()


class StartProgress:
    """The progress of one process and its children."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._ends_at = time.monotonic() + START_S_MAX
        self._memory_bytes = self._disk_reads = 0

    def has_advanced(self) -> bool:
        """Return whether it has advanced since the previous call, or else since it was started."""
        loaded = list(_loaded_by_family(self.pid))
        memory_bytes = sum(each for each, _ in loaded)
        disk_reads = sum(each for _, each in loaded)
        if memory_bytes < self._memory_bytes + GROWTH_BYTES_MIN and disk_reads <= self._disk_reads:
            return False
        self._memory_bytes = max(self._memory_bytes, memory_bytes)
        self._disk_reads = disk_reads
        return time.monotonic() < self._ends_at


def _loaded_by_family(pid: int) -> Iterator[tuple[int, int]]:
    """Yield (anonymous memory, major faults plus bytes read) for a process and each child."""
    with suppress(OSError):  # Without /proc, nothing advances.
        for each in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError, ValueError, IndexError):  # It has ended meanwhile.
                with open(f"/proc/{each}/stat", "rb") as file:
                    fields = file.read().rpartition(b")")[2].split()
                parent, faults, faults_of_reaped = int(fields[1]), int(fields[9]), int(fields[10])
                if pid in (int(each), parent):
                    with open(f"/proc/{each}/statm", "rb") as file:
                        resident, of_files = map(int, file.read().split()[1:3])
                    size_bytes = (resident - of_files) * os.sysconf("SC_PAGE_SIZE")
                    yield size_bytes, faults + faults_of_reaped + _read_bytes(each)


def _read_bytes(pid: str) -> int:
    """Return how much a process has read from disks; 0 if the kernel does not tell."""
    with suppress(OSError, IndexError), open(f"/proc/{pid}/io", "rb") as file:
        return int(file.read().partition(b"read_bytes:")[2].split()[0])
    return 0


def begin_extending() -> None:
    """Extend the supervisor's start timeout while this process advances, until `end_extending`."""
    if has_supervisor():
        with suppress(RuntimeError):  # No thread can be started right now.
            threading.Thread(target=_extend, name="start progress", daemon=True).start()


def end_extending() -> None:
    """Note that the start is over."""
    _has_ended.set()


def has_start_ended() -> bool:
    """Return whether `end_extending` has been called."""
    return _has_ended.is_set()


def _extend() -> None:
    progress = StartProgress(os.getpid())
    while not _has_ended.wait(CHECK_EVERY_S):
        if progress.has_advanced() and not _has_ended.is_set():
            with suppress(OSError), connect_to_supervisor() as sock:
                sock.settimeout(STALL_S_MAX)  # Its queue may be full while the machine boots.
                sock.send(b"EXTEND_TIMEOUT_USEC=%d" % (STALL_S_MAX * 1_000_000))


def has_supervisor() -> bool:
    """Return whether a supervisor expects messages."""
    return os.environ.get(NOTIFY_SOCKET, "")[:1] in ("/", "@")


def connect_to_supervisor() -> socket.socket:
    """Return a non-blocking socket for the messages of sd_notify(3); may raise `OSError`."""
    place = os.environ[NOTIFY_SOCKET]
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    sock.setblocking(False)
    try:
        sock.connect("\0" + place[1:] if place[0] == "@" else place)
    except OSError:
        sock.close()
        raise
    return sock
