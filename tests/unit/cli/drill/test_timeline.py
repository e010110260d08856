from typing import Any

import pytest

from meshlb.cli.drill.timeline import EVENTS_MAX, INTERVALS_MAX, TimelineRecorder
from tests.unit.testbed.drill_records import in_a_fault, states


@pytest.mark.parametrize(
    ("change", "effect"),
    [
        ({}, ""),
        ({"member": "suspect"}, "lb-3 is suspect"),
        ({"member": "left"}, "lb-3 has left"),
        ({"boot_id": "b"}, "lb-3 runs in a new process"),
        ({"pid": 2}, "lb-1 runs in a new process"),
        ({"ready": False}, "lb-1 is not ready"),
        ({"quorate": False}, "lb-1 is in a minority"),
        ({"workers": [{"restarts": 1}]}, "lb-1 has replaced a worker"),
        ({"config": {"loaded_at": "2"}}, "lb-1 has reloaded its configuration"),
        ({"addresses": {"10.0.0.9": {"holder": "lb-2"}}}, "10.0.0.9 is at lb-2"),
        ({"backend": ("up", "refused")}, "backend s1 is failing"),
        ({"backend": ("down", "refused")}, "backend s1 is down"),
        ({"backend": None}, "backend s1 is removed"),
    ],
)
def test_a_change_that_a_node_reports_during_the_fault_is_its_effect(
    change: dict[str, Any], effect: str
) -> None:
    recorder = in_a_fault()
    recorder.record_states("lb-1", states(**change), 106.0)
    assert recorder.effect() == effect


def test_a_question_or_request_that_the_fault_interrupts_belongs_to_the_fault() -> None:
    recorder = in_a_fault()
    recorder.record_silence("lb-1", 104.9, 107.9)
    recorder.record_outcome("unanswered", 104.9, 109.9)
    assert recorder.effect() == "the admin API of lb-1 does not answer"
    phases = recorder.timeline(110.0).phases
    assert (phases["before"].unanswered, phases["during"].unanswered) == (0, 1)


def test_a_restart_is_not_reported_as_a_reload() -> None:
    recorder = in_a_fault()
    recorder.record_silence("lb-1", 106.0, 106.0)
    recorder.record_states("lb-1", states(pid=2, config={"loaded_at": "2"}), 107.0)
    assert [event.text for event in recorder.timeline(108.0).events] == [
        "the admin API of lb-1 does not answer",
        "lb-1 runs in a new process",
        "lb-1 is ready",
    ]


def test_trouble_from_before_the_fault_or_from_the_repair_is_not_its_effect() -> None:
    recorder = TimelineRecorder(0.0)
    recorder.record_states("lb-1", states(member="dead"), 0.0)
    recorder.record_silence("lb-2", 0.0, 0.0)
    recorder.record_outcome("unanswered", 1.0, 1.0)
    recorder.begin_fault(5.0)
    recorder.record_states("lb-1", states(member="dead"), 6.0)
    recorder.record_silence("lb-2", 6.0, 6.0)
    recorder.end_fault(10.0)
    recorder.record_states("lb-1", states(member="dead", pid=2), 11.0)
    recorder.record_outcome("unanswered", 11.0, 11.0)
    assert recorder.effect() == ""
    assert recorder.unrecovered() == []


@pytest.mark.parametrize("outcome", ["unanswered", "worse", "moved"])
def test_a_fault_that_only_sessions_notice_has_an_effect(outcome: str) -> None:
    recorder = in_a_fault()
    recorder.record_outcome(outcome, 106.0, 106.0)
    assert recorder.effect()


@pytest.mark.parametrize(
    ("slow", "latency_s", "effect"),
    [(1, 1.0, ""), (5, 1.0, "responses became slower"), (1, 2.5, "a response stalled")],
)
def test_slow_responses_are_an_effect_if_they_are_many_or_very_slow(
    slow: int, latency_s: float, effect: str
) -> None:
    recorder = in_a_fault()
    for number in range(20):
        recorder.record_served(106.0, 106.0 + (latency_s if number < slow else 0.01))
    assert recorder.effect() == effect


def test_a_member_is_in_the_worst_state_that_an_answering_node_reports() -> None:
    recorder = in_a_fault()
    recorder.record_states("lb-1", states(member="dead"), 106.0)
    recorder.record_states("lb-2", states("lb-2", member="suspect"), 107.0)
    recorder.record_silence("lb-1", 108.0, 108.0)
    assert recorder.unrecovered() == ["node lb-3 is suspect", "node lb-1 is silent"]
    recorder.record_states("lb-2", states("lb-2"), 109.0)
    changes = recorder.timeline(110.0).nodes["lb-3"]
    assert [(change.at_s, change.state) for change in changes] == [
        (0.0, "alive"),
        (6.0, "dead"),
        (8.0, "suspect"),
        (9.0, "alive"),
    ]


def test_a_long_drill_has_longer_intervals_and_loses_no_request() -> None:
    recorder = TimelineRecorder(0.0)
    for second in range(0, 3_001, 3):
        recorder.record_served(second, second + 0.02)
    timeline = recorder.timeline(3_001.0)
    assert INTERVALS_MAX / 2 <= len(timeline.intervals) <= INTERVALS_MAX
    assert timeline.interval_s == 16
    assert [interval.served for interval in timeline.intervals[:3]] == [6, 5, 5]
    assert sum(interval.served for interval in timeline.intervals) == 1_001
    assert {interval.p99_s for interval in timeline.intervals} == {0.02}


def test_events_beyond_the_limit_are_counted() -> None:
    recorder = in_a_fault()
    for number in range(EVENTS_MAX + 5):
        recorder.record_states("lb-1", states(member="alive" if number % 2 else "dead"), 106.0)
    timeline = recorder.timeline(107.0)
    assert (len(timeline.events), timeline.events_left_out) == (EVENTS_MAX, 5)
    assert len(timeline.nodes["lb-3"]) == EVENTS_MAX


@pytest.mark.parametrize(
    ("before", "later", "awaiting"),
    [
        ("abc", ["ab-", "aba"], ["c"]),
        ("abc", ["aba", "cba"], []),
        ("abc", ["ab-", "abc"], []),
        ("ab", ["aa", "a-"], ["b"]),
        ("a", ["b"], []),
    ],
)
def test_a_node_awaits_an_address_while_another_has_two_more(
    before: str, later: list[str], awaiting: list[str]
) -> None:
    """Each letter is the holder of one address, and a dash stands for none."""
    recorder = TimelineRecorder(100.0)
    for holders in (before, *later):
        addresses = {
            f"10.0.0.{number}": {"holder": None if holder == "-" else holder}
            for number, holder in enumerate(holders)
        }
        recorder.record_states("lb-1", states(addresses=addresses), 101.0)
    assert recorder.awaiting_addresses() == awaiting
