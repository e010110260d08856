"""Evidence for rules, from only those fields that a test is about."""

from collections.abc import Mapping
from typing import Any

from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.monitoring.findings.finding import ERROR, Finding, Wording
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.text.name_lists import shortened_list
from meshlb.views import MemberView, StatusView


def evidence_from(status, members, *more, **named) -> Evidence:
    return Evidence(decode(StatusView, status), decode_each(MemberView, members), *more, **named)


def unserved_findings(status: Mapping[str, Any]) -> list[Finding]:
    """Return a finding for each sentence in `status`, and each pool with dead backends."""
    findings = []
    for sentence in (*status.get("unserved", ()), *status.get("unserved_pools", {}).values()):
        text, _, detail = sentence.partition(": ")
        findings.append(Finding(ERROR, "not_served", Wording(text, detail), subject=text))
    for pool, names in status.get("backends_down", {}).items():
        several = f"Backends {shortened_list(names)} of pool {pool} are down"
        text = several if names[1:] else f"Backend {names[0]} of pool {pool} is down"
        about = {"pool": pool}
        findings.append(Finding(ERROR, "backends_down", Wording(text), about=about, subject=text))
    return findings
