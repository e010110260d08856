"""The monitoring rules for missing cluster members, address conflicts and clock skew.

A finding with `after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending. A
`stage` is another wording of the same problem, whose findings keep their id. A voter is a member
that counts towards the majority.
"""

import statistics
from collections.abc import Iterator
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.version import UPGRADE_PATH
from meshlb.views import iso_time

SUSPECT_GRACE_S: Final = 3.0
"""How long a member must be suspect to be reported; during an upgrade it may miss a probe."""

CLOCK_SKEW_WARNING_S: Final = 10.0
"""The clock skew above which a warning is given. Less may be just a busy node's late report."""

CLOCKS_TO_COMPARE: Final = 2
"""The fewest clocks that can be compared. With just two, nobody can tell which one is wrong."""

CLOCK_REMEDY: Final = (
    "check with `timedatectl` that the clock is synchronised; if not, `apt install chrony`"
)

MINORITY: Final = FindingType("majority", ERROR, "This node is in a minority", detail="{reason}")
JOIN_ADDRESS_SILENT: Final = FindingType(
    "members_missing",
    WARNING,
    "No node answers at {address}",
    detail="start it, or remove the address from `cluster.join`",
)
DEAD: Final = FindingType("members_missing", ERROR, "Member {member} is dead")
SUSPECT: Final = DEAD.stage(WARNING, "Member {member} does not answer")
TOO_OLD: Final = FindingType(
    "members_missing", ERROR, "The release of {member} is too old", detail=UPGRADE_PATH
)
ADDRESS_CONFLICT: Final = FindingType(
    "address_conflict",
    ERROR,
    "Another machine has the floating address {address} too",
    detail="its MAC address is {mac}",
)
PERMANENT_ADDRESS: Final = FindingType(
    "address_conflict",
    ERROR,
    "The floating address {address} is the permanent address of {member}",
    detail="it stays on that machine, and does not fail over; remove it from `cluster.addresses`",
)
WRONG_CLOCK: Final = FindingType(
    "clocks",
    WARNING,
    "Check the clock of {member}",
    detail="the clock of {member} is {off_s:.0f} s {side} the others; " + CLOCK_REMEDY,
)
CLOCKS_DIFFER: Final = FindingType(
    "clocks",
    WARNING,
    "Check the clocks of {both}",
    detail="the clocks of {both} differ by {off_s:.0f} s; " + CLOCK_REMEDY,
)


def member_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for missing members, a lost majority and conflicts of floating addresses."""
    status = evidence.status
    silent_addresses = ", ".join(status.unmet)  # The addresses in `cluster.join` without a node.
    if not status.quorate:
        reason = status.minority or (
            f"no node answered at {silent_addresses}" if silent_addresses else ""
        )
        yield MINORITY(reason=reason, severity=WARNING if evidence.is_joining else ERROR)
    for address in status.unmet:
        yield JOIN_ADDRESS_SILENT(address=address, after_s=0.0 if status.quorate else ONLY_IF_OPEN)
    for name in evidence.old_peers:
        yield TOO_OLD(member=name)

    # A voter that has dropped out of the member list has not recovered, so keep its alert open.
    for name in sorted({*status.voters} - {member.name for member in evidence.members}):
        yield DEAD(member=name, after_s=ONLY_IF_OPEN)
    for member in evidence.members:
        name = member.name
        since = iso_time(evidence.now - member.for_s)
        if member.state == "dead":
            yield DEAD(member=name, since=since)
        elif member.state == "suspect" and member.for_s >= SUSPECT_GRACE_S:
            yield SUSPECT(member=name, since=since)

    for address, floating in status.addresses.items():
        if floating.also_at:
            yield ADDRESS_CONFLICT(address=address, mac=floating.also_at)
        if floating.permanent_at:
            yield PERMANENT_ADDRESS(address=address, member=floating.permanent_at)


def clock_findings(
    evidence: Evidence, tolerance_s: float = CLOCK_SKEW_WARNING_S
) -> Iterator[Finding]:
    """Yield findings for the clocks that are more than `tolerance_s` from the members' median."""
    offsets_s = {
        member.name: member.clock_ahead_s
        for member in evidence.members
        if member.state == "alive" and member.clock_ahead_s is not None
    }
    if len(offsets_s) < CLOCKS_TO_COMPARE:
        return

    median_s = statistics.median_low(offsets_s.values())
    skews_s = {
        name: offset_s - median_s
        for name, offset_s in offsets_s.items()
        if abs(offset_s - median_s) > tolerance_s
    }
    for name, skew_s in skews_s.items():
        if len(offsets_s) == CLOCKS_TO_COMPARE:
            # The median is the lower of the two offsets, so `name` is the clock that is ahead.
            yield CLOCKS_DIFFER(both=" and ".join(offsets_s), off_s=skew_s)
            # A third member may have shown earlier which clock is wrong; keep that alert open.
            for member_name in offsets_s:
                side = "ahead of" if member_name == name else "behind"
                yield WRONG_CLOCK(member=member_name, off_s=skew_s, side=side, after_s=ONLY_IF_OPEN)
        else:
            yield WRONG_CLOCK(
                member=name, off_s=abs(skew_s), side="ahead of" if skew_s > 0 else "behind"
            )
