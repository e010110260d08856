"""Settings whose files keep the contents that they had when the settings were applied.

A restarted worker applies the settings again, and so does a node that replaces one certificate or
credential. By then other files may be gone, or be staged for the next reload. So the paths of
certificates and credentials become `KeptPath`s, which are read from memory.
"""

import hmac
import io
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path, PosixPath
from typing import Any, Final

from meshlb.config.credential_files import credential_paths
from meshlb.config.schema import Settings, Table

OF_TLS: Final = frozenset(("ca", "cert", "client_ca", "client_crl", "issuer_file", "key"))
"""The options that name certificates, their keys, CAs and revocation lists."""

_KEPT: Final = OF_TLS | {
    *("credentials_file", "parent_credentials_file", "users_file"),
    *("password_file", "token_file"),
}

OF_DATA_PLANE: Final = ("listeners", "pools")
OF_NODE: Final = (*OF_DATA_PLANE, "admin", "cluster", "pubsub", "redis")
"""The sections whose files are read with the configuration; others read theirs when needed."""


class KeptPath(PosixPath):
    """A path that is read from memory. It equals the plain path, so messages name the real file.

    Attributes:
        content: None for a path that is derived from a kept one, which is read from the disk.
    """

    content: bytes | None = None

    def open(self, mode: str = "r", *args: Any, **options: Any) -> Any:
        """Open the content, if it is to be read as bytes."""
        if self.content is None or mode != "rb":
            return super().open(mode, *args, **options)
        return io.BytesIO(self.content)

    def __reduce__(self) -> tuple[Any, ...]:
        return kept_path, (str(self), self.content)


def kept_path(path: Path | str, content: bytes | None) -> KeptPath:
    """Return `path` with this `content`."""
    kept = KeptPath(str(path))
    kept.content = content
    return kept


def tables_of(settings: Settings, sections: tuple[str, ...] = OF_NODE) -> Iterator[Table]:
    """Yield all tables in these sections, at any depth."""
    for section in sections:
        yield from _tables(getattr(settings, section))


def _tables(value: object) -> Iterator[Table]:
    if isinstance(value, Table):
        yield value
        value = vars(value)
    if isinstance(value, tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            if each:
                yield from _tables(each)


def contents_of(settings: Settings, sections: tuple[str, ...] = OF_DATA_PLANE) -> dict[Path, bytes]:
    """Return the content of each readable file that these sections name."""
    found: dict[Path, bytes] = {}
    for table in tables_of(settings, sections):
        for option in _KEPT.intersection(vars(table)):
            if isinstance(path := getattr(table, option), Path) and path not in found:
                with suppress(OSError):
                    found[path] = path.read_bytes()
    return found


def with_contents(settings: Settings, contents: Mapping[Path, bytes]) -> Settings:
    """Return `settings` with paths that are read as these `contents`; other paths stay."""
    kept: dict[Path, Path] = {path: kept_path(path, each) for path, each in contents.items()}
    sections = {
        name: _changed(getattr(settings, name), lambda path: kept.get(path, path))
        for name in (OF_NODE if kept else ())
    }
    return settings.model_copy(update=sections)


def proof_of_reading(content: bytes) -> bytes:
    """Return a digest that only a reader of `content` knows, as no status or message has it."""
    return hmac.digest(b"meshlb proof of reading", content, "sha256")


def kept_if_needed(settings: Settings) -> Settings:
    """Return `settings` with `KeptPath`s if one of its files may be replaced without a reload."""
    may_rotate = settings.cluster is not None and any(credential_paths(settings))
    if not (may_rotate or settings.node.watch_certificates):
        return settings
    return with_contents(settings, contents_of(settings, OF_NODE))


def _changed(value: Any, change: Callable[[Path], Path], name: str = "") -> Any:
    """Return `value` of the option `name`, with `change` applied to each file in it."""
    match value:
        case Path() if name in _KEPT:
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
