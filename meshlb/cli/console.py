"""Prints texts and tables for people, and fits tables into a narrow terminal."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import Final

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.segment import Segment
from rich.text import Text

from meshlb.text.terminal import WIDTH_IN_A_PIPE

COLUMN_GAP: Final = 2
"""The number of spaces between two columns."""

_COLUMN_SPEC: Final = re.compile(r"([#~?!]*)(.*)")
"""Splits a column's specification, such as `#?load`, into its marks and its heading."""


def console() -> Console:
    """Return a console for stdout that interprets no markup."""
    stdout_console = Console(highlight=False, markup=False, emoji=False)
    if not stdout_console.is_terminal:
        stdout_console.width = WIDTH_IN_A_PIPE
    return stdout_console


class Column:
    """A column of a `TextTable`.

    Attributes:
        name: its heading.
        is_number: the cells are numbers, aligned to the right.
        wraps: the cells may wrap between words.
        is_optional: the column is among the first to be left out if the table is too wide.
        is_preferred: the column is left out only if dropping the optional ones is not enough.
    """

    __slots__ = ("is_number", "is_optional", "is_preferred", "name", "wraps")

    def __init__(self, spec: str) -> None:
        """Parse a heading that may have marks in front, such as `#?load`.

        The marks are `#` for `is_number`, `~` for `wraps`, `?` for `is_optional` and `!` for
        `is_preferred`.
        """
        match = _COLUMN_SPEC.fullmatch(spec)
        assert match is not None
        self.name = match[2]
        self.is_number, self.wraps, self.is_optional = (mark in match[1] for mark in "#~?")
        self.is_preferred = "!" in match[1]


class TextTable:
    """A table without borders, in which no address, name or number is broken across lines.

    In a narrow terminal, optional columns are dropped from the right, and a line below names them.
    If the table is still too wide, the cells of an unnamed last column are printed below it, and
    then preferred columns are dropped too. As a last resort, each row becomes a paragraph.
    """

    def __init__(self, *columns: str, title: str | None = None, has_header: bool = True) -> None:
        """Create an empty table. `Column` explains the marks (`#~?!`) that begin `columns`."""
        self._columns = [Column(spec) for spec in columns]
        self._title = title
        self._has_header = has_header
        self._rows: list[Sequence[Text]] = []

    def add_row(self, *cells: str | Text) -> None:
        """Add a row, which has a cell for each column."""
        assert len(cells) == len(self._columns)
        self._rows.append([Text(cell) if isinstance(cell, str) else cell for cell in cells])

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Draw the table for the width of `console`."""
        # These lists hold the indexes of columns. `widths` is None while the table is too wide.
        visible = list(range(len(self._columns)))
        is_last_column_below = False
        widths = self._column_widths(visible, options.max_width)

        # First, drop optional columns from the right.
        for index in reversed(range(len(self._columns))):
            if widths is None and self._columns[index].is_optional:
                visible.remove(index)
                widths = self._column_widths(visible, options.max_width)

        # Second, move an unnamed last column below the table.
        if widths is None and self._has_header and not self._columns[-1].name:
            is_last_column_below = True
            widths = self._column_widths(visible[:-1], options.max_width)
        in_table = visible[:-1] if is_last_column_below else visible

        # Third, drop preferred columns.
        if widths is None:
            in_table = self._drop_preferred_columns(in_table, options.max_width)
            widths = self._column_widths(in_table, options.max_width)

        if self._title is not None:
            yield Text(self._title, "italic")
        if widths is None:
            yield from self._rows_as_paragraphs(visible)
        else:
            visible = [*in_table, visible[-1]] if is_last_column_below else in_table
            yield from self._draw(console, in_table, widths)
            if is_last_column_below:
                for row in self._rows:
                    if row[-1].plain:
                        yield Text.assemble(row[0], ": ", row[-1])

        left_out = [
            column.name
            for index, column in enumerate(self._columns)
            if index not in visible and any(row[index].plain for row in self._rows)
        ]
        if left_out:
            yield Text(f"a wider terminal also shows: {', '.join(left_out)}", "dim")

    def _drop_preferred_columns(self, visible: Sequence[int], max_width: int) -> list[int]:
        """Return `visible` without the preferred columns that do not fit, trying from the left."""
        fitting = [index for index in visible if not self._columns[index].is_preferred]
        for index in visible:
            if (
                index not in fitting
                and self._column_widths([*fitting, index], max_width) is not None
            ):
                fitting.append(index)
        return sorted(fitting)

    def _draw(
        self, console: Console, visible: Sequence[int], widths: Sequence[int]
    ) -> Iterator[Segment]:
        """Yield the lines of the table. Rich's own tables take a millisecond each."""
        columns = [self._columns[index] for index in visible]
        rows = [[row[index] for index in visible] for row in self._rows]
        if self._has_header:
            rows.insert(0, [Text(column.name, "bold") for column in columns])
        for row in rows:
            cells = map(partial(_lines_of, console), row, widths)
            for line in zip_longest(*cells, fillvalue=Text()):
                indent = 0
                for text, column, width in zip(line, columns, widths, strict=True):
                    spare_width = width - text.cell_len
                    if text.plain:
                        yield Segment(" " * (indent + spare_width * column.is_number))
                        style = console.get_style(text.style, default="none")
                        yield from Segment.apply_style(text.render(console), style)
                        indent = 0 if column.is_number else spare_width
                    else:
                        indent += width
                    indent += COLUMN_GAP
                yield Segment.line()

    def _column_widths(self, visible: Sequence[int], max_width: int) -> list[int] | None:
        """Return the width of each column in `visible`; None if their sum exceeds `max_width`."""
        widths = []
        unwrapped_widths = []
        for column_index in visible:
            column = self._columns[column_index]
            cells = [row[column_index] for row in self._rows]
            if self._has_header:
                cells.append(Text(column.name))
            unwrapped_width = max((cell.cell_len for cell in cells), default=0)
            word_widths = (cell_len(word) for cell in cells for word in cell.plain.split())
            widths.append(max(word_widths, default=0) if column.wraps else unwrapped_width)
            unwrapped_widths.append(unwrapped_width)

        # Give the spare width to the columns that would have to wrap, from the left.
        spare_width = max_width - sum(widths) - COLUMN_GAP * (len(visible) - 1)
        if spare_width < 0:
            return None
        for index, unwrapped_width in enumerate(unwrapped_widths):
            extra_width = min(spare_width, unwrapped_width - widths[index])
            widths[index] += extra_width
            spare_width -= extra_width
        return widths

    def _rows_as_paragraphs(self, visible: Sequence[int]) -> Iterator[Text]:
        """Yield each row as several lines, with the column names in front."""
        for row in self._rows:
            yield row[visible[0]]
            for index in visible[1:]:
                name = self._columns[index].name
                if row[index].plain:
                    yield Text.assemble((f"  {name} " if name else "  ", "dim"), row[index])


def _lines_of(console: Console, cell: Text, width: int) -> Sequence[Text]:
    """Return `cell` as lines of at most `width`."""
    if cell.cell_len <= width and cell.plain.isprintable():
        return [cell]
    lines = [*cell.wrap(console, max(1, width), overflow="fold")]
    for line in lines:
        line.rstrip()
    return lines


def show(*renderables: RenderableType) -> None:
    """Print texts and tables, one below the other."""
    console().print(Group(*renderables), end="")
