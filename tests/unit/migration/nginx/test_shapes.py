"""A word that the import of nginx does not understand gets a note, or closes its place."""

from pathlib import Path

import pytest

from meshlb.config import parse
from tests.unit.migration.importing import http_answer, imported, listener_of, served

FILE = """
upstream app { %(upstream)s server 10.0.0.1; }
server {
    %(server)s
    location /a { %(location)s proxy_pass http://app; }
    location /b { proxy_pass http://app; }
}
"""


def file_with(block: str, line: str) -> str:
    return FILE % {"upstream": "", "server": "", "location": "", block: line}


@pytest.mark.parametrize(
    ("block", "line", "answers"),
    [
        ("upstream", "least_conn word;", ["app", "app"]),
        ("upstream", "sticky cookie id word;", ["app", "app"]),
        ("server", "listen 80 word;", ["403", "403"]),
        ("server", "client_max_body_size word;", ["app", "app"]),
        ("location", "add_header X-A b word;", ["app", "app"]),
        ("location", "proxy_set_header X-A b word;", ["403", "app"]),
        ("location", "satisfy word;", ["403", "app"]),
        ("location", "rewrite ^/a/x /a/y word;", ["403", "app"]),
        ("location", "if ($request_method = PUT) { return 403 no word; }", ["403", "app"]),
        ("location", "limit_except GET { auth_basic off word; }", ["403", "app"]),
    ],
)
def test_a_word_that_is_left_over_is_named(block: str, line: str, answers: list[str]) -> None:
    found = imported(file_with(block, line))
    assert found.notes.has_losses
    assert "`word` is not converted" in "".join(found.notes.lines())
    assert [
        http_answer(served(found), "x", path, method="POST") for path in ("/a", "/b")
    ] == answers


@pytest.mark.parametrize(
    "line", ["more_clear_input_headers X-Auth-*;", "proxy_pass_request_headers off;"]
)
def test_a_location_is_closed_if_backends_would_get_headers_that_nginx_removed(line: str) -> None:
    listener = served(imported(file_with("location", line)))
    assert [http_answer(listener, "x", path) for path in ("/a", "/b")] == ["403", "app"]


@pytest.mark.parametrize(
    ("line", "drops"),
    [("", True), ("underscores_in_headers on;", False), ("ignore_invalid_headers off;", False)],
)
def test_headers_with_underscores_are_dropped_where_nginx_dropped_them(line, drops) -> None:
    found = imported(file_with("server", line))
    assert (served(found).drop_underscore_headers, len(found.notes)) == (drops, 0)
    shared = imported(file_with("server", line) + "server { server_name b.test; return 200; }")
    assert (served(shared).drop_underscore_headers, len(shared.notes)) == (True, not drops)


def test_bodies_keep_the_default_limit_of_nginx() -> None:
    routes = listener_of(imported(file_with("location", "client_max_body_size 2m;")))["routes"]
    assert [route["max_body"] for route in routes] == ["2MiB", "1MiB"]


@pytest.mark.parametrize(("flag", "action"), [("", "add_on_status"), ("always", "add_response")])
def test_only_a_header_with_always_is_added_to_errors(flag: str, action: str) -> None:
    route, _ = listener_of(imported(file_with("location", f"add_header X-A b {flag};")))["routes"]
    assert [*route["headers"]] == [action]


def test_a_connect_timeout_that_is_cut_to_a_minute_gets_a_harmless_note() -> None:
    notes = imported(file_with("location", "proxy_connect_timeout 2m;")).notes
    assert (len(notes), notes.has_losses) == (1, False)


WEBSOCKETS = "proxy_set_header Upgrade $http_upgrade;"


@pytest.mark.parametrize(
    ("line", "notes", "has_losses"),
    [
        ("gzip on; gzip_types text/css;", 1, False),
        ("gzip off; gzip_types text/css;", 0, False),
        ("keepalive_timeout 65;", 0, False),
        ("keepalive_timeout 5;", 1, False),
        ("keepalive_timeout 65; send_timeout 70;", 1, False),
        (f"{WEBSOCKETS} proxy_set_header Connection Upgrade;", 0, False),
        (f"{WEBSOCKETS} proxy_set_header Connection close;", 1, False),
        (f"{WEBSOCKETS} proxy_set_header Connection word;", 1, True),
        ("proxy_set_header Connection '';", 0, False),
        ("proxy_set_header Upgrade word;", 1, True),
        ("proxy_set_header Host $host:$proxy_port;", 1, True),
        ("proxy_set_header api_key $http_api_key;", 1, True),
    ],
)
def test_a_value_that_nginx_heeds_is_converted_or_noted(line, notes, has_losses) -> None:
    found = imported(file_with("server", line)).notes
    assert (len(found), found.has_losses) == (notes, has_losses)


def test_passive_checks_get_a_harmless_note() -> None:
    notes = imported(file_with("upstream", "server 10.0.0.2 max_fails=3;")).notes
    assert (len(notes), notes.has_losses) == (1, False)


def test_websockets_that_nginx_stopped_are_refused() -> None:
    found = imported(file_with("location", "proxy_set_header Upgrade '';"))
    refusal, route, _ = listener_of(found)["routes"]
    assert ([*refusal["header_regex"]], refusal["refuse"]) == (["Upgrade"], 403)
    assert route["pool"] == "app"


def test_an_access_rule_is_not_bypassed_by_a_header_with_underscores() -> None:
    line = "underscores_in_headers on; if ($http_x_role = admin) { return 403; }"
    found = imported(file_with("server", line))
    assert found.notes.has_losses
    assert any("x_role" in each.get("header_regex", ()) for each in listener_of(found)["routes"])


@pytest.mark.parametrize(("switch", "names"), [("off", ["s-id"]), ("on", ["s-id", "s_id"])])
def test_a_session_sticks_by_each_spelling_that_nginx_read(switch: str, names: list[str]) -> None:
    text = f"underscores_in_headers {switch};" + file_with("upstream", "hash $http_s_id;")
    settings = parse(imported(text).text, directory=Path())
    assert [rule.name for rule in settings.pools["app"].sticky] == names


@pytest.mark.parametrize("block", ["%s", "if ($request_method = GET) { %s }"])
def test_a_fixed_text_has_the_type_that_a_header_adds(block: str) -> None:
    line = block % "add_header Content-Type application/json; return 200 '1';"
    route = listener_of(imported(file_with("location", line)))["routes"][0]
    assert route["answer"]["type"] == "application/json"


@pytest.mark.parametrize("status", [403, 404])
def test_a_refusal_keeps_the_headers_next_to_it(status: int) -> None:
    line = f"add_header X-A b always; return {status};"
    route = listener_of(imported(file_with("location", line)))["routes"][0]
    assert (route["refuse"], route["headers"]) == (status, {"add_response": {"X-A": "b"}})


def test_a_pattern_without_an_anchor_also_matches_later_in_the_path() -> None:
    routes = listener_of(imported(file_with("location", "rewrite /a/v1/(.*) /$1 break;")))["routes"]
    assert any("path_regex" in route for route in routes)


def test_a_server_that_loses_an_older_tls_version_is_named() -> None:
    text = file_with("server", "listen 80; listen 443 ssl;")
    text += "server { listen 443 ssl; server_name b.test; ssl_protocols TLSv1.3; return 200; }"
    assert "needs TLS 1.3" in "".join(imported(text).notes.lines())


@pytest.mark.parametrize(
    ("first", "named", "limit"),
    [("50m", "1m", "50MiB"), ("2m", "0", "2MiB"), ("0", "1m", "1024GiB")],
)
def test_a_named_location_does_not_change_the_limit_on_bodies(first, named, limit) -> None:
    text = f"""server {{
        location / {{ client_max_body_size {first}; try_files $uri @app; }}
        location @app {{ client_max_body_size {named}; proxy_pass http://10.0.0.1; }}
    }}"""
    assert listener_of(imported(text))["routes"][0]["max_body"] == limit
