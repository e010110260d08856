"""The rules for findings about what will fail next: limits that are near, and lost redundancy.

Only redundancy lost to failures is reported, not a design without any or an operator's drain.
"""

import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.core.majorities import majority_of
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

LOST_S: Final = 10.0
"""How long redundancy must be lost to be a finding; an upgrade or a join takes less."""

NEAR_SHARE: Final = 0.2
"""A limit is near once no more than this share of it is left."""

SPACE: Final = "bytes"
"""The value of `Fill.limit` for disk space."""

DISK_SHARE: Final = 0.1
DISK_BYTES: Final = 2 << 30
DISK_INODES: Final = 100_000
"""A disk is nearly full once it has neither this share nor this amount left."""

DOCTOR_SHARE: Final = 0.05
DOCTOR_BYTES: Final = 1 << 30
"""`meshlb doctor` warns unless this share and this amount are free; nodes may warn later."""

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
NONE_LEFT: Final = ON_BACKUPS.stage(WARNING, "Pool {pool} has no backend left")
LAST_HOLDER: Final = FindingType(
    "redundancy",
    WARNING,
    "{address}",
    text="Only {able} can hold the floating address {address}",
    detail="{why}",
)
NO_HOLDER: Final = LAST_HOLDER.stage(WARNING, "No node can hold the floating address {address}")


class Fill(NamedTuple):
    """The usage of a limited resource, such as 900 `used` of at `most` 1,024 file descriptors."""

    limit: str
    where: str
    used: int
    most: int
    remedy: str
    margin: float | None = None
    """The limit is near if no more than this is left; by default `NEAR_SHARE` of it."""

    def is_near(self, factor: float = 1.0) -> bool:
        """Return whether at most `factor` times the margin is left."""
        margin = NEAR_SHARE * self.most if self.margin is None else self.margin
        return self.most > 0 and self.most - self.used <= factor * margin


def of_disk(path: Path, about: os.statvfs_result) -> Iterator[Fill]:
    """Yield the use of space and inodes; what is reserved for root counts as used."""
    most = about.f_blocks * about.f_frsize
    free = about.f_bavail * about.f_frsize
    margin = min(DISK_BYTES, DISK_SHARE * most)
    yield Fill(SPACE, f"the disk with {path}", most - free, most, "free some space", margin)
    most = about.f_files
    free = about.f_favail
    margin = min(DISK_INODES, DISK_SHARE * most)
    yield Fill("inodes", f"the disk with {path}", most - free, most, "delete some files", margin)


def as_for_doctor(fill: Fill) -> Fill:
    """Return `fill` with the margin that `meshlb doctor` wants."""
    margin = max(DOCTOR_BYTES, DOCTOR_SHARE * fill.most)
    return fill._replace(margin=margin) if fill.limit == SPACE else fill


def of_near_limit(fill: Fill, after_s: float = 0.0) -> Finding:
    """Return the finding about something that is nearly used up."""
    limit = " of ".join(filter(None, (fill.limit, fill.where)))
    return NEAR_LIMIT(
        limit=limit, used=fill.used, most=fill.most, remedy=fill.remedy, after_s=after_s
    )


def of_voters(
    voters: frozenset[str],
    live: set[str],
    proven: Collection[str],
    after_s: float = LOST_S,
    abstainers: Collection[str] = (),
    unconnected: Collection[str] = (),
) -> Iterator[Finding]:
    """Yield findings for live voters that cannot vote, and for a majority with no spare voter.

    The `abstainers` have findings of their own, which say why they do not vote.
    """
    live = live.difference(abstainers)
    voting = voters.intersection(live, proven)
    for name in sorted(voters & live - voting):
        yield (NOT_CONNECTED if name in unconnected else NOT_VOTING)(member=name, after_s=after_s)
    missing = sorted(voters - voting)
    spare = len(voting) - majority_of(len(voters))
    if missing and spare <= 0:
        finding_type, after_s = (
            (TOO_FEW_VOTERS, ONLY_IF_OPEN) if spare else (NO_SPARE_VOTER, after_s)
        )
        yield finding_type(voting=len(voting), voters=len(voters), missing=missing, after_s=after_s)


def of_pools(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for pools down to one backend or to backups; a standby counts as a spare."""
    for pool, backends in evidence.pools.items():
        if not (failed := [each for each in backends if each.has_failed]):
            continue
        left = [each for each in backends if each.is_wanted and not each.has_failed]
        names = sorted(each.name for each in failed)
        if not any(each.is_healthy for each in left):
            yield NONE_LEFT(pool=pool, failed=names, after_s=ONLY_IF_OPEN)
            continue
        tier = min(each.backup for each in left)
        regular = [each for each in failed if each.backup < tier]
        if lost := (failed if len(left) == 1 else regular):
            is_routine = all(each.is_excused for each in lost)
            after_s = ONLY_IF_OPEN if is_routine else max(LOST_S, lost[0].role_known_s)
            finding_type = ON_BACKUPS if regular else LAST_BACKEND
            yield finding_type(pool=pool, left=left[0].name, failed=names, after_s=after_s)


def of_address(address: str, able: Collection[str], failures: Sequence[str]) -> Iterator[Finding]:
    """Yield a finding if failures leave at most one node that can hold a floating address."""
    if len(able) == 1 and failures:
        yield LAST_HOLDER(address=address, able=min(able), why="; ".join(failures), after_s=LOST_S)
    elif not able:
        yield NO_HOLDER(address=address, why="; ".join(failures), after_s=ONLY_IF_OPEN)
