"""The secrets that authenticate operators and Redis clients.

Owns when their files are read: together with the configuration, so that a new token or password
takes effect with a reload or a push, and at no other moment.
"""

from dataclasses import field
from typing import TYPE_CHECKING, Self

from meshlb.config import Settings
from meshlb.config.admin_tokens import AdminToken
from meshlb.config.loader import read_token
from meshlb.records import dataclass

if TYPE_CHECKING:
    from meshlb.admin.tls import AdminTls
    from meshlb.redis.clients.tls import RedisTls


@dataclass(frozen=True, slots=True)
class NodeSecrets:
    """The secrets as they were when the settings in force were read."""

    admin_token: str | None = field(default=None, repr=False)
    """The token of the admin API; None if it requires none."""
    redis_password: str | None = field(default=None, repr=False)
    """The password for Redis clients; None if they need none."""
    named_tokens: tuple[AdminToken, ...] = ()
    """The further tokens of the admin API."""
    admin_tls: "AdminTls | None" = field(default=None, repr=False)
    """The certificate of the admin API, and its demands on clients; None if it has no TLS."""
    redis_tls: "RedisTls | None" = field(default=None, repr=False)
    """The TLS settings of the Redis port, if it has any."""

    @classmethod
    def read(cls, settings: Settings) -> Self:
        """Read the files that `settings` name.

        Raises:
            ValueError: a file cannot be read, or contains no token.
        """
        clients = settings.redis_clients
        files = settings.admin.token_file, None if clients is None else clients.password_file
        token, password = (None if file is None else read_token(file) for file in files)
        named = (
            AdminToken(it.name, it.role, read_token(it.token_file)) for it in settings.admin.tokens
        )
        return cls(
            token,
            password,
            named_tokens=tuple(named),
            admin_tls=_admin_tls(settings),
            redis_tls=_redis_tls(settings),
        )


def _admin_tls(settings: Settings) -> "AdminTls | None":
    if settings.admin.tls is None:
        return None
    from meshlb.admin.tls import AdminTls  # Slow to import, and many nodes never need it.

    return AdminTls.read(settings)


def _redis_tls(settings: Settings) -> "RedisTls | None":
    if settings.redis_clients is None or settings.redis_clients.tls is None:
        return None
    from meshlb.redis.clients.tls import RedisTls

    return RedisTls.read(settings)
