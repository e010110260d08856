"""Wraps `openat2`, which Python lacks, to look up paths without disk I/O or without links.

The kernel caches failed look-ups (negative dentries), and drops such an entry at the moment when
the name is created. With `RESOLVE_CACHED` (Linux 5.12), `openat2` answers from that cache, or else
fails with EAGAIN. So the event loop can learn that a file is missing without blocking.
"""

import ctypes
import errno
import os
import platform
import struct
from typing import Final

_OPENAT2: Final = 437
_IS_SYSCALL_NUMBER_KNOWN: Final = not platform.machine().startswith(("mips", "alpha"))
"""Whether `_OPENAT2` is the right system call number; MIPS and Alpha use other numbers."""
_AT_FDCWD: Final = -100
_RESOLVE_NO_SYMLINKS: Final = 0x04
_RESOLVE_CACHED: Final = 0x20

# This is a `struct open_how`: flags, mode, resolve. With O_PATH the file itself is not opened,
# which might wait for a device or a server.
_CACHED_OPEN_HOW: Final = struct.pack("=QQQ", os.O_PATH | os.O_CLOEXEC, 0, _RESOLVE_CACHED)
_OPEN_HOW_BYTES: Final = ctypes.c_size_t(len(_CACHED_OPEN_HOW))

# `PyDLL` holds on to the GIL during the call, because a busy thread would be slow to give it back.
_syscall_with_gil: Final = ctypes.PyDLL(None, use_errno=True).syscall
_blocking_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall


def is_known_missing(path: bytes) -> bool:
    """Return whether the kernel's cache shows that nothing exists at `path`.

    `path` must not contain a zero byte.

    False does not mean that the file exists. It is also the answer if the name has not been looked
    up lately, if the file system caches no missing names (tmpfs), and if the kernel or a sandbox
    refuses the system call.
    """
    if not _IS_SYSCALL_NUMBER_KNOWN:
        return False
    fd: int = _syscall_with_gil(_OPENAT2, _AT_FDCWD, path, _CACHED_OPEN_HOW, _OPEN_HOW_BYTES)
    if fd >= 0:
        os.close(fd)
        return False
    return ctypes.get_errno() == errno.ENOENT


def open_without_links(path: bytes, flags: int) -> int | None:
    """Open `path` without following symbolic links, and return the descriptor.

    Return None if any component is a symbolic link, or if the call fails for another reason. This
    may block on a disk. `path` must not contain a zero byte.

    Raises:
        FileNotFoundError: nothing exists at `path`.
    """
    if not _IS_SYSCALL_NUMBER_KNOWN:
        return None
    how = struct.pack("=QQQ", flags | os.O_LARGEFILE, 0, _RESOLVE_NO_SYMLINKS)
    fd: int = _blocking_syscall(_OPENAT2, _AT_FDCWD, path, how, _OPEN_HOW_BYTES)
    if fd < 0 and ctypes.get_errno() == errno.ENOENT:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    return None if fd < 0 else fd
