"""Finds the files that `include` names, and adds their routes and pools to the main file.

With `include = ["conf.d/*.toml"]`, the files are read in the order of their names. They may only
add pools and routes, so no file overrides another one.
"""

import os
import tomllib
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshlb.config import paths
from meshlb.config.drafts import names_in_folder
from meshlb.config.values.include_patterns import is_shared, matches, patterns_in
from meshlb.text.saved_files import text_of

INCLUDED_FILES_MAX: Final = 1_000
"""The most included files; more are an error. A push syncs each one to the disk of every node, and
must finish within its time limit."""

_ONLY: Final = "an included file may only have pools, and the `name` and `routes` of listeners"


class IncludedFile(NamedTuple):
    """A file whose routes and pools were added to the main file."""

    path: Path
    text: str
    origins: dict[str, str]
    """Maps each route's or pool's path in the merged document to its path in this file."""


def find(patterns: Iterable[str], folder: Path) -> list[str]:
    """Return the names of the files, each once: by pattern, and then in the order of code points.

    Raises:
        ValueError: a folder cannot be read, or there are too many files.
    """
    found: dict[str, None] = {}
    for pattern in patterns:
        first, *rest = Path(pattern).parts
        for name in _expand(folder, first, rest) if "*" in pattern else [pattern]:
            found[name] = None
            if not name.isprintable():
                raise ValueError(f"{name!a}: expected a printable name; rename the file")
            if len(found) > INCLUDED_FILES_MAX:
                raise ValueError(f"matches more than {INCLUDED_FILES_MAX:,} files; combine some")
    return list(found)


def _expand(folder: Path, start: str, parts: list[str]) -> Iterator[str]:
    """Yield the matches below `start`. Unlike `glob`, do not skip a folder that is unreadable."""
    if not parts:
        yield start
        return
    part, *rest = parts
    try:
        names = [part] if rest and "*" not in part else names_in_folder(folder / start)
    except (FileNotFoundError, NotADirectoryError):
        return  # Neither Git nor a push creates an empty folder.
    except OSError as error:
        raise ValueError(f"{folder / start}: {error.strerror or error}") from None
    for name in sorted(names):
        if matches(part, name):
            yield from _expand(folder, os.path.join(start, name), rest)


def read_file(path: Path, read: Callable[[Path], bytes]) -> bytes:
    """Return the content of an included file, or raise `ValueError`; a pipe would block."""
    if os.path.exists(path) and not os.path.isfile(path):
        raise ValueError(f"{path}: expected a regular file")
    return read(path)


def document_of(content: bytes) -> dict[str, Any]:
    """Return the tables in a file; none if it is malformed, which the loader reports."""
    try:
        return tomllib.loads(text_of(Path(), content))
    except ValueError:
        return {}


def shared_patterns(content: bytes) -> list[str]:
    """Return the patterns in the main file `content` whose files a push carries."""
    if b"include" not in content.replace(b"\0", b""):  # Also in UTF-16. Parsing takes far longer.
        return []
    return [each for each in patterns_in(document_of(content)) if is_shared(each)]


def read_shared(content: bytes, folder: Path, read: Callable[[Path], bytes]) -> dict[str, bytes]:
    """Return the files that a push of `content` from `folder` carries, or raise `ValueError`."""
    return {name: read_file(folder / name, read) for name in find(shared_patterns(content), folder)}


def among(names: Iterable[str], patterns: list[str]) -> list[str]:
    """Return the `names` that one of the `patterns` matches."""
    return [name for name in names if any(matches(each, name) for each in patterns)]


class Merger:
    """Adds the routes and pools of included files to the document of the main file."""

    def __init__(self, document: dict[str, Any]) -> None:
        """Prepare to change `document` in place."""
        self._document = document
        self._pool_files: dict[str, Path] = {}
        self._listeners = {
            str(table["name"]): (option_path, table)
            for option_path, table in paths.find(document, "listener.*")
            if isinstance(table, dict) and "name" in table
        }

    def add(self, file: IncludedFile, stated: Mapping[str, Any]) -> list[str]:
        """Add the content of `file` and fill its `origins`; return its faults."""
        faults = [*_misplaced((), stated, ("listener", "pool"))]
        faults += self._add_pools(file, stated.get("pool", {}))
        listeners = stated.get("listener", [])
        if not isinstance(listeners, list) or not all(isinstance(one, dict) for one in listeners):
            return [*faults, "listener: expected [[listener]] with a `name` above the routes"]
        for index, listener in enumerate(listeners):
            faults += self._add_routes(file, ("listener", index), listener)
        return faults

    def _add_pools(self, file: IncludedFile, stated: object) -> Iterator[str]:
        pools = self._document.setdefault("pool", {})
        if not isinstance(stated, dict):
            yield "pool: expected tables with a name, [pool.NAME]"
        elif isinstance(pools, dict):  # Otherwise the schema refuses the main file.
            for name, pool in stated.items():
                shown = paths.show(("pool", name))
                if name in pools:
                    other = self._pool_files.get(name, "the main file")
                    yield f"{shown}: {other} already has a pool of that name; rename one of them"
                else:
                    pools[name], file.origins[shown] = pool, shown
                    self._pool_files[name] = file.path

    def _add_routes(
        self, file: IncludedFile, here: paths.OptionPath, stated: Mapping[str, Any]
    ) -> Iterator[str]:
        yield from _misplaced(here, stated, ("name", "routes"))
        name = stated.get("name")
        added = stated.get("routes", [])
        if not isinstance(name, str) or name not in self._listeners:
            known = ", ".join(self._listeners) or "it has none"
            yield f"{paths.show(here, 'name')}: expected a listener of the main file: {known}"
        elif not isinstance(added, list):
            yield f"{paths.show(here, 'routes')}: expected a list of tables, [[listener.routes]]"
        elif added:
            option_path, listener = self._listeners[name]
            if listener.get("protocol") in ("tcp", "udp", "forward"):
                yield f"{paths.show(here, 'routes')}: requires an HTTP listener; {name} is not one"
            elif isinstance(routes := listener.setdefault("routes", []), list):
                for index, route in enumerate(added):
                    merged = paths.show(option_path, "routes", len(routes))
                    file.origins[merged] = paths.show(here, "routes", index)
                    routes.append(route)


def _misplaced(
    option_path: paths.OptionPath, keys: Iterable[str], allowed: tuple[str, ...]
) -> Iterator[str]:
    for key in keys:
        if key not in allowed:
            yield f"{paths.show(option_path, key)}: {_ONLY}; other settings belong in the main file"
