"""Exits with 2 if the file in `sys.argv[1]` lacks a required line, or has a wrong one.

`preinst` runs before any file of the package is unpacked. So `build` puts this script into it, with
the source of the two modules of rules in place of their imports. The installed release reads and
merges the files.
"""

import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal
from unittest.mock import patch

from pydantic import StrictBool, TypeAdapter, ValidationError

from meshlb.config import loader, paths
from meshlb.config.marked_lines import unmarked
from meshlb.config.required_lines import faults
from meshlb.config.values.kinds import HEADER_NAME, NetworkList, public_text
from meshlb.errors import ConfigError

MARKED_VALUES: dict[str, tuple[Any, str]] = {
    "client_header": (Literal["X-Forwarded-For", "Forwarded"], '"X-Forwarded-For" or "Forwarded"'),
    "ephemeral": (StrictBool, "true or false"),
    "login_host": (Literal["host", "forwarded"], '"host" or "forwarded"'),
    "proxy_protocol_from": (NetworkList, 'a list of networks, such as ["10.0.0.0/8", "::1"]'),
    "trusted_headers": (
        tuple[Annotated[str, public_text(HEADER_NAME, "a name")], ...],
        "a list of header names",
    ),
}
"""The type of each marked option, and its description. The installed schema lacks them."""

config = Path(sys.argv[1])
parse_toml = tomllib.loads


def parse_unmarked(text: str) -> dict[str, Any]:
    """Parse a file as the new release does."""
    return parse_toml(unmarked(text))


def marked_faults(new: Any, old: Any, place: tuple[Any, ...] = ()) -> Iterator[str]:
    """Yield the faults of the options that are in the document `new`, but not in `old`."""
    if isinstance(new, list):
        for index, items in enumerate(zip(new, old, strict=False)):
            yield from marked_faults(*items, (*place, index))
    elif isinstance(new, dict):
        for name in new:
            if name in old:
                yield from marked_faults(new[name], old[name], (*place, name))
            elif name in MARKED_VALUES and (fault := fault_of(name, new, place)):
                yield f"{paths.show(place, name)}: {fault}"


def fault_of(name: str, table: dict[str, Any], place: tuple[Any, ...]) -> str | None:
    """Return what is wrong with the marked option `name` of the `table` at `place`."""
    if name == "ephemeral":
        if place != ("node",):
            return "move this line directly under [node]"
    elif place[:-1] != ("listener",):
        return "move this line directly under [[listener]], above the tables of that listener"
    else:
        protocols = ("http", "tcp", "forward") if name == "proxy_protocol_from" else ("http",)
        if table.get("protocol", "http") not in protocols:
            return "has no effect with the `protocol` of this listener; remove it"
    kind, expected = MARKED_VALUES[name]
    try:
        TypeAdapter(kind).validate_python(table[name], context={"directory": config.parent})
    except ValidationError:
        return f"expected {expected}"
    return None


# If the installed release cannot read the files either, this fails, and the upgrade goes on.
old_document = loader.read_merged_document(config)
try:
    with patch("tomllib.loads", parse_unmarked):
        new_document = loader.read_merged_document(config)
    if found := [*marked_faults(new_document, old_document), *faults(new_document)]:
        # This adds the file and the line to each fault.
        loader.load(config, extra_check=lambda document, folder: iter(found))
except ConfigError as error:
    print("\n".join(f"meshlb: {config}: {fault}" for fault in error.faults))
    sys.exit(2)
