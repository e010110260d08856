"""Prints texts and tables for people, and fits tables into a narrow terminal."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.table import Table as RichTable
from rich.text import Text

from meshlb.text.terminal import WIDTH_IN_A_PIPE

GAP: Final = 2

_MARKS: Final = re.compile(r"([#~?!]*)(.*)")


def console() -> Console:
    """Return a console for stdout that interprets no markup."""
    made = Console(highlight=False, markup=False, emoji=False)
    if not made.is_terminal:
        made.width = WIDTH_IN_A_PIPE
    return made


class Column:
    """A column of a `TextTable`.

    Attributes:
        name: its heading.
        is_number: the cells are numbers, aligned to the right.
        wraps: the cells may wrap between words.
        is_optional: the column is left out if there is no room for it.
        is_preferred: the column is left out only if the rows would otherwise become paragraphs.
    """

    __slots__ = ("is_number", "is_optional", "is_preferred", "name", "wraps")

    def __init__(self, marked: str) -> None:
        """Read the marks before the name: `#` a number, `~` wraps, `?` optional, `!` preferred."""
        match = _MARKS.fullmatch(marked)
        assert match is not None
        self.name = match[2]
        self.is_number, self.wraps, self.is_optional = (mark in match[1] for mark in "#~?")
        self.is_preferred = "!" in match[1]


class TextTable:
    """A table without lines, in which every address, name and number stays in one piece.

    In a narrow terminal, optional columns are dropped from the right, and a line below names them.
    If the table is still too wide, the cells of an unnamed last column go below it, and then
    preferred columns are dropped too. As a last resort, each row becomes a paragraph.
    """

    def __init__(self, *columns: str, title: str | None = None, has_header: bool = True) -> None:
        """Begin without rows; `Column` explains the marks in the names of `columns`."""
        self._columns = [Column(each) for each in columns]
        self._title = title
        self._has_header = has_header
        self._rows: list[Sequence[Text]] = []

    def add_row(self, *cells: str | Text) -> None:
        """Add a row, which has a cell for each column."""
        assert len(cells) == len(self._columns)
        self._rows.append([Text(each) if isinstance(each, str) else each for each in cells])

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Draw the table for the width of `console`."""
        shown = list(range(len(self._columns)))
        below = False
        widths = self._widths(shown, options.max_width)
        for number in reversed(range(len(self._columns))):
            if widths is None and self._columns[number].is_optional:
                shown.remove(number)
                widths = self._widths(shown, options.max_width)
        if widths is None and self._has_header and not self._columns[-1].name:
            below = True
            widths = self._widths(shown[:-1], options.max_width)
        in_table = shown[:-1] if below else shown
        if widths is None:
            in_table = self._fitting(in_table, options.max_width)
            widths = self._widths(in_table, options.max_width)
        if self._title is not None:
            yield Text(self._title, "italic")
        if widths is None:
            yield from self._paragraphs(shown)
        else:
            shown = [*in_table, shown[-1]] if below else in_table
            yield self._drawn(in_table, widths)
            for row in self._rows if below else ():
                if row[-1].plain:
                    yield Text.assemble(row[0], ": ", row[-1])
        left_out = [
            column.name
            for number, column in enumerate(self._columns)
            if number not in shown and any(row[number].plain for row in self._rows)
        ]
        if left_out:
            yield Text(f"a wider terminal also shows: {', '.join(left_out)}", "dim")

    def _fitting(self, shown: Sequence[int], room: int) -> list[int]:
        """Return `shown` with only the preferred columns that fit; the leftmost gets room first."""
        kept = [number for number in shown if not self._columns[number].is_preferred]
        for number in shown:
            if number not in kept and self._widths([*kept, number], room) is not None:
                kept.append(number)
        return sorted(kept)

    def _drawn(self, shown: Sequence[int], widths: Sequence[int]) -> RichTable:
        made = RichTable(
            box=None,
            pad_edge=False,
            padding=(0, GAP, 0, 0),
            header_style="bold",
            show_header=self._has_header,
        )
        for number, width in zip(shown, widths, strict=True):
            column = self._columns[number]
            made.add_column(
                Text(column.name),
                justify="right" if column.is_number else "left",
                overflow="fold",
                width=width,
            )
        for row in self._rows:
            made.add_row(*(row[number] for number in shown))
        return made

    def _widths(self, shown: Sequence[int], room: int) -> list[int] | None:
        """Return the width of each column in `shown`; None if they do not fit."""
        least = []
        most = []
        for number in shown:
            column = self._columns[number]
            cells = [row[number] for row in self._rows]
            if self._has_header:
                cells.append(Text(column.name))
            whole = max((each.cell_len for each in cells), default=0)
            words = (Text(word).cell_len for each in cells for word in each.plain.split())
            least.append(max(words, default=0) if column.wraps else whole)
            most.append(whole)
        spare = room - sum(least) - GAP * (len(shown) - 1)
        if spare < 0:
            return None
        for index, whole in enumerate(most):
            more = min(spare, whole - least[index])
            least[index] += more
            spare -= more
        return least

    def _paragraphs(self, shown: Sequence[int]) -> Iterator[Text]:
        """Yield each row as several lines, with the column names in front."""
        for row in self._rows:
            yield row[shown[0]]
            for number in shown[1:]:
                name = self._columns[number].name
                if row[number].plain:
                    yield Text.assemble((f"  {name} " if name else "  ", "dim"), row[number])


def show(*things: RenderableType) -> None:
    """Print texts and tables, one below the other."""
    where = console()
    for thing in things:
        where.print(thing)
