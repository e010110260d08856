"""The process of the new program in an upgrade: its start, its parent, and its end if it fails.

systemd waits only for its own children, and checks the parent when it gets a new `MAINPID`. So
under systemd the old process starts a small launcher, which starts the new program. Once the
upgrade has succeeded the launcher is killed, and the orphaned program becomes a child of systemd
although the old process still runs. Until then the launcher passes the program's exit status on.

Decision: docs/adr/0042-a-small-process-stands-in-for-a-node.md.
"""

import contextlib
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from typing import Final, Self

import trio

from meshlb.node.supervision import stand_in

EXIT_S_MAX: Final = 0.5
"""How long a program that has failed may take to exit on its own, before it is killed."""

SOURCE_VARIABLE: Final = "MESHLB_PROGRAM"
"""The environment variable that holds the source code which `helper_command` runs."""

_LAUNCHER_SOURCE: Final = """
import os, sys
line, passed, *argv = sys.argv[1:]
os.set_inheritable(int(line), False)
try:
    pid = os.posix_spawnp(argv[0], argv, os.environ)
except OSError as error:
    os.write(int(line), b"-%d" % error.errno)
    sys.exit(1)
os.close(int(passed))
os.write(int(line), b"%d" % pid)
status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
sys.exit(status if status >= 0 else 128 - status)
"""
"""The launcher's source code.

Its arguments are two file descriptors, and the program's command. To the descriptor `line` it
writes the PID of the program, or an errno with a minus sign. The program inherits the descriptor
`passed`.
"""


def upgrade_command() -> list[str]:
    """Return the command that starts the installed release with this process's arguments.

    pip and dpkg replace a program in place, so the same command will do. meshlb's standalone
    archive instead gives each release a Python of its own, with a link `upgrade-to` to the command
    of whichever release is current.
    """
    try:
        return [os.readlink(os.path.join(sys.prefix, "upgrade-to")), *sys.argv[1:]]
    except OSError:
        return [sys.executable, *sys.orig_argv[1:]]


def helper_command(role: str, *arguments: str) -> list[str]:
    """Return a command that runs the Python source in the environment variable `SOURCE_VARIABLE`.

    Process lists such as `ps` show `role` and the arguments, and not the whole source.
    """
    bootstrap = f"import os; exec(os.environ.pop('{SOURCE_VARIABLE}'))  # meshlb {role}"
    return [sys.executable, "-I", "-S", "-c", bootstrap, *arguments]


class NewProgram:
    """A process that was started for an upgrade.

    Attributes:
        pid: the process id of the program itself.
    """

    def __init__(self, child: trio.Process, pid: int) -> None:
        """Watch the program `pid`, which is `child` or the child of `child`."""
        self._child = child
        self._is_adopted = False
        """Whether this process has replaced the launcher as the program's parent."""
        self.pid = pid

    @classmethod
    async def start(
        cls,
        argv: Sequence[str],
        environment: Mapping[str, str],
        *,
        inherited_fd: int,
        use_launcher: bool,
    ) -> Self:
        """Start the program, which inherits the descriptor `inherited_fd`.

        With `use_launcher` it becomes the child of a launcher, so that systemd can adopt it later.

        Raises:
            OSError: it cannot be started.
        """
        if not use_launcher:
            child = await trio.lowlevel.open_process(argv, pass_fds=[inherited_fd], env=environment)
            return cls(child, child.pid)

        our_end, launcher_end = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with our_end:
            with launcher_end:
                fds = [launcher_end.fileno(), inherited_fd]
                launcher = helper_command("launcher", *map(str, fds), *argv)
                child = await trio.lowlevel.open_process(
                    launcher, pass_fds=fds, env={**environment, SOURCE_VARIABLE: _LAUNCHER_SOURCE}
                )
            pid = int(await our_end.recv(16) or 0)
        if pid <= 0:  # This is a negated errno, or 0 if the launcher has reported nothing.
            await child.wait()
            raise OSError(-pid, os.strerror(-pid) if pid else "its launcher has ended")
        return cls(child, pid)

    @property
    def has_launcher(self) -> bool:
        """Whether the program is the child of a launcher."""
        return self.pid != self._child.pid and self._child.returncode is None

    async def orphan(self) -> None:
        """End the launcher, so that the program becomes a child of the supervisor."""
        if self.has_launcher:
            self._child.kill()
            await self._child.wait()

    async def adopt(self) -> None:
        """End the launcher, and become the parent of the program in its place."""
        if self.has_launcher:
            # As a subreaper, this process gets the orphan instead of the supervisor.
            stand_in.adopt_orphans()
            await self.orphan()
            stand_in.adopt_orphans(wanted=False)
            self._is_adopted = True

    async def end(self) -> int:
        """Kill the program unless it exits at once, and return its exit status."""
        with trio.move_on_after(EXIT_S_MAX):
            return await self._wait()
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        return await self._wait()

    async def _wait(self) -> int:
        """Wait for the program's exit status: directly if it is adopted, else via `_child`."""
        while self._is_adopted:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)  # noqa: ASYNC222 - no wait
            except ChildProcessError:  # The launcher had reaped it already.
                break
            if pid:
                return os.waitstatus_to_exitcode(status)
            await trio.sleep(stand_in.POLL_S)
        return await self._child.wait()
