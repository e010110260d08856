"""Formats option paths, and looks them up in the schema or in a parsed TOML document.

An option path is a tuple of keys and indices: `("pool", "app", "backend", 1, "address")`. In the
schema, it leads either to a `ValueKind`, which describes a single value, or to a `Table` class,
which describes a TOML table.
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
    """Format a path, with the parts `below` appended, as in `pool.app.backend[1].address`."""
    text = ""
    for part in (*option_path, *below):
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            is_bare_key = re.fullmatch(r"[A-Za-z0-9_-]+", part, re.ASCII) is not None
            text += ("." if text else "") + (part if is_bare_key else f'"{part}"')
    return text


def toml_key(name: str, field: FieldInfo) -> str:
    """Return the TOML key of the field that Python calls `name`."""
    return field.alias or name


def unwrap_annotation(annotation: Any) -> Any:
    """Return the `ValueKind` or `Table` class within an annotation, or else the annotation itself.

    `Annotated`, `| None` and a surrounding collection are removed. Literals become a choice.
    """
    if get_origin(annotation) is Annotated:
        for metadata in annotation.__metadata__:
            if isinstance(metadata, ValueKind):
                return metadata
        return unwrap_annotation(annotation.__origin__)
    if get_origin(annotation) is Literal:
        return choice(get_args(annotation))
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        return choice(tuple(annotation), annotation)
    if get_origin(annotation) is tuple:
        return unwrap_annotation(get_args(annotation)[0])
    if get_origin(annotation) is Mapping:
        return unwrap_annotation(get_args(annotation)[1])
    # What remains may be `X | None`.
    alternatives = [
        alternative for alternative in get_args(annotation) if alternative is not NoneType
    ]
    return unwrap_annotation(alternatives[0]) if len(alternatives) == 1 else annotation


def option(field: FieldInfo) -> Any:
    """Return the `ValueKind` or `Table` class of a field's values."""
    # pydantic moves the metadata of an outermost `Annotated` from the annotation to the field.
    for metadata in field.metadata:
        if isinstance(metadata, ValueKind):
            return metadata
    return unwrap_annotation(field.annotation)


def is_many(field: FieldInfo) -> str:
    """Return "list" if the field is a list, "map" if it holds named tables, and "" otherwise."""
    origin = get_origin(field.annotation)
    return "list" if origin is tuple else "map" if origin is Mapping else ""


def at(table: type[Table], option_path: OptionPath) -> Any:
    """Return the `ValueKind` or `Table` class at `option_path`; None if the schema has none."""
    return _walk(table, option_path)[0]


def collection_kind_at(table: type[Table], option_path: OptionPath) -> str:
    """Return "list" or "map" if `option_path` leads to such a collection, and "" otherwise."""
    return _walk(table, option_path)[1]


def _walk(table: type[Table], option_path: OptionPath) -> tuple[Any, str]:
    """Follow a path through the schema, and return the results of `at` and `collection_kind_at`.

    Return (None, "") if the schema has no such option.
    """
    current: Any = table
    collection = ""
    for part in option_path:
        if collection:
            # This part is a list index or a table's name, and not a key of the schema.
            collection = ""
            continue
        if not (isinstance(current, type) and issubclass(current, Table)):
            return None, ""
        fields = {toml_key(name, field): field for name, field in current.model_fields.items()}
        if part not in fields:
            return None, ""
        field = fields[str(part)]
        current = option(field)
        collection = is_many(field)
    return current, collection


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
    value: object, pattern_parts: list[str], option_path: OptionPath
) -> Iterator[tuple[OptionPath, Any]]:
    if not pattern_parts:
        yield option_path, value
    elif pattern_parts[0] == "*":
        children: Any = ()
        if isinstance(value, Mapping):
            children = value.items()
        elif isinstance(value, list):
            children = enumerate(value)
        for key, child in children:
            yield from _find(child, pattern_parts[1:], (*option_path, key))
    elif isinstance(value, Mapping) and pattern_parts[0] in value:
        yield from _find(
            value[pattern_parts[0]], pattern_parts[1:], (*option_path, pattern_parts[0])
        )


def texts(document: object) -> Iterator[str]:
    """Yield all string values in a document, or in a part of one."""
    if isinstance(document, str):
        yield document
    elif isinstance(document, list | Mapping):
        for child in document.values() if isinstance(document, Mapping) else document:
            yield from texts(child)
