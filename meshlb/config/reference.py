"""Lists the tables and options with their texts, and formats them for `meshlb options`.

All text about an option comes from the schema or from its kind.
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

HEAD = """\
# Configuration

A node reads one TOML file: `meshlb run CONFIG`. `meshlb check CONFIG` reports all errors in a file
at once, each with its line and the allowed values. It opens no port, so you can run it while the
node is running. A key that is not listed here is an error.
[Editors](reloading.md#editors) can complete and explain the options.

Durations need a unit: `ms`, `s`, `m`, `h` or `d`. So do sizes: `B`, `KiB`, `MiB` or `GiB`.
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
    """A table at one place in the file; `title` is its TOML header, or empty for the whole file."""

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
    """Yield a table, and then all tables within it."""
    chapter = Chapter(title, table, field, [])
    inner = {}
    for name, each in table.model_fields.items():
        key = paths.toml_key(name, each)
        if isinstance(paths.option(each), ValueKind):
            chapter.options.append((key, each, prose(docstrings_of(table)[name])))
        else:
            inner[f"{chapter.path}.{key}".removeprefix(".")] = each
    yield chapter
    for path, each in inner.items():
        header = {"list": "[[{}]]", "map": "[{}.NAME]", "": "[{}]"}[paths.is_many(each)]
        yield from tables(paths.option(each), header.format(path), each)


def render() -> str:
    """Return the text for a terminal, in which each option can be read alone."""
    parts = [HEAD]
    for chapter in tables():
        if chapter.field is not None:
            parts.append(f"\n## `{chapter.title}`\n\n{prose(chapter.table.__doc__)}\n")
            if declared := "".join(_declared(chapter.field)):
                parts.append(f"\n{declared}")
        for option in chapter.options:
            parts += _option(*option)
    return "".join(parts)


@cache
def docstrings_of(cls: type) -> Mapping[str, str]:
    """Return the docstring below each field in the source; Python itself does not keep it."""
    (definition,) = ast.parse(inspect.getsource(cls)).body
    assert isinstance(definition, ast.ClassDef)
    found: dict[str, str] = {}
    for written in reversed(definition.bases):  # A `TypedDict` does not keep its bases either.
        base = getattr(sys.modules[cls.__module__], ast.unparse(written))
        if base.__module__.startswith("meshlb."):
            found |= docstrings_of(base)
    for field, text in pairwise(definition.body):
        match field, text:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(docstring))):
                found[name] = docstring
    return found


def _option(key: str, field: FieldInfo, text: str) -> Iterator[str]:
    kind = paths.option(field)
    allowed = kind.allowed
    if paths.is_many(field) == "list":
        allowed = f"a list, each {allowed}"
    yield f"\n### `{key}`\n\n{text}\n\n"
    yield f"- Allowed: {allowed}.\n"
    yield f"- Default: {default_of(field, kind)}.\n"
    yield from _declared(field)


def _declared(field: FieldInfo) -> Iterator[str]:
    """Yield the lines that say what an option is, and for which protocols."""
    if (declared := declaration_of(field)) is None:
        return
    if declared.role is not None:
        yield f"- Kind: {declared.role}.\n"
    yield f"- Protocols: {', '.join(f'`{each}`' for each in declared.protocols)}.\n"


def default_of(field: FieldInfo, kind: ValueKind) -> str:
    """Return the default of an option in words."""
    extra = field.json_schema_extra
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


def prose(text: str | None) -> str:
    """Return each paragraph as one line, and code blocks unchanged."""
    blocks = inspect.cleandoc(text or "").split("\n\n")
    return "\n\n".join(
        block if block.startswith("```") else " ".join(block.split()) for block in blocks
    )


def without_links(text: str) -> str:
    """Return `text` with only the words of its links, for readers without the manual."""
    return re.sub(r"\[([^][]+)\]\([^()]*\)", r"\1", text)
