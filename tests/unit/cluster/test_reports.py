import pytest

from meshlb.cluster.reports import BACKENDS_MAX, BackendReports, Reports, Until
from meshlb.wire.topics import Topic
from tests.fakes.mesh import FakeMesh

TOPIC = Topic("some", int)


@pytest.mark.parametrize(
    ("until", "kept"),
    [(Until.GONE, ["c"]), (Until.DISCONNECTED, ["b"]), (Until.GONE | Until.DISCONNECTED, [])],
)
def test_a_report_ends_only_by_the_rule_of_its_topic(until: Until, kept: list[str]) -> None:
    mesh = FakeMesh("a", "b", "c")
    reports = Reports(mesh, TOPIC, lambda *_: None, until)
    for member in "bc":
        reports.store(member, 0)
    mesh.lose("b")
    mesh.closed("c")
    assert list(reports.latest()) == kept


async def test_a_second_event_does_not_extend_the_grace_period(mock_clock) -> None:
    mesh = FakeMesh("a", "b")
    reports = Reports(mesh, TOPIC, lambda *_: None, Until.GONE | Until.DISCONNECTED, grace_s=10)
    reports.store("b", [])
    mesh.closed("b")
    mock_clock.jump(9)
    mesh.lose("b")
    assert (reports.latest(), reports.has_expired("b")) == ({"b": []}, True)
    mock_clock.jump(1)
    assert (reports.latest(), reports.has_expired("b")) == ({}, False)


def test_a_full_report_takes_changes_but_no_new_rows() -> None:
    reports = BackendReports(FakeMesh("a"), TOPIC, lambda *_: None, Until.GONE)
    reports.patch("b", dict.fromkeys(range(BACKENDS_MAX), "old"))
    reports.patch("b", {0: "new", -1: "new"})
    assert (reports.rows_for(0), reports.rows_for(-1)) == (["new"], [])
    assert set(reports.patch("b", {-1: "new"}, is_first=True)) == set(range(-1, BACKENDS_MAX))
    assert reports.latest() == {"b": {-1: "new"}}
