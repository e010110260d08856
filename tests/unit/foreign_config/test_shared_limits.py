"""Limits that the old proxy sets for each location, server or backend, and meshlb for several."""

import tomllib
from itertools import permutations, product
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.config import parse
from tests.unit.migration.importing import imported, listener_of


def rules(directive: str, values: str) -> list[str]:
    """Return the directive with each of the values; `-` leaves it out."""
    return ["" if each == "-" else f"{directive} {each};" for each in values.split()]


@pytest.mark.parametrize("module", ["proxy", "grpc"])
@pytest.mark.parametrize(
    ("directive", "values", "option", "shared"),
    [
        ("connect_timeout", "- 1", "connect_timeout", "5s"),
        ("connect_timeout", "1 -", "connect_timeout", "5s"),
        ("connect_timeout", "0", "connect_timeout", "5s"),
        ("connect_timeout", "- 9", "connect_timeout", "9s"),
        ("connect_timeout", "2 1", "connect_timeout", "2s"),
        ("read_timeout", "- 1", "response_timeout", "1m"),
        ("read_timeout", "1 - 2", "response_timeout", "1m"),
        ("read_timeout", "300 -", "response_timeout", "5m"),
        ("read_timeout", "1 2", "response_timeout", "2s"),
    ],
)
def test_a_location_does_not_get_the_shorter_timeout_of_another(
    module: str, directive: str, values: str, option: str, shared: str
) -> None:
    passed = "grpc_pass 10.0.0.1:1" if module == "grpc" else "proxy_pass http://10.0.0.1:1"
    locations = "".join(
        f"location /{number}/ {{ {rule} {passed}; }}"
        for number, rule in enumerate(rules(f"{module}_{directive}", values))
    )
    (pool,) = tomllib.loads(imported(f"http {{ server {{ {locations} }} }}").text)["pool"].values()
    assert ({"connect_timeout": "5s", "response_timeout": "1m"} | pool)[option] == shared


@pytest.mark.parametrize(
    ("directive", "values", "shared"),
    [
        ("client_header_timeout", "- 1", ("10s", "32KiB")),
        ("client_header_timeout", "2 1", ("2s", "32KiB")),
        ("client_header_timeout", "2 -", ("2s", "32KiB")),  # The first one is the default server.
        ("client_header_timeout", "30 -", ("30s", "32KiB")),
        ("large_client_header_buffers 2", "- 1k", ("10s", "32KiB")),
        ("large_client_header_buffers 2", "2k 1k", ("10s", "4KiB")),
        ("large_client_header_buffers 2", "- 32k", ("10s", "64KiB")),
    ],
)
def test_a_server_does_not_get_the_lower_limit_of_another(
    directive: str, values: str, shared: tuple[str, str]
) -> None:
    location = "location / { proxy_pass http://10.0.0.1:1; }"
    servers = "".join(
        f"server {{ server_name s{number}.example; {rule} {location} }}"
        for number, rule in enumerate(rules(directive, values))
    )
    listener = listener_of(imported(f"http {{ {servers} }}"))
    head = listener.get("timeouts", {}).get("head", "10s")
    assert (head, listener.get("max_head", "32KiB")) == shared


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


@pytest.mark.parametrize(("read_s", "whole_s"), [(30, 30), (2, 10)])
def test_a_login_service_gets_the_timeouts_of_its_own_location(read_s: int, whole_s: int) -> None:
    passed = "proxy_pass http://10.0.0.1:1;"
    found = imported(
        "http { server { location / { auth_request /auth; proxy_pass http://10.0.0.2:1; }"
        f"location = /auth {{ internal; proxy_read_timeout {read_s}s; {passed} }}"
        f"location /up {{ proxy_connect_timeout 1s; proxy_read_timeout 1s; {passed} }} }} }}"
    )
    settings = parse(found.text, directory=Path())
    (auth,) = (route.auth for route in settings.listeners[0].routes if route.auth)
    pool = settings.pools[auth.pool]
    assert (pool.connect_timeout_s, pool.response_timeout_s, auth.timeout_s) == (5, read_s, whole_s)


def test_a_server_that_refuses_everybody_raises_no_limit() -> None:
    site = "large_client_header_buffers 2 1k; location / { proxy_pass http://10.0.0.1:1; }"
    for first, second in permutations((site, "return 444;")):
        found = imported(f"http {{ server {{ {first} }} server {{ server_name a; {second} }} }}")
        assert listener_of(found)["max_head"] == "2KiB"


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
