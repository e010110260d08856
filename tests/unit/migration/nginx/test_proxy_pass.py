"""The pools and paths at which requests arrive after an import of nginx."""

from pathlib import Path

import pytest

from tests.unit.migration.importing import ends, imported, listener_of
from tests.unit.transcript import rows

SITES = r"""
rewrite ^/a/b /new redirect; location ~ c$ { proxy_pass http://b; } location = /a/b { deny all; }
    /a/b: /new, /a/b/c: /new, /c: b-80
location /a { rewrite ^/old$ /new permanent; proxy_pass http://app/x; }
    /a/b: app-80:/x/b
location / { rewrite ^/old$ /new permanent; proxy_pass http://app/x; }
    /old: /new, /a: app-80:/xa
location /api { rewrite ^/api/(.*) /$1 break; proxy_pass http://app; }
    /api/users: app-80:/users, /api-docs: app-80
location /app { proxy_pass http://app/app/; } location / { proxy_pass http://b; }
    /app/a: app-80, /app-manager: app-80:/app/-manager, /a: b-80
location /b/ { location ~ \.c$ { return 403; } proxy_pass http://b; }
    /b/x.c: 403, /b/xc: b-80
location /a { proxy_pass http://app$uri$is_args$args; }
    /a/b: app-80
location /a { proxy_pass http://app$request_uri; }
    /a/b: app-80
location ~ ^/a/(.*)$ { proxy_pass http://app/$1?$args; }
    /a/b: app-80:/b
location ~ ^/a/(.*)$ { proxy_pass http://app/x/$1$is_args$args; }
    /a/b: app-80:/x/b
location /a/ { proxy_pass http://app/v1$request_uri; }
    /a/b?q: app-80:/v1/a/b?q
location /a/ { proxy_pass http://app/$request_uri; }
    /a/b: app-80
location / { proxy_pass http://app/site$uri$is_args$args; }
    /a/b: app-80:/site/a/b
location /a/ { rewrite ^/a/(.*) /$1 break; proxy_pass http://app$request_uri; }
    /a/b: app-80
location /a/ { proxy_pass http://app/x$is_args$args; }
    /a/b?q: app-80:/x?q
location /a/ { set $b app; proxy_pass http://$b/x/; }
    /a/b?q: app-80:/x/
location ~ ^/a(/.*)$ { proxy_pass http://app$1$is_args$args; }
    /a/b: app-80:/b
location /a/ { rewrite ^/a/old/(.*) /$1 break; proxy_pass http://app/$uri?$args; }
    /a/old/b: app-80:/b, /a/b: app-80
location / { rewrite /api/(.*) /$1 break; proxy_pass http://app; }
    /api/b: app-80:/b, /v1/api/b: app-80:/b, /b: app-80
location /a { rewrite ^/a(.*) /a/$1 break; proxy_pass http://app; }
    /ab: app-80:/a/b
location /é/ { proxy_pass http://app/x/; } location /ü/ { proxy_pass http://app/; }
    /%C3%A9/b: app-80:/x/b, /%C3%BC/b: app-80:/b
"""


@pytest.mark.parametrize(("server", "answers"), rows(SITES))
def test_requests_end_where_the_locations_of_nginx_lead_them(server: str, answers: str) -> None:
    expected = dict(each.split(": ") for each in answers.split(", "))
    assert ends(imported(f"server {{ proxy_redirect off; {server} }}"), *expected) == [
        *expected.values()
    ]


@pytest.mark.parametrize(
    ("lines", "is_noted"),
    [
        ("rewrite ^/a/(.*) /b/$1; rewrite ^/b/(.*) /c/$1 break; proxy_pass http://app;", True),
        ("rewrite ^/a/(.*) /b/$1 last; proxy_pass http://app/p/;", True),
        ("location ~ /(.*) { rewrite ^/a/(.*) /b/$1 break; proxy_pass http://app/c/$1; }", True),
        ("rewrite ^/a/(.*) /b?p=$1 break; proxy_pass http://app/c?$args;", True),
        ("rewrite ^/a/(.*) /b/$1; rewrite ^/d/(.*) /c/$1; proxy_pass http://app;", False),
    ],
)
def test_a_path_that_nginx_changed_twice_gets_a_note(lines: str, is_noted: bool) -> None:
    notes = imported(f"server {{ location / {{ {lines} }} }}").notes
    assert ("changed the path again" in "".join(notes.lines())) == is_noted


def test_files_are_not_looked_up_under_the_path_for_the_backend(tmp_path: Path) -> None:
    found = imported(
        f"server {{ root {tmp_path}; location / {{ try_files $uri @app; }}"
        " location @app { rewrite ^/a/(.*) /index.php?p=$1 break; proxy_pass http://app; } }"
    )
    routes = listener_of(found)["routes"]
    assert [("rewrite" in route, "files" in route) for route in routes] == [
        (True, False),
        (False, True),
    ]
    assert "ROUTE LOST" in "".join(found.notes.lines())


@pytest.mark.parametrize(
    ("lines", "is_noted"),
    [
        ("rewrite ^/old/(.*) /$1 last; proxy_pass http://app;", True),
        ("rewrite ^/old/(.*) /api/$1; proxy_pass http://app$request_uri;", True),
        ("rewrite ^/old/(.*) /new/$1 last; proxy_pass http://app;", False),
        ("rewrite ^/old/(.*) /$1 break; proxy_pass http://app;", False),
    ],
)
def test_a_rewrite_that_may_lead_to_another_location_is_noted(lines: str, is_noted: bool) -> None:
    server = f"location / {{ {lines} }} location /api/ {{ proxy_pass http://api; }}"
    notes = imported(f"server {{ {server} }}").notes
    assert ("to other locations" in "".join(notes.lines())) == is_noted


@pytest.mark.parametrize(
    ("path", "is_noted"),
    [("/$1", True), ("$uri", True), ("/b$uri", True), ("/$1?$args", False), ("", False)],
)
def test_a_query_that_nginx_dropped_gets_a_note(path: str, is_noted: bool) -> None:
    notes = imported(f"server {{ location ~ ^/a/(.*) {{ proxy_pass http://app{path}; }} }}").notes
    assert ("the client's query" in "".join(notes.lines())) == is_noted


@pytest.mark.parametrize(
    "text",
    [
        "%s server { location / { proxy_pass http://myapp; } }",
        "stream { %s server { listen 81; proxy_pass myapp; } }",
    ],
)
def test_the_name_of_an_upstream_may_have_other_capitals(text: str) -> None:
    assert "10.0.0.1:81" in imported(text % "upstream myApp { server 10.0.0.1:81; }").text


@pytest.mark.parametrize(
    ("lines", "advice"),
    [
        ("if ($uri ~ ^/static) { break; } rewrite ^ /index.php break;", "after a `break`"),
        ("break; rewrite ^/a/(.*) /$1 break;", "after a `break`"),
        ("rewrite ^/a/(.*) /api/$1 last; return 403;", "a later `return`"),
        ("rewrite ^/a/(.*) /b/$1 last; rewrite ^/a/ /z redirect;", "a later `return`"),
        ("rewrite ^/a/(.*) /b/$1; rewrite ^/a/ /z redirect;", "a later `return`"),
        ("rewrite ^/a/(.*) /b/$1 last; rewrite ^/old /z redirect;", ""),
        ("rewrite ^/a/(.*) /b/$1 break; return 403;", ""),
        ("rewrite ^/a/(.*) /b/$1; return 403;", ""),
        ("rewrite ^/a/(.*) /b/$1; break;", ""),
        ("if ($uri ~ ^/static) { break; } rewrite ^/a /z redirect;", ""),
    ],
)
def test_a_rewrite_is_noted_if_routes_apply_it_to_other_requests(lines: str, advice: str) -> None:
    location = f"location / {{ {lines} proxy_pass http://app; }}"
    found = imported(f"server {{ {location} location /api/ {{ proxy_pass http://api; }} }}")
    notes = "".join(found.notes.lines())
    assert advice in notes if advice else not notes
