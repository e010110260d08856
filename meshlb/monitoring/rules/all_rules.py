"""Lists all monitoring rules, and applies them to a snapshot of one node's state.

A rule is a function that yields findings: the problems that `meshlb status` shows, such as a dead
backend. To add one, write a module that declares its `FindingType`s, and add a line to `RULES`.

To save memory, a witness puts off loading its monitoring until it is needed, which each rule can
signal with `wakes_witness`. Other members notice if a witness stops answering, so it wakes only for
faults of its own machine. If it has a webhook, it also wakes when it loses the majority.
"""

import operator
import time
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
from meshlb.monitoring.rules.access_logs import access_log_findings
from meshlb.monitoring.rules.client_header import client_header_findings
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.rules.fallbacks import fallback_findings
from meshlb.monitoring.rules.fitness import with_sick_members
from meshlb.monitoring.rules.internal_errors import bug_findings
from meshlb.monitoring.rules.outages import outage_findings
from meshlb.monitoring.rules.stickiness import (
    ROOMS_REFUSED,
    duplicate_id_findings,
    other_protocol_findings,
    split_room_findings,
    stickiness_findings,
)
from meshlb.monitoring.rules.streams import stream_findings
from meshlb.monitoring.rules.tracing import tracing_findings
from meshlb.monitoring.rules.transparency import transparency_findings
from meshlb.monitoring.rules.unserved import absent_address_findings
from meshlb.net.containment import Contained

if TYPE_CHECKING:
    from meshlb.monitoring.facts.headroom import EarlyWarnings
    from meshlb.monitoring.facts.lockouts import Lockouts
    from meshlb.monitoring.facts.member_parts import MemberParts
    from meshlb.monitoring.facts.stickiness import RuleChecks, SessionStatistics
    from meshlb.monitoring.messages.webhook import Webhook
    from meshlb.monitoring.rules.left_behind import LeftoverOverrides
    from meshlb.node.redis.redis_service import RedisService
    from meshlb.node.serving import Serving


class LiveSources(NamedTuple):
    """The parts of a running node that rules read in addition to the `Evidence` snapshot."""

    member: MemberParts
    """The components that every member has, including a witness."""
    serving: Serving
    """The components that serve clients, such as the listeners."""
    outlook: EarlyWarnings
    """Finds early warnings about voters, floating addresses and limits."""
    left_behind: LeftoverOverrides
    """Finds backend states and weights that a rollout, for example, has failed to undo."""
    rule_checks: RuleChecks
    """Looks for sticky rules that do not work, in samples of each pool's traffic."""
    sessions: SessionStatistics
    """The recent counts of known, new and moved sessions of all nodes."""
    webhook: Webhook
    lockouts: Lockouts
    """Finds the backends whose clients are refused because of `failover = false`."""
    redis: RedisService


class Rule(NamedTuple):
    """One source of findings. Each rule sets either `from_evidence` or `from_live_node`.

    Attributes:
        from_evidence: returns findings from the snapshot alone, so a command can run it too.
        from_live_node: returns findings for which it has to read a running node.
        wakes_witness: returns a true value if a witness should load its monitoring for this rule.
    """

    from_evidence: Callable[[Evidence], Iterable[Finding]] = lambda evidence: ()
    from_live_node: Callable[[LiveSources, Evidence], Iterable[Finding]] = (
        lambda sources, evidence: ()
    )
    wakes_witness: Callable[[MemberParts], object] = lambda member: False


RULES: Final = (
    Rule(symptoms.client_findings),
    Rule(
        members.member_findings,
        wakes_witness=lambda member: (
            member.reloader.settings.webhook and not member.mesh.is_quorate
        ),
    ),
    Rule(members.clock_findings),
    Rule(backends.backend_findings),
    Rule(
        from_live_node=lambda sources, _: backends.lockout_findings(
            sources.lockouts.current(time.monotonic())
        )
    ),
    Rule(backends.split_findings),
    Rule(storage.storage_findings, wakes_witness=lambda member: member.has_disk_fault()),
    Rule(reloads.config_change_findings, wakes_witness=lambda member: member.has_failed_change()),
    Rule(
        certificates.certificate_findings,
        wakes_witness=lambda member: member.has_certificate_warning(),
    ),
    Rule(outlook.pool_redundancy_findings),
    Rule(backends.discovery_findings),
    Rule(
        from_live_node=lambda sources, evidence: sources.outlook.findings(evidence),
        wakes_witness=lambda member: member.is_near_limit(),
    ),
    Rule(from_live_node=lambda sources, _: stream_findings(sources.redis.large_streams())),
    Rule(
        from_live_node=lambda sources, _: tracing_findings(
            sources.member.reloader.settings.listeners, sources.serving.plane.tracers.failure
        )
    ),
    Rule(
        from_live_node=lambda sources, _: access_log_findings(
            sources.member.reloader.settings, sources.serving.counters().proxy.failing_access_logs
        )
    ),
    Rule(from_live_node=lambda sources, evidence: sources.left_behind.findings(evidence)),
    Rule(from_live_node=lambda sources, _: fallback_findings()),
    Rule(
        from_live_node=lambda sources, _: transparency_findings(
            sources.serving.plane.listeners.transparency_faults()
        )
    ),
    Rule(
        from_live_node=lambda sources, _: client_header_findings(
            sources.serving.plane.forwarded_guard.listed()
        )
    ),
    # These are configured IP addresses that the machine does not have.
    Rule(
        from_live_node=lambda sources, _: absent_address_findings(
            sources.member.absent.hosts(), sources.member.reloader.settings
        ),
        wakes_witness=lambda member: member.absent.hosts(),
    ),
    Rule(from_live_node=lambda sources, _: stickiness_findings(sources.rule_checks.failing())),
    Rule(
        from_live_node=lambda sources, _: other_protocol_findings(
            sources.sessions.other_protocols(sources.serving.plane.pools.values())
        )
    ),
    Rule(from_live_node=lambda sources, _: duplicate_id_findings(sources.sessions.duplicate_ids())),
    # A room is split if its clients are at several backends.
    Rule(
        from_live_node=lambda sources, _: split_room_findings(
            sources.serving.rooms.misplaced_counts()
        )
    ),
    Rule(
        from_live_node=lambda sources, _: (
            [ROOMS_REFUSED()] if sources.serving.plane.are_rooms_fenced else []
        )
    ),
    Rule(from_live_node=lambda sources, _: sources.webhook.findings()),
    Rule(
        from_live_node=lambda sources, _: bug_findings(bugs.all()),
        wakes_witness=lambda member: bugs.all(),
    ),
)


class RuleResults:
    """Runs rules, and remembers the latest findings of each.

    A rule that raises an exception keeps its previous findings, so that they do not seem resolved.
    """

    def __init__(self) -> None:
        self._latest: dict[object, list[Finding]] = {}

    def run(self, rule: Callable[..., Iterable[Finding]], *arguments: object) -> list[Finding]:
        """Call `rule` and return its findings, or its previous ones if it raises."""
        try:
            self._latest[rule] = list(rule(*arguments))
        except Exception:
            report_bug("monitoring rules")
        return self._latest.get(rule, [])

    def with_sick_members(self, evidence: Evidence, other_findings: list[Finding]) -> list[Finding]:
        """Return `other_findings`, with those about members that run but have a fault added.

        That rule also rewrites the findings of other rules, so `run` cannot run it.
        """
        with Contained("monitoring rules"):
            all_findings = with_sick_members(evidence, other_findings)
            self._latest[with_sick_members] = [
                finding for finding in all_findings if finding.kind == "sick"
            ]
            return all_findings
        # Reached if the rule has raised an exception, which `Contained` reports and swallows.
        return [*other_findings, *self._latest.get(with_sick_members, [])]


def evaluate_rules(
    evidence: Evidence, sources: LiveSources | None = None, results: RuleResults | None = None
) -> list[Finding]:
    """Run the rules and return their findings, the most severe first.

    Args:
        evidence: the snapshot of the node.
        sources: the running node; if None, the rules that need it are skipped.
        results: catches the exceptions of rules; if None, they reach the caller.
    """
    run_rule: Callable[..., Iterable[Finding]] = results.run if results else operator.call
    findings = [finding for rule in RULES for finding in run_rule(rule.from_evidence, evidence)]
    if sources is not None:
        findings += [
            finding
            for rule in RULES
            for finding in run_rule(rule.from_live_node, sources, evidence)
        ]

    # Sick members and outages come last, because they are linked to the other findings.
    add_sick_members = results.with_sick_members if results else with_sick_members
    findings = add_sick_members(evidence, findings)
    # Only findings that are reported without a delay are offered as the causes of an outage.
    possible_causes = [finding for finding in findings if not finding.after_s]
    return by_severity([*run_rule(outage_findings, evidence, possible_causes), *findings])
