"""A process of a demo or a drill: started, watched, and never left behind.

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

GRACE_S: Final = 6.0
"""How long a process may take to end after SIGTERM."""
POLL_S: Final = 0.02
"""The time between two checks whether the process has ended.

Old kernels, and Pythons that were built for them, lack pidfd_open(2), which would report it.
"""
LOG_TAIL_LINES: Final = 8
PR_SET_PDEATHSIG: Final = 1

_LIBC: Final = ctypes.CDLL(None)


def begin(network: int | None = None) -> None:
    """Prepare the child before its program starts; this must do nothing that takes a lock."""
    _LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if network is not None:
        namespaces.enter(network)


class Child:
    """A Python module that runs as a process, and can be started again after its end.

    Attributes:
        name: the name of the node or backend that the process runs.
    """

    def __init__(
        self, name: str, arguments: Sequence[str], log: Path, *, network: int | None = None
    ) -> None:
        """Start nothing yet; `network` is the descriptor of a namespace for it to run in."""
        self.name = name
        self._network = network
        self._arguments = [sys.executable, "-m", *arguments]
        self._log = log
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
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=partial(begin, self._network),
            )

    async def wait(self) -> int:
        """Wait for the end of the process; return its exit status, negative for a signal."""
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
        with trio.move_on_after(GRACE_S):
            await self.wait()
        self.kill()
        self._process.wait()

    def log_tail(self) -> str:
        """Return the end of the log, for a process that ended unexpectedly."""
        with contextlib.suppress(OSError):
            lines = self._log.read_text(encoding="utf-8", errors="replace").splitlines()
            return "\n".join(lines[-LOG_TAIL_LINES:])
        return ""


def ending(status: int) -> str:
    """Describe how a process ended."""
    return (
        f"was killed by {signal.Signals(-status).name}" if status < 0 else f"exited with {status}"
    )
