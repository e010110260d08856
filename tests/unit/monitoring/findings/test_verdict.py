"""The findings of several nodes as one list, and the closed list of kinds."""

import importlib
import pkgutil
import re
from pathlib import Path

import pytest

from meshlb import monitoring
from meshlb.monitoring.findings.finding import ERROR, KINDS, WARNING, Finding, Incident, Wording
from meshlb.monitoring.findings.merging import (
    CAUSES_MAX,
    failing_backends,
    limited_per_kind,
    merged,
)

ROOT = Path(__file__).parents[4]
MINORITY = Finding(
    WARNING,
    "majority",
    Wording("This node is in a minority", "this node sees 1"),
    incident=Incident(since="2026"),
)


def test_each_kind_has_a_section_in_the_manual() -> None:
    for module in pkgutil.walk_packages(monitoring.__path__, "meshlb.monitoring."):
        importlib.import_module(module.name)
    page = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    assert sorted(re.findall(r"^### `(\w+)`$", page, re.MULTILINE)) == sorted(KINDS), (
        "give each kind of finding one section, ### `KIND`, in docs/troubleshooting.md"
    )


@pytest.mark.parametrize(
    ("nodes", "text", "detail"),
    [
        ("a", "This node is in a minority", "this node sees 1"),
        ("B", "Node B is in a minority", "node B sees 1"),
        ("ab", "Each of the nodes a, b is in a minority", "this node sees 1"),
    ],
)
def test_a_finding_is_worded_for_the_node_that_is_asked(nodes: str, text: str, detail: str) -> None:
    (one,) = merged({node: [MINORITY] for node in nodes}, "a")
    assert (one.text, one.detail) == (text, detail)
    assert one.incident == Incident(MINORITY.id, "2026", tuple(nodes))


def test_equal_findings_have_the_worst_severity_the_earliest_time_and_some_causes() -> None:
    worse = MINORITY.with_incident(since="2027")._replace(severity=ERROR, causes=tuple("123456"))
    (one,) = merged({"a": [MINORITY._replace(causes=("2",))], "b": [worse]}, "a")
    assert (one.severity, one.since, one.causes) == (ERROR, "2026", (*"213456"[:CAUSES_MAX],))


def test_a_backend_is_failing_if_any_node_says_so() -> None:
    by_node = {
        at: [Finding(ERROR, "errors", Wording("5xx"), backends=(("app", at),))] for at in "ab"
    }
    assert failing_backends(merged(by_node, "a")) == {"app": {"a": "5xx", "b": "5xx"}}


def test_a_list_that_is_shortened_twice_keeps_its_errors_count_and_nodes() -> None:
    many = [
        Finding(WARNING, "disk", Wording(str(n)), incident=Incident(nodes=(f"n{n % 2}",)))
        for n in range(99)
    ]
    first, rest = limited_per_kind(
        limited_per_kind([*many, Finding(ERROR, "disk", Wording("full"))]), 1
    )
    assert (first.text, rest.stands_for, rest.incident.nodes) == ("full", 99, ("n0", "n1"))
