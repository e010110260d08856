"""Snippets together with the other annotations of a host."""

import io
import os
from unittest.mock import Mock

import pytest

from meshlb.config.schema import ListenerSettings, TlsSettings
from meshlb.kubernetes.translation.routes import SHADOWING_ROUTES_MAX
from meshlb.kubernetes.translation.snippets import (
    SERVER_REWRITES_MAX,
    SNIPPET_CHARACTERS_MAX,
    SNIPPET_ROUTES_MAX,
    RejectedError,
    combine_routes,
    rewrites_in,
)
from tests.unit.kubernetes.translation.cluster import (
    CHALLENGE,
    LOGIN,
    OFFICE,
    answers,
    ingress,
    told,
    translated,
)
from tests.unit.migration.importing import http_answer


def test_a_snippet_keeps_the_guards_of_its_object() -> None:
    snippet = 'if ($http_x_beta = "1") { proxy_pass http://beta.example; }'
    says = {"configuration-snippet": snippet, **LOGIN, **OFFICE}
    made = translated(ingress("app", "/app", says), allows_snippets=True)
    assert answers(made, "/app") == ["403"]
    assert all(route.auth and route.path == "/app" for route in made.plain[1:])


@pytest.mark.parametrize(
    ("snippet", "expected"),
    [
        ("frobnicate on;", ["web", "web"]),
        ("if ($arg_debug) { return 403; }", ["web", "web"]),
        ("location /a { auth_jwt a; proxy_pass http://b.example; }", ["403", "web"]),
        ("auth_jwt a;", ["503", "503"]),
        ('# include no name\nproxy_set_header X-User "";', ["503", "503"]),
        ("rewrite ^/(.*) /include/$1 break;", ["503", "503"]),
        ("server_rewrite_by_lua_block { ngx.exit(403) }", ["503", "503"]),
        ("if ($request_uri ~* /a) { return 403; }", ["403", "web"]),
        ("if ($request_uri ~* debug=1) { return 403; }", ["503", "503"]),
    ],
)
def test_only_paths_that_lose_a_real_access_rule_are_refused(snippet, expected) -> None:
    made = translated(ingress("web", "/", {"server-snippet": snippet}), allows_snippets=True)
    assert answers(made, "/a", "/b") == expected


@pytest.mark.parametrize(
    ("rewrite", "expected"),
    [
        ("rewrite ^/old/(.*)$ /$1;", "web 403 403"),
        ("rewrite ^/old/ /metrics last;", "web 403 403"),
        ("rewrite (?i)^/(OLD|v1)/(.*) /$2 last;", "web 403 403"),
        ("rewrite ^/old/(.*) /v1/$1; rewrite ^/v1/(.*) /$1;", "web 403 403"),
        (r"rewrite ^/(o)\1?ld/(.*) /$2;", "503 503 503"),
    ],
)
def test_a_rewrite_to_a_denied_path_closes_only_its_paths_if_they_are_known(
    rewrite: str, expected: str
) -> None:
    says = {"configuration-snippet": rewrite + "location /metrics { deny all; }"}
    made = translated(ingress("web", "/", says), allows_snippets=True)
    assert answers(made, "/", "/metrics", "/old/metrics") == expected.split()
    assert "rewrite" in told(made)["web"]


def test_a_shorter_location_of_a_snippet_does_not_bypass_the_guard_of_a_path() -> None:
    snippet = {"server-snippet": "location /a { proxy_pass http://b.example; }"}
    objects = ingress("web", "/", snippet), ingress("admin", "/a/admin", OFFICE)
    admin, other, page = answers(
        translated(*objects, allows_snippets=True), "/a/admin", "/a/b", "/"
    )
    assert (admin, other[:10], page) == ("403", "_b.example", "web")


@pytest.mark.parametrize("name", ["configuration-snippet", "server-snippet"])
@pytest.mark.parametrize(
    ("snippet", "plain", "secure"),
    [
        ("return 301 $scheme://b.test/;", "http://b.test/", "https://b.test/"),
        ("if ($scheme = https) { return 403; }", "app", "403"),
        ("if ($scheme != https) { return 403; }", "403", "app"),
        ('if ($https = "") { return 403; }', "403", "app"),
        ("if ($server_port = 443) { return 403; }", "app", "403"),
    ],
)
def test_a_snippet_sees_the_scheme_of_each_request(
    name: str, snippet: str, plain: str, secure: str
) -> None:
    made = translated(ingress("app", "/", {name: snippet}), allows_snippets=True)
    listener = ListenerSettings.model_construct(
        name="https", routes=tuple(made.secure), first_route_wins=True, tls=TlsSettings()
    )
    assert http_answer(listener, "a.test", "/x").replace("shop_app_80", "app") == secure
    assert (answers(made, "/x"), told(made)) == ([plain], {})


def test_a_snippet_knows_the_names_of_its_object_and_its_service() -> None:
    snippet = "proxy_set_header X-To $ingress_name/$service_name.$namespace.svc:$service_port;"
    made = translated(ingress("app", "/", {"configuration-snippet": snippet}), allows_snippets=True)
    assert (dict(made.plain[0].headers.set_request), told(made)) == (
        {"X-To": "app/app.shop.svc:80"},
        {},
    )


@pytest.mark.parametrize(("inside", "is_noted"), [("expires 1y;", False), ("root /srv;", True)])
def test_a_location_without_a_backend_is_noted_if_it_had_files(
    inside: str, *, is_noted: bool
) -> None:
    says = {"server-snippet": f"location /a {{ {inside} }}"}
    made = translated(ingress("app", "/", says), allows_snippets=True)
    assert (answers(made, "/a"), bool(told(made))) == (["404"], is_noted)


@pytest.mark.parametrize(
    ("snippet", "reason"),
    [
        ("#" * (SNIPPET_CHARACTERS_MAX + 1), "characters"),
        (
            "".join(
                f"location = /{n} {{ return 302 /to/{n}; }}" for n in range(SNIPPET_ROUTES_MAX + 1)
            ),
            "needs more than",
        ),
        (
            "location /a { proxy_pass https://b.test; proxy_ssl_certificate c;"
            " proxy_ssl_certificate_key k; }",
            "nothing of the node's",
        ),
    ],
    ids=["long", "many routes", "file"],
)
def test_a_snippet_that_is_too_large_or_names_a_file_of_the_node_is_rejected(
    snippet, reason
) -> None:
    made = translated(ingress("app", "/", {"server-snippet": snippet}), allows_snippets=True)
    assert reason in told(made)["app"]
    assert answers(made, "/") == ["503"]


def test_a_snippet_cannot_override_a_limit_of_its_object() -> None:
    says = {"configuration-snippet": "client_max_body_size 9m;", "proxy-body-size": "2m"}
    made = translated(ingress("app", "/", says), allows_snippets=True)
    assert "as another annotation does" in told(made)["app"]


def test_a_limited_number_of_rewrites_is_applied_to_a_whole_host() -> None:
    assert len(rewrites_in("rewrite ^/a /b;" * SERVER_REWRITES_MAX)) == SERVER_REWRITES_MAX
    assert not rewrites_in("rewrite ^/a /b;" * (SERVER_REWRITES_MAX + 1))


@pytest.mark.parametrize(
    "snippet",
    [
        "auth_basic staff; auth_basic_user_file {0};",
        "listen 444 ssl; ssl_certificate {0}; ssl_certificate_key {0};",
        "location /a {{ root {0}; try_files $uri /page.html; }}",
        "location /a {{ alias {0}; }}",
        "location ~ ^/a/(.*) {{ alias {0}/$1; }}",
        "root {0}; location /a {{ try_files $uri @b; }} location @b {{ proxy_pass http://b; }}",
        "error_page 503 /e.html; location = /e.html {{ root {0}; }}",
        "location /a {{ error_page 503 {0}/e.html; proxy_pass http://b; }} location {0} {{ }}",
        "location /a {{ proxy_pass https://b.test; proxy_ssl_verify on;"
        " proxy_ssl_trusted_certificate {0}; }}",
        "location /a {{ grpc_pass grpcs://b.test; grpc_ssl_verify on;"
        " grpc_ssl_trusted_certificate {0}; }}",
        "location /a {{ proxy_pass http://unix:{0}; }}",
        "listen 444 ssl; ssl_verify_client optional; ssl_client_certificate {0}; ssl_crl {0};",
        "access_log {0}; error_log {0}; listen unix:{0};",
        "'include' {0};",
    ],
)
@pytest.mark.parametrize("name", ["server-snippet", "configuration-snippet"])
def test_a_snippet_makes_the_node_look_at_no_path(monkeypatch, name: str, snippet: str) -> None:
    looks = []
    for module, function in ((os, "stat"), (os, "lstat"), (os, "open"), (io, "open")):
        looks.append(Mock(wraps=getattr(module, function)))
        monkeypatch.setattr(module, function, looks[-1])
    translated(ingress("app", "/", {name: snippet.format("/of-the-node")}), allows_snippets=True)
    assert not [call for each in looks for call in each.mock_calls if "of-the-node" in str(call)]


def test_a_location_with_files_is_not_passed_to_the_pods(tmp_path) -> None:
    says = {"server-snippet": f"location /a {{ root {tmp_path}; }}"}
    made = translated(ingress("app", "/", says), allows_snippets=True)
    assert answers(made, "/a") + answers(made, "/") == ["404", "app"]
    assert "let a pod serve them" in told(made)["app"]


@pytest.mark.parametrize(
    ("snippet", "answer"),
    [
        ("ssl_verify_client on; ssl_client_certificate /absent;", "503"),
        ("ssl_verify_client off;", "app"),
        ("auth_basic staff; auth_basic_user_file /absent;", "403"),
    ],
)
def test_a_login_that_needs_a_file_of_the_old_controller_lets_nobody_in(snippet, answer) -> None:
    made = translated(ingress("app", "/", {"server-snippet": snippet}), allows_snippets=True)
    assert answers(made, "/") == [answer]


def test_a_login_of_a_snippet_is_rejected_next_to_one_of_an_annotation() -> None:
    with pytest.raises(RejectedError, match="only one login"):
        combine_routes(
            "server-snippet", [{"pool": "other", "auth": {}}], [], {"users_file": "users"}
        )


@pytest.mark.parametrize("paths", ["/ /a/up", "/ /a/up:Exact", "/ /:Exact /a/up /longer/path"])
@pytest.mark.parametrize(
    ("snippet", "answer"),
    [
        ("location /a { deny all; }", "app"),
        ("location ^~ /a/ { return 403; }", "app"),
        ("location /a { allow 10.0.0.0/8; deny all; proxy_pass http://b.test; }", "app"),
        ("location ~ ^/a { deny all; }", "403"),
        ("location ^~ /a { deny all; } location ~ env { proxy_pass http://b.test; }", "403"),
        ("if ($uri ~ ^/a) { return 403; }", "403"),
        ("if ($request_uri ~ ^/a) { return 403; }", "403"),
    ],
)
def test_a_longer_path_beats_the_prefix_of_a_snippet_or_gets_a_note(paths, snippet, answer) -> None:
    made = translated(ingress("app", paths, {"server-snippet": snippet}), allows_snippets=True)
    assert answers(made, "/a/up", "/a/env", "/b") == [answer, "403", "app"]
    assert ("path /a/up" in told(made).get("app", "")) == (answer != "app")


def test_a_long_pattern_does_not_open_what_a_snippet_closes() -> None:
    says = {"server-snippet": "location /a { deny all; }", "use-regex": "true"}
    made = translated(ingress("app", "/(.*) /a/up/(.*)", says), allows_snippets=True)
    assert answers(made, "/a/env", "/a/up/1") == ["403", "app"]


def test_a_path_is_compared_with_a_limited_number_of_locations() -> None:
    numbers = range(SHADOWING_ROUTES_MAX + 1)
    snippet = "".join(f"location ~ ^/{n}$ {{ return 302 /to/{n}; }}" for n in numbers)
    app = ingress("app", f"/{numbers[-2]} /{numbers[-1]}", {"server-snippet": snippet})
    assert told(translated(app, allows_snippets=True))["app"].count("comes first") == 1


def test_proxy_host_names_the_service_or_gets_a_note() -> None:
    text = 'more_set_headers "To: $proxy_host";'
    made = translated(ingress("app", "/", {"configuration-snippet": text}), allows_snippets=True)
    assert dict(made.plain[0].headers.set_response) == {"To": "shop-app-80"}
    assert told(translated(ingress("app", "/", {"server-snippet": text}), allows_snippets=True))


@pytest.mark.parametrize("path", ["/a/env", "/a/env:Exact", "/%61/env", "/x/../a/env"])
def test_another_namespace_makes_no_exception_from_a_refusal(path: str) -> None:
    app = ingress("app", "/ /a/up", {"server-snippet": "location /a { deny all; }"})
    made = translated(app, ingress("other/new", f"{path} /blog"), allows_snippets=True)
    assert answers(made, "/a/env", "/a/up", "/blog") == ["403", "app", "new"]
    assert told(made)["new"].count("comes first") == 1


@pytest.mark.parametrize(("prefix", "namespace"), [("/a", "other"), ("^~ /a", "shop")])
def test_a_neighbour_with_patterns_does_not_widen_an_exception(prefix: str, namespace: str) -> None:
    app = ingress("app", "/ /a/up:Exact", {"server-snippet": f"location {prefix} {{ deny all; }}"})
    neighbour = ingress(f"{namespace}/new", "/blog", {"use-regex": "true"})
    made = translated(app, neighbour, allows_snippets=True)
    assert answers(made, "/a/upload", "/b") == ["403", "app"]
    assert "comes first" in told(made)["app"]


@pytest.mark.parametrize(
    "path",
    [
        *("/a/:Exact", "/a/.:Exact", "/a/x(/../../z)?"),
        *("/z[](]|/a/", "/z[^](]|/a/", r"/z\Q(\E|/a/"),
    ],
)
def test_no_spelling_of_a_foreign_path_gets_around_a_refusal(path: str) -> None:
    app = ingress("app", "/", {"server-snippet": "location /a/ { deny all; }"})
    other = ingress("other/new", path, {} if path.endswith("Exact") else {"use-regex": "true"})
    made = translated(app, other, allows_snippets=True)
    assert answers(made, "/a/", "/a/x", "/b") == ["403", "403", "app"]


def test_a_location_without_a_space_refuses_its_clients() -> None:
    says = {"server-snippet": "location ^~/admin { deny all; }"}
    made = translated(ingress("app", "/", says), allows_snippets=True)
    assert answers(made, "/admin", "/") == ["403", "app"]


@pytest.mark.parametrize("line", ["", "rewrite ^ /check break;", "if ($arg_a) { return 401; }"])
def test_an_object_is_rejected_if_a_part_of_its_login_is_left_out(line: str) -> None:
    snippet = f"auth_request /a; location = /a {{ internal; {line} proxy_pass http://b.example; }}"
    made = translated(ingress("app", "/", {"server-snippet": snippet}), allows_snippets=True)
    assert answers(made, "/") == ["503" if line else "app"]


@pytest.mark.parametrize(
    ("line", "answer"),
    [
        ("rewrite ^ /check/a break;", "app"),
        ("rewrite ^/(.*) /check/$1? break;", "app"),
        ("rewrite ^/old/(.*) /$1 last;", "app"),
        ("rewrite ^/old /new; rewrite ^ /other break;", "503"),
        ("rewrite ^/old /new; return 401;", "503"),
        ("return 401; rewrite ^ /check/a break;", "503"),
        ("rewrite ^ /check/a last;", "503"),
        ("if ($http_role) { rewrite ^ /other break; } rewrite ^ /check/a break;", "503"),
        ("rewrite ^ /check/a?role=admin break;", "503"),
        ("rewrite ^/(?!b) /other break;", "503"),
    ],
)
def test_a_login_is_served_if_its_rewrites_change_nothing(line: str, answer: str) -> None:
    location = f"location = /a {{ internal; {line} proxy_pass http://b.example/check/a; }}"
    says = {"server-snippet": f"auth_request /a; {location}"}
    assert answers(translated(ingress("app", "/", says), allows_snippets=True), "/") == [answer]


@pytest.mark.parametrize(("asked", "pattern"), [("/a?admin", "admin"), ("/a%41", "%41")])
def test_a_rewrite_sees_the_path_of_a_login_as_it_is_written(asked: str, pattern: str) -> None:
    lines = f"internal; rewrite {pattern} /strict break; proxy_pass http://b.example;"
    says = {"server-snippet": f"auth_request {asked}; location /a {{ {lines} }}"}
    assert answers(translated(ingress("app", "/", says), allows_snippets=True), "/") == ["503"]


@pytest.mark.parametrize("name", ["configuration-snippet", "server-snippet"])
def test_an_object_is_rejected_if_its_snippet_lacks_the_location_of_its_login(name: str) -> None:
    made = translated(ingress("app", "/", {name: "auth_request /a;"}), allows_snippets=True)
    assert answers(made, "/") == ["503"]


@pytest.mark.parametrize(
    "block",
    [
        "proxy_pass http://192.0.2.7/v1$request_uri;",
        "allow 10.0.0.0/8; deny all; proxy_pass http://192.0.2.7/v1$request_uri;",
        "rewrite /v2/(.*) /$1 break; proxy_pass http://192.0.2.7;",
        "rewrite ^/(.*)$ /new/$1 break; proxy_pass http://192.0.2.7;",
    ],
)
def test_a_longer_path_wins_over_a_prefix_location_that_rewrites(block: str) -> None:
    says = {"server-snippet": f"location /api {{ {block} }}"}
    made = translated(ingress("web", "/", says), ingress("v2", "/api/v2"), allows_snippets=True)
    assert answers(made, "/api/v2/x", "/") == ["v2", "web"]
    assert answers(made, "/api/x") != ["web"]


def test_a_regex_location_does_not_overtake_a_preferred_prefix_that_rewrites() -> None:
    snippet = (
        "location ^~ /api/ { proxy_pass http://192.0.2.7/v1$request_uri; }"
        " location ~ js$ { proxy_pass http://192.0.2.8; }"
    )
    web = ingress("web", "/", {"server-snippet": snippet})
    made = translated(web, ingress("docs", "/documents"), allows_snippets=True)
    assert answers(made, "/api/a.js")[0].endswith(":/v1/api/a.js")
    made = translated(web, ingress("v2", "/api/v2"), allows_snippets=True)
    assert answers(made, "/api/v2/x") == ["v2"]


def test_a_snippet_may_refuse_a_path_below_one_whose_access_rule_is_widened() -> None:
    snippet = {"configuration-snippet": "if ($uri = /api/metrics) { return 403; }"}
    api = ingress("api", "/api:ImplementationSpecific", snippet)
    made = translated(ingress("web", "/"), api, allows_snippets=True)
    assert answers(made, "/api/metrics", "/api/a", "/api-docs") == ["403", "api", "web"]


ONLY_OFFICE = "allow 10.0.0.0/8; deny all;"


@pytest.mark.parametrize(
    ("snippet", "says", "warning"),
    [
        (f"satisfy any; {ONLY_OFFICE}", LOGIN, "must pass the rules of both"),
        (ONLY_OFFICE, {**LOGIN, "satisfy": "any"}, "must pass the rules of both"),
        ("satisfy any;", LOGIN | OFFICE, "must pass the rules of both"),
        ("return 302 https://c.test/;", {"permanent-redirect": "https://b.test"}, "no effect"),
        (ONLY_OFFICE, LOGIN, ""),
        ("add_header X-A b;", {**LOGIN, **OFFICE, "satisfy": "any"}, ""),
    ],
)
def test_a_snippet_that_is_not_combined_with_an_annotation_gets_a_warning(
    snippet: str, says: dict[str, str], warning: str
) -> None:
    app = ingress("app", "/", {"configuration-snippet": snippet, **says})
    notes = told(translated(app, allows_snippets=True))
    assert warning in notes["app"] if warning else not notes


@pytest.mark.parametrize(
    ("name", "snippet", "warning"),
    [
        ("server", "location /a { proxy_pass http://upstream_balancer; }", "clients get 503"),
        ("server", "location /a { grpc_pass grpc://upstream_balancer; }", "clients get 503"),
        ("server", "location /a { proxy_pass http://upstream_balancer.example; }", ""),
        ("server", 'set $proxy_upstream_name "-";', ""),
        ("configuration", "if ($http_a) { set $proxy_upstream_name shop-b-80; }", "ROUTE LOST"),
        ("configuration", "set $pass_access_scheme https;", "set the header itself"),
        ("configuration", "set $other https;", ""),
    ],
)
def test_a_snippet_that_steers_ingress_nginx_itself_gets_a_warning(
    name: str, snippet: str, warning: str
) -> None:
    made = translated(ingress("web", "/", {f"{name}-snippet": snippet}), allows_snippets=True)
    assert answers(made, "/") == ["web"]
    assert bool(told(made)) == bool(warning)
    assert warning in told(made).get("web", "")


EVERYBODY = {"whitelist-source-range": "0.0.0.0/0,::/0"}
OFFICE_HOST = {"server-snippet": "deny 10.1.0.0/16; allow 10.0.0.0/8; deny all;"}


@pytest.mark.parametrize("kind", ["Exact", "ImplementationSpecific"])
@pytest.mark.parametrize("more", [{}, {"use-regex": "true"}, {"rewrite-target": "/a"}])
def test_an_acme_challenge_passes_the_address_list_of_a_server_snippet(
    kind: str, more: dict[str, str]
) -> None:
    solver = ingress("solver", f"{CHALLENGE}:{kind}", EVERYBODY)
    made = translated(ingress("web", "/", OFFICE_HOST | more), solver, allows_snippets=True)
    others = "/", f"{CHALLENGE}s", f"{CHALLENGE}/a", f"{CHALLENGE}/../../../a"
    assert answers(made, CHALLENGE, *others) == ["solver", "403", "403", "403", "403"]
    assert "must pass both" not in str(told(made))


@pytest.mark.parametrize(
    ("name", "path", "own_list", "is_warned"),
    [
        ("hook", "/hook", EVERYBODY, True),
        ("hook", "/hook", {"configuration-snippet": "allow all;"}, True),
        ("other/hook", CHALLENGE, EVERYBODY, True),
        ("hook", CHALLENGE, {}, False),
    ],
)
def test_no_other_ingress_gets_past_the_address_list_of_a_server_snippet(
    name: str, path: str, own_list: dict[str, str], is_warned: bool
) -> None:
    hook = ingress(name, path, own_list)
    made = translated(ingress("web", "/", OFFICE_HOST), hook, allows_snippets=True)
    assert answers(made, path) == ["403"]
    assert ("clients must pass both" in told(made).get("hook", "")) == is_warned


def test_a_solver_does_not_open_a_challenge_that_another_ingress_serves() -> None:
    web = ingress("web", CHALLENGE, OFFICE_HOST)
    made = translated(web, ingress("solver", CHALLENGE, EVERYBODY), allows_snippets=True)
    assert answers(made, CHALLENGE) == ["403"]


@pytest.mark.parametrize("location", ["/", "~ ^/", "~ .*"])
def test_a_solver_does_not_open_a_location_of_the_server_snippet(location: str) -> None:
    snippet = f"allow 10.0.0.0/8; deny all; location {location} {{ proxy_pass http://b.example; }}"
    web = ingress("web", "/a", {"server-snippet": snippet})
    solver = ingress("solver", f"{CHALLENGE}:Exact", EVERYBODY)
    made = translated(web, solver, allows_snippets=True)
    assert answers(made, CHALLENGE) == ["403"]
    assert "clients must pass both" in told(made)["solver"]


@pytest.mark.parametrize(("word", "answer"), [("include", "503"), ("send", "api")])
def test_a_server_snippet_that_is_not_read_closes_its_host(word: str, answer: str) -> None:
    snippet = f"# {word} no name\nmore_clear_input_headers X-User;"
    objects = ingress("web", "/", {"server-snippet": snippet}), ingress("api", "/api")
    assert answers(translated(*objects, allows_snippets=True), "/api") == [answer]


@pytest.mark.parametrize(
    ("directive", "action"),
    [
        ('more_set_headers "{}: {}";', "set_response"),
        ("add_header {} {};", "add_response"),
        ('more_set_input_headers "{}: {}";', "set_request"),
        ("proxy_set_header {} {};", "set_request"),
    ],
)
@pytest.mark.parametrize("name", ["X-Mode", "x-mode"])
def test_a_paths_header_replaces_that_of_the_server_snippet(
    directive: str, action: str, name: str
) -> None:
    web = ingress("web", "/", {"server-snippet": directive.format("X-Mode", "host")})
    api = ingress("api", "/api", {"configuration-snippet": directive.format(name, "path")})
    made = translated(web, api, allows_snippets=True)
    headers = [dict(getattr(route.headers, action)) for route in made.plain]
    assert headers == [{name: "path"}, {"X-Mode": "host"}]


def test_upstream_vhost_replaces_the_host_header_of_the_server_snippet() -> None:
    says = {"server-snippet": "proxy_set_header Host b.test;", "upstream-vhost": "c.test"}
    made = translated(ingress("web", "/", says), allows_snippets=True)
    assert dict(made.plain[0].headers.set_request) == {"Host": "c.test"}
