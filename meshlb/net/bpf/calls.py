"""The bpf(2) system call: maps, programs, and the errors of both.

Owns the layout of the call's arguments and the descriptors that it returns. It raises a `BpfError`
for all that the kernel forbids, does not support or has no room for. It knows nothing of sockets,
nor what a program does.
"""

import ctypes
import errno
import os
import platform
from typing import Final

from meshlb.errors import MeshlbError

HASH, ARRAY, SOCKMAP, RING_BUFFER = 1, 2, 15, 27
"""Types of maps."""

NO_PREALLOCATION: Final = 1 << 0
MMAPABLE: Final = 1 << 10
"""Flags of maps."""

SK_SKB: Final = 14
"""The type of programs that decide about the data that a socket receives."""

SK_SKB_VERDICT: Final = 38
"""How they are attached: to a map of sockets, without a parser program."""

_MAP_CREATE, _MAP_UPDATE, _MAP_DELETE, _PROGRAM_LOAD, _PROGRAM_ATTACH = 0, 2, 3, 5, 8
_SYSCALL_NUMBERS: Final = {
    "x86_64": 321,
    "aarch64": 280,
    "riscv64": 280,
    "loongarch64": 280,
    "ppc64le": 361,
    "s390x": 351,
}
_COMPLAINT_BYTES: Final = 65_536


class BpfError(MeshlbError):
    """The kernel refused, and nothing changed.

    The message says what it refused, and what it requires.
    """


class _MapArguments(ctypes.Structure):
    _fields_ = (
        ("kind", ctypes.c_uint32),
        ("key_bytes", ctypes.c_uint32),
        ("value_bytes", ctypes.c_uint32),
        ("entries_max", ctypes.c_uint32),
        ("flags", ctypes.c_uint32),
    )


class _ElementArguments(ctypes.Structure):
    _fields_ = (
        ("map_fd", ctypes.c_uint32),
        ("key", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
        ("flags", ctypes.c_uint64),
    )


class _ProgramArguments(ctypes.Structure):
    _fields_ = (
        ("kind", ctypes.c_uint32),
        ("instructions_count", ctypes.c_uint32),
        ("instructions", ctypes.c_uint64),
        ("license", ctypes.c_uint64),
        ("log_level", ctypes.c_uint32),
        ("log_bytes", ctypes.c_uint32),
        ("log", ctypes.c_uint64),
    )


class _AttachArguments(ctypes.Structure):
    _fields_ = (
        ("target_fd", ctypes.c_uint32),
        ("program_fd", ctypes.c_uint32),
        ("attach_type", ctypes.c_uint32),
        ("flags", ctypes.c_uint32),
    )


_libc: Final = ctypes.CDLL(None, use_errno=True)
_syscall_number: Final = _SYSCALL_NUMBERS.get(platform.machine())


def create_map(
    kind: int, *, key_bytes: int, value_bytes: int, entries_max: int, flags: int = 0
) -> int:
    """Create a map; the caller owns the returned descriptor."""
    arguments = _MapArguments(kind, key_bytes, value_bytes, entries_max, flags)
    return _obtain(_MAP_CREATE, arguments, "create a BPF map")


def load_program(instructions: bytes) -> int:
    """Load a program of type `SK_SKB`; the caller owns the returned descriptor.

    Raises:
        BpfError: it is not allowed, or the verifier refused it, whose last lines are in the
            message.
    """
    code = ctypes.create_string_buffer(instructions, len(instructions))
    words = ctypes.create_string_buffer(_COMPLAINT_BYTES)
    arguments = _ProgramArguments(
        SK_SKB,
        len(instructions) // 8,
        ctypes.addressof(code),
        ctypes.cast(_LICENSE, ctypes.c_void_p).value,
    )
    try:
        return _obtain(_PROGRAM_LOAD, arguments, "load a BPF program")
    except BpfError as error:
        # Try again with the verifier's log, which costs time that a success does not need.
        arguments.log_level, arguments.log_bytes = 1, _COMPLAINT_BYTES
        arguments.log = ctypes.addressof(words)
        if _call(_PROGRAM_LOAD, arguments) >= 0 or not words.value:
            raise
        complaint = words.value.decode(errors="replace").strip().splitlines()
        raise BpfError(f"{error}: {'; '.join(complaint[-3:])}") from error


def attach_program(map_fd: int, program_fd: int) -> None:
    """Attach the program to every socket that is put into the map from now on."""
    arguments = _AttachArguments(map_fd, program_fd, SK_SKB_VERDICT, 0)
    if _call(_PROGRAM_ATTACH, arguments) < 0:
        raise _failure("attach a BPF program")


class MapElements:
    """The elements of one map, with keys of 4 or 8 bytes, and values of 4 bytes.

    The arguments of the call are allocated once, as each tunnel takes four updates.
    """

    def __init__(self, map_fd: int, *, key_bytes: int) -> None:
        self._key = (ctypes.c_uint64 if key_bytes == 8 else ctypes.c_uint32)()
        self._value = ctypes.c_uint32()
        self._arguments = _ElementArguments(
            map_fd, ctypes.addressof(self._key), ctypes.addressof(self._value), 0
        )

    def set(self, key: int, value: int) -> None:
        """Set an element; a socket has to be connected."""
        self._key.value, self._value.value = key, value
        if _call(_MAP_UPDATE, self._arguments) < 0:
            raise _failure("update a BPF map")

    def delete(self, key: int) -> None:
        """Delete an element; a missing one is not an error."""
        self._key.value = key
        _call(_MAP_DELETE, self._arguments)


_LICENSE: Final = ctypes.c_char_p(b"MIT")


def _obtain(command: int, arguments: ctypes.Structure, purpose: str) -> int:
    fd = _call(command, arguments)
    if fd < 0:
        raise _failure(purpose)
    os.set_inheritable(fd, False)
    return fd


def _call(command: int, arguments: ctypes.Structure) -> int:
    """Do the system call; a negative result means that it failed, and errno is set."""
    if _syscall_number is None:
        ctypes.set_errno(errno.ENOSYS)
        return -1
    # Any argument that a command does not know has to be zero; a shorter structure is allowed.
    result: int = _libc.syscall(
        _syscall_number, command, ctypes.byref(arguments), ctypes.sizeof(arguments)
    )
    return result


def _failure(purpose: str) -> BpfError:
    number = ctypes.get_errno()
    if number == errno.EPERM:
        need = "this needs the capabilities CAP_BPF and CAP_NET_ADMIN"
    elif number == errno.ENOSYS:
        need = "this system has no BPF"
    else:
        need = os.strerror(number).lower()
    return BpfError(f"cannot {purpose}: {need}")
