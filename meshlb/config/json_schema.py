"""Describes the configuration as a JSON Schema, with which editors complete and explain options.

Made from the same tables and docstrings as the reference. It accepts every valid file, but only
`meshlb check` finds all faults. Draft 7, because the editors of TOML know that one.
"""

import json
import re
from typing import Any, Final

from pydantic.fields import FieldInfo

from meshlb.config import paths
from meshlb.config.own_file import NAMED
from meshlb.config.reference import default_of, docstrings_of, prose, without_links
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import ValueKind

FILE_NAME: Final = "meshlb.schema.json"

LINK: Final = f"#:schema ./{FILE_NAME}\n"
"""The comment at the top of a configuration that points Taplo and Tombi to the schema."""

Schema = dict[str, Any]


def render() -> str:
    """Return the text of the schema."""
    tables: dict[str, Schema] = {}
    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "The configuration of a meshlb node",
        **_table(Settings, tables),
        "if": {"required": ["node"], "properties": {"node": {"required": ["own_file"]}}},
        "then": _required(Settings, is_merged=True),
        "else": _required_without_own_file(),
        "definitions": tables,
    }
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _table(table: type[Table], tables: dict[str, Schema]) -> Schema:
    """Return the schema of `table`, and add those of the tables within it to `tables`."""
    docstrings = docstrings_of(table)
    fields = {
        paths.toml_key(name, field): (name, field) for name, field in table.model_fields.items()
    }
    return {
        "description": without_links(prose(table.__doc__)),
        "type": "object",
        "properties": {
            key: _option(field, docstrings.get(name, ""), tables)
            for key, (name, field) in fields.items()
        },
        "additionalProperties": False,
    }


def _option(field: FieldInfo, docstring: str, tables: dict[str, Schema]) -> Schema:
    kind = paths.option(field)
    text = prose(docstring)
    if isinstance(kind, ValueKind):
        schema = dict(kind.shape)
        text += f"\n\nAllowed: {kind.allowed}. Default: {default_of(field, kind)}."
    else:
        name = re.sub("Settings$", "", kind.__name__)
        if name not in tables:
            tables[name] = _table(kind, tables)
        schema = {"$ref": f"#/definitions/{name}"}
    schema = _collected(field, schema)
    return {"description": without_links(text), **schema} if text else schema


def _required(table: type[Table], *, is_merged: bool, is_named: bool = False) -> Schema:
    """Return the schema that demands the required options of `table`, and of those within it.

    Args:
        is_merged: the node's `own_file` may add options to this table.
        is_named: that file finds the table by its `name`.
    """
    required = []
    within = {}
    for name, field in table.model_fields.items():
        key = paths.toml_key(name, field)
        kind = paths.option(field)
        if field.is_required() and (not is_merged or (is_named and key == "name")):
            required.append(key)
        if not isinstance(kind, ValueKind):
            merges = is_merged and (key in NAMED or paths.is_many(field) != "list")
            if inner := _required(kind, is_merged=merges, is_named=key in NAMED):
                within[key] = _collected(field, inner)
    return {key: part for key, part in (("required", required), ("properties", within)) if part}


def _required_without_own_file() -> Schema:
    """Return the schema that demands all required options, except `bind` in an included file."""
    listener = {"propertyNames": {"enum": ["name", "routes"]}, "required": ["routes"]}
    is_included = {
        "propertyNames": {"enum": ["listener", "pool"]},
        "properties": {"listener": {"items": listener}},
    }
    included = _required(Settings, is_merged=False)
    included["properties"]["listener"]["items"]["required"] = ["name"]
    return {"if": is_included, "then": included, "else": _required(Settings, is_merged=False)}


def _collected(field: FieldInfo, schema: Schema) -> Schema:
    """Return the schema of an option, given that of each of its values."""
    match paths.is_many(field):
        case "list":
            return {"type": "array", "items": schema}
        case "map":
            return {"type": "object", "additionalProperties": schema}
    return schema
