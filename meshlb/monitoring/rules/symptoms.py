"""The rules for findings about what clients get."""

from collections.abc import Iterator
from typing import Final

from meshlb.core.fitness.checks import Duty
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, WARNING, Fields, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.unserved import NO_HOLDER, NO_ROOM, POOL_FULL, STRICT, UNROUTED

NOT_READY: Final = FindingType("not_ready", WARNING, "This node is not ready", detail="{reason}")
LIMIT_REACHED: Final = FindingType(
    "limits_reached", WARNING, "A limit is reached: {most:,} {limit}", detail="{beyond}"
)
PINS_CROWDED: Final = "pins before unknown keys give way"
PINS_AT_BOUND: Final = "pins that the disk has room for"
PIN_LIMIT_REACHED: Final = FindingType(
    "limits_reached", WARNING, "{limit}", text=LIMIT_REACHED.text, detail="{beyond}"
)
"""The finding for the two pin limits. They vary with free disk space, so its id omits the value."""
OF_FLOWS: Final = {"protocol": "udp"}
"""What the `about` of a limit on UDP flows has, in addition to the listener."""


def of_clients(evidence: Evidence) -> Iterator[Finding]:
    """Yield what keeps clients from being served."""
    status = evidence.status
    failing = {outage.service.listener for outage in evidence.outages}
    for finding in evidence.unserved:
        finding_type = finding.wording.finding_type
        pool = finding.about.get("pool")
        if evidence.is_joining and finding_type in (STRICT, NO_HOLDER):
            yield finding._replace(severity=WARNING)
        elif finding_type is not UNROUTED or finding.about.get("listener") in failing:
            yield finding
        if pool and finding_type not in (None, POOL_FULL):
            yield NO_ROOM(pool=pool, after_s=ONLY_IF_OPEN)
    if not status.ready:
        is_sick = any(  # Then another finding already says why.
            each.members == (status.node,) and Duty.REDIS in each.given_up and not each.is_over
            for each in evidence.diagnoses
        )
        yield NOT_READY(reason=status.reason, after_s=ONLY_IF_OPEN if is_sick else 0.0)
    for each in status.limits:
        limit = " of ".join(filter(None, (each.limit, each.where)))
        finding_type = (
            PIN_LIMIT_REACHED if limit in (PINS_CROWDED, PINS_AT_BOUND) else LIMIT_REACHED
        )
        about: Fields = each.about
        yield finding_type(limit=limit, most=each.most, beyond=each.beyond, **about)
