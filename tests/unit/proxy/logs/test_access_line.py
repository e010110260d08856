"""Both forms of a line of the access log; whatever a client says stays in its field."""

import json
import shutil
import subprocess
from dataclasses import replace

import pytest

from meshlb.proxy.logs.access_line import as_combined, as_json
from tests.unit.proxy.logs.sample_line import LINE

COMBINED = (
    b'192.0.2.7 - - [02/Jan/2026:03:04:05 +0000] "GET /a?b=1 HTTP/1.1" 200 512'
    b' "https://shop.example/" "Mozilla/5.0 (X11)"\n'
)


def test_the_json_has_every_field() -> None:
    assert json.loads(as_json(LINE)) == {
        "at": "2026-01-02T03:04:05.678+00:00",
        "listener": "web",
        "client": "192.0.2.7",
        "method": "GET",
        "target": "/a?b=1",
        "protocol": "HTTP/1.1",
        "route": "shop.example/a",
        "status": 200,
        "ms": 12,
        "total_ms": 1500,
        "bytes": 512,
        "backend": "s1",
        "key": None,
        "host": "shop.example",
        "pool": "app",
        "request_id": "4f2a",
        "pin": None,
        "pin_ms": 0,
        "queue_ms": 0,
        "connect_ms": 0,
    }


def test_the_combined_form_is_that_of_apache_and_nginx() -> None:
    assert as_combined(LINE) == COMBINED


def test_a_missing_value_is_logged_as_a_dash() -> None:
    line = replace(LINE, method=b"", target=b"", protocol="", referer=None, user_agent=b"")
    assert as_combined(line).endswith(b'] "-" 200 512 "-" "-"\n')


@pytest.mark.parametrize("field", ["target", "referer", "user_agent"])
def test_quotes_and_control_bytes_from_a_client_are_escaped(field: str) -> None:
    said = b'/"\\\n\x00\x7f\xc3\xa9 ~'
    line = as_combined(replace(LINE, **{field: said}))
    assert rb"/\x22\x5C\x0A\x00\x7F\xC3\xA9 ~" in line
    assert (line.count(b'"'), line.count(b"\n")) == (6, 1)
    assert len(as_json(replace(LINE, **{field: said})).splitlines()) == 1


@pytest.mark.skipif(shutil.which("goaccess") is None, reason="goaccess is not installed")
def test_goaccess_reads_the_combined_form(tmp_path) -> None:
    log, report = tmp_path / "access.log", tmp_path / "report.json"
    odd = replace(LINE, protocol="HTTP/2", target=b'/"odd"', user_agent=b'"\\ \xff')
    log.write_bytes(as_combined(LINE) + as_combined(odd))
    command = ["goaccess", log, "--log-format=COMBINED", "-o", report, "--no-global-config"]
    subprocess.run(command, check=True, capture_output=True, stdin=subprocess.DEVNULL)
    general = json.loads(report.read_text())["general"]
    assert (general["valid_requests"], general["failed_requests"]) == (2, 0)
