"""Applies the monitoring rules for a node of a release up to 0.2.0, which reports no findings."""

import time
from collections.abc import Iterator

from meshlb.cli.client import AdminClient
from meshlb.cli.queries import fetch_members
from meshlb.monitoring.compat.legacy_findings import backends_down_text
from meshlb.monitoring.findings.finding import ERROR, Fields, Finding, Wording
from meshlb.monitoring.findings.merging import limited_per_kind
from meshlb.monitoring.rules.all_rules import evaluate_rules
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.views import StatusView


def findings_by_rules(client: AdminClient, status: StatusView) -> list[Finding]:
    """Return the findings that follow from the node's status and members."""
    unserved = list(findings_from_legacy_status(status.json))
    found = evaluate_rules(Evidence(status, fetch_members(client), time.time(), unserved))
    # A finding with `after_s` only counts once it has persisted, which one check cannot show.
    return limited_per_kind(finding for finding in found if not finding.after_s)


def findings_from_legacy_status(status: Fields) -> Iterator[Finding]:
    """Yield findings from the sentences in which the status says which clients are not served."""
    for sentence in (*status.get("unserved", ()), *status.get("unserved_pools", {}).values()):
        if "no route matches their requests" not in sentence:  # Scanners cause that.
            text, _, detail = sentence.partition(": ")
            yield Finding(ERROR, "not_served", Wording(text, detail), subject=text)
    for pool, names in status.get("backends_down", {}).items():
        text = backends_down_text(pool, names)
        yield Finding(ERROR, "backends_down", Wording(text), about={"pool": pool}, subject=text)
