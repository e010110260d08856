"""Creates and enters network namespaces; see namespaces(7) and user_namespaces(7).

Drills and demos use them to simulate several machines on one. The namespaces have no names, so the
kernel removes each one when the last process inside has ended.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def isolate() -> None:
    """Move this process to a network namespace of its own, where not even loopback is up.

    From then on, all that it does to the network happens there, and it reaches nothing outside. An
    unprivileged user becomes root there and nowhere else. The process must be single-threaded.

    Raises:
        OSError: this user, this container or this kernel cannot make namespaces.
    """
    uid = os.geteuid()
    gid = os.getegid()
    try:
        os.unshare(os.CLONE_NEWNET)
    except PermissionError:
        # In a new user namespace, this process has the privilege. The kernel accepts its `gid_map`
        # only once `setgroups` is denied.
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNET)
        proc_self = Path("/proc/self")
        (proc_self / "setgroups").write_text("deny")
        (proc_self / "uid_map").write_text(f"0 {uid} 1")
        (proc_self / "gid_map").write_text(f"0 {gid} 1")


class NetworkNamespace:
    """An additional network namespace, which this process keeps alive by a descriptor."""

    def __init__(self) -> None:
        """Make a namespace.

        Raises:
            OSError: as for `isolate`.
        """
        # `unshare` also moves this thread into the new namespace, so return afterwards.
        original = _open_current()
        try:
            os.unshare(os.CLONE_NEWNET)
            self.descriptor = _open_current()
            enter(original)
        finally:
            os.close(original)

    @property
    def path(self) -> str:
        """The path by which the program `ip` finds the namespace, until `close` is called."""
        return f"/proc/{os.getpid()}/fd/{self.descriptor}"

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Enter the namespace for a block; sockets and child processes made there stay inside."""
        original = _open_current()
        try:
            enter(self.descriptor)
            yield
        finally:
            enter(original)
            os.close(original)

    def close(self) -> None:
        """Release the namespace; it exists until the last process inside has ended."""
        os.close(self.descriptor)


def enter(descriptor: int) -> None:
    """Move this thread to the network namespace behind `descriptor`.

    This takes no lock, so a child process can call it between fork and exec.
    """
    os.setns(descriptor, os.CLONE_NEWNET)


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


def _open_current() -> int:
    """Open a descriptor for the network namespace of this thread."""
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
