"""Runs the operator's shell commands, with which a drill causes a fault and repairs it.

The repair must run even if the drill is killed. So its shell is started before the fault, and waits
for its stdin to close. `meshlb rollout` and `--probe` also use `ShellCommand`.
"""

import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Final

import trio

from meshlb.cli.drill.report import CommandResult
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.fips_mode import original_environment
from meshlb.testbed.child import POLL_S

GRACE_S: Final = 2.0
"""How long an interrupted command may go on, and how long it may take to end after SIGTERM."""

OUTPUT_BYTES_MAX: Final = 2_000
"""How much of a failed command's output is printed, from its end."""

WAITING_SHELL: Final = f"""
trap '' HUP INT TERM
meshlb_pid=
while read -r meshlb_line; do meshlb_pid=$meshlb_line; done
for meshlb_signal in TERM KILL; do
    [ -n "$meshlb_pid" ] && kill -0 "$meshlb_pid" || break
    sleep {GRACE_S:.0f}
    kill -0 "$meshlb_pid" && kill "-$meshlb_signal" "-$meshlb_pid"
done 2>/dev/null
trap - HUP INT TERM
command=$MESHLB_DRILL_COMMAND
unset MESHLB_DRILL_COMMAND
exec /bin/sh -c "$command" </dev/null
"""
"""A shell script that runs a command once its stdin is closed, and ignores stop signals until then.
The kernel closes that pipe even if the drill is killed.

If the last line from the pipe is a process id (see `ShellCommand.run_after`), the script first
gives that command time to finish, and then stops it, as an interrupted drill does.

The command is passed in the environment. Among the arguments, a fault such as `pkill -f` would
match it, and kill the waiting shell.
"""

_PROGRAM: Final = re.compile(r"\s*(?:[\w./-]*/)?([\w.-]+)(?:\s|$)")
"""Matches the first word of a command if it is a plain path; the group is the file's name."""


def program_of(command: str) -> str:
    """Return the name of a command's program, or "" if that is not obvious.

    Reports show only this name, because the rest of a command may hold secrets.
    """
    match = _PROGRAM.match(command)
    return match[1] if match else ""


class ShellCommand:
    """A shell command that waits in its own process until `release`, or until the drill dies.

    The process has no terminal, so that neither Ctrl-C nor a hang-up reaches it. Its output goes to
    a file and not to a pipe, which would break while a server that the command has started still
    writes to it.
    """

    def __init__(self, role: str, command: str, variables: dict[str, str] | None = None) -> None:
        """Start the waiting process, with `variables` added to its environment.

        `role` names the command in messages, such as "fault" or "repair".

        Raises:
            NodeRefusedError: no process can be started.
        """
        self.role = role
        self.command = command
        try:
            self._output = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", WAITING_SHELL],
                env={
                    **original_environment(),
                    **(variables or {}),
                    "MESHLB_DRILL_COMMAND": command,
                },
                stdin=subprocess.PIPE,
                stdout=self._output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        except OSError as error:
            raise NodeRefusedError(f"cannot start the {role} command: {error.strerror}") from None
        self.pid = self._process.pid

    @property
    def exit_status(self) -> int | None:
        """The exit status, negative for a signal; None while the process waits or runs."""
        return self._process.poll()

    @contextmanager
    def run_after(self, other: ShellCommand) -> Iterator[None]:
        """Make this command wait for the end of `other` if the drill is killed inside the block."""
        self._send_line(str(other.pid))
        try:
            yield
        finally:
            self._send_line("")  # The process id may be reused from now on.

    def _send_line(self, line: str) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # A fault may kill the waiting shell.
            os.write(self._process.stdin.fileno(), f"{line}\n".encode())

    def release(self) -> None:
        """Let the command run, by closing the stdin of the waiting shell."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the command has ended, but no longer than `timeout_s`."""
        with trio.move_on_after(timeout_s):
            while self.exit_status is None:  # noqa: ASYNC110 - see POLL_S
                await trio.sleep(POLL_S)

    async def stop(self) -> None:
        """Terminate the command's process group: with SIGTERM, and then with SIGKILL."""
        for signal_number in (signal.SIGTERM, signal.SIGKILL):
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal_number)
            await self.wait(GRACE_S)

    def close(self, size_bytes: int = OUTPUT_BYTES_MAX) -> str:
        """Close the pipe and the output file; return the last `size_bytes` of the output.

        A command that is still waiting starts to run.
        """
        self.release()
        with self._output as output:
            start = max(0, os.fstat(output.fileno()).st_size - size_bytes)
            return os.pread(output.fileno(), size_bytes, start).decode(errors="replace")


class CommandedFault:
    """A fault that the command of `--fault` causes, and that of `--repair` undoes.

    Attributes:
        results: the result of each command that has run so far.
    """

    def __init__(
        self, fault: str, repair: str, recorder: TimelineRecorder, *, timeout_s: float
    ) -> None:
        """Store the commands; `repair` may be empty. Each may run for `timeout_s`."""
        self.results: list[CommandResult] = []
        self._fault = fault
        self._repair = repair
        self._recorder = recorder
        """The drill's timeline, which is told when the fault begins and ends."""
        self._timeout_s = timeout_s

    @property
    def problem(self) -> str:
        """A description of the commands that have failed; empty if none has."""
        advice = {"fault": "", "repair": ", so the fault may still be there: repair it by hand"}
        return "; ".join(
            f"the {result.role} command {result.outcome}{advice[result.role]}"
            for result in self.results
            if result.exit_code != 0
        )

    async def hold(self, seconds: float) -> None:
        """Cause the fault, wait for `seconds`, and repair it, even after cancellation.

        If the fault command fails, the repair runs at once, because the command may have done half
        of its work.

        Raises:
            NodeRefusedError: a command cannot be started.
        """
        # Start the repair's waiting shell first, so that it runs even if the drill is killed.
        repair = ShellCommand("repair", self._repair) if self._repair else None
        try:
            fault = ShellCommand("fault", self._fault)
            self._recorder.begin_fault(trio.current_time())
            with repair.run_after(fault) if repair else nullcontext():
                await self._run(fault)
            if not self.problem:
                await trio.sleep(seconds)
        finally:
            self._recorder.end_fault(trio.current_time())
            if repair is not None:
                if repair.exit_status is not None:  # The fault has killed the waiting process too.
                    repair.close()
                    repair = ShellCommand("repair", self._repair)
                with trio.CancelScope(shield=True):
                    await self._run(repair)

    async def _run(self, command: ShellCommand) -> None:
        """Run a command to its end, or stop it, and record the result."""
        began_at = trio.current_time()
        # This is the outcome if the command is still running when the wait is cancelled.
        outcome_if_running = "was stopped with the drill"
        command.release()
        try:
            await command.wait(self._timeout_s)
            outcome_if_running = (
                f"did not end within --command-timeout {self._timeout_s:g} and was stopped"
            )
        except trio.Cancelled:
            # Give the command time to finish: a fault that is on its way to another machine must
            # not arrive after its repair.
            with trio.CancelScope(shield=True):
                await command.wait(GRACE_S)
            raise
        finally:
            status = command.exit_status
            ended_at = trio.current_time()
            if status is None:
                with trio.CancelScope(shield=True):
                    await command.stop()
            self.results.append(
                CommandResult(
                    role=command.role,
                    program=program_of(command.command),
                    at_s=self._recorder.since_start(began_at),
                    seconds=round(ended_at - began_at, 3),
                    exit_code=status,
                    outcome=outcome_if_running if status is None else describe_exit(status),
                )
            )
            output = command.close().strip()
            if status != 0 and output:
                with suppress(OSError):  # The terminal may be gone.
                    echo(f"meshlb: the {command.role} command printed:\n{output}", err=True)


def describe_exit(status: int) -> str:
    """Describe an exit status, which is negative for a signal, as part of a sentence."""
    return f"was killed by signal {-status}" if status < 0 else f"exited with {status}"
