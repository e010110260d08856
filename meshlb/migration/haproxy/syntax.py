"""Parses the syntax of `haproxy.cfg`: sections, lines, words and durations.

It also has the helpers with which the rest of this package looks up lines and arguments, and reads
pattern files and maps. See "Quoting and escaping" and "Time format" in HAProxy's configuration
manual.
"""

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from itertools import takewhile
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.source import SourceLine, copies_of, read_text
from meshlb.migration.notes import unset_variables_advice
from meshlb.migration.words import UsedWords
from meshlb.records import dataclass

SECTION_KINDS_TEXT: Final = """
    acme backend cache crt-store defaults fcgi-app frontend global http-errors listen log-forward
    log-profile mailers peers program resolvers ring traces userlist
"""
SECTION_KINDS: Final = frozenset(SECTION_KINDS_TEXT.split())

UNREADABLE_RULE: Final = ".doubtful"
"""The keyword of a made-up line that stands in for a possible access rule which cannot be read.

The two words after it are the rule's text and the advice for the user. The requests that such a
line may affect are refused, so that the import fails closed.
"""

TIME: Final = r"\d{1,12}(?:us|ms|s|m|h|d)?"
CONDITION: Final = r"(?: (?:if|unless) .+)?"
COMPRESSION_SHAPE: Final = r"(?:gzip|(?:raw-)?deflate)(?: (?:gzip|(?:raw-)?deflate|identity))*"
"""The shapes of a time, of a rule's optional condition, and of algorithms, for `UsedWords.take`."""

_ADDRESS_INDEXES: Final = {
    "bind": 1,
    "nameserver": 2,
    "server": 2,
    "server-template": 3,
    "source": 1,
}
"""The position of the address in each kind of line, where variables need no quotes."""

_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", **{char: char for char in " #\\\"'$"}}
"""The backslash escapes. Before any other character, the backslash stays."""
VARIABLE: Final = re.compile(
    r"\$(?:(?P<bare>[A-Za-z_]\w*)|"
    r"\{(?P<braced>[A-Za-z_.]\w*)(?P<each>\[\*\])?(?:-(?P<default>[^}]*))?\})",
    re.ASCII,
)
"""Matches an environment variable: `$NAME`, `${NAME}`, `${NAME[*]}` or `${NAME-DEFAULT}`."""
_ESCAPE: Final = r"\\(?P<escape>x[0-9A-Fa-f]{2}|.?)"
_PLACEHOLDER: Final = r"(?:\{|(?=[A-Z][A-Z\d_]+\b))(?P<placeholder>\w+)"
"""Matches what follows the `$` of a template's placeholder: `{name`, or a name in capitals."""
_UNQUOTED_PIECE: Final = re.compile(
    rf"{_ESCAPE}|'(?P<strong>[^']*)'?|\$(?={_PLACEHOLDER})|[^\s\\'\"#$]+|.", re.DOTALL
)
"""Matches the next piece of a word outside double quotes: an escape, a text in single quotes
(HAProxy's "strong quoting"), the `$` of a placeholder, or other text.
"""
_QUOTED_PIECE: Final = re.compile(rf"{_ESCAPE}|{VARIABLE.pattern}|.", re.DOTALL | re.ASCII)
"""Matches the next piece of a word between double quotes: an escape, a variable, or one character.
"""

_OLD_TIMEOUT_KEYWORDS: Final = {
    "clitimeout": ["timeout", "client"],
    "contimeout": ["timeout", "connect"],
    "srvtimeout": ["timeout", "server"],
}
"""The modern spelling of each obsolete keyword for a time-out."""
_TIME: Final = re.compile(r"(\d{1,12})(us|ms|s|m|h|d)?", re.ASCII)
_SECONDS_PER_UNIT: Final = {
    "us": 1e-6,
    "ms": 1e-3,
    "s": 1.0,
    "m": 60.0,
    "h": 3_600.0,
    "d": 86_400.0,
}


class UnresolvedWord(str):
    """A word with variables that are not set, or that HAProxy would not expand at their place.

    HAProxy may have seen any text there, so such a word must not be converted.
    """

    __slots__ = ("names",)
    names: Sequence[str]


def _word_of(text: str, unresolved_names: Sequence[str]) -> str:
    # An escape such as `\xc3` stands for one byte of a character.
    text = text.encode(errors="surrogateescape").decode(errors="replace")
    if not unresolved_names:
        return text
    word = UnresolvedWord(text)
    word.names = unresolved_names
    return word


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
    def first_argument(self) -> str:
        """The first argument; empty if there is none."""
        return "".join(self.words[1:2])

    @property
    def action_words(self) -> tuple[str, ...]:
        """The words before `if` or `unless`."""
        return tuple(takewhile(lambda word: word not in ("if", "unless"), self.words))

    @property
    def condition_words(self) -> tuple[str, ...]:
        """The words from `if` or `unless` on; empty if there is no condition."""
        return self.words[len(self.action_words) :]


@dataclass(slots=True)
class Section:
    """A section, such as `backend app`, whose `kind` is `backend`; `name` may be empty."""

    place: SourceLine
    kind: str
    name: str
    lines: list[Line] = field(default_factory=list)
    parent: str = ""
    """The name of the `defaults` section that follows `from`; empty if there is no `from`."""


def sections_of(lines: Iterable[Line]) -> list[Section]:
    """Return all sections in order. Lines before the first one count as `global`."""
    sections = [Section(SourceLine("", 0), "global", "")]
    for line in lines:
        kind, *arguments = line.words
        if kind not in SECTION_KINDS:
            keyword = _OLD_TIMEOUT_KEYWORDS.get(kind, [kind])
            sections[-1].lines.append(Line(line.place, (*keyword, *arguments), line.comment))
            continue
        section = Section(line.place, kind, "")
        sections.append(section)
        if arguments and arguments[0] != "from" and kind != "global":
            section.name = arguments.pop(0)
        match arguments:
            case ["from", parent]:
                section.parent = parent
            case [address, *_] if ":" in address and kind in ("frontend", "listen"):
                # Before HAProxy 1.5, the address to bind could follow the section's name.
                section.lines.append(Line(line.place, ("bind", *arguments)))
            case [_, *_]:
                advice = "expected only a name, and `from` with the name of a `defaults` section"
                section.lines.append(Line(line.place, (UNREADABLE_RULE, line.text, advice)))
    return sections if sections[0].lines else sections[1:]


def split_words(raw_line: str, variables: Mapping[str, str] | None = None) -> list[str]:
    """Return the words of a line as HAProxy reads them, without quotes, escapes and the comment.

    Between double quotes and in an address, `$NAME` and `${NAME}` are replaced by their values in
    `variables`. A name that is not there stays as it is written, in an `UnresolvedWord`. So does a
    `$NAME` without quotes, which may be a placeholder that another tool fills in.
    """
    variables = variables or {}
    words: list[str] = []
    word: str | None = None  # None between words, because a word may also be empty: `""`.
    unresolved: list[str] = []
    offset = 0
    is_quoted = False
    while offset < len(raw_line):
        is_address = bool(words) and _ADDRESS_INDEXES.get(words[0]) == len(words)
        expands = is_quoted or (is_address and raw_line[offset] == "$")
        piece = (_QUOTED_PIECE if expands else _UNQUOTED_PIECE).match(raw_line, offset)
        assert piece is not None
        offset = piece.end()
        text = piece[0]
        if (escape := piece["escape"]) is not None:
            text = _ESCAPES.get(escape, f"\\{escape}")
            if escape[1:]:  # A character code, as in `\x41`.
                text = bytes.fromhex(escape[1:]).decode(errors="surrogateescape")
            elif escape == "$" and not is_quoted:  # `\$` is an escape only between double quotes.
                text = "\\$"
        elif text == '"':
            is_quoted = not is_quoted
            text = ""
        elif expands:
            name = piece["braced"] or piece["bare"]
            if name in variables or piece["default"] is not None:
                text = variables.get(name, piece["default"])
            elif name:
                unresolved.append(name)
            if piece["each"]:
                # `${NAME[*]}` expands to several words. The first of them continues the current
                # word, and the text after the variable continues the last.
                *leading_words, text = text.split() or [""]
                for leading_word in leading_words:
                    words.append(_word_of((word or "") + leading_word, unresolved.copy()))
                    word = None
        elif piece["strong"] is not None:
            text = piece["strong"]
        elif piece["placeholder"] and not re.match(r"\$\d", word or ""):  # Not a password's hash.
            unresolved.append(piece["placeholder"])
        elif text == "#":
            break
        elif text in " \t\r\v\f":
            if word is not None:
                words.append(_word_of(word, unresolved))
            word = None
            unresolved = []
            continue
        word = (word or "") + text
    return words if word is None else [*words, _word_of(word, unresolved)]


def unset_variables_in(words: Iterable[str]) -> list[str]:
    """Return the names of the environment variables that are left unexpanded in `words`."""
    return [name for word in words if isinstance(word, UnresolvedWord) for name in word.names]


def unresolved_advice(words: Iterable[str]) -> str:
    """Return the advice for the variables that are left unexpanded in `words`; empty if none is."""
    names = unset_variables_in(words)
    if any(name in os.environ for name in names):
        return "HAProxy expands variables only between double quotes: add them, and import again"
    return unset_variables_advice("HAProxy", *names) if names else ""


def seconds_of(text: str, default_unit: str = "ms") -> float | None:
    """Convert a time such as `5s` to seconds; return None if `text` is not a time.

    A bare number, such as `5000`, is taken to be in `default_unit`.
    """
    match = _TIME.fullmatch(text)
    return None if match is None else int(match[1]) * _SECONDS_PER_UNIT[match[2] or default_unit]


def word_after(words: Sequence[str], name: str) -> str:
    """Return the word after `name`; empty if there is none."""
    return "".join(words[words.index(name) + 1 :][:1]) if name in words else ""


def last_line(lines: Sequence[Line], *words: str) -> Line | None:
    """Return the last line that begins with `words`, which is the one in force."""
    return next((line for line in reversed(lines) if line.words[: len(words)] == words), None)


def use_last_line(
    used: UsedWords, lines: Sequence[Line], keywords: str, arguments: str = ""
) -> Line | None:
    """Return the last line that begins with `keywords`, or None, and take words of all such lines.

    These are the keywords, and the `arguments` if they have that shape. The earlier lines are
    overridden, so they need no note that they were left out.
    """
    words = tuple(keywords.split())
    found = [line for line in lines if line.words[: len(words)] == words]
    for line in found:
        used.take(line, f"^{keywords}(?: (?:{arguments}))?")
    return found[-1] if found else None


def timeout_of(lines: Sequence[Line], name: str) -> float | None:
    """Return the seconds of the last `timeout NAME`; None if it is not set.

    Zero unsets a timeout. For `client`, `connect` and `server` that means no limit: infinity.
    """
    line = last_line(lines, "timeout", name)
    seconds = None if line is None else seconds_of("".join(line.words[2:3]))
    if seconds == 0:
        return math.inf if name in ("client", "connect", "server") else None
    return seconds


USUAL_CONFIG_DIRECTORY: Final = "/etc/haproxy/"
"""HAProxy's usual configuration folder. When a copy of that folder is imported, paths below it are
looked up in the copy.
"""

match_map_lookup: Final = re.compile(
    r"%\[(?P<sample>.+),map(?:_(?P<method>str|beg|dom|end|reg|sub|ip))?"
    r"\((?P<file>[^(),]+)(?:, *(?P<default>[^(),]*?) *)?\)\]"
).fullmatch
"""Matches a text that is one map look-up: `%[SAMPLE,map_METHOD(FILE,DEFAULT)]`."""


def read_patterns(name: str, directory: Path) -> list[str]:
    """Return the patterns in the file of an option `-f`, which has one on each line.

    Raises:
        UnreadableError: there is no such file, neither at `name` nor in `directory`.
    """
    # The configuration may be a copy from another machine, so look next to it too.
    candidates = (directory / name.removeprefix(USUAL_CONFIG_DIRECTORY), directory / name)
    existing = (path for path in (*candidates, *copies_of(name, directory)) if os.path.isfile(path))
    text = read_text(next(existing, directory / name))
    lines = (line.strip() for line in text.split("\n"))
    return [line for line in lines if line and not line.startswith("#")]


def read_map(lookup: re.Match[str], directory: Path) -> list[tuple[str, str]]:
    """Return the (pattern, value) pairs of a map file, in the order in which HAProxy tries them.

    `lookup` is a result of `match_map_lookup`, and names the file.

    Raises:
        UnreadableError: there is no such file; see `read_patterns`.
    """
    lines = (line.split(maxsplit=1) for line in read_patterns(lookup["file"], directory))
    # A pattern that is listed twice keeps its first value.
    first_values: dict[str, str] = {}
    entries = [
        (words[0], first_values.setdefault(words[0], words[1])) for words in lines if words[1:]
    ]
    if lookup["method"] == "ip":
        # The smallest network wins, so sort by prefix length, with single addresses first.
        entries.sort(key=lambda pair: (pair[0].partition("/")[2] or "128").zfill(3), reverse=True)
    if lookup["method"] == "beg":  # The longest prefix wins.
        entries.sort(key=lambda pair: -len(pair[0]))
    return entries
