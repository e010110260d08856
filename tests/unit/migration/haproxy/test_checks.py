"""What HAProxy has asked servers, and what probes ask of them."""

import tomllib
from typing import Any

import pytest

from meshlb.core.expressions import expression_of
from tests.unit.migration.haproxy.samples import WITH_CHECKS, health
from tests.unit.migration.importing import imported


@pytest.mark.parametrize(
    ("lines", "asked"),
    [
        ("option httpchk GET /up", {"path": "/up"}),
        (
            r"option httpchk GET /up HTTP/1.1\r\nHost:\ a.example",
            {"path": "/up", "host": "a.example"},
        ),
        (
            "option httpchk; http-check send meth GET uri /up ver HTTP/1.1 hdr Host a.example",
            {"path": "/up", "host": "a.example"},
        ),
        (
            "option httpchk GET /up; http-check expect status 200-299,301",
            {"path": "/up", "status": "200-299,301"},
        ),
        ("option httpchk GET /up; http-check expect rstatus ^[23]", {"path": "/up"}),
    ],
)
def test_a_get_check_is_imported_unchanged(lines: str, asked: dict[str, str]) -> None:
    assert health(lines) == (asked, 0)


@pytest.mark.parametrize(
    ("lines", "asked"),
    [
        ("", {"method": "OPTIONS"}),
        ("GET /; http-check expect status 200", {"status": "200"}),
        ("GET /; http-check expect ! rstatus ^5", {"status": "200-499"}),
        ("GET /; http-check expect string a", {"status": "200-599", "expect": "a"}),
        (
            "; http-check send meth PUT hdr A b body c",
            {"method": "PUT", "headers": {"a": "b"}, "body": "c"},
        ),
    ],
)
def test_the_request_and_expectations_are_carried_over(lines: str, asked: dict[str, Any]) -> None:
    assert health(f"option httpchk {lines}") == ({"path": "/", **asked}, 0)


def test_steps_are_carried_over_up_to_the_first_that_cannot_be() -> None:
    lines = r"option tcp-check; tcp-check send PING\r\n; tcp-check expect string +PONG"
    asked = {"step": [{"send": "PING\r\n"}, {"expect": "+PONG"}]}
    assert health(lines) == (asked, 0)
    assert health(f"{lines}; tcp-check expect ! string a; tcp-check send b") == (asked, 1)


@pytest.mark.parametrize(
    "lines",
    [
        "option httpchk; http-check send uri /a; http-check send uri /b",
        "option httpchk GET /up%[rand]\u00e9",
    ],
)
def test_a_check_that_cannot_be_made_becomes_a_connect_probe(lines: str) -> None:
    assert health(lines) == ({}, 1)


@pytest.mark.parametrize(
    ("lines", "server", "asked"),
    [
        ("option httpchk GET /up; http-check connect ssl", "verify none", {"scheme": "https"}),
        ("option httpchk GET /up", "check-ssl verify none", {"scheme": "https"}),
        ("option httpchk GET /up", "port 8008", {"port": 8008}),
        ("option httpchk OPTIONS /up", "port 8008", {"method": "OPTIONS", "port": 8008}),
        ("option httpchk GET /up; http-check connect port 8008", "", {"port": 8008}),
        ("option httpchk GET /up", "ssl verify none", {}),
        ("option httpchk GET /up", "ssl verify none port 81", {"port": 81, "scheme": "http"}),
    ],
)
def test_probes_go_where_the_checks_went(lines: str, server: str, asked: dict[str, Any]) -> None:
    found, notes = health(lines, server, "tcp")
    assert found == {"path": "/up", **asked}
    assert not notes


def test_probes_that_only_connect_do_so_as_the_checks_did() -> None:
    assert health("", "port 8008") == ({"port": 8008}, 0)
    assert health("option ssl-hello-chk", mode="tcp") == ({"scheme": "https"}, 0)
    assert health("option httpchk GET /up", "addr 10.0.0.9") == ({}, 1)
    assert health("option httpchk GET /up", "addr 10.0.0.1") == ({"path": "/up"}, 0)


def test_per_server_check_options_stay_per_backend() -> None:
    text = WITH_CHECKS % ("tcp", "server s2 10.0.0.2:80 check check-ssl port 81", "")
    found = imported(text)
    pool = tomllib.loads(found.text)["pool"]["app"]
    assert [each.get("health") for each in pool["backend"]] == [
        {"scheme": "https", "port": 81},
        None,
    ]
    assert pool["health"] == {"timeout": "2s"}
    assert len(found.notes) == 0


@pytest.mark.parametrize(
    ("own", "status"),
    [("", "204"), ("option httpchk GET /b", None), ("http-check expect status 401", "401")],
)
def test_the_rules_of_a_section_replace_those_of_its_defaults(own: str, status: str | None) -> None:
    found, _ = health(own, mode="http\n option httpchk GET /a\n http-check expect status 204")
    assert found.get("status") == status


@pytest.mark.parametrize(
    ("lines", "server", "timeout"),
    [
        ("", "", "2s"),
        ("default-server inter 5s", "", "5s"),
        ("server s0 10.0.0.2:80 check", "inter 500ms", "2s"),
        ("", "inter 5m", "1m"),
        ("timeout check 3s", "inter 9s", "3s"),
    ],
)
def test_a_probe_may_take_as_long_as_in_haproxy(lines: str, server: str, timeout: str) -> None:
    pool = tomllib.loads(imported(WITH_CHECKS % ("http", lines, server)).text)["pool"]["app"]
    assert pool["health"]["timeout"] == timeout


@pytest.mark.parametrize("pattern", ["^OK$", "(^OK$|^UP$)", r"^OK\Z", "^[O$]K$", r"^\$?OK$"])
def test_the_end_of_a_pattern_allows_one_line_feed(pattern: str) -> None:
    page = "option httpchk GET /; http-check expect"
    for text in (
        health(f"{page} rstring '{pattern}'")[0]["expect_regex"],
        health(f"{page} ! rstring '{pattern}'")[0]["reject_regex"],
        health(f"option tcp-check; tcp-check expect rstring '{pattern}'")[0]["step"][0][
            "expect_regex"
        ],
    ):
        found = map(expression_of(text).matches, (b"OK", b"OK\n", b"OK\n\n", b"OK\nno"))
        assert list(found) == [True, True, False, False]


def test_a_request_is_not_sent_to_the_port_of_a_second_connection() -> None:
    rules = "http-check connect port 81; http-check send uri /a; http-check connect port 82"
    assert health(f"option httpchk; {rules}") == ({"port": 82}, 1)
