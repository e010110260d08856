"""What the controller's ConfigMap does to all objects."""

from dataclasses import replace
from typing import Any

import pytest

from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.translation.cluster import LOGIN, PATTERN, answers, ingress, translated

REFUSAL = {"auth": None, "pool": None, "rewrite": None, "refuse": 403}
BELOW_API = "/api/ /api/a /api/a%2Fb"
SNIPPET = {"configuration-snippet": "if ($uri ~ ^/api/b) { return 403; }"}


@pytest.mark.parametrize(
    ("keys", "says", "answer"),
    [
        ({"whitelist-source-range": "10.0.0.0/8"}, {}, "403"),
        ({"whitelist-source-range": "10.0.0.0/8"}, {"allowlist-source-range": "192.0.2.1"}, "app"),
        ({"whitelist-source-range": "the office"}, {}, "503"),
        ({"block-cidrs": "192.0.2.0/24"}, {"allowlist-source-range": "192.0.2.1"}, "403"),
        ({"force-ssl-redirect": "true"}, {}, "https://a.test/"),
        ({"force-ssl-redirect": "true"}, {"force-ssl-redirect": "false"}, "app"),
        ({"enable-modsecurity": "true"}, {}, "503"),
        ({"enable-modsecurity": "false", "server-snippet": "gzip on;"}, {}, "app"),
        ({"location-snippet": "deny all;"}, {}, "503"),
        ({"global-auth-url": "http://login.test/$uri"}, {}, "503"),
        ({}, {"enable-global-auth": "true"}, "app"),
        (None, {}, "503"),
    ],
)
def test_the_config_map_gives_defaults_and_guards(keys: Any, says: Any, answer: str) -> None:
    made = translated(ingress("app", "/", says), config=ControllerConfig.from_data(keys))
    assert answers(made, "/") == [answer]


@pytest.mark.parametrize(
    ("keys", "says", "expected"),
    [
        ({}, {}, (None, None)),
        ({}, {"proxy-request-buffering": "on", "proxy-buffering": "on"}, (True, True)),
        ({"proxy-request-buffering": "on"}, {}, (True, None)),
        ({"proxy-buffering": "on"}, {"proxy-buffering": "off"}, (None, False)),
        ({}, {"configuration-snippet": "add_header A b;"}, (None, None)),
    ],
)
def test_only_an_annotation_or_the_config_map_turns_buffers_on(
    keys: dict[str, str], says: dict[str, str], expected: tuple[bool | None, bool | None]
) -> None:
    config = ControllerConfig.from_data(keys)
    made = translated(ingress("app", "/", says), config=config, allows_snippets=True)
    (route,) = (each for each in made.plain if each.pool)
    assert (route.buffer_requests, route.buffer_responses) == expected


@pytest.mark.parametrize(
    ("snippet", "answer"),
    [
        ("add_header X-Frame-Options deny;", "app"),
        ('more_set_headers "X-Frame-Options: deny";', "app"),
        ("# include the id\nadd_header X-Id $req_id;", "app"),
        ("# deny all;", "app"),
        ("resolver dns.corp.internal;", "app"),
        ("proxy_cache_path /tmp/c keys_zone=auth_cache:1m;", "app"),
        ("allow 10.0.0.0/8;deny all;", "503"),
        ("# a comment\r\n\t'deny' all;", "503"),
        ("location /a {internal;}", "503"),
        ("if ($a) { gzip on; } return\n403;", "503"),
        ("  auth_request /login;", "503"),
        ("http-request deny if { path /a }", "503"),
    ],
)
def test_a_word_in_a_snippet_is_an_access_rule_only_as_a_directive(
    snippet: str, answer: str
) -> None:
    config = ControllerConfig.from_data({"server-snippet": snippet})
    assert answers(translated(ingress("app", "/"), config=config), "/") == [answer]


def test_a_blocked_user_agent_that_is_named_like_a_method_is_an_access_rule() -> None:
    assert ControllerConfig.from_data({"block-user-agents": "GET"}).fault


@pytest.mark.parametrize(
    ("listed", "path", "says", "neighbour", "open_paths"),
    [
        ("/api/", "/api", {}, {}, BELOW_API),
        ("/api/", "/api", {}, PATTERN, BELOW_API),
        ("/api/", "/api", SNIPPET, {}, BELOW_API),
        ("/api/", "/api", PATTERN, {}, ""),
        ("/api/", "/api", {"rewrite-target": "/"}, {}, ""),
        ("/api/", "/api:ImplementationSpecific", {}, {}, ""),
        ("/api/", "/api:Exact", {}, {}, ""),
        ("/api/", "/api/", PATTERN, {}, BELOW_API),
        ("/api/", "/api/a:ImplementationSpecific", {}, {}, "/api/a"),
        ("/api", "/api", {}, {}, f"/api /api?a {BELOW_API} /api/../api"),
        ("/api", "/", {}, {}, ""),
    ],
)
def test_no_auth_locations_opens_the_paths_that_it_opens_at_ingress_nginx(
    listed: str, path: str, says: dict[str, str], neighbour: dict[str, str], open_paths: str
) -> None:
    made = translated(
        ingress("app", path, LOGIN | says),
        ingress("other", "/other", neighbour),
        config=ControllerConfig.from_data({"no-auth-locations": listed}),
        allows_snippets=True,
    )
    assert not made.rejected

    # `answers` shows no logins, so a refusal takes their place.
    plain = [
        route if route.auth is None else route.model_copy(update=REFUSAL) for route in made.plain
    ]
    asked = ["/api", "/api?a", "/api/", "/api/a", "/api/a%2Fb", "/api-admin", "/api/../api"]
    given = answers(replace(made, plain=plain), *asked)
    served = [path for path, answer in zip(asked, given, strict=True) if answer.startswith("app")]
    assert served == open_paths.split()


@pytest.mark.parametrize(
    ("path", "asked", "is_rejected"),
    [
        ("/sso", "/sso/check", False),
        ("/sso", "/sso", True),
        ("/sso:ImplementationSpecific", "/sso/check", True),
    ],
)
def test_a_login_service_at_the_same_host_must_be_at_a_path_without_a_login(
    path: str, asked: str, is_rejected: bool
) -> None:
    made = translated(
        ingress("app", f"/ {path}", {"auth-url": f"http://a.test{asked}"}),
        config=ControllerConfig.from_data({"no-auth-locations": "/sso/"}),
    )
    assert bool(made.rejected) == is_rejected
