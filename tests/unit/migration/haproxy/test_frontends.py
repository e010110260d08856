"""What counts for a whole listener of HAProxy."""

import tomllib
from typing import Any

import pytest

from meshlb.config.values.kinds import show_duration
from meshlb.migration.convert import Conversion
from meshlb.migration.draft import IDLE_S_MAX
from tests.unit.migration.importing import imported, listener_of

HAPROXY = """
global
    tune.bufsize 51200
frontend www
    mode %s
    bind :80
    %s
    default_backend app
backend app
    stick-table type ip size 1k expire 9s store conn_rate(10s)
    server s1 10.0.0.1:80
"""


def read(mode: str, *rules: str) -> tuple[Conversion, dict[str, Any]]:
    text = HAPROXY % (mode, "\n    ".join(rules))
    found = imported(text)
    only = listener_of(found)
    return found, only


def test_the_size_of_a_head_is_carried_over() -> None:
    assert read("http")[1]["max_head"] == "50KiB"


@pytest.mark.parametrize(
    ("rules", "options"),
    [
        (["reject if { src 10.0.0.1 }"], {"not_from": ["10.0.0.1"]}),
        (["reject if !{ src 10.0.0.0/8 }"], {"from": ["10.0.0.0/8"]}),
        (
            ["reject if !{ src 10.0.0.0/8 } !{ src ::1 }", "reject if { src 10.0.0.1 }"],
            {"from": ["10.0.0.0/8", "::1"], "not_from": ["10.0.0.1"]},
        ),
        (["accept if { src 10.0.0.0/8 }", "reject"], {"from": ["10.0.0.0/8"]}),
    ],
)
def test_tcp_reject_rules_become_address_lists_of_the_listener(
    rules: list[str], options: dict[str, Any]
) -> None:
    found, listener = read("tcp", *(f"tcp-request connection {rule}" for rule in rules))
    assert not found.notes
    assert {key: listener[key] for key in ("from", "not_from") if key in listener} == options


def test_a_limit_of_connections_is_for_all_paths_or_named() -> None:
    track = "tcp-request connection track-sc0 src table app"
    test = "http-request deny if { sc0_conn_rate(app) gt 9 }"
    found, listener = read("http", track, test)
    assert not found.notes
    assert listener["limit"] == {"connections": 9, "per": "10s"}
    found, listener = read("http", track, f"{test} {{ path_beg /x }}")
    assert any("only one limit of connections" in note for note in found.notes.lines())
    assert "limit" not in listener


def test_rules_for_requests_do_nothing_where_bytes_are_passed_on() -> None:
    rules = ["redirect scheme https if !{ ssl_fc }", "use_backend app if { hdr(host) a.example }"]
    found, listener = read("tcp", *rules, "http-request deny")
    assert listener["pool"] == "app"
    assert not found.notes


def test_a_huge_keep_alive_timeout_does_not_keep_idle_clients_for_days() -> None:
    assert read("http", "timeout http-keep-alive 1d")[1]["timeouts"]["idle"] == show_duration(
        IDLE_S_MAX
    )


def test_a_sticky_key_is_traced_also_through_a_frontend_that_computes_the_backend() -> None:
    found = imported(
        "defaults\n mode http\n"
        "frontend a\n bind :80\n http-request set-var(txn.k) req.cook(ONE)\n default_backend app\n"
        "frontend b\n bind :81\n http-request set-var(txn.k) req.cook(TWO)\n"
        " use_backend %[req.hdr(host)]\n"
        "backend app\n balance hash var(txn.k)\n server s1 10.0.0.1:80\n"
    )
    rules = tomllib.loads(found.text)["pool"]["app"]["sticky"]
    assert [rule["name"] for rule in rules] == ["ONE", "TWO"]


@pytest.mark.parametrize(
    ("computed_name", "cookies"),
    [
        ("static_%[req.hdr(host)]", ["ONE"]),
        ("%[req.hdr(host)]_static", ["ONE"]),
        ("%[req.hdr(host)]_%[path]", ["ONE"]),
        ("a%[req.hdr(host)]p", ["ONE", "TWO"]),
        ("%[req.hdr(host),regsub([0-9],x)]p", ["ONE", "TWO"]),
        ("a%HM", ["ONE", "TWO"]),
    ],
)
def test_a_sticky_key_is_traced_only_through_computed_names_that_fit_the_backend(
    computed_name: str, cookies: list[str]
) -> None:
    found = imported(
        "defaults\n mode http\n"
        "frontend a\n bind :80\n http-request set-var(txn.k) req.cook(ONE)\n default_backend app\n"
        "frontend b\n bind :81\n http-request set-var(txn.k) req.cook(TWO)\n"
        f" use_backend {computed_name}\n"
        "backend app\n balance hash var(txn.k)\n server s1 10.0.0.1:80\n"
    )
    rules = tomllib.loads(found.text)["pool"]["app"]["sticky"]
    assert [rule["name"] for rule in rules] == cookies


@pytest.mark.parametrize(
    ("line", "is_not_sticky"),
    [("cookie S insert", True), ("balance hdr(X-User)", True), ("balance source", False)],
)
def test_an_http_backend_behind_a_tcp_frontend_gets_a_note(line: str, is_not_sticky: bool) -> None:
    text = "frontend f\n bind :80\n default_backend a\n"
    text += f"backend a\n mode http\n {line}\n server s 10.0.0.1:80 cookie s\n"
    (note,) = (note for note in imported(text).notes.lines() if "`mode http`" in note)
    assert ("NOT STICKY" in note) == is_not_sticky
