"""Which pool is asked if `auth-url` names a path of the same host."""

import pytest

from tests.unit.kubernetes.translation.cluster import ingress, told, translated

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
        (SERVER, "location = /auth { if ($http_x_key != k) { return 403; } return 204; }", False),
        (SERVER, "location ~ ^/au { return 302 /; }", False),
        (SERVER, "rewrite ^/auth$ /verify last;", False),
        (LOCATION, "location /auth { return 204; }", False),
        (LOCATION, "rewrite ^/auth(.*) /check$1 break;", False),
        (LOCATION, "rewrite ^/auth$ /check last;", False),
        (LOCATION, "return 302 https://b.test;", False),
        (SERVER, "allow 10.0.0.0/8; deny all;", True),
        (SERVER, "location /metrics { deny all; }", True),
        (SERVER, "if ($http_user_agent ~ bot) { return 403; }", True),
        (SERVER, "rewrite ^/old/(.*) /new/$1 last;", True),
        (SERVER, "if ($uri ~ ^/old) { rewrite ^ /new last; }", True),
        (SERVER, "if ($uri !~ ^/(auth|api)) { rewrite ^ /index.html last; }", True),
        (LOCATION, "rewrite ^/old/(.*) /new/$1 break;", True),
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
    assert ("may cover /auth" in told(made).get("admin", "")) == is_closed


def test_the_pods_of_a_pattern_that_does_not_match_the_login_path_are_not_asked() -> None:
    made = translated(
        ingress("admin", "/admin", {"auth-url": "http://$host/sso/verify"}),
        ingress("sso", "/sso"),
        ingress("pictures", "/*.png:ImplementationSpecific"),
    )
    assert {route.auth.pool for route in made.plain if route.auth} == {"shop_sso_80"}
