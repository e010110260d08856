"""Parses the syntax of nginx: directives, blocks, and the files that they include.

`ngx_conf_file.c` in nginx defines it. Only `include` and Lua blocks get special treatment.

`Files.read` returns a tree of `Directive`s, with includes expanded. `Scope` looks directives up by
nginx's rules of inheritance, and marks them as *used*, so that the rest can be reported.
"""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import field
from pathlib import Path
from typing import Final

from meshlb.foreign_config.notes import ROUTE_LOST, Notes, Usage
from meshlb.foreign_config.source import (
    FILE_BYTES_MAX,
    SourceLine,
    UnreadableError,
    copies_of,
    read_text,
)
from meshlb.records import dataclass

FILES_MAX: Final = 5_000
"""The most included files, each counted as often as it is included. Some machines have thousands of
sites; an import with more files fails."""

DEPTH_MAX: Final = 50
"""The deepest nesting of blocks and includes, or the import fails; real files have about five."""

INSTALLED: Final = "/etc/nginx/"
"""The usual folder. When a copy is imported, paths below it are looked up next to that copy."""

_SITE_FOLDERS: Final = ("conf.d", "http.d", "servers", "stream.d", "vhost", "vhosts", "vhosts.d")
"""The folders in which distributions and control panels keep `server` blocks."""

_NOTHING_TO_IMPORT: Final = (
    "mime.types",
    "fastcgi.conf",
    "fastcgi_params",
    "scgi_params",
    "uwsgi_params",
)
"""Files that have nothing to import."""

MODULES: Final = "modules-enabled"
"""The folder where packages put files that only load modules."""

NO_SUCH_FILE: Final = "found no such file; put it there, and import again"

_is_well_known = re.compile(
    r"(?:^|/)(?:(?:options-ssl-nginx|fastcgi-php|self-signed|snakeoil|ssl-params)\.conf"
    r"|proxy_params|koi-utf|koi-win|win-utf)$"
).search
"""Finds the names of files that have no access rules for the block that includes them."""

_is_site = re.compile(r"(?:^|/)sites-(?:available|enabled)/[^/]+$").search
_names_rules = re.compile(
    r"acl(?!e)|access|allow|auth(?!ors?\b)|deny|(?:black|block|white)list"
).search
_ONE_LIST: Final = {"allow", "deny"}
"""These are inherited together: a block that has either one inherits neither."""
_KEYWORDS: Final = ("any", "off", "on", "optional")
"""Values that nginx accepts in either case."""

_NEEDLESS_BRACES: Final = re.compile(r"\$\{(\w+)\}(?![\w.-])")
_TOKEN: Final = re.compile(
    r"""(?P<space>\s+|\#[^\n]*)
    |(?P<mark>[;{}])
    |"(?P<double>(?:[^"\\]|\\.)*)"
    |'(?P<single>(?:[^'\\]|\\.)*)'
    |(?P<word>(?!["'])(?:\$\{[^}\s]*\}|\\.|[^\s;{}\\])+|\\)""",
    re.VERBOSE | re.DOTALL,
)
_EXTRA_BRACE: Final = "found a `}` without its `{`"
_ESCAPE: Final = re.compile(r"\\([\"' \\tnr])")
_ESCAPED: Final = {"t": "\t", "n": "\n", "r": "\r"}
_LUA_BRACE: Final = re.compile(r"""--[^\n]*|"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[{}]""")


@dataclass(frozen=True, slots=True)
class Directive:
    """A directive with its arguments, the directives in its braces, and a block's comment."""

    place: SourceLine
    name: str
    words: tuple[str, ...]
    block: "tuple[Directive, ...] | None" = None
    comment: str = field(default="", compare=False)
    _places: dict[str, list[int]] = field(default_factory=dict, compare=False, repr=False)
    """An index of `block`, from name to positions, built at the first look-up."""

    @property
    def text(self) -> str:
        """The directive without quotes and without its block."""
        return " ".join((self.name, *self.words))

    @property
    def value(self) -> str:
        """The first argument; empty if there is none."""
        return "".join(self.words[:1])

    @property
    def names(self) -> set[str]:
        """The names of the directives in the block."""
        return set(self._places) or {each.name for each in self.block or ()}

    def all(self, *names: str) -> "Iterator[Directive]":
        """Return the directives of these names in the block, in order."""
        block = self.block or ()
        if block and not self._places:
            for place, each in enumerate(block):
                self._places.setdefault(each.name, []).append(place)
        found = [place for name in set(names) for place in self._places.get(name, ())]
        return (block[place] for place in sorted(found))

    def last(self, name: str) -> "Directive | None":
        """Return the last directive of this name in the block."""
        return next(reversed(list(self.all(name))), None)


@dataclass(frozen=True, slots=True)
class Scope:
    """A block and those around it, the innermost first.

    A translator gets its directives from here, which marks them as used at this place. It has to
    convert them or to add a note; code that only needs to know about them calls `peek`.

    Attributes:
        place: the block that handles the requests; None for the settings of a whole server.
    """

    blocks: tuple[Directive, ...]
    usage: Usage = field(default_factory=Usage, compare=False)
    place: Directive | None = field(default=None, compare=False)

    def within(self, block: Directive) -> "Scope":
        """Return the scope of a block inside this one."""
        place = block if block.name == "location" else self.place
        return Scope((block, *self.blocks), self.usage, place)

    def peek(self, *names: str) -> Sequence[Directive]:
        """Return these directives from the innermost block that has any, without marking them."""
        return next((found for each in self.blocks if (found := tuple(each.all(*names)))), ())

    def group(self, *names: str) -> Sequence[Directive]:
        """Use all directives of these names that are in force."""
        found = self.peek(*names)
        self.usage.mark(*found, at=self.place)
        return found

    def own(self, *names: str) -> Sequence[Directive]:
        """Use the innermost block's directives of these names, which other blocks never inherit."""
        found = tuple(self.blocks[0].all(*names))
        self.usage.mark(*found)
        return found

    def last(self, name: str) -> Directive | None:
        """Use the last directive of a name that is in force."""
        found = self.peek(name)[-1:]
        self.usage.mark(*found, at=self.place)
        return found[0] if found else None

    def value(self, name: str) -> str:
        """Return the first argument of the directive in force.

        A directive with further arguments is not marked as used.
        """
        for found in self.peek(name)[-1:]:
            if not found.words[1:]:
                self.usage.mark(found, at=self.place)
            return found.value.lower() if found.value.lower() in _KEYWORDS else found.value
        return ""

    def unused(self) -> Iterator[Directive]:
        """Yield the directives in force that no translator has used at this place."""
        inner: set[str] = set()
        for block in self.blocks:
            names = block.names - inner - {"geo", "location", "map", "server", "upstream"}
            yield from (each for each in block.all(*names) if not self.usage.has(each, self.place))
            inner |= names | (_ONE_LIST if names & _ONE_LIST else set())


class Files:
    """Reads a configuration and everything that it includes, within limits."""

    def __init__(self, notes: Notes, directory: Path = Path()) -> None:
        """Resolve relative includes from `directory`, the folder of the main file."""
        self._notes = notes
        self._directory = directory
        self._files = 0
        self._characters = 0

    def read(self, text: str, start: SourceLine, depth: int = 0) -> tuple[Directive, ...]:
        """Return the directives of a text, whose first line is `start`.

        Raises:
            UnreadableError: quotes, braces or semicolons do not match, or the files exceed a limit.
        """
        self._characters += len(text)
        if self._characters > FILE_BYTES_MAX:
            raise UnreadableError(
                f"{start.file}: all files together are larger than {FILE_BYTES_MAX >> 20} MiB; "
                "import them in parts"
            )
        found: list[list[Directive]] = [[]]
        opened: list[tuple[SourceLine, tuple[str, ...]]] = []
        words: list[str] = []
        comments = dict(_comments(text, start.line))
        at = 0
        line = start.line
        place = start
        while at < len(text):
            match = _TOKEN.match(text, at)
            if match is None:
                raise UnreadableError(f"{start.file}:{line}: a quote is never closed")
            mark = match["mark"]
            if match["space"] is None and mark is None:
                place = place if words else SourceLine(start.file, line)
                words.append(_word(match))
            elif mark == ";" and words:
                in_server = any(head[:1] in (("location",), ("server",)) for _, head in opened)
                found[-1] += self._directive(place, words, depth + len(opened), in_server=in_server)
                words = []
            elif mark == "{":
                if len(opened) + depth >= DEPTH_MAX:
                    raise UnreadableError(f"{start.file}:{line}: blocks are nested too deeply")
                if words and words[0].endswith("_by_lua_block"):
                    end = _end_of_lua(text, match.end())
                    line += text.count("\n", at, end)
                    found[-1].append(Directive(place, words[0], tuple(words[1:])))
                    at = end
                    words = []
                    continue
                opened.append((place if words else SourceLine(start.file, line), tuple(words)))
                found.append([])
                words = []
            elif mark == "}":
                if words or not opened:
                    fault = f"a `;` is missing after `{words[-1]}`" if words else _EXTRA_BRACE
                    raise UnreadableError(f"{start.file}:{line}: {fault}")
                block = tuple(found.pop())
                where, head = opened.pop()
                if head:
                    comment = comments.get(where.line, "")
                    found[-1].append(Directive(where, head[0], _arguments(*head), block, comment))
            line += text.count("\n", at, match.end())
            at = match.end()
        if opened:
            where, head = opened[-1]
            raise UnreadableError(f"{where}: the block of `{' '.join(head)}` is never closed")
        if words:
            raise UnreadableError(f"{place}: a `;` is missing after `{words[-1]}`")
        return tuple(found[0])

    def _directive(
        self, place: SourceLine, words: list[str], depth: int, *, in_server: bool
    ) -> Iterator[Directive]:
        """Yield a directive without a block, or for an `include`, the directives of its files.

        If a missing file may have had access rules, the `include` itself is yielded, so that the
        code that converts its block can refuse clients.
        """
        if words[0] != "include" or len(words) != 2:
            yield Directive(place, words[0], tuple(words[1:]))
            return
        paths = self._included(words[1])
        named = Path(words[1])
        if not paths and named.name not in _NOTHING_TO_IMPORT and MODULES not in named.parts:
            is_pattern = glob.has_magic(words[1])
            is_missing = not (is_pattern and self._is_empty(words[1]))
            may_refuse = _names_rules(words[1]) if is_pattern else not _is_well_known(words[1])
            has_sites = not in_server and (_is_site(words[1]) or named.parent.name in _SITE_FOLDERS)
            label = ROUTE_LOST if has_sites else ""
            if is_missing and may_refuse and (in_server or not _is_site(words[1])):
                yield Directive(place, "include", (words[1],))
            elif not is_pattern:
                self._notes.add(place, f"include {words[1]}", label + NO_SUCH_FILE)
            elif is_missing:
                instead = (
                    "found no such files; if the folder has sites, copy it here, and import again"
                )
                self._notes.add(place, f"include {words[1]}", label + instead)
        if depth >= DEPTH_MAX:
            raise UnreadableError(f"{place}: files include each other too deeply")
        for path in paths:
            self._files += 1
            if self._files > FILES_MAX:
                raise UnreadableError(f"{place}: more than {FILES_MAX} files are included")
            yield from self.read(read_text(path), SourceLine(str(path), 1), depth + 1)

    def _included(self, pattern: str) -> list[Path]:
        """Return the files of an `include`, sorted by name as nginx reads them."""
        for candidate in self._candidates(pattern):
            try:
                found = [
                    path
                    for path in map(Path, sorted(glob.glob(str(candidate))))
                    if os.path.isfile(path)
                ]
            except (OSError, ValueError):
                continue
            if found:
                return found
        return []

    def _candidates(self, pattern: str) -> list[Path]:
        """Return where the files of an `include` may be, the likeliest place first."""
        # Files in `sites-enabled` refer to others relative to the folder above them.
        candidates = [self._directory / pattern, self._directory.parent / pattern]
        if pattern.startswith(INSTALLED):
            candidates.insert(0, self._directory / pattern.removeprefix(INSTALLED))
        if not glob.has_magic(pattern):  # Otherwise it might match the copy itself.
            for directory in (self._directory, self._directory.parent):
                candidates += copies_of(pattern, directory)
        return candidates

    def _is_empty(self, pattern: str) -> bool:
        """Return whether the folder of an unmatched pattern exists, so that no file is missing."""
        try:
            return os.path.isdir(self._candidates(pattern)[0].parent)
        except (OSError, ValueError):
            return False


def _comments(text: str, first: int) -> Iterator[tuple[int, str]]:
    """Yield (line number, the comment above it), skipping disabled code and separator lines."""
    above: list[str] = []
    for number, line in enumerate(text.split("\n"), first):
        comment = line.strip(" \t#=*-")
        if not line.lstrip().startswith("#"):
            if above and comment:
                yield number, " ".join(above)
            above = []
        elif re.search(r"\w", comment) and not comment.endswith((";", "{", "}")):
            above.append(comment)


def _arguments(name: str, *words: str) -> tuple[str, ...]:
    """Return the arguments of a block; `location =/a` means `location = /a`."""
    if name == "location" and len(words) == 1 and (mark := re.match(r"=|\^~|~\*?", words[0])):
        return mark[0], words[0][mark.end() :]
    return words


def _word(match: re.Match[str]) -> str:
    word = match["double"] or match["single"] or match["word"] or ""
    word = _NEEDLESS_BRACES.sub(r"$\1", word)
    return _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[1]), word)


def _end_of_lua(text: str, at: int) -> int:
    """Return the position after the brace that closes a block of Lua, which begins at `at`."""
    depth = 1
    for match in _LUA_BRACE.finditer(text, at):
        depth += {"{": 1, "}": -1}.get(match[0], 0)
        if depth == 0:
            return match.end()
    return len(text)
