"""Which port and PROXY header the probes of imported servers get."""

import pytest

from tests.unit.migration.importing import pool_and_notes

OLD_FILE = """
listen a
    bind :80
    %s
    server s1 10.0.0.1:81 check %s
    server s2 10.0.0.2:8080 %s
"""
HTTP_CONNECT = "option httpchk\n    http-check connect"


def connections(rules: str, first: str, second: str) -> list[tuple[object, object]]:
    """Return the port and the header that `health` states for each backend."""
    pool, _ = pool_and_notes(OLD_FILE % (rules, first, second))
    merged = [pool.get("health", {}) | row.get("health", {}) for row in pool["backend"]]
    return [(health.get("port"), health.get("proxy_protocol")) for health in merged]


@pytest.mark.parametrize(
    ("rules", "first", "second", "expected"),
    [
        (HTTP_CONNECT, "send-proxy", "send-proxy backup", (81, None)),
        ("", "send-proxy port 81", "send-proxy", (81, None)),
        ("", "check-send-proxy", "", (None, "v1")),
    ],
)
def test_an_unchecked_server_gets_no_options_for_the_traffic_port_of_another(
    rules: str, first: str, second: str, expected: tuple[object, object]
) -> None:
    assert connections(rules, first, second) == [expected, (None, None)]


@pytest.mark.parametrize(
    ("rules", "first"), [("option httpchk", "check-ssl verify none"), (f"{HTTP_CONNECT} ssl", "")]
)
def test_an_unchecked_server_is_probed_by_tls_if_the_others_are(rules: str, first: str) -> None:
    pool, _ = pool_and_notes(OLD_FILE % (rules, first, "backup"))
    assert pool["health"]["scheme"] == "https"


def test_an_unchecked_server_is_probed_at_the_separate_port_of_the_others() -> None:
    assert connections("option httpchk", "port 8008", "backup") == [(8008, None)] * 2


@pytest.mark.parametrize(
    ("rules", "ports"),
    [
        ("tcp-check connect", [None, None]),
        ("tcp-check connect port 9", [None, None]),
        ("http-check connect", [None, None]),
        ("option httpchk\n    tcp-check connect", [None, None]),
        ("option tcp-check\n    http-check connect", [None, None]),
        ("option redis-check\n    tcp-check connect", [None, None]),
        ("option tcp-check\n    tcp-check connect", [81, 8080]),
        (HTTP_CONNECT, [81, 8080]),
    ],
)
def test_only_a_connect_rule_of_the_check_in_force_removes_the_header(
    rules: str, ports: list[int | None]
) -> None:
    found = connections(rules, "send-proxy", "send-proxy check")
    assert found == [(port, None) for port in ports]


@pytest.mark.parametrize(
    ("rules", "first", "second", "is_noted"),
    [
        ("option httpchk GET /up", "", "backup", True),
        ("option redis-check", "", "", True),
        ("", "port 8008", "backup", True),
        ("", "inter 1s", "backup", False),
        ("option httpchk GET /up", "", "check", False),
    ],
)
def test_an_unchecked_server_that_may_fail_the_probe_is_noted(
    rules: str, first: str, second: str, is_noted: bool
) -> None:
    _, notes = pool_and_notes(OLD_FILE % (rules, first, second))
    assert ("server s2: now gets no clients unless" in notes) == is_noted
