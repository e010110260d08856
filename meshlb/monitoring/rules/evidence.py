"""The input of the monitoring rules: a snapshot of one node's state."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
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


class BackendFacts(NamedTuple):
    """The state of one backend, in a pool where some backends fail their health checks."""

    name: str
    is_healthy: bool
    reason: str = ""
    for_s: float = 0.0
    is_wanted: bool = True
    """False if it is drained, in maintenance, or no longer discovered."""
    is_starting: bool = False
    is_standby: bool = False
    backup: int = 0
    role_known_s: float = 0.0
    """How long health checks need to tell a standby from a failed backend; 0 without standbys."""

    @property
    def has_failed(self) -> bool:
        """Whether it can neither serve nor take over."""
        return not (self.is_healthy or self.is_standby)

    @property
    def is_excused(self) -> bool:
        """Whether routine work would explain a failure."""
        return self.is_starting or not self.is_wanted


class RecentChange(NamedTuple):
    """A reload with its `differences`, an override for a `pool` or a `split`, or an upgrade."""

    at: str
    text: str
    differences: Sequence[str] | None = None
    pool: str | None = None
    split: str | None = None


class Evidence(NamedTuple):
    """The facts that rules judge. For a node up to 0.2.0, only the first four fields are known."""

    status: StatusView
    members: Sequence[MemberView]
    now: float = 0.0
    """The time in seconds of the wall clock."""
    unserved: Sequence[Finding] = ()
    """The findings that `rules.unserved` has already made for the status."""
    pools: Mapping[str, Sequence[BackendFacts]] = MappingProxyType({})
    """All backends of the pools in which some fail their checks."""
    certificates: Sequence["Lifetime"] = ()
    trust: Sequence["TrustWarning"] = ()
    """The warnings about CAs, revocation lists, tokens and backends' certificates."""
    outages: Sequence[Outage] = ()
    tls_files: Callable[[TrafficScope], Iterable[object]] = lambda label_set: ()
    """Returns the certificates, CAs and revocation lists of a failing pool or listener."""
    changes: Sequence[RecentChange] = ()
    """The recent reloads, upgrades and overrides, oldest first."""
    panics: Sequence[tuple[str, str]] = ()
    """Each pool that ignores its health checks, and why a backend fails them."""
    unstable: Sequence[tuple[str, str, str]] = ()
    """The pool, name and latest fault of each backend that often fails for a moment."""
    votes_unsaved: str | None = None
    """Why the node cannot save its votes."""
    unusable_stores: Sequence[str] = ()
    """The damaged stores that the node has set aside."""
    diagnoses: Sequence[Diagnosis] = ()
    """The failing fitness checks of all live members."""
    has_stolen_secrets: bool = False
    """Whether `meshlb keys rotate --stolen` has begun at the node, and has not ended."""
    lacks_new_secret: bool = False
    """Whether the secrets file has that command's `# Stolen` line, but not the new secret."""
    refused_credentials: Sequence["CredentialFile"] = ()
    """The files in which the node has found a revoked credential."""
    awaited_voters: Sequence[str] = ()
    """The absent voters that have writes which the node has missed."""
    tie: Tie = NO_TIE
    """The two sides of a failed network link."""
    is_tie_broken: bool = False
    """Whether one of these sides stands aside."""

    @property
    def is_joining(self) -> bool:
        """Whether the node has just started, and is still meeting the others."""
        return not self.status.in_sync and self.status.uptime_s < JOINING_S
