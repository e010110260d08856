"""The entries of `include`: which are allowed, and which names they match. Opens no file."""

import os
from collections.abc import Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

from meshlb.config.values.kinds import public_kind


def _read(raw: Any, directory: Path) -> str:
    """Return a pattern in its shortest form.

    A push renames matching files that it does not carry. Requiring `.toml` and a subfolder keeps a
    wildcard from matching the node's other files, or the backups of editors and pushes.
    """
    if not isinstance(raw, str) or not raw.isprintable() or not raw.endswith(".toml"):
        raise ValueError("not the path of a TOML file")
    pattern = os.path.normpath(raw)
    if "*" in pattern.partition("/")[0] or any(each in pattern for each in ("**", *"?[{\\")):
        raise ValueError("not a supported wildcard")
    return pattern


INCLUDE_PATTERN: Final = public_kind(
    "a path that ends in `.toml`, with `*` as the only wildcard and only below a folder, such as"
    ' "conf.d/*.toml"',
    _read,
)


def patterns_in(document: Mapping[str, Any]) -> list[str]:
    """Return the valid entries of a document's `include`; the schema reports the others."""
    stated = document.get("include")
    patterns = []
    for raw in stated if isinstance(stated, list) else ():
        with suppress(ValueError):
            patterns.append(_read(raw, Path()))
    return patterns


def is_shared(name: str) -> bool:
    """Return whether a push carries the file with this name, or the files of this pattern."""
    return not name.startswith(("/", "../"))


def matches(pattern: str, name: str) -> bool:
    """Return whether a path matches; as in a shell, `*` takes neither `/` nor hidden files."""
    wanted = pattern.split("/")
    parts = name.split("/")
    return len(wanted) == len(parts) and all(
        part == each or (part[:1] not in ("", ".") and fnmatchcase(part, each))
        for each, part in zip(wanted, parts, strict=True)
    )
