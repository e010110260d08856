"""What becomes of a whole file beside its routes, which `test_published` follows."""

import builtins
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from meshlb.config.loader import parse
from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import convert
from tests.fakes.certificates import Authority
from tests.unit.migration import importing
from tests.unit.migration.importing import imported, listener_of, whole_listener
from tests.unit.migration.samples import NGINX_SERVER

HAPROXY = importing.HAPROXY.replace("    %s\n", "")

TLS = """
server {
    listen 443 ssl;
    ssl_certificate site.pem;
    ssl_certificate_key site.key;
    location / { proxy_pass http://10.0.0.1; }
}
"""

INGRESS = """
kind: Ingress
metadata:
  name: app
  annotations: {%s}
spec:
  rules:
  - http:
      paths:
      - {path: /app, backend: {service: {name: app, port: {number: 80}}}}
"""


def document(text: str) -> dict[str, Any]:
    return tomllib.loads(imported(text).text)


def test_a_listener_is_a_comment_until_its_certificate_is_there(
    tmp_path: Path,
) -> None:
    (tmp_path / "nginx.conf").write_text(TLS + TLS.replace("443 ssl", "80"))
    early = convert(tmp_path / "nginx.conf", directory=tmp_path)
    assert [each.bind.port for each in parse(early.text, directory=tmp_path).listeners] == [80]
    assert "# [[listener]]" in early.text
    (line,) = early.notes.lines()
    assert re.match(
        r".*nginx\.conf:4: ROUTE LOST: certificate .*/site\.pem: No such file or directory; put",
        line,
    )

    Authority(tmp_path).sign("site")
    late = convert(tmp_path / "nginx.conf", directory=tmp_path)
    assert [each.bind.port for each in parse(late.text, directory=tmp_path).listeners] == [443, 80]
    assert list(late.notes.lines()) == []
    # The comment is the same listener, without its `#`.
    (commented,) = re.findall(r"^# (\[\[listener\]\]\n(?:# .*\n)+)", early.text, re.MULTILINE)
    assert commented.replace("\n# ", "\n") in late.text


def test_text_of_the_old_file_stays_text() -> None:
    name = 'x"]\n[admin]\nbind = "0.0.0.0:1\x1b[2J\u202e'
    escaped = "".join(f"\\u{ord(letter):04x}" for letter in name)
    text = f'{{"kind": "Ingress", "metadata": {{"name": "{escaped}"}}, "spec": {{"defaultBackend":'
    found = imported(text + ' {"service": {"name": "app", "port": {"number": 80}}}}}')
    assert "admin" not in tomllib.loads(found.text)
    assert all(line.isprintable() for line in found.text.splitlines())
    header = HAPROXY.replace("bind :80", 'bind :80\n    http-response set-header X "a\\"b\\\\c"')
    assert document(header)["listener"][0]["headers"]["set_response"] == {"X": 'a"b\\c'}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("hello", "file: expected a haproxy.cfg, an nginx configuration, Ingress objects"),
        ("backend a\n", "file: found nothing in it that meshlb can serve"),
        ("user nobody;\n", "file: expected a `server` block, and found none"),
        ("kind: Service\n", "file: expected an object of the kind Ingress, and found none"),
        ("kind: Ingress\n  x: 1\n", "file:2: invalid YAML: mapping values are not allowed"),
        ("kind: Ingress\nname: {{ .Values.x }}\n", "render it first"),
        ("kind: Ingress\nspec: " + "[" * 5_000, "file:"),
    ],
)
def test_a_file_that_cannot_be_read_is_refused_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(UnreadableError) as refused:
        imported(text)
    assert reason in str(refused.value)


def test_missing_pyyaml_is_an_error_that_says_how_to_install_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    there = builtins.__import__

    def without_yaml(name: str, *rest: Any, **named: Any) -> Any:
        if name == "yaml":
            raise ImportError(name)
        return there(name, *rest, **named)

    monkeypatch.setattr(builtins, "__import__", without_yaml)
    with pytest.raises(UnreadableError, match="pip install pyyaml"):
        imported(INGRESS % "")
    imported(HAPROXY)


def test_json_with_tabs_is_read() -> None:
    backend = '{"serviceName": "a", "servicePort": 1}'
    text = f'{{\n\t"kind": "Ingress",\n\t"spec": {{"defaultBackend": {backend}}}\n}}'
    assert list(document(text)["pool"]) == ["a"]


def test_closed_now_notes_come_first_and_are_in_the_new_file() -> None:
    lines = "bind :80\n    monitor-uri /up\n    http-request deny if x"
    found = imported(HAPROXY.replace("bind :80", lines))
    first, second = found.notes.lines()
    assert first.startswith("file:7: CLOSED NOW: http-request deny if x: ")
    assert second.startswith("file:6: monitor-uri: ")
    assert f"# {first}" in found.text


@pytest.mark.parametrize(
    "line",
    [
        "location ~ /(?=[a-f0-9]) { return 404; }",
        "if ($http_user_agent ~* 'bot(?!tle)') { return 403; }",
        "location /a { if ($arg_key != x) { return 403; } proxy_pass http://10.0.0.1; }",
        "location /a { limit_except GET { auth_basic a; } proxy_pass http://10.0.0.1; }",
        "location /a { access_by_lua_block { ngx.exit(403) } proxy_pass http://10.0.0.1; }",
    ],
)
def test_an_untranslatable_nginx_refusal_is_closed(line: str) -> None:
    (note,) = imported(NGINX_SERVER % line).notes.lines()
    assert note.startswith("file:5: CLOSED NOW: ")


@pytest.mark.parametrize("kind", ["server", "configuration"])
def test_an_untranslatable_refusal_in_an_ingress_snippet_is_closed(kind: str) -> None:
    snippet = "if ($arg_key != x) { return 403; }"
    found = imported(INGRESS % f"nginx.ingress.kubernetes.io/{kind}-snippet: '{snippet}'")
    (note,) = found.notes.lines()
    assert note.startswith("file:5: ROUTE LOST: if ($arg_key != x): ")
    assert note.endswith("default/app is rejected, so everybody gets 503")
    assert listener_of(found)["routes"] == [{"path": "/app", "refuse": 503}]


@pytest.mark.parametrize(
    ("kind", "snippet", "routes"),
    [
        ("configuration", "deny all;", [{"path": "/app", "refuse": 403}]),
        ("configuration", "return 503;", [{"path": "/app", "refuse": 503}]),
        ("server", "deny all;", [{"path": "/app", "refuse": 403}, {"refuse": 403}]),
        (
            "configuration",
            "allow 10.0.0.0/8; deny all;",
            [
                {"path": "/app", "not_from": ["10.0.0.0/8"], "refuse": 403},
                {"path": "/app", "pool": "app"},
            ],
        ),
        (
            "server",
            "location /app/a { return 410; }",
            [{"path": "/app/a*", "refuse": 410}, {"path": "/app", "pool": "app"}],
        ),
    ],
)
def test_a_snippet_of_an_ingress_becomes_routes(
    kind: str, snippet: str, routes: list[dict[str, Any]]
) -> None:
    listener = whole_listener(
        imported(INGRESS % f"nginx.ingress.kubernetes.io/{kind}-snippet: '{snippet}'")
    )
    assert listener["routes"] == routes


@pytest.mark.parametrize(
    ("annotation", "route"),
    [
        ("app-root: /shop", {"path": "/", "exact": True, "redirect": "/shop"}),
        ("temporal-redirect: https://b.example", {"redirect": "https://b.example/"}),
        ("temporal-redirect: https://b.example$request_uri", {"redirect": "https://b.example"}),
        ("temporal-redirect: https://b.example/new", {"redirect": "https://b.example/new"}),
    ],
)
def test_an_ingress_sends_clients_where_it_did(annotation: str, route: dict[str, Any]) -> None:
    listener = whole_listener(imported(INGRESS % f"nginx.ingress.kubernetes.io/{annotation}"))
    assert any(route.items() <= each.items() for each in listener["routes"])


def test_a_refusal_of_an_unrouted_path_is_not_closed() -> None:
    text = NGINX_SERVER % "location /hidden { return 403; }"
    found = imported(text.replace("location / ", "location /app "))
    assert not found.notes
    assert "refuse = 403" in found.text
    assert "refuse" not in imported(text.replace("/ {", "/app {").replace("403", "404")).text


def test_a_path_whose_backend_is_left_out_is_closed_and_named() -> None:
    rule = "use_backend other if { path_beg /a }"
    text = HAPROXY.replace("bind :80", f"bind :80\n    {rule}")
    found = imported(text + "backend other\n    server s1 abns@app\n")
    assert any("/a*: has no backend; clients get 503" in note for note in found.notes.lines())
    assert 'path = "/a*", refuse = 503' in found.text


@pytest.mark.parametrize(
    ("annotation", "rule"),
    [
        ("$binary_remote_addr", {"by": "source-ip", "ttl": "1d"}),
        ("$cookie_jsessionid", {"by": "app-cookie", "name": "JSESSIONID", "ttl": "1d"}),
        ("$cookie_SId", {"by": "app-cookie", "name": "SId", "ttl": "1d"}),
        ("$http_x_user_id", {"by": "header", "name": "x-user-id", "ttl": "1d"}),
        ("$arg_room", {"by": "query", "name": "room", "ttl": "1d", "shared": True}),
    ],
)
def test_a_hash_becomes_a_sticky_rule(annotation: str, rule: dict[str, str]) -> None:
    text = INGRESS % f'nginx.ingress.kubernetes.io/upstream-hash-by: "{annotation}"'
    pool = document(text)["pool"]["app"]
    assert (pool["sticky"], pool["balance"]) == ([rule], "rendezvous")


def test_durations_keep_to_their_range_and_defaults_are_left_out() -> None:
    times = "\n    timeout connect 5s\n    timeout server 100d\n    timeout http-request 1\n"
    found = document(HAPROXY.replace("mode http", f"mode http{times}"))
    assert found["pool"]["app"]["response_timeout"] == "1h"
    assert "connect_timeout" not in found["pool"]["app"]
    assert found["listener"][0]["timeouts"] == {"head": "100ms", "idle": "10m"}


@pytest.mark.parametrize(("mode", "kind"), [("http", "backend"), ("tcp", "backend"), ("tcp", "")])
def test_tunnels_of_haproxy_may_be_silent_for_as_long_as_before(mode: str, kind: str) -> None:
    times = f"mode {mode}\n    timeout client 1m\n    timeout tunnel 8h"
    text = HAPROXY.replace("mode http", times)
    if not kind:
        text = text.replace("frontend www", "listen www").partition("    default_backend")[0]
        text += "    server s1 10.0.0.1:80\n"
    (listener,) = document(text)["listener"]
    assert listener["timeouts"] == {"tunnel_idle": "8h"}


def test_a_table_in_which_all_is_as_by_default_is_left_out() -> None:
    text = HAPROXY.replace("mode http", "mode http\n    timeout client 1m")
    assert "{}" not in imported(text).text


MAPPED = """
defaults
    mode http
frontend www
    bind :80
    acl shops hdr(host) -i -f /etc/haproxy/shops.lst
    use_backend shop if shops
    use_backend %[req.hdr(host),lower,map_dom(/etc/haproxy/maps/sites.map,main)]
    use_backend never if { path /behind }
    default_backend main
backend shop
    server s1 10.0.0.1:80
backend blog
    server s1 10.0.0.2:80
backend never
    server s1 10.0.0.3:80
backend main
    server s1 10.0.0.4:80
"""


def test_lists_and_maps_of_haproxy_become_routes(tmp_path: Path) -> None:
    (tmp_path / "maps").mkdir()
    (tmp_path / "maps/sites.map").write_text("# all\r\nblog.example  blog\r\ngone.example old\r\n")
    (tmp_path / "shops.lst").write_text("a.example\n\nb.example\n")
    (tmp_path / "haproxy.cfg").write_text(MAPPED)
    found = convert(tmp_path / "haproxy.cfg", directory=tmp_path)
    listener = listener_of(found)
    assert listener["pool"] == "main"
    assert {route["host"]: route["pool"] for route in listener["routes"]} == {
        "a.example": "shop",
        "b.example": "shop",
        "blog.example": "blog",
        "**.blog.example": "blog",
    }
    (line,) = found.notes.lines()
    assert "use_backend old" in line
    assert "refers to a backend that does not exist" in line


def test_missing_list_and_map_files_are_named(tmp_path: Path) -> None:
    (tmp_path / "haproxy.cfg").write_text(MAPPED.replace("/etc/haproxy", str(tmp_path)))
    notes = list(convert(tmp_path / "haproxy.cfg", directory=tmp_path).notes.lines())
    for name, line in zip(("shops.lst", "maps/sites.map"), notes, strict=True):
        assert f"{tmp_path / name}: No such file or directory; put the file there" in line


def test_backends_that_haproxy_finds_by_srv_records_are_found_so() -> None:
    server = "server-template s 5 _http._tcp.app.consul resolvers consul check inter 3s"
    text = HAPROXY.replace("server s1 10.0.0.1:80", server)
    text += "resolvers consul\n    nameserver one 127.0.0.1:8600\n"
    pool = document(text)["pool"]["app"]
    assert pool == {
        "discover": "srv:_http._tcp.app.consul",
        "resolvers": ["127.0.0.1:8600"],
        "health": {"interval": "3s", "timeout": "3s"},
    }


@pytest.mark.parametrize("way", ["ssl verify none", "proto h2"])
def test_a_server_that_is_spoken_to_in_another_way_is_left_out_by_name(way: str) -> None:
    more = "    server s2 10.0.0.2:80\n    server s3 10.0.0.3:80 "
    found = imported(f"{HAPROXY}{more}{way}\n")
    (note,) = found.notes.lines()
    assert f"server s3 10.0.0.3:80 {way}: all backends of a pool must use the same protocol" in note
    assert "10.0.0.3" not in found.text


def test_the_code_of_a_redirection_may_stand_before_its_target() -> None:
    rule = "http-request redirect code 301 location https://%[hdr(host)]%[capture.req.uri]"
    text = HAPROXY.replace("bind :80", f"bind :80\n    {rule}")
    (listener,) = document(text)["listener"]
    assert listener["routes"] == [{"redirect": "https://{host}", "redirect_status": 301}]


TENANTS = """
map $host $site { hostnames; default main; .a.example a; b.example b; c.example a; }
upstream main { server 10.0.0.1; }
upstream a { server 10.0.0.2; }
upstream b { server 10.0.0.3; }
proxy_set_header Host $host;
server {
    listen 80;
    location / { proxy_pass http://$site; }
    location /api { proxy_pass http://b; }
}
server { listen 80; server_name c.example; location / { proxy_pass http://main; } }
"""


def test_a_map_of_nginx_from_hosts_to_upstreams_becomes_routes() -> None:
    (listener,) = document(TENANTS)["listener"]
    found = {
        (route.get("host", ""), route.get("path", "")): route["pool"]
        for route in listener["routes"]
    }
    assert found == {
        ("", ""): "main",
        ("", "/api*"): "b",
        ("a.example", ""): "a",
        ("**.a.example", ""): "a",
        ("b.example", ""): "b",
        ("c.example", ""): "main",
    }
    (line,) = imported(TENANTS.replace("map $host", "map $uri")).notes.lines()
    assert "proxy_pass http://$site: write a route for each value of the variable" in line


def test_paths_of_a_site_that_had_no_backend_are_closed_to_other_sites() -> None:
    text = """
    server { listen 80; location / { proxy_pass http://10.0.0.1; } }
    server { listen 80; server_name api.example; location /v1 { proxy_pass http://10.0.0.2; } }
    server { listen 80; server_name shop.example; location / { proxy_pass http://10.0.0.3; } }
    """
    assert not imported(text).notes
    refused = {"host": "api.example", "refuse": 404}
    assert refused in document(text)["listener"][0]["routes"]
    alone = text.replace("location / { proxy_pass http://10.0.0.1; }", "return 444;")
    assert not imported(alone).notes
    assert "refuse" not in imported(alone).text


def test_a_redirect_to_the_canonical_host_excludes_that_host() -> None:
    redirect = "if ($host != 'shop.example') { return 301 https://shop.example$request_uri; }"
    text = "server { server_name shop.example; %s location / { proxy_pass http://10.0.0.1; } }"
    text = text.replace("{ proxy", "{ proxy_set_header Host $host; proxy")
    (listener,) = document(text % redirect)["listener"]
    route, others = listener["routes"]
    assert others["pool"] == "10-0-0-1-80"
    assert route.pop("unless") == [{"host": "shop.example"}]
    assert route == {"redirect": "https://shop.example", "redirect_status": 301}


def test_http3_is_announced_no_more() -> None:
    text = """server { location / { proxy_pass http://10.0.0.1; %s } }"""
    announced = text % "add_header Alt-Svc 'h3=\":443\"; ma=86400';"
    assert document(announced) == document(text % "")


def test_a_location_of_nginx_is_escaped_as_requests_are() -> None:
    text = 'server { location "/größe 1/" { proxy_pass http://10.0.0.1; } }'
    (listener,) = document(text)["listener"]
    without_slash, folder = (route["path"] for route in listener["routes"])
    assert folder == f"{without_slash}/*" == "/gr%C3%B6%C3%9Fe%201/*"


def test_a_second_frontend_on_one_address_is_left_out_with_a_note() -> None:
    other = "frontend other\n    mode http\n    bind 10.0.0.1:80\n    default_backend app\n"
    found = imported(HAPROXY + other)
    assert len(tomllib.loads(found.text)["listener"]) == 1
    (line,) = found.notes.lines()
    assert "line 5 already listens on that address" in line


def test_tls_that_an_ingress_passes_through_reaches_its_backend_as_it_is() -> None:
    annotations = "nginx.ingress.kubernetes.io/%s: '%s'"
    text = INGRESS % ", ".join(
        annotations % each for each in (("ssl-passthrough", "true"), ("backend-protocol", "HTTPS"))
    )
    text = text.replace("path: /app", "path: /")
    found = document(text.replace("- http:", "- host: app.example\n    http:"))
    plain, passing = found["listener"]
    assert plain["routes"] == [{"host": "app.example", "redirect": "https://{host}"}]
    assert (passing["protocol"], passing["bind"]) == ("tcp", "0.0.0.0:8443")
    assert passing["sni"] == [{"names": ["app.example"], "pool": "app"}]
    assert "tls" not in found["pool"]["app"]


GRPC = """
upstream rpc { server 10.0.0.1:50051; }
server {
    listen 50051;
    http2 on;
    location /chat.Chat { grpc_pass rpc; grpc_read_timeout 10m; grpc_set_header X-Via edge; }
    location /shop.Shop { grpc_pass grpcs://rpc; proxy_set_header X-Via web; }
    location / { proxy_pass http://rpc; proxy_set_header Host $host; }
}
"""


def test_servers_of_grpc_are_reached_by_http2() -> None:
    (listener,) = document(GRPC)["listener"]
    assert listener["http2"]
    assert listener["timeouts"]["idle"] == "10m"
    pools = document(GRPC)["pool"]
    chat, shop, web = listener["routes"]
    assert (chat["path"], shop["path"]) == ("/chat.Chat*", "/shop.Shop*")
    assert chat["headers"] == {"set_request": {"X-Via": "edge"}}
    assert "headers" not in shop
    kinds = {name: (pool.get("protocol"), "tls" in pool) for name, pool in pools.items()}
    assert kinds[chat["pool"]] == ("h2", False)
    assert kinds[shop["pool"]] == ("h2", True)
    assert kinds[web["pool"]] == (None, False)
    assert pools[chat["pool"]]["response_timeout"] == "10m"


@pytest.mark.parametrize(
    ("server", "protocol"),
    [("proto h2", "h2"), ("ssl verify none alpn h2", "h2"), ("ssl verify none", None)],
)
def test_haproxy_http2_settings_are_imported(server: str, protocol: str | None) -> None:
    text = HAPROXY.replace(":80\n    default", ":80 proto h2\n    default").replace(
        "10.0.0.1:80", f"10.0.0.1:80 {server}"
    )
    found = document(text)
    assert found["listener"][0]["http2"]
    assert found["pool"]["app"].get("protocol") == protocol
    passed = text.replace("mode http", "mode tcp")
    assert "protocol" not in document(passed)["pool"]["app"]


@pytest.mark.parametrize(("protocol", "has_tls"), [("GRPC", False), ("GRPCS", True)])
def test_an_ingress_before_servers_of_grpc_reaches_them_by_http2(
    protocol: str, has_tls: bool
) -> None:
    annotation = f'"nginx.ingress.kubernetes.io/backend-protocol": "{protocol}"'
    (pool,) = document(INGRESS % annotation)["pool"].values()
    assert (pool["protocol"], "tls" in pool) == ("h2", has_tls)


def test_a_file_becomes_the_same_each_time() -> None:
    rule = "http-request deny if !{ path_dir b } !{ path_end .d } !{ src 10.0.0.0/8 } METH_GET"
    program = (
        "from tests.unit.migration.importing import HAPROXY, imported\n"
        f"found = imported(HAPROXY % {rule!r})\n"
        "print(found.text, *found.notes.lines())"
    )
    texts = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": "."},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2", "3")
    }
    assert len(texts) == 1
