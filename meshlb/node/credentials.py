"""The secrets that authenticate operators and Redis clients.

Their files are read together with the configuration, so that a new token or password takes effect
only with a start, a reload, a push or a rotation. All four go through `NodeSecrets.read`, so that
is also where revoked credentials are refused.

A push applies one configuration file on all nodes; a rotation replaces a credential on all nodes.
"""

import os
from dataclasses import field
from typing import TYPE_CHECKING, Self

from meshlb.config import Settings
from meshlb.config.admin_tokens import AdminRole, AdminToken
from meshlb.config.credential_changes import SEED_BYTES, new_credential
from meshlb.config.credential_files import (
    CA,
    PASSWORD,
    TOKEN,
    CredentialFile,
    credential_paths,
    read_revoked,
)
from meshlb.config.kept_files import kept_path, with_contents
from meshlb.config.loader import read_token
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.net.admin_port.tls import AdminTls
    from meshlb.redis.clients.tls import RedisTls


@dataclass(frozen=True, slots=True)
class NodeSecrets:
    """The tokens, password and TLS settings that were read along with the current settings."""

    admin_token: str | None = field(default=None, repr=False)
    """The token of the admin API; None if it requires none."""
    redis_password: str | None = field(default=None, repr=False)
    """The password for Redis clients; None if they need none."""
    named_tokens: tuple[AdminToken, ...] = ()
    """The admin tokens that have a name, and the old tokens whose rotation is not finished."""
    admin_tls: AdminTls | None = field(default=None, repr=False)
    """The admin API's certificate and its checks of client certificates; None if it has no TLS."""
    redis_tls: RedisTls | None = field(default=None, repr=False)
    """The TLS settings of the Redis port, if it has any."""
    old_password_digest: bytes | None = field(default=None, repr=False)
    """The SHA-256 of the previous Redis password, which works until its rotation is finished."""
    files: tuple[CredentialFile, ...] = ()
    """The files of the tokens, the password and the CA."""
    revoked_files: tuple[CredentialFile, ...] = ()
    """The `files` that contain a revoked credential.

    A random credential is in force in its place, because without any, everybody would get in.
    """
    revoked: frozenset[tuple[str, bytes]] = field(default=frozenset(), repr=False)
    """The kind and the digest of each credential that is known to be revoked."""

    @classmethod
    def read(cls, settings: Settings, revoked: frozenset[tuple[str, bytes]] = frozenset()) -> Self:
        """Read the credential files that `settings` name.

        Args:
            revoked: the credentials that were known to be revoked before. They stay revoked, even
                if a tool has deleted the history of rotations that is stored with each file.

        Raises:
            ValueError: a file cannot be read, or contains no token.
        """
        files = tuple(
            CredentialFile.read(*label_and_path) for label_and_path in credential_paths(settings)
        )

        # Replace each revoked credential with a random one, which nobody knows. The files stay as
        # they are: `with_contents` and `kept_path` make paths that are read from memory.
        revoked |= read_revoked(files)
        refused = tuple(file for file in files if (file.kind, file.digest) in revoked)
        substitutes = {
            file.path: new_credential(file.label, os.urandom(SEED_BYTES)) for file in refused
        }
        settings = with_contents(settings, substitutes)
        credentials_by_label = {
            file.label: read_token(kept_path(file.path, substitutes.get(file.path, file.content)))
            for file in files
            if file.label != CA
        }

        # While a rotation is unfinished, the old credential works too. Only its digest is known.
        old_digests = {
            file.label: file.overlapping_digest
            for file in files
            if (file.kind, file.overlapping_digest) not in revoked
        }
        names_and_roles = {
            f"{TOKEN} {token.name}": (token.name, token.role) for token in settings.admin.tokens
        }
        named_tokens = [
            AdminToken(*name_and_role, credentials_by_label[label])
            for label, name_and_role in names_and_roles.items()
        ]
        named_tokens += [
            AdminToken(*name_and_role, digest.hex(), is_digest=True)
            # The main token has no name, and may do everything.
            for label, name_and_role in {
                **names_and_roles,
                TOKEN: ("", AdminRole.EVERYTHING),
            }.items()
            if (digest := old_digests.get(label))
        ]
        return cls(
            credentials_by_label.get(TOKEN),
            credentials_by_label.get(PASSWORD),
            named_tokens=tuple(named_tokens),
            admin_tls=_admin_tls(settings),
            redis_tls=_redis_tls(settings),
            old_password_digest=old_digests.get(PASSWORD),
            files=files,
            revoked_files=refused,
            revoked=revoked,
        )


def _admin_tls(settings: Settings) -> AdminTls | None:
    if settings.admin.tls is None:
        return None
    from meshlb.net.admin_port.tls import AdminTls  # Slow to import, and many nodes never need it.

    return AdminTls.read(settings)


def _redis_tls(settings: Settings) -> RedisTls | None:
    if settings.redis is None or settings.redis.tls is None:
        return None
    from meshlb.redis.clients.tls import RedisTls

    return RedisTls.read(settings)
