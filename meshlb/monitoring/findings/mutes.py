"""Lets operators silence a known problem on all nodes for a limited time.

A *finding* is a problem that monitoring reports. A *mute* covers one finding, or all of a kind. For
example, an operator mutes a warning for a day; if it becomes an error, it is reported again.

Mutes are replicated as overrides, whose number is limited, while that of possible findings is not.
So mutes share `MUTES_MAX` numbered *slots*, and cannot use up the room for other overrides.

Spec: protocol/spec/replication.md, R39.
"""

import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from meshlb.cluster.backends.mute_overrides import MUTE, Mute
from meshlb.cluster.backends.overrides import Overrides
from meshlb.monitoring.findings.dead_backends import summaries
from meshlb.monitoring.findings.earlier_releases import former_ids
from meshlb.monitoring.findings.finding import ERROR, Finding
from meshlb.views import iso_time

MUTES_MAX: Final = 256
"""The number of slots. An operator who needs more can mute a whole kind."""

CLOCKS_APART_S: Final = 300
"""A mute that starts further in the future than this comes from a wrong clock, and is ignored."""


def mutes_in_force(overrides: Overrides, now: float) -> dict[str, Mute]:
    """Return the mutes that apply at `now`, by their slots."""
    return {
        each.scope: mute
        for each in overrides.settings(MUTE)
        if (mute := MUTE.value_of(each)) and mute.from_s - CLOCKS_APART_S <= now < mute.until_s
    }


def free_slot(target: str, taken: Collection[str]) -> str | None:
    """Return a slot by the hash of `target`, so that two nodes rarely take the same at once."""
    first = zlib.crc32(target.encode())
    slots = (str((first + step) % MUTES_MAX) for step in range(MUTES_MAX))
    return next((slot for slot in slots if slot not in taken), None)


def with_mutes(found: Sequence[Finding], mutes: Iterable[Mute]) -> list[Finding]:
    """Return the findings, with `muted_until` in those that are muted."""
    by_target = {mute.target: mute for mute in sorted(mutes)}
    if not by_target:
        return list(found)
    former = former_ids(found)
    of_pools = {
        each.id: mute
        for summary, parts in summaries(found)
        if (mute := by_target.get(summary.id)) and _covers(mute, summary)
        for each in parts
    }

    def marked(finding: Finding) -> Finding:
        own = filter(None, map(by_target.get, (finding.kind, finding.id, former[finding.id])))
        ends = [each.until_s for each in own if _covers(each, finding)]
        if finding.id in of_pools:
            ends.append(of_pools[finding.id].until_s)
        return finding.with_incident(muted_until=iso_time(max(ends))) if ends else finding

    return list(map(marked, found))


def _covers(mute: Mute, finding: Finding) -> bool:
    """Return whether `finding` is no worse than what the operator has muted."""
    has_spread = 0 < mute.backends < finding.extent
    return not has_spread and (mute.covers_errors or finding.severity != ERROR)
