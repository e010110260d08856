"""The secrets that authenticate operators and Redis clients.

Their files are read together with the configuration, so that a new token or password takes effect
only with a start, a reload, a push or a rotation. All four go through `NodeSecrets.read`, so that
is also where revoked credentials are refused.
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
    """The secrets as they were when the settings in force were read."""

    admin_token: str | None = field(default=None, repr=False)
    """The token of the admin API; None if it requires none."""
    redis_password: str | None = field(default=None, repr=False)
    """The password for Redis clients; None if they need none."""
    named_tokens: tuple[AdminToken, ...] = ()
    """The further tokens of the admin API, and those whose rotation is not finished."""
    admin_tls: "AdminTls | None" = field(default=None, repr=False)
    """The certificate of the admin API, and its demands on clients; None if it has no TLS."""
    redis_tls: "RedisTls | None" = field(default=None, repr=False)
    """The TLS settings of the Redis port, if it has any."""
    earlier_password: bytes | None = field(default=None, repr=False)
    """The SHA-256 of the previous Redis password, which works until its rotation is finished."""
    files: tuple[CredentialFile, ...] = ()
    """The files of the tokens, the password and the CA."""
    refused: tuple[CredentialFile, ...] = ()
    """The `files` that have a revoked credential. A random one is in force in its place, because
    without any, everybody would get in."""
    revoked: frozenset[tuple[str, bytes]] = field(default=frozenset(), repr=False)
    """The kind and the digest of each credential that is known to be revoked."""

    @classmethod
    def read(cls, settings: Settings, revoked: frozenset[tuple[str, bytes]] = frozenset()) -> Self:
        """Read the files that `settings` name.

        Credentials that were `revoked` before stay so, even if a tool has deleted their history.

        Raises:
            ValueError: a file cannot be read, or contains no token.
        """
        files = tuple(CredentialFile.read(*each) for each in credential_paths(settings))
        revoked |= read_revoked(files)
        refused = tuple(it for it in files if (it.kind, it.digest) in revoked)
        random = {it.path: new_credential(it.label, os.urandom(SEED_BYTES)) for it in refused}
        settings = with_contents(settings, random)
        texts = {
            it.label: read_token(kept_path(it.path, random.get(it.path, it.content)))
            for it in files
            if it.label != CA
        }
        earlier = {it.label: it.earlier for it in files if (it.kind, it.earlier) not in revoked}
        holders = {f"{TOKEN} {it.name}": (it.name, it.role) for it in settings.admin.tokens}
        named = [AdminToken(*holder, texts[label]) for label, holder in holders.items()]
        named += [
            AdminToken(*holder, digest.hex(), is_digest=True)
            for label, holder in {**holders, TOKEN: ("", AdminRole.EVERYTHING)}.items()
            if (digest := earlier.get(label))
        ]
        return cls(
            texts.get(TOKEN),
            texts.get(PASSWORD),
            named_tokens=tuple(named),
            admin_tls=_admin_tls(settings),
            redis_tls=_redis_tls(settings),
            earlier_password=earlier.get(PASSWORD),
            files=files,
            refused=refused,
            revoked=revoked,
        )


def _admin_tls(settings: Settings) -> "AdminTls | None":
    if settings.admin.tls is None:
        return None
    from meshlb.net.admin_port.tls import AdminTls  # Slow to import, and many nodes never need it.

    return AdminTls.read(settings)


def _redis_tls(settings: Settings) -> "RedisTls | None":
    if settings.redis_clients is None or settings.redis_clients.tls is None:
        return None
    from meshlb.redis.clients.tls import RedisTls

    return RedisTls.read(settings)
