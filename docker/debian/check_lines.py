"""Exits with 2 if the file in `sys.argv[1]` lacks a line, has a wrong one, or a wrong encoding.

`preinst` runs before any file of the package is unpacked. So `build` puts this script into it, with
the source of the two modules of rules in place of their imports. The installed release reads and
merges the files.
"""

import codecs
import sys
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Literal
from unittest.mock import patch

from pydantic import StrictBool, TypeAdapter, ValidationError

from meshlb.config import loader, paths
from meshlb.config.certificates import dns_challenge, formats
from meshlb.config.marked_lines import unmarked
from meshlb.config.required_lines import faults
from meshlb.config.values.kinds import HEADER_NAME, NetworkList, public_text
from meshlb.errors import ConfigError
from meshlb.text import saved_files

MARKED_VALUES: dict[str, tuple[Any, str]] = {
    "client_header": (Literal["X-Forwarded-For", "Forwarded"], '"X-Forwarded-For" or "Forwarded"'),
    "drop_underscore_headers": (StrictBool, "true or false"),
    "ephemeral": (StrictBool, "true or false"),
    "login_host": (Literal["host", "forwarded"], '"host" or "forwarded"'),
    "preempt": (StrictBool, "true or false"),
    "proxy_protocol_from": (NetworkList, 'a list of networks, such as ["10.0.0.0/8", "::1"]'),
    "trusted_headers": (
        tuple[Annotated[str, public_text(HEADER_NAME, "a name")], ...],
        "a list of header names",
    ),
}
"""The type of each marked option, and its description. The installed schema lacks them."""

TABLES = {"ephemeral": "node", "preempt": "cluster"}
"""The table of each marked option that does not belong to a listener."""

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
    if name in TABLES:
        if place != (TABLES[name],):
            return f"move this line directly under [{TABLES[name]}]"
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


def encoding_faults() -> list[str]:
    """Load the configuration, and return a message for each file that 0.11 no longer reads."""
    found: dict[Path, str] = {}
    text_of = saved_files.text_of
    blocks_in = formats._blocks_in

    def checked_text(path: Path, content: bytes) -> str:
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in content:
            found[path] = "not valid UTF-8; save the file in that encoding"
        return text_of(path, content)

    def checked_blocks(path: Path, content: bytes) -> Any:
        blocks = blocks_in(path, content)
        is_der = content.startswith(b"\x30") and b"-----BEGIN" not in content
        is_json_string = len(content.strip().splitlines()) == 1 and b"\\n" in content
        is_pem = b"-----BEGIN" in content and b"\0" not in content and not is_json_string
        if blocks and not (is_der or is_pem):
            found[path] = "is in UTF-16, base64 or JSON; save it as plain PEM in UTF-8"
        return blocks

    with (
        patch.object(loader, "text_of", checked_text),
        patch.object(dns_challenge, "text_of", checked_text),
        patch.object(formats, "_blocks_in", checked_blocks),
        suppress(ConfigError),
    ):
        loader.load(config)
    return [f"meshlb: {path}: {fault}" for path, fault in found.items()]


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
if wrong_encodings := encoding_faults():
    print("\n".join(wrong_encodings))
    sys.exit(2)
