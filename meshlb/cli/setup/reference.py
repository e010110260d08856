"""`meshlb options`: prints the reference of the configuration.

The text comes from `meshlb.config.reference`, so it always matches the installed version.
"""

import re
import sys
from functools import partial
from typing import Final

import click

from meshlb.cli import json_result
from meshlb.cli.exit_codes import CommandUsageError
lazy from meshlb.config import json_schema
lazy from meshlb.config.reference import render, without_links

_CHAPTER_START: Final = re.compile(r"^(?=##+ `)", re.MULTILINE)
"""Matches where a chapter of the Markdown begins: "##" for a TOML table, "###" for an option."""

_TITLE: Final = re.compile(r"##+ `\[*([^\]`]+)")
"""Matches the heading of a chapter, and captures the name of its table or option."""
_POOL: Final = re.compile(r"^pool\.[^.]+")
"""Matches the name of any pool, since all pools have the same options."""

_INDEX: Final = re.compile(r"\[[0-9]+\]")
"""Matches an index, as in the `listener[0].bind` of an error message."""


@click.command()
@click.argument("name", required=False)
@click.option("--schema", is_flag=True, help="Print all options as a JSON Schema, for editors.")
@partial(json_result.json_option, passes_flag=True)
def options(name: str | None, schema: bool, as_json: bool) -> None:
    """Explain the configuration options and their defaults.

    NAME is a table or an option, such as `listener.routes` or `max_connections`. Without it, all
    options are listed.
    """
    if schema:
        if name is not None:
            raise CommandUsageError(f"--schema describes the whole file; leave out {name}")
        text = json_schema.render()
        json_result.print_or_add(text.encode(), text=text)
        return
    text = without_links(render())
    if name is not None:
        # Accept a name as error messages and files spell it, such as `pool.app.backend[0].address`.
        generic_name = _POOL.sub("pool.NAME", _INDEX.sub("", name).strip("[]`"))
        text = "".join(_chapters_of(generic_name, text))
        if not text:
            raise CommandUsageError(
                f"there is no option {name}; `meshlb options` lists all of them"
            )
    if sys.stdout.isatty() and not as_json:
        click.echo_via_pager(text)
    else:
        json_result.print_or_add(text, text=text)


def _chapters_of(name: str, text: str) -> list[str]:
    """Return the chapters of the table `name` and its options, or of each option `name`."""
    table, _, option = name.rpartition(".")
    found = list[str]()
    current_table = ""
    is_in_wanted_table = False
    for chapter in _CHAPTER_START.split(text)[1:]:
        title = _TITLE.match(chapter)
        assert title is not None
        if chapter.startswith("## "):  # A table; the chapters of its options follow.
            current_table = title[1]
            is_in_wanted_table = current_table == name
            if is_in_wanted_table:
                found.append(chapter)
        elif is_in_wanted_table or (title[1] == option and _table_matches(current_table, table)):
            # An option that is shown without its table's chapter says which table it is in.
            if is_in_wanted_table or not current_table:
                found.append(chapter)
            else:
                found.append(f"In `{current_table}`:\n\n{chapter}")
    return found


def _table_matches(table: str, name: str) -> bool:
    """Return whether `name` is empty, or names `table` wholly or by its last parts."""
    return not name or f".{table}".endswith(f".{name}")
