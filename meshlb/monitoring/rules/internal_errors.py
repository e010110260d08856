"""The monitoring rule for bugs: unexpected exceptions that the node has survived."""

import time
from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.logs.bugs import Bug
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType

RETENTION_S: Final = 24 * 3_600.0
"""How long a finding outlasts its latest error, so that an error at night is seen next morning."""

INTERNAL_ERROR: Final = FindingType(
    "internal_error",
    WARNING,
    "{part}",
    text="This node had an internal error in: {part}",
    detail="{error}, {times:,} so far; this is a bug in meshlb, so please run `meshlb report` on"
    " this node, and attach the archive to a bug report",
)


def bug_findings(bugs: Iterable[Bug]) -> Iterator[Finding]:
    """Yield a finding for each part of the program that has hit a bug recently.

    `bugs` must be in order of time, with the latest last.
    """
    by_part: dict[str, list[Bug]] = {}
    for bug in bugs:
        if time.monotonic() - bug.last_at < RETENTION_S:
            by_part.setdefault(bug.part, []).append(bug)
    for part, part_bugs in by_part.items():
        yield INTERNAL_ERROR(
            part=part, error=part_bugs[-1].error, times=sum(bug.times for bug in part_bugs)
        )
