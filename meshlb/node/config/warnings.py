"""Log warnings about a valid configuration: odd settings, and certificates that expire.

An expired certificate, or a rule that no request reaches, does not stop a node from serving.
Certificates are judged as they were read, even if their files have changed since, because that is
what clients and peers are shown. `meshlb check` prints the same warnings; `meshlb.config` finds
them.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Final

import structlog
import trio

from meshlb.config import Settings, advice
from meshlb.config.certificates.dates import Lifetime, utc_now
from meshlb.config.certificates.register import Content, Fact, files_of, read_facts
from meshlb.config.certificates.trust import Expiry, TrustFact, TrustWarning, trust_warnings
from meshlb.files.disk_threads import in_own_thread
from meshlb.net import alarms
from meshlb.proxy.traces.variables import ignored_variables

log = structlog.get_logger()

AGAIN_AFTER: Final = timedelta(days=1)
"""The time after which the same warning about a certificate is repeated."""

CHECK_EVERY_S: Final = 3_600.0

TOKENS_EVERY_S: Final = 10.0
"""How often the files of tokens are read again, because they are renewed without a reload."""


class CertificateDates:
    """The expiry dates of loaded certificates and tokens; see `config.certificates.register`."""

    def __init__(
        self,
        settings: Settings,
        acquired: Callable[[], Iterable[Fact]] = tuple,
        before: "CertificateDates | None" = None,
    ) -> None:
        """Read the files; one that cannot be read is left out.

        Args:
            acquired: returns the dates of what the settings do not name.
            before: the dates before a reload, which show what has been renewed.
        """
        cluster = settings.cluster
        self._members = None if cluster is None or cluster.tls is None else cluster.tls.cert
        files = files_of(settings)
        self._acquired = acquired
        self._tokens = [each for each in files if each.content is Content.TOKEN]
        facts = read_facts(settings, (each for each in files if each not in self._tokens))
        earlier = {each.path: each for each in before.of_files} if before else {}
        self.of_files: list[Lifetime] = [
            replace(each, is_renewed=old.is_renewed or old.ends < each.ends)
            for each in facts
            if isinstance(each, Lifetime)
            for old in [earlier.get(each.path, each)]
        ]
        self._trust = [each for each in facts if not isinstance(each, Lifetime)]
        self._logged_at: dict[str, datetime] = {}
        self.read_tokens()

    @property
    def has_tokens(self) -> bool:
        """Whether `read_tokens` has anything to read."""
        return bool(self._tokens)

    def read_tokens(self) -> None:
        """Read the tokens again, as their users do; call it in a thread."""
        self._of_tokens = [fact for file in self._tokens for fact in file.read()]

    @property
    def lifetimes(self) -> tuple[Lifetime, ...]:
        """The validity periods of configured certificates, and of Ingress ones checked so far."""
        return (*self.of_files, *(each for each in self._acquired() if isinstance(each, Lifetime)))

    def _other_facts(self) -> list[TrustFact]:
        current = (*self._acquired(), *self._of_tokens)
        return [*self._trust, *(each for each in current if not isinstance(each, Lifetime))]

    def of_trust(self, now: datetime) -> list[TrustWarning]:
        """Return the warnings about CAs, revocation lists, tokens and certificates of backends."""
        return list(trust_warnings(self._other_facts(), now))

    @property
    def ends(self) -> dict[str, float]:
        """When each certificate expires, in seconds of the wall clock, by its path."""
        return {str(each.path): each.ends.timestamp() for each in self.lifetimes}

    def warn(self, now: datetime) -> None:
        """Log each certificate that clients or peers reject, or soon will."""
        self._logged_at = {
            line: at for line, at in self._logged_at.items() if now < at + AGAIN_AFTER
        }
        for fact in self._other_facts():
            line = str(next(trust_warnings([fact], now), ""))
            if not line or not self._is_due(line, now):
                continue
            if isinstance(fact, Expiry):
                log.warning("a token or a certificate has expired or expires soon", warning=line)
            else:
                log.warning("a CA or a revocation list is unusable or expires soon", warning=line)
        for each in self.lifetimes:
            warning = each.warning(now)
            if warning is None or not self._is_due(warning, now):
                continue
            if each.path == self._members and each.fault(now) is not None:
                log.error("other members refuse this node's certificate", fault=warning)
            else:
                log.warning(
                    "a certificate has expired, expires soon or is not valid yet",
                    certificate=warning,
                )

    def _is_due(self, warning: str, now: datetime) -> bool:
        logged_at = self._logged_at.get(warning)
        if logged_at is not None and logged_at <= now < logged_at + AGAIN_AFTER:
            return False
        self._logged_at[warning] = now
        return True

    def next_check_s(self, now: datetime) -> float:
        """The seconds until the next `warn`: when a certificate expires, or `CHECK_EVERY_S`."""
        # A certificate is still valid in its last second.
        left_s = [(each.ends - now).total_seconds() + 1 for each in self.lifetimes]
        return min([CHECK_EVERY_S, *(one_s for one_s in left_s if one_s > 0)])


async def watch_dates(in_use: Callable[[], CertificateDates]) -> None:
    """Log warnings about certificates until cancelled; a reload may change which are `in_use`."""

    async def follow_tokens() -> None:
        while True:
            await alarms.until(lambda: in_use().has_tokens, TOKENS_EVERY_S)
            await in_own_thread(in_use().read_tokens)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_tokens)
        while True:
            in_use().warn(utc_now())
            await trio.sleep(in_use().next_check_s(utc_now()))


def advise(settings: Settings) -> None:
    """Log each odd setting; called when a node starts and at each reload."""
    for warning in (
        *advice.warnings(settings),
        *advice.refused_certificates(settings),
        *ignored_variables(settings.listeners),
    ):
        log.warning("a setting is valid, but probably a mistake", warning=warning)
    if settings.node.kernel_relay != "off":
        log.info(
            "kernel relay unavailable: WebSockets and TCP work, but cost more CPU",
            reason="this release has no kernel relay",
        )
