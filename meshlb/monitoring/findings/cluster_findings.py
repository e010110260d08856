"""The findings of the whole cluster, as this node knows them.

Every node has a `ClusterFindings` from its start, even a witness that has not loaded its admin API.
"""

import time
from collections.abc import Callable, Iterable
from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.logs.bugs import bugs
from meshlb.model import Address, MemberState
from meshlb.monitoring.findings.earlier_releases import as_muted
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.monitoring.findings.finding_reports import FindingReports, age_s
from meshlb.monitoring.findings.merging import OF_A_KIND_MAX, limited, merged
from meshlb.monitoring.findings.mutes import mutes_in_force, with_mutes
from meshlb.monitoring.rules.internal_errors import of_bugs
from meshlb.net.containment import Contained
from meshlb.views import iso_time

EVALUATE_EVERY_S: Final = 5.0
"""How often a node looks for findings in the background."""

KEPT_OF_A_KIND_MAX: Final = 500
"""The most findings of one kind that a node lists singly; each is a series of the metric."""

SHARED_OF_A_KIND_MAX: Final = 2_500
"""The most findings of one kind that all members together report, which bounds a merge."""

PASSING_KINDS: Final = frozenset(("not_ready", "majority", "members_missing", "other_files"))
PASSING_S: Final = 9.0
"""Starts, upgrades and pushes cause these kinds briefly, so they are shared only at this age."""

OF_THE_MACHINE: Final = frozenset(
    ("certificates", "disk", "limits_near", "reload_failed", "revoked_credential", "upgrade_failed")
)
"""The kinds that only the reporting node can judge, so they do not end while it is away."""

OUTDATED: Final = FindingType(
    "unknown", WARNING, "The findings of this node are outdated", detail="see its log"
)


class ClusterFindings:
    """Merges this node's findings with those of the other members, and applies mutes."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._reports = FindingReports(mesh)
        self._own: list[Finding] = []
        self._reported: dict[str, list[Finding]] = {}
        self._left_behind: dict[str, list[Finding]] = {}
        self._sick_at: dict[tuple[str, str], Address | None] = {}
        self._subscribers: list[Callable[[list[Finding]], None]] = []

    def report(self, own: Iterable[Finding]) -> None:
        """Replace this node's findings, which are dated, and tell the members what has changed."""
        self._own = [it.reworded(it.text, it.detail) for it in limited(own, KEPT_OF_A_KIND_MAX)]
        share = SHARED_OF_A_KIND_MAX // (1 + len(self._reports.elsewhere()))
        if shared := list(filter(_is_shared, self._own)):
            mutes = mutes_in_force(self._mesh.overrides, time.time()).values()
            shared = as_muted(shared, {mute.target for mute in mutes})
        self._reports.send(limited(shared, max(OF_A_KIND_MAX, share)))

    def report_failure(self) -> None:
        """Keep this node's findings, and add that a bug keeps them from being updated."""
        known = {each.id for each in self._own}
        now = iso_time(time.time())
        added = (each for each in (OUTDATED(), *of_bugs(bugs.all())) if each.id not in known)
        self.report([*self._own, *(each.with_incident(since=now) for each in added)])

    def current(self, *, names_this_node: bool = False) -> list[Finding]:
        """Return the findings of all nodes, errors first; muted ones have `muted_until`.

        With `names_this_node`, texts have the node's name in place of "this node", as for alerts.
        """
        me = self._mesh.name
        found = merged({**self._elsewhere(), me: self._own}, "" if names_this_node else me)
        if not found:
            return found
        return with_mutes(found, mutes_in_force(self._mesh.overrides, time.time()).values())

    def _elsewhere(self) -> dict[str, list[Finding]]:
        """Return other members' findings; an absent member keeps those in `OF_THE_MACHINE`."""
        before = self._reported
        self._reported = self._without_ended(self._reports.elsewhere())
        for name in before.keys() - self._reported.keys():
            # A certificate that other nodes report too may be shared; rely on their reports.
            others = (each for found in (self._own, *self._reported.values()) for each in found)
            common = {each.id for each in others if each.kind == "certificates"}
            if kept := [
                it for it in before[name] if it.kind in OF_THE_MACHINE and it.id not in common
            ]:
                self._left_behind[name] = kept
        for name in [each for each in self._left_behind if not self._is_expected_back(each)]:
            del self._left_behind[name]
        return self._left_behind | self._reported

    def _without_ended(self, reported: dict[str, list[Finding]]) -> dict[str, list[Finding]]:
        """Drop outdated `sick` findings about members that have left or changed their address."""
        addresses = {
            str(each.name): None if each.state is MemberState.LEFT else each.address
            for each in self._mesh.members()
        }
        now = {
            (name, each.id): addresses[each.about.get("member", name)]
            for name, found in reported.items()
            for each in found
            if each.kind == "sick" and each.about.get("member", name) in addresses
        }
        self._sick_at = {
            key: at if self._sick_at.get(key, at) == at else None for key, at in now.items()
        }
        ended = {key for key, at in self._sick_at.items() if at is None}
        return {
            name: [each for each in found if (name, each.id) not in ended]
            for name, found in reported.items()
        }

    def _is_expected_back(self, name: str) -> bool:
        state = next((each.state for each in self._mesh.members() if each.name == name), None)
        if state in (None, MemberState.LEFT):
            return name in self._mesh.membership.voters
        return state is not MemberState.ALIVE

    def unreported(self) -> tuple[str, ...]:
        """Return the live members, except witnesses, from which no report has arrived."""
        known = {self._mesh.name, *self._reports.elsewhere()}
        return tuple(sorted({m.name for m in self._mesh.proxies() if m.is_live} - known))

    def subscribe(self, subscriber: Callable[[list[Finding]], None]) -> None:
        """Call `subscriber` with the `current` findings after each periodic evaluation."""
        self._subscribers.append(subscriber)

    def publish(self) -> None:
        """Call the subscribers."""
        for subscriber in self._subscribers:
            with Contained("notifications"):
                subscriber(self.current(names_this_node=True))


def _is_shared(finding: Finding) -> bool:
    if finding.kind == "clocks" or (finding.kind == "members_missing" and finding.about):
        return False  # Each node knows the states and clocks of all members, and sooner.
    return finding.kind not in PASSING_KINDS or age_s(finding) >= PASSING_S
