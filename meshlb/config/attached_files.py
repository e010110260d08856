"""Finds the files that a configuration names, and that have to travel with it to other nodes.

`meshlb push` attaches certificates and keys, user lists and pages to the configuration, if they are
in its directory or below. It leaves out per-node files, such as `cluster.tls.cert` and the admin
token, and the cluster's secrets, which are rotated separately. Invitations of new nodes and backups
use this module too.

The functions read a `document`, which is parsed TOML that has not been validated.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import includes, paths
from meshlb.config.loader import read_content, read_merged_document
from meshlb.config.schema import Settings, Table
from meshlb.config.values.include_patterns import patterns_in
from meshlb.config.values.kinds import ValueKind
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import open_to_read

PER_NODE_TLS_OPTIONS: Final = (
    "cluster.tls.cert",
    "cluster.tls.key",
    "admin.tls.cert",
    "admin.tls.key",
)
"""The options that name a machine's own certificates and keys, wherever they are set."""

REDIS_TLS_OPTIONS: Final = ("redis.tls.cert", "redis.tls.key")
"""The options that name the Redis port's certificate and key.

All machines share these files, unless the options are set in a node's `own_file`, which has the
options of that node alone.
"""

UNPUSHED_FILE_OPTIONS: Final = (
    *("node.own_file", "admin.token_file", "cluster.secrets_file"),
    *("kubernetes.token_file", "kubernetes.ca_file", *PER_NODE_TLS_OPTIONS, *REDIS_TLS_OPTIONS),
)
"""The options that name files which a node reads, but which no push carries."""


class _FileOption(NamedTuple):
    """An option that names attached files, or a table that contains such an option."""

    key: str
    table_class: type[Table] | None
    """The schema class of the option's tables; None if the option names files itself."""
    is_map: bool
    """Whether the option is a map of named tables, such as `[pool.NAME]`."""


def attachments_named_in(*documents: Mapping[str, Any]) -> list[str]:
    """Return each file to attach that the documents name, once; ignore malformed values."""
    return list(dict.fromkeys(name for _, name in attachments_with_options(*documents)))


def attachments_with_options(*documents: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (the option's key, such as `users_file`, and the name) for each file to attach."""
    for document in documents:
        yield from _attachments_in_table(Settings, document)


def _attachments_in_table(table: type[Table], document: object) -> Iterator[tuple[str, str]]:
    """Yield (key, name) for the files that `document`, a table of the class `table`, names."""
    if isinstance(document, Mapping):
        for option in _file_options(table):
            value = document.get(option.key)
            if option.table_class is None:
                yield from ((option.key, name) for name in paths.texts(value))
                continue
            tables = value if isinstance(value, list) else [value]
            if option.is_map:
                tables = [*value.values()] if isinstance(value, Mapping) else []
            for nested_table in tables:
                yield from _attachments_in_table(option.table_class, nested_table)


@cache
def _file_options(table: type[Table]) -> tuple[_FileOption, ...]:
    """Return the options of a schema class that name attached files, at any depth."""
    options = []
    for name, field in table.model_fields.items():
        kind = paths.option(field)
        key = paths.toml_key(name, field)
        if isinstance(kind, ValueKind) and kind.is_attached:
            options.append(_FileOption(key, None, is_map=False))
        elif isinstance(kind, type) and issubclass(kind, Table) and _file_options(kind):
            options.append(_FileOption(key, kind, is_map=paths.is_many(field) == "map"))
    return tuple(options)


def path_inside(name: str, folder: Path) -> Path | None:
    """Return the path of a file that a configuration in `folder` names; None if it is outside."""
    # The folder has `..` too if the configuration was given as `../node.toml`. The result keeps
    # that spelling, which may lead through a symbolic link.
    plain_folder = Path(os.path.normpath(folder))
    path = Path(os.path.normpath(folder / name))
    is_inside = path != plain_folder and path.is_relative_to(plain_folder) and "\0" not in name
    return folder / path.relative_to(plain_folder) if is_inside else None


def read_attachments(document: Mapping[str, Any], folder: Path) -> dict[str, bytes]:
    """Return the content of the files to attach, by their names in the document.

    Files that are missing, or that are not in `folder` or below, are left out.

    Raises:
        ValueError: a file exists, but cannot be read; the message names it.
    """
    contents = {}
    for name in attachments_named_in(document):
        path = path_inside(name, folder)
        if path is not None and os.path.lexists(path):
            # `open_to_read` refuses another user's link to a file which that user may not read.
            contents[name] = read_content(path, open_to_read)
    return contents


def files_needed_by(config: Path) -> list[str]:
    """Return the relative paths of the files in its folder that `config` includes or names.

    Included files are listed even if one of them is broken.
    """
    folder = config.absolute().parent
    names = list[str]()
    with suppress(ConfigError, ValueError):
        main_document = includes.parse_or_empty(read_content(config, open_to_read))
        names += includes.find(patterns_in(main_document), folder)
        # If merging in the other files fails, the main file alone is searched.
        merged_document = main_document
        with suppress(ConfigError):
            merged_document = read_merged_document(config)
        names += [
            *_strings_at(merged_document, UNPUSHED_FILE_OPTIONS),
            *attachments_named_in(merged_document),
        ]
    return _relative_paths_inside(names, folder)


def per_node_tls_files(common: Mapping[str, Any], own: Mapping[str, Any], folder: Path) -> set[str]:
    """Return the relative paths of the certificates and keys in `folder` that are per machine.

    A file that pushes carry belongs to all machines, and is left out.

    Args:
        common: the document that all nodes share.
        own: the document of the node's `own_file`.
    """
    tls_tables = "listener.*.tls", "listener.*.tls.*.*", "pool.*.tls"
    traffic_tls_options = (f"{table}.{file}" for table in tls_tables for file in ("cert", "key"))
    names = [
        *_strings_at(common, PER_NODE_TLS_OPTIONS),
        *_strings_at(own, (*PER_NODE_TLS_OPTIONS, *traffic_tls_options)),
    ]
    # The documents are equal if the node has only one file. Its Redis certificate is then shared.
    names += _strings_at(own, REDIS_TLS_OPTIONS) if own != common else []
    return {*_relative_paths_inside(names, folder)} - {
        *_relative_paths_inside(attachments_named_in(common), folder)
    }


def unpushed_redis_tls_files(common: Mapping[str, Any], folder: Path) -> set[str]:
    """Return the Redis port's certificate and key files in `folder`, unless pushes carry them."""
    return {*_relative_paths_inside(_strings_at(common, REDIS_TLS_OPTIONS), folder)} - {
        *_relative_paths_inside(attachments_named_in(common), folder)
    }


def all_named_files(document: Mapping[str, Any]) -> list[str]:
    """Return the files and folders that a node needs in order to load a document."""
    return [
        *_strings_at(document, (*UNPUSHED_FILE_OPTIONS, "listener.*.routes.*.files")),
        *attachments_named_in(document),
    ]


def _strings_at(document: Mapping[str, Any], patterns: tuple[str, ...]) -> list[str]:
    """Return the strings at the option paths that match `patterns`, such as `pool.*.tls.key`."""
    values = (value for pattern in patterns for _, value in paths.find(document, pattern))
    return [value for value in values if isinstance(value, str)]


def _relative_paths_inside(names: list[str], folder: Path) -> list[str]:
    """Return the files that are in `folder` or below, each once, as paths relative to it."""
    unique_paths = dict.fromkeys(path_inside(name, folder) for name in names)
    return [str(path.relative_to(folder)) for path in unique_paths if path is not None]
