"""The warnings about CAs, revocation lists, tokens, and certificates that are not in files.

A `TrustFact` is a date or a defect, such as those that `trust_reading` finds. `trust_warnings`
turns facts into the warnings that apply at a given time. None keeps a node from starting.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from meshlb.config.certificates.dates import SOON, notice

Period = tuple[datetime, datetime]


class TrustWarning(NamedTuple):
    """Something that locks peers out, or soon will."""

    path: Path
    what: str
    remedy: str
    is_error: bool
    thing: str = ""
    ends: datetime | None = None
    """The expiry date of `thing`, if the warning has one. Neither field changes at the expiry."""

    def __str__(self) -> str:
        return f"{self.path}: the {self.what}; {self.remedy}"


class TrustPeriods(NamedTuple):
    """The validity periods of one CA's certificates, or of its complete CRLs (`of_lists`)."""

    path: Path
    authority: str
    periods: Sequence[Period]
    of_lists: bool
    is_needed: bool
    """Whether having no valid period is an error; an expired CA may just be a leftover."""

    def warning(self, now: datetime) -> TrustWarning | None:
        """Return a warning if no period covers `now`, or if the last one ends soon."""
        begins, ends = max(self.periods, key=lambda period: period[1])
        soon = notice(ends - begins, is_renewed=True) if self.of_lists else SOON
        is_valid = any(start <= now < end for start, end in self.periods)
        if is_valid and now + soon <= ends:
            return None
        state = "expires soon, at" if is_valid else "expired at"
        moment = ends
        remedy = "get the current list" if self.of_lists else "renew or remove it"
        remedy = f"{remedy}, and reload"
        if not is_valid and now < begins:
            state = "is not valid before"
            moment = begins
            remedy = "check this machine's clock"
        kind = "revocation list" if self.of_lists else "certificate"
        return TrustWarning(
            self.path,
            f"{kind} of the CA {self.authority} {state} {moment:%Y-%m-%d %H:%M} UTC",
            f"certificates from this CA are {'then ' * is_valid}refused: {remedy}",
            self.is_needed and not is_valid,
            f"{kind} of the CA {self.authority}",
            ends,
        )


class Expiry(NamedTuple):
    """When a token or a certificate from `path` expires, and how long before that to warn."""

    path: Path
    what: str
    ends: datetime
    soon: timedelta
    remedy: str

    def warning(self, now: datetime) -> TrustWarning | None:
        """Return a warning if it has expired at `now`, or soon will."""
        is_over = now >= self.ends
        if not is_over and self.ends - now >= self.soon:
            return None
        state = "expired at" if is_over else "expires soon, at"
        what = f"{self.what} {state} {self.ends:%Y-%m-%d %H:%M} UTC"
        return TrustWarning(self.path, what, self.remedy, is_over, self.what, self.ends)


TrustFact = TrustWarning | TrustPeriods | Expiry


def trust_warnings(facts: Iterable[TrustFact], now: datetime) -> Iterator[TrustWarning]:
    """Return the warnings that apply at `now`, each once."""
    found = (each if isinstance(each, TrustWarning) else each.warning(now) for each in facts)
    return filter(None, dict.fromkeys(found))
