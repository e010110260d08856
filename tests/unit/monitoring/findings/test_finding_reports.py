"""Findings on their way between two nodes."""

import time
from dataclasses import replace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshlb.model import Address, MemberState
from meshlb.monitoring.findings.cluster_findings import LISTED_PER_KIND_MAX, SHARED_PER_KIND_MAX
from meshlb.monitoring.findings.finding import ERROR, Finding, Incident, Wording
from meshlb.monitoring.findings.finding_reports import DETAILS_EVERY_S, FINDINGS, PAGES_MAX, STALE_S
from meshlb.views import iso_time
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.topics import pack
from tests.fakes.mesh import a_member
from tests.unit.monitoring.findings.echoed_verdict import FULL, Echo, verdict_with


async def test_a_report_outlasts_an_upgrade_but_not_a_death(autojump_clock: MockClock) -> None:
    echo = Echo()
    echo.opened("b")
    assert echo.payloads == [], "a node that has not looked yet must not report that all is well"
    echo.reports.send([FULL])
    echo.closed("b")
    await trio.sleep(STALE_S - 1)
    assert [each.id for each in echo.reports.by_member()["b"]] == [FULL.id]
    echo.opened("b")
    await trio.sleep(10 * STALE_S)
    assert echo.reports.by_member()
    echo.closed("b")
    await trio.sleep(STALE_S)
    assert echo.reports.by_member() == {}


async def test_new_findings_are_sent_at_once_and_new_details_later(
    autojump_clock: MockClock,
) -> None:
    echo, other = Echo(), FULL.reworded(FULL.text, "99 %")
    for found in ([], [], [FULL], [other]):
        echo.reports.send(found)
    assert len(echo.payloads) == 2
    for _ in range(3):
        await trio.sleep(DETAILS_EVERY_S)
        echo.reports.send([other])
    assert len(echo.payloads) == 3


async def test_a_report_is_bounded_and_ignored_if_it_lacks_a_page() -> None:
    echo, long = Echo(), "\udc80" + "é" * 9_000
    about = dict.fromkeys(("listener", "route", "pool", "backend", "member", "file"), long)
    huge = Finding(
        ERROR,
        "new",
        Wording(long, long),
        about=about,
        causes=(long,) * 9,
        incident=Incident(nodes=("n" * 63,) * 200),
    )
    echo.reports.send([huge._replace(backends=(("p" * 63, "b" * 63),) * 200)] * 50)
    assert len(echo.payloads) == len(echo.reports.by_member()["b"]) == PAGES_MAX
    assert max(map(len, echo.payloads)) <= PAYLOAD_BYTES_MAX
    for payload in echo.payloads[:3] + echo.payloads[4:]:
        echo.receive("c", FINDINGS.unpack(payload))
    assert "c" not in echo.reports.by_member()


def test_a_finding_may_lack_its_grade_or_have_further_fields() -> None:
    row = ["disk-1", "disk", True, "Full", "", 0, 1, {}, [], [], []]
    page = FINDINGS.unpack(pack([0, True, [row, [*row, 2], [*row, 2, "later"]]]))
    assert [each.grade for each in page.findings] == [0, 2, 2]


async def test_members_do_not_hear_of_a_node_that_is_not_ready_for_a_moment() -> None:
    verdict = verdict_with(Echo())
    for since, nodes in ((None, ("a",)), (iso_time(time.time() - 60), ("a", "b"))):
        finding = Finding(ERROR, "not_ready", Wording("This node is not ready"))
        verdict.report([finding.with_incident(since=since)])
        assert [each.incident.nodes for each in verdict.current()] == [nodes]


async def test_in_a_large_cluster_each_node_reports_fewer_findings() -> None:
    verdict = verdict_with(echo := Echo())
    verdict.report([])
    for number in range(126):
        echo.receive(str(number), FINDINGS.unpack(echo.payloads[0]))
    verdict.report(FULL._replace(subject=str(number)) for number in range(3_000))
    assert len(found := verdict.current()) == LISTED_PER_KIND_MAX + 1
    assert sum("b" in each.incident.nodes for each in found) == SHARED_PER_KIND_MAX // 128 + 1


async def test_a_failed_evaluation_keeps_the_findings_and_adds_one() -> None:
    verdict = verdict_with(Echo())
    verdict.report([FULL])
    verdict.report_failure()
    assert [each.kind for each in verdict.current()] == ["disk", "unknown"]


@pytest.mark.parametrize("change", [{"state": MemberState.LEFT}, {"address": Address("::5", 1)}])
async def test_a_sickness_ends_when_its_member_stops_or_moves(change: dict[str, Any]) -> None:
    echo, members = Echo(), [sick := a_member("b", MemberState.ALIVE)]
    verdict = verdict_with(echo, members)
    echo.reports.send(
        [FULL, Finding(ERROR, "sick", Wording("UDP does not pass"), about={"member": "b"})]
    )
    assert len(verdict.current()) == 2
    for members[0] in replace(sick, **change), sick:
        assert [each.id for each in verdict.current()] == [FULL.id]
