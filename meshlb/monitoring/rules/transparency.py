"""The monitoring rule for transparent proxying that does not work.

With `transparent`, a pool's backends should see the client's address instead of the node's.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType

NOT_TRANSPARENT: Final = FindingType(
    "not_transparent",
    WARNING,
    "Pool {pool} gets datagrams from the node's address, despite `transparent`",
    detail="{reason}",
)


def transparency_findings(faults: Iterable[tuple[str, str]]) -> Iterator[Finding]:
    """Yield one finding for each pool among `faults`, which are pairs of a pool and a reason."""
    for pool, reason in dict(faults).items():
        yield NOT_TRANSPARENT(pool=pool, reason=reason)
