"""Keeps the PID that a supervisor watches alive after an upgrade has replaced the node's process.

A supervisor, a shell or a container takes the end of the process that it has started for the end of
the node. So that process becomes this small program, and ends when the node does.

systemd can be told of another process. But it does not wait for the end of one that is not its own
child. A node that a script or a release up to 0.2.0.dev0 has started becomes systemd's child only
once its parent has ended. Until then this program is the unit's main process; it forks to become a
child of systemd.

It forwards the number of each signal to the node over a socket, the *channel*. The node may get the
same signal directly too, and must not take that for a second one.

It runs from a copy of its source text, because an upgrade may have replaced this file. So it may
import only the standard library.
"""

import contextlib
import ctypes
import os
import signal
import socket
import sys
import time
from types import FrameType

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)
STOPS = (signal.SIGTERM, signal.SIGINT)

POLL_S = 0.05
"""How often to check the node's parent process."""

LATE_S = 1.0
"""How long systemd may take to signal the new main process instead of this one."""

ORPHANED_S_MAX = 5.0
"""How long to wait for a node's exit status if its parent is an earlier process, which outlives the
node by a second."""

PR_SET_CHILD_SUBREAPER = 36

STATE, PARENT, EXIT_CODE = 3, 4, 52
"""Fields of /proc/PID/stat."""

UPGRADE_BEGUN, UPGRADE_FAILED, UPGRADE_DONE = b"hold", b"resume", b"leave"
SETTLED, STOPPING = b"settled", b"stopping"
"""Messages from the node to its stand-in. `SETTLED`: the previous process can no longer resume."""


def adopt_orphans(*, wanted: bool = True) -> None:
    """Become the parent of every descendant whose own parent ends, or stop doing so."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, int(wanted))


class StandIn:
    """Forwards signals to the node, and waits for it. A process has only one instance."""

    def __init__(self, channel: socket.socket, node: int) -> None:
        """`channel` leads to the process `node`, unless that is of a release up to 0.2.0.dev0."""
        channel.setblocking(True)
        self._channel = channel
        self._node = node
        self._is_to_stop = False
        for number in FORWARDED:
            signal.signal(number, self._forward)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)

    def _forward(self, number: int, frame: FrameType | None) -> None:
        self._is_to_stop = self._is_to_stop or number in STOPS
        try:
            self._channel.send(bytes([number]))
        except OSError:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._node, number)

    def wait(self) -> int:
        """Return the exit status of the node once it has ended.

        After a further upgrade, the node sends its new PID, and that process is adopted.
        """
        adopt_orphans()
        ended: dict[int, int] = {}

        def reap(number: int, frame: FrameType | None) -> None:
            with contextlib.suppress(ChildProcessError):
                while (found := os.waitpid(-1, os.WNOHANG))[0]:
                    ended[found[0]] = found[1]

        signal.signal(signal.SIGCHLD, reap)
        reap(signal.SIGCHLD, None)
        while message := self._next_message():
            self._node = int.from_bytes(message, "big")
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        found = ended[self._node] if self._node in ended else _wait_status(self._node)
        if found is None:
            return 0 if self._is_to_stop else 1  # Makes the supervisor restart the node.
        status = os.waitstatus_to_exitcode(found)
        return status if status >= 0 else 128 - status

    def become_main(self, fallback_pid: int) -> int:
        """Be the main process of the unit until the node can be, or has ended.

        If the node ends before it has taken over, `fallback_pid` (unless 0) gets that role back.
        """
        starter = os.getpid()
        if os.fork():
            os._exit(0)
        while os.getppid() == starter:
            time.sleep(0.001)
        supervisor = os.getppid()
        _set_main_pid(os.getpid())
        self._channel.send(b"named")
        is_upgrading = False
        while True:
            parent = _parent(self._node)
            while message := self._next_message(socket.MSG_DONTWAIT):
                if message == UPGRADE_DONE:
                    return 0
                if message == SETTLED:
                    fallback_pid = 0
                elif message == STOPPING:
                    self._is_to_stop = True
                elif message == UPGRADE_FAILED:
                    time.sleep(LATE_S)  # The stand-in of the failed process names the node first.
                    _set_main_pid(os.getpid())
                is_upgrading = message == UPGRADE_BEGUN
            if not parent:
                break
            if parent == supervisor and not (self._is_to_stop or is_upgrading):
                _set_main_pid(self._node)
                time.sleep(LATE_S)
                if not self._is_to_stop:
                    return 0
            time.sleep(POLL_S)
        if fallback_pid:
            _set_main_pid(fallback_pid)
        return 0 if self._is_to_stop else 1  # Makes systemd restart a node that has died.

    def _next_message(self, flags: int = 0) -> bytes:
        """Return the next message of the node; empty if there is none.

        If the node has ended without reading a signal, the kernel reports a reset once, and only
        then the messages that are left.
        """
        try:
            return self._channel.recv(16, flags)
        except ConnectionResetError:
            return self._next_message(flags)
        except OSError:
            return b""


def _stat(pid: int) -> dict[int, str]:
    """Return the fields of a process by their numbers in proc_pid_stat(5); none if it is gone."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            # The name before them, in parentheses, may hold anything.
            return dict(enumerate(file.read().rpartition(")")[2].split(), STATE))
    except OSError:
        return {}


def _parent(pid: int) -> int:
    """Return the parent of a process, or 0 if the process has ended."""
    stat = _stat(pid)
    return 0 if stat.get(STATE, "Z") == "Z" else int(stat[PARENT])


def _wait_status(pid: int) -> int | None:
    """Wait for the end of a process, and return its wait status; None if that is unknown."""
    status = None
    running_at = time.monotonic()
    while True:
        with contextlib.suppress(ChildProcessError):
            return os.waitpid(pid, 0)[1]
        # Its parent is an earlier process, which may hang, or collect it when it ends.
        stat = _stat(pid)
        if stat.get(STATE, "Z") != "Z":
            running_at = time.monotonic()
        elif EXIT_CODE in stat and (int(stat[EXIT_CODE]) or _may_inspect(pid)):
            status = int(stat[EXIT_CODE])
        if not stat or time.monotonic() > running_at + ORPHANED_S_MAX:
            return status
        time.sleep(POLL_S)


def _may_inspect(pid: int) -> bool:
    """Return whether the kernel shows the exit code of a process; if not, it shows 0."""
    try:
        os.readlink(f"/proc/{pid}/exe")
    except OSError as error:
        return not isinstance(error, PermissionError)
    return True


def _set_main_pid(pid: int) -> None:
    """Send `MAINPID` to systemd; this blocks while its socket is full."""
    place = os.environ["NOTIFY_SOCKET"]
    address = "\0" + place[1:] if place[0] == "@" else place
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.sendto(f"MAINPID={pid}".encode(), address)


def main(channel: str, node: str, fallback_pid: str = "") -> int:
    """Stand in for the PID `node`; if `fallback_pid` is given, do so as systemd's main process."""
    stand_in = StandIn(socket.socket(fileno=int(channel)), int(node))
    return stand_in.become_main(int(fallback_pid)) if fallback_pid else stand_in.wait()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
