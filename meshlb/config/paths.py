"""Paths of options: formats them, and looks them up in the schema or in a parsed TOML document.

Such a path is a tuple of keys and indices: `("pool", "app", "backend", 1, "address")`.
"""

import re
from collections.abc import Iterator, Mapping
from enum import StrEnum
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic.fields import FieldInfo

from meshlb.config.schema import Table
from meshlb.config.values.kinds import ValueKind, choice

OptionPath = tuple[str | int, ...]


def show(option_path: OptionPath, *below: str | int) -> str:
    """Format a path, or one `below` it, in the usual notation: `pool.app.backend[1].address`."""
    shown = ""
    for part in (*option_path, *below):
        if isinstance(part, int):
            shown += f"[{part}]"
        else:
            bare = re.fullmatch(r"[A-Za-z0-9_-]+", part, re.ASCII) is not None
            shown += ("." if shown else "") + (part if bare else f'"{part}"')
    return shown


def toml_key(name: str, field: FieldInfo) -> str:
    """Return the TOML key of the field that Python calls `name`."""
    return field.alias or name


def inner(annotation: Any) -> Any:
    """Return the `ValueKind` or `Table` class within an annotation, or else the annotation itself.

    `Annotated`, `| None` and a surrounding collection are removed. Literals become a choice.
    """
    if get_origin(annotation) is Annotated:
        for extra in annotation.__metadata__:
            if isinstance(extra, ValueKind):
                return extra
        return inner(annotation.__origin__)
    if get_origin(annotation) is Literal:
        return choice(get_args(annotation))
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        return choice(tuple(annotation), annotation)
    if get_origin(annotation) is tuple:
        return inner(get_args(annotation)[0])
    if get_origin(annotation) is Mapping:
        return inner(get_args(annotation)[1])
    options = [option for option in get_args(annotation) if option is not NoneType]
    return inner(options[0]) if len(options) == 1 else annotation


def option(field: FieldInfo) -> Any:
    """Return the `ValueKind` or `Table` class of a field; pydantic moves metadata to the field."""
    for extra in field.metadata:
        if isinstance(extra, ValueKind):
            return extra
    return inner(field.annotation)


def is_many(field: FieldInfo) -> str:
    """Return `"list"` for a list, `"map"` for tables with names, else the empty string."""
    origin = get_origin(field.annotation)
    return "list" if origin is tuple else "map" if origin is Mapping else ""


def at(table: type[Table], option_path: OptionPath) -> Any:
    """Return the `ValueKind` or `Table` class at `option_path`; None if the schema has none."""
    return _walk(table, option_path)[0]


def many_at(table: type[Table], option_path: OptionPath) -> str:
    """Return `"list"` or `"map"` if `option_path` is a whole collection, else the empty string."""
    return _walk(table, option_path)[1]


def _walk(table: type[Table], option_path: OptionPath) -> tuple[Any, str]:
    current: Any = table
    many = ""
    for part in option_path:
        if many:
            many = ""
            continue
        if not (isinstance(current, type) and issubclass(current, Table)):
            return None, ""
        fields = {toml_key(name, field): field for name, field in current.model_fields.items()}
        if part not in fields:
            return None, ""
        field = fields[str(part)]
        current = option(field)
        many = is_many(field)
    return current, many


def known_keys(table: type[Table]) -> list[str]:
    """Return the keys that a table may have, in the order of the schema."""
    return [toml_key(name, field) for name, field in table.model_fields.items()]


def find(document: object, pattern: str) -> Iterator[tuple[OptionPath, Any]]:
    """Yield every value in a document that matches `pattern`, such as `pool.*.backend.*.name`.

    `*` stands for every key of a table and every index of a list. Values of another type than the
    pattern expects are ignored, as the schema reports them.
    """
    yield from _find(document, pattern.split("."), ())


def _find(
    value: object, rest: list[str], option_path: OptionPath
) -> Iterator[tuple[OptionPath, Any]]:
    if not rest:
        yield option_path, value
    elif rest[0] == "*":
        children: Any = ()
        if isinstance(value, Mapping):
            children = value.items()
        elif isinstance(value, list):
            children = enumerate(value)
        for key, child in children:
            yield from _find(child, rest[1:], (*option_path, key))
    elif isinstance(value, Mapping) and rest[0] in value:
        yield from _find(value[rest[0]], rest[1:], (*option_path, rest[0]))


def texts(document: object) -> Iterator[str]:
    """Yield all texts in a document, or in a part of one."""
    if isinstance(document, str):
        yield document
    elif isinstance(document, list | Mapping):
        for each in document.values() if isinstance(document, Mapping) else document:
            yield from texts(each)
