"""Lists the tables and options with their descriptions, and formats them for `meshlb options`.

All text about an option comes from its docstring in the schema, or from its `ValueKind`.
"""

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from meshlb.config import paths
from meshlb.config.schema import Settings, Table
from meshlb.config.schema.declarations import declaration_of
from meshlb.config.values.kinds import ValueKind

INTRODUCTION = """\
# Configuration

A node reads one TOML file: `meshlb run CONFIG`. `meshlb check CONFIG` reports all errors in a file
at once, each with its line and the allowed values. It opens no port, so you can run it while the
node is running. A key that is not listed here is an error.
[Editors](reloading.md#editors) can complete and explain the options.

Durations need a unit: `ms`, `s`, `m`, `h` or `d`. So do sizes: `B`, `KiB`, `MiB` or `GiB`.
Text files must be in UTF-8.
Relative paths start at the directory of the file. A host name may be in any alphabet:
`bücher.example` stands for `xn--bcher-kva.example`, which browsers send.

The smallest useful file:

```toml
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"

[pool.app]
sticky = [{ by = "cookie" }]

[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
```
"""


class Chapter(NamedTuple):
    """The part of the reference about one TOML table.

    Attributes:
        title: the table's TOML header, such as `[pool.NAME]`; empty for the top level of the file.
        table: the table's class in the schema.
        field: the field of the parent table that holds it; None for the top level.
    """

    title: str
    table: type[Table]
    field: FieldInfo | None
    options: list[tuple[str, FieldInfo, str]]
    """The key, the field and the text of each option that is not a table itself."""

    @property
    def path(self) -> str:
        return self.title.strip("[]")


def tables(
    table: type[Table] = Settings, title: str = "", field: FieldInfo | None = None
) -> Iterator[Chapter]:
    """Yield the chapter of a table, and then those of all tables within it."""
    chapter = Chapter(title, table, field, [])
    nested_tables = {}
    for name, child_field in table.model_fields.items():
        key = paths.toml_key(name, child_field)
        if isinstance(paths.option(child_field), ValueKind):
            chapter.options.append(
                (key, child_field, unwrap_paragraphs(docstrings_of(table)[name]))
            )
        else:
            nested_tables[f"{chapter.path}.{key}".removeprefix(".")] = child_field
    yield chapter
    for path, child_field in nested_tables.items():
        header = {"list": "[[{}]]", "map": "[{}.NAME]", "": "[{}]"}[paths.is_many(child_field)]
        yield from tables(paths.option(child_field), header.format(path), child_field)


def render() -> str:
    """Return the text for a terminal, in which each option can be read alone."""
    parts = [INTRODUCTION]
    for chapter in tables():
        if chapter.field is not None:
            parts.append(f"\n## `{chapter.title}`\n\n{unwrap_paragraphs(chapter.table.__doc__)}\n")
            if declared := "".join(_declaration_lines(chapter.field)):
                parts.append(f"\n{declared}")
        for option in chapter.options:
            parts += _option_lines(*option)
    return "".join(parts)


@cache
def docstrings_of(cls: type) -> Mapping[str, str]:
    """Return the docstring below each field of `cls`, from the source, as Python drops them."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    docstrings: dict[str, str] = {}
    # The bases are taken from the source too, because a `TypedDict` does not keep them.
    for base_expression in reversed(definition.bases):
        base = getattr(sys.modules[cls.__module__], ast.unparse(base_expression))
        if base.__module__.startswith("meshlb."):
            docstrings |= docstrings_of(base)
    for field, next_statement in pairwise(definition.body):
        match field, next_statement:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(docstring))):
                docstrings[name] = docstring
    return docstrings


def _option_lines(key: str, field: FieldInfo, text: str) -> Iterator[str]:
    kind = paths.option(field)
    allowed = kind.allowed
    if paths.is_many(field) == "list":
        allowed = f"a list, each {allowed}"
    yield f"\n### `{key}`\n\n{text}\n\n"
    yield f"- Allowed: {allowed}.\n"
    yield f"- Default: {default_of(field, kind)}.\n"
    yield from _declaration_lines(field)


def _declaration_lines(field: FieldInfo) -> Iterator[str]:
    """Yield the lines with an option's role, such as condition or action, and its protocols."""
    if (declared := declaration_of(field)) is None:
        return
    if declared.role is not None:
        yield f"- Kind: {declared.role}.\n"
    yield f"- Protocols: {', '.join(f'`{protocol}`' for protocol in declared.protocols)}.\n"


def default_of(field: FieldInfo, kind: ValueKind) -> str:
    """Return the default of an option in words."""
    extra = field.json_schema_extra
    # A field can have its own wording for its default, under the key "shown".
    if isinstance(extra, dict) and "shown" in extra:
        return str(extra["shown"])
    value: Any = field.default
    if value is PydanticUndefined:
        return "none; required"
    if value is None:
        return "none"
    if value == ():
        return "an empty list" if paths.is_many(field) == "list" else "none"
    return f"`{kind.show(value)}`"


def unwrap_paragraphs(text: str | None) -> str:
    """Join the lines of each paragraph of a docstring; code blocks stay unchanged."""
    blocks = inspect.cleandoc(text or "").split("\n\n")
    return "\n\n".join(
        block if block.startswith("```") else " ".join(block.split()) for block in blocks
    )


def without_links(text: str) -> str:
    """Return `text` with only the words of its links, for readers without the manual."""
    return re.sub(r"\[([^][]+)\]\([^()]*\)", r"\1", text)
