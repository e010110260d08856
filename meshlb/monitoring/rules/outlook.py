"""The monitoring rules that give early warnings: of limits that are near, and of lost redundancy.

Redundancy is reported only if failures have removed it. A design without any, or an operator's
drain, is not reported.

A finding with `after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending. A
`stage` is another wording of the same problem, whose findings keep their id. Among stages of the
same severity, a higher `grade` is worse.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.core.majorities import majority_of
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

REDUNDANCY_DELAY_S: Final = 10.0
"""How long redundancy must be lost to be a finding; an upgrade or a join takes less."""

DEFAULT_MARGIN_SHARE: Final = 0.2
"""By default, a limit is near once no more than this share of it is left."""

DISK_SPACE: Final = "bytes"
"""The value of `ResourceUsage.limit` for disk space."""

DISK_MARGIN_SHARE: Final = 0.1
DISK_MARGIN_BYTES: Final = 2 << 30
DISK_MARGIN_INODES: Final = 100_000
"""The margins of a disk: it is nearly full once neither the share nor the amount is left."""

DOCTOR_MARGIN_SHARE: Final = 0.05
DOCTOR_MARGIN_BYTES: Final = 1 << 30
"""The free share and amount of disk space that `meshlb doctor` wants; nodes may warn later."""

NEAR_LIMIT: Final = FindingType(
    "limits_near",
    WARNING,
    "Nearly used up: {limit}",
    detail="{used:,} of {most:,} are used; {remedy}",
)
NOT_VOTING: Final = FindingType(
    "redundancy",
    WARNING,
    "Voter {member} does not vote yet",
    detail="it was away for long, or its disk was restored or replaced; it votes again once it has"
    " copied the data of the other voters",
)
NOT_CONNECTED: Final = NOT_VOTING.stage(
    WARNING,
    "Voter {member} is not connected",
    detail="it seems to run, but the connection to it fails; check the network, and that firewalls"
    " allow TCP on the cluster's port",
)
NO_SPARE_VOTER: Final = FindingType(
    "redundancy",
    WARNING,
    "One more failure stops writes",
    text="One more failure loses the majority",
    detail="only {voting} of {voters} voters vote; bring back {missing} before you stop another"
    " node, or run `meshlb forget NAME` for each that will not return",
)
TOO_FEW_VOTERS: Final = NO_SPARE_VOTER.stage(WARNING, "Too few voters are left")
LAST_BACKEND: Final = FindingType(
    "redundancy",
    WARNING,
    "Pool {pool} is down to its last backend",
    detail="{left} is left; repair {failed}",
    grade=1,
)
ON_BACKUPS: Final = LAST_BACKEND.stage(
    WARNING, "Pool {pool} runs on its backups", detail="repair {failed}", grade=2
)
NO_BACKEND_LEFT: Final = ON_BACKUPS.stage(WARNING, "Pool {pool} has no backend left")
LAST_HOLDER: Final = FindingType(
    "redundancy",
    WARNING,
    "{address}",
    text="Only {able} can hold the floating address {address}",
    detail="{why}",
)
NO_POSSIBLE_HOLDER: Final = LAST_HOLDER.stage(
    WARNING, "No node can hold the floating address {address}"
)


class ResourceUsage(NamedTuple):
    """How much of a limited resource is in use, such as 900 of 1,024 file descriptors."""

    limit: str
    """What is limited, in words, such as "inodes"."""
    where: str
    """Whose limit it is, such as "the disk with /var"; may be empty."""
    used: int
    maximum: int
    remedy: str
    margin: float | None = None
    """The limit is near if at most this is left; None means `DEFAULT_MARGIN_SHARE` of `maximum`."""

    def is_near(self, factor: float = 1.0) -> bool:
        """Return whether at most `factor` times the margin is left."""
        margin = DEFAULT_MARGIN_SHARE * self.maximum if self.margin is None else self.margin
        return self.maximum > 0 and self.maximum - self.used <= factor * margin


def disk_usages(path: Path, stats: os.statvfs_result) -> Iterator[ResourceUsage]:
    """Yield the usage of a disk's space and inodes; what is reserved for root counts as used."""
    total = stats.f_blocks * stats.f_frsize
    free = stats.f_bavail * stats.f_frsize
    margin = min(DISK_MARGIN_BYTES, DISK_MARGIN_SHARE * total)
    yield ResourceUsage(
        DISK_SPACE, f"the disk with {path}", total - free, total, "free some space", margin
    )

    total = stats.f_files
    free = stats.f_favail
    margin = min(DISK_MARGIN_INODES, DISK_MARGIN_SHARE * total)
    yield ResourceUsage(
        "inodes", f"the disk with {path}", total - free, total, "delete some files", margin
    )


def with_doctor_margin(usage: ResourceUsage) -> ResourceUsage:
    """Return `usage` with the margin of `meshlb doctor`, if it is about disk space."""
    margin = max(DOCTOR_MARGIN_BYTES, DOCTOR_MARGIN_SHARE * usage.maximum)
    return usage._replace(margin=margin) if usage.limit == DISK_SPACE else usage


def near_limit_finding(usage: ResourceUsage, after_s: float = 0.0) -> Finding:
    """Return the finding for a nearly used-up resource; it is reported once it lasts `after_s`."""
    limit = " of ".join(filter(None, (usage.limit, usage.where)))
    return NEAR_LIMIT(
        limit=limit, used=usage.used, most=usage.maximum, remedy=usage.remedy, after_s=after_s
    )


def voter_findings(
    voters: frozenset[str],
    live: set[str],
    proven: Collection[str],
    after_s: float = REDUNDANCY_DELAY_S,
    abstainers: Collection[str] = (),
    unconnected: Collection[str] = (),
) -> Iterator[Finding]:
    """Yield findings for live voters that cannot vote, and for a majority with no spare voter.

    Args:
        voters: the members that count towards the majority.
        live: the members that are running, as far as this node knows.
        proven: the voters that are known to still have the data that they vote with.
        after_s: how long a problem must last before it is reported.
        abstainers: the members that do not vote, and have findings of their own that say why.
        unconnected: the live members to which this node has no connection.
    """
    live = live.difference(abstainers)
    voting = voters.intersection(live, proven)
    for name in sorted(voters & live - voting):
        voter_type = NOT_CONNECTED if name in unconnected else NOT_VOTING
        yield voter_type(member=name, after_s=after_s)

    missing = sorted(voters - voting)
    spare_voters = len(voting) - majority_of(len(voters))
    if missing and spare_voters <= 0:
        if spare_voters:  # It is negative, so it is too late for an early warning.
            finding_type = TOO_FEW_VOTERS
            after_s = ONLY_IF_OPEN
        else:
            finding_type = NO_SPARE_VOTER
        yield finding_type(voting=len(voting), voters=len(voters), missing=missing, after_s=after_s)


def pool_redundancy_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for pools that are down to their last backend, or to their backups.

    A healthy standby counts as a spare backend.
    """
    for pool, backends in evidence.pools.items():
        if not (failed := [backend for backend in backends if backend.has_failed]):
            continue
        remaining = [
            backend for backend in backends if backend.is_in_service and not backend.has_failed
        ]
        failed_names = sorted(backend.name for backend in failed)
        if not any(backend.is_healthy for backend in remaining):
            # Another rule reports a pool that serves nobody.
            yield NO_BACKEND_LEFT(pool=pool, failed=failed_names, after_s=ONLY_IF_OPEN)
            continue

        # The pool runs on its backups if a backend of a lower tier than the active one has failed.
        active_tier = min(backend.backup_tier for backend in remaining)
        failed_preferred = [backend for backend in failed if backend.backup_tier < active_tier]
        lost = failed if len(remaining) == 1 else failed_preferred
        if lost:
            # A failure is expected of a backend that is starting or out of service.
            is_routine = all(backend.is_failure_expected for backend in lost)
            after_s = (
                ONLY_IF_OPEN if is_routine else max(REDUNDANCY_DELAY_S, lost[0].standby_detection_s)
            )
            finding_type = ON_BACKUPS if failed_preferred else LAST_BACKEND
            yield finding_type(
                pool=pool, left=remaining[0].name, failed=failed_names, after_s=after_s
            )


def floating_address_findings(
    address: str, candidates: Collection[str], failures: Sequence[str]
) -> Iterator[Finding]:
    """Yield a finding if failures leave at most one node that can hold a floating address.

    `candidates` are the nodes that can still hold it, and `failures` say why others cannot.
    """
    if len(candidates) == 1 and failures:
        yield LAST_HOLDER(
            address=address,
            able=min(candidates),
            why="; ".join(failures),
            after_s=REDUNDANCY_DELAY_S,
        )
    elif not candidates:
        yield NO_POSSIBLE_HOLDER(address=address, why="; ".join(failures), after_s=ONLY_IF_OPEN)
