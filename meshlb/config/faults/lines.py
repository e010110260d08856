"""Finds the line number for an error about an option, such as `pool.app.backend[1].address`.

`tomllib` keeps no positions, so the text is scanned again if there is an error to report.
"""

import re
import tomllib
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from meshlb.config import paths
from meshlb.config.marked_lines import unmarked
from meshlb.config.own_file import LAST_PART, OwnFile
from meshlb.config.paths import OptionPath

TOKEN: Final = re.compile(
    r"""
    (?P<skipped> [ \t\r]+ | \#[^\n]* )
    | (?P<string> "{3}(?:\\.|[^\\])*?"{3}(?!") | '{3}.*?'{3}(?!') | "(?:\\.|[^"\\])*" | '[^']*' )
    | (?P<mark> [\n\[\]{}=,] )
    | (?P<word> [^\s\[\]{}=,"'\#]+ )
    """,
    re.DOTALL | re.VERBOSE,
)

_OPTION_PATH_TEXT: Final = re.compile(r'(?:\.?[\w-]+|\.?"[^"]*"|\[\d+\])+')


def with_lines(faults: list[str], text: str, own: OwnFile | None = None) -> list[str]:
    """Prefix each fault (error message) with the line of its option in `text`, and sort by line.

    A missing option gets the line of its table. `own` is the node's `own_file`, whose options
    override those in `text`. Faults about these also get that file's name, and come last.
    """
    if own is not None:
        # `place_of` returns None for an option that the own file does not set.
        own_file_faults = [
            fault for fault in faults if own.place_of(option_path_of(fault)) is not None
        ]
        return [
            *with_lines([fault for fault in faults if fault not in own_file_faults], text),
            *_in_own_file(own_file_faults, own),
        ]
    line_by_path = dict[str, int]()
    for option_path, line in _TomlScanner(unmarked(text)).option_paths():
        line_by_path[paths.show(option_path)] = line
        # A table without its own header, such as `a` of `[a.b]`, begins where it is first named.
        for length in range(1, len(option_path)):
            line_by_path.setdefault(paths.show(option_path[:length]), line)
    numbered = [(_line_of(fault, line_by_path), fault) for fault in faults]
    numbered.sort(key=itemgetter(0))
    return [f"line {line}: {fault}" if line else fault for line, fault in numbered]


def _in_own_file(faults: list[str], own: OwnFile) -> list[str]:
    """Prefix faults with the name of the node's own file, and their line in it."""
    # Rewrite each fault's option path from the merged document to the own file.
    translated = []
    for fault in faults:
        merged_path = option_path_of(fault)
        translated.append(f"{own.place_of(merged_path)}{fault[len(merged_path) :]}")
    return [f"{own.path}, {fault}" for fault in with_lines(translated, own.text)]


def option_path_of(fault: str) -> str:
    """Return the option path, such as `pool.app.sticky[0]`, that a fault begins with, or ""."""
    found = _OPTION_PATH_TEXT.match(fault)
    return "" if found is None else found[0]


def _line_of(fault: str, line_by_path: dict[str, int]) -> int:
    """Return the line of the option that the fault begins with; 0 if the text does not have it."""
    path_text = option_path_of(fault)
    # An option that is not in the text gets the line of the nearest table around it.
    while path_text and path_text not in line_by_path:
        path_text = LAST_PART.sub("", path_text)
    return line_by_path.get(path_text, 0)


class _TomlScanner:
    """Scans the tokens of a valid TOML text, to find the line of each option path."""

    def __init__(self, text: str) -> None:
        self._tokens = self._read(text)
        self._token = "\n"
        """The current token; empty at the end of the text."""
        self._line = 1
        self._last_index_by_list: dict[OptionPath, int] = {}
        """For each list of tables, the index of the latest `[[…]]` header so far."""

    def _read(self, text: str) -> Iterator[tuple[str, int]]:
        line = 1
        for match in TOKEN.finditer(text):
            if match.lastgroup != "skipped":
                yield match[0], line
            line += match[0].count("\n")

    def _advance(self) -> None:
        self._token, self._line = next(self._tokens, ("", self._line))

    def option_paths(self) -> Iterator[tuple[OptionPath, int]]:
        """Yield every table, key and list item, with its line."""
        table: OptionPath = ()
        self._advance()
        while self._token:
            line = self._line
            if self._token == "[":
                table = self._scan_header()
                yield table, line
            elif self._token != "\n":
                yield from self._scan_key_value(table)
            while self._token not in ("\n", ""):
                self._advance()
            self._advance()

    def _scan_header(self) -> OptionPath:
        """Return the path of the table whose header begins here; `[[x]]` adds one to a list."""
        self._advance()
        is_list = self._token == "["
        if is_list:
            self._advance()
        *parents, last = self._scan_key()
        option_path: OptionPath = ()
        for part in parents:
            option_path = self._with_last_index((*option_path, part))
        option_path = (*option_path, last)
        if is_list:
            self._advance()
            self._last_index_by_list[option_path] = (
                self._last_index_by_list.get(option_path, -1) + 1
            )
        return self._with_last_index(option_path)

    def _with_last_index(self, option_path: OptionPath) -> OptionPath:
        """Append the index of the latest table if `option_path` is a list of tables."""
        return (
            (*option_path, self._last_index_by_list[option_path])
            if option_path in self._last_index_by_list
            else option_path
        )

    def _scan_key(self) -> OptionPath:
        """Return the parts of a dotted key; stop at the token after it."""
        parts: list[str] = []
        while self._token not in ("=", "]", ""):
            if self._token[0] in "\"'":
                # Let `tomllib` resolve the quotes and escapes of a quoted key.
                parts.append(tomllib.loads(f"key = {self._token}")["key"])
            else:
                parts += filter(None, self._token.split("."))
            self._advance()
        return tuple(parts)

    def _scan_key_value(self, table: OptionPath) -> Iterator[tuple[OptionPath, int]]:
        line = self._line
        option_path = (*table, *self._scan_key())
        yield option_path, line
        self._advance()
        yield from self._scan_value(option_path)

    def _scan_value(self, option_path: OptionPath) -> Iterator[tuple[OptionPath, int]]:
        """Yield the option paths within a value; stop at its last token."""
        if self._token == "[":
            index = 0
            while self._advance_to_item("]"):
                yield (*option_path, index), self._line
                yield from self._scan_value((*option_path, index))
                index += 1
        elif self._token == "{":
            while self._advance_to_item("}"):
                yield from self._scan_key_value(option_path)

    def _advance_to_item(self, closing_bracket: str) -> bool:
        """Go to the next item of a list or an inline table; return whether there is one."""
        self._advance()
        while self._token not in (closing_bracket, ""):
            if self._token not in ("\n", ","):
                return True
            self._advance()
        return False
