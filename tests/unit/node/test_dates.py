"""Certificates out of their time are spoken of in the log, also while a node runs."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.config import parse
from meshlb.config.certificates.dates import utc_now
from meshlb.node.config.warnings import CHECK_EVERY_S, CertificateDates
from tests.fakes.certificates import DAY, Authority
from tests.unit.config.samples import tls_cluster_file

HOUR = timedelta(hours=1)


def dates(folder: Path, ends: timedelta) -> CertificateDates:
    authority = Authority(folder)
    files = authority.sign("lb-1", begins=-3 * DAY, ends=ends)
    return CertificateDates(parse(tls_cluster_file(files, authority.ca), directory=folder))


def said(known: CertificateDates, now: datetime) -> list[str]:
    with capture_logs() as lines:
        known.warn(now)
    return [line["log_level"] for line in lines]


@pytest.mark.parametrize(
    ("days", "levels"), [(-1, ["error"]), (9, ["warning"]), (90, [])], ids=["late", "soon", "good"]
)
def test_the_log_says_that_the_certificate_of_a_member_expires_or_has(
    tmp_path: Path, days: int, levels: list[str]
) -> None:
    assert said(dates(tmp_path, days * DAY), utc_now()) == levels


def test_the_warning_repeats_daily_and_expiry_is_logged_at_once(tmp_path: Path) -> None:
    now = utc_now()
    known = dates(tmp_path, 15 * DAY + 12 * HOUR)
    levels = [level for hour in range(17 * 24) for level in said(known, now + hour * HOUR)]
    assert levels == ["warning"] * 14 + ["error"] * 2


def test_the_loaded_certificate_is_watched_and_not_the_file_on_disk(tmp_path: Path) -> None:
    known = dates(tmp_path, DAY)
    (ends_at,) = known.expiry_times.values()
    assert abs(ends_at - (utc_now() + DAY).timestamp()) < HOUR.total_seconds()
    Authority(tmp_path).sign("lb-1", ends=90 * DAY)
    assert list(known.expiry_times.values()) == [ends_at]
    assert said(known, utc_now()) == ["warning"]


def test_the_next_check_is_at_expiry_or_after_the_interval(tmp_path: Path) -> None:
    known = dates(tmp_path, 2 * HOUR)
    (ends_at,) = known.expiry_times.values()
    end = datetime.fromtimestamp(ends_at, utc_now().tzinfo)
    assert known.next_check_s(end - 2 * HOUR) == CHECK_EVERY_S
    assert known.next_check_s(end - HOUR / 2) == CHECK_EVERY_S / 2 + 1
    assert known.next_check_s(end + HOUR) == CHECK_EVERY_S
