"""Logs warnings about a valid configuration: odd settings, and certificates that expire.

An expired certificate, or a rule that no request reaches, does not stop a node from serving.
Certificates are checked as they were loaded, even if their files have changed since, because that
is what clients and peers are shown. `meshlb check` prints the same warnings; the checks themselves
are in `meshlb.config`.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import structlog
import trio

from meshlb.config import Settings, advice
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.register import (
    ExpiryFact,
    FileContent,
    all_expiring_files,
    read_expiry_facts,
)
from meshlb.config.certificates.trust import Expiry, TrustFact, TrustWarning, trust_warnings
from meshlb.files.disk_threads import in_own_thread
from meshlb.net import alarms
from meshlb.proxy.traces.variables import ignored_variables

log = structlog.get_logger()

REPEAT_AFTER: Final = timedelta(days=1)
"""The time after which the same warning about a certificate is repeated."""

CHECK_EVERY_S: Final = 3_600.0

TOKENS_EVERY_S: Final = 10.0
"""How often the files of tokens are read again, because they are renewed without a reload."""


class CertificateDates:
    """Holds the expiry dates of loaded certificates and tokens, and logs warnings about them.

    The files are read by `config.certificates.register`. Each `ExpiryFact` from there is either the
    `Lifetime` of a certificate that this node presents, or a `TrustFact` about a CA, a revocation
    list, a token or another party's certificate.
    """

    def __init__(
        self,
        settings: Settings,
        dynamic_dates: Callable[[], Iterable[ExpiryFact]] = tuple,
        previous_dates: CertificateDates | None = None,
    ) -> None:
        """Read the files that the settings name; one that cannot be read is left out.

        Args:
            dynamic_dates: returns the dates of certificates from Kubernetes, ACME and backends.
            previous_dates: the dates before a reload, which show which certificates have been
                renewed.
        """
        cluster = settings.cluster
        self._cluster_cert_path = (
            None if cluster is None or cluster.tls is None else cluster.tls.cert
        )
        """The path of the certificate that this node presents to other members, if any."""
        files = all_expiring_files(settings)
        self._dynamic_dates = dynamic_dates
        self._token_files = [file for file in files if file.content is FileContent.TOKEN]
        facts = read_expiry_facts(
            settings, (file for file in files if file not in self._token_files)
        )
        previous_by_path = (
            {lifetime.path: lifetime for lifetime in previous_dates.file_lifetimes}
            if previous_dates
            else {}
        )
        # A certificate counts as regularly renewed once its expiry date has been seen to move
        # later.
        self.file_lifetimes: list[Lifetime] = [
            replace(
                lifetime, is_renewed=previous.is_renewed or previous.not_after < lifetime.not_after
            )
            for lifetime in facts
            if isinstance(lifetime, Lifetime)
            for previous in [previous_by_path.get(lifetime.path, lifetime)]
        ]
        self._file_trust_facts = [fact for fact in facts if not isinstance(fact, Lifetime)]
        self._logged_at: dict[str, datetime] = {}
        """When each warning was last logged, by its text."""
        self.read_tokens()

    @property
    def has_tokens(self) -> bool:
        """Whether `read_tokens` has anything to read."""
        return bool(self._token_files)

    def read_tokens(self) -> None:
        """Read the token files again, as the code that uses the tokens does. This blocks."""
        self._token_facts = [fact for file in self._token_files for fact in file.read()]

    @property
    def lifetimes(self) -> tuple[Lifetime, ...]:
        """The validity periods of configured certificates, and of Ingress ones checked so far."""
        return (
            *self.file_lifetimes,
            *(fact for fact in self._dynamic_dates() if isinstance(fact, Lifetime)),
        )

    def _trust_facts(self) -> list[TrustFact]:
        """Return the facts about CAs, revocation lists, tokens and other parties' certificates."""
        current = (*self._dynamic_dates(), *self._token_facts)
        return [
            *self._file_trust_facts,
            *(fact for fact in current if not isinstance(fact, Lifetime)),
        ]

    def trust_warnings_at(self, now: datetime) -> list[TrustWarning]:
        """Return the warnings about CAs, revocation lists, tokens and certificates of backends."""
        return list(trust_warnings(self._trust_facts(), now))

    @property
    def expiry_times(self) -> dict[str, float]:
        """When each certificate expires, in seconds of the wall clock, by its path."""
        return {str(lifetime.path): lifetime.not_after.timestamp() for lifetime in self.lifetimes}

    def warn(self, now: datetime) -> None:
        """Log each certificate, CA, revocation list or token that is unusable, or soon will be."""
        self._logged_at = {
            line: logged_at
            for line, logged_at in self._logged_at.items()
            if now < logged_at + REPEAT_AFTER
        }
        for fact in self._trust_facts():
            line = str(next(trust_warnings([fact], now), ""))
            if not line or not self._should_log(line, now):
                continue
            if isinstance(fact, Expiry):
                log.warning("a token or a certificate has expired or expires soon", warning=line)
            else:
                log.warning("a CA or a revocation list is unusable or expires soon", warning=line)

        for lifetime in self.lifetimes:
            warning = lifetime.warning(now)
            if warning is None or not self._should_log(warning, now):
                continue
            if lifetime.path == self._cluster_cert_path and lifetime.fault(now) is not None:
                log.error("other members refuse this node's certificate", fault=warning)
            else:
                log.warning(
                    "a certificate has expired, expires soon or is not valid yet",
                    certificate=warning,
                )

    def _should_log(self, warning: str, now: datetime) -> bool:
        """Return whether to log `warning` now, and if so, record that it is logged."""
        logged_at = self._logged_at.get(warning)
        if logged_at is not None and logged_at <= now < logged_at + REPEAT_AFTER:
            return False
        self._logged_at[warning] = now
        return True

    def next_check_s(self, now: datetime) -> float:
        """Return the seconds until the next certificate expires, at most `CHECK_EVERY_S`."""
        # A certificate is still valid in its last second.
        remaining_s = [
            (lifetime.not_after - now).total_seconds() + 1 for lifetime in self.lifetimes
        ]
        return min([CHECK_EVERY_S, *(seconds for seconds in remaining_s if seconds > 0)])


async def watch_dates(current_dates: Callable[[], CertificateDates]) -> None:
    """Log warnings about certificates until cancelled; a reload may change `current_dates()`."""

    async def reread_tokens() -> None:
        while True:
            await alarms.until(lambda: current_dates().has_tokens, TOKENS_EVERY_S)
            await in_own_thread(current_dates().read_tokens)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(reread_tokens)
        while True:
            current_dates().warn(utc_now())
            await trio.sleep(current_dates().next_check_s(utc_now()))


def log_setting_warnings(settings: Settings) -> None:
    """Log each odd setting; called when a node starts and at each reload."""
    for warning in (
        *advice.warnings(settings),
        *advice.refused_certificates(settings),
        *ignored_variables(settings.listeners),
    ):
        log.warning("a setting is valid, but probably a mistake", warning=warning)
