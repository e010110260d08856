"""Limits of requests and bodies in files of other proxies, as routes have them."""

import tomllib
from typing import Any

import pytest

from meshlb.migration.convert import Conversion
from meshlb.migration.routing.limits import parse_size
from tests.unit.migration.importing import HAPROXY, imported, listener_of, whole_listener
from tests.unit.transcript import rows

NGINX = """
limit_req_zone $binary_remote_addr zone=one:10m rate=10r/s;
limit_req_zone $http_x_api_key zone=keys:10m rate=30r/m;
limit_req_zone $server_name zone=all:10m rate=9r/s;
server { %s location / { proxy_pass http://app; %s } }
"""
BY_KEY = {"requests": 30, "per": "1m", "by": "header", "name": "X-Api-Key"}
INGRESS = """
kind: Ingress
metadata: {name: app, annotations: {%s}}
spec:
  rules:
  - http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
"""


def route_in(converted: Conversion) -> dict[str, Any]:
    listener = listener_of(converted)
    (route,) = listener.get("routes", [{}])
    return {key: route[key] for key in ("limit", "max_body") if key in route}


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    [("10m", 10 << 20), ("1G", 1 << 30), ("8k", 8 << 10), ("512", 512), ("0", 0), ("x", 0)],
)
def test_sizes_are_those_of_nginx(text: str, size_bytes: int) -> None:
    assert parse_size(text) == size_bytes


@pytest.mark.parametrize(
    ("server", "location", "limits"),
    [
        ("limit_req zone=one;", "", {"limit": {"requests": 10, "burst": 1}}),
        (
            "limit_req zone=one;",
            "limit_req zone=one burst=20 nodelay;",
            {"limit": {"requests": 10, "burst": 21}},
        ),
        ("", "limit_req zone=keys burst=5;", {"limit": BY_KEY | {"burst": 6}}),
        ("client_max_body_size 8m;", "", {"max_body": "8MiB"}),
        ("client_max_body_size 8m;", "client_max_body_size 0;", {"max_body": "1024GiB"}),
    ],
)
def test_a_location_of_nginx_keeps_its_limits(
    server: str, location: str, limits: dict[str, Any]
) -> None:
    converted = imported(NGINX % (server, location))
    assert not converted.notes
    assert route_in(converted) == {"max_body": "1MiB", **limits}


def test_a_limit_that_several_routes_have_is_named() -> None:
    text = NGINX % ("limit_req zone=one;", "")
    assert not imported(text).notes
    more = "location /a/ { proxy_pass http://app; } location / {"
    (note,) = imported(text.replace("location / {", more)).notes.lines()
    assert "2 routes have this limit, and each counts its own requests" in note


def test_two_nginx_limits_become_the_slower_rate_with_the_smaller_burst() -> None:
    converted = imported(
        "limit_req_zone $remote_addr zone=slow:1m rate=60r/m;"
        + NGINX % ("", "limit_req zone=one burst=20; limit_req zone=slow burst=50;")
    )
    (note,) = converted.notes.lines()
    assert "OPEN NOW" not in note
    assert route_in(converted)["limit"] == {"requests": 60, "per": "1m", "burst": 21}


@pytest.mark.parametrize(
    "orders", ["limit_req zone=all;", "limit_req zone=one; limit_req zone=keys;"]
)
def test_a_limit_that_a_route_cannot_have_is_noted(orders: str) -> None:
    (note,) = imported(NGINX % ("", orders)).notes.lines()
    assert "a route can have only one `limit`" in note


@pytest.mark.parametrize(
    ("rules", "limit"),
    [
        (
            "stick-table type ip size 1m expire 30s store http_req_rate(10s)\n"
            "http-request track-sc0 src\n"
            "http-request deny deny_status 429 if { sc_http_req_rate(0) gt 100 }",
            {"requests": 100, "per": "10s"},
        ),
        (
            "stick-table type string size 1m expire 30s store gpc0,http_req_rate(1s)\n"
            "http-request track-sc1 req.hdr(X-Api-Key)\n"
            "acl abuse sc1_http_req_rate ge 5\nhttp-request deny if abuse",
            {"requests": 4, "by": "header", "name": "X-Api-Key"},
        ),
    ],
)
def test_a_frontend_of_haproxy_keeps_its_limit(rules: str, limit: dict[str, Any]) -> None:
    converted = imported(HAPROXY % rules)
    assert not converted.notes, list(converted.notes.lines())
    assert route_in(converted) == {"limit": limit}


@pytest.mark.parametrize("mode", ["tcp", "http"])
@pytest.mark.parametrize("rate", ["src_conn_rate gt 20", "sc0_conn_rate ge 21"])
def test_a_frontend_of_haproxy_keeps_its_limit_of_connections(mode: str, rate: str) -> None:
    rules = (
        f"mode {mode}\nstick-table type ip size 1m expire 30s store conn_rate(3s)\n"
        f"tcp-request connection track-sc0 src\ntcp-request connection reject if {{ {rate} }}"
    )
    listener = whole_listener(imported((HAPROXY % rules).replace("mode http", f"mode {mode}")))
    assert listener["limit"] == {"connections": 20, "per": "3s"}


TABLES = """
backend slow
    stick-table type ip size 1m expire 1m store http_req_rate(1m)
backend keys
    stick-table type string len 64 size 1m expire 1m store http_req_rate(1m)
"""
COUNTED = (
    "stick-table type ip size 1m expire 30s store http_req_rate(10s)\n"
    "http-request track-sc0 src\nhttp-request track-sc1 src table slow\n"
    "http-request track-sc2 hdr(X-Api-Key) table keys\n"
)
FAST = {"requests": 100, "per": "10s"}


LIMITED = """
http-request deny if { sc_http_req_rate(0) gt 100 } { src 10.0.0.0/8 }
    from = ["10.0.0.0/8"]
acl fast sc0_http_req_rate gt 100; http-request deny if METH_POST fast
    method = ["POST"]
http-request deny if { path_beg /a/ } { src_http_req_rate gt 100 }
    path = "/a/*"
"""


@pytest.mark.parametrize(("rules", "route"), rows(LIMITED))
def test_a_limit_applies_only_to_requests_that_match_its_rule(rules: str, route: str) -> None:
    converted = imported(HAPROXY % (COUNTED + rules.replace("; ", "\n")) + TABLES)
    assert all("track-sc" in line for line in converted.notes.lines())
    listener = listener_of(converted)
    limited = [each for each in listener["routes"] if "limit" in each]
    assert limited == [tomllib.loads(route) | {"pool": "app", "limit": FAST}]


TWO_LIMITS = """
deny if { sc0_http_req_rate gt 100 } or { sc1_http_req_rate gt 300 }
    requests = 300, per = "1m", burst = 100: this one has the lower rate of the two
deny if { sc1_http_req_rate gt 300 }; deny if { sc_http_req_rate(0) gt 60 }
    requests = 300, per = "1m", burst = 60: this one has the lower rate of the two
deny if { sc0_http_req_rate gt 100 }; deny if { sc1_http_req_rate gt 60 }
    requests = 60, per = "1m"
deny if { sc0_http_req_rate gt 100 }; deny if { sc2_http_req_rate gt 60 }
    requests = 100, per = "10s": a route can have only one `limit`: by
"""


@pytest.mark.parametrize(("rules", "becomes"), rows(TWO_LIMITS))
def test_two_limits_on_a_route_are_merged_into_one(rules: str, becomes: str) -> None:
    lines = "".join(f"http-request {rule}\n" for rule in rules.split("; "))
    converted = imported(HAPROXY % (COUNTED + lines) + TABLES)
    limit, _, note = becomes.partition(": ")
    assert route_in(converted) == tomllib.loads(f"limit = {{ {limit} }}")
    told = [line for line in converted.notes.lines() if "track-sc" not in line]
    assert [note in line for line in told] == [True] * bool(note)
    assert not list(converted.notes.warnings())


@pytest.mark.parametrize(
    "rule",
    [
        "http-request deny if { sc0_http_req_rate gt 100 } { sc1_http_req_rate gt 300 }",
        "http-request deny if { sc0_http_err_rate gt 100 }",
    ],
)
def test_a_limit_that_no_route_can_have_gets_a_note_and_closes_nothing(rule: str) -> None:
    converted = imported(HAPROXY % (COUNTED + rule) + TABLES)
    assert any(rule in note for note in converted.notes.lines())
    assert "refuse" not in converted.text


@pytest.mark.parametrize(
    ("annotations", "limits"),
    [
        ("limit-rps: '5'", {"limit": {"requests": 5, "burst": 26, "group": "default_app"}}),
        (
            "limit-rpm: '60', nginx.ingress.kubernetes.io/limit-burst-multiplier: '2'",
            {"limit": {"requests": 60, "per": "1m", "burst": 121, "group": "default_app"}},
        ),
        ("proxy-body-size: 50m", {"max_body": "50MiB"}),
        ("proxy-body-size: '0'", {}),
    ],
)
def test_an_ingress_keeps_its_limits(annotations: str, limits: dict[str, Any]) -> None:
    converted = imported(INGRESS % f"nginx.ingress.kubernetes.io/{annotations}")
    assert not converted.notes
    assert route_in(converted) == limits
