"""The monitoring rules for problems that clients notice: no service, and limits that are reached.

A finding with `after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.core.fitness.checks import Duty
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, WARNING, Fields, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.unserved import (
    ADDRESS_NOT_HELD,
    POOL_FULL,
    POOL_WITHOUT_CAPACITY,
    STRICT_MODE_REFUSES,
    UNROUTED,
)

NOT_READY: Final = FindingType("not_ready", WARNING, "This node is not ready", detail="{reason}")
LIMIT_REACHED: Final = FindingType(
    "limits_reached", WARNING, "A limit is reached: {most:,} {limit}", detail="{beyond}"
)
PIN_SOFT_LIMIT: Final = "pins before unknown keys give way"
PIN_HARD_LIMIT: Final = "pins that the disk has room for"
"""The names of the two limits on the stick table's size, as operators see them."""
PIN_LIMIT_REACHED: Final = FindingType(
    "limits_reached", WARNING, "{limit}", text=LIMIT_REACHED.text, detail="{beyond}"
)
"""The finding for these two limits. They vary with free disk space, so its id omits the value."""
UDP_FLOW_LABELS: Final = {"protocol": "udp"}
"""The entry that marks a limit on UDP flows in `LimitView.about`, next to the listener."""


def client_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for unserved clients, a node that is not ready, and limits reached."""
    status = evidence.status
    failing_listeners = {outage.service.listener for outage in evidence.outages}
    # These findings say which clients are not served, such as those of a pool without backends.
    for finding in evidence.unserved:
        finding_type = finding.wording.finding_type
        pool = finding.about.get("pool")
        if evidence.is_joining and finding_type in (STRICT_MODE_REFUSES, ADDRESS_NOT_HELD):
            # Both are normal until a starting node has met the majority.
            yield finding._replace(severity=WARNING)
        elif finding_type is not UNROUTED or finding.about.get("listener") in failing_listeners:
            # Scanners cause unrouted requests too, so those are reported only in an outage.
            yield finding
        # A full pool has not recovered if it now has no usable backend, so keep that alert open.
        if pool and finding_type not in (None, POOL_FULL):
            yield POOL_WITHOUT_CAPACITY(pool=pool, after_s=ONLY_IF_OPEN)

    if not status.ready:
        # If a fault has made this node give up its Redis clients, another finding already says why.
        is_sick = any(
            diagnosis.members == (status.node,)
            and Duty.REDIS in diagnosis.given_up
            and not diagnosis.is_over
            for diagnosis in evidence.diagnoses
        )
        yield NOT_READY(reason=status.reason, after_s=ONLY_IF_OPEN if is_sick else 0.0)

    for limit in status.limits:
        limit_name = " of ".join(filter(None, (limit.limit, limit.where)))
        finding_type = (
            PIN_LIMIT_REACHED if limit_name in (PIN_SOFT_LIMIT, PIN_HARD_LIMIT) else LIMIT_REACHED
        )
        about: Fields = limit.about
        # `most` is the limit's value, and `beyond` says what happens to whatever exceeds it.
        yield finding_type(limit=limit_name, most=limit.most, beyond=limit.beyond, **about)
