"""How every command ends: with an exit code from `MEANINGS`, and any error as a line on stderr.

With `--json`, it also prints one object (see `json_result`), which has an `error` unless the exit
code is 0.
"""

import errno
import io
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, NoReturn

import click

from meshlb.cli import json_result
from meshlb.logs import journald
from meshlb.text.terminal import legible_lines

STDIN: Final = 0
STDOUT: Final = 1
STDERR: Final = 2

INTERRUPTED_EXIT_CODE: Final = 130
"""The exit code that a shell reports for a command that Ctrl-C has ended."""

MEANINGS: Final = (
    ("0", "The command has succeeded."),
    (
        "1",
        "The node has refused, cannot be reached or cannot start. Or the result is bad: a check"
        " of `drill` or `demo` has failed, a live member has not confirmed a step of `keys`, or"
        " `rebalance` has left the nodes uneven.",
    ),
    ("2", "The command line or a file is wrong, or the nodes refuse the configuration."),
    ("3", "A wait has timed out."),
    ("4", "A node lacks a change or was silent in a wait, or a copy or a list is incomplete."),
    (str(INTERRUPTED_EXIT_CODE), "Ctrl-C has ended the command."),
)
"""The exit codes, for `meshlb --help`. A command's own help may add further meanings."""

ERROR_CODES: Final = {
    1: "failed",
    2: "usage",
    3: "timeout",
    4: "incomplete",
    INTERRUPTED_EXIT_CODE: "interrupted",
}
"""The `code` in the JSON of an error that has no code of its own, by exit code."""

FAULTY_CONFIGURATION: Final = "faulty_configuration"
FAULTY_FILE: Final = "faulty_file"
"""The code for a wrong file that is not a configuration, such as a backup."""

WRONG_FILE_CODES: Final = frozenset(
    {FAULTY_CONFIGURATION, FAULTY_FILE, "usage", "needs_upgrade", "needs_restart", "outdated"}
)
"""The codes of the refusals with exit code 2: repeating the command with this file cannot help."""

NEXT_LINE: Final = "\nmeshlb: "
"""The text between two lines of an error."""


class NodeRefusedError(click.ClickException):
    """The node refused, or cannot be reached; exit code 1, or 2 for `WRONG_FILE_CODES`.

    `code` is the code in the admin API's error response, such as "not_found". It is empty after a
    failure such as a time-out, which has no such response. Each of `faults` is printed as a line
    after `message`, which may then be empty; `summary` is the message without them.
    """

    default_code = "failed"
    """The `code` for `--json` if there is no other."""

    def __init__(self, message: str, *, code: str = "", faults: Iterable[str] = ()) -> None:
        self.summary = message
        self.code = code
        self.faults = tuple(faults)
        super().__init__(NEXT_LINE.join(filter(None, (message, *self.faults))))

    @property
    def exit_code(self) -> int:  # type: ignore[override]  # click declares a class variable
        """2 if repeating the command with the same file cannot help, and otherwise 1."""
        return 2 if self.code in WRONG_FILE_CODES else 1


class NodeUnreachableError(NodeRefusedError):
    """Nothing accepts connections at the node's admin address."""

    default_code = "unreachable"


class ConnectionLostError(NodeUnreachableError):
    """The connection ended without a response, so the node may have carried out the request."""

    default_code = "no_answer"


class NodeTimeoutError(NodeRefusedError):
    """The node has not answered in time, so it may have carried out the request."""

    default_code = "no_answer"


class IncompleteChangeError(click.ClickException):
    """A live node has not applied a change yet, or a copy or a list is incomplete; exit code 4."""

    exit_code = 4


class CommandUsageError(click.ClickException):
    """The command line asks for something that is not possible; exit code 2."""

    exit_code = 2


def file_error(message: str, error: OSError) -> NodeRefusedError:
    """Return the error for a file: exit code 2 for a wrong path, 1 for a full or faulty disk."""
    wrong_path = FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError
    return NodeRefusedError(message, code="usage" if isinstance(error, wrong_path) else "")


class _Failure(NamedTuple):
    """Why a command does not exit with 0."""

    exit_code: int
    code: str
    message: str
    faults: Sequence[str] = ()

    @property
    def error(self) -> dict[str, object]:
        """The field `error` of `--json`, which has the shape of the admin API's errors."""
        return {"code": self.code, "message": self.message, "faults": self.faults}


def run_and_exit(command: Callable[[], object], arguments: Sequence[str]) -> NoReturn:
    """Run a command, and exit. If the command returns a number, that is the exit code.

    `arguments` is the command line, so that even a mistake in it can be reported as JSON.
    """
    open_missing_streams()
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        # Escape the characters that the locale lacks, such as `→`, as Python does on stderr.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        exit_code = _run_and_print_json(command, arguments)
        sys.stdout.flush()
        sys.exit(exit_code)
    except BrokenPipeError:
        _discard_stdout()  # The reader of our output, such as `head`, has seen enough.
        sys.exit(1)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        _discard_stdout()
        print_error("the disk is full: the output could not be written")
        sys.exit(1)


def _run_and_print_json(command: Callable[[], object], arguments: Sequence[str]) -> int:
    """Run a command, print its object if it has `--json`, and return its exit code."""
    with json_result.collecting() as result:
        try:
            failure = _failure_for_exit_code(command())
        except click.ClickException as error:
            print_error(error.format_message())
            failure = _failure_for_error(error)
            # The error may have ended the parsing before `--json` was reached.
            result.is_requested |= json_result.has_json_flag(arguments)
        except click.Abort, KeyboardInterrupt:
            failure = _Failure(INTERRUPTED_EXIT_CODE, "interrupted", "the command was interrupted")
        except Exception as error:
            if result.is_requested:
                # A bug may have struck anywhere, so nothing is certain.
                result.has_changed = True
                message = f"unexpected {type(error).__name__}; stderr has the details"
                result.print(_Failure(1, "internal", message).error)
            raise

    if result.is_requested:
        result.print(failure.error if failure else None)
    return failure.exit_code if failure else 0


def _failure_for_error(error: click.ClickException) -> _Failure:
    message = error.format_message().replace(NEXT_LINE, "\n")
    if isinstance(error, NodeRefusedError):
        return _Failure(error.exit_code, error.code or error.default_code, message, error.faults)
    return _Failure(error.exit_code, ERROR_CODES[error.exit_code], message)


def _failure_for_exit_code(returned: object) -> _Failure | None:
    """Return the failure for what a command has returned; None if that means success."""
    if not isinstance(returned, int) or returned == 0:
        return None
    message = "the command has not succeeded; see its result"
    return _Failure(returned, ERROR_CODES.get(returned, "failed"), message)


@contextmanager
def advise_rerun_if_interrupted() -> Iterator[None]:
    """If Ctrl-C interrupts the block, tell the user to run the command again."""
    try:
        yield
    except KeyboardInterrupt:
        print(file=sys.stderr)  # The terminal has echoed ^C.
        print_error("interrupted, perhaps halfway; to complete the job, run this command again")
        raise click.Abort from None


def print_error(message: str) -> None:
    """Print `meshlb: MESSAGE` on stderr."""
    line = f"meshlb: {legible_lines(message)}"
    if journald.stderr_is_journal():
        line = journald.with_priority(line, "error")
    print(line, file=sys.stderr, flush=True)


def echo(text: str, *, err: bool = False) -> None:
    """Print text to stdout or stderr, escaping any control characters in untrusted parts."""
    click.echo(legible_lines(text), err=err)


def open_missing_streams() -> None:
    """Open /dev/null in place of stdin, stdout or stderr if a supervisor has closed them.

    Otherwise the first sockets of a node would get these descriptors, and would receive its output.
    """
    # `os.open` returns the lowest free descriptor, so this fills the gaps among 0, 1 and 2.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= STDERR:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    # Python sets these to None if their descriptors were closed at its start.
    sys.stdin = sys.stdin or os.fdopen(STDIN, closefd=False)
    sys.stdout = sys.stdout or os.fdopen(STDOUT, "w", closefd=False)
    sys.stderr = sys.stderr or os.fdopen(STDERR, "w", closefd=False)


def _discard_stdout() -> None:
    """Send the remaining output to /dev/null, as flushing it at exit would fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
