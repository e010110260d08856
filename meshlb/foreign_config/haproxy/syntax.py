"""Parses the syntax of `haproxy.cfg`: sections, lines, words and durations.

See "Quoting and escaping" and "Time format" in HAProxy's configuration manual.
"""

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from itertools import takewhile
from pathlib import Path
from typing import Final

from meshlb.foreign_config.notes import Usage
from meshlb.foreign_config.source import SourceLine, copies_of, read_text
from meshlb.records import dataclass

SECTIONS_WORDS: Final = """
    acme backend cache crt-store defaults fcgi-app frontend global http-errors listen log-forward
    log-profile mailers peers program resolvers ring traces userlist
"""
SECTIONS: Final = frozenset(SECTIONS_WORDS.split())

DOUBTFUL: Final = ".doubtful"
"""Begins a line that stands for an access rule which cannot be read; its text and advice follow."""

_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", **{each: each for each in " #\\\"'$"}}
"""The backslash escapes. Before any other character, the backslash stays."""
VARIABLE: Final = re.compile(
    r"\$(?:(?P<bare>[A-Za-z_]\w*)|"
    r"\{(?P<braced>[A-Za-z_]\w*)(?P<each>\[\*\])?(?:-(?P<default>[^}]*))?\})",
    re.ASCII,
)
_ESCAPE: Final = r"\\(?P<escape>x[0-9A-Fa-f]{2}|.?)"
_PLAIN: Final = re.compile(rf"{_ESCAPE}|'(?P<strong>[^']*)'?|.", re.DOTALL)
_QUOTED: Final = re.compile(rf"{_ESCAPE}|{VARIABLE.pattern}|.", re.DOTALL | re.ASCII)
"""Matches the next piece of a word between double quotes; `_PLAIN` does so elsewhere."""

_OLD_TIMES: Final = {
    "clitimeout": ["timeout", "client"],
    "contimeout": ["timeout", "connect"],
    "srvtimeout": ["timeout", "server"],
}
_TIME: Final = re.compile(r"(\d{1,12})(us|ms|s|m|h|d)?", re.ASCII)
_SECONDS: Final = {"us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}


@dataclass(frozen=True, slots=True)
class Line:
    """A keyword and its arguments (`words` is never empty), with the comment above them."""

    place: SourceLine
    words: tuple[str, ...]
    comment: str = field(default="", compare=False)

    @property
    def text(self) -> str:
        """The line without quotes."""
        return " ".join(self.words)

    @property
    def value(self) -> str:
        """The first argument; empty if there is none."""
        return "".join(self.words[1:2])


@dataclass(slots=True)
class Section:
    """A section, such as `backend app`; `name` may be empty."""

    place: SourceLine
    kind: str
    name: str
    lines: list[Line] = field(default_factory=list)
    parent: str = ""
    """The `defaults` that a section names with `from`."""


def sections_of(lines: Iterable[Line]) -> list[Section]:
    """Return all sections in order. Lines before the first one are ignored."""
    sections: list[Section] = []
    for line in lines:
        words = line.words
        if words[0] in SECTIONS:
            parent = words[words.index("from") + 1 :][:1] if "from" in words[1:] else ()
            name = words[1] if len(words) > 1 and words[1] != "from" else ""
            sections.append(Section(line.place, words[0], name, parent="".join(parent)))
            if words[0] in ("frontend", "listen") and ":" in "".join(words[2:3]):
                # This is the syntax before HAProxy 1.5.
                sections[-1].lines.append(Line(line.place, ("bind", *words[2:])))
        elif sections:
            first = _OLD_TIMES.get(words[0], words[:1])
            sections[-1].lines.append(Line(line.place, (*first, *words[1:]), line.comment))
    return sections


def words_of(raw: str, variables: Mapping[str, str] | None = None) -> list[str]:
    """Return the words of a line, without quotes, escapes and the comment.

    Between double quotes `$NAME` and `${NAME}` are replaced by their values in `variables`. A name
    that is not there stays as it is written, and so do all names if `variables` is None.
    """
    words: list[str] = []
    word: str | None = None
    at, is_quoted = 0, False
    while at < len(raw):
        piece = (_QUOTED if is_quoted else _PLAIN).match(raw, at)
        assert piece is not None
        at = piece.end()
        text = piece[0]
        if (escape := piece["escape"]) is not None:
            text = _ESCAPES.get(escape, f"\\{escape}")
            if escape[1:]:
                text = chr(int(escape[1:], 16))
            elif escape == "$" and not is_quoted:
                text = "\\$"
        elif text == '"':
            is_quoted = not is_quoted
            text = ""
        elif is_quoted:
            if text[1:] and variables is not None:
                text = value_of(piece, variables)
                if piece["each"]:
                    *before, text = text.split() or [""]
                    words += [(word or "") + before[0], *before[1:]] if before else []
                    word = None if before else word
        elif piece["strong"] is not None:
            text = piece["strong"]
        elif text == "#":
            break
        elif text.isspace():
            words += [] if word is None else [word]
            word = None
            continue
        word = (word or "") + text
    return words if word is None else [*words, word]


def filled_in(text: str, variables: Mapping[str, str], form: re.Pattern[str] = VARIABLE) -> str:
    """Replace the variables in an address, where HAProxy accepts them without quotes."""
    return form.sub(lambda match: value_of(match, variables), text)


def value_of(match: re.Match[str], variables: Mapping[str, str]) -> str:
    """Return the value of a variable, or the default given with it, or its own text."""
    name = match["braced"] or match["bare"]
    return variables.get(name, match[0] if match["default"] is None else match["default"])


def unset_in(words: Sequence[str]) -> list[str]:
    """Return the names of variables that have not been replaced."""
    found = (VARIABLE.finditer(word) for word in words)
    return [match["braced"] or match["bare"] for matches in found for match in matches]


def unset_in_action(line: Line) -> list[str]:
    """Return the variables that have not been replaced before the condition of a line."""
    return unset_in([*takewhile(lambda word: word not in ("if", "unless"), line.words)])


def seconds_of(text: str, unit: str = "ms") -> float | None:
    """Return the seconds in `5s`, or in `5000`, which is in `unit`; None if it is not a time."""
    match = _TIME.fullmatch(text)
    return None if match is None else int(match[1]) * _SECONDS[match[2] or unit]


def after(words: Sequence[str], name: str) -> str:
    """Return the word after `name`; empty if there is none."""
    return "".join(words[words.index(name) + 1 :][:1]) if name in words else ""


def last_line(lines: Sequence[Line], *words: str) -> Line | None:
    """Return the last line that begins with `words`, which is the one in force."""
    return next((line for line in reversed(lines) if line.words[: len(words)] == words), None)


def take(used: Usage, lines: Sequence[Line], *words: str) -> Line | None:
    """Return the `last_line`, and mark it as used, together with those that it overrides."""
    used.mark(*(line for line in lines if line.words[: len(words)] == words))
    return last_line(lines, *words)


def timeout_of(lines: Sequence[Line], name: str) -> float | None:
    """Return the seconds of the last `timeout NAME`; None if it is not set.

    Zero unsets a timeout. For `client`, `connect` and `server` that means no limit: infinity.
    """
    line = last_line(lines, "timeout", name)
    seconds = None if line is None else seconds_of("".join(line.words[2:3]))
    if seconds == 0:
        return math.inf if name in ("client", "connect", "server") else None
    return seconds


INSTALLED: Final = "/etc/haproxy/"
"""The usual folder. When a copy is imported, paths below it are looked up next to that copy."""

map_lookup: Final = re.compile(
    r"%\[(?P<sample>.+),map(?:_(?P<method>str|beg|dom|end|reg|sub|ip))?"
    r"\((?P<file>[^(),]+)(?:, *(?P<default>[^(),]*?) *)?\)\]"
).fullmatch
"""Matches a text that is one map look-up: `%[SAMPLE,map_METHOD(FILE,DEFAULT)]`."""


def patterns_in(name: str, directory: Path) -> list[str]:
    """Return the patterns in the file of an option `-f`, which has one on each line.

    Raises:
        UnreadableError: there is no such file, neither at `name` nor in `directory`.
    """
    places = (directory / name.removeprefix(INSTALLED), directory / name)
    found = (path for path in (*places, *copies_of(name, directory)) if os.path.isfile(path))
    text = read_text(next(found, directory / name))
    lines = (line.strip() for line in text.split("\n"))
    return [line for line in lines if line and not line.startswith("#")]


def values_in(look_up: re.Match[str], directory: Path) -> list[tuple[str, str]]:
    """Return the patterns of a map and their values, in the order in which HAProxy tries them.

    Raises:
        UnreadableError: there is no such file; see `patterns_in`.
    """
    lines = (line.split(maxsplit=1) for line in patterns_in(look_up["file"], directory))
    first: dict[str, str] = {}
    found = [(words[0], first.setdefault(words[0], words[1])) for words in lines if words[1:]]
    if look_up["method"] == "ip":  # The smallest network wins.
        found.sort(key=lambda pair: (pair[0].partition("/")[2] or "128").zfill(3), reverse=True)
    if look_up["method"] == "beg":
        found.sort(key=lambda pair: -len(pair[0]))
    return found
