"""The monitoring rules for failing backends, traffic splits and service discovery.

A finding with `after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.monitoring.findings.finding import (
    ERROR,
    ONLY_IF_OPEN,
    WARNING,
    Finding,
    FindingType,
)
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.unserved import ALL_DRAINING, EMPTY, NONE_UP, POOL_FULL, WEIGHTLESS
from meshlb.views import iso_time

DOWN: Final = FindingType(
    "backends_down", ERROR, "Backend {backend} of pool {pool} is down", detail="{reason}"
)
STARTING: Final = DOWN.stage(WARNING, "Backend {backend} of pool {pool} is not up yet")
TAKEN_OUT: Final = DOWN.stage(
    WARNING, "Backend {backend} of pool {pool} is out of service, and still down"
)
UNSTABLE: Final = DOWN.stage(
    WARNING,
    "Backend {backend} of pool {pool} keeps failing and coming back",
    detail="{reason}; look for crashes in its log",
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
REJECTED: Final = FindingType("rejected", WARNING, "{name} is rejected", detail="{reason}")

PASSING: Final = (DOWN, PANIC, NONE_UP, ALL_DRAINING, EMPTY, WEIGHTLESS, POOL_FULL)
"""The errors that a backend's restart or a burst of requests can cause for a moment."""

GRACE_S: Final = 40.0
"""The grace period, during which one of the `PASSING` is reported only as a warning.

It is shorter than the minute after which the Prometheus alert `MeshlbFinding` fires.
"""

FIRST_CHECKS_S: Final = 5.0
"""A problem found this soon after the node's start may be old, so it gets no grace period."""


def with_grace(incidents: Iterable[Finding], evidence: Evidence) -> Iterator[Finding]:
    """Yield the incidents, with recent `PASSING` as warnings unless the pool's clients fail."""
    grace_s = min(GRACE_S, evidence.status.uptime_s - FIRST_CHECKS_S)
    pools_with_outage = {
        labels.pool
        for outage in evidence.outages
        if not outage.is_minor
        for labels in outage.label_sets
    }
    for incident in incidents:
        is_in_grace_period = (
            incident.wording.finding_type in PASSING
            and incident.about.get("pool") not in pools_with_outage
            and iso_time(evidence.now - grace_s) < (incident.since or "") <= iso_time(evidence.now)
        )
        yield incident._replace(severity=WARNING) if is_in_grace_period else incident


def after_grace(finding: Finding) -> Finding:
    """Return a finding of this node with the severity that it has after the grace period."""
    return finding._replace(severity=ERROR) if finding.wording.finding_type in PASSING else finding


def of_backends(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for backends that are down or flap, and pools that ignore health checks."""
    for pool, backends in evidence.pools.items():
        # If no backend of the pool serves, a single finding about the pool names them all.
        pool_still_serves = pool in evidence.status.backends_down
        for backend in (backend for backend in backends if backend.has_failed):
            if not backend.is_wanted:
                finding_type = TAKEN_OUT
            elif backend.is_starting:
                finding_type = STARTING
            else:
                finding_type = DOWN
            yield finding_type(
                pool=pool,
                backend=backend.name,
                reason=backend.reason,
                # A standby also counts as down while healthy, so `for_s` does not date its failure.
                since=None if backend.role_known_s else iso_time(evidence.now - backend.for_s),
                after_s=backend.role_known_s
                if pool_still_serves and backend.is_wanted
                else ONLY_IF_OPEN,
            )

    for pool, backend_name, reason in evidence.unstable:
        yield UNSTABLE(pool=pool, backend=backend_name, reason=reason)
    for pool, reason in evidence.panics:
        yield PANIC(pool=pool, reason=reason)


def of_splits(evidence: Evidence) -> Iterator[Finding]:
    """Yield a finding for each pool that cannot take its share of a weighted split.

    It raises no new alert if another finding already says what is wrong with the pool.
    """
    status = evidence.status
    pools_with_finding = set(status.backends_down)
    for name, backends in evidence.pools.items():
        if not any(backend.has_failed and backend.is_wanted for backend in backends):
            pools_with_finding.discard(
                name
            )  # A backend that was drained and then stopped is no finding.
    pools_with_finding.update(status.unserved_pools)

    for split in status.splits:
        for pool in split.pools if split.routes else ():  # Skip splits that no route uses.
            if pool.weight and not pool.is_available:
                after_s = ONLY_IF_OPEN if pool.name in pools_with_finding else 0.0
                yield SHARE_MISSED(pool=pool.name, split=split.name, after_s=after_s)


def of_discovery(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for failing service discovery, and for rejected Kubernetes objects."""
    for pool, discovery in evidence.status.discovery.items():
        if discovery.reason:
            yield OUTDATED_POOL(pool=pool, reason=discovery.reason)
    if (kubernetes := evidence.status.kubernetes) is not None:
        if kubernetes.reason:
            yield OUTDATED_OBJECTS(reason=kubernetes.reason)
        for name, reason in kubernetes.rejected.items():
            yield REJECTED(name=f"Ingress {name}", reason=reason)
        for name, reason in (
            kubernetes.gateway_api.rejected.items() if kubernetes.gateway_api else ()
        ):
            yield REJECTED(name=name, reason=reason)
