"""Worker processes as the main process sees them: how a worker is started, and how it ends.

A worker and the main process each notice the other's exit because their socket closes. Importing
the program takes up to a second on a busy machine, so only one process does that: the template.
`WorkerSpawner` forks the workers from it, so a crashed worker is replaced at once.
"""

import contextlib
import ctypes
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from typing import Final

import trio

from meshlb.errors import WorkerError
from meshlb.files.kept_program import child_python
from meshlb.logs import log_output
from meshlb.net import alarms, own_time
from meshlb.net.start_progress import StartProgress

REAP_S: Final = 2.0
"""How long to wait for a worker's exit: after closing its socket, and again after SIGKILL."""

POLL_S_MIN, POLL_S_MAX = 0.001, 0.05
"""The bounds of the time between two checks whether a process has ended. Polling is needed because
not every kernel has pidfd_open(2).
"""


class WorkerProcess:
    """A worker process, which is a child of this process, and this end of the socket to it."""

    def __init__(self, pid: int, sock: socket.socket) -> None:
        self.pid = pid
        self.sock = sock
        self.is_released = False
        """Whether the process keeps running after its socket has closed, to finish its connections
        after an upgrade.
        """
        self._exit_status: int | None = None
        """The exit status, negative for a signal; None while the process is running."""

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running."""
        if self._exit_status is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:
                self._exit_status = 0  # Other code has already collected its exit status.
            else:
                self._exit_status = os.waitstatus_to_exitcode(status) if pid else None
        return self._exit_status is None

    def kill(self) -> None:
        """Kill the process."""
        if self.is_alive:
            os.kill(self.pid, signal.SIGKILL)

    async def reap(self) -> str:
        """Close the socket, which ends the process, and wait for that; kill it if necessary.

        Returns:
            How the process ended, as text for the log, such as "by SIGKILL".
        """
        self.sock.close()
        if self.is_released:
            return "not yet: it keeps its connections"
        if not await _wait_for_exit(self):
            self.kill()
            if not await _wait_for_exit(self):
                return "not yet: it is stuck in the kernel"
        return describe_exit(self._exit_status or 0)


async def _wait_for_exit(process: WorkerProcess | _Template) -> bool:
    """Wait for at most `REAP_S`, even if cancelled, and return whether the process has ended."""
    pause_s = POLL_S_MIN
    # `move_on_after` has no `shield` argument before trio 0.27.
    with trio.CancelScope(deadline=trio.current_time() + REAP_S, shield=True):
        while process.is_alive:
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, POLL_S_MAX)
    return not process.is_alive


def describe_exit(status: int) -> str:
    """Return a description of an exit status."""
    if status >= 0:
        return f"with status {status}"
    try:
        return f"by {signal.Signals(-status).name}"
    except ValueError:
        return f"by signal {-status}"


LOAD_S_MAX: Final = 60.0
"""How long a process that imports the program may make no progress; then it is replaced."""

FORK_S_MAX: Final = 10.0
"""How long a fork may take."""

TEMPLATE_CHECK_S: Final = 0.5
"""How often the main process checks that the process from which workers are forked is running."""

REPLACE_DELAY_S: Final = 1.0
"""The delay before the template is replaced after a crash, so that the new worker gets the CPU
first.
"""

RETRY_S: Final = 10.0
"""The pause after a worker could not be started."""

_PR_SET_CHILD_SUBREAPER: Final = 36
_PR_SET_PDEATHSIG: Final = 1
_PID: Final = struct.Struct("=i")


def end_with_parent(enabled: bool) -> None:
    """Set whether the kernel kills this process when its parent ends, even if it is stopped."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL if enabled else 0)


@contextlib.contextmanager
def _as_subreaper() -> Iterator[None]:
    """Adopt descendants whose parent ends, while the context lasts; see prctl(2).

    This must be brief, because nobody would reap adopted processes that are not workers.
    """
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0)


class _Template:
    """A process that imports the program, and is forked for each worker."""

    def __init__(self) -> None:
        """Start a new interpreter: a process with a running event loop cannot be forked.

        The interpreter finds modules where this process does, and nowhere else. The thread that
        calls this must stay alive: when it ends, the kernel kills the new process.

        Raises:
            WorkerError: this machine cannot start a process now.
        """
        self._is_loaded = False
        self._command_socket, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._command_socket.setblocking(False)
        # The child imports from this node's copy of the program, which needs these descriptors.
        python, program_fds = child_python("-P")
        command = [*python, "-m", "meshlb.workers"]
        log_level = log_output.current_options["level"]
        log_format = log_output.current_options["form"]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        try:
            with child_end:
                self._child = subprocess.Popen(
                    [*command, str(child_end.fileno()), str(os.getpid()), log_level, log_format],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[child_end.fileno(), *program_fds],
                    env=environment,
                )
        except OSError as error:
            self._command_socket.close()
            raise WorkerError(f"cannot start a worker: {error}") from error

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running."""
        return self._child.poll() is None

    async def load(self) -> None:
        """Wait until the program is imported.

        Raises:
            WorkerError: the import has failed, or hangs.
        """
        if not self._is_loaded:
            progress = StartProgress(self._child.pid)
            self._is_loaded = bool(
                await _receive_first_message(self._command_socket, LOAD_S_MAX, progress)
            )

    async def fork(self) -> WorkerProcess:
        """Return a new worker; call this after `load`.

        Raises:
            WorkerError: this machine cannot start a process now.
        """
        own_end, worker_end = socket.socketpair()
        try:
            # The template forks twice, so that the worker is orphaned and this process adopts it.
            # That takes milliseconds; if it were cancelled, it would leave a child behind.
            with _as_subreaper(), trio.CancelScope(shield=True):
                with worker_end:
                    socket.send_fds(self._command_socket, [b"+"], [worker_end.fileno()])
                own_end.setblocking(False)
                (pid,) = _PID.unpack(await _receive_first_message(own_end, FORK_S_MAX))
        except OSError as error:
            own_end.close()
            raise WorkerError(f"cannot start a worker: {error}") from error
        except BaseException:
            own_end.close()
            raise
        return WorkerProcess(pid, own_end)

    async def reap(self) -> None:
        """Kill the process, and wait for its end; workers that were forked from it continue."""
        self._command_socket.close()
        self._child.kill()
        await _wait_for_exit(self)


async def _receive_first_message(
    sock: socket.socket, timeout_s: float, progress: StartProgress | None = None
) -> bytes:
    """Return the first message of a child: the template's "loaded", or a worker's PID.

    The time limit starts again if `progress` shows that the child has advanced in the meantime.
    """
    while True:
        # This time-out does not count the time in which this process itself is stalled.
        with own_time.move_on_after(timeout_s):
            await trio.lowlevel.wait_readable(sock)
            with contextlib.suppress(ConnectionError):
                if message := sock.recv(_PID.size):
                    return message
            raise WorkerError("cannot start a worker: its process has ended")
        if progress is None or not progress.has_advanced():
            reason = f"its process is not ready, and made no progress for {timeout_s:g} s"
            raise WorkerError(f"cannot start a worker: {reason}")


class WorkerSpawner:
    """Starts the workers of one node, by forking a template process that has imported the program.

    A spare worker is started before it is needed, as each step of a fork is slow on a busy machine.
    """

    def __init__(self) -> None:
        self._template: _Template | None = None
        self._spare: WorkerProcess | None = None
        self._lock = trio.Lock()
        self._is_replacement_due = False

    async def load(self) -> None:
        """Import the program in advance, so that `take_worker` takes milliseconds.

        Raises:
            WorkerError: the import has failed.
        """
        async with self._lock:
            await self._load_template()

    async def _load_template(self) -> _Template:
        """Return the template once it has imported the program; start one if none is running."""
        if self._template is None or not self._template.is_alive:
            await self._reap_template()
            self._template = _Template()
        try:
            await self._template.load()
        except WorkerError:
            await self._reap_template()
            raise
        return self._template

    async def take_worker(self) -> WorkerProcess:
        """Return a worker process that is not set up yet: the spare, or else a new one.

        Raises:
            WorkerError: no process can be started.
        """
        async with self._lock:
            spare = self._spare
            self._spare = None
            if spare is not None:
                if spare.is_alive:
                    return spare
                spare.sock.close()
            return await self._fork()

    async def _fork(self) -> WorkerProcess:
        template = await self._load_template()
        try:
            return await template.fork()
        except WorkerError:
            await self._reap_template()
            raise

    def replace_template_soon(self) -> None:
        """Have `maintain` start a new template, from which later workers are forked.

        This is done after a crash. All workers that are forked from one template have the same
        memory layout, and an attacker who can crash workers must not be able to discover that
        layout, one crash after another.
        """
        self._is_replacement_due = True

    async def maintain(self) -> None:
        """Keep a template and a spare worker running, until cancelled."""
        while True:
            await trio.sleep(TEMPLATE_CHECK_S)
            if not self._needs_maintenance():
                await alarms.until(self._needs_maintenance, TEMPLATE_CHECK_S)
            try:
                async with self._lock:
                    if self._spare is None:
                        self._spare = await self._fork()
                    else:
                        await self._load_template()
                if self._is_replacement_due:
                    await trio.sleep(REPLACE_DELAY_S)
                    await self._replace_template()
            except WorkerError, OSError:  # It is logged when a slot fails to get a worker.
                await trio.sleep(RETRY_S)

    def _needs_maintenance(self) -> bool:
        is_loaded = self._template is not None and self._template.is_alive
        return self._spare is None or self._is_replacement_due or not is_loaded

    async def _replace_template(self) -> None:
        """Start a new template; until it is loaded, workers are forked from the old one."""
        # This is the new template until the swap, and then the old one. It is reaped at the end.
        unused_template: _Template | None = _Template()
        try:
            assert unused_template is not None
            await unused_template.load()
            async with self._lock:
                self._template, unused_template = unused_template, self._template
                self._is_replacement_due = False
                # The spare worker has the old template's memory layout, so replace it too.
                old_spare, self._spare = self._spare, await self._fork()
            if old_spare is not None:
                old_spare.kill()
                await old_spare.reap()
        finally:
            if unused_template is not None:
                await unused_template.reap()

    async def reap(self) -> None:
        """End the template process and the spare worker; running workers continue."""
        await self._reap_template()
        spare = self._spare
        self._spare = None
        if spare is not None:
            spare.kill()
            await spare.reap()

    async def _reap_template(self) -> None:
        template = self._template
        self._template = None
        if template is not None:
            await template.reap()
