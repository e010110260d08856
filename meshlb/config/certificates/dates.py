"""The validity periods of certificates, and the warnings about them.

The code that reads certificates is imported only when needed, as many nodes have none.

The log and `meshlb status` warn 14 days before a certificate, chain, CA, revocation list or
outgoing JSON Web Token expires. For regularly renewed items they warn only in the last fifth of the
lifetime (a tenth for tokens). These are revocation lists; certificates from ACME, of backends, or
renewed while the node ran; and certificates and tokens that last at most 12 hours. The system's
CAs, and files with more than 50 CAs, are not watched.
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from meshlb.records import dataclass

SOON: Final = timedelta(days=14)
"""How long before its expiry a certificate causes a warning."""

SHORT_LIVED: Final = timedelta(hours=12)
"""A certificate or token with at most this lifetime is assumed to be renewed automatically."""

SOON_SHARE: Final = 0.2
"""A renewal is overdue once only this share of the lifetime is left; most happen at a third."""


def notice(lifetime: timedelta, *, is_renewed: bool, share: float = SOON_SHARE) -> timedelta:
    """Return how long before its expiry an item causes a warning.

    An item that is renewed regularly (`is_renewed`) warns only once its renewal is overdue.
    """
    return min(SOON, lifetime * share) if is_renewed or lifetime <= SHORT_LIVED else SOON


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The validity period of a certificate, as of when its file was read."""

    path: Path
    begins: datetime
    ends: datetime
    names: tuple[str, ...] = ()
    is_renewed: bool = False
    chain_ends: datetime | None = field(default=None, compare=False)
    """When the first of the issuers in its file expires."""

    def condition(self, now: datetime) -> str:
        """Return why the certificate is not valid at `now`, or soon will not be; else nothing."""
        if now > self.ends:
            return f"expired at {_shown(self.ends)}"
        if now < self.begins:
            return f"is not valid before {_shown(self.begins)}"
        soon = notice(self.ends - self.begins, is_renewed=self.is_renewed)
        return f"expires soon, at {_shown(self.ends)}" if self.ends < now + soon else ""

    def fault(self, now: datetime) -> str | None:
        """Return why the certificate is not valid at `now`, or None if it is."""
        return None if self.begins <= now <= self.ends else self.warning(now)

    def warning(self, now: datetime) -> str | None:
        """Return a line with the file and its `condition`, or None if all is well."""
        return f"{self.path}: {condition}" if (condition := self.condition(now)) else None


def out_of_date(path: Path, now: datetime) -> Iterator[str]:
    """Yield why other members refuse the node's certificate now; nothing if it cannot be read."""
    for lifetime in lifetimes([path]):
        if (fault := lifetime.fault(now)) is not None:
            yield f"cluster.tls.cert: {fault}"


def lifetimes(paths: Iterable[Path]) -> Iterator[Lifetime]:
    """Yield the lifetime of the first certificate in each file; unreadable files are left out."""
    for path in paths:
        from meshlb.config.certificates.loading import read_certificates, served_names

        with contextlib.suppress(ValueError):
            first, *issuers = read_certificates(path)
            chain_ends = min((each.not_valid_after_utc for each in issuers), default=None)
            names = tuple(served_names(first))
            yield Lifetime(
                path,
                first.not_valid_before_utc,
                first.not_valid_after_utc,
                names,
                chain_ends=chain_ends,
            )


def utc_now() -> datetime:
    """Return the time with which the dates of certificates are compared."""
    return datetime.now(UTC)


def _shown(moment: datetime) -> str:
    return f"{moment:%Y-%m-%d %H:%M} UTC"
