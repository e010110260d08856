r"""Records which words of each line a reader has converted, so that none is dropped in silence.

A reader takes words by their shape, and so says exactly what it has understood:

    >>> used = UsedWords()
    >>> used.take(line, r"^cookie \S+")  # The line is `cookie ID insert nocache domain a.example`.
    ['cookie', 'ID']
    >>> used.value(line, "domain")
    'a.example'
    >>> used.left_over(line)
    ['insert', 'nocache']

In the end it calls `report_left_over` for each line. A reader that forgets a word therefore causes
a note and a closed route, and never a silent difference (see docs/adr/0089).
"""

import functools
import re
from collections.abc import Sequence
from typing import Final, Protocol

from meshlb.migration.draft import AffectedGetter, Draft, LostRule
from meshlb.migration.notes import SourceText

_SPACE_IN_WORD: Final = "\0"
r"""The stand-in for white space within a word, and for an empty word, so that `\S+` is any word."""


class WordedLine(SourceText, Protocol):
    """A line or directive that the syntax layer has split into words."""

    @property
    def words(self) -> Sequence[str]:
        """The words, with quotes, escapes and variables resolved."""


class UsedWords:
    """The converted words of all lines of a configuration.

    Words can be taken everywhere, or only `at` one block that inherits their line. Lines and blocks
    are compared by identity, because one file may be included in several places.
    """

    def __init__(self) -> None:
        self._taken: dict[tuple[int, int], tuple[set[int], object, object]] = {}
        """The indexes of the taken words, by the ids of a line and a block. The line and the block
        are kept too, so that their ids are not reused.
        """

    def take(self, line: WordedLine, shape: str, *, at: object = None) -> list[str]:
        r"""Take each run of words that has a `shape`, and return the last run; empty if none has.

        `shape` is a regular expression for whole words with single spaces between them, such as
        `^maxconn \d+` or `secure|httponly`. Words that are already taken match too.
        """
        text = " ".join(re.sub(r"\s|^$", _SPACE_IN_WORD, word) for word in line.words)
        taken = self._indexes(line, at)
        run = range(0)
        for match in _whole_words(shape).finditer(text):
            first = text.count(" ", 0, match.start())
            run = range(first, first + len(match[0].split()))
            taken.update(run)
        return [line.words[index] for index in run]

    def value(self, line: WordedLine, name: str, shape: str = r"\S+", *, at: object = None) -> str:
        """Take the word `name` and the value after it, and return the last value; empty if none."""
        return "".join(self.take(line, f"{name} (?:{shape})", at=at)[-1:])

    def take_all(self, *lines: WordedLine, at: object = None) -> None:
        """Take whole lines: a parser has accepted all their words, or they have a note already."""
        for line in lines:
            self._indexes(line, at).update(range(len(line.words)))

    def is_read(self, line: WordedLine, at: object = None) -> bool:
        """Return whether any reader has looked for words in `line`, for the block `at` or all."""
        return (id(line), id(at)) in self._taken or (id(line), id(None)) in self._taken

    def left_over(self, line: WordedLine, at: object = None) -> list[str]:
        """Return the words of `line` that were taken neither for the block `at` nor for all."""
        entries = (self._taken.get((id(line), id(block))) for block in (at, None))
        taken = {index for entry in entries if entry for index in entry[0]}
        return [word for index, word in enumerate(line.words) if index not in taken]

    def report_left_over(
        self,
        line: WordedLine,
        draft: Draft,
        get_affected: AffectedGetter | None,
        *,
        at: object = None,
        subject: str = "",
    ) -> None:
        """Add a note on the words of `line` that are left over, if there are any.

        `get_affected` returns the routes or listeners to which the line applies, and they are
        closed. It is None only if no word of such a line can restrict access. The note quotes
        `subject` in place of a line that has a password.
        """
        if words := self.left_over(line, at):
            advice = f"`{' '.join(words)}` is not converted in this line"
            subject = subject or line.text
            if get_affected is None:
                draft.notes.add(line.place, subject, advice)
            else:
                advice += ", and may restrict access"
                draft.lost.append(LostRule(line.place, subject, advice, get_affected))

    def _indexes(self, line: WordedLine, at: object) -> set[int]:
        return self._taken.setdefault((id(line), id(at)), (set(), line, at))[0]


@functools.cache
def _whole_words(shape: str) -> re.Pattern[str]:
    return re.compile(rf"(?<![^ ])(?:{shape})(?![^ ])", re.ASCII)
