"""The lines `log` of HAProxy become an access log."""

from typing import Any

import pytest

from tests.unit.migration.importing import HAPROXY, log_options_and_notes
from tests.unit.migration.samples import SYSLOG


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("", {}),
        ("log global", {"access_log": SYSLOG}),
        ("log global\n no log", {}),
        ("log global\n option dontlog-normal", {"access_log": SYSLOG, "access_log_only": {}}),
        ("log stdout format raw local0", {"access_log": "stdout"}),
        ("log stdout local0 notice", {}),
        (
            "log stderr local0 err\n option log-separate-errors",
            {"access_log": "stderr", "access_log_only": {}},
        ),
        (
            "log /dev/log len 4096 auth2\n log-tag lb",
            {"access_log": "syslog:server=unix:/dev/log,facility=authpriv,tag=lb"},
        ),
        ("log tcp@192.0.2.1:514 local0", {}),
        ("filter opentelemetry config otel.cfg", {"tracing": {}}),
    ],
)
def test_the_first_target_that_takes_requests_is_carried_over(
    lines: str, expected: dict[str, Any]
) -> None:
    text = "global\n log 192.0.2.1:514 local0\n log 192.0.2.1 local1 notice" + HAPROXY % lines
    assert log_options_and_notes(text)[0] == expected


def test_a_tcp_section_keeps_its_log() -> None:
    text = "listen db\n mode tcp\n bind :5432\n log stdout local0\n server a 10.0.0.1:5432\n"
    assert log_options_and_notes(text)[0] == {"access_log": "stdout"}
