"""Invitations: give a machine with a valid token all files that it needs to join the cluster.

`meshlb invite` on a member prints a token, and the operator passes it to `meshlb join` on the new
machine. The token contains the addresses of members, and a key that is valid until a certain time.
The key is derived from the inviting member's credentials, so that member need not store any token.
The member that `meshlb join` asks returns its configuration files, encrypted with that key; without
the token, the response is useless.
"""

__lazy_modules__ = [
    "cryptography.hazmat.primitives.serialization",
    "meshlb.config.certificates.formats",
]

import base64
import hmac
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from meshlb.config import Settings, includes, paths
from meshlb.config.attached_files import (
    files_needed_by,
    path_inside,
    per_node_tls_files,
    unpushed_redis_tls_files,
)
from meshlb.config.certificates.formats import keys_in
from meshlb.config.credential_files import TOKEN, digest_of, history_path
from meshlb.config.loader import read_content
from meshlb.config.schema import ClusterSettings
from meshlb.core.configuration.keyring import KeyBook
from meshlb.files.existence import file_exists
from meshlb.files.foreign_paths import open_to_read
from meshlb.store.files import keyring_file
from meshlb.wire.seal import cluster_label
from meshlb.wire.topics import PayloadCodec

TOKEN_LIFETIME_S: Final = 3_600

CLI_FILES: Final = ("environment", "ca.pem")
"""The files that `meshlb` commands need; they are sent although no option names them."""

_CRYPTO_LABEL: Final = b"meshlb invitation"
"""Goes into each HMAC and encryption here, so that the results are of no use elsewhere."""
_NONCE_BYTES: Final = 12


class InvitationError(Exception):
    """A token or a response cannot be used; the text says why."""


class JoinToken(NamedTuple):
    """The token that the operator copies to the new machine."""

    cluster: str
    until: int
    """When the token expires, in seconds since 1970."""
    members: tuple[str, ...]
    """The URLs of the members' admin APIs."""
    key: bytes
    """The key with which the members encrypt their files for the holder of this token."""

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(_TOKEN_CODEC.pack(self)).decode().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Parse a token.

        Raises:
            InvitationError: the text is not a token, or part of it is missing.
        """
        try:
            packed = base64.urlsafe_b64decode(text.strip() + "=" * (-len(text.strip()) % 4))
            return _TOKEN_CODEC.unpack(packed)
        except ValueError:
            raise InvitationError(
                "not a join token, or part of it is missing; `meshlb invite` on a node prints a"
                " new one"
            ) from None


class InvitationFiles(NamedTuple):
    """The files that a member returns to an invited machine."""

    own: str
    """The host of the member that sends the files, as it appears in them."""
    config: str
    """The name of the configuration file."""
    content: Mapping[str, tuple[int, bytes]]
    """The mode and the content of each file by name, the configuration included."""
    members: tuple[tuple[str, str], ...] = ()
    """The names and addresses of the live members; empty in some backups."""

    def document(self, name: str) -> dict[str, Any]:
        """Return the parsed TOML of a file; empty if it is missing, or has become invalid."""
        return includes.parse_or_empty(self.content[name][1]) if name in self.content else {}

    def own_file_name(self, folder: Path) -> str:
        """Return the name of the file that has the settings of this member alone.

        That is the file in the option `node.own_file`, or else the main file. `folder` is where the
        files are, or will be written.
        """
        for _, own_file in paths.find(self.document(self.config), "node.own_file"):
            if (name := os.path.relpath(folder / str(own_file), folder)) in self.content:
                return name
        return self.config

    def per_machine_keys(self, folder: Path) -> set[str]:
        """Return the names of the certificates and keys that each machine must have for itself."""
        return per_node_tls_files(
            self.document(self.config), self.document(self.own_file_name(folder)), folder
        )

    def without_per_machine_keys(self, folder: Path) -> InvitationFiles:
        """Return these files without the per-machine certificates and keys, or copies of those."""
        excluded = {*self.per_machine_keys(folder), *_copies_of_per_machine_keys(self, folder)}
        return self._replace(
            content={name: file for name, file in self.content.items() if name not in excluded}
        )


_TOKEN_CODEC: Final = PayloadCodec(JoinToken)
_FILES_CODEC: Final = PayloadCodec(InvitationFiles)


def secret_in_use(cluster: ClusterSettings, data_dir: Path | None) -> bytes:
    """Return the cluster secret with which a node encrypts.

    After a rotation it may only be in the keyring in `data_dir`, if the configuration is read-only.
    """
    configured = KeyBook.of(cluster.secrets)
    saved = keyring_file(data_dir, cluster_label(cluster.name)).peek()
    keyring = saved and configured.merge(saved).keyring()
    return (keyring or cluster).secrets[0]


def inviting_secret(
    secret: bytes, settings: Settings, revoked: frozenset[tuple[str, bytes]] = frozenset()
) -> bytes:
    """Derive the secret for tokens from the cluster's `secret`, the admin token and the TLS key.

    The files of an invitation reveal all three, so only somebody who has all three may make one.
    `revoked` has the kind and the digest of each credential that is no longer valid.

    Raises:
        ValueError: one of the files cannot be read, is empty, or has a `revoked` token.
    """
    tls = settings.cluster.tls if settings.cluster else None
    for file in (settings.admin.token_file, tls.key if tls else None):
        if file is not None:
            # Read the file on disk, as `meshlb invite` does: a plain `Path` bypasses the content
            # that the node has cached in `file`. During `meshlb init`, only that content exists so
            # far.
            on_disk = Path(str(file))
            content = read_content(on_disk if file_exists(on_disk) else file, open_to_read)
            if not content.strip():
                raise ValueError(f"{on_disk}: the file is empty")
            if (TOKEN, digest_of(content)) in revoked:
                raise ValueError(f"{on_disk}: the token is revoked; put the current one there")
            secret = hmac.digest(secret, _CRYPTO_LABEL + content.strip(), "sha256")
    return secret


def derive_token_key(secret: bytes, cluster: str, until: int) -> bytes:
    """Return the key of all tokens of a cluster that expire at `until`."""
    return hmac.digest(secret, _CRYPTO_LABEL + b"%d " % until + cluster.encode(), "sha256")


def make_proof(key: bytes, nonce: str | None = None) -> str:
    """Return `NONCE.HMAC`, which proves possession of a token without revealing its `key`."""
    nonce = os.urandom(_NONCE_BYTES).hex() if nonce is None else nonce
    return f"{nonce}.{hmac.digest(key, _CRYPTO_LABEL + nonce.encode(), 'sha256').hex()}"


def is_valid_proof(text: str, key: bytes) -> bool:
    """Return whether `make_proof` has made `text` with `key`."""
    return text.isascii() and hmac.compare_digest(text, make_proof(key, text.partition(".")[0]))


def collect_node_files(config: Path, own_host: str) -> InvitationFiles:
    """Return the files that a node like this one needs; `own_host` is this node's host.

    These are the configuration and the files that it names, except for this machine's own keys.
    Other files stay here: they may be keys too, and no `meshlb push` would keep their copies up to
    date.
    """
    config = config.absolute()
    content = dict[str, tuple[int, bytes]]()
    for name in (config.name, *files_needed_by(config), *CLI_FILES, *_cli_ca_file(config.parent)):
        # A credential's history file lists the values that it has replaced.
        for path in (config.parent / name, history_path(config.parent / name)):
            if path == config or (file_exists(path) and path.is_file() and _should_read(path)):
                with open_to_read(path) as file:
                    mode = os.fstat(file.fileno()).st_mode & 0o777
                    content[str(path.relative_to(config.parent))] = mode, file.read()
    return InvitationFiles(own_host, config.name, content).without_per_machine_keys(config.parent)


def _copies_of_per_machine_keys(files: InvitationFiles, folder: Path) -> Iterator[str]:
    """Yield the Redis port's TLS files, if they contain this machine's cluster or admin key.

    Those files are otherwise sent, and would reveal that key under another name.
    """
    main_document = files.document(files.config)
    own_document = files.document(files.own_file_name(folder))
    redis_files = unpushed_redis_tls_files(main_document, folder) & files.content.keys()
    redis_forms = {
        form for name in redis_files for form in _comparable_forms(files.content[name][1])
    }
    if not redis_files:
        return

    for table in ("cluster", "admin"):
        for _, name in paths.find([main_document, own_document], f"*.{table}.tls.key"):
            with suppress(ValueError):
                key = read_content(folder / str(name), open_to_read)
                if redis_forms.intersection(_comparable_forms(key)):
                    yield from redis_files


def _comparable_forms(content: bytes) -> Iterator[bytes]:
    """Yield values by which two files with the same private key can be recognised.

    These are the file's content, and the public half of each private key in it, whatever the
    format.
    """
    yield content
    for key in keys_in(Path("key"), content):
        public = key.parsed.public_key()
        yield bytes(public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def _cli_ca_file(folder: Path) -> list[str]:
    """Return the admin API's CA file, as `environment` names it, if readable and in `folder`."""
    with suppress(OSError, UnicodeError), open_to_read(folder / "environment") as file:
        for name in re.findall(r"""(?m)^MESHLB_ADMIN_CA=["']?([^"'\n]+)""", file.read().decode()):
            if (path := path_inside(name, folder)) and os.access(path, os.R_OK):
                return [str(path.relative_to(folder))]
    return []


def _should_read(path: Path) -> bool:
    """Return False for a file of `CLI_FILES` that is unreadable; a node can do without it."""
    return path.name not in CLI_FILES or os.access(path, os.R_OK)


def pack_files(files: InvitationFiles) -> bytes:
    """Encode the files, for an invitation or a backup."""
    return _FILES_CODEC.pack(files)


def unpack_files(packed: bytes) -> InvitationFiles:
    """Decode the files, and drop those whose paths lead out of the configuration's folder.

    Raises:
        ValueError: `packed` is malformed.
    """
    files = _FILES_CODEC.unpack(packed)
    folder = Path("/folder")  # Any folder will do for checking relative paths.
    located = ((path_inside(name, folder), file) for name, file in files.content.items())
    return files._replace(
        content={str(path.relative_to(folder)): file for path, file in located if path}
    )


def encrypt_files(files: InvitationFiles, key: bytes) -> bytes:
    """Encrypt the files for the holder of the token."""
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, pack_files(files), _CRYPTO_LABEL)


def decrypt_files(sealed: bytes, key: bytes) -> InvitationFiles:
    """Decrypt the files that `encrypt_files` has encrypted.

    Raises:
        InvitationError: they were encrypted with another key.
    """
    try:
        plain = AESGCM(key).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], _CRYPTO_LABEL)
        return unpack_files(plain)
    except InvalidTag, ValueError:
        raise InvitationError(
            "the cluster's secrets differ from those that this token was made with; run"
            " `meshlb invite` on the member, with the release that its node runs"
        ) from None


def invite(cluster: str, secret: bytes, members: Sequence[str], now: float) -> JoinToken:
    """Return a token that is valid for `TOKEN_LIFETIME_S` from `now`."""
    until = int(now) + TOKEN_LIFETIME_S
    return JoinToken(cluster, until, tuple(members), derive_token_key(secret, cluster, until))
