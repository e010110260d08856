"""Records the content of the certificates, user lists and other files that settings name.

Settings hold only the paths of these files, so a renewed certificate leaves them equal. A node
therefore keeps the digest of each file in force. That tells it what a reload changes, and whether
it still runs the files of a push.
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshlb.config.changes import Difference
from meshlb.config.kept_files import NODE_SECTIONS, TLS_FILE_OPTIONS, tables_of
from meshlb.config.schema import PoolTlsSettings, Settings
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.records import dataclass


class NamedFile(NamedTuple):
    """The content of a file that the settings name."""

    digest: bytes
    """The SHA-256 of the content."""
    is_for_tls: bool = False
    """Whether the file has certificates, a key or revocation lists."""
    is_for_client_checks: bool = False
    """Whether the file decides which clients' certificates are accepted."""
    server_certificate: bytes = b""
    """The content if the node presents it to its clients; otherwise empty."""


NamedFiles = Mapping[Path, NamedFile]
"""The files by their `plain_path`."""


@dataclass(frozen=True, slots=True)
class ReplacedFile(Difference):
    """A file with another content; its `option_path` is only the name of the file."""

    def __str__(self) -> str:
        return f"file {self.option_path[0]}: {self.description}"

    @property
    def needs_restart(self) -> bool:
        return False


def plain_path(path: Path) -> Path:
    """Return `path` without `..`, and without the staged or kept content of a subclass."""
    return Path(os.path.normpath(str(path)))


def read_named_files(settings: Settings) -> NamedFiles:
    """Return the readable files that `settings` name. This blocks."""
    files: dict[Path, NamedFile] = {}
    named_paths: set[Path] = set()
    tls_files: set[Path] = set()
    client_check_files: set[Path] = set()
    server_certificates: set[Path] = set()
    for table in tables_of(settings, (*NODE_SECTIONS, "webhook")):
        for option, value in vars(table).items():
            if isinstance(value, ErrorPages):
                files |= {
                    plain_path(Path(page.path)): NamedFile(page.file_digest)
                    for _, pages in value
                    for page in pages
                }
            elif isinstance(value, Path) and option in TLS_FILE_OPTIONS:
                tls_files.add(value)
                if option == "cert" and not isinstance(table, PoolTlsSettings):
                    server_certificates.add(value)
                elif option in ("client_ca", "client_crl"):
                    client_check_files.add(value)
            # The node writes the `secrets_file` itself, and the settings have its content.
            elif isinstance(value, Path) and option.endswith("_file") and option != "secrets_file":
                named_paths.add(value)

    for path in sorted(named_paths | tls_files):
        with suppress(OSError):
            content = path.read_bytes()
            files[plain_path(path)] = NamedFile(
                hashlib.sha256(content).digest(),
                is_for_tls=path in tls_files,
                is_for_client_checks=path in client_check_files,
                server_certificate=content if path in server_certificates else b"",
            )
    return files


def replaced_files(old: NamedFiles, new: NamedFiles, folder: Path) -> tuple[Difference, ...]:
    """Return a difference for each file that both have with different contents.

    Files in `folder` are named relative to it.
    """
    folder = plain_path(folder)
    return tuple(
        ReplacedFile(
            (str(path.relative_to(folder) if path.is_relative_to(folder) else path),), "replaced"
        )
        for path, file in new.items()
        if old.get(path, file).digest != file.digest
    )
