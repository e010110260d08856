"""Keeps in memory the content that certificate and credential files had when they were applied.

A restarted worker applies the settings again, and so does a node that replaces one certificate or
credential. By then other files may be gone, or be staged for the next reload. So in the settings,
the paths of certificates and credentials are replaced by `KeptPath`s, which are read from a
snapshot in memory.
"""

import hmac
import io
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PosixPath
from typing import Any, Final

from meshlb.config.credential_files import credential_paths
from meshlb.config.schema import Settings, Table

TLS_FILE_OPTIONS: Final = frozenset(("ca", "cert", "client_ca", "client_crl", "issuer_file", "key"))
"""The options that name certificates, their keys, CAs and revocation lists."""

_SNAPSHOT_OPTIONS: Final = TLS_FILE_OPTIONS | {
    *("credentials_file", "parent_credentials_file", "users_file"),
    *("password_file", "token_file"),
}
"""The options whose files are kept in memory."""

DATA_PLANE_SECTIONS: Final = ("listeners", "pools")
NODE_SECTIONS: Final = (*DATA_PLANE_SECTIONS, "admin", "cluster", "redis")
"""The sections of the settings whose files are read together with the configuration.

Other sections read their files when they need them.
"""


class KeptPath(PosixPath):
    """A path whose content is kept in memory, and is read from there.

    It equals the plain path, so messages name the real file.

    Attributes:
        content: the file's content. It is None in a path that is derived from a `KeptPath`, such as
            its parent; such a path is read from the disk.
    """

    content: bytes | None = None

    def open(self, mode: str = "r", *args: Any, **options: Any) -> Any:
        """Open the content in memory if the mode is "rb", and otherwise the real file."""
        if self.content is None or mode != "rb":
            return super().open(mode, *args, **options)
        return io.BytesIO(self.content)

    def __reduce__(self) -> tuple[Any, ...]:
        """Include the content when the path is pickled."""
        return kept_path, (str(self), self.content)


def kept_path(path: Path | str, content: bytes | None) -> KeptPath:
    """Return a `KeptPath` for `path` that is read as `content`."""
    kept = KeptPath(str(path))
    kept.content = content
    return kept


def tables_of(settings: Settings, sections: tuple[str, ...] = NODE_SECTIONS) -> Iterator[Table]:
    """Yield all tables in these sections, at any depth."""
    for section in sections:
        yield from _nested_tables(getattr(settings, section))


def _nested_tables(value: object) -> Iterator[Table]:
    if isinstance(value, Table):
        yield value
        value = vars(value)
    if isinstance(value, tuple | Mapping):
        for child in value.values() if isinstance(value, Mapping) else value:
            if child:
                yield from _nested_tables(child)


def contents_of(
    settings: Settings, sections: tuple[str, ...] = DATA_PLANE_SECTIONS
) -> dict[Path, bytes]:
    """Return the content of each readable file that these sections name."""
    contents: dict[Path, bytes] = {}
    for table in tables_of(settings, sections):
        for option in _SNAPSHOT_OPTIONS.intersection(vars(table)):
            if isinstance(path := getattr(table, option), Path) and path not in contents:
                with suppress(OSError):
                    contents[path] = path.read_bytes()
    return contents


def with_contents(settings: Settings, contents: Mapping[Path, bytes]) -> Settings:
    """Return `settings` with a `KeptPath` for each path in `contents`; other paths stay."""
    kept_paths: dict[Path, Path] = {
        path: kept_path(path, content) for path, content in contents.items()
    }
    sections = {
        name: _map_paths(getattr(settings, name), lambda path: kept_paths.get(path, path))
        for name in (NODE_SECTIONS if kept_paths else ())
    }
    return settings.model_copy(update=sections)


def proof_of_reading(content: bytes) -> bytes:
    """Return a digest with which a command proves to the node that it can read a file.

    Unlike the file's plain digest, this one appears in no status and no message.
    """
    return hmac.digest(b"meshlb proof of reading", content, "sha256")


def with_snapshots_if_needed(settings: Settings) -> Settings:
    """Return `settings` with `KeptPath`s if one of its files may be replaced without a reload."""
    # The members of a cluster may replace tokens, passwords and CAs by `meshlb keys rotate`.
    may_rotate = settings.cluster is not None and any(credential_paths(settings))
    if not (may_rotate or settings.node.watch_certificates):
        return settings
    return with_contents(settings, contents_of(settings, NODE_SECTIONS))


def _map_paths(value: Any, change: Callable[[Path], Path], name: str = "") -> Any:
    """Return the value of the option `name`, with `change` applied to each kept file's path in it.

    A table or a tuple in which nothing changes is returned as the same object.
    """
    match value:
        case Path() if name in _SNAPSHOT_OPTIONS:
            return change(value)
        case Table():
            old_and_new = {
                option: (getattr(value, option), _map_paths(getattr(value, option), change, option))
                for option in type(value).model_fields
            }
            updates = {option: new for option, (old, new) in old_and_new.items() if new is not old}
            return value.model_copy(update=updates) if updates else value
        case tuple() if any(isinstance(item, Table) for item in value):
            new_items = tuple([_map_paths(item, change) for item in value])
            is_unchanged = all(new is old for new, old in zip(new_items, value, strict=True))
            return value if is_unchanged else new_items
        case Mapping() if any(isinstance(item, Table) for item in value.values()):
            return {key: _map_paths(item, change) for key, item in value.items()}
    return value
