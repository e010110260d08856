"""Limits that the old proxy sets for each location, server or backend, and meshlb for several."""

import tomllib

import pytest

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
