"""Summarises the findings (reported problems) about the dead backends of each pool.

If hundreds of backends fail, the webhook then posts one message, and one mute silences them all.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, Finding, FindingType
from meshlb.monitoring.findings.merging import by_severity, joint_incident

INDIVIDUAL_MESSAGES_MAX: Final = 3
"""The most dead backends of a pool that each get a webhook message of their own."""

MANY_DOWN: Final = FindingType(
    "backends_down",
    ERROR,
    "Backends of pool {pool} are down",
    detail="{count:,} in all: {names}. {example}",
)


def is_single_backend_down(finding: Finding) -> bool:
    """Return whether `finding` says that one backend is down."""
    return finding.kind == MANY_DOWN.kind and finding.about.keys() >= {"pool", "backend"}


def pool_summaries(findings: Iterable[Finding]) -> Iterator[tuple[Finding, list[Finding]]]:
    """Yield, for each pool with dead backends, a summary and the findings that it covers."""
    by_pool: dict[str, list[Finding]] = {}
    for finding in by_severity(filter(is_single_backend_down, findings)):
        by_pool.setdefault(finding.about["pool"], []).append(finding)
    for pool, covered in by_pool.items():
        # The findings are sorted by severity, so the summary quotes the worst that is not muted.
        worst = next((finding for finding in covered if not finding.is_muted), covered[0])
        summary = MANY_DOWN(
            severity=worst.severity,
            pool=pool,
            count=len(covered),
            names=[finding.about["backend"] for finding in covered],
            example=worst.sentence,
        )
        # A grade ranks findings of the same severity. With the number of backends as its grade, the
        # summary counts as worse when more fail.
        yield summary._replace(grade=len(covered), incident=joint_incident(covered)), covered


def with_summaries(findings: Sequence[Finding], open_ids: Collection[str]) -> list[Finding]:
    """Return the findings to post, with a summary in place of many newly dead backends.

    `open_ids` are the ids of the findings that were already posted. Those are not replaced, but
    stay until their backends recover.
    """
    by_id = {finding.id: finding for finding in findings}
    for summary, covered in pool_summaries(findings):
        unmuted_ids = [finding.id for finding in covered if not finding.is_muted]
        new_ids = [finding_id for finding_id in unmuted_ids if finding_id not in open_ids]
        if summary.id in open_ids or (new_ids and len(unmuted_ids) > INDIVIDUAL_MESSAGES_MAX):
            by_id[summary.id] = summary
            for finding_id in new_ids:
                del by_id[finding_id]
    return list(by_id.values())
