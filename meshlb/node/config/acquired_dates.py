"""Collects the expiry dates of certificates that come from Kubernetes, ACME and backends.

Each date is read from the component that uses the certificate, so none outlives its use.
"""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from meshlb.config.certificates.dates import notice
from meshlb.config.certificates.register import ExpiringFile, Fact, files_in
from meshlb.config.certificates.trust import Expiry
from meshlb.core.configuration.acme_schedule import SECOND_MS
from meshlb.node.acme.certificates import NodeCertificates
from meshlb.proxy.data_plane.start_reload_drain import DataPlane
from meshlb.upstream.backend import probe_targets
from meshlb.upstream.pool import Pool
from meshlb.views import utc_time


class AcquiredDates:
    """Collects these dates for one node."""

    def __init__(
        self, plane: DataPlane, acme: NodeCertificates, of_sites: Callable[[], Iterable[Fact]]
    ) -> None:
        self._plane = plane
        self._acme = acme
        self._of_sites = of_sites
        self._of_secrets: dict[ExpiringFile, list[Fact]] = {}

    def facts(self) -> list[Fact]:
        """Return the expiry dates of the certificates, CAs and revocation lists now in use."""
        plane = self._plane
        known = self._of_secrets
        found = [*self._of_sites(), *self._of_acme()]
        self._of_secrets = {}
        for pool in plane.pools.values():
            if (tls := pool.settings.tls) is not None:
                found += _of_backends(pool)
                for file in files_in(tls) if pool.name in plane.settings.sites.pools else ():
                    self._of_secrets[file] = known[file] if file in known else file.read()
        return found + [fact for facts in self._of_secrets.values() for fact in facts]

    def _of_acme(self) -> Iterator[Expiry]:
        for names, issued in self._acme.known():
            if issued.chain:
                period = issued.begins_ms / SECOND_MS, issued.ends_ms / SECOND_MS
                remedy = "its renewal is overdue; `meshlb status` shows the last order"
                yield _expiry("ACME", f"certificate for {names[0]}", *period, remedy)


def _of_backends(pool: Pool) -> Iterator[Expiry]:
    """Yield the chains that were about to expire at the last successful handshake."""
    tls = pool.probe_tls(pool.settings.health.scheme) or pool.tls
    ageing = {} if tls is None else tls.ageing
    for each in probe_targets(pool.backends.values()) if ageing else ():
        if period := ageing.get(each.address):
            what = (
                f"certificate chain of backend {each.configured_backend.name} of pool {pool.name}"
            )
            yield _expiry(str(each.address), what, *period, "renew it at the backend")


def _expiry(source: str, what: str, begins_s: float, ends_s: float, remedy: str) -> Expiry:
    begins = utc_time(begins_s)
    ends = utc_time(ends_s)
    return Expiry(Path(source), what, ends, notice(ends - begins, is_renewed=True), remedy)
