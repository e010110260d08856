"""The named tokens of the admin API, and their roles."""

from dataclasses import field
from enum import StrEnum, auto

from meshlb.records import dataclass


class AdminRole(StrEnum):
    """The rights of a token; each role includes those before it."""

    READ = auto()
    STEER = auto()
    EVERYTHING = auto()

    def includes(self, other: "AdminRole") -> bool:
        """Return whether this role may do all that `other` may."""
        roles = list(AdminRole)
        return roles.index(self) >= roles.index(other)


@dataclass(frozen=True, slots=True)
class AdminToken:
    """A token as it was read from its file; that of `admin.token_file` has no name."""

    name: str
    role: AdminRole
    secret: str = field(repr=False)
    is_digest: bool = False
    """True for a token that is being replaced: `secret` is then its SHA-256 in hexadecimal."""
