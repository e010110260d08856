"""How every command ends: with an exit code from `MEANINGS`, and any error as a line on stderr."""

import errno
import io
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

import click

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
    ("2", "The command line or the configuration is wrong."),
    ("3", "A wait has timed out."),
    ("4", "A node lacks a change or was silent in a wait, or a copy or a list is incomplete."),
    (str(INTERRUPTED_EXIT_CODE), "Ctrl-C has ended the command."),
)
"""The exit codes, for `meshlb --help`. A command's own help may add further meanings."""


class NodeRefusedError(click.ClickException):
    """The node refused, or cannot be reached; exit code 1.

    `code` is the code in the admin API's error response, such as "not_found". It is empty after a
    failure such as a time-out, which has no such response.
    """

    exit_code = 1

    def __init__(self, message: str, *, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class NodeUnreachableError(NodeRefusedError):
    """Nothing accepts connections at the node's admin address."""


class ConnectionLostError(NodeUnreachableError):
    """The connection ended without a response, so the node may have carried out the request."""


class NodeTimeoutError(NodeRefusedError):
    """The node has not answered in time, so it may have carried out the request."""


class IncompleteChangeError(click.ClickException):
    """A live node has not applied a change yet, or a copy or a list is incomplete; exit code 4."""

    exit_code = 4


class CommandUsageError(click.ClickException):
    """The command line asks for something that is not possible; exit code 2."""

    exit_code = 2


def run_and_exit(command: Callable[[], object]) -> NoReturn:
    """Run a command, and exit. If the command returns a number, that is the exit code."""
    open_missing_streams()
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        # Escape the characters that the locale lacks, such as `→`, as Python does on stderr.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        result = command()
        sys.stdout.flush()
        sys.exit(result if isinstance(result, int) else 0)
    except click.ClickException as error:
        print_error(error.format_message())
        sys.exit(error.exit_code)
    except click.Abort, KeyboardInterrupt:
        sys.exit(INTERRUPTED_EXIT_CODE)
    except BrokenPipeError:
        _discard_stdout()  # The reader of our output, such as `head`, has seen enough.
        sys.exit(1)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        _discard_stdout()
        print_error("the disk is full: the output could not be written")
        sys.exit(1)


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
