"""The files of admin tokens, the Redis password and the CA, and what each has contained before.

A file holds only the present credential, so releases up to 0.4.1 and other programs can read it.
`FILE.replaced` has a line for each rotation: the old and the new SHA-256, then `overlap` while the
old credential still works, or `finished` once it is revoked for good.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import field
from pathlib import Path
from typing import Final, NamedTuple, Self

from meshlb.config.loader import read_content
from meshlb.config.schema import Settings
from meshlb.files.foreign_paths import open_to_read
from meshlb.records import dataclass
from meshlb.text.saved_files import text_of

TOKEN: Final = "token"
PASSWORD: Final = "redis-password"
CA: Final = "ca"
"""The labels of credentials, as `meshlb keys rotate` takes them; a named token is `token NAME`."""

HISTORY_MAX: Final = 256
"""How many rotations the history keeps. An older credential is taken for a node's own."""

REVOKED_FILE: Final = "revoked"
"""The file in `data_dir` that lists revoked credentials, as a tool may delete their histories."""

_SUFFIX: Final = ".replaced"
_HEADING: Final = "# Written by `meshlb keys rotate`: the SHA-256 of each old and new credential.\n"
_line = re.compile(r"(?m)^([0-9a-f]{64}) ([0-9a-f]{64}) (finished|overlap)\b")


class Replacement(NamedTuple):
    """The digests of a credential and of its successor."""

    old: bytes
    new: bytes
    is_finished: bool
    """False while the old one still works."""


@dataclass(frozen=True, slots=True)
class CredentialFile:
    """The file of a credential, as it was read."""

    label: str
    path: Path
    content: bytes = field(repr=False)
    history: tuple[Replacement, ...] = field(repr=False)

    @classmethod
    def read(cls, label: str, path: Path) -> Self:
        """Read a file, also through a `KeptPath` or `DraftPath`; raise `ValueError` on failure."""
        return cls(label, Path(str(path)), read_content(path), read_history(path))

    @property
    def digest(self) -> bytes:
        """The digest of the present credential."""
        return digest_of(self.content)

    @property
    def kind(self) -> str:
        """The label without the name of a token."""
        return self.label.partition(" ")[0]

    @property
    def earlier(self) -> bytes | None:
        """The digest of the old credential during an overlap; editing the file ends the overlap."""
        digest = self.digest
        return next(
            (it.old for it in self.history if it.new == digest and not it.is_finished), None
        )


def credential_paths(settings: Settings) -> Iterator[tuple[str, Path]]:
    """Yield (label, file) for each credential; the admin and Redis ports may each have a CA."""
    admin = settings.admin
    redis = settings.redis_clients
    if admin.token_file is not None:
        yield TOKEN, admin.token_file
    yield from ((f"{TOKEN} {each.name}", each.token_file) for each in admin.tokens)
    if redis is not None and redis.password_file is not None:
        yield PASSWORD, redis.password_file
    issuers = (port.tls.issuer_file for port in (admin, redis) if port and port.tls)
    yield from ((CA, each) for each in dict.fromkeys(filter(None, issuers)))


def normalized(content: bytes) -> bytes:
    """Return a credential without what editors add: a byte order mark, CRs, and space around it."""
    with suppress(ValueError):
        content = text_of(Path(), content).encode()
    return content.replace(b"\r", b"").strip()


def digest_of(content: bytes) -> bytes:
    """Return the SHA-256 of the credential in a file."""
    return hashlib.sha256(normalized(content)).digest()


def history_path(path: Path) -> Path:
    """Return the file with the history of the credential in `path`."""
    return Path(f"{path}{_SUFFIX}")


def read_history(path: Path) -> tuple[Replacement, ...]:
    """Return the history of the credential in `path`, oldest first, as far as it can be read."""
    try:
        text = read_content(history_path(path), open_to_read).decode(errors="replace")
    except ValueError:
        return ()
    return tuple(
        Replacement(bytes.fromhex(old), bytes.fromhex(new), state == "finished")
        for old, new, state in _line.findall(text)
    )


def history_content(history: Iterable[Replacement]) -> bytes:
    """Return the content of the file at `history_path`."""
    lines = (
        f"{old.hex()} {new.hex()} {'finished' if is_finished else 'overlap'}\n"
        for old, new, is_finished in history
    )
    return "".join((_HEADING, *lines)).encode()


def was_replaced(path: Path, content: bytes) -> bool:
    """Return whether `content` is a credential that a rotation has replaced in `path`."""
    replaced = {each.old for each in read_history(path)}
    return bool(replaced) and digest_of(content) in replaced


def read_revoked(files: Sequence[CredentialFile]) -> frozenset[tuple[str, bytes]]:
    """Return the kind and the digest of each revoked credential.

    A credential may return in another file, so all histories in the folders of `files` are read.
    Kinds are kept apart, so that rotating a token does not end a password that equals it.
    """
    histories = [(each.kind, each.history) for each in files]
    paths = {each.path for each in files}
    kinds = {each.kind for each in files}
    for folder in {path.parent for path in paths}:
        for unused in {each.with_suffix("") for each in folder.glob(f"*{_SUFFIX}")} - paths:
            histories += [(kind, read_history(unused)) for kind in kinds]
    return frozenset((kind, it.old) for kind, each in histories for it in each if it.is_finished)


def pack_revoked(revoked: Iterable[tuple[str, bytes]]) -> bytes:
    """Return the content of `REVOKED_FILE`."""
    return "".join(f"{kind} {digest.hex()}\n" for kind, digest in sorted(revoked)).encode()


def saved_revoked(settings: Settings) -> frozenset[tuple[str, bytes]]:
    """Return what the node has saved in `REVOKED_FILE`, as far as it can be read."""
    text = ""
    if settings.node.data_dir is not None:
        with suppress(ValueError):
            path = settings.node.data_dir / REVOKED_FILE
            text = read_content(path, open_to_read).decode(errors="replace")
    found = re.findall(r"(?m)^(\S+) ([0-9a-f]{64})$", text)
    return frozenset((kind, bytes.fromhex(digest)) for kind, digest in found)


def known_revoked(settings: Settings) -> frozenset[tuple[str, bytes]]:
    """Return the revoked credentials for a command, which may be unable to read some files."""
    files = []
    for each in credential_paths(settings):
        with suppress(ValueError):
            files.append(CredentialFile.read(*each))
    return read_revoked(files) | saved_revoked(settings)


def why_refused(file: CredentialFile) -> str:
    """Return the message about a file that has a revoked credential."""
    return (
        f"{file.label}: {file.path} has a credential that `meshlb keys rotate` has revoked; put the"
        " current one or a new one there, and into any tool that writes this file, and send the"
        " node a SIGHUP"
    )
