"""The `allow` and `deny` of nginx, and who comes in where they become routes."""

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.convert import Conversion
from meshlb.migration.nginx.access import denied_clients, status_for_everybody
from meshlb.migration.nginx.syntax import Files, Scope
from meshlb.migration.notes import Notes
from tests.unit.migration.importing import http_answer, imported, listener_of, served
from tests.unit.transcript import rows

SITE = """
server {
    listen 80;
    %s
    location / { proxy_pass http://10.0.0.1; }
    location /admin/ { %s proxy_pass http://10.0.0.2; }
}
"""
OFFICE, GUEST = b"10.1.2.3", b"192.0.2.1"


def read(around: str, inside: str) -> Conversion:
    return imported(SITE % (around, inside))


@pytest.mark.parametrize(
    ("around", "inside", "closed"),
    [
        ("", "allow 10.0.0.0/8; deny all;", [("/admin/x", GUEST)]),
        ("", "satisfy all; allow 10.1.2.3; deny all;", [("/admin/x", GUEST)]),
        ("", "satisfy any; allow 10.1.2.3; deny all;", [("/admin/x", GUEST)]),
        ("", "deny 192.0.2.0/24; allow all;", [("/admin/x", GUEST)]),
        ("", "deny 192.0.2.0/24;", [("/admin/x", GUEST)]),
        ("", "deny all; allow 10.0.0.0/8;", [("/admin/x", OFFICE), ("/admin/x", GUEST)]),
        ("deny 192.0.2.1;", "", [("/x", GUEST), ("/admin/x", GUEST)]),
        ("deny 192.0.2.1;", "deny 10.1.2.3;", [("/x", GUEST), ("/admin/x", OFFICE)]),
        ("allow 10.0.0.0/8; deny all;", "allow all;", [("/x", GUEST)]),
        (
            "",
            "deny 10.0.0.1; allow 10.1.2.3; deny 10.0.0.0/8; allow 192.0.2.1; deny all;",
            [],
        ),
    ],
)
def test_clients_that_nginx_refused_are_still_refused(
    around: str, inside: str, closed: list[tuple[str, bytes]]
) -> None:
    found = read(around, inside)
    assert not found.notes, list(found.notes.lines())
    listener = served(found)
    asked = [(path, client) for path in ("/x", "/admin/x") for client in (OFFICE, GUEST)]
    refused = [each for each in asked if http_answer(listener, "a.example", *each) == "403"]
    assert refused == closed


@pytest.mark.parametrize(
    ("rules", "clients"),
    [
        ("allow 10.0.0.0/8; deny all;", {"from": ["10.0.0.0/8"]}),
        ("allow ::/0; deny 192.0.2.1;", {"from": ["::/0"]}),
        ("deny 10.0.0.2; allow all;", {"not_from": ["10.0.0.2"]}),
        ("deny unix:;", None),
    ],
)
def test_satisfy_any_lets_allowed_addresses_skip_the_login(
    rules: str, clients: dict[str, list[str]] | None, tmp_path: Path
) -> None:
    (tmp_path / "users").write_text("ann:$apr1$9Cv/OMGj$ZomWQzuQL.3TRCS81A1g/0\n")
    login = f"satisfy any; auth_basic staff; auth_basic_user_file {tmp_path}/users;"
    found = read("proxy_set_header Host $host;", f"{login} {rules}")
    listener = listener_of(found)
    first, *others = (each for each in listener["routes"] if each.get("pool") == "10-0-0-2-80")
    if clients is None:
        assert "users_file" in first
        assert len(found.notes) == 1
    else:
        assert {"path": "/admin/*", "pool": "10-0-0-2-80", "max_body": "1MiB", **clients} == first
        assert [each.keys() & {"from", "not_from", "users_file"} for each in others] == [
            {"users_file"}
        ]
        assert not found.notes


@pytest.mark.parametrize(
    ("around", "inside"),
    [
        ("", "deny unix:;"),
        ("set_real_ip_from 10.0.0.1; real_ip_header X-Real-IP;", "deny 192.0.2.1;"),
        ("set_real_ip_from 10.0.0.1;", "deny 192.0.2.1;"),
        ("set_real_ip_from proxy.example; real_ip_header X-Forwarded-For;", "deny 192.0.2.1;"),
    ],
)
def test_a_deny_that_routes_cannot_express_is_closed(around: str, inside: str) -> None:
    notes = [note for note in read(around, inside).notes.lines() if " CLOSED NOW: " in note]
    assert notes
    assert all("deny" in note for note in notes)


def test_set_real_ip_from_becomes_trusted_proxies() -> None:
    found = read("set_real_ip_from 10.0.0.1; real_ip_header X-Forwarded-For;", "deny 192.0.2.1;")
    (note,) = found.notes.lines()
    assert "a client could name its address" in note
    assert 'trusted_proxies = ["10.0.0.1"]' in found.text


def directives(text: str) -> tuple[Directive, ...]:
    return Files(Notes(), Path()).read(text, SourceLine("nginx.conf", 1))


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("deny all;", 403),
        ("deny 10.0.0.1; deny all; return 410;", 410),
        ("return 301 https://a.example; deny all;", None),
        ("deny 10.0.0.1;", None),
        ("allow 10.0.0.0/8; deny all;", None),
        ("satisfy any; deny all;", None),
        ("proxy_pass http://a;", 403),
        ("allow all;", None),
    ],
)
def test_a_block_is_closed_to_everybody_by_its_own_rules_or_those_around_it(
    text: str, status: int | None
) -> None:
    place = SourceLine("nginx.conf", 1)
    own, around = (
        Directive(place, "location", (), directives(each)) for each in (text, "deny all;")
    )
    assert status_for_everybody(Scope((own, around))) == status


NETWORKS = ("10.0.0.0/8", "10.1.0.0/16", "10.1.1.1", "127.0.0.0/8", "::1", "::/0", "all")
CLIENTS = ("10.0.0.1", "10.1.0.1", "10.1.1.1", "127.0.0.1", "192.0.2.1", "::1", "2001:db8::1")


def is_within(client: str, names: Iterable[str]) -> bool:
    return any(name == "all" or ip_address(client) in ip_network(name) for name in names)


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(NETWORKS)), max_size=6))
def test_the_first_matching_allow_or_deny_rule_decides(
    rules: list[tuple[bool, str]],
) -> None:
    text = "".join(f"{'allow' if lets_in else 'deny'} {name};" for lets_in, name in rules)
    cases = denied_clients(directives(text))
    assert cases is not None
    for client in CLIENTS:
        lets_in = next((lets_in for lets_in, name in rules if is_within(client, [name])), True)
        is_refused = any(
            all(is_within(client, each.value) == each.is_positive for each in case)
            for case in cases
        )
        assert is_refused is not lets_in


def site(server: str, root: Path) -> Conversion:
    text = f"geo $office {{ 10.0.0.0/8 1; }} server {{ root {root}; {server} location / {{ P }} }}"
    return imported(text.replace(" P ", " proxy_pass http://app; "))


DETOURS = r"""
location / { P } } server { server_name x; return 302 /a/;
    /a/
set $g 0; location ~ ^/(?<g>a) { if ($g) { return 403; } P }
    403
location ~ /a { deny all; location /a/ { allow all; P } }
    403
location /a { try_files $uri $d; P } location @d { deny all; }
    403
location /a { try_files $uri @b; } location @b { deny all; P } location @b { P }
    403
location /a { try_files $uri /c; error_page 404 = @b; } location @b { P } location /c { deny all; }
    404
location /a { limit_except POST { deny all; } if ($office != 1) { return 200 a; } P }
    403
location /a { secure_link_secret s; rewrite ^ /f/$secure_link break; P }
    403
location /a { return 302 /a/; }
    /a/
location /a { return 302 http://x$request_uri; }
    http://x/a/
if ($office) { set $invalid_referer 1; } if ($invalid_referer) { return 403; }
    403
if ($office) { set $country yes; } if ($country = no) { return 403; }
    403
if (!-f /allowed/$remote_addr) { return 404; }
    403
if ($http_a != $cookie_b) { return 302 /; }
    403
if ($cookie_a != 1) { return 302 /a/; }
    /a/
if ($uri = /c) { return 403; } location /a { try_files $uri /c; }
    403
if ($uri ~ html$) { return 403; } location /a { }
    403
location /a { try_files $uri /cd; } location ~ c(?=d) { deny all; }
    403
rewrite ^/a /c; location /c { try_files $uri @d; } location @d { deny all; }
    403
rewrite ^/a /c; location /c { if ($office != 1) { return 302 /; } P }
    403
rewrite ^/a /c; if ($document_uri = /c) { return 403; }
    403
location /a { if ($office != 1) { return 403; } P location /a/ { rewrite ^ /a last; P } }
    403
location /a { try_files $uri =403; error_page 404 = @b; } location @b { P }
    404
location /a { try_files $uri @b; } location @b { P } location ~ \.html$ { deny all; }
    403
disable_symlinks on; location /a { try_files $uri @b; } location @b { P }
    403
auth_request /c; location /c { more_set_input_headers "Group: a"; P }
    403
auth_request /c; location /c { if ($office != 1) { return 302 /; } P }
    403
auth_request /c; set $u http://a; location /c { if ($office) { set $u http://b; } proxy_pass $u; }
    403
set_real_ip_from 10.0.0.1; real_ip_header CF-Connecting-IP; deny ::1;
    403
set_real_ip_from 173.245.48.0/20; real_ip_header CF-Connecting-IP; deny ::1;
    app-80
if (-f /nowhere/maintenance) { set $x 1; } if ($x) { return 503; }
    app-80
if ($scheme = https) { set $x 1; } if ($x) { return 403; }
    app-80
"""


@pytest.mark.parametrize(("server", "answer"), rows(DETOURS))
def test_a_rule_is_found_behind_variables_and_internal_redirects(
    server: str, answer: str, tmp_path: Path
) -> None:
    assert http_answer(served(site(server, tmp_path)), "x", "/a/") == answer


VARIABLES = r"""
geo $g { 0.0.0.0/0 0; default 1; } server {
map $uri $g { default 1; ~~$ 0; } server {
map $uri $g { /a 1; } server { set $early $g; rewrite ^ /b;
map $uri $g { default 0; } server { set $g 1;
map $http_host $g { hostnames; default 1; *.b 0; } server {
js_set $g m.bad; server { if ($http_a) { set $g 1; }
keyval $remote_addr $g zone=a; server { if ($http_a) { set $g 1; }
geoip2 /a { $g is_anonymous; } server { if ($http_a) { set $g 1; }
"""


@pytest.mark.parametrize("start", VARIABLES.strip().splitlines())
def test_a_variable_refuses_whom_it_refused_in_nginx(start: str) -> None:
    rest = "if ($Gg) { return 403; } location / { proxy_pass http://app; } }"
    assert http_answer(served(imported(start.replace("$g", "$gg") + rest)), "a.b:81", "/a") == "403"


@pytest.mark.parametrize("rule", ["ssl_reject_handshake on;", "ssl_verify_client on; ssl_ocsp on;"])
def test_a_lost_rule_of_the_handshake_closes_fixed_answers_too(rule: str) -> None:
    tls = "listen 443 ssl; ssl_certificate c; ssl_certificate_key k; ssl_client_certificate c;"
    assert "CLOSED NOW: ssl_" in imported(f"server {{ listen 1; {tls} {rule} return 200; }}").text


@pytest.mark.parametrize(
    ("name", "server"),
    [
        ("a.b", "listen 1;"),
        ("*.a.b", "listen 1; ssl_preread on;"),
        ("a.b", "listen 1 ssl; ssl_preread on; ssl_certificate c; ssl_certificate_key k;"),
        ("a.b", "listen 1; return no; } server { listen 1; server_name a.b; ssl_preread on;"),
    ],
)
def test_a_stream_is_closed_if_nginx_chose_its_backend_otherwise(name: str, server: str) -> None:
    names = f"map $ssl_preread_server_name $u {{ {name} a:1; default b:1; }}"
    servers = f"server {{ listen 2; proxy_pass a:1; }} server {{ {server} proxy_pass $u; }}"
    assert "CLOSED" in imported(f"stream {{ {names} {servers} }}").text


def test_an_approximate_answer_does_not_hide_a_refusal(tmp_path: Path) -> None:
    found = site("if ($arg_key = a) { return 200; } deny all;", tmp_path)
    assert http_answer(served(found), "x", "/?key=b&key=a") == "403"


def test_an_exact_location_with_a_new_path_has_a_note_on_redirects() -> None:
    found = imported("server { location = /a { proxy_pass http://app/b; } }")
    assert "redirects keep its own path" in next(found.notes.lines())


def test_the_proxies_of_another_server_close_only_forwarded_requests(tmp_path: Path) -> None:
    other = "server { server_name y; set_real_ip_from 10.0.0.1;"
    found = site(f"deny ::1; location / {{ P }} }} {other}", tmp_path)
    assert http_answer(served(found), "x", "/") == "app-80"
    closed = [each.get("header") for each in listener_of(found)["routes"] if "refuse" in each]
    assert {"X-Forwarded-For": "*"} in closed


def test_a_login_service_may_be_in_a_variable_and_is_told_the_client(tmp_path: Path) -> None:
    login = "location /c { internal; proxy_set_header X-Client $remote_addr; proxy_pass $u; }"
    found = site(f"set $u http://login/verify; auth_request /c/d; {login}", tmp_path)
    assert "CLOSED" not in found.text
    assert listener_of(found)["routes"][-1]["auth"]["path"] == "/verify"
    assert listener_of(found)["headers"] == {"set_request": {"X-Client": "{client}"}}


def test_no_client_names_the_user_in_a_location_behind_the_login(tmp_path: Path) -> None:
    server = """auth_request_set $u $upstream_http_user;
        location /a { auth_request /c; try_files $uri @b; }
        location @b { proxy_set_header X-User $u; P }"""
    route = listener_of(site(server, tmp_path))["routes"][0]
    assert route["headers"]["remove_request"] == ["X-User"]


def test_other_addresses_and_another_status_of_limits_are_reported() -> None:
    found = imported("""limit_req_zone $remote_addr zone=z:1m rate=1r/s;
        server { set_real_ip_from ::1; real_ip_header X-Forwarded-For;
        location /a { add_header A $realip_remote_addr; return 200 a; }
        location / { limit_req zone=z; proxy_pass http://app; } }""")
    assert {"limit_req_status 503", "real_ip_recursive off"} <= found.defaults.keys()
    assert "$realip_remote_addr" in next(found.notes.lines())


def test_the_headers_of_an_answer_in_an_if_need_no_note() -> None:
    found = read("", "if ($request_method = OPTIONS) { add_header A b; return 204; }")
    assert not found.notes
    assert {"add_response": {"A": "b"}} in [e.get("headers") for e in listener_of(found)["routes"]]
