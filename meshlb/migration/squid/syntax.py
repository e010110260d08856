"""Splits a `squid.conf` into directives, follows `include`, and finds the files that it names."""

import glob
import os
import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.source import SourceLine, UnreadableError, copies_of, read_text
from meshlb.migration.draft import Draft, LostRule
from meshlb.migration.words import UsedWords
from meshlb.records import dataclass

INCLUDES_MAX: Final = 200
"""The most files that may be included; more are taken to mean that the includes form a loop."""


@dataclass(frozen=True, slots=True)
class SquidLine:
    """A directive with its arguments, which are the `words`.

    `is_conditional` says that it stands between `if` and `endif`, which the import does not
    evaluate.
    """

    place: SourceLine
    name: str
    words: tuple[str, ...]
    is_conditional: bool = False

    @property
    def text(self) -> str:
        """The directive as it is written."""
        return " ".join((self.name, *self.words))


class SquidFile:
    """The directives of a `squid.conf`, with those of the files that it includes.

    Attributes:
        used: the words that a module has taken with `lines_named`; the others will get a note.
    """

    def __init__(self, text: str, start: SourceLine, draft: Draft) -> None:
        self._draft = draft
        self.notes = draft.notes
        self.used = UsedWords()
        self._folder = Path(start.file).absolute().parent
        self._included_count = 0
        self._if_depth = 0
        self.lines = list(self._parse(text, start.file))

    def lines_named(self, *names: str, shape: str = ".*") -> list[SquidLine]:
        """Return the directives with one of these names, in order, and take their words.

        `shape` has the words that the caller converts, unless it accounts for each word itself.
        """
        found = [line for line in self.lines if line.name in names]
        for line in found:
            self.used.take(line, f"^(?:{shape})")
        return found

    def fail_closed(self, source_line: SourceLine, option: str, advice: str) -> None:
        """Record `option` as a lost access rule, so that all listeners will refuse everybody."""
        self._draft.lost.append(
            LostRule(source_line, option, advice, lambda: self._draft.listeners)
        )

    def report_left_over(self, line: SquidLine) -> None:
        """Close all listeners if `line` has words that nothing has converted."""
        self.used.report_left_over(
            line, self._draft, lambda: self._draft.listeners, subject=line.name
        )

    def resolve_path(self, name: str) -> Path:
        """Return the path of a file that the configuration names.

        If `squid.conf` was copied out of `/etc`, its absolute paths still point there. A copy of
        the file next to `squid.conf` is then preferred.
        """
        path = self._folder / name
        is_copy = Path("/etc") not in self._folder.parents and not path.is_relative_to(self._folder)
        copies = copies_of(name, self._folder) if is_copy else ()
        return next(filter(os.path.exists, copies), path)

    def read_values(self, name: str) -> list[str]:
        """Return the values in a file, one for each line; raise `UnreadableError` if that fails."""
        lines = read_text(self.resolve_path(name)).split("\n")
        return [" ".join(words) for line in lines if (words := _words(line))]

    def _parse(self, text: str, file: str) -> Iterator[SquidLine]:
        for number, (name, *words) in _logical_lines(text):
            line = SquidLine(SourceLine(file, number), name, tuple(words), self._if_depth > 0)
            if name == "if":
                self._if_depth += 1
                self.notes.add_for_line(
                    line, "is not evaluated: access rules within it can only deny"
                )
            elif name == "endif":
                self._if_depth = max(0, self._if_depth - 1)
            elif name == "include":
                for pattern in words:
                    yield from self._include(line, Path(pattern.strip('"')))
            elif name != "else":
                yield line

    def _include(self, line: SquidLine, pattern: Path) -> Iterator[SquidLine]:
        """Yield the directives of the files that match `pattern`, one argument of an `include`."""
        try:
            if re.search(r"[*?[]", str(pattern)):
                names = sorted(
                    glob.glob(str(self.resolve_path(str(pattern.parent)) / pattern.name))
                )
            else:
                names = [str(self.resolve_path(str(pattern)))]
            texts = [read_text(Path(name)) for name in names]
        except (UnreadableError, ValueError) as error:
            advice = "it may have access rules, so put it there or next to this file"
            self.fail_closed(line.place, line.text, f"{error}; {advice}, and import again")
            return

        if not names:
            advice = "matches no file here: if it did for Squid, import it there"
            # A folder that is missing or unreadable here may have had access rules for Squid.
            if os.access(self.resolve_path(str(pattern.parent)), os.R_OK):
                self.notes.add_for_line(line, advice)
            else:
                self.fail_closed(line.place, line.text, advice)
        self._included_count += len(names)
        if self._included_count > INCLUDES_MAX:
            raise UnreadableError(
                f"{line.place}: expected at most {INCLUDES_MAX} included files; is there a loop?"
            )
        for name, text in zip(names, texts, strict=True):
            yield from self._parse(text, name)


def _words(line: str) -> list[str]:
    """Return the words of a line, up to its comment."""
    return list(takewhile(lambda word: not word.startswith("#"), line.split()))


def _logical_lines(text: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the words of each directive; a final backslash continues a line."""
    pending = ""
    first_number = 0
    for number, line in enumerate(map(str.strip, text.split("\n")), start=1):
        if not line or line.startswith("#"):
            continue
        if not pending:
            first_number = number
        pending += line.removesuffix("\\")
        if not line.endswith("\\"):
            yield first_number, _words(pending)
            pending = ""
    if pending:
        yield first_number, _words(pending)
