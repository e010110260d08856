"""The one JSON object that a command prints with `--json`, however it ends.

Commands never print JSON themselves. They call `add_fields` with their result, and whatever
changes something calls `note_change`. `exit_codes.run_and_exit` then prints the object once, with
`has_changed` and any `error`. Until then, text for stdout goes to stderr.
"""

__lazy_modules__ = ["json"]

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from typing import Any, TextIO

import click


class JsonResult:
    """What the running command has to report.

    Attributes:
        is_requested: whether the command has got `--json`.
        fields: the command's own part of the object.
        has_changed: whether the command has, or may have, changed anything.
        stdout: the stream that was stdout when the command began.
        is_stdout_taken: whether stdout carries other data, so that the object goes to stderr.
    """

    def __init__(self) -> None:
        self.is_requested = False
        self.fields: dict[str, object] = {}
        self.has_changed = False
        self.stdout: TextIO = sys.stdout
        self.is_stdout_taken = False

    def print(self, error: Mapping[str, object] | None = None) -> None:
        """Print the object, with control characters escaped so that terminals are safe."""
        document = {**self.fields, "has_changed": self.has_changed}
        if error is not None:
            document["error"] = error
        text = json.dumps(document, indent=2, ensure_ascii=False)
        stream = sys.stderr if self.is_stdout_taken else self.stdout
        # Python's own escapes for what a locale lacks, such as `\xe9`, would not be valid JSON.
        is_utf8 = (stream.encoding or "").lower() == "utf-8"
        escapes = {
            ord(char): json.dumps(char)[1:-1]  # This is its JSON escape, without the quotes.
            for char in set(text) - {"\n"}
            if not (char.isprintable() and (is_utf8 or char.isascii()))
        }
        print(text.translate(escapes), file=stream, flush=True)


# Not in click's context, which other threads lack, and which has ended when the object is printed.
_current = JsonResult()


@contextmanager
def collecting() -> Iterator[JsonResult]:
    """Yield an empty result for the command that runs in the block."""
    global _current
    outer, _current = _current, JsonResult()
    try:
        with redirect_stdout(sys.stdout):  # This undoes what `--json` does to `sys.stdout`.
            yield _current
    finally:
        _current = outer


def json_option[R](function: Callable[..., R], *, passes_flag: bool = False) -> Callable[..., R]:
    """Add `--json` to a command; with `passes_flag`, the command gets it as `as_json`."""

    def request(ctx: click.Context, param: click.Parameter, is_given: bool) -> bool:
        if is_given and not ctx.resilient_parsing:
            _current.is_requested = True
            sys.stdout = sys.stderr
        return is_given

    return click.option(
        "--json",
        "as_json",
        is_flag=True,
        expose_value=passes_flag,
        callback=request,
        help="Print the result or the error as JSON.",
    )(function)


def has_json_flag(arguments: Sequence[str]) -> bool:
    """Return whether a command line has `--json`, even if it cannot be parsed."""
    options = arguments[: arguments.index("--")] if "--" in arguments else arguments
    return "--json" in options


def add_fields(fields: Mapping[str, Any]) -> None:
    """Add a command's result to the object."""
    _current.fields |= fields


def print_or_add(output: str | bytes, /, **fields: object) -> None:
    """Print `output` as it is; with `--json`, add `fields` to the object instead."""
    if _current.is_requested:
        add_fields(fields)
    else:
        click.echo(output, nl=False)


def note_change() -> None:
    """Record that the command has changed something, or may have."""
    _current.has_changed = True


def take_stdout() -> None:
    """Reserve stdout for the command's own data, such as a backup; the object goes to stderr."""
    _current.is_stdout_taken = True


def real_stdout() -> TextIO:
    """Return stdout, even while `--json` sends text to stderr."""
    return _current.stdout
