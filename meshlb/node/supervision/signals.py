"""Delivers signals to a node, also while an upgrade moves it from one process to the next.

A supervisor (systemd, a shell, a container) watches and signals one process, and takes the end of
that process for the end of the node. But an upgrade starts a new process, the successor. Signals
then reach the successor in one of three ways:

    1.  systemd ---------------------------------------> successor
    2.  supervisor ---> stand-in ======== channel =====> successor
    3.  systemd ------> interim stand-in == channel ===> successor    (later as in 1)

1. systemd is told that the successor is its main process, and the old process ends.
2. Other supervisors cannot be told. So the old process stays, and stands in for the node: it
   forwards signals through a Unix socket (`channel`). Once its own work is done, it executes the
   small program `stand_in.py`, which ends when the node does. Further upgrades pass the channel on.
3. systemd waits only for its own children. A node that a script has
   started becomes systemd's child only when its parent ends. In the interim, an extra process that
   runs `stand_in.py` is systemd's main process.

A supervisor may signal both a stand-in and the node, so one request to stop may arrive twice. Only
a second signal from the same source means "stop at once".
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
from meshlb.net.fd_passing import FdMessage
from meshlb.net.start_progress import has_supervisor
from meshlb.node.supervision import sd_notify, stand_in
from meshlb.node.upgrade.new_program import SOURCE_VARIABLE, NewProgram, helper_command
from meshlb.records import dataclass

QUEUED_MAX: Final = 16
"""The most signals that are queued; further ones are ignored, as they repeat the others."""

MAIN_PID_S_MAX: Final = 15.0
"""How long systemd may take to learn which process is the main one.

The previous process waits a little longer than this for the `goodbye` that ends an upgrade.
"""

EXEC_PID_VARIABLE: Final = "SYSTEMD_EXEC_PID"
"""The variable with the PID of the process that systemd has started; set since version 248."""

REAP_EVERY_S: Final = 1.0
"""How often a stand-in reaps the children that have ended."""

_PART: Final = "signals"
"""The name under which a bug in this module is reported."""
_PEEK_AT_EXITED: Final = os.WEXITED | os.WNOHANG | os.WNOWAIT
"""The flags with which `waitid` names a child that has ended, without reaping it or blocking."""
_MESSAGE_BYTES: Final = 16
_UCRED: Final = struct.Struct("iII")
"""A `struct ucred`: the ids of a process, its user and its group."""
_STAND_IN_SOURCE: Final = package_file(__package__, "stand_in.py").decode()
"""The source of `stand_in.py`, read at the start because an upgrade may replace the file."""

log = structlog.get_logger()


@dataclass(slots=True)
class SuccessorProcess:
    """The process in which the node continues while the supervisor watches this one."""

    pid: int
    channel: socket.socket
    """The Unix socket on which signals go to the node, and its new PIDs come back."""

    async def follow(self) -> None:
        """Track the node's PID through further upgrades, and reap children, until cancelled."""
        stand_in.adopt_orphans()
        while True:
            with trio.move_on_after(REAP_EVERY_S):
                if not (message := await _receive(self.channel)):
                    return
                # Each process that takes over the node sends its PID.
                self.pid = int.from_bytes(message, "big")
            self._reap()

    def forward(self, number: int) -> None:
        """Pass a signal on to the node."""
        with contextlib.suppress(OSError):
            self.channel.send(bytes([number]))

    def _reap(self) -> None:
        """Reap the children that have ended, except the node: `stand_in.py` needs its status."""
        with contextlib.suppress(ChildProcessError):
            # An unread message is a new PID of the node, so it is not clear which child to spare.
            while not _has_message(self.channel) and (
                ended := os.waitid(os.P_ALL, 0, _PEEK_AT_EXITED)
            ):
                if ended.si_pid == self.pid:
                    return
                os.waitpid(ended.si_pid, 0)

    def exec_stand_in(self) -> NoReturn:
        """Replace this process with a small program that ends when the node does."""
        log_output.drain()
        # The signals stay blocked until that program has installed its handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, stand_in.FORWARDED_SIGNALS)
        os.set_inheritable(self.channel.fileno(), True)
        arguments = [str(self.channel.fileno()), str(self.pid)]
        try:
            os.execve(sys.executable, helper_command("stand-in", *arguments), _stand_in_env())
        except OSError:  # The Python interpreter is gone from the disk, so run the code here.
            sys.exit(stand_in.main(*arguments))


class Supervision:
    """Receives the signals of one process, and keeps the supervisor watching the right one.

    Attributes:
        queue: the numbers of the signals that the node has to handle.
    """

    def __init__(self, signals: AsyncIterator[int]) -> None:
        """Store `signals`, the ones sent to this process; `run` starts to handle them."""
        self._signals = signals
        self._queue_sender, self.queue = trio.open_memory_channel[int](QUEUED_MAX)
        self._stops_by_source: Counter[str] = Counter()
        """How many stop signals each source has delivered."""
        self._has_requeued_stop = False
        """Whether `requeue_stop` has put back a stop, which the successor has to get."""
        self._stop_requests = 0
        """How many requests to stop there have been: the highest count of any one source."""
        self._stand_in_channel: socket.socket | None = None
        """The channel to the stand-in that the supervisor watches, if there is one."""
        self._stand_in_scope = trio.CancelScope()
        """The scope of the task that reads `_stand_in_channel`; a handover cancels it."""
        self._nursery: trio.Nursery | None = None
        self._successor: SuccessorProcess | None = None
        """The new process, to which signals are forwarded until this one becomes its stand-in."""
        self._interim_channel: socket.socket | None = None
        """The channel to the interim stand-in, which is systemd's main process for now."""

    async def run(
        self, *, is_first: bool, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Receive signals until cancelled; `is_first` says that no earlier process ran this node.

        If systemd has started a script which then started this node, make systemd watch this
        process rather than the script.
        """
        async with trio.open_nursery() as self._nursery:
            own_pid = str(os.getpid())
            if is_first and os.environ.get(EXEC_PID_VARIABLE, own_pid) != own_pid:
                no_fallback_pid = 0
                self._nursery.start_soon(run_once, _PART, self.become_main, no_fallback_pid)
            task_status.started()
            async for number in self._signals:
                with Contained(_PART):
                    self._dispatch("this process", number)

    def requeue_stop(self) -> None:
        """Put back a stop that the node received while paused, so that the successor gets it."""
        self._has_requeued_stop = True
        with contextlib.suppress(trio.WouldBlock):
            self._queue_sender.send_nowait(signal.SIGTERM)

    def _dispatch(self, source: str, number: int) -> None:
        """Queue a signal for the node, or forward it if the node has moved to a successor.

        `source` is a label for the path by which the signal has come, used to recognise duplicates.
        """
        if number in stand_in.STOP_SIGNALS:
            self._stops_by_source[source] += 1
            if self._stops_by_source[source] <= self._stop_requests:
                return  # Another source has reported the same signal.
            self._stop_requests += 1
        if self._successor is not None:
            self._successor.forward(number)
            return
        with contextlib.suppress(trio.WouldBlock):
            self._queue_sender.send_nowait(number)

    async def _listen(self, channel: socket.socket, source: str) -> None:
        """Handle the signals that another process forwards to this one, until that process ends."""
        with channel:
            await keep_running(_PART, self._dispatch_from, channel, source)

    async def _dispatch_from(self, channel: socket.socket, source: str) -> None:
        while message := await _receive(channel):
            self._dispatch(source, message[0])

    async def _listen_to_stand_in(self, channel: socket.socket) -> None:
        """Handle the signals that the stand-in forwards; if it dies, stop the node at once."""
        with self._stand_in_scope:
            await keep_running(_PART, self._dispatch_from, channel, "its stand-in")
            # The channel has closed. Whoever killed the stand-in wanted the node to stop, and may
            # start it again at once.
            log.error("the stand-in process that the supervisor watches was killed; stopping")
            for _ in range(2):  # The second signal means "stop at once".
                self._dispatch("its end", signal.SIGINT)

    # Preparing a handover to a new process ------------------------------------------------

    def begin_handover(self) -> tuple[FdMessage, socket.socket | None]:
        """Return a message with the new process's channel for signals, and our end of it.

        If a stand-in is already watched in place of this process, the new process gets the existing
        channel to it, and the second result is None. The key `stays` tells the new process whether
        the process at the other end of the channel remains as its stand-in.
        """
        self._send_to_interim(stand_in.UPGRADE_BEGUN)
        if self._stand_in_channel is not None:
            self._stand_in_scope.cancel()
            return FdMessage("watched", {"stays": True}, [self._stand_in_channel]), None
        own_end, other_end = _socket_pair()
        return FdMessage("watched", {"stays": not has_supervisor()}, [other_end]), own_end

    def abort_handover(self) -> None:
        """Resume after a failed handover to a new process."""
        self._send_to_interim(stand_in.UPGRADE_FAILED)
        if self._stand_in_channel is not None:
            # The failed process may have sent its PID, and the stand-in would report its status.
            _send_own_pid(self._stand_in_channel)
            self._attach_stand_in(self._stand_in_channel)

    async def finish_handover(
        self, program: NewProgram, channel: socket.socket | None
    ) -> SuccessorProcess | None:
        """Make signals reach `program` from now on, by one of the module docstring's three ways.

        Args:
            channel: the socket from `begin_handover`; None if there already is a stand-in.

        Returns:
            The new process if this one has to stand in for it, and None if this one can end.
        """
        pid = program.pid
        is_main_pid_set = False
        has_queued_signals = self.queue.statistics().current_buffer_used > 0
        if program.has_launcher and not has_queued_signals:
            # Way 1 of the diagram. The successor's parent is a small launcher, whose end makes the
            # successor a child of systemd.
            await program.orphan()
            await sd_notify.notify_main_pid(pid)
            is_main_pid_set = True
        await program.adopt()  # This does nothing if the launcher is gone.
        self._send_to_interim(stand_in.UPGRADE_DONE)

        queued = self._take_queued_signals()
        if channel is None:
            # Way 2, with the stand-in of an earlier upgrade.
            if signal.SIGHUP in queued:  # It came during the handover, and not via the stand-in.
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGHUP)
            if self._has_requeued_stop:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            return None

        for number in queued:
            channel.send(bytes([number]))
        if not is_main_pid_set and (queued or not has_supervisor()):
            # Way 2, with this process as the stand-in. That includes systemd if signals are queued:
            # after a stop request, it no longer accepts another main process.
            return SuccessorProcess(pid, channel)
        if not is_main_pid_set and not _has_message(channel):
            # Like way 3, but without a channel. A successor that has not sent its PID does not make
            # itself the main process.
            await _start_interim(pid, fallback_pid=os.getpid())
        channel.close()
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
            async for number in self.queue:
                if successor is not None:
                    successor.forward(number)
                elif number in stand_in.STOP_SIGNALS:
                    stop()

    async def leave_signals_to(self, successor: SuccessorProcess) -> None:
        """Forward all signals to `successor` without a task, because the tasks are about to end."""
        self._successor = successor
        for number in stand_in.FORWARDED_SIGNALS:
            signal.signal(number, lambda received, _: successor.forward(received))
        # trio delivers the signals that it has already caught through the same queue as this
        # callback. So once the callback has run, they have been delivered.
        delivered = trio.Event()
        trio.lowlevel.current_trio_token().run_sync_soon(delivered.set)
        await delivered.wait()
        for queued_number in self._take_queued_signals():
            successor.forward(queued_number)

    def _take_queued_signals(self) -> list[int]:
        queued = []
        with contextlib.suppress(trio.WouldBlock):
            while True:
                queued.append(self.queue.receive_nowait())
        return queued

    def _send_to_interim(self, message: bytes) -> None:
        if self._interim_channel is not None:
            # The interim stand-in ends once this process is the main one.
            with contextlib.suppress(OSError):
                self._interim_channel.send(message)

    # Taking over from the previous process ------------------------------------------------

    def inherit(self, message: FdMessage) -> None:
        """Begin to receive the signals of the process that the supervisor watches so far."""
        assert self._nursery is not None
        (channel,) = message.sockets
        _send_own_pid(channel)
        # For the message and `stays`, see `begin_handover`.
        if message.payload["stays"]:
            self._attach_stand_in(channel)
        else:
            self._nursery.start_soon(run_once, _PART, self._listen, channel, "the previous process")

    @property
    def watched_pid(self) -> int:
        """The PID of the stand-in that the supervisor watches; 0 if it watches this process."""
        if self._stand_in_channel is None:
            return 0
        credentials = self._stand_in_channel.getsockopt(
            socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size
        )
        pid, _uid, _gid = _UCRED.unpack(credentials)
        return int(pid)

    def _attach_stand_in(self, channel: socket.socket) -> None:
        assert self._nursery is not None
        self._stand_in_channel = channel
        self._stand_in_scope = trio.CancelScope()
        self._nursery.start_soon(run_once, _PART, self._listen_to_stand_in, channel)

    async def become_main(self, fallback_pid: int) -> None:
        """Make this the main process for systemd, once the process that started it has ended.

        Until then an interim stand-in has that role (way 3 in the module docstring). If this
        process ends, the PID `fallback_pid` becomes the main process again, unless it is 0.
        """
        assert self._nursery is not None
        if has_supervisor():
            self._interim_channel = await _start_interim(os.getpid(), fallback_pid=fallback_pid)
            self._nursery.start_soon(
                run_once, _PART, self._listen, self._interim_channel, "the main process"
            )

    def note_stopping(self) -> None:
        """Note that the node stops on purpose, so that systemd does not restart it."""
        self._send_to_interim(stand_in.STOPPING)

    def note_takeover_final(self) -> None:
        """Note that the previous process can no longer continue as the node."""
        self._send_to_interim(stand_in.SETTLED)


async def _start_interim(node_pid: int, *, fallback_pid: int) -> socket.socket:
    """Start a stand-in as systemd's main process until the node can be it; return its channel."""
    own_end, other_end = _socket_pair()
    with other_end:
        arguments = helper_command(
            "stand-in", str(other_end.fileno()), str(node_pid), str(fallback_pid)
        )
        try:
            child = await trio.lowlevel.open_process(
                arguments, stdin=DEVNULL, pass_fds=[other_end.fileno()], env=_stand_in_env()
            )
            await child.wait()  # It forks and exits at once, so that systemd adopts the fork.
        except OSError as error:
            log.error(
                "cannot start a stand-in process: systemd may not wait for this node to stop",
                reason=str(error),
            )
            return own_end
    with trio.move_on_after(MAIN_PID_S_MAX):
        await _receive(own_end)  # The stand-in reports that it has told systemd.
    return own_end


def _send_own_pid(channel: socket.socket) -> None:
    """Tell the process at the other end of `channel` that this process is the node."""
    with contextlib.suppress(OSError):
        channel.send(os.getpid().to_bytes(4, "big"))


def _stand_in_env() -> dict[str, str]:
    return {**os.environ, SOURCE_VARIABLE: _STAND_IN_SOURCE}


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    own_end, other_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    own_end.setblocking(False)
    return own_end, other_end


async def _receive(channel: socket.socket) -> bytes:
    """Return the next message; empty once the other end is closed."""
    while True:
        with contextlib.suppress(BlockingIOError):
            try:
                return channel.recv(_MESSAGE_BYTES)
            except ConnectionError:
                return b""
        await trio.lowlevel.wait_readable(channel)


def _has_message(channel: socket.socket) -> bool:
    try:
        return bool(channel.recv(_MESSAGE_BYTES, socket.MSG_PEEK))
    except OSError:
        return False
