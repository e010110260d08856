"""The input of the monitoring rules: a snapshot of one node's state."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from meshlb.core.fitness.checks import Diagnosis
from meshlb.core.membership.ties import NO_TIE, Tie
from meshlb.core.monitoring.outages import Outage, TrafficScope
from meshlb.monitoring.findings.finding import Finding
from meshlb.views import MemberView, StatusView

if TYPE_CHECKING:  # Commands start sooner without these.
    from meshlb.config.certificates.dates import Lifetime
    from meshlb.config.certificates.trust import TrustWarning
    from meshlb.config.credential_files import CredentialFile


JOINING_S: Final = 30.0
"""For this long after its start, a node may normally be out of sync and lack a majority."""


class BackendSnapshot(NamedTuple):
    """The state of one backend, in a pool where some backends fail their health checks."""

    name: str
    is_healthy: bool
    reason: str = ""
    """Why the backend is in its current state."""
    in_state_for_s: float = 0.0
    is_in_service: bool = True
    """False if it is drained, in maintenance, or no longer discovered."""
    is_starting: bool = False
    """Whether it is new or back in service, and still has time to come up without an alarm."""
    is_standby: bool = False
    """Whether it counts as down only because it is a healthy standby."""
    backup_tier: int = 0
    """Its tier as a backup backend; 0 if it is not a backup. Lower tiers are used first."""
    standby_detection_s: float = 0.0
    """How long health checks need to tell a standby from a failed backend; 0 without standbys."""

    @property
    def has_failed(self) -> bool:
        """Whether the backend can neither serve nor take over as a standby."""
        return not (self.is_healthy or self.is_standby)

    @property
    def is_failure_expected(self) -> bool:
        """Whether routine work, such as a deployment, would explain a failure."""
        return self.is_starting or not self.is_in_service


class RecentChange(NamedTuple):
    """A recent reload, override or upgrade, which may have caused an outage.

    Attributes:
        at: when it happened, in ISO 8601.
        text: its description for operators.
        differences: for a reload, a line for each change of the configuration.
        pool: for an override, such as a drain or a new weight, the pool that it affects.
        split: for an override of a weighted split between pools, the name of that split.
        backends: for an override or a discovery, the backends that it affects, if all are known.
        certificates: for a renewal, the files that were replaced; empty unless all are known.
    """

    at: str
    text: str
    differences: Sequence[str] | None = None
    pool: str | None = None
    split: str | None = None
    backends: Sequence[str] = ()
    certificates: Sequence[str] | None = None


class Evidence(NamedTuple):
    """The snapshot of a node's state that the monitoring rules examine."""

    status: StatusView
    members: Sequence[MemberView]
    now: float = 0.0
    """The time of the snapshot, in Unix seconds."""
    unserved: Sequence[Finding] = ()
    """The findings about unserved clients that `rules.unserved` has already made for `status`."""
    pools: Mapping[str, Sequence[BackendSnapshot]] = frozendict()
    """By pool, all backends of those pools in which some fail their health checks."""
    certificates: Sequence[Lifetime] = ()
    trust_warnings: Sequence[TrustWarning] = ()
    """The warnings about CAs, revocation lists, tokens and backends' certificates."""
    outages: Sequence[Outage] = ()
    """The detected outages of pools and listeners, in which clients keep failing."""
    tls_files: Callable[[TrafficScope], Iterable[object]] = lambda label_set: ()
    """A function that returns the certificates, CAs and CRLs of a failing pool or listener."""
    changes: Sequence[RecentChange] = ()
    """The recent reloads, upgrades and overrides, oldest first."""
    panics: Sequence[tuple[str, str]] = ()
    """The name of each pool that ignores its health checks, and why a backend fails them."""
    flapping_backends: Sequence[tuple[str, str, str]] = ()
    """The pool, name and latest fault of each backend that often fails for a moment."""
    vote_storage_error: str | None = None
    """Why the node cannot write its consensus votes to the disk; None if it can."""
    unusable_stores: Sequence[str] = ()
    """The files of damaged on-disk stores that the node has set aside."""
    diagnoses: Sequence[Diagnosis] = ()
    """The failing checks of all live members' own machines, such as a slow disk or a lossy link."""
    has_stolen_secrets: bool = False
    """Whether `meshlb keys rotate --stolen` has begun at the node, and has not ended."""
    lacks_new_secret: bool = False
    """Whether the secrets file has that command's `# Stolen` line, but not the new secret."""
    refused_credentials: Sequence[CredentialFile] = ()
    """The files in which the node has found a revoked credential."""
    awaited_voters: Sequence[str] = ()
    """The absent voters that hold writes of replicated data which this node has missed."""
    old_peers: Sequence[str] = ()
    """The nodes that this one refuses because their release is too old."""
    tie: Tie = NO_TIE
    """The two sides of a failed network link, which both still reach a third member."""
    is_tie_broken: bool = False
    """Whether the losing side of `tie` has left the majority, so that the other can go on."""

    @property
    def is_joining(self) -> bool:
        """Whether the node has just started, and is still meeting the others."""
        return not self.status.in_sync and self.status.uptime_s < JOINING_S
