"""An import closes the narrowest place whose access rule it has lost, and nothing else."""

import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshlb.cli.setup.importing import import_
from meshlb.migration.convert import Conversion
from meshlb.migration.nginx.rewrite_script import BREAKS_MAX
from tests.unit.migration.importing import http_answer, imported, listener_of, served
from tests.unit.transcript import rows

MAPS = """
geo $office { default 0; 10.0.0.0/8 1; }
map $uri $may { default 1; ~^/a $office; }
map $uri $listed { /A 1; }
map $loop $loop { default $loop; }
limit_req_zone ${remote_addr} zone=z:1m rate=1r/s;
"""


def site(server: str) -> Conversion:
    text = f"{MAPS} server {{ {server} location / {{ PASS }} }}"
    return imported(text.replace("PASS", "proxy_pass http://app;"))


SITES = r"""
location /a { frobnicate on; PASS }
    closed
location /a { include office.conf; PASS }
    closed
location /a { include sites-available/office; PASS }
    closed
location /a { auth_jwt staff; try_files $uri @b; } location @b { PASS }
    closed
location /a { real_ip_header X-Real-IP; set_real_ip_from ::1; deny 10.0.0.1; PASS }
    closed
listen 80 proxy_protocol; location /a { deny 10.0.0.1; PASS }
    closed
location /a { location ~ a(?=b) { deny all; } PASS }
    closed
location /a { if ($request_uri ~ secret) { return 403; } PASS }
    closed
location /a { if ($arg_debug) { return 403; } PASS }
    closed
location /a { if ($loop) { return 403; } PASS }
    closed
location /a { auth_request /c; PASS } location /c { proxy_set_header X-Group a; PASS }
    closed
location /a { rewrite ^/a(.*) /c/$1 last; PASS } location /c { deny 10.0.0.1; PASS }
    closed
rewrite ^/a$ /c; location /c { deny 10.0.0.1; PASS }
    closed
location /a { try_files $uri /c; } location /c { rewrite ^/a /d break; return 403; PASS }
    refused
if ($may = 0) { return 403; }
    refused
if ($listed) { return 403; }
    refused
if ($uri = /a) { set $x A; } if ($office = 0) { set $x "${x}B"; } if ($x = AB) { return 403; }
    refused
location /a { deny 192.0.2.1; try_files $uri @b; } location @b { return 200 a; }
    refused
location /a { deny all; limit_except GET { allow all; } PASS }
    refused
include /etc/letsencrypt/options-ssl-nginx.conf; include /nowhere/oracle/authors/*.conf;
    open
limit_conn a 1; proxy_cache a; if ($args ~ a) { return 301 /c; }
    open
auth_jwt off; if (-f /nowhere/maintenance) { return 503; }
    open
"""


@pytest.mark.parametrize(("server", "result"), rows(SITES))
def test_a_rule_is_converted_or_closes_only_its_own_path(server: str, result: str) -> None:
    found = site(server)
    answers = [http_answer(served(found), "x", path) for path in ("/a", "/b")]
    assert answers == ["app-80" if result == "open" else "403", "app-80"]
    assert ("CLOSED NOW" in found.text) == (result == "closed")


def test_removing_the_marked_line_opens_the_place() -> None:
    def opened(found: Conversion) -> Conversion:
        return replace(found, text=re.sub(r"remove the next line.\n.*", "", found.text))

    assert http_answer(served(opened(site("frobnicate on;"))), "x", "/") == "app-80"
    tcp = imported("stream { server { listen 1; deny ::1; js_access a; proxy_pass a:1; } }")
    assert listener_of(tcp)["not_from"] == ["0.0.0.0/0", "::/0", "::1"]
    assert listener_of(opened(tcp))["not_from"] == ["::1"]


def test_a_closed_place_with_an_invalid_host_still_gives_a_file() -> None:
    found = site(f"}} server {{ server_name a.test {'x' * 300}; frobnicate on;")
    assert http_answer(served(found), "a.test", "/") == "403"


def test_a_missing_site_closes_no_other() -> None:
    text = "http { include sites-enabled/a; server { location / { proxy_pass http://app; } } }"
    assert "CLOSED NOW" not in imported(text).text


def test_an_index_page_with_its_own_rule_closes_its_folder(tmp_path: Path) -> None:
    found = site(f"root {tmp_path}; location /a/ {{ }} location = /a/index.html {{ deny all; }}")
    assert http_answer(served(found), "x", "/a/") == "403"


def test_a_location_that_passes_requests_on_keeps_its_limit_and_their_path() -> None:
    found = site("location /a { limit_req zone=z; try_files $uri /index.php?q=$uri; }")
    assert "limit" in listener_of(found)["routes"][0]
    assert http_answer(served(found), "x", "/a?b") == "app-80:/index.php?q=/a"


def test_a_login_service_does_not_get_the_headers_for_the_backend() -> None:
    login = "location = /c { internal; proxy_set_header Host $host; PASS }"
    found = site(f"auth_request /c; proxy_set_header X-Role admin; {login}")
    assert "headers" not in listener_of(found)


def test_a_refusal_also_applies_to_the_breaks_beyond_the_limit() -> None:
    breaks = "".join(f"if ($uri = /{n}) {{ break; }}" for n in range(BREAKS_MAX + 1))
    listener = served(site(f"{breaks} return 403;"))
    assert [http_answer(listener, "x", f"/{n}") for n in (0, BREAKS_MAX)] == ["app-80", "403"]


def test_high_weights_keep_their_ratio() -> None:
    servers = "server a weight=6000; server b weight=4000;"
    found = imported(
        f"upstream u {{ {servers} }} server {{ location / {{ proxy_pass http://u; }} }}"
    )
    assert re.findall(r"weight = (\d+)", found.text) == ["3", "2"]


@pytest.mark.parametrize(
    ("flag", "code", "mark"),
    [("--force", 0, "CLOSED"), ("--strict", 4, "CLOSED"), ("--leave-open", 0, "OPEN")],
)
def test_the_command_writes_its_file_with_each_flag(flag: str, code: int, mark: str) -> None:
    text = "server { location / { frobnicate on; proxy_pass http://app; } }"
    done = CliRunner().invoke(import_, ["-", flag], input=text)
    assert done.exit_code == code
    assert f"{mark} NOW: frobnicate" in done.stdout
    assert ("refuse = 403" in done.stdout) == (mark == "CLOSED")


def test_a_status_that_no_route_has_still_refuses_with_a_note() -> None:
    found = site("location /a { return 401; }")
    assert http_answer(served(found), "x", "/a") == "403"
    assert next(found.notes.lines()).endswith("clients get 403 instead")


@pytest.mark.parametrize(
    "server",
    [
        "location /b { if ($request_uri ~ ^/a) { return 403; } PASS }",
        "if ($request_uri ~ ^/a) { return 302 /login; }",
        "if ($request_uri ~ ^/a) { set $no 1; } if ($no) { return 503; }",
        "set $raw $REQUEST_URI; if ($raw ~ ^/a) { break; } return 403;",
        "if ($raw) { return 403; } } map $request_uri $raw { ~^/a 1; } server { listen 81;",
    ],
)
def test_dot_segments_are_refused_if_access_depends_on_the_raw_path(server: str) -> None:
    found = site(server)
    assert tomllib.loads(found.text)["listener"][0]["routes"][0] == {
        "path_regex": r"/\.\.(?:/|$)",
        "refuse": 403,
    }


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [  # As nginx 1.22 answers for a.test and w.a.test.
        ("a.test", ".a.test", ["first", "403"]),
        ("*.a.test", ".a.test", ["403", "first"]),
        ("*.a.test .a.test", "a.test", ["403", "first"]),
        ("a.test .a.test", "*.a.test", ["first", "second"]),
        (".a.test", "*.a.test", ["first", "first"]),
        (".a.test", "a.test", ["first", "first"]),
    ],
)
def test_a_server_name_that_is_half_taken_is_ignored_as_a_whole(first, second, expected) -> None:
    text = "server { return 403; }"
    for name, pool in ((first, "first"), (second, "second")):
        text += f"upstream {pool} {{ server {pool}.test; }}"
        text += f"server {{ server_name {name}; location / {{ proxy_pass http://{pool}; }} }}"
    listener = served(imported(text), Path())
    assert [http_answer(listener, host, "/") for host in ("a.test", "w.a.test")] == expected
