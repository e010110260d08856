from dataclasses import asdict, replace
from types import SimpleNamespace

import pytest

from meshlb.cli.drill.report import SHOWN_MAX, percentile, progress_line, report_lines
from meshlb.testbed.judgement import Outages
from tests.unit.testbed.drill_records import lost, moved, out_of_service, report, returned, stayed


@pytest.mark.parametrize(("max_errors", "violations"), [(0, 2), (1, 2), (2, 0)])
def test_the_limit_of_worse_responses_is_for_all_sessions_together(
    max_errors: int, violations: int
) -> None:
    records = [stayed(), stayed()]
    for record in records:
        record.record_status(502)
    found = report(*records, outages=Outages(), max_errors=max_errors)
    assert (len(found.violations), found.passed) == (violations, not violations)


def test_a_session_that_could_not_be_checked_is_not_a_violation() -> None:
    record = stayed()
    record.record_good_response(5.0, 5.1, None)
    found = report(record, stayed(), outages=Outages())
    assert (found.unchecked, found.violations) == (1, [])


@pytest.mark.parametrize(("percent", "value"), [(1, 1), (50, 2), (75, 3), (99, 4), (100, 4)])
def test_a_percentile_is_one_of_the_values(percent: float, value: float) -> None:
    assert percentile([4, 1, 3, 2], percent) == value


def test_the_numbers_add_up() -> None:
    found = report(stayed(), moved(), returned(), lost(), outages=out_of_service("s1"))
    assert (found.sessions, found.affected) == (4, 3)
    assert (found.returned, found.rehomed, found.unserved) == (1, 1, 1)
    assert found.served_again_s == {"p50": 0.1, "p99": 2.0, "max": 2.0}
    assert [violation.session for violation in found.violations] == [4]
    assert asdict(found)["violations"] == [{"session": 4, "what": "not served again"}]


def test_the_report_of_a_clean_drill_ends_with_no_violations() -> None:
    found = report(stayed(), moved(), returned(), outages=out_of_service("s1"))
    assert "\n".join(report_lines(found)) == (
        """\
maintenance s1, pool app: 24 s through 3 nodes

sessions           3
affected           2   a request has failed, or the backend has changed
  returned         1   to their backend
  reassigned       1   with another backend now
  not served       0   the last request has failed
requests       1,234   7 failed
                   5   http://10.0.0.2: status 503
                   2   http://10.0.0.2: no answer in time
served again after     p50 0.10 s, p99 2.00 s, max 2.00 s
longest wait           2.00 s, limit 10 s

no violations: no session lost its backend without cause"""
    )


def test_the_report_lists_the_first_violations_and_counts_the_rest() -> None:
    told = report_lines(report(*[moved() for _ in range(12)], outages=Outages()))
    assert told[-12] == "12 VIOLATIONS"
    assert told[-11] == "  session 1: moved from s1 to s2, though s1 was in service"
    assert told[-1] == "  and 2 more"


def test_the_progress_line_summarizes_sessions_and_requests() -> None:
    assert progress_line(report(stayed(), lost(), outages=Outages())) == (
        "maintenance s1, 24 s: 2 sessions, 1 affected, 1 waiting to be served;"
        " 1,234 requests, 7 failed"
    )


def test_the_report_lists_only_the_most_frequent_errors() -> None:
    errors = {f"odd error {number}": number for number in range(SHOWN_MAX + 1)}
    told = report_lines(replace(report(moved(), outages=Outages()), errors=errors))
    assert sum("odd error" in line for line in told) == SHOWN_MAX


def test_the_report_lists_the_first_events_and_counts_the_rest() -> None:
    command = SimpleNamespace(
        program="", outcome="ended", seconds=1.0, at_s=0.0, role="fault", status=0
    )
    told = "\n".join(
        report_lines(
            replace(report(moved(), outages=Outages()), commands=[command] * (SHOWN_MAX + 2))
        )
    )
    assert (told.count("ended after"), "and 2 more events" in told) == (SHOWN_MAX, True)
