"""Finds the files that `include` names, and adds their routes and pools to the main file.

With `include = ["conf.d/*.toml"]`, the files are read in the order of their names. They may only
add pools and routes, so no file overrides another one.

A push (`meshlb push`) sends a configuration to all nodes. It carries the included files whose paths
are relative and stay within the configuration's folder.
"""

import os
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.drafts import names_in_folder
from meshlb.config.marked_lines import unmarked
from meshlb.config.values.include_patterns import is_pushed, matches, patterns_in
from meshlb.errors import ConfigError
from meshlb.text.saved_files import text_of

INCLUDED_FILES_MAX: Final = 1_000
"""The most included files; more are an error. A push syncs each one to the disk of every node, and
must finish within its time limit."""

_ALLOWED_CONTENT_TEXT: Final = (
    "an included file may only have pools, and the `name` and `routes` of listeners"
)


class IncludedFile(NamedTuple):
    """A file whose routes and pools were added to the main file."""

    path: Path
    text: str
    origins: dict[str, str]
    """Maps each route's or pool's path in the merged document to its path in this file."""


def find(patterns: Iterable[str], folder: Path) -> list[str]:
    """Return the names of the files that the patterns match, each once.

    They are in the order of the patterns, and the matches of one pattern are sorted by code point.

    Raises:
        ValueError: a folder cannot be read, or there are too many files.
    """
    # The dict serves as an ordered set.
    found: dict[str, None] = {}
    for pattern in patterns:
        first_part, *other_parts = Path(pattern).parts
        for name in _expand(folder, first_part, other_parts) if "*" in pattern else [pattern]:
            found[name] = None
            if not name.isprintable():
                raise ValueError(f"{name!a}: expected a printable name; rename the file")
            if len(found) > INCLUDED_FILES_MAX:
                raise ValueError(f"matches more than {INCLUDED_FILES_MAX:,} files; combine some")
    return list(found)


def _expand(folder: Path, start: str, parts: list[str]) -> Iterator[str]:
    """Yield the paths below `start` that match `parts`, the remaining segments of a pattern.

    Unlike `glob`, raise `ValueError` for a folder that is unreadable, instead of skipping it.
    """
    if not parts:
        yield start
        return
    part, *later_parts = parts
    try:
        names = [part] if later_parts and "*" not in part else names_in_folder(folder / start)
    except FileNotFoundError, NotADirectoryError:
        # A missing folder counts as empty, since neither Git nor a push creates an empty one.
        return
    except OSError as error:
        raise ValueError(f"{folder / start}: {error.strerror or error}") from None
    for name in sorted(names):
        if matches(part, name):
            yield from _expand(folder, os.path.join(start, name), later_parts)


def read_file(path: Path, read: Callable[[Path], bytes]) -> bytes:
    """Return the content of an included file, or raise `ValueError`."""
    # Reading a pipe would block.
    if os.path.exists(path) and not os.path.isfile(path):
        raise ValueError(f"{path}: expected a regular file")
    return read(path)


def parse_or_empty(content: bytes) -> dict[str, Any]:
    """Parse a TOML file; return an empty document if it is malformed, which the loader reports."""
    try:
        return tomllib.loads(unmarked(text_of(Path(), content)))
    except ConfigError, ValueError:
        return {}


def pushed_patterns(content: bytes) -> list[str]:
    """Return those `include` patterns of the main file `content` whose files a push carries."""
    # This search is far faster than parsing.
    if b"include" not in content:
        return []
    return [pattern for pattern in patterns_in(parse_or_empty(content)) if is_pushed(pattern)]


def read_pushed_includes(
    content: bytes, folder: Path, read: Callable[[Path], bytes]
) -> dict[str, bytes]:
    """Return the included files that a push carries, by name, or raise `ValueError`.

    `content` is the main file, and `folder` is its directory.
    """
    return {name: read_file(folder / name, read) for name in find(pushed_patterns(content), folder)}


def matching_names(names: Iterable[str], patterns: list[str]) -> list[str]:
    """Return the `names` that one of the `patterns` matches."""
    return [name for name in names if any(matches(pattern, name) for pattern in patterns)]


class Merger:
    """Adds the routes and pools of included files to the document of the main file."""

    def __init__(self, document: dict[str, Any]) -> None:
        """Prepare to change `document` in place."""
        self._document = document
        self._pool_files: dict[str, Path] = {}
        """The included file that has defined each pool."""
        self._listeners = {
            str(table["name"]): (option_path, table)
            for option_path, table in paths.find(document, "listener.*")
            if isinstance(table, dict) and "name" in table
        }
        """The option path and the table of each listener of the main file, by name."""

    def add(self, file: IncludedFile, included_document: Mapping[str, Any]) -> list[str]:
        """Merge in the parsed content of `file`, and fill in `file.origins`; return its faults."""
        faults = [*_forbidden_key_faults((), included_document, ("listener", "pool"))]
        faults += self._add_pools(file, included_document.get("pool", {}))
        listeners = included_document.get("listener", [])
        if not isinstance(listeners, list) or not all(isinstance(item, dict) for item in listeners):
            return [*faults, "listener: expected [[listener]] with a `name` above the routes"]
        for index, listener in enumerate(listeners):
            faults += self._add_routes(file, ("listener", index), listener)
        return faults

    def _add_pools(self, file: IncludedFile, added_pools: object) -> Iterator[str]:
        pools = self._document.setdefault("pool", {})
        if not isinstance(added_pools, dict):
            yield "pool: expected tables with a name, [pool.NAME]"
        elif isinstance(pools, dict):  # Otherwise the schema refuses the main file.
            for name, pool in added_pools.items():
                pool_path = paths.show(("pool", name))
                if name in pools:
                    defined_in = self._pool_files.get(name, "the main file")
                    yield (
                        f"{pool_path}: {defined_in} already has a pool of that name;"
                        " rename one of them"
                    )
                else:
                    pools[name] = pool
                    # A pool has the same path in both documents.
                    file.origins[pool_path] = pool_path
                    self._pool_files[name] = file.path

    def _add_routes(
        self,
        file: IncludedFile,
        included_path: paths.OptionPath,
        included_listener: Mapping[str, Any],
    ) -> Iterator[str]:
        """Append an included listener's routes to its namesake in the main file; yield faults."""
        yield from _forbidden_key_faults(included_path, included_listener, ("name", "routes"))
        name = included_listener.get("name")
        added_routes = included_listener.get("routes", [])
        if not isinstance(name, str) or name not in self._listeners:
            known_names = ", ".join(self._listeners) or "it has none"
            yield (
                f"{paths.show(included_path, 'name')}: expected a listener of the main file:"
                f" {known_names}"
            )
        elif not isinstance(added_routes, list):
            yield (
                f"{paths.show(included_path, 'routes')}: expected a list of tables,"
                " [[listener.routes]]"
            )
        elif added_routes:
            option_path, listener = self._listeners[name]
            if listener.get("protocol") in ("tcp", "udp", "forward"):
                yield (
                    f"{paths.show(included_path, 'routes')}: requires an HTTP listener;"
                    f" {name} is not one"
                )
            elif isinstance(routes := listener.setdefault("routes", []), list):
                for index, route in enumerate(added_routes):
                    merged_path = paths.show(option_path, "routes", len(routes))
                    file.origins[merged_path] = paths.show(included_path, "routes", index)
                    routes.append(route)


def _forbidden_key_faults(
    option_path: paths.OptionPath, keys: Iterable[str], allowed: tuple[str, ...]
) -> Iterator[str]:
    for key in keys:
        if key not in allowed:
            yield (
                f"{paths.show(option_path, key)}: {_ALLOWED_CONTENT_TEXT};"
                " other settings belong in the main file"
            )
