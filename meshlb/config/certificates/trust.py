"""Makes the warnings about CAs, CRLs, tokens, and certificates that are not in files.

A `TrustFact` is a validity period or a defect, such as those that `trust_reading` finds in files.
`trust_warnings` turns these into the warnings that apply at a given time. No such warning keeps a
node from starting.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from meshlb.config.certificates.dates import EXPIRY_WARNING_PERIOD, warning_period

Period = tuple[datetime, datetime]
"""The start and the end of a validity period."""


class TrustWarning(NamedTuple):
    """A problem that locks peers out, or soon will.

    Attributes:
        path: the file that has the problem.
        what: the problem, as a sentence without its leading "the".
        remedy: what the operator should do.
        is_error: whether it is reported as an error rather than a warning.
        thing: for a warning about dates, the item that expires, such as "token in FILE".
    """

    path: Path
    what: str
    remedy: str
    is_error: bool
    thing: str = ""
    ends: datetime | None = None
    """The expiry date of `thing`; None if the warning is not about dates.

    Unlike `what`, both `thing` and this date stay the same when the item expires.
    """

    def __str__(self) -> str:
        return f"{self.path}: the {self.what}; {self.remedy}"


class TrustPeriods(NamedTuple):
    """The validity periods of one CA's certificates, or of its complete (not delta) CRLs."""

    path: Path
    authority: str
    """The name of the CA."""
    periods: Sequence[Period]
    is_for_crls: bool
    """Whether the periods are those of CRLs, rather than of certificates."""
    is_needed: bool
    """Whether having no valid period is an error; an expired CA may just be a leftover."""

    def warning(self, now: datetime) -> TrustWarning | None:
        """Return a warning if no period covers `now`, or if the last one ends soon."""
        last_start, last_end = max(self.periods, key=lambda period: period[1])
        # CRLs are reissued regularly, so they cause a warning only once that is overdue.
        warn_before = (
            warning_period(last_end - last_start, is_renewed=True)
            if self.is_for_crls
            else EXPIRY_WARNING_PERIOD
        )
        is_valid = any(start <= now < end for start, end in self.periods)
        if is_valid and now + warn_before <= last_end:
            return None

        state = "expires soon, at" if is_valid else "expired at"
        moment = last_end
        remedy = "get the current list" if self.is_for_crls else "renew or remove it"
        remedy = f"{remedy}, and reload"
        if not is_valid and now < last_start:
            state = "is not valid before"
            moment = last_start
            remedy = "check this machine's clock"

        kind = "revocation list" if self.is_for_crls else "certificate"
        then = "then " if is_valid else ""
        return TrustWarning(
            self.path,
            what=f"{kind} of the CA {self.authority} {state} {moment:%Y-%m-%d %H:%M} UTC",
            remedy=f"certificates from this CA are {then}refused: {remedy}",
            is_error=self.is_needed and not is_valid,
            thing=f"{kind} of the CA {self.authority}",
            ends=last_end,
        )


class Expiry(NamedTuple):
    """When a token or a certificate from `path` expires, and how long before that to warn."""

    path: Path
    item_name: str
    expires_at: datetime
    warn_before: timedelta
    remedy: str

    def warning(self, now: datetime) -> TrustWarning | None:
        """Return a warning if the item has expired at `now`, or soon will."""
        has_expired = now >= self.expires_at
        if not has_expired and self.expires_at - now >= self.warn_before:
            return None
        state = "expired at" if has_expired else "expires soon, at"
        what = f"{self.item_name} {state} {self.expires_at:%Y-%m-%d %H:%M} UTC"
        return TrustWarning(
            self.path, what, self.remedy, has_expired, self.item_name, self.expires_at
        )


TrustFact = TrustWarning | TrustPeriods | Expiry
"""A defect, which always is a warning, or dates that become a warning at some time."""


def trust_warnings(facts: Iterable[TrustFact], now: datetime) -> Iterator[TrustWarning]:
    """Return the warnings that apply at `now`, without duplicates."""
    warnings = (fact if isinstance(fact, TrustWarning) else fact.warning(now) for fact in facts)
    return filter(None, dict.fromkeys(warnings))
