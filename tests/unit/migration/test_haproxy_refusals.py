"""Places that HAProxy has kept closed: they are closed afterwards too."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import Conversion, convert
from tests.fakes.certificates import Authority
from tests.unit.migration.importing import ends, http_answer, imported, listener_of, served

HAPROXY = """
defaults
    mode http
frontend www
    bind :80
    acl office src 10.0.0.0/8
    %s
    default_backend app
backend app
    server s1 10.0.0.1:80
backend closed
    http-request deny
backend empty
backend off
    disabled
    server s1 10.0.0.2:80
backend login
    server s1 10.0.0.3:80
"""


def answers(found: Conversion, *places: str) -> list[str]:
    listener = served(found)
    hosts_and_paths = (place.partition("/") for place in places)
    return [http_answer(listener, host, f"/{path}") for host, _, path in hosts_and_paths]


@pytest.mark.parametrize(
    ("rule", "closed", "open_still"),
    [
        ("http-request deny if { path,url_dec -m beg /a/ }", "x/a/b", "x/b"),
        ("http-request deny if { hdr_end(host) -i .inner.example }", "a.b.inner.example/", "x/"),
        ("http-request deny if { req.hdr(host),lower,field(1,:) a.example }", "a.example/", "x/"),
        ("http-request deny if { path_reg ^/(a|b)(/|$) }", "x/b/c", "x/bc"),
        ("use_backend closed if { path_beg /a }", "x/ab", "x/b"),
        ("use_backend off if { path_beg /a/ }", "x/a/b", "x/b"),
        ("http-request allow if { path_beg /b/ }\n    http-request deny", "x/a", "x/b/"),
        ("http-request deny if { path_beg /a/ } or office", "x/a/b", "x/b"),
        ("http-request deny if { path_end .php }", "x/a.php", "x/a.phpx"),
        (
            "http-request deny deny_status 404 if { path_beg /Img }\n"
            "    http-request deny if { path_end .c .d }",
            "x/Img/a",
            "x/images/a",
        ),
        ("http-request deny if { path_beg -i /Admin }", "x/ADMIN/a", "x/a/admin"),
        ("http-request deny if { path_sub /.git }", "x/a/.git/config", "x/git"),
        ("http-request deny if { path_dir /admin }", "x/a/admin", "x/administrators"),
        ("http-request deny if { path -m end .env }", "x/a/.env", "x/.env.html"),
        ("http-request deny if { path_reg \\.(php|asp)$ }", "x/a.asp", "x/asp"),
        ("http-request deny if { path_reg /\\.(?!well-known) }", "x/.git", "x/.well-known/a"),
        ("http-request deny if { path_end .php } { path_beg /a/ }", "x/a/b.php", "x/b.php"),
        ("http-request deny if { path_sub /a } { path_end b }", "x/c/ab", "x/c/b"),
        ("http-request deny if { path_beg -i /a } !{ path_beg /a }", "x/Ab", "x/ab"),
        ("http-request deny if { hdr_beg(host) -i admin. }", "admin.example/", "x.admin.example/"),
        ("http-request deny if { hdr_sub(host) -i adm }", "my-admin.example/", "x/"),
        (
            "http-request deny if { hdr_dom(host) -i admin }",
            "x.admin.example/",
            "administer.example/",
        ),
        ("http-request deny if { path_end .php } !{ path_beg /a/ }", "x/b.php", "x/a/b.php"),
        ("http-request deny if { path_sub .c } !{ path_dir c }", "x/a.c", "x/c/ab.c"),
        ("http-request deny if !{ path_end .js .css }", "x/a", "x/a.css"),
        ("http-request deny deny_status 404 if { path_end .php }", "x/a.php", "x/a"),
        ("http-request deny unless { path_beg /a/ }", "x/a", "x/a/b"),
        ("http-request deny if { path_end .c } !{ hdr(host) y.example }", "x/a.c", "y.example/a.c"),
        (
            "http-request deny if { path_end / }\n    use_backend app if { path_beg /a/ }",
            "x/a/",
            "x/a/b",
        ),
    ],
)
def test_a_path_or_host_that_was_denied_to_all_stays_refused(
    rule: str, closed: str, open_still: str
) -> None:
    status, pool = answers(imported(HAPROXY % rule), closed, open_still)
    assert status in ("403", "404", "503")
    assert pool == "app"


def test_a_request_that_matches_no_rule_gets_404() -> None:
    text = (HAPROXY % "use_backend app unless { path_end .c }").replace("default_backend app", "")
    assert answers(imported(text), "x/a", "x/a.c") == ["app", "404"]


@pytest.mark.parametrize(
    "rule",
    [
        "http-request deny if { hdr(host),word(1,.) -i admin }",
        "http-request deny if { path,regsub(/+,/,g) -m beg /a/ }",
        "http-request deny if { hdr(host),map(hosts.map) -m str closed }",
        "http-request deny if { path_reg -i (?<!a)\\.git }",
        "http-request deny if { path_sub %2e }",
        "http-request set-path %[path,regsub(^/v1/,/)]\n    http-request deny if { path_beg /a }",
        "http-request replace-path /v1(/.*)? \\1\n    use_backend closed if { path_beg /a }",
        "http-request deny if { method -m reg ^P }",
        "http-request deny if !{ src office.example }",
        "http-request deny if !{ src -f /nonexistent/office.lst }",
        "http-request set-src hdr(x-real-ip)\n    http-request deny if !office",
        "http-request redirect location /login unless { http_auth(people) }",
        "http-request return status 200 file /later.html if !office",
        "http-request lua.guard",
        "http-response deny if { path_beg /a/ }",
        "tcp-request content reject if { req.len gt 9 }",
        "filter spoe engine coraza config /etc/haproxy/coraza.cfg",
    ],
)
def test_an_untranslatable_deny_rule_closes_its_place(rule: str) -> None:
    assert "CLOSED NOW: " in next(imported(HAPROXY % rule).notes.lines())


@pytest.mark.parametrize(
    "rule",
    [
        "use_backend login if { hdr(user-agent) -m reg Mobile(?!/) }",
        "http-request redirect prefix https://m.example if { hdr(user-agent) -m reg Mobile(?!/) }",
        "http-request return status 200 file /ok.txt if { path /up }",
    ],
)
def test_a_rule_that_restricts_nothing_closes_nothing(rule: str) -> None:
    (note,) = imported(HAPROXY % rule).notes.lines()
    assert "CLOSED NOW" not in note


@pytest.mark.parametrize(
    ("rule", "office", "guests"),
    [
        ("http-request deny if { path_beg /a/ } !office", "app app", "403 app"),
        ("http-request deny if { path_beg /a/ } or office", "403 403", "403 app"),
        ("http-request deny unless office", "app app", "403 403"),
        ("http-request tarpit if !{ src 10.0.0.0/8 }", "app app", "500 500"),
        ("tcp-request connection reject if !office", "app app", "404 404"),
        ("tcp-request content reject if office", "404 404", "app app"),
        (
            "tcp-request connection accept if office\n    tcp-request connection reject",
            "app app",
            "404 404",
        ),
        ("block if { path_beg /a/ } !office", "app app", "403 app"),
        ("http-request allow if office\n    http-request deny", "app app", "403 403"),
        ("http-request deny if !office { path_end b }", "app app", "403 app"),
        ("use_backend closed if !office", "app app", "403 403"),
        ('http-request return status 202 string "not yet" if !office', "app app", "202 202"),
        ("use_backend empty unless office", "app app", "503 503"),
        ("use_backend login if { path_beg /a/ } office", "login app", "app app"),
        (
            "acl guests src 192.0.2.0/24\n    http-request deny if guests { path_beg /a/ }\n"
            "    use_backend login if office",
            "login login",
            "403 app",
        ),
        (
            "acl floor src 10.1.0.0/16 172.16.0.0/12\n    http-request deny if office !floor\n"
            "    http-request deny if !office { path /c }",
            "app app",
            "app 403",
        ),
    ],
)
def test_clients_end_where_their_address_has_led_them(rule: str, office: str, guests: str) -> None:
    found = imported(HAPROXY % rule)
    for client, expected in ((b"10.1.2.3", office), (b"192.0.2.1", guests)):
        assert " ".join(ends(found, "/a/b", "/c", client=client)) == expected


@pytest.mark.parametrize(
    ("rule", "get", "post", "delete"),
    [
        ("http-request deny if METH_POST { path_beg /a/ }", "app app", "403 app", "app app"),
        ("http-request deny unless METH_GET or METH_POST", "app app", "app app", "403 403"),
        ("http-request deny if !METH_GET { path_end b }", "app app", "403 app", "403 app"),
        (
            "acl writes method POST PUT\n    http-request deny if METH_DELETE\n"
            "    use_backend login if writes !{ path /c }",
            "app app",
            "login app",
            "403 403",
        ),
        (
            "http-request deny if { path_end b } !METH_POST\n"
            "    use_backend login if { path_sub /a } METH_POST",
            "403 app",
            "login app",
            "403 app",
        ),
        ("http-request deny if { method -i post purge }", "app app", "app app", "app app"),
    ],
)
def test_requests_end_where_their_method_has_led_them(
    rule: str, get: str, post: str, delete: str
) -> None:
    found = imported(HAPROXY % rule)
    for method, expected in (("GET", get), ("HEAD", get), ("POST", post), ("DELETE", delete)):
        assert " ".join(ends(found, "/a/b", "/c", method=method)) == expected


def test_a_long_list_of_addresses_stands_in_the_file_once(tmp_path: Path) -> None:
    names = [f"10.{number >> 8}.{number & 255}.0/24" for number in range(2_000)]
    (tmp_path / "bad.lst").write_text("\n".join(names))
    rules = f"http-request deny if {{ src -f {tmp_path}/bad.lst }}\n" + "".join(
        f"use_backend login if {{ hdr(host) {number}.example }}\n" for number in range(60)
    )
    found = imported(HAPROXY % rules)
    assert not found.notes
    assert found.text.count('"10.7.7.0/24"') == 1
    assert answers(found, "1.example/", "x/") == ["login", "app"]


def test_a_field_that_haproxy_wrote_cannot_be_written_by_clients() -> None:
    line = "http-request set-header X-SSL-Client-CN %{+Q}[ssl_c_s_dn(ou)]"
    found = imported(HAPROXY % line)
    listener = listener_of(found)
    assert listener["headers"] == {"remove_request": ["X-SSL-Client-CN"]}
    (note,) = found.notes.lines()
    assert "applications do not get this header" in note


def test_a_name_of_tls_that_was_refused_closes_the_listener() -> None:
    text = HAPROXY.replace("mode http", "mode tcp")
    rule = "use_backend empty if { req.ssl_sni -i admin.example }"
    (note,) = imported(text % rule).notes.lines()
    assert "CLOSED NOW: use_backend empty" in note


TLS = """
defaults
    mode http
frontend www
    bind :443 ssl crt site.pem ca-file authority.pem verify %s
    default_backend app
backend app
    server s1 app.example:443 ssl %s
"""


def with_certificates(tmp_path: Path, bind: str, server: str) -> tuple[dict[str, Any], list[str]]:
    """The new file and its notes, where all certificates are there."""
    files = Authority(tmp_path).sign("site")
    (tmp_path / "site.pem").write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    (tmp_path / "haproxy.cfg").write_text(TLS % (bind, server))
    found = convert(tmp_path / "haproxy.cfg", directory=tmp_path)
    return tomllib.loads(found.text), list(found.notes.lines())


def test_certificates_are_needed_as_before(tmp_path: Path) -> None:
    server = "verify required ca-file authority.pem"
    found, notes = with_certificates(tmp_path, "required", server)
    assert not notes
    assert found["listener"][0]["tls"]["client_ca"] == str(tmp_path / "authority.pem")
    assert found["pool"]["app"]["tls"] == {"ca": str(tmp_path / "authority.pem")}


def test_a_missing_revocation_list_of_clients_or_backends_closes_its_place(
    tmp_path: Path,
) -> None:
    server = "verify required ca-file authority.pem crl-file revoked.pem"
    with pytest.raises(UnreadableError, match="revocation list of clients"):
        with_certificates(tmp_path, "required crl-file revoked.pem", server)
    _, (note,) = with_certificates(tmp_path, "required", server)
    assert "CLOSED NOW: crl-file revoked.pem" in note


def test_one_verified_server_has_all_of_its_pool_verified(tmp_path: Path) -> None:
    more = "verify required ca-file authority.pem\n    server s2 b.example:443 ssl verify none"
    found, notes = with_certificates(tmp_path, "required", more)
    assert "verify" not in found["pool"]["app"]["tls"]
    assert "a pool verifies the certificates of all its backends or of none" in notes[0]


@pytest.mark.parametrize(
    ("rule", "option"),
    [
        ("tcp-request connection reject if !office", "from"),
        ("tcp-request content reject if office", "not_from"),
        ("tcp-request content accept if office\n    tcp-request content reject", "from"),
    ],
)
def test_tcp_request_rules_become_address_lists_of_the_listener(rule: str, option: str) -> None:
    text = HAPROXY.replace("mode http", "mode tcp")
    in_backend = text.replace(
        "server s1 10.0.0.1:80", f"acl office src 10.0.0.0/8\n    {rule}\n    server s1 10.0.0.1:80"
    )
    for found in (imported(text % rule), imported(in_backend % "")):
        assert not found.notes, list(found.notes.lines())
        listener = listener_of(found)
        assert listener[option] == ["10.0.0.0/8"]
