"""The times that operators type for `--since` and `--until`."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from meshlb.cli.exit_codes import CommandUsageError
from meshlb.cli.inspect.periods import parse_period

NOW = datetime(2027, 1, 4, 9, 0, tzinfo=UTC)


@pytest.fixture(autouse=True)
def _in_central_europe() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        ("03:10", "3:10", "01-04 03:10:00 to 01-04 03:10:59"),
        ("23:50", "00:10", "01-03 23:50:00 to 01-04 00:10:59"),
        ("Yesterday  03:00", "03:20:05", "01-03 03:00:00 to 01-03 03:20:05"),
        ("yesterday", "yesterday", "01-03 00:00:00 to 01-03 23:59:59"),
        ("today", "now", "01-04 00:00:00 to 01-04 09:00:00"),
        ("2027-01-02 03:10:07 UTC", "2027-01-02", "01-02 03:10:07 to 01-02 23:59:59"),
        ("2027-01-02T03:10:07.250+00:00", "2027-01-02T05:00Z", "01-02 03:10:07 to 01-02 05:00:59"),
        ("03:10+01:00", "03:10 -0130", "01-04 02:10:00 to 01-04 04:40:59"),
        ("00:30 local", "03:10 local", "01-03 23:30:00 to 01-04 02:10:59"),
        ("2026-10-25 02:30 local", "02:30 local", "10-25 00:30:00 to 10-25 01:30:59"),
        ("2h", "1h30m", "01-04 07:00:00 to 01-04 07:30:00"),
        ("-1.5d", "10 min ago", "01-02 21:00:00 to 01-04 08:50:00"),
    ],
)
def test_a_period_is_understood(since: str, until: str, expected: str) -> None:
    assert "{:%m-%d %X} to {:%m-%d %X}".format(*parse_period(since, until, NOW)) == expected


@pytest.mark.parametrize(
    "text",
    ["", "3", "25:00", "03:60", "2027-02-30", "3pm", "2 months", "03:10 CEST", "03:10 No/Where",
     "UTC", "03:10+99", "9" * 400 + "d", "0001-01-01 00:00+05:00"],
)  # fmt: skip
def test_a_text_that_is_no_time_gets_examples(text: str) -> None:
    with pytest.raises(CommandUsageError, match="--since: expected a time such as 03:10"):
        parse_period(text, None, NOW)


def test_an_empty_period_is_refused() -> None:
    with pytest.raises(CommandUsageError, match="expected a time in the past"):
        parse_period("today 10:00", None, NOW)
    with pytest.raises(CommandUsageError, match="expected a time after --since"):
        parse_period("1h", "2h", NOW)
