"""A limit that the old file leaves unset does not silently become a low one."""

from itertools import product
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.config import parse
from tests.unit.migration.importing import imported, listener_of


@pytest.mark.parametrize(
    ("client", "other", "shared"),
    [
        ("timeout client 3h", "timeout server 2h", "2h"),
        ("timeout client 2m", "timeout server 2h", "2m"),
        ("timeout client 5s", "timeout server 5s", "30s"),
        ("timeout client 3h", "timeout tunnel 10s", "30s"),
        ("timeout client 3h", "", "3h"),
        ("", "timeout tunnel 0\n timeout server 2h", "2h"),
        ("", "", "1h"),
    ],
)
def test_a_backend_does_not_get_the_shorter_tunnel_timeout_of_another(
    client: str, other: str, shared: str
) -> None:
    found = imported(
        "defaults\n mode http\n"
        f"frontend web\n bind :80\n {client}\n use_backend a if {{ path /a }}\n default_backend b\n"
        "backend a\n timeout tunnel 30s\n server a 10.0.0.1:1\n"
        f"backend b\n {other}\n server b 10.0.0.2:1\n"
    )
    assert listener_of(found).get("timeouts", {}).get("tunnel_idle", "1h") == shared


@pytest.mark.parametrize(
    ("around", "server", "limit"),
    [
        ("listen a\n bind :80\n%s", " server s{0} 10.0.0.{0}:1 {1}\n", "maxconn 2"),
        (
            "stream { upstream a { %s } server { listen 80; proxy_pass a; } }",
            "server 10.0.0.{}:1 {};",
            "max_conns=2",
        ),
        (
            "virtual_server 10.0.0.9 80 {\n%s}\n",
            "real_server 10.0.0.{} 1 {{\n{}\n}}\n",
            "uthreshold 2",
        ),
    ],
    ids=["haproxy", "nginx", "keepalived"],
)
def test_a_connection_limit_that_spreads_to_an_unlimited_server_is_noted(
    around: str, server: str, limit: str
) -> None:
    for first, second in product(("", limit), repeat=2):
        found = imported(around % (server.format(1, first) + server.format(2, second)))
        assert ("the smallest one" in "".join(found.notes.lines())) == (first != second)


@pytest.mark.parametrize(
    ("name", "option", "seconds"),
    [
        ("server", "pool.response_timeout_s", 3_600),
        ("connect", "pool.connect_timeout_s", 60),
        ("client", "timeouts.idle_s", 86_400),
        ("queue", "pool.queue_timeout_s", 7),
        ("check", "pool.health.timeout_s", 2),
        ("http-request", "timeouts.head_s", 10),
        ("tunnel", "timeouts.tunnel_idle_s", 3_600),
    ],
)
def test_a_timeout_of_zero_switches_it_off_as_in_haproxy(
    name: str, option: str, seconds: int
) -> None:
    found = imported(
        f"defaults\n mode http\n timeout connect 7s\n timeout {name} 3s\n"
        f"listen a\n bind :80\n timeout {name} 0\n server s 10.0.0.1:1 maxconn 9 check\n"
    )
    settings = parse(found.text, directory=Path())
    both = SimpleNamespace(pool=settings.pools["a"], timeouts=settings.listeners[0].timeouts)
    assert attrgetter(option)(both) == seconds
