"""Creates and enters network namespaces; see namespaces(7) and user_namespaces(7).

They have no names, so the kernel removes each one when the last process inside has ended.
"""

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_CLONE_NEWUSER: Final = 0x1000_0000
_CLONE_NEWNET: Final = 0x4000_0000
_libc: Final = ctypes.CDLL(None, use_errno=True)


def isolate() -> None:
    """Move this process to a network namespace of its own, where not even loopback is up.

    From then on, all that it does to the network happens there, and it reaches nothing outside. An
    unprivileged user becomes root there and nowhere else. The process must be single-threaded.

    Raises:
        OSError: this user, this container or this kernel cannot make namespaces.
    """
    user = os.geteuid()
    group = os.getegid()
    try:
        _unshare(_CLONE_NEWNET)
    except PermissionError:
        _unshare(_CLONE_NEWUSER | _CLONE_NEWNET)
        own = Path("/proc/self")
        (own / "setgroups").write_text("deny")
        (own / "uid_map").write_text(f"0 {user} 1")
        (own / "gid_map").write_text(f"0 {group} 1")


class NetworkNamespace:
    """A network namespace next to that of this process, kept alive by a descriptor."""

    def __init__(self) -> None:
        """Make a namespace.

        Raises:
            OSError: as for `isolate`.
        """
        home = _current()
        try:
            _unshare(_CLONE_NEWNET)
            self.descriptor = _current()
            enter(home)
        finally:
            os.close(home)

    @property
    def path(self) -> str:
        """The name under which `ip` finds it, for as long as this process keeps it."""
        return f"/proc/{os.getpid()}/fd/{self.descriptor}"

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Enter it for the block; sockets and children made there stay inside afterwards."""
        home = _current()
        try:
            enter(self.descriptor)
            yield
        finally:
            enter(home)
            os.close(home)

    def close(self) -> None:
        """Release the namespace; it exists until the last process inside has ended."""
        os.close(self.descriptor)


def enter(descriptor: int) -> None:
    """Move this thread to the namespace behind this descriptor; takes no lock."""
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns")


def ip(*commands: str) -> None:
    """Run commands of `ip`, one after the other, in the namespace of this thread.

    Raises:
        OSError: `ip` is not installed, or one of the commands has failed; the text says why.
    """
    program = shutil.which("ip") or shutil.which("ip", path="/usr/sbin:/sbin")
    if program is None:
        raise FileNotFoundError("the program `ip` is not installed; on Debian it is in `iproute2`")
    done = subprocess.run(
        [program, "-batch", "-"],
        input="\n".join(commands),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise OSError(f"ip: {' '.join(done.stderr.split())}")


def _unshare(what: int) -> None:
    if _libc.unshare(what) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def _current() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
