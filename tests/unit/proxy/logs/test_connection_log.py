"""Which connections get a line, and what tools make of it."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.config.schema.tracing import LogFilterSettings
from meshlb.core.monitoring.connection_line import ConnectionLine
from meshlb.counters import ProxyCounters
from meshlb.errors import Cause
from meshlb.outcomes import Reason
from meshlb.proxy.logs import access_line
from meshlb.proxy.logs.access_log import AccessLog
from meshlb.proxy.logs.connection_log import (
    REFUSED_SENDERS_MAX,
    ConnectionLog,
    as_combined,
    as_json,
    line_after,
)
from tests.unit.proxy.logs.sample_line import LINE

TCP = ConnectionLine("TCP", "192.0.2.7", sent_bytes=700, backend="s1", duration_s=600)
END = line_after(LINE, is_websocket=True, received_bytes=3)


def logging(only: LogFilterSettings | None = None) -> tuple[ConnectionLog, AccessLog]:
    log, queue = ConnectionLog(), AccessLog(Path("unused"), ProxyCounters())
    log.apply("db", queue, "json", only)
    return log, queue


@pytest.mark.parametrize(
    ("line", "count"),
    [
        (TCP, 0),
        (TCP._replace(wait_s=2), 1),
        (TCP._replace(error=Cause.BACKEND_FAILED), 1),
        (TCP._replace(failure=Reason.NO_BACKEND), 1),
    ],
)
def test_a_filter_keeps_errors_and_long_waits_but_not_long_connections(line, count):
    log, queue = logging(LogFilterSettings.model_validate({"slower_than": "1s"}))
    log.write(line)
    assert queue.pending_count == count


def test_a_flood_of_refused_datagrams_gets_few_lines():
    log, queue = logging()
    for now in (5.0, 6.0):
        for number in range(4 * REFUSED_SENDERS_MAX):
            log.log_refusal("UDP", f"2001:db8::{number // 2}", Reason.RATE_LIMIT, now)
        clients = [json.loads(line)["client"] for line in queue.take_batch()]
        assert len(clients) == len(set(clients)) == REFUSED_SENDERS_MAX


@given(st.text(min_size=1))
def test_a_clients_text_adds_no_line_and_no_column(text):
    for line in (TCP, END):
        plain, odd = (as_combined(line._replace(user=t, host=t), "db", 0) for t in ("a", text))
        assert re.findall(rb'[\s"]', odd) == re.findall(rb'[\s"]', plain)


@pytest.mark.skipif(shutil.which("goaccess") is None, reason="goaccess is not installed")
def test_goaccess_counts_a_websocket_and_a_tcp_connection_once_each(tmp_path):
    log, report = tmp_path / "access.log", tmp_path / "report.json"
    end, tcp = (as_combined(each, "web", LINE.at) for each in (END, TCP))
    # After a rotation, a file may begin with the ends of many tunnels.
    log.write_bytes(end * 30 + access_line.as_combined(LINE) + end + tcp)
    command = ["goaccess", log, "--log-format=COMBINED", "-o", report, "--no-global-config"]
    subprocess.run(command, check=True, capture_output=True, stdin=subprocess.DEVNULL)
    general = json.loads(report.read_text())["general"]
    assert (general["total_requests"], general["failed_requests"]) == (2, 0)
    assert general["bandwidth"] == LINE.sent_bytes + TCP.sent_bytes


@pytest.mark.skipif(shutil.which("jq") is None, reason="jq is not installed")
def test_the_manuals_recipe_counts_a_websocket_once(tmp_path):
    log = tmp_path / "access.log"
    log.write_bytes(access_line.as_json(LINE) + as_json(END, "web", LINE.at))
    manual = (Path(__file__).parents[4] / "docs/monitoring/requests.md").read_text()
    (recipe,) = re.findall(r"(?m)^jq .*access\.log.*uniq -c$", manual)
    command = ["sh", "-c", recipe.replace("/var/log/meshlb", str(tmp_path))]
    rows = subprocess.check_output(command, text=True).splitlines()
    assert [row.split()[0] for row in rows] == ["1"]
