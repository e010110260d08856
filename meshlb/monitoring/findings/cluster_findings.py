"""Combines the findings (detected problems) of this node with those that the others report.

Every node has a `ClusterFindings` from its start. That includes a witness, and may not have loaded
its admin API. A mute is an operator's request to silence a finding for a time; it is replicated in
`mesh.overrides`.
"""

import time
from collections.abc import Callable, Iterable
from typing import Final

from meshlb.cluster.mesh import Mesh
from meshlb.logs.bugs import bugs
from meshlb.model import Address, MemberState
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.monitoring.findings.finding_reports import FindingReports, age_s
from meshlb.monitoring.findings.merging import PER_KIND_MAX, limited_per_kind, merged
from meshlb.monitoring.findings.mutes import mutes_in_force, with_mutes
from meshlb.monitoring.rules.internal_errors import bug_findings
from meshlb.net.containment import Contained
from meshlb.views import iso_time

EVALUATE_EVERY_S: Final = 5.0
"""How often a node looks for findings in the background."""

LISTED_PER_KIND_MAX: Final = 500
"""The most findings of one kind that a node lists individually; each is a Prometheus series."""

SHARED_PER_KIND_MAX: Final = 2_500
"""The most findings of one kind that all members together report; it bounds the cost of merging."""

TRANSIENT_KINDS: Final = frozenset(("not_ready", "majority", "members_missing", "other_files"))
"""The kinds of findings that starts, upgrades and configuration pushes cause for a moment."""

TRANSIENT_S: Final = 9.0
"""A finding of one of those kinds is shared with the other members only once it is this old."""

MACHINE_KINDS: Final = frozenset(
    ("certificates", "disk", "limits_near", "reload_failed", "revoked_credential", "upgrade_failed")
)
"""The kinds that only the reporting node can judge, so they stay open while that node is away."""

OUTDATED: Final = FindingType(
    "unknown", WARNING, "The findings of this node are outdated", detail="see its log"
)


class ClusterFindings:
    """Merges this node's findings with those of the other members, and applies mutes."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._reports = FindingReports(mesh)
        self._local_findings: list[Finding] = []
        self._peer_findings: dict[str, list[Finding]] = {}
        """The other members' findings, by member, as `_collect_peer_findings` last read them."""
        self._absent_member_findings: dict[str, list[Finding]] = {}
        """The last findings in `MACHINE_KINDS` of each absent member that is expected back."""
        self._sick_addresses: dict[tuple[str, str], Address | None] = {}
        """The member's address for each "sick" (degraded) finding, by (reporter, id).

        It is None once the finding is outdated.
        """
        self._subscribers: list[Callable[[list[Finding]], None]] = []

    def report(self, findings: Iterable[Finding]) -> None:
        """Replace this node's findings, and send them to the other members if they have changed.

        The findings must already have their start times.
        """
        # `reworded` renders the texts, which a rule's finding has only as templates.
        self._local_findings = [
            finding.reworded(finding.text, finding.detail)
            for finding in limited_per_kind(findings, LISTED_PER_KIND_MAX)
        ]

        # Each member gets an equal share of the cluster-wide limit.
        per_kind_max = SHARED_PER_KIND_MAX // (1 + len(self._reports.by_member()))
        shared = list(filter(_should_share, self._local_findings))
        self._reports.send(limited_per_kind(shared, max(PER_KIND_MAX, per_kind_max)))

    def report_failure(self) -> None:
        """Keep this node's findings, and add one that says that a bug prevents their update."""
        known_ids = {finding.id for finding in self._local_findings}
        now = iso_time(time.time())
        added = (
            finding
            for finding in (OUTDATED(), *bug_findings(bugs.all()))
            if finding.id not in known_ids
        )
        self.report(
            [*self._local_findings, *(finding.with_incident(since=now) for finding in added)]
        )

    def current(self, *, names_this_node: bool = False) -> list[Finding]:
        """Return the findings of all nodes, errors first; muted ones have `muted_until`.

        With `names_this_node`, texts have the node's name in place of "this node", as for alerts.
        """
        this_node = self._mesh.name
        findings = merged(
            {**self._collect_peer_findings(), this_node: self._local_findings},
            "" if names_this_node else this_node,
        )
        if not findings:
            return findings
        return with_mutes(findings, mutes_in_force(self._mesh.overrides, time.time()).values())

    def _collect_peer_findings(self) -> dict[str, list[Finding]]:
        """Return the other members' findings; of an absent member, those in `MACHINE_KINDS`."""
        previous = self._peer_findings
        self._peer_findings = self._without_outdated_sickness(self._reports.by_member())

        just_expired = previous.keys() - self._peer_findings.keys()
        for name in just_expired:
            # A certificate that other nodes report too may be shared; rely on their reports.
            still_reported = (
                finding
                for report in (self._local_findings, *self._peer_findings.values())
                for finding in report
            )
            certificate_ids = {
                finding.id for finding in still_reported if finding.kind == "certificates"
            }
            if retained := [
                finding
                for finding in previous[name]
                if finding.kind in MACHINE_KINDS and finding.id not in certificate_ids
            ]:
                self._absent_member_findings[name] = retained

        for name in [
            member for member in self._absent_member_findings if not self._is_expected_back(member)
        ]:
            del self._absent_member_findings[name]
        return self._absent_member_findings | self._peer_findings

    def _without_outdated_sickness(
        self, reported: dict[str, list[Finding]]
    ) -> dict[str, list[Finding]]:
        """Return the reports without "sick" findings about members that have left or moved.

        A member is sick if it is alive but degraded. The last report about it may outlive its
        process, or refer to an address that it no longer has.
        """
        addresses = {
            str(member.name): None if member.state is MemberState.LEFT else member.address
            for member in self._mesh.members()
        }
        # A finding that names no member is about its reporter.
        current_addresses = {
            (reporter, finding.id): addresses[finding.about.get("member", reporter)]
            for reporter, findings in reported.items()
            for finding in findings
            if finding.kind == "sick" and finding.about.get("member", reporter) in addresses
        }
        # Once the address differs from the remembered one, the entry becomes None, and stays so.
        self._sick_addresses = {
            key: address if self._sick_addresses.get(key, address) == address else None
            for key, address in current_addresses.items()
        }
        outdated = {key for key, address in self._sick_addresses.items() if address is None}
        return {
            reporter: [finding for finding in findings if (reporter, finding.id) not in outdated]
            for reporter, findings in reported.items()
        }

    def _is_expected_back(self, name: str) -> bool:
        """Return whether the member `name` is absent, and should return.

        That applies to a suspect or dead member, and to one that has left but is still a voter.
        """
        state = next((member.state for member in self._mesh.members() if member.name == name), None)
        if state in (None, MemberState.LEFT):
            return name in self._mesh.membership.voters
        return state is not MemberState.ALIVE

    def unreported(self) -> tuple[str, ...]:
        """Return the live members, except witnesses, from which no report has arrived."""
        reporters = {self._mesh.name, *self._reports.by_member()}
        return tuple(
            sorted({member.name for member in self._mesh.proxies() if member.is_live} - reporters)
        )

    def subscribe(self, subscriber: Callable[[list[Finding]], None]) -> None:
        """Call `subscriber` with the `current` findings after each periodic evaluation."""
        self._subscribers.append(subscriber)

    def publish(self) -> None:
        """Call the subscribers."""
        for subscriber in self._subscribers:
            with Contained("notifications"):
                subscriber(self.current(names_this_node=True))


def _should_share(finding: Finding) -> bool:
    is_about_missing_member = finding.kind == "members_missing" and finding.about
    if finding.kind == "clocks" or is_about_missing_member:
        return False  # Each node knows the states and clocks of all members itself, and sooner.
    return finding.kind not in TRANSIENT_KINDS or age_s(finding) >= TRANSIENT_S
