"""What counts as wrong, how severe it is, and since when."""

import time
from dataclasses import asdict
from typing import Any

import pytest

from meshlb.logs.bugs import Bug
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.merging import PER_KIND_MAX, limited_per_kind
from meshlb.monitoring.rules.all_rules import RuleResults, evaluate_rules
from meshlb.monitoring.rules.evidence import BackendSnapshot
from meshlb.monitoring.rules.internal_errors import RETENTION_S, bug_findings
from meshlb.monitoring.rules.members import clock_findings
from tests.fakes.evidence import evidence_from, unserved_findings
from tests.fakes.node import FakeNode

HEALTHY = asdict(FakeNode().status())
NOW = 1_000.0
LIMIT = {"limit": "max_connections", "where": "listener web", "most": 5, "beyond": "clients wait"}
DOWN_POOLS = [{"name": name, "weight": n, "is_available": False} for n, name in enumerate("ab")]
DOWN_SPLIT = {"name": "a+b", "routes": ["web"], "pools": DOWN_POOLS}


def reported(status: dict[str, Any], **evidence: Any) -> list[Finding]:
    """Return what is reported at once if these fields of a healthy node's status change."""
    evidence = {"members": (), "unserved": unserved_findings(status), **evidence}
    findings = evaluate_rules(evidence_from(HEALTHY | status, now=NOW, **evidence))
    return [each for each in findings if not each.after_s]


def test_a_healthy_node_has_no_findings_though_a_member_has_left() -> None:
    left = {"name": "lb-3", "state": "left", "for_s": 5}
    assert reported({}, members=[left]) == []


def test_a_suspected_member_is_a_finding_only_after_it_had_time_to_refute() -> None:
    suspects = [{"name": f"lb-{s}", "state": "suspect", "for_s": s} for s in (1, 4)]
    assert [each.text for each in reported({}, members=suspects)] == ["Member lb-4 does not answer"]


@pytest.mark.parametrize(
    ("status", "severity", "kind"),
    [
        ({"unserved": ["No client is served at ::1: no node holds it"]}, "error", "not_served"),
        ({"unserved_pools": {"app": "Pool app has no backend"}}, "error", "not_served"),
        ({"ready": False}, "warning", "not_ready"),
        ({"limits": [LIMIT]}, "warning", "limits_reached"),
        ({"splits": [DOWN_SPLIT]}, "warning", "share_missed"),
        ({"splits": [DOWN_SPLIT], "backends_down": {"b": ["s1"]}}, "error", "backends_down"),
        ({"quorate": False}, "error", "majority"),
        ({"unmet": ["10.0.0.3:7946"]}, "warning", "members_missing"),
        ({"addresses": {"10.0.0.9": {"also_at": "02:00"}}}, "error", "address_conflict"),
        ({"store": HEALTHY["store"] | {"written": False}}, "error", "disk"),
        ({"values": {"written": False, "reason": "full"}}, "error", "disk"),
        ({"config": HEALTHY["config"] | {"faults": ["a typo"]}}, "warning", "reload_failed"),
        ({"config": HEALTHY["config"] | {"differing": {"b": "edited"}}}, "warning", "other_files"),
        ({"upgrade": {"failed_at": "2026", "reason": ""}}, "warning", "upgrade_failed"),
        ({"certificates": [{"names": "a", "ends": None, "reason": "x"}]}, "error", "certificates"),
        ({"discovery": {"app": {"reason": "time-out"}}}, "warning", "outdated"),
        ({"kubernetes": {"reason": "", "rejected": {"a/b": "why"}}}, "warning", "rejected"),
    ],
)
def test_each_fault_in_the_status_is_one_finding(
    status: dict[str, Any], severity: str, kind: str
) -> None:
    assert [(each.severity, each.kind) for each in reported(status)] == [(severity, kind)]


def test_failures_come_first_and_say_since_when() -> None:
    findings = reported(
        {"ready": False, "backends_down": {"app": ["s1"]}},
        unserved=(),
        members=[{"name": "lb-3", "state": "dead", "for_s": 990}],
        pools={"app": [BackendSnapshot("s1", False, "refused", 980)]},
    )
    mm_ss = slice(14, 19)  # Of an ISO timestamp.
    assert [(each.text, each.detail, each.since and each.since[mm_ss]) for each in findings] == [
        ("Member lb-3 is dead", "", "00:10"),
        ("Backend s1 of pool app is down", "refused", "00:20"),
        ("This node is not ready", "", None),
    ]


def test_findings_beyond_the_limit_of_a_kind_become_one_summary() -> None:
    findings = reported({"backends_down": {f"p{number}": ["s1"] for number in range(1_000)}})
    findings = list(limited_per_kind(findings))
    assert len(findings) == PER_KIND_MAX + 1
    assert (findings[-1].text, findings[-1].stands_for) == ("And 990 more: backends down", 990)


@pytest.mark.parametrize(("ahead_s", "is_named"), [(9, False), (11, True), (-11, True)])
def test_a_clock_is_named_beyond_ten_seconds(ahead_s: int, is_named: bool) -> None:
    clocks = {"lb-1": 0, "lb-2": ahead_s, "lb-3": 0}
    members = [{"name": n, "state": "alive", "clock_ahead_s": s} for n, s in clocks.items()]
    evidence = evidence_from({}, members)
    assert ("clock of lb-2" in str([*clock_findings(evidence)])) == is_named


@pytest.mark.plants_bug
def test_a_rule_that_fails_keeps_its_findings_while_the_others_go_on() -> None:
    results, healthy = RuleResults(), evidence_from(HEALTHY, members=(), now=NOW)
    evaluate_rules(healthy._replace(unusable_stores=["pins"]), results=results)
    at_limit = evidence_from(HEALTHY | {"limits": [LIMIT]}, members=(), now=NOW)
    kept = evaluate_rules(at_limit._replace(unusable_stores=1), results=results)  # A TypeError.
    assert {each.kind for each in kept} >= {"disk", "limits_reached"}
    assert "disk" not in {each.kind for each in evaluate_rules(healthy, results=results)}


def test_recent_bugs_make_one_finding_for_each_part() -> None:
    bug = Bug("health checks", "KeyError", (), 2, time.monotonic())
    old = bug._replace(part="workers", last_at=bug.last_at - RETENTION_S)
    (finding,) = bug_findings([old, bug, bug._replace(error="TypeError")])
    assert "health checks: TypeError, 4 so far" in finding.sentence
