"""The files that a configuration names and whose content is the same on all nodes.

`meshlb push` sends these along with the configuration, if they are in its directory or below:
certificates and keys, user lists and pages. It leaves out per-node files, such as
`cluster.tls.cert` and the admin token, and the cluster's secrets, which are rotated separately.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import includes, paths
from meshlb.config.loader import read_content, stated_in
from meshlb.config.schema import Settings, Table
from meshlb.config.values.include_patterns import patterns_in
from meshlb.config.values.kinds import ValueKind
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read

OWN_KEYS: Final = ("cluster.tls.cert", "cluster.tls.key", "admin.tls.cert", "admin.tls.key")
"""The options that name a machine's own certificates and keys, wherever they are set."""

REDIS_KEYS: Final = ("redis.tls.cert", "redis.tls.key", "pubsub.tls.cert", "pubsub.tls.key")
"""The Redis port's certificate and key; shared by all machines unless set in the `own_file`."""

NOT_PUSHED: Final = (
    *("node.own_file", "admin.token_file", "cluster.secrets_file"),
    *("kubernetes.token_file", "kubernetes.ca_file", *OWN_KEYS, *REDIS_KEYS),
)
"""The options that name files which a node reads, but which no push carries."""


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
        kind = paths.option(field)
        key = paths.toml_key(name, field)
        if isinstance(kind, ValueKind) and kind.is_attached:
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


def needed_by(config: Path) -> list[str]:
    """Return the relative paths of the files in its folder that `config` includes or names.

    Included files are listed even if one of them is broken.
    """
    folder = config.absolute().parent
    names = list[str]()
    with suppress(ConfigError, ValueError):
        main = includes.document_of(read_content(config, open_to_read))
        names += includes.find(patterns_in(main), folder)
        merged = main
        with suppress(ConfigError):
            merged = stated_in(config)
        names += [*_values(merged, NOT_PUSHED), *named_in(merged)]
    return _inside(names, folder)


def own_keys(common: Mapping[str, Any], own: Mapping[str, Any], folder: Path) -> set[str]:
    """Return the relative paths of the certificates and keys in `folder` that are per machine.

    `own` is the document of its `own_file`. A file that pushes carry belongs to all machines.
    """
    tables = "listener.*.tls", "listener.*.tls.*.*", "pool.*.tls"
    served = (f"{table}.{file}" for table in tables for file in ("cert", "key"))
    names = [*_values(common, OWN_KEYS), *_values(own, (*OWN_KEYS, *served))]
    names += _values(own, REDIS_KEYS) if own != common else []  # A node may have only one file.
    return {*_inside(names, folder)} - {*_inside(named_in(common), folder)}


def redis_keys(common: Mapping[str, Any], folder: Path) -> set[str]:
    """Return the Redis port's certificate and key in `folder`, unless pushes carry them."""
    return {*_inside(_values(common, REDIS_KEYS), folder)} - {*_inside(named_in(common), folder)}


def all_named(document: Mapping[str, Any]) -> list[str]:
    """Return the files and folders that a node needs in order to load a document."""
    return [*_values(document, (*NOT_PUSHED, "listener.*.routes.*.files")), *named_in(document)]


def _values(document: Mapping[str, Any], patterns: tuple[str, ...]) -> list[str]:
    found = (value for pattern in patterns for _, value in paths.find(document, pattern))
    return [value for value in found if isinstance(value, str)]


def _inside(names: list[str], folder: Path) -> list[str]:
    places = dict.fromkeys(place_of(name, folder) for name in names)
    return [str(place.relative_to(folder)) for place in places if place is not None]
