"""The patterns of the option `include`: which are allowed, and which file names they match.

This module opens no file; `config/includes.py` does that. A push (`meshlb push`) sends a
configuration to all nodes.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from meshlb.config.values.kinds import public_kind


def _read(raw: Any, directory: Path) -> str:
    """Validate a pattern, and return it in its shortest form.

    A push renames the files on a node that match a pattern but are not part of the push. Requiring
    `.toml` and a subfolder keeps a wildcard from matching the node's other files, or the backups of
    editors and pushes.
    """
    if not isinstance(raw, str) or not raw.isprintable() or not raw.endswith(".toml"):
        raise ValueError("not the path of a TOML file")
    pattern = os.path.normpath(raw)
    if "*" in pattern.partition("/")[0] or any(
        wildcard in pattern for wildcard in ("**", *"?[{\\")
    ):
        raise ValueError("not a supported wildcard")
    return pattern


INCLUDE_PATTERN: Final = public_kind(
    "a path that ends in `.toml`, with `*` as the only wildcard and only below a folder, such as"
    ' "conf.d/*.toml"',
    _read,
)


def patterns_in(document: Mapping[str, Any]) -> list[str]:
    """Return the valid entries of a document's `include`; the schema reports the others."""
    entries = document.get("include")
    patterns = []
    for raw in entries if isinstance(entries, list) else ():
        with suppress(ValueError):
            patterns.append(_read(raw, Path()))
    return patterns


def is_pushed(name: str) -> bool:
    """Return whether a push carries the file with this name, or the files of this pattern.

    A push carries only relative paths that stay within the configuration's folder.
    """
    return not name.startswith(("/", "../"))


def matches(pattern: str, name: str) -> bool:
    """Return whether a path matches; as in a shell, `*` matches neither `/` nor hidden files."""
    pattern_parts = pattern.split("/")
    name_parts = name.split("/")
    return len(pattern_parts) == len(name_parts) and all(
        part == pattern_part or (part[:1] not in ("", ".") and fnmatchcase(part, pattern_part))
        for pattern_part, part in zip(pattern_parts, name_parts, strict=True)
    )
