"""Describes the configuration as a JSON Schema, with which editors complete and explain options.

Made from the same tables and docstrings as the reference. It accepts every valid file, but only
`meshlb check` finds all faults. Draft 7, because the editors of TOML know that one.
"""

import json
import re
from typing import Any, Final

from pydantic.fields import FieldInfo

from meshlb.config import paths
from meshlb.config.reference import default_of, docstrings_of, prose, without_links
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import ValueKind

FILE_NAME: Final = "meshlb.schema.json"

LINK: Final = f"#:schema ./{FILE_NAME}\n"
"""The first line of a configuration next to which the schema lies, as Taplo and Tombi read it."""

Schema = dict[str, Any]


def render() -> str:
    """Return the text of the schema."""
    tables: dict[str, Schema] = {}
    schema = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "The configuration of a meshlb node",
        **_table(Settings, tables),
        "definitions": tables,
    }
    return json.dumps(schema, indent=2, ensure_ascii=False) + "\n"


def _table(table: type[Table], tables: dict[str, Schema]) -> Schema:
    """Return the schema of `table`, and add those of the tables within it to `tables`."""
    docstrings = docstrings_of(table)
    fields = {
        paths.toml_key(name, field): (name, field) for name, field in table.model_fields.items()
    }
    required = [key for key, (_, field) in fields.items() if field.is_required()]
    return {
        "description": without_links(prose(table.__doc__)),
        "type": "object",
        "properties": {
            key: _option(field, docstrings.get(name, ""), tables)
            for key, (name, field) in fields.items()
        },
        **({"required": required} if required else {}),
        "additionalProperties": False,
    }


def _option(field: FieldInfo, docstring: str, tables: dict[str, Schema]) -> Schema:
    kind, text = paths.option(field), prose(docstring)
    if isinstance(kind, ValueKind):
        schema = dict(kind.shape)
        text += f"\n\nAllowed: {kind.allowed}. Default: {default_of(field, kind)}."
    else:
        name = re.sub("Settings$", "", kind.__name__)
        if name not in tables:
            tables[name] = _table(kind, tables)
        schema = {"$ref": f"#/definitions/{name}"}
    match paths.is_many(field):
        case "list":
            schema = {"type": "array", "items": schema}
        case "map":
            schema = {"type": "object", "additionalProperties": schema}
    return {"description": without_links(text), **schema} if text else schema
