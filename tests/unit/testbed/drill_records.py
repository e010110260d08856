"""Sessions, timelines and reports of a drill that never ran."""

from typing import Any

from meshlb.cli.drill.report import Report, build_report
from meshlb.cli.drill.timeline import Subject, TimelineRecorder, states_reported
from meshlb.monitoring.decoded_views import decode
from meshlb.testbed.judgement import Limits, Outages, ReportedPin, SessionRecord
from meshlb.views import BackendView, MemberView, StatusView

FACTS: dict[str, Any] = {
    "scenario": "maintenance s1",
    "pool": "app",
    "nodes": 3,
    "seconds": 24.3,
    "requests": 1_234,
    "errors": {"http://10.0.0.2: no answer in time": 2, "http://10.0.0.2: status 503": 5},
}


def stayed() -> SessionRecord:
    record = SessionRecord()
    record.record_good_response(0.0, 0.1, [ReportedPin("s1")])
    return record


def moved() -> SessionRecord:
    record = stayed()
    record.record_good_response(5.0, 5.1, [ReportedPin("s2", epoch=1)])
    return record


def returned() -> SessionRecord:
    record = stayed()
    record.record_failure(5.0)
    record.record_good_response(5.5, 7.0, [ReportedPin("s1")])
    return record


def lost() -> SessionRecord:
    record = stayed()
    record.record_failure(5.0)
    return record


def out_of_service(name: str) -> Outages:
    outages = Outages()
    outages.record_report([{"name": name, "state": "maintenance", "reason": ""}], 5.0)
    return outages


def report(*records: SessionRecord, outages: Outages, **limits: Any) -> Report:
    return build_report(records, outages, Limits(**limits), **FACTS)


def states(
    node: str = "lb-1",
    *,
    member: str = "alive",
    boot_id: str = "a",
    backend: tuple[str, str] | None = ("up", ""),
    **status: Any,
) -> dict[Subject, str]:
    """What a node reports about itself, the member lb-3 and the backend s1."""
    usual = {"pid": 1, "ready": True, "quorate": True, "workers": [], "config": {"loaded_at": "1"}}
    return states_reported(
        decode(StatusView, {"node": node, **usual, **status}),
        [decode(MemberView, {"name": "lb-3", "state": member, "boot_id": boot_id})],
        {"s1": decode(BackendView, {"state": backend[0], "reason": backend[1]})} if backend else {},
    )


def in_a_fault() -> TimelineRecorder:
    """A drill that started at 100 with two healthy nodes, and began its fault at 105."""
    recorder = TimelineRecorder(100.0)
    for node in ("lb-1", "lb-2"):
        recorder.record_states(node, states(node), 100.0)
    recorder.record_served(101.0, 101.01)
    recorder.begin_fault(105.0)
    return recorder
