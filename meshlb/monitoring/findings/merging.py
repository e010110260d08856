"""Merges the findings of all nodes of the cluster into one list.

If three nodes report that web1 is down, the findings have the same id, and become one that lists
all three nodes. "This node" in another node's text is replaced by that node's name.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Incident, Wording
from meshlb.text.name_lists import some

OF_A_KIND_MAX: Final = 10
"""The most findings of one kind in the status; a further one says how many are left out."""

CAUSES_MAX: Final = 5
"""The most causes of a finding, as each node may name others."""

_THIS_NODE: Final = re.compile(r"\b([Tt])his node\b")
"""Matches "this node" in a finding's text, which other nodes replace with the reporter's name."""


def merged(by_node: Mapping[str, Iterable[Finding]], me: str) -> list[Finding]:
    """Return each finding once, worded for a reader at the node `me`; errors come first."""
    alike: dict[str, dict[str, Finding]] = {}
    for node in sorted(by_node, key=lambda node: (node != me, node)):
        for each in by_node[node]:
            alike.setdefault(each.id, {}).setdefault(node, each)
    return by_severity(_as_one(each, me) for each in alike.values())


def _as_one(by_node: Mapping[str, Finding], me: str) -> Finding:
    reporter, worst = min(
        by_node.items(), key=lambda item: (item[1].severity != ERROR, -item[1].grade)
    )
    nodes = sorted({at for node, each in by_node.items() for at in each.incident.nodes or (node,)})
    causes: dict[str, list[str]] = {}
    for node, each in by_node.items():
        for cause in each.causes:
            causes.setdefault(cause, []).append(node)
    since = min((each.since for each in by_node.values() if each.since), default=None)
    text = _naming(worst.text, nodes, me)
    detail = _naming(worst.detail, [reporter], me)
    return worst.reworded(text, detail)._replace(
        incident=Incident(worst.id, since, tuple(nodes)),
        backends=tuple({backend for each in by_node.values() for backend in each.backends}),
        causes=tuple(_naming(*each, me) for each in list(causes.items())[:CAUSES_MAX]),
    )


def joint_incident(parts: Sequence[Finding]) -> Incident:
    """Return the incident of a summary of `parts`, which is muted while all of them are."""
    return Incident(
        since=min((each.since for each in parts if each.since), default=None),
        nodes=tuple(sorted({node for each in parts for node in each.incident.nodes})),
        muted_until=min(each.incident.muted_until or "" for each in parts) or None,
    )


def _naming(text: str, nodes: Sequence[str], me: str) -> str:
    """Return `text` with the names of `nodes` in place of "this node"."""
    if list(nodes) == [me]:
        return text
    named = f"node {nodes[0]}" if len(nodes) == 1 else f"each of the nodes {some(nodes)}"
    return _THIS_NODE.sub(lambda it: named if it[1] == "t" else named[0].upper() + named[1:], text)


def by_severity(found: Iterable[Finding]) -> list[Finding]:
    """Return the errors, then the warnings, each in their order."""
    return sorted(found, key=lambda finding: finding.severity != ERROR)


def limited(found: Iterable[Finding], most: int = OF_A_KIND_MAX) -> list[Finding]:
    """Keep the worst findings of each kind, up to `most`; sum up the rest as "And 12 more"."""
    return by_severity(_first_of_each_kind(by_severity(found), most))


def _first_of_each_kind(found: Iterable[Finding], most: int) -> Iterator[Finding]:
    by_kind: dict[str, list[Finding]] = {}
    for finding in found:
        by_kind.setdefault(finding.kind, []).append(finding)
    for kind, alike in by_kind.items():
        yield from alike[:most]
        if rest := alike[most:]:
            count = sum(each.stands_for for each in rest)
            severity = ERROR if any(each.severity == ERROR for each in rest) else WARNING
            text = Wording(f"And {count:,} more: {kind.replace('_', ' ')}")
            incident = joint_incident(rest)
            yield Finding(severity, kind, text, subject="more", stands_for=count, incident=incident)


def failing_backends(found: Iterable[Finding]) -> dict[str, dict[str, str]]:
    """Return why clients fail, by pool and backend."""
    failing: dict[str, dict[str, str]] = {}
    for each in found:
        for pool, backend in each.backends:
            failing.setdefault(pool, {})[backend] = each.detail or each.text
    return failing
