"""What becomes of the servers of an `upstream`."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.convert import Conversion
from meshlb.migration.nginx.pools import (
    client_verification_options,
    tls_to_backends,
    tls_version_options,
)
from meshlb.migration.nginx.syntax import Files, Scope
from meshlb.migration.notes import Notes
from tests.unit.migration.importing import imported

TEXT = """
upstream app { server 10.0.0.1:80%s; %s }
server { listen 80; location / { proxy_pass http://app; } }
"""


def read(server: str = "", more: str = "") -> Conversion:
    return imported(TEXT % (server, more))


def backends(found: Conversion) -> list[dict[str, Any]]:
    return list(tomllib.loads(found.text)["pool"]["app"]["backend"])


def test_a_backup_stays_one() -> None:
    found = read(more="server 10.0.0.9:80 backup weight=2;")
    assert backends(found) == [
        {"name": "10.0.0.1", "address": "10.0.0.1:80"},
        {"name": "10.0.0.9", "address": "10.0.0.9:80", "weight": 2, "backup": True},
    ]
    assert not list(found.notes.lines())


def test_a_backup_behind_max_conns_is_noted() -> None:
    (note,) = read(" max_conns=5", "server 10.0.0.9:80 backup max_conns=5;").notes.lines()
    assert (
        "meshlb uses a backup only if all other backends are down, and not if they are full" in note
    )


def test_a_socket_stays_where_it_is() -> None:
    found = read(more="server unix:/run/gunicorn.sock;")
    assert backends(found)[1] == {"name": "gunicorn", "address": "unix:/run/gunicorn.sock"}
    assert not list(found.notes.lines())


@pytest.mark.parametrize(("uri", "rewrite"), [("", None), (":/inner/", "/inner/{1}")])
def test_a_location_may_lead_to_a_socket(uri: str, rewrite: str | None) -> None:
    passed = f"proxy_pass http://unix:/run/app.sock{uri};"
    text = f"server {{ listen 80; location /a/ {{ {passed} }} }}"
    found = tomllib.loads(imported(text).text)
    assert found["pool"]["app"]["backend"] == [{"name": "app", "address": "unix:/run/app.sock"}]
    (listener,) = found["listener"]
    assert listener["routes"][-1].get("rewrite") == rewrite
    assert listener["headers"] == {"set_request": {"Host": "localhost"}}


@pytest.mark.parametrize(
    "lines", ["hash $arg_u; sticky cookie srv;", "sticky cookie srv; hash $arg_u;"]
)
def test_sticky_comes_before_the_method_wherever_it_stands(lines: str) -> None:
    rules = tomllib.loads(read(more=lines).text)["pool"]["app"]["sticky"]
    assert [rule["by"] for rule in rules] == ["cookie", "query"]


@pytest.mark.parametrize(
    ("method", "stays"), [("ip_hash", False), ("sticky cookie srv", True), ("least_conn", True)]
)
def test_a_backup_is_sticky_unless_the_method_is_a_hash(method: str, *, stays: bool) -> None:
    found = backends(read(more=f"{method}; server 10.0.0.9:80 backup;"))
    assert found[1].get("sticky", True) is stays


@pytest.mark.parametrize(
    ("text", "tls"),
    [
        ("", {"verify": False}),
        ("proxy_ssl_trusted_certificate ca;", {"verify": False}),
        ("proxy_ssl_verify on;", {"verify": True, "server_name": "app"}),
        ("proxy_ssl_verify on; proxy_ssl_name b;", {"verify": True, "server_name": "b"}),
        (
            "proxy_ssl_certificate c; proxy_ssl_certificate_key k;",
            {"verify": False, "cert": "/etc/c", "key": "/etc/k"},
        ),
    ],
)
def test_backend_tls_verification_matches_nginx(text: str, tls: dict[str, object]) -> None:
    start, notes = SourceLine("nginx.conf", 1), Notes()
    scope = Scope((Directive(start, "location", (), Files(notes, Path()).read(text, start)),))
    assert tls_to_backends(scope, "proxy_", "app", Path("/etc"), notes) == tls
    assert not notes


def test_an_authority_that_is_not_there_is_named() -> None:
    start, notes = SourceLine("nginx.conf", 1), Notes()
    text = "proxy_ssl_verify on; proxy_ssl_trusted_certificate gone.pem;"
    scope = Scope((Directive(start, "location", (), Files(notes, Path()).read(text, start)),))
    assert tls_to_backends(scope, "proxy_", "", Path("/etc"), notes)["ca"] == "/etc/gone.pem"
    (note,) = notes.lines()
    assert "found no such file; put it there, and import again" in note


BOT = "if ($http_user_agent ~* 'bot(?!tle)') { return 403; }"


@pytest.mark.parametrize(
    ("server", "is_open"),
    [
        (f"{BOT} location / {{ proxy_pass http://app; }}", True),
        (f"{BOT} location / {{ return 301 https://$host$request_uri; }}", False),
        (f"{BOT} location / {{ return 403; }}", False),
        (f"location / {{ proxy_pass http://app; }} location /a {{ {BOT} return 404; }}", False),
        (f"location / {{ proxy_pass http://app; }} location /a {{ {BOT} root /none; }}", False),
        (
            "rewrite ^/(?=a)(.*) https://$host/$1 permanent; location / { proxy_pass http://app; }",
            True,
        ),
        ("rewrite ^/(?=a)(.*) https://$host/$1 permanent; location / { return 404; }", False),
    ],
)
def test_an_untranslatable_refusal_is_closed_only_if_a_backend_is_reachable(
    server: str, is_open: bool
) -> None:
    text = (
        f"server {{ {server} }} server {{ server_name b; location / {{ proxy_pass http://b; }} }}"
    )
    found = imported(text)
    assert bool(list(found.notes.warnings())) == is_open


def test_the_slow_start_of_a_server_becomes_that_of_the_pool() -> None:
    assert tomllib.loads(read(" slow_start=30").text)["pool"]["app"]["slow_start"] == "30s"
    assert "slow_start" not in tomllib.loads(read(" slow_start=0").text)["pool"]["app"]


def test_the_verify_depth_becomes_that_of_the_listener() -> None:
    start, text = SourceLine("nginx.conf", 1), "ssl_verify_client on; ssl_verify_depth 9;"
    scope = Scope((Directive(start, "server", (), Files(Notes(), Path()).read(text, start)),))
    assert client_verification_options(scope, Path())["client_verify_depth"] == 9


def server_scope(text: str) -> Scope:
    start = SourceLine("nginx.conf", 1)
    return Scope((Directive(start, "server", (), Files(Notes(), Path()).read(text, start)),))


def test_tls_versions_are_read_whatever_their_case() -> None:
    assert tls_version_options(server_scope("ssl_protocols tlsv1.3;"), Notes()) == {
        "min_version": "1.3"
    }


def test_the_proxy_host_is_the_name_of_the_upstream() -> None:
    scope = server_scope("proxy_ssl_verify on; proxy_ssl_name $proxy_host;")
    assert tls_to_backends(scope, "proxy_", "app", Path(), Notes())["server_name"] == "app"


@pytest.mark.parametrize(
    ("mode", "trusted", "is_noted"), [("on", "b", True), ("on", "a", False), ("off", "b", False)]
)
def test_a_second_file_with_the_cas_of_clients_is_noted(
    mode: str, trusted: str, is_noted: bool
) -> None:
    text = f"ssl_verify_client {mode}; ssl_client_certificate a; ssl_trusted_certificate {trusted};"
    tls_version_options(server_scope(text), notes := Notes())
    assert any("add them to a" in note for note in notes.lines()) is is_noted


def test_the_round_robin_of_an_upstream_with_learned_sessions_is_named() -> None:
    found = read(more="sticky learn create=$upstream_cookie_id lookup=$cookie_id zone=z:1m;")
    assert tomllib.loads(found.text)["pool"]["app"]["balance"] == "round-robin"
