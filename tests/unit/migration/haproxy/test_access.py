"""An access rule of HAProxy is converted exactly, or its place is closed and nothing else."""

from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.migration.convert import Conversion
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.unit.migration.importing import HAPROXY, imported, listener_of, served

DENY = "http-request deny"
OFFICE = "{ src 10.0.0.0/8 }"
OR_DENY = f"=> {DENY}; backend b; server s 10.0.0.2:80"
STRIP = r"http-request replace-path ^/api/(.*) /\1"


def read(rules: str, mode: str = "http") -> Conversion:
    """Import the rules of a frontend and, after `=>`, those of its backend."""
    front, _, back = rules.replace("; ", "\n").partition("=>")
    return imported(HAPROXY.replace("http", mode) % front + back, has_files=True)


def is_refused(found: Conversion, text: str) -> bool:
    """Ask for a target, which a header may follow."""
    target, _, header = text.partition(" ")
    lines = [f"GET {target} HTTP/1.1", "Host: x" * ("Host" not in header), header]
    request = RequestParser().parse("\r\n".join([*filter(None, lines), "", ""]).encode())
    assert request is not None
    with TemporaryDirectory() as folder:
        for name, content in found.files.items():
            Path(folder, name).write_text(content)
        listener = served(found, Path(folder))
        pools: Any = {
            name: SimpleNamespace(
                name=name, connector=name, cookie_name=None, settings=PoolSettings()
            )
            for name in listener.pools
        }
        admin: Any = SimpleNamespace(name="admin")
        routes = ListenerPools(listener, pools, make_internal_pool=lambda *_: admin).routes
    return routes.select_route(request, client=b"192.168.0.1", secure=False).action.refuses


@pytest.mark.parametrize(
    ("rules", "refused", "admitted"),
    [
        (DENY + " unless { path_end .js }", "/a.JS", "/a.js"),
        (DENY + " if { path -i /admin }", "/aDmin", "/admins"),
        (DENY + " if { path /a } OR { path /b }", "/b", "/c"),
        (DENY + " if { path_sub // }", "/a//b", "/a/b"),
        (DENY + " if { path_beg //a }", "//a", "/a"),
        (DENY + " deny_status 200 if { path /a }", "/a", "/b"),
        (DENY + " if { hdr(x-a) b }", "/ X-A: a, b", "/ X-A: ab"),
        (DENY + " if { hdr_reg(x-a) ^b$ }", "/ X-A: b\r\nX-A: a", "/ X-A: ab"),
        (DENY + " unless { hdr(x-a) Secret }", "/ X-A: secret", "/ X-A: Secret"),
        (DENY + " unless { hdr(x-a,-1) b }", "/ X-A: b,a", "/ X-A: a,b"),
        (DENY + " if { req.cook(a) b }", "/ Cookie: c=d, a=b", "/ Cookie: ca=b"),
        (DENY + " unless { urlp(key) Secret }", "/?key=secret", "/?key=Secret"),
        (DENY + " unless { hdr(host) a:81 }", "/ Host: a:82", "/ Host: a:81"),
        (DENY + " if { hdr_end(host) a.test }", "/ Host: beta.test", "/"),
        (DENY + " if { hdr_dom(host) a.test }", "/ Host: a.test.b", "/"),
        ("=>" + DENY + " if { path /a }; " + STRIP, "/a", "/api/a"),
        ("tcp-request content silent-drop if { path /a }", "/a", "/"),
        (f"=> stats uri /s; stats http-request deny unless {OFFICE}", "/s", "/"),
        (DENY + " unless { cook(a) -m found }", "/ Cookie: a=", "/ Cookie: a=b"),
        (DENY + " if { cook(a) -m found }", "/ Cookie: c=d, a=b", "/ Cookie: ca=b"),
        (DENY + " unless { urlp(a) -m found }", "/?a", "/?a=b"),
        (DENY + " if { hdr_end(host) 8080 }", "/ Host: x:8080", "/ Host: x"),
        (DENY + " if { dst_port 080 } { path /a }", "/a", "/"),
        (
            f"use_backend b if !{{ req.fhdr(a) b }} => {DENY}; backend b; server s 10.0.0.2:80",
            "/ A: b\r\nA: c",
            "/",
        ),
        ("=> stats uri /s", "/s/a", "/a"),
        ("use_backend b if { hdr(host) a:81 }" + OR_DENY, "/ Host: a:82", "/ Host: a:81"),
        ("use_backend b if { cook(a) -m found }" + OR_DENY, "/ Cookie: a=", "/ Cookie: a=b"),
        ("use_backend b if { ssl_fc_sni x } || { path /a }" + OR_DENY, "/", "/a"),
        (
            f"use_backend b unless {{ cook(a) -m found }} => backend b; server s b:80; {DENY}",
            "/ Cookie: a=",
            "/ Cookie: a=b",
        ),
        (f"http-request del-header X-A -m str; {DENY} if !{{ cook(a) b }}", "/", "/ Cookie: a=b"),
        (DENY + " if { path_sub /. }", "/.git", "/debian/./Packages"),
        (DENY + " if { path,url_dec -m beg /a:b }", "/a%3Ab", "/a"),
        (DENY + " if { path_beg /a }", "/a/../b", "/c/../b"),
        (f"{DENY} if {{ path_beg /a }} !{OFFICE}", "/%61/.%2E/b", "/c/../b"),
        (DENY + " unless { path_beg /a }", "/b/../a", "/a/b/../c"),
        (f"redirect location /in if {{ path_beg /a }} !{OFFICE}", "/a/../b", "/b/..c"),
        (
            "http-request auth if { path_beg /a } !{ http_auth(a) } => "
            "userlist a; user b insecure-password c",
            "/a/../b",
            "/a/b/../c",
        ),
        ("use_backend b if { path -i /a } => backend b", "/A", "/"),
    ],
)
def test_a_condition_of_access_is_exact(rules: str, refused: str, admitted: str) -> None:
    found = read(rules)
    assert " NOW" not in found.text
    assert is_refused(found, refused)
    assert not is_refused(found, admitted)


@pytest.mark.parametrize(
    ("rules", "refused", "admitted"),
    [
        (f"=> {STRIP}; {DENY} if {{ path /a }}", "/api/a", "/b"),
        (f"{STRIP} => {DENY} if {{ path /a }}", "/api/a", "/b"),
        (f"use_backend b if {{ path /a }}; {STRIP} => backend b; {DENY}", "/api/a", "/b"),
        (f"http-request set-header A b if {{ path /a }}; {DENY} if {{ hdr(a) b }}", "/a", "/"),
        (f"http-request del-header A; http-request allow if {{ hdr(a) b }}; {DENY}", "/ A: b", ""),
        ("http-request del-header A; use_backend app if { hdr(a) b }", "/ A: b", "/"),
        (f"http-request set-method POST if {{ path /a }}; {DENY} if METH_POST", "/a", "/"),
        (f"http-request allow if {{ var(txn.a) 1 }}; {DENY} if {{ var(txn.a) 1 }}", "/", ""),
        (DENY + " if { path_sub .. }", "/a/../b", ""),
        (DENY + " if { url_beg /a?b }", "/a?b", "/"),
        (DENY + " if { path /a } { urlp(b) c }", "/a?d;b=c", "/"),
        (f'acl a src "$NO_SUCH"; acl a src ::1; {DENY} if a {{ path /a }}', "/a", "/"),
        (f".if defined(NO_SUCH); {DENY}; .endif", "/", ""),
        (f".if !defined(NO_SUCH); http-request allow; .endif; {DENY}", "/", ""),
        ("redirect scheme https if { path /a } { base_beg x }", "/a", "/"),
        (f"reqidel ^A: => {DENY} unless {{ hdr(a) b }}", "/ A: b", ""),
        (f"reqadd A:b => {DENY} if {{ hdr(a) b }}", "/", ""),
        (f"reqirep ^A:.* A:b => {DENY} if {{ hdr(a) b }}", "/ A: c", ""),
        (f"http-request del-headers-bin x; {DENY} unless {{ hdr(a) b }}", "/ A: b", ""),
        ('stats uri /s; stats auth "a:$NO_SUCH"', "/s", "/"),
        ("use_backend b if { hdr_sub(a,1) b }" + OR_DENY, "/ A: c,b", ""),
        (f'http-request set-header A "$NO_SUCH"; {DENY} unless {{ hdr(a) b }}', "/ A: b", ""),
        (f'http-request del-header "$NO_SUCH"; {DENY} unless {{ hdr(a) b }}', "/ A: b", ""),
        (f'=> http-request replace-path "$NO_SUCH" /a; {DENY} if {{ path /a }}', "/b", ""),
        (f"http-request del-header Coo -m beg; {DENY} if !{{ cook(a) b }}", "/ Cookie: a=b", ""),
        (f"reqidel ^Cook.* => {DENY} unless {{ cook(a) b }}", "/ Cookie: a=b", ""),
        ("http-request return file a if { path /a }", "/a", "/"),
        ("http-request redirect location /b?%[url] if { path_beg /a }", "/a", "/"),
        ("http-request brand-new if { path /a }", "/a", "/"),
        ("http-request use-service lua.gate if { path_beg /a }", "/a", "/"),
        (f"http-request return file a if {{ path /a }} !{OFFICE}", "/a", "/"),
        ("http-request redirect location /in?%[url] unless { cook(a) b }", "/", "/ Cookie: a=b"),
        (f"http-request set-path /no if {{ path /a }} !{OFFICE}", "/a", "/"),
        (
            "http-request del-header Authorization => http-request auth unless { http_auth(a) }; "
            "userlist a; user b insecure-password c",
            "/",
            "",
        ),
        (f"=> {STRIP}; stats uri /s; stats auth a:b", "/api/s", "/"),
        ("use_backend elsewhere if { path /a }", "/a", "/"),
        ("use_backend %[hdr(host)] => backend b", "/", ""),
        (
            f"tcp-request connection expect-proxy layer4; "
            f"tcp-request connection reject if {OFFICE}",
            "/",
            "",
        ),
    ],
)
def test_a_lost_rule_closes_its_place(rules: str, refused: str, admitted: str) -> None:
    found = read(rules)
    assert "CLOSED NOW" in next(found.notes.lines())
    assert is_refused(found, refused)
    assert not (admitted and is_refused(found, admitted))


@pytest.mark.parametrize(
    "rules",
    [
        DENY + " if { sc0_http_err_rate gt 9 }",
        "tcp-request connection reject unless { src_conn_cur lt 9 }",
        "use_backend b if { nbsrv(app) eq 0 } => backend b",
        DENY + " deny_status 405 if METH_PUT",
        DENY + " content-type text/plain string no if METH_PUT",
        "redirect location /a code 303 if METH_PUT",
        f"=> http-request allow if {OFFICE}; {STRIP}",
        f"=> {STRIP}; {STRIP}",
        "use_backend %[hdr(host)]",
        "http-request return file a if { path /robots.txt }",
        "redirect prefix /a if { path / }",
        'http-request set-header A "$NO_SUCH"; use_backend app if { hdr_sub(b,1) c }',
        "http-request redirect prefix http://%[hdr(host),regsub(^w,)] if { hdr_beg(host) w }",
        "http-request return status 204 hdr A b if METH_OPTIONS",
        "http-response return status 404 if { status 404 }",
        "http-request set-query a; option http-tunnel; filter compression",
    ],
)
def test_a_lost_limit_or_page_closes_nothing(rules: str) -> None:
    found = read(rules)
    assert found.notes
    assert " NOW" not in found.text


@pytest.mark.parametrize(
    "rules",
    [
        "=> mode http; http-request auth unless { http_auth(staff) }",
        "=> mode http; stats uri /s; stats auth a:b",
        f"tcp-request content switch-mode http; {DENY} if {{ path /a }}",
        "tcp-request content reject if { path /a }",
        "tcp-request content reject unless HTTP",
        "tcp-request content reject unless { req.payload(0,0),mqtt_is_valid }",
        f"use_backend b unless {OFFICE} => backend b; server s 10.0.0.2:80",
    ],
)
def test_a_tcp_listener_that_loses_a_rule_is_closed(rules: str) -> None:
    assert "0.0.0.0/0" in listener_of(read(rules, "tcp"))["not_from"]


def test_a_tcp_listener_for_certain_server_names_only_is_closed() -> None:
    text = HAPROXY.replace("http", "tcp") % "use_backend app if { req.ssl_sni a.test }"
    assert "not_from" in listener_of(imported(text.replace("default_backend app", "")))


def test_dot_segments_do_not_lead_into_the_only_paths_that_have_a_backend() -> None:
    text = HAPROXY % "use_backend app if { path_beg /a }"
    found = imported(text.replace("default_backend app", ""))
    assert is_refused(found, "/b/../a")
    assert not is_refused(found, "/a/b/../c")


def test_a_choice_by_server_name_closes_only_what_a_later_backend_denies() -> None:
    text = HAPROXY % "bind :443 ssl crt a.pem\nuse_backend b if { ssl_fc_sni a.test }"
    other = "\nbackend b\nserver s 10.0.0.2:80"
    assert "CLOSED NOW: use_backend" in imported(text + DENY + other).text
    assert " NOW" not in imported(text + DENY + " if { sc0_conn_cur gt 9 }" + other).text


def test_a_choice_by_host_before_a_denial_has_a_note_about_ports() -> None:
    assert "ignore the port" in str(read("use_backend b if { hdr(host) a }" + OR_DENY).defaults)


def test_a_redirect_to_https_that_any_client_could_avoid_closes_nothing() -> None:
    assert not is_refused(read("redirect scheme https if { hdr(x-forwarded-proto) http }"), "/")


def test_an_allow_of_shared_defaults_does_not_skip_the_rules_of_the_backend() -> None:
    text = HAPROXY.replace("defaults", "defaults a\nhttp-request allow if { path /a }") % ""
    assert is_refused(imported(text + DENY), "/a")


def test_a_choice_by_a_missing_parameter_admits_none_behind_a_semicolon() -> None:
    assert is_refused(read("use_backend b unless { urlp(key) -m found }" + OR_DENY), "/?a=b;key=c")
