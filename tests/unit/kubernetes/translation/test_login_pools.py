"""Which pool is asked if `auth-url` names a path of the same host."""

import pytest

from tests.unit.kubernetes.translation.cluster import answers, ingress, told, translated

SERVER = "server-snippet"
LOCATION = "configuration-snippet"


def translated_with(annotations: dict[str, str], url: str = "http://$host/auth"):
    """Translate a host whose `/` has `annotations`, and whose `/admin` has a login at `url`."""
    return translated(
        ingress("web", "/", annotations),
        ingress("sso", "/verify"),
        ingress("admin", "/admin", {"auth-url": url}),
        allows_snippets=True,
    )


@pytest.mark.parametrize(
    ("name", "snippet", "asks_pods"),
    [
        (SERVER, "location /auth { proxy_pass http://192.0.2.7; }", False),
        (SERVER, "location = /auth { if ($http_x_key != k) { return 403; } return 204; }", False),
        (SERVER, "location /auth { proxy_pass http://192.0.2.7/v1$request_uri; }", False),
        (SERVER, "location ~ ^/au { proxy_pass http://192.0.2.7/v1$request_uri; }", False),
        (SERVER, "location /auth { rewrite ^(.*) /a$1 break; proxy_pass http://a.b; }", False),
        (SERVER, "location /a { location ~ th$ { proxy_pass http://192.0.2.7; } }", False),
        (SERVER, "location /auth { if ($http_x) { proxy_pass http://a.b; } return 401; }", False),
        (SERVER, "location /other { proxy_pass http://192.0.2.7/v1$request_uri; }", True),
        (LOCATION, "location /other { proxy_pass http://192.0.2.7/v1$request_uri; }", True),
        (SERVER, "rewrite ^/auth$ /verify last;", False),
        (LOCATION, "location /auth { proxy_pass http://192.0.2.7; }", False),
        (LOCATION, "rewrite ^/auth(.*) /check$1 break;", False),
        (LOCATION, "rewrite ^/auth$ /check last;", False),
        (SERVER, "location /metrics { deny all; }", True),
        (SERVER, "if ($http_user_agent ~ bot) { return 403; }", True),
        (SERVER, "rewrite ^/old/(.*) /new/$1 last;", True),
        (SERVER, "if ($uri ~ ^/old) { rewrite ^ /new last; }", True),
        (SERVER, "if ($uri !~ ^/(auth|api)) { rewrite ^ /index.html last; }", True),
        (LOCATION, "rewrite ^/old/(.*) /new/$1 break;", True),
        (LOCATION, "rewrite ^/(?!auth)(.*) /new/$1 break;", True),
        (LOCATION, "if ($host = www.a.test) { rewrite ^ https://a.test permanent; }", True),
        (LOCATION, "more_set_headers 'X-Frame-Options: DENY';", True),
    ],
)
def test_pods_are_asked_directly_only_if_no_snippet_diverts_the_path(
    name: str, snippet: str, *, asks_pods: bool
) -> None:
    made = translated_with({name: snippet})
    (pool,) = {route.auth.pool for route in made.plain if route.auth}
    assert (pool == "shop_web_80") == asks_pods


@pytest.mark.parametrize(
    ("name", "snippet"),
    [
        (SERVER, "rewrite ^/auth(.*) /verify$1 last;"),
        (SERVER, "if ($uri = /auth) { rewrite ^ /verify last; }"),
        (LOCATION, "rewrite ^/auth$ /verify last;"),
        (LOCATION, "rewrite ^/auth(.*) /verify$1;"),
        (LOCATION, "rewrite ^/auth /check/$http_x break;"),
        (LOCATION, "if ($request_uri ~* ^/Auth) { proxy_pass http://192.0.2.7; }"),
    ],
)
def test_a_login_behind_a_directive_that_routes_do_not_follow_closes_its_paths(
    name: str, snippet: str
) -> None:
    made = translated_with({name: snippet})
    assert "meshlb cannot follow" in told(made)["admin"]
    assert answers(made, "/admin", "/") == ["503", "web"]


def test_pods_are_asked_with_their_upstream_vhost() -> None:
    made = translated_with({"upstream-vhost": "sso.test"})
    logins = {(route.auth.pool, route.auth.host) for route in made.plain if route.auth}
    assert logins == {("shop_web_80", "sso.test")}


@pytest.mark.parametrize("path", ["//verify", "/%76erify", "/a/../verify"])
def test_another_spelling_of_the_path_leads_to_the_same_pods(path: str) -> None:
    made = translated_with({}, f"http://$host{path}")
    assert {route.auth.pool for route in made.plain if route.auth} == {"shop_sso_80"}


@pytest.mark.parametrize(
    ("snippet", "is_closed"),
    [
        ("location /auth { proxy_pass http://192.0.2.7; }", True),
        ("location ~* ^/Auth$ { proxy_pass http://192.0.2.7; }", True),
        ("rewrite ^/auth$ /verify last;", True),
        ("location = /a { proxy_pass http://192.0.2.7; }", False),
    ],
)
def test_pods_do_not_stand_in_for_the_snippet_of_a_rejected_object(
    snippet: str, *, is_closed: bool
) -> None:
    made = translated(
        ingress("web", "/"),
        ingress("other", "/other", {SERVER: snippet}),
        ingress("admin", "/admin", {"auth-url": "http://$host/auth"}),
        allows_snippets=False,
    )
    assert ("meshlb cannot follow" in told(made).get("admin", "")) == is_closed


@pytest.mark.parametrize("name", [SERVER, LOCATION])
@pytest.mark.parametrize(
    ("rewrite", "is_served"),
    [
        ("^/(en/)?(.*)$ /$2 last", True),
        ("^/(.*?)/?$ /${1} break", True),
        ("^ $request_uri", True),
        ("^/(.*)$ /$1$http_x break", False),
        ("^/(.*)$ /$1?group=$http_x break", False),
    ],
)
def test_a_rewrite_that_leaves_the_path_of_the_login_unchanged_closes_nothing(
    name: str, rewrite: str, *, is_served: bool
) -> None:
    made = translated_with({name: f"rewrite {rewrite};"})
    assert answers(made, "/admin") == ["admin" if is_served else "503"]


@pytest.mark.parametrize(
    ("pattern", "is_served"),
    [("/api", True), ("^~ /api/", True), ("/api/sso/", False), ("~ ^/api", False)],
)
def test_a_rejected_snippet_does_not_close_a_login_at_a_longer_path(
    pattern: str, *, is_served: bool
) -> None:
    made = translated(
        ingress("sso", "/api/sso"),
        ingress("other", "/other", {SERVER: f"location {pattern} {{ proxy_pass http://a.b; }}"}),
        ingress("admin", "/admin", {"auth-url": "http://$host/api/sso/check"}),
        allows_snippets=False,
    )
    assert answers(made, "/admin") == ["admin" if is_served else "503"]


def test_the_pods_of_a_pattern_that_does_not_match_the_login_path_are_not_asked() -> None:
    made = translated(
        ingress("admin", "/admin", {"auth-url": "http://$host/sso/verify"}),
        ingress("sso", "/sso"),
        ingress("pictures", "/*.png:ImplementationSpecific"),
    )
    assert {route.auth.pool for route in made.plain if route.auth} == {"shop_sso_80"}
