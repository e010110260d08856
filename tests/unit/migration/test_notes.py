"""The notes of an import stay short, put lost routes first, and say what is harmless."""

import re
from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.notes import ADVICE_SHOWN_MAX, LINES_SHOWN_MAX, OPTIONS_SHOWN_MAX, Notes
from tests.unit.migration.importing import HAPROXY, imported
from tests.unit.migration.samples import NGINX_SERVER


def test_a_note_about_many_lines_names_the_first_ones() -> None:
    notes = Notes()
    for number in range(20):
        notes.add(SourceLine("f", 700 + number), f"option {number}", "x" * 2 * ADVICE_SHOWN_MAX)
    (line,) = notes.lines()
    assert len(re.findall(r"7\d\d", line)) == LINES_SHOWN_MAX
    assert line.count("option") == OPTIONS_SHOWN_MAX
    assert line.count("x") == ADVICE_SHOWN_MAX - 1


LOGGING_HAPROXY = "global\n log /dev/log local0\n stats socket /run/admin\n" + HAPROXY
LOGGING_NGINX = NGINX_SERVER % "access_log /var/log/a.log main;\n%s"
INGRESS = """
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: shop }
spec:
  rules:
  - http: { paths: [{ path: /a, backend: { service: { name: a, port: { number: 80 } } } }] }
"""


@pytest.mark.parametrize(
    "text",
    [
        LOGGING_HAPROXY % "use_backend app if { path,length 4 }",
        LOGGING_HAPROXY % "http-request lua.a if { path /a }\n use_backend %[path,sha1]",
        LOGGING_HAPROXY % 'use_backend "$NOT_SET"',
        LOGGING_HAPROXY % "http-request redirect location /a if { hdr(host),length 4 }",
        LOGGING_HAPROXY % "bind /run/web.sock",
        LOGGING_HAPROXY % "bind :443 ssl crt /missing.pem",
        LOGGING_HAPROXY.replace("mode http", "mode tcp") % "use_backend b if { req.ssl_sni b.test }"
        + "backend b\n server b abns@b\n",
        LOGGING_NGINX % "location /a { fastcgi_pass 10.0.0.1:9000; }",
        LOGGING_NGINX % "location /a { root /missing; }",
        LOGGING_NGINX % "location /a { proxy_pass http://$host; }",
        LOGGING_NGINX % r"location ~ ^/(a)\1 { proxy_pass http://10.0.0.2; }",
        LOGGING_NGINX % "if (-f $request_filename) { return 302 /a; }",
        LOGGING_NGINX % "" + "include /missing/sites-enabled/*;",
        INGRESS + "  - http: { paths: [{ path: /b, backend: { resource: { name: b } } }] }",
        INGRESS + "---\nkind: HTTPRoute\nmetadata: { name: b }",
        "http_port 3128\nhttp_port 3129 intercept\nhttp_access allow localhost\n",
    ],
)
def test_a_lost_route_is_the_first_note_and_a_comment(text: str) -> None:
    found = imported(text)
    first = next(found.notes.lines())
    assert ": ROUTE LOST: " in first
    assert f"# {first}\n" in found.text
    assert found.notes.has_losses


@pytest.mark.parametrize(
    "text",
    [
        LOGGING_HAPROXY % "option httplog\n log ring@a local0\n log-format %ci",
        LOGGING_HAPROXY % "bind :81 strict-sni",
        LOGGING_HAPROXY % "" + "global\n ssl-default-bind-ciphers AES256\n",
        LOGGING_NGINX % "location /a { access_log off; return 204; }",
        "http_port 3128\nhttp_access allow localhost\ncoredump_dir /a\naccess_log none\n",
    ],
)
def test_harmless_lines_have_notes_but_are_not_losses(text: str) -> None:
    notes = imported(text).notes
    assert notes
    assert not notes.has_losses, [*notes.lines()]


@pytest.mark.parametrize(
    "text",
    [
        LOGGING_HAPROXY % "" + "global\n log-unknown a\n",
        LOGGING_HAPROXY % "" + " server b 10.0.0.2:1 ssl verify none\n"
        "global\n ssl-default-server-ciphers AES256\n",
        LOGGING_HAPROXY % "http-response set-header A %[res.ver]",
        LOGGING_HAPROXY % "http-request deny if { src_conn_cur gt 9 }",
        LOGGING_HAPROXY % "" + " persist rdp-cookie\n",
        LOGGING_NGINX % "limit_conn a 1;",
        LOGGING_NGINX % "log_unknown a;",
        LOGGING_NGINX % "types { text/plain html; }",
    ],
)
def test_other_lines_are_losses_and_come_before_harmless_ones(text: str) -> None:
    found = imported(text)
    assert found.notes.has_losses
    assert "harmless" not in next(found.notes.lines())
    assert "ROUTE LOST" not in found.text


def test_the_packaged_media_types_are_harmless(tmp_path: Path) -> None:
    (tmp_path / "mime.types").write_text("types { text/css css; }")
    assert not imported(NGINX_SERVER % f"include {tmp_path}/mime.types;").notes.has_losses


@pytest.mark.parametrize(
    "text",
    [
        NGINX_SERVER % "proxy_redirect / /app/;",
        HAPROXY % r"http-response replace-header Location ^/(.*) /app/\1",
    ],
)
def test_the_note_on_rewritten_redirects_names_the_option(text: str) -> None:
    assert "`map_locations = true`" in next(imported(text).notes.lines())
