"""Parses the text of nginx's files into a tree of directives, as `ngx_conf_file.c` does.

Quotes and escapes are resolved here, and `templates` finds the variables in a word. An `include` is
a directive like any other, so no file is opened. Only Lua blocks get special treatment.
"""

import re
from collections.abc import Iterator
from dataclasses import field
from typing import Final

from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.records import dataclass

DEPTH_MAX: Final = 50
"""The deepest nesting of blocks and includes, or the import fails; real files have about five."""

_NEEDLESS_BRACES: Final = re.compile(r"\$\{(\w+)\}(?![\w.-])")
"""Matches `${name}` where `$name` would mean the same."""
_TOKEN: Final = re.compile(
    r"""(?P<space>[ \t\r\n]+|\#[^\n]*)
    |(?P<mark>[;{}])
    |"(?P<double>(?:[^"\\]|\\.)*)"
    |'(?P<single>(?:[^'\\]|\\.)*)'
    |(?P<word>(?!["'])(?:\$\{|\\.|[^ \t\r\n;{\\])+|\\)""",
    re.VERBOSE | re.DOTALL,
)
_EXTRA_BRACE: Final = "found a `}` without its `{`"
_ESCAPE: Final = re.compile(r"\\([\"'\\tnr])")
_ESCAPED_CHARACTERS: Final = {"t": "\t", "n": "\n", "r": "\r"}
_LUA_BRACE: Final = re.compile(r"""--[^\n]*|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[{}]""")
"""Matches a brace in Lua code, or a comment or a string, in which braces do not count."""


@dataclass(frozen=True, slots=True)
class Directive:
    """One directive of nginx, such as `listen 80;` or `location /a { ... }`.

    Attributes:
        place: the file and the line where the directive begins.
        words: its arguments, without quotes.
        block: the directives in its braces; None if it has no braces, or has Lua code in them.
        comment: for a directive with a block, the comment right above it.
    """

    place: SourceLine
    name: str
    words: tuple[str, ...]
    block: tuple[Directive, ...] | None = None
    comment: str = field(default="", compare=False)
    _indexes_by_name: dict[str, list[int]] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )
    """The indexes in `block` for each directive name, collected at the first look-up."""

    @property
    def text(self) -> str:
        """The directive without quotes and without its block."""
        return " ".join((self.name, *self.words))

    @property
    def value(self) -> str:
        """The first argument; empty if there is none."""
        return "".join(self.words[:1])

    @property
    def child_names(self) -> set[str]:
        """The names of the directives in the block."""
        return set(self._indexes_by_name) or {child.name for child in self.block or ()}

    def find_all(self, *names: str) -> Iterator[Directive]:
        """Return the directives of these names in the block, in order."""
        block = self.block or ()
        if block and not self._indexes_by_name:
            for index, child in enumerate(block):
                self._indexes_by_name.setdefault(child.name, []).append(index)
        indexes = [index for name in set(names) for index in self._indexes_by_name.get(name, ())]
        return (block[index] for index in sorted(indexes))

    def find_last(self, name: str) -> Directive | None:
        """Return the last directive of this name in the block."""
        return next(reversed(list(self.find_all(name))), None)


def parse(text: str, start: SourceLine, depth: int = 0) -> tuple[Directive, ...]:
    """Return the directives of a text, whose first line is `start`.

    `depth` is the number of blocks and includes around the text.

    Raises:
        UnreadableError: quotes, braces or semicolons do not match, or blocks are nested too deeply.
    """
    # The directives so far: those at the top level, then those of each open block.
    stack: list[list[Directive]] = [[]]
    # For each open block: where it begins, and the words in front of its `{`.
    open_blocks: list[tuple[SourceLine, tuple[str, ...]]] = []
    words: list[str] = []  # The name and the arguments of the current directive.
    comments = dict(_comments_by_line(text, start.line))
    offset = 0
    line = start.line
    origin = start  # Where the current directive begins.
    while offset < len(text):
        match = _TOKEN.match(text, offset)
        if match is None:
            raise UnreadableError(f"{start.file}:{line}: a quote is never closed")
        mark = match["mark"]  # One of `;`, `{` and `}`, if the token is such punctuation.
        if match["space"] is None and mark is None:
            origin = origin if words else SourceLine(start.file, line)
            words.append(_unquote(match))
        elif mark == ";" and words:
            stack[-1].append(Directive(origin, words[0], tuple(words[1:])))
            words = []
        elif mark == "{":
            if len(open_blocks) + depth >= DEPTH_MAX:
                raise UnreadableError(f"{start.file}:{line}: blocks are nested too deeply")
            if words and words[0].endswith("_by_lua_block"):
                # Lua has another syntax, so skip the code, and keep only the directive.
                end = _end_of_lua(text, match.end())
                line += text.count("\n", offset, end)
                stack[-1].append(Directive(origin, words[0], tuple(words[1:])))
                offset = end
                words = []
                continue
            opened_at = origin if words else SourceLine(start.file, line)
            open_blocks.append((opened_at, tuple(words)))
            stack.append([])
            words = []
        elif mark == "}":
            if words or not open_blocks:
                fault = f"a `;` is missing after `{words[-1]}`" if words else _EXTRA_BRACE
                raise UnreadableError(f"{start.file}:{line}: {fault}")
            block = tuple(stack.pop())
            opened_at, head = open_blocks.pop()
            if head:
                arguments = _arguments(*head)
                comment = comments.get(opened_at.line, "")
                stack[-1].append(Directive(opened_at, head[0], arguments, block, comment))
        line += text.count("\n", offset, match.end())
        offset = match.end()
    if open_blocks:
        opened_at, head = open_blocks[-1]
        raise UnreadableError(f"{opened_at}: the block of `{' '.join(head)}` is never closed")
    if words:
        raise UnreadableError(f"{origin}: a `;` is missing after `{words[-1]}`")
    return tuple(stack[0])


def _comments_by_line(text: str, first_line_number: int) -> Iterator[tuple[int, str]]:
    """Yield (line number, the comment above that line) for each line that has a comment.

    Commented-out directives and separators such as `#-----` are not counted as comments.
    """
    comment_lines: list[str] = []
    for number, line in enumerate(text.split("\n"), first_line_number):
        content = line.strip(" \t#=*-")
        if not line.lstrip().startswith("#"):
            if comment_lines and content:
                yield number, " ".join(comment_lines)
            comment_lines = []
        elif re.search(r"\w", content) and not content.endswith((";", "{", "}")):
            comment_lines.append(content)


def _arguments(name: str, *words: str) -> tuple[str, ...]:
    """Return the arguments of a block; `location =/a` means `location = /a`."""
    if name == "location" and len(words) == 1 and (modifier := re.match(r"=|\^~|~\*?", words[0])):
        return modifier[0], words[0][modifier.end() :]
    return words


def _unquote(match: re.Match[str]) -> str:
    """Return the text of a token, without its quotes, and with its escapes resolved."""
    word = match["double"] or match["single"] or match["word"] or ""
    word = _NEEDLESS_BRACES.sub(r"$\1", word)
    return _ESCAPE.sub(lambda escape: _ESCAPED_CHARACTERS.get(escape[1], escape[1]), word)


def _end_of_lua(text: str, offset: int) -> int:
    """Return the offset after the brace that closes a block of Lua, which begins at `offset`."""
    depth = 1
    for match in _LUA_BRACE.finditer(text, offset):
        depth += {"{": 1, "}": -1}.get(match[0], 0)
        if depth == 0:
            return match.end()
    return len(text)
