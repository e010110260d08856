"""The files that a configuration names and whose content is the same on all nodes.

They are distributed together with the configuration: certificates with their keys, lists of users,
pages. Owns which files these are, and that only those in the configuration's directory, or below,
are distributed. A node's own files stay where they are, such as its certificate for members and its
admin token, and so do the secrets of the cluster, which have a rotation of their own.
"""

import os
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from meshlb.config import paths
from meshlb.config.loader import read_content
from meshlb.config.schema import Settings, Table
from meshlb.config.values.kinds import ValueKind
from meshlb.files.foreign_paths import open_to_read


class _Option(NamedTuple):
    """An option that names files, or contains one that does."""

    key: str
    below: type[Table] | None
    """The class of its tables; None if it names files itself."""
    is_map: bool
    """Whether its tables have names."""


def named_in(*documents: Mapping[str, Any]) -> list[str]:
    """Return the files that the documents name, each once; malformed values are ignored."""
    return list(dict.fromkeys(name for each in documents for name in _named(Settings, each)))


def _named(table: type[Table], document: object) -> Iterator[str]:
    if isinstance(document, Mapping):
        for option in _options(table):
            value = document.get(option.key)
            if option.below is None:
                yield from paths.texts(value)
                continue
            tables = value if isinstance(value, list) else [value]
            if option.is_map:
                tables = [*value.values()] if isinstance(value, Mapping) else []
            for each in tables:
                yield from _named(option.below, each)


@cache
def _options(table: type[Table]) -> tuple[_Option, ...]:
    found = []
    for name, field in table.model_fields.items():
        kind, key = paths.option(field), paths.toml_key(name, field)
        if isinstance(kind, ValueKind) and kind.is_common:
            found.append(_Option(key, None, is_map=False))
        elif isinstance(kind, type) and issubclass(kind, Table) and _options(kind):
            found.append(_Option(key, kind, is_map=paths.is_many(field) == "map"))
    return tuple(found)


def place_of(name: str, folder: Path) -> Path | None:
    """Return the path of a file that a configuration in `folder` names; None if it is outside."""
    place = Path(os.path.normpath(folder / name))
    is_inside = place != folder and place.is_relative_to(folder) and "\0" not in name
    return place if is_inside else None


def beside(document: Mapping[str, Any], folder: Path) -> dict[str, bytes]:
    """Return the content of all named files in `folder` or below, by their names in the document.

    Raises:
        ValueError: one of them exists, but cannot be read; the message names it.
    """
    found = {}
    for name in named_in(document):
        place = place_of(name, folder)
        if place is not None and os.path.lexists(place):
            found[name] = read_content(place, open_to_read)
    return found
