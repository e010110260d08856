"""Snippets together with the other annotations of a host."""

import io
import os
import random
from unittest.mock import Mock

import pytest

from meshlb.config.schema import ListenerSettings, TlsSettings
from meshlb.kubernetes.hosts import HostRoutes
from meshlb.kubernetes.translation.routes import SHADOWING_LOCATIONS_MAX
from meshlb.kubernetes.translation.snippets.blocks import ADDRESS_RULES_MAX, SNIPPET_ROUTES_MAX
from meshlb.kubernetes.translation.snippets.directives import SNIPPET_CHARACTERS_MAX
from meshlb.kubernetes.translation.snippets.scope import GUARDED_CONDITIONS_MAX
from tests.peers.beside import snippets as generated
from tests.unit.kubernetes.translation.cluster import (
    CHALLENGE,
    LOGIN,
    OFFICE,
    TLS,
    answers,
    ingress,
    told,
    translated,
)
from tests.unit.migration.importing import http_answer


@pytest.mark.parametrize("name", ["configuration-snippet", "server-snippet"])
@pytest.mark.parametrize(
    ("snippet", "plain", "secure"),
    [
        ("return 301 $scheme://b.test/;", "http://b.test/", "https://b.test/"),
        ("if ($scheme = https) { return 403; }", "app", "403"),
        ("if ($scheme != https) { return 403; }", "403", "app"),
        ("if ($scheme = http) { return 301 $scheme://b.test/; }", "http://b.test/", "app"),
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


@pytest.mark.parametrize("paths", ["/ /a/up", "/ /a/up:Exact", "/ /:Exact /a/up /longer/path"])
@pytest.mark.parametrize(
    ("snippet", "answer"),
    [
        ("location /a { deny all; }", "app"),
        ("location ^~ /a/ { return 403; }", "app"),
        ("location /a { allow 10.0.0.0/8; deny all; }", "app"),
        ("location ~ ^/a { deny all; }", "403"),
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
    numbers = range(SHADOWING_LOCATIONS_MAX + 1)
    snippet = "".join(f"location ~ ^/{n}$ {{ return 302 /to/{n}; }}" for n in numbers)
    app = ingress("app", f"/{numbers[-2]} /{numbers[-1]}", {"server-snippet": snippet})
    assert told(translated(app, allows_snippets=True))["app"].count("comes first") == 1


def test_proxy_host_names_the_service_only_in_a_location() -> None:
    text = 'more_set_headers "To: $proxy_host";'
    made = translated(ingress("app", "/", {"configuration-snippet": text}), allows_snippets=True)
    assert dict(made.plain[0].headers.set_response) == {"To": "shop-app-80"}
    made = translated(ingress("app", "/", {"server-snippet": text}), allows_snippets=True)
    assert told(made)["app"].startswith("rejected")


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


def test_a_snippet_may_refuse_a_path_below_one_whose_access_rule_is_widened() -> None:
    snippet = {"configuration-snippet": "if ($uri = /api/metrics) { return 403; }"}
    api = ingress("api", "/api:ImplementationSpecific", snippet)
    made = translated(ingress("web", "/"), api, allows_snippets=True)
    assert answers(made, "/api/metrics", "/api/a", "/api-docs") == ["403", "api", "web"]


ONLY_OFFICE = "allow 10.0.0.0/8; deny all;"


@pytest.mark.parametrize(
    ("snippet", "says", "warning"),
    [
        (ONLY_OFFICE, {**LOGIN, "satisfy": "any"}, "must pass the rules of both"),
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


def translated_with(name: str, snippet: str, says: dict[str, str] | None = None) -> HostRoutes:
    """Translate a host whose only path `/` has a snippet."""
    app = ingress("app", "/", {f"{name}-snippet": snippet, **(says or {})})
    return translated(app, allows_snippets=True)


@pytest.mark.parametrize("name", ["configuration", "server"])
@pytest.mark.parametrize(
    "snippet",
    [
        "frobnicate on;",
        "include rules.conf;",
        "set $a b;",
        "satisfy any;",
        "auth_basic staff; auth_basic_user_file /absent;",
        "access_by_lua_block { ngx.exit(403) }",
        "sub_filter secret xxx;",
        "gzip on { deny all; }",
        "if ($host = a.test) { deny all; }",
        "if ($host = a.test) { if ($scheme = http) { return 403; } }",
        "if ($host = a.test);",
        "if ($host = *.test) { return 403; }",
        "if ($host ~ ^A) { return 403; }",
        "if ($arg_debug = 1) { return 403; }",
        "if ($http_x) { return 403; }",
        "if ($http_x ~ ^a*$) { return 403; }",
        "if ($http_x = $host) { return 403; }",
        "if ($request_uri ~ debug) { return 403; }",
        "if ($request_uri ~ ^/a|debug) { return 403; }",
        "if ($request_uri ~ token) { add_header Cache-Control no-store; }",
        "if ($uri ~ ^/(a)) { return 302 /$1; }",
        "if () { return 403; }",
        "location /a { proxy_pass http://b.test; }",
        "location /a { root /srv; }",
        "location /a { location /a/b { deny all; } }",
        "location /a* { deny all; }",
        "location @a { return 403; }",
        "location ~ /(?!a) { deny all; }",
        "location ^~ /a { deny all; } location ~ b { return 404; }",
        "limit_except GET { allow 10.0.0.0/8; deny all; }",
        "deny unix:;",
        "deny 192.0.2.1 192.0.2.2;",
        "return 401;",
        "return 403 a b;",
        "return 200 $host;",
        "return 301 https://b.test/$arg_to;",
        "return 301 https://b.test/{1};",
        "return 403; return 404;",
        "rewrite ^/a /b sideways;",
        "rewrite ^/a /$host break;",
        "add_header X-A b sometimes;",
        "add_header X-A $http_origin;",
        "add_header X-A '{client}';",
        "add_header Set-Cookie a=b;",
        "more_set_headers -s 404 'X-A: b';",
        "more_clear_input_headers 'X-User-*';",
        "proxy_set_header X-A b; proxy_set_header x-a c;",
        "expires modified 1d;",
        "default_type a b;",
        "add_header X-A b",
        "}",
    ],
)
def test_a_directive_or_argument_outside_the_list_rejects_its_object(
    name: str, snippet: str
) -> None:
    made = translated_with(name, snippet)
    assert told(made)["app"].startswith(f"rejected: {name}-snippet: ")
    assert answers(made, "/", "/a") == ["503", "503"]


@pytest.mark.parametrize(
    ("snippet", "reason"),
    [
        ("#" * (SNIPPET_CHARACTERS_MAX + 1), "characters"),
        ("rewrite ^/a /b permanent;" * (SNIPPET_ROUTES_MAX + 1), "needs more than"),
        ("deny 192.0.2.1;" * (ADDRESS_RULES_MAX + 1), "use `allowlist-source-range`"),
    ],
    ids=["long", "many routes", "many addresses"],
)
def test_a_snippet_that_is_too_large_is_rejected(snippet: str, reason: str) -> None:
    assert reason in told(translated_with("server", snippet))["app"]


@pytest.mark.parametrize(
    ("snippet", "warning"),
    [
        ("server_tokens off; proxy_set_header Upgrade $http_upgrade;", ""),
        ("# include nothing\nproxy_set_header Connection 'upgrade';", ""),
        ("client_max_body_size 9m;", "use the annotation `proxy-body-size`"),
        ("sub_filter '</head>' '<link></head>'; sub_filter_once on;", "has no effect"),
    ],
)
def test_a_harmless_directive_is_left_out(snippet: str, warning: str) -> None:
    made = translated_with("server", snippet)
    assert made.plain == translated(ingress("app", "/")).plain
    assert warning in told(made)["app"] if warning else not told(made)


@pytest.mark.parametrize("name", ["configuration", "server"])
@pytest.mark.parametrize("flag", ["", "last"])
def test_a_rewrite_after_which_nginx_searches_again_blocks_its_requests(
    name: str, flag: str
) -> None:
    made = translated_with(
        name, f"rewrite ^/old/(.*) /$1 {flag}; location /metrics {{ deny all; }}"
    )
    assert answers(made, "/", "/metrics", "/old/metrics") == ["app", "403", "503"]
    assert "redirect instead" in told(made)["app"]


def test_a_snippet_keeps_the_address_list_and_the_login_of_its_object() -> None:
    made = translated_with("configuration", "rewrite ^/a/(.*) /$1 break;", LOGIN | OFFICE)
    assert answers(made, "/a/b", "/b") == ["403", "403"]
    assert [bool(route.auth) for route in made.plain if route.pool] == [True, True]


def test_an_if_leaves_the_groups_of_rewrite_target_alone() -> None:
    snippet = r"if ($request_uri ~* \.(js|css)) { expires 30d; }"
    says = {"configuration-snippet": snippet, "rewrite-target": "/$1"}
    made = translated(ingress("app", "/app/(.*)", says), allows_snippets=True)
    assert answers(made, "/app/a.js", "/app/b") == ["app:/a.js", "app:/b"]
    assert [bool(route.headers.set_on_status) for route in made.plain] == [True, False]


def test_a_server_snippet_cannot_set_a_header_that_ingress_nginx_would_not_pass() -> None:
    made = translated_with("server", "proxy_set_header X-User ann;")
    assert "move it to a `configuration-snippet`" in told(made)["app"]


def test_a_login_of_a_server_snippet_is_rejected_next_to_one_of_an_annotation() -> None:
    snippet = "auth_request /a; location = /a { internal; proxy_pass http://b.example; }"
    assert "only one" in told(translated_with("server", snippet, LOGIN))["app"]


def test_the_answers_of_a_server_snippet_come_before_the_redirect_to_https() -> None:
    says = {"server-snippet": "if ($scheme = http) { return 444; }"}
    made = translated(ingress("app", "/", says, tls=TLS), allows_snippets=True)
    assert answers(made, "/") == ["403"]


MANY_LOCATIONS = "".join(f"location /{n} {{ }}" for n in range(GUARDED_CONDITIONS_MAX + 1))


@pytest.mark.parametrize(
    ("snippet", "blocked"),
    [
        ("location /internal { return 302 /; }", "/internal/a"),
        ("location ~* ^/INTERNAL/ { proxy_pass http://b.test; }", "/internal/a"),
        ("location = /internal/a { root /srv; }", "/internal/a"),
        ("rewrite ^/internal /index.html last;", "/internal/a"),
        ("if ($uri ~ ^/internal) { return 301 /; }", "/internal/a"),
        ("if ($host = www.a.test) { return 301 https://a.test; }", ""),
        ("server_tokens off; add_header X-A $uri; location @a { deny all; }", ""),
        ("if ($arg_debug) { return 302 /; }", "/ /internal/a"),
        ("location ~ /(?!a) { return 302 /; }", "/ /internal/a"),
        ("return 302 https://b.test;", "/ /internal/a"),
        ("frobnicate on;", "/ /internal/a"),
        ("location /internal {", "/ /internal/a"),
        pytest.param(MANY_LOCATIONS, "/ /internal/a", id="many locations"),
    ],
)
def test_a_rejected_server_snippet_blocks_what_it_may_hide(snippet: str, blocked: str) -> None:
    docs = ingress("docs", "/docs", {"server-snippet": snippet})
    solver = ingress("solver", CHALLENGE, EVERYBODY)
    expected = ["503" if path in blocked.split() else "app" for path in ("/", "/internal/a")]
    for objects in ((docs, ingress("other/app", "/")), (ingress("app", "/"), docs)):
        made = translated(*objects, solver)
        assert answers(made, "/", "/internal/a", CHALLENGE) == [*expected, "solver"]
        assert not blocked or "shop/docs" in told(made)["app"]
    older = translated(ingress("other/app", "/"), docs)
    assert answers(older, "/", "/internal/a") == ["app", "app"]


DAMAGED_SAMPLES = 200
ODD_WORDS = (
    *("''", ";", "{", "}", "(", ")", "$", "${", "$0", "$1", "$9", "$uri", "\\", "*", "%", "?", "#"),
    *("é", "'a b'", "/" + "a" * 1_100, "//", "/..", "=", "~", "^~", "-1", "http://", "$scheme://"),
    *("auth_request", "internal", "proxy_pass", "location", "if", "limit_except", "fe80::1%lo"),
)


def test_a_damaged_snippet_is_translated_or_rejected() -> None:
    chance = random.Random(7)
    login = "auth_request /l ; location = /l { internal ; proxy_pass http://l.test:81/a ; }"
    outcomes = set()
    for _ in range(DAMAGED_SAMPLES):
        says = {}
        for kind, text in generated.sample(chance, has_more=True)._asdict().items():
            words = f"{text} {login if chance.random() < 0.1 else ''}".replace(";", " ;").split()
            if words:
                words[chance.randrange(len(words))] = chance.choice([*ODD_WORDS, *words])
            says[f"{kind}-snippet"] = " ".join(words)
        made = translated(
            ingress("app", "/ /a/b", says), ingress("x/web", "/b"), allows_snippets=True
        )
        # A route that only the schema refuses would not name its directive.
        assert all("-snippet" in why or "shop/app" in why for why in made.rejected.values()), (
            says,
            made.rejected,
        )
        outcomes.add(bool(made.rejected))
        answers(made, "/", "/a/b", "/b")
    assert outcomes == {True, False}
