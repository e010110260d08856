"""The rules for findings about backends and their discovery."""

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
"""The errors that a backend's restart or a burst of requests causes for a moment."""

GRACE_S: Final = 40.0
"""How long such an error is only a warning; shorter than the `MeshlbFinding` alert's minute."""

FIRST_CHECKS_S: Final = 5.0
"""A problem found this soon after the node's start may be old, so it gets no grace period."""


def with_grace(incidents: Iterable[Finding], evidence: Evidence) -> Iterator[Finding]:
    """Downgrade recent `PASSING` errors to warnings, unless their pool's clients are failing."""
    grace_s = min(GRACE_S, evidence.status.uptime_s - FIRST_CHECKS_S)
    failing = {
        at.pool for outage in evidence.outages if not outage.is_minor for at in outage.label_sets
    }
    for each in incidents:
        may_pass = (
            each.wording.finding_type in PASSING
            and each.about.get("pool") not in failing
            and iso_time(evidence.now - grace_s) < (each.since or "") <= iso_time(evidence.now)
        )
        yield each._replace(severity=WARNING) if may_pass else each


def after_grace(finding: Finding) -> Finding:
    """Return a local finding with the severity that it will have after the grace period."""
    return finding._replace(severity=ERROR) if finding.wording.finding_type in PASSING else finding


def of_backends(evidence: Evidence) -> Iterator[Finding]:
    """Yield backends that are down or unstable, and pools that ignore their checks."""
    for pool, backends in evidence.pools.items():
        is_served = pool in evidence.status.backends_down  # Else one finding names them all.
        for each in (it for it in backends if it.has_failed):
            finding_type = (
                TAKEN_OUT if not each.is_wanted else STARTING if each.is_starting else DOWN
            )
            yield finding_type(
                pool=pool,
                backend=each.name,
                reason=each.reason,
                # A standby also counts as down while healthy, so `for_s` does not date its failure.
                since=None if each.role_known_s else iso_time(evidence.now - each.for_s),
                after_s=each.role_known_s if is_served and each.is_wanted else ONLY_IF_OPEN,
            )
    for pool, backend, reason in evidence.unstable:
        yield UNSTABLE(pool=pool, backend=backend, reason=reason)
    for pool, reason in evidence.panics:
        yield PANIC(pool=pool, reason=reason)


def of_splits(evidence: Evidence) -> Iterator[Finding]:
    """Yield the pools that miss their share, unless another finding already says why."""
    status = evidence.status
    explained = set(status.backends_down)
    for name, backends in evidence.pools.items():
        if not any(each.has_failed and each.is_wanted for each in backends):
            explained.discard(name)  # A backend that was drained and then stopped is no finding.
    explained.update(status.unserved_pools)
    for split in status.splits:
        for pool in split.pools if split.routes else ():
            if pool.weight and not pool.is_available:
                after_s = ONLY_IF_OPEN if pool.name in explained else 0.0
                yield SHARE_MISSED(pool=pool.name, split=split.name, after_s=after_s)


def of_discovery(evidence: Evidence) -> Iterator[Finding]:
    """Yield sources of backends and routes that fail."""
    for pool, found in evidence.status.discovery.items():
        if found.reason:
            yield OUTDATED_POOL(pool=pool, reason=found.reason)
    if (kubernetes := evidence.status.kubernetes) is not None:
        if kubernetes.reason:
            yield OUTDATED_OBJECTS(reason=kubernetes.reason)
        for name, reason in kubernetes.rejected.items():
            yield REJECTED(name=f"Ingress {name}", reason=reason)
        for name, reason in (
            kubernetes.gateway_api.rejected.items() if kubernetes.gateway_api else ()
        ):
            yield REJECTED(name=name, reason=reason)
