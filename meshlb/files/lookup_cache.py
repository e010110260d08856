"""Looks paths up with `openat2`, which Python lacks: without a disk, or without following links.

The kernel caches failed look-ups, and forgets one at the moment when the name is created.
`openat2` with `RESOLVE_CACHED` (Linux 5.12) answers from that cache, or else fails with EAGAIN.
"""

import ctypes
import errno
import os
import platform
import struct
from typing import Final

_OPENAT2: Final = 437
_HAS_THAT_NUMBER: Final = not platform.machine().startswith(("mips", "alpha"))
_AT_FDCWD: Final = -100
_RESOLVE_NO_SYMLINKS: Final = 0x04
_RESOLVE_CACHED: Final = 0x20

# With O_PATH the file itself is not opened, which might wait for a device or a server.
_HOW: Final = struct.pack("=QQQ", os.O_PATH | os.O_CLOEXEC, 0, _RESOLVE_CACHED)
_HOW_BYTES: Final = ctypes.c_size_t(len(_HOW))

# `PyDLL` keeps the interpreter's lock, which a busy thread would be slow to give back.
_syscall: Final = ctypes.PyDLL(None, use_errno=True).syscall
_blocking_syscall: Final = ctypes.CDLL(None, use_errno=True).syscall


def is_known_missing(path: bytes) -> bool:
    """Return whether it is certain that nothing exists at `path`, which has no zero byte.

    False does not mean that the file exists. It is also the answer if the name has not been looked
    up lately, if the file system caches no missing names (tmpfs), and if the kernel or a sandbox
    refuses the system call.
    """
    if not _HAS_THAT_NUMBER:
        return False
    fd: int = _syscall(_OPENAT2, _AT_FDCWD, path, _HOW, _HOW_BYTES)
    if fd >= 0:
        os.close(fd)
        return False
    return ctypes.get_errno() == errno.ENOENT


def open_without_links(path: bytes, flags: int) -> int | None:
    """Open `path`, which has no zero byte; this may wait for a disk.

    Return None if any part of it is a symbolic link, or if the call fails for another reason.

    Raises:
        FileNotFoundError: nothing exists at `path`.
    """
    if not _HAS_THAT_NUMBER:
        return None
    how = struct.pack("=QQQ", flags | os.O_LARGEFILE, 0, _RESOLVE_NO_SYMLINKS)
    fd: int = _blocking_syscall(_OPENAT2, _AT_FDCWD, path, how, _HOW_BYTES)
    if fd < 0 and ctypes.get_errno() == errno.ENOENT:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    return None if fd < 0 else fd
