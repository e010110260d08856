"""Turns validation errors into messages of the form `OPTION = VALUE: expected …`, and sorts them.

The option's `ValueKind` describes the allowed values. A value that may be a secret is never shown.
"""

from __future__ import annotations

import difflib
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from pydantic_core import ErrorDetails

from meshlb.config import paths
from meshlb.config.redaction import redact
from meshlb.config.schema import LABEL, Settings, Table
from meshlb.config.values.kinds import FAULTY_ENTRY, FAULTY_PART, SECRET, ValueKind

if TYPE_CHECKING:  # Nodes up to 0.3.1 import this module late, and their `paths` lacks the name.
    from meshlb.config.paths import OptionPath

SHOWN_CHARACTERS_MAX = 80
"""How much of a wrong value a fault shows."""


def nearest(word: str, known: list[str]) -> str:
    """Return the known word most similar to `word`; empty if there is no similar one."""
    return next(iter(difflib.get_close_matches(word, known, n=1, cutoff=0.6)), "")


def in_order(lines: list[str]) -> list[str]:
    """Sort faults into the order of the schema's tables, with the faults of one option together."""
    tables = paths.known_keys(Settings)

    def rank(line: str) -> tuple[int, str]:
        table = re.match(r"[a-z]*", line)
        assert table is not None
        known = table[0] in tables
        return (tables.index(table[0]) if known else len(tables), line.partition(":")[0])

    return sorted(lines, key=rank)


def _legible(text: str) -> str:
    """Escape what cannot be seen, and letters of other alphabets that may pass for ASCII."""

    def escaped(match: re.Match[str]) -> str:
        character, around = match[0], text[max(0, match.start() - 1) : match.end() + 1]
        is_latin = unicodedata.name(character, "").startswith("LATIN")
        if character.isalpha() and (is_latin or not re.search("[A-Za-z]", around)):
            return character
        return character.encode("unicode_escape").decode().replace("\\x", "\\u00")  # As in TOML.

    return re.sub(r"[^ -\[\]-~]", escaped, text)


def show_value(value: object) -> str:
    """Format a value as in TOML; tables and lists are only named as such."""
    match value:
        case bool():
            return str(value).lower()
        case str():
            value = redact(value)
            shortened = value if len(value) <= SHOWN_CHARACTERS_MAX else value[:77] + "…"
            return '"' + _legible(shortened) + '"'
        case Mapping():
            return "a table"
        case list():
            return "a list"
        case _:
            return str(value)


def from_error(details: ErrorDetails) -> str:
    """Return the line for one error of pydantic."""
    option_path: OptionPath = details["loc"]
    if details["type"] == "extra_forbidden":
        return _unknown(option_path)
    if option_path[-1] == "[key]":
        return f"{paths.show(option_path[:-1])}: expected a name of {LABEL.allowed}"
    shown = paths.show(option_path)
    if details["type"] == "missing":
        return f"{shown}: required: {_allowed(option_path)}"
    if details["type"] == FAULTY_PART:
        return f"{shown}: {details['msg']}"
    if details["type"] == FAULTY_ENTRY:
        return f"{shown}{details['msg']}"
    given = details["input"]
    kind = paths.at(Settings, option_path)
    if (
        isinstance(kind, ValueKind)
        and not kind.is_public
        and (kind is SECRET or isinstance(given, (str, list)))
    ):
        return f"{shown}: expected {_allowed(option_path)}"
    if option_path[0] == "webhook" and "://" in str(given):  # Even the path of its URLs is secret.
        return f"{shown}: expected {_allowed(option_path)}"
    correction = _correction(option_path, given)
    if isinstance(given, str) and _is_table(option_path) and not correction:
        return f"{shown}: expected {_allowed(option_path)}"  # It may be meant for a private option.
    return f"{shown} = {show_value(given)}: expected {_allowed(option_path)}{correction}"


def combined(found: list[str], errors: Iterable[ErrorDetails]) -> list[str]:
    """Return `found` and the lines for `errors`, without those that only follow from another fault.

    If there is a text in place of a table, the options that the table lacks are not separate
    faults.
    """
    details = list(errors)
    misshapen = tuple(
        paths.show(each["loc"]) + separator
        for each in details
        if each["type"] != "missing" and _is_table(each["loc"])
        for separator in ".["
    )
    return [
        *(line for line in found if not line.startswith(misshapen)),
        *map(from_error, details),
    ]


def _is_table(option_path: OptionPath) -> bool:
    option = paths.at(Settings, option_path)
    return isinstance(option, type) and issubclass(option, Table)


def _correction(option_path: OptionPath, given: Any) -> str:
    # Imported here, as it is needed only for a fault.
    from meshlb.config.faults.corrections import as_table, corrected, with_wildcard

    kind: Any = paths.at(Settings, option_path)
    if _is_table(option_path):
        *_, key = [part for part in option_path if isinstance(part, str)]
        is_list = paths.many_at(Settings, option_path) == "list"
        number = option_path[-1] + 1 if isinstance(option_path[-1], int) else 1
        table = as_table(kind, given, name=f"{key}-{number}")
        if not table or len(option_path) < len(("pool", "app", "backend")):
            return ""  # Top-level tables need more than one value.
        return f"; write {key} = [{table}]" if is_list else f"; write {table}"
    if not isinstance(kind, ValueKind):
        return ""
    if option_path[-1] == "bind" and (wildcard := with_wildcard(kind, given)):
        return f'; for all IPv4 addresses write bind = "{wildcard}"'
    right = corrected(kind, given, is_list=paths.many_at(Settings, option_path) == "list")
    needs_quotes = kind.is_text and not isinstance(given, (str, list, Mapping))
    if right is None:
        return "; put it in quotes" if needs_quotes else ""
    *_, last = option_path
    written = f"[{show_value(right[0])}]" if isinstance(right, list) else show_value(right)
    how = ", in quotes" if needs_quotes else ""
    return f"; write {written if isinstance(last, int) else f'{last} = {written}'}{how}"


def _unknown(option_path: OptionPath) -> str:
    """Return the line for an unknown key, without its value: that might be a misspelt secret."""
    if option_path[-1] == "include":
        return (
            f"{paths.show(option_path)}: move `include` to the top of the main file, "
            "above all tables"
        )
    table = paths.at(Settings, option_path[:-1]) if len(option_path) > 1 else Settings
    known = paths.known_keys(table)
    near = nearest(str(option_path[-1]), known)
    hint = f'did you mean "{near}"?' if near else "expected one of: " + ", ".join(known)
    return f"{paths.show(option_path)}: unknown key; {hint}"


def _allowed(option_path: OptionPath) -> str:
    many = paths.many_at(Settings, option_path)
    option: Any = paths.at(Settings, option_path)
    if many == "list":
        if isinstance(option, ValueKind):
            return f"a list, each {option.allowed}"
        return f"a list of tables, [[{_header(option_path)}]]"
    if many == "map":
        return f"tables with a name, [{_header(option_path)}.NAME]"
    if isinstance(option, ValueKind):
        return option.allowed
    *above, key = option_path
    if isinstance(key, int):
        return f"a table, [[{_header(option_path)}]]"
    if paths.many_at(Settings, tuple(above)) == "map" and key in paths.known_keys(option):
        return f"a table with a name, [{_header(tuple(above))}.NAME], with `{key}` inside it"
    return f"a table, [{_header(option_path)}]"


def _header(option_path: OptionPath) -> str:
    """Return the table header for an option path: without indices, as in TOML."""
    return paths.show(tuple(part for part in option_path if isinstance(part, str)))
