"""Which tests of HAProxy are limits."""

import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import Options
from meshlb.migration.haproxy.conditions import acls_of
from meshlb.migration.haproxy.limits import StickTables
from meshlb.migration.haproxy.syntax import Line, sections_of, split_words

TEXT = """
backend slow
    stick-table type ip size 1m store http_req_rate(1m)
frontend www
    stick-table type ip size 1m store conn_rate(3s),http_req_rate(10s)
    http-request track-sc0 src
    http-request track-sc1 hdr(X-Key) table slow
    http-request track-sc2 base32+src
    http-request deny if { %s }
"""


def limits_in(test: str) -> list[Options]:
    lines = (
        Line(SourceLine("x", number), tuple(words))
        for number, raw in enumerate((TEXT % test).split("\n"))
        if (words := split_words(raw))
    )
    sections = sections_of(lines)
    own = sections[1].lines
    counters = StickTables((each.name, each.lines) for each in sections)
    found = counters.rates_in(own, acls_of(own), [(own, acls_of(own))])
    return [rate.options for rate in found.values()]


@pytest.mark.parametrize(
    ("test", "limits"),
    [
        ("sc_http_req_rate(0) gt 9", [{"requests": 9, "per": 10.0}]),
        ("sc0_http_req_rate ge 9", [{"requests": 8, "per": 10.0}]),
        ("src_http_req_rate gt 9", [{"requests": 9, "per": 10.0}]),
        ("src,table_http_req_rate(www) -m int gt 9", [{"requests": 9, "per": 10.0}]),
        ("sc1_conn_rate(slow) gt 9", []),
        ("sc0_conn_rate gt 9", [{"connections": 9, "per": 3.0}]),
        (
            "sc_http_req_rate(1,slow) gt 9",
            [{"requests": 9, "per": 60.0, "by": "header", "name": "X-Key"}],
        ),
        ("sc2_http_req_rate gt 9", []),
        ("sc0_http_req_rate lt 9", []),
        ("sc0_http_req_rate gt 0", []),
        ("sc0_http_err_rate gt 9", []),
    ],
)
def test_a_rate_condition_on_a_client_table_becomes_a_limit(
    test: str, limits: list[Options]
) -> None:
    assert limits_in(test) == limits
