"""Reads nginx's files with those that they include, and looks directives up as nginx inherits them.

`Files.read` returns a tree of `Directive`s, with includes expanded. `Scope` looks directives up by
nginx's rules of inheritance. It records which ones the import has used, so that all others can be
reported to the user as not converted.
"""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import field, replace
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.nginx.parser import DEPTH_MAX, Directive, parse
from meshlb.foreign_syntax.source import (
    FILE_BYTES_MAX,
    SourceLine,
    UnreadableError,
    copies_of,
    read_text,
)
from meshlb.migration.nginx.shapes import shape_of
from meshlb.migration.notes import ROUTE_LOST, Notes
from meshlb.migration.words import UsedWords
from meshlb.records import dataclass

FILES_MAX: Final = 5_000
"""The most included files, each counted as often as it is included. Some machines have thousands of
sites; an import with more files fails."""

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


@dataclass(frozen=True, slots=True)
class Scope:
    """A block and those around it, for looking up directives as nginx inherits them.

    The methods `use_all`, `use_own`, `use_last` and `use_value` take the words that `shapes` lists
    from the directives that they return. The caller then has to convert these words, or to tell the
    user in a note that it cannot. Code that only needs to know about a directive calls `peek`. In
    the end, `directives.report_unused` deals with all that is left of the directives `in_force`.

    Attributes:
        blocks: the innermost block first, and the outermost one, such as `http`, last.
        usage: the record of taken words, which nested scopes share.
        handling_block: the block that handles the requests, usually a `location`; None for the
            settings of a whole server. Use is recorded for each such block separately, because one
            location may convert an inherited directive that another one cannot.
    """

    blocks: tuple[Directive, ...]
    usage: UsedWords = field(default_factory=UsedWords, compare=False)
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
        return self.use(*self.peek(*names))

    def use(self, *directives: Directive) -> Sequence[Directive]:
        """Mark these directives as used for the handling block, and return them."""
        for directive in directives:
            self.usage.take(directive, shape_of(directive.name), at=self.handling_block)
        return directives

    def use_own(self, *names: str) -> Sequence[Directive]:
        """Return the innermost block's own directives of these names, and mark them as used.

        The mark is valid for all locations, so this suits directives that are not inherited.
        """
        return Scope((), self.usage).use(*self.blocks[0].find_all(*names))

    def use_last(self, name: str) -> Directive | None:
        """Return the last directive of this name that is in force, and mark it as used."""
        return next(iter(self.use(*self.peek(name)[-1:])), None)

    def use_value(self, name: str) -> str:
        """Return the first argument of the directive in force; empty if there is none."""
        value = directive.value if (directive := self.use_last(name)) else ""
        return value.lower() if value.lower() in _CASE_INSENSITIVE_VALUES else value

    def in_force(self) -> Iterator[Directive]:
        """Yield the directives of these blocks that no inner one overrides."""
        overridden: set[str] = set()
        for block in self.blocks:
            # A directive in an inner block overrides those of the same name further out.
            names = (
                block.child_names - overridden - {"geo", "location", "map", "server", "upstream"}
            )
            yield from block.find_all(*names)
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
        return self._with_includes(parse(text, start, depth), depth, in_server=in_server)

    def _with_includes(
        self, block: Sequence[Directive], depth: int, *, in_server: bool
    ) -> tuple[Directive, ...]:
        """Return `block` with the directives of each included file in place of its `include`."""
        expanded = list[Directive]()
        for directive in block:
            if directive.block is not None:
                is_inside = in_server or directive.name in ("location", "server")
                inner = self._with_includes(directive.block, depth + 1, in_server=is_inside)
                expanded.append(replace(directive, block=inner))
            elif directive.name == "include" and len(directive.words) == 1:
                expanded += self._include(
                    directive.place, directive.value, depth, in_server=in_server
                )
            else:
                expanded.append(directive)
        return tuple(expanded)

    def _count_towards_limit(self, text: str, start: SourceLine) -> None:
        """Add `text` to the size of all files; raise `UnreadableError` if that is too large."""
        self._character_count += len(text)
        if self._character_count > FILE_BYTES_MAX:
            raise UnreadableError(
                f"{start.file}: all files together are larger than {FILE_BYTES_MAX >> 20} MiB; "
                "import them in parts"
            )

    def _include(
        self, source_line: SourceLine, pattern: str, depth: int, *, in_server: bool
    ) -> Iterator[Directive]:
        """Yield the directives of the files that an `include` names; see `read` for the rest."""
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
