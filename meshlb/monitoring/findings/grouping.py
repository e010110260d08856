"""Groups findings that have one cause, for the dashboard, `meshlb status` and `meshlb top`.

A dead machine with a backend in nine pools causes nine findings, which people read as one: "9
backends at 10.0.0.5 are down". Groups are only for display; mutes, metrics and the webhook keep the
single findings.

A group has findings of one kind. So it has one runbook and one row in `meshlb status`, and a pool
that serves nobody is never hidden in a line about backends.

Spec: protocol/guarantees.md, "Groups of findings".
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import cache
from typing import Final, NamedTuple

from meshlb.monitoring.findings.finding import Finding, Wording
from meshlb.monitoring.findings.merging import (
    CAUSES_MAX,
    by_severity,
    joint_incident,
    limited_per_kind,
)
from meshlb.text.name_lists import shortened_list
from meshlb.views import FindingGroupView, FindingView

PER_GROUP_MAX: Final = 50
"""The most findings that a group lists; a further one says how many are left out.

The dashboard mutes a group with one mute for each finding, and a cluster has only `MUTES_MAX`.
"""


class BackendHost(NamedTuple):
    """Where a backend runs, and whether this node finds that it has failed."""

    host: str
    has_failed: bool


BackendsOfPool = Callable[[str], Mapping[str, BackendHost]]
"""Returns the backends of a pool by name; none if this node does not have that pool."""


class GroupType(NamedTuple):
    """The texts of a group, as `str.format` strings; `_summary` has their placeholders."""

    text: str
    detail: str


class Cause(NamedTuple):
    """What the findings of a group have in common."""

    group_type: GroupType
    where: tuple[str, ...] = ()
    """The hosts or the pool at fault."""


BY_HOST: Final = {
    "backends_down": GroupType("{count:,} backends at {where} are down", "{backends} of {pools}"),
    "locked_out": GroupType(
        "Clients of {count:,} backends at {where} are locked out", "{backends} of {pools}"
    ),
}
"""The groups for findings about backends on one host, by kind."""

POOL_BACKENDS_DOWN: Final = GroupType("{count:,} backends of pool {where} are down", "{backends}")

_FAILED_HOSTS: Final = "backends at {where} are down in {pools}"
BY_FAILED_HOSTS: Final = {
    "not_served": GroupType("{count:,} pools have no backend that is up", _FAILED_HOSTS),
    "panic": GroupType("{count:,} pools ignore their health checks", _FAILED_HOSTS),
    "redundancy": GroupType("{count:,} pools have lost their redundancy", _FAILED_HOSTS),
}
"""The groups for findings about pools that have lost backends on the same hosts, by kind."""


def grouped_views(
    findings: Sequence[Finding], backends_of: BackendsOfPool
) -> tuple[FindingView, ...]:
    """Return `findings` for the status, with a group in place of those that share a cause.

    As without groups, errors come first, and the entries of each kind are limited.
    """
    backends_of = cache(backends_of)
    causes_by_id = {finding.id: [*_possible_causes(finding, backends_of)] for finding in findings}
    counts = Counter(cause for causes in causes_by_id.values() for cause in causes)

    # A finding joins the cause that explains the most findings; without any, it stands alone.
    by_cause: dict[Cause | str, list[Finding]] = {}
    for finding in by_severity(findings):
        cause = max(causes_by_id[finding.id], key=counts.__getitem__, default=None)
        by_cause.setdefault(cause or finding.id, []).append(finding)

    entries = []
    covered_by_id = {}
    for key, covered in by_cause.items():
        if isinstance(key, Cause) and len(covered) > 1:
            summary = _summary(key, covered)
            covered_by_id[summary.id] = covered
            entries.append(summary)
        else:
            entries += covered
    return tuple(_view(entry, covered_by_id.get(entry.id)) for entry in limited_per_kind(entries))


def _possible_causes(finding: Finding, backends_of: BackendsOfPool) -> Iterator[Cause]:
    """Yield the causes that `finding` may share with others, the most telling first."""
    kind = finding.kind
    if (pool := finding.about.get("pool")) is None:
        return

    if backend_name := finding.about.get("backend"):
        if kind in BY_HOST and (backend := backends_of(pool).get(backend_name)):
            yield Cause(BY_HOST[kind], (backend.host,))
        if kind == "backends_down":
            yield Cause(POOL_BACKENDS_DOWN, (pool,))
    elif kind in BY_FAILED_HOSTS:
        backends = backends_of(pool).values()
        if kind == "not_served" and not all(backend.has_failed for backend in backends):
            return  # The pool is full, or an operator has taken its other backends out.
        if failed_hosts := {backend.host for backend in backends if backend.has_failed}:
            yield Cause(BY_FAILED_HOSTS[kind], tuple(sorted(failed_hosts)))


def _summary(cause: Cause, covered: Sequence[Finding]) -> Finding:
    """Return the finding that stands for `covered`, of which the first is the most severe."""

    def names(label: str) -> list[str]:
        return list(dict.fromkeys(finding.about.get(label, "") for finding in covered))

    pools = names("pool")
    figures = {
        "count": len(covered),
        "where": shortened_list(cause.where),
        "backends": shortened_list(names("backend")),
        "pools": f"{'pools' if len(pools) > 1 else 'pool'} {shortened_list(pools)}",
    }
    worst = covered[0]
    text = cause.group_type.text.format_map(figures)
    detail = f"{cause.group_type.detail.format_map(figures)}. For example: {worst.sentence}"
    # A cause may be the only diagnosis, such as that one node's resolver is broken.
    causes = [*dict.fromkeys(cause for finding in covered for cause in finding.causes)]
    return Finding(
        worst.severity,
        worst.kind,
        Wording(text, detail),
        subject=repr(cause),
        causes=tuple(causes[:CAUSES_MAX]),
        stands_for=len(covered),
        incident=joint_incident(covered),
    )


def _view(entry: Finding, covered: Sequence[Finding] | None) -> FindingView:
    if covered is None:
        return entry.view()
    listed = tuple(finding.view() for finding in limited_per_kind(covered, PER_GROUP_MAX))
    return FindingGroupView(**asdict(entry.view()), findings=listed)
