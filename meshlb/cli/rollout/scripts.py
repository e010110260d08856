"""Runs the user's commands that deploy to a backend, and roll it back.

Names reach a command only in its environment, so the shell never reads them as code. A command
outlives an interrupted rollout, because half an installation is worse than a whole one.
"""

import time
from contextlib import suppress

import trio

from meshlb.cli.drill.fault import ShellCommand, ending
from meshlb.cli.exit_codes import echo
from meshlb.cli.rollout.cluster import POLL_S
from meshlb.cli.rollout.journal import Journal, is_running, process_name
from meshlb.cli.rollout.report import BadReleaseError, Narrator, RolloutStopError
from meshlb.views import BackendView


class Scripts:
    """Runs the shell commands of the roles "deploy" and "rollback"."""

    def __init__(
        self, commands: dict[str, str], journal: Journal, narrator: Narrator, *, timeout_s: float
    ) -> None:
        self.commands = commands
        self._journal = journal
        self._narrator = narrator
        self._timeout_s = timeout_s

    def await_earlier(self) -> None:
        """Wait for the command that an interrupted rollout has left running on this machine."""
        name = self._journal.progress.script
        deadline = time.monotonic() + self._timeout_s
        if is_running(name) is None:
            self._narrator.warn("a command of the earlier rollout may still run on its machine")
        while is_running(name):
            found = f"the command of the earlier rollout still runs, as process {name.split()[1]}"
            if time.monotonic() >= deadline:
                raise RolloutStopError("timeout", found)
            self._narrator.waiting(found)
            time.sleep(POLL_S)
        self._journal.progress.script = ""

    def run(self, role: str, pool: str, backend: BackendView) -> None:
        """Run a command for a backend; raise `BadReleaseError` if it fails."""
        name = backend.name
        address = backend.address
        host, _, port = ("" if address.startswith("unix:") else address).rpartition(":")
        variables = {
            "MESHLB_POOL": pool,
            "MESHLB_BACKEND": name,
            "MESHLB_BACKEND_ADDRESS": address,
            "MESHLB_BACKEND_HOST": host.strip("[]"),
            "MESHLB_BACKEND_PORT": port,
        }
        self._narrator.say(f"{name}: running the {role} command")
        command = ShellCommand(role, self.commands[role], variables)
        try:
            self._journal.progress.script = process_name(command.pid)
            self._journal.save()
            command.release()
            deadline = time.monotonic() + self._timeout_s
            while (status := command.status) is None and time.monotonic() < deadline:
                self._narrator.waiting(f"{name}: the {role} command is still running")
                time.sleep(POLL_S)
            if status is None:
                trio.run(command.stop)
        finally:
            output = command.close().strip()
        self._journal.progress.script = ""
        if status != 0:
            if output:
                with suppress(OSError):  # The terminal may be gone.
                    echo(f"meshlb: the {role} command printed:\n{output}", err=True)
            how = "did not end within --command-timeout" if status is None else ending(status)
            raise BadReleaseError("failed", f"the {role} command {how}")
