"""Findings with one cause become one entry of the status."""

from collections.abc import Iterable

from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Incident
from meshlb.monitoring.findings.grouping import PER_GROUP_MAX, BackendHost, grouped_views
from meshlb.monitoring.findings.merging import PER_KIND_MAX
from meshlb.monitoring.rules.backends import BACKEND_DOWN, LOCKED_OUT, OUTDATED_POOL, PANIC
from meshlb.monitoring.rules.members import DEAD
from meshlb.monitoring.rules.outlook import LAST_BACKEND, NO_SPARE_VOTER
from meshlb.monitoring.rules.unserved import NO_BACKEND_UP, POOL_FULL
from meshlb.views import FindingGroupView, FindingView


def down(pool: str, backend: str, severity: str = ERROR) -> Finding:
    return BACKEND_DOWN(pool=pool, backend=backend, reason="refused", severity=severity)


def views(findings: Iterable[Finding], **pools: str) -> tuple[FindingView, ...]:
    """Group `findings`; a pool is like "s1@a s2@b!", where `!` marks a failed backend."""

    def backends_of(pool: str) -> dict[str, BackendHost]:
        pairs = (backend.split("@") for backend in pools.get(pool, "").split())
        return {name: BackendHost(host.rstrip("!"), host.endswith("!")) for name, host in pairs}

    return grouped_views([*findings], backends_of)


def texts(findings: Iterable[Finding], **pools: str) -> list[str]:
    return [view.text for view in views(findings, **pools)]


def test_a_group_has_the_worst_severity_the_earliest_start_and_all_nodes_and_findings() -> None:
    mild = down("app", "s1", WARNING)._replace(incident=Incident(since="1", nodes=("lb-2",)))
    severe = down("api", "a1")._replace(incident=Incident(since="2", nodes=("lb-1",)))
    (group,) = views([mild, severe], app="s1@m!", api="a1@m!")
    assert isinstance(group, FindingGroupView)
    assert group.text == "2 backends at m are down"
    assert group.detail == f"a1, s1 of pools api, app. For example: {severe.sentence}"
    assert (group.severity, group.since, group.nodes) == (ERROR, "1", ("lb-1", "lb-2"))
    assert (group.stands_for, group.findings) == (2, (severe.view(), mild.view()))


def test_a_group_keeps_the_causes_of_its_findings() -> None:
    causes = ("Member lb-2 cannot resolve names",)
    findings = [down(pool, "s1")._replace(causes=causes) for pool in ("app", "api")]
    (group,) = views(findings, app="s1@m!", api="s1@m!")
    assert group.causes == causes


def test_pools_whose_discovery_fails_are_not_grouped_as_their_reasons_may_differ() -> None:
    findings = [OUTDATED_POOL(pool=pool, reason="SERVFAIL") for pool in ("app", "api")]
    assert views(findings) == tuple(finding.view() for finding in findings)


def test_findings_without_a_common_cause_stay_as_they_are() -> None:
    findings = [
        down("app", "s1"),
        down("api", "s1"),  # It has the same name, but is another machine.
        DEAD(member="lb-3"),
        NO_SPARE_VOTER(voting=2, voters=3, missing=["lb-3"]),
        LAST_BACKEND(pool="app", left="s2", failed=["s1"]),
        LAST_BACKEND(pool="api", left="s2", failed=["s1"]),
    ]
    found = views(findings, app="s1@a! s2@c", api="s1@b! s2@c")
    assert found == tuple(finding.view() for finding in findings)


def test_the_ports_of_one_machine_in_one_pool_are_grouped_by_the_machine() -> None:
    findings = [down("app", "s1"), down("app", "s2")]
    assert texts(findings, app="s1@m! s2@m! s3@n") == ["2 backends at m are down"]


def test_a_backend_is_grouped_by_its_pool_if_that_explains_more_than_its_machine() -> None:
    findings = [down("app", "s1"), down("app", "s2"), down("app", "s3"), down("api", "s1")]
    assert texts(findings, app="s1@a! s2@b! s3@c!", api="s1@a!") == [
        "3 backends of pool app are down",
        "Backend s1 of pool api is down",
    ]


def test_a_node_without_the_pools_groups_only_by_pool() -> None:
    findings = [down("app", "s1"), down("app", "s2"), down("api", "s1")]
    assert texts(findings) == ["2 backends of pool app are down", "Backend s1 of pool api is down"]


def test_each_kind_has_a_group_of_its_own() -> None:
    findings = [
        finding
        for pool in ("app", "api")
        for finding in (
            LAST_BACKEND(pool=pool, left="s2", failed=["s1"]),
            NO_BACKEND_UP(pool=pool, effect="get 503", why=""),
            LOCKED_OUT(pool=pool, backend="s1"),
            PANIC(pool=pool, reason=""),
        )
    ]
    assert texts(findings, app="s1@m!", api="s1@m!") == [
        "2 pools have no backend that is up",
        "Clients of 2 backends at m are locked out",
        "2 pools ignore their health checks",
        "2 pools have lost their redundancy",
    ]


def test_full_pools_are_not_said_to_have_no_backend() -> None:
    findings = [POOL_FULL(pool=pool, taken=1, waiting=1) for pool in ("app", "api")]
    found = texts(findings, app="s1@m! s2@n", api="s1@m! s2@n")
    assert found == ["Pool app is full", "Pool api is full"]


def test_a_group_counts_all_its_findings_and_lists_a_limited_number() -> None:
    (group,) = views(down("app", f"s{number}") for number in range(PER_GROUP_MAX + 2))
    assert isinstance(group, FindingGroupView)
    assert group.stands_for == PER_GROUP_MAX + 2
    assert [each.text for each in group.findings[PER_GROUP_MAX:]] == ["And 2 more: backends down"]


def test_groups_beyond_the_limit_of_a_kind_are_counted_by_their_findings() -> None:
    findings = [down(f"p{n}", name) for n in range(PER_KIND_MAX + 2) for name in ("s1", "s2")]
    assert texts(findings)[PER_KIND_MAX:] == ["And 4 more: backends down"]
