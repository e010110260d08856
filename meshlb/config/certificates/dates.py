"""The validity periods of certificates, and when to warn about them.

The log and `meshlb status` warn 14 days before a certificate, chain, CA, revocation list or
outgoing JSON Web Token expires. For items that are renewed regularly, they warn only in the last
fifth of the lifetime (the last tenth for tokens). Those items are:

- revocation lists;
- certificates from ACME, those of backends, and those that were renewed while the node ran;
- certificates and tokens that last at most 12 hours.

The system's CAs, and files with more than 50 CAs, are not watched.

The code that reads certificates is imported only when it is needed, as many nodes have none.
"""

__lazy_modules__ = ["meshlb.config.certificates.loading"]

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from meshlb.config.certificates.loading import read_certificates, served_names
from meshlb.records import dataclass

EXPIRY_WARNING_PERIOD: Final = timedelta(days=14)
"""How long before its expiry a certificate causes a warning."""

SHORT_LIVED: Final = timedelta(hours=12)
"""A certificate or token with at most this lifetime is assumed to be renewed automatically."""

OVERDUE_FRACTION: Final = 0.2
"""A renewal is overdue once only this fraction of the lifetime is left.

Most renewals happen when a third is left.
"""


def warning_period(
    lifetime: timedelta, *, is_renewed: bool, share: float = OVERDUE_FRACTION
) -> timedelta:
    """Return how long before its expiry an item causes a warning.

    An item that is renewed regularly (`is_renewed`), or is short-lived, causes a warning only once
    its renewal is overdue, that is, in the last `share` of its lifetime.
    """
    if is_renewed or lifetime <= SHORT_LIVED:
        return min(EXPIRY_WARNING_PERIOD, lifetime * share)
    return EXPIRY_WARNING_PERIOD


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The validity period of a certificate, as of when its file was read."""

    path: Path
    not_before: datetime
    not_after: datetime
    names: tuple[str, ...] = ()
    """The DNS names and IP addresses that the certificate is valid for."""
    is_renewed: bool = False
    """Whether the certificate is renewed regularly, so that its warning can come later."""
    chain_not_after: datetime | None = field(default=None, compare=False)
    """The earliest expiry among the CA certificates in the same file; None if it has none."""

    def validity_problem(self, now: datetime) -> str:
        """Return why the certificate is invalid at `now` or soon will be; empty if neither."""
        if now > self.not_after:
            return f"expired at {_format_utc(self.not_after)}"
        if now < self.not_before:
            return f"is not valid before {_format_utc(self.not_before)}"
        warn_before = warning_period(self.not_after - self.not_before, is_renewed=self.is_renewed)
        return (
            f"expires soon, at {_format_utc(self.not_after)}"
            if self.not_after < now + warn_before
            else ""
        )

    def fault(self, now: datetime) -> str | None:
        """Return why the certificate is not valid at `now`, or None if it is."""
        return None if self.not_before <= now <= self.not_after else self.warning(now)

    def warning(self, now: datetime) -> str | None:
        """Return the file's path and its validity problem as one line; None if there is none."""
        return f"{self.path}: {condition}" if (condition := self.validity_problem(now)) else None


def cluster_certificate_faults(path: Path, now: datetime) -> Iterator[str]:
    """Yield an error if the node's cluster certificate at `path` is not valid at `now`.

    Other members refuse such a certificate. An unreadable file yields nothing.
    """
    for lifetime in lifetimes([path]):
        if (fault := lifetime.fault(now)) is not None:
            yield f"cluster.tls.cert: {fault}"


def lifetimes(paths: Iterable[Path]) -> Iterator[Lifetime]:
    """Yield the lifetime of the leaf certificate in each file; unreadable files are skipped."""
    for path in paths:
        with contextlib.suppress(ValueError):
            leaf, *issuers = read_certificates(path)
            chain_ends = min((ca.not_valid_after_utc for ca in issuers), default=None)
            names = tuple(served_names(leaf))
            yield Lifetime(
                path,
                leaf.not_valid_before_utc,
                leaf.not_valid_after_utc,
                names,
                chain_not_after=chain_ends,
            )


def utc_now() -> datetime:
    """Return the time with which the dates of certificates are compared."""
    return datetime.now(UTC)


def _format_utc(moment: datetime) -> str:
    return f"{moment:%Y-%m-%d %H:%M} UTC"
