"""What a server of nginx does to requests that its locations hand on to each other."""

import pytest

from meshlb.foreign_config.nginx.routes import HANDED_ON_MAX
from tests.unit.migration.importing import ends, http_answer, imported, served
from tests.unit.transcript import rows


@pytest.mark.parametrize("more", [0, 1])
def test_locations_hand_a_request_on_as_often_as_with_nginx(more: int) -> None:
    count = HANDED_ON_MAX - 1 + more
    text = "location / { try_files $uri @0; }"
    text += "".join(
        f"location @{number} {{ try_files $uri @{number + 1}; }}" for number in range(count - 1)
    )
    text += f"location @{count - 1} {{ proxy_pass http://last; }}"
    text += "location /other { proxy_pass http://other; }"
    found = imported(f"server {{ {text} }}")
    assert ('pool = "last-80"' in found.text) == (not more)


@pytest.mark.parametrize(
    ("place", "is_known"),
    [
        ("location ~ ^/a/(?=[a-z]) { %s proxy_pass http://a; }", False),
        ("location /a { %s fastcgi_pass 10.0.0.1:9000; }", True),
        ("location /a { %s proxy_pass http://$arg_a; }", True),
        ("location /a { %s try_files $uri =404; }", True),
    ],
)
@pytest.mark.parametrize(
    ("server", "location", "is_door"),
    [
        ("", "auth_request /login;", True),
        ("", "auth_basic staff;", True),
        ("", "allow 10.0.0.0/8; deny all;", True),
        ("auth_request /login;", "auth_request off;", False),
        ("", "", False),
    ],
)
def test_an_untranslatable_restricted_location_is_refused_or_closed(
    place: str, is_known: bool, server: str, location: str, is_door: bool
) -> None:
    text = f"{server} {place % location}"
    text += "location / { proxy_pass http://b; } location = /login { proxy_pass http://login; }"
    found = imported(f"server {{ {text} }}")
    assert bool(list(found.notes.warnings())) == (is_door and not is_known)
    is_closed = http_answer(served(found), "x", "/a/b") in ("403", "404")
    assert is_closed == (is_known or is_door)


def test_a_condition_on_the_host_is_for_those_of_its_server_alone() -> None:
    text = """
    server { server_name a.example b.example; location / { proxy_pass http://app; }
        if ($host = b.example) { return 410; } if ($host = c.example) { return 403; } }
    server { server_name c.example; location / { proxy_pass http://app; } }
    """
    listener = served(imported(text))
    hosts = ("a.example", "b.example", "c.example")
    assert [http_answer(listener, host, "/") for host in hosts] == ["app-80", "410", "app-80"]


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
location ~ ^/a(/.*)$ { proxy_pass http://app$1; }
    /a/b: app-80:/b
"""


@pytest.mark.parametrize(("server", "answers"), rows(SITES))
def test_requests_end_where_the_locations_of_nginx_lead_them(server: str, answers: str) -> None:
    expected = dict(each.split(": ") for each in answers.split(", "))
    assert ends(imported(f"server {{ proxy_redirect off; {server} }}"), *expected) == [
        *expected.values()
    ]


def test_locations_that_share_a_pool_get_the_longest_connect_timeout() -> None:
    locations = "".join(
        f"location /{n}/ {{ proxy_connect_timeout {n}; proxy_pass http://10.0.0.1; }}"
        for n in (1, 9, 2)
    )
    assert 'connect_timeout = "9s"' in imported(f"server {{ listen 80; {locations} }}").text
