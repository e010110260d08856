"""The files that settings name, with their contents from when the member applied these settings.

A worker that replaces another one may start days later. By then a file may have changed or be gone,
while the other workers would not notice before a reload. So the member keeps the contents, and a
worker whose file has changed reads the former content instead, from a file in memory.

Owns which files these are. Must not know what they contain.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from meshlb.config.schema import Settings
from meshlb.config.schema.table import Table
from meshlb.files.memory_files import memory_file, path_of

NAMED: Final = frozenset(
    (
        *("ca", "cert", "client_ca", "client_crl", "key"),
        *("credentials_file", "parent_credentials_file", "users_file"),
    )
)
"""The options that name a small file which a data plane reads."""


def contents_of(settings: Settings) -> dict[Path, bytes]:
    """Return the content of each readable file that listeners and pools name."""
    found: dict[Path, bytes] = {}

    def read(path: Path) -> Path:
        with suppress(OSError):
            found[path] = path.read_bytes()
        return path

    _with_files(settings, read)
    return found


class NamedFiles:
    """The files in memory of one worker. They last as long as the settings that name them."""

    def __init__(self) -> None:
        self._fds: list[int] = []

    def as_kept(self, settings: Settings, contents: Mapping[Path, bytes]) -> Settings:
        """Return `settings` with paths that lead to files with these `contents`."""
        named: dict[Path, Path] = {}

        def lead(path: Path) -> Path:
            if path not in named:
                named[path] = self._lead(path, contents.get(path))
            return named[path]

        return _with_files(settings, lead)

    def _lead(self, path: Path, content: bytes | None) -> Path:
        with suppress(OSError):
            if content is None or path.read_bytes() == content:
                return path
        if content is None:
            return path
        fd = memory_file()
        self._fds.append(fd)
        with open(fd, "wb", closefd=False) as file:
            file.write(content)
        return path_of(fd)

    def close(self) -> None:
        """Close the files in memory."""
        while self._fds:
            os.close(self._fds.pop())


def _with_files(settings: Settings, change: Callable[[Path], Path]) -> Settings:
    changed = {
        "listeners": _changed(settings.listeners, change),
        "pools": _changed(settings.pools, change),
    }
    return settings.model_copy(update=changed)


def _changed(value: Any, change: Callable[[Path], Path], name: str = "") -> Any:
    """Return `value` of the option `name`, with `change` applied to each file in it."""
    match value:
        case Path() if name in NAMED:
            return change(value)
        case Table():
            found = {
                option: (getattr(value, option), _changed(getattr(value, option), change, option))
                for option in type(value).model_fields
            }
            updates = {option: now for option, (before, now) in found.items() if now is not before}
            return value.model_copy(update=updates) if updates else value
        case tuple() if any(isinstance(each, Table) for each in value):
            changed = tuple([_changed(each, change) for each in value])
            same = all(now is before for now, before in zip(changed, value, strict=True))
            return value if same else changed
        case Mapping() if any(isinstance(each, Table) for each in value.values()):
            return {key: _changed(each, change) for key, each in value.items()}
    return value
