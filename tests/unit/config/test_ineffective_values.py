"""A value that cannot work gets a warning, and the one that was meant gets none."""

from pathlib import Path

import pytest

from meshlb.config import advice, parse

CORS = "cors = { origins = ['https://a.test'], credentials = true, %s }"
AUTH = "auth = { pool = 'app', path = '/v', %s }"


def places(listener: str, pool: str = "") -> list[str]:
    text = f"""
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
{listener}
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
{pool}
"""
    return [line.partition(": ")[0] for line in advice.warnings(parse(text, directory=Path()))]


@pytest.mark.parametrize(
    ("place", "options", "wrong", "right"),
    [
        ("rewrite", "path = '/a/*', rewrite = '/b/%s'", "$1", "{1}/$metadata"),
        ("rewrite", "path = '/a/*', rewrite = '/b/%s'", r"\1", "{1}"),
        ("redirect", "path = '/a/*', redirect = '/b/%s'", "${1}", "{1}"),
        ("redirect", "redirect = '/b%s'", "$request_uri", "{query}"),
        ("answer.text", "answer.text = '%s'", "{client}", "$1"),
        ("headers.set_request.A", "headers.set_request.A = '%s'", "$remote_addr", "{client}"),
        ("headers.add_response.A", "headers.add_response.A = '%s'", "%[src]", "100%"),
        ("headers.set_request.A", "headers.set_request.A = '%s'", "{1}", "$2y$10$a"),
        ("headers.remove_request[0]", "headers.remove_request = ['%s']", "X-*", "X-A"),
        ("host", "host = '%s'", "_", "_a"),
        ("host_regex", "host_regex = '%s'", "^a:80$", "^(?:1|a)$"),
        ("path", "path = '%s'", "/a//b", "/a/b"),
        ("path", "path = '%s'", "/a/(.*)", "/a/.*"),
        ("unless[0].path", "unless = [{ path = '%s' }]", "/a/:id", "/a:b"),
        ("exact", "exact = true, path = '%s'", "/a/*", "/a"),
        ("path_regex", "path_regex = '%s'", "^api/", "^/api/"),
        ("path_regex", "path_regex = '%s'", r"/a\?b=", "/a?b"),
        ("path_regex", "path_regex = '%s'", "/a%20b", "/a%2Fb"),
        ("path_regex", "path_regex = '%s'", "~ ^/a", "~$"),
        ("header.A", "header.A = '%s'", ".*bot.*", "*bot*"),
        ("header.A", "header.A = '%s'", "Bearer ", "Bearer *"),
        ('cookie."a*"', "cookie.'%s' = '*'", "a*", "a"),
        ("query.a", "query.a = '%s'", "b%20c", "b c"),
        ("trace", "trace = %s", "true", "false"),
        ("scheme", "scheme = '%s'", "https", "http"),
        ("from", "from = ['10.0.0.0/8'], not_from = ['10.0.0.0/%s']", "8", "9"),
        ("limit.by", "limit = { requests = 1, by = '%s' }", "session", "client"),
        ("auth.path", "auth = { pool = 'app', path = '/v?u=%s' }", "{uri}", "{url}"),
        ("auth.fields[0]", AUTH % "fields = ['%s']", "Remote-*", "Remote-User"),
        ("auth.sign_in", "path = '/a', " + AUTH % "sign_in = '%s'", "/a/in", "/ain"),
        ("cors.credentials", "cors = { origins = ['*'], credentials = %s }", "true", "false"),
        ("cors.origins", "cors = { origins = ['null'], credentials = %s }", "true", "false"),
        ("cors.origins[0]", "cors.origins = ['%s://a.test']", "wss", "capacitor"),
        ("cors.expose", CORS % "expose = ['%s']", "*", "ETag"),
        ("cors.expose", CORS % "expose = ['%s']", "Set-Cookie", "ETag"),
        ("cors.headers[0]", CORS % "headers = ['%s']", "X-*", "*"),
        ("cors", "header.%s = '*', " + CORS % "methods = ['PUT']", "Authorization", "Origin"),
    ],
)
def test_a_value_of_a_route_that_cannot_work_is_named(place, options, wrong, right):
    pool = "" if place in ("redirect", "answer.text") else ", pool = 'app'"
    routes = f"routes = [{{ {options}{pool} }}]"
    assert places(routes % wrong) == [f"listener[0].routes[0].{place}"]
    assert places(routes % right) == []


@pytest.mark.parametrize(
    ("place", "options", "wrong", "right"),
    [
        ("access_log_only", "access_log_only = {}\n%s", "", "access_log = 'stdout'"),
        ("tracing.endpoint", "tracing.endpoint = 'http://a:%s'", "4317", "4318"),
        ("headers.set_request.A", "headers.set_request.A = '%s'", "{user}", "{host}"),
    ],
)
def test_a_value_of_a_listener_that_cannot_work_is_named(place, options, wrong, right):
    assert (places(options % wrong), places(options % right)) == ([f"listener[0].{place}"], [])


@pytest.mark.parametrize(("by", "name"), [("path", ";jsessionid="), ("app-cookie", "ASPSESSION*")])
def test_a_sticky_name_that_is_never_found_is_named(by, name):
    assert places("", f"sticky = [{{ by = '{by}', name = '{name}' }}]") == [
        "pool.app.sticky[0].name"
    ]
