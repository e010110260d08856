"""A value that an import has to cut gets a note."""

import pytest

from tests.unit.migration.importing import imported

LISTEN = "listen a\n mode http\n bind :80\n timeout client 1d\n %s\n server s 10.0.0.1:1 %s\n"
NGINX = "server { listen 80; location / { proxy_pass http://10.0.0.1; %s; } }"
KEEPALIVED = "virtual_server 10.0.0.9 80 {\n real_server 10.0.0.1 80 {\n TCP_CHECK {\n %s\n}}}\n"


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (LISTEN % ("timeout server 2h", ""), '`response_timeout` is now "1h", the most'),
        (LISTEN % ("timeout server 0", ""), '`response_timeout` is now "1h", the most'),
        (LISTEN % ("timeout connect 1", ""), '`connect_timeout` is now "10ms", the least'),
        (LISTEN % ("timeout tunnel 20d", ""), '`timeouts.tunnel_idle` is now "7d"'),
        (LISTEN % ("cookie S insert maxidle 30d", "cookie a"), '`sticky.ttl` is now "7d"'),
        (LISTEN % ("", "check rise 1000"), "`health.rise` is now 100"),
        (LISTEN % ("timeout client 12m\n timeout server 15m", ""), "set `stream_timeout`"),
        (NGINX % "proxy_read_timeout 15m", "set `stream_timeout`"),
        (NGINX % "proxy_read_timeout 2h", '`response_timeout` is now "1h"'),
        (KEEPALIVED % "connect_timeout 90", '`health.timeout` is now "1m"'),
    ],
)
def test_a_value_outside_its_range_fails_strict(text: str, advice: str) -> None:
    notes = imported(text).notes
    assert advice in "\n".join(notes.lines())
    assert notes.has_losses


def test_a_long_time_to_connect_is_harmless() -> None:
    notes = imported(LISTEN % ("timeout connect 2m", "")).notes
    assert [line.endswith("allows (harmless)") for line in notes.lines()] == [True]


@pytest.mark.parametrize("lines", ["timeout server 1h", "mode tcp\n timeout server 8h"])
def test_a_timeout_that_is_kept_has_no_note(lines: str) -> None:
    assert not imported(LISTEN % (lines, "")).notes
