"""Runs the user's shell commands that deploy a release to a backend, and roll it back.

The names of the pool and the backend reach a command only in environment variables, so the shell
never reads them as code. A command keeps running if the rollout is interrupted, because half an
installation is worse than a complete one.
"""

import time
from contextlib import suppress

import trio

from meshlb.cli.drill.fault import ShellCommand, describe_exit
from meshlb.cli.exit_codes import echo
from meshlb.cli.rollout.cluster import POLL_S
from meshlb.cli.rollout.journal import Journal, is_running, process_name
from meshlb.cli.rollout.report import BadReleaseError, Narrator, RolloutStopError
from meshlb.text.host_port import split_port
from meshlb.views import BackendView


class Scripts:
    """Runs the commands of `--deploy` and `--rollback`; a `role` is one of these two words."""

    def __init__(
        self, commands: dict[str, str], journal: Journal, narrator: Narrator, *, timeout_s: float
    ) -> None:
        self.commands = commands
        self._journal = journal
        """Saves the rollout's progress in the cluster, including which command is running."""
        self._narrator = narrator
        self._timeout_s = timeout_s

    def wait_for_leftover_command(self) -> None:
        """Wait for the command that an interrupted rollout has left running on this machine."""
        script = self._journal.progress.script  # See `process_name`; the second word is the pid.
        deadline = time.monotonic() + self._timeout_s
        if is_running(script) is None:  # It cannot be seen from this machine.
            self._narrator.warn("a command of the earlier rollout may still run on its machine")
        while is_running(script):
            message = (
                f"the command of the earlier rollout still runs, as process {script.split()[1]}"
            )
            if time.monotonic() >= deadline:
                raise RolloutStopError("timeout", message)
            self._narrator.waiting(message)
            time.sleep(POLL_S)
        self._journal.progress.script = ""

    def run(self, role: str, pool: str, backend: BackendView) -> None:
        """Run a command for a backend; raise `BadReleaseError` if it fails."""
        name = backend.name
        address = backend.address
        host, port = split_port("" if address.startswith("unix:") else address)
        variables = {
            "MESHLB_POOL": pool,
            "MESHLB_BACKEND": name,
            "MESHLB_BACKEND_ADDRESS": address,
            "MESHLB_BACKEND_HOST": host,
            "MESHLB_BACKEND_PORT": port,
        }
        self._narrator.record_event(f"{name}: running the {role} command")
        command = ShellCommand(role, self.commands[role], variables)
        try:
            # The process waits for `release`. Record it first, so that a later rollout can wait for
            # it if this one is interrupted.
            self._journal.progress.script = process_name(command.pid)
            self._journal.save()
            command.release()
            deadline = time.monotonic() + self._timeout_s
            while (status := command.exit_status) is None and time.monotonic() < deadline:
                self._narrator.waiting(f"{name}: the {role} command is still running")
                time.sleep(POLL_S)
            if status is None:  # It has timed out.
                trio.run(command.stop)
        finally:
            output = command.close().strip()
        self._journal.progress.script = ""
        if status != 0:
            if output:
                with suppress(OSError):  # The terminal may be gone.
                    echo(f"meshlb: the {role} command printed:\n{output}", err=True)
            failure = (
                "did not end within --command-timeout" if status is None else describe_exit(status)
            )
            raise BadReleaseError("failed", f"the {role} command {failure}")
