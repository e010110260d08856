"""Lists all monitoring rules, and applies them to the evidence of one node.

A new rule is a module that declares its `FindingType`s, and a line in `RULES`.

To save memory, a witness loads its monitoring only once some rule's `wakes_witness` is true. Other
members notice if it stops answering, so it wakes only for faults of its own machine. If it has a
webhook, it also wakes when it loses the majority.
"""

import operator
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from meshlb.logs.bugs import bugs, report_bug
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.merging import by_severity
from meshlb.monitoring.rules import (
    backends,
    certificates,
    members,
    outlook,
    reloads,
    storage,
    symptoms,
)
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.fallbacks import fallback_findings
from meshlb.monitoring.rules.fitness import with_sick_members
from meshlb.monitoring.rules.internal_errors import of_bugs
from meshlb.monitoring.rules.outages import of_outages
from meshlb.monitoring.rules.stickiness import of_duplicate_ids, of_split_rooms, of_stickiness
from meshlb.monitoring.rules.tracing import of_tracing
from meshlb.monitoring.rules.transparency import of_transparency
from meshlb.monitoring.rules.unserved import of_absent_addresses
from meshlb.net.containment import Contained

if TYPE_CHECKING:
    from meshlb.monitoring.facts.headroom import Outlook
    from meshlb.monitoring.facts.member_parts import MemberParts
    from meshlb.monitoring.facts.stickiness import RuleChecks, SessionFigures
    from meshlb.monitoring.messages.webhook import Webhook
    from meshlb.monitoring.rules.left_behind import LeftBehind
    from meshlb.node.serving import Serving


class LiveSources(NamedTuple):
    """What rules read in a running node, in addition to the evidence."""

    member: "MemberParts"
    serving: "Serving"
    outlook: "Outlook"
    left_behind: "LeftBehind"
    rule_checks: "RuleChecks"
    sessions: "SessionFigures"
    webhook: "Webhook"


class Rule(NamedTuple):
    """A source of findings: `judge` needs only evidence, and `live` a running node."""

    judge: Callable[[Evidence], Iterable[Finding]] = lambda evidence: ()
    live: Callable[[LiveSources, Evidence], Iterable[Finding]] = lambda sources, evidence: ()
    wakes_witness: "Callable[[MemberParts], object]" = lambda member: False


RULES: Final = (
    Rule(symptoms.of_clients),
    Rule(
        members.of_members,
        wakes_witness=lambda it: it.reloader.settings.webhook and not it.mesh.is_quorate,
    ),
    Rule(members.of_clocks),
    Rule(backends.of_backends),
    Rule(backends.of_splits),
    Rule(storage.of_storage, wakes_witness=lambda it: it.has_disk_fault()),
    Rule(reloads.of_changes, wakes_witness=lambda it: it.has_failed_change()),
    Rule(certificates.of_certificates, wakes_witness=lambda it: it.has_certificate_warning()),
    Rule(outlook.of_pools),
    Rule(backends.of_discovery),
    Rule(
        live=lambda it, evidence: it.outlook.findings(evidence),
        wakes_witness=lambda it: it.is_near_limit(),
    ),
    Rule(
        live=lambda it, _: of_tracing(
            it.member.reloader.settings.listeners, it.serving.plane.tracers.failure
        )
    ),
    Rule(live=lambda it, evidence: it.left_behind.findings(evidence)),
    Rule(live=lambda it, _: fallback_findings()),
    Rule(live=lambda it, _: of_transparency(it.serving.plane.listeners.transparency_faults())),
    Rule(
        live=lambda it, _: of_absent_addresses(
            it.member.absent.hosts(), it.member.reloader.settings
        ),
        wakes_witness=lambda it: it.absent.hosts(),
    ),
    Rule(live=lambda it, _: of_stickiness(it.rule_checks.failing())),
    Rule(live=lambda it, _: of_duplicate_ids(it.sessions.duplicate_ids())),
    Rule(live=lambda it, _: of_split_rooms(it.serving.rooms.apart())),
    Rule(live=lambda it, _: it.webhook.findings()),
    Rule(live=lambda it, _: of_bugs(bugs.all()), wakes_witness=lambda it: bugs.all()),
)


class RuleResults:
    """The latest findings of each rule. A rule that fails keeps them, so none seems resolved."""

    def __init__(self) -> None:
        self._latest: dict[object, list[Finding]] = {}

    def of(self, rule: Callable[..., Iterable[Finding]], *arguments: object) -> list[Finding]:
        """Return the findings of `rule`, or its previous ones if it fails."""
        try:
            self._latest[rule] = list(rule(*arguments))
        except Exception:
            report_bug("monitoring rules")
        return self._latest.get(rule, [])

    def with_sick_members(self, evidence: Evidence, found: list[Finding]) -> list[Finding]:
        """Apply the rule of that name, which also rewrites the findings of other rules."""
        with Contained("monitoring rules"):
            linked = with_sick_members(evidence, found)
            self._latest[with_sick_members] = [each for each in linked if each.kind == "sick"]
            return linked
        return [*found, *self._latest.get(with_sick_members, [])]


def findings_of(
    evidence: Evidence, sources: LiveSources | None = None, results: RuleResults | None = None
) -> list[Finding]:
    """Return the findings, the most severe first. Without `results`, a rule's exception is raised.

    Sick members and outages are judged last, because they are linked to the other findings.
    """
    apply: Callable[..., Iterable[Finding]] = results.of if results else operator.call
    found = [each for rule in RULES for each in apply(rule.judge, evidence)]
    if sources is not None:
        found += [each for rule in RULES for each in apply(rule.live, sources, evidence)]
    found = (results.with_sick_members if results else with_sick_members)(evidence, found)
    causes = [each for each in found if not each.after_s]
    return by_severity([*apply(of_outages, evidence, causes), *found])
