from typing import Any

import pytest

from meshlb.testbed.judgement import (
    CHANGES_MAX,
    OUTAGE_TOLERANCE_S,
    OUTAGES_MAX,
    Outages,
    Promise,
    ReportedPin,
    SessionRecord,
    broken_promises,
    may_still_resolve,
)
from tests.unit.testbed.drill_records import lost, moved, out_of_service, stayed

# Outages of backends -----------------------------------------------------------------------


def backend(name: str, state: str = "up", reason: str = "") -> dict[str, Any]:
    return {"name": name, "state": state, "reason": reason}


@pytest.mark.parametrize(
    ("seen", "cause"),
    [
        (backend("s1"), ""),
        (backend("s1", "draining"), ""),
        (backend("s1", "maintenance"), "maintenance"),
        (backend("s1", "down", "refused"), "down"),
        (backend("s1", "up", "refused"), "refused"),
    ],
)
def test_sessions_leave_a_backend_that_fails_or_is_in_maintenance_and_no_other(
    seen: dict[str, Any], cause: str
) -> None:
    outages = Outages()
    outages.record_report([seen], 100.0)
    assert outages.cause("s1", 99.0, 101.0) == cause


def test_a_backend_that_is_configured_no_longer_is_a_cause() -> None:
    outages = Outages()
    outages.record_report([backend("s1"), backend("s2")], 1.0)
    outages.record_report([backend("s2")], 2.0)
    assert outages.cause("s1", 2.0, 2.0) == "removed"
    assert outages.cause("s2", 2.0, 2.0) == ""


def test_a_cause_may_be_seen_a_little_before_the_change_or_after_it_but_not_long() -> None:
    outages = Outages()
    outages.record_report([backend("s1", "down")], 100.0)
    outages.record_report([backend("s1", "down")], 105.0)
    assert outages.cause("s1", 105.0 + OUTAGE_TOLERANCE_S, 200.0)
    assert outages.cause("s1", 0.0, 100.0 - OUTAGE_TOLERANCE_S)
    assert not outages.cause("s1", 106.0 + OUTAGE_TOLERANCE_S, 200.0)
    assert not outages.cause("s1", 0.0, 99.0 - OUTAGE_TOLERANCE_S)


# Sessions ----------------------------------------------------------------------------------


def pinned(*pins: ReportedPin) -> SessionRecord:
    """A session that was answered once a second, each time with one of these pins."""
    record = SessionRecord()
    for second, pin in enumerate(pins):
        record.record_good_response(second, second + 0.25, [pin])
    return record


def test_a_session_that_stays_is_not_affected() -> None:
    record = pinned(ReportedPin("s1"), ReportedPin("s1"), ReportedPin("s1", epoch=1))
    assert record.is_settled
    assert not record.is_affected
    assert not record.interruptions_s


def test_a_session_is_interrupted_from_its_first_failure_until_its_next_answer() -> None:
    record = pinned(ReportedPin("s1"))
    record.record_failure(1.0)
    record.record_failure(2.0)
    assert record.is_failing
    assert not record.is_settled
    record.record_good_response(3.0, 3.5, [ReportedPin("s1")])
    assert (record.is_affected, record.is_failing, record.has_moved) == (True, False, False)
    assert list(record.interruptions_s) == [2.5]


def test_a_session_that_moved_without_a_failure_waited_for_one_answer() -> None:
    record = pinned(ReportedPin("s1"), ReportedPin("s2", epoch=1))
    assert record.has_moved
    assert list(record.interruptions_s) == [0.25]
    (change,) = record.changes
    assert (change.old_backend, change.since, change.until) == ("s1", 0.25, 1.25)
    assert change.is_excusable


def test_a_node_that_has_not_heard_of_a_move_yet_changes_nothing() -> None:
    record = pinned(ReportedPin("s1"), ReportedPin("s2", epoch=1), ReportedPin("s1"))
    assert record.pin == ReportedPin("s2", epoch=1)
    assert len(record.changes) == 1


def test_a_pin_to_two_backends_at_once_is_never_excused() -> None:
    record = SessionRecord()
    record.record_good_response(0.0, 0.1, [ReportedPin("s1"), ReportedPin("s2")])
    (change,) = record.changes
    assert not change.is_excusable
    assert change.description == "pinned to s1 and to s2 at the same time"


def test_a_pin_that_is_not_agreed_on_may_give_way() -> None:
    record = pinned(ReportedPin("s1", is_agreed=False), ReportedPin("s2"))
    assert record.first_backend == "s2"
    assert not record.is_affected


def test_a_session_that_no_node_knows_is_not_settled() -> None:
    record = pinned(ReportedPin("s1"))
    record.record_good_response(1.0, 1.1, [])
    assert not record.is_settled


def test_another_backend_may_not_answer_while_the_pin_stays() -> None:
    record = SessionRecord()
    for name in ("app-1", "app-1", "app-2"):
        record.record_good_response(0.0, 0.1, [ReportedPin("s1")], answered_by=name)
    (change,) = record.changes
    assert change.description == "answered by app-2, and before that by app-1"


def test_a_response_without_a_name_does_not_hide_a_change_of_backend() -> None:
    record = pinned(ReportedPin("s1"))
    for name in ("app-1", "", "app-2"):
        record.record_good_response(0.0, 0.1, [ReportedPin("s1")], answered_by=name)
    assert len(record.changes) == 1


def test_the_answering_backend_is_not_compared_across_a_move() -> None:
    record = SessionRecord()
    record.record_good_response(0.0, 0.1, [ReportedPin("s1")], answered_by="app-1")
    record.record_good_response(1.0, 1.1, [ReportedPin("s1")], answered_by="app-1")
    # It was asked just before the move, and its pin just after.
    record.record_good_response(2.0, 2.1, [ReportedPin("s2", epoch=1)], answered_by="app-1")
    record.record_good_response(3.0, 3.1, [ReportedPin("s2", epoch=1)], answered_by="app-2")
    assert len(record.changes) == 1


# The judgement -----------------------------------------------------------------------------


def judge(record: SessionRecord, outages: Outages | None = None) -> dict[Promise, str]:
    return broken_promises(record, outages or Outages(), max_gap_s=10.0)


def test_a_move_is_a_violation_unless_its_backend_was_out_of_service() -> None:
    assert judge(moved(), out_of_service("s1")) == {}
    assert judge(moved(), out_of_service("s2")) == {
        Promise.BACKEND: "moved from s1 to s2, though s1 was in service"
    }


def test_a_pin_to_two_backends_is_a_violation_even_during_an_outage() -> None:
    record = stayed()
    record.record_good_response(5.0, 5.1, [ReportedPin("s2")])
    assert list(judge(record, out_of_service("s1"))) == [Promise.BACKEND]


def test_a_session_that_its_new_backend_replaces_is_a_violation_even_during_an_outage() -> None:
    record = stayed()
    record.record_good_response(5.0, 5.1, [ReportedPin("s2")], has_new_key=True)
    assert judge(record, out_of_service("s1")) == {
        Promise.BACKEND: "lost its session at s1, and got a new one from s2"
    }


def test_an_unserved_or_forgotten_session_is_a_violation() -> None:
    forgotten = stayed()
    forgotten.record_good_response(5.0, 5.1, [])
    assert judge(lost()) == {Promise.SERVED: "not served again"}
    assert judge(forgotten) == {Promise.BACKEND: "no node knows its pin any more"}


@pytest.mark.parametrize(
    ("statuses", "violation"),
    [
        ([200, 204, 200], None),
        ([302, 200], None),
        ([401, 401, 404], None),
        ([200, 500, 200], "got status 500 after 200"),
        ([200, 503], "got status 503 after 200"),
        ([200, 401], "got status 401 after 200"),
        ([200, 302], "got status 302 after 200"),
        ([302, 200, 302], "got status 302 after 200"),
        ([302, 404], "got status 404 after 302"),
        ([500, 500], "got status 500"),
    ],
)
def test_a_server_error_or_a_worse_class_of_status_is_a_violation(
    statuses: list[int], violation: str | None
) -> None:
    record = stayed()
    accepted = [record.record_status(status) for status in statuses]
    assert all(accepted) == (violation is None)
    assert judge(record).get(Promise.RESPONSES) == violation


def test_a_long_wait_is_a_violation_with_or_without_failed_attempts() -> None:
    slow, refused = stayed(), lost()
    slow.record_good_response(5.0, 20.0, [ReportedPin("s1")])
    refused.record_good_response(19.9, 20.0, [ReportedPin("s1")])
    assert (
        judge(slow) == judge(refused) == {Promise.WAIT: "waited more than 10 s for a good response"}
    )


def test_the_time_in_which_a_session_waited_only_for_its_turn_does_not_count() -> None:
    record = lost()
    record.record_good_response(49.5, 50.0, [ReportedPin("s1")], idle_s=43.0)
    assert (judge(record), record.longest_wait_s) == ({}, 2.0)


def test_a_session_may_be_cleared_only_while_a_cause_can_still_be_reported() -> None:
    assert may_still_resolve(lost(), Outages(), 1_000.0)
    assert may_still_resolve(moved(), Outages(), 5.0 + OUTAGE_TOLERANCE_S)
    assert not may_still_resolve(moved(), Outages(), 6.0 + OUTAGE_TOLERANCE_S)
    assert not may_still_resolve(moved(), out_of_service("s1"), 6.0)


def test_a_session_remembers_only_its_latest_changes() -> None:
    record = pinned(*(ReportedPin(f"s{n}", epoch=n) for n in range(CHANGES_MAX + 2)))
    assert len(record.changes) == len(record.interruptions_s) == CHANGES_MAX


def test_the_oldest_of_too_many_outages_is_forgotten() -> None:
    outages = Outages()
    for number in range(OUTAGES_MAX + 1):
        outages.add("s1", f"reason {number}", 0.0)
    assert outages.cause("s1", 0.0, 0.0) == "reason 1"
