"""Finds the line number for an error about an option, such as `pool.app.backend[1].address`.

`tomllib` keeps no positions, so the text is scanned again if there is an error to report.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from meshlb.config import paths
from meshlb.config.own_file import LAST_PART, OwnFile

if TYPE_CHECKING:  # Nodes up to 0.3.1 import this module late, and their `paths` lacks the name.
    from meshlb.config.paths import OptionPath

_TOKEN: Final = re.compile(
    r"""
    (?P<skipped> [ \t\r]+ | \#[^\n]* )
    | (?P<string> "{3}(?:\\.|[^\\])*?"{3}(?!") | '{3}.*?'{3}(?!') | "(?:\\.|[^"\\])*" | '[^']*' )
    | (?P<mark> [\n\[\]{}=,] )
    | (?P<word> [^\s\[\]{}=,"'\#]+ )
    """,
    re.DOTALL | re.VERBOSE,
)

_SHOWN_OPTION_PATH: Final = re.compile(r'(?:\.?[\w-]+|\.?"[^"]*"|\[\d+\])+')


def with_lines(faults: list[str], text: str, own: OwnFile | None = None) -> list[str]:
    """Prefix each fault with the line of its option in `text`, and sort by line.

    A missing option gets the line of its table. Faults in `own` get its file name, and come last.
    """
    if own is not None:
        in_own = [fault for fault in faults if own.place_of(option_path_of(fault)) is not None]
        return [
            *with_lines([fault for fault in faults if fault not in in_own], text),
            *_in_own_file(in_own, own),
        ]
    known = {paths.show(option_path): line for option_path, line in _Walk(text).option_paths()}
    found = [(_line_of(fault, known), fault) for fault in faults]
    found.sort(key=itemgetter(0))
    return [f"line {line}: {fault}" if line else fault for line, fault in found]


def _in_own_file(faults: list[str], own: OwnFile) -> list[str]:
    """Prefix faults with the name of the node's own file, and their line in it."""
    stated = []
    for fault in faults:
        shown = option_path_of(fault)
        stated.append(f"{own.place_of(shown)}{fault[len(shown) :]}")
    return [f"{own.path}, {fault}" for fault in with_lines(stated, own.text)]


def option_path_of(fault: str) -> str:
    """Return the option path, such as `pool.app.sticky[0]`, that a fault begins with, or ""."""
    found = _SHOWN_OPTION_PATH.match(fault)
    return "" if found is None else found[0]


def _line_of(fault: str, known: dict[str, int]) -> int:
    """Return the line of the option that the fault begins with; 0 if the text does not have it."""
    shown = option_path_of(fault)
    while shown and shown not in known:
        shown = LAST_PART.sub("", shown)
    return known.get(shown, 0)


class _Walk:
    """A scan of the tokens of a valid document."""

    def __init__(self, text: str) -> None:
        self._tokens = self._read(text)
        self._token = "\n"
        self._line = 1
        self._lists: dict[OptionPath, int] = {}

    def _read(self, text: str) -> Iterator[tuple[str, int]]:
        line = 1
        for match in _TOKEN.finditer(text):
            if match.lastgroup != "skipped":
                yield match[0], line
            line += match[0].count("\n")

    def _next(self) -> None:
        self._token, self._line = next(self._tokens, ("", self._line))

    def option_paths(self) -> Iterator[tuple[OptionPath, int]]:
        """Yield every table, key and list item, with its line."""
        table: OptionPath = ()
        self._next()
        while self._token:
            line = self._line
            if self._token == "[":
                table = self._header()
                yield table, line
            elif self._token != "\n":
                yield from self._pair(table)
            while self._token not in ("\n", ""):
                self._next()
            self._next()

    def _header(self) -> OptionPath:
        """Return the path of the table that begins here; `[[x]]` begins the next one of a list."""
        self._next()
        is_list = self._token == "["
        if is_list:
            self._next()
        *parents, last = self._key()
        option_path: OptionPath = ()
        for part in parents:
            option_path = self._latest((*option_path, part))
        option_path = (*option_path, last)
        if is_list:
            self._next()
            self._lists[option_path] = self._lists.get(option_path, -1) + 1
        return self._latest(option_path)

    def _latest(self, option_path: OptionPath) -> OptionPath:
        return (
            (*option_path, self._lists[option_path]) if option_path in self._lists else option_path
        )

    def _key(self) -> OptionPath:
        """Return the parts of a dotted key; stop at the token after it."""
        parts: list[str] = []
        while self._token not in ("=", "]", ""):
            if self._token[0] in "\"'":
                parts.append(tomllib.loads(f"key = {self._token}")["key"])
            else:
                parts += filter(None, self._token.split("."))
            self._next()
        return tuple(parts)

    def _pair(self, table: OptionPath) -> Iterator[tuple[OptionPath, int]]:
        line = self._line
        option_path = (*table, *self._key())
        yield option_path, line
        self._next()
        yield from self._value(option_path)

    def _value(self, option_path: OptionPath) -> Iterator[tuple[OptionPath, int]]:
        """Yield the option paths within a value; stop at its last token."""
        if self._token == "[":
            index = 0
            while self._step_into("]"):
                yield (*option_path, index), self._line
                yield from self._value((*option_path, index))
                index += 1
        elif self._token == "{":
            while self._step_into("}"):
                yield from self._pair(option_path)

    def _step_into(self, end: str) -> bool:
        """Go to the next item of a list or an inline table; return whether there is one."""
        self._next()
        while self._token not in (end, ""):
            if self._token not in ("\n", ","):
                return True
            self._next()
        return False
