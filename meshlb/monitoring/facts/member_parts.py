"""Checks that a witness can make on its own machine, to decide whether to load its monitoring."""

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
    voting: "NodeValues | None"
    reloader: Reloader
    upgrader: Upgrader
    certificate_watch: CertificateWatch
    absent: AbsentAddresses
    directory: StoreDirectory

    def has_disk_fault(self) -> bool:
        """Return whether votes cannot be saved, a store was set aside, or the disk hangs."""
        return bool(
            (self.voting and self.voting.shared.degraded) or self.directory.unusable
        ) or any(
            each.check is Check.DISK_HUNG and self.mesh.name in each.members
            for each in self.mesh.fitness.diagnoses()
        )

    def has_failed_change(self) -> bool:
        """Return whether a reload, an upgrade or the replacement of a credential has failed."""
        failure = self.reloader.last_failure or self.upgrader.failed_at
        lacks_secret = self.mesh.keys and self.mesh.keys.lacks_new_secret
        return bool(failure or lacks_secret or self.reloader.credentials.refused)

    def has_certificate_warning(self) -> bool:
        """Return whether a certificate, a CA or a revocation list needs attention."""
        dates = self.reloader.dates
        now = utc_now()
        expires = any(each.warning(now) for each in dates.lifetimes)
        return bool(expires or dates.of_trust(now) or self.certificate_watch.warnings)

    def is_near_limit(self) -> bool:
        """Return whether the disk or the connection-tracking table is nearly full."""
        return any(each.is_near() for each in measure([self.directory.path], []))
