"""Cleans up at once if this process is killed, by means of a small helper process.

The helper waits at a socket whose other end this process holds. The kernel closes that end when the
process ends, whatever the cause; none of its own threads could do anything by then. The helper
first removes the addresses that the dead process had on the network interfaces, then notifies
others with datagrams that were prepared in advance. Last, it leaves a file for the next process of
the node. There is no clean-up while the process is merely stopped (SIGSTOP), or if the whole
machine fails.

This file is also the helper's program: it runs without any other part of meshlb, so that it takes
little memory and starts at once.
"""

import errno
import marshal
import os
import signal
import socket
import struct
import sys
import time

WILL_BYTES_MAX = 1 << 17
"""The largest `will` (the instructions); the kernel refuses more (net.core.wmem_default)."""

TOLD_TIMES = 3
"""How often each datagram is sent, as datagrams get lost; receivers ignore repetitions."""

TOLD_EVERY_S = 0.03

ANSWER_S_MAX = 1.0
"""How long the kernel may take to answer."""

LEFT_FD = 3
"""The descriptor at which the helper finds the file."""

_TEXT = "" if __name__ == "__main__" else __spec__.loader.get_source(__name__)  # type: ignore[union-attr]  # files and archives have it
"""The helper's program, which is read now because an installation may replace the file."""

_RUN = "import os; exec(os.environ['MESHLB_PROGRAM'])  # meshlb crash_cleanup"


class CrashCleanup:
    """Clean-up that a helper performs if this process is killed; there is none before `write`."""

    def __init__(self, file: int | None = None) -> None:
        """Start no helper yet. After a crash it writes to `file`, for the node's next process."""
        self._file = file
        self._sock: socket.socket | None = None
        self._pid = 0

    def write(
        self,
        removals: list[bytes],
        datagram: bytes,
        members: list[tuple[int, tuple[str, int]]],
        left: bytes = b"",
    ) -> None:
        """Replace the instructions for the clean-up.

        Args:
            removals: netlink requests to the kernel, see `meshlb.net.addresses.interfaces.removal`.
            datagram: what to tell others once the kernel has removed the addresses.
            members: the address family and the address of each receiver.
            left: the content of the file for the next process.

        Raises:
            OSError: the instructions are too long, or no process can be started; there is no
                clean-up now.
        """
        will = marshal.dumps((removals, datagram, members, left))
        if len(will) > WILL_BYTES_MAX:
            self.revoke()
            raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))
        if self._sock is None:
            self._start()
        assert self._sock is not None
        try:
            self._sock.send(will)
        except OSError:
            self.revoke()  # The helper has ended or does not read. The next `write` starts another.

    def revoke(self) -> None:
        """Cancel the clean-up, and end the helper."""
        if self._sock is not None:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            self._sock.close()
            self._sock = None

    def _start(self) -> None:
        own, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        null = os.open(os.devnull, os.O_RDWR)
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-c", _RUN],
                {"MESHLB_PROGRAM": _TEXT},
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, other.fileno(), 0),
                    (os.POSIX_SPAWN_DUP2, null, 1),
                    (os.POSIX_SPAWN_DUP2, null, 2),
                    (os.POSIX_SPAWN_DUP2, null if self._file is None else self._file, LEFT_FD),
                ],
                setsid=True,  # Ctrl-C in a terminal must reach only the node.
            )
        except BaseException:
            own.close()
            raise
        finally:
            other.close()
            os.close(null)
        own.setblocking(False)
        self._sock = own


def _execute(
    removals: list[bytes], datagram: bytes, members: list[tuple[int, tuple[str, int]]], left: bytes
) -> None:
    """Remove the addresses, and only then notify the others and the next process."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.settimeout(ANSWER_S_MAX)
        for removal in removals:
            kernel.send(removal)
            (code,) = struct.unpack_from("=i", kernel.recv(WILL_BYTES_MAX), 16)
            if code not in (0, -errno.EADDRNOTAVAIL, -errno.ENODEV):
                return
    for times in range(TOLD_TIMES):
        for family, place in members:
            with socket.socket(family, socket.SOCK_DGRAM) as port:
                try:
                    port.sendto(datagram, place)
                except OSError:
                    continue  # The others may still be reachable.
        if times == 0:
            os.write(LEFT_FD, left)
        time.sleep(TOLD_EVERY_S)


def _wait() -> None:
    will = None
    with socket.socket(fileno=0) as sock:
        while message := sock.recv(WILL_BYTES_MAX):
            will = marshal.loads(message)
    if will is not None:
        _execute(*will)


if __name__ == "__main__":
    _wait()
