"""Describes the options by the schema. Unlike `meshlb options`, it links instead of repeating."""

import re
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

from pydantic.fields import FieldInfo

from meshlb.config import paths
from meshlb.config.changes import Difference
from meshlb.config.reference import INTRODUCTION, Chapter, default_of, tables, unwrap_paragraphs
from meshlb.config.schema.declarations import declaration_of
from tests.manual.markdown import escaped, link, listed, table

_, *_PARTS = re.split(
    r"^## (.+)\n", Path(__file__).with_name("examples.txt").read_text("utf-8"), flags=re.MULTILINE
)
EXAMPLES = dict(zip(_PARTS[::2], map(str.strip, _PARTS[1::2]), strict=True))

TYPES = {
    "address": "an IP address and a port from 1 to",
    "bind address": "an IP address and a port from 0 to",
    "boolean": "true or false",
    "destination": "a host and a port, such as",
    "error pages": "a table of statuses and files",
    "headers": "a table of header names and values, such as",
    "log": 'a path, absolute or relative to this file; "stdout"',
    "name": "1 to 63 characters",
    "network": "a network or an address",
    "path": "a path, absolute or relative to this file",
    "server name": 'a DNS name, such as "app.example.com", or',
    "weights": "a table of 2 to",
}
"""Names for frequent kinds of value. Each stands for the shortest description that begins so."""

SHORTER = {
    r"^a (duration|size) (from \S+ to \S+) \(units.*": r"\1 \2",
    r"^a whole number (from \d+ to \d+)$": r"integer \1",
    r"^a regular expression in the syntax of RE2.*": "[expression](#listenerroutespath_regex)",
    r"^one of ": "",
}

REPEATED_WORDS_MAX = 20
"""A longer text is replaced by a link when another option has it again."""


def chapters() -> str:
    found = list(tables())
    allowed = {paths.option(field).allowed for each in found for _, field, _ in each.options}
    types = {
        min((text for text in allowed if text.startswith(start)), key=len): name
        for name, start in TYPES.items()
    }
    families = groupby(found[1:], lambda each: each.path.partition(".")[0])
    parts = [
        INTRODUCTION.partition("\n")[2],
        "## Tables",
        "\n".join(f"- {', '.join(link(f'`{it.title}`') for it in each)}" for _, each in families),
        "## Types",
        table(("type", "values"), ((name, escaped(text)) for text, name in types.items())),
        "An option that names no default is unset or empty by default. *For* lists the"
        " [protocols](#listenerprotocol) to which it applies, and says whether it is a condition,"
        " a filter or an action of a [route](routes.md).",
        "## Before all tables",
    ]
    first_headings: dict[object, str] = {}
    parts += [part for each in found for part in chapter(each, types, first_headings)]
    return "\n\n".join(part.strip() for part in parts if part)


def chapter(it: Chapter, types: dict[str, str], first_headings: dict[object, str]) -> Iterator[str]:
    """Yield the paragraphs about a table; `first_headings` says where things were described."""
    if it.field is not None:
        assert it.title in EXAMPLES, f"tests/manual/examples.txt lacks {it.title}"
        heading = f"`{it.title}`"
        first = first_headings.setdefault(it.table, heading)
        yield f"## {heading}"
        yield (
            unwrap_paragraphs(it.table.__doc__)
            if first == heading
            else f"It has the options of {link(first)}."
        )
        yield declared(it.field)
        yield f"```toml\n{EXAMPLES[it.title]}\n```"
        if first != heading:
            return
    for key, field, text in it.options:
        heading = f"`{it.path}.{key}`" if it.path else f"`{key}`"
        first = first_headings.setdefault(text, heading)
        is_repeated = first != heading and len(text.split()) > REPEATED_WORDS_MAX
        yield f"### {heading}"
        yield f"See {link(first)}." if is_repeated else text
        yield " ".join(filter(None, (values(field, types), default(field), declared(field))))


def needing_upgrade() -> str:
    """Return a table of the options that a reload cannot change, but an upgrade can."""
    rows = []
    for each in tables():
        keys = [key for key, _, _ in each.options if needs_upgrade(f"{each.path}.{key}")]
        if keys:
            rows.append((f"`{each.title}`", listed(keys)))
    return table(("table", "options that need a new process"), rows)


def needs_upgrade(option: str) -> bool:
    place = tuple(option.removeprefix(".").split("."))
    change = Difference(place, "changed")
    return change.needs_restart and not change.restart_steps


def values(field: FieldInfo, types: dict[str, str]) -> str:
    allowed = paths.option(field).allowed
    text = f"[{types[allowed]}](#types)" if allowed in types else escaped(allowed)
    for pattern, replacement in SHORTER.items():
        text = re.sub(pattern, replacement, text)
    return f"*{'List, each' if paths.is_many(field) == 'list' else 'Value'}:* {text}."


def default(field: FieldInfo) -> str:
    if field.is_required():
        return "**Required.**"
    text = default_of(field, paths.option(field))
    return "" if text in ("none", "an empty list") else f"*Default:* {text}."


def declared(field: FieldInfo) -> str:
    if (declaration := declaration_of(field)) is None:
        return ""
    label = f"{declaration.role} for".capitalize() if declaration.role else "For"
    return f"*{label}:* {listed(declaration.protocols)}."
