"""The commands that mute findings, which are the problems that `meshlb status` reports.

A mute is replicated to all nodes as an override, like a weight that a command has set. As overrides
are limited in number, the mutes share `MUTES_MAX` numbered slots.
"""

import math
import time
from collections.abc import Awaitable, Callable
from typing import TypedDict

from meshlb.admin.commands.overriding import ReceiptView, receipt_view
from meshlb.cluster.backends.mute_overrides import MUTE, MUTE_S_MAX, Mute
from meshlb.cluster.backends.overrides import Overrides, Setting
from meshlb.cluster.transport.broadcasts import Receipt, merge_receipts
from meshlb.errors import AdminError
from meshlb.monitoring.findings.cluster_findings import ClusterFindings
from meshlb.monitoring.findings.dead_backends import pool_summaries
from meshlb.monitoring.findings.finding import KINDS, WARNING
from meshlb.monitoring.findings.legacy_ids import legacy_ids
from meshlb.monitoring.findings.mutes import MUTES_MAX, free_slot, mutes_in_force
from meshlb.monitoring.rules.backends import after_grace_period
from meshlb.views import iso_time


class MuteView(TypedDict):
    """The mute of a kind of finding, or of one finding by its id."""

    target: str
    since: str
    until: str


class NewMute(MuteView, ReceiptView):
    """A mute that has just begun."""

    findings: int
    """The number of findings that it matches."""


class EndedMute(ReceiptView):
    """A mute that has just ended."""

    target: str
    still_muted: list[str]
    """Other mutes that overlap with it."""


class MuteCommands:
    """Lists, begins and ends mutes; a `target` is a kind of finding, or the id of one finding."""

    def __init__(
        self,
        overrides: Overrides,
        cluster_findings: ClusterFindings,
        override: Callable[[Setting[Mute], str, str, Mute | None], Awaitable[Receipt]],
    ) -> None:
        self._overrides = overrides
        self._cluster_findings = cluster_findings
        self._set_override = override
        """Sets an override on all nodes, and returns which members have acknowledged it."""

    def all(self) -> list[MuteView]:
        """Return the mutes in force."""
        return [_view(mute) for mute in sorted(self._mutes_by_slot().values())]

    async def mute(self, target: str, for_s: object) -> NewMute:
        """Mute `target` on all nodes, in place of an earlier mute of it.

        `for_s` is the duration as the request's JSON has it, and is checked here.
        """
        if type(for_s) is not int or not 1 <= for_s <= MUTE_S_MAX:
            message = f"a mute must last from 1 second to {MUTE_S_MAX // 86_400} days"
            raise AdminError(400, "bad_request", f"{message} (`for_s`, in whole seconds)")

        # A warning that becomes an error after its grace period is treated as that error, so that
        # the mute does not end then.
        findings = [
            after_grace_period(finding).with_incident(muted_until=None)
            for finding in self._cluster_findings.current()
        ]
        # The target may also be the legacy id in a stored mute, or the id of the summary of a
        # pool's dead backends.
        former_id_of = legacy_ids(findings)
        matching = [
            finding
            for finding in findings
            if target in (finding.id, finding.kind, former_id_of[finding.id])
        ]
        matching += [summary for summary, _ in pool_summaries(findings) if summary.id == target]
        if not matching and target not in KINDS:
            message = (
                f"expected the id of a finding in `meshlb status --all`, or a kind; found"
                f" {target!r}. The kinds are: {', '.join(sorted(KINDS))}"
            )
            raise AdminError(404, "unknown_finding", message)

        # Reuse the target's slots if it is muted already; otherwise take a free one, if any.
        slots = self._slots_of(target) or [
            *filter(None, [free_slot(target, self._mutes_by_slot())])
        ]
        if not slots:
            message = f"a cluster keeps at most {MUTES_MAX} mutes; unmute some, and mute their kind"
            raise AdminError(409, "too_many", message)

        # A finding that is muted by its id is reported again if it gets worse: if a warning becomes
        # an error, or if it affects more backends. The mute of a whole kind has no such limits.
        severities = {finding.severity for finding in matching if finding.kind != target}
        is_warning = severities == {WARNING}
        affected_backends = sum(finding.extent for finding in matching if finding.id == target)
        now = math.ceil(time.time())
        mute = Mute(
            target, now, now + for_s, covers_errors=not is_warning, backends=affected_backends
        )
        return {**_view(mute), "findings": len(matching), **await self._write(slots, mute)}

    async def unmute(self, target: str) -> EndedMute:
        """End the mute of `target` on all nodes, and say which other mutes still hide it."""
        if not (slots := self._slots_of(target)):
            muted = ", ".join(view["target"] for view in self.all()) or "none"
            raise AdminError(404, "not_muted", f"{target!r} has no mute; the mutes are: {muted}")
        # Overwrite the mute with one that has ended long ago.
        receipt = await self._write(slots, Mute(target, 0, 0, covers_errors=False))

        # A finding's id begins with its kind and a dash, so either may cover the other.
        others = sorted(mute.target for mute in self._mutes_by_slot().values())
        overlapping = [
            other
            for other in others
            if other.startswith(f"{target}-") or target.startswith(f"{other}-")
        ]
        return {"target": target, "still_muted": overlapping, **receipt}

    def _mutes_by_slot(self) -> dict[str, Mute]:
        return mutes_in_force(self._overrides, time.time())

    def _slots_of(self, target: str) -> list[str]:
        return [slot for slot, mute in self._mutes_by_slot().items() if mute.target == target]

    async def _write(self, slots: list[str], mute: Mute) -> ReceiptView:
        """Store `mute` in each of `slots` on all nodes; return which members acknowledged it."""
        return receipt_view(
            merge_receipts([await self._set_override(MUTE, slot, "", mute) for slot in slots])
        )


def _view(mute: Mute) -> MuteView:
    return {"target": mute.target, "since": iso_time(mute.from_s), "until": iso_time(mute.until_s)}
