"""The rules for findings about members and their clocks."""

import statistics
from collections.abc import Iterator
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.views import iso_time

REFUTED_WITHIN_S: Final = 3.0
"""A younger suspicion is not a finding: a member that is being upgraded may miss a probe."""

CLOCK_WRONG_S: Final = 10.0
"""The clock skew that is reported. A smaller one may be just a busy node's late report."""

CLOCKS_TO_COMPARE: Final = 2
"""With only this many clocks, it is impossible to tell which one is wrong."""

CLOCK_REMEDY: Final = (
    "check with `timedatectl` that the clock is synchronised; if not, `apt install chrony`"
)

MINORITY: Final = FindingType("majority", ERROR, "This node is in a minority", detail="{reason}")
UNMET: Final = FindingType(
    "members_missing",
    WARNING,
    "No node answers at {address}",
    detail="start it, or remove the address from `cluster.join`",
)
DEAD: Final = FindingType("members_missing", ERROR, "Member {member} is dead")
SUSPECT: Final = DEAD.stage(WARNING, "Member {member} does not answer")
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


def of_members(evidence: Evidence) -> Iterator[Finding]:
    """Yield missing members, a lost majority and address conflicts."""
    status = evidence.status
    unmet = ", ".join(status.unmet)
    if not status.quorate:
        reason = status.minority or (f"no node answered at {unmet}" if unmet else "")
        yield MINORITY(reason=reason, severity=WARNING if evidence.is_joining else ERROR)
    for address in status.unmet:
        yield UNMET(address=address, after_s=0.0 if status.quorate else ONLY_IF_OPEN)
    for name in sorted({*status.voters} - {each.name for each in evidence.members}):
        yield DEAD(member=name, after_s=ONLY_IF_OPEN)  # It is no longer in the view.
    for member in evidence.members:
        name = member.name
        since = iso_time(evidence.now - member.for_s)
        if member.state == "dead":
            yield DEAD(member=name, since=since)
        elif member.state == "suspect" and member.for_s >= REFUTED_WITHIN_S:
            yield SUSPECT(member=name, since=since)
    for address, known in status.addresses.items():
        if known.also_at:
            yield ADDRESS_CONFLICT(address=address, mac=known.also_at)
        if known.permanent_at:
            yield PERMANENT_ADDRESS(address=address, member=known.permanent_at)


def of_clocks(evidence: Evidence, off_s: float = CLOCK_WRONG_S) -> Iterator[Finding]:
    """Yield the clocks that are more than `off_s` from most others."""
    ahead_s = {
        each.name: each.clock_ahead_s
        for each in evidence.members
        if each.state == "alive" and each.clock_ahead_s is not None
    }
    if len(ahead_s) < CLOCKS_TO_COMPARE:
        return
    usual_s = statistics.median_low(ahead_s.values())
    wrong = {name: s - usual_s for name, s in ahead_s.items() if abs(s - usual_s) > off_s}
    for name, s in wrong.items():
        if len(ahead_s) == CLOCKS_TO_COMPARE:
            yield CLOCKS_DIFFER(both=" and ".join(ahead_s), off_s=s)
            for each in ahead_s:  # A third member may have shown which one is wrong.
                side = "ahead of" if each == name else "behind"
                yield WRONG_CLOCK(member=each, off_s=s, side=side, after_s=ONLY_IF_OPEN)
        else:
            yield WRONG_CLOCK(member=name, off_s=abs(s), side="ahead of" if s > 0 else "behind")
