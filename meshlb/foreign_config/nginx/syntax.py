"""Parses the syntax of nginx: directives, blocks, and the files that they include.

`ngx_conf_file.c` in nginx defines the syntax. Only `include` and Lua blocks get special treatment.

`Files.read` returns a tree of `Directive`s, with includes expanded. `Scope` looks directives up by
nginx's rules of inheritance. It records which ones the import has used, so that all others can be
reported to the user as not converted.
"""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import field
from pathlib import Path
from typing import Final

from meshlb.foreign_config.notes import ROUTE_LOST, Notes, UsedLines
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

DEFAULT_CONFIG_FOLDER: Final = "/etc/nginx/"
"""nginx's usual configuration folder. When a copy of a configuration is imported, paths below this
folder are looked up next to that copy.
"""

_SITE_FOLDERS: Final = ("conf.d", "http.d", "servers", "stream.d", "vhost", "vhosts", "vhosts.d")
"""The folders in which distributions and control panels keep `server` blocks."""

_NOTHING_TO_IMPORT: Final = (
    "mime.types",
    "fastcgi.conf",
    "fastcgi_params",
    "scgi_params",
    "uwsgi_params",
)
"""Standard files of nginx that have nothing to import, so it does not matter if they are missing.
"""

MODULES_FOLDER: Final = "modules-enabled"
"""The folder where packages put files that only load modules."""

MISSING_FILE_ADVICE: Final = "found no such file; put it there, and import again"
_MISSING_FOLDER_ADVICE: Final = (
    "found no such files; if the folder has sites, copy it here, and import again"
)

_is_well_known = re.compile(
    r"(?:^|/)(?:(?:options-ssl-nginx|fastcgi-php|self-signed|snakeoil|ssl-params)\.conf"
    r"|proxy_params|koi-utf|koi-win|win-utf)$"
).search
"""Finds the names of well-known files that have no access rules for the including block."""

_is_site_file = re.compile(r"(?:^|/)sites-(?:available|enabled)/[^/]+$").search
_suggests_access_rules = re.compile(
    r"acl(?!e)|access|allow|auth(?!ors?\b)|deny|(?:black|block|white)list"
).search
"""Finds a word in a file name that suggests that the file has access rules."""
_INHERITED_TOGETHER: Final = {"allow", "deny"}
"""The directives that are inherited together: a block that has either one inherits neither."""
_CASE_INSENSITIVE_VALUES: Final = ("any", "off", "on", "optional")
"""Values that nginx accepts in both upper and lower case."""

_NEEDLESS_BRACES: Final = re.compile(r"\$\{(\w+)\}(?![\w.-])")
"""Matches `${name}` where `$name` would mean the same."""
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
    _indexes_by_name: dict[str, list[int]] = field(default_factory=dict, compare=False, repr=False)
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


@dataclass(frozen=True, slots=True)
class Scope:
    """A block and those around it, for looking up directives as nginx inherits them.

    The methods `use_all`, `use_own`, `use_last` and `use_value` mark the directives that they
    return as used. The caller then has to convert them, or to tell the user in a note that it
    cannot. Code that only needs to know about a directive calls `peek`. In the end, `unused` yields
    what nobody has dealt with.

    Attributes:
        blocks: the innermost block first, and the outermost one, such as `http`, last.
        usage: the record of used directives, which nested scopes share.
        handling_block: the block that handles the requests, usually a `location`; None for the
            settings of a whole server. Use is recorded for each such block separately, because one
            location may convert an inherited directive that another one cannot.
    """

    blocks: tuple[Directive, ...]
    usage: UsedLines = field(default_factory=UsedLines, compare=False)
    handling_block: Directive | None = field(default=None, compare=False)

    def within(self, block: Directive) -> Scope:
        """Return the scope of a block inside this one."""
        handling_block = block if block.name == "location" else self.handling_block
        return Scope((block, *self.blocks), self.usage, handling_block)

    def peek(self, *names: str) -> Sequence[Directive]:
        """Return these directives from the innermost block that has any, without marking them."""
        return next(
            (found for block in self.blocks if (found := tuple(block.find_all(*names)))), ()
        )

    def use_all(self, *names: str) -> Sequence[Directive]:
        """Return the directives of these names that are in force, and mark them as used."""
        found = self.peek(*names)
        self.usage.mark(*found, at=self.handling_block)
        return found

    def use_own(self, *names: str) -> Sequence[Directive]:
        """Return the innermost block's own directives of these names, and mark them as used.

        The mark is valid for all locations, so this suits directives that are not inherited.
        """
        found = tuple(self.blocks[0].find_all(*names))
        self.usage.mark(*found)
        return found

    def use_last(self, name: str) -> Directive | None:
        """Return the last directive of this name that is in force, and mark it as used."""
        found = self.peek(name)[-1:]
        self.usage.mark(*found, at=self.handling_block)
        return found[0] if found else None

    def use_value(self, name: str) -> str:
        """Return the first argument of the directive in force; empty if there is none.

        The directive is marked as used, unless it has further arguments, which the caller ignores.
        """
        for directive in self.peek(name)[-1:]:
            if not directive.words[1:]:
                self.usage.mark(directive, at=self.handling_block)
            return (
                directive.value.lower()
                if directive.value.lower() in _CASE_INSENSITIVE_VALUES
                else directive.value
            )
        return ""

    def unused(self) -> Iterator[Directive]:
        """Yield the directives in force that are not marked as used for the handling block."""
        overridden: set[str] = set()
        for block in self.blocks:
            # A directive in an inner block overrides those of the same name further out.
            names = (
                block.child_names - overridden - {"geo", "location", "map", "server", "upstream"}
            )
            yield from (
                directive
                for directive in block.find_all(*names)
                if not self.usage.is_marked(directive, self.handling_block)
            )
            overridden |= names | (_INHERITED_TOGETHER if names & _INHERITED_TOGETHER else set())


class Files:
    """Reads a configuration and everything that it includes, within limits."""

    def __init__(self, notes: Notes, directory: Path = Path()) -> None:
        """Resolve relative includes from `directory`, the folder of the main file."""
        self._notes = notes
        self._directory = directory
        self._file_count = 0
        self._character_count = 0

    def read(
        self, text: str, start: SourceLine, depth: int = 0, *, in_server: bool = False
    ) -> tuple[Directive, ...]:
        """Return the directives of a text, whose first line is `start`.

        `depth` is the number of blocks and includes around the text, and `in_server` says whether
        one of these blocks is a `server` or a `location`.

        Raises:
            UnreadableError: quotes, braces or semicolons do not match, or the files exceed a limit.
        """
        self._count_towards_limit(text, start)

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
                opened_server = any(
                    head[:1] in (("location",), ("server",)) for _, head in open_blocks
                )
                stack[-1] += self._expand_directive(
                    origin, words, depth + len(open_blocks), in_server=in_server or opened_server
                )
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

    def _count_towards_limit(self, text: str, start: SourceLine) -> None:
        """Add `text` to the size of all files; raise `UnreadableError` if that is too large."""
        self._character_count += len(text)
        if self._character_count > FILE_BYTES_MAX:
            raise UnreadableError(
                f"{start.file}: all files together are larger than {FILE_BYTES_MAX >> 20} MiB; "
                "import them in parts"
            )

    def _expand_directive(
        self, source_line: SourceLine, words: list[str], depth: int, *, in_server: bool
    ) -> Iterator[Directive]:
        """Yield a directive without a block, or for an `include`, the directives of its files.

        `in_server` says whether there is a `server` or a `location` around the directive, in any
        file.
        """
        if words[0] != "include" or len(words) != 2:
            yield Directive(source_line, words[0], tuple(words[1:]))
            return

        pattern = words[1]
        paths = self._included_files(pattern)
        is_glob = glob.has_magic(pattern)
        if not paths and not (is_glob and self._folder_exists(pattern)):
            yield from self._report_missing(
                source_line, pattern, is_glob=is_glob, in_server=in_server
            )

        if depth >= DEPTH_MAX:
            raise UnreadableError(f"{source_line}: files include each other too deeply")
        for path in paths:
            self._file_count += 1
            if self._file_count > FILES_MAX:
                raise UnreadableError(f"{source_line}: more than {FILES_MAX} files are included")
            if os.path.exists(path):
                yield from self.read(
                    read_text(path), SourceLine(str(path), 1), depth + 1, in_server=in_server
                )
            else:  # In a copy of a configuration, links with absolute targets are broken.
                yield from self._report_missing(
                    source_line, str(path), is_glob=False, in_server=in_server
                )

    def _report_missing(
        self, source_line: SourceLine, name: str, *, is_glob: bool, in_server: bool
    ) -> Iterator[Directive]:
        """Add a note on a missing file, or on the missing folder of a glob pattern.

        If it may have had access rules, an `include` is yielded instead, so that the code that
        converts its block can refuse clients.
        """
        path = Path(name)
        if path.name in _NOTHING_TO_IMPORT or MODULES_FOLDER in path.parts:
            return
        # Only the name can tell what a missing file had. A single file may have had access rules
        # unless it is well known, and a glob pattern only if its name suggests so.
        may_have_rules = _suggests_access_rules(name) if is_glob else not _is_well_known(name)
        # The rules in a missing site are no reason to refuse the clients of other sites.
        if may_have_rules and (in_server or not _is_site_file(name)):
            yield Directive(source_line, "include", (name,))
            return
        has_sites = not in_server and (_is_site_file(name) or path.parent.name in _SITE_FOLDERS)
        note_prefix = ROUTE_LOST if has_sites else ""
        advice = _MISSING_FOLDER_ADVICE if is_glob else MISSING_FILE_ADVICE
        self._notes.add(source_line, f"include {name}", note_prefix + advice)

    def _included_files(self, pattern: str) -> list[Path]:
        """Return the files of an `include`, sorted by name as nginx reads them.

        The result for a glob pattern also has the broken links that it matches.
        """
        for candidate in self._candidate_paths(pattern):
            if not glob.has_magic(pattern):
                if os.path.isfile(candidate):
                    return [candidate]
                continue
            # The name of the configuration's own folder may look like a pattern too.
            escaped = re.sub(
                rf"\A{re.escape(str(self._directory))}(?=/)",
                lambda folder: glob.escape(folder[0]),
                str(candidate),
            )
            try:
                matches = map(Path, sorted(glob.glob(escaped)))
            except OSError, ValueError:
                continue
            if paths := [
                path for path in matches if os.path.isfile(path) or not os.path.exists(path)
            ]:
                return paths
        return []

    def _candidate_paths(self, pattern: str) -> list[Path]:
        """Return the paths at which the files of an `include` may be, the likeliest first."""
        # Files in `sites-enabled` refer to others relative to the folder above them.
        candidates = [self._directory / pattern, self._directory.parent / pattern]
        if pattern.startswith(DEFAULT_CONFIG_FOLDER):
            candidates.insert(0, self._directory / pattern.removeprefix(DEFAULT_CONFIG_FOLDER))
        # A glob pattern is not tried in other folders, where it might match the imported file.
        if not glob.has_magic(pattern):
            for directory in (self._directory, self._directory.parent):
                candidates += copies_of(pattern, directory)
        return candidates

    def _folder_exists(self, pattern: str) -> bool:
        """Return whether the folder of an unmatched pattern exists, so that no file is missing.

        Raises:
            UnreadableError: this user may not list the folder, so it only looks empty.
        """
        folder = self._candidate_paths(pattern)[0].parent
        if not os.path.isdir(folder):
            return False
        if not os.access(folder, os.R_OK):
            raise UnreadableError(f"{folder}: cannot be listed; import as a user who may read it")
        return True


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
