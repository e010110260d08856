"""Sums up the dead backends of a pool, so that hundreds of them are one message and one mute."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, Finding, FindingType
from meshlb.monitoring.findings.merging import by_severity, joint_incident

SINGLY_MAX: Final = 3
"""The most dead backends of a pool that each get a message."""

MANY_DOWN: Final = FindingType(
    "backends_down",
    ERROR,
    "Backends of pool {pool} are down",
    detail="{count:,} in all: {names}. {example}",
)


def is_of_one_backend(finding: Finding) -> bool:
    """Return whether `finding` says that one backend is down."""
    return finding.kind == MANY_DOWN.kind and finding.about.keys() >= {"pool", "backend"}


def summaries(found: Iterable[Finding]) -> Iterator[tuple[Finding, list[Finding]]]:
    """Yield, for each pool with dead backends, a summary and the findings that it covers."""
    by_pool: dict[str, list[Finding]] = {}
    for each in by_severity(filter(is_of_one_backend, found)):
        by_pool.setdefault(each.about["pool"], []).append(each)
    for pool, parts in by_pool.items():
        worst = next((each for each in parts if not each.is_muted), parts[0])
        summary = MANY_DOWN(
            severity=worst.severity,
            pool=pool,
            count=len(parts),
            names=[each.about["backend"] for each in parts],
            example=worst.sentence,
        )
        yield summary._replace(grade=len(parts), incident=joint_incident(parts)), parts


def summed_up(found: Sequence[Finding], open_ids: Collection[str]) -> list[Finding]:
    """Return the findings to post, with a summary in place of many newly dead backends.

    `open_ids` are the findings already posted. These are kept until their backends recover.
    """
    result = {each.id: each for each in found}
    for summary, parts in summaries(found):
        loud = [each.id for each in parts if not each.is_muted]
        untold = [each for each in loud if each not in open_ids]
        if summary.id in open_ids or (untold and len(loud) > SINGLY_MAX):
            result[summary.id] = summary
            for each in untold:
                del result[each]
    return list(result.values())
