"""Merges the findings (detected problems) of all nodes of the cluster into one list.

If three nodes report that web1 is down, the findings have the same id, and become one that lists
all three nodes. "This node" in another node's text is replaced by that node's name.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Incident, Wording
from meshlb.text.name_lists import shortened_list

PER_KIND_MAX: Final = 10
"""The most findings of one kind in the status; a further one says how many are left out."""

CAUSES_MAX: Final = 5
"""The most causes that a merged finding lists, as each node may name different ones."""

_THIS_NODE: Final = re.compile(r"\b([Tt])his node\b")
"""Matches "this node" in a finding's text, which other nodes replace with the reporter's name."""


def merged(by_node: Mapping[str, Iterable[Finding]], reader_node: str) -> list[Finding]:
    """Return each finding once, worded for a reader at `reader_node`; errors come first."""
    by_id: dict[str, dict[str, Finding]] = {}
    # The reader's own node comes first, so that its wording wins among equally bad findings.
    for node in sorted(by_node, key=lambda node: (node != reader_node, node)):
        for finding in by_node[node]:
            by_id.setdefault(finding.id, {}).setdefault(node, finding)
    return by_severity(_merge_reports(reports, reader_node) for reports in by_id.values())


def _merge_reports(by_node: Mapping[str, Finding], reader_node: str) -> Finding:
    """Merge the reports of one problem by several nodes into one finding.

    It has the texts of the worst report, the earliest start, and the nodes, backends and causes of
    all of them.
    """
    # The worst is an error rather than a warning, and then the one with the highest grade.
    reporter, worst = min(
        by_node.items(), key=lambda item: (item[1].severity != ERROR, -item[1].grade)
    )
    # A finding that names no nodes applies to the node that has reported it.
    nodes = sorted(
        {name for node, finding in by_node.items() for name in finding.incident.nodes or (node,)}
    )
    nodes_by_cause: dict[str, list[str]] = {}
    for node, finding in by_node.items():
        for cause in finding.causes:
            nodes_by_cause.setdefault(cause, []).append(node)
    since = min((finding.since for finding in by_node.values() if finding.since), default=None)

    # The text applies to all these nodes, but the detail has the figures of just one.
    text = _with_node_names(worst.text, nodes, reader_node)
    detail = _with_node_names(worst.detail, [reporter], reader_node)
    return worst.reworded(text, detail)._replace(
        incident=Incident(worst.id, since, tuple(nodes)),
        backends=tuple({backend for finding in by_node.values() for backend in finding.backends}),
        causes=tuple(
            _with_node_names(cause, reporters, reader_node)
            for cause, reporters in list(nodes_by_cause.items())[:CAUSES_MAX]
        ),
    )


def joint_incident(findings: Sequence[Finding]) -> Incident:
    """Return the `Incident` for a summary of `findings`, which is muted while all of them are."""
    return Incident(
        since=min((finding.since for finding in findings if finding.since), default=None),
        nodes=tuple(sorted({node for finding in findings for node in finding.incident.nodes})),
        # The empty string of an unmuted finding sorts before any time.
        muted_until=min(finding.incident.muted_until or "" for finding in findings) or None,
    )


def _with_node_names(text: str, nodes: Sequence[str], reader_node: str) -> str:
    """Return `text` with the names of `nodes` in place of "this node".

    The text is unchanged if it is only about `reader_node`, where "this node" is correct.
    """
    if list(nodes) == [reader_node]:
        return text
    replacement = (
        f"node {nodes[0]}" if len(nodes) == 1 else f"each of the nodes {shortened_list(nodes)}"
    )
    # Keep the capital letter of "This node".
    return _THIS_NODE.sub(
        lambda match: replacement if match[1] == "t" else replacement[0].upper() + replacement[1:],
        text,
    )


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Return the errors first and then the warnings, otherwise keeping their order."""
    return sorted(findings, key=lambda finding: finding.severity != ERROR)


def limited_per_kind(
    findings: Iterable[Finding], per_kind_max: int = PER_KIND_MAX
) -> list[Finding]:
    """Keep the worst findings of each kind, up to `per_kind_max`.

    The others are summed up in one more finding, such as "And 12 more".
    """
    return by_severity(_first_of_each_kind(by_severity(findings), per_kind_max))


def _first_of_each_kind(findings: Iterable[Finding], per_kind_max: int) -> Iterator[Finding]:
    by_kind: dict[str, list[Finding]] = {}
    for finding in findings:
        by_kind.setdefault(finding.kind, []).append(finding)
    for kind, same_kind in by_kind.items():
        yield from same_kind[:per_kind_max]
        if omitted := same_kind[per_kind_max:]:
            count = sum(item.stands_for for item in omitted)
            severity = ERROR if any(item.severity == ERROR for item in omitted) else WARNING
            text = Wording(f"And {count:,} more: {kind.replace('_', ' ')}")
            incident = joint_incident(omitted)
            yield Finding(severity, kind, text, subject="more", stands_for=count, incident=incident)


def failing_backends(findings: Iterable[Finding]) -> dict[str, dict[str, str]]:
    """Return the backends whose clients fail, as {pool: {backend: reason}}."""
    failing: dict[str, dict[str, str]] = {}
    for finding in findings:
        for pool, backend in finding.backends:
            failing.setdefault(pool, {})[backend] = finding.detail or finding.text
    return failing
