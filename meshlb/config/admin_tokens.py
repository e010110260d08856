"""The named tokens of the admin API, and their roles."""

from dataclasses import field
from enum import StrEnum, auto

from meshlb.records import dataclass


class AdminRole(StrEnum):
    """The rights of a token; each role includes those before it."""

    READ = auto()
    STEER = auto()
    """May also change where traffic goes, for example by draining a backend."""
    EVERYTHING = auto()

    def includes(self, other: AdminRole) -> bool:
        """Return whether this role may do all that `other` may."""
        roles = list(AdminRole)
        return roles.index(self) >= roles.index(other)


@dataclass(frozen=True, slots=True)
class AdminToken:
    """A token of the admin API, as it was read from its file."""

    name: str
    """The name in `admin.tokens`. The token in `admin.token_file` has no name."""
    role: AdminRole
    secret: str = field(repr=False)
    is_digest: bool = False
    """Whether `secret` is only the token's SHA-256 in hex, as for an old token that still works
    while `meshlb keys rotate` replaces it.
    """
