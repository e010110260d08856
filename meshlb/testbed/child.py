"""Runs the subprocesses of a demo or a drill (a failure test), and leaves none of them behind.

An orderly stop sends SIGTERM first. If the parent dies, the kernel kills the child.
"""

import contextlib
import ctypes
import signal
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshlb.net.addresses import namespaces

STOP_GRACE_S: Final = 6.0
"""How long a process may take to exit after SIGTERM, before it is killed."""
POLL_S: Final = 0.02
"""The time between two checks of whether the process has exited.

Polling is needed because old kernels, and Pythons that were built for them, lack pidfd_open(2).
"""
LOG_TAIL_LINES: Final = 8
PR_SET_PDEATHSIG: Final = 1

_LIBC: Final = ctypes.CDLL(None)


def prepare_child(network: int | None = None) -> None:
    """Have the child killed when its parent dies, and move it to the namespace `network`, if any.

    This is a `preexec_fn`, which runs between fork and exec, so it must not take any lock.
    """
    _LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if network is not None:
        namespaces.enter(network)


class Child:
    """A Python module that runs as a subprocess, and can be started again after it has exited.

    Attributes:
        name: the name of the node or backend that the process runs.
    """

    def __init__(
        self, name: str, arguments: Sequence[str], log: Path, *, network: int | None = None
    ) -> None:
        """Describe the process, without starting it.

        Args:
            arguments: the module for `python -m`, followed by its arguments.
            network: the descriptor of a network namespace in which to run it.
        """
        self.name = name
        self._netns_fd = network
        self._arguments = [sys.executable, "-m", *arguments]
        self._log_path = log
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The pid of the latest start; 0 before the first."""
        return 0 if self._process is None else self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is running now."""
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the process, with its output appended to the log.

        Call this in the main thread: the kernel treats the end of the *thread* that started a child
        as the parent's death, and trio's worker threads come and go.
        """
        assert not self.is_running
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                self._arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=partial(prepare_child, self._netns_fd),
            )

    async def wait(self) -> int:
        """Wait until the process exits; return its exit status, which is negative for a signal."""
        assert self._process is not None
        while (status := self._process.poll()) is None:  # noqa: ASYNC110 - see POLL_S
            await trio.sleep(POLL_S)
        return status

    def kill(self) -> None:
        """Send SIGKILL, if the process runs."""
        if self._process is not None and self.is_running:
            self._process.kill()

    async def stop(self) -> None:
        """End the process, if it runs: by SIGTERM, and by SIGKILL if it takes too long."""
        if self._process is None or not self.is_running:
            return
        self._process.terminate()
        with trio.move_on_after(STOP_GRACE_S):
            await self.wait()
        self.kill()
        self._process.wait()

    def log_tail(self) -> str:
        """Return the end of the log, for a process that ended unexpectedly."""
        with contextlib.suppress(OSError):
            lines = self._log_path.read_text(encoding="utf-8", errors="replace").splitlines()
            return "\n".join(lines[-LOG_TAIL_LINES:])
        return ""


def describe_exit(status: int) -> str:
    """Describe the exit `status` of a process, as in "exited with 1"."""
    if status >= 0:
        return f"exited with {status}"
    try:
        return f"was killed by {signal.Signals(-status).name}"
    except ValueError:  # Most real-time signals have no name.
        return f"was killed by signal {-status}"
