"""The files of admin tokens, the Redis password and the CA, and the history of their rotations.

A file holds only the current credential, so that other programs can read it.
Its history is in `FILE.replaced`, with a line for each rotation: the old and the new SHA-256, then
`overlap` while the old credential still works, or `finished` once it is revoked for good.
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
"""The labels of credentials, as `meshlb keys rotate` accepts them.

The label of a token in `admin.tokens` is `token NAME`.
"""

HISTORY_MAX: Final = 256
"""The most rotations that a history keeps.

A credential from before these is not recognised as replaced, and is taken for one that was set on
this node alone.
"""

REVOKED_FILE: Final = "revoked"
"""The name of the file in `data_dir` that lists revoked credentials.

It is needed in addition to the histories, because a tool may delete those.
"""

_HISTORY_SUFFIX: Final = ".replaced"
_HISTORY_HEADING: Final = (
    "# Written by `meshlb keys rotate`: the SHA-256 of each old and new credential.\n"
)
_history_line = re.compile(r"(?m)^([0-9a-f]{64}) ([0-9a-f]{64}) (finished|overlap)\b")


class Replacement(NamedTuple):
    """One rotation in a history: the digests of the old credential and of its successor."""

    old: bytes
    new: bytes
    is_finished: bool
    """Whether the old credential is revoked; False during the overlap, in which both work."""


@dataclass(frozen=True, slots=True)
class CredentialFile:
    """The file of a credential, as it was read, with the history of its rotations."""

    label: str
    path: Path
    content: bytes = field(repr=False)
    history: tuple[Replacement, ...] = field(repr=False)

    @classmethod
    def read(cls, label: str, path: Path) -> Self:
        """Read a credential's file and its history; raise `ValueError` if the file is unreadable.

        `path` may be a `KeptPath` or a `DraftPath`, which is read from a copy in memory or from a
        staged new version. The result has that content, and a plain path.
        """
        return cls(label, Path(str(path)), read_content(path), read_history(path))

    @property
    def digest(self) -> bytes:
        """The digest of the current credential."""
        return digest_of(self.content)

    @property
    def kind(self) -> str:
        """The kind of credential: `TOKEN`, `PASSWORD` or `CA`, without the name of a token."""
        return self.label.partition(" ")[0]

    @property
    def overlapping_digest(self) -> bytes | None:
        """The digest of the previous credential if it still works; otherwise None.

        Editing the file ends this overlap, since no rotation then leads to the current digest.
        """
        digest = self.digest
        return next(
            (
                rotation.old
                for rotation in self.history
                if rotation.new == digest and not rotation.is_finished
            ),
            None,
        )


def credential_paths(settings: Settings) -> Iterator[tuple[str, Path]]:
    """Yield (label, file) for each credential; the admin and Redis ports may each have a CA."""
    admin = settings.admin
    redis = settings.redis
    if admin.token_file is not None:
        yield TOKEN, admin.token_file
    yield from ((f"{TOKEN} {token.name}", token.token_file) for token in admin.tokens)
    if redis is not None and redis.password_file is not None:
        yield PASSWORD, redis.password_file
    issuer_files = (port.tls.issuer_file for port in (admin, redis) if port and port.tls)
    yield from ((CA, path) for path in dict.fromkeys(filter(None, issuer_files)))


def normalized(content: bytes) -> bytes:
    """Return a credential without what editors add: a BOM, CRs and surrounding white space."""
    with suppress(ValueError):
        content = text_of(Path(), content).encode()
    return content.replace(b"\r", b"").strip()


def digest_of(content: bytes) -> bytes:
    """Return the SHA-256 of the credential in a file."""
    return hashlib.sha256(normalized(content)).digest()


def history_path(path: Path) -> Path:
    """Return the file with the history of the credential in `path`."""
    return Path(f"{path}{_HISTORY_SUFFIX}")


def read_history(path: Path) -> tuple[Replacement, ...]:
    """Return the history of the credential in `path`, oldest first, as far as it can be read."""
    try:
        text = read_content(history_path(path), open_to_read).decode(errors="replace")
    except ValueError:
        return ()
    return tuple(
        Replacement(bytes.fromhex(old), bytes.fromhex(new), state == "finished")
        for old, new, state in _history_line.findall(text)
    )


def history_content(history: Iterable[Replacement]) -> bytes:
    """Return the content of the file at `history_path`."""
    lines = (
        f"{old.hex()} {new.hex()} {'finished' if is_finished else 'overlap'}\n"
        for old, new, is_finished in history
    )
    return "".join((_HISTORY_HEADING, *lines)).encode()


def was_replaced(path: Path, content: bytes) -> bool:
    """Return whether `content` is a credential that a rotation has replaced in `path`."""
    replaced_digests = {rotation.old for rotation in read_history(path)}
    return bool(replaced_digests) and digest_of(content) in replaced_digests


def read_revoked(files: Sequence[CredentialFile]) -> frozenset[tuple[str, bytes]]:
    """Return the kind and the digest of each revoked credential.

    A revoked credential may reappear under another file name, so all histories in the folders of
    `files` are read. Kinds are kept apart, so that rotating a token does not revoke a password that
    equals it.
    """
    histories = [(file.kind, file.history) for file in files]
    paths = {file.path for file in files}
    kinds = {file.kind for file in files}
    for folder in {path.parent for path in paths}:
        paths_with_history = {
            history.with_suffix("") for history in folder.glob(f"*{_HISTORY_SUFFIX}")
        }
        # The kind of a file that is not among `files` is unknown, so its history counts for all.
        for other_path in paths_with_history - paths:
            histories += [(kind, read_history(other_path)) for kind in kinds]
    return frozenset(
        (kind, rotation.old)
        for kind, history in histories
        for rotation in history
        if rotation.is_finished
    )


def pack_revoked(revoked: Iterable[tuple[str, bytes]]) -> bytes:
    """Return the content of `REVOKED_FILE`."""
    return "".join(f"{kind} {digest.hex()}\n" for kind, digest in sorted(revoked)).encode()


def saved_revoked(data_dir: Path | None) -> frozenset[tuple[str, bytes]]:
    """Return the (kind, digest) pairs in `REVOKED_FILE`, as far as it can be read."""
    text = ""
    if data_dir is not None:
        with suppress(ValueError):
            path = data_dir / REVOKED_FILE
            text = read_content(path, open_to_read).decode(errors="replace")
    found = re.findall(r"(?m)^(\S+) ([0-9a-f]{64})$", text)
    return frozenset((kind, bytes.fromhex(digest)) for kind, digest in found)


def known_revoked(settings: Settings) -> frozenset[tuple[str, bytes]]:
    """Return the (kind, digest) pairs that the histories or `REVOKED_FILE` list as revoked.

    This is for commands, which may be unable to read some of the files and skip these.
    """
    files = []
    for label_and_path in credential_paths(settings):
        with suppress(ValueError):
            files.append(CredentialFile.read(*label_and_path))
    return read_revoked(files) | saved_revoked(settings.node.data_dir)


def why_refused(file: CredentialFile) -> str:
    """Return the message about a file that has a revoked credential."""
    return (
        f"{file.label}: {file.path} has a credential that `meshlb keys rotate` has revoked; put the"
        " current one or a new one there, and into any tool that writes this file, and send the"
        " node a SIGHUP"
    )
