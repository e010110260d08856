"""The monitoring rules for failing backends, traffic splits and service discovery.

A finding with `after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending. Any
other `after_s` is how long it must last to be reported, which makes it an incident. A `stage` is
another wording of the same problem, whose findings keep their id.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.model import BackendId
from meshlb.monitoring.findings.finding import (
    ERROR,
    ONLY_IF_OPEN,
    WARNING,
    Finding,
    FindingType,
)
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.unserved import (
    ALL_DRAINING,
    ALL_WEIGHTS_ZERO,
    NO_BACKEND_UP,
    POOL_EMPTY,
    POOL_FULL,
)
from meshlb.views import iso_time

BACKEND_DOWN: Final = FindingType(
    "backends_down", ERROR, "Backend {backend} of pool {pool} is down", detail="{reason}"
)
BACKEND_STARTING: Final = BACKEND_DOWN.stage(
    WARNING, "Backend {backend} of pool {pool} is not up yet"
)
DOWN_AND_OUT_OF_SERVICE: Final = BACKEND_DOWN.stage(
    WARNING, "Backend {backend} of pool {pool} is out of service, and still down"
)
BACKEND_FLAPPING: Final = BACKEND_DOWN.stage(
    WARNING,
    "Backend {backend} of pool {pool} keeps failing and coming back",
    detail="{reason}; look for crashes in its log",
)
LOCKED_OUT: Final = FindingType(
    "locked_out",
    ERROR,
    "{pool}/{backend}",
    text="Clients of backend {backend} of pool {pool} are locked out",
    detail="their sticky rule has failover = false; bring the backend back, or move them with"
    " `meshlb maintenance {backend} --pool {pool}`",
)
PANIC: Final = FindingType(
    "panic",
    ERROR,
    "Pool {pool} ignores its health checks, because too few backends pass them",
    detail="{reason}",
)
SHARE_MISSED: Final = FindingType(
    "share_missed",
    WARNING,
    "Pool {pool} misses its share of split {split}",
    detail="no backend takes new sessions",
)
OUTDATED_POOL: Final = FindingType(
    "outdated", WARNING, "The backends of pool {pool} may be outdated", detail="{reason}"
)
OUTDATED_OBJECTS: Final = FindingType(
    "outdated", WARNING, "The objects of Kubernetes may be outdated", detail="{reason}"
)
OBJECT_REJECTED: Final = FindingType("rejected", WARNING, "{name} is rejected", detail="{reason}")

TRANSIENT_ERRORS: Final = (
    BACKEND_DOWN,
    PANIC,
    NO_BACKEND_UP,
    ALL_DRAINING,
    POOL_EMPTY,
    ALL_WEIGHTS_ZERO,
    POOL_FULL,
)
"""The errors that a backend's restart or a burst of requests can cause for a moment."""

GRACE_S: Final = 40.0
"""The grace period, during which one of the `TRANSIENT_ERRORS` is reported only as a warning.

It is shorter than the minute after which the Prometheus alert `MeshlbFinding` fires.
"""

FIRST_CHECKS_S: Final = 5.0
"""A problem found this soon after the node's start may be old, so it gets no grace period."""


def with_grace_period(incidents: Iterable[Finding], evidence: Evidence) -> Iterator[Finding]:
    """Yield the incidents, with recent `TRANSIENT_ERRORS` downgraded to warnings.

    They remain errors if the clients of their pool are failing.
    """
    grace_s = min(GRACE_S, evidence.status.uptime_s - FIRST_CHECKS_S)
    pools_with_outage = {
        labels.pool
        for outage in evidence.outages
        if not outage.is_minor
        for labels in outage.label_sets
    }
    for incident in incidents:
        is_in_grace_period = (
            incident.wording.finding_type in TRANSIENT_ERRORS
            and incident.about.get("pool") not in pools_with_outage
            and iso_time(evidence.now - grace_s) < (incident.since or "") <= iso_time(evidence.now)
        )
        yield incident._replace(severity=WARNING) if is_in_grace_period else incident


def after_grace_period(finding: Finding) -> Finding:
    """Return a finding of this node with the severity that it has after the grace period."""
    return (
        finding._replace(severity=ERROR)
        if finding.wording.finding_type in TRANSIENT_ERRORS
        else finding
    )


def backend_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for backends that are down or flap, and pools that ignore health checks."""
    for pool, backends in evidence.pools.items():
        # If no backend of the pool serves, a single finding about the pool names them all.
        # `backends_down` lists only pools in which other backends serve.
        pool_still_serves = pool in evidence.status.backends_down
        for backend in (backend for backend in backends if backend.has_failed):
            if not backend.is_in_service:
                finding_type = DOWN_AND_OUT_OF_SERVICE
            elif backend.is_starting:
                finding_type = BACKEND_STARTING
            else:
                finding_type = BACKEND_DOWN
            detection_s = backend.standby_detection_s
            may_alert = pool_still_serves and backend.is_in_service
            yield finding_type(
                pool=pool,
                backend=backend.name,
                reason=backend.reason,
                # A standby also counts as down while healthy, so `in_state_for_s` does not date its
                # failure.
                since=None if detection_s else iso_time(evidence.now - backend.in_state_for_s),
                after_s=detection_s if may_alert else ONLY_IF_OPEN,
            )

    for pool, backend_name, reason in evidence.flapping_backends:
        yield BACKEND_FLAPPING(pool=pool, backend=backend_name, reason=reason)
    for pool, reason in evidence.panics:
        yield PANIC(pool=pool, reason=reason)


def lockout_findings(backends: Iterable[BackendId]) -> Iterator[Finding]:
    """Yield a finding for each backend whose clients are refused because of `failover = false`."""
    for pool, backend in backends:
        yield LOCKED_OUT(pool=pool, backend=backend)


def split_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield a finding for each pool that cannot take its share of a weighted split.

    It raises no new alert if another finding already says what is wrong with the pool.
    """
    status = evidence.status
    pools_with_finding = set(status.backends_down)
    for name, backends in evidence.pools.items():
        if not any(backend.has_failed and backend.is_in_service for backend in backends):
            # A backend that was drained and then stopped is no finding.
            pools_with_finding.discard(name)
    pools_with_finding.update(status.unserved_pools)

    for split in status.splits:
        for pool in split.pools if split.routes else ():  # Skip splits that no route uses.
            if pool.weight and not pool.is_available:
                after_s = ONLY_IF_OPEN if pool.name in pools_with_finding else 0.0
                yield SHARE_MISSED(pool=pool.name, split=split.name, after_s=after_s)


def discovery_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for failing service discovery, and for rejected Kubernetes objects."""
    for pool, discovery in evidence.status.discovery.items():
        if discovery.reason:
            yield OUTDATED_POOL(pool=pool, reason=discovery.reason)
    if (kubernetes := evidence.status.kubernetes) is not None:
        if kubernetes.reason:
            yield OUTDATED_OBJECTS(reason=kubernetes.reason)
        for name, reason in kubernetes.rejected.items():
            yield OBJECT_REJECTED(name=f"Ingress {name}", reason=reason)
        for name, reason in (
            kubernetes.gateway_api.rejected.items() if kubernetes.gateway_api else ()
        ):
            yield OBJECT_REJECTED(name=name, reason=reason)
