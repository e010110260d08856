"""Keeps the PID that a supervisor watches alive after an upgrade has replaced the node's process.

A supervisor, a shell or a container takes the end of the process that it has started for the end of
the node. So that process becomes this small program, and ends when the node does (`StandIn.wait`).

systemd can be told of another process. But it does not wait for the end of one that is not its own
child. A node that a script has started becomes systemd's child only
once its parent has ended. Until then this program is the unit's main process; it forks to become a
child of systemd (`StandIn.become_main`).

The program forwards the number of each signal to the node over a Unix socket, instead of signalling
it. The node may get the same signal directly too, and must not take that for a second one.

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

FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR2)
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

POLL_S = 0.05
"""How often to check the node's parent process."""

LATE_SIGNAL_S = 1.0
"""How long systemd may go on signalling the old main process after a new one was named."""

ORPHANED_S_MAX = 5.0
"""How long to wait for the exit status of a node that is not a child of this process.

Its parent is then an earlier process of the node, which outlives the node by a second.
"""

PR_SET_CHILD_SUBREAPER = 36

STATE, PARENT, EXIT_CODE = 3, 4, 52
"""The numbers of fields in /proc/PID/stat."""

UPGRADE_BEGUN, UPGRADE_FAILED, UPGRADE_DONE = b"hold", b"resume", b"leave"
SETTLED, STOPPING = b"settled", b"stopping"
"""Messages from the node to its stand-in.

`SETTLED` says that the previous process can no longer resume.
"""


def adopt_orphans(*, wanted: bool = True) -> None:
    """Become the parent of every descendant whose own parent ends, or stop doing so."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, int(wanted))


class StandIn:
    """Forwards signals to the node, and waits for it. A process has only one instance."""

    def __init__(self, channel: socket.socket, node_pid: int) -> None:
        """Begin to forward signals to the node.

        `channel` leads to the node's process.
        """
        channel.setblocking(True)
        self._channel = channel
        self._node_pid = node_pid
        self._is_stop_requested = False
        """Whether the node was asked to stop, so that its end is not a failure."""
        for number in FORWARDED_SIGNALS:
            signal.signal(number, self._forward)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED_SIGNALS)

    def _forward(self, number: int, frame: FrameType | None) -> None:
        self._is_stop_requested = self._is_stop_requested or number in STOP_SIGNALS
        try:
            self._channel.send(bytes([number]))
        except OSError:  # The channel is closed, so send the signal itself.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._node_pid, number)

    def wait(self) -> int:
        """Return the exit status of the node once it has ended.

        After a further upgrade, the node sends its new PID, and this process adopts the new one.
        """
        adopt_orphans()
        reaped_statuses: dict[int, int] = {}  # The wait status of each reaped child, by PID.

        def reap(number: int, frame: FrameType | None) -> None:
            with contextlib.suppress(ChildProcessError):
                # The result is (PID, wait status), with PID 0 if no more children have ended.
                while (reaped := os.waitpid(-1, os.WNOHANG))[0]:
                    reaped_statuses[reaped[0]] = reaped[1]

        signal.signal(signal.SIGCHLD, reap)
        reap(signal.SIGCHLD, None)
        # This loop ends when the node closes the channel.
        while message := self._next_message():
            self._node_pid = int.from_bytes(message, "big")
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)

        wait_status = (
            reaped_statuses[self._node_pid]
            if self._node_pid in reaped_statuses
            else _wait_status(self._node_pid)
        )
        if wait_status is None:
            # A failure makes the supervisor restart the node.
            return 0 if self._is_stop_requested else 1
        exit_code = os.waitstatus_to_exitcode(wait_status)
        # Death by signal N gives the code -N. Report it as 128 + N, as a shell does.
        return exit_code if exit_code >= 0 else 128 - exit_code

    def become_main(self, fallback_pid: int) -> int:
        """Be the unit's main process until the node can be it, or has ended; return an exit status.

        If the node ends before it has taken over, `fallback_pid` (unless 0) gets that role back.
        """
        # Fork and let the parent exit, so that systemd adopts this process.
        pid_before_fork = os.getpid()
        if os.fork():
            os._exit(0)
        while os.getppid() == pid_before_fork:
            time.sleep(0.001)
        supervisor_pid = os.getppid()
        _set_main_pid(os.getpid())
        self._channel.send(b"named")  # The process that has started this one waits for a message.

        is_upgrading = False
        while True:
            node_parent_pid = _parent(self._node_pid)
            while message := self._next_message(socket.MSG_DONTWAIT):
                if message == UPGRADE_DONE:
                    return 0
                if message == SETTLED:
                    fallback_pid = 0
                elif message == STOPPING:
                    self._is_stop_requested = True
                elif message == UPGRADE_FAILED:
                    # The stand-in of the failed process makes the node the main process, as its
                    # fallback. Wait for that, and then take the role back.
                    time.sleep(LATE_SIGNAL_S)
                    _set_main_pid(os.getpid())
                is_upgrading = message == UPGRADE_BEGUN

            if not node_parent_pid:  # The node has ended.
                break
            if node_parent_pid == supervisor_pid and not (self._is_stop_requested or is_upgrading):
                # The node is a child of systemd now. Stay a little, to forward late signals.
                _set_main_pid(self._node_pid)
                time.sleep(LATE_SIGNAL_S)
                if not self._is_stop_requested:
                    return 0
            time.sleep(POLL_S)

        if fallback_pid:
            _set_main_pid(fallback_pid)
        # A failure makes systemd restart a node that has died.
        return 0 if self._is_stop_requested else 1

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
    """Return a process's fields by their numbers in proc_pid_stat(5); empty if it is gone."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            # The name before them, in parentheses, may hold anything.
            return dict(enumerate(file.read().rpartition(")")[2].split(), STATE))
    except OSError:
        return {}


def _parent(pid: int) -> int:
    """Return the parent of a process, or 0 if the process has ended."""
    stat = _stat(pid)
    return 0 if stat.get(STATE, "Z") == "Z" else int(stat[PARENT])  # "Z" is a zombie.


def _wait_status(pid: int) -> int | None:
    """Wait for the end of a process, and return its wait status; None if that is unknown."""
    status = None
    last_seen_running_at = time.monotonic()
    while True:
        with contextlib.suppress(ChildProcessError):
            return os.waitpid(pid, 0)[1]
        # It is not a child of this process. Its parent is an earlier process, which may hang, or
        # may reap it when it ends. So try to read the status from /proc while it is a zombie.
        stat = _stat(pid)
        if stat.get(STATE, "Z") != "Z":
            last_seen_running_at = time.monotonic()
        elif EXIT_CODE in stat and (int(stat[EXIT_CODE]) or _may_inspect(pid)):
            status = int(stat[EXIT_CODE])
        if not stat or time.monotonic() > last_seen_running_at + ORPHANED_S_MAX:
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
    notify_socket = os.environ["NOTIFY_SOCKET"]
    # A leading "@" stands for the abstract namespace.
    address = "\0" + notify_socket[1:] if notify_socket[0] == "@" else notify_socket
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.sendto(f"MAINPID={pid}".encode(), address)


def main(channel_fd: str, node_pid: str, fallback_pid: str = "") -> int:
    """Stand in for the node; if `fallback_pid` is given, do so as systemd's main process."""
    stand_in = StandIn(socket.socket(fileno=int(channel_fd)), int(node_pid))
    return stand_in.become_main(int(fallback_pid)) if fallback_pid else stand_in.wait()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
