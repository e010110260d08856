"""Limits that nginx sets for each location or server, and meshlb for several."""

import tomllib
from itertools import permutations
from pathlib import Path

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


def test_the_limits_of_a_default_server_count_even_if_it_refuses_everybody() -> None:
    default = "large_client_header_buffers 4 64k; client_header_timeout 60; return 444;"
    site = "server_name a; client_header_timeout 2; location / { proxy_pass http://10.0.0.1:1; }"
    listener = listener_of(imported(f"http {{ server {{ {default} }} server {{ {site} }} }}"))
    assert (listener["max_head"], listener["timeouts"]["head"]) == ("256KiB", "1m")
