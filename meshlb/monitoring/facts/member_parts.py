"""Offers cheap checks by which a witness decides whether it has to load its monitoring.

A witness starts without the monitoring code, and loads that once its admin API gets a request, or a
check finds something to report.
"""

from typing import TYPE_CHECKING

from meshlb.cluster.mesh import Mesh
from meshlb.config.certificates.dates import utc_now
from meshlb.core.fitness.checks import Check
from meshlb.monitoring.facts.machine_limits import measure
from meshlb.node.config.certificate_watch import CertificateWatch
from meshlb.node.config.reloading import Reloader
from meshlb.node.listening import AbsentAddresses
from meshlb.node.upgrade.upgrading import Upgrader
from meshlb.records import dataclass
from meshlb.store.directory import StoreDirectory

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberParts:
    """The components that every member has, including a witness, which serves no clients."""

    mesh: Mesh
    voting: NodeValues | None
    """This node's part in the consensus on replicated values; None if it has none."""
    reloader: Reloader
    upgrader: Upgrader
    certificate_watch: CertificateWatch
    """Watches the certificate files, and has the warnings about them."""
    absent: AbsentAddresses
    """The addresses that the node should listen on, but that the machine does not have."""
    directory: StoreDirectory

    def has_disk_fault(self) -> bool:
        """Return whether votes cannot be saved, a store is damaged, or the disk hangs."""
        return bool(
            (self.voting and self.voting.shared.rounds.degraded) or self.directory.unusable_stores
        ) or any(
            # `fitness` knows which members are degraded; a diagnosis names the failed check and the
            # members.
            diagnosis.check is Check.DISK_HUNG and self.mesh.name in diagnosis.members
            for diagnosis in self.mesh.fitness.diagnoses()
        )

    def has_failed_change(self) -> bool:
        """Return whether a reload, an upgrade or the replacement of a credential has failed."""
        failure = self.reloader.last_failure or self.upgrader.failed_at
        # After a theft of the cluster's secret, the secrets file may still lack the new one.
        lacks_secret = self.mesh.keys and self.mesh.keys.lacks_new_secret
        return bool(failure or lacks_secret or self.reloader.credentials.revoked_files)

    def has_certificate_warning(self) -> bool:
        """Return whether a certificate, a CA or a revocation list needs attention."""
        dates = self.reloader.certificate_dates
        now = utc_now()
        has_validity_warning = any(lifetime.warning(now) for lifetime in dates.lifetimes)
        # `trust_warnings_at` returns the warnings about CAs and revocation lists.
        return bool(
            has_validity_warning or dates.trust_warnings_at(now) or self.certificate_watch.warnings
        )

    def is_near_limit(self) -> bool:
        """Return whether the disk or the connection-tracking table is nearly full."""
        return any(usage.is_near() for usage in measure([self.directory.path], []))
