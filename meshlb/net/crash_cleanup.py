"""Releases a node's floating addresses at once if its process is killed, by means of a helper.

The helper is a small process that waits at a socket whose other end this process holds. The kernel
closes that end when the process ends, whatever the cause; none of the process's own threads could
do anything by then. The helper first removes the addresses that the dead process had on the network
interfaces, then notifies the other cluster members with a datagram that was prepared in advance.
Last, it writes a file that tells the node's next process about the leases on these addresses. There
is no clean-up while the process is merely stopped (SIGSTOP), or if the whole machine fails.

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

INSTRUCTIONS_BYTES_MAX = 1 << 17
"""The largest message of instructions for the helper; the kernel refuses larger ones
(net.core.wmem_default).
"""

SEND_COUNT = 3
"""How often each datagram is sent, as datagrams get lost; receivers ignore repetitions."""

SEND_EVERY_S = 0.03

NETLINK_TIMEOUT_S = 1.0
"""How long the kernel may take to answer a netlink request."""

HANDOFF_FD = 3
"""The helper's descriptor of the file that it writes for the node's next process."""

_HELPER_SOURCE = "" if __name__ == "__main__" else __spec__.loader.get_source(__name__)  # type: ignore[union-attr]  # files and archives have it
"""The helper's source code, which is read now because an installation may replace the file."""

_HELPER_BOOTSTRAP = "import os; exec(os.environ['MESHLB_PROGRAM'])  # meshlb crash_cleanup"


class CrashCleanup:
    """Clean-up that a helper performs if this process is killed. The first `write` enables it."""

    def __init__(self, handoff_fd: int | None = None) -> None:
        """Prepare the clean-up, but start no helper yet.

        Args:
            handoff_fd: the descriptor of the file that the helper writes for the node's next
                process.
        """
        self._handoff_fd = handoff_fd
        self._sock: socket.socket | None = None
        self._helper_pid = 0

    def write(
        self,
        removals: list[bytes],
        datagram: bytes,
        members: list[tuple[int, tuple[str, int]]],
        handoff_content: bytes = b"",
    ) -> None:
        """Replace the instructions for the clean-up.

        Args:
            removals: packed netlink requests, each of which removes one floating (virtual) IP.
            datagram: the message for the receivers, sent once the addresses have been removed.
            members: the address family and the address of each receiver.
            handoff_content: the content of the file for the next process.

        Raises:
            OSError: the instructions are too long, or no process can be started; there is no
                clean-up now.
        """
        instructions = marshal.dumps((removals, datagram, members, handoff_content))
        if len(instructions) > INSTRUCTIONS_BYTES_MAX:
            self.revoke()
            raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))
        if self._sock is None:
            self._start_helper()
        assert self._sock is not None
        try:
            self._sock.send(instructions)
        except OSError:
            self.revoke()  # The helper has ended or does not read. The next `write` starts another.

    def revoke(self) -> None:
        """Cancel the clean-up, and end the helper."""
        if self._sock is not None:
            os.kill(self._helper_pid, signal.SIGKILL)
            os.waitpid(self._helper_pid, 0)
            self._sock.close()
            self._sock = None

    def _start_helper(self) -> None:
        environment = {"MESHLB_PROGRAM": _HELPER_SOURCE}
        if "LD_LIBRARY_PATH" in os.environ:  # Some Pythons find their libpython only there.
            environment["LD_LIBRARY_PATH"] = os.environ["LD_LIBRARY_PATH"]
        own_end, helper_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        null_fd = os.open(os.devnull, os.O_RDWR)
        try:
            self._helper_pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-I", "-S", "-c", _HELPER_BOOTSTRAP],
                environment,
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, helper_end.fileno(), 0),
                    (os.POSIX_SPAWN_DUP2, null_fd, 1),
                    (os.POSIX_SPAWN_DUP2, null_fd, 2),
                    (
                        os.POSIX_SPAWN_DUP2,
                        null_fd if self._handoff_fd is None else self._handoff_fd,
                        HANDOFF_FD,
                    ),
                ],
                # Ctrl-C in a terminal must reach only the node. Some Pythons refuse `setsid`.
                setpgroup=0,
                # Ctrl-Z just before the change of group would stop the child where `fg` misses it,
                # and this call would wait for ever.
                setsigmask=[signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU],
            )
        except BaseException:
            own_end.close()
            raise
        finally:
            helper_end.close()
            os.close(null_fd)
        own_end.setblocking(False)
        self._sock = own_end


def _clean_up(
    removals: list[bytes],
    datagram: bytes,
    members: list[tuple[int, tuple[str, int]]],
    handoff_content: bytes,
) -> None:
    """Remove the addresses, and only then notify the others and the next process."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        netlink.settimeout(NETLINK_TIMEOUT_S)
        for removal in removals:
            netlink.send(removal)
            # The error code of the acknowledgement follows the 16 bytes of the netlink header.
            (code,) = struct.unpack_from("=i", netlink.recv(INSTRUCTIONS_BYTES_MAX), 16)
            if code not in (0, -errno.EADDRNOTAVAIL, -errno.ENODEV):
                return  # The address may still be here, so do not announce that it is free.

    for repetition in range(SEND_COUNT):
        for family, address in members:
            with socket.socket(family, socket.SOCK_DGRAM) as sock:
                try:
                    sock.sendto(datagram, address)
                except OSError:
                    continue  # The others may still be reachable.
        if repetition == 0:
            os.write(HANDOFF_FD, handoff_content)
        time.sleep(SEND_EVERY_S)


def _run_helper() -> None:
    """Wait until the node's process has ended, then carry out its latest instructions."""
    instructions = None
    with socket.socket(fileno=0) as sock:
        while message := sock.recv(INSTRUCTIONS_BYTES_MAX):
            instructions = marshal.loads(message)
    if instructions is not None:
        _clean_up(*instructions)


if __name__ == "__main__":
    _run_helper()
