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

_SHOWN_PLACE: Final = re.compile(r'(?:\.?[\w-]+|\.?"[^"]*"|\[\d+\])+')


def with_lines(faults: list[str], text: str, own: OwnFile | None = None) -> list[str]:
    """Prefix each fault with the line of its option in `text`, and sort by line.

    A missing option gets the line of its table. Faults in `own` get its file name, and come last.
    """
    if own is not None:
        in_own = [fault for fault in faults if own.place_of(place_of(fault)) is not None]
        return [
            *with_lines([fault for fault in faults if fault not in in_own], text),
            *_in_own_file(in_own, own),
        ]
    known = {paths.show(place): line for place, line in _Walk(text).places()}
    found = [(_line_of(fault, known), fault) for fault in faults]
    found.sort(key=itemgetter(0))
    return [f"line {line}: {fault}" if line else fault for line, fault in found]


def _in_own_file(faults: list[str], own: OwnFile) -> list[str]:
    """Prefix faults with the name of the node's own file, and their line in it."""
    stated = []
    for fault in faults:
        shown = place_of(fault)
        stated.append(f"{own.place_of(shown)}{fault[len(shown) :]}")
    return [f"{own.path}, {fault}" for fault in with_lines(stated, own.text)]


def place_of(fault: str) -> str:
    """Return the option path, such as `pool.app.sticky[0]`, that a fault begins with, or ""."""
    found = _SHOWN_PLACE.match(fault)
    return "" if found is None else found[0]


def _line_of(fault: str, known: dict[str, int]) -> int:
    """Return the line of the place that the fault begins with; 0 if the text does not have it."""
    shown = place_of(fault)
    while shown and shown not in known:
        shown = LAST_PART.sub("", shown)
    return known.get(shown, 0)


class _Walk:
    """A scan of the tokens of a valid document."""

    def __init__(self, text: str) -> None:
        self._tokens = self._read(text)
        self._token, self._line = "\n", 1
        self._lists: dict[OptionPath, int] = {}

    def _read(self, text: str) -> Iterator[tuple[str, int]]:
        line = 1
        for match in _TOKEN.finditer(text):
            if match.lastgroup != "skipped":
                yield match[0], line
            line += match[0].count("\n")

    def _next(self) -> None:
        self._token, self._line = next(self._tokens, ("", self._line))

    def places(self) -> Iterator[tuple[OptionPath, int]]:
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
        """Return the place of the table that begins here; `[[x]]` begins the next one of a list."""
        self._next()
        is_list = self._token == "["
        if is_list:
            self._next()
        *parents, last = self._key()
        place: OptionPath = ()
        for part in parents:
            place = self._latest((*place, part))
        place = (*place, last)
        if is_list:
            self._next()
            self._lists[place] = self._lists.get(place, -1) + 1
        return self._latest(place)

    def _latest(self, place: OptionPath) -> OptionPath:
        return (*place, self._lists[place]) if place in self._lists else place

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
        place = (*table, *self._key())
        yield place, line
        self._next()
        yield from self._value(place)

    def _value(self, place: OptionPath) -> Iterator[tuple[OptionPath, int]]:
        """Yield the places within a value; stop at its last token."""
        if self._token == "[":
            index = 0
            while self._step_into("]"):
                yield (*place, index), self._line
                yield from self._value((*place, index))
                index += 1
        elif self._token == "{":
            while self._step_into("}"):
                yield from self._pair(place)

    def _step_into(self, end: str) -> bool:
        """Go to the next item of a list or an inline table; return whether there is one."""
        self._next()
        while self._token not in (end, ""):
            if self._token not in ("\n", ","):
                return True
            self._next()
        return False
