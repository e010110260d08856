"""A word that the import of nginx does not understand gets a note, or closes its place."""

import pytest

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
