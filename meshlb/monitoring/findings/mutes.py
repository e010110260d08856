"""Lets operators silence a known problem on all nodes for a limited time.

A mute is like a silence in Alertmanager. It covers one finding (reported problem), or all findings
of a kind. For example, an operator mutes a warning for a day; if it becomes an error, it is
reported again.

Mutes are replicated in the table of operators' overrides. That table has a limited size, while the
number of possible findings has none. So each mute is stored under one of `MUTES_MAX` numbers, its
slot, and mutes cannot crowd out the other overrides.

Spec: protocol/spec/replication.md, R39.
"""

import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from meshlb.cluster.backends.mute_overrides import MUTE, Mute
from meshlb.cluster.backends.overrides import Overrides
from meshlb.monitoring.findings.dead_backends import pool_summaries
from meshlb.monitoring.findings.finding import ERROR, Finding
from meshlb.monitoring.findings.legacy_ids import legacy_ids
from meshlb.views import iso_time

MUTES_MAX: Final = 256
"""The number of slots. An operator who needs more can mute a whole kind."""

CLOCK_SKEW_TOLERANCE_S: Final = 300
"""A mute that starts further in the future than this comes from a wrong clock, and is ignored."""


def mutes_in_force(overrides: Overrides, now: float) -> dict[str, Mute]:
    """Return the mutes that apply at the Unix time `now`, by their slots."""
    return {
        override.scope: mute
        for override in overrides.settings(MUTE)
        if (mute := MUTE.value_of(override))
        and mute.from_s - CLOCK_SKEW_TOLERANCE_S <= now < mute.until_s
    }


def free_slot(target: str, taken: Collection[str]) -> str | None:
    """Return a slot for a mute of `target`, a finding's id or kind; None if all slots are taken.

    The search begins at the hash of `target`, so that two nodes rarely pick the same slot at once.
    """
    first = zlib.crc32(target.encode())
    slots = (str((first + step) % MUTES_MAX) for step in range(MUTES_MAX))
    return next((slot for slot in slots if slot not in taken), None)


def with_mutes(findings: Sequence[Finding], mutes: Iterable[Mute]) -> list[Finding]:
    """Return the findings, with `muted_until` in those that are muted."""
    by_target = {mute.target: mute for mute in sorted(mutes)}
    if not by_target:
        return list(findings)

    legacy_by_id = legacy_ids(findings)  # A mute may name the id that a release up to 0.4.1 gave.
    # A mute of a pool's summary of dead backends also covers each finding in that summary.
    summary_mutes = {
        finding.id: mute
        for summary, covered in pool_summaries(findings)
        if (mute := by_target.get(summary.id)) and _covers(mute, summary)
        for finding in covered
    }

    def with_mute(finding: Finding) -> Finding:
        targets = finding.kind, finding.id, legacy_by_id[finding.id]
        matching = filter(None, map(by_target.get, targets))
        end_times = [mute.until_s for mute in matching if _covers(mute, finding)]
        if finding.id in summary_mutes:
            end_times.append(summary_mutes[finding.id].until_s)
        return finding.with_incident(muted_until=iso_time(max(end_times))) if end_times else finding

    return list(map(with_mute, findings))


def idle_mutes(findings: Sequence[Finding], mutes: Iterable[Mute]) -> list[Mute]:
    """Return the mutes that name none of `findings`, muted or not.

    A finding that has got worse is reported in spite of its mute, so that mute is not idle.
    """
    in_use = {
        *(name for finding in findings for name in (finding.kind, finding.id)),
        *legacy_ids(findings).values(),
        *(summary.id for summary, _ in pool_summaries(findings)),
    }
    # If two nodes have muted one target at once, it has two slots; the later mute applies.
    by_target = {mute.target: mute for mute in sorted(mutes)}
    return [mute for target, mute in by_target.items() if target not in in_use]


def _covers(mute: Mute, finding: Finding) -> bool:
    """Return whether `finding` is no worse than what the operator has muted."""
    # A finding's extent is the number of its failing backends, or else its rank within its
    # severity. `mute.backends` is the extent when it was muted, or 0 for no limit.
    has_spread = 0 < mute.backends < finding.extent
    return not has_spread and (mute.covers_errors or finding.severity != ERROR)
