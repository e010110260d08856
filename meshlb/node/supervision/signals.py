"""The signals sent to a node, also while it moves from one process to the next.

They arrive at this process, or at one that the supervisor watches in its place (`stand_in`), which
forwards them through a socket, called the *line*. A supervisor may signal both, so one request to
stop may arrive twice; only a second signal from the same source means "stop at once". After an
upgrade, this module also makes the supervisor watch the right process.
"""

import contextlib
import os
import signal
import socket
import struct
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from subprocess import DEVNULL
from typing import Final, NoReturn

import structlog
import trio

from meshlb.files.kept_imports import package_file
from meshlb.logs import log_output
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.fd_passing import Parcel
from meshlb.net.start_progress import has_supervisor
from meshlb.node.supervision import sd_notify, stand_in
from meshlb.node.upgrade.new_program import PROGRAM, NewProgram, small_program
from meshlb.records import dataclass

ORDERS_MAX: Final = 16
"""The number of signals that may be queued; further ones are ignored, as they repeat the others."""

NAMED_S_MAX: Final = 15.0
"""How long systemd may take to learn which process is the main one. The previous process waits a
little longer for its last message."""

EXECUTED: Final = "SYSTEMD_EXEC_PID"
"""The variable with the PID of the process that systemd has started; set since version 248."""

REAP_EVERY_S: Final = 1.0
"""How often a process that is watched in place of the node collects children that have ended."""

_PART: Final = "signals"
_PEEK: Final = os.WEXITED | os.WNOHANG | os.WNOWAIT
_MESSAGE_BYTES: Final = 16
_PEER: Final = struct.Struct("iII")
"""A `struct ucred`: the ids of a process, its user and its group."""
_STAND_IN_SOURCE: Final = package_file(__package__, "stand_in.py").decode()
"""The source of `stand_in.py`, read at the start because an upgrade may replace the file."""

log = structlog.get_logger()


@dataclass(slots=True)
class SuccessorProcess:
    """The process in which the node continues while the supervisor watches this one."""

    pid: int
    line: socket.socket

    async def follow(self) -> None:
        """Adopt the later processes of the node as `stand_in` does, until cancelled."""
        stand_in.adopt_orphans()
        while True:
            with trio.move_on_after(REAP_EVERY_S):
                if not (message := await _receive(self.line)):
                    return
                self.pid = int.from_bytes(message, "big")
            self._reap()

    def forward(self, number: int) -> None:
        """Pass a signal on to the node."""
        with contextlib.suppress(OSError):
            self.line.send(bytes([number]))

    def _reap(self) -> None:
        """Collect the children that have ended; the exit status of the node is for `stand_in`."""
        with contextlib.suppress(ChildProcessError):
            while not _has_message(self.line) and (ended := os.waitid(os.P_ALL, 0, _PEEK)):
                if ended.si_pid == self.pid:
                    return
                os.waitpid(ended.si_pid, 0)

    def stand_in(self) -> NoReturn:
        """Replace this process with a small program that ends when the node does."""
        log_output.drain()
        # They stay blocked until that program can receive them.
        signal.pthread_sigmask(signal.SIG_BLOCK, stand_in.PASSED_ON)
        os.set_inheritable(self.line.fileno(), True)
        arguments = [str(self.line.fileno()), str(self.pid)]
        try:
            os.execve(sys.executable, small_program("stand-in", *arguments), _stand_in_env())
        except OSError:  # The Python interpreter is gone from the disk.
            sys.exit(stand_in.main(*arguments))


class Supervision:
    """Receives the signals of one process, and keeps the supervisor watching the right one.

    Attributes:
        orders: the numbers of the signals that the node has to handle.
    """

    def __init__(self, signals: AsyncIterator[int]) -> None:
        """Store `signals`, the ones sent to this process; `run` starts to handle them."""
        self._signals = signals
        self._pass_on, self.orders = trio.open_memory_channel[int](ORDERS_MAX)
        self._stops_by: Counter[str] = Counter()
        self._stops = 0
        self._stand_in: socket.socket | None = None
        """The socket to the stand-in that the supervisor watches; None if it watches this process.
        """
        self._listening = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._successor: SuccessorProcess | None = None
        """The new process, to which signals are forwarded until this one becomes its stand-in."""
        self._main: socket.socket | None = None
        """The socket to the stand-in that is systemd's main process for now, if there is one."""

    async def run(
        self, *, is_first: bool, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Receive signals until cancelled; `is_first` if no earlier process ran this node.

        If systemd has started a script which then started this node, make systemd watch this
        process rather than the script.
        """
        async with trio.open_nursery() as self._nursery:
            if is_first and os.environ.get(EXECUTED, own := str(os.getpid())) != own:
                self._nursery.start_soon(run_once, _PART, self.be_main, 0)
            task_status.started()
            async for number in self._signals:
                with Contained(_PART):
                    self._pass_signal("this process", number)

    def _pass_signal(self, source: str, number: int) -> None:
        if number in stand_in.STOPS:
            self._stops_by[source] += 1
            if self._stops_by[source] <= self._stops:
                return  # Another source has reported the same signal.
            self._stops += 1
        if self._successor is not None:
            self._successor.forward(number)
            return
        with contextlib.suppress(trio.WouldBlock):
            self._pass_on.send_nowait(number)

    async def _listen(self, line: socket.socket, source: str) -> None:
        """Handle the signals that another process receives for this one, until it ends."""
        with line:
            await keep_running(_PART, self._pass_signals_from, line, source)

    async def _pass_signals_from(self, line: socket.socket, source: str) -> None:
        while message := await _receive(line):
            self._pass_signal(source, message[0])

    async def _listen_to_stand_in(self, line: socket.socket) -> None:
        with self._listening:
            await keep_running(_PART, self._pass_signals_from, line, "its stand-in")
            # Whoever killed it wanted the node to stop, and may start it again at once.
            log.error("the stand-in process that the supervisor watches was killed; stopping")
            for _ in range(2):
                self._pass_signal("its end", min(stand_in.STOPS))

    # Preparing a handover to a new process ------------------------------------------------

    def lend(self) -> tuple[Parcel, socket.socket | None]:
        """Return what the new process needs to receive signals, and this end of a line to it.

        If another process is already watched in place of this one, there is no new line: the new
        process gets the existing one.
        """
        self._send_to_main(stand_in.HOLD)
        if self._stand_in is not None:
            self._listening.cancel()
            return Parcel("watched", {"stays": True}, [self._stand_in]), None
        own_end, other_end = _socket_pair()
        return Parcel("watched", {"stays": not has_supervisor()}, [other_end]), own_end

    def take_back(self) -> None:
        """Resume after a failed handover to a new process."""
        self._send_to_main(stand_in.RESUME)
        if self._stand_in is not None:
            self._watch(self._stand_in)

    async def finish_handover(
        self, program: NewProgram, line: socket.socket | None
    ) -> SuccessorProcess | None:
        """Finish the handover to `program`.

        Returns the new process if this one has to stand in for it, and None if this one can end.
        """
        pid, is_main_pid_set = program.pid, False
        if program.has_launcher and not self.orders.statistics().current_buffer_used:
            await program.orphan()
            await sd_notify.tell_main_process(pid)
            is_main_pid_set = True
        await program.adopt()
        self._send_to_main(stand_in.LEAVE)
        queued = self._take_queued_signals()
        if line is None:
            if signal.SIGHUP in queued:  # It came during the handover, and not by the stand-in.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGHUP)
            return None
        for number in queued:
            line.send(bytes([number]))
        if not is_main_pid_set and (queued or not has_supervisor()):
            # After a stop request, systemd no longer accepts another main process.
            return SuccessorProcess(pid, line)
        if not (is_main_pid_set or _has_message(line)):
            # A new process of a release up to 0.2.0.dev0 cannot make itself the main process.
            await _ensure_main_process(pid, before=os.getpid())
        line.close()
        return None

    async def linger(self, successor: SuccessorProcess | None, stop: Callable[[], None]) -> None:
        """Handle signals after `finish_handover` has returned `successor`, until cancelled.

        With a `successor`, the supervisor still watches this process, and signals are forwarded.
        Otherwise SIGTERM and SIGINT call `stop`, and others are ignored.
        """
        self._successor = successor
        async with trio.open_nursery() as nursery:
            if successor is not None:
                nursery.start_soon(keep_running, _PART, successor.follow)
            async for number in self.orders:
                if successor is not None:
                    successor.forward(number)
                elif number in stand_in.STOPS:
                    stop()

    async def leave_signals_to(self, successor: SuccessorProcess) -> None:
        """Forward all signals to `successor` without a task, because the tasks are about to end."""
        self._successor = successor
        for number in stand_in.PASSED_ON:
            signal.signal(number, lambda received, _: successor.forward(received))
        # trio delivers the signals that it has already caught by the same queue.
        delivered = trio.Event()
        trio.lowlevel.current_trio_token().run_sync_soon(delivered.set)
        await delivered.wait()
        for queued in self._take_queued_signals():
            successor.forward(queued)

    def _take_queued_signals(self) -> list[int]:
        queued = []
        with contextlib.suppress(trio.WouldBlock):
            while True:
                queued.append(self.orders.receive_nowait())
        return queued

    def _send_to_main(self, message: bytes) -> None:
        if self._main is not None:
            with contextlib.suppress(OSError):  # It has ended once this process is the main one.
                self._main.send(message)

    # Taking over from the previous process ------------------------------------------------

    def inherit(self, parcel: Parcel) -> None:
        """Receive the signals sent to the process that has been watched so far; see `lend`."""
        assert self._nursery is not None
        (line,) = parcel.sockets
        with contextlib.suppress(OSError):
            line.send(os.getpid().to_bytes(4, "big"))
        if parcel.facts["stays"]:
            self._watch(line)
        else:
            self._nursery.start_soon(run_once, _PART, self._listen, line, "the previous process")

    @property
    def watched_pid(self) -> int:
        """The PID of the stand-in that the supervisor watches; 0 if it watches this process."""
        if self._stand_in is None:
            return 0
        peer = self._stand_in.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
        return int(_PEER.unpack(peer)[0])

    def _watch(self, line: socket.socket) -> None:
        assert self._nursery is not None
        self._stand_in, self._listening = line, trio.CancelScope()
        self._nursery.start_soon(run_once, _PART, self._listen_to_stand_in, line)

    async def be_main(self, before: int) -> None:
        """Make this the main process for systemd once the process that started it has ended.

        Until then a stand-in has that role, and forwards its signals. If this process ends, the PID
        `before` becomes the main process again, unless it is 0.
        """
        assert self._nursery is not None
        if has_supervisor():
            self._main = await _ensure_main_process(os.getpid(), before=before)
            self._nursery.start_soon(run_once, _PART, self._listen, self._main, "the main process")

    def note_stopping(self) -> None:
        """Note that the node stops on purpose, so that systemd does not restart it."""
        self._send_to_main(stand_in.STOPPING)

    def settle(self) -> None:
        """Note that the previous process can no longer continue as the node."""
        self._send_to_main(stand_in.SETTLED)


async def _ensure_main_process(node: int, *, before: int) -> socket.socket:
    """Start a `stand_in` as the main process until `node` can be it; return a line to that."""
    own_end, other_end = _socket_pair()
    with other_end:
        arguments = small_program("stand-in", str(other_end.fileno()), str(node), str(before))
        try:
            child = await trio.lowlevel.open_process(
                arguments, stdin=DEVNULL, pass_fds=[other_end.fileno()], env=_stand_in_env()
            )
            await child.wait()  # It has started another process, which is not a child of this one.
        except OSError as error:
            log.error(
                "cannot start a stand-in process: systemd may not wait for this node to stop",
                reason=str(error),
            )
            return own_end
    with trio.move_on_after(NAMED_S_MAX):
        await _receive(own_end)
    return own_end


def _stand_in_env() -> dict[str, str]:
    return {**os.environ, PROGRAM: _STAND_IN_SOURCE}


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    own_end, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    own_end.setblocking(False)
    return own_end, other_end


async def _receive(line: socket.socket) -> bytes:
    """Return the next message; empty once the other end is closed."""
    while True:
        with contextlib.suppress(BlockingIOError):
            try:
                return line.recv(_MESSAGE_BYTES)
            except ConnectionError:
                return b""
        await trio.lowlevel.wait_readable(line)


def _has_message(line: socket.socket) -> bool:
    try:
        return bool(line.recv(_MESSAGE_BYTES, socket.MSG_PEEK))
    except OSError:
        return False
