"""Describes the configuration as a JSON Schema, with which editors complete and explain options.

The schema is made from the same classes and docstrings as the reference. It accepts every valid
file, but only `meshlb check` finds all errors. It uses draft 7 of JSON Schema, because that is the
version which TOML editors know.
"""

import json
import re
from typing import Any, Final

from pydantic.fields import FieldInfo

from meshlb.config import paths
from meshlb.config.own_file import LISTS_MERGED_BY_NAME
from meshlb.config.reference import default_of, docstrings_of, unwrap_paragraphs, without_links
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import ValueKind

FILE_NAME: Final = "meshlb.schema.json"

SCHEMA_DIRECTIVE: Final = f"#:schema ./{FILE_NAME}\n"
"""The comment atop a configuration that points the TOML tools Taplo and Tombi to the schema."""

Schema = dict[str, Any]


def render() -> str:
    """Return the text of the schema."""
    definitions: dict[str, Schema] = {}
    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "The configuration of a meshlb node",
        **_table_schema(Settings, definitions),
        # If the file names an `own_file`, which has the options of one node, that file may supply
        # required options, so fewer are demanded.
        "if": {"required": ["node"], "properties": {"node": {"required": ["own_file"]}}},
        "then": _required_options_schema(Settings, is_merged=True),
        "else": _required_without_own_file(),
        "definitions": definitions,
    }
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _table_schema(table: type[Table], definitions: dict[str, Schema]) -> Schema:
    """Return the schema of `table`, and add those of the tables within it to `definitions`."""
    docstrings = docstrings_of(table)
    fields = {
        paths.toml_key(name, field): (name, field) for name, field in table.model_fields.items()
    }
    return {
        "description": without_links(unwrap_paragraphs(table.__doc__)),
        "type": "object",
        "properties": {
            key: _option_schema(field, docstrings.get(name, ""), definitions)
            for key, (name, field) in fields.items()
        },
        "additionalProperties": False,
    }


def _option_schema(field: FieldInfo, docstring: str, definitions: dict[str, Schema]) -> Schema:
    """Return the schema of one option, and add those of its tables to `definitions`."""
    # This is a `ValueKind` for an option with plain values, and otherwise the class of its table.
    kind = paths.option(field)
    description = unwrap_paragraphs(docstring)
    if isinstance(kind, ValueKind):
        schema = dict(kind.json_schema)
        description += f"\n\nAllowed: {kind.allowed}. Default: {default_of(field, kind)}."
    else:
        name = re.sub("Settings$", "", kind.__name__)
        if name not in definitions:
            definitions[name] = _table_schema(kind, definitions)
        schema = {"$ref": f"#/definitions/{name}"}
        if kind.may_be_false:
            schema = {"anyOf": [schema, {"const": False}]}
    schema = _wrap_in_collection(field, schema)
    return {"description": without_links(description), **schema} if description else schema


def _required_options_schema(
    table: type[Table], *, is_merged: bool, is_named: bool = False
) -> Schema:
    """Return the schema that demands the required options of `table`, and of those within it.

    Args:
        is_merged: whether the node's `own_file` may add options to this table, so that they need
            not be in the shared file.
        is_named: whether the `own_file` finds the table by its `name`, which is then still needed.
    """
    required = []
    nested = {}
    for name, field in table.model_fields.items():
        key = paths.toml_key(name, field)
        kind = paths.option(field)
        if field.is_required() and (not is_merged or (is_named and key == "name")):
            required.append(key)
        if not isinstance(kind, ValueKind):
            # The `own_file` merges only into lists of named tables; it replaces other lists.
            is_nested_merged = is_merged and (
                key in LISTS_MERGED_BY_NAME or paths.is_many(field) != "list"
            )
            if nested_schema := _required_options_schema(
                kind, is_merged=is_nested_merged, is_named=key in LISTS_MERGED_BY_NAME
            ):
                nested[key] = _wrap_in_collection(field, nested_schema)
    return {key: part for key, part in (("required", required), ("properties", nested)) if part}


def _required_without_own_file() -> Schema:
    """Return the schema that demands all required options, except `bind` in an included file."""
    # An included file is recognised by having only pools, and listeners with just a name and
    # routes.
    included_listener = {"propertyNames": {"enum": ["name", "routes"]}, "required": ["routes"]}
    looks_included = {
        "propertyNames": {"enum": ["listener", "pool"]},
        "properties": {"listener": {"items": included_listener}},
    }
    required_if_included = _required_options_schema(Settings, is_merged=False)
    required_if_included["properties"]["listener"]["items"]["required"] = ["name"]
    return {
        "if": looks_included,
        "then": required_if_included,
        "else": _required_options_schema(Settings, is_merged=False),
    }


def _wrap_in_collection(field: FieldInfo, schema: Schema) -> Schema:
    """Return the schema of an option, given that of each of its values."""
    match paths.is_many(field):
        case "list":
            return {"type": "array", "items": schema}
        case "map":
            return {"type": "object", "additionalProperties": schema}
    return schema
