"""Collects the expiry dates of certificates that come from Kubernetes, ACME and backends.

The configuration file does not name these certificates, but `CertificateDates` warns of their
expiry too. Each date is read from the component that uses the certificate, so no warning outlives
that use.
"""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from meshlb.config.certificates.dates import warning_period
from meshlb.config.certificates.register import ExpiringFile, ExpiryFact, expiring_files_in
from meshlb.config.certificates.trust import Expiry
from meshlb.core.configuration.acme_schedule import SECOND_MS
from meshlb.node.acme.certificates import NodeCertificates
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.pool import Pool
from meshlb.views import utc_time


class DynamicCertificateDates:
    """Collects one node's expiry dates that do not come from its configuration file."""

    def __init__(
        self,
        plane: DataPlane,
        acme: NodeCertificates,
        site_dates: Callable[[], Iterable[ExpiryFact]],
    ) -> None:
        """Store the sources; `site_dates` returns the dates for the hosts from Kubernetes."""
        self._plane = plane
        self._acme = acme
        self._site_dates = site_dates
        self._secret_dates: dict[ExpiringFile, list[ExpiryFact]] = {}
        """The dates in the TLS files of pools from Kubernetes, cached so that each is read once."""

    def facts(self) -> list[ExpiryFact]:
        """Return the expiry dates of the certificates, CAs and revocation lists now in use."""
        plane = self._plane
        cached = self._secret_dates
        dates = [*self._site_dates(), *(expiry for _, expiry in acme_expiries(self._acme))]
        self._secret_dates = {}  # Rebuilt each time, so that files no longer in use drop out.
        for pool in plane.pools.values():
            if (tls := pool.settings.tls) is not None:
                dates += _backend_dates(pool)
                if pool.name in plane.settings.sites.pools:  # The pool comes from Kubernetes.
                    for file in expiring_files_in(tls):
                        self._secret_dates[file] = cached[file] if file in cached else file.read()
        return dates + [fact for facts in self._secret_dates.values() for fact in facts]


def acme_expiries(acme: NodeCertificates) -> Iterator[tuple[tuple[str, ...], Expiry]]:
    """Yield the names and the expiry of each certificate that ACME has issued."""
    for names, certificate in acme.issuances():
        if certificate.chain:
            period = certificate.begins_ms / SECOND_MS, certificate.ends_ms / SECOND_MS
            remedy = "its renewal is overdue; `meshlb status` shows the last order"
            yield names, _expiry("ACME", f"certificate for {names[0]}", *period, remedy)


def _backend_dates(pool: Pool) -> Iterator[Expiry]:
    """Yield the backends' chains that were about to expire at the last successful handshake."""
    tls = pool.probe_tls(pool.settings.health.scheme) or pool.tls
    # The validity periods of such chains, by the address of the backend.
    expiring = {} if tls is None else tls.expiring_chains
    # A target is a backend, or one address of a backend that is configured by host name.
    for target in probe_targets(pool.backends.values()) if expiring else ():
        if period := expiring.get(target.address):
            description = (
                f"certificate chain of backend {target.configured_backend.name} of pool {pool.name}"
            )
            yield _expiry(str(target.address), description, *period, "renew it at the backend")


def _expiry(
    source: str, description: str, not_before_s: float, not_after_s: float, remedy: str
) -> Expiry:
    """Return the `Expiry` of a regularly renewed certificate; times are seconds since 1970."""
    not_before = utc_time(not_before_s)
    not_after = utc_time(not_after_s)
    return Expiry(
        Path(source),
        description,
        not_after,
        warning_period(not_after - not_before, is_renewed=True),
        remedy,
    )
